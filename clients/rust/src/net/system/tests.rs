use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
};

use simple_dns::{Packet, RCODE, ResourceRecord, TYPE, rdata::RData};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, UdpSocket},
};

use super::*;

/// One hour, in seconds: any cached answer would outlive the test.
const TTL: u32 = 3600;

/// The server fails for names with this address.
const FAILS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Full names and their addresses. A name without addresses exists; a missing name does not.
type Zone = BTreeMap<&'static str, Vec<IpAddr>>;

/// A simulated DNS server, and the files of a machine that uses it.
struct Machine {
    dir: TempDir,
    resolver: SystemResolver,
    zone: Arc<Mutex<Zone>>,
    asked: Arc<Mutex<Vec<String>>>,
    cache: Arc<Mutex<Option<Cache>>>,
    truncates: Arc<AtomicBool>,
}

/// The cached answers by name and type, if the server caches as CoreDNS does.
type Cache = BTreeMap<(String, u16), Vec<u8>>;

impl Machine {
    async fn new(hosts: &str, resolv_conf: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = SystemResolver {
            hosts: dir.path().join("hosts"),
            resolv_conf: dir.path().join("resolv.conf"),
            dns_port: socket.local_addr().unwrap().port(),
        };
        let (zone, asked) = (Arc::<Mutex<Zone>>::default(), Arc::<Mutex<Vec<String>>>::default());
        let cache = Arc::<Mutex<Option<Cache>>>::default();
        let truncates = Arc::<AtomicBool>::default();
        let server = serve(socket, zone.clone(), asked.clone(), cache.clone(), truncates.clone());
        tokio::spawn(server);
        let machine = Self { dir, resolver, zone, asked, cache, truncates };
        machine.write("hosts", hosts);
        machine.write("resolv.conf", resolv_conf);
        machine
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.dir.path().join(file), text).unwrap();
    }

    fn set(&self, name: &'static str, addresses: &[&str]) {
        let addresses = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        self.zone.lock().unwrap().insert(name, addresses);
    }

    /// Makes the server repeat its first answer to each question from now on.
    fn remember(&self) {
        *self.cache.lock().unwrap() = Some(Cache::new());
    }

    /// Makes the server report every answer over UDP as too long from now on.
    fn truncate(&self) {
        self.truncates.store(true, Ordering::Relaxed);
    }

    async fn resolve(&self, host: &str) -> Result<Vec<String>, String> {
        let found = self.resolver.resolve(host, 7401).await?;
        Ok(found.iter().map(ToString::to_string).collect())
    }

    /// The names that the server was asked for since the last call, in order and without
    /// repetitions.
    fn asked(&self) -> Vec<String> {
        let mut asked = std::mem::take(&mut *self.asked.lock().unwrap());
        asked.dedup();
        asked
    }
}

/// Answers every question from the zone, with a TTL of an hour.
async fn serve(
    socket: UdpSocket,
    zone: Arc<Mutex<Zone>>,
    asked: Arc<Mutex<Vec<String>>>,
    cache: Arc<Mutex<Option<Cache>>>,
    truncates: Arc<AtomicBool>,
) {
    let mut buffer = [0; 4096];
    while let Ok((length, from)) = socket.recv_from(&mut buffer).await {
        let question = &mut buffer[..length];
        let (name, kind, mut answer) = answer(question, &zone);
        asked.lock().unwrap().push(name.clone());
        if truncates.load(Ordering::Relaxed) {
            answer.truncate(length);
            answer[2] |= 2;
            answer[6..12].fill(0);
        }
        if let Some(cache) = &mut *cache.lock().unwrap() {
            answer = cache.entry((name, kind)).or_insert(answer).clone();
            answer[..2].copy_from_slice(&buffer[..2]);
        }
        socket.send_to(&answer, from).await.unwrap();
    }
}

/// Answers one question per TCP connection.
async fn serve_tcp(listener: TcpListener, zone: Arc<Mutex<Zone>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut question = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut question).await.unwrap();
        let (_, _, answer) = answer(&mut question, &zone);
        stream.write_u16(answer.len() as u16).await.unwrap();
        stream.write_all(&answer).await.unwrap();
    }
}

/// Returns the name and type of a question, and the answer.
fn answer(question: &mut [u8], zone: &Mutex<Zone>) -> (String, u16, Vec<u8>) {
    // The parser rejects unassigned types, so it sees every question as one for IPv4.
    let kind_at = question.len() - 4..question.len() - 2;
    let kind = u16::from_be_bytes(question[kind_at.clone()].try_into().unwrap());
    question[kind_at.clone()].copy_from_slice(&u16::from(TYPE::A).to_be_bytes());
    let query = Packet::parse(question).unwrap();
    let name = format!("{}.", query.questions[0].qname).to_lowercase();

    let mut answer = Packet::new_reply(query.id());
    answer.questions = query.questions.clone();
    let found = zone.lock().unwrap().get(name.as_str()).cloned();
    if found.is_none() {
        *answer.rcode_mut() = RCODE::NameError;
    } else if found == Some(vec![FAILS]) {
        *answer.rcode_mut() = RCODE::ServerFailure;
        return (name, kind, answer.build_bytes_vec().unwrap());
    }
    let data = found.unwrap_or_default().into_iter().map(|ip| match ip {
        IpAddr::V4(ip) => RData::A(ip.into()),
        IpAddr::V6(ip) => RData::AAAA(ip.into()),
    });
    let owner = &query.questions[0].qname;
    answer.answers = data
        .filter(|data| u16::from(data.type_code()) == kind)
        .map(|data| ResourceRecord::new(owner.clone(), simple_dns::CLASS::IN, TTL, data))
        .collect();
    let mut answer = answer.build_bytes_vec().unwrap();
    answer[kind_at].copy_from_slice(&kind.to_be_bytes());
    (name, kind, answer)
}

const POD: &str =
    "search ns.svc.cluster.local svc.cluster.local\nnameserver 127.0.0.1\noptions ndots:5\n";
const FULL: &str = "larder-0.larder-headless.ns.svc.cluster.local.";

#[tokio::test]
async fn a_search_domain_that_fails_does_not_hide_the_next_one() {
    let machine = Machine::new("", POD).await;
    machine.set("node-a.ns.svc.cluster.local.", &["0.0.0.0"]);
    machine.set("node-a.svc.cluster.local.", &["10.78.1.2"]);
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.78.1.2:7401"]);
}

#[tokio::test]
async fn an_ip_address_resolves_to_itself() {
    let machine = Machine::new("", POD).await;
    assert_eq!(machine.resolve("10.0.0.1").await.unwrap(), ["10.0.0.1:7401"]);
    assert_eq!(machine.resolve("::1").await.unwrap(), ["[::1]:7401"]);
    assert!(machine.asked().is_empty());
}

#[tokio::test]
async fn neither_failures_nor_answers_are_cached() {
    let machine = Machine::new("", POD).await;
    assert_eq!(machine.resolve(FULL).await.unwrap_err(), "there is no such name (asked 127.0.0.1)");
    machine.set(FULL, &[]);
    assert_eq!(
        machine.resolve(FULL).await.unwrap_err(),
        "the name has no address (asked 127.0.0.1)"
    );
    for address in ["10.78.1.2", "10.78.3.4"] {
        machine.set(FULL, &[address]);
        assert_eq!(machine.resolve(FULL).await.unwrap(), [format!("{address}:7401")]);
    }
    assert_eq!(machine.asked(), [FULL], "a name that ends in a dot skips the search list");
}

#[tokio::test]
async fn a_new_name_is_found_although_its_server_caches_failures() {
    let machine = Machine::new("", POD).await;
    machine.remember();
    for _ in 0..5 {
        assert_eq!(
            machine.resolve(FULL).await.unwrap_err(),
            "there is no such name (asked 127.0.0.1)"
        );
    }
    machine.set(FULL, &["10.78.1.2"]);
    assert_eq!(machine.resolve(FULL).await.unwrap(), ["10.78.1.2:7401"]);
}

#[tokio::test]
async fn both_families_are_found_and_ipv4_comes_first() {
    let machine = Machine::new("", POD).await;
    machine.set(FULL, &["2001:db8::1", "10.78.1.2"]);
    assert_eq!(machine.resolve(FULL).await.unwrap(), ["10.78.1.2:7401", "[2001:db8::1]:7401"]);
    machine.set(FULL, &["2001:db8::1"]);
    assert_eq!(machine.resolve(FULL).await.unwrap(), ["[2001:db8::1]:7401"]);
}

#[tokio::test]
async fn a_short_name_uses_the_search_list() {
    let machine = Machine::new("", POD).await;
    machine.set(FULL, &["10.78.1.2"]);
    assert_eq!(machine.resolve("larder-0.larder-headless").await.unwrap(), ["10.78.1.2:7401"]);
    assert_eq!(machine.asked()[0], FULL);
    machine.set("larder.example.", &["10.78.1.3"]);
    assert_eq!(machine.resolve("larder.example").await.unwrap(), ["10.78.1.3:7401"]);
    let search = ["larder.example.ns.svc.cluster.local.", "larder.example.svc.cluster.local."];
    assert_eq!(machine.asked().last().unwrap(), "larder.example.", "the unchanged name comes last");
    machine.write(
        "resolv.conf",
        "search ns.svc.cluster.local svc.cluster.local\nnameserver 127.0.0.1\n",
    );
    assert_eq!(machine.resolve("larder.example").await.unwrap(), ["10.78.1.3:7401"]);
    assert!(
        !machine.asked().iter().any(|name| search.contains(&name.as_str())),
        "with enough dots, the unchanged name comes first"
    );
}

#[tokio::test]
async fn the_hosts_file_comes_first_and_is_read_each_time() {
    let machine =
        Machine::new("10.0.0.7 node-a.example node-a # this one\n::1 node-a\n", POD).await;
    machine.set("node-a.ns.svc.cluster.local.", &["10.9.9.9"]);
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.0.0.7:7401", "[::1]:7401"]);
    assert_eq!(machine.resolve("Node-A.example").await.unwrap(), ["10.0.0.7:7401"]);
    assert!(machine.asked().is_empty());
    machine.write("hosts", "10.0.0.8 node-a\n");
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.0.0.8:7401"]);
    machine.write("hosts", "");
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.9.9.9:7401"]);
}

#[tokio::test]
async fn without_settings_the_local_server_is_asked() {
    let machine = Machine::new("", "# nothing\n").await;
    machine.set("node-a.", &["10.0.0.7"]);
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.0.0.7:7401"]);
    fs::remove_file(machine.dir.path().join("resolv.conf")).unwrap();
    fs::remove_file(machine.dir.path().join("hosts")).unwrap();
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.0.0.7:7401"]);
    assert_eq!(machine.resolve("localhost").await.unwrap(), ["127.0.0.1:7401", "[::1]:7401"]);
}

#[tokio::test]
async fn names_with_underscores_are_accepted() {
    let machine = Machine::new("", "nameserver 127.0.0.1\n").await;
    machine.set("node_a.", &["10.0.0.7"]);
    assert_eq!(machine.resolve("node_a").await.unwrap(), ["10.0.0.7:7401"]);
    let long = format!("{}.example", "a".repeat(64));
    assert!(machine.resolve(&long).await.unwrap_err().starts_with("it is not a DNS name: "));
}

/// 60 addresses exceed the 512 bytes that every client accepts over UDP.
#[tokio::test]
async fn a_long_answer_is_fetched_over_tcp() {
    // The port of the UDP server may be in use for TCP.
    let (machine, listener) = loop {
        let machine = Machine::new("", POD).await;
        let address = ("127.0.0.1", machine.resolver.dns_port);
        if let Ok(listener) = TcpListener::bind(address).await {
            break (machine, listener);
        }
    };
    machine.truncate();
    let many: Vec<String> = (0..60).map(|last| format!("10.78.1.{last}")).collect();
    machine.set(FULL, &many.iter().map(String::as_str).collect::<Vec<_>>());
    tokio::spawn(serve_tcp(listener, machine.zone.clone()));
    assert_eq!(machine.resolve(FULL).await.unwrap().len(), 60);
    assert!(!machine.asked().is_empty());
    machine.write("resolv.conf", "options use-vc\n");
    assert_eq!(machine.resolve(FULL).await.unwrap().len(), 60);
    assert!(machine.asked().is_empty(), "nothing is asked over UDP");
}

#[tokio::test]
async fn a_dead_server_causes_no_timeout() {
    let machine = Machine::new("", "nameserver 127.0.0.9\nnameserver 127.0.0.1\n").await;
    // This server receives questions but never answers.
    let _silent = UdpSocket::bind(("127.0.0.9", machine.resolver.dns_port)).await.unwrap();
    machine.set("node-a.", &["10.0.0.7"]);
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.0.0.7:7401"]);
}

#[tokio::test]
async fn an_unreachable_server_is_named_in_the_error() {
    let machine = Machine::new("", POD).await;
    // No process listens on the port of a closed socket.
    let port = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
    let resolver = SystemResolver { dns_port: port, ..machine.resolver.clone() };
    let why = resolver.resolve(FULL, 7401).await.unwrap_err();
    assert!(why.ends_with("(asked 127.0.0.1)"), "{why}");
}

#[tokio::test]
async fn strange_settings_do_not_end_lookups() {
    let machine = Machine::new("\u{feff}10.0.0.7 node-a\r\n", "").await;
    machine.set(FULL, &["10.78.1.2"]);
    for conf in [
        "options strict-error retrans:1 timeout:1s\nport 53\nnameserver 127.0.0.1\n",
        "nameserver nonsense\n",
        "\u{feff}nameserver 127.0.0.1\r\n",
        "",
    ] {
        machine.write("resolv.conf", conf);
        assert_eq!(machine.resolve(FULL).await.unwrap(), ["10.78.1.2:7401"], "{conf:?}");
    }
    assert_eq!(machine.resolve("node-a").await.unwrap(), ["10.0.0.7:7401"]);
    fs::remove_file(machine.dir.path().join("resolv.conf")).unwrap();
    fs::create_dir(machine.dir.path().join("resolv.conf")).unwrap();
    assert_eq!(machine.resolve(FULL).await.unwrap(), ["10.78.1.2:7401"]);
}

#[tokio::test]
async fn options_decide_how_servers_are_asked() {
    let machine = Machine::new("", "options no-aaaa no-tld-query\n").await;
    machine.set("node-a.", &["10.0.0.7"]);
    machine.set("node.example.", &["2001:db8::1", "10.0.0.7"]);
    assert_eq!(machine.resolve("node.example").await.unwrap(), ["10.0.0.7:7401"]);
    assert!(machine.resolve("node-a").await.is_err(), "a name without dots is no full name");

    // This server receives questions but never answers.
    let silent = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let port = silent.local_addr().unwrap().port();
    let resolver = SystemResolver { dns_port: port, ..machine.resolver.clone() };
    for attempts in 1..=3 {
        machine.write("resolv.conf", &format!("options no-aaaa attempts:{attempts}\n"));
        // With the final dot, this is the only full name.
        let why = resolver.resolve("node.example.", 7401).await.unwrap_err();
        assert!(why.contains("no name server answered in time"), "{why}");
        let (mut asked, mut question) = (0, [0; 512]);
        while let Ok(length) = silent.try_recv(&mut question) {
            // Not the question whether the name exists, which has a type of its own.
            asked += usize::from(question[length - 4..length - 2] == [0, 1]);
        }
        assert_eq!(asked, attempts);
    }
}
