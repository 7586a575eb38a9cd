//! The statistics (`Figures`) and events of all members in the last hour, for the status page.
//!
//! # Flow
//! A browser with the status page polls one node, and that node asks the other members. It caches
//! their replies, and asks only for newer samples and events.
//!
//! # Invariants
//! - However many pages are open, the members are asked at most once in [`PAUSE`].
//! - A member that does not answer delays a page only briefly. Its past is kept.
//! - Memory is bounded: an hour of samples for each member, and [`MAX_EVENTS`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::{sync::Mutex, time::Instant};

use crate::{
    error::{NodeRef, Result},
    history::{Event, Position},
    observe::{Figures, KEPT_MS, MAX_SAMPLES, Sample},
    service::{ClusterView, Member},
    time::UnixMillis,
};

/// The least time between two rounds of questions to the members.
const PAUSE: Duration = Duration::from_secs(1);
/// After a longer gap between two rounds, this node cannot tell when a member became unreachable.
const GAP: Duration = Duration::from_secs(15);
/// The most events that are kept: the latest.
const MAX_EVENTS: usize = 256;
/// The most pages of a member's history in one round. The next round continues there.
const MAX_PAGES: usize = 64;

/// A member, and what it said last.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberFigures {
    /// Its id and name.
    pub node: NodeRef,
    /// Whether it votes.
    pub voter: bool,
    /// Why it does not answer, if it does not.
    pub silent: Option<String>,
    /// When this node first got no reply from the member, in Unix milliseconds. `None` if the
    /// status page was not open at that time.
    pub stopped_ms: Option<u64>,
    /// Its figures, or its last ones.
    pub figures: Figures,
}

/// The events of the last hour, as far as they are known.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RecentEvents {
    /// The events, ordered by time.
    pub events: Vec<Event>,
    /// The members that did not answer.
    pub silent: Vec<String>,
}

/// What this node knows of all members.
pub struct Overview {
    cluster: Arc<dyn ClusterView>,
    figures: Mutex<CachedReplies<Vec<MemberFigures>>>,
    events: Mutex<CachedReplies<History>>,
}

/// The cached replies of the members, and the time of the last round.
#[derive(Default)]
struct CachedReplies<T> {
    at: Option<Instant>,
    answers: T,
}

#[derive(Default)]
struct History {
    recent: RecentEvents,
    /// How far each member's history was read, by its name.
    after: BTreeMap<String, u64>,
}

impl<T> CachedReplies<T> {
    /// Whether it is time to ask again.
    fn is_due(&self) -> bool {
        self.at.is_none_or(|at| at.elapsed() >= PAUSE)
    }
}

impl Overview {
    /// Knows nothing yet.
    pub fn new(cluster: Arc<dyn ClusterView>) -> Self {
        Self { cluster, figures: Mutex::default(), events: Mutex::default() }
    }

    /// All members, sorted by name, with the samples that ended after a time. Before bootstrap,
    /// only this node.
    pub async fn members(&self, after_ms: u64, now: UnixMillis) -> Vec<MemberFigures> {
        let mut known = self.figures.lock().await;
        if known.is_due() {
            let mut members = self.cluster.members();
            if members.is_empty() {
                members.push(alone(self.cluster.node()));
            }
            let is_watched = known.at.is_some_and(|at| at.elapsed() < GAP);
            let now = u64::try_from(now.0).ok().filter(|_| is_watched);
            let asked = members.into_iter().map(|member| {
                let last = known.answers.iter().find(|last| last.node.id == member.node.id);
                self.ask(member, last.cloned().unwrap_or_default(), now)
            });
            known.answers = join_all(asked).await;
            debug_assert!(
                known.answers.iter().all(|member| member.figures.samples.len() <= MAX_SAMPLES),
                "more than an hour of samples is kept"
            );
            known.at = Some(Instant::now());
        }
        known.answers.iter().map(|member| member.since(after_ms)).collect()
    }

    /// Fetches a member's new samples, and appends them to those in `last`. `now` is `None` if the
    /// previous round is too long ago to date a failure.
    async fn ask(
        &self,
        member: Member,
        mut last: MemberFigures,
        now: Option<u64>,
    ) -> MemberFigures {
        let newest = last.figures.samples.last().map_or(0, |sample| sample.time_ms);
        let answer = self.cluster.figures_of(&member.node, newest).await;
        let mut samples = std::mem::take(&mut last.figures.samples);
        let (figures, silent, stopped_ms) = match answer {
            Ok(mut figures) => {
                samples.append(&mut figures.samples);
                (figures, None, None)
            }
            Err(error) => {
                let now = now.filter(|_| newest > 0);
                let stopped_ms = if last.silent.is_some() { last.stopped_ms } else { now };
                (last.figures, Some(error.to_string()), stopped_ms)
            }
        };
        samples.drain(..samples.len().saturating_sub(MAX_SAMPLES));
        let figures = Figures { samples, ..figures };
        MemberFigures { node: member.node, voter: member.voter, silent, stopped_ms, figures }
    }

    /// The events of the last hour before `now`.
    pub async fn events(&self, now: UnixMillis) -> RecentEvents {
        let mut known = self.events.lock().await;
        if known.is_due() {
            let since = UnixMillis(now.0.saturating_sub(KEPT_MS));
            self.read_events(&mut known.answers, since).await;
            debug_assert!(
                known.answers.recent.events.len() <= MAX_EVENTS,
                "too many events are kept"
            );
            known.at = Some(Instant::now());
        }
        known.answers.recent.clone()
    }

    async fn read_events(&self, history: &mut History, since: UnixMillis) {
        let mut names = BTreeSet::from([self.cluster.node().name]);
        names.extend(self.cluster.members().into_iter().map(|member| member.node.name));
        let asked = names.into_iter().map(|name| {
            let after = history.after.get(&name).copied().unwrap_or_default();
            self.events_of(name, Position { since, after })
        });
        let answers = join_all(asked).await;
        history.after.clear();
        history.recent.silent.clear();
        let events = &mut history.recent.events;
        for (name, after, fresh, outcome) in answers {
            events.extend(fresh);
            if outcome.is_err() {
                history.recent.silent.push(name.clone());
            }
            history.after.insert(name, after);
        }
        events.retain(|event| event.time_ms >= since.0);
        events.sort_by_key(|event| event.time_ms);
        events.drain(..events.len().saturating_sub(MAX_EVENTS));
    }

    /// Reads a member's new events. Returns its name, the sequence number up to which its history
    /// was read, the events, and the error that ended the read, if any.
    async fn events_of(
        &self,
        name: String,
        mut from: Position,
    ) -> (String, u64, Vec<Event>, Result<()>) {
        let mut events = Vec::new();
        for _ in 0..MAX_PAGES {
            match self.cluster.events_of(&name, from).await {
                Ok(page) => {
                    events.extend(page.events);
                    events.drain(..events.len().saturating_sub(MAX_EVENTS));
                    from.after = from.after.max(page.next);
                    if !page.more {
                        break;
                    }
                }
                Err(error) => return (name, from.after, events, Err(error)),
            }
        }
        (name, from.after, events, Ok(()))
    }
}

impl MemberFigures {
    /// A copy with the samples that ended after a time.
    fn since(&self, after_ms: u64) -> Self {
        let later = |sample: &&Sample| sample.time_ms > after_ms;
        let samples = self.figures.samples.iter().filter(later).copied().collect();
        let Figures { release, not_ready_because, reads, .. } = &self.figures;
        let (release, not_ready_because) = (release.clone(), not_ready_because.clone());
        let figures =
            Figures { release, not_ready_because, reads: reads.clone(), samples, ..self.figures };
        let (node, silent) = (self.node.clone(), self.silent.clone());
        Self { node, silent, figures, ..*self }
    }
}

/// This node before it belongs to a cluster.
fn alone(node: NodeRef) -> Member {
    Member {
        node,
        voter: false,
        read_replica: false,
        leader: false,
        peer_address: String::new(),
        client_address: String::new(),
        last_ip: None,
        matched_index: None,
    }
}
