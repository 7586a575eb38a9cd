//! The steps that every command takes in apply, and [`Change`], through which an operation writes
//! to its keyspace. The effect of each operation is in `operations`.
//!
//! A command passes these checks in turn: the entry is not full (`meter`), the write is of the
//! entry's term, this shard serves its keys, its session has no outcome for it yet, and the cluster
//! is open. Then its operation runs.
//!
//! Every successful write takes a new revision, even if it writes the same value, and sets the
//! key's version to it. All writes of a transaction share one revision, and so do all deletions of
//! a [`DeleteSlice`](Operation::DeleteSlice). Rejected operations and deletions of missing keys
//! take no revision, but a session stores their outcome too. A Touch that sets a deadline takes
//! a revision but leaves the version alone. A version tracks only the value, so changing a TTL does
//! not break compare-and-set.
//!
//! An expired key does not exist, even before it is removed. A write to it removes it first.
//! [`super::eviction`] makes room for writes.

pub(crate) mod assembly;
mod data;
mod elements;
mod forecast;
mod meter;
pub(crate) mod prefetch;
pub(crate) mod staged;
mod txn;

pub use self::meter::{LONG_STEPS, METERED_LEVEL};
pub(super) use self::{
    data::{check_type, parse_number},
    forecast::{
        ELEMENT_BYTES, Forecast, KeyForecast, LEAST_FIELD_BYTES, is_small, is_small_delta,
        is_small_number,
    },
    meter::{Meter, MeterKey, Visit},
};

use super::{
    Applied, Cause, Command, Event, KeyChange, MAX_TXN_ANSWER_BYTES, MAX_VALUE_BYTES, Machine,
    Operation, Outcome, Txn, WriteNumber, codec,
    history::{History, event::EVENTS_LEVEL},
    keyspace::Keyspace,
    map::Record,
    partition,
};
use crate::{
    error::Rejection,
    machine::{hash::EntryHash, leases::Leases, sessions::SessionLookup},
    planted::{self, Bug},
    time::UnixMillis,
};

/// What an operation gets to apply itself: the whole state, and the parameters of its command.
pub(super) struct Context<'a> {
    pub(super) machine: &'a mut Machine,
    /// The id of the command's keyspace.
    pub(super) keyspace: u32,
    /// The most bytes of values that a transaction may return.
    pub(super) answer_limit: usize,
    pub(super) hash: &'a mut EntryHash,
}

impl<'a> Context<'a> {
    /// Begins a change of the command's keyspace.
    pub(super) fn change(self) -> Result<Change<'a>, Rejection> {
        self.machine.change(self.keyspace, self.answer_limit, self.hash)
    }

    /// Begins one of several changes, of any keyspace.
    pub(super) fn change_of(&mut self, keyspace: u32) -> Result<Change<'_>, Rejection> {
        self.machine.change(keyspace, self.answer_limit, self.hash)
    }
}

/// Write access to one keyspace, and to the other parts of the state that a write updates. An
/// optimistic transaction also builds one on its *copy*, the snapshot on which it runs before the
/// log.
pub(super) struct Change<'a> {
    /// The id of the keyspace.
    pub(super) id: u32,
    pub(super) keyspace: &'a mut Keyspace,
    pub(super) revision: &'a mut u64,
    /// Decides which keys exist.
    pub(super) clock: UnixMillis,
    /// The time from which new TTLs count. Only on an optimistic transaction's copy can it be later
    /// than `clock`.
    pub(super) ttl_clock: UnixMillis,
    pub(super) hash: &'a mut EntryHash,
    pub(super) history: &'a mut History,
    pub(super) meter: &'a mut Meter,
    /// The leases of locks and of fills (stampede protection).
    pub(super) claims: &'a mut Leases,
    /// The most bytes of all leases.
    pub(super) claims_limit: u64,
    /// Rules of a higher level do not apply yet, because nodes of older releases lack them.
    pub(super) feature_level: u32,
    pub(super) shared: Shared,
    pub(super) pass: Pass,
    /// Set on a fork that only measures how much a write would evict: [`Machine::plan_eviction`].
    pub(super) is_trial: bool,
    /// The most bytes of values that a transaction may return.
    pub(super) answer_limit: usize,
}

/// Whether the writes through a `Change` share one revision, as those of a transaction do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shared {
    /// Each change takes its own revision.
    No,
    /// All changes share one revision, which is not taken yet.
    Coming,
    /// All changes share one revision, which is taken.
    Taken,
}

/// An optimistic transaction runs twice, and must have the same results. So from feature level 6,
/// no deadline passes during either run: see [`repeatable`](super::optimistic_txn::repeatable).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pass {
    /// The only run of any other write.
    Only,
    /// The first run, on the transaction's copy.
    First,
    /// The second run, in apply. Nobody needs the values that it returns.
    Second,
}

impl Change<'_> {
    /// Returns the revision for a write. Raises the state's revision, unless a shared one is
    /// already taken.
    pub(super) fn take_revision(&mut self) -> u64 {
        if self.shared != Shared::Taken {
            *self.revision += 1;
        }
        if self.shared == Shared::Coming {
            self.shared = Shared::Taken;
        }
        *self.revision
    }

    /// Whether the command has a session, which keeps its outcome and so lowers this limit.
    pub(super) fn is_in_session(&self) -> bool {
        self.answer_limit < MAX_TXN_ANSWER_BYTES
    }

    /// Whether an edit may turn a hash into a tree, so that it can outgrow one packed value.
    pub(super) fn has_large_hashes(&self) -> bool {
        self.feature_level >= 2
    }

    /// Adds a key's change at the present revision to the history, which watches read.
    pub(super) fn note(&mut self, cause: Cause, before: Option<Record>, after: Option<Record>) {
        let before = match self.keyspace.counts_packed() {
            true => before,
            false => before.map(Record::without_elements),
        };
        let keyed = after.as_ref().or(before.as_ref()).filter(|_| self.keyspace.is_divided());
        let partition = keyed.map(|record| partition(record.key()));
        self.history.note(*self.revision, self.id, partition, cause, before, after);
    }

    /// Gives each change in the history after the first `len` its event.
    pub(super) fn name_changes(&mut self, len: usize, event: impl Fn(&KeyChange) -> Option<Event>) {
        if self.feature_level >= EVENTS_LEVEL {
            self.history.name_after(len, event);
        }
    }

    /// Gives the latest change its event.
    pub(super) fn name_change(&mut self, event: Event) {
        self.name_changes(self.history.len().saturating_sub(1), |_| Some(event));
    }
}

impl Machine {
    /// Applies a command, unless earlier ones have filled the entry.
    pub(super) fn apply_metered(&mut self, command: Command, hash: &mut EntryHash) -> Applied {
        if self.meter.is_entry_full() {
            return self.applied(Outcome::Rejected(Rejection::EntryFull));
        }
        self.meter.begin_command(self.feature_level, self.value_limit);
        let applied = self.apply_command(command, hash);
        self.meter.end_command(applied.outcome.value_bytes());
        applied
    }

    fn apply_command(&mut self, command: Command, hash: &mut EntryHash) -> Applied {
        assert!(
            command.level() <= self.feature_level,
            "the log has a command of feature level {} but the state is at level {}: the proposing \
             node must refuse such a command",
            command.level(),
            self.feature_level,
        );
        let command = self.assembled(command);
        // A numbered write is valid only in its term: after that, its node may have sent it again.
        let is_of_current_term = |number: WriteNumber| {
            self.last_applied.is_some_and(|at| at.term == number.term)
                || planted::has(Bug::LateWrites)
        };
        if !command.number.is_none_or(is_of_current_term) {
            return self.applied(Outcome::Rejected(Rejection::TooLate));
        }
        // Check the placement before the session, which must not store this refusal as the outcome.
        if self.shards.is_some()
            && let Err(rejection) = self.check_applicable(command.keyspace, &command.operation)
        {
            return self.applied(Outcome::Rejected(rejection));
        }
        let Some(id) = command.session else {
            let outcome = self.execute_command(command, MAX_TXN_ANSWER_BYTES, hash);
            return self.applied(outcome);
        };
        // A keyspace has adopted this numbered database, and the node sends the write there next.
        // So the session must not store this refusal either.
        if self.is_replaced_database(command.keyspace) {
            return self.applied(Outcome::Rejected(Rejection::NoKeyspace));
        }
        let known = self.sessions.look_up(id, self.clock, self.session_bytes_limit());
        hash.session(id.session, &id.first_unacknowledged.to_le_bytes());
        match known {
            Ok(SessionLookup::Applied(applied)) => applied,
            Ok(SessionLookup::New) => {
                // The session keeps the outcome, so the limit is lower.
                let outcome = self.execute_command(command, MAX_VALUE_BYTES, hash);
                let applied = self.applied(outcome);
                let encoded = codec::encode_applied(&applied);
                hash.session(id.session, &encoded);
                self.sessions.keep(id, &encoded);
                applied
            }
            Err(rejection) => self.applied(Outcome::Rejected(rejection)),
        }
    }

    /// The command whose pieces an [`Operation::Assemble`] joins. Any other command stays as it is.
    fn assembled(&mut self, command: Command) -> Command {
        let Operation::Assemble { id, length } = command.operation else { return command };
        let whole = self.assembly.take().and_then(|pieces| pieces.into_command(id, length));
        whole.filter(|whole| whole.level() <= self.feature_level).unwrap_or(command)
    }

    fn applied(&self, outcome: Outcome) -> Applied {
        Applied { revision: self.revision, clock: self.clock, outcome }
    }

    /// Runs a command under the cap that applies to it.
    fn execute_command(
        &mut self,
        Command { keyspace, operation, restored_metadata, .. }: Command,
        answer_limit: usize,
        hash: &mut EntryHash,
    ) -> Outcome {
        use Operation::{Batch, Edit, Set, Touch, Txn};
        // Other operations may change the caps themselves.
        let restores = restored_metadata > 0
            && matches!(operation, Set { .. } | Edit { .. } | Touch { .. } | Batch(_) | Txn(_));
        let run = |machine: &mut Self| machine.execute(keyspace, operation, answer_limit, hash);
        if restores {
            self.with_restored_metadata(keyspace, restored_metadata, run)
        } else {
            run(self)
        }
    }

    /// Runs a command's operation, once the cluster is open. The outcome may be a rejection.
    fn execute(
        &mut self,
        keyspace: u32,
        operation: Operation,
        answer_limit: usize,
        hash: &mut EntryHash,
    ) -> Outcome {
        let mut operation = match operation {
            Operation::Txn(txn) if txn.staged.is_some() => match self.unstage(txn) {
                Some(txn) => {
                    let whole = Operation::Txn(txn);
                    if let Err(rejection) = self.check_applicable(keyspace, &whole) {
                        return Outcome::Rejected(rejection);
                    }
                    whole
                }
                // The staged operations have expired. A failed condition makes the node retry.
                None => return Outcome::Txn { succeeded: false, results: Vec::new() },
            },
            other => other,
        };
        if !self.open && !operation.is_leaders_own() {
            return Outcome::Rejected(Rejection::NotOpen);
        }
        let of_level_7 = match &mut operation {
            Operation::Txn(txn) => txn.messages.take(),
            _ => None,
        };
        let before = self.revision;
        let context = Context { machine: self, keyspace, answer_limit, hash };
        let outcome = operation.outcome_of_messages().map_or_else(|| operation.apply(context), Ok);
        let outcome = outcome.unwrap_or_else(Outcome::Rejected);
        self.keyspaces.get_mut(&keyspace).and_then(Keyspace::release_orders);
        // If `change` has entered the group of databases, leave it. That evicts down to its cap.
        if let Some(before) = self.databases.change.take() {
            self.leave_group(before, hash);
        }
        let mut published = Vec::new();
        operation.take_published(&outcome, &mut published);
        let messages = match (of_level_7, &outcome) {
            (Some(messages), Outcome::Txn { succeeded: true, .. }) => Some(*messages),
            _ => (!published.is_empty()).then_some(super::Messages::Logged(published)),
        };
        if let Some(messages) = messages {
            self.revision = self.revision.max(before + 1);
            self.messages.push((self.revision, messages));
        }
        outcome
    }

    /// Prepends the operations that earlier entries have staged for a large transaction. `None` if
    /// they are gone.
    fn unstage(&mut self, txn: Txn) -> Option<Txn> {
        let staged = self.staged.take(txn.staged?)?;
        let staged = staged.iter().map(|one| codec::decode_txn_operation(one.clone()).ok());
        let then = staged.chain(txn.then.into_iter().map(Some)).collect::<Option<_>>()?;
        Some(Txn { then, staged: None, ..txn })
    }

    /// Begins a change of a keyspace. "default" and the numbered databases share one cap as a
    /// [group](crate::eviction::group). For these, this enters the group, and `execute` leaves it.
    pub(super) fn change<'a>(
        &'a mut self,
        id: u32,
        answer_limit: usize,
        hash: &'a mut EntryHash,
    ) -> Result<Change<'a>, Rejection> {
        if self.is_in_group(id) {
            self.enter_group(id);
        }
        self.change_without_group(id, answer_limit, hash)
    }

    /// Begins a change of a keyspace, without entering its [group](crate::eviction::group).
    pub(super) fn change_without_group<'a>(
        &'a mut self,
        id: u32,
        answer_limit: usize,
        hash: &'a mut EntryHash,
    ) -> Result<Change<'a>, Rejection> {
        let claims_limit = self.claims_limit();
        let feature_level = self.feature_level;
        let keyspace = self.keyspaces.get_mut(&id).filter(|keyspace| keyspace.is_visible());
        let keyspace = keyspace.ok_or(Rejection::NoKeyspace)?;
        // The state hash assumes "default" unless another keyspace is named.
        if id != 0 {
            hash.keyspace(id, b"");
        }
        Ok(Change {
            id,
            keyspace,
            revision: &mut self.revision,
            clock: self.clock,
            ttl_clock: self.clock,
            hash,
            history: &mut self.history,
            meter: &mut self.meter,
            claims: &mut self.claims,
            claims_limit,
            feature_level,
            shared: Shared::No,
            pass: Pass::Only,
            is_trial: self.is_trial,
            answer_limit,
        })
    }
}
