//! The route `reads`: neighbouring commands that only read run on one copy of the keyspace.
//!
//! A command such as XLEN or SINTER is no operation of the state machine. In a pipeline, such
//! commands and the plain reads after them share a read index and a copy, and their replies leave
//! together. A command that the copy cannot take runs solo, or in the pipeline.

use std::{pin::pin, sync::Arc};

use super::{Handler, ends::End};
use crate::{
    admission::{ResponsePermit, WorkQuota},
    error::Error,
    execution::remote::{
        message::{Origin, RemoteCommand},
        queue::CommandOrReply,
    },
    execution::slots::reach_of,
    node::pacing,
    observe::RedisRoute,
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    protocol::reply::Reply,
    service::{CheckedTxn, Consistency, Reach, SharedCopy},
    session::caller::Caller,
    state::TxnOperation,
};

/// What has run on one copy.
#[derive(Default)]
struct Round {
    /// Only the last one may be so large that it needs a permit.
    replies: Vec<Reply>,
    /// The quota of the last reply.
    work: WorkQuota,
    /// The command after them, if the copy cannot take it.
    declined: Option<(RemoteCommand, Plan)>,
    /// Whether the connection must let others run.
    is_over: bool,
}

impl Handler<'_> {
    /// Whether a command that only reads may take this route.
    pub(super) fn may_share_copy(&self, command: &Command, origin: &Origin<'_>) -> bool {
        let Origin::Command(words) = origin else { return false };
        let (frontend, keyspace) = (&self.node.frontend, self.client.keyspace());
        let is_here = || match reach_of(words) {
            Reach::SlotOf(key) => frontend.has_partition_of(keyspace, &key),
            Reach::NoKeys | Reach::Partitions(_) => false,
        };
        // MONITOR needs the calls of a script, and a look at all keys may need other shards.
        let suits = match command.run {
            Run::Script(_) => !self.client.wants_script_calls(),
            _ => command.keys != Keys::None,
        };
        suits && (frontend.partition_map(keyspace).is_none() || is_here())
    }

    /// Runs the reads in `for_leader`, and writes their replies.
    pub(super) async fn settle_reads(&mut self) -> Result<(), End> {
        let node = Arc::clone(&self.node);
        // Whether this node's state has met the client's consistency level since the commands
        // arrived, and none of them has seen a later state.
        let mut is_confirmed = false;
        while !self.for_leader.is_empty() {
            self.client.peer.check()?;
            if self.has_executed && !is_confirmed {
                self.wire.send().await?;
                self.check_cut()?;
            }
            self.has_executed = true;
            let (begun, ctx) = (self.timer.start(), self.client.ctx());
            let level =
                if is_confirmed { Consistency::LOCAL } else { self.client.own_consistency() };
            let copy = match self.may_begin() {
                Ok(()) => {
                    let copy = node.frontend.shared_copy(self.client.keyspace(), level, ctx);
                    self.wire.attend(pin!(copy)).await
                }
                Err(error) => Err(error),
            };
            let Round { replies, mut work, declined, is_over } = match copy {
                Ok(copy) => self.read_round(copy).await,
                // The other routes follow a keyspace to its shard.
                Err(Error::Rejected(_)) => return self.read_apart().await,
                Err(error) => {
                    while let Some(next) = self.for_leader.next() {
                        self.reply(match next {
                            CommandOrReply::Command(..) => error.clone().into(),
                            CommandOrReply::Reply(reply, _) => reply,
                        });
                    }
                    return Ok(());
                }
            };
            is_confirmed = true;
            node.metrics.redis.routed(RedisRoute::Reads, replies.len());
            node.metrics.traffic.read(replies.len(), begun.elapsed());
            let mut replies = replies.into_iter();
            let last = replies.next_back();
            replies.for_each(|reply| self.reply(reply));
            if let Some(last) = last {
                self.take_permit(&mut work, &last);
                self.answer(last).await?;
                self.send_if_backlogged().await;
            }
            drop(work);
            match declined {
                Some((command, Plan::Optimistic(read))) => {
                    let origin = Origin::Remote(command);
                    is_confirmed = Box::pin(self.run_solo(&read, &origin, false, true)).await?;
                }
                Some((command, plan)) => {
                    self.run_plan(plan, Origin::Remote(command), false).await?;
                    self.settle_pipeline().await?;
                    is_confirmed = false;
                }
                None if is_over => self.throttle().await,
                None => {}
            }
        }
        Ok(())
    }

    /// Runs the next reads, until their replies are large or their time is over.
    async fn read_round(&mut self, mut copy: SharedCopy<'_>) -> Round {
        let (mut round, mut bytes, mut plain_keys) = (Round::default(), 0, Vec::new());
        let date_ahead_ms = self.node.frontend.date_ahead_ms();
        while !round.is_over
            && !ResponsePermit::is_needed(bytes)
            && let Some(next) = self.for_leader.next()
        {
            let (command, mut plan) = match next {
                CommandOrReply::Command(command, plan) => (command, Some(plan)),
                CommandOrReply::Reply(reply, _) => {
                    bytes += reply.value_bytes();
                    round.replies.push(reply);
                    continue;
                }
            };
            let earlier_keys = plain_keys.len();
            let read = |txn: &mut CheckedTxn<'_>, now| {
                let mut caller = Caller::new(now, &self.client);
                caller.date_ahead_ms = date_ahead_ms;
                if let Some(Plan::Operations(plain)) = &plan {
                    plain_keys.extend(plain.list.iter().flat_map(TxnOperation::keys).cloned());
                }
                match &plan {
                    Some(Plan::Optimistic(read)) => read(txn, &mut caller)?,
                    _ => plan.take().map_or(Reply::Null, |plan| plan.run(txn, &mut caller)),
                }
                .within_quota()
            };
            round.work = self.client.work();
            let done = copy.read(|| command.reach(), read, &mut round.work);
            if !matches!(done, Some(Ok(_))) {
                plain_keys.truncate(earlier_keys);
            }
            let Some(done) = done else {
                let plan = plan.unwrap_or_else(|| command.plan_again());
                (round.declined, round.work) = (Some((command, plan)), WorkQuota::default());
                break;
            };
            let (Ok(reply) | Err(reply)) = done.unwrap_or_else(|error| Err(error.into()));
            bytes += reply.value_bytes();
            round.replies.push(reply);
            round.is_over = pacing::is_over(pacing::CLOCK_WEIGHT);
        }
        copy.finish(&plain_keys).await;
        round
    }

    /// Runs the reads as if each had come alone.
    async fn read_apart(&mut self) -> Result<(), End> {
        while let Some(next) = self.for_leader.next() {
            match next {
                CommandOrReply::Command(command, plan) => {
                    self.run_plan(plan, Origin::Remote(command), false).await?;
                }
                CommandOrReply::Reply(reply, _) => self.pipeline.push_reply(reply),
            }
        }
        self.settle_pipeline().await
    }
}
