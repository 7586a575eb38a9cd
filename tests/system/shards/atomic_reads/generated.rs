//! Cases from the node's command table, on tiny data with shrunk thresholds.
//!
//! Each command that only reads is tried with [`SHAPES`] on each kind of value. A shape becomes a
//! case if a mixed state shows in its reply. A command with several keys must have such a shape.
//! Each command that writes is tried with [`STORING_SHAPES`] in the same way.

use larder::proto::v1::{self as pb, batch_operation::Operation, batch_result};

use super::judge::{Client, KINDS, pair};
use crate::harness::{Cluster, Installation, Node, Options, PATIENCE, eventually, only, timed};

/// The command `!` on the pair `@a` and `@b`. The key `{b}other` is on another shard.
const SHAPES: [&str; 2] = ["! @a @b", "! @a {b}other @b"];
/// The same where other arguments say which ones are keys.
const MOVABLE_SHAPES: [&str; 2] = ["! 2 @a @b", "! STREAMS @a @b 0 0"];
/// The command `!` stores what it has read of the pair in `@c`.
const STORING_SHAPES: [&str; 3] = ["! @c @a @b", "! @c 2 @a @b", "! XOR @c @a @b"];
/// What may follow the key of a command that has only one. It runs on both keys in a transaction.
const ARGUMENTS: [&str; 5] = ["", "2", "0 -1", "- +", "0 9"];
const SCRIPT: &str = "return(redis.call(unpack(ARGV)))";
const SWITCHES: usize = 2;

/// A row of the command table that only reads.
struct Row {
    name: String,
    arity: isize,
    has_movable_keys: bool,
    has_several_keys: bool,
}

impl Row {
    async fn all(client: &mut Client) -> Vec<Self> {
        let names = client.ask("COMMAND LIST").await.remove(0);
        let mut rows = Vec::new();
        for name in names.trim_matches(['[', ']']).split(", ") {
            let info = client.ask(&format!("COMMAND INFO {name}")).await.remove(0);
            let Some((_, rest)) = info.split_once("[readonly") else { continue };
            let (flags, rest) = rest.split_once("], ").unwrap();
            let positions: Vec<_> = rest.split(", ").collect();
            let arity = info.split(", ").nth(1).unwrap().parse().unwrap();
            let has_movable_keys = flags.contains("movablekeys");
            let has_several_keys = has_movable_keys || positions[0] != positions[1];
            // The reply of WATCH shows no state, and a state has many random replies.
            if name != "watch" && !name.contains("rand") {
                rows.push(Self { name: name.into(), arity, has_movable_keys, has_several_keys });
            }
        }
        rows
    }

    fn shapes(&self, kind: &str) -> Vec<String> {
        let [a, b] = pair(kind);
        let fill = |shape: &str| shape.replace('!', &self.name).replace("@a", &a).replace("@b", &b);
        let on_both = |rest| fill(&format!("MULTI; ! @a {rest}; ! @b {rest}; EXEC"));
        if self.has_several_keys {
            let shapes = if self.has_movable_keys { MOVABLE_SHAPES } else { SHAPES };
            return shapes.map(fill).into();
        }
        let fits = |rest: &&str| 2 + rest.split_whitespace().count() == self.arity.unsigned_abs();
        ARGUMENTS.into_iter().filter(fits).map(on_both).collect()
    }

    /// The ways to send a shape.
    fn ways(&self, shape: String) -> Vec<String> {
        if !self.has_several_keys {
            return vec![shape];
        }
        let mut ways = vec![
            format!("GET {{b}}other; {shape}; {shape}; GET {{foo}}none; {shape}"),
            format!("SET {{foo}}w 1; {shape}; SET {{foo}}w 1; {shape}"),
        ];
        if !shape.contains("{b}") {
            ways.push(format!("MULTI; {shape}; {shape}; EXEC"));
            ways.push(format!("EVAL {SCRIPT} 1 {{foo}} {shape}"));
        }
        ways.insert(0, shape);
        ways
    }
}

/// Pipelines, each with the kind of the pair that it reads.
async fn cases(client: &mut Client) -> Vec<(&'static str, String)> {
    client.ask("SET {b}other value").await;
    let (mut rows, mut cases) = (Row::all(client).await, Vec::new());
    for (kind, _) in KINDS {
        let mut trials = Vec::new();
        for (index, row) in rows.iter().enumerate() {
            trials.extend(row.shapes(kind).into_iter().map(|shape| (index, shape, Vec::new())));
        }
        for states in [[0, 0], [1, 1], [0, 1]] {
            client.switch(kind, states).await;
            for (index, shape, mut seen) in std::mem::take(&mut trials) {
                let reply = client.replies(&shape).await.pop().unwrap();
                if reply.is_ok() && !seen.contains(&reply) {
                    seen.push(reply);
                    trials.push((index, shape, seen));
                }
            }
        }
        for trials in trials.chunk_by(|one, other| one.0 == other.0).rev() {
            let row = rows.remove(trials[0].0);
            let ways = trials.iter().flat_map(|(_, shape, _)| row.ways(shape.clone()));
            cases.extend(ways.map(|way| (kind, way)));
        }
    }
    let missing: Vec<_> =
        rows.iter().filter(|row| row.has_several_keys).map(|row| &row.name).collect();
    assert!(missing.is_empty(), "add a shape or a kind of value for {missing:?}");
    assert!(cases.len() > 80, "only these cases were generated: {cases:?}");
    cases
}

/// Pipelines whose commands store what they have read of a pair, each with the kind of that pair.
async fn storing_cases(client: &mut Client) -> Vec<(&'static str, String)> {
    let (mut names, mut cases) = (Vec::new(), Vec::new());
    for name in client.ask("COMMAND LIST").await[0].trim_matches(['[', ']']).split(", ") {
        let info = client.ask(&format!("COMMAND INFO {name}")).await.remove(0);
        let Some((_, rest)) = info.split_once("[write") else { continue };
        let (flags, rest) = rest.split_once("], ").unwrap();
        let positions: Vec<_> = rest.split(", ").collect();
        let has_several_keys = flags.contains("movablekeys") || positions[0] != positions[1];
        // A command with a value after each key would overwrite the pair.
        if has_several_keys && positions[2] != "2" {
            names.push(name.to_owned());
        }
    }
    for (kind, _) in KINDS {
        let [a, b] = pair(kind);
        let fill = |name: &str, shape: &str| {
            shape.replace('!', name).replace("@a", &a).replace("@b", &b).replace("@c", "{foo}c")
        };
        let pipeline = |command: &str| format!("{command}; DUMP {{foo}}c; DEL {{foo}}c");
        let shapes = |name: &String| STORING_SHAPES.map(|shape| (name.clone(), fill(name, shape)));
        let mut trials: Vec<_> =
            names.iter().flat_map(shapes).map(|one| (one, Vec::new())).collect();
        for states in [[0, 0], [1, 1], [0, 1]] {
            client.switch(kind, states).await;
            for ((name, shape), mut seen) in std::mem::take(&mut trials) {
                let replies = client.replies(&pipeline(&shape)).await;
                if replies[0].is_ok() && seen.is_empty() && replies[2].as_deref() == Ok("0") {
                    // It stores nothing, and may have removed the pair.
                    client.switch(kind, states).await;
                } else if replies[0].is_ok() && !seen.contains(&replies) {
                    seen.push(replies);
                    trials.push(((name, shape), seen));
                }
            }
        }
        for ((name, shape), _) in trials {
            names.retain(|other| *other != name);
            let ways = [
                format!("MULTI; {shape}; EXEC"),
                format!("EVAL {SCRIPT} 1 {{foo}} {shape}"),
                shape,
            ];
            cases.extend(ways.map(|way| (kind, pipeline(&way))));
        }
    }
    // Unions, intersections and differences of sets and sorted sets, PFMERGE and BITOP.
    assert!(cases.len() >= 3 * 8, "only these cases were generated: {cases:?}");
    cases
}

/// Reads the strings by the methods of gRPC that promise one revision.
async fn judge_grpc(writer: &mut Client, node: &Node) -> Result<(), String> {
    let client = only(node);
    let get = |key: String| {
        let get = pb::GetRequest { key: key.into(), ..Default::default() };
        pb::BatchOperation { operation: Some(Operation::Get(get)) }
    };
    let txn = pb::TxnRequest { then: pair("string").map(get).into(), ..Default::default() };
    let scan = pb::ScanRequest { prefix: "{foo}string".into(), ..Default::default() };
    let read = async || {
        let done = client.cache().txn(timed(txn.clone())).await.map_err(|why| why.to_string())?;
        let got = done.into_inner().results.into_iter().map(|one| match one.result {
            Some(batch_result::Result::Get(got)) => got.value,
            other => panic!("{other:?}"),
        });
        let scanned = client.scan(scan.clone(), PATIENCE).await?.0.into_iter().map(|one| one.value);
        Ok(vec![
            format!("Txn {:?}", Vec::from_iter(got)),
            format!("Scan {:?}", Vec::from_iter(scanned)),
        ])
    };
    writer.judge("string", 20 * SWITCHES, async || eventually("reads", PATIENCE, &read).await).await
}

/// Runs one in `stride` cases through each of these nodes, up to the first torn read.
async fn judge(nodes: &[&Node], stride: usize) -> Result<(), String> {
    let mut writer = Client::connect(nodes[0]).await;
    let cases = [cases(&mut writer).await, storing_cases(&mut writer).await].concat();
    for (index, node) in nodes.iter().enumerate() {
        let mut reader = Client::connect(node).await;
        for (kind, case) in cases.iter().skip(index % stride).step_by(stride) {
            let verdict = writer.judge(kind, SWITCHES, async || reader.ask(case).await).await;
            verdict.map_err(|why| format!("node {index}, {case}: {why}"))?;
        }
        judge_grpc(&mut writer, node).await?;
    }
    Ok(())
}

/// Shrinks the thresholds of a node. Only the binary that is built with the tests can do that.
fn shrink(node: &mut Node, seed: u64) {
    node.program = env!("CARGO_BIN_EXE_larder").into();
    node.args.push(format!("--threshold-seed={seed}"));
}

async fn one_node(seed: u64, args: &[&str]) -> Cluster {
    let args = args.iter().map(|&arg| arg.into()).collect();
    let mut cluster = Cluster::prepare(&Options { nodes: 1, args });
    shrink(&mut cluster.nodes[0], seed);
    cluster.start_all();
    cluster.wait_ready().await;
    cluster
}

async fn judge_spread(seed: u64, stride: usize) -> Result<(), String> {
    let mut all = Installation::prepare(&[1, 1], &[]);
    all.nodes_mut().for_each(|node| shrink(node, seed));
    all.start_all().await;
    all.spread("default").await;
    judge(&[all.node(1), all.node(0)], stride).await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_sees_one_state() {
    judge(&[&one_node(0, &[]).await.nodes[0]], 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_see_one_state_of_a_slot_in_a_spread_keyspace() {
    judge_spread(0, 11).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn every_command_sees_one_state_through_every_node_with_several_seeds() {
    for seed in 0..4 {
        println!("threshold seed {seed}");
        judge(&[&one_node(seed, &[]).await.nodes[0]], 1).await.unwrap();
        judge_spread(seed, 1).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_judge_finds_planted_torn_reads() {
    let cluster = one_node(0, &["--plant=torn-reads"]).await;
    let torn = async || judge(&[&cluster.nodes[0]], 1).await.err().ok_or("none".to_owned());
    println!("{}", eventually("a torn read", 3 * PATIENCE, torn).await);
}
