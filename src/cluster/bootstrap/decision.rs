//! The decisions of bootstrap, as a pure function.
//!
//! # Purpose
//! Three empty nodes form exactly one cluster, even if messages are lost, delayed or duplicated and
//! nodes crash or lose their disks. No node leads the process. The cluster id is the hash of the
//! founders' incarnations ([`FoundingSet`]), so seeds that know the same incarnations agree on the
//! same cluster.
//!
//! # Terms
//! - A *seed* is a node that is configured to bootstrap the cluster. A *founder* is the incarnation
//!   of a seed that is in the founding set, the first membership.
//! - A node's *binding* is its durable state in the diagram below. A *bound* node is a member.
//! - The *bootstrap record* names the cluster that the seeds have founded before. It is stored
//!   outside the data directories, so it survives their loss.
//!
//! # Flow
//! A seed asks the other seeds for their identity and binding, and passes the answers to
//! [`decide`]. It makes the resulting step durable before other nodes can see it, then asks again.
//!
//! ```text
//!              all others answered,         all others promised
//!              none is bound                the same set
//! Formatted ------------------> Promised(set) ---------------> Bound(set) --> Raft --> activation
//!     ^                          |   ^  |                       ^     |
//!     |                          +---+  +-----------------------+     | it holds no data,
//!     |                        a seed     another seed is bound       | and all other founders
//!     |                        was wiped  to a set with this node     | are gone
//!     +---------------------------------------------------------------+ new incarnation
//! ```
//!
//! # Invariants
//! - A promise is not binding and may be replaced. A bound node stays bound unless it gives up.
//! - A node that holds an entry beyond the first never gives up, so an entry on a majority is safe.
//! - No client write is acknowledged before [`may_activate`] holds. From then on every founder
//!   holds such an entry and cannot give up, so these seeds never found a second cluster.
//! - Silence proves nothing. A seed waits for every other seed to answer.
//!
//! # Not here
//! Queries and durability (`driver`), the activation entry in the log (`activation`), and what
//! follows a [`Step::Join`] (`plan`). `tests/models/bootstrap` checks these functions with a model
//! checker.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::store::identity::{Binding, ClusterId, FoundingSet, raft_id};

/// The log index of the founding membership. Every founder writes this entry itself, so holding it
/// proves nothing.
pub const FOUNDING_INDEX: u64 = 0;

/// A seed's own state, as input to [`decide`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SeedState {
    /// Its name.
    pub name: String,
    /// Its incarnation.
    pub incarnation: Uuid,
    /// Its durable binding.
    pub binding: Binding,
    /// Whether its log reaches beyond the first entry, the founding membership.
    pub holds_data: bool,
}

/// Another seed's answer. It was durable there when sent, but may be outdated.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct SeedReport {
    /// The name that the seed reports.
    pub name: String,
    /// Its incarnation.
    pub incarnation: Uuid,
    /// Its binding.
    pub binding: Binding,
    /// The seeds in its configuration. Empty if it is bound or does not report them.
    pub seeds: Vec<String>,
}

/// The nodes to ask, and the bootstrap record.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SeedConfig {
    /// The names of all seeds, including this node if it is one.
    pub seeds: Vec<String>,
    /// Other names that members may have. They do not take part in the founding, but a bound one
    /// keeps the seeds from founding.
    pub others: Vec<String>,
    /// The id of the cluster that these seeds founded earlier, from the bootstrap record. See
    /// [`WaitReason::AlreadyBootstrapped`].
    pub bootstrap_record: Option<String>,
}

/// The answers, or the reasons for their absence, by the name that was asked. Names not asked yet
/// are missing.
pub type Answers = BTreeMap<String, Result<SeedReport, String>>;

/// A node's next step. `Promise`, `Found` and `Follow` must be durable before other nodes see them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Save `Promised(set)`, which replaces an older promise.
    Promise(FoundingSet),
    /// Save `Bound(set)`, write the first membership, and start Raft with exactly this set.
    Found(FoundingSet),
    /// The same as `Found`, because another seed is already bound to this set.
    Follow(FoundingSet),
    /// Run Raft. The node is bound and stays so.
    Stay,
    /// Ask these nodes for admission to their cluster, which does not include this node. Save
    /// `Bound` without founders once one of them has admitted it.
    Join(Vec<JoinTarget>),
    /// Format the data directory again: this founder's cluster can never start, and the node holds
    /// none of its data. Before deleting anything, the caller must stop Raft and check again that
    /// `holds_data` is false.
    GiveUp,
    /// Ask again after a pause.
    Wait(WaitReason),
}

/// A bound node that may admit others to its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTarget {
    /// Its name.
    pub name: String,
    /// The Raft id of its incarnation.
    pub raft_id: u64,
    /// Its cluster.
    pub cluster: ClusterId,
}

/// Why a node waits. `Display` gives the message for the log and for `/readyz`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WaitReason {
    /// These seeds did not answer, for the reasons given. Founding needs all of them.
    Missing(Vec<(String, String)>),
    /// These seeds answered, but have not promised the same founding set yet.
    NotPromised(Vec<String>),
    /// These seeds founded a cluster earlier, and none of its members answers.
    AlreadyBootstrapped {
        /// The id of that cluster, from the bootstrap record.
        bootstrap_record: String,
    },
    /// Another seed has different seeds in its configuration.
    SeedsDiffer {
        /// The other seed's name.
        name: String,
        /// Its seeds.
        theirs: Vec<String>,
        /// This node's seeds.
        ours: Vec<String>,
    },
    /// Two nodes have the same incarnation, so one data directory is a copy.
    SameIncarnation {
        /// One node.
        name: String,
        /// The other.
        other: String,
    },
    /// A seed was retired and has not returned with a new incarnation yet.
    SeedLeft {
        /// The seed's name.
        name: String,
        /// The cluster that it left.
        cluster: ClusterId,
    },
    /// This data directory was retired from its cluster.
    Retired {
        /// The cluster that it left.
        cluster: ClusterId,
    },
    /// This node is not a seed, so it can only join a cluster.
    NotASeed {
        /// This node's name.
        name: String,
        /// The seeds that it waits for.
        seeds: Vec<String>,
    },
}

impl std::fmt::Display for WaitReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Missing(seeds) => {
                write!(f, "no cluster yet; every seed must be reachable to bootstrap one: ")?;
                for (at, (name, why)) in seeds.iter().enumerate() {
                    write!(f, "{}seed {name} is missing ({why})", if at == 0 { "" } else { ", " })?;
                }
                Ok(())
            }
            Self::NotPromised(seeds) => write!(
                f,
                "no cluster yet; every seed is reachable, but seed {} has not agreed on the same \
                 seeds yet",
                seeds.join(" and seed ")
            ),
            Self::AlreadyBootstrapped { bootstrap_record } => write!(
                f,
                "every seed is empty, but the bootstrap record names their earlier cluster \
                 {bootstrap_record}: waiting for one of its members; attach one of its disks or \
                 volumes, or if all of them are lost, delete the bootstrap record to start an \
                 empty cluster"
            ),
            Self::SeedsDiffer { name, theirs, ours } => write!(
                f,
                "no cluster yet; the seeds of this node are {}, but those of seed {name} are {}: \
                 configure the same seeds on all nodes",
                ours.join(", "),
                theirs.join(", ")
            ),
            Self::SameIncarnation { name, other } => write!(
                f,
                "nodes {name} and {other} run on copies of one data directory; empty the copy: \
                 every node needs a data directory of its own"
            ),
            Self::SeedLeft { name, cluster } => write!(
                f,
                "no cluster yet; seed {name} has the data directory of a member that was removed \
                 from cluster {cluster}: empty it"
            ),
            Self::Retired { cluster } => write!(
                f,
                "this data directory belongs to a member that was removed from cluster {cluster}; \
                 start this node on an empty directory"
            ),
            Self::NotASeed { name, seeds } => write!(
                f,
                "node {name} is not a seed and waits for a cluster to join; none of the seeds {} \
                 belongs to one yet",
                seeds.join(", ")
            ),
        }
    }
}

/// Returns a node's next step, given its own state and the answers of the others.
///
/// Pure and total: any answers lead to a valid step, even outdated or wrong ones. Without answers a
/// node waits, unless it is the only seed and can found a cluster alone. The questions must have
/// been asked after this node's last step. Only then do the facts that justify [`Step::GiveUp`]
/// stay true.
pub fn decide(me: &SeedState, answers: &Answers, config: &SeedConfig) -> Step {
    match &me.binding {
        Binding::Bound { cluster, founders } => match founders {
            Some(set) if !me.holds_data && all_others_are_gone(me, *cluster, set, answers) => {
                Step::GiveUp
            }
            _ => Step::Stay,
        },
        Binding::Left { cluster } | Binding::Superseded { cluster } => {
            Step::Wait(WaitReason::Retired { cluster: *cluster })
        }
        Binding::Formatted | Binding::Promised(_) => decide_unbound(me, answers, config),
    }
}

/// Whether the leader may activate the cluster: every current voter has acknowledged an entry
/// beyond the first.
///
/// `matched` is the last index known to be on each voter's disk, by Raft id, the leader included.
/// `first_index` is the index of the founding membership, which proves nothing because each founder
/// writes it itself. The condition stays true once it holds, because the entry is then committed.
/// It is false without voters.
pub fn may_activate(
    voters: &BTreeSet<u64>,
    matched: &BTreeMap<u64, u64>,
    first_index: u64,
) -> bool {
    !voters.is_empty()
        && voters.iter().all(|id| matched.get(id).is_some_and(|index| *index > first_index))
}

/// Whether no other founder of `set` can ever acknowledge an entry in it, because each has a new
/// incarnation or belongs to another cluster. False for a single founder, and if one is silent.
fn all_others_are_gone(
    me: &SeedState,
    cluster: ClusterId,
    set: &FoundingSet,
    answers: &Answers,
) -> bool {
    let mut others = set.0.iter().filter(|(name, _)| **name != me.name).peekable();
    others.peek().is_some()
        && others.all(|(name, incarnation)| match answers.get(name) {
            Some(Ok(answer)) => {
                answer.incarnation != *incarnation
                    || match &answer.binding {
                        Binding::Bound { cluster: theirs, .. }
                        | Binding::Left { cluster: theirs }
                        | Binding::Superseded { cluster: theirs } => *theirs != cluster,
                        Binding::Formatted | Binding::Promised(_) => false,
                    }
            }
            Some(Err(_)) | None => false,
        })
}

/// The next step of a node without a cluster. An existing cluster comes first: the node follows or
/// joins it. Otherwise a seed promises the set of all seeds, and founds it once all have promised.
fn decide_unbound(me: &SeedState, answers: &Answers, config: &SeedConfig) -> Step {
    let SeedConfig { seeds, others, bootstrap_record } = config;
    let not_me = |name: &&String| **name != me.name;
    let heard = |names: Vec<&String>| -> Vec<&SeedReport> {
        names.into_iter().filter_map(|name| answers.get(name)?.as_ref().ok()).collect()
    };
    let all = heard(seeds.iter().chain(others).filter(not_me).collect());

    // One bound founder is enough: a seed binds itself only after every member of the set, this
    // node included, has promised it.
    if let Some(set) = all.iter().find_map(|answer| founded_with(me, answer)) {
        return Step::Follow(set.clone());
    }
    let targets: Vec<JoinTarget> = all.iter().filter_map(|answer| target(answer)).collect();
    if !targets.is_empty() {
        return Step::Join(targets);
    }
    if !seeds.contains(&me.name) {
        return Step::Wait(WaitReason::NotASeed { name: me.name.clone(), seeds: seeds.clone() });
    }
    let heard = heard(seeds.iter().filter(not_me).collect());
    for answer in &heard {
        if let Binding::Left { cluster } = answer.binding {
            return Step::Wait(WaitReason::SeedLeft { name: answer.name.clone(), cluster });
        }
        if !answer.seeds.is_empty() && !same_names(&answer.seeds, seeds) {
            let (name, theirs) = (answer.name.clone(), answer.seeds.clone());
            return Step::Wait(WaitReason::SeedsDiffer { name, theirs, ours: seeds.clone() });
        }
    }
    // Every seed must answer. Other nodes only need to have been asked.
    let silent = |name: &String| match answers.get(name) {
        Some(Ok(_)) => None,
        Some(Err(why)) => Some((name.clone(), why.clone())),
        None => Some((name.clone(), "not asked yet".into())),
    };
    let unasked = others.iter().filter(not_me).filter(|name| !answers.contains_key(*name));
    let missing: Vec<_> = seeds.iter().filter(not_me).chain(unasked).filter_map(silent).collect();
    if !missing.is_empty() {
        return Step::Wait(WaitReason::Missing(missing));
    }
    if let Some(bootstrap_record) = bootstrap_record {
        return Step::Wait(WaitReason::AlreadyBootstrapped {
            bootstrap_record: bootstrap_record.clone(),
        });
    }

    let mut set =
        FoundingSet(heard.iter().map(|answer| (answer.name.clone(), answer.incarnation)).collect());
    set.0.insert(me.name.clone(), me.incarnation);
    if let Some(waiting) = shared_incarnation(&set) {
        return Step::Wait(waiting);
    }
    // A single seed needs no agreement.
    if set.0.len() > 1 && me.binding != Binding::Promised(set.clone()) {
        return Step::Promise(set);
    }
    let behind: Vec<_> = heard
        .iter()
        .filter(|answer| !matches!(&answer.binding, Binding::Promised(theirs) if *theirs == set))
        .map(|answer| answer.name.clone())
        .collect();
    if behind.is_empty() { Step::Found(set) } else { Step::Wait(WaitReason::NotPromised(behind)) }
}

/// Returns the node as a target for a join request, if it is bound.
fn target(answer: &SeedReport) -> Option<JoinTarget> {
    let Binding::Bound { cluster, .. } = answer.binding else { return None };
    Some(JoinTarget { name: answer.name.clone(), raft_id: raft_id(answer.incarnation), cluster })
}

fn same_names(a: &[String], b: &[String]) -> bool {
    a.iter().collect::<BTreeSet<_>>() == b.iter().collect::<BTreeSet<_>>()
}

/// Returns the set that `answer` is bound to, if the set includes this incarnation and matches the
/// cluster id.
fn founded_with<'a>(me: &SeedState, answer: &'a SeedReport) -> Option<&'a FoundingSet> {
    match &answer.binding {
        Binding::Bound { cluster, founders: Some(set) }
            if set.0.get(&me.name) == Some(&me.incarnation) && set.cluster_id() == *cluster =>
        {
            Some(set)
        }
        _ => None,
    }
}

/// Finds two founders with the same Raft id.
fn shared_incarnation(set: &FoundingSet) -> Option<WaitReason> {
    let mut by_raft_id = BTreeMap::new();
    set.0.iter().find_map(|(name, incarnation)| {
        by_raft_id
            .insert(raft_id(*incarnation), name)
            .map(|other| WaitReason::SameIncarnation { name: other.clone(), other: name.clone() })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inc(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    fn seeds() -> Vec<String> {
        ["0", "1", "2"].map(String::from).to_vec()
    }

    fn config() -> SeedConfig {
        SeedConfig { seeds: seeds(), ..SeedConfig::default() }
    }

    fn single_seed() -> SeedConfig {
        SeedConfig { seeds: vec!["0".into()], ..SeedConfig::default() }
    }

    fn set(a: u128, b: u128, c: u128) -> FoundingSet {
        FoundingSet(seeds().into_iter().zip([a, b, c].map(inc)).collect())
    }

    fn bound(set: FoundingSet) -> Binding {
        Binding::Bound { cluster: set.cluster_id(), founders: Some(set) }
    }

    fn me(binding: Binding) -> SeedState {
        SeedState { name: "0".into(), incarnation: inc(10), binding, holds_data: false }
    }

    fn heard(of: [(u8, u128, Binding); 2]) -> Answers {
        of.into_iter()
            .map(|(name, incarnation, binding)| {
                let name = name.to_string();
                (
                    name.clone(),
                    Ok(SeedReport {
                        name,
                        incarnation: inc(incarnation),
                        binding,
                        seeds: Vec::new(),
                    }),
                )
            })
            .collect()
    }

    fn formatted() -> Answers {
        heard([(1, 20, Binding::Formatted), (2, 30, Binding::Formatted)])
    }

    #[test]
    fn promises_the_incarnations_that_answered() {
        assert_eq!(
            decide(&me(Binding::Formatted), &formatted(), &config()),
            Step::Promise(set(10, 20, 30))
        );
    }

    #[test]
    fn a_new_promise_replaces_one_with_a_wiped_seed() {
        let step = decide(&me(Binding::Promised(set(10, 20, 29))), &formatted(), &config());
        assert_eq!(step, Step::Promise(set(10, 20, 30)));
    }

    #[test]
    fn waits_until_every_other_seed_has_promised() {
        let answers =
            heard([(1, 20, Binding::Promised(set(10, 20, 30))), (2, 30, Binding::Formatted)]);
        let step = decide(&me(Binding::Promised(set(10, 20, 30))), &answers, &config());
        assert_eq!(step, Step::Wait(WaitReason::NotPromised(vec!["2".into()])));
    }

    #[test]
    fn founds_once_all_seeds_promise_the_same_set() {
        let all = Binding::Promised(set(10, 20, 30));
        let answers = heard([(1, 20, all.clone()), (2, 30, all.clone())]);
        assert_eq!(decide(&me(all), &answers, &config()), Step::Found(set(10, 20, 30)));
    }

    #[test]
    fn promises_before_it_founds() {
        let all = Binding::Promised(set(10, 20, 30));
        let answers = heard([(1, 20, all.clone()), (2, 30, all)]);
        assert_eq!(
            decide(&me(Binding::Formatted), &answers, &config()),
            Step::Promise(set(10, 20, 30))
        );
    }

    #[test]
    fn one_bound_seed_is_enough_to_follow() {
        let mut answers = heard([(1, 20, bound(set(10, 20, 30))), (2, 30, Binding::Formatted)]);
        answers.insert("2".into(), Err("connection refused".into()));
        let step = decide(&me(Binding::Formatted), &answers, &config());
        assert_eq!(step, Step::Follow(set(10, 20, 30)));
    }

    #[test]
    fn does_not_follow_a_set_that_does_not_match_the_cluster_id() {
        let other = Binding::Bound { cluster: ClusterId([7; 16]), founders: Some(set(10, 20, 30)) };
        let answers = heard([(1, 20, other), (2, 30, Binding::Formatted)]);
        let step = decide(&me(Binding::Formatted), &answers, &config());
        assert!(matches!(step, Step::Join(_)), "{step:?}");
    }

    #[test]
    fn asks_every_bound_node_for_admission() {
        let foreign = set(11, 20, 30);
        let targets = |names: &[(u8, u128)]| {
            let cluster = foreign.cluster_id();
            let target = |(name, i): &(u8, u128)| JoinTarget {
                name: name.to_string(),
                raft_id: raft_id(inc(*i)),
                cluster,
            };
            Step::Join(names.iter().map(target).collect())
        };
        let answers = heard([(1, 20, bound(foreign.clone())), (2, 30, bound(foreign.clone()))]);
        assert_eq!(
            decide(&me(Binding::Formatted), &answers, &config()),
            targets(&[(1, 20), (2, 30)])
        );
        let promised = me(Binding::Promised(set(10, 20, 30)));
        assert_eq!(decide(&promised, &answers, &config()), targets(&[(1, 20), (2, 30)]));
        // A member that is not a seed can admit others as well, and keeps the seeds from founding.
        let joined = Binding::Bound { cluster: foreign.cluster_id(), founders: None };
        let mut answers = formatted();
        let answer = SeedReport {
            name: "3".into(),
            incarnation: inc(40),
            binding: joined,
            seeds: Vec::new(),
        };
        let wide = SeedConfig { others: vec!["3".into()], ..config() };
        let step = decide(&me(Binding::Formatted), &answers, &wide);
        assert!(
            matches!(&step, Step::Wait(WaitReason::Missing(missing)) if missing[0].0 == "3"),
            "{step:?}"
        );
        answers.insert("3".into(), Ok(answer));
        assert_eq!(decide(&me(Binding::Formatted), &answers, &wide), targets(&[(3, 40)]));
        answers.insert("3".into(), Err("it does not resolve".into()));
        assert_eq!(
            decide(&me(Binding::Formatted), &answers, &wide),
            Step::Promise(set(10, 20, 30))
        );
    }

    #[test]
    fn a_node_that_is_not_a_seed_waits_for_a_cluster() {
        let view = SeedState { name: "3".into(), ..me(Binding::Formatted) };
        let step = decide(&view, &Answers::new(), &config());
        let Step::Wait(waiting) = step else { panic!("{step:?}") };
        assert!(
            waiting.to_string().contains("none of the seeds 0, 1, 2 belongs to one yet"),
            "{waiting}"
        );
    }

    #[test]
    fn a_bootstrap_record_prevents_founding_but_not_joining() {
        let recorded = SeedConfig { bootstrap_record: Some("c1".into()), ..config() };
        let step = decide(&me(Binding::Formatted), &formatted(), &recorded);
        assert_eq!(
            step,
            Step::Wait(WaitReason::AlreadyBootstrapped { bootstrap_record: "c1".into() })
        );
        let promised = Binding::Promised(set(10, 20, 30));
        let answers = heard([(1, 20, promised.clone()), (2, 30, promised.clone())]);
        let step = decide(&me(promised), &answers, &recorded);
        assert_eq!(
            step,
            Step::Wait(WaitReason::AlreadyBootstrapped { bootstrap_record: "c1".into() })
        );
        let answers = heard([(1, 20, bound(set(11, 20, 30))), (2, 30, Binding::Formatted)]);
        assert!(matches!(decide(&me(Binding::Formatted), &answers, &recorded), Step::Join(_)));
    }

    #[test]
    fn seeds_with_different_configurations_do_not_found() {
        let mut answers = formatted();
        let report = |answers: &mut Answers, seeds: &[&str]| {
            let Some(Ok(answer)) = answers.get_mut("1") else { panic!("node 1 answered") };
            answer.seeds = seeds.iter().map(ToString::to_string).collect();
        };
        report(&mut answers, &["1", "0"]);
        let step = decide(&me(Binding::Formatted), &answers, &config());
        let Step::Wait(waiting) = step else { panic!("{step:?}") };
        assert!(waiting.to_string().contains("those of seed 1 are 1, 0"), "{waiting}");
        report(&mut answers, &["2", "1", "0"]);
        assert!(matches!(decide(&me(Binding::Formatted), &answers, &config()), Step::Promise(_)));
    }

    #[test]
    fn the_message_names_the_missing_seed_and_the_reason() {
        let mut answers = formatted();
        answers.insert("2".into(), Err("connection refused".into()));
        let Step::Wait(waiting) = decide(&me(Binding::Formatted), &answers, &config()) else {
            panic!()
        };
        let sentence = waiting.to_string();
        assert!(sentence.contains("seed 2 is missing (connection refused)"), "{sentence}");
        assert!(!sentence.contains("seed 1"), "{sentence}");
    }

    #[test]
    fn without_answers_no_cluster_is_founded() {
        let step = decide(&me(Binding::Formatted), &Answers::new(), &config());
        assert!(
            matches!(&step, Step::Wait(WaitReason::Missing(names)) if names.len() == 2),
            "{step:?}"
        );
    }

    #[test]
    fn a_single_seed_founds_at_once() {
        let step = decide(&me(Binding::Formatted), &Answers::new(), &single_seed());
        assert_eq!(step, Step::Found(FoundingSet([("0".into(), inc(10))].into())));
    }

    #[test]
    fn a_single_founder_never_gives_up() {
        let alone = FoundingSet([("0".into(), inc(10))].into());
        assert_eq!(decide(&me(bound(alone)), &Answers::new(), &single_seed()), Step::Stay);
    }

    #[test]
    fn gives_up_only_without_data_and_if_all_other_founders_are_gone() {
        let mine = me(bound(set(10, 20, 30)));
        let wiped = heard([(1, 21, Binding::Formatted), (2, 31, Binding::Formatted)]);
        assert_eq!(decide(&mine, &wiped, &config()), Step::GiveUp);
        assert_eq!(
            decide(&SeedState { holds_data: true, ..mine.clone() }, &wiped, &config()),
            Step::Stay
        );

        let elsewhere = heard([(1, 20, bound(set(9, 20, 30))), (2, 31, Binding::Formatted)]);
        assert_eq!(decide(&mine, &elsewhere, &config()), Step::GiveUp);

        let one_left =
            heard([(1, 20, Binding::Promised(set(9, 20, 30))), (2, 31, Binding::Formatted)]);
        assert_eq!(decide(&mine, &one_left, &config()), Step::Stay, "seed 1 can still follow");

        let mut silent = wiped;
        silent.insert("2".into(), Err("timed out".into()));
        assert_eq!(decide(&mine, &silent, &config()), Step::Stay);
    }

    #[test]
    fn a_member_that_joined_never_gives_up() {
        let joined = me(Binding::Bound { cluster: ClusterId([1; 16]), founders: None });
        let wiped = heard([(1, 21, Binding::Formatted), (2, 31, Binding::Formatted)]);
        assert_eq!(decide(&joined, &wiped, &config()), Step::Stay);
    }

    #[test]
    fn copies_of_one_directory_do_not_found() {
        let answers = heard([(1, 10, Binding::Formatted), (2, 30, Binding::Formatted)]);
        let step = decide(&me(Binding::Formatted), &answers, &config());
        assert_eq!(
            step,
            Step::Wait(WaitReason::SameIncarnation { name: "0".into(), other: "1".into() })
        );
    }

    #[test]
    fn retired_directories_do_not_found() {
        let left = Binding::Left { cluster: ClusterId([3; 16]) };
        let step = decide(&me(left.clone()), &formatted(), &config());
        assert!(matches!(step, Step::Wait(WaitReason::Retired { .. })), "{step:?}");
        let answers = heard([(1, 20, left), (2, 30, Binding::Formatted)]);
        let step = decide(&me(Binding::Formatted), &answers, &config());
        assert!(matches!(step, Step::Wait(WaitReason::SeedLeft { .. })), "{step:?}");
    }

    #[test]
    fn activation_needs_an_entry_beyond_the_first_on_every_voter() {
        let voters = BTreeSet::from([1, 2, 3]);
        assert!(
            !may_activate(&voters, &BTreeMap::from([(1, 5), (2, 5)]), 0),
            "one voter never answered"
        );
        assert!(
            !may_activate(&voters, &BTreeMap::from([(1, 5), (2, 5), (3, 0)]), 0),
            "one voter has only the first entry"
        );
        assert!(
            !may_activate(&voters, &BTreeMap::from([(1, 5), (2, 5), (4, 5)]), 0),
            "a non-voter does not count"
        );
        assert!(may_activate(&voters, &BTreeMap::from([(1, 5), (2, 1), (3, 4)]), 0));
        assert!(!may_activate(&BTreeSet::new(), &BTreeMap::new(), 0));
    }
}
