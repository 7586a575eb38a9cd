//! Nodes in three zones: how many round trips a request takes, while other clients read and write.

mod scripts;

use std::time::Duration;

use futures::future::join_all;
use rand::{SeedableRng, rngs::StdRng, seq::IndexedRandom};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    task::JoinSet,
    time::{Instant, timeout},
};

use super::rig::{BETWEEN_ZONES, Rig};
use crate::harness::{
    Cluster, Load, Node, Options, PATIENCE, Workload, network::Network, wait::assert_in_time,
};

/// So long that the CPU time of a debug build hardly counts.
const ROUND_TRIP: Duration = Duration::from_millis(160);
const TIMING: [&str; 6] = [
    "--heartbeat-ms",
    "200",
    "--election-timeout-min-ms",
    "1000",
    "--election-timeout-max-ms",
    "2000",
];
const SAMPLES: usize = 5;

/// Commands that are sent at once, and their replies. `;` ends a line, and `@` makes keys unique.
type Exchange = (&'static str, &'static str);

const XADD: Exchange = ("XADD s@ 1-1 f v;", "$3;1-1;");

/// Requests, with the most round trips of their median on the leader and on a follower.
const LIMITS: &[(&[Exchange], [f64; 2])] = &[
    (&[("GET k@;", "$-1;")], [1.4, 1.4]),
    (&[("XRANGE s@ - +;", "*0;")], [1.4, 1.4]),
    (&[("SET k@ v;", "+OK;")], [1.4, 2.6]),
    (&[XADD], [1.6, 2.8]),
    (
        &[
            ("WATCH k@;", "+OK;"),
            ("GET k@;", "$-1;"),
            ("MULTI;SET k@ v;EXEC;", "+OK;+QUEUED;*1;+OK;"),
        ],
        [4.2, 5.3],
    ),
    // In a debug build, a longer pipeline exceeds a client's time slice in the batch.
    (&[("GET k@;XADD s@ 1-1 f v;", "$-1;$3;1-1;")], [1.7, 2.9]),
    (&[("GET k@;SET k@ v;GET k@;DEL k@;EXISTS k@;", "$-1;+OK;$1;v;:1;:0;")], [1.7, 2.9]),
    (
        &[(
            "GET a@;GET b@;GET;GET c@;",
            "$-1;$-1;-ERR wrong number of arguments for 'get' command;$-1;",
        )],
        [1.4, 1.4],
    ),
];

async fn connect(node: &Node) -> TcpStream {
    let client = TcpStream::connect(node.socket(3)).await.unwrap();
    client.set_nodelay(true).unwrap();
    client
}

async fn exchange(client: &mut TcpStream, (commands, replies): Exchange, unique: usize) {
    let lines = |text: &str| text.replace(';', "\r\n").replace('@', &unique.to_string());
    client.write_all(lines(commands).as_bytes()).await.unwrap();
    let mut found = vec![0; lines(replies).len()];
    timeout(PATIENCE, client.read_exact(&mut found)).await.unwrap().unwrap();
    assert_eq!(String::from_utf8_lossy(&found), lines(replies), "{commands}");
}

async fn start() -> (Cluster, Network) {
    let args = TIMING.map(str::to_owned).to_vec();
    let mut cluster = Cluster::prepare(&Options { args, ..Options::default() });
    let network = Network::between(&mut cluster, 1);
    network.set_round_trip(ROUND_TRIP);
    cluster.start_all();
    cluster.wait_ready().await;
    (cluster, network)
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_on_a_hot_key_share_their_round_trips() {
    const CLIENTS: usize = 12;
    let (cluster, _network) = start().await;
    cluster.accepts_write(0).await;
    let append = async |number: usize| {
        let mut client = BufReader::new(connect(&cluster.nodes[number % 3]).await);
        let mut lengths = Vec::new();
        for _ in 0..SAMPLES {
            client.write_all(b"APPEND hot x\r\n").await.unwrap();
            let mut reply = String::new();
            timeout(PATIENCE, client.read_line(&mut reply)).await.unwrap().unwrap();
            lengths.push(reply.trim()[1..].parse::<usize>().expect(&reply));
        }
        lengths
    };
    let begun = Instant::now();
    let mut lengths = join_all((0..CLIENTS).map(append)).await.concat();
    lengths.sort_unstable();
    assert_eq!(lengths, Vec::from_iter(1..=CLIENTS * SAMPLES));
    assert_in_time("the appends", begun.elapsed(), ROUND_TRIP * 5 * SAMPLES as u32);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_does_not_invalidate_its_own_plain_writes() {
    let (cluster, _network) = start().await;
    cluster.accepts_write(0).await;
    let mut client = connect(&cluster.nodes[cluster.leader().await]).await;
    let tracking = "CLIENT REPLY OFF;HELLO 3;CLIENT TRACKING ON NOLOOP;CLIENT REPLY ON;";
    for one in [
        (tracking, "+OK;"),
        ("GET k;", "_;"),
        ("SET k 5;APPEND a x;", "+OK;:1;"),
        ("GET a;", "$1;x;"),
    ] {
        exchange(&mut client, one, 0).await;
    }
}

/// Reads join the entries of writes only on a slow network.
#[tokio::test(flavor = "multi_thread")]
async fn a_pipeline_has_the_replies_of_its_single_commands() {
    const COMMANDS: [&str; 16] = [
        "GET a@",
        "MGET a@ b@ h@",
        "EXISTS a@ h@",
        "STRLEN a@",
        "GETRANGE a@ 1 2",
        "TTL a@",
        "HGET h@ f",
        "GET h@",
        "LRANGE l@ 0 -1",
        "SET a@ 1234",
        "INCR a@",
        "INCR h@",
        "DEL a@ b@",
        "MSET a@ x b@ y",
        "HINCRBY h@ f 1",
        "RPUSH l@ e",
    ];
    let mut rig = Rig::prepare(&[], 1);
    rig.network.set_round_trip(BETWEEN_ZONES);
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
    rig.cluster.accepts_write(0).await;
    let replies = async |client: &mut TcpStream, commands: &[&str], keys: &str| {
        let lines = format!("{}\r\nECHO end\r\n", commands.join("\r\n")).replace('@', keys);
        client.write_all(lines.as_bytes()).await.unwrap();
        let mut found = Vec::new();
        while !found.ends_with(b"$3\r\nend\r\n") {
            assert!(timeout(PATIENCE, client.read_buf(&mut found)).await.unwrap().unwrap() > 0);
        }
        String::from_utf8(found).unwrap().replace("$3\r\nend\r\n", "")
    };
    let mut rng = StdRng::seed_from_u64(1);
    for node in rig.cluster.nodes.iter().cycle().take(30) {
        let commands: Vec<_> = (0..10).map(|_| *COMMANDS.choose(&mut rng).unwrap()).collect();
        let (mut client, mut singly) = (connect(node).await, String::new());
        for command in &commands {
            singly += &replies(&mut client, &[command], "1").await;
        }
        assert_eq!(replies(&mut client, &commands, "2").await, singly, "{commands:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_waits_for_the_round_trips_of_others() {
    let (cluster, _network) = start().await;
    let workload = Workload { clients: 12, sizes: vec![8], ..Workload::default() };
    let load = Load::start(&cluster, workload);
    load.more("before the measurement", 50).await;
    let leader = cluster.leader().await;
    // A batch of transactions is always in flight.
    let (mut other, mut transactions) = (connect(&cluster.nodes[leader]).await, JoinSet::new());
    transactions.spawn(async move {
        for unique in 1_000_000..usize::MAX {
            exchange(&mut other, XADD, unique).await;
        }
    });
    // The leader's client and the follower's take their samples at the same time.
    let measure = async |offset: usize| {
        let (node, mut unique) = ((leader + offset) % 3, offset * 100_000..);
        for (exchanges, limits) in LIMITS {
            let mut client = connect(&cluster.nodes[node]).await;
            let mut times = Vec::new();
            for unique in unique.by_ref().take(SAMPLES) {
                let begun = Instant::now();
                for one in *exchanges {
                    exchange(&mut client, *one, unique).await;
                }
                times.push(begun.elapsed());
            }
            times.sort();
            let role = if node == leader { "leader" } else { "follower" };
            let (what, median) = (format!("{} on the {role}", exchanges[0].0), times[SAMPLES / 2]);
            println!("{what}: {:.2} round trips", median.div_duration_f64(ROUND_TRIP));
            assert!(times[0] >= ROUND_TRIP, "{what} did not wait for a quorum");
            assert_in_time(&what, median, ROUND_TRIP.mul_f64(limits[offset]));
        }
    };
    tokio::join!(measure(0), measure(1));
    assert!(transactions.try_join_next().is_none(), "the other transactions have failed");
    drop(transactions);
    load.finish(&cluster).await;
}
