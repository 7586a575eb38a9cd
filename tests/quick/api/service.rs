//! The header, deadline, limits and errors of every request, and the services other than `Cache`.

use std::{sync::atomic::Ordering, time::Duration};

use bytes::Bytes;
use http_body_util::Full;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use larder::{
    api::grpc::{Limits, MAX_TIMEOUT},
    error::{Error, Rejection},
    proto::v1 as pb,
    service::Ctx,
};
use prost::Message;
use prost_types::FileDescriptorSet;
use tokio::net::TcpStream;
use tonic::{Code, Request};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};
use tonic_reflection::pb::{v1, v1alpha};
use tonic_types::StatusExt;

use super::{
    node::Node,
    support::{CLUSTER_ID, MachineCache, Server, node, verdict},
};

fn set(key: &'static str) -> pb::SetRequest {
    pb::SetRequest { key: key.into(), value: "1".into(), ..Default::default() }
}

fn get(key: &'static str) -> pb::GetRequest {
    pb::GetRequest { key: key.into(), ..Default::default() }
}

#[tokio::test]
async fn every_answer_has_a_header() {
    let server = Server::start().await;
    let (mut cache, mut cluster) = (server.cache_client(), server.cluster_client());
    let key = || "n".into();
    let headers = [
        (1, cache.set(set("n")).await.unwrap().into_inner().header),
        (1, cache.get(get("n")).await.unwrap().into_inner().header),
        (
            2,
            cache
                .increment(pb::IncrementRequest { key: key(), delta: 1, ..Default::default() })
                .await
                .unwrap()
                .into_inner()
                .header,
        ),
        (
            3,
            cache
                .delete(pb::DeleteRequest { key: key(), ..Default::default() })
                .await
                .unwrap()
                .into_inner()
                .header,
        ),
        // The header shows the node's position as its view reports it.
        (5, cluster.status(pb::StatusRequest {}).await.unwrap().into_inner().header),
        (5, cluster.members(pb::MembersRequest {}).await.unwrap().into_inner().header),
        (
            5,
            cluster
                .transfer_leader(pb::TransferLeaderRequest::default())
                .await
                .unwrap()
                .into_inner()
                .header,
        ),
        (
            5,
            cluster
                .retire_member(pb::RetireMemberRequest { name: "2".into() })
                .await
                .unwrap()
                .into_inner()
                .header,
        ),
        (
            5,
            cluster
                .promote_member(pb::PromoteMemberRequest { name: "0".into() })
                .await
                .unwrap()
                .into_inner()
                .header,
        ),
    ];
    for (revision, header) in headers {
        let header = header.unwrap();
        assert_eq!((header.revision, header.cluster_id.as_str()), (revision, CLUSTER_ID));
        assert_eq!(header.node, Some(pb::Node { id: 1, name: "0".into() }));
        assert!(header.clock_ms >= 1000);
    }
    server.stop().await;
}

#[tokio::test]
async fn the_cluster_id_shows_as_soon_as_there_is_one() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    let founded = std::mem::take(&mut *server.cluster.cluster_id.lock().unwrap());
    let header = client.get(get("k")).await.unwrap().into_inner().header.unwrap();
    assert_eq!(header.cluster_id, "");
    *server.cluster.cluster_id.lock().unwrap() = founded;
    let header = client.get(get("k")).await.unwrap().into_inner().header.unwrap();
    assert_eq!(header.cluster_id, CLUSTER_ID);
    server.stop().await;
}

#[tokio::test]
async fn the_deadline_is_passed_to_the_service() {
    let server = Server::start().await;
    let mut client = server.cache_client();
    client.set(set("k")).await.unwrap();
    for seconds in [3, 3600] {
        let mut request = Request::new(get("k"));
        request.set_timeout(Duration::from_secs(seconds));
        client.get(request).await.unwrap();
    }
    let timeouts: Vec<_> =
        server.cache.calls.lock().unwrap().iter().map(|(_, ctx)| ctx.timeout).collect();
    assert_eq!(
        timeouts,
        [
            Ctx::DEFAULT_TIMEOUT,
            Duration::from_millis(2900),
            MAX_TIMEOUT - Duration::from_millis(100)
        ]
    );
    server.stop().await;
}

/// The server does not cut a call off at its deadline: only the service knows how far the request
/// got.
#[tokio::test]
async fn a_write_is_not_cut_off_at_its_deadline() {
    let server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut entered = server.cache.entered.subscribe();
    let mut client = server.patient_client().await;
    let write = tokio::spawn(async move {
        let mut request = Request::new(set("k"));
        request.set_timeout(Duration::from_millis(1));
        client.set(request).await
    });
    entered.wait_for(|entered| *entered == 1).await.unwrap();
    let ctx = server.cache.calls.lock().unwrap()[0].1;
    assert_eq!(ctx.timeout, Duration::from_micros(900));
    // Long after the deadline.
    tokio::time::timeout(ctx.timeout * 50, std::future::pending::<()>()).await.unwrap_err();
    assert!(!write.is_finished());
    server.cache.script([Some(Error::OutcomeUnknown("it was proposed".into()))]);
    server.cache.gate.add_permits(1);
    let status = write.await.unwrap().unwrap_err();
    assert_eq!(verdict(&status), (Code::Unknown, "OUTCOME_UNKNOWN".into(), "UNKNOWN".into()));
    server.stop().await;
}

#[tokio::test]
async fn every_error_has_its_code_reason_and_whether_it_was_applied() {
    let server = Server::start().await;
    let leader = || Some(node(3));
    // Error, code, applied, whether it names the leader, whether it gives a retry delay.
    let cases = [
        (Error::NotLeader { leader: leader() }, Code::Unavailable, "NO", Some("3"), true),
        (Error::NotLeader { leader: None }, Code::Unavailable, "NO", Some("2"), true),
        (Error::Unavailable("x".into()), Code::Unavailable, "NO", Some("2"), true),
        (Error::DeadlineExceeded("x".into()), Code::DeadlineExceeded, "NO", Some("2"), false),
        (Error::OutcomeUnknown("x".into()), Code::Unknown, "UNKNOWN", Some("2"), false),
        (Error::Invalid("x".into()), Code::InvalidArgument, "NO", None, false),
        (Error::Unimplemented("x".into()), Code::Unimplemented, "NO", None, false),
        (Error::ResourceExhausted("x".into()), Code::ResourceExhausted, "NO", None, true),
        (Error::Rejected(Rejection::NotOpen), Code::Unavailable, "NO", Some("2"), true),
        (Error::Rejected(Rejection::NotANumber), Code::FailedPrecondition, "NO", None, false),
        (Error::Rejected(Rejection::NoKeyspace), Code::NotFound, "NO", None, false),
        (Error::Rejected(Rejection::KeyspaceExists), Code::AlreadyExists, "NO", None, false),
        (Error::Rejected(Rejection::SessionExists), Code::Aborted, "NO", None, false),
        (Error::Rejected(Rejection::SessionExpired), Code::Aborted, "NO", None, false),
        (Error::Rejected(Rejection::SequenceExpired), Code::FailedPrecondition, "NO", None, false),
        (
            Error::Rejected(Rejection::NoRoom { needed: 9, cap: 5 }),
            Code::ResourceExhausted,
            "NO",
            None,
            false,
        ),
        (
            Error::Rejected(Rejection::CapsTooLarge { available: 5 }),
            Code::FailedPrecondition,
            "NO",
            None,
            false,
        ),
        (
            Error::Rejected(Rejection::AnswerTooLarge { limit: 5 }),
            Code::FailedPrecondition,
            "NO",
            None,
            false,
        ),
        (Error::PageExpired { revision: 5 }, Code::Aborted, "NO", None, false),
        (Error::Storage("x".into()), Code::Internal, "UNKNOWN", None, false),
        (Error::Shutdown, Code::Unavailable, "NO", Some("2"), true),
    ];
    for (error, code, applied, leader, retry) in cases {
        server.cache.script([Some(error.clone())]);
        let status = server.cache_client().set(set("k")).await.unwrap_err();
        assert_eq!(verdict(&status), (code, error.reason().into(), applied.into()));
        let advice = status.message().strip_prefix(&error.to_string()).unwrap();
        let has_advice = matches!(error.reason(), "ANSWER_TOO_LARGE" | "NO_KEYSPACE");
        assert_eq!(!advice.is_empty(), has_advice, "{advice}");
        let details = status.get_error_details();
        let metadata = &details.error_info().unwrap().metadata;
        assert_eq!(metadata.get("leader").map(String::as_str), leader, "{error:?}");
        if let Some(id) = leader {
            assert_eq!(metadata["leader_name"], (id.parse::<u64>().unwrap() - 1).to_string());
            assert_eq!(metadata["leader_address"], format!("n{id}:7400"));
        }
        assert_eq!(details.retry_info().is_some(), retry, "{error:?}");
    }
    assert_eq!(server.cluster.status_calls.load(Ordering::Relaxed), 0, "errors are cheap");
    server.stop().await;
}

#[tokio::test]
async fn past_the_limit_requests_are_shed_and_not_queued() {
    let limits = Limits { in_flight_requests: 2, ..Limits::default() };
    let server = Server::start_with(MachineCache::gated(), limits).await;
    let mut entered = server.cache.entered.subscribe();
    let waiting: Vec<_> = ["a", "b"]
        .map(|key| {
            let mut client = server.cache_client();
            tokio::spawn(async move { client.set(set(key)).await })
        })
        .into();
    entered.wait_for(|entered| *entered == 2).await.unwrap();
    let status = server.cache_client().set(set("c")).await.unwrap_err();
    assert_eq!(
        verdict(&status),
        (Code::ResourceExhausted, "RESOURCE_EXHAUSTED".into(), "NO".into())
    );
    assert!(status.message().contains("limit of 2 requests"), "{status:?}");
    server
        .cluster_client()
        .status(pb::StatusRequest {})
        .await
        .expect("an operator still gets an answer");
    server.cache.gate.add_permits(2);
    for write in waiting {
        write.await.unwrap().unwrap();
    }
    server.cache.gate.close();
    server.cache_client().set(set("c")).await.expect("there is room again");
    let text = server.metrics.encode();
    assert!(
        text.contains(r#"larder_requests_total{method="Set",code="RESOURCE_EXHAUSTED"} 1"#),
        "{text}"
    );
    assert!(text.contains(r#"larder_requests_total{method="Set",code="OK"} 3"#), "{text}");
    server.stop().await;
}

#[tokio::test]
async fn bytes_in_flight_are_bounded_too() {
    let limits = Limits { in_flight_bytes: 100_000, ..Limits::default() };
    let server = Server::start_with(MachineCache::gated(), limits).await;
    let mut entered = server.cache.entered.subscribe();
    let write = |seconds| {
        let mut request =
            tonic::Request::new(pb::SetRequest { value: vec![0; 70_000].into(), ..set("k") });
        request.set_timeout(std::time::Duration::from_secs(seconds));
        let mut client = server.cache_client();
        tokio::spawn(async move { client.set(request).await })
    };
    let first = write(60);
    entered.wait_for(|entered| *entered == 1).await.unwrap();
    let patient = write(60);
    let status = write(4).await.unwrap().unwrap_err();
    assert_eq!(
        verdict(&status),
        (Code::ResourceExhausted, "RESOURCE_EXHAUSTED".into(), "NO".into())
    );
    assert_eq!(*entered.borrow(), 1);
    server.cache.gate.add_permits(2);
    first.await.unwrap().unwrap();
    patient.await.unwrap().expect("finished requests make room");
    server.stop().await;
}

#[tokio::test]
async fn a_request_under_way_is_finished_at_a_shutdown() {
    let mut server = Server::start_with(MachineCache::gated(), Limits::default()).await;
    let mut entered = server.cache.entered.subscribe();
    let mut client = server.cache_client();
    let write = tokio::spawn(async move { client.set(set("k")).await });
    entered.wait_for(|entered| *entered == 1).await.unwrap();
    server.begin_stop();
    // The port closes while the write is still in flight.
    while tokio::net::TcpStream::connect(&server.grpc_address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    server.cache.gate.add_permits(1);
    write.await.unwrap().expect("the write was in flight before the stop");
    server.stop().await;
}

#[tokio::test]
async fn the_cluster_service_shows_what_the_node_knows() {
    let server = Server::start().await;
    server.cluster.set_check("leader", Some("no leader is known; see that a majority runs"));
    let mut client = server.cluster_client();
    let status = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(status.role(), pb::Role::Follower);
    assert_eq!((status.term, status.applied_index, status.state_hash, status.keys), (7, 9, 99, 4));
    assert_eq!((status.bytes, status.cap_bytes, status.over_cap_bytes), (400, 1000, 7));
    assert_eq!(status.leader, Some(pb::Node { id: 2, name: "1".into() }));
    assert!(!status.ready);
    assert_eq!(status.not_ready_because, ["leader: no leader is known; see that a majority runs"]);
    assert_eq!(status.release, env!("CARGO_PKG_VERSION"));
    let members = client.members(pb::MembersRequest {}).await.unwrap().into_inner().members;
    assert_eq!(members.len(), 3);
    assert_eq!(
        (members[1].leader, members[1].matched_index, members[0].matched_index),
        (true, Some(11), None)
    );
    assert_eq!(members[2].client_address, "n3:7400");
    let name = |name: &str| pb::TransferLeaderRequest { name: name.into() };
    let moved = client.transfer_leader(name("2")).await.unwrap().into_inner();
    assert_eq!(moved.leader, Some(pb::Node { id: 3, name: "2".into() }));
    let status = client.transfer_leader(name("9")).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
    let confirm = |id: &str| pb::RecoverRequest { cluster_id: id.into() };
    let recovered = client.recover(confirm(CLUSTER_ID)).await.unwrap().into_inner();
    assert_eq!(
        (recovered.cluster_id, recovered.header.unwrap().cluster_id),
        ("ab".repeat(16), CLUSTER_ID.into())
    );
    assert_eq!((recovered.revision, recovered.keys, recovered.last_log_index), (3, 2, 12));
    let status = client.recover(confirm("")).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
    server.stop().await;
}

#[tokio::test]
async fn members_are_changed_through_the_view_and_within_the_deadline() {
    let server = Server::start().await;
    let mut client = server.cluster_client();
    let retire = |name: &str| pb::RetireMemberRequest { name: name.into() };
    let promote = |name: &str| pb::PromoteMemberRequest { name: name.into() };
    for (name, part) in [("0", "stop it first"), ("9", "is no member")] {
        let status = client.retire_member(retire(name)).await.unwrap_err();
        assert_eq!(verdict(&status), (Code::InvalidArgument, "INVALID".into(), "NO".into()));
        assert!(status.message().contains(part), "{status:?}");
    }
    client.retire_member(retire("2")).await.unwrap();
    assert_eq!(server.cluster.members.lock().unwrap().len(), 2);
    server.cluster.members.lock().unwrap()[1].voter = false;
    client.promote_member(promote("1")).await.unwrap();
    assert!(server.cluster.members.lock().unwrap()[1].voter);
    let status = client.promote_member(promote("2")).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::Unavailable, "UNAVAILABLE".into(), "NO".into()));
    // Without a leader the node cannot leave. The service gets the client's deadline, minus a
    // reserve for sending the answer.
    server.cluster.lead(0);
    let mut request = Request::new(pb::LeaveRequest {});
    request.set_timeout(Duration::from_secs(5));
    let status = client.leave(request).await.unwrap_err();
    assert_eq!(verdict(&status), (Code::Unavailable, "UNAVAILABLE".into(), "NO".into()));
    assert!(status.message().contains("not done within 4.9s"), "{status:?}");
    server.stop().await;
}

#[tokio::test]
async fn a_request_with_another_compression_learns_what_to_send() {
    let server = Node::start().await;
    let stream = TcpStream::connect(&server.grpc_address).await.unwrap();
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let connection = tokio::spawn(connection);
    for path in [
        "larder.v1.Cache/Set",
        "larder.v1.Cache/Scan",
        "larder.v1.Cache/Pipeline",
        "larder.v1.Cluster/Status",
        "grpc.health.v1.Health/Check",
    ] {
        // A flag for compression, a length, and the message.
        let body = Full::new(Bytes::from_static(&[1, 0, 0, 0, 2, 0x1f, 0x8b]));
        let request = hyper::Request::post(format!("http://{}/{path}", server.grpc_address))
            .header("content-type", "application/grpc")
            .header("grpc-encoding", "snappy")
            .body(body)
            .unwrap();
        let response = sender.send_request(request).await.unwrap();
        let header = |name| response.headers().get(name).map(|value| value.to_str().unwrap());
        assert_eq!(header("grpc-status"), Some("12"), "{path}: {response:?}");
        assert_eq!(header("grpc-accept-encoding"), Some("gzip,identity"), "{path}: {response:?}");
    }
    drop(sender);
    connection.await.unwrap().unwrap();
    server.stop().await;
}

#[tokio::test]
async fn health_follows_readiness_and_a_watch_ends_with_the_node() {
    let mut server = Server::start().await;
    let mut client = HealthClient::new(server.channel());
    let ask = |service: &str| HealthCheckRequest { service: service.into() };
    let described = FileDescriptorSet::decode(pb::DESCRIPTORS).unwrap();
    let services = described.file.iter().flat_map(|file| &file.service);
    let names = services.map(|service| format!("larder.v1.{}", service.name()));
    for service in names.chain([String::new()]) {
        let answer = client.check(ask(&service)).await;
        assert_eq!(answer.map(|a| a.into_inner().status()).ok(), Some(ServingStatus::Serving));
    }
    assert_eq!(client.check(ask("nobody")).await.unwrap_err().code(), Code::NotFound);
    let mut watch = client.watch(ask("larder.v1.Cache")).await.unwrap().into_inner();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    server.cluster.set_check("leader", Some("no leader is known"));
    assert_eq!(
        client.check(ask("")).await.unwrap().into_inner().status(),
        ServingStatus::NotServing
    );
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    server.cluster.set_check("leader", None);
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    server.begin_stop();
    assert_eq!(watch.message().await.unwrap().unwrap().status(), ServingStatus::NotServing);
    assert!(watch.message().await.unwrap().is_none());
    assert_eq!(server.cluster.status_calls.load(Ordering::Relaxed), 0, "health checks are cheap");
    server.stop().await;
}

#[tokio::test]
async fn reflection_lists_the_client_services_only() {
    let server = Node::start().await;
    let expected = |own: &str| {
        [
            "grpc.health.v1.Health",
            own,
            "larder.v1.Cache",
            "larder.v1.Cluster",
            "larder.v1.Keyspaces",
            "larder.v1.Locks",
            "larder.v1.Sessions",
            "larder.v1.Shards",
        ]
        .map(str::to_owned)
    };

    let request = v1::ServerReflectionRequest {
        message_request: Some(v1::server_reflection_request::MessageRequest::ListServices(
            String::new(),
        )),
        ..Default::default()
    };
    let mut client = v1::server_reflection_client::ServerReflectionClient::new(server.channel());
    let answers = client.server_reflection_info(tokio_stream::once(request)).await.unwrap();
    let answer = answers.into_inner().message().await.unwrap().unwrap();
    let Some(v1::server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        answer.message_response
    else {
        panic!("{answer:?}")
    };
    let mut names: Vec<_> = list.service.into_iter().map(|service| service.name).collect();
    names.sort();
    assert_eq!(names, expected("grpc.reflection.v1.ServerReflection"));

    // Tools need this one to show `applied` in an error.
    let symbol = "google.rpc.ErrorInfo".to_owned();
    let wanted = v1::server_reflection_request::MessageRequest::FileContainingSymbol(symbol);
    let request =
        v1::ServerReflectionRequest { message_request: Some(wanted), host: String::new() };
    let answers = client.server_reflection_info(tokio_stream::once(request)).await.unwrap();
    assert!(answers.into_inner().message().await.is_ok());

    let request = v1alpha::ServerReflectionRequest {
        message_request: Some(v1alpha::server_reflection_request::MessageRequest::ListServices(
            String::new(),
        )),
        ..Default::default()
    };
    let mut client =
        v1alpha::server_reflection_client::ServerReflectionClient::new(server.channel());
    let answers = client.server_reflection_info(tokio_stream::once(request)).await.unwrap();
    let answer = answers.into_inner().message().await.unwrap().unwrap();
    let Some(v1alpha::server_reflection_response::MessageResponse::ListServicesResponse(list)) =
        answer.message_response
    else {
        panic!("{answer:?}")
    };
    let mut names: Vec<_> = list.service.into_iter().map(|service| service.name).collect();
    names.sort();
    assert_eq!(names, expected("grpc.reflection.v1alpha.ServerReflection"));
    server.stop().await;
}

#[tokio::test]
async fn requests_are_counted_by_method_and_code() {
    let server = Node::start().await;
    let mut client = server.cache_client();
    client.set(set("k")).await.unwrap();
    client.get(get("k")).await.unwrap();
    client.get(get("")).await.unwrap_err();
    let mut stream = client.scan(pb::ScanRequest::default()).await.unwrap().into_inner();
    while stream.message().await.unwrap().is_some() {}
    drop(stream);
    client.scan(pb::ScanRequest { keyspace: "x".into(), ..Default::default() }).await.unwrap_err();
    server.cluster_client().status(pb::StatusRequest {}).await.unwrap();
    let metrics = std::sync::Arc::clone(&server.metrics);
    drop(client);
    server.stop().await;
    let text = metrics.encode();
    for line in [
        r#"larder_requests_total{method="Set",code="OK"} 1"#,
        r#"larder_requests_total{method="Get",code="OK"} 1"#,
        r#"larder_requests_total{method="Get",code="INVALID_ARGUMENT"} 1"#,
        r#"larder_requests_total{method="Scan",code="OK"} 1"#,
        r#"larder_requests_total{method="Scan",code="NOT_FOUND"} 1"#,
        r#"larder_requests_total{method="Status",code="OK"} 1"#,
        r#"larder_request_seconds_count{method="Get"} 2"#,
    ] {
        assert!(text.contains(line), "{line} is not in:\n{text}");
    }
}
