//! Events: the members' histories merged into one stream, and the events that the API records.

use std::time::Duration;

use larder::{
    history::{Event, Kind},
    proto::v1 as pb,
};
use serde_json::Map;
use tokio::time::timeout;
use tonic::Code;

use super::{
    node::Node,
    ports::Ports,
    support::{Server, verdict},
};

fn event(node: &str, sequence: u64, time_ms: i64) -> Event {
    Event {
        time_ms,
        node: node.into(),
        incarnation: "i".into(),
        boot: 1,
        sequence,
        kind: "started".into(),
        message: "started".into(),
        details: Map::new(),
    }
}

fn everything() -> pb::EventsRequest {
    pb::EventsRequest { all_members: true, ..pb::EventsRequest::default() }
}

/// The events as (node, sequence), and the nodes that did not answer.
async fn told(server: &Ports, request: pb::EventsRequest) -> (Vec<(String, u64)>, Vec<String>) {
    let mut stream = server.cluster_client().events(request).await.unwrap().into_inner();
    let (mut events, mut unanswered) = (Vec::new(), Vec::new());
    while let Some(response) = stream.message().await.unwrap() {
        assert!(response.header.is_some());
        events.extend(response.events.into_iter().map(|event| (event.node, event.sequence)));
        unanswered.extend(response.unanswered.into_iter().map(|one| one.node));
    }
    (events, unanswered)
}

fn at(node: &str, sequence: u64) -> (String, u64) {
    (node.to_owned(), sequence)
}

#[tokio::test]
async fn histories_are_merged_by_time_and_silent_members_are_named() {
    let server = Server::start().await;
    // The clock of node 1 was set back between its events. Their order stays.
    let one = vec![event("1", 5, 40), event("1", 6, 10), event("1", 7, 41), event("1", 8, 90)];
    let zero = (1..=5).map(|n| event("0", n, n as i64 * 20)).collect();
    server
        .cluster
        .histories
        .lock()
        .unwrap()
        .extend([("0".to_owned(), zero), ("1".to_owned(), one)]);
    let (events, unanswered) = told(&server, everything()).await;
    let want =
        [("0", 1), ("0", 2), ("1", 5), ("1", 6), ("1", 7), ("0", 3), ("0", 4), ("1", 8), ("0", 5)];
    assert_eq!(events, want.map(|(node, sequence)| at(node, sequence)));
    assert_eq!(unanswered, ["2"]);

    let since = pb::EventsRequest { since_ms: 80, ..everything() };
    assert_eq!(told(&server, since).await.0, [at("0", 4), at("1", 8), at("0", 5)]);
    let own = pb::EventsRequest { all_members: false, ..everything() };
    assert_eq!(told(&server, own).await, ((1..=5).map(|n| at("0", n)).collect(), Vec::new()));
    let after = [("0", 4), ("1", 8)];
    let after = after.map(|(node, sequence)| pb::EventPosition { node: node.into(), sequence });
    let rest = pb::EventsRequest { after: after.into(), ..everything() };
    assert_eq!(told(&server, rest).await.0, [at("0", 5)]);
    server.stop().await;
}

#[tokio::test]
async fn a_followed_stream_delivers_new_events_and_ends_with_the_node() {
    let mut server = Server::start().await;
    let add = |node: &str, event: Event| {
        server.cluster.histories.lock().unwrap().entry(node.to_owned()).or_default().push(event);
    };
    for node in ["0", "1", "2"] {
        add(node, event(node, 1, 1));
    }
    let request = pb::EventsRequest { follow: true, ..everything() };
    let mut stream = server.cluster_client().events(request).await.unwrap().into_inner();
    assert_eq!(stream.message().await.unwrap().unwrap().events.len(), 3);
    add("1", event("1", 2, 2));
    let next = timeout(Duration::from_secs(30), stream.message()).await;
    let next = next.unwrap_or_else(|_| panic!("the event never arrives")).unwrap().unwrap();
    assert_eq!((next.events[0].node.as_str(), next.events[0].sequence), ("1", 2));
    server.begin_stop();
    let end = timeout(Duration::from_secs(30), stream.message()).await.unwrap().unwrap_err();
    assert_eq!(verdict(&end), (Code::Unavailable, "SHUTDOWN".into(), "NO".into()));
    drop(stream);
    server.stop().await;
}

#[tokio::test]
async fn streams_are_bounded_and_give_their_room_back() {
    let server = Node::start().await;
    let request = || pb::EventsRequest { follow: true, ..pb::EventsRequest::default() };
    let mut open = Vec::new();
    for _ in 0..16 {
        open.push(server.cluster_client().events(request()).await.unwrap());
    }
    let refused = server.cluster_client().events(request()).await.unwrap_err();
    assert_eq!(verdict(&refused).0, Code::ResourceExhausted);
    drop(open);
    let again = async {
        while server.cluster_client().events(request()).await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(30), again).await.unwrap();
    let too_many =
        pb::EventsRequest { after: vec![pb::EventPosition::default(); 257], ..request() };
    let refused = server.cluster_client().events(too_many).await.unwrap_err();
    assert_eq!(verdict(&refused).0, Code::InvalidArgument);
}

#[tokio::test]
async fn every_administrative_command_is_recorded_with_its_sender() {
    let server = Server::start().await;
    let (mut cluster, mut keyspaces) = (server.cluster_client(), server.keyspaces_client());
    let name = || "2".to_owned();
    cluster.transfer_leader(pb::TransferLeaderRequest { name: name() }).await.unwrap();
    cluster.promote_member(pb::PromoteMemberRequest { name: name() }).await.unwrap();
    cluster.retire_member(pb::RetireMemberRequest { name: name() }).await.unwrap();
    cluster.retire_member(pb::RetireMemberRequest { name: "0".into() }).await.unwrap_err();
    cluster.leave(pb::LeaveRequest {}).await.unwrap_err();
    cluster.recover(pb::RecoverRequest { cluster_id: "x".into() }).await.unwrap_err();
    let name = || "sessions".to_owned();
    let create = pb::CreateKeyspaceRequest { name: name(), ..pb::CreateKeyspaceRequest::default() };
    keyspaces.create_keyspace(create).await.unwrap();
    let policy = pb::Policy::NoEviction.into();
    let set = pb::SetKeyspaceRequest { name: name(), policy, ..pb::SetKeyspaceRequest::default() };
    keyspaces.set_keyspace(set).await.unwrap();
    keyspaces.flush_keyspace(pb::FlushKeyspaceRequest { name: name() }).await.unwrap();
    keyspaces.drop_keyspace(pb::DropKeyspaceRequest { name: name() }).await.unwrap();
    keyspaces.set_limits(pb::SetLimitsRequest { cap_bytes: 1 << 20, evict: false }).await.unwrap();
    // Reads are not recorded.
    cluster.status(pb::StatusRequest {}).await.unwrap();
    keyspaces.get_limits(pb::GetLimitsRequest {}).await.unwrap();
    let recorded = std::mem::take(&mut *server.cluster.recorded.lock().unwrap());
    let seen: Vec<_> = recorded
        .into_iter()
        .map(|kind| match kind {
            Kind::Command { command, subject, from, outcome } => {
                assert!(from.starts_with("127.0.0.1:"), "{from}");
                format!("{command} {subject}: {outcome}")
            }
            other => panic!("{other:?}"),
        })
        .collect();
    let want = [
        "TransferLeader node 2: done",
        "PromoteMember node 2: done",
        "RetireMember node 2: done",
        "RetireMember node 0: INVALID",
        "Leave : UNAVAILABLE",
        "Recover cluster x: INVALID",
        "CreateKeyspace keyspace sessions: done",
        "SetKeyspace keyspace sessions: done",
        "FlushKeyspace keyspace sessions: done",
        "DropKeyspace keyspace sessions, at revision 1: done",
        "SetLimits to 1048576 bytes: done",
    ];
    assert_eq!(seen, want);
    server.stop().await;
}
