//! More requests than a node can serve: it stays within its memory, and wastes no time on clients
//! that have left.

use std::{
    cell::Cell,
    iter::{once, repeat_n},
    time::Duration,
};

use futures::future::join_all;
use larder::net::{Connector, DialTls, redis_request};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{Instant, MissedTickBehavior, interval, timeout, timeout_at},
};

use crate::{
    cgroup::{Group, LIMIT},
    crowds::enable_tls,
    full_memory::{assert_below, limit},
    harness::{Installation, PATIENCE, Redis, assert_in_time, timed_out},
};

/// The time after which a client gives up, and connects again.
const TIMEOUT: Duration = Duration::from_secs(1);
const OVERLOAD: Duration = Duration::from_secs(3);

pub fn allow_many_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
}

/// Starts the nodes, and then gives each this percentage of a core.
async fn start_slow(all: &mut Installation, percent: u32) -> Vec<Group> {
    let groups = Vec::from_iter(all.nodes().map(|_| Group::with_half_a_core().unwrap()));
    all.nodes_mut().zip(&groups).for_each(|(node, group)| node.wrapper = group.wrapper());
    all.start_all().await;
    groups.iter().for_each(|group| group.set_quota(percent).unwrap());
    groups
}

/// Lets clients repeat an attempt until `end`, at most four times in a second. Each gives up
/// after [`TIMEOUT`].
async fn impatient(clients: usize, end: Instant, attempt: impl AsyncFn(usize)) {
    let client = async |number| {
        let mut pace = interval(TIMEOUT / 4);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            pace.tick().await;
            let _ = timeout(TIMEOUT, attempt(number)).await;
        }
    };
    drop(timeout_at(end, join_all((0..clients).map(client))).await);
}

pub async fn large_writes_of_clients_that_left_delay_nobody() {
    let mut all = Installation::prepare(&[3], &[]);
    let groups = start_slow(&mut all, 10).await;
    let address = |client: usize| all.shards[0].nodes[client % 3].socket(3);
    let others = join_all((0..3).map(async |node| Redis::connect(&address(node)).await.unwrap()));
    let others = others.await;
    let keys = Vec::from_iter((0..3000).map(|number| format!("key-{number}")));
    let mset = Vec::from_iter(once("MSET").chain(keys.iter().flat_map(|key| [key, "value"])));
    impatient(120, Instant::now() + OVERLOAD, async |client| {
        drop(Redis::open(&address(client)).await.unwrap().ask(&mset).await);
    })
    .await;
    let ended = Instant::now();
    for mut other in others {
        other.ask(&["SET", "small", "value"]).await.unwrap();
    }
    println!("small writes succeed {:?} after the overload", ended.elapsed());
    assert_in_time("the recovery", ended.elapsed(), OVERLOAD);
    drop((all, groups));
}

pub async fn a_long_deletion_of_a_client_that_left_is_whole() {
    let mut all = Installation::prepare(&[1], &[]);
    let groups = start_slow(&mut all, 10).await;
    let address = all.node(0).socket(3);
    let keys = Vec::from_iter((0..24_000).map(|number| format!("key-{number}")));
    let (others, deleted) = keys.split_at(4000);
    let [backlog, fill] = [others, deleted]
        .map(|keys| Vec::from_iter(once("MSET").chain(keys.iter().flat_map(|key| [key, "value"]))));
    let mut client = Redis::connect(&address).await.unwrap();
    client.ask(&fill).await.unwrap();
    let mut request = Vec::new();
    let words = Vec::from_iter(once(&b"DEL"[..]).chain(deleted.iter().map(String::as_bytes)));
    redis_request(&mut request, &words);
    let delete = async {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        stream.write_all(&request).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.map(|_| reply).unwrap()
    };
    let load = async |_| {
        let mut client = Redis::open(&address).await.unwrap();
        loop {
            drop(client.ask(&backlog).await);
        }
    };
    let reply = tokio::select! {
        reply = delete => reply,
        _ = join_all((0..10).map(load)) => unreachable!(),
    };
    println!("the reply is {reply:?}");
    assert!(reply == ":20000\r\n" || reply.starts_with("-TRYAGAIN"), "{reply}");
    groups[0].set_quota(100).unwrap();
    let exists = Vec::from_iter(once("EXISTS").chain(deleted.iter().map(String::as_str)));
    let left = if reply.starts_with(':') { "0" } else { "20000" };
    assert_eq!(client.ask(&exists).await.unwrap(), left, "{reply}");
    drop((all, groups));
}

pub async fn some_handshakes_of_a_storm_succeed() {
    allow_many_files();
    let mut all = Installation::prepare(&[1], &[]);
    let tls = enable_tls(&mut all).tls().unwrap().unwrap();
    let groups = start_slow(&mut all, 5).await;
    let tls = DialTls::new(move || Ok(tls.clone()));
    let connector = Connector::system(&all.node(0).socket(3)).with_tls(Some(tls));
    let (served, backlog_is_full) = (Cell::new(0), Instant::now() + OVERLOAD);
    impatient(500, backlog_is_full + OVERLOAD, async |_| {
        let (begun, mut pong) = (Instant::now(), [0; 7]);
        if let Ok(mut stream) = connector.open().await
            && stream.write_all(b"PING\r\n").await.and(stream.flush().await).is_ok()
            && stream.read_exact(&mut pong).await.is_ok()
        {
            served.set(served.get() + usize::from(begun > backlog_is_full));
        }
    })
    .await;
    println!("{} clients were served in {OVERLOAD:?}", served.get());
    if served.get() == 0 {
        timed_out("no client was served");
    }
    drop((all, groups));
}

pub async fn no_handshake_of_a_patient_crowd_starves() {
    let mut all = Installation::prepare(&[1], &[]);
    let tls = enable_tls(&mut all).tls().unwrap().unwrap();
    let groups = start_slow(&mut all, 20).await;
    let tls = DialTls::new(move || Ok(tls.clone()));
    let connector = Connector::system(&all.node(0).socket(3)).with_tls(Some(tls));
    // A client that starves would wait until the end.
    let end = Instant::now() + 2 * OVERLOAD;
    let client = async |_| {
        while Instant::now() < end {
            let begun = Instant::now();
            connector.open().await.unwrap_or_else(|error| timed_out(error));
            assert_in_time("a handshake", begun.elapsed(), OVERLOAD);
        }
    };
    join_all((0..50).map(client)).await;
    drop((all, groups));
}

pub async fn many_lists_of_many_clients_fit_into_memory() {
    allow_many_files();
    let mut all = Installation::prepare(&[3], &[]);
    let groups = limit(LIMIT, all.nodes_mut());
    all.start_all().await;
    let cluster = &all.shards[0];
    let term = cluster.status(cluster.leader().await).await.unwrap().term;
    let mut clients = Vec::new();
    for node in cluster.nodes.iter().flat_map(|node| repeat_n(node, 2000)) {
        clients.push(Redis::connect(&node.socket(3)).await.unwrap());
    }
    let ask = async |client: &mut Redis| {
        client.send(&["CLIENT", "LIST"]).await.unwrap();
        timeout(PATIENCE, client.reply()).await.unwrap().map(|list| list.matches("age=").count())
    };
    for listed in join_all(clients.iter_mut().take(600).map(ask)).await {
        assert!(listed.unwrap() >= 2000);
    }
    assert_eq!(cluster.status(0).await.unwrap().term, term);
    assert_below(LIMIT, "after the lists", all.nodes_mut());
    drop((all, groups));
}
