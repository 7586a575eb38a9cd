//! The machines' date is wrong when the cluster is founded, or differs between two shards.

use std::time::Duration;

use larder::{
    proto::v1 as pb,
    time::{Clock, SystemClock},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use super::rig::Rig;
use crate::{
    harness::{Installation, Node, converges, eventually, machine::Machine, network::Way},
    shards::{resp::Redis, support::ensure},
};

const DAY: i64 = 86_400;
const SOON: Duration = Duration::from_secs(30);

/// The reply to a Redis command: a status, a number, a value, or `nil`. Of several values, the
/// first.
async fn redis(node: &Node, command: &str) -> Result<String, String> {
    let failed = |error: std::io::Error| format!("{command}: {error}");
    let mut stream = BufReader::new(TcpStream::connect(node.socket(3)).await.map_err(failed)?);
    stream.write_all(format!("{command}\r\n").as_bytes()).await.map_err(failed)?;
    let mut line = String::new();
    stream.read_line(&mut line).await.map_err(failed)?;
    if line.starts_with('*') {
        line.clear();
        stream.read_line(&mut line).await.map_err(failed)?;
    }
    let (kind, rest) = line.trim_end().split_at_checked(1).ok_or("no reply")?;
    match (kind, rest) {
        ("+" | ":", text) => Ok(text.to_owned()),
        ("$", "-1") => Ok("nil".to_owned()),
        ("$", length) => {
            let mut value = vec![0; length.parse().unwrap()];
            stream.read_exact(&mut value).await.map_err(failed)?;
            Ok(String::from_utf8(value).unwrap())
        }
        _ => Err(format!("{command}: {}", line.trim_end())),
    }
}

/// Runs a command until it succeeds.
async fn until_done(node: &Node, command: &str) -> String {
    eventually(command, SOON, async || redis(node, command).await).await
}

/// Founds a cluster while all dates are wrong by so many days, and corrects them while it runs or
/// while it is down.
pub async fn are_corrected(days: i64, while_down: bool) {
    let mut rig = Rig::prepare(&[], 1);
    rig.machines.iter().for_each(|machine| machine.set_clock(days * DAY));
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
    until_done(&rig.cluster.nodes[0], "SET lock me EX 86400").await;
    // A node records the replicated clock a moment after it first hears it.
    for node in &rig.cluster.nodes {
        let record = node.data.join("clock");
        eventually("the record of the clock", SOON, async || {
            record.exists().then_some(()).ok_or("there is none".to_owned())
        })
        .await;
    }

    if while_down {
        rig.cluster.kill_all();
    }
    rig.machines.iter().for_each(|machine| machine.set_clock(0));
    if !while_down {
        absolute_times_count_by_the_date(&rig).await;
        rig.cluster.kill_all();
    }
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;

    for node in &rig.cluster.nodes {
        let left: i64 = until_done(node, "TTL lock").await.parse().unwrap();
        assert!((DAY - 600..=DAY).contains(&left), "{days} days: {left} s are left");
    }
    absolute_times_count_by_the_date(&rig).await;
}

async fn absolute_times_count_by_the_date(rig: &Rig) {
    let now = SystemClock::new().wall().0.unsigned_abs() / 1000;
    for node in &rig.cluster.nodes {
        // A leader compares the dates within a second.
        converges("the corrected date", SOON, async || {
            let time = redis(node, "TIME").await?;
            match time.parse::<u64>().unwrap().abs_diff(now) {
                ..600 => Ok(()),
                _ => Err(format!("node {} says {time}", node.ordinal)),
            }
        })
        .await;
        until_done(node, &format!("SET until there EXAT {}", now + 3600)).await;
        assert_eq!(until_done(node, "EXPIRETIME until").await, (now + 3600).to_string());
        let left: u64 = until_done(node, "TTL until").await.parse().unwrap();
        assert!((3000..=3601).contains(&left), "{left} s are left of an hour");
        until_done(node, &format!("SET until there EXAT {}", now - 3600)).await;
        assert_eq!(until_done(node, "GET until").await, "nil", "that time has passed");
    }
}

/// A keyspace moves to a shard whose date is a day ahead, and back. Its key has an hour to live.
pub async fn differ_between_shards() {
    const HOUR_MS: i64 = 3_600_000;
    let mut all = Installation::prepare(&[1, 1], &[]);
    let ahead = Machine::below(&mut all.shards[1].nodes[0]);
    ahead.set_clock(DAY);
    all.start_all().await;
    let date = async |shard| until_done(all.node(shard), "TIME").await.parse::<i64>().unwrap();
    assert!(date(1).await - date(0).await > DAY / 2, "the dates do not differ");

    all.create("1", 0).await;
    let (keyspace, key) = ("1".to_owned(), bytes::Bytes::from("key"));
    let get = pb::GetRequest { keyspace: keyspace.clone(), key: key.clone(), ..Default::default() };
    let set = pb::SetRequest { keyspace, key, ttl_ms: Some(HOUR_MS), ..Default::default() };
    all.at(1).call(set).await.unwrap();
    for owner in [1, 0] {
        all.move_to("1", owner).await;
        for asked in 0..2 {
            let left = all.at(asked).call(get.clone()).await.unwrap().ttl_ms;
            let is_right = left.is_some_and(|ms| ms.abs_diff(HOUR_MS) < 600_000);
            assert!(is_right, "on shard {owner}, through shard {asked}: {left:?} ms are left");
        }
    }
}

/// All dates were corrected by a day. Then a node restarts, and does not reach the key's shard yet.
pub async fn count_before_a_shard_has_answered() {
    let mut all = Installation::prepare(&[1, 1], &[]).with_network(1);
    let machines: Vec<_> = all.nodes_mut().map(Machine::below).collect();
    machines.iter().for_each(|machine| machine.set_clock(DAY));
    all.start_all().await;
    all.create("1", 1).await;
    machines.iter().for_each(|machine| machine.set_clock(0));
    let now = SystemClock::new().wall().0 / 1000;
    let is_corrected = async |node: &Node| {
        let time: i64 = redis(node, "TIME").await?.parse().unwrap();
        ensure(time.abs_diff(now) < 600, time)
    };
    converges("the date of shard 1", SOON, async || is_corrected(all.node(1)).await).await;
    converges("the date of shard 0", SOON, async || is_corrected(all.node(0)).await).await;
    all.shards[0].kill_all();
    all.calls_to(1).set(Way::Cut);
    all.shards[0].start_all();
    converges("a date, and a question without an answer", SOON, async || {
        is_corrected(all.node(0)).await?;
        Ok(all.list(0).await?)
    })
    .await;
    let mut client = Redis::at(&all, 0, 1).await;
    client.send(&format!("SET until there EXAT {}", now + 3600)).await;
    client.waits().await;
    all.set_wires(Way::Open);
    client.gets("OK").await;
    Redis::at(&all, 1, 1).await.is("EXPIRETIME until", &(now + 3600).to_string()).await;
}
