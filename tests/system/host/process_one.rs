//! Larder as process 1 of a container: without default signal handlers and without a shell, SIGTERM
//! must still stop it in an orderly way. In a pod, its member name is the ordinal at the end of the
//! hostname.

use std::{fs, process::Command, time::Duration};

use super::harness::{Cluster, Options, eventually, signal};

/// Runs a command as process 1 of a new PID namespace.
const UNSHARE: &[&str] = &["unshare", "--pid", "--fork", "--kill-child"];

/// What this machine lacks for the test, or `None`.
pub fn missing() -> Option<String> {
    let tried = Command::new(UNSHARE[0]).args(&UNSHARE[1..]).arg("true").output();
    match tried {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "it needs a PID namespace: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(e) => Some(format!("it needs unshare: {e}")),
    }
}

pub async fn sigterm_stops_it_cleanly() {
    let mut cluster = Cluster::prepare(&Options::default());
    for node in &mut cluster.nodes {
        node.wrapper = UNSHARE.iter().map(|s| (*s).to_owned()).collect();
    }
    cluster.start_all();
    cluster.wait_ready().await;
    cluster.client(0).set("key", "value").await.unwrap();
    for node in &mut cluster.nodes {
        signal("TERM", only_child(node.pid()));
        let exit = node.exit(Duration::from_secs(20)).await;
        assert_eq!(exit.code, Some(0), "said: {}", exit.log);
        node.start();
        node.wait_ready(Duration::from_secs(30)).await;
    }
    let read = async || cluster.client(0).get("key").await.map_err(|e| e.to_string());
    let value = eventually("the value", Duration::from_secs(10), read).await;
    assert_eq!(value.as_deref(), Some(b"value".as_slice()));
}

/// The command prefix that runs a program in a new namespace with this hostname.
fn with_hostname(name: &str) -> Vec<String> {
    let script = format!("echo {name} > /proc/sys/kernel/hostname && exec \"$@\"");
    ["unshare", "--uts", "sh", "-c", &script, "sh"].map(str::to_owned).to_vec()
}

/// What this machine lacks for changing the hostname, or `None`.
pub fn hostname_missing() -> Option<String> {
    let command = with_hostname("larder-0");
    let tried = Command::new(&command[0]).args(&command[1..]).arg("true").output();
    match tried {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(format!(
            "it needs a UTS namespace: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )),
        Err(e) => Some(format!("it needs unshare: {e}")),
    }
}

pub async fn the_hostname_gives_the_name_or_a_clear_error() {
    let mut cluster = Cluster::prepare(&Options { nodes: 1, ..Options::with("--seeds", "0") });
    let node = &mut cluster.nodes[0];
    let at = node.args.iter().position(|arg| arg == "--name").unwrap();
    node.args.drain(at..at + 4);
    node.args.extend(["--peer-template".to_owned(), "larder-{name}.invalid:7401".to_owned()]);

    node.wrapper = with_hostname("worker");
    node.start();
    let exit = node.exit(Duration::from_secs(10)).await;
    assert_eq!(exit.code, Some(2), "said: {}", exit.log);
    for word in ["hostname \"worker\"", "ordinal", "--name"] {
        assert!(exit.log.contains(word), "{word} is missing in: {}", exit.log);
    }
    assert!(!node.data.join("identity").exists(), "nothing was formatted");

    node.wrapper = with_hostname("larder-0");
    node.start();
    cluster.wait_ready().await;
    let status = cluster.status(0).await.unwrap();
    assert_eq!(status.header.unwrap().node.unwrap().name, "0");
}

/// The process that `unshare` started.
fn only_child(parent: u32) -> u32 {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).unwrap();
    children.trim().parse().unwrap_or_else(|_| panic!("one child of {parent}, not {children:?}"))
}
