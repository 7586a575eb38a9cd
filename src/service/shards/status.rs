//! The shards of an installation, as operators see them.

use std::collections::BTreeSet;

use super::{
    Shards, lock,
    reports::{Heard, counts, limits_of},
};
use crate::{
    error::NodeRef,
    proto::link::{self as pb, Report},
    raft::Member,
    state::{DEFAULT_KEYSPACE_NAME, KeyspaceInfo, Placement, Policy, ShardTable},
};

/// A shard, as one node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// Its number, from 0.
    pub number: u32,
    /// The id of its own cluster; empty if it is unknown.
    pub cluster_id: String,
    /// Whether it has answered the last question. If not, the rest is what is last known.
    pub answers: bool,
    /// Why it does not answer, or does not serve its keyspaces.
    pub problem: Option<String>,
    /// Its members, sorted by name.
    pub members: Vec<Member>,
    /// The names of those that do not answer its leader.
    pub silent_members: Vec<String>,
    /// The host and the port of the status page of the node that has answered.
    pub page: Option<(String, u16)>,
    /// The counted bytes of its keyspaces, and of those that are being copied to it.
    pub bytes: u64,
    /// The effective cap on these bytes; 0 for none.
    pub cap_bytes: u64,
    /// The largest cap that one more keyspace can have there; `None` without a cap.
    pub available_bytes: Option<u64>,
    /// Its keyspaces, sorted by name.
    pub keyspaces: Vec<PlacedKeyspace>,
}

/// A keyspace on its shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacedKeyspace {
    /// Its settings and counts.
    pub info: KeyspaceInfo,
    /// Set while it moves to another shard.
    pub moving: Option<KeyspaceMove>,
}

/// A move in progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyspaceMove {
    /// The shard to which the keyspace moves.
    pub target: u32,
    /// The counted bytes that the target has.
    pub copied_bytes: u64,
    /// Whether requests wait for the end of the move.
    pub frozen: bool,
    /// Why the move does not go on.
    pub waiting: Option<String>,
}

impl Shards {
    /// Adds the keyspaces of the other shards to those of this one, with their last known counts.
    pub fn add_other_keyspaces(&self, all: &mut Vec<KeyspaceInfo>) {
        let Some(table) = self.with_table(ShardTable::clone) else { return };
        let heard = lock(&self.heard);
        let others = all_placements(&table).filter(|one| one.shard != self.number);
        let others: Vec<_> = others
            .filter(|one| all.iter().all(|own| own.id != one.id))
            .map(|one| info_of(one, heard.get(&one.shard).map(|heard| &heard.report)))
            .collect();
        all.extend(others);
        all.sort_by(|one, other| one.name.cmp(&other.name));
    }

    /// On shard 0, the shards that have a keyspace or are about to get one. Else none.
    pub fn used(&self) -> BTreeSet<u32> {
        let has_table = self.number == 0 && self.with_table(|_| ()).is_some();
        let all = has_table.then(|| self.statuses()).into_iter().flatten();
        let used = all.flat_map(|shard| {
            let placed = shard.keyspaces.into_iter();
            placed.flat_map(move |one| [Some(shard.number), one.moving.map(|moving| moving.target)])
        });
        used.flatten().collect()
    }

    /// All shards by their numbers, by their last reports.
    pub fn statuses(&self) -> Vec<ShardStatus> {
        let own = Heard {
            report: self.report(false).unwrap_or_default(),
            table: self.node().ok().and_then(|node| node.state().read().told()),
            silence: self.node().err().map(|error| error.to_string()),
            ..Heard::default()
        };
        let unasked =
            Heard { silence: Some("it has not responded yet".into()), ..Heard::default() };
        let numbers = self.numbers();
        let others = lock(&self.heard);
        let heard = |shard: u32| match shard == self.number {
            true => &own,
            false => others.get(&shard).unwrap_or(&unasked),
        };
        let placed = |one: Placement<'_>| {
            let owner = heard(one.shard);
            // Only its shard knows where it goes.
            let there = owner.table.as_ref().and_then(|table| table.placement(one.id));
            let moving = there.and_then(|there| {
                let target = there.target()?;
                Some(KeyspaceMove {
                    target,
                    copied_bytes: counts(&heard(target).report, one.id)
                        .map_or(0, |copy| copy.bytes),
                    frozen: there.frozen.is_some(),
                    waiting: counts(&owner.report, one.id)
                        .map(|counts| counts.waiting.clone())
                        .filter(|why| !why.is_empty())
                        .or_else(|| {
                            Some(format!("shard {target}: {}", heard(target).silence.as_ref()?))
                        }),
                })
            });
            PlacedKeyspace { info: info_of(there.unwrap_or(one), Some(&owner.report)), moving }
        };
        let status = |number: u32| {
            let Heard { report, silence, address, .. } = heard(number);
            let port = u16::try_from(report.http_port).ok().filter(|port| *port > 0);
            let mut keyspaces: Vec<_> = match &own.table {
                Some(table) => {
                    all_placements(table).filter(|one| one.shard == number).map(placed).collect()
                }
                None if number == self.number => {
                    let all = self.node().map(|node| node.state().read().keyspaces());
                    all.into_iter()
                        .flatten()
                        .map(|info| PlacedKeyspace { info, moving: None })
                        .collect()
                }
                None => Vec::new(),
            };
            keyspaces.sort_by(|one, other| one.info.name.cmp(&other.info.name));
            let limits = limits_of(report);
            ShardStatus {
                number,
                cluster_id: report.cluster_id.clone(),
                answers: silence.is_none(),
                problem: silence
                    .clone()
                    .or(Some(report.problem.clone()).filter(|why| !why.is_empty())),
                members: report.members.iter().map(member_of).collect(),
                silent_members: report.silent.clone(),
                page: address.rsplit_once(':').map(|(host, _)| host.to_owned()).zip(port),
                bytes: limits.bytes,
                cap_bytes: limits.effective_cap,
                available_bytes: report.available_bytes,
                keyspaces,
            }
        };
        numbers.into_iter().map(status).collect()
    }
}

/// All keyspaces, with "default". Its settings are only on shard 0.
fn all_placements(table: &ShardTable) -> impl Iterator<Item = Placement<'_>> {
    let (name, policy) = (DEFAULT_KEYSPACE_NAME, Default::default());
    let first = Placement {
        id: 0,
        partition: None,
        name,
        cap: 0,
        policy,
        shard: 0,
        wanted: None,
        frozen: None,
    };
    std::iter::once(first).chain(table.placements())
}

fn info_of(placement: Placement<'_>, report: Option<&Report>) -> KeyspaceInfo {
    let Placement { id, name, cap, policy, .. } = placement;
    let found = report.and_then(|report| counts(report, id)).cloned();
    let known = found.as_ref().filter(|found| !found.is_copy);
    let policies = [Policy::NoEviction, Policy::AllKeys, Policy::Volatile, Policy::VolatileTtl];
    let named = |name: &str| policies.into_iter().find(|policy| policy.as_str() == name);
    let (cap, policy) =
        known.and_then(|one| Some((one.cap, named(&one.policy)?))).unwrap_or((cap, policy));
    let pb::Keyspace { effective_cap, keys, expiring, bytes, evictions, expirations, .. } =
        found.unwrap_or_default();
    let name = name.to_owned();
    KeyspaceInfo {
        id,
        name,
        cap,
        effective_cap,
        policy,
        keys,
        expiring,
        bytes,
        evictions,
        expirations,
    }
}

fn member_of(member: &pb::Member) -> Member {
    let pb::Member { id, name, voter, read_replica, leader, peer_address, client_address, last_ip } =
        member.clone();
    let (node, last_ip) = (NodeRef { id, name }, last_ip.parse().ok());
    Member {
        node,
        voter,
        read_replica,
        leader,
        peer_address,
        client_address,
        last_ip,
        matched_index: None,
    }
}
