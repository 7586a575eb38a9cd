//! The fields that commands print with `--output json`, from a node that runs for this test.

use std::{collections::BTreeSet, fs, process::Output};

use serde_json::{Deserializer, Value};

use crate::harness::{Cluster, Options, PATIENCE, eventually, larder, said};

const LOAD: &str = r#"{"key":"loaded","value":"1","ttl_ms":3600000}
{"key":"hash","hash":[{"name":"field","value":"1"}]}"#;
const TXN: &str = "if counter exists\nthen get counter\nthen set txn 1\nthen delete txn\n";

/// The commands in their order. `FOLDER` has files for them. `HTTP` is the address for probes.
const COMMANDS: [&str; 36] = [
    "set greeting hello",
    "set greeting again --return-previous",
    "set timed value --ttl 1h",
    "get timed",
    "touch timed --ttl 2h --value",
    "incr counter",
    "txn FOLDER/txn",
    "load FOLDER/load",
    "get hash",
    "scan",
    "dump",
    "backup FOLDER/backup",
    "backup --show FOLDER/backup",
    "backup FOLDER/local --local",
    "hotkeys --duration 1ms",
    "restore FOLDER/backup",
    "del greeting",
    "delete-prefix load",
    "keyspace create one --max-memory 1MiB",
    "keyspace set one --max-memory 2MiB",
    "keyspace list",
    "keyspace flush one",
    "keyspace drop one",
    "limits get",
    "limits set --max-memory 64MiB",
    "member list",
    "transfer-leader 0",
    "status",
    "events",
    "check",
    "upgrade status",
    "upgrade finish",
    "healthcheck --http-addr HTTP",
    "healthcheck --http-addr HTTP --live",
    "init-keys FOLDER/keys",
    "bench --clients 1 --warm-up 1ms --duration 50ms",
];

/// Commands that fail, each in another way.
const FAILURES: [&str; 4] =
    ["get missing", "set timed no --if-absent", "set", "keyspace drop missing"];

pub fn lines() -> Vec<String> {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let cluster = runtime.block_on(Cluster::start(&Options { nodes: 1, ..Options::default() }));
    let folder = cluster.folder("surface");
    fs::write(folder.join("load"), LOAD).unwrap();
    fs::write(folder.join("txn"), TXN).unwrap();
    let node = &cluster.nodes[0];
    let mut lines = BTreeSet::new();
    for command in COMMANDS.into_iter().chain(FAILURES) {
        let full =
            command.replace("FOLDER", folder.to_str().unwrap()).replace("HTTP", &node.socket(2));
        let mut run = larder();
        run.args(full.split(' ')).args(["--output", "json"]);
        if !command.starts_with("healthcheck") {
            run.args(["--endpoints", &node.endpoint()]);
        }
        let output =
            runtime.block_on(eventually("a bench with operations", PATIENCE, async || {
                let output = run.output().unwrap();
                // On a busy host, a bench may complete no operation in its time.
                let is_empty = said(&output).contains("no operation succeeded");
                if is_empty { Err(said(&output)) } else { Ok(output) }
            }));
        assert_eq!(
            output.status.success(),
            !FAILURES.contains(&command),
            "{command}: {}",
            said(&output)
        );
        let Output { status, stdout, stderr } = output;
        let mut words = command.split(' ');
        let name = match (words.next().unwrap(), words.next()) {
            _ if !status.success() => "an error".to_owned(),
            (name @ ("keyspace" | "limits" | "member" | "upgrade"), Some(verb)) => {
                format!("{name} {verb}")
            }
            (name, _) => name.to_owned(),
        };
        let text = if status.success() { stdout } else { stderr };
        for value in Deserializer::from_slice(&text).into_iter::<Value>() {
            fields(&value.unwrap(), &format!("{name} "), &mut lines);
        }
    }
    lines.into_iter().collect()
}

/// The path and the type of each field. A field that is null has a type in another answer.
fn fields(value: &Value, path: &str, lines: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => return,
        Value::Bool(_) => "true or false",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(items) => {
            return items.iter().for_each(|item| fields(item, &format!("{path}[]"), lines));
        }
        Value::Object(object) => {
            for (name, value) in object {
                // Those of an event depend on its kind.
                if name != "details" {
                    fields(value, &format!("{path}.{name}"), lines);
                }
            }
            return;
        }
    };
    lines.insert(format!("{path}: {kind}"));
}
