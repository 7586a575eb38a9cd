//! Operations that acquire, renew and release *claims*: lock leases, and fill leases for stampede
//! protection.
//!
//! A claim has a deadline and a fencing token, which is the revision that created it. A key has at
//! most one fill lease. A lock has a queue of claims, and the oldest live one holds it. `settle`
//! removes the expired claims at the front of that queue.

use bytes::Bytes;

use super::{Alone, AloneFacts, TableChange};
use crate::{
    Command, ENTRY_OVERHEAD_BYTES, Lease, LeaseKind, MAX_CLAIM_MS, MIN_LOCK_MS, Operation, Outcome,
    Right, Touched,
    apply::{Change, Context},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::{limits::validate_key, operation::row, touches::Extent},
    error::{Bounded, Error, Rejection, Result},
    keyspace::Keyspace,
    map::Record,
    planted::{self, Bug},
};

impl<'a> Alone<'a> for row::ClaimFill<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            touches: Touched::Data(Extent::key(self.key), Right::Write),
            table_change: TableChange::AddsClaim(self.key.len() as u64 + ENTRY_OVERHEAD_BYTES),
            payload_bytes: self.key.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_key(self.key)?;
        check_time("the fill lease", *self.ttl_ms, 1)
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.version);
        out.varint(*self.ttl_ms);
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::ClaimFill {
            version: reader.varint()?,
            ttl_ms: reader.varint()?,
            key: reader.bytes()?,
        })
    }

    /// Grants the lease if the key still has this version (0 if it is missing), and no other client
    /// has the lease.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let change = &mut context.change()?;
        let current = change.current(self.key).as_ref().map(Record::version);
        if current.unwrap_or(0) != *self.version {
            return Err(Rejection::ConditionFailed { current });
        }
        if change.claims.fill(change.id, self.key, change.clock).is_some() {
            return Err(Rejection::Held);
        }
        change.claim(LeaseKind::Fill, self.key, *self.ttl_ms, true)
    }
}

impl<'a> Alone<'a> for row::KeepFill<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            touches: Touched::Data(Extent::key(self.key), Right::Write),
            table_change: match self.ttl_ms {
                Some(_) => TableChange::None,
                None => TableChange::EndsClaim(*self.token),
            },
            payload_bytes: self.key.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_key(self.key)?;
        self.ttl_ms.map_or(Ok(()), |ttl_ms| check_time("the fill lease", ttl_ms, 1))
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.token);
        // 0 releases the lease.
        out.varint(self.ttl_ms.unwrap_or(0));
        out.bytes(self.key);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::KeepFill {
            token: reader.varint()?,
            ttl_ms: Some(reader.varint()?).filter(|ms| *ms > 0),
            key: reader.bytes()?,
        })
    }

    /// A lease that has ended cannot be renewed, because its holder's value may be outdated.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let change = &mut context.change()?;
        let (key, token) = (self.key, *self.token);
        if !change.may_fill(key, token) {
            return Err(Rejection::NotHeld);
        }
        let deadline = self.ttl_ms.map_or(change.clock, |ms| change.after(ms));
        let new = Lease { token, deadline };
        match self.ttl_ms {
            Some(_) => change.claims.put(change.id, LeaseKind::Fill, key, new),
            None => _ = change.claims.end_fill(change.id, key),
        }
        change.hash.claimed(LeaseKind::Fill, key, new);
        Ok(Outcome::Done)
    }
}

impl<'a> Alone<'a> for row::Lock<'a> {
    /// Form 1 waits in the queue, and form 0 does not.
    fn form(&self) -> usize {
        usize::from(*self.queue)
    }

    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            // The name of a lock needs the same permission as the key with this name.
            touches: Touched::Data(Extent::key(self.name), Right::Write),
            table_change: TableChange::AddsClaim(self.name.len() as u64 + ENTRY_OVERHEAD_BYTES),
            payload_bytes: self.name.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_key(self.name)?;
        check_time("the lock", *self.ttl_ms, MIN_LOCK_MS)
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.ttl_ms);
        out.bytes(self.name);
    }

    fn get(reader: &mut Reader, form: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::Lock { queue: form == 1, ttl_ms: reader.varint()?, name: reader.bytes()? })
    }

    /// Takes the lock. If another client holds it, joins the queue or is refused.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let change = &mut context.change()?;
        change.claims.settle(change.id, self.name, change.clock);
        let is_free = change.claims.holder(change.id, self.name, change.clock).is_none();
        if !is_free && !self.queue {
            return Err(Rejection::Held);
        }
        change.claim(LeaseKind::Lock, self.name, *self.ttl_ms, is_free)
    }
}

impl<'a> Alone<'a> for row::KeepLock<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            touches: Touched::Data(Extent::key(self.name), Right::Write),
            table_change: TableChange::None,
            payload_bytes: self.name.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_key(self.name)?;
        check_time("the lock", *self.ttl_ms, MIN_LOCK_MS)
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.token);
        out.varint(*self.ttl_ms);
        out.bytes(self.name);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::KeepLock {
            token: reader.varint()?,
            ttl_ms: reader.varint()?,
            name: reader.bytes()?,
        })
    }

    /// Moves the deadline of the claim.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let change = &mut context.change()?;
        let (name, token) = (self.name, *self.token);
        change.claims.settle(change.id, name, change.clock);
        if !planted::has(Bug::RevivedLock) {
            change.require_lock_claim(name, token)?;
        }
        let new = Lease { token, deadline: change.after(*self.ttl_ms) };
        change.claims.put(change.id, LeaseKind::Lock, name, new);
        change.hash.claimed(LeaseKind::Lock, name, new);
        let held = change.holds_lock(name, token);
        Ok(Outcome::Claimed { token, held })
    }
}

impl<'a> Alone<'a> for row::Unlock<'a> {
    fn facts(&self) -> AloneFacts<'a> {
        AloneFacts {
            touches: Touched::Data(Extent::key(self.name), Right::Write),
            table_change: TableChange::EndsClaim(*self.token),
            payload_bytes: self.name.len(),
        }
    }

    fn check(&self, _: &Command) -> Result<()> {
        validate_key(self.name)
    }

    fn put(&self, out: &mut Writer) {
        out.varint(*self.token);
        out.bytes(self.name);
    }

    fn get(reader: &mut Reader, _: usize) -> Result<Operation, DecodeError> {
        Ok(Operation::Unlock { token: reader.varint()?, name: reader.bytes()? })
    }

    /// Releases the lock, or leaves its queue.
    fn apply(&self, context: Context<'_>) -> Result<Outcome, Rejection> {
        let change = &mut context.change()?;
        let (name, token) = (self.name, *self.token);
        change.require_lock_claim(name, token)?;
        change.claims.end_lock(change.id, name, token);
        change.hash.claimed(LeaseKind::Lock, name, Lease { token, deadline: change.clock });
        Ok(Outcome::Done)
    }
}

impl Change<'_> {
    /// Adds a claim with a new revision as its token. `held` is false for one that waits in a
    /// lock's queue.
    fn claim(
        &mut self,
        kind: LeaseKind,
        name: &[u8],
        ttl_ms: u64,
        held: bool,
    ) -> Result<Outcome, Rejection> {
        if self.claims.bytes() + Keyspace::counted(name.len()) > self.claims_limit {
            return Err(Rejection::TooMany { what: Bounded::ClaimBytes, limit: self.claims_limit });
        }
        let new = Lease { token: self.take_revision(), deadline: self.after(ttl_ms) };
        self.claims.put(self.id, kind, name, new);
        self.hash.claimed(kind, name, new);
        Ok(Outcome::Claimed { token: new.token, held })
    }

    /// The live claim with this token, which holds the lock or waits in its queue.
    fn require_lock_claim(&self, name: &[u8], token: u64) -> Result<Lease, Rejection> {
        self.claims.of_lock(self.id, name, token, self.clock).ok_or(Rejection::NotHeld)
    }

    /// Whether the token holds the lock.
    pub(crate) fn holds_lock(&self, name: &[u8], token: u64) -> bool {
        self.claims.holder(self.id, name, self.clock).is_some_and(|claim| claim.token == token)
    }

    /// Whether the token holds the key's fill lease.
    pub(super) fn may_fill(&self, key: &Bytes, token: u64) -> bool {
        self.claims.fill(self.id, key, self.clock).is_some_and(|claim| claim.token == token)
    }
}

/// Checks a claim's TTL against the limits. `what` names the claim in the error.
fn check_time(what: &str, ttl_ms: u64, least: u64) -> Result<()> {
    if (least..=MAX_CLAIM_MS).contains(&ttl_ms) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "{what} would last {ttl_ms} ms, and the limit is {least} to {MAX_CLAIM_MS} ms; choose a \
         time in this range"
    )))
}
