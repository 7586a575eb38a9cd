//! Keeps the leader's order on a node that may get a message from several senders.
//!
//! # Invariants
//! - A leader's message is delivered only if none of its shard with a higher rank has been.
//! - Once a new leader has recalled the recent messages, no more of its predecessors are admitted,
//!   unless they are repeated. So no publisher is answered for one that the new leader lacks.
//! - A node that has just started may have delivered a repeated message before. It takes one only
//!   if it has had an earlier message of that shard since.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::super::arrivals::START_TIME;
use crate::raft::{Rank, Tag};

pub(super) struct Ranks {
    started: Instant,
    /// By shard: the rank of the last admitted message.
    marks: BTreeMap<u64, Rank>,
    /// This node's shard, and the term of the last leader that has recalled its messages.
    recalled: (u64, u64),
}

impl Default for Ranks {
    fn default() -> Self {
        Self { started: Instant::now(), marks: BTreeMap::new(), recalled: (0, 0) }
    }
}

impl Ranks {
    /// Whether to deliver a leader's message. If so, raises the mark.
    pub(super) fn admit(&mut self, Tag { shard, rank, is_repeated, .. }: Tag) -> bool {
        let (own_shard, recalled_term) = self.recalled;
        let mark = self.marks.entry(shard).or_default();
        let is_next = rank > *mark
            && match is_repeated {
                true => *mark != Rank::default() || self.started.elapsed() > START_TIME,
                false => shard != own_shard || rank.term >= recalled_term,
            };
        if is_next {
            *mark = rank;
        }
        is_next
    }

    /// Whether the leader's previous message has arrived.
    pub(super) fn has_predecessor(&self, Tag { shard, rank, .. }: Tag) -> bool {
        let previous = Rank { index: rank.index.saturating_sub(1), ..rank };
        self.marks.get(&shard).is_some_and(|mark| *mark >= previous)
    }

    /// Stops admitting the messages that this shard's leaders before `term` send.
    pub(super) fn fence(&mut self, own_shard: u64, term: u64) {
        self.recalled = (own_shard, term.max(self.recalled.1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tag of a message of shard 1.
    fn ranked(term: u64, index: u64, is_repeated: bool) -> Tag {
        Tag { shard: 1, rank: Rank { term, index }, is_repeated, ..Tag::default() }
    }

    #[test]
    fn after_a_recall_only_repeated_messages_of_earlier_leaders_are_admitted() {
        let mut ranks = Ranks::default();
        assert!(ranks.admit(ranked(1, 1, false)));
        ranks.fence(1, 2);
        assert!(!ranks.admit(ranked(1, 2, false)));
        assert!(ranks.admit(ranked(1, 3, true)) && !ranks.admit(ranked(1, 2, true)));
        assert!(ranks.admit(ranked(2, 1, false)) && !ranks.admit(ranked(1, 4, true)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_has_just_started_takes_no_repeated_message() {
        let mut ranks = Ranks::default();
        assert!(!ranks.admit(ranked(1, 1, true)) && !ranks.admit(ranked(1, 2, true)));
        tokio::time::advance(2 * START_TIME).await;
        assert!(ranks.admit(ranked(1, 3, true)));
    }

    #[test]
    fn a_preview_overtakes_no_message() {
        let mut ranks = Ranks::default();
        assert!(ranks.admit(ranked(1, 1, false)));
        assert!(ranks.has_predecessor(ranked(1, 2, false)));
        assert!(!ranks.has_predecessor(ranked(1, 3, false)));
    }
}
