//! Which operations a leader still accepts while disks are full.
//!
//! The matches are exhaustive, so that a new operation needs a decision.

use crate::{
    Edit, HashEdit, Operation, ShardStep, StreamMetadata, TtlChange, TxnOperation,
    codec::decode_txn_operation,
};

/// What an operation means for a full disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskUse {
    /// A small log entry may free any amount of data.
    BulkRemoval,
    /// The operation removes data now or later, or a removal may depend on it.
    Removal,
    /// The operation takes or renews a lock. It is accepted, because all locks together have a size
    /// limit, and a holder that cannot renew its lock loses it.
    Lock,
    /// The operation may add data, or can wait.
    Growth,
}

impl Operation {
    /// What the operation means for a full disk.
    pub fn disk_use(&self) -> DiskUse {
        let is_removal = match self {
            Self::DeleteSlice { .. }
            | Self::DeleteSliceOf { .. }
            | Self::DropKeyspace
            | Self::SetKeyspace { .. }
            | Self::SetLimits { .. }
            | Self::RaiseLevel(_)
            | Self::TrimHistory(_) => return DiskUse::BulkRemoval,
            Self::Delete { .. }
            | Self::Unlock { .. }
            | Self::KeepFill { ttl_ms: None, .. }
            | Self::OpenSession { .. }
            | Self::CloseSession { .. }
            | Self::SetShards { .. } => true,
            Self::Lock { .. } | Self::KeepLock { .. } => return DiskUse::Lock,
            Self::Named { write, .. } => return write.disk_use(),
            Self::Step(step) => !matches!(step, ShardStep::Create { .. }),
            Self::Touch { change, .. } => matches!(change, TtlChange::Set(_) | TtlChange::At(_)),
            Self::Take { take, .. } => take.to.is_none(),
            Self::Edit { edit, .. } => removes_elements(edit),
            Self::EditHash { edit, .. } => removes_fields(edit),
            Self::Batch(operations) => !operations.iter().any(Self::needs_disk_space),
            Self::Txn(txn) => !txn.then.iter().chain(&txn.otherwise).any(grows),
            Self::Stage { operations, .. } => operations
                .iter()
                .all(|bytes| decode_txn_operation(bytes.clone()).is_ok_and(|part| !grows(&part))),
            Self::Set { .. }
            | Self::Increment { .. }
            | Self::Transfer { .. }
            | Self::Overwrite { .. }
            | Self::Patch { .. }
            | Self::Publish(_)
            | Self::Relocate { .. }
            | Self::ClaimFill { .. }
            | Self::KeepFill { ttl_ms: Some(_), .. }
            | Self::CreateKeyspace { .. }
            | Self::RaiseRevision(_)
            | Self::Copy(_)
            | Self::SetBudget(_)
            | Self::SetSurcharge { .. }
            | Self::SetValueLimit(_)
            | Self::Piece { .. }
            | Self::Assemble { .. }
            | Self::Evict { .. }
            | Self::Open
            | Self::RecordBoot { .. } => false,
        };
        if is_removal { DiskUse::Removal } else { DiskUse::Growth }
    }

    /// Whether a leader refuses the operation while disks are full.
    pub fn needs_disk_space(&self) -> bool {
        self.disk_use() == DiskUse::Growth
    }
}

fn grows(part: &TxnOperation) -> bool {
    matches!(part, TxnOperation::Write(write) if write.needs_disk_space())
}

fn removes_elements(edit: &Edit) -> bool {
    match edit {
        Edit::Remove(_) | Edit::RemoveSpan(_) | Edit::Trim(..) | Edit::RemoveEqual { .. } => true,
        // A removal from a stream also records the last ID in its metadata.
        Edit::Splice { removed, elements, .. } => {
            let is_last_id = |element: &[u8]| {
                matches!(StreamMetadata::of(element), Some(StreamMetadata::Last(_)))
            };
            elements.iter().filter(|element| !is_last_id(element)).count() as u64 <= *removed
        }
        Edit::Add(_)
        | Edit::Score { .. }
        | Edit::Increment { .. }
        | Edit::Push { .. }
        | Edit::Replace { .. }
        | Edit::Insert { .. } => false,
    }
}

fn removes_fields(edit: &HashEdit) -> bool {
    match edit {
        HashEdit::Delete(_) => true,
        HashEdit::Put(fields) => fields.iter().all(|(_, value, _)| value.is_none()),
        HashEdit::Set { .. } | HashEdit::Increment { .. } => false,
    }
}
