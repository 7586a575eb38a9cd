//! Keeps the sessions for exactly-once writes valid on all shards.
//!
//! Shard 0 opens and closes sessions. Another shard *adopts* a session with its first write there.
//! That shard's leader tells shard 0 which sessions are in use, and forgets those that have ended.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;

use super::{
    Router,
    learning::STEP_CTX,
    link::Repeat,
    wire::{decode, encode},
};
use crate::{
    error::{Error, Rejection, Result},
    proto::link::{self as pb, call::Request},
    service::{
        Consistency, Ctx,
        queries::{ListSessions, TypedAnswer, ask},
        request::NO_KEYSPACE,
    },
    state::{Answer, Applied, Command, Found, SessionInfo, ShardStep},
    time::UnixMillis,
};

impl Router {
    /// The sessions of this shard.
    async fn own_sessions(&self, consistency: Consistency, ctx: Ctx) -> Result<pb::Sessions> {
        let TypedAnswer { revision, clock, found: all } =
            ask(self.local()?, ListSessions {}, consistency, ctx).await?;
        let clock_ms = self.replica().now().unwrap_or(clock).max(clock).0;
        let session = |SessionInfo { id, idle_ms, deadline, outcomes, bytes }| pb::Session {
            id,
            left_ms: deadline.0 - clock_ms,
            idle_ms,
            outcomes,
            bytes,
        };
        Ok(pb::Sessions { open: all.into_iter().map(session).collect(), revision, clock_ms })
    }

    /// Asks shard 0 which of the `used` sessions are open, or for all sessions if `used` is empty.
    async fn ask_for_sessions(&self, used: Vec<pb::Session>, ctx: Ctx) -> Result<pb::Sessions> {
        let request = Request::Sessions(pb::AskSessions { used });
        decode(self.call(0, &request, Repeat::Safe, ctx).await?)
    }

    /// On shard 0, answers `ask_for_sessions`, and extends the sessions that the caller has used.
    pub(crate) async fn answer_sessions(&self, used: Vec<pb::Session>, ctx: Ctx) -> Result<Bytes> {
        let mut all = self.own_sessions(Consistency::Linearizable, ctx).await?;
        if used.is_empty() {
            return Ok(encode(&all));
        }
        let used: BTreeMap<u64, i64> = used.iter().map(|one| (one.id, one.left_ms)).collect();
        all.open.retain(|one| used.contains_key(&one.id));
        let longer = |one: &pb::Session| {
            let left_ms = u64::try_from(used[&one.id]).ok()?.min(one.idle_ms);
            // As for a write on this shard, a small extension is not worth a log entry.
            let gain = i128::from(left_ms) - i128::from(one.left_ms);
            (gain > i128::from(one.idle_ms / 16)).then_some((one.id, left_ms))
        };
        let kept: Vec<_> = all.open.iter().filter_map(longer).collect();
        if !kept.is_empty() {
            self.step(ShardStep::KeepSessions(kept), ctx).await?;
        }
        Ok(encode(&all))
    }

    /// Answers [`ListSessions`] with the sessions of shard 0.
    pub(super) async fn sessions_of_shard_0(&self, ctx: Ctx) -> Result<Answer> {
        let pb::Sessions { open, revision, clock_ms } =
            self.ask_for_sessions(Vec::new(), ctx).await?;
        let now = self.replica().now().unwrap_or(UnixMillis(clock_ms));
        let info = |pb::Session { id, left_ms, idle_ms, outcomes, bytes }| SessionInfo {
            id,
            idle_ms,
            deadline: UnixMillis(now.0 + left_ms),
            outcomes,
            bytes,
        };
        Ok(Answer {
            revision,
            clock: now,
            found: Found::Sessions(open.into_iter().map(info).collect()),
        })
    }

    /// Adopts a session, so that this shard accepts its writes from now on.
    ///
    /// # Errors
    /// `SessionExpired` unless it is open on shard 0.
    pub(super) async fn adopt(&self, session: u64, ctx: Ctx) -> Result<()> {
        // `i64::MAX` asks shard 0 to renew the session for its whole idle time.
        let used = vec![pb::Session { id: session, left_ms: i64::MAX, ..Default::default() }];
        // The write has not been applied, whatever becomes of these steps.
        let not_applied = |error: Error| match error.applied() {
            Some(false) => error,
            _ => Error::Unavailable("the session is not known on this shard yet; try again".into()),
        };
        let open = self.ask_for_sessions(used, ctx).await.map_err(not_applied)?.open;
        let open = open.first().filter(|one| one.left_ms > 0).ok_or(Rejection::SessionExpired)?;
        let step = ShardStep::AdoptSession { session, idle_ms: open.idle_ms };
        self.step(step, ctx).await.map_err(not_applied)
    }

    /// The outcome of an earlier attempt of a write whose keyspace is gone. Only the shard that had
    /// the keyspace knows it.
    ///
    /// # Errors
    /// `NoKeyspace` if none does.
    pub(super) async fn earlier_outcome(&self, command: Command, ctx: Ctx) -> Result<Applied> {
        // With this id the write cannot be applied, but its session still returns a stored outcome.
        let command = Command { keyspace: NO_KEYSPACE, ..command };
        let ask = |shard| self.write_on(shard, command.clone(), Repeat::Safe, ctx);
        let answers = join_all(self.others().into_iter().map(ask)).await;
        let gone = Err(Rejection::NoKeyspace.into());
        let known = answers.into_iter().filter(|answer| *answer != gone);
        known.min_by_key(Result::is_err).unwrap_or(gone)
    }

    /// Lets the sessions of this shard end with those of shard 0, for ever.
    pub(crate) async fn keep_sessions(&self) {
        if self.number == 0 {
            return;
        }
        loop {
            self.next_round_as_leader().await;
            if let Err(error) = self.compare_sessions().await {
                tracing::debug!(%error, "shard 0 does not know which sessions are used here");
            }
        }
    }

    /// Reports this shard's sessions to shard 0, and forgets those that have ended there.
    async fn compare_sessions(&self) -> Result<()> {
        let used = self.own_sessions(Consistency::LOCAL, STEP_CTX).await?.open;
        if used.is_empty() {
            return Ok(());
        }
        let mut ended: Vec<u64> = used.iter().map(|one| one.id).collect();
        let open = self.ask_for_sessions(used, STEP_CTX).await?.open;
        ended.retain(|id| open.binary_search_by_key(id, |one| one.id).is_err());
        if ended.is_empty() {
            Ok(())
        } else {
            self.step(ShardStep::ForgetSessions(ended), STEP_CTX).await
        }
    }
}
