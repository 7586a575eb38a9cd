//! The message in which a node sends a client's commands to the leader's batch or to another shard.
//!
//! A message is a list of named fields. A node ignores fields that it does not know.

use bytes::Bytes;

pub(crate) use crate::session::remote_replies::{RemoteReplies, encode_reply};
use crate::{
    error::Error,
    node::script_cache::Script,
    protocol::{
        reply::{Reply, Version},
        words::{pack_words, unpack_words},
    },
    scripting::stored_libraries::LibraryVersion,
    service::{EXPENSIVE, KeyspaceName},
    session::remote_replies::{REPLY, unpack},
    state::{
        Command, Compare, Fields, Operation, Test, Txn,
        codec::{decode_command, encode_command},
    },
};

// The names of a message's fields. `IS_THREE` means RESP3.
const KEYSPACE: &[u8] = b"k";
const ROLE: &[u8] = b"o";
const IS_THREE: &[u8] = b"3";
const NAMES_WRITTEN: &[u8] = b"n";
const IS_MONITORED: &[u8] = b"v";
const LIBRARIES: &[u8] = b"f";
// One field for each command: plain words, a transaction, or any other single step.
const COMMAND: &[u8] = b"c";
const TRANSACTION: &[u8] = b"t";
const STEP: &[u8] = b"e";
// The fields nested in `TRANSACTION` and `STEP`.
const WORDS: &[u8] = b"";
const SCRIPT: &[u8] = b"s";
const READ_ONLY_SCRIPT: &[u8] = b"S";
const WATCHED: &[u8] = b"w";

/// A command or a transaction of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RemoteCommand {
    One(RemoteStep),
    /// The commands since MULTI, and the conditions of WATCH.
    Transaction {
        steps: Vec<RemoteStep>,
        watched: Vec<Compare>,
    },
}

/// A single command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RemoteStep {
    /// As the client has sent it.
    Words(Vec<Bytes>),
    /// A script or a function that the client's node has resolved.
    Script(Script),
    /// The client's node has run the command, and this is its reply.
    Replied(Reply),
    /// Many commands on data, each with its [packed words](pack_words).
    Packed(std::sync::Arc<[Bytes]>),
}

/// What a plan was made of, in case another node must run it.
#[derive(Clone)]
pub(crate) enum Origin<'a> {
    Command(&'a [Bytes]),
    Remote(RemoteCommand),
}

impl Origin<'_> {
    pub(crate) fn into_remote(self) -> RemoteCommand {
        match self {
            Self::Command(words) => RemoteCommand::One(RemoteStep::Words(words.to_vec())),
            Self::Remote(command) => command,
        }
    }
}

impl RemoteStep {
    /// Adds its fields to a message.
    fn encode(&self, version: Version, fields: &mut Vec<(&'static [u8], Bytes)>) {
        match self {
            Self::Words(words) => fields.push((WORDS, pack_words(words))),
            Self::Script(Script { text, keys, arguments, only_reads }) => {
                let parts = [text.clone(), pack_words(keys), pack_words(arguments)];
                let name = if *only_reads { READ_ONLY_SCRIPT } else { SCRIPT };
                fields.push((name, pack_words(&parts)));
            }
            Self::Replied(reply) => fields.push((REPLY, encode_reply(reply.clone(), version))),
            Self::Packed(all) => fields.extend(all.iter().map(|words| (WORDS, words.clone()))),
        }
    }

    fn decode(name: &[u8], value: Bytes) -> Option<Self> {
        match name {
            WORDS => Some(Self::Words(unpack_words(&value))),
            SCRIPT | READ_ONLY_SCRIPT => {
                let [text, keys, arguments] = <[Bytes; 3]>::try_from(unpack_words(&value)).ok()?;
                let (keys, arguments) = (unpack_words(&keys), unpack_words(&arguments));
                let only_reads = name == READ_ONLY_SCRIPT;
                Some(Self::Script(Script { text, keys, arguments, only_reads }))
            }
            REPLY => Some(Self::Replied(Reply::Encoded(value))),
            _ => None,
        }
    }
}

impl RemoteCommand {
    pub(crate) fn steps(&self) -> &[RemoteStep] {
        match self {
            Self::One(step) => std::slice::from_ref(step),
            Self::Transaction { steps, .. } => steps,
        }
    }

    pub(crate) fn steps_mut(&mut self) -> &mut [RemoteStep] {
        match self {
            Self::One(step) => std::slice::from_mut(step),
            Self::Transaction { steps, .. } => steps,
        }
    }

    pub(crate) fn watched(&self) -> &[Compare] {
        match self {
            Self::One(_) => &[],
            Self::Transaction { watched, .. } => watched,
        }
    }

    /// The bytes that the client has sent as arguments, and the bytes that its node has added:
    /// conditions of WATCH, texts of scripts, and replies.
    pub(crate) fn bytes(&self) -> (usize, usize) {
        let size = |words: &[Bytes]| words.iter().map(Bytes::len).sum::<usize>();
        let of_watched = |one: &Compare| one.key.len() + size_of::<Test>();
        let (mut sent, mut added) = (0, self.watched().iter().map(of_watched).sum());
        for step in self.steps() {
            match step {
                RemoteStep::Words(words) => sent += size(words),
                RemoteStep::Script(script) => {
                    sent += size(&script.keys) + size(&script.arguments);
                    added += script.text.len();
                }
                RemoteStep::Packed(all) => sent += size(all),
                RemoteStep::Replied(reply) => added += reply.encoded_bytes(),
            }
        }
        (sent, added)
    }

    /// The name and the value of its field in a message.
    fn encode(&self, version: Version) -> (&'static [u8], Bytes) {
        let name = match self {
            Self::One(RemoteStep::Words(words)) => return (COMMAND, pack_words(words)),
            Self::One(_) => STEP,
            Self::Transaction { .. } => TRANSACTION,
        };
        let mut fields = Vec::with_capacity(self.steps().len());
        self.steps().iter().for_each(|step| step.encode(version, &mut fields));
        if !self.watched().is_empty() {
            fields.push((WATCHED, encode_watched(self.watched())));
        }
        (name, Fields::pack(fields.iter().map(|(name, value)| (*name, &value[..]))))
    }

    /// Unlike a message, a command is refused if it has an unknown field: that may be a condition.
    fn decode(name: &[u8], value: &Bytes) -> Option<Self> {
        if name == COMMAND {
            return Some(Self::One(RemoteStep::Words(unpack_words(value))));
        }
        let (mut steps, mut watched) = (Vec::new(), Vec::new());
        for (name, value) in unpack(value) {
            match name {
                WATCHED => watched = decode_watched(value)?,
                _ => steps.push(RemoteStep::decode(name, value)?),
            }
        }
        match name {
            STEP => steps.pop().map(Self::One),
            _ => Some(Self::Transaction { steps, watched }),
        }
    }
}

/// The conditions of WATCH, as those of an empty transaction of the log.
fn encode_watched(watched: &[Compare]) -> Bytes {
    let conditions = Operation::Txn(Txn { compares: watched.to_vec(), ..Txn::default() });
    encode_command(&Command::new(conditions))
}

fn decode_watched(encoded: Bytes) -> Option<Vec<Compare>> {
    match decode_command(encoded).ok()?.operation {
        Operation::Txn(txn) => Some(txn.compares),
        _ => None,
    }
}

/// The error for a message that only a later release understands.
pub(crate) fn unknown() -> Error {
    Error::Unimplemented(
        "the shard with this keyspace does not know the command; upgrade it".into(),
    )
}

/// The whole message: consecutive commands of one client.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RemoteCommands {
    /// Whether commands like these have taken long.
    pub(crate) is_expensive: bool,
    pub(crate) keyspace: KeyspaceName,
    /// The name of the client's role.
    pub(crate) role: String,
    pub(crate) version: Version,
    /// Whether the answer must name the keys that were written.
    pub(crate) names_written: bool,
    /// Whether the answer must list the commands that scripts have called, for MONITOR.
    pub(crate) is_monitored: bool,
    /// The commands run only if the values with libraries still have these versions.
    pub(crate) libraries: Vec<LibraryVersion>,
    pub(crate) commands: Vec<RemoteCommand>,
}

impl RemoteCommands {
    pub(crate) fn encode(&self) -> Bytes {
        let library = |LibraryVersion { key, version }: &LibraryVersion| {
            (LIBRARIES, [&version.to_le_bytes(), &key[..]].concat().into())
        };
        let commands = self.commands.iter().map(|one| one.encode(self.version));
        let commands: Vec<_> = self.libraries.iter().map(library).chain(commands).collect();
        let keyspace = self.keyspace.other().map(|name| (KEYSPACE, name.as_bytes()));
        let flag = |name, is_set: bool| is_set.then_some((name, &b""[..]));
        let head = [
            flag(EXPENSIVE, self.is_expensive),
            keyspace,
            Some((ROLE, self.role.as_bytes())),
            flag(IS_THREE, self.version == Version::Three),
            flag(NAMES_WRITTEN, self.names_written),
            flag(IS_MONITORED, self.is_monitored),
        ];
        let commands = commands.iter().map(|(name, packed)| (*name, &packed[..]));
        Fields::pack_exactly(head.into_iter().flatten().chain(commands))
    }

    /// `None` if the keyspace has no valid name, or a command is malformed.
    pub(crate) fn decode(message: &Bytes) -> Option<Self> {
        let mut found = Self::default();
        for (name, value) in unpack(message) {
            match name {
                KEYSPACE => {
                    let name = String::from_utf8(value.into()).ok()?;
                    found.keyspace = KeyspaceName::try_from(name).ok()?;
                }
                ROLE => found.role = String::from_utf8(value.into()).ok()?,
                EXPENSIVE => found.is_expensive = true,
                IS_THREE => found.version = Version::Three,
                NAMES_WRITTEN => found.names_written = true,
                IS_MONITORED => found.is_monitored = true,
                LIBRARIES => {
                    let (version, key) = value.split_first_chunk()?;
                    let (key, version) = (value.slice_ref(key), u64::from_le_bytes(*version));
                    found.libraries.push(LibraryVersion { key, version });
                }
                COMMAND | STEP | TRANSACTION => {
                    found.commands.push(RemoteCommand::decode(name, &value)?);
                }
                _ => {}
            }
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Published;

    #[test]
    fn messages_are_read_as_they_were_written() {
        let split = |text: &str| text.split(' ').map(|word| Bytes::from(word.to_owned())).collect();
        let words = |text| RemoteStep::Words(split(text));
        let script = |only_reads| {
            let (text, keys, arguments) = ("return 1".into(), split("a b"), Vec::new());
            RemoteStep::Script(Script { text, keys, arguments, only_reads })
        };
        let test = Test::Unchanged { version: 7, deadline: None };
        let commands = RemoteCommands {
            is_expensive: true,
            keyspace: KeyspaceName::try_from("jobs".to_owned()).unwrap(),
            role: "data".into(),
            version: Version::Three,
            names_written: true,
            is_monitored: true,
            libraries: vec![
                LibraryVersion { key: "libraries".into(), version: 7 },
                LibraryVersion { key: "role:data".into(), version: 0 },
            ],
            commands: vec![
                RemoteCommand::One(words("append key value")),
                RemoteCommand::One(script(true)),
                RemoteCommand::Transaction {
                    steps: vec![
                        words("xadd s * f v"),
                        script(false),
                        RemoteStep::Replied(Reply::Encoded("+PONG\r\n".into())),
                    ],
                    watched: vec![Compare { key: "s".into(), test }],
                },
            ],
        };
        assert!(crate::service::is_expensive(&commands.encode()));
        assert_eq!(RemoteCommands::decode(&commands.encode()), Some(commands));
        let plain = RemoteCommands::default();
        assert_eq!(RemoteCommands::decode(&plain.encode()), Some(plain));
        let condition = Fields::pack([(&b"new"[..], &b"1"[..])]);
        assert_eq!(RemoteCommands::decode(&Fields::pack([(TRANSACTION, &condition[..])])), None);
        let message = |channel: &'static str, message: &'static str| Published {
            channel: channel.into(),
            message: message.into(),
        };
        let replies = RemoteReplies {
            replies: vec![":1\r\n".into(), "$-1\r\n".into()],
            messages: vec![message("a", "1"), message("a", "2")],
            logged: crate::session::remote_replies::LoggedMessages::of(7, &[message("b", "3")]),
            written: vec!["key".into()],
            script_calls: vec![" \"get\"".into()],
            expensive: vec![1],
            needs_text: true,
        };
        assert_eq!(RemoteReplies::decode(&replies.encode()), replies);
        // A later release may tell more.
        let more = Fields::pack([(&b"new"[..], &b"1"[..]), (REPLY, b"+OK\r\n")]);
        assert_eq!(RemoteReplies::decode(&more).replies, ["+OK\r\n"]);
    }
}
