//! Finds out what became of a forwarded write whose reply is lost.
//!
//! The caller numbers each write for the term that the called node has named last. All members of
//! that shard [keep](crate::raft::KeptOutcomes) the outcome. If the reply is lost, the caller asks
//! all of them. It sends the write again only if one proves that it never takes effect.
//!
//! A shard names its term from feature level 6 on. Without a term, a write has no number.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, sleep};

use super::{
    Router,
    link::{Failed, Link},
    wire::{decode, encode},
};
use crate::{
    context::POP_TIMEOUT,
    error::{Error, Result},
    planted::{self, Bug},
    proto::link::{self as pb, AskOutcome, LogEnd, call::Request},
    raft::{FIRST_FORWARDED, KeptOutcome, TxnResult, Verdict},
    service::{
        Ctx,
        replica::replicated::{LOST_ANSWER, term_is_over},
    },
    state::{WriteNumber, codec::encode_applied},
};

/// How often a member looks for an outcome, and a caller for a member.
const POLL: Duration = Duration::from_millis(20);

/// The numbers of this node's forwarded writes.
pub(super) struct WriteNumbers {
    /// A random number for this start of the node.
    start: u64,
    next: AtomicU64,
}

impl Default for WriteNumbers {
    fn default() -> Self {
        Self { start: rand::random(), next: AtomicU64::new(FIRST_FORWARDED) }
    }
}

impl WriteNumbers {
    /// A number without a term, which the link adds.
    pub(super) fn next(&self) -> pb::WriteNumber {
        pb::WriteNumber { start: self.start, number: self.next.fetch_add(1, Relaxed), term: 0 }
    }
}

fn number_of(pb::WriteNumber { start, number, term }: pb::WriteNumber) -> WriteNumber {
    WriteNumber { start, number, term }
}

/// What the members have said about a write.
pub(super) enum Recovered {
    /// The answer to its call.
    Answer(Bytes),
    /// It may be sent again.
    Never,
    Unknown,
}

impl Router {
    /// How far this node's log is, for the numbers of a caller. `None` until the node runs.
    pub(crate) fn log_end(&self) -> Option<LogEnd> {
        let node = self.host.node()?;
        Some(LogEnd { term: node.write_term(), applied: node.state().applied() })
    }

    /// Checks the number of a call before it runs.
    ///
    /// # Errors
    /// `Unavailable` if its term is over. The reply names the new one.
    pub(crate) fn check_number(&self, number: pb::WriteNumber) -> Result<WriteNumber> {
        match self.node()?.write_term() == number.term {
            true => Ok(number_of(number)),
            false => Err(term_is_over()),
        }
    }

    /// Waits until this node's log shows what became of a write. Returns the answer to its call, or
    /// no bytes if it never takes effect.
    ///
    /// # Errors
    /// `OutcomeUnknown` if this node cannot tell.
    pub(crate) async fn answer_outcome(&self, asked: AskOutcome, ctx: Ctx) -> Result<Bytes> {
        let unknown = || Error::OutcomeUnknown("the node does not have the outcome".into());
        let is_ours = self.own_cluster().is_some_and(|own| own.0[..] == asked.cluster[..]);
        let write = asked.write.filter(|_| is_ours).map(number_of).ok_or_else(unknown)?;
        let (node, begun, mut from) = (self.node()?, Instant::now(), asked.from_index);
        loop {
            from = match node.state().kept_outcomes().verdict(write, from) {
                Verdict::Applied(KeptOutcome::Encoded(applied)) => return Ok(applied),
                Verdict::Applied(KeptOutcome::Large(applied)) => {
                    return Ok(encode_applied(&applied));
                }
                Verdict::Applied(KeptOutcome::Answered(TxnResult { revision, answer })) => {
                    return Ok(encode(&pb::Ran { revision, answer }));
                }
                Verdict::Never => return Ok(Bytes::new()),
                Verdict::Unknown => return Err(unknown()),
                Verdict::Pending(from) => from,
            };
            // If the leader had the write, it would probably be applied by now.
            let stays_open =
                !ctx.pops && begun.elapsed() >= LOST_ANSWER && node.is_led_in(write.term);
            if stays_open || ctx.remaining(begun).timeout <= POLL {
                return Err(unknown());
            }
            sleep(POLL).await;
        }
    }

    /// Asks all members of a shard for the outcome of a request, until one of them answers.
    pub(super) async fn recover(
        &self,
        shard: u32,
        request: &Request,
        question: AskOutcome,
        pops: bool,
        deadline: Instant,
    ) -> Recovered {
        // By then, the members may have dropped the outcome.
        let deadline = deadline.min(Instant::now() + POP_TIMEOUT);
        let ask = async |link: Arc<Link>| {
            let call = self.addressed(shard, Request::Outcome(question.clone()));
            link.call(self, pb::Call { pops, ..call }, deadline).await
        };
        let mut is_answered = planted::has(Bug::UnaskedSurvivor);
        while !is_answered && Instant::now() + POLL < deadline {
            let mut answers: FuturesUnordered<_> =
                self.links.all(shard).into_iter().map(&ask).collect();
            while let Some(answer) = answers.next().await {
                match answer {
                    Ok(answer) if answer.is_empty() => return Recovered::Never,
                    Ok(answer) => return as_answer_to(request, answer),
                    Err(Failed::Refused(Error::OutcomeUnknown(_))) => is_answered = true,
                    Err(_) => {}
                }
            }
            sleep(POLL).await;
        }
        Recovered::Unknown
    }
}

/// The log has only a part of a `RedisAnswer`, from which the Redis port makes the rest.
fn as_answer_to(request: &Request, outcome: Bytes) -> Recovered {
    if !matches!(request, Request::Redis(_)) {
        return Recovered::Answer(outcome);
    }
    decode(outcome).map_or(Recovered::Unknown, |pb::Ran { revision, answer }| {
        let answer = pb::RedisAnswer { revision, logged: answer, ..Default::default() };
        Recovered::Answer(encode(&answer))
    })
}
