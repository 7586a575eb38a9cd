//! A write is forwarded to another shard, and its reply is lost there.

use futures::future::join_all;

use super::{
    resp::{Redis, Reply},
    support::ensure,
};
use crate::harness::{Installation, PATIENCE, eventually, network::Way, signal};

/// A command of a worker at shard 0, the size of the job in its queue, and whether it gets the job.
/// A transaction with `PUBLISH` runs on a copy.
const POPS: [(&str, usize, bool); 7] = [
    ("LPOP QUEUE", 10, true),
    ("LMPOP 2 none QUEUE LEFT", 20_000, true),
    ("EVAL \"return redis.call('lpop', KEYS[1])\" 1 QUEUE", 60_000, true),
    ("MULTI\nLPOP QUEUE\nLLEN QUEUE\nEXEC", 10, true),
    ("MULTI\nLMPOP 1 QUEUE LEFT\nPUBLISH news popped\nEXEC", 20_000, true),
    ("MULTI\nLMPOP 1 QUEUE LEFT\nPUBLISH news popped\nEXEC", 100_000, false),
    ("LMOVE QUEUE mine LEFT LEFT", 10, true),
];

async fn two_shards() -> (Installation, usize) {
    let all = Installation::prepare(&[1, 3], &[]).with_network(1).started().await;
    all.create("1", 1).await;
    let leader = all.shards[1].leader().await;
    let forwarded = async || {
        let mut counts = Vec::new();
        for node in &all.shards[1].nodes {
            let page = node.http("/metrics").await.unwrap().1;
            let line = page.lines().find(|line| line.starts_with("larder_forwarded_total "));
            counts.push(line.unwrap().to_owned());
        }
        counts
    };
    // A follower would find the outcomes in its own log.
    eventually("calls that go to the leader", PATIENCE, async || {
        let before = forwarded().await;
        connect(&all, 0, 0).await.is("SET probe 1", "OK").await;
        ensure(forwarded().await == before, "a follower has got one")
    })
    .await;
    (all, leader)
}

async fn connect(all: &Installation, shard: usize, node: usize) -> Redis {
    Redis::try_at(&all.shards[shard].nodes[node].socket(3), "1").await.unwrap()
}

async fn last_reply(client: &mut Redis, lines: &str) -> Reply {
    client.try_all(lines).await.unwrap().pop().unwrap()
}

async fn break_connections(all: &Installation) {
    let (calls, before) = (all.calls_to(1), all.calls_to(1).hits());
    calls.set(Way::Lossy(1000));
    eventually("a broken connection", PATIENCE, async || ensure(calls.hits() > before, "none"))
        .await;
    calls.set(Way::Open);
}

async fn workers_get_their_jobs(kills_leader: bool) {
    let (mut all, leader) = two_shards().await;
    let mut producer = connect(&all, 1, (leader + 1) % 3).await;
    let (mut workers, keys) = (Vec::new(), (0..POPS.len()).map(|nth| format!("queue-{nth}")));
    let keys: Vec<_> = keys.collect();
    for ((pop, bytes, _), key) in POPS.iter().zip(&keys) {
        let (mut worker, pop) = (connect(&all, 0, 0).await, pop.replace("QUEUE", key));
        last_reply(&mut worker, &pop).await;
        // A pop that is applied twice would take the second job, too.
        let job = "j".repeat(*bytes);
        for _ in 0..2 {
            producer.try_words(&["RPUSH", key, &job]).await.unwrap();
        }
        workers.push((worker, pop));
    }
    let mut lengths = async || {
        let lines: String = keys.iter().map(|key| format!("LLEN {key}\n")).collect();
        let replies = producer.try_all(&lines).await.unwrap();
        let lengths: Vec<_> = replies.iter().map(Reply::to_string).collect();
        lengths.join(" ")
    };
    let has_popped = |lengths: String| ensure(!lengths.contains('2'), lengths);

    all.answers_of(1).set(Way::Cut);
    let pops = join_all(workers.iter_mut().map(|(worker, pop)| last_reply(worker, pop)));
    let failure = async {
        eventually("committed pops", PATIENCE, async || has_popped(lengths().await)).await;
        if kills_leader {
            all.shards[1].nodes[leader].kill();
        }
        // The wire would still deliver the replies.
        break_connections(&all).await;
        all.answers_of(1).set(Way::Open);
    };
    for (reply, (pop, bytes, is_known)) in tokio::join!(pops, failure).0.iter().zip(POPS) {
        let (reply, job) = (reply.to_string(), "j".repeat(bytes));
        let is_unknown = !is_known && reply.starts_with("-OUTCOMEUNKNOWN");
        assert!(reply.contains(&job) || is_unknown, "{pop}: {reply:.200}");
    }
    assert_eq!(lengths().await, ["1"; POPS.len()].join(" "));
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_get_the_jobs_that_a_dead_leader_of_another_shard_has_popped() {
    workers_get_their_jobs(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_get_their_jobs_if_only_the_connection_breaks() {
    workers_get_their_jobs(false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_gets_a_large_job_whose_reply_breaks_off() {
    for pop in ["BRPOP queue 0", "RPOP queue"] {
        let (mut all, leader) = two_shards().await;
        let (job, mut worker) = ("j".repeat(3 << 20), connect(&all, 0, 0).await);
        let mut producer = connect(&all, 1, leader).await;
        producer.try_words(&["RPUSH", "queue", "next", &job]).await.unwrap();
        all.answers_of(1).cut_after(500_000);
        worker.send(pop).await;
        let is_cut = async || ensure(all.answers_of(1).is_cut(), "none");
        eventually("a part of the reply", PATIENCE, is_cut).await;
        all.shards[1].nodes[leader].kill();
        all.answers_of(1).set(Way::Open);
        let reply = worker.next().await.unwrap().to_string();
        assert!(reply.contains(&job), "{pop}: {reply:.200}");
        worker.is("RPOP queue", "next").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_a_dead_leader_never_got_is_sent_again() {
    let (all, leader) = two_shards().await;
    let writes = ["INCR plain", "EVAL \"return redis.call('incr', KEYS[1])\" 1 scripted"];
    let mut clients = Vec::new();
    for write in writes {
        let mut client = connect(&all, 0, 0).await;
        client.is(write, "1").await;
        clients.push((client, write));
    }
    let pid = all.shards[1].nodes[leader].pid();
    signal("STOP", pid);
    for (client, write) in &mut clients {
        client.send(write).await;
    }
    for (client, write) in &mut clients {
        assert_eq!(client.next().await.unwrap().to_string(), "2", "{write}");
    }
    // The old leader now reads the writes, whose term is over.
    signal("CONT", pid);
    all.converged().await;
    for (client, write) in &mut clients {
        client.is(write, "3").await;
    }
}
