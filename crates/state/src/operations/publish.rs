//! Pub/Sub messages as an operation, which may stand wherever a write of a key does.
//!
//! Messages are no part of the state, so the operation changes nothing. Apply gives a command with
//! messages a revision of its own, and hands them to its caller
//! ([`Machine::take_messages`](crate::Machine::take_messages)).

use super::{KeyFacts, OnKeys, Returned};
use crate::{
    Longest, Operation, Outcome, Published, TxnOperation,
    apply::{Change, Forecast},
    codec::{
        DecodeError,
        wire::{Reader, Writer},
    },
    command::operation::{Row, row},
    error::{Error, Rejection, Result},
    map::Record,
};

/// The feature level from which all messages are in the log, and each node delivers them itself.
pub const PUBLISH_LEVEL: u32 = row::Publish::LEVEL;

impl<'a> OnKeys<'a> for row::Publish<'a> {
    /// It has no key. The node of the client checks the permissions for the channels.
    fn facts(&self) -> KeyFacts<'a> {
        KeyFacts { key: None, other: None, returned: Returned::Nothing, fills: None }
    }

    fn value_bytes(&self) -> usize {
        self.messages.iter().map(|one| one.channel.len() + one.message.len()).sum()
    }

    fn longest(&self) -> Longest {
        let longest = |one: &Published| Longest::value(one.channel.len().max(one.message.len()));
        Longest::of(self.messages.iter().map(longest))
    }

    fn check(&self) -> Result<()> {
        let empty = || Error::Invalid("the command publishes no message; add at least 1".into());
        self.messages.first().map(drop).ok_or_else(empty)
    }

    fn put(&self, out: &mut Writer) {
        Published::put_all(self.messages, out);
    }

    fn get(reader: &mut Reader) -> Result<Operation, DecodeError> {
        Published::get_all(reader).map(Operation::Publish)
    }

    fn expected_outcome(&self) -> fn(&Outcome) -> bool {
        |outcome| *outcome == Outcome::Done
    }

    fn forecast(&self, _: &mut Forecast<'a>, _: Option<&Record>, _: u64) {}

    fn apply(&self, _: &mut Change<'_>) -> Result<Outcome, Rejection> {
        Ok(Outcome::Done)
    }
}

impl Operation {
    /// Whether it only publishes. It then needs no keyspace, and any shard takes it.
    pub fn only_publishes(&self) -> bool {
        match self {
            Self::Batch(all) => !all.is_empty() && all.iter().all(Self::only_publishes),
            _ => matches!(self, Self::Publish(_)),
        }
    }

    /// The outcome of an operation that [only publishes](Self::only_publishes).
    pub(crate) fn outcome_of_messages(&self) -> Option<Outcome> {
        self.only_publishes().then(|| match self {
            Self::Batch(all) => Outcome::Batch(vec![Outcome::Done; all.len()]),
            _ => Outcome::Done,
        })
    }

    /// Moves the messages that have taken effect with this outcome to `published`.
    pub(crate) fn take_published(&mut self, outcome: &Outcome, published: &mut Vec<Published>) {
        match (self, outcome) {
            (Self::Publish(messages), Outcome::Done) => published.append(messages),
            (Self::Batch(all), Outcome::Batch(outcomes)) => {
                all.iter_mut()
                    .zip(outcomes)
                    .for_each(|(one, its)| one.take_published(its, published));
            }
            (Self::Txn(txn), Outcome::Txn { succeeded, .. }) => {
                for part in if *succeeded { &mut txn.then } else { &mut txn.otherwise } {
                    if let TxnOperation::Write(Self::Publish(messages)) = part {
                        published.append(messages);
                    }
                }
            }
            _ => {}
        }
    }
}
