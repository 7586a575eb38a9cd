//! `upgrade status` shows whether the cluster can roll back to an earlier release. `upgrade finish`
//! closes that rollback window, by raising the feature level of every shard.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use serde_json::json;

use super::status::{has_several_shards, name_of, shard_cell};
use crate::{
    client::{Client, EndpointStatus, NodeStatus},
    cmd::{Failure, Printer, output::table},
    state,
};

/// Show and finish an upgrade.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
After an upgrade, the cluster can roll back to the earlier release, and does not yet use features
that the earlier release lacks. The rollback window ends with `larder upgrade finish`, or
automatically after the nodes' --upgrade-hold. With data of release 0.6 or earlier, a node serves no
application until all members of all shards are upgraded. docs/upgrading.md describes an upgrade.

Examples:
  larder upgrade status
  larder upgrade finish")]
pub struct UpgradeArgs {
    /// What to do.
    #[command(subcommand)]
    pub verb: UpgradeVerb,
}

/// The subcommands of `upgrade`.
#[derive(Debug, Clone, Copy, Subcommand)]
pub enum UpgradeVerb {
    /// Show the release of every node, and whether a rollback is still possible.
    Status,
    /// Use all features of the new release. A rollback is then no longer possible.
    Finish,
}

/// Runs `upgrade`.
pub(crate) async fn run(
    client: &Client,
    printer: Printer,
    args: UpgradeArgs,
) -> Result<(), Failure> {
    match args.verb {
        UpgradeVerb::Status => status(client, printer).await,
        UpgradeVerb::Finish => {
            let all = super::status::every_node(client).await?;
            let mut answered = all.iter().filter_map(|one| one.result.as_ref().ok());
            if answered.all(|status| status.header.cluster_id.is_empty()) {
                let early = "no node belongs to a cluster yet; `larder check` says what is missing";
                return Err(Failure::Input(early.into()));
            }
            if let Some(early) = incomplete(&all) {
                return Err(Failure::Input(early));
            }
            client.finish_upgrade().await?;
            if printer.is_json() {
                return printer.json(&json!({ "finished": true }));
            }
            printer.note("the upgrade is finished: the cluster uses all features of its release");
            Ok(())
        }
    }
}

async fn status(client: &Client, printer: Printer) -> Result<(), Failure> {
    let all = super::status::every_node(client).await?;
    let (way_back, several) = (way_back(&all), has_several_shards(&all));
    if printer.is_json() {
        let nodes = all.iter().map(|one| {
            let status = one.result.as_ref().ok();
            let mut node = json!({
                "name": one.node.as_ref().map(|node| &node.name),
                "endpoint": one.endpoint,
                "release": status.map(|status| &status.release),
                "feature_level": status.map(|status| status.feature_level),
                "feature_level_offered": status.map(|status| status.feature_level_offered),
            });
            if several {
                node["shard"] = one.shard.into();
            }
            node
        });
        let nodes: Vec<_> = nodes.collect();
        return printer.json(&json!({
            "can_go_back": can_go_back(&all), "message": way_back, "nodes": nodes,
        }));
    }
    let columns = ["SHARD", "NAME", "RELEASE", "ENDPOINT"];
    let mut table = table(&columns[usize::from(!several)..], &[]);
    for one in &all {
        let name = one.node.as_ref().map_or("?", |node| &node.name);
        let release = one.result.as_ref().map_or("unreachable", |status| &status.release);
        let shard = shard_cell(one, several);
        table.add_row(shard.as_deref().into_iter().chain([name, release, &one.endpoint]));
    }
    printer.bytes(table.to_string().as_bytes())?;
    printer.note(way_back.as_deref().unwrap_or("there is no upgrade to finish"));
    Ok(())
}

/// The error if some nodes still run an earlier release than others. The command checks this
/// itself, because the leader may be such a node, and not know that there is a later release.
fn incomplete(all: &[EndpointStatus]) -> Option<String> {
    let offered =
        |one: &EndpointStatus| one.result.as_ref().ok().map(|status| status.feature_level_offered);
    let highest = all.iter().filter_map(offered).max()?;
    let outdated = all.iter().filter(|one| offered(one).is_some_and(|level| level < highest));
    let several = has_several_shards(all);
    let names: Vec<_> =
        outdated.map(|one| name_of(one, several).unwrap_or_else(|| one.endpoint.clone())).collect();
    (!names.is_empty()).then(|| {
        format!(
            "the upgrade is not complete: install the new release on node {}, then try again",
            names.join(", ")
        )
    })
}

/// Whether every reachable shard can still roll back, and there is at least one.
fn can_go_back(all: &[EndpointStatus]) -> bool {
    let ways = rollback_notices(all);
    !ways.is_empty() && ways.values().all(Option::is_some)
}

/// The rollback notice of each reachable shard, by number; `None` if the shard cannot roll back.
/// Each shard has a feature level of its own.
fn rollback_notices(all: &[EndpointStatus]) -> BTreeMap<u32, Option<String>> {
    let answered = || all.iter().filter_map(|one| one.result.as_ref().ok());
    let of_shard = |shard: u32| {
        let nodes = || answered().filter(|status| status.shard == shard);
        let highest = |level: fn(&NodeStatus) -> u32| nodes().map(level).max().unwrap_or(0);
        state::way_back(
            highest(|status| status.feature_level),
            highest(|status| status.feature_level_offered),
        )
    };
    answered().map(|status| (status.shard, of_shard(status.shard))).collect()
}

/// The notice that the cluster can still roll back, or that only some shards have finished the
/// upgrade. `None` if no reachable shard can roll back.
pub(crate) fn way_back(all: &[EndpointStatus]) -> Option<String> {
    let open = rollback_notices(all)
        .into_iter()
        .filter_map(|(shard, way)| Some((shard.to_string(), way?)));
    let (shards, mut ways): (Vec<_>, Vec<_>) = open.unzip();
    let way_back = ways.pop()?;
    if can_go_back(all) {
        return Some(way_back);
    }
    Some(format!(
        "the upgrade is finished on some shards, but not on shard {}; run `larder upgrade finish`",
        shards.join(", ")
    ))
}
