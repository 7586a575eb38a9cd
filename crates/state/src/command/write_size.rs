//! Validates the size of a write: its bytes, and its number of keys or elements.
//!
//! A write of the *usual* size is within the fixed limits that every cluster and release accepts.
//! So most writes are validated without a look at the state ([`Command::validate`]). Other writes
//! are checked against the cluster's [`ValueLimit`] ([`Command::validate_write`]).

use crate::{
    Command, Elements, Longest, MAX_EDIT_ELEMENTS, MAX_HASH_FIELDS, MAX_TXN_OPERATIONS, Operation,
    TxnOperation, ValueLimit,
    error::{Error, Result},
};

impl Command {
    /// Checks a client's command, which must have the usual size unless it
    /// [depends on the value limit](Self::depends_on_value_limit).
    ///
    /// Two checks are separate: whether a client may send the command
    /// ([`Operation::is_leaders_own`]) and whether all members support it ([`Command::level`]).
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn validate(&self) -> Result<()> {
        self.check_form()?;
        self.operation.check_usual_size()
    }

    /// Whether the command is a large transaction or has a large value. It may then pass
    /// [`Self::validate`], and still exceed a cluster's limit.
    pub fn depends_on_value_limit(&self) -> bool {
        matches!(&self.operation, Operation::Txn(txn) if txn.is_large())
            || self.operation.longest().is_large()
    }

    /// Checks the command for a cluster with this limit.
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn validate_write(&self, limit: ValueLimit) -> Result<()> {
        self.check_bytes(limit)?;
        self.check_form()?;
        self.operation.try_each_part(&|part| match part {
            Operation::Txn(txn) => {
                check_count("keys", txn.then.len().max(txn.otherwise.len()), limit.txn_writes())
            }
            _ => limit.check_elements(part.elements()),
        })
    }

    fn check_bytes(&self, limit: ValueLimit) -> Result<()> {
        limit.check(self.operation.longest())?;
        match &self.operation {
            Operation::Txn(txn) if txn.is_large() => txn.check_large(limit),
            operation => check_payload("command", operation.payload_bytes(), limit.write_bytes()),
        }
    }
}

impl Operation {
    /// Checks the operation and its nested operations against the usual counts and bytes.
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn check_usual_size(&self) -> Result<()> {
        self.try_each_part(&|part| {
            let (what, bytes) = match part.unnamed() {
                // `Command::check_bytes` checks it against the cluster's limit.
                Self::Txn(txn) if txn.is_large() => return Ok(()),
                Self::Txn(txn) if txn.then.len() > MAX_TXN_OPERATIONS => {
                    return Err(Error::Invalid(format!(
                        "the transaction has {} operations in its first branch and the limit is \
                         {MAX_TXN_OPERATIONS}; split it",
                        txn.then.len()
                    )));
                }
                Self::Txn(txn) => ("transaction", txn.payload_bytes()),
                Self::EditHash { key, edit } => {
                    check_count("fields", edit.fields(), MAX_HASH_FIELDS)?;
                    ("edit", part.payload_bytes() - key.len())
                }
                Self::Edit { key, value_type, .. } | Self::Set { key, value_type, .. }
                    if value_type.has_elements() =>
                {
                    check_count("elements", part.elements(), MAX_EDIT_ELEMENTS)?;
                    ("command", part.payload_bytes() - key.len())
                }
                Self::Publish(_) => ("command", part.payload_bytes()),
                _ => return Ok(()),
            };
            // Only a write above the usual bytes needs the search for its longest value.
            check_payload(what, bytes, ValueLimit::LEAST.write_bytes())
                .or_else(|_| validate_payload(what, bytes, part.longest()))
        })
    }

    /// How many elements or fields it names.
    pub fn elements(&self) -> usize {
        match self.unnamed() {
            Self::Edit { edit, .. } => edit.count(),
            Self::EditHash { edit, .. } => edit.fields(),
            Self::Set { value, value_type, .. } if value_type.has_elements() => {
                Elements::list(value.clone()).map_or(0, |(_, all)| all.len())
            }
            _ => 0,
        }
    }

    /// Calls `check` on each operation of a batch or write of a transaction, and then on `self`.
    fn try_each_part(&self, check: &impl Fn(&Self) -> Result<()>) -> Result<()> {
        match self {
            Self::Batch(all) => all.iter().try_for_each(|part| part.try_each_part(check))?,
            Self::Txn(txn) => {
                for part in txn.then.iter().chain(&txn.otherwise) {
                    if let TxnOperation::Write(part) = part {
                        check(part)?;
                    }
                }
            }
            _ => {}
        }
        check(self)
    }
}

impl ValueLimit {
    /// Checks the number of elements that an operation [names](Operation::elements).
    ///
    /// # Errors
    /// [`Error::Invalid`].
    pub fn check_elements(self, count: usize) -> Result<()> {
        check_count("elements", count, self.elements())
    }
}

fn check_count(what: &str, count: usize, most: usize) -> Result<()> {
    if count <= most {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the command names {count} {what} and the limit is 1 to {most}; split it"
    )))
}

/// Checks the bytes of keys and values against the usual limit or, if the write has a large value,
/// against the highest limit of any cluster.
pub(crate) fn validate_payload(what: &str, bytes: usize, longest: Longest) -> Result<()> {
    let limit = if longest.is_large() { ValueLimit::MOST } else { ValueLimit::LEAST };
    check_payload(what, bytes, limit.write_bytes())
}

fn check_payload(what: &str, bytes: usize, most: usize) -> Result<()> {
    if bytes <= most {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the keys and values of the {what} have {bytes} bytes and the limit is {most}; split it"
    )))
}
