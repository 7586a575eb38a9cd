//! Records when the clusters of other shards last served this node.
//!
//! `takeover` uses these *contacts* to refuse a recovered cluster if the old cluster has served
//! since the recovery. A contact is a report that a quorum has confirmed, or an acknowledged write.
//! Its time is the start of the call, so the cluster certainly served after that time. The first
//! contact after a *gap*, a second without any, also goes into this shard's log, so that it
//! outlasts a restart.
//!
//! # Invariants
//! - Once a node has applied the admission of a successor, its contacts cover every write of the
//!   former cluster that it ever acknowledges.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{Router, wire::decode};
use crate::{
    error::{Error, Result},
    proto::link::{self as pb, call::Request},
    service::Ctx,
    state::{Command, Operation, ShardStep, ShardTable},
    time::UnixMillis,
};

/// After this long without a contact, the shard may have been recovered as another cluster.
const GAP: Duration = Duration::from_secs(1);
/// The longest wait for this shard's log. Writes to other shards must work without it.
const SAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The contacts of this node.
#[derive(Default)]
pub(super) struct Contacts {
    /// By shard and cluster.
    last: Mutex<BTreeMap<(u32, [u8; 16]), Contact>>,
    /// Held while contacts are committed, so that concurrent callers share one log entry.
    saving: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy)]
struct Contact {
    /// The time of the latest contact.
    at: Instant,
    /// The time of the first contact after the last gap.
    since: Instant,
    durability: Durability,
}

/// Whether this shard's log has a contact from after the last gap.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Saved,
    /// Not yet. A forwarded write tries to save the contact before it is acknowledged.
    Due,
    /// An attempt has failed. Writes do not wait for further attempts.
    Failed,
}

impl Router {
    /// Records that a cluster served after `at`, and returns whether the log has the contact.
    /// `None` if this shard has admitted another cluster in its place.
    fn note_contact(&self, shard: u32, cluster: [u8; 16], at: Instant) -> Option<Durability> {
        // The check is under the lock, so that a report after the admission has the contact.
        let mut all = self.contacts.last.lock();
        if self.admitted(shard).is_some_and(|admitted| admitted.0 != cluster) {
            return None;
        }
        let first = Contact { at, since: at, durability: Durability::Due };
        let contact = all.entry((shard, cluster)).or_insert(first);
        if at >= contact.at + GAP {
            *contact = first;
        }
        contact.at = contact.at.max(at);
        Some(contact.durability)
    }

    /// Records a contact for a table that a quorum has confirmed, unless its cluster is still
    /// waiting for other shards, and so serves nothing.
    pub(super) fn note_confirmed(&self, told: &ShardTable, asked_at: Instant) {
        if told.unheard().is_empty() {
            self.note_contact(told.shard(), told.cluster(), asked_at);
        }
    }

    /// Notes a write that a cluster has acknowledged.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the cluster was replaced meanwhile.
    pub(super) async fn note_write(
        &self,
        shard: u32,
        cluster: [u8; 16],
        sent_at: Instant,
        deadline: Instant,
    ) -> Result<()> {
        let durability = self.note_contact(shard, cluster, sent_at).ok_or_else(|| {
            let why = format!("it was forwarded to shard {shard}, whose cluster was then replaced");
            Error::OutcomeUnknown(why)
        })?;
        if durability == Durability::Due {
            let left = deadline.saturating_duration_since(Instant::now());
            Box::pin(self.save_contacts(shard, left / 2)).await;
        }
        Ok(())
    }

    /// Tries to commit the contacts with a shard that followed a gap.
    pub(crate) async fn save_contacts(&self, shard: u32, limit: Duration) {
        let is_unsaved =
            |of: u32, contact: &Contact| of == shard && contact.durability != Durability::Saved;
        let next = || {
            let all = self.contacts.last.lock();
            let found = all.iter().find(|((of, _), contact)| is_unsaved(*of, contact));
            found.map(|((_, cluster), contact)| (*cluster, contact.at))
        };
        if next().is_none() {
            return;
        }
        let save = async {
            let _turn = self.contacts.saving.lock().await;
            while let Some((cluster, at)) = next() {
                self.commit_contact(shard, cluster, at).await?;
                let mut all = self.contacts.last.lock();
                let contact = all.get_mut(&(shard, cluster))?;
                // Another gap may have ended during the commit.
                if contact.since <= at {
                    contact.durability = Durability::Saved;
                }
            }
            Some(())
        };
        if timeout(limit.min(SAVE_TIMEOUT), save).await != Ok(Some(())) {
            let mut all = self.contacts.last.lock();
            let unsaved = all.iter_mut().filter(|((of, _), contact)| is_unsaved(*of, contact));
            unsaved.for_each(|(_, contact)| contact.durability = Durability::Failed);
        }
    }

    /// Writes a contact to this shard's log. `None` if that fails or is not possible now.
    async fn commit_contact(&self, shard: u32, cluster: [u8; 16], at: Instant) -> Option<()> {
        self.admitted(shard)?;
        self.host.node()?.live_leader()?;
        let at = UnixMillis(self.settled_clock()?.0 - at.elapsed().as_millis() as i64);
        let command = Command::new(Operation::Step(ShardStep::Served { shard, cluster, at }));
        self.local().ok()?.write(command, Ctx::within(SAVE_TIMEOUT)).await.ok()?;
        tracing::info!(shard, "the log has a contact with another shard");
        Some(())
    }

    fn settled_clock(&self) -> Option<UnixMillis> {
        let node = self.host.node()?;
        node.peers().clock().is_settled().then(|| node.clock_estimate())
    }

    /// The contacts of this node, and those in its table.
    pub(super) fn contacts(&self) -> Vec<pb::Contact> {
        let contact = |(shard, cluster): &(u32, [u8; 16]), age_ms| pb::Contact {
            shard: *shard,
            cluster: Bytes::copy_from_slice(cluster),
            age_ms,
        };
        let saved = self.settled_clock().and_then(|now| {
            let age_ms = |at: &UnixMillis| now.0.saturating_sub(at.0).max(0).cast_unsigned();
            self.with_table(|table| {
                table.served_at().iter().map(|(of, at)| contact(of, age_ms(at))).collect::<Vec<_>>()
            })
        });
        let last = self.contacts.last.lock();
        let own = last.iter().map(|(of, last)| contact(of, last.at.elapsed().as_millis() as u64));
        own.chain(saved.into_iter().flatten()).collect()
    }
}

/// Returns a function that tells whether a successful answer to `request` acknowledges a write. An
/// answer to Redis commands does so only if it has a revision, because it may hold errors.
pub(super) fn acknowledges_write(request: Option<&Request>) -> fn(&Bytes) -> bool {
    match request {
        Some(Request::Write(_)) => |_| true,
        Some(Request::Outcome(_)) => |answer| !answer.is_empty(),
        Some(Request::RunChecked(_)) => {
            |answer| decode::<pb::Ran>(answer.clone()).is_ok_and(|ran| ran.revision > 0)
        }
        Some(Request::Redis(_)) => {
            |answer| decode::<pb::RedisAnswer>(answer.clone()).is_ok_and(|ran| ran.revision > 0)
        }
        _ => |_| false,
    }
}
