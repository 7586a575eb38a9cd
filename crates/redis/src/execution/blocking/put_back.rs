//! Returns popped elements to their list or sorted set, if their client will not get them.
//!
//! The elements share the fate that they would have had in their key. They keep its deadline, even
//! if others have drained the key meanwhile. They stay away if that deadline has passed, or this
//! node has seen a deletion of the key (`DeletionWatch`).
//!
//! A pop does not return the deadline, so that costs nothing on any route. The put-back finds it in
//! the history that watches read. If that no longer has the pop, the `DeletionWatch` knows it.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use tokio::{runtime::Handle, task::JoinHandle, time::sleep};

use super::{guards::Guards, taken::Writer};
use crate::{
    error::{Error, Result},
    planted::{self, Bug},
    service::{Consistency, Ctx, Watch, WatchRange},
    state::{
        Cause, Compare, Edit, End, KeyChange, MAX_BATCH_OPERATIONS, MAX_EDIT_ELEMENTS,
        MAX_VALUE_BYTES, Operation, PartitionSet, Position, Score, ScoreRule, Test, TouchCondition,
        TtlChange, Txn, TxnOperation, ValueType, WatchedRange, partition,
    },
    time::UnixMillis,
};

/// The pause between two attempts to put elements back after a refusal.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the history of a key is awaited if it has no further changes, in milliseconds.
const REPORT_MS: u64 = 10;

/// The elements of one pop.
pub(super) struct PutBack {
    pub(super) writer: Writer,
    pub(super) key: Bytes,
    pub(super) value_type: ValueType,
    pub(super) end: End,
    /// The revision after the log command that had the pop.
    pub(super) revision: u64,
    /// How many of the pops that go back have followed it in that command, from the same key.
    pub(super) later_pops: usize,
    /// In the order in which they were popped.
    pub(super) elements: Vec<(Bytes, Score)>,
}

/// Puts back the elements of some pops, which come in the order in which they ran. Works in a new
/// task, which ends after the first attempt. The pops of a key share writes, and the writes of all
/// keys share log entries.
pub(super) fn put_back(
    pops: impl Iterator<Item = PutBack> + Send + 'static,
) -> Option<JoinHandle<()>> {
    Some(Handle::try_current().ok()?.spawn(async move {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for pop in pops {
            debug_assert!(pop.revision > 0, "a route has lost the revision of a pop");
            by_key.entry((pop.writer.database, pop.key.clone())).or_default().push(pop);
        }
        join_all(by_key.into_values().map(put_back_to_key)).await;
    }))
}

/// If the first attempt had no effect and may succeed later, another task repeats it. A full disk,
/// for example, accepts a pop but no push.
async fn put_back_to_key(mut pops: Vec<PutBack>) {
    for of_command in pops.chunk_by_mut(|one, next| one.revision == next.revision) {
        of_command.iter_mut().rev().zip(0..).for_each(|(pop, later)| pop.later_pops = later);
    }
    if try_put_back(&mut pops).await.is_err() {
        tokio::spawn(async move {
            while try_put_back(&mut pops).await.is_err() {
                sleep(RETRY_PAUSE).await;
            }
        });
    }
}

fn is_transient(error: &Error) -> bool {
    match error {
        Error::Rejected(rejection) => rejection.is_transient(),
        Error::NotLeader { .. }
        | Error::Unavailable(_)
        | Error::DeadlineExceeded(_)
        | Error::ResourceExhausted(_) => true,
        _ => false,
    }
}

/// Puts back pops of one key, and removes those that are done. The last one goes first, so that a
/// list regains its order.
async fn try_put_back(pops: &mut Vec<PutBack>) -> Result<()> {
    let Some(first) = pops.first() else { return Ok(()) };
    let history = match KeyHistory::read(first).await {
        Err(error) if is_transient(&error) => return Err(error),
        // Better a job without its deadline than a lost one.
        history => history.unwrap_or_default(),
    };
    pops.retain(|pop| history.allows(pop) || planted::has(Bug::UnconditionalPutBack));
    while let Some(last) = pops.last() {
        let form = |pop: &PutBack| (pop.value_type, pop.end, history.deadline(pop));
        let (mut count, mut bytes) = (0, 0);
        let fitting = pops.iter().rev().take_while(|pop| {
            count += pop.elements.len();
            bytes += pop.elements.iter().map(|(element, _)| element.len()).sum::<usize>();
            !planted::has(Bug::UnawaitedPutBacks)
                && form(pop) == form(last)
                && count <= MAX_EDIT_ELEMENTS
                && bytes <= MAX_VALUE_BYTES
        });
        let rest = pops.len() - fitting.count().max(1);
        let elements = pops[rest..].iter().flat_map(|pop| &pop.elements).rev().cloned();
        let operation = last.operation(elements, history.deadline(last));
        // As the node itself, because the client may have lost its permissions.
        let ctx = Ctx { puts_back: true, pops: true, ..Ctx::default() };
        match last.writer.write(operation, &Guards::default(), ctx).await {
            Err(error) if is_transient(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(%error, "an element was taken for a client that has gone, and is lost");
            }
            Ok(_) => {}
        }
        pops.truncate(rest);
    }
    Ok(())
}

impl PutBack {
    /// The write that returns `elements` to this pop's key. A missing key gets the `deadline`.
    fn operation(
        &self,
        elements: impl Iterator<Item = (Bytes, Score)>,
        deadline: Option<UnixMillis>,
    ) -> Operation {
        let Self { ref key, value_type, end, .. } = *self;
        let edit = if value_type == ValueType::SortedSet {
            // Another client may have given the member a new score meanwhile.
            let rule = ScoreRule { if_absent: true, ..ScoreRule::default() };
            Edit::Score { members: elements.collect(), rule }
        } else {
            Edit::Push { end, elements: elements.map(|(one, _)| one).collect(), creates: true }
        };
        let edit = Operation::Edit { key: key.clone(), value_type, edit };
        let Some(deadline) = deadline.filter(|_| !planted::has(Bug::UnconditionalPutBack)) else {
            return edit;
        };
        // The condition always holds. Without one, a deadline that has just passed would count as
        // a deletion, and keep the jobs of other pops away.
        let (change, condition) = (TtlChange::At(deadline), TouchCondition::IfLasting);
        let touch = Operation::Touch { key: key.clone(), change, condition, return_value: false };
        Operation::Txn(Txn {
            compares: vec![Compare { key: key.clone(), test: Test::Exists(false) }],
            then: vec![TxnOperation::Write(edit.clone()), TxnOperation::Write(touch)],
            otherwise: vec![TxnOperation::Write(edit)],
            ..Txn::default()
        })
    }
}

/// The time from the creation of a key to its removal.
#[derive(Clone, Copy, Default)]
struct KeyLife {
    first_revision: u64,
    /// The key's last deadline.
    deadline: Option<UnixMillis>,
    has_ended: bool,
}

/// What has happened to a key since a pop.
#[derive(Default)]
struct KeyHistory {
    keyspace: Option<u32>,
    lives: Vec<KeyLife>,
    /// The revision of each pop from the key, and the index of its life.
    pops: Vec<(u64, usize)>,
    /// The revision of the last flush of the whole keyspace.
    cleared: u64,
    /// The replicated clock of the key's shard.
    now: UnixMillis,
}

impl KeyHistory {
    /// Reads up to the present. That also makes this node apply all acknowledged deletions.
    async fn read(PutBack { writer, key, revision, .. }: &PutBack) -> Result<Self> {
        let (frontend, keyspace, ctx) = (&writer.node.frontend, &writer.keyspace, Ctx::default());
        let keys = WatchedRange {
            start: key.clone(),
            end: [&key[..], &[0]].concat().into(),
            partitions: Some(PartitionSet::of(partition(key))),
            ..WatchedRange::default()
        };
        let ranges = vec![WatchRange { keyspace: keyspace.clone(), keys }];
        let watch = Watch { ranges, report_ms: REPORT_MS, ..Watch::default() };
        let mut watch = frontend.internal_watch(watch, ctx).await?;
        let end = watch.position();
        let mut history = Self { keyspace: Some(watch.ranges()[0].keyspace), ..Self::default() };
        // Each operation of the pop's command may have taken a revision.
        watch.rewind(Position::after(revision.saturating_sub(MAX_BATCH_OPERATIONS as u64)));
        while watch.position() < end {
            match watch.next().await {
                Ok(found) => {
                    found.changes.iter().for_each(|change| history.add(change));
                    history.now = found.clock;
                }
                Err(Error::Compacted { oldest }) if Position::after(oldest) > watch.position() => {
                    watch.rewind(Position::after(oldest));
                }
                Err(error) if is_transient(&error) => return Err(error),
                Err(_) => break,
            }
        }
        if history.lives.is_empty() {
            let key = std::slice::from_ref(key);
            let heads = frontend.heads(keyspace, key, Consistency::Linearizable, ctx).await?;
            let deadline = heads.into_iter().flatten().find_map(|head| head.deadline);
            history.lives.push(KeyLife { first_revision: u64::MAX, deadline, has_ended: false });
        }
        // The clock of a shard stands still between its writes.
        let date = frontend.ttl_clock(UnixMillis::default()).0 + frontend.date_ahead_ms();
        history.now = history.now.max(UnixMillis(date - frontend.date_ahead_ms_of(keyspace, key)));
        Ok(history)
    }

    fn add(&mut self, change: &KeyChange) {
        let (revision, after) = (change.position().revision, change.after());
        if change.cause() == Cause::Cleared {
            self.cleared = revision;
            return;
        }
        let current = self.lives.pop_if(|last| !last.has_ended);
        if change.event_names().any(|name| matches!(name, "lpop" | "rpop" | "zpopmin" | "zpopmax"))
        {
            self.pops.push((revision, self.lives.len()));
        }
        self.lives.push(KeyLife {
            first_revision: current.map_or(revision, |life| life.first_revision),
            has_ended: after.is_none(),
            deadline: after.or_else(|| change.before()).and_then(|value| value.deadline),
        });
    }

    /// The last deadline of the life in which a pop ran.
    fn deadline(
        &self,
        &PutBack { ref writer, ref key, revision, later_pops, .. }: &PutBack,
    ) -> Option<UnixMillis> {
        // The pop's command may have drained the key, and filled it again.
        let pops = &self.pops[..self.pops.partition_point(|(at, _)| *at <= revision)];
        let life = pops.iter().nth_back(later_pops).map(|(_, life)| *life).or_else(|| {
            // Below feature level 8, a change does not name its command.
            self.lives.partition_point(|life| life.first_revision <= revision).checked_sub(1)
        });
        let watch = writer.deletions.as_deref().zip(self.keyspace).filter(|_| life.is_none());
        let noted = watch.and_then(|(watch, id)| watch.deadline(id, key, revision));
        // Otherwise the first life that is known has to do.
        noted.unwrap_or_else(|| self.lives.get(life.unwrap_or(0))?.deadline)
    }

    /// Whether the elements of a pop go back.
    fn allows(&self, pop: &PutBack) -> bool {
        let PutBack { writer, key, revision, .. } = pop;
        let watch = writer.deletions.as_deref().zip(self.keyspace);
        self.cleared <= *revision
            && self.deadline(pop).is_none_or(|deadline| deadline > self.now)
            && !watch.is_some_and(|(watch, id)| watch.is_deleted_after(id, key, *revision))
    }
}
