//! Pub/Sub messages, and the form in which a transaction of feature level 7 has them.

use bytes::Bytes;

use crate::codec::{
    DecodeError,
    wire::{Reader, Writer},
};

/// The feature level from which a transaction may have messages.
pub const MESSAGES_LEVEL: u32 = 7;

/// What a message takes besides its content while it is on its way, in bytes.
const OVERHEAD_BYTES: usize = 128;
/// Smallest encoded message: two lengths.
const LEAST_ENCODED_BYTES: u64 = 2;

/// A message that a client published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The name of the channel.
    pub channel: Bytes,
    /// The message.
    pub message: Bytes,
}

impl Published {
    /// Copies a message. A part of a request or of a log entry would retain its whole buffer.
    pub fn copied(channel: &[u8], message: &[u8]) -> Self {
        let [channel, message] = [channel, message].map(Bytes::copy_from_slice);
        Self { channel, message }
    }

    /// The memory that it takes on its way.
    pub fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.channel.len() + self.message.len()
    }

    /// The [bytes](Self::bytes) of several messages.
    pub fn bytes_of(messages: &[Self]) -> usize {
        messages.iter().map(Self::bytes).sum()
    }

    /// The count, and then each channel and message.
    pub(crate) fn put_all(messages: &[Self], out: &mut Writer) {
        out.varint(messages.len() as u64);
        for Self { channel, message } in messages {
            out.bytes(channel);
            out.bytes(message);
        }
    }

    pub(crate) fn get_all(reader: &mut Reader) -> Result<Vec<Self>, DecodeError> {
        let count = reader.count(LEAST_ENCODED_BYTES)?;
        (0..count)
            .map(|_| Ok(Self { channel: reader.bytes()?, message: reader.bytes()? }))
            .collect()
    }
}

/// What a transaction publishes if it commits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Messages {
    /// At least one message.
    Logged(Vec<Published>),
    /// They are too large for the log of feature level 7. The transaction's node sends them after
    /// the commit, and the leader keeps their place in the order.
    Deferred,
}

impl Messages {
    /// The messages that are in the log.
    pub fn logged(&self) -> &[Published] {
        match self {
            Self::Logged(messages) => messages,
            Self::Deferred => &[],
        }
    }

    /// Deferred messages have the count 0.
    pub(crate) fn put(&self, out: &mut Writer) {
        Published::put_all(self.logged(), out);
    }

    pub(crate) fn get(reader: &mut Reader) -> Result<Self, DecodeError> {
        let messages = Published::get_all(reader)?;
        Ok(if messages.is_empty() { Self::Deferred } else { Self::Logged(messages) })
    }
}
