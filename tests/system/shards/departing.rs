//! Clients of a follower whose link to the leader stalls or breaks. They give up, half-close, and
//! go on at the leader. `departures` and the simulation both use them.

use std::time::Duration;

use futures::FutureExt;
use rand::{random, random_range};
use tokio::time::timeout;

use super::{
    resp::Redis,
    support::{endure, ensure},
};
use crate::harness::{
    Node,
    network::{Network, Way},
};

/// Longer than a client waits before its departure counts, and than [`SHORT_TTL_MS`].
const STALL: Duration = Duration::from_millis(1600);
const SHORT_TTL_MS: u64 = 1400;
/// Far more than a few round trips and an election, and less than the timeout of a pop.
const SOON: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(50);

/// `None` if the fault has not met the command.
pub type Verdict = Option<Result<(), String>>;

/// What happens while a worker waits in vain for its pops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Meanwhile {
    Nothing,
    QueueExpires,
    QueueIsDeleted,
    /// The worker's node gets SIGTERM.
    NodeStops,
}

/// Pops that take the log, the route of blocked clients, and the leader's batch.
pub const POPS: [&str; 3] = ["RPOP KEY", "BRPOP KEY 0", "LMPOP 1 KEY RIGHT"];

/// A leader and a follower of the shard that has `database`.
pub struct Link<'a> {
    pub network: &'a Network,
    pub leader: &'a Node,
    pub follower: &'a Node,
    pub database: &'a str,
}

impl Link<'_> {
    /// A client of the leader, and one of the follower, which has connected to the leader by then.
    async fn clients(&self) -> Option<(Redis, Redis)> {
        let connect = async |node: &Node| {
            let mut client = Redis::try_at(&node.socket(3), self.database).await?;
            (client.try_ask("RPOP departing:none").await? == "nil").then_some(client)
        };
        let both = async { Some((connect(self.leader).await?, connect(self.follower).await?)) };
        timeout(SOON, both).await.ok()?
    }

    fn set_replies(&self, way: Way) {
        self.network.wire(self.leader.ordinal, self.follower.ordinal).set(way);
    }

    /// A worker sends `count` pops, which the leader applies while its replies are held back, and
    /// gives up. The jobs must go back with their key's TTL, unless the key is gone for good.
    pub async fn give_up(
        &self,
        (pop, count): (&str, usize),
        meanwhile: Meanwhile,
        half_closes: bool,
    ) -> Verdict {
        let (mut other, mut worker) = self.clients().await?;
        let queue = format!("departing:{}", random::<u64>());
        let jobs = Vec::from_iter((0..count).map(|job| job.to_string())).join(" ");
        let ttl = if meanwhile == Meanwhile::QueueExpires { SHORT_TTL_MS } else { 600_000 };
        let push = format!("RPUSH {queue} {jobs}\nPEXPIRE {queue} {ttl}");
        (other.try_ask(&push).await? == "1").then_some(())?;
        (worker.try_ask(&format!("EXISTS {queue}")).await? == "1").then_some(())?;

        self.set_replies(Way::Cut);
        worker.send(&format!("{}\n", pop.replace("KEY", &queue)).repeat(count)).await;
        let stalled = async {
            let is_popped = |length: &str| length.parse().is_ok_and(|left: usize| left < count);
            timeout(STALL, until(&mut other, &format!("LLEN {queue}"), is_popped)).await.ok()??;
            if meanwhile == Meanwhile::QueueIsDeleted {
                other.try_ask(&format!("DEL {queue}")).await?.parse::<u8>().ok()?;
            }
            endure(STALL).await;
            worker.read().now_or_never().is_none().then_some(())
        };
        let stalled = stalled.await;
        worker.half_close().await;
        let mut worker = half_closes.then_some(worker);
        if meanwhile == Meanwhile::NodeStops {
            self.follower.terminate();
            // Mostly longer than the node's other connections take to close.
            endure(Duration::from_millis(random_range(200..3000))).await;
        }
        self.set_replies(Way::Open);
        stalled?;

        let what = format!("{count} of {pop}, {meanwhile:?}");
        if let Some(worker) = &mut worker {
            while let Some(reply) = worker.next().await {
                if !reply.to_string().starts_with("-TRYAGAIN") {
                    return Some(Err(format!("{what}: a worker that has left gets {reply}")));
                }
            }
        }
        let (range, all) = (format!("LRANGE {queue} 0 -1"), format!("[{jobs}]"));
        if matches!(meanwhile, Meanwhile::QueueExpires | Meanwhile::QueueIsDeleted) {
            self.clients().await?;
            let back = timeout(STALL, until(&mut other, &range, |found| found.contains('0'))).await;
            return Some(ensure(back.ok().flatten().is_none(), format!("{what}: the key is back")));
        }
        if timeout(SOON, until(&mut other, &range, |found| found == all)).await.is_err() {
            let found = self.at_leader(&range).await?;
            return Some(Err(format!("{what}: jobs are lost, and the queue has {found}")));
        }
        let ttl: i64 = other.try_ask(&format!("PTTL {queue}")).await?.parse().ok()?;
        other.try_ask(&format!("DEL {queue}")).await?;
        Some(ensure(ttl > 0, format!("{what}: the key is back without its TTL")))
    }

    async fn at_leader(&self, command: &str) -> Option<String> {
        Redis::try_at(&self.leader.socket(3), self.database).await?.try_ask(command).await
    }

    /// A client gives up on a read with a write behind it, and writes at the leader instead. That
    /// write must stay.
    pub async fn reconnect(&self) -> Verdict {
        let (mut other, mut client) = self.clients().await?;
        let key = format!("departing:{}", random::<u64>());
        self.set_replies(Way::Cut);
        // PING keeps the write out of the read's round trip.
        client.send(&format!("GET {key}\nPING\nSET {key} old EX 600")).await;
        endure(STALL).await;
        let is_stalled = client.read().now_or_never().is_none();
        client.half_close().await;
        let written = other.try_ask(&format!("SET {key} new EX 600")).await;
        self.set_replies(Way::Open);
        (is_stalled && written? == "OK").then_some(())?;
        while client.next().await.is_some() {}
        let found = other.try_ask(&format!("GET {key}")).await.filter(|it| !it.starts_with('-'))?;
        Some(ensure(found == "new", format!("a client that has left has written {found}")))
    }

    /// A client gives up on a write that does not reach the leader, and writes there instead. Then
    /// the follower's connections break, and it must not send the first write again.
    pub async fn break_after_leaving(&self, write: &str) -> Verdict {
        let (mut other, mut client) = self.clients().await?;
        let key = format!("departing:{}", random::<u64>());
        let requests = self.network.wire(self.follower.ordinal, self.leader.ordinal);
        requests.set(Way::Cut);
        client.send(&write.replace("KEY", &key)).await;
        endure(STALL).await;
        let is_stalled = client.read().now_or_never().is_none();
        client.half_close().await;
        let written = other.try_ask(&format!("SET {key} new")).await;
        requests.set(Way::Lossy(1000));
        endure(2 * POLL).await;
        requests.set(Way::Open);
        (is_stalled && written? == "OK").then_some(())?;
        let reply = client.next().await?.to_string();
        (!reply.starts_with("-OUTCOMEUNKNOWN")).then_some(())?;
        let found = other.try_ask(&format!("GET {key}")).await?;
        Some(ensure(
            found == "new" && reply.starts_with("-TRYAGAIN"),
            format!("{write} of a client that has left gets {reply}, and leaves {found}"),
        ))
    }

    /// The follower's connections break while a pop, or its reply, is on its way. The worker must
    /// get its job soon, and only that one.
    pub async fn break_during(&self, pop: &str, loses_reply: bool) -> Verdict {
        let (mut other, mut worker) = self.clients().await?;
        let queue = format!("departing:{}", random::<u64>());
        (worker.try_ask(&format!("LPUSH {queue} first second")).await? == "2").then_some(())?;
        (worker.try_ask(&format!("LLEN {queue}")).await? == "2").then_some(())?;
        let (leader, follower) = (self.leader.ordinal, self.follower.ordinal);
        let (from, to) = if loses_reply { (leader, follower) } else { (follower, leader) };
        self.network.wire(from, to).set(Way::Lossy(1000));
        worker.send(&pop.replace("KEY", &queue)).await;
        endure(2 * POLL).await;
        self.network.wire(from, to).set(Way::Open);
        let Ok(reply) = timeout(SOON, worker.read()).await else {
            return Some(Err(format!("{pop} hangs after a broken connection")));
        };
        let reply = reply?.to_string();
        (!reply.starts_with("-TRYAGAIN") && !reply.starts_with("-MASTERDOWN")).then_some(())?;
        let rest = other.try_ask(&format!("RPOP {queue} 2")).await?;
        let is_once = reply.contains("first") && rest == "[second]";
        Some(ensure(
            is_once,
            format!("{pop} gets {reply} after a broken connection, and leaves {rest}"),
        ))
    }
}

/// Repeats a command until its reply is right. `None` if the connection breaks.
async fn until(client: &mut Redis, command: &str, is_right: impl Fn(&str) -> bool) -> Option<()> {
    while !is_right(&client.try_ask(command).await?) {
        endure(POLL).await;
    }
    Some(())
}
