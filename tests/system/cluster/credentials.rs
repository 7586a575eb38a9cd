//! A cluster with keys: strangers get in nowhere, and a token gives only its rights.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use larder::{
    client::{Client, ClientKeys, Endpoint, Options as ClientOptions},
    proto::{raft::peer_client::PeerClient, v1 as pb},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::watch,
    task::JoinHandle,
};
use tonic::{Code, Request};

use crate::harness::{Cluster, Options, converges, copy_dir, larder, only, said};

/// How long anything may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// Makes a directory of keys with `larder init-keys`.
fn init_keys(home: &Path, name: &str) -> PathBuf {
    let dir = home.join(name);
    let made = larder().arg("init-keys").arg(&dir).output().unwrap();
    assert!(made.status.success(), "{}", said(&made));
    dir
}

/// What an application gets: the authority and the token for data.
fn for_application(keys: &Path) -> PathBuf {
    let dir = keys.with_extension("application");
    fs::create_dir(&dir).unwrap();
    for name in ["ca.crt", "token"] {
        fs::copy(keys.join(name), dir.join(name)).unwrap();
    }
    dir
}

fn client(cluster: &Cluster, keys: Option<&Path>) -> Client {
    let endpoints = cluster.nodes.iter().map(|node| node.endpoint().parse().unwrap()).collect();
    let keys = keys.map(|dir| ClientKeys::open(dir, ClientKeys::DEFAULT_NAME).unwrap());
    let options = ClientOptions { keys, wait_for_ready: false, ..ClientOptions::default() };
    Client::new(endpoints, options).unwrap()
}

async fn with_keys(more: &[&str]) -> (Cluster, PathBuf, tempfile::TempDir) {
    let home = tempfile::tempdir().unwrap();
    let keys = init_keys(home.path(), "keys");
    let mut options = Options::with("--keys-dir", keys.display());
    options.args.extend(more.iter().map(|arg| (*arg).to_owned()));
    (Cluster::start(&options).await, keys, home)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_those_with_keys_get_in() {
    let (cluster, keys, home) = with_keys(&[]).await;
    let administrator = client(&cluster, Some(&keys));
    administrator.set("a-secret-key", "a-secret-value").await.unwrap();
    administrator.transfer_leader("").await.unwrap();

    let application = client(&cluster, Some(&for_application(&keys)));
    let found = application.get("a-secret-key").await.unwrap().found.unwrap();
    assert_eq!(found.value, "a-secret-value");
    let refused = application.transfer_leader("").await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");
    assert!(refused.to_string().contains("the role data may not call TransferLeader"), "{refused}");

    let term = administrator.status(&endpoint(&cluster)).await.unwrap().raft.term;
    let stranger = init_keys(home.path(), "other");
    for keys in [None, Some(&*stranger)] {
        assert!(client(&cluster, keys).get("key").await.is_err());
    }
    // The port for other nodes answers nobody without a certificate of this cluster.
    let peer = cluster.nodes[0].socket(1);
    let mut plain = PeerClient::connect(format!("http://{peer}")).await.unwrap();
    plain.hello(larder::proto::raft::HelloRequest::default()).await.unwrap_err();
    let foreign = larder::credentials::NodeKeys::open(&stranger).unwrap();
    let dial = larder::net::DialTls::new(move || Ok(foreign.to_peers()));
    let connector = larder::net::Connector::system(&peer).with_tls(Some(dial));
    let refused = connector.open().await.unwrap_err().to_string();
    assert!(refused.starts_with("TLS failed: "), "{refused}");
    assert_eq!(administrator.status(&endpoint(&cluster)).await.unwrap().raft.term, term);

    let tokens = ["token", "admin-token"].map(|name| fs::read_to_string(keys.join(name)).unwrap());
    for node in &cluster.nodes {
        let (log, (code, metrics)) = (node.output(), node.http("/metrics").await.unwrap());
        assert_eq!(code, 200);
        for secret in [tokens[0].trim(), tokens[1].trim(), "a-secret-value", "a-secret-key"] {
            assert!(!log.contains(secret) && !metrics.contains(secret), "{secret}: {log}{metrics}");
        }
        for token in &tokens {
            let found = files_with(&node.data, token.trim());
            assert!(found.is_empty(), "a token is in {found}");
        }
        assert!(!files_with(&node.data, "a-secret-value").is_empty(), "the search finds values");
    }
    let audited = cluster.nodes.iter().any(|node| {
        node.output().lines().any(|line| line.contains("audit") && line.contains("TransferLeader"))
    });
    assert!(audited, "the leader transfer is in the log");
}

/// The names of the files below `dir` that contain `text`.
fn files_with(dir: &Path, text: &str) -> String {
    let found = Command::new("grep").args(["-rlF", "--", text]).arg(dir).output().unwrap();
    String::from_utf8(found.stdout).unwrap()
}

fn endpoint(cluster: &Cluster) -> Endpoint {
    cluster.nodes[0].endpoint().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_without_tls_need_a_token_if_they_are_allowed() {
    let (cluster, keys, _home) = with_keys(&["--plaintext", "clients"]).await;
    let mut cache = only(&cluster.nodes[0]).cache();
    let refused = cache.get(pb::GetRequest { key: "k".into(), ..Default::default() }).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unauthenticated);
    let mut request = Request::new(pb::SetRequest { key: "k".into(), ..Default::default() });
    let token = fs::read_to_string(keys.join("token")).unwrap();
    let header = format!("Bearer {}", token.trim()).parse().unwrap();
    request.metadata_mut().insert("authorization", header);
    cache.set(request).await.unwrap();
}

/// One node that accepts tokens without TLS, so that a test can send any text as a token.
async fn node_with(keys: &Path) -> Cluster {
    let mut options = Options { nodes: 1, ..Options::with("--keys-dir", keys.display()) };
    options.args.extend(["--plaintext", "clients"].map(str::to_owned));
    Cluster::start(&options).await
}

/// The status code of a write with this token.
async fn write_with(cluster: &Cluster, token: &str) -> Code {
    let mut request = Request::new(pb::SetRequest { key: "k".into(), ..Default::default() });
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    let mut cache = only(&cluster.nodes[0]).cache();
    cache.set(request).await.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_that_is_commented_out_is_refused() {
    let home = tempfile::tempdir().unwrap();
    let keys = init_keys(home.path(), "keys");
    let files = ["token", "admin-token"].map(|name| {
        let old = fs::read_to_string(keys.join(name)).unwrap().trim().to_owned();
        fs::write(keys.join(name), format!("#{old}\nthe-new-secret-of-{name} # since May\n"))
            .unwrap();
        (name, old)
    });
    let cluster = node_with(&keys).await;
    for (name, old) in files {
        assert_eq!(write_with(&cluster, &format!("the-new-secret-of-{name}")).await, Code::Ok);
        assert_eq!(write_with(&cluster, &old).await, Code::Unauthenticated);
        assert_eq!(write_with(&cluster, &format!("#{old}")).await, Code::Unauthenticated);
        let log = cluster.nodes[0].output();
        assert!(log.contains(&format!("line 1 of `{name}` looks like a token")), "{log}");
        assert!(log.contains("`password` differs"), "{log}");
        assert!(!log.contains(&old) && !log.contains("the-new-secret"), "{log}");
    }
    // Clients skip the comments, too.
    client(&cluster, Some(&keys)).set("key", "value").await.unwrap();
    client(&cluster, Some(&for_application(&keys))).set("key", "value").await.unwrap();
}

/// Runs the commands of "Rotate credentials" in docs/security.md.
#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_rotated_as_the_manual_says() {
    let page = include_str!("../../../docs/security.md");
    let section = page.split("\n## ").find(|part| part.starts_with("Rotate credentials")).unwrap();
    let (on_hosts, _) = section.split_once("### Rotation on Kubernetes").unwrap();
    let blocks = on_hosts.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let steps: Vec<&str> = blocks.collect();
    assert_eq!(steps.len(), 2, "one step adds a token, and one removes the old token");

    let home = tempfile::tempdir().unwrap();
    let keys = init_keys(home.path(), "keys");
    let run = |step: &str| {
        let done =
            Command::new("sh").args(["-ec", step]).current_dir(home.path()).output().unwrap();
        assert!(done.status.success(), "{step}: {}", said(&done));
    };
    let read = |name: &str| fs::read_to_string(keys.join(name)).unwrap();
    let cluster = node_with(&keys).await;
    let becomes = async |token: &str, expected: Code| {
        converges("the node to read its tokens", PATIENCE, async || {
            let code = write_with(&cluster, token).await;
            if code == expected { Ok(()) } else { Err(format!("{code:?}")) }
        })
        .await;
    };

    let old = read("password");
    run(steps[0]);
    let new = read("password");
    assert_ne!(new, old);
    becomes(&new, Code::Ok).await;
    assert_eq!(write_with(&cluster, &old).await, Code::Ok);

    run(steps[1]);
    becomes(&old, Code::Unauthenticated).await;
    assert_eq!(write_with(&cluster, &read("password")).await, Code::Ok);
    assert_eq!(files_with(&keys, &old), "", "no file has the old token");
}

/// Restarts the nodes one by one, with these arguments beside those that they began with.
async fn restart_with(cluster: &mut Cluster, arguments: &[&str], usual: usize) {
    for node in &mut cluster.nodes {
        node.terminate();
        let exit = node.exit(PATIENCE).await;
        assert_eq!(exit.code, Some(0), "{}", exit.log);
        node.args.truncate(usual);
        node.args.extend(arguments.iter().map(|argument| (*argument).to_owned()));
        node.start();
        node.wait_ready(PATIENCE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_cluster_gets_keys_without_a_failed_request() {
    let home = tempfile::tempdir().unwrap();
    let keys = init_keys(home.path(), "keys");
    let mut cluster = Cluster::start(&Options::default()).await;
    let usual = cluster.nodes[0].args.len();
    let keys_dir = keys.to_str().unwrap();

    let old = Writes::start(client(&cluster, None));
    old.more(20).await;
    restart_with(&mut cluster, &["--keys-dir", keys_dir, "--plaintext", "all"], usual).await;
    old.more(20).await;
    let new = Writes::start(client(&cluster, Some(&for_application(&keys))));
    new.more(20).await;
    old.finish().await;
    for node in &cluster.nodes {
        converges("the last connection without TLS to end", PATIENCE, async || {
            let (_, metrics) = node.http("/metrics").await?;
            let open = "larder_plaintext_connections_open ";
            let line = metrics.lines().find(|line| line.starts_with(open)).unwrap_or("none");
            if line.ends_with(" 0") { Ok(()) } else { Err(line.to_owned()) }
        })
        .await;
    }
    restart_with(&mut cluster, &["--keys-dir", keys_dir], usual).await;
    new.more(20).await;
    new.finish().await;
    assert!(client(&cluster, None).get("key").await.is_err(), "now it is closed");
}

/// The nodes get a new authority, certificate and tokens at different times. In the end they refuse
/// the old ones.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 11 minutes, so only the exhaustive run has it"]
async fn all_keys_are_replaced_without_a_failed_request() {
    let home = tempfile::tempdir().unwrap();
    let (old, new) = (init_keys(home.path(), "old"), init_keys(home.path(), "new"));
    let mut cluster = Cluster::prepare(&Options::default());
    for node in &mut cluster.nodes {
        let dir = home.path().join(node.ordinal.to_string());
        copy_dir(&old, &dir);
        node.args.extend(["--keys-dir".to_owned(), dir.to_str().unwrap().to_owned()]);
    }
    cluster.start_all();
    cluster.wait_ready().await;

    // Clients trust both authorities before the nodes change.
    let application = for_application(&old);
    let both = |name: &str| {
        let text = |dir: &Path| fs::read_to_string(dir.join(name)).unwrap();
        text(&new) + &text(&old)
    };
    fs::write(application.join("ca.crt"), both("ca.crt")).unwrap();
    let writes = Writes::start(client(&cluster, Some(&application)));
    for node in &cluster.nodes {
        let dir = home.path().join(node.ordinal.to_string());
        for name in ["ca.crt", "tls.crt", "tls.key"] {
            fs::copy(new.join(name), dir.join(name)).unwrap();
        }
        for name in ["token", "admin-token"] {
            fs::write(dir.join(name), both(name)).unwrap();
        }
        converges("the node to use its new keys", PATIENCE, async || {
            let is_done = node.output().contains("the credentials have changed");
            if is_done { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        writes.more(10).await;
    }
    // A thief has the old key, trusts the new authority, and is connected.
    fs::write(old.join("ca.crt"), both("ca.crt")).unwrap();
    let foreign = larder::credentials::NodeKeys::open(&old).unwrap();
    let dial = larder::net::DialTls::new(move || Ok(foreign.to_peers()));
    let peer = larder::net::Connector::system(&cluster.nodes[0].socket(1));
    let channel = tonic::transport::Endpoint::from_static("http://larder")
        .connect_with_connector(peer.with_tls(Some(dial.clone())))
        .await
        .unwrap();
    let mut thief = PeerClient::new(channel);
    thief.hello(larder::proto::raft::HelloRequest::default()).await.unwrap();
    for node in &cluster.nodes {
        converges("the old authority to be refused", Duration::from_secs(900), async || {
            // Each of these clients opens its own connection.
            client(&cluster, Some(&application)).set("key", "value").await.expect("no write fails");
            let peer = larder::net::Connector::system(&node.socket(1));
            let mut stream = peer.with_tls(Some(dial.clone())).open().await.unwrap();
            // A node speaks first, but only to who gets in.
            match stream.read_u8().await {
                Ok(_) => Err("it is accepted".to_owned()),
                Err(_) => Ok(()),
            }
        })
        .await;
    }
    thief.hello(larder::proto::raft::HelloRequest::default()).await.unwrap_err();
    // Only the new keys are left, for clients and for a node that starts.
    writes.more(10).await;
    let new_clients = Writes::start(client(&cluster, Some(&for_application(&new))));
    for node in &mut cluster.nodes {
        node.terminate();
        node.exit(PATIENCE).await;
        node.start();
        node.wait_ready(PATIENCE).await;
        new_clients.more(10).await;
    }
    writes.finish().await;
    new_clients.finish().await;
}

/// Writes a key again and again. None of the writes may fail.
struct Writes {
    done: watch::Receiver<u32>,
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Writes {
    fn start(client: Client) -> Self {
        let ((count, done), (stop, stopped)) = (watch::channel(0), watch::channel(false));
        let task = tokio::spawn(async move {
            let mut pace = tokio::time::interval(Duration::from_millis(5));
            while !*stopped.borrow() {
                pace.tick().await;
                client.set("key", "value").await.expect("no write fails");
                count.send_modify(|count| *count += 1);
            }
        });
        Self { done, stop, task }
    }

    /// Waits for this many more writes.
    async fn more(&self, count: u32) {
        let mut done = self.done.clone();
        let enough = *done.borrow() + count;
        done.wait_for(|done| *done >= enough).await.expect("the writes go on");
    }

    async fn finish(self) {
        self.stop.send_replace(true);
        self.task.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_keys_does_not_open_a_port_to_others() {
    let mut cluster = Cluster::prepare(&Options { nodes: 1, ..Options::default() });
    let node = &mut cluster.nodes[0];
    let at = node.args.iter().position(|arg| arg == "--peer-addr").unwrap();
    node.args[at + 1] = "0.0.0.0:0".into();
    node.start();
    let exit = node.exit(Duration::from_secs(30)).await;
    assert_eq!(exit.code, Some(2), "{}", exit.log);
    assert!(exit.log.contains("larder init-keys"), "{}", exit.log);
    node.args.push("--insecure".into());
    cluster.start_all();
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_arrive_late_let_the_node_start() {
    let home = tempfile::tempdir().unwrap();
    let (made, late) = (init_keys(home.path(), "made"), home.path().join("late"));
    let mut cluster =
        Cluster::prepare(&Options { nodes: 1, ..Options::with("--keys-dir", late.display()) });
    let node = &mut cluster.nodes[0];
    node.set_arg("--log-format", "json".into());
    // First no file, then one of a write in progress.
    for begun in [false, true] {
        if begun {
            copy_dir(&made, &late);
            fs::write(late.join("tls.crt"), "-----BEGIN CERTIFICATE-----").unwrap();
        }
        node.start();
        let exit = node.exit(Duration::from_secs(30)).await;
        assert_eq!(exit.code, Some(1), "a service manager tries again: {}", exit.log);
        let last = exit.log.lines().last().unwrap();
        let last: serde_json::Value = serde_json::from_str(last).expect("the log is JSON");
        assert!(last["message"].as_str().unwrap().contains("cannot use the credentials"), "{last}");
    }
    fs::copy(made.join("tls.crt"), late.join("tls.crt")).unwrap();
    node.start();
    node.wait_ready(PATIENCE).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_reads_and_writes_only_its_part() {
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("roles.toml");
    let hash = ring::digest::digest(&ring::digest::SHA256, b"a-token-for-the-cart");
    let digits: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let role =
        format!("[roles.cart]\ntokens = [\"sha256:{digits}\"]\nwrite = [\"default/cart:\"]\n");
    fs::write(&file, role).unwrap();
    let (cluster, keys, _home) = with_keys(&["--access-file", file.to_str().unwrap()]).await;
    let application = for_application(&keys);
    fs::write(application.join("token"), "a-token-for-the-cart\n").unwrap();
    client(&cluster, Some(&keys)).set("price:7", "9").await.unwrap();
    let cart = client(&cluster, Some(&application));
    cart.set("cart:7", "a book").await.unwrap();
    for refused in [
        cart.get("price:7").await.map(drop),
        cart.set("price:7", "0").await.map(drop),
        cart.delete_prefix("c").await.map(drop),
    ] {
        assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
    }
}

/// Makes an authority, and with it a directory of keys for each of these names.
fn own_pki(home: &Path, names: [(&str, rcgen::SanType); 2]) -> [PathBuf; 2] {
    let mut authority = rcgen::CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let ca = authority.self_signed(&key).unwrap().pem();
    let issuer = rcgen::Issuer::new(authority, key);
    names.map(|(folder, name)| {
        let mut certificate = rcgen::CertificateParams::new(Vec::new()).unwrap();
        certificate.subject_alt_names = vec![name];
        certificate.extended_key_usages = vec![
            rcgen::ExtendedKeyUsagePurpose::ServerAuth,
            rcgen::ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = certificate.signed_by(&key, &issuer).unwrap();
        let dir = home.join(folder);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("ca.crt"), &ca).unwrap();
        fs::write(dir.join("tls.crt"), certificate.pem()).unwrap();
        fs::write(dir.join("tls.key"), key.serialize_pem()).unwrap();
        dir
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_gives_a_role() {
    let home = tempfile::tempdir().unwrap();
    let dns = rcgen::SanType::DnsName("larder".try_into().unwrap());
    let uri = rcgen::SanType::URI("spiffe://shop/cart".try_into().unwrap());
    let [nodes, cart] = own_pki(home.path(), [("nodes", dns), ("cart", uri)]);
    let file = home.path().join("roles.toml");
    let role =
        "[roles.cart]\ncertificates = [\"spiffe://shop/cart\"]\nwrite = [\"default/cart:\"]\n";
    fs::write(&file, role).unwrap();
    let mut options = Options::with("--keys-dir", nodes.display());
    options.args.extend(["--access-file".into(), file.display().to_string()]);
    let cluster = Cluster::start(&options).await;
    let shown = ClientKeys::open(&cart, ClientKeys::DEFAULT_NAME).unwrap();
    let cart = client(&cluster, Some(&cart));
    cart.set("cart:7", "a book").await.unwrap();
    assert_eq!(cart.get("price:7").await.unwrap_err().code(), Code::PermissionDenied);
    // A Redis client needs no password either.
    let dial = larder::net::DialTls::new(move || Ok(shown.tls().unwrap().unwrap()));
    let redis = larder::net::Connector::system(&cluster.nodes[0].socket(3));
    let mut redis = redis.with_tls(Some(dial)).open().await.unwrap();
    redis.write_all(b"GET cart:7\r\nSET price:7 0\r\nQUIT\r\n").await.unwrap();
    let mut replies = String::new();
    redis.read_to_string(&mut replies).await.unwrap();
    assert!(
        replies.starts_with("$6\r\na book\r\n-NOPERM the role cart may not write"),
        "{replies}"
    );
    // The nodes' own certificate has no role, and neither has a client without any.
    let stranger = client(&cluster, Some(&nodes));
    let refused = stranger.get("cart:7").await.unwrap_err().to_string();
    assert!(refused.contains("has no token"), "{refused}");
}
