//! The shards, as the metrics and the status page show them.

use serde::Serialize;

use crate::{
    observe::{MoveSample, ShardsSample},
    service::{ClusterView, PlacedKeyspace, ShardStatus},
};

/// The metrics of all shards, as this node knows them. `None` for one shard.
pub(super) fn sample(cluster: &dyn ClusterView) -> Option<ShardsSample> {
    let (own, shards) = (cluster.shard(), cluster.shards());
    if shards.is_empty() {
        return None;
    }
    let up = shards.iter().map(|shard| (shard.number, shard.answers && shard.problem.is_none()));
    let mut sample = ShardsSample { own, up: up.collect(), moves: Vec::new() };
    // The last report of an unreachable shard would show its move for ever.
    let keyspaces = shards.into_iter().filter(|shard| shard.answers).flat_map(|s| s.keyspaces);
    for PlacedKeyspace { info, moving, partitions, .. } in keyspaces {
        let Some(moving) = moving else { continue };
        let waiting = moving.waiting.is_some();
        // In a healthy rebalance, some partition is frozen much of the time.
        let frozen = moving.frozen && (partitions.is_empty() || waiting);
        // Several shards may list a keyspace, and a scrape must not have a series twice.
        match sample.moves.iter_mut().find(|known| known.keyspace == info.name) {
            Some(known) => {
                (known.waiting, known.frozen) = (known.waiting || waiting, known.frozen || frozen);
            }
            None => {
                let (keyspace, copied_bytes) = (info.name, moving.copied_bytes);
                sample.moves.push(MoveSample { keyspace, waiting, frozen, copied_bytes });
            }
        }
    }
    Some(sample)
}

/// A shard on the status page.
#[derive(Serialize)]
pub(super) struct ShardJson {
    number: u32,
    /// Whether the shard is reachable. If not, the other fields are from its last report.
    answers: bool,
    problem: Option<String>,
    nodes: usize,
    /// The nodes that do not answer its leader.
    silent: Vec<String>,
    /// Where one of its nodes has its status page.
    host: Option<String>,
    http_port: Option<u16>,
    leader: Option<String>,
    bytes: u64,
    /// 0 for none.
    cap_bytes: u64,
    keyspaces: Vec<PlacedJson>,
    draining: bool,
    /// Why its drain, or a change of the active shards, does not go on.
    waiting: Option<String>,
}

#[derive(Serialize)]
struct PlacedJson {
    name: String,
    bytes: u64,
    moving: Option<MoveJson>,
    /// How many partitions the shard has, and how many of them must move; 0 unless it is spread.
    partitions: usize,
    moves_left: u32,
}

#[derive(Serialize)]
struct MoveJson {
    target: u32,
    copied_bytes: u64,
    frozen: bool,
    waiting: Option<String>,
}

/// A shard, with the keyspaces whose names the viewer `sees`.
pub(super) fn shard_json(shard: ShardStatus, sees: impl Fn(&str) -> bool) -> ShardJson {
    let shard = shard.seen_by(sees).without_keys();
    let keyspaces = shard.keyspaces.into_iter();
    let keyspaces =
        keyspaces.map(|PlacedKeyspace { info, moving, partitions, moves_left }| PlacedJson {
            partitions: partitions.len(),
            moves_left,
            name: info.name,
            bytes: info.bytes,
            moving: moving.map(|moving| MoveJson {
                target: moving.target,
                copied_bytes: moving.copied_bytes,
                frozen: moving.frozen,
                waiting: moving.waiting,
            }),
        });
    ShardJson {
        number: shard.number,
        answers: shard.answers,
        problem: shard.problem,
        nodes: shard.members.len(),
        silent: shard.silent_members,
        http_port: shard.page.as_ref().map(|(_, port)| *port),
        host: shard.page.map(|(host, _)| host),
        leader: shard
            .members
            .into_iter()
            .find(|member| member.leader && shard.answers)
            .map(|one| one.node.name),
        bytes: shard.bytes,
        cap_bytes: shard.cap_bytes,
        keyspaces: keyspaces.collect(),
        draining: shard.draining,
        waiting: shard.waiting,
    }
}
