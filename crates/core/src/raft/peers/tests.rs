use std::{collections::BTreeMap, net::SocketAddr};

use futures::{FutureExt, future::BoxFuture};
use openraft::{
    RaftNetworkFactory,
    network::{RPCOption, RaftNetworkV2},
    raft::AppendEntriesRequest,
};
use tokio::{net::TcpListener, sync::watch, task::JoinHandle};
use tonic::Code;

use super::{hello::hello, *};
use crate::{
    admission::PortGroup,
    history::{self, History},
    net::{PortOptions, TableResolver},
    raft::{
        PeerHost,
        replication::network::{NetworkContext, NetworkFactory},
        serve_peers,
        types::{PeerNode, Vote},
    },
    store::{Binding, Identity, Snapshots, raft_id},
    time::SystemClock,
};

/// The peers of the node `name`, which reaches node 1 at `node-1:7401`.
fn peers(name: &str, incarnation: Uuid, resolver: Arc<TableResolver>) -> Arc<Peers> {
    let local_node = LocalNode {
        name: name.into(),
        incarnation,
        raft_id: raft_id(incarnation),
        boot_counter: 1,
        nonce: 1,
        client_address: String::new(),
        memory_limit_bytes: 0,
        seeds: Vec::new(),
    };
    let directory = BTreeMap::from([("1".to_string(), "node-1:7401".to_string())]);
    Peers::new(local_node, Arc::new(SystemClock::new()), Arc::new(directory), resolver)
}

/// A peer port where the incarnation answers Hello as node 1.
struct Peer {
    address: SocketAddr,
    refusals: watch::Receiver<usize>,
    serving: JoinHandle<()>,
    stop: watch::Sender<bool>,
    _dir: tempfile::TempDir,
}

impl Peer {
    async fn serve(incarnation: Uuid) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = Snapshots::open(dir.path(), incarnation, GROUP).unwrap();
        let identity = Identity {
            incarnation,
            name: "1".into(),
            boot_counter: 1,
            binding: Binding::Formatted,
        };
        let peers = peers("1", incarnation, Arc::default());
        let clock = Arc::new(SystemClock::new());
        let history = History::open(history::Options::new(dir.path().join("history"), clock));
        let identity = watch::channel(identity).1;
        let (refused, refusals) = watch::channel(0);
        let on_refused = Arc::new(move |_| refused.send_modify(|count| *count += 1));
        let (reads, last_hour) = Default::default();
        let host = PeerHost::new(peers, snapshots, identity, on_refused, reads, history, last_hour);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, mut stopped) = watch::channel(false);
        let stopped = async move {
            let _ = stopped.wait_for(|stop| *stop).await;
        };
        let (drain, group) = (Duration::ZERO, PortGroup::default());
        let options = PortOptions { tls: None, connections: 9, drain, group };
        let serving = tokio::spawn(serve_peers(listener, host, options, stopped));
        Self { address, refusals, serving, stop, _dir: dir }
    }

    /// Closes the port and all its connections.
    async fn stop(self) {
        self.stop.send_replace(true);
        self.serving.await.unwrap();
    }
}

#[tokio::test]
async fn each_connection_resolves_the_name_again() {
    let table = Arc::new(TableResolver::new());
    table.refuse("node-1", "the server is away");
    let me = peers("0", Uuid::from_u128(10), table.clone());
    // Neither failures nor earlier addresses are remembered: one channel follows the name.
    assert_eq!(
        hello(&me, "1").await.unwrap_err(),
        "node-1:7401 does not resolve: the server is away"
    );
    for incarnation in [11, 12].map(Uuid::from_u128) {
        let peer = Peer::serve(incarnation).await;
        table.set("node-1", [peer.address]);
        // The connection attempt that began when the last connection closed may still fail.
        let answer = loop {
            match hello(&me, "1").await {
                Ok(answer) => break answer,
                Err(why) => assert!(!why.contains("resolve"), "{why}"),
            }
        };
        assert_eq!(answer.from.incarnation, incarnation);
        peer.stop().await;
        let gone = hello(&me, "1").await.unwrap_err();
        assert!(gone.starts_with("node-1:7401 is unreachable: "), "{gone}");
    }
}

/// The connection to the node that refuses stays alive, so only the caller can end it.
#[tokio::test]
async fn entries_reach_the_right_node_after_another_one_has_refused_them() {
    let table = Arc::new(TableResolver::new());
    let me = peers("0", Uuid::from_u128(10), table.clone());
    let node = PeerNode { name: "1".into(), ..PeerNode::default() };
    let mut member = NetworkFactory::new(NetworkContext::started(me)).new_client(11, &node).await;
    let mut peers =
        [Peer::serve(Uuid::from_u128(11)).await, Peer::serve(Uuid::from_u128(12)).await];
    for peer in &mut peers {
        table.set("node-1", [peer.address]);
        let append = AppendEntriesRequest {
            vote: Vote::new_committed(1, 10),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let option = RPCOption::new(Duration::from_secs(5));
        let error = member.append_entries(append, option).await.unwrap_err();
        assert!(error.to_string().contains("FailedPrecondition"), "{error}");
        assert_eq!(
            *peer.refusals.borrow_and_update(),
            1,
            "the call did not reach the node that the name resolves to"
        );
    }
}

#[tokio::test]
async fn an_unknown_name_is_an_error() {
    let me = peers("0", Uuid::from_u128(10), Arc::default());
    assert_eq!(hello(&me, "7").await.unwrap_err(), "node 7 has no known address");
}

#[tokio::test]
async fn a_caller_is_reached_at_its_last_address_while_its_name_does_not_resolve() {
    let table = Arc::new(TableResolver::new());
    table.refuse("node-1", "there is no such name");
    let incarnation = Uuid::from_u128(11);
    let peer = Peer::serve(incarnation).await;
    // The port comes from the peer list, because the caller's address has none.
    let directory = BTreeMap::from([("1".to_string(), format!("node-1:{}", peer.address.port()))]);
    let me = peers("0", Uuid::from_u128(10), table.clone());
    let local_node = LocalNode {
        name: "0".into(),
        seeds: Vec::new(),
        client_address: String::new(),
        ..*me.local_node()
    };
    let me =
        Peers::new(local_node, Arc::new(SystemClock::new()), Arc::new(directory), table.clone());
    assert!(hello(&me, "1").await.unwrap_err().contains("there is no such name"));
    me.record_caller("1", peer.address.ip());
    assert_eq!(hello(&me, "1").await.unwrap().from.incarnation, incarnation);
    peer.stop().await;
    // The error is about the name, not about the last address.
    loop {
        let why = hello(&me, "1").await.unwrap_err();
        if why.contains("there is no such name") {
            break;
        }
    }
}

/// The node runs no Raft, so it refuses each call.
#[tokio::test]
async fn a_call_on_the_stream_fails_as_one_of_its_own() {
    let table = Arc::new(TableResolver::new());
    let me = peers("0", Uuid::from_u128(10), table.clone());
    let peer = Peer::serve(Uuid::from_u128(11)).await;
    table.set("node-1", [peer.address]);
    let connection = me.connection("1", TrafficClass::Control).unwrap();
    let refusal = async || {
        let request = pb::TermRequest { header: Some(me.header(11)) };
        let status = connection.clone().call(request, 0).await.unwrap_err();
        (status.code(), status.message().to_owned(), handshake::is_misdirected(&status))
    };
    let own = refusal().await;
    assert_eq!((own.0, own.2, connection.streamed_calls()), (Code::FailedPrecondition, true, 0));
    while connection.streamed_calls() < 3 {
        assert_eq!(refusal().await, own);
    }

    // Only small writes take the stream.
    let forward = async |bytes| {
        let commands = vec![vec![0; bytes].into()];
        let header = Some(me.header(11));
        let request = pb::ForwardRequest { header, commands, timeout_ms: 1, ..Default::default() };
        let before = connection.streamed_calls();
        let status = connection.clone().call(request, 0).await.unwrap_err();
        (status.code(), connection.streamed_calls() - before)
    };
    assert_eq!([forward(1).await, forward(1 << 20).await], [(own.0, 1), (own.0, 0)]);

    // The end of the stream proves nothing about a call, so it must not look like a refusal.
    peer.stop().await;
    while connection.streamed_calls() > 0 {
        assert_ne!(refusal().await.0, Code::FailedPrecondition);
    }
}

/// The send buffer is filled later, by the task of the connection.
#[tokio::test]
async fn a_large_write_is_copied_only_into_its_send_buffer() {
    const BYTES: usize = 8 << 20;
    let me = peers("0", Uuid::from_u128(10), Arc::new(TableResolver::new()));
    let connection = me.connection("1", TrafficClass::Forward).unwrap();
    let request =
        pb::ForwardRequest { commands: vec![vec![0; BYTES].into()], ..Default::default() };
    let allocated = tikv_jemalloc_ctl::thread::allocatedp::read().unwrap();
    let copies = |begun: BoxFuture<'_, _>| {
        let before = allocated.get();
        drop(begun.now_or_never());
        (allocated.get() - before) as usize / BYTES
    };
    assert_ne!(copies(call(connection.channel.clone(), &request).boxed()), 0);
    assert_eq!(copies(connection.call(request.clone(), 0).boxed()), 0);
}
