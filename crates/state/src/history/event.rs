//! The names of changes in the keyspace notifications of Redis.
//!
//! Most names follow from the operation that makes the change. Where several commands share an
//! operation, the log has the name: [`Operation::Named`]. Below [`EVENTS_LEVEL`] no change has an
//! event, and the names follow from the type of the key.

use crate::{
    Cause, Edit, End, HashEdit, KeyChange, Operation, Span, Take, Ttl, ValueType,
    codec::{DecodeError, wire::Reader},
    map::Record,
    optimistic_txn::repeatable::PASSED,
};

/// The feature level from which a change has the [`Event`] of its command.
pub(crate) const EVENTS_LEVEL: u32 = 8;

macro_rules! events {
    ($($number:literal $event:ident: $($name:literal)*,)+) => {
        /// What a command has done to a key, in the terms of Redis.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Event {
            $(#[doc = concat!("Sends:", $(" `", $name, "`",)*)] $event = $number,)+
        }

        impl Event {
            fn names(self) -> &'static [&'static str] {
                match self {
                    $(Self::$event => &[$($name),*],)+
                }
            }

            pub(crate) fn get(reader: &mut Reader) -> Result<Self, DecodeError> {
                match reader.u8()? {
                    $($number => Ok(Self::$event),)+
                    number => Err(reader.unknown("event", number.into())),
                }
            }
        }
    };
}

// The numbers are those of the log and of snapshots.
events! {
    0 Silent: ,
    1 SetExpiring: "set" "expire",
    2 Append: "append",
    3 SetRange: "setrange",
    4 SetBit: "setbit",
    5 IncrBy: "incrby",
    6 IncrByFloat: "incrbyfloat",
    7 PfAdd: "pfadd",
    8 RenameFrom: "rename_from",
    9 RenameTo: "rename_to",
    10 MoveFrom: "move_from",
    11 MoveTo: "move_to",
    12 CopyTo: "copy_to",
    13 Restore: "restore",
    14 SortStore: "sortstore",
    15 HSet: "hset",
    16 HSetExpiring: "hset" "hexpire",
    17 HSetExpired: "hset" "hdel",
    18 HDel: "hdel",
    19 HIncrBy: "hincrby",
    20 HIncrByFloat: "hincrbyfloat",
    21 HExpire: "hexpire",
    22 HPersist: "hpersist",
    23 HExpired: "hexpired",
    24 LPush: "lpush",
    25 RPush: "rpush",
    26 LPop: "lpop",
    27 RPop: "rpop",
    28 LPushLPop: "lpush" "lpop",
    29 LPushRPop: "lpush" "rpop",
    30 RPushLPop: "rpush" "lpop",
    31 RPushRPop: "rpush" "rpop",
    32 LInsert: "linsert",
    33 LSet: "lset",
    34 LRem: "lrem",
    35 LTrim: "ltrim",
    36 SAdd: "sadd",
    37 SRem: "srem",
    38 SPop: "spop",
    39 SInterStore: "sinterstore",
    40 SUnionStore: "sunionstore",
    41 SDiffStore: "sdiffstore",
    42 ZAdd: "zadd",
    43 ZIncr: "zincr",
    44 ZRem: "zrem",
    45 ZRemRangeByRank: "zremrangebyrank",
    46 ZRemRangeByScore: "zremrangebyscore",
    47 ZRemRangeByLex: "zremrangebylex",
    48 ZPopMin: "zpopmin",
    49 ZPopMax: "zpopmax",
    50 ZInterStore: "zinterstore",
    51 ZUnionStore: "zunionstore",
    52 ZDiffStore: "zdiffstore",
    53 ZRangeStore: "zrangestore",
    54 GeoRadiusStore: "georadiusstore",
    55 GeoSearchStore: "geosearchstore",
    56 XAdd: "xadd",
    57 XDel: "xdel",
    58 XTrim: "xtrim",
    59 XSetId: "xsetid",
    60 XGroupCreate: "xgroup-create",
    61 XGroupSetId: "xgroup-setid",
    62 XGroupDestroy: "xgroup-destroy",
    63 XGroupCreateConsumer: "xgroup-createconsumer",
    64 XGroupDelConsumer: "xgroup-delconsumer",
    65 Renewed: ,
}

impl Event {
    /// The event of a change that a plain operation has made. `None` if the change tells it.
    pub(crate) fn of(operation: &Operation, change: &KeyChange) -> Option<Self> {
        Some(match operation {
            Operation::Named { event, .. } => *event,
            Operation::Set {
                value_type: ValueType::String,
                ttl: Ttl::After(_) | Ttl::At(_),
                ..
            } if change.cause == Cause::Set => Self::SetExpiring,
            Operation::Increment { .. } => Self::IncrBy,
            Operation::Overwrite { .. } | Operation::Patch { .. } => Self::SetRange,
            Operation::EditHash { edit, .. } => Self::of_hash_edit(edit),
            Operation::Edit { value_type, edit, .. } => Self::of_edit(*value_type, edit),
            Operation::Take { key, value_type, take } => {
                Self::of_take(key, *value_type, take, change.key())
            }
            Operation::Transfer { copies: true, .. } => Self::CopyTo,
            Operation::Transfer { .. } if change.cause == Cause::Set => Self::RenameTo,
            Operation::Transfer { .. } => Self::RenameFrom,
            _ => return None,
        })
    }

    fn of_hash_edit(edit: &HashEdit) -> Self {
        match edit {
            HashEdit::Set { .. } => Self::HSet,
            HashEdit::Delete(_) => Self::HDel,
            HashEdit::Increment { .. } => Self::HIncrBy,
            // A command does the same to all its fields.
            HashEdit::Put(fields) => match fields.first() {
                Some((_, Some(_), Ttl::At(PASSED))) => Self::HSetExpired,
                Some((_, Some(_), Ttl::After(_) | Ttl::At(_))) => Self::HSetExpiring,
                Some((_, None, Ttl::At(PASSED))) => Self::HDel,
                Some((_, None, Ttl::After(_) | Ttl::At(_))) => Self::HExpire,
                Some((_, None, Ttl::Never)) => Self::HPersist,
                _ => Self::HSet,
            },
        }
    }

    fn of_edit(value_type: ValueType, edit: &Edit) -> Self {
        match edit {
            Edit::Add(_) => Self::SAdd,
            Edit::Remove(_) if value_type == ValueType::Set => Self::SRem,
            Edit::Remove(_) => Self::ZRem,
            Edit::Score { .. } => Self::ZAdd,
            Edit::Increment { .. } => Self::ZIncr,
            Edit::RemoveSpan(Span::Places(..)) => Self::ZRemRangeByRank,
            Edit::RemoveSpan(Span::Scores(..)) => Self::ZRemRangeByScore,
            Edit::RemoveSpan(Span::Names(..)) => Self::ZRemRangeByLex,
            Edit::Trim(..) => Self::LTrim,
            Edit::Push { .. } if value_type == ValueType::Stream => Self::XAdd,
            Edit::Push { end: End::First, .. } => Self::LPush,
            Edit::Push { end: End::Last, .. } => Self::RPush,
            Edit::Replace { .. } => Self::LSet,
            Edit::Insert { .. } => Self::LInsert,
            Edit::RemoveEqual { .. } => Self::LRem,
            // Redis has no event for deliveries and acknowledgements.
            Edit::Splice { .. } => Self::Silent,
        }
    }

    /// The event of the key `changed`, which is the `source` or the list that gets the element.
    fn of_take(source: &[u8], value_type: ValueType, take: &Take, changed: &[u8]) -> Self {
        let popped = take.from.filter(|_| changed == source);
        let pushed = take.to.as_ref().filter(|(to, _)| **to == *changed).map(|(_, end)| *end);
        match (pushed, popped) {
            (None, None) => Self::SPop,
            (None, Some(End::First)) if value_type == ValueType::SortedSet => Self::ZPopMin,
            (None, Some(End::Last)) if value_type == ValueType::SortedSet => Self::ZPopMax,
            (None, Some(End::First)) => Self::LPop,
            (None, Some(End::Last)) => Self::RPop,
            (Some(End::First), None) => Self::LPush,
            (Some(End::Last), None) => Self::RPush,
            (Some(End::First), Some(End::First)) => Self::LPushLPop,
            (Some(End::First), Some(End::Last)) => Self::LPushRPop,
            (Some(End::Last), Some(End::First)) => Self::RPushLPop,
            (Some(End::Last), Some(End::Last)) => Self::RPushRPop,
        }
    }
}

impl KeyChange {
    /// The keyspace notifications that Redis sends for this change, in their order. A flush has
    /// none.
    pub fn event_names(&self) -> impl Iterator<Item = &'static str> {
        let deadline = |record: &Option<Record>| record.as_ref().and_then(Record::deadline);
        let (before, after) = (deadline(&self.before), deadline(&self.after));
        let (names, last): (&'static [&'static str], _) = match (self.event, self.cause) {
            (Some(event @ (Event::Silent | Event::RenameFrom | Event::MoveFrom)), _) => {
                (event.names(), None)
            }
            // The key goes with its last element.
            (Some(event), _) => (event.names(), self.after.is_none().then_some("del")),
            (None, Cause::Set) => {
                let names: &[_] = match self.after.as_ref().map(Record::value_type) {
                    None | Some(ValueType::String) => &["set"],
                    Some(ValueType::Hash | ValueType::LargeHash) => &["hset"],
                    Some(ValueType::Set) => &["sadd"],
                    Some(ValueType::SortedSet) => &["zadd"],
                    Some(ValueType::List) => &["lpush"],
                    Some(ValueType::Stream) => &["xadd"],
                };
                (names, (after.is_some() && after != before).then_some("expire"))
            }
            (None, Cause::Touched) if after.is_some() => (&["expire"], None),
            (None, Cause::Touched) => (&["persist"], None),
            (None, Cause::Deleted) => (&["del"], None),
            (None, Cause::Expired) => (&["expired"], None),
            (None, Cause::Evicted) => (&["evicted"], None),
            (None, Cause::Cleared) => (&[], None),
        };
        names.iter().copied().chain(last)
    }
}
