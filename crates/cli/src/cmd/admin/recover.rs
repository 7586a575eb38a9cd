//! `recover`: turns a node that survived the loss of a majority into a new cluster.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use serde_json::json;

use crate::{
    client::{Client, Endpoint, NodeStatus, Options, RecoveryPlan},
    cmd::{Failure, Global, Printer, output::count},
    raft::NETWORK_DELAY,
    state::PartitionSet,
    time::{Clock, SystemClock},
};

/// The shortest timeout. The node first checks that no majority is alive, and then writes all its
/// data.
const LEAST_TIMEOUT: Duration = Duration::from_secs(60);

/// Turn a node that survived the loss of a majority into a new cluster.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Use this only if most voters lost their data for good. If they are merely stopped or partitioned,
bring them back instead: a recovery loses all acknowledged writes that this node does not have.

The node keeps its data and becomes the only member of a new cluster with a new id. The former
members can never rejoin with their old data. The node refuses if the cluster has a leader or a
majority is still reachable. Without --confirm, the command changes nothing: it shows the node's
data and the id to confirm. With several shards, it recovers only the shard of this node, and
names the keyspaces that will start empty. A read replica can be recovered if no voter survives.

Examples:
  larder recover --endpoints 10.0.0.2:7400
  larder recover --endpoints 10.0.0.2:7400 --confirm 5f1c0e6d0c0b4f5e8a9b7c6d5e4f3a2b")]
pub struct RecoverArgs {
    /// The id of the node's current cluster, to confirm that its majority is lost for good.
    #[arg(long, value_name = "CLUSTER_ID")]
    pub confirm: Option<String>,
}

/// The only endpoint, which is the surviving node.
fn one_endpoint(global: &Global) -> Result<&Endpoint, Failure> {
    match global.endpoints.0.as_slice() {
        [one] => Ok(one),
        _ => Err(Failure::Usage(
            "recover needs exactly one node: name the survivor with --endpoints host:port".into(),
        )),
    }
}

/// Runs `recover`.
pub(crate) async fn run(
    global: &Global,
    printer: Printer,
    args: RecoverArgs,
) -> Result<(), Failure> {
    let endpoint = one_endpoint(global)?;
    let options =
        Options { timeout: global.timeout.max(LEAST_TIMEOUT), ..crate::cmd::options(global)? };
    let client = Client::new(vec![endpoint.clone()], options)?;
    let before = client.status(endpoint).await?;
    printer.note(&describe(endpoint, &before));
    let present = &before.shard_cluster_id;
    let plan = plan(&client, endpoint, &before, printer).await;
    let Some(confirmed) = args.confirm else {
        return Err(not_confirmed(endpoint, present));
    };
    let recovered = client.recover(endpoint, &confirmed).await?;
    let RecoveryPlan { keys, empty_keyspaces, silent_shards, empty_partitions } =
        plan.unwrap_or(RecoveryPlan { keys: recovered.keys, ..RecoveryPlan::default() });
    if printer.is_json() {
        let mut done = json!({
            "former_cluster_id": present,
            "cluster_id": recovered.cluster_id,
            "revision": recovered.revision,
            "keys": keys,
            "empty_keyspaces": empty_keyspaces,
            "silent_shards": silent_shards,
            "last_log_index": recovered.last_log_index,
            "staleness_ms": before.staleness.map(|age| (age + NETWORK_DELAY).as_millis() as u64),
        });
        for (keyspace, partitions) in empty_partitions {
            done["empty_partitions"][keyspace] = partitions.into();
        }
        return printer.json(&done);
    }
    printer.bytes(recovered.cluster_id.as_bytes())?;
    printer.note(&format!(
        "node {} is the only member of the new cluster {}, with {} at revision {}; it is \
         restarting, see larder --endpoints {endpoint} status",
        before.header.node.name,
        recovered.cluster_id,
        count(keys, "key"),
        recovered.revision
    ));
    Ok(())
}

/// Warns of the keyspaces that a recovery leaves empty. `None` with one shard, and if the node
/// cannot tell: that must not prevent a recovery.
async fn plan(
    client: &Client,
    endpoint: &Endpoint,
    status: &NodeStatus,
    printer: Printer,
) -> Option<RecoveryPlan> {
    if status.shards <= 1 {
        return None;
    }
    let plan = client.plan_recovery(endpoint).await.inspect_err(|error| {
        printer.warn(&format!("the node cannot tell which keyspaces will begin empty: {error}"));
    });
    let plan = plan.ok()?;
    for name in &plan.empty_keyspaces {
        let what = match plan.empty_partitions.iter().find(|(keyspace, _)| keyspace == name) {
            Some((_, partitions)) => format!(
                "partitions {} of the keyspace {name} will begin EMPTY: they have come to this \
                 shard, but their data",
                PartitionSet::from_iter(partitions.iter().copied()).ranges()
            ),
            None => format!(
                "the keyspace {name} will begin EMPTY: it has come to this shard, but its data"
            ),
        };
        printer.warn(&format!(
            "{what} have not reached this node; recover from another survivor, or restore a \
             backup afterwards"
        ));
    }
    for shard in &plan.silent_shards {
        printer.warn(&format!(
            "shard {shard} is unreachable, so a keyspace that came from it may begin empty"
        ));
    }
    Some(plan)
}

fn describe(endpoint: &Endpoint, status: &NodeStatus) -> String {
    let header = &status.header;
    let name = match status.shards {
        1 => header.node.name.clone(),
        _ => format!("{} of shard {}", header.node.name, status.shard),
    };
    if status.shard_cluster_id.is_empty() {
        return format!("{endpoint} is node {name}, which belongs to no cluster yet");
    }
    let mut text = format!(
        "{endpoint} is node {name}, {} of {}: {} at revision {}, its log up to entry {}, applied \
         up to {}",
        status.raft.role,
        status.shard_cluster_id,
        count(status.keys, "key"),
        header.revision,
        status.raft.last_log_index,
        status.raft.applied_index
    );
    if let Some(age) = status.staleness.map(|age| age + NETWORK_DELAY) {
        let now = Duration::from_millis(SystemClock::new().wall().0.max(0).cast_unsigned());
        let since = UNIX_EPOCH + now.saturating_sub(age);
        text.push_str(&format!(
            "\nit has all writes that were acknowledged until {}, {} ago; later ones may be lost",
            humantime::format_rfc3339_seconds(since),
            humantime::format_duration(Duration::from_secs(age.as_secs())),
        ));
    }
    for reason in &status.not_ready_because {
        text.push_str("\nnot ready: ");
        text.push_str(reason);
    }
    text
}

fn not_confirmed(endpoint: &Endpoint, present: &str) -> Failure {
    if present.is_empty() {
        return Failure::Usage(
            "this node does not belong to a cluster yet, so there is nothing to recover".into(),
        );
    }
    Failure::Usage(format!(
        "nothing was changed. A recovery turns this node into a new cluster with its current \
         data, and shuts out all other members for good. If the majority is lost, confirm it: \
         larder --endpoints {endpoint} recover --confirm {present}"
    ))
}
