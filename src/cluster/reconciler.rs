//! The reconciler: the leader's loop around [`plan`], which maintains the membership.
//!
//! # Flow
//! Every node runs a reconciler, but only the leader's acts. In each round the leader reads the
//! members and their progress ([`Node::membership_view`]), and then:
//! 1. records each member's latest start (its boot counter) in the replicated state;
//! 2. updates the [`settings`] that follow from the members, and finishes an [`upgrade`];
//! 3. finds the *surplus* members: those that are silent, and that a scale-down has removed;
//! 4. answers the membership requests that are done or impossible;
//! 5. executes the next change of the plan, which also retires the surplus members.
//!
//! # Invariants
//! - One change at a time, applied to the membership that it was planned for. The reconciler waits
//!   while a change is in progress.
//! - A new leader waits for one election timeout before its first change. Until then it cannot know
//!   which members are responsive.
//! - A request succeeds only after this node has applied its change.
//! - A request is dropped when its sender stops waiting, and a new leader does not inherit it.
//!   Senders retry.
//! - On Kubernetes, the cluster's bootstrap record exists before the first member that is not a
//!   seed is added, unless the API denies access to it.
//!
//! # Not here
//! The choice of the next change (`plan`) and its execution (`raft`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

use super::{
    bootstrap::decision::FOUNDING_INDEX,
    plan::{self, Blocked, Change, MemberHealth, PlanInput},
    replicas::ReplicaSource,
    rounding::RoundingBaseline,
    settings,
    taken_names::TakenNames,
    upgrade::{self, MemberRelease, Next},
};
use crate::{
    error::{Error, Result},
    history::History,
    kubernetes::ApiError,
    raft::{MembershipRequest, MembershipView, Newcomer, Node, PendingRequest},
    state::{BootRecord, Command, Operation, codec::encode_command},
    store::{MemberKind, is_read_replica},
};

/// The interval between two rounds.
const ROUND: Duration = Duration::from_millis(50);
/// How long the leader waits for one change. The change may still complete after that.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long recording a start may take.
const RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between two reads of the wanted number of replicas, while a member is silent. Also
/// the interval between two attempts to create the bootstrap record.
const SCALE_ROUND: Duration = Duration::from_secs(5);
/// The limit on pending requests.
const MAX_PENDING: usize = 256;

/// The reconciler's configuration.
#[derive(Debug, Clone)]
pub struct Options {
    /// The names of the seeds.
    pub seeds: Vec<String>,
    /// The limit on the number of voters.
    pub max_voters: usize,
    /// How long a member that was scaled away must be silent before it is retired.
    pub silent: Duration,
    /// How long an upgraded cluster can roll back to the earlier release.
    pub upgrade_hold: Duration,
}

/// Maintains the membership while its node leads.
pub struct Reconciler {
    node: Arc<Node>,
    replicas: Arc<ReplicaSource>,
    options: Options,
    history: History,
    incoming: mpsc::Receiver<PendingRequest>,
    /// The requests that were taken from `incoming`, and have no answer yet.
    requests: Vec<PendingRequest>,
    /// State of the current term of leadership.
    leader_term: Option<LeaderTerm>,
}

/// What a leader remembers during its term.
struct LeaderTerm {
    term: u64,
    /// When the reconciler first saw this node lead in this term.
    since: Instant,
    /// The last log index one round ago. A member that has this entry is caught up.
    catch_up_index: u64,
    /// Since when each unresponsive member has been silent.
    silent_since: BTreeMap<u64, Instant>,
    /// Silent members that were scaled away.
    surplus: BTreeSet<u64>,
    /// When the silent members were last checked against the wanted number of replicas.
    scale_checked_at: Instant,
    /// Whether the bootstrap record exists. Also set if the Kubernetes API denies its creation.
    record_exists: bool,
    /// The last attempt to create the bootstrap record.
    record_tried_at: Option<Instant>,
    /// The reasons for blocked changes that were logged last.
    logged: Vec<Blocked>,
    taken_names: TakenNames,
    /// The timer after which the feature level rises without an operator's request.
    upgrade: upgrade::Hold,
}

impl LeaderTerm {
    fn new(view: &MembershipView) -> Self {
        let now = Instant::now();
        Self {
            term: view.term,
            since: now,
            catch_up_index: view.last_index,
            silent_since: BTreeMap::new(),
            surplus: BTreeSet::new(),
            scale_checked_at: now,
            record_exists: false,
            record_tried_at: None,
            logged: Vec::new(),
            taken_names: TakenNames::default(),
            upgrade: upgrade::Hold::default(),
        }
    }
}

impl Reconciler {
    /// A reconciler that receives requests through `incoming`.
    pub fn new(
        node: Arc<Node>,
        replicas: Arc<ReplicaSource>,
        options: Options,
        history: History,
        incoming: mpsc::Receiver<PendingRequest>,
    ) -> Self {
        Self { node, replicas, options, history, incoming, requests: Vec::new(), leader_term: None }
    }

    /// Runs until the task is aborted.
    pub async fn run(mut self) {
        // Each keyspace's allocator rounding so far. `keep_budget` charges keyspaces for growth.
        let mut baseline = RoundingBaseline::of(&self.node.state().read());
        let mut rounds = tokio::time::interval(ROUND);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            receive_requests(&mut self.incoming, &mut self.requests);
            if !self.node.is_leader() {
                self.leader_term = None;
                baseline = RoundingBaseline::of(&self.node.state().read());
                let leader = self.node.leader();
                self.requests.drain(..).for_each(|pending| {
                    reply(pending, Err(Error::NotLeader { leader: leader.clone() }))
                });
                continue;
            }
            // `None` while a change is in progress.
            let Some(view) = self.node.membership_view() else { continue };
            if self.leader_term.as_ref().is_none_or(|leader_term| leader_term.term != view.term) {
                self.leader_term = Some(LeaderTerm::new(&view));
            }
            self.record_starts(&view).await;
            // Before activation, the activation task maintains the settings.
            if self.node.state().read().is_open() {
                match settings::keep_budget(&self.node, &mut baseline).await {
                    Ok(Some(event)) => self.history.record(event),
                    Ok(None) => {}
                    Err(error) => tracing::debug!(%error, "the usable memory is not recorded yet"),
                }
                self.finish_upgrade(&view).await;
            }
            self.round(&view).await;
        }
    }

    /// Steps 3 to 5 of the flow: answers requests, and executes at most one membership change.
    async fn round(&mut self, view: &MembershipView) {
        let election_timeout = self.election_timeout();
        let is_responsive = |silent| is_responsive(silent, election_timeout);
        self.look_for_surplus(view, &is_responsive).await;
        let Some(leader_term) = &mut self.leader_term else { return };
        let catch_up_index = std::mem::replace(&mut leader_term.catch_up_index, view.last_index);
        if leader_term.since.elapsed() < election_timeout {
            return;
        }
        let mut input = PlanInput {
            me: self.node.peers().local_node().raft_id,
            open: self.node.state().read().is_open(),
            configs: view.configs.clone(),
            members: view
                .members
                .iter()
                .map(|(id, seen)| {
                    let member = MemberHealth {
                        name: seen.name.clone(),
                        incarnation: seen.incarnation,
                        responsive: is_responsive(seen.silent_for),
                        caught_up: seen
                            .matched_index
                            .is_some_and(|matched| matched >= catch_up_index),
                        holds_entry: seen
                            .matched_index
                            .is_some_and(|matched| matched > FOUNDING_INDEX),
                    };
                    (*id, member)
                })
                .collect(),
            max_voters: self.options.max_voters,
            leaving: leader_term.surplus.clone(),
            promote: None,
            newcomers: BTreeMap::new(),
        };
        for mut pending in std::mem::take(&mut self.requests) {
            match resolve(&pending.request, &input, &self.node) {
                Resolution::Done(answer) => reply(pending, answer),
                Resolution::Pending(request) => {
                    pending.request = request;
                    self.requests.push(pending);
                }
            }
        }
        self.requests.iter().for_each(|pending| add_to_plan(&mut input, &pending.request));
        let plan::Plan { change, blocked } = plan::next(&input);
        self.report_blocked(blocked, change.is_some());
        if let Some(change) = change {
            self.carry_out(view, change).await;
        }
    }

    /// Raises the feature level if an operator asks for it, or if the rollback window has closed.
    async fn finish_upgrade(&mut self, view: &MembershipView) {
        let election_timeout = self.election_timeout();
        let Some(leader_term) = &mut self.leader_term else { return };
        // A new leader does not know yet which members are responsive.
        if leader_term.since.elapsed() < election_timeout {
            return;
        }
        let reported = settings::capabilities(&self.node);
        let members = view.members.iter().map(|(id, seen)| MemberRelease {
            name: seen.name.clone(),
            level: reported
                .get(id)
                .copied()
                .flatten()
                .filter(|_| is_responsive(seen.silent_for, election_timeout))
                .map(|reported| reported.feature_level),
        });
        let members: Vec<_> = members.collect();
        let present = self.node.state().read().feature_level();
        let next = upgrade::next(present, &members);
        debug_assert_eq!(leader_term.term, view.term, "an upgrade counts time of an earlier term");
        let is_over = leader_term.upgrade.is_over(&next, self.options.upgrade_hold);
        let is_asked =
            |pending: &mut PendingRequest| pending.request == MembershipRequest::FinishUpgrade;
        let asked: Vec<_> = self.requests.extract_if(.., is_asked).collect();
        let answer = match next {
            Next::Raise(level) if is_over || !asked.is_empty() => {
                let raised = settings::raise_level(&self.node, level).await;
                raised.inspect_err(|error| tracing::info!(%error, "the feature level did not rise"))
            }
            Next::Raise(_) | Next::Stay => Ok(()),
            Next::Gated | Next::Outdated(_) | Next::Silent(_) => {
                Err(Error::Invalid(next.to_string()))
            }
        };
        asked.into_iter().for_each(|pending| reply(pending, answer.clone()));
    }

    /// Logs why changes are blocked, if the reasons are new. Also fails the requests that waiting
    /// does not resolve: a joining node retries anyway, and an operator needs the reason. No
    /// request fails while `busy`, which means that the plan has a change to execute.
    fn report_blocked(&mut self, mut blocked: Vec<Blocked>, busy: bool) {
        let patience = self.election_timeout();
        if let Some(leader_term) = &mut self.leader_term {
            leader_term.taken_names.drop_unconfirmed(&mut blocked, patience);
        }
        if let Some(leader_term) = &mut self.leader_term
            && leader_term.logged != blocked
        {
            blocked.iter().for_each(|why| tracing::info!("membership: {why}"));
            leader_term.logged.clone_from(&blocked);
        }
        let final_word = |request: &MembershipRequest| {
            blocked.iter().find(|why| why.is_final_for(name_of(request)))
        };
        if busy {
            return;
        }
        for pending in std::mem::take(&mut self.requests) {
            match final_word(&pending.request) {
                Some(why) => reply(pending, Err(Error::Unavailable(why.to_string()))),
                None => self.requests.push(pending),
            }
        }
    }

    /// Executes a change. A failure is only logged, because the next round plans again.
    async fn carry_out(&mut self, view: &MembershipView, change: Change) {
        if let Change::Add(newcomer) = &change
            && !self.record_bootstrap_before(newcomer).await
        {
            return;
        }
        debug_assert!(
            self.leader_term.as_ref().is_some_and(|leader_term| {
                leader_term.term == view.term
                    && leader_term.since.elapsed() >= self.election_timeout()
            }),
            "{change:?} comes before the new leader knows which members are responsive"
        );
        if let Change::Add(newcomer) = &change {
            debug_assert!(
                self.replicas.kubernetes().is_none()
                    || self.options.seeds.contains(&newcomer.name)
                    || self.leader_term.as_ref().is_some_and(|term| term.record_exists),
                "{change:?} precedes the bootstrap record"
            );
        }
        tracing::info!(?change, "membership");
        let doing = async {
            match &change {
                Change::Add(newcomer) => self.node.add_learner(view, newcomer).await,
                Change::Remove(id) => self.node.remove_learner(view, *id).await,
                Change::Voters { ids, keep_removed } => {
                    self.node.set_voters(view, ids.clone(), *keep_removed).await
                }
                Change::TransferLeader(name) => self.node.transfer_leader(name).await.map(drop),
            }
        };
        match timeout(CHANGE_TIMEOUT, doing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(?change, %error, "the membership was not changed; retrying")
            }
            Err(_) => {
                tracing::warn!(?change, "the membership was not changed in time; retrying")
            }
        }
    }

    /// Returns whether this newcomer may be added. The first member that is not a seed needs the
    /// cluster's bootstrap record. The record keeps the seeds from founding a second cluster if all
    /// of them are wiped while that member holds data.
    async fn record_bootstrap_before(&mut self, newcomer: &Newcomer) -> bool {
        let Some(leader_term) = &mut self.leader_term else { return false };
        let Some(kubernetes) = self.replicas.kubernetes() else { return true };
        if leader_term.record_exists || self.options.seeds.contains(&newcomer.name) {
            return true;
        }
        let Some(cluster) = self.node.peers().cluster() else { return false };
        // The newcomer retries often; limit the calls to the API.
        let now = Instant::now();
        if leader_term.record_tried_at.is_some_and(|at| now.duration_since(at) < SCALE_ROUND) {
            return false;
        }
        leader_term.record_tried_at = Some(now);
        match kubernetes.create_bootstrap_record(&cluster.to_string()).await {
            Ok(()) => leader_term.record_exists = true,
            Err(error @ ApiError::Denied(_)) => {
                tracing::warn!(
                    "cannot create the bootstrap record, so seeds that are all wiped would \
                     bootstrap a new cluster: {error}"
                );
                leader_term.record_exists = true;
            }
            Err(error @ ApiError::Unreachable(_)) => {
                tracing::warn!(
                    name = newcomer.name,
                    "a new member waits until the bootstrap record exists: {error}"
                );
            }
        }
        leader_term.record_exists
    }

    /// Updates `silent_since`. A member that has been silent for `Options::silent` becomes surplus
    /// if a scale-down has removed its pod.
    async fn look_for_surplus(
        &mut self,
        view: &MembershipView,
        is_responsive: &impl Fn(Option<Duration>) -> bool,
    ) {
        let Some(leader_term) = &mut self.leader_term else { return };
        let now = Instant::now();
        leader_term.silent_since.retain(|id, _| {
            view.members.get(id).is_some_and(|seen| !is_responsive(seen.silent_for))
        });
        leader_term.surplus.retain(|id| leader_term.silent_since.contains_key(id));
        for (id, seen) in &view.members {
            // The number of replicas in this region says nothing about a read replica.
            if !is_responsive(seen.silent_for) && !is_read_replica(seen.incarnation) {
                leader_term.silent_since.entry(*id).or_insert(now);
            }
        }
        if now.duration_since(leader_term.scale_checked_at) < SCALE_ROUND.min(self.options.silent) {
            return;
        }
        leader_term.scale_checked_at = now;
        let long = |since: &Instant| now.duration_since(*since) >= self.options.silent;
        for id in
            leader_term.silent_since.iter().filter(|(_, since)| long(since)).map(|(id, _)| *id)
        {
            let name = &view.members[&id].name;
            match self.replicas.is_surplus(name).await {
                Ok(true) if leader_term.surplus.insert(id) => {
                    tracing::info!(
                        name,
                        id,
                        "a member is unreachable after a scale-down: removing it"
                    );
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(
                        name,
                        "cannot tell whether a scale-down removed the member: {error}"
                    )
                }
            }
        }
    }

    /// Records each member's latest start in the state. All nodes then refuse an older copy of its
    /// volume, even after all of them have restarted.
    async fn record_starts(&self, view: &MembershipView) {
        let me = self.node.peers().identity();
        let heard = |id: u64| match id == me.raft_id {
            true => Some((me.boot_counter, me.nonce)),
            false => self.node.peers().boots().last(id),
        };
        let to_record = starts_to_record(
            view,
            self.election_timeout(),
            heard,
            self.node.state().read().boot_records(),
        );
        for (name, boot) in to_record {
            let command =
                encode_command(&Command::new(Operation::RecordBoot { member: name, boot }));
            if let Err(error) =
                self.node.propose_own(command, Instant::now() + RECORD_TIMEOUT).await
            {
                tracing::debug!(%error, "a start is not recorded yet");
                return;
            }
        }
    }

    /// The longest election timeout. A member that is silent for longer is unresponsive.
    fn election_timeout(&self) -> Duration {
        Duration::from_millis(self.node.options().election_timeout_max_ms)
    }
}

/// Drops requests whose senders no longer wait, and takes new ones up to the limit. Beyond
/// that, senders are refused once the channel is full.
fn receive_requests(
    incoming: &mut mpsc::Receiver<PendingRequest>,
    requests: &mut Vec<PendingRequest>,
) {
    requests.retain(|pending| !pending.reply.is_closed() && Instant::now() < pending.deadline);
    while requests.len() < MAX_PENDING
        && let Ok(pending) = incoming.try_recv()
    {
        requests.push(pending);
    }
}

/// The starts, by name, that the state's `known` records lack. `heard` returns the boot counter and
/// the nonce of a member's latest start.
///
/// Only responsive members count: during a replacement two members share a name but only one
/// record, and the dead one must not overwrite it.
fn starts_to_record(
    view: &MembershipView,
    election_timeout: Duration,
    heard: impl Fn(u64) -> Option<(u64, u64)>,
    known: &BTreeMap<String, BootRecord>,
) -> Vec<(String, BootRecord)> {
    let answering =
        view.members.iter().filter(|(_, seen)| is_responsive(seen.silent_for, election_timeout));
    let starts = answering.filter_map(|(id, seen)| {
        let (boot_counter, nonce) = heard(*id)?;
        let incarnation = *seen.incarnation.as_bytes();
        Some((&seen.name, BootRecord { raft_id: *id, incarnation, boot_counter, nonce }))
    });
    starts
        .filter(|(name, boot)| {
            let is_known = |known: &BootRecord| {
                known == boot
                    || (known.raft_id == boot.raft_id && known.boot_counter >= boot.boot_counter)
            };
            !known.get(*name).is_some_and(is_known)
        })
        .map(|(name, boot)| (name.clone(), boot))
        .collect()
}

/// Whether a member that has been silent for this long is still responsive. `None` means that it
/// has not acknowledged this leader yet, or that its disk hangs.
fn is_responsive(silent: Option<Duration>, election_timeout: Duration) -> bool {
    silent.is_some_and(|silent| silent <= election_timeout)
}

fn reply(pending: PendingRequest, answer: Result<()>) {
    // The sender may have stopped waiting.
    drop(pending.reply.send(answer));
}

fn name_of(request: &MembershipRequest) -> Option<&str> {
    match request {
        MembershipRequest::Join { newcomer, .. } => Some(&newcomer.name),
        MembershipRequest::Promote { name } | MembershipRequest::Retire { name } => Some(name),
        MembershipRequest::Leave { .. } | MembershipRequest::FinishUpgrade => None,
    }
}

fn member_in<'a>(input: &'a PlanInput, name: &str) -> Option<(u64, &'a MemberHealth)> {
    // During a replacement two members share a name. Operators mean the one that votes.
    let mut namesakes: Vec<_> =
        input.members.iter().filter(|(_, m)| m.name == name).map(|(id, m)| (*id, m)).collect();
    namesakes.sort_by_key(|(id, _)| !plan::is_voter(input, *id));
    namesakes.first().copied()
}

/// The state of a request.
enum Resolution {
    /// The request is fulfilled or impossible.
    Done(Result<()>),
    /// The request is still possible, in this form.
    Pending(MembershipRequest),
}

/// Checks a request against the current members: is it fulfilled, impossible, or still pending?
fn resolve(request: &MembershipRequest, input: &PlanInput, node: &Node) -> Resolution {
    let unknown = |name: &str| {
        let mut names: Vec<&str> =
            input.members.values().map(|member| member.name.as_str()).collect();
        names.sort_by_key(|name| crate::raft::handshake::name_order(name));
        refused(format!("node {name:?} is not a member; the members are {}", names.join(", ")))
    };
    let done_if = |done: bool| {
        if done { Resolution::Done(Ok(())) } else { Resolution::Pending(request.clone()) }
    };
    match request {
        // `finish_upgrade` answers it.
        MembershipRequest::FinishUpgrade => Resolution::Pending(request.clone()),
        MembershipRequest::Join { newcomer, .. }
            if node.state().read().retired().contains(&newcomer.raft_id) =>
        {
            refused(
                "this incarnation was removed from the cluster; start its node on an empty data \
                 directory"
                    .into(),
            )
        }
        MembershipRequest::Join { newcomer, .. }
            if is_read_replica(newcomer.incarnation)
                && node.state().read().feature_level() < MemberKind::REPLICA_LEVEL =>
        {
            refused(
                "a read replica cannot join below feature level 4; upgrade all members first"
                    .into(),
            )
        }
        // A read replica cannot replace the voter of its name. That voter would stay a member for
        // ever, and count toward the quorum.
        MembershipRequest::Join { newcomer: Newcomer { raft_id, name, incarnation }, .. }
            if is_read_replica(*incarnation)
                && !input.members.contains_key(raft_id)
                && member_in(input, name).is_some_and(|(id, _)| plan::is_voter(input, id)) =>
        {
            refused(format!(
                "a voter has the name {name}, and a read replica replaces no voter; choose another \
                 name, or stop that voter and run `larder member retire {name}`"
            ))
        }
        MembershipRequest::Join { newcomer, memory_limit_bytes } => {
            let has_joined = input.members.contains_key(&newcomer.raft_id);
            match settings::check_memory_limit(node, *memory_limit_bytes) {
                Err(refusal) if !has_joined => Resolution::Done(Err(refusal)),
                _ => done_if(has_joined),
            }
        }
        MembershipRequest::Leave { raft_id } => done_if(!input.members.contains_key(raft_id)),
        MembershipRequest::Retire { name } => match member_in(input, name) {
            None => unknown(name),
            Some((id, member)) if id == input.me || member.responsive => refused(format!(
                "node {name} is running; stop it first, or scale down to have it leave"
            )),
            // From here on the request refers to this member, not to a later one of the same name.
            Some((raft_id, _)) => Resolution::Pending(MembershipRequest::Leave { raft_id }),
        },
        MembershipRequest::Promote { name } => match member_in(input, name) {
            None => unknown(name),
            Some((_, member)) if is_read_replica(member.incarnation) => refused(format!(
                "node {name} is a read replica, which never votes; start it without --read-replica \
                 on an empty data directory"
            )),
            Some((id, _)) => done_if(plan::is_voter(input, id)),
        },
    }
}

fn refused(sentence: String) -> Resolution {
    Resolution::Done(Err(Error::Invalid(sentence)))
}

/// Adds a pending request to the input of the plan.
fn add_to_plan(input: &mut PlanInput, request: &MembershipRequest) {
    match request {
        MembershipRequest::Join { newcomer, .. } => {
            input.newcomers.insert(newcomer.name.clone(), newcomer.clone());
        }
        MembershipRequest::Leave { raft_id } => {
            input.leaving.insert(*raft_id);
        }
        // `resolve` has turned `Retire` into `Leave`. `FinishUpgrade` changes no member.
        MembershipRequest::Retire { .. } | MembershipRequest::FinishUpgrade => {}
        MembershipRequest::Promote { name } => {
            input.promote = member_in(input, name).map(|(id, _)| id)
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::raft::MemberProgress;

    fn seen(name: &str, id: u64, silent_ms: Option<u64>) -> (u64, MemberProgress) {
        let silent_for = silent_ms.map(Duration::from_millis);
        let incarnation = Uuid::from_u128(id.into());
        (id, MemberProgress { name: name.into(), incarnation, silent_for, matched_index: None })
    }

    fn boot(id: u64, boot_counter: u64) -> BootRecord {
        let incarnation = *Uuid::from_u128(id.into()).as_bytes();
        BootRecord { raft_id: id, incarnation, boot_counter, nonce: 7 }
    }

    #[test]
    fn pending_requests_are_limited_and_abandoned_ones_make_room() {
        let (ask, mut pending) = mpsc::channel(2 * MAX_PENDING);
        let mut waiting: Vec<_> = (0..MAX_PENDING as u64 + 10)
            .map(|raft_id| {
                let (reply, answer) = tokio::sync::oneshot::channel();
                let deadline = Instant::now() + Duration::from_secs(3600);
                ask.try_send(PendingRequest {
                    request: MembershipRequest::Leave { raft_id },
                    deadline,
                    reply,
                })
                .unwrap();
                answer
            })
            .collect();
        let mut requests = Vec::new();
        receive_requests(&mut pending, &mut requests);
        assert_eq!(requests.len(), MAX_PENDING);
        waiting.drain(..3);
        receive_requests(&mut pending, &mut requests);
        assert_eq!((requests.len(), pending.len()), (MAX_PENDING, 7));
        assert_eq!(requests[0].request, MembershipRequest::Leave { raft_id: 3 });
    }

    #[test]
    fn only_the_responsive_member_of_a_name_is_recorded() {
        let view = MembershipView::of([
            seen("0", 10, Some(0)),
            seen("1", 20, Some(9_000)),
            seen("1", 21, Some(30)),
            seen("2", 30, None),
        ]);
        let to_record = |known: &[(&str, BootRecord)]| {
            let known = known.iter().map(|(name, boot)| (name.to_string(), boot.clone())).collect();
            starts_to_record(&view, Duration::from_millis(1000), |_| Some((3, 7)), &known)
        };
        let expect = |name: &str, id| (name.to_string(), boot(id, 3));
        assert_eq!(to_record(&[]), [expect("0", 10), expect("1", 21)]);
        // No record is repeated while the dead member remains, and a later record is never
        // overwritten.
        assert_eq!(to_record(&[("0", boot(10, 3)), ("1", boot(21, 3))]), []);
        assert_eq!(to_record(&[("0", boot(10, 4)), ("1", boot(20, 9))]), [expect("1", 21)]);
        // Another process with the same start: the state would refuse the record each time.
        let copy = BootRecord { nonce: 8, ..boot(10, 3) };
        assert_eq!(to_record(&[("0", copy), ("1", boot(21, 3))]), []);
    }
}
