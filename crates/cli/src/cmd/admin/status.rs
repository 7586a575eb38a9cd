//! `status` and `transfer-leader`: show the nodes and move leadership.

use clap::Args;
use serde_json::{Value, json};

use super::{shard_choice, shards, upgrade};
use crate::{
    client::{Client, EndpointStatus, NodeStatus, Role},
    cmd::{Failure, Printer, failure::code_name, output::table, progress::size_cell},
};

/// Transfer leadership to another node.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  larder transfer-leader          to the most caught-up voter
  larder transfer-leader 2        to node 2
  larder transfer-leader 2 --shard 1")]
pub struct TransferLeaderArgs {
    /// The name of the new leader [default: the most caught-up voter].
    #[arg(default_value = "", hide_default_value = true)]
    pub name: String,
    /// The shard whose leadership to transfer. Required if there are several shards.
    #[arg(long, value_name = "N")]
    pub shard: Option<u32>,
}

/// Asks every node for its status, and sorts the answers by shard and name.
///
/// # Errors
/// If no node answers.
pub(crate) async fn every_node(client: &Client) -> Result<Vec<EndpointStatus>, Failure> {
    let mut all = client.status_all().await;
    if let Some(failed) = all.iter().find(|one| one.result.is_err())
        && all.iter().all(|one| one.result.is_err())
    {
        let reasons: Vec<_> = all
            .iter()
            .filter_map(|one| one.result.as_ref().err())
            .map(ToString::to_string)
            .collect();
        let cause = failed.result.clone().err();
        let message = format!(
            "no endpoint is reachable: {}; check the endpoints and that the nodes are running",
            reasons.join("; ")
        );
        return Err(cause
            .map_or(Failure::Input(message.clone()), |cause| Failure::Stopped { cause, message }));
    }
    all.sort_by_key(|one| {
        let name = one.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
        (name.is_empty(), one.shard, name.parse::<u64>().unwrap_or(u64::MAX), name)
    });
    Ok(all)
}

/// Whether any of these nodes knows of several shards.
pub(crate) fn has_several_shards(all: &[EndpointStatus]) -> bool {
    all.iter().any(|one| one.result.as_ref().is_ok_and(|status| status.shards > 1))
}

/// The name of a node for a message, with its shard if there are `several`. `None` if no node is
/// known at the endpoint.
pub(crate) fn name_of(one: &EndpointStatus, several: bool) -> Option<String> {
    let name = &one.node.as_ref()?.name;
    Some(match one.shard {
        Some(shard) if several => format!("{name} of shard {shard}"),
        _ => name.clone(),
    })
}

/// The cell of the column SHARD, which exists only if there are `several`.
pub(crate) fn shard_cell(one: &EndpointStatus, several: bool) -> Option<String> {
    several.then(|| one.shard.map_or_else(|| "?".to_owned(), |shard| shard.to_string()))
}

/// The problems of whole shards. A shard without a known member has no row that could show them.
async fn shard_problems(client: &Client) -> Vec<String> {
    match client.shards().await {
        Ok(answer) => answer.shards.iter().filter_map(shards::problem).collect(),
        Err(error) => vec![format!("cannot list the shards: {error}")],
    }
}

/// The shards and ids of the read replicas. To Raft, they are learners.
async fn read_replicas(client: &Client, all: &[EndpointStatus]) -> Vec<(u32, u64)> {
    if all.iter().flat_map(|one| &one.result).all(|status| status.raft.role != Role::Learner) {
        return Vec::new();
    }
    let shards = client.shards().await.into_iter().flat_map(|answer| answer.shards);
    let replicas = shards.flat_map(|shard| {
        let replicas = shard.members.into_iter().filter(|member| member.read_replica);
        replicas.map(move |member| (shard.number, member.node.id))
    });
    replicas.collect()
}

/// Runs `status`.
pub(crate) async fn status(client: &Client, printer: Printer) -> Result<(), Failure> {
    let all = every_node(client).await?;
    let several = has_several_shards(&all);
    let problems = if several { shard_problems(client).await } else { Vec::new() };
    let replicas = read_replicas(client, &all).await;
    let is_replica =
        |status: &NodeStatus| replicas.contains(&(status.shard, status.header.node.id));
    if printer.is_json() {
        let nodes = all.iter().map(|one| {
            let mut node = node_json(one, end_of_log(&all, one.shard));
            if let Ok(status) = &one.result {
                node["read_replica"] = is_replica(status).into();
            }
            if several {
                node["shard"] = one.shard.into();
                let status = one.result.as_ref().ok();
                node["shard_cluster_id"] = status.map(|status| &*status.shard_cluster_id).into();
            }
            node
        });
        let mut result =
            json!({ "cluster_id": cluster_id(&all), "nodes": Value::from_iter(nodes) });
        if several {
            result["shard_problems"] = problems.into();
        }
        return printer.json(&result);
    }
    let columns =
        ["NAME", "ID", "ROLE", "TERM", "APPLIED", "LAG", "KEYS", "BYTES", "READY", "ENDPOINT"];
    let columns: Vec<_> = several.then_some("SHARD").into_iter().chain(columns).collect();
    let mut table = table(&columns, &["TERM", "APPLIED", "LAG", "KEYS", "BYTES"]);
    for one in &all {
        let row = row(one, end_of_log(&all, one.shard), one.result.as_ref().is_ok_and(is_replica));
        table.add_row(shard_cell(one, several).into_iter().chain(row));
    }
    printer.bytes(table.to_string().as_bytes())?;
    problems.iter().for_each(|problem| printer.note(problem));
    for one in &all {
        let name = name_of(one, several).unwrap_or_else(|| one.endpoint.clone());
        match &one.result {
            Ok(status) => {
                for reason in &status.not_ready_because {
                    printer.note(&format!("{name} is not ready: {reason}"));
                }
                if let Some(hung) = hung_disk(status) {
                    printer.note(&format!("{name}: {hung}"));
                }
            }
            Err(error) => printer.note(&format!("{name} is unreachable: {error}")),
        }
    }
    upgrade::way_back(&all).iter().for_each(|way_back| printer.note(way_back));
    Ok(())
}

/// A warning if a ready node's disk hangs. A node that is not ready reports its own reasons.
pub(crate) fn hung_disk(status: &NodeStatus) -> Option<String> {
    let seconds = status.disk_hung_ms / 1000;
    (status.ready && seconds > 0)
        .then(|| format!("its disk has not responded for {seconds} s; check the disk"))
}

/// The highest committed or applied index that a node of this shard reports. Lag counts from it.
fn end_of_log(all: &[EndpointStatus], shard: Option<u32>) -> u64 {
    let known = all.iter().filter_map(|one| one.result.as_ref().ok());
    known
        .filter(|status| Some(status.shard) == shard)
        .map(|status| status.raft.committed_index.max(status.raft.applied_index))
        .max()
        .unwrap_or(0)
}

fn cluster_id(all: &[EndpointStatus]) -> String {
    let known = all.iter().filter_map(|one| one.result.as_ref().ok());
    known
        .map(|status| status.header.cluster_id.clone())
        .find(|id| !id.is_empty())
        .unwrap_or_default()
}

fn row(one: &EndpointStatus, end: u64, is_replica: bool) -> Vec<String> {
    let (name, id) = one
        .node
        .as_ref()
        .map_or(("?".into(), "?".into()), |node| (node.name.clone(), node.id.to_string()));
    let blank = || "-".to_owned();
    let rest = match &one.result {
        Ok(status) => [
            if is_replica { "replica".to_owned() } else { status.raft.role.to_string() },
            status.raft.term.to_string(),
            status.raft.applied_index.to_string(),
            end.saturating_sub(status.raft.applied_index).to_string(),
            status.keys.to_string(),
            size_cell(status.bytes),
            if status.ready { "yes" } else { "no" }.to_owned(),
        ],
        Err(_) => {
            ["unreachable".to_owned(), blank(), blank(), blank(), blank(), blank(), "no".to_owned()]
        }
    };
    [name, id].into_iter().chain(rest).chain([one.endpoint.clone()]).collect()
}

fn node_json(one: &EndpointStatus, end: u64) -> Value {
    let mut value = match &one.result {
        Ok(status) => status_json(status, end),
        Err(error) => json!({
            "reachable": false,
            "ready": false,
            "error": { "code": code_name(error.code()), "reason": error.reason(), "message": error.to_string() },
        }),
    };
    value["endpoint"] = one.endpoint.clone().into();
    value["configured"] = one.configured.into();
    value["name"] = one.node.as_ref().map_or(Value::Null, |node| node.name.clone().into());
    value["id"] = one.node.as_ref().map_or(Value::Null, |node| node.id.into());
    value
}

fn status_json(status: &NodeStatus, end: u64) -> Value {
    json!({
        "reachable": true,
        "role": status.raft.role.as_str(),
        "term": status.raft.term,
        "leader_id": status.raft.leader.as_ref().map(|leader| leader.id),
        "leader_name": status.raft.leader.as_ref().map(|leader| leader.name.clone()),
        "first_log_index": status.raft.first_log_index,
        "last_log_index": status.raft.last_log_index,
        "committed_index": status.raft.committed_index,
        "applied_index": status.raft.applied_index,
        "snapshot_index": status.raft.snapshot_index,
        "lag": end.saturating_sub(status.raft.applied_index),
        "revision": status.header.revision,
        "keys": status.keys,
        "bytes": status.bytes,
        "state_hash": format!("{:016x}", status.state_hash),
        "ready": status.ready,
        "not_ready_because": status.not_ready_because,
        "release": status.release,
        "feature_level": status.feature_level,
        "feature_level_offered": status.feature_level_offered,
        "memory_limit_bytes": status.memory_limit_bytes,
        "incarnation": status.incarnation,
        "boot_counter": status.boot_counter,
        "disk_bytes": status.disk_bytes,
        "disk_hung_ms": status.disk_hung_ms,
    })
}

/// Runs `transfer-leader`.
pub(crate) async fn transfer_leader(
    client: &Client,
    printer: Printer,
    args: TransferLeaderArgs,
) -> Result<(), Failure> {
    let client = shard_choice::one(client, args.shard).await?;
    let leader = client.transfer_leader(&args.name).await?;
    if printer.is_json() {
        return printer.json(&json!({ "leader": { "name": leader.name, "id": leader.id } }));
    }
    printer.note(&format!("node {} (id {}) is now the leader", leader.name, leader.id));
    Ok(())
}
