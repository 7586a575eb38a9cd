//! Tests of the rule for leaving, the names and the fake. The real client runs against a simulated
//! API server.

use std::sync::Arc;

use axum::{
    Router,
    body::{Body, Bytes},
    extract::State,
    http::{HeaderMap, Method, StatusCode, Uri, header::AUTHORIZATION},
    response::{IntoResponse, Response},
};
use futures::stream;
use larder_harness::ApiServer;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{net::TcpListener, time::Instant};

use super::{account::Account, rest::Client, *};
use crate::credentials::KeyFiles;

#[test]
fn only_scaling_down_makes_a_member_leave() {
    let deleting = Desired { deleting: true, ..Desired::replicas(3) };
    for (ordinal, desired, leaves) in [
        (0, Desired::replicas(3), false),
        (2, Desired::replicas(3), false),
        (3, Desired::replicas(3), true),
        (4, Desired::replicas(3), true),
        (1, Desired::replicas(1), true),
        (0, Desired::replicas(1), false),
        // Scaled to 0, being deleted, or deleted: the data and the members stay.
        (0, Desired::replicas(0), false),
        (4, Desired::replicas(0), false),
        (4, deleting, false),
        (4, Desired::ABSENT, false),
        (4, Desired { exists: false, ..Desired::replicas(3) }, false),
        (u32::MAX, Desired::replicas(u32::MAX), true),
    ] {
        assert_eq!(leaving(ordinal, &desired), leaves, "{ordinal} of {desired:?}");
    }
}

#[test]
fn ordinals_begin_where_the_statefulset_says() {
    let desired = |start, replicas| Desired { start, ..Desired::replicas(replicas) };
    for (ordinal, desired, leaves) in [
        (1, desired(1, 1), false),
        (0, desired(1, 1), true),
        (2, desired(1, 1), true),
        (7, desired(5, 3), false),
        (8, desired(5, 3), true),
        (0, desired(5, 0), false),
        (u32::MAX, desired(u32::MAX, u32::MAX), false),
    ] {
        assert_eq!(leaving(ordinal, &desired), leaves, "{ordinal} of {desired:?}");
    }
}

#[test]
fn names_round_trip() {
    let name: ObjectName = "cache-1/larder".parse().unwrap();
    assert_eq!((name.namespace.as_str(), name.name.as_str()), ("cache-1", "larder"));
    assert_eq!(name.to_string(), "cache-1/larder");
    let long = format!("a/{}", "b".repeat(64));
    for wrong in
        ["", "larder", "/larder", "a/", "a/b/c", "A/b", "a/-b", "a/b-", "a b/c", "a/b.c", &long]
    {
        let error = wrong.parse::<ObjectName>().unwrap_err().to_string();
        assert!(error.contains("write NAMESPACE/NAME"), "{wrong:?}: {error}");
    }
}

/// How the simulated API server responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mood {
    /// With the objects that it holds.
    Answers,
    /// With this status to every request.
    Refuses(u16),
    /// With status 429 and a pause of this many seconds to the next requests, then normally.
    IsBusy { requests: u32, seconds: u32 },
    /// Not at all.
    Hangs,
    /// With invalid JSON.
    Babbles,
    /// With an endless body.
    NeverEnds,
}

/// A simulated API server with a StatefulSet, a ConfigMap and a Secret.
#[derive(Debug)]
struct Held {
    mood: Mood,
    statefulset: Option<Value>,
    configmap: Option<Value>,
    secret: Option<Value>,
    /// The credentials of the last request.
    authorization: String,
}

type Shared = Arc<Mutex<Held>>;

fn status(code: u16, reason: &str) -> (StatusCode, String) {
    let body = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": format!("as ordered: {reason}"), "reason": reason, "code": code,
    });
    (StatusCode::from_u16(code).unwrap(), body.to_string())
}

fn found(object: Option<&Value>) -> (StatusCode, String) {
    object.map_or_else(|| status(404, "NotFound"), |object| (StatusCode::OK, object.to_string()))
}

async fn answer(
    State(held): State<Shared>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let mood = {
        let mut held = held.lock();
        held.authorization = headers[AUTHORIZATION].to_str().unwrap().to_owned();
        held.mood
    };
    match mood {
        Mood::Answers => objects(&held, &method, &uri, &body).into_response(),
        Mood::Refuses(401) => status(401, "Unauthorized").into_response(),
        Mood::Refuses(403) => status(403, "Forbidden").into_response(),
        Mood::Refuses(code) => status(code, "InternalError").into_response(),
        Mood::IsBusy { requests, seconds } => {
            held.lock().mood = match requests {
                1 => Mood::Answers,
                _ => Mood::IsBusy { requests: requests - 1, seconds },
            };
            ([("retry-after", seconds.to_string())], status(429, "TooManyRequests")).into_response()
        }
        Mood::Hangs => std::future::pending().await,
        Mood::Babbles => "<html>a proxy's page</html>".into_response(),
        Mood::NeverEnds => {
            let chunk = || Ok::<_, std::io::Error>(Bytes::from_static(&[b' '; 1 << 16]));
            Body::from_stream(stream::repeat_with(chunk)).into_response()
        }
    }
}

fn objects(held: &Shared, method: &Method, uri: &Uri, body: &[u8]) -> (StatusCode, String) {
    let mut held = held.lock();
    let create = |place: &mut Option<Value>| {
        if place.is_some() {
            return status(409, "AlreadyExists");
        }
        let object = place.insert(serde_json::from_slice(body).unwrap());
        object["metadata"]["resourceVersion"] = "1".into();
        (StatusCode::CREATED, object.to_string())
    };
    match (method.as_str(), uri.path()) {
        ("GET", "/apis/apps/v1/namespaces/cache/statefulsets/larder") => {
            found(held.statefulset.as_ref())
        }
        ("GET", "/api/v1/namespaces/cache/configmaps/larder-cluster") => {
            found(held.configmap.as_ref())
        }
        ("GET", "/api/v1/namespaces/cache/secrets/larder-keys") => found(held.secret.as_ref()),
        ("POST", "/api/v1/namespaces/cache/configmaps") => create(&mut held.configmap),
        ("PATCH", "/api/v1/namespaces/cache/configmaps/larder-cluster") => {
            let change: Value = serde_json::from_slice(body).unwrap();
            let object = held.configmap.as_mut().unwrap();
            if change["metadata"]["resourceVersion"] != object["metadata"]["resourceVersion"] {
                return status(409, "Conflict");
            }
            object["metadata"]["ownerReferences"] = change["metadata"]["ownerReferences"].clone();
            (StatusCode::OK, object.to_string())
        }
        ("POST", "/api/v1/namespaces/cache/secrets") => create(&mut held.secret),
        ("PATCH", "/api/v1/namespaces/cache/secrets/larder-keys") => {
            let change: Value = serde_json::from_slice(body).unwrap();
            let object = held.secret.as_mut().unwrap();
            assert_eq!(change["metadata"], json!({"resourceVersion": "1"}));
            for (name, value) in change["data"].as_object().unwrap() {
                object["data"][name] = value.clone();
            }
            object["data"].as_object_mut().unwrap().retain(|_, value| !value.is_null());
            (StatusCode::OK, object.to_string())
        }
        other => panic!("the role allows no {other:?}"),
    }
}

fn statefulset(replicas: Option<i32>) -> Value {
    let mut object = json!({
        "kind": "StatefulSet", "apiVersion": "apps/v1",
        "metadata": {"name": "larder", "namespace": "cache", "uid": "5e7-1d"},
        "spec": {
            "serviceName": "larder-headless",
            "selector": {"matchLabels": {"app": "larder"}},
            "template": {"metadata": {}},
        },
    });
    if let Some(replicas) = replicas {
        object["spec"]["replicas"] = replicas.into();
    }
    object
}

/// The simulated server, and a client that uses a service account.
struct Bed {
    held: Shared,
    server: ApiServer,
    api: Api,
}

impl Bed {
    async fn new() -> Self {
        let held = Held {
            mood: Mood::Answers,
            statefulset: None,
            configmap: None,
            secret: None,
            authorization: String::new(),
        };
        let held = Arc::new(Mutex::new(held));
        let server =
            ApiServer::start(Router::new().fallback(answer).with_state(held.clone())).await;
        let api = asking(&server, &server.address.to_string());
        Self { held, server, api }
    }

    fn set(&self, change: impl FnOnce(&mut Held)) {
        change(&mut self.held.lock());
    }

    /// The error of a failed read of the StatefulSet.
    async fn failure(&self) -> String {
        match self.api.desired().await {
            Err(ApiError::Unreachable(why)) => why,
            other => panic!("{other:?}"),
        }
    }
}

/// A client with the account of this server, which connects to `address`.
fn client(server: &ApiServer, address: &str) -> Client {
    let account = Account { server: address.parse().unwrap(), dir: server.account().to_owned() };
    Client { account: Some(account), ..Client::default() }
}

fn asking(server: &ApiServer, address: &str) -> Api {
    Api::with("cache/larder".parse().unwrap(), client(server, address))
}

#[tokio::test]
async fn the_client_reads_the_statefulset() {
    let bed = Bed::new().await;
    assert_eq!(bed.api.desired().await, Ok(Desired::ABSENT));
    bed.set(|held| held.statefulset = Some(statefulset(Some(5))));
    assert_eq!(bed.api.desired().await, Ok(Desired::replicas(5)));
    // The default is one replica.
    bed.set(|held| held.statefulset = Some(statefulset(None)));
    assert_eq!(bed.api.desired().await, Ok(Desired::replicas(1)));
    for (ordinals, start) in [(json!({ "start": 2 }), 2), (json!({}), 0)] {
        bed.set(|held| {
            held.statefulset.insert(statefulset(Some(3)))["spec"]["ordinals"] = ordinals;
        });
        assert_eq!(bed.api.desired().await, Ok(Desired { start, ..Desired::replicas(3) }));
    }
    bed.set(|held| {
        let mut object = statefulset(Some(3));
        object["metadata"]["deletionTimestamp"] = "2026-01-02T03:04:05Z".into();
        held.statefulset = Some(object);
    });
    assert_eq!(bed.api.desired().await, Ok(Desired { deleting: true, ..Desired::replicas(3) }));
}

#[tokio::test]
async fn the_bootstrap_record_is_created_once_and_owned_by_the_statefulset() {
    let bed = Bed::new().await;
    assert_eq!(bed.api.bootstrap_record().await, Ok(None));
    let Err(ApiError::Unreachable(why)) = bed.api.create_bootstrap_record("0123").await else {
        panic!("a bootstrap record needs an owner")
    };
    assert!(why.contains("no StatefulSet cache/larder"), "{why}");
    bed.set(|held| held.statefulset = Some(statefulset(Some(3))));
    assert_eq!(bed.api.create_bootstrap_record("0123").await, Ok(()));
    assert_eq!(bed.api.bootstrap_record().await, Ok(Some("0123".into())));
    let made = bed.held.lock().configmap.clone().unwrap();
    assert_eq!(made["metadata"]["labels"], json!({"app.kubernetes.io/managed-by": "larder"}));
    assert_eq!(
        made["metadata"]["ownerReferences"],
        json!([{"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "larder", "uid": "5e7-1d"}])
    );
    // Another node finds the bootstrap record: status 409 counts as success and changes nothing.
    assert_eq!(bed.api.create_bootstrap_record("4567").await, Ok(()));
    assert_eq!(bed.api.bootstrap_record().await, Ok(Some("0123".into())));
    bed.set(|held| {
        held.configmap = Some(json!({"kind": "ConfigMap", "apiVersion": "v1", "metadata": {}}))
    });
    let Err(ApiError::Unreachable(why)) = bed.api.bootstrap_record().await else {
        panic!("an empty bootstrap record was read")
    };
    assert!(why.contains("larder-cluster") && why.contains("delete it"), "{why}");
}

#[tokio::test]
async fn an_orphaned_bootstrap_record_gets_its_owner_back() {
    let bed = Bed::new().await;
    assert_eq!(bed.api.adopt_bootstrap_record().await, Ok(false), "there is none");
    bed.set(|held| held.statefulset = Some(statefulset(Some(3))));
    bed.api.create_bootstrap_record("0123").await.unwrap();
    assert_eq!(bed.api.adopt_bootstrap_record().await, Ok(false), "it has its owner");
    // `kubectl delete statefulset --cascade=orphan`, and a new StatefulSet.
    bed.set(|held| {
        let metadata = &mut held.configmap.as_mut().unwrap()["metadata"];
        metadata.as_object_mut().unwrap().remove("ownerReferences");
        metadata["resourceVersion"] = "7".into();
        held.statefulset = None;
    });
    assert_eq!(bed.api.adopt_bootstrap_record().await, Ok(false), "there is no owner");
    bed.set(|held| {
        let mut new = statefulset(Some(3));
        new["metadata"]["uid"] = "new".into();
        held.statefulset = Some(new);
    });
    assert_eq!(bed.api.adopt_bootstrap_record().await, Ok(true));
    let record = bed.held.lock().configmap.clone().unwrap();
    assert_eq!(record["metadata"]["ownerReferences"][0]["uid"], "new");
    assert_eq!(bed.api.bootstrap_record().await, Ok(Some("0123".into())));
    assert_eq!(
        bed.api.delete_bootstrap_record_command(),
        "kubectl --namespace cache delete configmap larder-cluster"
    );
}

#[tokio::test]
async fn a_patient_client_asks_a_busy_server_again() {
    let bed = Bed::new().await;
    bed.set(|held| held.statefulset = Some(statefulset(Some(3))));
    let busy = |requests, seconds| {
        bed.set(|held| held.mood = Mood::IsBusy { requests, seconds });
        Instant::now()
    };
    busy(1, 0);
    assert!(bed.failure().await.contains("(429)"), "without patience, there is one attempt");
    let patient = |seconds| bed.api.clone().patient(Duration::from_secs(seconds));
    let asked = busy(2, 1);
    assert_eq!(patient(60).desired().await, Ok(Desired::replicas(3)));
    assert!(asked.elapsed() >= Duration::from_secs(2), "{:?}", asked.elapsed());
    // Too long a pause is cut short, and a server that stays busy is an error.
    let asked = busy(1, 3600);
    assert_eq!(patient(1).desired().await, Ok(Desired::replicas(3)));
    busy(9, 3600);
    assert!(patient(1).desired().await.unwrap_err().to_string().contains("(429)"));
    assert!(asked.elapsed() < Duration::from_secs(60));

    // A server that breaks connections, and one that restarts.
    bed.set(|held| held.mood = Mood::Refuses(503));
    let later = async {
        let mut rounds = tokio::time::interval(Duration::from_millis(300));
        rounds.tick().await;
        rounds.tick().await;
        bed.set(|held| held.mood = Mood::Answers);
    };
    let client = patient(60);
    let (answer, ()) = tokio::join!(client.desired(), later);
    assert_eq!(answer, Ok(Desired::replicas(3)));
    // Denials are final.
    bed.set(|held| held.mood = Mood::Refuses(403));
    assert!(matches!(client.desired().await, Err(ApiError::Denied(_))));
}

#[tokio::test]
async fn denials_and_failures_are_different_errors() {
    let bed = Bed::new().await;
    for code in [401, 403] {
        bed.set(|held| held.mood = Mood::Refuses(code));
        for error in [
            bed.api.desired().await.unwrap_err(),
            bed.api.bootstrap_record().await.unwrap_err(),
            bed.api.create_bootstrap_record("1").await.unwrap_err(),
        ] {
            assert!(matches!(error, ApiError::Denied(_)), "{code}: {error}");
            assert!(error.to_string().contains("rbac.create"), "{error}");
            assert!(error.to_string().contains(&code.to_string()), "{error}");
        }
    }
    for (mood, part) in [
        (Mood::Refuses(500), "as ordered: InternalError (500)"),
        (Mood::Babbles, "no such object"),
        (Mood::NeverEnds, "length limit exceeded"),
    ] {
        bed.set(|held| held.mood = mood);
        let why = bed.failure().await;
        assert!(why.contains(part), "{mood:?}: {why}");
    }
}

#[tokio::test]
async fn a_request_to_a_silent_server_times_out() {
    let bed = Bed::new().await;
    bed.set(|held| held.mood = Mood::Hangs);
    let asked = tokio::time::Instant::now();
    let why = bed.failure().await;
    assert!(
        asked.elapsed() >= CALL_TIMEOUT && asked.elapsed() < 3 * CALL_TIMEOUT,
        "{:?}",
        asked.elapsed()
    );
    assert!(why.contains("no response within"), "{why}");
}

#[tokio::test]
async fn the_token_is_read_at_every_request() {
    let bed = Bed::new().await;
    for token in ["first", "second"] {
        // The kubelet writes no newline after the token, but people may.
        bed.server.set_token(&format!("{token}\n"));
        assert_eq!(bed.api.desired().await, Ok(Desired::ABSENT));
        assert_eq!(bed.held.lock().authorization, format!("Bearer {token}"));
    }
    for (token, part) in [("", "is empty"), ("a\nb", "header value")] {
        bed.server.set_token(token);
        let why = bed.failure().await;
        assert!(why.contains(part), "{token:?}: {why}");
    }
    std::fs::remove_file(bed.server.account().join("token")).unwrap();
    let why = bed.failure().await;
    assert!(why.contains("automountServiceAccountToken"), "{why}");
}

#[tokio::test]
async fn an_untrusted_server_gets_no_token() {
    let bed = Bed::new().await;
    let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    for (authority, part) in [
        (other.cert.pem(), "invalid peer certificate"),
        ("no certificate".into(), "no readable certificate"),
        (
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n".into(),
            "no certificate in",
        ),
    ] {
        bed.server.trust(&authority);
        let why = bed.failure().await;
        assert!(why.contains(part), "{why}");
    }
    assert_eq!(bed.held.lock().authorization, "");
}

#[tokio::test]
async fn a_missing_server_and_a_missing_pod_are_reported() {
    let bed = Bed::new().await;
    let held = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = held.local_addr().unwrap().to_string();
    drop(held);
    let error = asking(&bed.server, &address).desired().await.unwrap_err().to_string();
    assert!(error.contains("refused") && error.contains(&address), "{error}");
    // Tests do not run in a pod.
    let error = Api::new("cache/larder".parse().unwrap()).desired().await.unwrap_err().to_string();
    assert!(
        error.contains("KUBERNETES_SERVICE_HOST") && error.contains("run this in a pod"),
        "{error}"
    );
}

#[tokio::test]
async fn keys_are_created_once() {
    let bed = Bed::new().await;
    let client = client(&bed.server, &bed.server.address.to_string());
    let secret = Secret::with("cache/larder-keys".parse().unwrap(), client);
    assert_eq!(secret.read().await, Ok(None));
    let (first, second) = (KeyFiles::make("a").unwrap(), KeyFiles::make("b").unwrap());
    for keys in [&first, &second] {
        assert_eq!(secret.create(keys).await, Ok(()));
        assert!(secret.read().await.unwrap().as_ref() == Some(&first));
    }
    // Earlier releases made a Secret without a password.
    let password = || bed.held.lock().secret.as_ref().unwrap()["data"]["password"].clone();
    let made = password();
    for older in [json!(null), json!("")] {
        bed.set(|held| {
            let data = held.secret.as_mut().unwrap()["data"].as_object_mut().unwrap();
            match &older {
                Value::Null => drop(data.remove("password")),
                wrong => drop(data.insert("password".into(), wrong.clone())),
            }
        });
        assert!(secret.read().await.unwrap().as_ref() == Some(&first));
        assert_eq!(password(), made);
    }
    // Of two nodes that take a step of a rotation, only the first changes the Secret.
    bed.set(|held| held.secret.as_mut().unwrap()["data"]["rotate"] = "YWRkLWNh".into());
    let asked = secret.read().await.unwrap().unwrap();
    let steps = [(); 2].map(|()| asked.rotated(|| KeyFiles::make("a")).unwrap().unwrap());
    for step in &steps {
        assert_eq!(secret.replace(&asked, step).await, Ok(()));
        assert!(secret.read().await.unwrap().as_ref() == Some(&steps[0]));
    }
    bed.set(|held| held.secret.as_mut().unwrap()["data"]["token"] = "?".into());
    let error = secret.read().await.unwrap_err().to_string();
    assert!(error.contains("is not text"), "{error}");
}

#[tokio::test]
async fn the_fake_behaves_like_the_server() {
    let fake = Fake::new(Desired::replicas(3));
    assert_eq!(fake.desired().await, Ok(Desired::replicas(3)));
    assert_eq!(fake.bootstrap_record().await, Ok(None));
    assert_eq!(fake.create_bootstrap_record("a").await, Ok(()));
    assert_eq!(fake.create_bootstrap_record("b").await, Ok(()));
    assert_eq!(fake.bootstrap_record().await, Ok(Some("a".into())));
    let denied = ApiError::Denied("403".into());
    fake.fail(Some(denied.clone()));
    assert_eq!(fake.desired().await, Err(denied.clone()));
    assert_eq!(fake.bootstrap_record().await, Err(denied.clone()));
    assert_eq!(fake.create_bootstrap_record("c").await, Err(denied));
    fake.fail(None);
    // The bootstrap record is deleted with the StatefulSet, and a new one needs a StatefulSet.
    fake.set_desired(Desired::ABSENT);
    assert_eq!(fake.bootstrap_record().await, Ok(None));
    assert!(fake.create_bootstrap_record("d").await.is_err());
}
