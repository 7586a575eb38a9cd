//! Watches: the changes of keys in order, as they happen. See [`Frontend::watch`].
//!
//! A watch keeps only its position. When its caller asks for the next changes, it reads them from
//! this node's state. So a slow client costs no memory; it loses its place when the state no longer
//! keeps the changes that follow.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tokio::{task::yield_now, time::Instant};

use super::polling::Polling;
use crate::{
    error::{Error, Rejection, Result},
    service::{
        Cache, Changes, Consistency, Ctx,
        frontend::Frontend,
        queries::{ChangePage, GetChanges, TypedAnswer, ask},
        request::KeyspaceName,
        route,
    },
    state::{Answer, MAX_WATCHED_RANGES, Position, Query, WatchedRange},
};

/// The default time after which a watch reports its position while its keys do not change. It also
/// checks then that this node still hears from the leader.
const DEFAULT_REPORT_MS: u64 = 1000;
/// The shortest time between two reports that a client may choose.
const MIN_REPORT_MS: u64 = 10;
/// The longest time between two reports that a client may choose.
const MAX_REPORT_MS: u64 = 60_000;

/// The longest wait for changes in one call to another shard, which does not learn when the client
/// disconnects.
const LONGEST_CALL: Duration = Duration::from_secs(1);

/// What to watch, and from where.
#[derive(Debug, Default)]
pub struct Watch {
    /// The ranges, with the names of their keyspaces.
    pub ranges: Vec<WatchRange>,
    /// Only changes after this position; `None` for those from now on.
    pub after: Option<Position>,
    /// Whether `after` comes from a response. If such a position is in the future, the cluster has
    /// lost data.
    pub is_resumed: bool,
    /// How often to report the position while the keys do not change; 0 for the default.
    pub report_ms: u64,
}

/// A range of keys. Its keyspace has a name, and no id yet.
#[derive(Debug, Clone, Default)]
pub struct WatchRange {
    /// The keyspace.
    pub keyspace: KeyspaceName,
    /// The keys. Their keyspace's id is not set.
    pub keys: WatchedRange,
}

/// A watch in progress.
pub struct RunningWatch {
    cache: Arc<dyn Cache>,
    ctx: Ctx,
    ranges: Arc<[WatchedRange]>,
    position: Position,
    /// The pause between two reports of the position while the keys do not change.
    report_pause: Duration,
    /// When the caller last got an answer.
    reported: Option<Instant>,
    polling: Polling,
}

impl Frontend {
    /// Watches ranges of keys. Without a position, the watch has all changes after the writes that
    /// were acknowledged before this call.
    ///
    /// # Errors
    /// As [`Frontend::read`], and [`Error::Invalid`] for a position that does not exist yet.
    pub async fn watch(&self, watch: Watch, ctx: Ctx) -> Result<RunningWatch> {
        if watch.ranges.is_empty() || watch.ranges.len() > MAX_WATCHED_RANGES {
            return Err(Error::Invalid(format!(
                "the watch has {} ranges of keys; choose 1 to {MAX_WATCHED_RANGES}",
                watch.ranges.len()
            )));
        }
        self.internal_watch(watch, ctx).await
    }

    /// The same for the node itself, which may watch any number of ranges.
    pub async fn internal_watch(&self, watch: Watch, ctx: Ctx) -> Result<RunningWatch> {
        let begun = Instant::now();
        let (least, most) = (MIN_REPORT_MS, MAX_REPORT_MS);
        let report_ms = if watch.report_ms == 0 { DEFAULT_REPORT_MS } else { watch.report_ms };
        if !(least..=most).contains(&report_ms) {
            return Err(Error::Invalid(format!(
                "the watch would report its position every {report_ms} ms; choose {least} to {most}"
            )));
        }
        let mut ranges = self.resolve(&watch.ranges, ctx).await?;
        let now = match self.present_position(&ranges, ctx.remaining(begun)).await {
            // A name may belong to a new keyspace by now. A position belongs to the dropped one.
            Err(Error::Rejected(Rejection::NoKeyspace)) if watch.after.is_none() => {
                ranges = self.resolve(&watch.ranges, ctx.remaining(begun)).await?;
                self.present_position(&ranges, ctx.remaining(begun)).await?
            }
            found => found?,
        };
        let position = watch.after.unwrap_or(now.position);
        if position.revision > now.revision {
            if watch.is_resumed {
                return Err(Error::ForeignPosition("a cluster that has lost its data"));
            }
            return Err(Error::Invalid(format!(
                "the watch begins after revision {}, but the latest one is {}; begin after a \
                 position that a response had",
                position.revision, now.revision
            )));
        }
        let running = self.resume_watch(ranges, position, Duration::from_millis(report_ms), ctx);
        Ok(RunningWatch { reported: None, ..running })
    }

    /// Gives ranges the ids of their keyspaces, and applies the slot rule.
    async fn resolve(&self, named: &[WatchRange], ctx: Ctx) -> Result<Arc<[WatchedRange]>> {
        let (begun, mut ranges) = (Instant::now(), Vec::with_capacity(named.len()));
        for WatchRange { keyspace, keys } in named {
            let keyspace = self.keyspace(keyspace, ctx.remaining(begun)).await?;
            ranges.push(WatchedRange { keyspace, ..keys.clone() });
        }
        let mut seen = BTreeSet::new();
        for (range, WatchRange { keyspace, .. }) in ranges.iter().zip(named) {
            if seen.insert(range.keyspace)
                && let Err(refusal) = range.check_slot_rule(&ranges)
            {
                self.allow_cross_slot(keyspace, "Watch", refusal, ctx)?;
            }
        }
        Ok(ranges.into())
    }

    /// The position after all acknowledged writes, as a `Changes` without changes.
    pub(crate) async fn present_position(
        &self,
        ranges: &Arc<[WatchedRange]>,
        ctx: Ctx,
    ) -> Result<Changes> {
        let begun = Instant::now();
        // This node may be behind the one that served the client before.
        let here = || {
            let query = Query::Changes { ranges: Arc::clone(ranges), after: None };
            self.cache.read(query, Consistency::Linearizable, ctx.remaining(begun))
        };
        let position = |Answer { revision, clock, .. }| {
            let (changes, hashes) = Default::default();
            let position = Position::after(revision);
            Changes { changes, hashes, position, revision, clock, is_remote: false }
        };
        route!(here().await.map(position), shard => {
            let router = self.sharded().ok_or(Rejection::Elsewhere { shard })?;
            let left = ctx.remaining(begun);
            router.changes_elsewhere(shard, ranges, None, Duration::ZERO, left).await
        })
    }

    /// A watch that has just reported this position.
    pub fn resume_watch(
        &self,
        ranges: Arc<[WatchedRange]>,
        position: Position,
        report_pause: Duration,
        ctx: Ctx,
    ) -> RunningWatch {
        let polling = Polling::new(self.cache.replica().changes(), &self.waiting);
        let (cache, reported) = (Arc::clone(&self.cache), Some(Instant::now()));
        RunningWatch { cache, ctx, ranges, position, report_pause, reported, polling }
    }
}

impl RunningWatch {
    /// The ranges, in the order in which they were asked for.
    pub fn ranges(&self) -> &[WatchedRange] {
        &self.ranges
    }

    /// The position after the last changes returned.
    pub fn position(&self) -> Position {
        self.position
    }

    /// Returns the changes after an earlier position again.
    pub fn rewind(&mut self, to: Position) {
        (self.position, self.reported) = (to, None);
        self.polling.skip_pause();
    }

    /// Waits for the next changes. The first call returns at once.
    ///
    /// # Errors
    /// [`Error::Compacted`] if changes were missed, and as [`Frontend::read`].
    pub async fn next(&mut self) -> Result<Changes> {
        let found = self.next_of_owner().await;
        let (Err(Error::Compacted { .. }), Some(router)) = (&found, self.cache.sharded()) else {
            return found;
        };
        // The keyspace may have moved before this watch had its last changes.
        let last = router.last_changes(&self.ranges, self.position);
        let Some(last) = Box::pin(last).await else { return found };
        (self.position, self.reported) = (last.position, Some(Instant::now()));
        Ok(last)
    }

    /// Waits for the next changes on the shard that has the keyspaces now.
    pub(super) async fn next_of_owner(&mut self) -> Result<Changes> {
        loop {
            self.polling.begin().await;
            let query = GetChanges { ranges: Arc::clone(&self.ranges), after: self.position };
            let TypedAnswer { revision, clock, found } =
                match ask(&*self.cache, query, Polling::FRESH, self.ctx).await {
                    Ok(answer) => answer,
                    Err(refusal) => match Box::pin(self.next_elsewhere(refusal)).await? {
                        Some(changes) => return Ok(changes),
                        None => continue,
                    },
                };
            let ChangePage { changes, hashes, position, more } = found?;
            self.position = position;
            let is_due =
                self.reported.is_none_or(|reported| reported.elapsed() >= self.report_pause);
            if !more {
                self.polling.pause();
            }
            if !changes.is_empty() || is_due {
                self.reported = Some(Instant::now());
                return Ok(Changes {
                    changes,
                    hashes,
                    position,
                    revision,
                    clock,
                    is_remote: false,
                });
            }
            if more {
                // A long history without changes for this watch must not keep others waiting.
                yield_now().await;
                continue;
            }
            // Time passes without changes, too: then the next read is for the report.
            self.polling.wait_for_change(self.until_report()).await;
        }
    }

    /// Waits for the next changes on another shard, if `refusal` names one. `None` if there is
    /// nothing to return yet.
    async fn next_elsewhere(&mut self, refusal: Error) -> Result<Option<Changes>> {
        let Some((router, shard)) = self.cache.sharded().zip(refusal.elsewhere()) else {
            return Err(refusal);
        };
        let wait = self.until_report().min(LONGEST_CALL);
        let after = Some(self.position);
        let Some(found) =
            router.changes_elsewhere(shard, &self.ranges, after, wait, self.ctx).await?
        else {
            return Ok(None);
        };
        self.position = found.position;
        if found.changes.is_empty() && !self.until_report().is_zero() {
            return Ok(None);
        }
        self.reported = Some(Instant::now());
        Ok(Some(found))
    }

    fn until_report(&self) -> Duration {
        self.reported.map_or(Duration::ZERO, |at| self.report_pause.saturating_sub(at.elapsed()))
    }
}
