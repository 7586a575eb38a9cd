//! Pub/Sub at feature level 7, where the leader of a shard relays its messages to all nodes. A
//! release that does not serve at that level deletes this folder.
//!
//! # Flow
//! ```text
//!   PUBLISH at any node --- `submission` ---+
//!                                           v
//!   transaction --- log --- apply ---> `sequencer` --- outboxes ---> `ranks` of every node
//!                                      of the leader
//! ```
//! A plain message has no log entry. Without a leader, its own node sends it to all nodes.
//!
//! # Invariants
//! - A publisher gets its reply only once its messages have their place in the order. That is the
//!   commit for a transaction. For a plain message, it is the arrival at the publisher's own node,
//!   so that the leader never has the only copy. After a failover, `recent` gives it to the others.

mod ranks;
mod recent;
mod sequencer;
mod submission;

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::sleep;

use self::{ranks::Ranks, recent::Recent, sequencer::Sequencer, submission::Lanes};
use super::{LAST_PART, PubSub, Recipient};
use crate::{
    error::Result,
    raft::{MessageCall, MessageId, Purpose, Tagged},
};

/// How often a publisher checks what it waits for: a leader, its life, or an outbox.
const POLL: Duration = Duration::from_millis(20);

/// The state of the relay on one node.
#[derive(Default)]
pub(super) struct Relay {
    lanes: Lanes,
    sequencer: Sequencer,
    ranks: Mutex<Ranks>,
    /// The last admitted messages of this shard's leader. They are added under `ranks`.
    recent: Recent,
}

impl PubSub {
    /// Handles a call of the member with the Raft id `from`. Returns the messages for the reply.
    pub(super) async fn answer_relay(&self, from: u64, call: MessageCall) -> Result<Vec<Tagged>> {
        if let Purpose::Recall { term } = call.purpose {
            return Ok(self.recall(term));
        }
        let is_probe = call.purpose == Purpose::Order && call.messages.is_empty();
        let last = self.sequence(call).await?;
        while is_probe && !self.outboxes.has_sent(from, last) {
            sleep(POLL).await;
        }
        // The messages may wait for the end of a call, which would be another round trip.
        let previews = !is_probe && self.host.peers().round_trips().are_slow();
        Ok(if previews { self.outboxes.preview(from) } else { Vec::new() })
    }

    /// Drops the messages that have come too late for their rank. A *preview* is in the reply of
    /// the leader, and is dropped if it has overtaken earlier messages.
    pub(super) fn admit_relayed(&self, messages: &mut Vec<Tagged>, is_preview: bool) {
        let (mut ranks, shard) = (self.relay.ranks.lock(), self.shard());
        if is_preview && !messages.first().is_some_and(|(tag, _)| ranks.has_predecessor(*tag)) {
            return messages.clear();
        }
        messages.retain(|(tag, _)| tag.shard == 0 || ranks.admit(*tag));
        let is_kept = |(tag, _): &Tagged| Some(tag.shard) == shard && !tag.is_repeated;
        messages.split(|one| !is_kept(one)).for_each(|run| self.relay.recent.add(run));
    }

    /// Forgets the transactions of this shard whose messages have arrived.
    pub(super) fn note_relayed(&self, delivered: &[MessageId]) {
        if let Some(node) = self.host.node()
            && let Some(last) = delivered.iter().rfind(|id| Some(id.source) == self.shard())
        {
            let complete = last.number.saturating_sub(u64::from(last.part != LAST_PART));
            node.state().messages_for_relay().relayed(complete);
        }
    }

    /// Queues messages for all nodes of all shards.
    async fn relay(self: &Arc<Self>, messages: &[Tagged]) {
        if messages.is_empty() {
            return;
        }
        let mut all = vec![(self.host.peers().local_node().raft_id, Recipient::This, false)];
        let members = self.host.node().map(|node| node.other_members()).unwrap_or_default();
        let member = |(to, is_replica): (crate::error::NodeRef, _)| {
            (to.id, Recipient::Member(to), is_replica)
        };
        all.extend(members.into_iter().map(member));
        self.fan_out(messages, all).await;
    }
}
