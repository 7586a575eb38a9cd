//! Workers of Redis queues, and their judge. A worker gets its job whole, and takes no second one.
//! After an unknown outcome the job must be in its queue, unless docs/guarantees.md names the way
//! in which it was lost. `failover` judges when there may be an unknown outcome.

use std::{cell::RefCell, path::PathBuf, time::Duration};

use rand::{random, random_range};
use tokio::time::timeout;

use super::{
    judges::{ATTEMPT, Step},
    milestones,
    payload::Payload,
    pick,
};
use crate::{
    harness::{Installation, PATIENCE, converges},
    shards::{
        resp::{Redis, Reply},
        support::{endure, ensure},
    },
};

/// All queues have this hash tag, and so one owner.
pub const TAG: &str = "{jobs}";
/// The job that follows in each queue.
const NEXT_JOB: &str = "next";
/// The errors after which a worker tries again.
const TRANSIENT: [&str; 3] = ["-MASTERDOWN", "-TRYAGAIN", "-LOADING"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pop {
    Brpop,
    Blmpop,
    Rpop,
    Lmpop,
    Script,
}

impl Pop {
    pub const ALL: [Self; 5] = [Self::Brpop, Self::Blmpop, Self::Rpop, Self::Lmpop, Self::Script];

    pub fn blocks(self) -> bool {
        matches!(self, Self::Brpop | Self::Blmpop)
    }

    fn command(self, queue: &str) -> String {
        match self {
            Self::Brpop => format!("BRPOP {queue} 0"),
            Self::Blmpop => format!("BLMPOP 0 2 {TAG}none {queue} RIGHT"),
            Self::Rpop => format!("RPOP {queue}"),
            Self::Lmpop => format!("LMPOP 2 {TAG}none {queue} RIGHT"),
            Self::Script => format!("EVAL \"return redis.call('RPOP', KEYS[1])\" 1 {queue}"),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Delivery {
    Complete,
    /// With the reply that leaves the outcome open.
    Unknown(String),
}

/// A job in a queue of its own, and the command that takes it.
#[derive(Debug)]
pub struct Job {
    pub pop: Pop,
    payload: Payload,
    queue: String,
}

impl Job {
    pub fn new(pop: Pop, payload: Payload) -> Self {
        Self { pop, payload, queue: format!("{TAG}{}", random::<u64>()) }
    }

    /// Pushes the jobs in one pipeline. `None` unless all are acknowledged.
    pub async fn push(jobs: &[&Self], producer: &mut Redis) -> Option<()> {
        let push = |job: &&Self| format!("LPUSH {} {} {NEXT_JOB}\n", job.queue, job.payload.text());
        let replies = producer.try_all(&jobs.iter().map(push).collect::<String>()).await?;
        replies.iter().all(|reply| reply.to_string() == "2").then_some(())
    }

    /// Takes the job. Unless the pop blocks, the push must be acknowledged.
    pub async fn take(&self, worker: &mut Redis) -> Result<Delivery, String> {
        let popped = loop {
            let Some(replies) = worker.try_all(&self.pop.command(&self.queue)).await else {
                return Ok(Delivery::Unknown("a closed connection".into()));
            };
            match last_text(&replies) {
                error if TRANSIENT.iter().any(|code| error.starts_with(code)) => {}
                error if error.starts_with('-') => return Ok(Delivery::Unknown(error.into())),
                popped => break popped.to_owned(),
            }
            endure(Duration::from_millis(200)).await;
        };
        let lost = |why| format!("{self:?} is lost: the worker got {popped:.20}; {why}");
        self.payload.check(popped.as_bytes()).map_err(lost)?;
        let next = worker.try_ask(&Pop::Rpop.command(&self.queue)).await;
        let next = next.filter(|next| !next.starts_with('-')).unwrap_or_else(|| NEXT_JOB.into());
        ensure(next == NEXT_JOB, format!("{self:?} is followed by {next:.20}"))?;
        Ok(Delivery::Complete)
    }
}

fn last_text(replies: &[Reply]) -> &str {
    match replies.last() {
        Some(Reply::Text(text)) => text,
        Some(Reply::List(items)) => last_text(items),
        None => "",
    }
}

/// A job whose worker got no answer.
struct Unanswered {
    job: Job,
    reply: String,
    socket: String,
    database: &'static str,
    /// [`Workers::losses_of_memory`] before the pop.
    losses: usize,
}

pub struct Workers {
    /// The Redis socket of each node, and its milestones.
    nodes: Vec<(String, PathBuf)>,
    has_shards: bool,
    unanswered: RefCell<Vec<Unanswered>>,
}

impl Workers {
    pub fn new(all: &Installation) -> Self {
        let nodes = all.nodes().map(|node| (node.socket(3), milestones::file(node))).collect();
        Self { nodes, has_shards: all.shards.len() > 1, unanswered: RefCell::default() }
    }

    /// How often a node has died or installed a snapshot, and so may have lost a job of a worker at
    /// this socket. Another shard may lose the reply at any of its nodes.
    fn losses_of_memory(&self, socket: &str) -> usize {
        let nodes = self.nodes.iter().filter(|node| self.has_shards || node.0 == socket);
        nodes.map(|(_, file)| milestones::losses_of_memory(file)).sum()
    }

    /// A worker that blocks waits for a while before its job comes. It never gives up on its pop.
    pub async fn judge(&self, producing: &str, working: &str) -> Step {
        let (database, losses) = (pick(&["1", "2"]), self.losses_of_memory(working));
        let mut producer = timeout(ATTEMPT, Redis::try_at(producing, database)).await.ok()??;
        let mut worker = timeout(ATTEMPT, Redis::try_at(working, database)).await.ok()??;
        let job = Job::new(pick(&Pop::ALL), Payload::small());
        let mut push =
            async || timeout(2 * ATTEMPT, Job::push(&[&job], &mut producer)).await.ok()?;
        let delivery = if job.pop.blocks() {
            let push = async {
                endure(Duration::from_millis(random_range(0..1000))).await;
                push().await.ok_or(None)
            };
            let take = async { job.take(&mut worker).await.map_err(Some) };
            tokio::try_join!(push, take).map(|((), delivery)| delivery)
        } else {
            push().await?;
            job.take(&mut worker).await.map_err(Some)
        };
        match delivery {
            Ok(Delivery::Complete) => Some(Ok(())),
            // The script keeps its job in no key.
            Ok(Delivery::Unknown(_)) if job.pop == Pop::Script => None,
            Ok(Delivery::Unknown(reply)) => {
                let socket = working.to_owned();
                self.unanswered.borrow_mut().push(Unanswered {
                    job,
                    reply,
                    socket,
                    database,
                    losses,
                });
                None
            }
            Err(wrong) => wrong.map(Err),
        }
    }

    /// The faults must have ended.
    pub async fn assert_no_job_is_lost(&self) {
        for Unanswered { job, reply, socket, database, losses } in self.unanswered.take() {
            let what = format!("Workers: {job:?} to return after {reply}");
            converges(&what, PATIENCE, async || {
                endure(Duration::from_millis(200)).await;
                if self.losses_of_memory(&socket) > losses {
                    return Ok(());
                }
                let mut client = Redis::try_at(&socket, database).await.ok_or("no connection")?;
                let length = client.try_ask(&format!("LLEN {}", job.queue)).await;
                ensure(length.as_deref() == Some("2"), format!("the length is {length:?}"))
            })
            .await;
        }
    }
}
