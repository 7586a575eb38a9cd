//! A pop is committed long after its deadline, because the disks of a quorum hang meanwhile.

use super::{resp::Redis, support::ensure};
use crate::harness::{
    Installation, PATIENCE, eventually,
    machine::{Machine, Syncs},
};

/// A pop, the size of its job, and a time beyond its deadline in milliseconds. They take the log,
/// a batch, a solo transaction, and the route of blocked clients.
const POPS: [(&str, usize, u64); 5] = [
    ("RPOP queue", 10, 4000),
    ("MULTI\nRPOP queue\nEXEC", 10, 4000),
    ("LMPOP 2 none queue RIGHT", 10, 4000),
    ("LMPOP 2 none queue RIGHT", 70_000, 4000),
    ("BRPOP queue 0", 10, 11_000),
];

/// Shard 1 has the queue, and its followers have the disks that hang.
struct SlowShard {
    all: Installation,
    machines: Vec<Machine>,
}

impl SlowShard {
    async fn start() -> Self {
        let mut all = Installation::prepare(&[1, 3], &[]);
        let machines = all.shards[1].nodes.iter_mut().map(Machine::below).collect();
        let all = all.started().await;
        all.create("1", 1).await;
        Self { all, machines }
    }

    /// The leader, a follower, and a node of the other shard.
    async fn sockets(&self) -> [String; 3] {
        let (leader, nodes) = (self.all.shards[1].leader().await, &self.all.shards[1].nodes);
        [&nodes[leader], &nodes[(leader + 1) % 3], self.all.node(0)].map(|node| node.socket(3))
    }

    /// Pushes a job, and sends its pop while the disks hang. Returns the worker and the job once
    /// they have hung for so long.
    async fn pop_slowly(
        &self,
        socket: &str,
        (pop, bytes, ms): (&str, usize, u64),
    ) -> (Redis, String) {
        let shard = &self.all.shards[1];
        shard.wait_ready().await;
        let (mut worker, job) = (Redis::try_at(socket, "1").await.unwrap(), "j".repeat(bytes));
        worker.is(&format!("RPUSH queue {job}"), "1").await;
        worker.is("EXPIRE queue 9999", "1").await;
        let follower = self.hang().await;
        worker.send(pop).await;
        eventually("disks that hang beyond the deadline", PATIENCE, async || {
            let hung_ms = shard.status(follower).await?.disk_hung_ms;
            ensure(hung_ms >= ms, format!("{hung_ms} ms"))
        })
        .await;
        (worker, job)
    }

    /// Hangs the disks of both followers, and returns one of them.
    async fn hang(&self) -> usize {
        self.all.shards[1].converged().await;
        let leader = self.all.shards[1].leader().await;
        let followers = [1, 2].map(|step| (leader + step) % 3);
        followers.iter().for_each(|node| self.machines[*node].set_syncs(Syncs::Hang));
        followers[0]
    }

    /// Waits until the job is in the queue, although its pop is over, and takes it.
    async fn assert_back(&self, socket: &str, job: &str) {
        self.all.shards[1].wait_ready().await;
        let mut other = Redis::try_at(socket, "1").await.unwrap();
        // This write follows the pop in the log.
        other.becomes("SET barrier 1", "OK").await;
        other.becomes("LLEN queue", "1").await;
        assert_ne!(other.ask("TTL queue").await, "-1", "the queue is back without its TTL");
        other.is("RPOP queue", job).await;
    }

    fn resume(&self) {
        self.machines.iter().for_each(|machine| machine.set_syncs(Syncs::Work));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_gets_the_job_of_a_late_pop() {
    let shard = SlowShard::start().await;
    for socket in shard.sockets().await {
        for pop in POPS {
            let (mut worker, job) = shard.pop_slowly(&socket, pop).await;
            shard.resume();
            let mut reply = String::new();
            for _ in pop.0.lines() {
                reply = worker.next().await.unwrap().to_string();
            }
            assert!(reply.contains(&job), "{pop:?} at {socket}: {reply:.200}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_of_a_late_pop_goes_back_if_its_worker_has_left() {
    let shard = SlowShard::start().await;
    for socket in shard.sockets().await {
        for pop in POPS.into_iter().filter(|pop| !pop.0.starts_with("MULTI")) {
            let (worker, job) = shard.pop_slowly(&socket, pop).await;
            drop(worker);
            shard.resume();
            shard.assert_back(&socket, &job).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_job_of_a_pop_that_outlasts_its_minute_goes_back() {
    let shard = SlowShard::start().await;
    let [blocking, plain] = [POPS[4], POPS[0]];
    for (socket, pop) in shard.sockets().await.iter().zip([blocking, plain, plain]) {
        let (mut worker, job) = shard.pop_slowly(socket, pop).await;
        let reply = worker.read().await.unwrap().to_string();
        assert!(reply.starts_with("-OUTCOMEUNKNOWN"), "{pop:?} at {socket}: {reply}");
        shard.resume();
        shard.assert_back(socket, &job).await;
    }
}
