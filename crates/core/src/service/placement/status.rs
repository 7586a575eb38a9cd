//! Builds the status of all shards for operators, from this shard's table and the last report of
//! each shard.

use std::collections::{BTreeMap, BTreeSet};

use super::{PlacementDriver, progress::misplaced};
use crate::{
    error::NodeRef,
    proto::link::{self as pb, Report},
    raft::Member,
    service::routing::{
        keyspaces::{info_of, whole_keyspaces},
        obstacles::hide_key,
        reports::{Heard, counts, limits_of},
    },
    state::{KeyspaceInfo, PartitionSet, Placement, ShardTable},
};

/// A shard, as one node knows it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ShardStatus {
    /// Its number, from 0.
    pub number: u32,
    /// The id of its own cluster; empty if it is unknown.
    pub cluster_id: String,
    /// Whether it responded to the last poll. If not, the other fields are the last known values.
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
    /// Whether it is beyond the active shards, so that its data move to those.
    pub draining: bool,
    /// Why its drain does not go on; on shard 0, why the number of active shards stays.
    pub waiting: Option<String>,
    /// On shard 0, the declared keyspaces that do not exist.
    pub missing_keyspaces: Vec<pb::MissingKeyspace>,
}

impl ShardStatus {
    /// The same without the keyspaces that a role does not see.
    #[must_use]
    pub fn seen_by(mut self, sees: impl Fn(&str) -> bool) -> Self {
        let all = self.keyspaces.len();
        self.keyspaces.retain(|one| sees(&one.info.name));
        self.missing_keyspaces.retain(|missing| sees(&missing.name));
        // The reason may name any of them.
        if self.draining && self.keyspaces.len() < all && self.waiting.is_some() {
            self.waiting = Some("a keyspace cannot move; an administrator sees why".into());
        }
        self
    }

    /// The same without the names of keys, which the reason for a stalled move may have.
    #[must_use]
    pub fn without_keys(mut self) -> Self {
        let moves = self.keyspaces.iter_mut().filter_map(|one| one.moving.as_mut());
        moves.filter_map(|moving| moving.waiting.as_mut()).for_each(hide_key);
        self
    }
}

/// A keyspace on its shard, or the partitions that a shard has of a spread one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacedKeyspace {
    /// Its settings and counts.
    pub info: KeyspaceInfo,
    /// Set while it moves to another shard, or one of these partitions does.
    pub moving: Option<KeyspaceMove>,
    /// Empty unless it is spread.
    pub partitions: PartitionSet,
    /// How many of them must still move.
    pub moves_left: u32,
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
    /// Whether the move has a problem, and does not only wait for its turn.
    pub stalled: bool,
}

/// The last reports of all shards, including this one.
pub(super) struct Reports<'a> {
    /// The number of this shard.
    number: u32,
    own: Heard,
    others: &'a BTreeMap<u32, Heard>,
    /// Stands in for a shard that has not responded yet.
    unasked: Heard,
}

impl Reports<'_> {
    pub(super) fn of(&self, shard: u32) -> &Heard {
        match shard == self.number {
            true => &self.own,
            false => self.others.get(&shard).unwrap_or(&self.unasked),
        }
    }

    pub(super) fn own_table(&self) -> Option<&ShardTable> {
        self.own.table.as_ref()
    }

    /// The tables of this shard, and of the others that serve.
    pub(super) fn tables(&self) -> impl Iterator<Item = &ShardTable> {
        let others = self.others.values().filter_map(|heard| heard.serving().ok());
        self.own_table().into_iter().chain(others)
    }

    /// The keyspaces of a shard.
    fn keyspaces(&self, table: &ShardTable, shard: u32) -> Vec<PlacedKeyspace> {
        let whole = whole_keyspaces(table, Some(&self.of(0).report));
        let whole = whole.filter(|one| one.shard == shard);
        let spread = table.spread_keyspaces().filter_map(|id| self.partitions(table, id, shard));
        whole.map(|one| self.whole(one)).chain(spread).collect()
    }

    /// The status of a keyspace that is not spread.
    fn whole(&self, one: Placement<'_>) -> PlacedKeyspace {
        let owner = self.of(one.shard);
        // Only its shard knows where it goes.
        let there = owner.table.as_ref().and_then(|table| table.placement(one.id));
        let moving = there.and_then(|there| self.moving(there, &owner.report));
        PlacedKeyspace { moving, ..at_rest(info_of(there.unwrap_or(one), Some(&owner.report))) }
    }

    /// The status of a shard's partitions of a spread keyspace; `None` if it has none.
    fn partitions(&self, table: &ShardTable, id: u32, shard: u32) -> Option<PlacedKeyspace> {
        let (owner, is_there) = (self.of(shard), |one: &Placement<'_>| one.shard == shard);
        let first = table.partitions(id).find(is_there)?;
        // Only their shard knows of a freeze.
        let leaving = owner.table.iter().flat_map(|there| misplaced(there, id)).filter(is_there);
        let next = leaving.min_by_key(|one| one.frozen.is_none());
        Some(PlacedKeyspace {
            info: info_of(first, Some(&owner.report)),
            moving: next.and_then(|next| self.moving(next, &owner.report)),
            partitions: table.partitions(id).filter(is_there).flat_map(|it| it.partition).collect(),
            moves_left: misplaced(table, id).filter(is_there).count() as u32,
        })
    }

    /// The move of a keyspace or a partition; `None` unless it is moving.
    fn moving(&self, one: Placement<'_>, of_owner: &Report) -> Option<KeyspaceMove> {
        let target = one.target()?;
        let there = self.of(target);
        let is_copy = |counts: &&pb::Keyspace| {
            counts.id == one.id && (counts.is_copy || one.partition.is_none())
        };
        Some(KeyspaceMove {
            target,
            copied_bytes: there.report.keyspaces.iter().find(is_copy).map_or(0, |copy| copy.bytes),
            frozen: one.frozen.is_some(),
            stalled: there.silence.is_some()
                || counts(of_owner, one.id).is_some_and(|counts| counts.is_stalled),
            waiting: counts(of_owner, one.id)
                .map(|counts| counts.waiting.clone())
                .filter(|why| !why.is_empty())
                .or_else(|| Some(format!("shard {target}: {}", there.silence.as_ref()?))),
        })
    }
}

impl PlacementDriver {
    /// The shards that have data or are about to get some. Empty unless this is shard 0 of several.
    pub fn used(&self) -> BTreeSet<u32> {
        let known = self.router.with_table(ShardTable::used_shards);
        let Some(known) = known.filter(|_| self.router.number == 0 && self.router.are_several())
        else {
            return BTreeSet::new();
        };
        let placed = self.statuses().into_iter().flat_map(|shard| shard.keyspaces);
        placed.filter_map(|one| Some(one.moving?.target)).chain(known).collect()
    }

    /// Looks at the last reports of all shards.
    pub(super) fn with_reports<T>(&self, look: impl FnOnce(&Reports<'_>) -> T) -> T {
        let own = Heard {
            report: self.router.report(false).unwrap_or_default(),
            table: self.router.node().ok().and_then(|node| node.state().read().told()),
            silence: self.router.node().err().map(|error| error.to_string()),
            ..Heard::default()
        };
        let unasked =
            Heard { silence: Some("it has not responded yet".into()), ..Heard::default() };
        look(&Reports {
            number: self.router.number,
            own,
            others: &self.router.heard.lock(),
            unasked,
        })
    }

    /// All shards by their numbers, by their last reports.
    pub fn statuses(&self) -> Vec<ShardStatus> {
        let numbers = self.router.numbers();
        self.with_reports(|all| numbers.into_iter().map(|shard| self.status(all, shard)).collect())
    }

    fn status(&self, reports: &Reports<'_>, number: u32) -> ShardStatus {
        let Heard { report, silence, address, .. } = reports.of(number);
        let port = u16::try_from(report.http_port).ok().filter(|port| *port > 0);
        let mut keyspaces = match reports.own_table() {
            Some(table) => reports.keyspaces(table, number),
            None if number == self.router.number => {
                let all = self.router.node().map(|node| node.state().read().keyspaces());
                all.into_iter().flatten().map(at_rest).collect()
            }
            None => Vec::new(),
        };
        keyspaces.sort_by(|one, other| one.info.name.cmp(&other.info.name));
        let limits = limits_of(report);
        let stated = |why: &String| Some(why.clone()).filter(|why| !why.is_empty());
        ShardStatus {
            number,
            cluster_id: report.cluster_id.clone(),
            answers: silence.is_none(),
            problem: silence.clone().or(stated(&report.problem)),
            members: report.members.iter().map(member_of).collect(),
            silent_members: report.silent.clone(),
            page: address.rsplit_once(':').map(|(host, _)| host.to_owned()).zip(port),
            bytes: limits.bytes,
            cap_bytes: limits.effective_cap,
            available_bytes: report.available_bytes,
            keyspaces,
            draining: reports.own_table().is_some_and(|table| !table.is_active(number)),
            waiting: stated(&report.waiting),
            missing_keyspaces: report.missing_keyspaces.clone(),
        }
    }
}

/// The status of a keyspace that is neither spread nor moving.
fn at_rest(info: KeyspaceInfo) -> PlacedKeyspace {
    PlacedKeyspace { info, moving: None, partitions: PartitionSet::EMPTY, moves_left: 0 }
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
