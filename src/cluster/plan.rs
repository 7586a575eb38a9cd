//! The next membership change, as a pure function.
//!
//! # Purpose
//! Join, replace, promote, demote and retire share one path. The leader collects its members, their
//! health and the pending requests, calls [`next`], executes that one change, and repeats. Only the
//! requests are kept between two rounds, and their senders repeat them. So a new leader finds
//! everything it needs in the membership itself.
//!
//! An *incarnation* is a data directory: a wiped node returns under its old name, with a new
//! incarnation and Raft id. A *founder* is a voter of the first membership. *Activation* opens a
//! new cluster to client writes. Until then, a founder whose log has only the first entry may *give
//! up*: format its directory and bootstrap again.
//!
//! # Flow
//! ```text
//!            add              caught up
//! newcomer -------> learner -------------> voter
//!                      ^                     |
//!                      +---------------------+
//!                   asked to leave, or too many voters
//! ```
//! If a dead incarnation of the same name still votes, ONE joint change promotes the learner,
//! removes the dead one and retires its Raft id. A voter that is asked to leave becomes a learner
//! before it is removed.
//!
//! # Invariants
//! - One change at a time. A joint membership left by an earlier leader is completed first.
//! - The voters are the largest odd number of members, at most `max_voters`. Their number may be
//!   even between two changes.
//! - A read replica stays a learner, and does not count as a member for that number.
//! - No change leaves a set of voters without a responsive majority.
//! - A responsive incarnation is never replaced by another one of the same name.
//! - Before activation the only change is the replacement of a wiped founder, and only while every
//!   other founder holds an entry beyond the first.
//! - A leader that will lose its vote first transfers leadership, if another voter of the new set
//!   can lead.
//!
//! # Not here
//! Health data and the execution of a change (`raft`), the loop and the requests (`reconciler`).
//! `tests/models/membership` checks these functions with a model checker.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

pub use crate::raft::Newcomer;
use crate::{raft::handshake::name_order, state::is_majority, store::is_read_replica};

/// A member, as the leader sees it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MemberHealth {
    /// Its name.
    pub name: String,
    /// Its incarnation.
    pub incarnation: Uuid,
    /// Whether it acknowledged a message within the last election timeout, and its disk does not
    /// hang. Always true for the leader.
    pub responsive: bool,
    /// Whether it has every entry that the leader had in the previous round.
    pub caught_up: bool,
    /// Whether it acknowledged an entry beyond the first, which is the founding membership.
    pub holds_entry: bool,
}

/// The leader's knowledge, as input to [`next`].
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct PlanInput {
    /// The leader's Raft id.
    pub me: u64,
    /// Whether the cluster is active, so that it accepts client writes.
    pub open: bool,
    /// The sets of voters: one, or two during a joint change.
    pub configs: Vec<BTreeSet<u64>>,
    /// All members by Raft id. A member in none of the configs is a learner.
    pub members: BTreeMap<u64, MemberHealth>,
    /// The limit on the number of voters.
    pub max_voters: usize,
    /// The members to retire.
    pub leaving: BTreeSet<u64>,
    /// A learner that replaces an unresponsive voter.
    pub promote: Option<u64>,
    /// The nodes that asked to join, by name.
    pub newcomers: BTreeMap<String, Newcomer>,
}

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Change {
    /// Add a learner.
    Add(Newcomer),
    /// Remove a learner and retire its Raft id.
    Remove(u64),
    /// Make these the voters through a joint change, or complete such a change.
    Voters {
        /// The voters after the change.
        ids: BTreeSet<u64>,
        /// Whether members that lose their vote stay as learners. Otherwise they are removed and
        /// their Raft ids retired.
        keep_removed: bool,
    },
    /// Transfer leadership to the member of this name, because this leader will lose its vote.
    TransferLeader(String),
}

/// Why a requested change has to wait. `Display` gives the message for the log and the requester.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Blocked {
    /// Another incarnation of this name is responsive.
    #[error(
        "the name {0} is taken: another incarnation of this node is running; stop one of the two \
         processes"
    )]
    Occupied(String),
    /// Too few voters would be responsive after the change.
    #[error(
        "the membership change waits: only {answering} of the {voters} voters after it are \
         reachable; restart another one"
    )]
    NoQuorum {
        /// The number of responsive voters.
        answering: usize,
        /// The number of voters after the change.
        voters: usize,
    },
    /// The cluster is not active yet.
    #[error("node {0} waits: members are added once every seed has acknowledged an entry")]
    NotOpen(String),
    /// Every voter is responsive, and no more are allowed.
    #[error(
        "node {0} is not promoted: every voter is reachable and their number is at its limit; \
         raise --max-voters or remove a voter with `larder member retire`"
    )]
    NoRoom(String),
    /// The node does not have all entries yet.
    #[error("node {0} is catching up")]
    Lagging(String),
}

impl Blocked {
    /// Whether this is the final answer to a request that concerns the node `name`. The requester
    /// must then act, because waiting does not help.
    pub fn is_final_for(&self, name: Option<&str>) -> bool {
        match self {
            Self::Occupied(blocked) | Self::NoRoom(blocked) => Some(blocked.as_str()) == name,
            Self::NoQuorum { .. } | Self::NotOpen(_) | Self::Lagging(_) => false,
        }
    }
}

/// The next change, and the requests that have to wait.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The next change. `None` if nothing needs to change or everything has to wait.
    pub change: Option<Change>,
    /// Why requests have to wait.
    pub blocked: Vec<Blocked>,
}

/// Returns the next membership change.
///
/// Pure and total. The caller must collect new input after each change, and run one change at a
/// time.
pub fn next(input: &PlanInput) -> Plan {
    let mut plan = Plan::default();
    plan.change = complete_joint(input)
        .or_else(|| remove_learner(input, &mut plan.blocked))
        .or_else(|| replace_incarnation(input, &mut plan.blocked))
        .or_else(|| promote(input, &mut plan.blocked))
        .or_else(|| resize(input, &mut plan.blocked))
        .or_else(|| add(input, &mut plan.blocked));
    if cfg!(debug_assertions)
        && let Some(change) = &plan.change
    {
        assert_invariants(input, change);
    }
    plan
}

/// Checks a change against the invariants in the module's head, whichever rule has planned it.
fn assert_invariants(input: &PlanInput, change: &Change) {
    let Some(voters) = input.configs.last() else { return };
    match change {
        _ if input.configs.len() == 2 => debug_assert!(
            matches!(change, Change::Voters { ids, .. } if ids == voters),
            "{change:?} overtakes a joint change"
        ),
        Change::Add(newcomer) => {
            debug_assert!(
                !is_name_responsive(input, &newcomer.name),
                "{change:?} takes the name of a responsive member"
            );
            debug_assert!(
                input.open || votes_in(input, voters, &newcomer.name),
                "{change:?} precedes the activation, and replaces no founder"
            );
        }
        Change::Remove(id) => debug_assert!(!is_voter(input, *id), "{change:?} removes a voter"),
        Change::TransferLeader(name) => {
            debug_assert!(votes_in(input, voters, name), "{change:?} names no voter")
        }
        Change::Voters { ids, keep_removed } => {
            let responds = |id: &u64| is_responsive(input, *id);
            let may_vote =
                |member: &MemberHealth| member.caught_up && !is_read_replica(member.incarnation);
            debug_assert!(
                is_majority(ids.iter().copied().filter(responds).count(), ids.len()),
                "{change:?} leaves no responsive majority"
            );
            debug_assert!(
                ids.len() == voters.len() || ids.len() == voters_among(ids.len(), input.max_voters),
                "{change:?} leads to an even number of voters, or to too many"
            );
            debug_assert!(
                ids.difference(voters).all(|id| input.members.get(id).is_some_and(may_vote)),
                "{change:?} promotes a read replica or a lagging learner"
            );
            debug_assert!(
                *keep_removed || !voters.difference(ids).any(responds),
                "{change:?} replaces a responsive incarnation"
            );
            debug_assert!(input.open || !keep_removed, "{change:?} precedes the activation");
            let holds_entry = |id: &u64| input.members.get(id).is_some_and(|one| one.holds_entry);
            debug_assert!(
                input.open || ids.intersection(voters).all(holds_entry),
                "{change:?} replaces a founder while another one may still give up"
            );
            debug_assert!(
                ids.contains(&input.me) || !ids.intersection(voters).any(responds),
                "{change:?} takes the leader's vote although another voter can lead"
            );
        }
    }
}

/// Whether a member votes in any of the configs.
pub fn is_voter(input: &PlanInput, id: u64) -> bool {
    input.configs.iter().any(|config| config.contains(&id))
}

/// The number of voters among this many members: the largest odd number, at most `max_voters`.
pub fn voters_among(members: usize, max_voters: usize) -> usize {
    let most = members.min(max_voters);
    if most.is_multiple_of(2) { most.saturating_sub(1) } else { most }
}

/// Completes a joint membership that an earlier leader has left behind.
fn complete_joint(input: &PlanInput) -> Option<Change> {
    let [before, after] = input.configs.as_slice() else { return None };
    // A replaced voter is removed: another member votes under its name. A demoted one stays.
    let swapped = before
        .difference(after)
        .any(|id| name_of(input, *id).is_some_and(|s| votes_in(input, after, s)));
    Some(Change::Voters { ids: after.clone(), keep_removed: !swapped })
}

fn name_of(input: &PlanInput, id: u64) -> Option<&str> {
    input.members.get(&id).map(|member| member.name.as_str())
}

fn votes_in(input: &PlanInput, config: &BTreeSet<u64>, name: &str) -> bool {
    config.iter().any(|id| name_of(input, *id) == Some(name))
}

fn voters(input: &PlanInput) -> BTreeSet<u64> {
    input.configs.last().cloned().unwrap_or_default()
}

fn is_responsive(input: &PlanInput, id: u64) -> bool {
    id == input.me || input.members.get(&id).is_some_and(|member| member.responsive)
}

/// The learners, sorted by name.
fn learners(input: &PlanInput) -> Vec<(u64, &MemberHealth)> {
    let mut learners: Vec<_> = input
        .members
        .iter()
        .filter(|(id, _)| !is_voter(input, **id))
        .map(|(id, m)| (*id, m))
        .collect();
    learners.sort_by_key(|(_, member)| name_order(&member.name));
    learners
}

/// The learners that may become voters, sorted by name.
fn candidates(input: &PlanInput) -> impl Iterator<Item = (u64, &MemberHealth)> {
    learners(input).into_iter().filter(|(_, learner)| !is_read_replica(learner.incarnation))
}

/// Removes the first learner that is one of these:
/// - It is asked to leave.
/// - It is unresponsive, and a newcomer has its name: it was wiped again before it could vote.
/// - It is unresponsive, and a responsive member has its name. It is a wiped voter that was
///   demoted, or a node whose join request arrived after the node had been wiped again.
fn remove_learner(input: &PlanInput, blocked: &mut Vec<Blocked>) -> Option<Change> {
    for (id, learner) in learners(input) {
        if input.leaving.contains(&id) {
            return Some(Change::Remove(id));
        }
        let superseded =
            input.newcomers.get(&learner.name).is_some_and(|newcomer| newcomer.raft_id != id);
        if superseded && learner.responsive {
            blocked.push(Blocked::Occupied(learner.name.clone()));
        } else if superseded || (!learner.responsive && is_name_responsive(input, &learner.name)) {
            return Some(Change::Remove(id));
        }
    }
    None
}

fn is_name_responsive(input: &PlanInput, name: &str) -> bool {
    input.members.iter().any(|(id, member)| member.name == name && is_responsive(input, *id))
}

/// Replaces an unresponsive voter by the learner of the same name, its new incarnation.
fn replace_incarnation(input: &PlanInput, blocked: &mut Vec<Blocked>) -> Option<Change> {
    let voters = voters(input);
    for (id, learner) in candidates(input) {
        let Some(old) =
            voters.iter().copied().find(|old| name_of(input, *old) == Some(&learner.name))
        else {
            continue;
        };
        if is_responsive(input, old) {
            blocked.push(Blocked::Occupied(learner.name.clone()));
            continue;
        }
        if !(learner.caught_up && learner.responsive) {
            blocked.push(Blocked::Lagging(learner.name.clone()));
            continue;
        }
        // Before activation a founder may give up, and its entries are lost. Only a founder that
        // holds an entry beyond the first never does.
        let others_hold = voters.iter().filter(|voter| **voter != old).all(|voter| {
            input.members.get(voter).is_some_and(|m| m.holds_entry) && is_responsive(input, *voter)
        });
        if !input.open && !others_hold {
            blocked.push(Blocked::NotOpen(learner.name.clone()));
            continue;
        }
        let ids = voters.iter().copied().filter(|voter| *voter != old).chain([id]).collect();
        if let Some(change) = with_quorum(input, ids, false, blocked) {
            return Some(change);
        }
    }
    None
}

/// Replaces an unresponsive voter of another name by a learner, on an operator's request.
fn promote(input: &PlanInput, blocked: &mut Vec<Blocked>) -> Option<Change> {
    let id = input.promote?;
    let (_, member) = candidates(input).find(|(candidate, _)| input.open && *candidate == id)?;
    let voters = voters(input);
    if votes_in(input, &voters, &member.name) {
        // The learner replaces an earlier incarnation of itself, which `replace_incarnation`
        // handles.
        return None;
    }
    if !(member.caught_up && member.responsive) {
        blocked.push(Blocked::Lagging(member.name.clone()));
        return None;
    }
    let Some(out) = voters
        .iter()
        .copied()
        .filter(|voter| !is_responsive(input, *voter))
        .max_by_key(|v| order(input, *v))
    else {
        blocked.push(Blocked::NoRoom(member.name.clone()));
        return None;
    };
    let ids = voters.iter().copied().filter(|voter| *voter != out).chain([id]).collect();
    with_quorum(input, ids, true, blocked)
}

/// The key that sorts members by name.
fn order(input: &PlanInput, id: u64) -> (usize, &str) {
    name_order(name_of(input, id).unwrap_or_default())
}

/// Promotes caught-up learners and demotes leaving voters, so that `voters_among` members vote.
fn resize(input: &PlanInput, blocked: &mut Vec<Blocked>) -> Option<Change> {
    if !input.open {
        return None;
    }
    let voters = voters(input);
    let mut staying: Vec<u64> =
        voters.iter().copied().filter(|id| !input.leaving.contains(id)).collect();
    // Unresponsive voters are dropped first, then the highest names.
    staying.sort_by_key(|id| (!is_responsive(input, *id), order(input, *id)));
    let joining: Vec<u64> = candidates(input)
        .filter(|(id, l)| {
            l.caught_up
                && l.responsive
                && !input.leaving.contains(id)
                && !votes_in(input, &voters, &l.name)
        })
        .map(|(id, _)| id)
        .collect();
    let count = voters_among(staying.len() + joining.len(), input.max_voters);
    let ids: BTreeSet<u64> = staying.into_iter().chain(joining).take(count).collect();
    if ids.is_empty() || ids == voters {
        return None;
    }
    with_quorum(input, ids, true, blocked)
}

/// Returns the change if a majority of the new voters is responsive. If the leader would lose its
/// vote, returns a leader transfer instead.
fn with_quorum(
    input: &PlanInput,
    ids: BTreeSet<u64>,
    keep_removed: bool,
    blocked: &mut Vec<Blocked>,
) -> Option<Change> {
    let answering = ids.iter().filter(|id| is_responsive(input, **id)).count();
    if !is_majority(answering, ids.len()) {
        blocked.push(Blocked::NoQuorum { answering, voters: ids.len() });
        return None;
    }
    if !ids.contains(&input.me) {
        let voters = voters(input);
        let successors = ids.iter().filter(|id| voters.contains(id) && is_responsive(input, **id));
        if let Some(name) = successors
            .min_by_key(|id| order(input, **id))
            .and_then(|successor| name_of(input, *successor))
        {
            return Some(Change::TransferLeader(name.into()));
        }
    }
    Some(Change::Voters { ids, keep_removed })
}

/// Adds the first newcomer as a learner, unless a responsive member has its name. Before
/// activation, a newcomer is added only under the name of a voter.
fn add(input: &PlanInput, blocked: &mut Vec<Blocked>) -> Option<Change> {
    let voters = voters(input);
    for newcomer in input.newcomers.values() {
        let namesakes: Vec<u64> = input
            .members
            .keys()
            .copied()
            .filter(|id| name_of(input, *id) == Some(&newcomer.name))
            .collect();
        if namesakes.contains(&newcomer.raft_id) {
            continue;
        }
        if namesakes.iter().any(|id| is_responsive(input, *id)) {
            let occupied = Blocked::Occupied(newcomer.name.clone());
            if !blocked.contains(&occupied) {
                blocked.push(occupied);
            }
            continue;
        }
        if !input.open && !votes_in(input, &voters, &newcomer.name) {
            blocked.push(Blocked::NotOpen(newcomer.name.clone()));
            continue;
        }
        return Some(Change::Add(newcomer.clone()));
    }
    None
}

#[cfg(test)]
mod tests;
