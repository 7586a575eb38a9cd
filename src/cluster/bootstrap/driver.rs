//! The loop around the decisions of bootstrap: ask, decide, save, publish, repeat.
//!
//! A node's *binding* is its durable relation to a cluster: none, a promise to bootstrap one, or
//! *bound* as a member. *Hello* is the peer call that returns a node's identity and binding. A
//! *founder* is a seed in the cluster's first membership.
//!
//! # Flow
//! [`Bootstrap::run`] starts once the node's identity is on disk and its peer port answers Hello.
//! It ends when the node is bound, and then Raft starts. Until a founder's log reaches beyond the
//! first entry, [`watch_founder`] keeps checking whether its cluster can still be founded.
//!
//! # Invariants
//! - A step is on disk before [`Bootstrap::published`] shows it. Hello returns only that value.
//! - Each round asks the other nodes again, and a round ends when it changes the disk. So every
//!   decision rests on questions that were asked after this node's last step.
//! - A round sends one question to each other node, with a timeout.
//! - The reason for waiting is logged when it changes, not in every round.
//!
//! # Not here
//! The network behind [`SeedClient`] and the file behind [`BindingStore`].

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::{StreamExt, stream::FuturesUnordered};
use rand::RngExt;
use tokio::sync::watch;

use super::decision::{
    Answers, JoinTarget, SeedConfig, SeedReport, SeedState, Step, WaitReason, decide,
};
use crate::{
    error::{Error, Result},
    raft::JoinError,
    store::identity::{Binding, ClusterId, FoundingSet, Identity},
};

/// Queries other nodes.
#[async_trait]
pub trait SeedClient: Send + Sync + 'static {
    /// Asks the node at `name`'s address for its identity and binding.
    ///
    /// # Errors
    /// A few words for the log, such as "connection refused" or "the name does not resolve".
    async fn hello(&self, name: &str) -> Result<SeedReport, String>;

    /// Asks a bound node to admit this one, and returns once the cluster has added it as a learner.
    ///
    /// # Errors
    /// Why the node was not admitted, as a sentence for the log.
    async fn join(&self, target: &JoinTarget) -> Result<ClusterId, JoinError>;

    /// The names that members may have, besides those of the seeds.
    async fn others(&self) -> Vec<String>;

    /// The id of an earlier cluster of these seeds, if a bootstrap record exists. Called only
    /// before a promise or the founding.
    ///
    /// # Errors
    /// Why the record could not be read, as a sentence for the log.
    async fn bootstrap_record(&self) -> Result<Option<String>, String>;

    /// The command with which an operator deletes the bootstrap record.
    fn delete_bootstrap_record_command(&self) -> String;
}

/// Stores this node's binding.
pub trait BindingStore: Send + 'static {
    /// Returns the identity on disk.
    fn identity(&self) -> Identity;

    /// Replaces the binding and returns once it is durable. Blocks, so callers run it outside the
    /// runtime's threads.
    ///
    /// # Errors
    /// `Storage` if writing failed. The content of the disk is unknown then, so the node must stop.
    fn save(&mut self, binding: Binding) -> Result<()>;
}

/// The timing of the questions.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The mean pause between two rounds. Each pause is random, between 50 % and 150 % of it.
    pub pause: Duration,
    /// The timeout of one question, including the connection.
    pub timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self { pause: Duration::from_millis(200), timeout: Duration::from_secs(2) }
    }
}

/// What bootstrap hands over once the node is bound to a cluster.
#[derive(Debug)]
pub struct Bound<S> {
    /// Its cluster.
    pub cluster: ClusterId,
    /// The founders, which form the first membership. `None` if the node joined.
    pub founders: Option<FoundingSet>,
    /// The store of its binding.
    pub store: S,
    /// Publishes later changes of the binding.
    pub published: watch::Sender<Identity>,
}

/// The result of bootstrap.
#[derive(Debug)]
pub enum Outcome<S> {
    /// The node is bound to a cluster.
    Bound(Bound<S>),
    /// The cluster retired this incarnation before the node was bound, so only a new incarnation
    /// can join. The node acknowledged nothing, and its directory can be formatted again.
    Retired(S),
}

/// The bootstrap of one node.
pub struct Bootstrap<S> {
    seeds: Vec<String>,
    store: S,
    peers: Arc<dyn SeedClient>,
    options: Options,
    published: watch::Sender<Identity>,
    waiting: watch::Sender<Option<String>>,
}

impl<S: BindingStore> Bootstrap<S> {
    /// Prepares the bootstrap of the node whose identity is in `store`. `seeds` has the names of
    /// all seeds, including this node if it is one.
    pub fn new(store: S, seeds: Vec<String>, peers: Arc<dyn SeedClient>, options: Options) -> Self {
        let identity = store.identity();
        let bound = matches!(identity.binding, Binding::Bound { .. });
        let waiting = (!bound).then(|| "no cluster yet; asking the other seeds".to_string());
        let (published, waiting) = (watch::Sender::new(identity), watch::Sender::new(waiting));
        Self { seeds, store, peers, options, published, waiting }
    }

    /// The identity that other nodes may see: the answer to Hello.
    pub fn published(&self) -> watch::Receiver<Identity> {
        self.published.subscribe()
    }

    /// Why this node is not bound yet, for `/readyz`. `None` once it is.
    pub fn waiting(&self) -> watch::Receiver<Option<String>> {
        self.waiting.subscribe()
    }

    /// Runs until this node is bound to a cluster, however long that takes. Returns at once if it
    /// already is.
    ///
    /// Safe to cancel at any time: saved steps remain, and are published after the next start.
    ///
    /// # Errors
    /// `Storage` if a step could not be saved. The node must stop.
    pub async fn run(self) -> Result<Outcome<S>> {
        let Self { seeds, mut store, peers, options, published, waiting } = self;
        loop {
            let identity = store.identity();
            if let Binding::Bound { cluster, founders } = identity.binding {
                waiting.send_replace(None);
                let (name, incarnation) = (identity.name, identity.incarnation);
                tracing::info!(%cluster, name, %incarnation, "bound to its cluster");
                return Ok(Outcome::Bound(Bound { cluster, founders, store, published }));
            }
            let me = seed_state(identity, false);
            let others =
                peers.others().await.into_iter().filter(|name| !seeds.contains(name)).collect();
            let mut config = SeedConfig { seeds: seeds.clone(), others, bootstrap_record: None };
            let (mut step, answers) = ask_round(&me, &config, &*peers, options).await;
            // Only a step toward a new cluster needs the bootstrap record. Read the record now, and
            // decide again with the same answers.
            if matches!(step, Step::Promise(_) | Step::Found(_)) {
                match peers.bootstrap_record().await {
                    Ok(bootstrap_record) => config.bootstrap_record = bootstrap_record,
                    Err(why) => {
                        publish_wait_reason(
                            &waiting,
                            format!(
                                "no cluster yet; cannot tell whether these seeds had one before: \
                                 {why}"
                            ),
                        );
                        pause(options).await;
                        continue;
                    }
                }
                step = decide(&me, &answers, &config);
            }
            if let Step::Promise(set) | Step::Found(set) = &step {
                debug_assert!(
                    seeds.iter().all(|seed| set.0.contains_key(seed)),
                    "a cluster is bootstrapped without one of its seeds"
                );
            }
            let binding = match step {
                Step::Promise(set) => {
                    tracing::info!(
                        cluster = %set.cluster_id(),
                        "every seed is reachable; agreeing to bootstrap a cluster with them"
                    );
                    Binding::Promised(set)
                }
                Step::Found(set) | Step::Follow(set) => {
                    Binding::Bound { cluster: set.cluster_id(), founders: Some(set) }
                }
                Step::Join(targets) => match join(&*peers, &targets).await {
                    Ok(cluster) => {
                        tracing::info!(%cluster, "joined as a learner");
                        Binding::Bound { cluster, founders: None }
                    }
                    Err(JoinError::Retired) => return Ok(Outcome::Retired(store)),
                    Err(JoinError::Other(why)) => {
                        publish_wait_reason(&waiting, why);
                        pause(options).await;
                        continue;
                    }
                },
                Step::Wait(why @ WaitReason::AlreadyBootstrapped { .. }) => {
                    publish_wait_reason(
                        &waiting,
                        format!("{why}: {}", peers.delete_bootstrap_record_command()),
                    );
                    pause(options).await;
                    continue;
                }
                Step::Wait(why) => {
                    publish_wait_reason(&waiting, why.to_string());
                    pause(options).await;
                    continue;
                }
                // These steps apply only to a bound node, which returned above.
                Step::Stay | Step::GiveUp => {
                    pause(options).await;
                    continue;
                }
            };
            store = save(store, binding).await?;
            published.send_replace(store.identity());
        }
    }
}

/// The result of watching a founder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FounderWatch {
    /// The node never gives up: it holds an entry beyond the first, or is not one of several
    /// founders.
    Settled,
    /// The cluster can never start, because every other founder is gone. The caller stops Raft and
    /// checks again that the log holds nothing beyond the first entry; otherwise it restarts Raft.
    /// It then formats the data directory and starts over. The new incarnation is written first,
    /// which invalidates the old log and vote.
    GiveUp,
}

/// Checks, while Raft runs, whether this founder's cluster can still start.
///
/// `holds_data` returns whether the log on disk reaches beyond the first entry now.
pub async fn watch_founder(
    identity: Identity,
    peers: &dyn SeedClient,
    options: Options,
    holds_data: impl Fn() -> bool + Send + Sync,
) -> FounderWatch {
    let config = match &identity.binding {
        Binding::Bound { founders: Some(set), .. } if set.0.len() > 1 => {
            SeedConfig { seeds: set.0.keys().cloned().collect(), ..SeedConfig::default() }
        }
        _ => return FounderWatch::Settled,
    };
    let me = seed_state(identity, false);
    loop {
        if holds_data() {
            return FounderWatch::Settled;
        }
        let (step, answers) = ask_round(&me, &config, peers, options).await;
        // Raft may have appended an entry while the questions were in flight.
        if step == Step::GiveUp && !holds_data() {
            debug_assert!(
                config
                    .seeds
                    .iter()
                    .all(|seed| *seed == me.name || matches!(answers.get(seed), Some(Ok(_)))),
                "a founder gives up while another one is silent"
            );
            tracing::warn!(
                name = me.name,
                incarnation = %me.incarnation,
                "every other seed of this cluster is gone and it holds no data: starting over for \
                 a new one"
            );
            return FounderWatch::GiveUp;
        }
        pause(options).await;
    }
}

/// This node's state, as input to `decide`.
fn seed_state(identity: Identity, holds_data: bool) -> SeedState {
    let Identity { name, incarnation, binding, .. } = identity;
    SeedState { name, incarnation, binding, holds_data }
}

/// Asks the targets one after another, until one admits this node or reports that it was retired.
async fn join(peers: &dyn SeedClient, targets: &[JoinTarget]) -> Result<ClusterId, JoinError> {
    let mut why = String::new();
    for target in targets {
        match peers.join(target).await {
            Err(JoinError::Other(error)) => {
                why = format!(
                    "joining cluster {} through node {}: {error}",
                    target.cluster, target.name
                );
            }
            done => return done,
        }
    }
    Err(JoinError::Other(why))
}

/// Asks all other nodes at the same time, and decides as soon as the answers allow a step.
async fn ask_round(
    me: &SeedState,
    config: &SeedConfig,
    peers: &dyn SeedClient,
    options: Options,
) -> (Step, Answers) {
    let mut answers = Answers::new();
    let mut asked: FuturesUnordered<_> = config
        .seeds
        .iter()
        .chain(&config.others)
        .filter(|name| **name != me.name)
        .map(|name| async move { (name.clone(), ask(name, peers, options.timeout).await) })
        .collect();
    while let Some((name, answer)) = asked.next().await {
        answers.insert(name, answer);
        let step = decide(me, &answers, config);
        // Wait for the remaining answers before joining: another target may be better, and a single
        // bound node rules out a new cluster.
        if !matches!(step, Step::Wait(_) | Step::Stay | Step::Join(_)) {
            return (step, answers);
        }
    }
    (decide(me, &answers, config), answers)
}

async fn ask(name: &str, peers: &dyn SeedClient, timeout: Duration) -> Result<SeedReport, String> {
    let answer = tokio::time::timeout(timeout, peers.hello(name))
        .await
        .unwrap_or_else(|_| Err(format!("no response within {} ms", timeout.as_millis())))?;
    if answer.name != name {
        let there = answer.name;
        return Err(format!(
            "its address leads to node {there}; check the peer lists and --name of both"
        ));
    }
    Ok(answer)
}

/// Saves a step outside the runtime's threads, which must answer probes and peers during a slow
/// sync.
///
/// # Errors
/// `Storage` if writing failed. The node must stop.
pub async fn save<S: BindingStore>(mut store: S, binding: Binding) -> Result<S> {
    debug_assert!(
        matches!(store.identity().binding, Binding::Formatted | Binding::Promised(_))
            || matches!(binding, Binding::Left { .. } | Binding::Superseded { .. }),
        "an incarnation that was bound becomes {binding:?}"
    );
    let saving = tokio::task::spawn_blocking(move || store.save(binding).map(|()| store));
    saving
        .await
        .map_err(|error| Error::Storage(format!("saving the identity was interrupted: {error}")))?
}

/// Publishes why the node waits, and logs a new reason.
fn publish_wait_reason(waiting: &watch::Sender<Option<String>>, reason: String) {
    waiting.send_if_modified(|now| {
        if now.as_deref() == Some(&reason) {
            return false;
        }
        tracing::info!(reason, "not in a cluster yet");
        *now = Some(reason);
        true
    });
}

/// Waits between two rounds. The random length keeps seeds that started together from asking in
/// lockstep.
async fn pause(options: Options) {
    let share = rand::rng().random_range(0.5..1.5);
    tokio::time::sleep(options.pause.mul_f64(share)).await;
}

#[cfg(test)]
mod tests;
