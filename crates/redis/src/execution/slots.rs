//! The slot rule for Redis commands: which of them need one hash slot, and which one that is.
//!
//! The *slot rule*: in a spread keyspace, all keys of an atomic command or transaction must be in
//! one hash slot, as in Redis Cluster. A `Reach` names the slot or the partitions that a command
//! may use.

use bytes::Bytes;

use super::remote::message::{RemoteCommand, RemoteStep};
use crate::{
    commands::table,
    error::{Rejection, Result},
    planning::command::{Command, Keys, Run},
    protocol::{arguments::Arguments, words::unpack_words},
    service::Reach,
    session::client::Client,
    state::{PartitionSet, common_slot},
};

/// Each key of these commands is read or written on its own.
const KEY_BY_KEY: [&str; 6] = ["mget", "exists", "touch", "mset", "del", "unlink"];
/// These commands look at all keys.
const SURVEYS: [&str; 4] = ["keys", "scan", "dbsize", "randomkey"];

/// Whether a command looks at all keys of its database.
pub(crate) fn is_survey(words: &Arguments) -> bool {
    SURVEYS.iter().any(|name| words[0].eq_ignore_ascii_case(name.as_bytes()))
}

/// The keys that a command may use.
pub(crate) fn reach_of(words: &Arguments) -> Reach {
    match table::keys_of(words) {
        Ok(keys) => Reach::of(&keys),
        Err(_) if is_survey(words) => Reach::Partitions(PartitionSet::ALL),
        Err(_) => Reach::NoKeys,
    }
}

impl RemoteCommand {
    /// The keys that it names; `None` if it looks at all keys.
    fn keys(&self) -> Option<Vec<Bytes>> {
        let mut all: Vec<_> = self.watched().iter().map(|one| one.key.clone()).collect();
        for step in self.steps() {
            match step {
                RemoteStep::Words(words) if words.is_empty() => {}
                RemoteStep::Words(words) if is_survey(words) => return None,
                RemoteStep::Words(words) => all.extend(table::keys_of(words).unwrap_or_default()),
                RemoteStep::Script(script) => all.extend_from_slice(&script.keys),
                RemoteStep::Packed(commands) => {
                    for words in commands.iter().map(unpack_words) {
                        if is_survey(&words) {
                            return None;
                        }
                        all.extend(table::keys_of(&words).unwrap_or_default());
                    }
                }
                RemoteStep::Replied(_) => {}
            }
        }
        Some(all)
    }

    /// The keys that it may use.
    pub(crate) fn reach(&self) -> Reach {
        self.keys().map_or(Reach::Partitions(PartitionSet::ALL), |keys| Reach::of(&keys))
    }

    /// The slot of all its keys; `None` if it has no key.
    ///
    /// # Errors
    /// `CrossSlot`.
    pub(crate) fn slot(&self) -> Result<Option<u16>, Rejection> {
        let why = "KEYS, SCAN, DBSIZE and RANDOMKEY need all hash slots";
        let survey = || Rejection::cross_slot(why, "send them outside of the transaction");
        let keys = self.keys().ok_or_else(survey)?;
        common_slot(keys.iter().map(|key| &key[..]))
    }
}

impl Client {
    /// Applies the slot rule to a command that arrives.
    pub(crate) fn check_slots(&self, command: &Command, arguments: &Arguments) -> Result<()> {
        let has_one_key = match command.keys {
            Keys::None => !matches!(command.run, Run::Script(_)),
            // The option STORE names another one.
            Keys::Write if command.name == "sort" || command.name.starts_with("georadius") => false,
            keys => keys.count(arguments) < 2,
        };
        // COPY to another database is no single step anyway.
        let is_copy =
            || command.name == "copy" && matches!(command.run_for(arguments), Run::Node(_));
        if has_one_key || KEY_BY_KEY.contains(&command.name) || is_copy() {
            return Ok(());
        }
        let keys = table::keys_of(arguments).unwrap_or_default();
        match common_slot(keys.iter().map(|key| &key[..])) {
            Ok(_) => Ok(()),
            Err(refusal) => self.allow_cross_slot(command.name, refusal),
        }
    }

    /// Applies the slot rule to a transaction. Returns whether each of its slots may be a
    /// transaction of its own.
    pub(crate) fn check_transaction(&self, all: &RemoteCommand, is_plain: bool) -> Result<bool> {
        let Err(refusal) = all.slot() else { return Ok(false) };
        let refusal = match refusal {
            _ if !(is_plain && all.watched().is_empty()) => refusal,
            _ if self.splits_multi() => return Ok(true),
            other => Rejection::CrossSlot(
                format!("{other}; if this need not be atomic, spread with --split-multi").into(),
            ),
        };
        self.allow_cross_slot("exec", refusal).map(|()| false)
    }

    /// Whether a plain transaction may have several slots, and then runs slot by slot.
    pub(super) fn splits_multi(&self) -> bool {
        let map = self.node.frontend.partition_map(&self.keyspace);
        map.is_some_and(|map| map.has_slot_rule() && map.splits_multi())
    }

    /// Fails with `refusal` if the slot rule holds in the client's keyspace.
    fn allow_cross_slot(&self, command: &str, refusal: Rejection) -> Result<()> {
        self.node.frontend.allow_cross_slot(&self.keyspace, command, refusal, self.ctx())
    }
}
