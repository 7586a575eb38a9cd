//! The settings that the leader derives from its members: the feature level, the memory budget and
//! the limit for values. Also checks the memory limit of a node that asks to join.
//!
//! # Purpose
//! They are part of the replicated state because apply depends on them. They follow from each
//! member's release and memory limit, which members report in every handshake. The leader proposes
//! new values when they differ from the state.
//!
//! # Invariants
//! - The feature level rises only to a level that *every* member supports, learners included. It
//!   never falls, and does not rise while a member has not reported yet.
//! - The budget is the [usable memory](MemoryBudget::usable) of the smallest memory limit. Members
//!   without a limit do not count. While a member has not reported, the budget only falls: that
//!   member may have the smallest limit. The surcharges of keyspaces (`rounding`) are added to it.
//! - The limit for values follows the smallest memory limit in the same way.
//! - Both stay as they are below [`min_serving_level`], so that the earlier release can return.
//! - A node does not join if its budget would evict keys, or shrink a keyspace that evicts nothing.
//! - A new cluster has these settings before its activation, so before the first client write.
//!
//! # Not here
//! The effects of the level and the budget (`state`), and when the level rises after an upgrade
//! (`upgrade`).

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::rounding::RoundingBaseline;
use crate::{
    admission::memory_budget::MemoryBudget,
    error::{Error, Result},
    history::{Kind, size},
    raft::{Node, handshake::MemberCapabilities},
    state::{
        Command, LimitsInfo, Machine, Operation, Policy, ValueLimit, codec::encode_command,
        highest_level, min_serving_level, most_given,
    },
};

/// How long one proposal may take.
const TIMEOUT: Duration = Duration::from_secs(2);
const MIB: u64 = 1 << 20;

/// Proposes the settings of a new cluster. Has an effect only on the leader.
///
/// # Errors
/// If a proposal failed or its outcome is unknown. The caller retries.
pub async fn propose_initial(node: &Node) -> Result<()> {
    let members: Vec<_> = capabilities(node).into_values().collect();
    let level = node.state().read().feature_level();
    if let Some(level) = level_to_raise(level, &members) {
        debug_assert!(
            members.iter().all(|member| member.is_some_and(|one| one.feature_level >= level)),
            "the feature level rises to {level}, which a member may not support"
        );
        raise_level(node, level).await?;
    }
    keep_budget(node, &mut RoundingBaseline::default()).await.map(drop)
}

/// Raises the feature level.
///
/// # Errors
/// As [`propose_initial`].
pub async fn raise_level(node: &Node, level: u32) -> Result<()> {
    propose(node, Operation::RaiseLevel(level)).await?;
    tracing::info!(level, "every member supports this feature level: raised it");
    Ok(())
}

/// Proposes the memory budget and the limit for values if they need to change. Returns an event if
/// the memory limit of a member has lowered the budget. `baseline` decides which keyspaces get a
/// surcharge, and is renewed once the budget is up to date.
///
/// # Errors
/// As [`propose_initial`].
pub(super) async fn keep_budget(
    node: &Node,
    baseline: &mut RoundingBaseline,
) -> Result<Option<Kind>> {
    let reported = capabilities(node);
    let members: Vec<_> = reported.values().copied().collect();
    let (level, present) = {
        let machine = node.state().read();
        (machine.feature_level(), machine.value_limit())
    };
    if level < min_serving_level() {
        return Ok(None);
    }
    if let Some(limit) = value_limit_to_set(present, &members) {
        propose(node, Operation::SetValueLimit(limit.bytes() as u64)).await?;
        tracing::info!(bytes = limit.bytes(), "set the limit for values");
    }
    let limits = reported.into_iter().filter_map(|(id, it)| Some((it?.memory_limit_bytes, id)));
    // The smallest memory limit, and the Raft id of its member.
    let smallest = limits.filter(|(limit, _)| *limit > 0).min();
    let (usage, budget, operations, next_baseline) = {
        let machine = node.state().read();
        let (usage, next_baseline) = (net_usage(&machine), RoundingBaseline::of(&machine));
        let Some(budget) = budget_to_set(&usage, &members) else {
            *baseline = next_baseline;
            return Ok(None);
        };
        let step = smallest.map_or(0, |(limit, _)| MemoryBudget::of(limit).step());
        (usage, budget, baseline.plan(&machine, budget, step), next_baseline)
    };
    debug_assert!(
        members.iter().all(Option::is_some) || lowers(budget, &usage),
        "the usable memory rises before every member has reported its limit"
    );
    for operation in operations {
        propose(node, operation).await?;
    }
    *baseline = next_baseline;
    tracing::info!(budget, "set the usable memory to that of the smallest member");
    // Sessions and locks also lower the budget, but not `entries`, its upper bound. So a member's
    // limit is the cause only if its `entries` is below the former budget.
    let cause = smallest.filter(|(limit, _)| lowers(MemoryBudget::of(*limit).entries, &usage));
    Ok(cause.and_then(|(memory_limit_bytes, id)| {
        let member = node.membership().nodes.remove(&id)?.name;
        Some(Kind::UsableMemoryLowered { member, memory_limit_bytes, usable_bytes: budget })
    }))
}

/// Checks that a node with this memory limit can join without an eviction, and without shrinking a
/// keyspace that refuses writes when it is full. 0 means no limit.
///
/// # Errors
/// `Invalid`, with the memory limit that the node needs.
pub(super) fn check_memory_limit(node: &Node, limit: u64) -> Result<()> {
    let machine = node.state().read();
    let usage = net_usage(&machine);
    let usable = |limit| MemoryBudget::of(limit).usable(&usage) + machine.surcharges();
    let keyspaces = machine.keyspaces();
    // If the keyspaces' own caps add up to more than `most_given` of the budget, they shrink.
    let given = keyspaces.iter().fold(0, |sum: u64, keyspace| sum.saturating_add(keyspace.cap));
    let refusing = keyspaces.iter().find(|one| one.policy == Policy::NoEviction && one.cap > 0);
    let shrunk = |limit| {
        // A node as large as the smallest member changes nothing.
        let is_smaller = lowers(MemoryBudget::of(limit).usable(&usage), &usage);
        refusing.filter(|_| is_smaller && given > most_given(usable(limit)))
    };
    let fits = |limit| machine.fits_budget(usable(limit)) && shrunk(limit).is_none();
    if limit == 0 || fits(limit) {
        return Ok(());
    }
    let (what, remedy) = match shrunk(limit) {
        Some(keyspace) => (
            format!("the max memory of the keyspace {:?}, which evicts nothing", keyspace.name),
            "lower the max memory of keyspaces",
        ),
        None => ("the cluster's keys".to_owned(), "delete keys"),
    };
    Err(Error::Invalid(format!(
        "the memory limit of {} gives {} of usable memory, too little for {what}; give this node \
         a memory limit of at least {}Mi, or {remedy}",
        size(limit),
        size(usable(limit)),
        least_above(limit / MIB, |mib| fits(mib * MIB))
    )))
}

/// The smallest number of MiB above `low` for which `fits` holds, by bisection.
fn least_above(mut low: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let mut high = u64::MAX / MIB / 4;
    while low + 1 < high {
        let middle = low.midpoint(high);
        if fits(middle) { high = middle } else { low = middle }
    }
    high
}

/// The usage, with the surcharges subtracted from `budget`. That field is then the usable memory.
fn net_usage(machine: &Machine) -> LimitsInfo {
    let usage = machine.limits();
    LimitsInfo { budget: usage.budget.saturating_sub(machine.surcharges()), ..usage }
}

/// Whether `budget` is below the present budget, in which 0 means no limit.
fn lowers(budget: u64, usage: &LimitsInfo) -> bool {
    usage.budget == 0 || budget < usage.budget
}

async fn propose(node: &Node, operation: Operation) -> Result<()> {
    node.propose_own(encode_command(&Command::new(operation)), Instant::now() + TIMEOUT)
        .await
        .map(drop)
}

/// What each member reported, by Raft id, this node included. `None` if it has not reported yet.
pub(super) fn capabilities(node: &Node) -> BTreeMap<u64, Option<MemberCapabilities>> {
    let me = node.peers().local_node();
    let capabilities = |id: u64| {
        if id == me.raft_id {
            Some(MemberCapabilities {
                feature_level: highest_level(),
                memory_limit_bytes: me.memory_limit_bytes,
            })
        } else {
            node.peers().boots().capabilities(id)
        }
    };
    node.membership().nodes.into_keys().map(|id| (id, capabilities(id))).collect()
}

/// The level to raise to, if higher than `present`.
fn level_to_raise(present: u32, members: &[Option<MemberCapabilities>]) -> Option<u32> {
    let levels: Option<Vec<u32>> =
        members.iter().map(|capabilities| Some((*capabilities)?.feature_level)).collect();
    levels?.into_iter().min().filter(|level| *level > present)
}

/// The limit for values to set, if different from the present one.
fn value_limit_to_set(
    present: ValueLimit,
    members: &[Option<MemberCapabilities>],
) -> Option<ValueLimit> {
    let of_member = |member: &Option<MemberCapabilities>| {
        member.map_or(present, |reported| ValueLimit::of_memory(reported.memory_limit_bytes))
    };
    let smallest = members.iter().map(of_member).min()?;
    (smallest != present).then_some(smallest)
}

/// The budget to set, if different from the present one. 0 means no budget.
fn budget_to_set(usage: &LimitsInfo, members: &[Option<MemberCapabilities>]) -> Option<u64> {
    let present = usage.budget;
    let limits = members.iter().flatten().map(|capabilities| capabilities.memory_limit_bytes);
    let smallest = limits.filter(|limit| *limit > 0).min();
    let budget = smallest.map(|limit| MemoryBudget::of(limit).usable(usage));
    if members.iter().all(Option::is_some) {
        return Some(budget.unwrap_or(0)).filter(|budget| *budget != present);
    }
    budget.filter(|budget| present == 0 || *budget < present)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn budget(limit: u64) -> u64 {
        MemoryBudget::of(limit).entries
    }

    fn budget_to_set(budget: u64, members: &[Option<MemberCapabilities>]) -> Option<u64> {
        super::budget_to_set(&LimitsInfo { budget, ..Default::default() }, members)
    }

    fn capabilities(feature_level: u32, memory_limit_bytes: u64) -> Option<MemberCapabilities> {
        Some(MemberCapabilities { feature_level, memory_limit_bytes })
    }

    #[test]
    fn the_level_rises_to_what_every_member_supports() {
        let levels =
            |levels: &[u32]| levels.iter().map(|level| capabilities(*level, 0)).collect::<Vec<_>>();
        assert_eq!(level_to_raise(1, &levels(&[2, 2, 2])), Some(2));
        assert_eq!(level_to_raise(1, &levels(&[3, 2, 4])), Some(2));
        assert_eq!(level_to_raise(1, &levels(&[2, 1, 2])), None, "a rolling upgrade is under way");
        assert_eq!(level_to_raise(2, &levels(&[2, 2, 1])), None, "it never falls");
        assert_eq!(
            level_to_raise(1, &[capabilities(2, 0), None, capabilities(2, 0)]),
            None,
            "one has not reported yet"
        );
        assert_eq!(level_to_raise(1, &levels(&[2])), Some(2));
        assert_eq!(level_to_raise(1, &[]), None);
    }

    #[test]
    fn the_smallest_memory_limit_sets_the_budget() {
        let limits =
            |limits: &[u64]| limits.iter().map(|limit| capabilities(2, *limit)).collect::<Vec<_>>();
        assert_eq!(budget_to_set(0, &limits(&[10 * GIB, GIB, 0])), Some(budget(GIB)));
        assert_eq!(budget_to_set(budget(GIB), &limits(&[10 * GIB, GIB, 0])), None);
        assert_eq!(budget_to_set(5, &limits(&[0, 0, 0])), Some(0));
        assert_eq!(budget_to_set(0, &limits(&[0])), None);
        assert_eq!(budget_to_set(0, &limits(&[u64::MAX])), Some(budget(u64::MAX)));
    }

    #[test]
    fn while_a_member_is_silent_the_budget_only_falls() {
        let with_a_silent_one = |limit| [capabilities(2, limit), None];
        assert_eq!(budget_to_set(0, &with_a_silent_one(GIB)), Some(budget(GIB)));
        assert_eq!(budget_to_set(GIB, &with_a_silent_one(GIB)), Some(budget(GIB)));
        assert_eq!(budget_to_set(5, &with_a_silent_one(GIB)), None);
        assert_eq!(budget_to_set(5, &with_a_silent_one(0)), None);
    }
}
