//! What a node assumes that its keys take, beside what the allocator holds for them. The usable
//! memory follows that assumption, so a node that assumes too little is OOM-killed when it is full.

use bytes::Bytes;
use larder_state::{
    Command, Condition, Edit, End, FEATURE_LEVEL, HashEdit, Operation, Outcome, Query, Score,
    ScoreRule, Stamp, TouchCondition, Ttl, TtlChange, ValueType,
};
use tikv_jemalloc_ctl::thread::deallocatedp;

use crate::support::{machine_at, next};

/// About the bytes of the keys of one case.
const CASE_BYTES: usize = 400_000;
const TTL_MS: u64 = 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    String,
    Hash,
    /// A hash whose fields have TTLs.
    ExpiringHash,
    Set,
    SortedSet,
    List,
    Stream,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    kind: Kind,
    key_bytes: usize,
    elements: usize,
    element_bytes: usize,
    expires: bool,
}

fn numbered(number: usize, bytes: usize) -> Bytes {
    format!("{number:08}{}", "x".repeat(bytes - 8)).into()
}

impl Case {
    fn all() -> Vec<Self> {
        use Kind::{ExpiringHash, Hash, List, Set, SortedSet, Stream, String};
        let mut all = Vec::new();
        for kind in [String, Hash, ExpiringHash, Set, SortedSet, List, Stream] {
            for elements in [1, 3, 20, 129, 600] {
                for element_bytes in [8, 100, 520, 2100, 17_000] {
                    for (key_bytes, expires) in [(8, false), (8, true), (110, false), (1030, true)]
                    {
                        all.push(Self { kind, key_bytes, elements, element_bytes, expires });
                    }
                }
            }
        }
        all.retain(|case| case.kind != String || case.elements == 1);
        all.retain(|case| case.elements * case.element_bytes <= CASE_BYTES);
        all
    }

    /// The writes of one key. Its elements come in a few steps, as in an application.
    fn writes(self, key: &Bytes) -> Vec<Operation> {
        let elements: Vec<_> =
            (0..self.elements).map(|one| numbered(one, self.element_bytes)).collect();
        let edit = |value_type, edit| Operation::Edit { key: key.clone(), value_type, edit };
        let hash = |edit| Operation::EditHash { key: key.clone(), edit };
        let push = |elements| Edit::Push { end: End::Last, elements, creates: true };
        let write = |some: &[Bytes]| {
            let (elements, each) = (some.to_vec(), some.iter().cloned());
            match self.kind {
                Kind::String => Operation::Set {
                    key: key.clone(),
                    value: some[0].clone(),
                    condition: Condition::None,
                    ttl: Ttl::Never,
                    value_type: ValueType::String,
                    return_previous: false,
                },
                Kind::Hash => {
                    let fields = each.map(|one| (one.slice(..8), one.slice(8..))).collect();
                    hash(HashEdit::Set { fields, if_absent: false })
                }
                Kind::ExpiringHash => {
                    let field =
                        |one: Bytes| (one.slice(..8), Some(one.slice(8..)), Ttl::After(TTL_MS));
                    hash(HashEdit::Put(each.map(field).collect()))
                }
                Kind::Set => edit(ValueType::Set, Edit::Add(elements)),
                Kind::SortedSet => {
                    let members = each.map(|one| (one, Score::default())).collect();
                    edit(ValueType::SortedSet, Edit::Score { members, rule: ScoreRule::default() })
                }
                Kind::List => edit(ValueType::List, push(elements)),
                Kind::Stream => edit(ValueType::Stream, push(elements)),
            }
        };
        let expire = self.expires.then(|| Operation::Touch {
            key: key.clone(),
            change: TtlChange::Set(TTL_MS),
            condition: TouchCondition::None,
            return_value: false,
        });
        elements.chunks(self.elements.div_ceil(5)).map(write).chain(expire).collect()
    }

    /// What the allocator holds for the keys, as a multiple of what the node assumes.
    fn measure(self) -> f64 {
        let mut machine = machine_at(FEATURE_LEVEL);
        for key in 0.. {
            if key >= 8 && machine.limits().bytes >= CASE_BYTES as u64 {
                break;
            }
            for write in self.writes(&numbered(key, self.key_bytes)) {
                let applied =
                    machine.apply(next(&machine), &Stamp::default(), vec![Command::new(write)]);
                assert!(
                    !matches!(applied[0].outcome, Outcome::Rejected(_)),
                    "{self:?}: {applied:?}"
                );
            }
        }
        // The view has the keys, and not the history of their changes.
        let (usage, view) = (machine.limits(), machine.read(&Query::Scan { keyspace: 0 }));
        drop(machine);
        let freed = deallocatedp::read().unwrap();
        let before = freed.get();
        drop(view);
        (freed.get() - before) as f64 / usage.allocated_bytes.max(usage.bytes) as f64
    }
}

#[test]
fn keys_take_at_most_five_percent_more_than_a_node_assumes() {
    let measured: Vec<_> = Case::all().into_iter().map(|case| (case, case.measure())).collect();
    assert!(measured.iter().all(|(_, ratio)| *ratio > 0.1), "the allocator has not counted");
    let excessive = measured.iter().filter(|(_, ratio)| *ratio > 1.05);
    let lines: String = excessive.map(|(case, ratio)| format!("{ratio:.2} {case:?}\n")).collect();
    assert!(lines.is_empty(), "{lines}");
}
