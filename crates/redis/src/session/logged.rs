//! Keeps the reply of a proxy session in the Raft log, so that it survives the proxy's node.
//!
//! A batch logs [`RemoteReplies`] with its writes, and so does a solo transaction of a proxy
//! session ([`RemoteCaller::logged`]). If the proxy's answer is lost, the client's node fetches the
//! logged replies, and rebuilds the answer from them ([`ReplyForm::complete`]).

use bytes::Bytes;
use parking_lot::Mutex;

use super::remote_replies::{RemoteReplies, encode_reply};
use crate::{
    error::{Error, Result},
    proto::link::{RedisAnswer, redis_command::Work as Wanted},
    protocol::reply::{Reply, Version},
    service::{MAX_RUN_ANSWER_BYTES, Published},
    state::WriteNumber,
};

/// Which field of a [`RedisAnswer`] has the result. That depends on the kind of work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyForm {
    /// In `reply`.
    Reply,
    /// The same, but a reply without stream entries is left out.
    Entries,
    /// In `words`.
    Words,
}

impl ReplyForm {
    pub(crate) fn of(wanted: &Wanted) -> Self {
        // XREADGROUP is the only blocking read of streams that writes, and so reaches the log.
        let reads_group = |words: &[Bytes]| {
            words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"xreadgroup"))
        };
        match wanted {
            Wanted::Commands(_) => Self::Reply,
            Wanted::Wait(asked) if reads_group(&asked.command) => Self::Entries,
            Wanted::Wait(_) | Wanted::Between(_) => Self::Words,
        }
    }

    /// Completes an answer that was recovered from the log.
    ///
    /// # Errors
    /// `OutcomeUnknown` if the log lacks the reply.
    pub(crate) fn complete(self, answer: RedisAnswer, version: Version) -> Result<RedisAnswer> {
        if answer.logged.is_empty() {
            return Ok(answer);
        }
        let RemoteReplies { replies, messages, written, script_calls, .. } =
            RemoteReplies::decode(&answer.logged);
        let Some(reply) = replies.first().cloned() else {
            return Err(Error::OutcomeUnknown(format!(
                "it was applied, but the node of its shard failed before it replied, and the log \
                 has no replies above {} KiB",
                MAX_RUN_ANSWER_BYTES >> 10
            )));
        };
        let answer =
            RedisAnswer { messages: flatten_messages(messages), written, script_calls, ..answer };
        Ok(match self {
            Self::Entries if reply == encode_reply(Reply::NullArray, version) => answer,
            Self::Reply | Self::Entries => RedisAnswer { reply, ..answer },
            Self::Words => RedisAnswer { words: replies, ..answer },
        })
    }
}

/// The node for which a proxy session runs a command.
pub(crate) struct RemoteCaller {
    /// The number by which the caller finds the outcome after a lost answer, if the command may
    /// write.
    number: Option<WriteNumber>,
    form: ReplyForm,
    /// The command's plain messages. A command without writes may run again, so only the caller
    /// can publish these at most once.
    pub(crate) messages: Mutex<Vec<Published>>,
}

/// Flattens messages as a [`RedisAnswer`] has them: channel, message, channel, message.
pub(crate) fn flatten_messages(messages: Vec<Published>) -> Vec<Bytes> {
    messages.into_iter().flat_map(|Published { channel, message }| [channel, message]).collect()
}

impl super::client::Client {
    /// The number that the caller of a proxy session has given to its command.
    pub(crate) fn caller_number(&self) -> Option<WriteNumber> {
        self.remote_caller.as_ref()?.number
    }
}

impl RemoteCaller {
    pub(crate) fn new(number: Option<WriteNumber>, wanted: &Wanted) -> Self {
        Self { number, form: ReplyForm::of(wanted), messages: Mutex::default() }
    }

    /// Encodes a solo transaction's reply and side effects for the log. `None` if the reply is too
    /// large, or is not of the expected form.
    pub(crate) fn logged(
        &self,
        reply: &Reply,
        messages: &[Published],
        written: &[Bytes],
        version: Version,
        script_calls: Vec<Bytes>,
    ) -> Option<Bytes> {
        let fits = |parts: &[Bytes]| {
            parts.iter().map(|part| part.len().max(1)).sum::<usize>() <= MAX_RUN_ANSWER_BYTES
        };
        let reply = (reply.encoded_bytes() <= 2 * MAX_RUN_ANSWER_BYTES).then(|| reply.clone())?;
        let replies = match self.form {
            ReplyForm::Reply | ReplyForm::Entries => vec![encode_reply(reply, version)],
            ReplyForm::Words => reply.into_words().ok()?,
        };
        // Side effects that are too large are left out. After a lost answer, messages are then
        // lost, caches are invalidated later, and MONITOR shows less.
        let messages =
            if fits(&flatten_messages(messages.to_vec())) { messages.to_vec() } else { Vec::new() };
        let written = if fits(written) { written.to_vec() } else { Vec::new() };
        let script_calls = if fits(&script_calls) { script_calls } else { Vec::new() };
        (!replies.is_empty() && fits(&replies)).then(|| {
            RemoteReplies { replies, messages, written, script_calls, ..Default::default() }
                .encode()
        })
    }
}
