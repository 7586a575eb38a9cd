//! Clients share the event loop with Raft, and still cannot cause an election.
//!
//! Each node has a quota of half a core. Each kind of load meets the leader, and then a follower.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use larder::{
    client::ClientKeys,
    net::{Connector, DialTls, redis_request},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    sync::Semaphore,
    task::JoinSet,
    time::Instant,
};

use crate::{
    cgroup::Group,
    crowds::enable_tls,
    harness::{Installation, Node, PATIENCE, eventually},
    overload::allow_many_files,
};

/// Twice the time after which a follower has surely begun an election.
const LOAD_TIME: Duration = Duration::from_millis(2 * 1400);

/// What each client of a load does again and again.
#[derive(Debug, Clone, Copy)]
pub enum Load {
    /// Pipelines that need no other node, so that only the CPU limits them.
    BusyConnections,
    Handshakes,
    LargeValues,
    LongScripts,
    /// Each command is long enough to get a thread of its own.
    ManyArguments,
    /// Each message is compared with 100,000 patterns.
    ManyPatterns,
}

impl Load {
    pub const ALL: [Self; 6] = [
        Self::BusyConnections,
        Self::Handshakes,
        Self::LargeValues,
        Self::LongScripts,
        Self::ManyArguments,
        Self::ManyPatterns,
    ];

    /// Whether the long run has this load. The exhaustive run has all.
    pub fn is_sampled(self) -> bool {
        matches!(self, Self::BusyConnections | Self::LargeValues | Self::LongScripts)
    }

    fn clients(self) -> usize {
        match self {
            Self::BusyConnections => 5000,
            Self::Handshakes => 500,
            Self::LargeValues => 16,
            Self::LongScripts => 64,
            Self::ManyArguments => 1000,
            Self::ManyPatterns => 2,
        }
    }

    /// A request, and the number of its replies, each of which is one line.
    fn request(self) -> (Vec<u8>, usize) {
        let (mut request, large) = (Vec::new(), vec![b'v'; 8 << 20]);
        let script = b"while os.clock() < 0.2 do end return 1";
        let many: Vec<&[u8]> = [&b"EXISTS"[..]].into_iter().chain([&b"a"[..]; 3000]).collect();
        let (words, count): (&[&[u8]], _) = match self {
            Self::BusyConnections => (&[b"EXISTS", b"a", b"b", b"c"], 200),
            Self::Handshakes => (&[b"PING"], 1),
            Self::LargeValues => (&[b"SET", b"large", &large], 1),
            Self::LongScripts => (&[b"EVAL", script, b"0"], 1),
            Self::ManyArguments => (&many, 1),
            Self::ManyPatterns => (&[b"PUBLISH", &large[..4000], b"news"], 1),
        };
        (0..count).for_each(|_| redis_request(&mut request, words));
        (request, count)
    }

    pub async fn causes_no_election(self) {
        allow_many_files();
        let groups = [(); 3].map(|()| Group::with_half_a_core().unwrap());
        let mut all = Installation::prepare(&[3], &["--redis-consistency=local"]);
        all.nodes_mut().zip(&groups).for_each(|(node, group)| node.wrapper = group.wrapper());
        let keys = matches!(self, Self::Handshakes).then(|| enable_tls(&mut all));
        all.start_all().await;
        let cluster = &all.shards[0];
        let leader = cluster.leader().await;
        let term = cluster.status(leader).await.unwrap().term;
        for ordinal in [leader, (leader + 1) % 3] {
            let throttled = groups[ordinal].throttled_periods();
            self.run(&cluster.nodes[ordinal], keys.as_ref()).await;
            let throttled = groups[ordinal].throttled_periods() - throttled;
            println!("{self:?}: node {ordinal} used its whole quota in {throttled} periods");
            cluster.accepts_write(ordinal).await;
            for other in 0..3 {
                let found = cluster.status(other).await.unwrap().term;
                assert_eq!(found, term, "the term of node {other}, after a load at {ordinal}");
            }
        }
    }

    /// Connects all clients, and then loads the node until it has served some for `LOAD_TIME`.
    async fn run(self, node: &Node, keys: Option<&ClientKeys>) {
        let tls = keys.and_then(|keys| keys.tls().unwrap());
        let tls = tls.map(|tls| DialTls::new(move || Ok(tls.clone())));
        let connector = Connector::system(&node.socket(3)).with_tls(tls);
        let _subscribers = match self {
            Self::ManyPatterns => subscribers(&connector).await,
            _ => Vec::new(),
        };
        let (request, count) = self.request();
        let (request, served) = (Arc::new(request), Arc::new(AtomicUsize::new(0)));
        let (start, mut clients) = (Arc::new(Semaphore::new(0)), JoinSet::new());
        for _ in 0..self.clients() {
            let open = async || connector.open().await.map_err(|error| error.to_string());
            let mut stream = BufReader::new(eventually("a connection", PATIENCE, open).await);
            let (connector, start) = (connector.clone(), Arc::clone(&start));
            let (request, served) = (Arc::clone(&request), Arc::clone(&served));
            clients.spawn(async move {
                drop(start.acquire().await);
                loop {
                    stream.write_all(&request).await?;
                    for _ in 0..count {
                        let mut line = String::new();
                        ensure!(stream.read_line(&mut line).await? > 0, "the node has closed");
                        served.fetch_add(usize::from(!line.starts_with('-')), Relaxed);
                    }
                    if matches!(self, Self::Handshakes) {
                        // In a storm, some handshakes take longer than the connector waits.
                        stream = loop {
                            if let Ok(next) = connector.open().await {
                                break BufReader::new(next);
                            }
                        };
                    }
                }
            });
        }
        start.close();
        let (begun, mut before) = (Instant::now(), 0);
        let goes_on = async || {
            let now = served.load(Relaxed);
            let has_served = std::mem::replace(&mut before, now) < now;
            (has_served && begun.elapsed() >= LOAD_TIME)
                .then_some(())
                .ok_or(format!("{now} served"))
        };
        eventually("the node to serve its clients", PATIENCE, goes_on).await;
        let ended: Option<Result<Result<()>, _>> = clients.try_join_next();
        assert!(ended.is_none(), "{ended:?}");
    }
}

/// Connections with a thousand patterns each, of which no two are the same.
async fn subscribers(connector: &Connector) -> Vec<impl Sized + use<>> {
    let mut all = Vec::new();
    for client in 0..100 {
        let mut stream = BufReader::new(connector.open().await.unwrap());
        let patterns: Vec<_> = (0..1000).map(|number| format!("*z{client}-{number}")).collect();
        stream
            .write_all(format!("PSUBSCRIBE {}\r\n", patterns.join(" ")).as_bytes())
            .await
            .unwrap();
        let mut line = String::new();
        while line != ":1000\r\n" {
            line.clear();
            assert!(
                stream.read_line(&mut line).await.unwrap() > 0 && !line.starts_with('-'),
                "{line}"
            );
        }
        all.push(stream);
    }
    all
}

/// The CPU time of the threads of a process whose names begin so, in nanoseconds.
fn cpu_time(node: &Node, name: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap().flatten();
    let of_thread = |thread: fs::DirEntry| {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        read("comm").filter(|found| found.starts_with(name))?;
        read("schedstat")?.split(' ').next()?.parse::<u64>().ok()
    };
    threads.filter_map(of_thread).sum()
}

/// One client stays on the loop. Many busy ones get the pool too.
pub async fn only_load_brings_in_other_threads() {
    let all = Installation::start(&[1]).await;
    let node = all.node(0);
    let times = || ["loop", "tokio"].map(|name| cpu_time(node, name));
    let mut client = BufReader::new(Connector::system(&node.socket(3)).open().await.unwrap());
    let before = times();
    for _ in 0..20_000 {
        client.write_all(b"GET missing\r\n").await.unwrap();
        client.read_line(&mut String::new()).await.unwrap();
    }
    let alone = times();
    let [on_loop, on_pool] = [0, 1].map(|at| alone[at].saturating_sub(before[at]));
    assert!(on_pool < on_loop / 5, "one client: {on_loop} ns on the loop, {on_pool} on the pool");
    Load::BusyConnections.run(node, None).await;
    let [on_loop, on_pool] = [0, 1].map(|at| times()[at].saturating_sub(alone[at]));
    assert!(on_pool > on_loop / 5, "a crowd: {on_loop} ns on the loop, {on_pool} on the pool");
}
