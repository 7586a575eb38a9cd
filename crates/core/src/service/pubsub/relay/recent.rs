//! Completes the delivery of a leader that is lost.
//!
//! A leader may die when it has sent a message to some nodes only. Each node has a prefix of the
//! leader's order, and keeps the end of that prefix. A new leader collects these ends, and repeats
//! them to all nodes before it relays a message of its own. A node that finds no leader repeats its
//! own end, at the latest before it sends a message itself. Receivers drop what they already have.
//!
//! # Invariants
//! - A node keeps at most [`MAX_BYTES`]. A node that was further behind misses the rest.
//! - A repeated message is not kept again, so none travels much later than [`MAX_AGE`].
//! - A new leader waits [`STALL_TIME`] for a silent member, and never for a read replica.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::super::{
    PubSub,
    outboxes::{STALL_TIME, bytes_of, portions},
};
use crate::{
    admission::transfer_time,
    raft::{MessageCall, Node, Purpose, Rank, Tag, Tagged},
    state::Published,
};

/// The most bytes that a node keeps. They fit into one reply.
const MAX_BYTES: usize = 4 * 1024 * 1024;
/// How long a message is kept, which is longer than a failover takes.
const MAX_AGE: Duration = Duration::from_secs(5);
/// How often a node with recent messages drops old ones, and checks that it has a leader.
const CHECK_PERIOD: Duration = Duration::from_secs(1);

/// The last messages that have arrived from the leaders of this shard, by rising rank.
#[derive(Default)]
pub(super) struct Recent {
    kept: Mutex<KeptPortions>,
    filled: Notify,
    /// The rank up to which this node has repeated them. It is locked while they are queued.
    repeated: tokio::sync::Mutex<Rank>,
}

#[derive(Default)]
struct KeptPortions {
    /// Each with the time of its arrival.
    portions: VecDeque<(Instant, Vec<Tagged>)>,
    bytes: usize,
}

impl KeptPortions {
    /// Drops old messages, and as many as `more_bytes` need.
    fn trim(&mut self, now: Instant, more_bytes: usize) {
        let is_over = |at: Instant, bytes| bytes + more_bytes > MAX_BYTES || now - at > MAX_AGE;
        while let Some((_, old)) = self.portions.pop_front_if(|(at, _)| is_over(*at, self.bytes)) {
            self.bytes -= bytes_of(&old);
        }
    }
}

/// Copies messages into one buffer. The originals retain the buffer of their call, which has 8 KiB
/// even for the smallest message.
fn compacted(messages: &[Tagged]) -> Vec<Tagged> {
    let parts = messages.iter().flat_map(|(_, one)| [&one.channel[..], &one.message[..]]);
    let mut buffer = Bytes::from(parts.collect::<Vec<_>>().concat());
    let copy = |(tag, one): &Tagged| {
        let [channel, message] = [&one.channel, &one.message].map(|it| buffer.split_to(it.len()));
        (*tag, Published { channel, message })
    };
    messages.iter().map(copy).collect()
}

impl Recent {
    pub(super) fn add(&self, messages: &[Tagged]) {
        for portion in portions(messages) {
            let (now, bytes, mut kept) = (Instant::now(), bytes_of(portion), self.kept.lock());
            kept.trim(now, bytes);
            if kept.portions.is_empty() {
                self.filled.notify_one();
            }
            if bytes <= MAX_BYTES {
                kept.bytes += bytes;
                kept.portions.push_back((now, compacted(portion)));
            }
        }
    }

    /// Drops old messages. Returns whether any are left.
    fn expire(&self) -> bool {
        let mut kept = self.kept.lock();
        kept.trim(Instant::now(), 0);
        !kept.portions.is_empty()
    }

    /// The messages after a rank, tagged as repeated.
    fn after(&self, rank: Rank) -> Vec<Tagged> {
        self.expire();
        let kept = self.kept.lock();
        let has_later =
            |(_, one): &&(_, Vec<Tagged>)| one.last().is_some_and(|it| it.0.rank > rank);
        let count = kept.portions.iter().rev().take_while(has_later).count();
        let later = kept.portions.range(kept.portions.len() - count..).flat_map(|(_, one)| one);
        let later = later.filter(|(tag, _)| tag.rank > rank).cloned();
        later.map(|(tag, message)| (Tag { is_repeated: true, ..tag }, message)).collect()
    }
}

impl PubSub {
    /// Frees old messages, and repeats the others once the leader is lost. Never returns.
    pub(super) async fn watch_recent(self: &Arc<Self>, node: &Node) {
        loop {
            self.relay.recent.filled.notified().await;
            while self.relay.recent.expire() {
                sleep(CHECK_PERIOD).await;
                if node.live_leader().is_none() {
                    self.repeat_recent().await;
                }
            }
        }
    }

    /// Returns the recent messages for the new leader of `term`.
    pub(super) fn recall(&self, term: u64) -> Vec<Tagged> {
        self.relay.ranks.lock().fence(self.shard().unwrap_or_default(), term);
        self.relay.recent.after(Rank::default())
    }

    /// As the new leader, repeats the recent messages of all members to all nodes.
    pub(super) async fn take_over(self: &Arc<Self>, node: &Node, term: u64) {
        if self.log_source().is_none() {
            return;
        }
        let mut messages = self.recall(term);
        let members = node.other_members().into_iter().filter(|(_, is_replica)| !is_replica);
        let replies = members.map(|(to, _)| async move {
            let client = node.client(&to);
            let call = |purpose, timeout| {
                client.publish(
                    MessageCall { purpose, messages: Vec::new() },
                    Instant::now() + timeout,
                )
            };
            // Only a member that responds gets the time for a large reply.
            call(Purpose::Deliver, STALL_TIME).await?;
            call(Purpose::Recall { term }, STALL_TIME + transfer_time(MAX_BYTES)).await
        });
        messages.extend(join_all(replies).await.into_iter().flatten().flatten());
        messages.sort_by_key(|(tag, _)| tag.rank);
        messages.dedup_by_key(|(tag, _)| tag.rank);
        self.relay(&messages).await;
    }

    /// Queues the recent messages for all nodes, unless this node has done so before.
    pub(super) async fn repeat_recent(self: &Arc<Self>) {
        let mut repeated = self.relay.recent.repeated.lock().await;
        let recent = self.relay.recent.after(*repeated);
        self.relay(&recent).await;
        *repeated = recent.last().map_or(*repeated, |(tag, _)| tag.rank);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranked(index: u64, message: Published) -> Tagged {
        (Tag { rank: Rank { term: 1, index }, ..Tag::default() }, message)
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_messages_are_kept_for_a_while() {
        let (recent, large) =
            (Recent::default(), Published::copied(b"news", &vec![0; MAX_BYTES / 4]));
        recent.add(&Vec::from_iter((1..=9).map(|index| ranked(index, large.clone()))));
        let after = |index| {
            recent.after(Rank { term: 1, index }).into_iter().map(|(tag, _)| tag.rank.index)
        };
        assert!(after(0).eq(7..=9) && after(8).eq([9]));
        tokio::time::advance(2 * MAX_AGE).await;
        assert!(!recent.expire() && recent.kept.lock().bytes == 0);
    }

    #[tokio::test]
    async fn a_kept_message_does_not_retain_the_buffer_of_its_call() {
        let (recent, buffer) = (Recent::default(), Bytes::from(b"newshello".repeat(1000)));
        recent.add(&[ranked(
            1,
            Published { channel: buffer.slice(..4), message: buffer.slice(4..9) },
        )]);
        assert!(buffer.is_unique());
        assert_eq!(recent.after(Rank::default())[0].1, Published::copied(b"news", b"hello"));
    }
}
