//! The client against a cluster that fails on demand: which requests it retries, and at which
//! nodes.

use std::{collections::BTreeMap, time::Duration};

use crate::fake::{
    Cluster, Fault, Node,
    support::{CLUSTER_ID, node, verdict},
};
use futures::TryStreamExt;
use larder::client::{
    Applied, BatchOutcome, Client, ClientError, Compare, Condition, Consistency, DeleteOptions,
    Edit, Element, ElementsType, Endpoint, IncrementOptions, IncrementResult, KeyspaceChange,
    KeyspaceOptions, LockOptions, Operation, Options, PageToken, Pipeline, PipelineOptions, Policy,
    Relation, Role, ScanOptions, Sent, SetOptions, Ttl, TtlChange, Txn,
};
use larder::{
    error::Error, observe::ReadCount, proto::v1 as pb, service::ReadCounts,
    state::ENTRY_OVERHEAD_BYTES,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};
use tonic::Code;

fn client(endpoints: &str) -> Client {
    with(endpoints, Options::default())
}

fn with(endpoints: &str, options: Options) -> Client {
    Client::new(Endpoint::list(endpoints).unwrap(), options).unwrap()
}

/// A client with a short timeout, for calls that are meant to exceed it.
fn hasty(endpoints: &str) -> Client {
    with(endpoints, Options { timeout: SECOND, ..Options::default() })
}

/// An address where no process listens for as long as the socket lives.
fn nobody() -> (String, tokio::net::TcpSocket) {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}

const REFUSED: Fault = Fault::Refuse(Code::Unavailable, "UNAVAILABLE", "NO");

#[tokio::test]
async fn every_operation_answers_versions_and_revisions() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let first = client.set("a", "1").await.unwrap();
    assert_eq!((first.version, first.header.revision), (1, 1));
    assert_eq!(first.header.cluster_id, CLUSTER_ID);
    assert_eq!(first.header.node.name, "0");
    let got = client.get("a").await.unwrap().found.unwrap();
    assert_eq!((got.value.as_ref(), got.version), (&b"1"[..], 1));
    assert_eq!(client.get_with("b", Consistency::LOCAL).await.unwrap().found, None);

    let options = SetOptions {
        condition: Condition::IfVersion(1),
        return_previous: true,
        ..SetOptions::default()
    };
    let second = client.set_with("a", "2", options).await.unwrap();
    assert_eq!(second.previous.unwrap().value, "1");
    let error = client.set_with("a", "3", options).await.unwrap_err();
    assert!(error.is_condition_failed() && !error.is_outcome_unknown(), "{error:?}");
    assert_eq!((error.code(), error.applied()), (Code::FailedPrecondition, Applied::No));
    let absent = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
    assert!(client.set_with("a", "3", absent).await.unwrap_err().is_condition_failed());

    assert_eq!(client.increment("n", -5).await.unwrap().value, -5);
    let initial = IncrementOptions { initial: Some(41), ttl: None };
    assert_eq!(client.increment_with("m", 1, initial).await.unwrap().value, 42);
    client.set("text", "x").await.unwrap();
    assert!(client.increment("text", 1).await.unwrap_err().is_not_a_number());
    client.set("max", i64::MAX.to_string()).await.unwrap();
    assert!(client.increment("max", 1).await.unwrap_err().is_out_of_range());

    let deleted = client
        .delete_with("a", DeleteOptions { if_version: None, return_previous: true })
        .await
        .unwrap();
    assert!(deleted.deleted);
    assert_eq!(deleted.previous.unwrap().value, "2");
    assert!(!client.delete("a").await.unwrap().deleted);
    let zero = DeleteOptions { if_version: Some(0), return_previous: false };
    assert!(client.delete_with("a", zero).await.unwrap_err().is_invalid());
}

#[tokio::test]
async fn a_batch_answers_each_operation() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let answer = client
        .batch(vec![
            Operation::Set { key: "a".into(), value: "x".into(), options: SetOptions::default() },
            Operation::increment("a", 1),
            Operation::Get { key: "a".into() },
            Operation::Delete { key: "a".into(), options: DeleteOptions::default() },
        ])
        .await
        .unwrap();
    let [
        Ok(BatchOutcome::Set(set)),
        Err(refused),
        Ok(BatchOutcome::Get(got)),
        Ok(BatchOutcome::Delete(deleted)),
    ] = &answer.results[..]
    else {
        panic!("{answer:?}")
    };
    assert_eq!(set.version, 1);
    assert!(refused.is_not_a_number() && refused.applied() == Applied::No);
    assert_eq!(got.found.as_ref().unwrap().value, "x");
    assert!(deleted.deleted);
    assert_eq!(deleted.header.cluster_id, CLUSTER_ID);
}

#[tokio::test]
async fn writes_go_to_the_leader_that_any_member_names() {
    let cluster = Cluster::start(3, 2).await;
    let client = client(&cluster.nodes[0].address.to_string());
    client.set("a", "1").await.unwrap();
    client.get("a").await.unwrap();
    assert_eq!(cluster.requests(), [0, 0, 2]);
    // Local reads go to the endpoint that the caller named.
    client.get_with("a", Consistency::LOCAL).await.unwrap();
    assert_eq!(cluster.requests(), [1, 0, 2]);
}

#[tokio::test]
async fn without_discovery_only_the_named_endpoints_are_asked() {
    let cluster = Cluster::start(3, 2).await;
    let options = Options { discover: false, ..Options::default() };
    let client = with(&cluster.nodes[0].address.to_string(), options);
    client.set("a", "1").await.unwrap();
    assert_eq!(cluster.requests(), [1, 0, 0]);
}

#[tokio::test]
async fn spread_reads_take_the_nodes_in_turn() {
    let cluster = Cluster::start(3, 0).await;
    let client = with(&cluster.endpoints(), Options { spread_reads: true, ..Options::default() });
    for _ in 0..9 {
        client.get("a").await.unwrap();
    }
    assert_eq!(cluster.requests(), [3, 3, 3]);
}

#[tokio::test]
async fn the_client_follows_a_refusal_that_names_the_leader() {
    let cluster = Cluster::start(3, 0).await;
    let client = client(&cluster.endpoints());
    client.set("a", "1").await.unwrap();
    cluster.view.lead(3);
    cluster.cache.script([Some(Error::NotLeader { leader: Some(node(3)) })]);
    client.set("a", "2").await.unwrap();
    assert_eq!(cluster.requests(), [2, 0, 1]);
    assert_eq!(cluster.cache.revision(), 2);
    // The client remembers the leader.
    client.set("a", "3").await.unwrap();
    assert_eq!(cluster.requests(), [2, 0, 2]);
}

#[tokio::test]
async fn a_leader_transfer_is_followed_without_a_failure() {
    let cluster = Cluster::start(3, 0).await;
    let client = with(
        &cluster.endpoints(),
        Options { refresh: Duration::from_millis(1), ..Options::default() },
    );
    client.set("a", "1").await.unwrap();
    cluster.view.lead(3);
    // The old leader forwards requests, so only the refreshed membership shows the new one.
    while cluster.requests()[2] == 0 {
        client.get("a").await.unwrap();
    }
    assert_eq!(cluster.requests()[1], 0);
}

#[tokio::test]
async fn a_write_that_was_certainly_not_applied_is_retried() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    cluster.nodes[0].fail([
        REFUSED,
        Fault::Refuse(Code::ResourceExhausted, "RESOURCE_EXHAUSTED", "NO"),
        REFUSED,
    ]);
    client.increment("n", 1).await.unwrap();
    assert_eq!(cluster.requests(), [4]);
    assert_eq!(cluster.value("n").unwrap(), "1");
}

#[tokio::test]
async fn retries_end_at_the_deadline_with_the_nodes_error() {
    let cluster = Cluster::start(1, 0).await;
    cluster.nodes[0].fail(std::iter::repeat_n(REFUSED, 1000));
    let error = hasty(&cluster.endpoints()).set("a", "1").await.unwrap_err();
    assert!(error.is_unavailable() && error.applied() == Applied::No, "{error:?}");
    assert!(error.to_string().contains("UNAVAILABLE as ordered"), "{error}");
    assert!((2..100).contains(&cluster.requests()[0]), "{:?}", cluster.requests());
}

#[tokio::test]
async fn a_write_of_unknown_outcome_is_returned_and_not_retried() {
    for fault in [
        Fault::Refuse(Code::Unknown, "OUTCOME_UNKNOWN", "UNKNOWN"),
        Fault::Refuse(Code::Internal, "STORAGE", "UNKNOWN"),
        Fault::Refuse(Code::Unavailable, "UNAVAILABLE", "?"),
        Fault::Bare,
        Fault::ApplyThenHang,
        Fault::Hang,
        Fault::ApplyThenCut,
        Fault::Cut,
    ] {
        let cluster = Cluster::start(3, 1).await;
        let client = hasty(&cluster.endpoints());
        cluster.nodes[1].fail([fault.clone()]);
        let error = client.increment("n", 1).await.unwrap_err();
        assert!(matches!(error, ClientError::OutcomeUnknown(_)), "{fault:?}: {error:?}");
        assert!(
            error.is_outcome_unknown() && error.to_string().contains("read the key"),
            "{error}"
        );
        assert_eq!((error.code(), error.reason()), (Code::Unknown, "OUTCOME_UNKNOWN"));
        assert_eq!(cluster.requests(), [0, 1, 0], "{fault:?}");
        let applied = matches!(fault, Fault::ApplyThenHang | Fault::ApplyThenCut);
        assert_eq!(cluster.cache.revision(), u64::from(applied), "{fault:?}");
        // The next call is not affected.
        client.increment("n", 1).await.unwrap();
        assert_eq!(cluster.cache.revision(), u64::from(applied) + 1);
    }
}

/// A relay to a node whose first connection closes as if the node stopped: the relay drops the
/// first request after the handshake, and sends a GOAWAY that names the handshake as the last
/// processed request.
async fn closing(node: std::net::SocketAddr) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let (client, _) = listener.accept().await.unwrap();
        let (mut requests, mut answers) = client.into_split();
        let (mut from_node, mut to_node) = TcpStream::connect(node).await.unwrap().into_split();
        let answering = tokio::spawn(async move {
            let _ = tokio::io::copy(&mut from_node, &mut answers).await;
            answers
        });
        let mut preface = [0; 24];
        requests.read_exact(&mut preface).await.unwrap();
        to_node.write_all(&preface).await.unwrap();
        loop {
            let mut frame = vec![0; 9];
            requests.read_exact(&mut frame).await.unwrap();
            let (kind, stream) = (frame[3], frame[8]);
            if kind == 1 && stream > 1 {
                break;
            }
            frame.resize(9 + (usize::from(frame[1]) << 8 | usize::from(frame[2])), 0);
            requests.read_exact(&mut frame[9..]).await.unwrap();
            to_node.write_all(&frame).await.unwrap();
        }
        to_node.shutdown().await.unwrap();
        let mut answers = answering.await.unwrap();
        answers.write_all(&[0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0]).await.unwrap();
        answers.shutdown().await.unwrap();
        let _ = tokio::io::copy(&mut requests, &mut tokio::io::sink()).await;
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut node = TcpStream::connect(node).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut node).await },
            );
        }
    });
    address
}

#[tokio::test]
async fn a_write_that_a_closing_node_did_not_process_is_retried() {
    let cluster = Cluster::start(1, 0).await;
    let endpoint = closing(cluster.nodes[0].address).await;
    let client = with(&endpoint, Options { discover: false, ..Options::default() });
    assert_eq!(client.set("k", "v").await.unwrap().version, 1);
    assert_eq!(cluster.requests(), [1]);
}

#[tokio::test]
async fn a_batch_with_a_write_counts_as_a_write_and_one_of_reads_as_a_read() {
    let cluster = Cluster::start(2, 0).await;
    let client = client(&cluster.endpoints());
    let get = Operation::Get { key: "a".into() };
    let set = Operation::Set { key: "a".into(), value: "1".into(), options: SetOptions::default() };
    cluster.nodes[0].fail([Fault::Cut]);
    client.batch(vec![get.clone()]).await.unwrap();
    assert_eq!(cluster.requests(), [1, 1]);
    cluster.nodes[1].fail([Fault::Cut]);
    cluster.nodes[0].fail([Fault::Cut]);
    let error = client.batch(vec![get, set]).await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown(_)), "{error:?}");
}

#[tokio::test]
async fn permanent_refusals_are_returned_at_once() {
    let cluster = Cluster::start(2, 0).await;
    let client = client(&cluster.endpoints());
    for (code, reason) in [
        (Code::InvalidArgument, "INVALID"),
        (Code::DeadlineExceeded, "DEADLINE_EXCEEDED"),
        (Code::Unimplemented, "UNIMPLEMENTED"),
    ] {
        cluster.nodes[0].fail([Fault::Refuse(code, reason, "NO")]);
        let error = client.set("a", "1").await.unwrap_err();
        assert_eq!((error.code(), error.reason(), error.applied()), (code, reason, Applied::No));
    }
    assert_eq!(cluster.requests(), [3, 0]);
}

#[tokio::test]
async fn reads_are_retried_at_other_nodes_after_any_failure() {
    for fault in [
        Fault::Cut,
        Fault::Hang,
        Fault::Bare,
        REFUSED,
        Fault::Refuse(Code::Internal, "STORAGE", "UNKNOWN"),
        Fault::Refuse(Code::Unknown, "OUTCOME_UNKNOWN", "UNKNOWN"),
    ] {
        let cluster = Cluster::start(2, 0).await;
        let client =
            with(&cluster.endpoints(), Options { timeout: 2 * SECOND, ..Options::default() });
        client.set("a", "1").await.unwrap();
        cluster.nodes[0].fail([fault.clone()]);
        let got = client.get("a").await.unwrap_or_else(|error| panic!("{fault:?}: {error}"));
        assert_eq!(got.found.unwrap().value, "1");
        assert_eq!(cluster.requests(), [2, 1], "{fault:?}");
    }
}

#[tokio::test]
async fn one_live_endpoint_is_enough() {
    let cluster = Cluster::start(1, 0).await;
    let ((one, _held), (two, _too)) = (nobody(), nobody());
    let list = format!("{one},{two},{}", cluster.endpoints());
    client(&list).set("a", "1").await.unwrap();
    assert_eq!(cluster.value("a").unwrap(), "1");
}

#[tokio::test]
async fn a_node_that_dies_between_calls_is_replaced_by_another() {
    let cluster = Cluster::start(3, 0).await;
    let client = client(&cluster.endpoints());
    client.set("a", "1").await.unwrap();
    cluster.nodes[0].kill().await;
    cluster.view.lead(2);
    // The transport may or may not have noticed the broken connection. A write may fail because of
    // that, a read may not.
    client.get("a").await.unwrap();
    client.set("a", "2").await.unwrap();
    assert_eq!(cluster.value("a").unwrap(), "2");
    assert_eq!(cluster.requests()[0], 1);
}

#[tokio::test]
async fn unreachable_endpoints_are_reported_with_every_reason() {
    let ((one, _held), (two, _too)) = (nobody(), nobody());
    let options = Options { wait_for_ready: false, ..Options::default() };
    let error = with(&format!("{one},{two}"), options).set("a", "1").await.unwrap_err();
    let ClientError::Unreachable(text) = &error else { panic!("{error:?}") };
    assert!(text.contains(&one) && text.contains(&two) && text.contains("refused"), "{text}");
    assert!(error.is_unavailable() && error.applied() == Applied::No);
    // The client waits until the deadline, and then returns the same error.
    let error = hasty(&one).set("a", "1").await.unwrap_err();
    assert!(matches!(&error, ClientError::Unreachable(text) if text.contains(&one)), "{error:?}");
}

#[tokio::test]
async fn a_call_waits_for_an_endpoint_to_come_back() {
    let cluster = Cluster::start(1, 0).await;
    cluster.nodes[0].kill().await;
    let client = client(&cluster.endpoints());
    let (set, ()) = tokio::join!(client.set("a", "1"), async { cluster.nodes[0].revive() });
    set.unwrap();
}

#[tokio::test]
async fn the_client_sends_its_deadline() {
    let cluster = Cluster::start(1, 0).await;
    client(&cluster.endpoints()).set("a", "1").await.unwrap();
    // Without a deadline, the node would give the request 10 s.
    assert!(cluster.cache.calls.lock().unwrap()[0].1.timeout <= Options::default().timeout);
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_refused() {
    let one = Cluster::start(1, 0).await;
    let two = Cluster::start(1, 0).await;
    *two.view.cluster_id.lock().unwrap() = "ff".repeat(16);
    let client = client(&format!("{},{}", one.endpoints(), two.endpoints()));
    client.set("a", "1").await.unwrap();
    one.nodes[0].kill().await;
    let error = loop {
        // The first call may still use the broken connection.
        match client.get("a").await {
            Err(error) => break error,
            Ok(_) => tokio::task::yield_now().await,
        }
    };
    assert!(error.is_invalid() && error.to_string().contains("one cluster only"), "{error:?}");
    assert_eq!(two.cache.revision(), 0);
}

#[tokio::test]
async fn a_server_that_is_not_larder_is_named_and_gets_no_write() {
    // A server that speaks only HTTP/1, like the port for probes.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let _ =
                socket.write_all(b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\n").await;
        }
    });
    let options = Options { wait_for_ready: false, ..Options::default() };
    let error = with(&address, options.clone()).set("a", "1").await.unwrap_err();
    assert!(
        matches!(&error, ClientError::Unreachable(text) if text.contains("client port")),
        "{error:?}"
    );

    // A gRPC server of another program.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (_, health) = tonic_health::server::health_reporter();
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    tokio::spawn(
        tonic::transport::Server::builder().add_service(health).serve_with_incoming(incoming),
    );
    let error = with(&address, options).set("a", "1").await.unwrap_err();
    assert!(
        matches!(&error, ClientError::Invalid(text) if text.contains("client port")),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_scan_ends_only_when_it_is_whole() {
    let cluster = Cluster::start(2, 0).await;
    let client = client(&cluster.endpoints());
    for key in 0..10 {
        client.set(format!("k{key}"), "v").await.unwrap();
    }
    client.set("other", "v").await.unwrap();
    let keys = |options: ScanOptions| {
        let client = client.clone();
        async move {
            let entries: Vec<_> = client.scan(options).try_collect().await?;
            let keys =
                entries.into_iter().map(|entry| String::from_utf8(entry.key.to_vec()).unwrap());
            Ok::<_, ClientError>(keys.collect::<Vec<_>>())
        }
    };
    let of_k = ScanOptions { prefix: "k".into(), ..ScanOptions::default() };
    let all: Vec<_> = (0..10).map(|key| format!("k{key}")).collect();
    assert_eq!(keys(of_k.clone()).await.unwrap(), all);
    assert_eq!(keys(ScanOptions { limit: 4, ..of_k.clone() }).await.unwrap(), all[..4]);
    assert_eq!(
        keys(ScanOptions { start_after: "k7".into(), ..of_k.clone() }).await.unwrap(),
        all[8..]
    );

    cluster.nodes[0].fail([Fault::CutScan(6)]);
    let error = keys(of_k.clone()).await.unwrap_err();
    assert!(
        matches!(&error, ClientError::Broken(text) if text.contains("after 6 keys")),
        "{error:?}"
    );

    cluster.nodes[0].fail([Fault::CutScan(6), Fault::CutScan(0), Fault::CutScan(3)]);
    let resuming = ScanOptions { resume: true, ..of_k };
    assert_eq!(keys(resuming.clone()).await.unwrap(), all);
    cluster.nodes[0].fail([Fault::CutScan(6)]);
    assert_eq!(keys(ScanOptions { limit: 7, ..resuming.clone() }).await.unwrap(), all[..7]);
    // The node dropped the read point.
    cluster.nodes[0].fail([Fault::ExpireScan(6)]);
    assert_eq!(keys(resuming.clone()).await.unwrap(), all);
    cluster.nodes[0].fail([Fault::ExpireScan(6)]);
    let whole = ScanOptions { resume: false, ..resuming.clone() };
    assert!(keys(whole).await.unwrap_err().is_page_expired());
    // If every attempt is cut off, the client finally returns the error.
    cluster.nodes[0].fail(std::iter::repeat_n(Fault::CutScan(0), 100));
    assert!(matches!(keys(resuming).await, Err(ClientError::Broken(_))));
}

#[tokio::test]
async fn status_all_includes_unnamed_and_unreachable_members() {
    let cluster = Cluster::start(3, 1).await;
    cluster.nodes[2].kill().await;
    let client = client(&cluster.nodes[0].address.to_string());
    let all = client.status_all().await;
    let seen: Vec<_> = all
        .iter()
        .map(|one| {
            (
                one.node.clone().unwrap().name,
                one.configured,
                one.result.as_ref().map(|status| status.raft.role).ok(),
            )
        })
        .collect();
    assert_eq!(
        seen,
        [
            ("0".to_owned(), true, Some(Role::Follower)),
            ("1".to_owned(), false, Some(Role::Leader)),
            ("2".to_owned(), false, None)
        ]
    );
    assert!(matches!(all[2].result, Err(ClientError::Unreachable(_))), "{:?}", all[2]);
}

#[tokio::test]
async fn a_moved_member_is_reached_at_the_address_another_node_saw() {
    let cluster = Cluster::start(3, 1).await;
    for member in &mut *cluster.view.members.lock().unwrap() {
        member.client_address = member.client_address.replace("127.0.0.1", "127.0.0.9");
        member.last_ip = Some([127, 0, 0, 1].into());
    }
    let all = client(&cluster.nodes[0].address.to_string()).status_all().await;
    let answered: Vec<_> =
        all.iter().map(|one| one.result.as_ref().map(|status| status.raft.role)).collect();
    assert_eq!(answered, [Ok(Role::Follower), Ok(Role::Leader), Ok(Role::Follower)]);
}

#[tokio::test]
async fn members_and_the_transfer_of_leadership() {
    let cluster = Cluster::start(3, 0).await;
    let client = client(&cluster.endpoints());
    let members = client.members().await.unwrap();
    assert_eq!(members.members.iter().filter(|member| member.leader).count(), 1);
    assert_eq!(members.members[1].client_address, cluster.nodes[1].address.to_string());
    assert_eq!(client.transfer_leader("2").await.unwrap().name, "2");
    assert_eq!(client.transfer_leader("").await.unwrap().name, "0");
    assert_eq!(client.transfer_leader("9").await.unwrap_err().code(), Code::InvalidArgument);
    cluster.view.members.lock().unwrap()[1].voter = false;
    client.promote_member("1").await.unwrap();
    assert_eq!(cluster.names(), ["0", "1", "2"]);
    client.retire_member("2").await.unwrap();
    assert_eq!(cluster.names(), ["0", "1"]);
    for refused in [client.retire_member("2").await, client.retire_member("0").await] {
        assert_eq!(refused.unwrap_err().code(), Code::InvalidArgument);
    }
    // Refused with several endpoints: which node leaves must not depend on which one answers.
    assert!(matches!(client.leave().await, Err(ClientError::Invalid(_))));
    let own = vec![cluster.nodes[1].address.to_string().parse().unwrap()];
    let own = Client::new(own, Options { discover: false, ..Options::default() }).unwrap();
    own.leave().await.unwrap();
    assert_eq!(cluster.names(), ["0"]);
}

#[tokio::test]
async fn a_recovery_goes_to_one_node_and_no_other() {
    let cluster = Cluster::start(3, 0).await;
    let client = client(&cluster.endpoints());
    let at = |index: usize| cluster.nodes[index].address.to_string().parse::<Endpoint>().unwrap();
    let present = client.status(&at(1)).await.unwrap().header.cluster_id;
    let recovered = client.recover(&at(1), &present).await.unwrap();
    assert_eq!((recovered.cluster_id, recovered.keys), ("ab".repeat(16), 2));
    assert_eq!(client.recover(&at(1), "other").await.unwrap_err().code(), Code::InvalidArgument);
    // If that node is gone, the client asks no other one.
    cluster.nodes[1].kill().await;
    // The old connection broke. Unless the client noticed that before sending, the outcome is
    // unknown.
    let broke = client.recover(&at(1), &present).await;
    assert!(
        matches!(broke, Err(ClientError::OutcomeUnknown(_) | ClientError::Unreachable(_))),
        "{broke:?}"
    );
    assert!(matches!(client.recover(&at(1), &present).await, Err(ClientError::Unreachable(_))));
}

#[tokio::test]
async fn many_calls_at_once_share_the_connections() {
    let cluster = Cluster::start(3, 1).await;
    let client = with(
        &cluster.endpoints(),
        Options { connections: 3, timeout: 30 * SECOND, ..Options::default() },
    );
    let calls = (0..200).map(|_| {
        let client = client.clone();
        async move { client.increment("n", 1).await }
    });
    let sums = futures::future::try_join_all(calls).await.unwrap();
    assert_eq!(sums.iter().map(|sum| sum.value).max(), Some(200));
    assert_eq!(cluster.requests(), [0, 200, 0]);
}

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test]
async fn a_ttl_is_set_kept_and_touched() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let ttl = |ttl| SetOptions { ttl, ..SetOptions::default() };
    client.set_with("a", "1", ttl(Duration::from_micros(1500).into())).await.unwrap();
    // Rounded up, so that no key expires earlier than the client was told.
    assert_eq!(client.get("a").await.unwrap().ttl, Some(Duration::from_millis(2)));
    client.set_with("a", "2", ttl(Ttl::Keep)).await.unwrap();
    assert_eq!(client.get("a").await.unwrap().ttl, Some(Duration::from_millis(2)));
    client.set("a", "3").await.unwrap();
    assert_eq!(client.get("a").await.unwrap().ttl, None);

    let touched = client.touch("a", SECOND).await.unwrap();
    assert_eq!((touched.found, touched.ttl, touched.value), (true, Some(SECOND), None));
    let touched = client.get_and_touch("a", TtlChange::Extend(SECOND)).await.unwrap();
    assert_eq!((touched.ttl, touched.value.unwrap().value), (Some(2 * SECOND), "3".into()));
    assert_eq!(client.touch("a", TtlChange::Remove).await.unwrap().ttl, None);
    let missing = client.get_and_touch("nothing", SECOND).await.unwrap();
    assert_eq!((missing.found, missing.ttl, missing.value), (false, None, None));

    let made = IncrementOptions { initial: None, ttl: Some(SECOND) };
    client.increment_with("n", 1, made).await.unwrap();
    assert_eq!(client.get("n").await.unwrap().ttl, Some(SECOND));

    let requests = cluster.requests();
    for wrong in [
        client.set_with("a", "1", ttl(Duration::ZERO.into())).await.unwrap_err(),
        client.touch("a", Duration::ZERO).await.unwrap_err(),
        client.touch("a", Duration::MAX).await.unwrap_err(),
    ] {
        assert!(wrong.is_invalid(), "{wrong:?}");
    }
    assert_eq!(cluster.requests(), requests, "nothing was sent");
}

#[tokio::test]
async fn a_read_names_its_consistency() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    for consistency in [
        Consistency::Linearizable,
        Consistency::Lease,
        Consistency::LOCAL,
        Consistency::Local { min_revision: 7, max_staleness: Some(SECOND) },
    ] {
        client.get_with("a", consistency).await.unwrap();
        assert_eq!(cluster.calls(&format!("read {consistency:?} ")), 1);
    }
    let zero = Consistency::Local { min_revision: 0, max_staleness: Some(Duration::ZERO) };
    assert!(client.get_with("a", zero).await.unwrap_err().is_invalid(), "0 would ask nothing");
}

#[tokio::test]
async fn a_keyspace_has_its_own_handle() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let sessions = client.keyspace("sessions");
    let missing = sessions.set("a", "1").await.unwrap_err();
    assert!(missing.is_no_keyspace() && missing.applied() == Applied::No, "{missing:?}");
    let options = KeyspaceOptions { cap_bytes: 4096, policy: Policy::VolatileTtl };
    client.create_keyspace("sessions", options).await.unwrap();
    assert!(client.create_keyspace("sessions", options).await.unwrap_err().is_keyspace_exists());

    sessions.set("a", "there").await.unwrap();
    client.set("a", "here").await.unwrap();
    let value = |client: Client| async move { client.get("a").await.unwrap().found.unwrap().value };
    assert_eq!(
        (value(sessions.clone()).await, value(client.clone()).await),
        ("there".into(), "here".into())
    );
    sessions.increment("n", 2).await.unwrap();
    let batch =
        sessions.batch(vec![Operation::touch("a", SECOND), Operation::get("n")]).await.unwrap();
    let [Ok(BatchOutcome::Touch(touched)), Ok(BatchOutcome::Get(got))] = &batch.results[..] else {
        panic!("{batch:?}")
    };
    assert_eq!(
        (touched.ttl, got.found.as_ref().unwrap().value.as_ref()),
        (Some(SECOND), &b"2"[..])
    );
    let keys: Vec<_> = sessions.scan(ScanOptions::default()).try_collect().await.unwrap();
    assert_eq!(
        keys.iter().map(|one| (&one.key[..], one.ttl)).collect::<Vec<_>>(),
        [(&b"a"[..], Some(SECOND)), (&b"n"[..], None)]
    );

    let counts = BTreeMap::from([(1, ReadCount { hits: 5, ..ReadCount::default() })]);
    *cluster.view.reads.lock().unwrap() = ReadCounts { counts, unanswered: vec!["2".into()] };
    let listed = client.keyspaces().await.unwrap();
    let [_default, keyspace] = &listed.keyspaces[..] else { panic!("{listed:?}") };
    assert_eq!((keyspace.name.as_str(), keyspace.cap_bytes, keyspace.hits), ("sessions", 4096, 5));
    assert_eq!(
        (keyspace.policy, &listed.unanswered[..]),
        (Some(Policy::VolatileTtl), &["2".to_owned()][..])
    );
    let low = KeyspaceChange { cap_bytes: Some(10), ..KeyspaceChange::default() };
    assert!(client.set_keyspace("sessions", low).await.unwrap_err().is_cap_below_usage());
    assert_eq!(sessions.delete_prefix("a").await.unwrap().deleted, 1);
    assert_eq!(client.flush_keyspace("sessions").await.unwrap().deleted, 1);
    sessions.set("a", "there").await.unwrap();
    let evicting = KeyspaceChange { policy: Some(Policy::AllKeys), evict: true, ..low };
    client.set_keyspace("sessions", evicting).await.unwrap();
    let keyspace = client.keyspaces().await.unwrap().keyspaces.remove(1);
    assert_eq!((keyspace.cap_bytes, keyspace.policy), (10, Some(Policy::AllKeys)));

    client.drop_keyspace("sessions").await.unwrap();
    assert!(sessions.get("a").await.unwrap_err().is_no_keyspace());
    assert_eq!(value(client.clone()).await, "here");

    assert!(client.set_limits(10, false).await.unwrap_err().is_cap_below_usage());
    client.set_limits(4096, false).await.unwrap();
    let limits = client.limits().await.unwrap();
    let stored = ENTRY_OVERHEAD_BYTES + "a".len() as u64 + "here".len() as u64;
    assert_eq!((limits.cap_bytes, limits.bytes), (4096, stored));
    assert_eq!(limits.fixed[0], ("key_bytes".to_owned(), 4096));
}

#[tokio::test]
async fn a_transaction_does_one_of_two_lists() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    client.create_keyspace("k", KeyspaceOptions::default()).await.unwrap();
    let client = client.keyspace("k");
    let take = || {
        Txn::new()
            .when(Compare::absent("lock"))
            .then(Operation::set("lock", "me"))
            .then(Operation::increment("n", 3))
            .otherwise(Operation::get("lock"))
            .otherwise(Operation::Touch {
                key: "lock".into(),
                change: TtlChange::Set(SECOND),
                return_value: true,
            })
    };
    let first = client.txn(take()).await.unwrap();
    assert!(first.succeeded);
    let [BatchOutcome::Set(set), BatchOutcome::Increment(sum)] = &first.results[..] else {
        panic!("{first:?}")
    };
    assert_eq!((set.version, sum.value), (1, 3));
    let second = client.txn(take()).await.unwrap();
    assert!(!second.succeeded);
    let [BatchOutcome::Get(got), BatchOutcome::Touch(touched)] = &second.results[..] else {
        panic!("{second:?}")
    };
    assert_eq!(got.found.as_ref().unwrap().value, "me");
    assert_eq!(touched.value.as_ref().unwrap().value, "me");
    for (compare, holds) in [
        (Compare::exists("lock"), true),
        (Compare::version("lock", Relation::Equal, 1), true),
        (Compare::version("nothing", Relation::Equal, 0), true),
        (Compare::version("lock", Relation::Greater, 1), false),
        (Compare::value("lock", Relation::Less, "mf"), true),
        (Compare::value("lock", Relation::NotEqual, "me"), false),
    ] {
        let done =
            client.txn(Txn::new().when(compare.clone()).then(Operation::get("n"))).await.unwrap();
        assert_eq!(done.succeeded, holds, "{compare:?}");
    }
    // A read-only batch is retried like a read. One with writes is not.
    cluster.nodes[0].fail([Fault::Cut]);
    client.txn(Txn::new().then(Operation::get("n"))).await.unwrap();
    cluster.nodes[0].fail([Fault::Cut]);
    assert!(matches!(client.txn(take()).await, Err(ClientError::OutcomeUnknown(_))));
}

#[tokio::test]
async fn a_scan_takes_ranges_and_pages() {
    let cluster = Cluster::start(2, 0).await;
    let client = client(&cluster.endpoints());
    for key in 0..10 {
        client.set(format!("k{key}"), "v").await.unwrap();
    }
    let keys = |entries: Vec<larder::client::Entry>| -> Vec<u8> {
        entries.into_iter().map(|entry| entry.key[1] - b'0').collect()
    };
    let range = ScanOptions { start: "k2".into(), end: "k8".into(), ..ScanOptions::default() };
    assert_eq!(keys(client.scan(range.clone()).try_collect().await.unwrap()), [2, 3, 4, 5, 6, 7]);
    let back = ScanOptions { reverse: true, limit: 4, resume: true, ..range.clone() };
    cluster.nodes[0].fail([Fault::CutScan(3)]);
    assert_eq!(
        keys(client.scan(back).try_collect().await.unwrap()),
        [7, 6, 5, 4],
        "also taken up again"
    );

    let options = ScanOptions { limit: 4, ..range };
    // A page that was cut off is requested again as a whole.
    cluster.nodes[0].fail([Fault::CutScan(3)]);
    assert_eq!(keys(client.scan_page(&options, None).await.unwrap().entries), [2, 3, 4, 5]);
    // Both nodes have that read point now, and only one has the next.
    client.set("other", "v").await.unwrap();
    let first = client.scan_page(&options, None).await.unwrap();
    let token = PageToken::from_bytes(&first.next.unwrap().to_bytes()).unwrap();
    assert_eq!(keys(first.entries), [2, 3, 4, 5]);
    // The node that issued the token has the read point, whichever node leads.
    cluster.view.lead(2);
    cluster.cache.script([Some(Error::NotLeader { leader: Some(node(2)) })]);
    client.set("other", "v").await.unwrap();
    let given_by = usize::try_from(first.header.node.id - 1).unwrap();
    let before = cluster.requests()[given_by];
    let second = client.scan_page(&options, Some(&token)).await.unwrap();
    assert_eq!((keys(second.entries), second.next), (vec![6, 7], None));
    assert_eq!(cluster.requests()[given_by], before + 1);
    cluster.nodes[given_by].kill().await;
    let gone = client.scan_page(&options, Some(&token)).await.unwrap_err();
    assert!(gone.is_page_expired() && !gone.is_unavailable(), "{gone:?}");
    assert!(PageToken::from_bytes(b"short").is_err());
}

#[tokio::test]
async fn a_page_has_the_elements_of_a_list() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let jobs = vec![Element::new("first"), Element::new("second")];
    client.edit("jobs", ElementsType::List, Edit::Add(jobs)).await.unwrap();
    let options = ScanOptions { limit: 10, ..ScanOptions::default() };
    let mut page = client.scan_page(&options, None).await.unwrap();
    let (kind, elements) = page.entries.remove(0).collection.unwrap();
    assert_eq!((kind, elements.len()), (ElementsType::List, 2));
}

#[tokio::test]
async fn the_wait_for_a_lock_also_limits_the_wait_for_a_node() {
    let (endpoint, _held) = nobody();
    let client = client(&endpoint).with_timeout(3600 * SECOND);
    let options = LockOptions { wait: SECOND / 10, ..LockOptions::default() };
    let ended = tokio::time::timeout(60 * SECOND, client.lock("job", options)).await;
    let error = ended.expect("the call has ignored its wait limit").unwrap_err();
    assert!(error.is_unavailable() && !error.is_held(), "{error:?}");
}

#[tokio::test]
async fn a_full_keyspace_is_an_answer_and_not_retried() {
    let cluster = Cluster::start(2, 0).await;
    let client = client(&cluster.endpoints());
    for client in [client.clone(), client.exactly_once()] {
        let before = cluster.requests();
        cluster.nodes[0].fail([Fault::Refuse(Code::ResourceExhausted, "NO_ROOM", "NO")]);
        let full = client.set("a", "1").await.unwrap_err();
        assert!(
            full.is_no_room() && !full.is_unavailable() && full.applied() == Applied::No,
            "{full:?}"
        );
        assert_eq!(cluster.requests(), [before[0] + 1, before[1]]);
    }
}

/// The number of sessions opened so far.
fn opened(cluster: &Cluster) -> usize {
    cluster.calls("write OpenSession")
}

/// Exactly once in full: answers get lost in every possible way, at the old and the new leader.
#[tokio::test]
async fn session_writes_are_applied_once_although_answers_get_lost() {
    let cluster = Cluster::start(3, 0).await;
    let client = with(&cluster.endpoints(), Options { timeout: 20 * SECOND, ..Options::default() });
    let once = client.exactly_once();
    for fault in [
        Fault::ApplyThenCut,
        Fault::Cut,
        Fault::Refuse(Code::Unknown, "OUTCOME_UNKNOWN", "UNKNOWN"),
        Fault::Refuse(Code::Internal, "STORAGE", "UNKNOWN"),
        Fault::Refuse(Code::DeadlineExceeded, "DEADLINE_EXCEEDED", "NO"),
        REFUSED,
        Fault::Bare,
    ] {
        for node in &cluster.nodes {
            node.fail([fault.clone()]);
        }
    }
    let writes = (0..40).map(|number| {
        let (once, cluster) = (once.clone(), &cluster);
        async move {
            if number == 20 {
                cluster.view.lead(2);
            }
            once.increment("n", 1).await
        }
    });
    let sums = futures::future::join_all(writes).await;
    let mut sums: Vec<_> = sums.into_iter().map(|sum| sum.unwrap().value).collect();
    sums.sort_unstable();
    assert_eq!(sums, (1..=40).collect::<Vec<_>>(), "each was applied once, and got its own answer");
    assert_eq!(cluster.cache.revision(), 40);
    assert_eq!((cluster.sessions().len(), opened(&cluster)), (1, 1));
}

#[tokio::test]
async fn a_read_without_an_answer_is_retried_even_at_the_only_node() {
    let cluster = Cluster::start(1, 0).await;
    let once = with(&cluster.endpoints(), Options { timeout: 2 * SECOND, ..Options::default() })
        .exactly_once();
    cluster.nodes[0].fail([Fault::ApplyThenHang]);
    assert_eq!(once.increment("n", 1).await.unwrap().value, 1);
    assert_eq!((cluster.requests(), cluster.cache.revision()), (vec![2], 1));
}

#[tokio::test]
async fn every_kind_of_write_is_applied_once() {
    let cluster = Cluster::start(1, 0).await;
    let once = client(&cluster.endpoints()).exactly_once();
    let cut = || cluster.nodes[0].fail([Fault::ApplyThenCut]);
    let absent = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
    cut();
    assert_eq!(once.set_with("a", "1", absent).await.unwrap().version, 1);
    cut();
    let sums =
        once.batch(vec![Operation::increment("n", 1), Operation::increment("n", 1)]).await.unwrap();
    assert!(
        matches!(&sums.results[1], Ok(BatchOutcome::Increment(sum)) if sum.value == 2),
        "{sums:?}"
    );
    cut();
    let txn = Txn::new().when(Compare::absent("b")).then(Operation::set("b", "1"));
    assert!(once.txn(txn).await.unwrap().succeeded);
    cut();
    once.touch("a", SECOND).await.unwrap();
    cut();
    assert!(once.touch("a", TtlChange::Extend(SECOND)).await.unwrap().ttl == Some(2 * SECOND));
    cut();
    assert!(once.delete("a").await.unwrap().deleted);
    assert_eq!(cluster.cache.revision(), 7);
    // A rejected condition is the outcome of the call. Calling again is a new write.
    cut();
    let error = once.set_with("b", "2", absent).await.unwrap_err();
    assert!(error.is_condition_failed() && error.applied() == Applied::No, "{error:?}");
    once.delete("b").await.unwrap();
    once.set_with("b", "2", absent).await.unwrap();
    // Reads need no sequence number, and are not batched with writes.
    assert!(
        once.batch(vec![Operation::get("b"), Operation::delete("b")])
            .await
            .unwrap_err()
            .is_invalid()
    );
    once.batch(vec![Operation::get("b")]).await.unwrap();
    once.get("b").await.unwrap();
}

#[tokio::test]
async fn a_lost_session_is_replaced_only_where_that_is_safe() {
    let cluster = Cluster::start(1, 0).await;
    let once = client(&cluster.endpoints()).exactly_once();
    // All sessions age out.
    let forget = || cluster.cache.pass(Options::default().session_idle.as_millis() as i64 + 1);
    once.increment("n", 1).await.unwrap();
    // The first attempt finds the session gone, so the write was certainly not applied.
    forget();
    assert_eq!(once.increment("n", 1).await.unwrap().value, 2);
    assert_eq!(opened(&cluster), 2);
    // The write is refused first, and then the session is gone. It was still certainly not applied.
    forget();
    cluster.nodes[0].fail([REFUSED]);
    assert_eq!(once.increment("n", 1).await.unwrap().value, 3);
    // The write may have been applied before the session was lost. A retry in a new session could
    // apply it twice.
    for (fault, applied) in [(Fault::ApplyThenCut, 1), (Fault::Cut, 0)] {
        let before = (cluster.cache.revision(), opened(&cluster));
        cluster.nodes[0].fail([fault, Fault::Refuse(Code::Aborted, "SESSION_EXPIRED", "NO")]);
        let error = once.increment("n", 1).await.unwrap_err();
        assert!(matches!(&error, ClientError::OutcomeUnknown(_)), "{error:?}");
        assert!(error.to_string().contains("SESSION_EXPIRED"), "{error}");
        assert_eq!(cluster.cache.revision(), before.0 + applied);
        assert_eq!(opened(&cluster), before.1, "no silent fresh start");
    }
    // Concurrent calls share one new session.
    forget();
    let before = (cluster.cache.revision(), opened(&cluster));
    let all = futures::future::join_all((0..10).map(|_| once.increment("n", 1))).await;
    assert!(all.iter().all(Result::is_ok), "{all:?}");
    assert_eq!((cluster.cache.revision(), opened(&cluster)), (before.0 + 10, before.1 + 1));
}

#[tokio::test]
async fn a_write_that_has_left_an_unready_node_still_learns_its_reply() {
    let cluster = Cluster::start(2, 0).await;
    let once = client(&cluster.endpoints()).with_timeout(120 * SECOND).exactly_once();
    once.increment("n", 1).await.unwrap();
    cluster.nodes[0].fail([Fault::Isolate]);
    cluster.nodes[1].fail([Fault::Refuse(Code::Aborted, "SESSION_EXPIRED", "NO")]);
    let give_up = async {
        while cluster.nodes[1].requests() == 0 {
            tokio::task::yield_now().await;
        }
        cluster.nodes[0].give_up();
    };
    // Neither node has applied it, so it may move to a new session.
    let (second, ()) = tokio::join!(once.increment("n", 1), give_up);
    assert_eq!(second.unwrap().value, 2);
}

#[tokio::test]
async fn an_unknown_outcome_is_returned_at_the_deadline_and_fenced_by_the_next_write() {
    let cluster = Cluster::start(2, 0).await;
    let patient = client(&cluster.endpoints()).exactly_once();
    let once = patient.with_timeout(SECOND);
    patient.increment("n", 1).await.unwrap();
    let lost = Fault::Refuse(Code::Unknown, "OUTCOME_UNKNOWN", "UNKNOWN");
    for node in &cluster.nodes {
        node.fail(std::iter::repeat_n(lost.clone(), 1000));
    }
    let error = once.increment("n", 1).await.unwrap_err();
    assert!(
        matches!(&error, ClientError::OutcomeUnknown(text) if text.contains("times")),
        "{error:?}"
    );
    // The last attempt is refused, which says nothing about the first one.
    cluster.nodes.iter().for_each(Node::heal);
    cluster.nodes[0].fail([lost]);
    for node in &cluster.nodes {
        node.fail(std::iter::repeat_n(REFUSED, 1000));
    }
    let error = once.increment("n", 1).await.unwrap_err();
    assert!(matches!(&error, ClientError::OutcomeUnknown(_)), "{error:?}");
    cluster.nodes.iter().for_each(Node::heal);
    patient.increment("n", 1).await.unwrap();
    for sequence in [2, 3] {
        let session = cluster.sessions()[0].id;
        let session = Some(pb::Session { session, sequence, first_unacknowledged: 1 });
        let late =
            pb::IncrementRequest { key: "n".into(), delta: 1, session, ..Default::default() };
        let refused = cluster.nodes[0].server.cache_client().increment(late).await.unwrap_err();
        assert_eq!(verdict(&refused).1, "SEQUENCE_EXPIRED", "it can never be applied now");
    }
}

#[tokio::test]
async fn writes_beyond_the_window_wait() {
    let cluster = Cluster::start(1, 0).await;
    let once = with(&cluster.endpoints(), Options { timeout: 30 * SECOND, ..Options::default() })
        .exactly_once();
    cluster.nodes[0].fail([Fault::ApplyThenHang]);
    // The session is opened, and 256 writes are applied.
    let mut applied = cluster.cache.entered.subscribe();
    let full = async {
        applied.wait_for(|calls| *calls > 256).await.unwrap();
        cluster.nodes[0].cut();
    };
    let all = futures::future::join_all((0..600).map(|_| once.increment("n", 1)));
    let (all, ()) = tokio::join!(all, full);
    assert!(all.iter().all(Result::is_ok));
    assert_eq!(cluster.value("n").unwrap(), "600");
    // The node refuses a write if the client leaves more outcomes unacknowledged than it keeps.
    let counted = cluster.nodes[0].server.metrics.encode();
    assert!(!counted.contains("RESOURCE_EXHAUSTED"), "{counted}");
}

#[tokio::test]
async fn a_session_is_closed_with_its_last_handle_or_when_told() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let open = || cluster.sessions().len();
    let once = client.exactly_once();
    assert_eq!(open(), 0, "none before the first write");
    once.set("a", "1").await.unwrap();
    let clone = once.with_timeout(SECOND);
    drop(once);
    clone.set("a", "2").await.unwrap();
    assert_eq!((open(), opened(&cluster)), (1, 1), "clones share it");
    clone.close_session().await.unwrap();
    assert_eq!(open(), 0);
    clone.close_session().await.unwrap();
    clone.set("a", "3").await.unwrap();
    assert_eq!(open(), 1);
    drop(clone);
    while open() > 0 {
        tokio::task::yield_now().await;
    }
    client.close_session().await.unwrap();
    let idle = |session_idle| {
        Client::new(Endpoint::list("h:1").unwrap(), Options { session_idle, ..Options::default() })
    };
    assert!(idle(Duration::from_millis(999)).is_err() && idle(SECOND).is_ok());
}

/// Sends this many increments of one key.
async fn increments(pipeline: &Pipeline, count: usize) -> Vec<Sent<IncrementResult>> {
    let mut sent = Vec::new();
    for _ in 0..count {
        sent.push(pipeline.increment("n", 1).await.unwrap());
    }
    sent
}

#[tokio::test]
async fn a_pipeline_answers_each_operation_in_order() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let pipeline = client.pipeline(PipelineOptions::default()).await.unwrap();
    let sums = increments(&pipeline, 3000).await;
    let set = pipeline.set("a", "1").await.unwrap();
    let options = SetOptions { condition: Condition::IfAbsent, ..SetOptions::default() };
    let refused = pipeline.set_with("a", "2", options).await.unwrap();
    let touched = pipeline.get_and_touch("a", Duration::from_secs(60)).await.unwrap();
    let batch = pipeline.batch(vec![Operation::get("a"), Operation::set("b", "2")]).await.unwrap();
    let txn = Txn::new().when(Compare::exists("b")).then(Operation::get("b"));
    let txn = pipeline.txn(txn).await.unwrap();
    let deleted = pipeline.delete("a").await.unwrap();
    let missing = pipeline.get("a").await.unwrap();
    assert_eq!((sums[0].id(), set.id()), (1, 3001));
    for (sum, expected) in sums.into_iter().zip(1..) {
        assert_eq!(sum.await.unwrap().value, expected);
    }
    assert_eq!(set.await.unwrap().version, 3001);
    let refused = refused.await.unwrap_err();
    assert!(refused.is_condition_failed() && refused.applied() == Applied::No, "{refused:?}");
    assert_eq!(touched.await.unwrap().value.unwrap().value, "1");
    assert!(batch.await.unwrap().results.iter().all(Result::is_ok));
    assert!(txn.await.unwrap().succeeded);
    assert!(deleted.await.unwrap().deleted);
    assert_eq!(missing.await.unwrap().found, None);
    pipeline.finish().await.unwrap();
}

#[tokio::test]
async fn a_pipeline_that_is_dropped_is_still_answered() {
    let cluster = Cluster::start(1, 0).await;
    let pipeline =
        client(&cluster.endpoints()).pipeline(PipelineOptions { in_flight: 10 }).await.unwrap();
    let sums = increments(&pipeline, 10).await;
    drop(pipeline);
    for (sum, expected) in sums.into_iter().zip(1..) {
        assert_eq!(sum.await.unwrap().value, expected);
    }
}

#[tokio::test]
async fn a_pipeline_sends_no_more_than_may_be_in_flight() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    for wrong in [0, 1025] {
        assert!(
            client.pipeline(PipelineOptions { in_flight: wrong }).await.unwrap_err().is_invalid()
        );
    }
    cluster.nodes[0].fail([Fault::Hang]);
    let pipeline = client.pipeline(PipelineOptions { in_flight: 2 }).await.unwrap();
    let sent = increments(&pipeline, 2).await;
    {
        let third = pipeline.increment("n", 1);
        tokio::pin!(third);
        assert!(futures::poll!(&mut third).is_pending());
    }
    cluster.nodes[0].cut();
    let broken = pipeline.finish().await.unwrap_err();
    assert_eq!((broken.unknown, broken.not_applied), (vec![1, 2], vec![]));
    drop(sent);
}

/// Among the unanswered operations, only writes that were sent have an unknown outcome.
#[tokio::test]
async fn a_pipeline_that_is_cut_names_exactly_what_is_unknown() {
    let cluster = Cluster::start(1, 0).await;
    let client = client(&cluster.endpoints());
    let node = &cluster.nodes[0];
    node.fail([Fault::None, Fault::ApplyThenHang]);
    let pipeline = client.pipeline(PipelineOptions::default()).await.unwrap();
    let first = pipeline.set("a", "1").await.unwrap();
    let applied = pipeline.set("a", "2").await.unwrap();
    let read = pipeline.get("a").await.unwrap();
    // More than HTTP/2 lets a client send to a server that does not read.
    let mut large = Vec::new();
    for _ in 0..8 {
        large.push(pipeline.set("large", vec![0; 900_000]).await.unwrap());
    }
    assert_eq!(first.await.unwrap().version, 1);
    while node.requests() < 2 {
        tokio::task::yield_now().await;
    }
    node.cut();
    assert!(applied.await.unwrap_err().is_outcome_unknown());
    let error = read.await.unwrap_err();
    assert_eq!(error.applied(), Applied::No, "{error:?}");
    let broken = pipeline.broken().unwrap();
    assert!(
        broken.unknown.starts_with(&[2, 4]) && broken.not_applied.starts_with(&[3]),
        "{broken:?}"
    );
    assert_eq!(broken.not_applied.last(), Some(&11), "the last one never left: {broken:?}");
    let mut all: Vec<_> = broken.unknown.iter().chain(&broken.not_applied).copied().collect();
    all.sort_unstable();
    assert_eq!(all, (2..=11).collect::<Vec<_>>(), "each of them once");
    for sent in large {
        let unknown = broken.unknown.contains(&sent.id());
        assert_eq!(sent.await.unwrap_err().is_outcome_unknown(), unknown);
    }
    assert!(broken.to_string().contains("unknown outcome"), "{broken}");
    // The pipeline stays broken, says so, and sends nothing again.
    let error = pipeline.set("a", "3").await.unwrap_err();
    assert!(
        error.applied() == Applied::No && error.to_string().contains("open a new one"),
        "{error:?}"
    );
    assert_eq!(pipeline.finish().await.unwrap_err(), broken);
    assert_eq!(node.requests(), 2);
    assert_eq!(client.get("a").await.unwrap().found.unwrap().value, "2");
}

#[tokio::test]
async fn a_stopping_node_did_not_process_what_it_left_unanswered() {
    let cluster = Cluster::start(1, 0).await;
    cluster.nodes[0].fail([Fault::None, Fault::Refuse(Code::Unavailable, "SHUTDOWN", "NO")]);
    let pipeline = client(&cluster.endpoints()).pipeline(PipelineOptions::default()).await.unwrap();
    let mut sums = increments(&pipeline, 5).await;
    assert_eq!(sums.remove(0).await.unwrap().value, 1);
    for sum in sums {
        let error = sum.await.unwrap_err();
        assert_eq!((error.applied(), error.reason()), (Applied::No, "SHUTDOWN"), "{error:?}");
    }
    let broken = pipeline.finish().await.unwrap_err();
    assert_eq!((broken.unknown, broken.not_applied), (vec![], vec![2, 3, 4, 5]));
}

#[tokio::test]
async fn the_end_of_a_stream_without_a_nodes_word_leaves_writes_unknown() {
    let cluster = Cluster::start(1, 0).await;
    let client = hasty(&cluster.endpoints());
    for fault in [Fault::Bare, Fault::Hang] {
        cluster.nodes[0].fail([fault, Fault::None]);
        let pipeline = client.pipeline(PipelineOptions::default()).await.unwrap();
        let sums = increments(&pipeline, 2).await;
        for sum in sums {
            assert!(sum.await.unwrap_err().is_outcome_unknown());
        }
        assert_eq!(pipeline.finish().await.unwrap_err().unknown, [1, 2]);
        cluster.nodes[0].heal();
    }
}

#[tokio::test]
async fn one_operation_of_unknown_outcome_does_not_end_a_pipeline() {
    let cluster = Cluster::start(1, 0).await;
    cluster.cache.script([Some(Error::OutcomeUnknown("as ordered".into()))]);
    let pipeline = client(&cluster.endpoints()).pipeline(PipelineOptions::default()).await.unwrap();
    // One after the other, because the node applies neighbouring writes together.
    let first = pipeline.increment("n", 1).await.unwrap().await;
    assert!(matches!(first, Err(ClientError::OutcomeUnknown(_))), "{first:?}");
    assert_eq!(pipeline.increment("n", 1).await.unwrap().await.unwrap().value, 1);
    pipeline.finish().await.unwrap();
}

#[tokio::test]
async fn a_pipeline_takes_large_values_and_outlasts_one_that_is_too_large() {
    const MIB: usize = 1 << 20;
    let cluster = Cluster::start(1, 0).await;
    let limit = larder::state::Operation::SetValueLimit(16 << 20);
    cluster.cache.behind_its_back(larder::state::Command::new(limit));
    let options = Options { timeout: larder_harness::PATIENCE, ..Options::default() };
    let client = with(&cluster.endpoints(), options);
    let pipeline = client.pipeline(PipelineOptions::default()).await.unwrap();
    let mut sent = Vec::new();
    for bytes in [1, 8 * MIB, 16 * MIB, 2] {
        let set = pipeline.set("key", vec![7; bytes]).await.unwrap();
        sent.push((bytes, set, pipeline.get("key").await.unwrap()));
    }
    for (bytes, set, get) in sent {
        set.await.unwrap();
        assert_eq!(get.await.unwrap().found.unwrap().value.len(), bytes);
    }
    let above_value_bytes = pipeline.set("key", vec![7; 17 * MIB]).await.unwrap();
    assert!(above_value_bytes.await.unwrap_err().is_invalid());
    let above_request_bytes = pipeline.set("key", vec![7; 33 * MIB]).await;
    assert!(above_request_bytes.unwrap_err().is_invalid());
    assert_eq!(pipeline.get("key").await.unwrap().await.unwrap().found.unwrap().value.len(), 2);
    pipeline.finish().await.unwrap();
}
