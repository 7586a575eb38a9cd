//! The replies to commands that another node has run, as a list of named fields.
//!
//! A node ignores fields that it does not know. The replies also enter the log, so every later
//! release must read them.

use bytes::Bytes;

use crate::{
    protocol::reply::{Output, Reply, Version},
    service::Published,
    state::Fields,
};

pub(crate) const REPLY: &[u8] = b"r";
const SCRIPT_CALL: &[u8] = b"l";
const CHANNEL: &[u8] = b"p";
const MESSAGE: &[u8] = b"m";
const LOG_SOURCE: &[u8] = b"o";
const LOGGED_CHANNEL: &[u8] = b"c";
const WRITTEN: &[u8] = b"w";
const WAS_EXPENSIVE: &[u8] = b"x";
const NEEDS_TEXT: &[u8] = b"s";
const LEFT_OUT: &[u8] = b"-";

/// A reply as its client gets it.
pub(crate) fn encode_reply(reply: Reply, version: Version) -> Bytes {
    let mut output = Output::default();
    output.write(version, reply);
    output.into_bytes()
}

pub(crate) fn unpack(message: &Bytes) -> impl Iterator<Item = (&[u8], Bytes)> {
    Fields::new(message).map(|field| (field.name, message.slice_ref(field.value)))
}

/// What the client's node knows of the Pub/Sub messages that a commit publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LoggedMessages {
    /// The [log](crate::service::Messaging::log_source) that has them.
    pub(crate) source: u64,
    pub(crate) channels: Vec<Bytes>,
}

impl LoggedMessages {
    pub(crate) fn of(source: u64, messages: &[Published]) -> Self {
        let mut channels: Vec<_> = messages.iter().map(|one| one.channel.clone()).collect();
        channels.dedup();
        Self { source, channels }
    }
}

/// The replies to the first commands of a message. The others have not run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RemoteReplies {
    /// As the client gets them.
    pub(crate) replies: Vec<Bytes>,
    /// The indexes of the commands that have taken long.
    pub(crate) expensive: Vec<u8>,
    /// The messages that the client's node must publish.
    pub(crate) messages: Vec<Published>,
    /// Those that the commit publishes instead.
    pub(crate) logged: LoggedMessages,
    /// The keys that were written, if they are wanted.
    pub(crate) written: Vec<Bytes>,
    /// The commands that scripts have called, as MONITOR shows them, if they are wanted.
    pub(crate) script_calls: Vec<Bytes>,
    /// Whether the next command needs the text of its script.
    pub(crate) needs_text: bool,
}

impl RemoteReplies {
    /// What the log has instead of replies that are too large.
    pub(crate) fn left_out() -> Bytes {
        Fields::pack_exactly([(LEFT_OUT, &b""[..])].into_iter())
    }

    pub(crate) fn encode(&self) -> Bytes {
        let Self { replies, expensive, messages, logged, written, script_calls, needs_text } = self;
        let source = logged.source.to_le_bytes();
        let source = (!logged.channels.is_empty()).then_some((LOG_SOURCE, &source[..]));
        let logged = logged.channels.iter().map(|name| (LOGGED_CHANNEL, &name[..])).chain(source);
        let expensive = (!expensive.is_empty()).then_some((WAS_EXPENSIVE, &expensive[..]));
        let replies = replies.iter().map(|reply| (REPLY, &reply[..]));
        let messages = messages.iter().flat_map(|Published { channel, message }| {
            [(CHANNEL, &channel[..]), (MESSAGE, &message[..])]
        });
        let written = written.iter().map(|key| (WRITTEN, &key[..]));
        let written = written.chain(script_calls.iter().map(|call| (SCRIPT_CALL, &call[..])));
        let needs_text = needs_text.then_some((NEEDS_TEXT, &b""[..]));
        Fields::pack_exactly::<'_>(
            replies.chain(messages).chain(logged).chain(written).chain(needs_text).chain(expensive),
        )
    }

    pub(crate) fn decode(message: &Bytes) -> Self {
        let (mut found, mut published) = (Self::default(), Bytes::new());
        for (name, value) in unpack(message) {
            match name {
                REPLY => found.replies.push(value),
                CHANNEL => published = value,
                MESSAGE => {
                    found.messages.push(Published { channel: published.clone(), message: value });
                }
                LOG_SOURCE => {
                    found.logged.source = value[..].try_into().map_or(0, u64::from_le_bytes)
                }
                LOGGED_CHANNEL => found.logged.channels.push(value),
                WRITTEN => found.written.push(value),
                SCRIPT_CALL => found.script_calls.push(value),
                WAS_EXPENSIVE => found.expensive = value.into(),
                NEEDS_TEXT => found.needs_text = true,
                _ => {}
            }
        }
        found
    }
}
