//! Compares random commands with a small, obvious model, and the same log on several machines.

use std::{cmp::Ordering, collections::BTreeMap};

use bytes::Bytes;
use larder_base::{error::Rejection, time::UnixMillis};
use larder_state::{
    Command, Compare, Condition, ENTRY_OVERHEAD_BYTES, Fields, Found, HashEdit, LogPosition,
    Machine, Membership, Operation, Outcome, Policy, Query, Range, Relation, SessionId, Test,
    TouchCondition, Ttl, TtlChange, Txn, TxnOperation, ValueType, Versioned, View,
};
use proptest::prelude::*;

use crate::support::{
    apply, apply_commands, apply_one, boot, in_session, member, next, open_machine, operation,
    position, restore, sections, set, stamp, three_voters, timed_operation,
};

/// A cache in its simplest form.
#[derive(Debug, Clone, Default)]
struct Model {
    open: bool,
    revision: u64,
    clock: i64,
    /// Keyspaces by id.
    keyspaces: BTreeMap<u32, Keys>,
    next_keyspace: u32,
    /// Floor and outcomes by session id.
    sessions: BTreeMap<u64, (u64, Kept)>,
    /// Token and deadline of those who may fill a key.
    fills: BTreeMap<(u32, Bytes), (u64, i64)>,
    /// Keyspace, name, token and deadline, the oldest first.
    locks: Vec<(u32, Bytes, u64, i64)>,
    /// In a transaction: whether it has taken its revision.
    shared: Option<bool>,
}

/// Revisions and outcomes of writes, by sequence.
type Kept = BTreeMap<u64, (u64, Outcome)>;

#[derive(Debug, Clone, Default)]
struct Keys {
    name: String,
    entries: BTreeMap<Bytes, Entry>,
    expirations: u64,
}

fn place(fields: &[(Bytes, Bytes)], name: &Bytes) -> Option<usize> {
    fields.iter().position(|(one, _)| one == name)
}

fn set_field(fields: &mut Vec<(Bytes, Bytes)>, name: &Bytes, value: Bytes) {
    match place(fields, name) {
        Some(place) => fields[place].1 = value,
        None => fields.push((name.clone(), value)),
    }
}

/// Edits a list of fields as a hash is edited.
fn edit_fields(fields: &mut Vec<(Bytes, Bytes)>, edit: &HashEdit) -> Result<i64, Rejection> {
    let before = fields.len() as i64;
    match edit {
        HashEdit::Set { fields: new, if_absent } => {
            if !if_absent || new.iter().all(|(name, _)| place(fields, name).is_none()) {
                new.iter().for_each(|(name, value)| set_field(fields, name, value.clone()));
            }
        }
        HashEdit::Delete(names) => fields.retain(|(name, _)| !names.contains(name)),
        HashEdit::Increment { field, delta } => {
            let text = place(fields, field).map_or("0".into(), |place| fields[place].1.clone());
            let text = String::from_utf8_lossy(&text);
            let number = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
            let sum = number.ok_or(Rejection::NotANumber)?.checked_add(*delta);
            let sum = sum.ok_or(Rejection::OutOfRange)?;
            set_field(fields, field, sum.to_string().into());
            return Ok(sum);
        }
        HashEdit::Put(_) => panic!("`expiring_fields` tests deadlines"),
    }
    Ok((fields.len() as i64 - before).abs())
}

fn is_hash(found: Option<&Versioned>) -> bool {
    found.is_some_and(|found| found.value_type == ValueType::Hash)
}

#[derive(Debug, Clone)]
struct Entry {
    value: Bytes,
    value_type: ValueType,
    version: u64,
    deadline: Option<i64>,
}

impl Entry {
    fn versioned(&self) -> Versioned {
        Versioned {
            value: self.value.clone().into(),
            version: self.version,
            value_type: self.value_type,
            deadline: self.deadline.map(UnixMillis),
        }
    }
}

impl Model {
    fn new() -> Self {
        let default = Keys { name: "default".into(), ..Keys::default() };
        Self { keyspaces: [(0, default)].into(), next_keyspace: 1, ..Self::default() }
    }

    /// Moves the clock and removes expired keys.
    fn stamp(&mut self, now: i64) {
        self.clock = self.clock.max(now);
        self.fills.retain(|_, (_, deadline)| *deadline > self.clock);
        self.locks.retain(|(_, _, _, deadline)| *deadline > self.clock);
        for keys in self.keyspaces.values_mut() {
            let before = keys.entries.len();
            keys.entries
                .retain(|_, entry| entry.deadline.is_none_or(|deadline| deadline > self.clock));
            let gone = (before - keys.entries.len()) as u64;
            keys.expirations += gone;
            self.revision += gone;
        }
    }

    fn command(&mut self, command: Command) -> (u64, Outcome) {
        let Some(SessionId { session, sequence, first_unacknowledged }) = command.session else {
            let outcome = self.apply(command.keyspace, command.operation);
            return (self.revision, outcome);
        };
        let Some((floor, outcomes)) = self.sessions.get_mut(&session) else {
            return (self.revision, Outcome::Rejected(Rejection::SessionExpired));
        };
        *floor = (*floor).max(first_unacknowledged);
        outcomes.retain(|sequence, _| *sequence >= first_unacknowledged);
        if sequence < *floor {
            return (self.revision, Outcome::Rejected(Rejection::SequenceExpired));
        }
        if let Some(known) = outcomes.get(&sequence) {
            return known.clone();
        }
        let outcome = self.apply(command.keyspace, command.operation);
        let kept = (self.revision, outcome);
        self.sessions.get_mut(&session).unwrap().1.insert(sequence, kept.clone());
        kept
    }

    fn apply(&mut self, id: u32, operation: Operation) -> Outcome {
        match operation {
            Operation::Open => {
                self.open = true;
                Outcome::Opened
            }
            // The model has no members.
            Operation::RecordBoot { .. } => Outcome::BootRecorded { accepted: false },
            _ if !self.open => Outcome::Rejected(Rejection::NotOpen),
            Operation::OpenSession { session, .. } => {
                if self.sessions.contains_key(&session) {
                    return Outcome::Rejected(Rejection::SessionExists);
                }
                self.sessions.insert(session, (1, BTreeMap::new()));
                Outcome::SessionOpened { session }
            }
            Operation::CloseSession { session } => match self.sessions.remove(&session) {
                Some(_) => Outcome::Done,
                None => Outcome::Rejected(Rejection::SessionExpired),
            },
            Operation::CreateKeyspace { name, .. } => {
                if self.keyspaces.values().any(|keys| keys.name == name) {
                    return Outcome::Rejected(Rejection::KeyspaceExists);
                }
                let id = self.next_keyspace;
                self.next_keyspace += 1;
                self.keyspaces.insert(id, Keys { name, ..Keys::default() });
                Outcome::KeyspaceCreated { id }
            }
            _ if !self.keyspaces.contains_key(&id) => Outcome::Rejected(Rejection::NoKeyspace),
            Operation::DropKeyspace => {
                self.keyspaces.remove(&id);
                Outcome::Done
            }
            Operation::Batch(operations) => Outcome::Batch(
                operations
                    .into_iter()
                    .map(|operation| self.plain(id, operation).unwrap_or_else(Outcome::Rejected))
                    .collect(),
            ),
            Operation::Txn(txn) => {
                let before = self.clone();
                self.transact(id, txn).unwrap_or_else(|rejection| {
                    *self = before;
                    Outcome::Rejected(rejection)
                })
            }
            Operation::DeleteSlice { prefix, after, up_to } => {
                let up_to = if up_to == 0 { self.revision } else { up_to };
                let doomed: Vec<Bytes> = self.keyspaces[&id]
                    .entries
                    .iter()
                    .filter(|(key, entry)| {
                        key.starts_with(&prefix) && **key > after && entry.version <= up_to
                    })
                    .map(|(key, _)| key.clone())
                    .collect();
                for key in &doomed {
                    self.keyspaces.get_mut(&id).unwrap().entries.remove(key);
                }
                self.fills
                    .retain(|(of, key), _| *of != id || !key.starts_with(&prefix) || *key <= after);
                self.revision += u64::from(!doomed.is_empty());
                Outcome::SliceDeleted { deleted: doomed.len() as u64, next: None, up_to }
            }
            Operation::ClaimFill { key, version, ttl_ms } => {
                let current = self.get(id, &key).map(|entry| entry.version);
                if current.unwrap_or(0) != version {
                    return Outcome::Rejected(Rejection::ConditionFailed { current });
                }
                if self.fills.contains_key(&(id, key.clone())) {
                    return Outcome::Rejected(Rejection::Held);
                }
                let token = self.revise();
                self.fills.insert((id, key), (token, self.clock + ttl_ms as i64));
                Outcome::Claimed { token, held: true }
            }
            Operation::Lock { name, ttl_ms, queue } => {
                let held = self.holder(id, &name).is_none();
                if !held && !queue {
                    return Outcome::Rejected(Rejection::Held);
                }
                let token = self.revise();
                self.locks.push((id, name, token, self.clock + ttl_ms as i64));
                Outcome::Claimed { token, held }
            }
            Operation::KeepLock { name, token, ttl_ms } => {
                let until = self.clock + ttl_ms as i64;
                let Some(lock) = self.lock(id, &name, token) else {
                    return Outcome::Rejected(Rejection::NotHeld);
                };
                self.locks[lock].3 = until;
                Outcome::Claimed { token, held: self.holder(id, &name) == Some(token) }
            }
            Operation::Unlock { name, token } => match self.lock(id, &name, token) {
                Some(lock) => {
                    self.locks.remove(lock);
                    Outcome::Done
                }
                None => Outcome::Rejected(Rejection::NotHeld),
            },
            operation => self.plain(id, operation).unwrap_or_else(Outcome::Rejected),
        }
    }

    fn lock(&self, id: u32, name: &Bytes, token: u64) -> Option<usize> {
        self.locks.iter().position(|lock| (lock.0, &lock.1, lock.2) == (id, name, token))
    }

    fn holder(&self, id: u32, name: &Bytes) -> Option<u64> {
        let first = self.locks.iter().find(|lock| (lock.0, &lock.1) == (id, name));
        first.map(|lock| lock.2)
    }

    fn transact(&mut self, id: u32, txn: Txn) -> Result<Outcome, Rejection> {
        let relates = |relation, ordering: Ordering| match relation {
            Relation::Equal => ordering.is_eq(),
            Relation::NotEqual => ordering.is_ne(),
            Relation::Less => ordering.is_lt(),
            Relation::Greater => ordering.is_gt(),
        };
        let succeeded = txn.compares.iter().all(|Compare { key, test }| {
            let entry = self.keyspaces[&id].entries.get(key);
            match test {
                Test::Exists(wanted) => entry.is_some() == *wanted,
                Test::Version(relation, version) => {
                    relates(*relation, entry.map_or(0, |entry| entry.version).cmp(version))
                }
                Test::Value(relation, value) => {
                    entry.is_some_and(|entry| relates(*relation, entry.value.cmp(value)))
                }
                Test::Locked(token) => self.holder(id, key) == Some(*token),
                Test::Fields(wanted) => {
                    let (value, is_hash) = entry.map_or((Bytes::new(), true), |entry| {
                        (entry.value.clone(), entry.value_type == ValueType::Hash)
                    });
                    let has = |(name, value): &(Bytes, Option<Bytes>), hash: &[u8]| {
                        let found = Fields::new(hash).find(|field| field.name == name);
                        found.map(|field| field.value) == value.as_deref()
                    };
                    is_hash && wanted.iter().all(|one| has(one, &value))
                }
                Test::Untouched { .. } => unreachable!("`rewrites.rs` tests the history"),
                Test::Unchanged { version, deadline } => {
                    entry.map_or(0, |entry| entry.version) == *version
                        && entry.and_then(|entry| entry.deadline) == deadline.map(|at| at.0)
                }
            }
        });
        self.shared = Some(false);
        let mut results = Vec::new();
        for (index, operation) in
            (if succeeded { txn.then } else { txn.otherwise }).into_iter().enumerate()
        {
            results.push(match operation {
                TxnOperation::Get(key) => Outcome::Got(self.get(id, &key)),
                TxnOperation::Query(..) => panic!("`elements` tests reads of elements"),
                TxnOperation::Write(operation) => match self.plain(id, operation) {
                    Err(rejection) if txn.independent => Outcome::Rejected(rejection),
                    done => done.map_err(|rejection| Rejection::Txn {
                        index: index as u32,
                        rejection: Box::new(rejection),
                    })?,
                },
            });
        }
        self.shared = None;
        Ok(Outcome::Txn { succeeded, results })
    }

    fn plain(&mut self, id: u32, operation: Operation) -> Result<Outcome, Rejection> {
        let failed = |current| Err(Rejection::ConditionFailed { current });
        match operation {
            Operation::Set { key, value, condition, ttl, value_type, return_previous } => {
                let previous = self.get(id, &key);
                if return_previous && is_hash(previous.as_ref()) {
                    return Err(Rejection::WrongType);
                }
                let current = previous.as_ref().map(|entry| entry.version);
                let refused = match condition {
                    Condition::None => false,
                    Condition::IfAbsent => current.is_some(),
                    Condition::IfPresent => current.is_none(),
                    Condition::IfVersion(version) => current != Some(version),
                    Condition::IfFilling(token) => {
                        let fill = self.fills.get(&(id, key.clone()));
                        if fill.is_none_or(|(known, _)| *known != token) {
                            return Err(Rejection::NotHeld);
                        }
                        false
                    }
                };
                if refused {
                    return failed(current);
                }
                let deadline = match ttl {
                    Ttl::Never => None,
                    Ttl::After(ms) => Some(self.clock + ms as i64),
                    Ttl::At(at) => Some(at.0),
                    Ttl::Keep => previous.as_ref().and_then(|entry| entry.deadline).map(|at| at.0),
                };
                let version = if deadline.is_some_and(|at| at <= self.clock) {
                    self.delete(id, &key)
                } else {
                    self.put(id, key, value, value_type, deadline)
                };
                Ok(Outcome::Set { version, previous: previous.filter(|_| return_previous) })
            }
            Operation::Delete { key, if_version, return_previous } => {
                let previous = self.get(id, &key);
                if return_previous && is_hash(previous.as_ref()) {
                    return Err(Rejection::WrongType);
                }
                let current = previous.as_ref().map(|entry| entry.version);
                if if_version.is_some() && current != if_version {
                    return failed(current);
                }
                let existed = previous.is_some();
                self.delete(id, &key);
                Ok(Outcome::Deleted { existed, previous: previous.filter(|_| return_previous) })
            }
            Operation::Increment { key, delta, initial, ttl_ms } => {
                let (before, deadline) = match self.get(id, &key) {
                    found if is_hash(found.as_ref()) => return Err(Rejection::WrongType),
                    None => (Some(initial), ttl_ms.map(|ms| self.clock + ms as i64)),
                    Some(entry) => {
                        let number =
                            std::str::from_utf8(&entry.value.contiguous()).ok().and_then(|text| {
                                text.parse::<i64>().ok().filter(|number| number.to_string() == text)
                            });
                        (number, entry.deadline.map(|at| at.0))
                    }
                };
                let Some(before) = before else { return Err(Rejection::NotANumber) };
                let Ok(value) = i64::try_from(i128::from(before) + i128::from(delta)) else {
                    return Err(Rejection::OutOfRange);
                };
                let text = value.to_string().into();
                let version = self.put(id, key, text, ValueType::String, deadline);
                Ok(Outcome::Incremented { value, version })
            }
            Operation::Touch { key, change, condition, return_value } => {
                let Some(mut entry) = self.get(id, &key) else {
                    return Ok(Outcome::Touched { existed: false, deadline: None, value: None });
                };
                if return_value && is_hash(Some(&entry)) {
                    return Err(Rejection::WrongType);
                }
                let before = entry.deadline;
                entry.deadline = match change {
                    TtlChange::Set(ms) => Some(UnixMillis(self.clock + ms as i64)),
                    TtlChange::Extend(ms) => before.map(|at| UnixMillis(at.0 + ms as i64)),
                    TtlChange::At(at) => Some(at),
                    TtlChange::Remove => None,
                };
                // The time of a key that never expires is later than any other.
                let time =
                    |deadline: Option<UnixMillis>| deadline.map_or(i128::MAX, |at| at.0.into());
                let (old, new) = (time(before), time(entry.deadline));
                let holds = match condition {
                    TouchCondition::None => true,
                    TouchCondition::IfLasting => before.is_none(),
                    TouchCondition::IfExpiring => before.is_some(),
                    TouchCondition::IfLater => new > old,
                    TouchCondition::IfEarlier => new < old,
                    TouchCondition::IfExpiringAndEarlier => before.is_some() && new < old,
                };
                if !holds {
                    return failed(Some(entry.version));
                }
                if entry.deadline.is_some_and(|at| at.0 <= self.clock) {
                    self.delete(id, &key);
                } else if entry.deadline != before {
                    self.revise();
                    let stored =
                        self.keyspaces.get_mut(&id).unwrap().entries.get_mut(&key).unwrap();
                    stored.deadline = entry.deadline.map(|at| at.0);
                }
                let deadline = entry.deadline;
                Ok(Outcome::Touched {
                    existed: true,
                    deadline,
                    value: return_value.then_some(entry),
                })
            }
            Operation::EditHash { key, edit } => {
                let found = self.get(id, &key);
                if found.is_some() && !is_hash(found.as_ref()) {
                    return Err(Rejection::WrongType);
                }
                let deadline = found.as_ref().and_then(|found| found.deadline).map(|at| at.0);
                let mut fields: Vec<(Bytes, Bytes)> =
                    Fields::new(&found.map(|found| found.value.into_bytes()).unwrap_or_default())
                        .map(|field| (field.name.to_vec().into(), field.value.to_vec().into()))
                        .collect();
                let before = fields.clone();
                let result = edit_fields(&mut fields, &edit)?;
                if fields.is_empty() && !before.is_empty() {
                    self.delete(id, &key);
                } else if fields.is_empty() {
                    // Deleted nothing: a claim to fill the key stays.
                } else if fields != before
                    || matches!(edit, HashEdit::Increment { .. })
                    || matches!(edit, HashEdit::Set { if_absent: false, .. })
                {
                    let packed =
                        Fields::pack(fields.iter().map(|(name, value)| (&name[..], &value[..])));
                    self.put(id, key, packed, ValueType::Hash, deadline);
                }
                Ok(Outcome::HashEdited { result })
            }
            other => panic!("{other:?} is not a plain operation"),
        }
    }

    fn get(&self, id: u32, key: &Bytes) -> Option<Versioned> {
        self.keyspaces[&id].entries.get(key).map(Entry::versioned)
    }

    fn revise(&mut self) -> u64 {
        if self.shared != Some(true) {
            self.revision += 1;
        }
        self.shared = self.shared.map(|_| true);
        self.revision
    }

    fn delete(&mut self, id: u32, key: &Bytes) -> u64 {
        self.fills.remove(&(id, key.clone()));
        if self.keyspaces.get_mut(&id).unwrap().entries.remove(key).is_some() {
            self.revise();
        }
        self.revision
    }

    fn put(
        &mut self,
        id: u32,
        key: Bytes,
        value: Bytes,
        value_type: ValueType,
        deadline: Option<i64>,
    ) -> u64 {
        self.fills.remove(&(id, key.clone()));
        let version = self.revise();
        self.keyspaces
            .get_mut(&id)
            .unwrap()
            .entries
            .insert(key, Entry { value, value_type, version, deadline });
        version
    }
}

fn view_of(machine: &Machine, keyspace: u32) -> View {
    match machine.read(&Query::Scan { keyspace }).found {
        Found::View(view) => *view,
        other => panic!("a scan must return a view, not {other:?}"),
    }
}

fn everything(view: &View) -> Vec<(Bytes, Versioned)> {
    view.range(Range::default())
        .map(|entry| (Bytes::copy_from_slice(entry.key()), entry.versioned()))
        .collect()
}

fn assert_same(machine: &Machine, model: &Model) {
    machine.check_invariants();
    assert_eq!(machine.revision(), model.revision);
    assert_eq!(machine.is_open(), model.open);
    let infos = machine.keyspaces();
    assert_eq!(infos.len(), model.keyspaces.len());
    for info in infos {
        let keys = &model.keyspaces[&info.id];
        assert_eq!((&info.name, info.keys), (&keys.name, keys.entries.len() as u64));
        assert_eq!((info.expirations, info.evictions), (keys.expirations, 0));
        let bytes: usize =
            keys.entries.iter().map(|(key, entry)| key.len() + entry.value.len()).sum();
        assert_eq!(info.bytes, bytes as u64 + ENTRY_OVERHEAD_BYTES * info.keys);
        let expected: Vec<_> =
            keys.entries.iter().map(|(key, entry)| (key.clone(), entry.versioned())).collect();
        assert_eq!(everything(&view_of(machine, info.id)), expected);
    }
}

fn small_key() -> impl Strategy<Value = Bytes> {
    prop::collection::vec(b'a'..=b'd', 1..3).prop_map(Bytes::from)
}

pub(crate) fn txn() -> impl Strategy<Value = Txn> {
    let relation = || {
        prop::sample::select(vec![
            Relation::Equal,
            Relation::NotEqual,
            Relation::Less,
            Relation::Greater,
        ])
    };
    let test = prop_oneof![
        any::<bool>().prop_map(Test::Exists),
        (relation(), 0..20_u64).prop_map(|(relation, version)| Test::Version(relation, version)),
        (relation(), small_key()).prop_map(|(relation, value)| Test::Value(relation, value)),
        (0..20_u64).prop_map(|version| Test::Unchanged { version, deadline: None }),
        (0..20_u64).prop_map(Test::Locked),
    ];
    let compare = (small_key(), test).prop_map(|(key, test)| Compare { key, test });
    let operation = || {
        prop_oneof![
            small_key().prop_map(TxnOperation::Get),
            timed_operation().prop_map(TxnOperation::Write),
        ]
    };
    let branch = || prop::collection::vec(operation(), 0..4);
    (prop::collection::vec(compare, 0..3), branch(), branch(), any::<bool>()).prop_map(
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

/// Claims of a few keys and locks. Many tokens are of others, or of nobody.
fn claim() -> BoxedStrategy<Operation> {
    let claim = || (small_key(), 0..20_u64, 1..100_u64);
    prop_oneof![
        3 => claim().prop_map(|(key, version, ttl_ms)| {
            Operation::ClaimFill { key, version: if version < 15 { 0 } else { version }, ttl_ms }
        }),
        3 => claim().prop_map(|(name, token, ttl_ms)| {
            Operation::Lock { name, ttl_ms, queue: token % 3 > 0 }
        }),
        1 => claim().prop_map(|(name, token, ttl_ms)| Operation::KeepLock { name, token, ttl_ms }),
        1 => claim().prop_map(|(name, token, _)| Operation::Unlock { name, token }),
    ]
    .boxed()
}

/// Commands on a few keyspaces and sessions, some of which do not exist.
fn command() -> impl Strategy<Value = Command> {
    let operation = prop_oneof![
        20 => timed_operation(),
        4 => prop::collection::vec(timed_operation(), 1..4).prop_map(Operation::Batch),
        6 => txn().prop_map(Operation::Txn),
        6 => claim(),
        1 => (prop::collection::vec(b'a'..=b'd', 0..2), 0..30_u64).prop_map(|(prefix, up_to)| {
            Operation::DeleteSlice { prefix: prefix.into(), after: Bytes::new(), up_to }
        }),
    ];
    let session = prop::option::weighted(0.3, (1..4_u64, 1..6_u64, 1..4_u64));
    let of_keys = (prop_oneof![4 => Just(0_u32), 2 => 1..4_u32], session, operation).prop_map(
        |(keyspace, session, operation)| Command {
            keyspace,
            session: session
                .and_then(|(id, sequence, first)| in_session(id, sequence, first.min(sequence))),
            ..Command::new(operation)
        },
    );
    let name = prop::sample::select(vec!["default", "one", "two"]);
    prop_oneof![
        24 => of_keys,
        1 => name.prop_map(|name| Command::new(Operation::CreateKeyspace {
            name: name.into(), cap: 0, policy: Policy::AllKeys,
        })),
        1 => (1..4_u32).prop_map(|keyspace| Command {
            keyspace, ..Command::new(Operation::DropKeyspace)
        }),
        2 => (1..4_u64).prop_map(|session| {
            Command::new(Operation::OpenSession { session, idle_ms: 24 * 60 * 60 * 1000 })
        }),
        1 => (1..4_u64).prop_map(|session| Command::new(Operation::CloseSession { session })),
    ]
}

/// A log: entries with the times of their stamps.
fn entries() -> impl Strategy<Value = Vec<(i64, Vec<Command>)>> {
    let entry = (0..40_i64, prop::collection::vec(command(), 0..4));
    prop::collection::vec(entry, 1..60).prop_map(|entries| {
        let mut now = 0;
        // Time mostly moves forward, but some stamps are behind.
        let stamped = entries.into_iter().map(|(step, commands)| {
            now += step;
            (if step % 7 == 6 { now - 30 } else { now }, commands)
        });
        stamped.collect()
    })
}

/// An event besides the entries of a log.
#[derive(Debug, Clone)]
enum Step {
    Entry(i64, Vec<Operation>),
    Blank,
    /// A member leaves, and a member with a new id may join.
    Membership {
        going: prop::sample::Index,
        comes: bool,
    },
    /// The node restarts from its snapshot.
    Restore,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        10 => (0..1000_i64, prop::collection::vec(operation(), 0..5))
            .prop_map(|(now, all)| Step::Entry(now, all)),
        1 => Just(Step::Blank),
        1 => (any::<prop::sample::Index>(), any::<bool>())
            .prop_map(|(going, comes)| Step::Membership { going, comes }),
        2 => Just(Step::Restore),
    ];
    prop::collection::vec(step, 1..40)
}

/// Every former member must be retired.
fn change_members(machine: &mut Machine, going: prop::sample::Index, comes: bool) {
    let mut nodes = machine.membership().1.nodes.clone();
    let ever: std::collections::BTreeSet<u64> =
        nodes.keys().chain(machine.retired()).copied().collect();
    if nodes.len() > 1 {
        let id = *going.get(&nodes.keys().copied().collect::<Vec<_>>());
        nodes.remove(&id);
    }
    if comes && ever.last().is_some_and(|last| *last < 500) {
        let id = ever.last().unwrap() + 1;
        nodes.insert(id, member(id));
    }
    machine.apply_membership(
        next(machine),
        Membership { configs: vec![nodes.keys().copied().collect()], nodes },
    );
    let now = machine.membership().1.nodes.keys().chain(machine.retired()).copied().collect();
    assert!(ever.is_subset(&now), "{ever:?} {now:?}");
}

proptest! {
    #[test]
    fn behaves_like_the_model(
        open_at_once in any::<bool>(),
        entries in prop::collection::vec(prop::collection::vec(operation(), 1..4), 1..60),
    ) {
        let (mut machine, mut model) = (Machine::new(), Model::new());
        if open_at_once {
            apply_one(&mut machine, Operation::Open);
            model.open = true;
        }
        for operations in entries {
            let applied = apply(&mut machine, 0, operations.clone());
            for (applied, operation) in applied.into_iter().zip(operations) {
                prop_assert_eq!(applied.outcome, model.apply(0, operation));
                prop_assert_eq!(applied.revision, model.revision);
            }
            assert_same(&machine, &model);
        }
    }

    #[test]
    fn a_cache_behaves_like_the_model(
        entries in entries(),
        restored_at in prop::collection::btree_set(0..60_usize, 0..4),
    ) {
        let (mut machine, mut model) = (open_machine(), Model::new());
        model.open = true;
        for (index, (now, commands)) in entries.into_iter().enumerate() {
            model.stamp(now);
            let applied = apply_commands(&mut machine, stamp(now), commands.clone());
            for (applied, command) in applied.into_iter().zip(commands) {
                let said = format!("{command:?}");
                let (revision, outcome) = model.command(command);
                prop_assert_eq!(applied.outcome, outcome, "{}", said);
                prop_assert_eq!(applied.revision, revision, "{}", said);
            }
            assert_same(&machine, &model);
            if restored_at.contains(&index) {
                machine = restore(&sections(&machine)).unwrap();
                assert_same(&machine, &model);
            }
        }
    }

    #[test]
    fn restarts_from_snapshots_make_no_difference(steps in steps()) {
        let (mut steady, mut restarted) = (open_machine(), open_machine());
        for step in steps {
            for machine in [&mut steady, &mut restarted] {
                match step.clone() {
                    Step::Entry(now, operations) => drop(apply(machine, now, operations)),
                    Step::Blank => machine.apply_blank(next(machine)),
                    Step::Membership { going, comes } => change_members(machine, going, comes),
                    Step::Restore => {}
                }
            }
            if matches!(step, Step::Restore) {
                restarted = restore(&sections(&restarted)).unwrap();
            }
            prop_assert_eq!(steady.state_hash(), restarted.state_hash());
        }
        restarted.check_invariants();
        prop_assert_eq!(sections(&steady), sections(&restarted));
        prop_assert_eq!(steady.retired(), restarted.retired());
        prop_assert_eq!(steady.boot_records(), restarted.boot_records());
    }
}

#[test]
fn the_state_hash_detects_any_difference() {
    let log = |edit: fn(&mut Machine)| {
        let mut machine = open_machine();
        apply(&mut machine, 10, vec![set("a", "1"), set("b", "2")]);
        edit(&mut machine);
        machine.state_hash()
    };
    let hashes = [
        log(|_| {}),
        log(|machine| machine.apply_blank(next(machine))),
        log(|machine| machine.apply_membership(next(machine), three_voters())),
        log(|machine| drop(apply(machine, 10, vec![]))),
        log(|machine| drop(apply(machine, 11, vec![]))),
        log(|machine| drop(apply(machine, 10, vec![set("a", "1")]))),
        log(|machine| drop(apply(machine, 10, vec![set("a", "2")]))),
        log(|machine| drop(apply(machine, 10, vec![set("b", "1")]))),
        log(|machine| drop(apply(machine, 10, vec![set("a1", "")]))),
        log(|machine| drop(apply(machine, 10, vec![Operation::Open]))),
        log(|machine| drop(apply(machine, 10, vec![boot("0", 5, 1, 7)]))),
        log(|machine| drop(apply(machine, 10, vec![boot("0", 5, 2, 7)]))),
        log(|machine| drop(apply(machine, 10, vec![boot("0", 5, 1, 8)]))),
        log(|machine| drop(apply(machine, 10, vec![boot("1", 9, 1, 7)]))),
        log(|machine| {
            let delete = |key: &'static str| Operation::Delete {
                key: key.into(),
                if_version: None,
                return_previous: false,
            };
            apply(machine, 10, vec![delete("a")]);
        }),
    ];
    let distinct: std::collections::BTreeSet<_> = hashes.iter().collect();
    assert_eq!(distinct.len(), hashes.len());
    assert_eq!(hashes[0], log(|_| {}));
}

#[test]
fn a_view_does_not_change() {
    let mut machine = open_machine();
    apply(&mut machine, 10, vec![set("a", "1"), set("b", "2")]);
    let answer = machine.read(&Query::Scan { keyspace: 0 });
    apply(&mut machine, 20, vec![set("a", "changed"), set("c", "3")]);
    let Found::View(view) = answer.found else { panic!("a scan must return a view") };
    assert_eq!(
        (answer.revision, answer.clock, view.revision(), view.clock()),
        (2, UnixMillis(10), 2, UnixMillis(10))
    );
    assert_eq!(everything(&view).len(), 2);
    assert_eq!(
        view.get(b"a").map(|entry| entry.value.into_bytes()),
        Some(Bytes::from_static(b"1"))
    );
    assert_eq!(view.get(b"c"), None);
}

#[test]
fn reading_a_missing_keyspace_says_so() {
    let mut machine = open_machine();
    apply_one(&mut machine, set("a", "1"));
    let keys = vec![Bytes::from_static(b"a"), Bytes::from_static(b"b")];
    assert!(matches!(machine.read(&Query::Get { keyspace: 1, keys }).found, Found::NoKeyspace));
    assert!(matches!(machine.read(&Query::Scan { keyspace: 1 }).found, Found::NoKeyspace));
}

/// A small key must not keep the megabyte buffer of its entry in memory.
#[test]
fn keys_and_values_do_not_share_the_buffer_of_their_entry() {
    let mut machine = open_machine();
    let buffer = Bytes::from(vec![b'x'; 1 << 20]);
    let operation = Operation::Set {
        key: buffer.slice(0..3),
        value: buffer.slice(3..9),
        value_type: ValueType::String,
        condition: Condition::None,
        ttl: Ttl::Never,
        return_previous: false,
    };
    let commands = vec![larder_state::Command::new(operation)];
    machine.apply(next(&machine), &Default::default(), commands);
    assert!(buffer.is_unique(), "the state still shares the entry's buffer");
}

#[test]
#[should_panic(expected = "the log has a gap or went back")]
fn a_gap_in_the_log_panics() {
    let mut machine = open_machine();
    let LogPosition { index, .. } = next(&machine);
    machine.apply_blank(position(index + 1));
}

#[test]
#[should_panic(expected = "the member must return with a new id")]
fn the_return_of_a_retired_id_panics() {
    let mut machine = open_machine();
    let nodes = [(5, member(5))].into();
    machine.apply_membership(next(&machine), Membership { configs: vec![vec![5]], nodes });
    machine.apply_membership(next(&machine), three_voters());
}

#[test]
#[should_panic(expected = "the log has a gap or went back")]
fn an_entry_applied_twice_panics() {
    let mut machine = open_machine();
    let last = machine.last_applied().unwrap();
    machine.apply_blank(last);
}

#[test]
#[should_panic(expected = "the log has a gap or went back")]
fn a_term_that_goes_back_panics() {
    let mut machine = Machine::new();
    machine.apply_blank(LogPosition { term: 2, index: 0 });
    machine.apply_blank(LogPosition { term: 1, index: 1 });
}
