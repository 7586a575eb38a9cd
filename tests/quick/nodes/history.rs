//! The checker of histories accepts what is linearizable, and finds what is not.

use std::time::Duration;

use crate::harness::history::*;

#[test]
fn what_remains_of_a_history_still_shows_violations() {
    use Action::{Read, Write, WriteUnknown};
    let before = [
        op(Write(1), 1, 2),
        op(WriteUnknown(2), 3, 4),
        op(WriteUnknown(3), 3, 4),
        op(Read(3), 5, 6),
        op(Write(4), 7, 8),
        op(Read(4), 9, 10),
    ];
    let kept = remains(&before);
    assert_eq!(kept.len(), 3, "the last value and the unread write: {kept:?}");
    for (value, fine) in [(4, true), (2, true), (1, false), (3, false), (MISSING, false)] {
        let after = [&kept[..], &[op(Read(value), 11, 12)]].concat();
        assert_eq!(check(&after).is_empty(), fine, "a later read of {value}");
    }
}

fn op(action: Action, start: u64, end: u64) -> Op {
    Op { key: 1, action, start: Duration::from_millis(start), end: Duration::from_millis(end) }
}

#[test]
fn linearizable_histories_pass() {
    use Action::{Read, Write, WriteUnknown};
    let fine: &[&[Op]] = &[
        &[
            op(Read(0), 1, 2),
            op(Write(1), 3, 4),
            op(Read(1), 5, 6),
            op(Write(2), 7, 8),
            op(Read(2), 9, 10),
        ],
        // A read during a write may return either value.
        &[op(Write(1), 1, 2), op(Write(2), 3, 9), op(Read(1), 4, 5), op(Read(2), 6, 7)],
        // A write with an unknown outcome may never happen, or happen much later.
        &[op(WriteUnknown(1), 1, 2), op(Write(2), 3, 4), op(Read(2), 5, 6)],
        &[op(WriteUnknown(1), 1, 2), op(Write(2), 3, 4), op(Read(2), 5, 6), op(Read(1), 7, 8)],
        // Two concurrent writes may happen in either order.
        &[op(Write(1), 1, 5), op(Write(2), 1, 5), op(Read(1), 6, 7)],
    ];
    for history in fine {
        assert_eq!(check(history), Vec::<String>::new(), "{history:?}");
    }
}

#[test]
fn violations_are_found() {
    use Action::{Read, Write, WriteUnknown};
    let broken: &[(&str, &[Op])] = &[
        ("lost write", &[op(Write(1), 1, 2), op(Read(0), 3, 4)]),
        ("stale read", &[op(Write(1), 1, 2), op(Write(2), 3, 4), op(Read(1), 5, 6)]),
        (
            "lost overwrite",
            &[op(Write(1), 1, 2), op(Read(1), 3, 4), op(Write(2), 5, 6), op(Read(1), 7, 8)],
        ),
        ("made-up value", &[op(Read(9), 1, 2)]),
        ("read before written", &[op(Read(1), 1, 2), op(Write(1), 3, 4)]),
        (
            "back and forth",
            &[
                op(Write(1), 1, 9),
                op(Write(2), 1, 9),
                op(Read(1), 10, 11),
                op(Read(2), 12, 13),
                op(Read(1), 14, 15),
            ],
        ),
        ("unknown, seen, gone", &[op(WriteUnknown(1), 1, 2), op(Read(1), 3, 4), op(Read(0), 5, 6)]),
        (
            "reads go back",
            &[op(Write(1), 1, 2), op(Write(2), 3, 20), op(Read(2), 4, 5), op(Read(1), 6, 7)],
        ),
    ];
    for (name, history) in broken {
        assert!(!check(history).is_empty(), "{name}: {history:?}");
    }
}
