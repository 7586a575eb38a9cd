//! Workers of Redis queues, and their judge. A worker gets its job whole, and takes no second one.
//! Only an unknown outcome may cost a job; `failover` judges when there may be one.

use std::time::Duration;

use rand::{random, random_range};

use super::{judges::Step, payload::Payload, pick};
use crate::shards::{
    resp::{Redis, Reply},
    support::{endure, ensure},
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

/// A worker that blocks waits for a while before its job comes.
pub async fn judge(producing: &str, working: &str) -> Step {
    let database = pick(&["1", "2"]);
    let mut producer = Redis::try_at(producing, database).await?;
    let mut worker = Redis::try_at(working, database).await?;
    let job = Job::new(pick(&Pop::ALL), Payload::small());
    let delivery = if job.pop.blocks() {
        let push = async {
            endure(Duration::from_millis(random_range(0..1000))).await;
            Job::push(&[&job], &mut producer).await.ok_or(None)
        };
        let take = async { job.take(&mut worker).await.map_err(Some) };
        tokio::try_join!(push, take).map(|((), delivery)| delivery)
    } else {
        Job::push(&[&job], &mut producer).await?;
        job.take(&mut worker).await.map_err(Some)
    };
    match delivery {
        Ok(delivery) => (delivery == Delivery::Complete).then_some(Ok(())),
        Err(wrong) => wrong.map(Err),
    }
}
