//! A blocked client first reads the state of its own node. On a follower that lags, no stale key
//! may decide its reply.

use tokio::{task::JoinHandle, time::timeout};

use super::judge::Client;
use crate::harness::{
    Cluster, Options, PATIENCE, Redis, content, eventually,
    network::{Network, Way},
};

struct Rig {
    cluster: Cluster,
    network: Network,
    leader: usize,
    follower: usize,
    writer: Client,
}

impl Rig {
    async fn start() -> Self {
        let mut cluster = Cluster::prepare(&Options::default());
        let network = Network::between(&mut cluster, 1);
        cluster.start_all();
        cluster.wait_ready().await;
        let leader = cluster.leader().await;
        let writer = Client::connect(&cluster.nodes[leader]).await;
        Self { cluster, network, leader, follower: (leader + 1) % 3, writer }
    }

    /// Returns a client of the follower that is blocked, or has its reply.
    async fn block(&self, command: &str, blocked: usize) -> JoinHandle<String> {
        let node = &self.cluster.nodes[self.follower];
        let mut client = Redis::connect(&node.socket(3)).await.unwrap();
        let command = command.to_owned();
        let reply = tokio::spawn(async move {
            let words: Vec<_> = command.split(' ').collect();
            let reply = match client.ask_all(&[&words]).await {
                Ok(mut replies) => replies.remove(0),
                // On a busy host, a blocked client waits longer than `ask_all` does.
                Err(late) => timeout(PATIENCE, client.reply()).await.unwrap_or(Err(late)),
            };
            reply.unwrap_or_else(|error| error)
        });
        let mut observer = Redis::open(&node.socket(3)).await.unwrap();
        eventually("a blocked client", PATIENCE, async || {
            let info = observer.ask(&["INFO", "clients"]).await?;
            let is_blocked = info.contains(&format!("blocked_clients:{blocked}"));
            (is_blocked || reply.is_finished()).then_some(()).ok_or(info)
        })
        .await;
        reply
    }

    /// Keeps later writes from the follower for a moment.
    async fn delay(&self) {
        self.network.set_incoming(self.follower, Way::Slow);
        for number in 0..3 {
            self.cluster.client(self.leader).set("ballast", content(number, 40_000)).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_type_is_no_error() {
    let mut rig = Rig::start().await;
    rig.writer.ask("SET queue text").await;
    // The first blocked client of a node makes it catch up.
    let _first = rig.block("BLPOP other 0", 1).await;
    rig.cluster.converged().await;
    rig.delay().await;
    rig.writer.ask("DEL queue;RPUSH queue job").await;
    let reply = rig.block("BLPOP queue 0", 2).await;
    rig.network.heal();
    assert_eq!(reply.await.unwrap(), "[queue, job]");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_seems_to_be_for_an_older_client_is_not_skipped() {
    let mut rig = Rig::start().await;
    let older = rig.block("BLPOP high 0", 1).await;
    let younger = rig.block("BLPOP high low 0", 2).await;
    rig.delay().await;
    rig.writer.ask("MULTI;RPUSH high first;RPUSH low wrong;EXEC").await;
    rig.delay().await;
    rig.writer.ask("RPUSH high second").await;
    let older = older.await.unwrap();
    rig.network.heal();
    let mut replies = [older, younger.await.unwrap()];
    replies.sort();
    assert_eq!(replies, ["[high, first]", "[high, second]"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_of_another_type_is_skipped() {
    let mut rig = Rig::start().await;
    let reply = rig.block("BLPOP counter queue 0", 1).await;
    // By the end of this wait, the first client has read its keys.
    rig.block("BLPOP other 0.01", 2).await.await.unwrap();
    rig.network.set_incoming(rig.follower, Way::Slow);
    rig.writer.ask("INCR counter;RPUSH queue job").await;
    let increments = async {
        loop {
            rig.writer.ask("INCR counter").await;
        }
    };
    tokio::select! {
        reply = reply => assert_eq!(reply.unwrap(), "[queue, job]"),
        () = increments => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_after_very_many_others_is_not_skipped() {
    let mut rig = Rig::start().await;
    let missing: Vec<_> = (0..1100).map(|number| format!("none{number}")).collect();
    let reply = rig.block(&format!("BLPOP {} high low 0", missing.join(" ")), 1).await;
    rig.delay().await;
    rig.writer.ask("RPUSH low right").await;
    rig.delay().await;
    rig.writer.ask("MULTI;RPUSH high right;DEL low;RPUSH low wrong;EXEC").await;
    let reply = reply.await.unwrap();
    assert!(reply.contains("right"), "{reply}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_that_becomes_a_list_is_not_skipped() {
    let mut rig = Rig::start().await;
    for other in ["SET high text", "HSET high field 1", "SADD high member"].repeat(10) {
        rig.writer.ask("DEL high low").await;
        let reply = rig.block("BLPOP high low 0", 1).await;
        let states =
            [format!("{other};RPUSH low right"), "RPUSH high right;RPUSH low wrong".into()];
        for state in states.iter().cycle().take(20).take_while(|_| !reply.is_finished()) {
            rig.writer.ask(&format!("MULTI;DEL high low;{state};EXEC")).await;
        }
        // Another type is an error in the client's first read.
        let reply = reply.await.unwrap();
        assert!(reply.contains("right") || reply.starts_with("WRONGTYPE"), "{other}: {reply}");
    }
}
