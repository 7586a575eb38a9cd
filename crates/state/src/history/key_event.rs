//! A change of a key without its values. Keyspace notifications, client-side caches and blocked
//! clients need no more, so a node keeps such events after the history has dropped the values.

use crate::{Cause, Event, KeyChange, Position, Summary, ValueType, map::Record};

/// A change without its values.
#[derive(Clone, Copy)]
pub(crate) struct KeyEvent<'a> {
    pub(crate) at: Position,
    pub(crate) keyspace: u32,
    /// Empty if the keyspace was cleared.
    pub(crate) key: &'a [u8],
    pub(crate) effect: KeyEffect,
}

/// What a change has done to its key.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyEffect {
    pub(crate) cause: Cause,
    event: Option<Event>,
    /// `None` if the key is gone.
    value_type: Option<ValueType>,
    has_ttl: bool,
    /// Whether the key had the same deadline before the change.
    keeps_ttl: bool,
}

impl KeyChange {
    pub(crate) fn event(&self) -> KeyEvent<'_> {
        let deadline = self.after.as_ref().and_then(Record::deadline);
        let effect = KeyEffect {
            cause: self.cause,
            event: self.event,
            value_type: self.after.as_ref().map(Record::value_type),
            has_ttl: deadline.is_some(),
            keeps_ttl: deadline.is_some()
                && deadline == self.before.as_ref().and_then(Record::deadline),
        };
        KeyEvent { at: self.at, keyspace: self.keyspace, key: self.key(), effect }
    }
}

impl KeyEvent<'_> {
    /// Builds a *stub*: the smallest change with this event. Its values are empty, and its versions
    /// and deadlines are 0.
    pub(crate) fn to_stub(self) -> KeyChange {
        let KeyEffect { cause, event, value_type, has_ttl, keeps_ttl } = self.effect;
        let record = |value_type: ValueType| {
            let buffer = &mut Summary::buffer();
            let value = match value_type.has_elements() {
                true => Summary::empty(value_type).encode(buffer),
                false => &[],
            };
            Record::new(self.key, value, value_type, 0, has_ttl.then_some(0), 0)
        };
        let after = value_type.map(record);
        // An old record is needed only to show an unchanged TTL, or to hold the name of a removed
        // key.
        let before = match &after {
            Some(after) => keeps_ttl.then(|| after.clone()),
            None => (cause != Cause::Cleared).then(|| record(ValueType::String)),
        };
        let mut stub = KeyChange::new(self.at, self.keyspace, cause, before);
        (stub.event, stub.after, stub.is_stub) = (event, after, true);
        stub
    }
}
