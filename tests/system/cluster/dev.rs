//! `larder dev`: a cluster in one process.

use std::{
    fs,
    io::{self, Read, Write},
    net::{TcpListener, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::harness::{eventually, full_pipe, larder, said, signal};

/// How long anything may take.
const PATIENCE: Duration = Duration::from_secs(60);

/// A base port whose ports are free. Each test has a thousand ports of its own, below those that
/// the system gives to clients.
fn free_base(test: u16) -> u16 {
    let free = |base: &u16| {
        let mut ports = (0..3).flat_map(|node| (0..4).map(move |kind| base + node * 10 + kind));
        ports.all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok())
    };
    (20_000 + test * 1000..).step_by(30).take(30).find(free).unwrap()
}

fn dev(base: u16, arguments: &[&str]) -> Command {
    let mut command = larder();
    command.args(["dev", "--base-port", &base.to_string()]).args(arguments);
    command
}

/// Starts a cluster with its output in a file, and waits until that contains `text`.
async fn start(command: &mut Command, log: &Path, text: &str) -> Child {
    let output = fs::File::create(log).unwrap();
    command.stdout(output.try_clone().unwrap()).stderr(output);
    let mut child = command.spawn().unwrap();
    eventually(text, PATIENCE, async || {
        let said = fs::read_to_string(log).unwrap();
        assert!(child.try_wait().unwrap().is_none(), "it has ended: {said}");
        if said.contains(text) { Ok(()) } else { Err(said) }
    })
    .await;
    child
}

fn stop(mut child: Child, name: &str) {
    signal(name, child.id());
    assert!(child.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_named_with_the_flag_of_this_command() {
    let base = free_base(0);
    // For clients, peers, HTTP and Redis: the cluster lists only ports that it serves.
    for port in base..base + 4 {
        let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
        let refused = dev(base, &["--nodes", "1"]).stdout(Stdio::null()).output().unwrap();
        let said = said(&refused);
        assert_eq!(refused.status.code(), Some(1), "{said}");
        let names_port = said.contains(&format!("127.0.0.1:{port}: "));
        assert!(names_port && said.contains("--base-port") && !said.contains("-addr"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_with_the_data_of_three_says_what_to_do() {
    let home = tempfile::tempdir().unwrap();
    let (data, log) = (home.path().join("data").display().to_string(), home.path().join("log"));
    let base = free_base(1);
    let with_data = ["--data-dir", &data];
    stop(start(&mut dev(base, &with_data), &log, "Ctrl-C stops").await, "INT");
    let one = [&with_data[..], &["--nodes", "1"]].concat();
    let waiting = start(&mut dev(base, &one), &log, "larder dev --nodes 3 --data-dir").await;
    stop(waiting, "TERM");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_terminal_that_is_paused_does_not_keep_the_cluster_from_stopping() {
    let (_reader, writer) = full_pipe();
    let base = free_base(4);
    // The last words of a cluster that cannot start.
    let taken = TcpListener::bind(("127.0.0.1", base)).unwrap();
    let mut command = dev(base, &["--nodes", "1"]);
    command.stdout(writer.try_clone().unwrap()).stderr(writer);
    assert_eq!(command.spawn().unwrap().wait().unwrap().code(), Some(1));
    drop(taken);

    let cluster = command.spawn().unwrap();
    eventually("a write", PATIENCE, async || {
        let set = ["set", "a", "1", "--endpoints", &format!("127.0.0.1:{base}")];
        let set = larder().args(set).output().unwrap();
        if set.status.success() { Ok(()) } else { Err(said(&set)) }
    })
    .await;
    stop(cluster, "TERM");
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_and_scripts_can_be_tried() {
    let home = tempfile::tempdir().unwrap();
    let (keys, log) = (home.path().join("keys"), home.path().join("log"));
    assert!(larder().arg("init-keys").arg(&keys).output().unwrap().status.success());
    let base = free_base(2);
    let mut command = dev(base, &["--nodes", "1", "--redis-scripts", "--keys-dir"]);
    let cluster = start(command.arg(&keys), &log, "Ctrl-C stops").await;
    let set = |keys: Option<&Path>| {
        let mut command = larder();
        command.args(["set", "a", "1", "--endpoints", &format!("127.0.0.1:{base}")]);
        if let Some(keys) = keys {
            command.arg("--keys-dir").arg(keys);
        }
        command.output().unwrap()
    };
    let (stranger, friend) = (set(None), set(Some(&keys)));
    assert!(!stranger.status.success(), "{}", said(&stranger));
    assert!(friend.status.success(), "{}", said(&friend));
    // A closed terminal must not leave a cluster behind.
    stop(cluster, "HUP");
}

/// A program that types into the cluster, and reads what it says.
struct Typist {
    child: Child,
    log: PathBuf,
}

impl Typist {
    async fn start(base: u16, log: PathBuf) -> Self {
        let mut command = dev(base, &[]);
        command.stdin(Stdio::piped());
        let child = start(&mut command, &log, "Ctrl-C stops").await;
        Self { child, log }
    }

    /// Types a line, and waits for an answer with these words.
    async fn types(&mut self, line: &str, answer: &str) {
        let before = fs::read(&self.log).unwrap().len();
        writeln!(self.child.stdin.as_ref().unwrap(), "{line}").unwrap();
        eventually(answer, PATIENCE, async || {
            let said = fs::read(&self.log).unwrap();
            let said = String::from_utf8_lossy(&said[before..]).into_owned();
            if said.contains(answer) { Ok(()) } else { Err(said) }
        })
        .await;
    }
}

/// A failed test leaves no cluster behind.
impl Drop for Typist {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typed_command_lets_a_node_die_and_return() {
    let home = tempfile::tempdir().unwrap();
    let base = free_base(3);
    let mut typist = Typist::start(base, home.path().join("log")).await;
    let run = |node: u16, words: &[&str]| {
        let endpoint = format!("127.0.0.1:{}", base + node * 10);
        let output = larder().args(["--endpoints", &endpoint]).args(words).output().unwrap();
        assert!(output.status.success(), "{}", said(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    // Each dies once, so the leader is among them.
    for node in 0..3_u16 {
        let number = node.to_string();
        // A client's connection must end with the node, although it is idle.
        let mut client = TcpStream::connect(("127.0.0.1", base + node * 10 + 3)).unwrap();
        client.write_all(b"PING\r\n").unwrap();
        client.read_exact(&mut [0; 7]).unwrap();
        typist.types(&format!("stop {node}"), "the cluster keeps serving").await;
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        let ended = client.read(&mut [0]);
        assert!(!matches!(ended, Ok(1..)) && !is_timeout(&ended), "{ended:?}");
        for kind in 0..4 {
            let port = base + node * 10 + kind;
            assert!(TcpStream::connect(("127.0.0.1", port)).is_err(), "{port} is still served");
        }
        let other = (node + 1) % 3;
        run(other, &["set", "last", &number]);
        typist.types(&format!("start {node}"), "is back").await;
        assert_eq!(run(node, &["get", "last", "--local"]), format!("{number}\n"));
    }
    typist.types("stop 1", "the cluster keeps serving").await;
    typist.types("stop 1", "is stopped already").await;
    typist.types("status", "stopped").await;
    typist.types("stop 0", "no majority").await;
    typist.types("stop 2", "no majority").await;
    typist.types("start 2", "start another one").await;
    typist.types("start 0", "is back").await;
    for wrong in ["stop", "stop 7", "stop -1", "help", "\u{1b}[A", "stop 1 2"] {
        typist.types(wrong, "type stop 1, start 1 or status").await;
    }
    // The end of the input does not end the cluster.
    drop(typist.child.stdin.take());
    run(0, &["get", "last"]);
    signal("TERM", typist.child.id());
    assert!(typist.child.wait().unwrap().success());
}

fn is_timeout(read: &io::Result<usize>) -> bool {
    read.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
}
