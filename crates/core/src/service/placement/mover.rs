//! Moves a keyspace or a partition to another shard. This runs on the leader of the source shard.
//!
//! # Flow
//! 1. Copy in *rounds*. The first round sends all keys, and each later one sends the changes since
//!    the previous round, until a round is small.
//! 2. Freeze the keyspace, and send the last changes.
//! 3. Ask the target to decide whether it takes the keyspace, and learn its decision.
//!
//! Clients wait from the freeze on. The leader keeps no state that matters: a new leader that finds
//! a keyspace frozen continues with step 3, and otherwise begins again.
//!
//! The copy is throttled, but speeds up if the rounds do not shrink. The first round retains what
//! clients overwrite, so it continues in a new snapshot when that becomes much. If memory is short
//! and the target stalls for a second, the move starts again.
//!
//! # What moves with the keys
//! - Expiry times shift by the highest possible offset between the shards' clocks, so no key
//!   expires early. The decision waits out that uncertainty, so no expired key comes back.
//! - All outcomes of sessions move, because an outcome does not name its keyspace.
//! - The watch history stays behind, because its revisions would collide with the target's.

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    sync::{Semaphore, mpsc},
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::PlacementDriver;
use crate::{
    error::{Error, Rejection, Result},
    history::Kind,
    memory::Hold,
    proto::link::call::Request,
    raft::Node,
    service::{
        Ctx, Repeat,
        routing::{
            disks::check_disks,
            learning::{POLL_INTERVAL, STEP_CTX},
            obstacles::{KEY_FOLLOWS, Obstacle},
            outages::cause,
        },
    },
    state::{Command, CopyChunk, CopyRun, Departing, Operation, ShardStep, ShardTable},
    threshold,
};

threshold! {
    /// The size of a chunk at first. The writes of the target's clients wait for one.
    const FIRST_CHUNK_BYTES = 256 * 1024, at least 256;
    /// Chunks grow up to this size.
    const MAX_CHUNK_BYTES = 1024 * 1024, at least 1024;
    /// After a round of so few bytes, another one would not shorten the freeze.
    const LEAST_BYTES = 16 * 1024, at least 64;
}
/// The timeout of a chunk before the freeze. The target may have to elect a leader.
const CHUNK_CTX: Ctx = Ctx::within(Duration::from_secs(10));
/// The initial pause after a chunk, as a multiple of the chunk's duration. It leaves time for
/// clients.
const REST: f64 = 1.0;
/// The first round continues in a new snapshot once the old one retains 1/32 of the usable memory.
const RETAINED_DIVISOR: u64 = 32;
threshold! {
    /// Each such copy is for at least so many bytes of further keys.
    const LEAST_STEP_BYTES = 4 * 1024 * 1024, at least 4096;
}
/// How long a call to the target may block this shard's writes, which wait for the copy's memory.
const MAX_WRITE_STALL: Duration = Duration::from_secs(1);
/// The pause after a failed attempt.
pub(super) const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// What one move takes to another shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Moved {
    pub(super) keyspace: u32,
    /// `None` for a keyspace that is not spread.
    pub(super) partition: Option<u8>,
}

impl Moved {
    const fn whole(keyspace: u32) -> Self {
        Self { keyspace, partition: None }
    }
}

/// How fast a copy goes. It gets faster while the keyspace changes too fast for it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Throttle {
    /// The pause after a chunk, as a multiple of the chunk's duration.
    rest: f64,
    chunk_bytes: usize,
    /// The keyspace is only frozen after a round with at most so many bytes.
    few_bytes: usize,
}

impl Throttle {
    pub(super) fn first() -> Self {
        let bytes = FIRST_CHUNK_BYTES.get();
        Self { rest: REST, chunk_bytes: bytes, few_bytes: bytes }
    }

    /// Whether to freeze after a round of `bytes`, which followed a round of `before` bytes.
    /// Clients wait for the changes made during this round, so rounds continue while they shrink by
    /// at least a quarter.
    fn freezes_after(self, bytes: usize, before: usize) -> bool {
        bytes <= self.few_bytes
            && (LEAST_BYTES.reached_if(bytes <= LEAST_BYTES.get()) || bytes > before / 4 * 3)
    }

    /// The throttle after a round that was more than half of the previous one. First the pauses
    /// end, then the chunks grow, and at last a longer freeze is accepted.
    fn faster(self) -> Self {
        match self {
            Self { rest, .. } if rest > 0.0 => Self { rest: (rest - 1.0).max(0.0), ..self },
            Self { chunk_bytes, .. } if chunk_bytes < MAX_CHUNK_BYTES.get() => {
                Self { chunk_bytes: 2 * chunk_bytes, few_bytes: 2 * chunk_bytes, ..self }
            }
            Self { few_bytes, .. } => Self { few_bytes: few_bytes + few_bytes / 2, ..self },
        }
    }
}

/// A copy in progress.
struct Copying<'a> {
    driver: &'a PlacementDriver,
    node: &'a Node,
    moved: Moved,
    target: u32,
    /// What the target has received so far. `None` while a thread makes the chunks of a round.
    run: Option<CopyRun>,
    /// The target's revision after the last chunk.
    revision: u64,
    /// The highest clock offset that was added to expiry times, in milliseconds.
    latest_ms: i64,
}

impl PlacementDriver {
    /// Carries out the requested moves of whole keyspaces while this node leads. Never returns. A
    /// copy must hold `turn`.
    pub(super) async fn move_keyspaces(&self, turn: &Semaphore) {
        let (mut busy, mut moves) = (BTreeSet::new(), FuturesUnordered::new());
        loop {
            let node = tokio::select! {
                node = self.router.next_round_as_leader() => node,
                Some(ended) = moves.next() => {
                    busy.remove(&ended);
                    continue;
                }
            };
            let leaving = |table: &ShardTable| {
                let all = table.placements().filter(|one| one.target().is_some());
                all.map(|one| one.id).collect::<Vec<_>>()
            };
            let new =
                self.router.with_table(leaving).into_iter().flatten().filter(|id| busy.insert(*id));
            moves.extend(new.map(|id| self.move_keyspace(node, id, turn)));
        }
    }

    /// Retries until a keyspace has moved, the move is cancelled, or this node no longer leads.
    /// Returns `id`.
    async fn move_keyspace(&self, node: &Node, id: u32, turn: &Semaphore) -> u32 {
        let note =
            |obstacle| self.router.obstacles.moves.lock().insert(id, obstacle).map(|last| last.why);
        let name = self.router.with_table(|table| Some(table.placement(id)?.name.to_owned()));
        let (keyspace, mut throttle) = (name.flatten().unwrap_or_default(), Throttle::first());
        let whole = Moved::whole(id);
        while let Some((target, frozen)) = self.destination(whole).filter(|_| node.is_leader()) {
            let moved = if let Some(number) = frozen {
                self.decide(whole, number, target).await
            } else if let Ok(_turn) = timeout(POLL_INTERVAL, turn.acquire()).await {
                // `acquire` queues, so this move gets the turn before the next partition does.
                self.copy(node, whole, target, &mut throttle).await
            } else {
                note(Obstacle::queued("another keyspace of its shard moves first".into()));
                continue;
            };
            let Err(error) = moved else { continue };
            if self.destination(whole).is_none() {
                break;
            }
            let why = obstacle(target, error);
            if note(Obstacle::stalled(why.clone())).as_ref() != Some(&why) {
                tracing::warn!(keyspace, target, why, "the move of a keyspace is stalled");
            }
            let is_frozen = self.destination(whole).is_some_and(|(_, frozen)| frozen.is_some());
            sleep(if is_frozen { POLL_INTERVAL / 10 } else { FAILURE_PAUSE }).await;
        }
        self.router.obstacles.moves.lock().remove(&id);
        let shard = self.router.shard_of(id);
        let exists = self.router.with_table(|table| table.placement(id).is_some()) == Some(true);
        if exists && shard != self.router.number && node.is_leader() {
            self.router.history.record(Kind::KeyspaceMoved { keyspace, shard });
        }
        id
    }

    /// The target shard of a keyspace or a partition of this shard, and the number of its freeze if
    /// it is frozen. `None` unless it is moving.
    pub(super) fn destination(&self, moved: Moved) -> Option<(u32, Option<u64>)> {
        self.router.with_table(|table| {
            let placement = table.placement_at(moved.keyspace, moved.partition);
            let placement = placement.filter(|one| one.shard == self.router.number)?;
            Some((placement.target()?, placement.frozen.map(|(number, _)| number)))
        })?
    }

    /// Copies a keyspace or a partition, freezes it, and has the target decide.
    pub(super) async fn copy(
        &self,
        node: &Node,
        moved: Moved,
        target: u32,
        throttle: &mut Throttle,
    ) -> Result<()> {
        self.check_target_disks(node, moved, target)?;
        let copied = self.run_copy(node, moved, rand::random(), target, throttle).await;
        if let Err(Error::Rejected(
            Rejection::NoRoom { .. }
            | Rejection::CapBelowUsage { .. }
            | Rejection::CapsTooLarge { .. },
        )) = copied
        {
            // The copy takes memory from the clients of the target. It may also be what does not
            // fit, if the keyspace's max memory was lowered since it began.
            drop(self.drop_copy(moved, target).await);
        }
        copied
    }

    /// Has the target drop its copy, which an earlier leader may have made.
    async fn drop_copy(&self, Moved { keyspace, partition }: Moved, target: u32) -> Result<()> {
        let Some(run) =
            self.router.ask(target, false, STEP_CTX).await?.copy_run(keyspace, partition)
        else {
            return Ok(());
        };
        self.router
            .step_on(target, ShardStep::DropCopy { keyspace, partition, run }, STEP_CTX)
            .await
            .map(drop)
    }

    /// One attempt at all three steps. `run` is a random id for its copy on the target.
    async fn run_copy(
        &self,
        node: &Node,
        moved: Moved,
        run: u64,
        target: u32,
        throttle: &mut Throttle,
    ) -> Result<()> {
        self.router
            .call(target, &Request::LearnFrom(self.router.number), Repeat::Safe, STEP_CTX)
            .await?;
        let Moved { keyspace, partition } = moved;
        let run = Some(CopyRun::new(run, 0));
        let (revision, latest_ms) = (0, i64::MIN);
        let mut copy = Copying { driver: self, node, moved, target, run, revision, latest_ms };
        let (begun, mut before) = (Instant::now(), usize::MAX);
        loop {
            copy.compare_clocks().await?;
            let bytes = copy.round(throttle).await?;
            if copy.run.as_ref().is_some_and(CopyRun::is_paused) {
                // The snapshot retained too much, so clients write a lot. Stop pausing between
                // chunks, because each change must be sent once more.
                throttle.rest = 0.0;
                continue;
            }
            if throttle.freezes_after(bytes, before) {
                break;
            }
            if bytes > throttle.few_bytes.max(before / 2) {
                *throttle = throttle.faster();
            }
            before = bytes;
        }
        let late = copy.compare_clocks().await?;
        let frozen_at = Instant::now();
        self.router
            .step(
                ShardStep::Freeze { keyspace, partition, target, target_revision: copy.revision },
                STEP_CTX,
            )
            .await?;
        // A key that has just expired here must not come back on the target, so the decision waits
        // until the key has expired there too.
        let expired_there = Instant::now() + late;
        let Some((_, Some(number))) = self.destination(moved) else {
            return Err(Rejection::OutOfStep.into());
        };
        // If the last round fails, the decision still ends the freeze: the keyspace stays here.
        let completed = copy
            .round(&mut Throttle { rest: 0.0, chunk_bytes: MAX_CHUNK_BYTES.get(), ..*throttle })
            .await;
        sleep_until(expired_there).await;
        self.decide(moved, number, target).await?;
        let (took, frozen) = (begun.elapsed(), frozen_at.elapsed());
        completed?;
        let is_here = |table: &ShardTable| {
            table
                .placement_at(keyspace, partition)
                .is_some_and(|one| one.shard == self.router.number)
        };
        if self.router.with_table(is_here) == Some(true) {
            return Err(Error::Unavailable("its copy was not complete; copying again".into()));
        }
        let keyspace =
            self.router.with_table(|table| table.name(keyspace).map(str::to_owned)).flatten();
        if partition.is_some() {
            tracing::debug!(keyspace, partition, target, ?took, ?frozen, "a partition has moved");
        } else {
            tracing::info!(
                keyspace,
                target,
                ?took,
                ?frozen,
                "a keyspace has moved to another shard"
            );
        }
        self.router.spread(target).await;
        Ok(())
    }

    /// Has the target decide the move with the freeze `number`, and learns the decision.
    pub(super) async fn decide(&self, moved: Moved, number: u64, target: u32) -> Result<()> {
        let Moved { keyspace, partition } = moved;
        let cluster = self.router.with_table(ShardTable::cluster).ok_or(Rejection::OutOfStep)?;
        let step =
            ShardStep::Decide { keyspace, partition, number, shard: self.router.number, cluster };
        match self.router.step_on(target, step, STEP_CTX).await {
            // It may have decided before.
            Ok(_) | Err(Error::Rejected(Rejection::OutOfStep)) => {}
            Err(error) => return Err(error),
        }
        self.router.learn(self.router.ask(target, false, STEP_CTX).await?, STEP_CTX).await?;
        match self.destination(moved) {
            Some((_, frozen)) if frozen == Some(number) => Err(Rejection::OutOfStep.into()),
            _ => Ok(()),
        }
    }

    /// On the source, checks by the target's last report that a copy may begin.
    fn check_target_disks(&self, node: &Node, moved: Moved, target: u32) -> Result<()> {
        let Moved { keyspace, partition } = moved;
        let bytes = match partition {
            Some(partition) => node.state().read().bytes_of_partition(keyspace, partition),
            None => {
                let all = node.state().read().keyspaces();
                all.iter().find(|info| info.id == keyspace).map_or(0, |info| info.bytes)
            }
        };
        let heard = self.router.heard.lock();
        let Some(heard) = heard.get(&target) else { return Ok(()) };
        check_disks(target, &heard.report, keyspace, bytes).map_err(Error::ResourceExhausted)
    }
}

impl Copying<'_> {
    /// Measures the offset of the target's clock, which the next round adds to expiry times. The
    /// clocks drift during a long copy. The offset errs on the late side. Returns how much later a
    /// key may expire on the target than here.
    async fn compare_clocks(&mut self) -> Result<Duration> {
        let (hold, ahead) =
            (Hold::frozen(), self.driver.router.clock_ahead_ms(self.target, STEP_CTX));
        let (least, most) = unless_blocking_writes(&hold, ahead).await?.into_inner();
        self.run.iter_mut().for_each(|run| run.set_later_ms(most));
        self.latest_ms = self.latest_ms.max(most);
        let late_ms = u64::try_from(self.latest_ms.saturating_sub(least)).unwrap_or(0);
        Ok(Duration::from_millis(late_ms).min(STEP_CTX.timeout))
    }

    /// Sends the difference between the target's copy and the present state, unless the round
    /// pauses because its snapshot retains too much memory. Returns the bytes sent.
    async fn round(&mut self, throttle: &mut Throttle) -> Result<usize> {
        let (hold, released) = (Hold::frozen(), self.node.state().released());
        let (now, budget) = {
            let machine = self.node.state().read();
            (machine.departing(self.moved.keyspace, self.moved.partition), machine.limits().budget)
        };
        // `released` counts the bytes that the state has replaced, which the snapshot may retain.
        let most = *released.borrow() + budget / RETAINED_DIVISOR;
        let must_pause = move |bytes| {
            LEAST_STEP_BYTES.reached_if(
                budget > 0 && bytes >= LEAST_STEP_BYTES.get() as u64 && *released.borrow() > most,
            )
        };
        let (Some(now), Some(mut run)) = (now, self.run.take()) else {
            return Err(Rejection::OutOfStep.into());
        };
        let (is_frozen, chunk_bytes) = (Departing::freeze(&now).is_some(), throttle.chunk_bytes);
        let (made, mut chunks) = mpsc::channel::<CopyChunk>(1);
        let state = Arc::clone(self.node.state());
        let making = spawn_blocking(move || {
            let send = |chunk| made.blocking_send(chunk).map_err(drop);
            let before = run.catch_up_until(now, chunk_bytes, must_pause, send);
            state.free(before.ok()?.map(Departing::into_garbage).unwrap_or_default());
            Some(run)
        });
        let (mut bytes, mut rest) = (0, Duration::ZERO);
        while let Some(chunk) = chunks.recv().await {
            if !is_frozen {
                if hold.is_in_the_way() {
                    throttle.rest = 0.0;
                }
                sleep(rest).await;
                self.check()?;
            }
            bytes += chunk.bytes();
            FIRST_CHUNK_BYTES
                .note_if(|| bytes > chunk_bytes && chunk_bytes == FIRST_CHUNK_BYTES.get());
            MAX_CHUNK_BYTES.note_if(|| bytes > chunk_bytes && chunk_bytes >= MAX_CHUNK_BYTES.get());
            let large_key = chunk.large_key();
            let (begun, command) = (Instant::now(), Command::new(Operation::Copy(Box::new(chunk))));
            let ctx = if is_frozen { STEP_CTX } else { CHUNK_CTX };
            let written = self.driver.router.write_on(self.target, command, Repeat::Safe, ctx);
            self.revision = match (unless_blocking_writes(&hold, written).await, large_key) {
                (Err(Error::Invalid(why)), Some(key)) => return Err(self.too_large(&key, &why)),
                (written, _) => written?.revision,
            };
            // The pause is bounded: a slow chunk usually means a slow disk, which no pause helps.
            rest = begun.elapsed().min(POLL_INTERVAL / 5).mul_f64(throttle.rest);
            self.driver.router.obstacles.moves.lock().remove(&self.moved.keyspace);
        }
        self.run = making.await.ok().flatten();
        Ok(bytes)
    }

    /// The error for a key whose value the target has refused.
    fn too_large(&self, key: &[u8], why: &str) -> Error {
        let (target, key) = (self.target, key.escape_ascii());
        Error::Invalid(format!("shard {target} refuses a stored key: {why}{KEY_FOLLOWS}\"{key}\""))
    }

    /// Checks that the copy may go on.
    fn check(&self) -> Result<()> {
        let is_wanted = self.driver.destination(self.moved) == Some((self.target, None));
        if self.node.is_leader() && is_wanted { Ok(()) } else { Err(Rejection::OutOfStep.into()) }
    }
}

/// Waits for the target's `answer`. Fails if that takes long while this shard's writes wait for the
/// memory that the copy retains (`hold`).
async fn unless_blocking_writes<T>(
    hold: &Hold,
    answer: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut answer = pin!(answer);
    loop {
        match timeout(MAX_WRITE_STALL, &mut answer).await {
            Ok(answer) => return answer,
            Err(_) if hold.is_in_the_way() => {
                return Err(Error::ResourceExhausted(
                    "the target is slow, and clients replace more data meanwhile than the leader \
                     can keep in memory; the copy begins again"
                        .into(),
                ));
            }
            Err(_) => {}
        }
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        // The run may hold the last snapshot of the keyspace, which is slow to free.
        self.node.state().free(self.run.take().map(CopyRun::into_garbage).unwrap_or_default());
    }
}

/// Why a move waits, for operators.
pub(super) fn obstacle(target: u32, error: Error) -> String {
    match error {
        Error::Unavailable(why) | Error::ResourceExhausted(why) => why,
        Error::Rejected(Rejection::CapsTooLarge { .. } | Rejection::CapBelowUsage { .. }) => {
            format!(
                "shard {target} has too little free memory for the keyspace; lower a keyspace's \
                 max memory, or give the shard more memory"
            )
        }
        Error::Rejected(Rejection::NoRoom { .. }) => format!(
            "the keyspace is at its max memory on shard {target}, and cannot evict; delete keys, \
             or raise the max memory"
        ),
        Error::Rejected(Rejection::AwaitingShards) => {
            "a new cluster waits for the other shards; see `larder shards`".into()
        }
        Error::Rejected(Rejection::OutOfStep) => {
            format!("shard {target} or this one has changed meanwhile; trying again")
        }
        Error::OutcomeUnknown(_) | Error::DeadlineExceeded(_) => {
            format!("shard {target} or this one has not confirmed a step: {}", cause(&error))
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_is_frozen_once_its_rounds_are_small_and_shrink_no_more() {
        let freezes =
            |kib: usize, before: usize| Throttle::first().freezes_after(kib << 10, before << 10);
        assert!(!freezes(200, 1000) && !freezes(1000, 1000));
        assert!(freezes(200, 220) && freezes(10, 1000));
    }

    #[test]
    fn clients_wait_longer_only_after_the_copy_has_its_full_speed() {
        let paces =
            std::iter::successors(Some(Throttle::first()), |throttle| Some(throttle.faster()));
        let paces: Vec<_> = paces.take(40).collect();
        let waits_longer = |throttle: &&Throttle| throttle.few_bytes > throttle.chunk_bytes;
        let first = paces.iter().find(waits_longer).unwrap();
        assert_eq!((first.rest, first.chunk_bytes), (0.0, MAX_CHUNK_BYTES.get()));
        assert!(paces[39].few_bytes > 100 << 30, "every copy ends");
    }
}
