//! Merges the histories of all members, ordered by time.
//!
//! # Flow
//! [`MergedEvents::next`] fetches a page from each member, and returns the oldest events of all
//! pages until one page is used up. Then it fetches the next page from that member. So a slow
//! reader costs at most one page for each member.
//!
//! # Invariants
//! - The events of one node keep their order, even if its clock was set back.
//! - A member that does not answer does not delay the others. It is reported once. When it answers
//!   again, its events continue where they stopped.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;

use crate::{
    error::Result,
    history::{Event, Page, Position},
    service::ClusterView,
    time::UnixMillis,
};

/// How often members are polled for new events.
const ROUND: Duration = Duration::from_millis(500);
/// The most events in a [`Chunk`].
const CHUNK_EVENTS: usize = 256;

/// Selects events.
#[derive(Debug, Clone, Default)]
pub struct EventQuery {
    /// Only events at this time or later.
    pub since: UnixMillis,
    /// Only events after this sequence number, by the node's name.
    pub after: BTreeMap<String, u64>,
    /// Whether to wait for new events.
    pub follow: bool,
    /// Whether to include all members, or only this node.
    pub all_members: bool,
}

/// A part of the merged events.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Chunk {
    /// The events, ordered by time.
    pub events: Vec<Event>,
    /// Members that have stopped answering, with the error.
    pub unanswered: Vec<(String, String)>,
}

/// The reading position in one member's history.
#[derive(Debug, Default)]
struct Source {
    after: u64,
    ready: VecDeque<Event>,
    /// Whether more events may be available.
    due: bool,
    /// Whether the last request failed.
    silent: bool,
}

/// The histories of the members, merged.
pub struct MergedEvents {
    cluster: Arc<dyn ClusterView>,
    query: EventQuery,
    sources: BTreeMap<String, Source>,
    /// Set by the first call of `next`.
    rounds: Option<tokio::time::Interval>,
}

impl MergedEvents {
    /// Merges the events that `query` selects. Fetches nothing yet.
    pub fn new(cluster: Arc<dyn ClusterView>, query: EventQuery) -> Self {
        Self { cluster, query, sources: BTreeMap::new(), rounds: None }
    }

    /// The next events. `None` at the end, which a query that follows new events never reaches.
    pub async fn next(&mut self) -> Option<Chunk> {
        loop {
            if self.rounds.is_none() {
                let mut rounds = tokio::time::interval(ROUND);
                rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
                self.rounds = Some(rounds);
                self.begin_round();
            }
            let unanswered = self.refill().await;
            let events = self.take();
            if !events.is_empty() || !unanswered.is_empty() {
                return Some(Chunk { events, unanswered });
            }
            if !self.query.follow {
                return None;
            }
            if let Some(rounds) = &mut self.rounds {
                rounds.tick().await;
            }
            self.begin_round();
        }
    }

    /// Marks every current member as due.
    fn begin_round(&mut self) {
        let mut names = BTreeSet::from([self.cluster.node().name]);
        if self.query.all_members {
            names.extend(self.cluster.members().into_iter().map(|member| member.node.name));
        }
        self.sources.retain(|name, source| names.contains(name) || !source.ready.is_empty());
        for name in names {
            let after = self.query.after.get(&name).copied().unwrap_or_default();
            self.sources.entry(name).or_insert_with(|| Source { after, ..Source::default() }).due =
                true;
        }
    }

    /// Fetches the next page from members whose page is used up. Returns those that have stopped
    /// answering.
    async fn refill(&mut self) -> Vec<(String, String)> {
        let since = self.query.since;
        let cluster = &self.cluster;
        let due = self.sources.iter().filter(|(_, source)| source.due && source.ready.is_empty());
        let asked = due.map(|(name, source)| async move {
            (name.clone(), page(&**cluster, name, Position { since, after: source.after }).await)
        });
        let answers = join_all(asked).await;
        let mut unanswered = Vec::new();
        for (name, answer) in answers {
            let Some(source) = self.sources.get_mut(&name) else { continue };
            match answer {
                Ok(page) => {
                    source.silent = false;
                    source.due = page.more;
                    source.after = page.next;
                    source.ready = page.events.into();
                }
                Err(error) => {
                    source.due = false;
                    if !std::mem::replace(&mut source.silent, true) {
                        unanswered.push((name, error.to_string()));
                    }
                }
            }
        }
        unanswered
    }

    /// Takes the oldest events, until a member's next page is needed.
    fn take(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while events.len() < CHUNK_EVENTS {
            if self.sources.values().any(|source| source.due && source.ready.is_empty()) {
                break;
            }
            let heads = self.sources.values_mut().filter(|source| !source.ready.is_empty());
            let Some(oldest) =
                heads.min_by_key(|source| source.ready.front().map(|event| event.time_ms))
            else {
                break;
            };
            events.extend(oldest.ready.pop_front());
        }
        events
    }
}

/// The next page with events, or the last page.
async fn page(cluster: &dyn ClusterView, name: &str, mut from: Position) -> Result<Page> {
    loop {
        let page = cluster.events_of(name, from).await?;
        // Stops if the member makes no progress, so that a faulty one cannot cause an endless loop.
        if !page.events.is_empty() || !page.more || page.next <= from.after {
            return Ok(Page { more: page.more && page.next > from.after, ..page });
        }
        from.after = page.next;
    }
}
