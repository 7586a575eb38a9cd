//! The form in which Pub/Sub messages travel between nodes. `service::pubsub` sends them.

use bytes::{Buf, BufMut, Bytes};

use crate::{proto::raft as pb, state::Published};

/// The encoded size of a run of tags with consecutive numbers.
const RUN_BYTES: usize = size_of::<[u64; 8]>();

/// Identifies a message. The messages of one source have rising positions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageId {
    /// A shard's log, or one lane of a node. 0 for a message of a release before 0.7.
    pub source: u64,
    /// The revision of its transaction, or its number in the lane.
    pub number: u64,
    /// Its index in the transaction.
    pub part: u64,
}

/// Where a message stands in the order of its shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The term of the leader that has relayed it.
    pub term: u64,
    /// Counts the messages of that term, from 1.
    pub index: u64,
}

/// What lets a receiver drop a message that is repeated or late.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tag {
    /// The message.
    pub id: MessageId,
    /// The shard whose leader has relayed it, as the source of its log; 0 if no leader has.
    pub shard: u64,
    /// The rank that this leader has given it.
    pub rank: Rank,
    /// Whether a node that has got it sends it again, after the loss of that leader.
    pub is_repeated: bool,
}

/// A message on its way.
pub type Tagged = (Tag, Published);

impl Tag {
    /// The tag of a later message of the same source.
    fn plus(mut self, messages: u64) -> Self {
        self.id.number = self.id.number.wrapping_add(messages);
        if self.shard != 0 {
            self.rank.index = self.rank.index.wrapping_add(messages);
        }
        self
    }
}

/// Encodes the tags of the messages.
pub fn pack_tags(messages: &[Tagged]) -> Bytes {
    let mut packed = Vec::new();
    for run in messages.chunk_by(|one, next| next.0 == one.0.plus(1)) {
        let Tag { id: MessageId { source, number, part }, shard, rank, is_repeated } = run[0].0;
        let (repeated, count) = (is_repeated.into(), run.len() as u64);
        let numbers = [source, number, part, shard, rank.term, rank.index, repeated, count];
        numbers.into_iter().for_each(|one| packed.put_u64_le(one));
    }
    packed.into()
}

/// Gives each message of a call its tag. The messages may share the call's buffer.
pub fn with_tags(messages: impl Iterator<Item = Published>, tags: &[u8]) -> Vec<Tagged> {
    let mut tags = tags.as_chunks::<RUN_BYTES>().0.iter().flat_map(|run| {
        let mut run = &run[..];
        let [source, number, part, shard, term, index, repeated, count] =
            std::array::from_fn(|_| run.get_u64_le());
        let (id, rank) = (MessageId { source, number, part }, Rank { term, index });
        let first = Tag { id, shard, rank, is_repeated: repeated != 0 };
        (0..count).map(move |index| first.plus(index))
    });
    messages.map(|message| (tags.next().unwrap_or_default(), message)).collect()
}

/// What the receiver of a call does with its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It delivers them to its subscribers.
    Deliver,
    /// As the leader, it gives them the next place in the order, and relays them to all nodes.
    /// Without messages, it replies once it has sent the earlier ones to the caller.
    Order,
    /// As the leader, it relays them in the place that it has kept for their transaction.
    Deferred {
        /// The revision of the transaction.
        revision: u64,
        /// The size of the messages in the next call; 0 after the last one.
        next_bytes: u64,
    },
    /// It returns its recent messages to a new leader, and takes no more from earlier leaders.
    Recall {
        /// The term of the new leader.
        term: u64,
    },
}

/// The content of one call.
#[derive(Debug, Clone)]
pub struct MessageCall {
    /// What to do with the messages.
    pub purpose: Purpose,
    /// In their order.
    pub messages: Vec<Tagged>,
}

impl From<Vec<Tagged>> for pb::PublishResponse {
    fn from(messages: Vec<Tagged>) -> Self {
        let tags = pack_tags(&messages);
        let message = |(_, Published { channel, message })| pb::Published { channel, message };
        Self { messages: messages.into_iter().map(message).collect(), tags }
    }
}

impl From<pb::PublishResponse> for Vec<Tagged> {
    fn from(pb::PublishResponse { messages, tags }: pb::PublishResponse) -> Self {
        let message = |pb::Published { channel, message }| Published { channel, message };
        with_tags(messages.into_iter().map(message), &tags)
    }
}

impl From<MessageCall> for pb::PublishRequest {
    fn from(MessageCall { purpose, messages }: MessageCall) -> Self {
        let pb::PublishResponse { messages, tags } = messages.into();
        let request = Self { messages, tags, ..Self::default() };
        match purpose {
            Purpose::Deliver => request,
            Purpose::Order => Self { for_leader: true, ..request },
            Purpose::Deferred { revision, next_bytes } => {
                Self { for_leader: true, revision, next_bytes, ..request }
            }
            Purpose::Recall { term } => Self { recall_term: term, ..request },
        }
    }
}

impl From<pb::PublishRequest> for MessageCall {
    fn from(request: pb::PublishRequest) -> Self {
        let pb::PublishRequest { messages, tags, for_leader, revision, next_bytes, .. } = request;
        let purpose = match (request.recall_term, for_leader, revision) {
            (term @ 1.., ..) => Purpose::Recall { term },
            (0, false, _) => Purpose::Deliver,
            (0, true, 0) => Purpose::Order,
            (0, true, _) => Purpose::Deferred { revision, next_bytes },
        };
        Self { purpose, messages: pb::PublishResponse { messages, tags }.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_tags_share_a_run() {
        let tagged = |(source, number)| {
            let (id, rank) =
                (MessageId { source, number, part: 3 }, Rank { term: 5, index: number });
            (
                Tag { id, shard: 4, rank, is_repeated: source == 2 },
                Published::copied(b"news", b"hello"),
            )
        };
        let messages = [(1, 7), (1, 8), (1, 9), (2, 10), (2, 12)].map(tagged);
        let packed = pack_tags(&messages);
        assert_eq!(packed.len(), 3 * RUN_BYTES);
        assert_eq!(with_tags(messages.iter().map(|one| one.1.clone()), &packed), messages);
    }
}
