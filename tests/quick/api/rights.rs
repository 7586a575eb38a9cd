//! Who may call what.

use std::{collections::BTreeSet, fs, time::Duration};

use futures::{StreamExt, stream};
use larder::proto::v1::{
    self as pb, DESCRIPTORS, batch_operation::Operation as One, locks_client::LocksClient,
    pipeline_request::Operation as Op, sessions_client::SessionsClient,
};
use prost::Message;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{
    Code, Request, Response, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery,
};
use tonic_prost::ProstCodec;

use super::{node::Node, ports::Ports, support::Server};

/// How long an answer may take. Only a missing one takes so long.
const PATIENCE: Duration = Duration::from_secs(20);
const DATA: &str = "the-token-for-data";
const ADMIN_TOKEN: &str = "the-token-for-all";

/// A request that shows a token.
fn with<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    request
}

/// A Redis client that has sent these lines. Returns with the replies, which must begin so.
async fn redis(server: &Ports, lines: &str, expected: &str) -> TcpStream {
    let mut client = TcpStream::connect(&server.redis_address).await.unwrap();
    ask(&mut client, lines, expected).await;
    client
}

async fn ask(client: &mut TcpStream, lines: &str, expected: &str) {
    client.write_all(lines.as_bytes()).await.unwrap();
    let mut found = vec![0; expected.len()];
    let read = timeout(PATIENCE, client.read_exact(&mut found)).await;
    let found = String::from_utf8_lossy(&found).into_owned();
    assert!(read.is_ok_and(|read| read.is_ok()) && found == expected, "{lines}: {found:?}");
}

/// Gives the server a file of roles.
pub fn set_roles(server: &Ports, roles: &str) {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("roles.toml");
    std::fs::write(&file, roles).unwrap();
    server.access.read_file(&file).unwrap();
}

/// A role with a token of its own name.
pub fn role(name: &str, rights: &str) -> String {
    let hash = ring::digest::digest(&ring::digest::SHA256, name.as_bytes());
    let digits: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    format!("[roles.{name}]\ntokens = [\"sha256:{digits}\"]\n{rights}\n")
}

/// The methods that need the token of an administrator.
const ADMIN: [&str; 20] = [
    "Locks/GetHolder",
    "Keyspaces/CreateKeyspace",
    "Keyspaces/SetKeyspace",
    "Keyspaces/DropKeyspace",
    "Keyspaces/SetLimits",
    "Cluster/TransferLeader",
    "Cluster/RetireMember",
    "Cluster/PromoteMember",
    "Cluster/FinishUpgrade",
    "Cluster/Leave",
    "Cluster/Recover",
    "Cluster/PlanRecovery",
    "Cluster/Events",
    "Cluster/Backup",
    "Cluster/RaiseRevision",
    "Cluster/Digest",
    "Sessions/ListSessions",
    "Sessions/CloseSessions",
    "Shards/MoveKeyspace",
    "Shards/SpreadKeyspace",
];

/// Every method that reflection lists, as `Service/Method`.
fn methods() -> BTreeSet<String> {
    let files = prost_types::FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let services = files.into_iter().flat_map(|file| file.service);
    services
        .flat_map(|service| {
            let name = service.name().to_owned();
            service.method.into_iter().map(move |method| format!("{name}/{}", method.name()))
        })
        .collect()
}

/// Calls a method with an empty message. Returns the code of the answer's head.
async fn call(server: &Ports, method: &str, token: Option<&str>) -> Code {
    let mut grpc = Grpc::new(server.channel());
    grpc.ready().await.unwrap();
    let mut request = Request::new(tokio_stream::empty::<()>());
    if let Some(token) = token {
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    let path = PathAndQuery::try_from(format!("/larder.v1.{method}")).unwrap();
    let codec = ProstCodec::<(), ()>::default();
    grpc.streaming(request, path, codec).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn each_method_needs_its_role() {
    let server = Node::start().await;
    server.access.set_tokens(&["the-token-for-data".into()], &["the-token-for-all".into()]);
    let methods = methods();
    assert!(ADMIN.iter().all(|method| methods.contains(*method)));
    for method in &methods {
        for token in [None, Some("a-wrong-token")] {
            assert_eq!(call(&server, method, token).await, Code::Unauthenticated, "{method}");
        }
        let needs_admin = ADMIN.contains(&method.as_str());
        let refused = call(&server, method, Some("the-token-for-data")).await;
        assert_eq!(refused == Code::PermissionDenied, needs_admin, "{method}: {refused:?}");
        let allowed = call(&server, method, Some("the-token-for-all")).await;
        assert!(
            !matches!(allowed, Code::PermissionDenied | Code::Unauthenticated),
            "{method}: {allowed:?}"
        );
    }
    assert!(server.metrics.encode().contains(r#"larder_denied_total{reason="wrong_token"}"#));
    server.stop().await;
}

#[tokio::test]
async fn ten_wrong_tokens_end_a_connection() {
    let server = Node::start().await;
    server.access.set_tokens(&["the-token-for-data".into()], &[]);
    let mut client = server.patient_client().await;
    let mut get = async || {
        let mut request = Request::new(pb::GetRequest { key: "k".into(), ..Default::default() });
        request.metadata_mut().insert("authorization", "Bearer a-guess".parse().unwrap());
        client.get(request).await.unwrap_err().code()
    };
    for _ in 0..10 {
        assert_eq!(get().await, Code::Unauthenticated);
    }
    while get().await == Code::Unauthenticated {}
    server.stop().await;
}

#[tokio::test]
async fn a_refused_operation_does_not_fail_its_neighbours() {
    let server = Node::start().await;
    server.access.set_tokens(&["the-token-for-data".into()], &[]);
    let roles = tempfile::NamedTempFile::new().unwrap();
    fs::write(&roles, "[roles.anonymous]\nwrite = [\"default/cart:\"]\n").unwrap();
    server.access.read_file(roles.path()).unwrap();
    let set = |key: &'static str| pb::SetRequest { key: key.into(), ..Default::default() };
    let get = |key: &'static str| pb::GetRequest { key: key.into(), ..Default::default() };
    let refused = |code| Code::from(code) == Code::PermissionDenied;

    let keys = ["cart:1", "price:1", "cart:2"];
    let (sets, gets) = (keys.map(|key| One::Set(set(key))), keys.map(|key| One::Get(get(key))));
    let operations = sets.into_iter().chain(gets);
    let operations =
        operations.map(|operation| pb::BatchOperation { operation: Some(operation) }).collect();
    let batch = pb::BatchRequest { operations, ..Default::default() };
    let results = server.cache_client().batch(batch).await.unwrap().into_inner().results;
    let found = results.into_iter().map(|result| match result.result.unwrap() {
        pb::batch_result::Result::Error(error) => refused(error.code),
        _ => false,
    });
    assert_eq!(found.collect::<Vec<_>>(), [false, true, false, false, true, false]);

    let (sets, gets) = (keys.map(|key| Op::Set(set(key))), keys.map(|key| Op::Get(get(key))));
    let requests = sets.into_iter().chain(gets).zip(1..);
    let requests =
        requests.map(|(operation, id)| pb::PipelineRequest { id, operation: Some(operation) });
    let requests = tokio_stream::iter(requests.collect::<Vec<_>>());
    let mut answers = server.cache_client().pipeline(requests).await.unwrap().into_inner();
    let mut found = Vec::new();
    while let Some(answer) = answers.message().await.unwrap() {
        found.push(match answer.result.unwrap() {
            pb::pipeline_response::Result::Error(error) => refused(error.code),
            _ => false,
        });
    }
    assert_eq!(found, [false, true, false, false, true, false]);
    server.stop().await;
}

/// Waits until a stream ends, and returns why.
async fn end<T>(what: &str, mut stream: Streaming<T>) -> Code {
    let end = async {
        loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => return Code::Ok,
                Err(status) => return status.code(),
            }
        }
    };
    timeout(PATIENCE, end).await.unwrap_or_else(|_| panic!("{what} goes on"))
}

#[tokio::test]
async fn a_removed_token_is_useless_on_what_is_open() {
    let server = Server::start().await;
    server.access.set_tokens(&[DATA.into()], &[ADMIN_TOKEN.into()]);
    let login = format!("AUTH {DATA}\r\n");
    let mut idle = redis(&server, &format!("{login}SET a 1\r\n"), "+OK\r\n+OK\r\n").await;
    let subscribed = "+OK\r\n*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n";
    let mut listener = redis(&server, &format!("{login}SUBSCRIBE news\r\n"), subscribed).await;

    let mut cache = server.cache_client();
    let range = pb::WatchRange::default();
    let watch = pb::WatchRequest { ranges: vec![range], report_ms: 60_000, ..Default::default() };
    let mut watch = cache.watch(with(DATA, watch)).await.unwrap().into_inner();
    watch.message().await.unwrap().unwrap();
    let (send, operations) = tokio::sync::mpsc::unbounded_channel();
    let operations = UnboundedReceiverStream::new(operations);
    let get = |id| {
        let get = pb::GetRequest { key: "a".into(), ..Default::default() };
        pb::PipelineRequest { id, operation: Some(pb::pipeline_request::Operation::Get(get)) }
    };
    send.send(get(1)).unwrap();
    let mut pipeline = cache.pipeline(with(DATA, operations)).await.unwrap().into_inner();
    assert_eq!(pipeline.message().await.unwrap().unwrap().id, 1);
    let follow = pb::EventsRequest { follow: true, ..Default::default() };
    let events = server.cluster_client().events(with(ADMIN_TOKEN, follow)).await.unwrap();

    let mut locks = LocksClient::new(server.channel());
    let lock = pb::LockRequest { name: "l".into(), ttl_ms: 60_000, ..Default::default() };
    assert!(locks.lock(with(DATA, lock.clone())).await.unwrap().into_inner().held);
    let mut waiting = with(DATA, pb::LockRequest { wait_ms: 50_000, ..lock });
    waiting.set_timeout(Duration::from_secs(55));
    let revision = server.cache.revision();
    let waiting = tokio::spawn(async move { locks.lock(waiting).await });
    let mut changes = server.cache.entered.subscribe();
    while server.cache.revision() == revision {
        changes.changed().await.unwrap();
    }

    server.access.set_tokens(&["another-token-for-data".into()], &["another-for-all".into()]);
    for (what, client) in [("the idle client", &mut idle), ("the subscriber", &mut listener)] {
        let end = timeout(PATIENCE, client.read(&mut [0; 64])).await;
        assert!(matches!(end, Ok(Ok(0) | Err(_))), "{what}: {end:?}");
    }
    assert_eq!(end("the watch", watch).await, Code::Unauthenticated);
    assert_eq!(end("the pipeline", pipeline).await, Code::Unauthenticated);
    assert_eq!(end("the stream of events", events.into_inner()).await, Code::Unauthenticated);
    let refused = timeout(PATIENCE, waiting).await;
    let refused = refused.unwrap_or_else(|_| panic!("the lock is not refused"));
    let refused = refused.unwrap().unwrap_err();
    assert_eq!(refused.code(), Code::Unauthenticated);
    server.stop().await;
}

#[tokio::test]
async fn a_scan_ends_when_its_role_loses_the_right() {
    let server = Node::start().await;
    server.access.set_tokens(&[], &[ADMIN_TOKEN.into()]);
    set_roles(&server, &role("reader", "read = ['default']"));
    let mut cache = server.cache_client();
    for key in 0..30 {
        let set = pb::SetRequest {
            key: format!("{key:02}").into(),
            value: vec![7; 1 << 20].into(),
            ..Default::default()
        };
        cache.set(with(ADMIN_TOKEN, set)).await.unwrap();
    }
    // HTTP/2 takes only the first few parts before the client reads on.
    let mut scan =
        cache.scan(with("reader", pb::ScanRequest::default())).await.unwrap().into_inner();
    scan.message().await.unwrap().unwrap();
    set_roles(&server, &role("reader", "read = ['other']"));
    assert_eq!(end("the scan", scan).await, Code::PermissionDenied);
    server.stop().await;
}

/// How often a request was refused for a reason.
fn refusals(server: &Ports, reason: &str) -> u64 {
    let (metrics, line) =
        (server.metrics.encode(), format!("larder_denied_total{{reason=\"{reason}\"}} "));
    let value = metrics.lines().find_map(|found| found.strip_prefix(&line));
    value.map_or(0, |value| value.parse().unwrap())
}

#[tokio::test]
async fn refusals_of_every_protocol_are_counted() {
    let server = Node::start().await;
    server.access.set_tokens(&[DATA.into()], &[]);
    set_roles(&server, &role("cart", "write = ['default/cart:']"));
    let denied = || ["no_token", "wrong_token", "no_right"].map(|reason| refusals(&server, reason));
    let refused = "-WRONGPASS invalid username-password pair or user is disabled.\r\n";
    redis(&server, "AUTH a-guess\r\n", refused).await;
    redis(&server, "AUTH \"\"\r\n", refused).await;
    redis(&server, &format!("AUTH cart {DATA}\r\n"), refused).await;
    assert_eq!(denied(), [0, 3, 0]);
    redis(&server, "GET a\r\n", "-NOAUTH Authentication required.\r\n").await;
    assert_eq!(denied(), [1, 3, 0]);
    let mut cart = redis(&server, "AUTH cart\r\nGET price:1\r\n", "+OK\r\n-NOPERM ").await;
    ask(&mut cart, "", "the role cart may not read this").await;
    assert_eq!(denied(), [1, 3, 1]);
    redis(&server, "AUTH cart\r\nSUBSCRIBE price:1\r\n", "+OK\r\n-NOPERM ").await;
    redis(&server, "AUTH cart\r\nPUBLISH price:1 x\r\n", "+OK\r\n-NOPERM ").await;
    assert_eq!(denied(), [1, 3, 3]);

    let mut cache = server.cache_client();
    let get = pb::GetRequest { key: "price:1".into(), ..Default::default() };
    let one = pb::PipelineRequest {
        id: 1,
        operation: Some(pb::pipeline_request::Operation::Get(get.clone())),
    };
    let mut answers = cache.pipeline(with("cart", stream::iter([one]))).await.unwrap().into_inner();
    answers.message().await.unwrap().unwrap();
    assert_eq!(denied(), [1, 3, 4]);
    let watch = pb::WatchRequest { ranges: vec![Default::default()], ..Default::default() };
    cache.watch(with("cart", watch)).await.unwrap_err();
    cache.get(with("cart", get)).await.unwrap_err();
    assert_eq!(denied(), [1, 3, 6]);
    server.stop().await;
}

#[tokio::test]
async fn flushes_by_redis_clients_are_recorded() {
    let server = Server::start().await;
    redis(&server, "FLUSHDB\r\nFLUSHALL\r\n", "+OK\r\n+OK\r\n").await;
    let recorded = format!("{:?}", server.cluster.recorded.lock().unwrap());
    for part in ["FLUSHDB", "FLUSHALL", "keyspace default", "127.0.0.1:"] {
        assert!(recorded.contains(part), "{recorded}");
    }
    server.stop().await;
}

#[tokio::test]
async fn only_administrators_see_the_hash_of_the_state() {
    let server = Node::start().await;
    server.access.set_tokens(&[DATA.into()], &[ADMIN_TOKEN.into()]);
    let mut cluster = server.cluster_client();
    let mut hash = async |token| {
        let status = cluster.status(with(token, pb::StatusRequest {})).await;
        status.map(|status| status.into_inner().state_hash).unwrap()
    };
    let expected = server.state_hash().await;
    assert_eq!([hash(DATA).await, hash(ADMIN_TOKEN).await], [0, expected]);
    server.stop().await;
}

#[tokio::test]
async fn no_client_takes_all_sessions_and_administrators_close_them() {
    let server = Node::start().await;
    server.access.set_tokens(&[DATA.into()], &[ADMIN_TOKEN.into()]);
    let roles = [role("reader", "read = ['*']"), role("greedy", "write = ['default/cart:']")];
    set_roles(&server, &roles.concat());
    let cache = server.cache_client();
    let open = |token: &'static str| {
        let mut cache = cache.clone();
        async move { cache.open_session(with(token, pb::OpenSessionRequest::default())).await }
    };
    let refused = open("reader").await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused:?}");

    let tries = stream::iter(0..6000).map(|_| open("greedy")).buffer_unordered(64);
    let opened: Vec<Result<Response<_>, Status>> = tries.collect().await;
    let refused: Vec<_> = opened.iter().filter_map(|one| one.as_ref().err()).collect();
    assert_eq!((opened.len() - refused.len(), refused[0].code()), (5000, Code::ResourceExhausted));
    let own = open(DATA).await.unwrap().into_inner().session;
    open(ADMIN_TOKEN).await.unwrap();

    let mut sessions = SessionsClient::new(server.channel());
    let listed = sessions.list_sessions(with(ADMIN_TOKEN, pb::ListSessionsRequest {})).await;
    let listed = listed.unwrap().into_inner().sessions;
    assert_eq!(listed.len(), 5002);
    let of_data = listed.iter().find(|one| one.session == own).unwrap();
    assert_eq!((&*of_data.role, &*of_data.address), ("data", "127.0.0.1"));
    let greedy = listed.into_iter().filter(|one| one.role == "greedy").map(|one| one.session);
    let close = pb::CloseSessionsRequest { sessions: greedy.collect() };
    let closed = sessions.close_sessions(with(ADMIN_TOKEN, close.clone())).await.unwrap();
    assert_eq!(closed.into_inner().closed, 5000);
    let again = sessions.close_sessions(with(ADMIN_TOKEN, close)).await.unwrap();
    assert_eq!(again.into_inner().closed, 0);
    open("greedy").await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_sample_names_only_keys_that_its_role_may_read() {
    let server = Node::start().await;
    server.access.set_tokens(&[DATA.into()], &[ADMIN_TOKEN.into()]);
    set_roles(&server, &role("carts", "read = ['default/cart:']"));
    let lines = format!("AUTH {DATA}\r\nMSET cart:1 a secret b\r\n");
    redis(&server, &lines, "+OK\r\n+OK\r\n").await;
    let sample = async |prefix: &'static str| {
        let request =
            pb::SampleKeysRequest { prefix: prefix.into(), sizes: true, ..Default::default() };
        let mut client = pb::keyspaces_client::KeyspacesClient::new(server.channel());
        let found =
            client.sample_keys(with("carts", request)).await.map_err(|status| status.code());
        found.map(|found| Vec::from_iter(found.into_inner().largest.into_iter().map(|one| one.key)))
    };
    assert_eq!(sample("cart:").await, Ok(vec!["cart:1".into()]));
    for wider in ["", "cart", "secret"] {
        assert_eq!(sample(wider).await, Err(Code::PermissionDenied));
    }
    server.stop().await;
}
