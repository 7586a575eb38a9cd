//! Encodings: every value survives a round trip, has one encoding only, and no input causes a
//! panic.

use std::collections::BTreeMap;

use bytes::Bytes;
use larder_base::{
    error::{Bounded, Rejection},
    time::UnixMillis,
};
use larder_state::{
    Applied, Command, Compare, DecodeError, HashedReadSet, LoggedAnswer, MemberNode, Membership,
    Messages, Operation, Outcome, Policy, Published, Relation, SessionId, Stamp, Test, Txn,
    TxnOperation, ValueType, Versioned, WriteNumber, codec,
};
use proptest::prelude::*;

use crate::{
    golden,
    support::{boot, operation, set, stamp, three_voters, timed_operation},
};

fn session() -> impl Strategy<Value = SessionId> {
    any::<(u64, u64, u64)>().prop_map(|(session, sequence, first_unacknowledged)| SessionId {
        session,
        sequence,
        first_unacknowledged,
    })
}

/// Any command that can be encoded.
fn command() -> impl Strategy<Value = Command> {
    let operation = prop_oneof![
        3 => operation(),
        3 => timed_operation(),
        2 => prop::collection::vec(
            prop_oneof![4 => timed_operation(), 1 => txn().prop_map(Operation::Txn)],
            0..4,
        )
        .prop_map(Operation::Batch),
        3 => txn().prop_map(Operation::Txn),
        1 => dependent().prop_map(Operation::Txn),
        1 => (any::<u64>(), prop::collection::vec(any::<[u8; 3]>(), 0..4)).prop_map(|(id, all)| {
            let operations = all.into_iter().map(|one| Bytes::copy_from_slice(&one)).collect();
            Operation::Stage { id, operations }
        }),
        3 => of_the_cluster(),
    ]
    .boxed();
    let answers = prop::collection::vec(answer(), 0..3);
    let numbers = (prop::option::of(session()), prop::option::of(number()));
    let restored_metadata = prop_oneof![Just(0), any::<u32>()];
    (any::<u32>(), numbers, operation, answers, restored_metadata).prop_map(
        |(keyspace, (session, number), operation, answers, restored_metadata)| Command {
            keyspace,
            session,
            number,
            operation,
            answers,
            restored_metadata,
        },
    )
}

/// A transaction that depends on what a change has read.
fn dependent() -> impl Strategy<Value = Txn> {
    let keys = prop::collection::vec(any::<u64>(), 0..5);
    let times = (any::<i64>(), prop::option::of(any::<i64>()));
    let numbers = (any::<u64>(), prop::option::of(any::<u64>()));
    let messages = prop::option::of(prop::collection::vec(any::<([u8; 2], Vec<u8>)>(), 0..3));
    let parts = (txn(), numbers, times, keys, messages);
    parts.prop_map(|(txn, (since, staged), (from, until), keys, messages)| {
        let messages = messages.map(|all| {
            let all: Vec<_> = all.iter().map(|one| Published::copied(&one.0, &one.1)).collect();
            Box::new(if all.is_empty() { Messages::Deferred } else { Messages::Logged(all) })
        });
        let (from, until) = (UnixMillis(from), until.map(UnixMillis));
        let hashed_reads = Some(HashedReadSet { since, from, until, keys });
        Txn { hashed_reads, staged, messages, independent: false, ..txn }
    })
}

fn answer() -> impl Strategy<Value = LoggedAnswer> {
    (any::<u64>(), any::<u64>(), small()).prop_map(|(start, number, answer)| LoggedAnswer {
        start,
        number,
        answer,
    })
}

fn number() -> impl Strategy<Value = WriteNumber> {
    let [start, number, term] = [any::<u64>(); 3];
    (start, number, term).prop_map(|(start, number, term)| WriteNumber { start, number, term })
}

fn small() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(any::<u8>(), 0..9).prop_map(Bytes::from)
}

fn relation() -> impl Strategy<Value = Relation> {
    prop::sample::select(vec![
        Relation::Equal,
        Relation::NotEqual,
        Relation::Less,
        Relation::Greater,
    ])
}

pub(crate) fn policy() -> impl Strategy<Value = Policy> {
    prop::sample::select(vec![
        Policy::NoEviction,
        Policy::AllKeys,
        Policy::Volatile,
        Policy::VolatileTtl,
    ])
}

fn txn() -> impl Strategy<Value = Txn> {
    let test = prop_oneof![
        any::<bool>().prop_map(Test::Exists),
        (relation(), any::<u64>()).prop_map(|(relation, version)| Test::Version(relation, version)),
        (relation(), small()).prop_map(|(relation, value)| Test::Value(relation, value)),
        (any::<u64>(), prop::option::of(any::<i64>())).prop_map(|(version, deadline)| {
            Test::Unchanged { version, deadline: deadline.map(UnixMillis) }
        }),
        any::<(u64, Option<i64>, u64)>().prop_map(|(version, deadline, since)| {
            Test::Untouched { version, deadline: deadline.map(UnixMillis), since }
        }),
        any::<u64>().prop_map(Test::Locked),
        prop::collection::vec((small(), prop::option::of(small())), 0..3).prop_map(Test::Fields),
    ];
    let compare = (small(), test).prop_map(|(key, test)| Compare { key, test });
    let operation = || {
        prop_oneof![
            small().prop_map(TxnOperation::Get),
            timed_operation().prop_map(TxnOperation::Write),
        ]
    };
    let branch = || prop::collection::vec(operation(), 0..4);
    (prop::collection::vec(compare, 0..4), branch(), branch(), any::<bool>()).prop_map(
        |(compares, then, otherwise, independent)| Txn {
            compares,
            then,
            otherwise,
            independent,
            hashed_reads: None,
            staged: None,
            messages: None,
        },
    )
}

fn of_the_cluster() -> impl Strategy<Value = Operation> {
    prop_oneof![
        (small(), small(), any::<u64>())
            .prop_map(|(prefix, after, up_to)| Operation::DeleteSlice { prefix, after, up_to }),
        any::<(u64, u64)>()
            .prop_map(|(session, idle_ms)| Operation::OpenSession { session, idle_ms }),
        any::<u64>().prop_map(|session| Operation::CloseSession { session }),
        (".{0,9}", any::<u64>(), policy())
            .prop_map(|(name, cap, policy)| Operation::CreateKeyspace { name, cap, policy }),
        (prop::option::of(any::<u64>()), prop::option::of(policy()), any::<bool>())
            .prop_map(|(cap, policy, evict)| Operation::SetKeyspace { cap, policy, evict }),
        Just(Operation::DropKeyspace),
        any::<(u64, bool)>().prop_map(|(cap, evict)| Operation::SetLimits { cap, evict }),
        any::<u64>().prop_map(Operation::SetBudget),
        any::<u64>().prop_map(Operation::RaiseRevision),
        any::<u64>().prop_map(Operation::TrimHistory),
        any::<(u32, u64)>()
            .prop_map(|(keyspace, bytes)| Operation::SetSurcharge { keyspace, bytes }),
        of_claims(),
        any::<u32>().prop_map(Operation::RaiseLevel),
    ]
}

fn of_claims() -> BoxedStrategy<Operation> {
    prop_oneof![
        (small(), any::<(u64, u64)>()).prop_map(|(key, (version, ttl_ms))| Operation::ClaimFill {
            key,
            version,
            ttl_ms
        }),
        (small(), any::<(u64, bool)>()).prop_map(|(name, (ttl_ms, queue))| Operation::Lock {
            name,
            ttl_ms,
            queue
        }),
        (small(), any::<(u64, u64)>()).prop_map(|(name, (token, ttl_ms))| Operation::KeepLock {
            name,
            token,
            ttl_ms
        }),
        (small(), any::<u64>(), prop::option::of(1..u64::MAX))
            .prop_map(|(key, token, ttl_ms)| Operation::KeepFill { key, token, ttl_ms }),
        (small(), any::<u64>()).prop_map(|(name, token)| Operation::Unlock { name, token }),
    ]
    .boxed()
}

fn versioned() -> impl Strategy<Value = Versioned> {
    (prop::collection::vec(any::<u8>(), 0..20), any::<u64>(), prop::option::of(any::<i64>()))
        .prop_map(|(value, version, deadline)| Versioned {
            value: Bytes::from(value).into(),
            version,
            value_type: ValueType::String,
            deadline: deadline.map(UnixMillis),
        })
}

fn plain_outcome() -> impl Strategy<Value = Outcome> {
    let previous = || prop::option::of(versioned());
    prop_oneof![
        (any::<u64>(), previous())
            .prop_map(|(version, previous)| Outcome::Set { version, previous }),
        (any::<bool>(), previous())
            .prop_map(|(existed, previous)| Outcome::Deleted { existed, previous }),
        any::<(i64, u64)>().prop_map(|(value, version)| Outcome::Incremented { value, version }),
        Just(Outcome::Opened),
        any::<bool>().prop_map(|accepted| Outcome::BootRecorded { accepted }),
        prop::option::of(any::<u64>())
            .prop_map(|current| Outcome::Rejected(Rejection::ConditionFailed { current })),
        Just(Outcome::Rejected(Rejection::NotANumber)),
        Just(Outcome::Rejected(Rejection::OutOfRange)),
        Just(Outcome::Rejected(Rejection::NotOpen)),
        (any::<bool>(), prop::option::of(any::<i64>()), previous()).prop_map(
            |(existed, deadline, value)| {
                Outcome::Touched { existed, deadline: deadline.map(UnixMillis), value }
            }
        ),
        previous().prop_map(Outcome::Got),
        (any::<u64>(), prop::option::of(small()), any::<u64>())
            .prop_map(|(deleted, next, up_to)| Outcome::SliceDeleted { deleted, next, up_to }),
        any::<u64>().prop_map(|session| Outcome::SessionOpened { session }),
        any::<u32>().prop_map(|id| Outcome::KeyspaceCreated { id }),
        Just(Outcome::Done),
        any::<(u64, bool)>().prop_map(|(token, held)| Outcome::Claimed { token, held }),
        rejection().prop_map(Outcome::Rejected),
        (any::<u32>(), rejection()).prop_map(|(index, rejection)| {
            Outcome::Rejected(Rejection::Txn { index, rejection: Box::new(rejection) })
        }),
    ]
}

fn rejection() -> impl Strategy<Value = Rejection> {
    let what = vec![
        Bounded::Sessions,
        Bounded::SessionOutcomes,
        Bounded::SessionBytes,
        Bounded::Keyspaces,
        Bounded::ClaimBytes,
    ];
    prop_oneof![
        any::<(u64, u64)>().prop_map(|(needed, cap)| Rejection::NoRoom { needed, cap }),
        Just(Rejection::NoKeyspace),
        Just(Rejection::Held),
        Just(Rejection::NotHeld),
        Just(Rejection::TooLate),
        Just(Rejection::KeyspaceExists),
        any::<u64>().prop_map(|available| Rejection::CapsTooLarge { available }),
        any::<(u64, u64, u64)>().prop_map(|(stored, cap, excess)| Rejection::CapBelowUsage {
            stored,
            cap,
            excess
        }),
        Just(Rejection::SessionExists),
        Just(Rejection::SessionExpired),
        Just(Rejection::SequenceExpired),
        (prop::sample::select(what), any::<u64>())
            .prop_map(|(what, limit)| Rejection::TooMany { what, limit }),
        any::<u64>().prop_map(|limit| Rejection::AnswerTooLarge { limit }),
    ]
}

fn applied() -> impl Strategy<Value = Applied> {
    let outcome = prop_oneof![
        4 => plain_outcome(),
        1 => prop::collection::vec(
            prop_oneof![
                4 => plain_outcome(),
                1 => prop::collection::vec(plain_outcome(), 0..3)
                    .prop_map(|results| Outcome::Txn { succeeded: true, results }),
            ],
            0..6,
        )
        .prop_map(Outcome::Batch),
        1 => (any::<bool>(), prop::collection::vec(plain_outcome(), 0..6))
            .prop_map(|(succeeded, results)| Outcome::Txn { succeeded, results }),
    ];
    (any::<u64>(), any::<i64>(), outcome).prop_map(|(revision, clock, outcome)| Applied {
        revision,
        clock: UnixMillis(clock),
        outcome,
    })
}

fn membership() -> impl Strategy<Value = Membership> {
    let node = (".{0,5}", any::<[u8; 16]>())
        .prop_map(|(name, incarnation)| MemberNode { name, incarnation });
    prop::collection::btree_map(any::<u64>(), node, 0..6).prop_flat_map(|nodes: BTreeMap<_, _>| {
        let ids: Vec<u64> = nodes.keys().copied().collect();
        let count = ids.len();
        prop::collection::vec(prop::sample::subsequence(ids, 0..=count), 0..=2)
            .prop_map(move |configs| Membership { configs, nodes: nodes.clone() })
    })
}

/// Decodes bytes and encodes the result again.
type Decode = fn(Bytes) -> Result<Bytes, DecodeError>;

fn again_command(bytes: Bytes) -> Result<Bytes, DecodeError> {
    codec::decode_command(bytes).map(|command| codec::encode_command(&command))
}

fn again_entry(bytes: Bytes) -> Result<Bytes, DecodeError> {
    codec::decode_entry(bytes).map(|(stamp, commands)| {
        let commands: Vec<_> = commands.iter().map(codec::encode_command).collect();
        codec::encode_entry(&stamp, &commands)
    })
}

fn again_applied(bytes: Bytes) -> Result<Bytes, DecodeError> {
    codec::decode_applied(bytes).map(|applied| codec::encode_applied(&applied))
}

fn again_membership(bytes: Bytes) -> Result<Bytes, DecodeError> {
    codec::decode_membership(bytes).map(|membership| codec::encode_membership(&membership))
}

const ALL: [Decode; 4] = [again_command, again_entry, again_applied, again_membership];

proptest! {
    #[test]
    fn a_command_survives_a_round_trip(command in command()) {
        prop_assert_eq!(codec::decode_command(codec::encode_command(&command)), Ok(command));
    }

    #[test]
    fn an_entry_survives_a_round_trip(
        now in any::<i64>(),
        access_hints in prop::collection::vec(any::<u64>(), 0..5),
        commands in prop::collection::vec(command(), 0..6),
    ) {
        let stamp = Stamp { now: UnixMillis(now), access_hints };
        let encoded: Vec<_> = commands.iter().map(codec::encode_command).collect();
        let decoded = codec::decode_entry(codec::encode_entry(&stamp, &encoded));
        prop_assert_eq!(decoded, Ok((stamp, commands)));
    }

    #[test]
    fn an_outcome_survives_a_round_trip(applied in applied()) {
        prop_assert_eq!(codec::decode_applied(codec::encode_applied(&applied)), Ok(applied));
    }

    #[test]
    fn a_membership_survives_a_round_trip(membership in membership()) {
        let decoded = codec::decode_membership(codec::encode_membership(&membership));
        prop_assert_eq!(decoded, Ok(membership));
    }

    #[test]
    fn random_bytes_are_refused_or_have_one_encoding(
        mut bytes in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        for decode in ALL {
            // Also random bytes with a valid version.
            for first in [None, Some(1)] {
                if let (Some(version), Some(byte)) = (first, bytes.first_mut()) {
                    *byte = version;
                }
                let bytes = Bytes::copy_from_slice(&bytes);
                if let Ok(again) = decode(bytes.clone()) {
                    prop_assert_eq!(again, bytes);
                }
            }
        }
    }
}

/// Truncates each golden record at every byte and flips every bit. The result must be refused or
/// decode to another record in its only encoding.
#[test]
fn damaged_records_are_refused_or_have_one_encoding() {
    for (name, bytes) in golden::records() {
        let decode = match name.split('-').next() {
            Some("command") => again_command,
            Some("entry") => again_entry,
            Some("applied") => again_applied,
            _ => again_membership as Decode,
        };
        assert_eq!(decode(bytes.clone()), Ok(bytes.clone()), "{name}");
        for length in 0..bytes.len() {
            assert!(
                decode(bytes.slice(..length)).is_err(),
                "{name} truncated to {length} bytes was accepted"
            );
        }
        let longer = Bytes::from([&bytes[..], &[0]].concat());
        assert!(decode(longer).is_err(), "{name} with an extra byte was accepted");
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let flipped = Bytes::from(flipped);
            if let Ok(again) = decode(flipped.clone()) {
                assert_eq!(again, flipped, "{name} with bit {bit} flipped has two encodings");
            }
        }
    }
}

#[test]
fn a_newer_version_is_refused() {
    for decode in ALL {
        let error = decode(Bytes::from_static(&[2, 0, 0, 0])).unwrap_err();
        assert!(matches!(error, DecodeError::Version { found: 2, known: 1, .. }), "{error}");
    }
}

#[test]
fn unknown_tags_and_flags_are_refused() {
    let unknown = |bytes: &'static [u8]| {
        matches!(codec::decode_command(Bytes::from_static(bytes)), Err(DecodeError::Unknown { .. }))
    };
    assert!(unknown(&[1, 64, 0, 5]), "a flag of the command");
    assert!(unknown(&[1, 0, 0, 200]), "an operation");
    assert!(unknown(&[1, 0, 0, 1, 7, 0, 1, b'k', 0]), "a condition");
    assert!(unknown(&[1, 0, 0, 1, 0, 64, 1, b'k', 0]), "a flag of Set");
    assert!(unknown(&[1, 0, 0, 1, 0, 5, 1, 1, b'k', 0]), "a time to live that is set and kept");
    assert!(unknown(&[1, 0, 0, 7, 5, 0, 1, b'k']), "a change of a time to live");
    assert!(unknown(&[1, 0, 0, 7, 3, 12, 1, b'k']), "a flag of Touch");
    assert!(unknown(&[1, 0, 0, 8, 1, 0, 0, 9, 1, b'k']), "a test");
    assert!(unknown(&[1, 0, 0, 8, 1, 0, 0, 3, 5, 0, 1, b'k']), "a relation");
    assert!(unknown(&[1, 0, 0, 8, 0, 1, 0, 200]), "an operation of a transaction");
    assert!(unknown(&[1, 0, 0, 12, 1, b'n', 0, 4]), "a policy");
    assert!(unknown(&[1, 0, 0, 13, 8]), "a flag of SetKeyspace");
}

#[test]
fn a_batch_in_a_batch_is_refused_before_it_is_read() {
    let nested = Command::new(Operation::Batch(vec![Operation::Batch(vec![set("a", "1")])]));
    assert_eq!(
        codec::decode_command(codec::encode_command(&nested)),
        Err(DecodeError::NestedBatch)
    );
    let open = Command::new(Operation::Batch(vec![Operation::Open]));
    assert_eq!(codec::decode_command(codec::encode_command(&open)), Err(DecodeError::NestedBatch));
    let boot = Command::new(Operation::Batch(vec![boot("0", 5, 1, 1)]));
    assert_eq!(codec::decode_command(codec::encode_command(&boot)), Err(DecodeError::NestedBatch));
    // Following this nesting would overflow the stack.
    let mut deep = vec![1, 0, 0];
    deep.extend([4, 1].repeat(1_000_000));
    assert_eq!(codec::decode_command(deep.into()), Err(DecodeError::NestedBatch));
    let mut deep = vec![1, 0, 0];
    deep.extend([4, 1].repeat(1_000_000));
    assert_eq!(codec::decode_applied(deep.into()), Err(DecodeError::NestedBatch));
}

#[test]
fn a_false_length_is_refused_without_allocating() {
    let huge = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
    for head in
        [&[1, 0, 0, 4][..], &[1, 0, 0, 1, 0, 0], &[1, 0], &[1, 0, 0], &[1, 0, 0, 4], &[1], &[1, 0]]
    {
        for decode in ALL {
            let bytes = Bytes::from([head, &huge, &[0; 8]].concat());
            assert!(decode(bytes).is_err(), "{head:?}");
        }
    }
}

#[test]
fn numbers_have_one_encoding() {
    // Keyspace 0 in two bytes, and a number with more than 64 bits.
    for bytes in [
        &[1, 0, 0x80, 0x00, 5][..],
        &[1, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x03, 5],
        &[1, 0, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01, 5],
        &[1, 0, 0xff, 0xff, 0xff, 0xff, 0x7f, 5],
    ] {
        let error = codec::decode_command(Bytes::copy_from_slice(bytes)).unwrap_err();
        assert_eq!(error, DecodeError::Number { what: "command" });
    }
}

#[test]
fn decoding_shares_the_buffer() {
    let value = "v".repeat(1000);
    let entry =
        codec::encode_entry(&stamp(0), &[codec::encode_command(&Command::new(set("k", &value)))]);
    let buffer = entry.as_ptr_range();
    let (_, commands) = codec::decode_entry(entry).unwrap();
    let Operation::Set { value, .. } = &commands[0].operation else { panic!("expected a Set") };
    assert!(buffer.contains(&value.as_ptr()), "the value was copied");
}

#[test]
fn an_inconsistent_membership_is_refused() {
    let inconsistent = |membership: &Membership| {
        let result = codec::decode_membership(codec::encode_membership(membership));
        matches!(result, Err(DecodeError::Inconsistent { .. }))
    };
    let good = three_voters();
    assert!(!inconsistent(&good));
    assert!(
        inconsistent(&Membership { configs: vec![vec![5, 6]], ..good.clone() }),
        "a voter without a node"
    );
    assert!(
        inconsistent(&Membership { configs: vec![vec![5]; 3], ..good.clone() }),
        "three configurations"
    );
    // The order and repetition of ids carry no meaning, so they are not encoded.
    let shuffled = Membership { configs: vec![vec![300, 5, 9, 5]], ..good.clone() };
    assert_eq!(codec::decode_membership(codec::encode_membership(&shuffled)), Ok(good));
}

/// Otherwise a command without answers would have two encodings.
#[test]
fn an_empty_list_of_answers_is_refused() {
    let mut bytes = codec::encode_command(&Command::new(Operation::Open)).to_vec();
    bytes[1] |= 16;
    bytes.push(0);
    let decoded = codec::decode_command(bytes.into());
    assert!(matches!(decoded, Err(DecodeError::Inconsistent { .. })), "{decoded:?}");
}

/// The same for the number of elements, which follows the keyspace.
#[test]
fn a_flag_for_no_elements_is_refused() {
    let mut bytes = codec::encode_command(&Command::new(Operation::Open)).to_vec();
    bytes[1] |= 4;
    bytes.insert(3, 0);
    let decoded = codec::decode_command(bytes.into());
    assert!(matches!(decoded, Err(DecodeError::Inconsistent { .. })), "{decoded:?}");
}

#[test]
fn addresses_of_shards_must_be_in_ascending_order() {
    let addresses = BTreeMap::from([(0, Vec::new()), (1, Vec::new())]);
    let operation = Operation::SetShards { shard: 0, cluster: [7; 16], addresses };
    let bytes = codec::encode_command(&Command::new(operation));
    // Each shard is its number, and a count of addresses.
    let head = bytes.strip_suffix(&[0, 0, 1, 0]).unwrap();
    for shards in [[1, 0, 0, 0], [1, 0, 1, 0]] {
        let decoded = codec::decode_command([head, &shards].concat().into());
        assert!(matches!(decoded, Err(DecodeError::Inconsistent { .. })), "{decoded:?}");
    }
}

#[test]
fn the_shards_of_a_table_must_be_in_ascending_order() {
    let decode = |clusters: [u8; 2], unheard: [u8; 2]| {
        // The version, shard 0 and its cluster, no installation, the next keyspace, the revision,
        // and no addresses.
        let mut bytes = [&[1, 0][..], &[7; 16], &[0, 1, 0, 0, 2]].concat();
        clusters.iter().for_each(|shard| bytes.extend([&[*shard][..], &[7; 16]].concat()));
        bytes.extend([2, unheard[0], unheard[1], 0]);
        codec::decode_table(bytes.into())
    };
    assert!(decode([0, 1], [1, 2]).is_ok());
    for wrong in [[1, 1], [2, 1]] {
        for decoded in [decode(wrong, [1, 2]), decode([0, 1], wrong)] {
            assert!(matches!(decoded, Err(DecodeError::Inconsistent { .. })), "{decoded:?}");
        }
    }
}

/// The second of these has the flag for a time, and the time that stands for none.
#[test]
fn a_transaction_without_a_start_has_one_encoding() {
    let decode = |bytes: &'static [u8]| codec::decode_command(bytes.into());
    assert!(decode(b"\x01\0\0\x1d\0\0\0\0\0\0").is_ok());
    let decoded = decode(b"\x01\0\0\x1d\x01\0\0\0\0\0\0");
    assert!(matches!(decoded, Err(DecodeError::Inconsistent { .. })), "{decoded:?}");
}
