//! Probes and metrics over HTTP.

use std::{sync::atomic::Ordering, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use larder::{
    history::Event,
    observe::{Figures, KeyspaceReads, Sample},
    state::{KeyspaceInfo, Policy},
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{node::Node, ports::Ports, support::Server};

/// The status, the headers and the body of a GET.
async fn fetch(server: &Ports, path: &str) -> (u16, String, String) {
    fetch_with(server, path, "").await
}

/// A GET with further headers, each with its line break.
async fn fetch_with(server: &Ports, path: &str, headers: &str) -> (u16, String, String) {
    let mut stream = TcpStream::connect(&server.http_address).await.unwrap();
    let request =
        format!("GET {path} HTTP/1.1\r\nHost: node\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_lowercase(), body.to_owned())
}

#[tokio::test]
async fn readiness_prints_each_check_and_liveness_does_not_care() {
    let server = Server::start().await;
    let (status, _, body) = fetch(&server, "/readyz").await;
    assert_eq!(status, 200);
    assert_eq!(
        body,
        "[+]member ok\n[+]caught-up ok\n[+]leader ok\n[+]disk ok\n[+]running ok\nready\n"
    );

    server.cluster.set_check("leader", Some("no leader is known;\nsee that a majority runs"));
    let (status, _, body) = fetch(&server, "/readyz").await;
    assert_eq!(status, 503);
    assert!(body.contains("[+]member ok\n"), "{body}");
    assert!(body.contains("[-]leader: no leader is known; see that a majority runs\n"), "{body}");
    assert!(body.ends_with("not ready\n"), "{body}");
    assert_eq!(fetch(&server, "/livez").await.0, 200);
    assert_eq!(fetch(&server, "/startupz").await.0, 200);

    server.cluster.set_check("running", Some("the snapshot is being loaded"));
    let (status, _, body) = fetch(&server, "/startupz").await;
    assert_eq!(
        (status, body.as_str()),
        (503, "[-]running: the snapshot is being loaded\nnot ready\n")
    );
    assert_eq!(fetch(&server, "/livez").await.2, "ok\n");
    assert_eq!(server.cluster.status_calls.load(Ordering::Relaxed), 0, "probes are cheap");
    server.stop().await;
}

#[tokio::test]
async fn metrics_show_the_node_as_it_is_when_asked() {
    let server = Server::start().await;
    let default = KeyspaceInfo {
        expiring: 0,
        id: 0,
        name: "default".into(),
        cap: 0,
        effective_cap: 900,
        policy: Policy::AllKeys,
        keys: 3,
        bytes: 300,
        evictions: 5,
        expirations: 6,
    };
    let other = KeyspaceInfo { id: 4, name: "other".into(), ..default.clone() };
    *server.cluster.keyspaces.lock().unwrap() = vec![default, other];
    server.metrics.reads.count(4, 8, 9);
    let (status, head, text) = fetch(&server, "/metrics").await;
    assert_eq!(status, 200);
    assert!(head.contains("content-type: text/plain; version=0.0.4; charset=utf-8"), "{head}");
    assert!(!text.contains("# EOF"), "{text}");
    let asks = "Accept: application/openmetrics-text;version=1.0.0,text/plain;q=0.5\r\n";
    let (_, head, open_metrics) = fetch_with(&server, "/metrics", asks).await;
    assert!(head.contains("content-type: application/openmetrics-text; version=1.0.0"), "{head}");
    assert!(open_metrics.ends_with("# EOF\n"), "{open_metrics}");
    for line in [
        "larder_raft_term 7",
        r#"larder_raft_role{role="follower"} 1"#,
        r#"larder_raft_role{role="leader"} 0"#,
        "larder_raft_applied_index 9",
        "larder_raft_committed_index 11",
        "larder_raft_last_log_index 12",
        "larder_raft_lag 2",
        "larder_state_keys 4",
        "larder_state_bytes 400",
        "larder_state_revision 5",
        "larder_state_cap_bytes 1000",
        "larder_state_over_cap_bytes 7",
        r#"larder_keyspace_keys{keyspace="default"} 3"#,
        r#"larder_keyspace_bytes{keyspace="default"} 300"#,
        r#"larder_keyspace_cap_bytes{keyspace="default"} 900"#,
        r#"larder_keyspace_evictions_total{keyspace="default"} 5"#,
        r#"larder_keyspace_expirations_total{keyspace="default"} 6"#,
        r#"larder_keyspace_hits_total{keyspace="default"} 0"#,
        r#"larder_keyspace_hits_total{keyspace="other"} 8"#,
        r#"larder_keyspace_misses_total{keyspace="other"} 9"#,
        "larder_disk_bytes 4096",
        "larder_disk_free_bytes 8192",
        "larder_disk_headroom_bytes 2048",
        "larder_disk_refusals_total 3",
    ] {
        assert!(text.lines().any(|l| l == line), "{line} is not in:\n{text}");
    }
    server.cluster.status.lock().unwrap().raft.term = 8;
    assert!(fetch(&server, "/metrics").await.2.contains("larder_raft_term 8\n"));
    server.stop().await;
}

#[tokio::test]
async fn the_index_names_the_paths_and_other_paths_are_not_found() {
    let server = Node::start().await;
    let (status, _, body) = fetch(&server, "/").await;
    assert_eq!(status, 200);
    for path in ["/livez", "/readyz", "/startupz", "/metrics", "node 0"] {
        assert!(body.contains(path), "{body}");
    }
    assert_eq!(fetch(&server, "/nothing").await.0, 404);
    server.stop().await;
}

/// The header of a browser that opens a page.
const BROWSER: &str = "Accept: text/html,application/xhtml+xml,*/*;q=0.8\r\n";

/// The header with a token as the password.
fn shows(token: &str) -> String {
    format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(format!("me:{token}")))
}

#[tokio::test]
async fn a_browser_gets_the_page_with_a_strict_policy() {
    let server = Node::start().await;
    let (status, head, body) = fetch_with(&server, "/", BROWSER).await;
    assert_eq!(status, 200);
    assert!(body.starts_with("<!doctype html>") && body.ends_with("</html>\n"));
    for header in [
        "content-type: text/html; charset=utf-8",
        "content-security-policy: default-src 'none'; style-src 'sha256-",
        "x-content-type-options: nosniff",
        "cache-control: no-store",
        "referrer-policy: no-referrer",
    ] {
        assert!(head.contains(header), "{header} is not in:\n{head}");
    }
    assert!(!head.contains("unsafe"), "{head}");
    server.stop().await;
}

#[tokio::test]
async fn the_page_needs_the_tokens_of_the_other_ports() {
    let server = Node::start().await;
    server.access.set_tokens(&["the-token-for-data".into()], &["the-token-for-all".into()]);
    for path in ["/", "/status.json", "/events.json"] {
        for token in [String::new(), shows("a-wrong-token")] {
            let (status, head, _) = fetch_with(&server, path, &format!("{BROWSER}{token}")).await;
            assert_eq!(status, 401, "{path}");
            assert!(head.contains("www-authenticate: basic realm="), "{head}");
        }
        for (token, allowed) in
            [("the-token-for-data", path != "/events.json"), ("the-token-for-all", true)]
        {
            let headers = format!("{BROWSER}{}", shows(token));
            let (status, _, body) = fetch_with(&server, path, &headers).await;
            assert_eq!(status, if allowed { 200 } else { 403 }, "{path} with {token}");
            assert!(allowed || body.contains("administrator"), "{body}");
        }
    }
    for open in ["/", "/livez", "/startupz", "/readyz", "/metrics"] {
        assert_eq!(fetch(&server, open).await.0, 200, "{open}");
    }
    server.stop().await;
}

#[tokio::test]
async fn who_sees_the_page_without_a_token_can_still_log_in() {
    let server = Node::start().await;
    server.access.set_tokens(&["the-token-for-data".into()], &["the-token-for-all".into()]);
    let dir = tempfile::tempdir().unwrap();
    let roles = dir.path().join("roles.toml");
    std::fs::write(&roles, "[roles.anonymous]\nread = ['*']\n").unwrap();
    server.access.read_file(&roles).unwrap();
    let can_log_in = async |headers: &str| {
        let (status, _, body) = fetch_with(&server, "/status.json", headers).await;
        assert_eq!(status, 200);
        serde_json::from_str::<Value>(&body).unwrap()["can_log_in"].as_bool().unwrap()
    };
    assert!(can_log_in("").await && !can_log_in(&shows("the-token-for-all")).await);
    let (status, head, _) = fetch_with(&server, "/login", BROWSER).await;
    assert!(status == 401 && head.contains("www-authenticate: basic realm="), "{head}");
    let headers = format!("{BROWSER}{}", shows("the-token-for-all"));
    let (status, head, _) = fetch_with(&server, "/login", &headers).await;
    assert!(status == 303 && head.contains("location: /"), "{head}");
    let (status, _, body) = fetch_with(&server, "/", BROWSER).await;
    assert!(status == 200 && body.contains("href=\"/login\""), "{body}");
    server.stop().await;
}

fn figures(hits: u64, times: impl IntoIterator<Item = u64>) -> Figures {
    let sample = |time_ms| Sample { time_ms, length_ms: 5000, reads: 9, ..Sample::default() };
    Figures {
        disk_bytes: 77,
        reads: vec![KeyspaceReads { keyspace: 4, hits, misses: 1 }],
        samples: times.into_iter().map(sample).collect(),
        ..Figures::default()
    }
}

#[tokio::test]
async fn the_figures_of_all_members_are_shown_and_the_silent_one_is_named() {
    let server = Server::start().await;
    let sessions = KeyspaceInfo {
        expiring: 0,
        id: 4,
        name: "sessions".into(),
        cap: 900,
        effective_cap: 900,
        policy: Policy::AllKeys,
        keys: 3,
        bytes: 300,
        evictions: 5,
        expirations: 6,
    };
    *server.cluster.keyspaces.lock().unwrap() = vec![sessions];
    let known = [("0".into(), figures(8, [10, 20])), ("1".into(), figures(3, [21]))];
    server.cluster.figures.lock().unwrap().extend(known);
    let (status, _, body) = fetch(&server, "/status.json?after=10").await;
    assert_eq!(status, 200);
    let shown: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&shown["node"], &shown["leader"]), (&json!("0"), &json!("1")));
    let members = shown["members"].as_array().unwrap();
    let samples = |member: usize| members[member]["samples"].as_array().unwrap().len();
    assert_eq!((members.len(), samples(0), samples(1), samples(2)), (3, 1, 1, 0));
    assert_eq!((&members[0]["silent"], &members[0]["disk_bytes"]), (&Value::Null, &json!(77)));
    assert_eq!(members[0]["host"], "n1", "the page links to it");
    assert!(members[2]["silent"].as_str().unwrap().contains("does not answer"), "{body}");
    let sessions = &shown["keyspaces"][0];
    assert_eq!((&sessions["name"], &sessions["bytes"]), (&json!("sessions"), &json!(300)));
    assert_eq!((&sessions["hits"], &sessions["misses"]), (&json!(11), &json!(2)));

    server.cluster.set_check("leader", Some("no majority answers"));
    let shown = fetch(&server, "/status.json").await.2;
    let shown: Value = serde_json::from_str(&shown).unwrap();
    assert_eq!(
        (&shown["leader"], &shown["leaderless"]),
        (&Value::Null, &json!("no majority answers"))
    );
    assert_eq!(shown["members"][0]["samples"].as_array().unwrap().len(), 2, "without `after`");

    server.cluster.figures.lock().unwrap().remove("0");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(2)).await;
    tokio::time::resume();
    let shown: Value = serde_json::from_str(&fetch(&server, "/status.json").await.2).unwrap();
    let lost = &shown["members"][0];
    assert!(lost["silent"].as_str().unwrap().contains("does not answer"), "{lost}");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    let noticed = lost["stopped_ms"].as_u64().unwrap();
    assert!((now - 60_000..=now).contains(&noticed), "when it was noticed, not the last sample");
    assert_eq!((&lost["disk_bytes"], lost["samples"].as_array().unwrap().len()), (&json!(77), 2));

    // Nobody watches when the next one is lost.
    server.cluster.figures.lock().unwrap().remove("1");
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    let shown: Value = serde_json::from_str(&fetch(&server, "/status.json").await.2).unwrap();
    let stopped = [0, 1].map(|member: usize| &shown["members"][member]["stopped_ms"]);
    assert_eq!(stopped, [&lost["stopped_ms"], &Value::Null]);
    server.stop().await;
}

#[tokio::test]
async fn the_events_of_the_last_hour_are_merged() {
    let server = Server::start().await;
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as i64;
    let event = |node: &str, sequence: u64, minutes_ago: i64| Event {
        time_ms: now - minutes_ago * 60_000,
        node: node.into(),
        incarnation: String::new(),
        boot: 1,
        sequence,
        kind: "started".into(),
        message: format!("{node} {sequence}"),
        details: Default::default(),
    };
    let histories = [
        (
            "0".into(),
            vec![event("0", 1, 70), event("0", 2, 50), event("0", 3, 40), event("0", 4, 20)],
        ),
        ("1".into(), vec![event("1", 9, 30)]),
    ];
    server.cluster.histories.lock().unwrap().extend(histories);
    let (status, _, body) = fetch(&server, "/events.json").await;
    assert_eq!(status, 200);
    let shown: Value = serde_json::from_str(&body).unwrap();
    let messages: Vec<&str> = shown["events"]
        .as_array()
        .unwrap()
        .iter()
        .map(|e| e["message"].as_str().unwrap())
        .collect();
    assert_eq!(messages, ["0 2", "0 3", "1 9", "0 4"]);
    assert_eq!(shown["silent"], json!(["2"]));
    server.stop().await;
}
