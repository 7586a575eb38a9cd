//! Eviction and expiry in a divided keyspace, beside an undivided one.
//!
//! Random logs are in `eviction`.

use std::collections::BTreeSet;

use bytes::Bytes;
use larder_base::{error::Rejection, time::UnixMillis};
use larder_state::{
    Command, ENTRY_OVERHEAD_BYTES, Found, HashEdit, Machine, Operation, Outcome, Policy, Query,
    Range, ShardStep, Ttl, partition,
};

use crate::{
    eviction::timed,
    spread::{DIVIDE, assert_survives_a_snapshot, done, shards, view},
    support::{apply, apply_commands, restore, sections, set, stamp},
};

const VALUE: Bytes = Bytes::from_static(b"v");
/// What a key of [`key`] counts with [`VALUE`].
const ENTRY: u64 = 13 + ENTRY_OVERHEAD_BYTES;

/// A key of 12 bytes.
fn key(number: u64) -> String {
    format!("plain{number:07}")
}

/// A machine whose keyspace "default" has room for so many keys.
fn capped(keys: u64, policy: Policy) -> Machine {
    let [mut machine, _] = shards(0);
    done(&mut machine, Operation::SetLimits { cap: keys * ENTRY, evict: false });
    done(&mut machine, Operation::SetKeyspace { cap: None, policy: Some(policy), evict: false });
    machine
}

fn divided(mut machine: Machine) -> Machine {
    done(&mut machine, Operation::Step(DIVIDE));
    // The next entry transfers the first keys.
    apply(&mut machine, 0, Vec::new());
    machine
}

fn keys(machine: &Machine) -> BTreeSet<Vec<u8>> {
    view(machine, None).range(Range::default()).map(|entry| entry.key().to_vec()).collect()
}

/// Each entry of the log transfers some keys, and its writes evict divided and undivided ones.
#[test]
fn the_cap_holds_under_every_policy_while_a_full_keyspace_is_divided() {
    const KEYS: u64 = 5000;
    // Every fourth key has no TTL.
    let write = |number: u64| match number % 4 {
        0 => set(&key(number), "v"),
        _ => timed(key(number), &VALUE, 1_000_000 + number * 7919 % 100_003),
    };
    for policy in [Policy::NoEviction, Policy::AllKeys, Policy::Volatile, Policy::VolatileTtl] {
        let mut whole = capped(KEYS, policy);
        apply(&mut whole, 0, (0..KEYS).map(write).collect());
        let mut machine = divided(whole.clone());
        let mut restored = machine.clone();
        assert!(machine.undivided_keys(0).is_some_and(|keys| keys > 3000));
        for first in (KEYS..KEYS + 2000).step_by(400) {
            let writes = || (first..first + 400).map(write).collect();
            let now = first as i64;
            let applied = apply(&mut machine, now, writes());
            restored = restore(&sections(&restored)).unwrap();
            assert_eq!(apply(&mut restored, now, writes()), applied, "{policy:?}");
            assert!(sections(&restored) == sections(&machine), "{policy:?}: other victims");
            apply(&mut whole, now, writes());
            for one in applied {
                let is_refused = matches!(one.outcome, Outcome::Rejected(Rejection::NoRoom { .. }));
                assert_eq!(is_refused, policy == Policy::NoEviction, "{:?}", one.outcome);
            }
            assert_eq!((machine.keys(), machine.bytes()), (KEYS, KEYS * ENTRY), "{policy:?}");
            machine.check_invariants();
        }
        assert!(machine.partition_map(0).is_some());
        let left = keys(&machine);
        if policy == Policy::Volatile {
            assert!(
                (0..KEYS + 2000).step_by(4).all(|number| left.contains(key(number).as_bytes()))
            );
        } else if policy != Policy::AllKeys {
            assert!(left == keys(&whole), "{policy:?} leaves no choice");
        }
    }
}

#[test]
fn a_key_with_the_last_deadline_is_evicted() {
    let write = |number| match set(&key(number), "v") {
        Operation::Set { key, value, condition, value_type, return_previous, .. } => {
            let ttl = Ttl::At(UnixMillis(i64::MAX));
            Operation::Set { key, value, condition, value_type, return_previous, ttl }
        }
        _ => unreachable!(),
    };
    let whole = capped(10, Policy::VolatileTtl);
    for mut machine in [divided(whole.clone()), whole] {
        (0..20).for_each(|number| done(&mut machine, write(number)));
        assert_eq!(machine.keyspaces()[0].evictions, 10);
    }
}

/// The percentage of hits of a client that sets each key that it misses. Keys follow Zipf's law.
fn hits(mut machine: Machine, name: fn(u64) -> String) -> f64 {
    const KEYS: f64 = 100_000.0;
    const READS: usize = 100;
    const ENTRIES: usize = 2400;
    /// Entries before the count begins.
    const WARM_UP: usize = 800;
    let (mut random, mut hits) = (0x9e37_79b9_7f4a_7c15_u64, 0);
    let mut next = || {
        random = xxhash_rust::xxh3::xxh3_64(&random.to_le_bytes());
        name(KEYS.powf(random as f64 / u64::MAX as f64) as u64)
    };
    for entry in 0..ENTRIES {
        let names: Vec<_> = (0..READS).map(|_| next()).collect();
        let keys = names.iter().map(|name| name.clone().into()).collect();
        let Found::Values { values, access_hints, .. } =
            machine.read(&Query::Get { keyspace: 0, keys }).found
        else {
            panic!("no values")
        };
        let missed = names.iter().zip(values).filter(|(_, value)| value.is_none());
        let writes: Vec<_> = missed.map(|(name, _)| Command::new(set(name, "v"))).collect();
        hits += if entry < WARM_UP { 0 } else { READS - writes.len() };
        let mut stamp = stamp(0);
        stamp.access_hints = access_hints;
        apply_commands(&mut machine, stamp, writes);
    }
    assert!(machine.keyspaces()[0].evictions > 10_000, "the keyspace must be full");
    100.0 * hits as f64 / (READS * (ENTRIES - WARM_UP)) as f64
}

#[test]
fn a_divided_keyspace_has_the_hits_of_an_undivided_one() {
    let fifth_with_a_tag = |number| match number % 5 {
        0 => format!("{{tag}}{number:07}"),
        _ => key(number),
    };
    for name in [key, fifth_with_a_tag] {
        let machine = capped(10_000, Policy::AllKeys);
        let (whole, divided) = (hits(machine.clone(), name), hits(divided(machine), name));
        println!("hits: {whole:.2} % undivided, {divided:.2} % divided");
        assert!(divided > whole - 0.5, "{divided:.2} % of hits, and {whole:.2} % undivided");
    }
}

#[test]
fn keys_and_fields_of_all_partitions_expire_as_in_an_undivided_keyspace() {
    const KEYS: u64 = 6000;
    let write = |number: u64| {
        // Half of the keys expire at once, which takes several entries.
        let ms = if number.is_multiple_of(2) { 50 } else { 1 + number * 31 % 100 };
        let field = vec![("field".into(), Some(VALUE), Ttl::After(ms))];
        match number % 10 {
            3 => Operation::EditHash { key: key(number).into(), edit: HashEdit::Put(field) },
            _ => timed(key(number), &VALUE, ms),
        }
    };
    let mut whole = capped(0, Policy::NoEviction);
    apply(&mut whole, 0, (0..KEYS).map(write).collect());
    let mut machine = divided(whole.clone());
    for now in (10..=100).step_by(10) {
        for one in [&mut machine, &mut whole] {
            apply(one, now, Vec::new());
            for _ in 0..20 {
                if one.is_due(UnixMillis(now)) {
                    apply(one, now, Vec::new());
                }
            }
            assert!(!one.is_due(UnixMillis(now)));
        }
        assert!(keys(&machine) == keys(&whole), "at {now} ms");
        assert_eq!((machine.keys(), machine.bytes()), (whole.keys(), whole.bytes()));
        assert_eq!(machine.is_due(UnixMillis(now + 2)), now < 100);
        assert_survives_a_snapshot(&machine);
    }
    assert_eq!((machine.keys(), machine.bytes()), (0, 0));
    assert_eq!(machine.keyspaces()[0].expirations, whole.keyspaces()[0].expirations);
}

/// The target adopts the partition as it was at the freeze.
#[test]
fn a_frozen_partition_loses_no_key_to_eviction_or_expiry() {
    const KEYS: u64 = 2000;
    for policy in [Policy::AllKeys, Policy::Volatile, Policy::VolatileTtl] {
        let mut machine = divided(capped(KEYS, policy));
        done(&mut machine, Operation::Step(ShardStep::SetActive(2)));
        apply(&mut machine, 0, (0..KEYS).map(|number| timed(key(number), &VALUE, 100)).collect());
        let is_frozen = |number: &u64| partition(key(*number).as_bytes()) == 200;
        let frozen = (0..KEYS).filter(is_frozen).count() as u64;
        let freeze =
            ShardStep::Freeze { keyspace: 0, partition: Some(200), target: 1, target_revision: 0 };
        done(&mut machine, Operation::Step(freeze));
        let others = (KEYS..4 * KEYS).filter(|number| !is_frozen(number));
        apply(&mut machine, 0, others.map(|number| timed(key(number), &VALUE, 200)).collect());
        assert_eq!(machine.bytes(), KEYS * ENTRY, "{policy:?}");
        (0..20).for_each(|_| drop(apply(&mut machine, 200, Vec::new())));
        assert!(frozen > 0 && !machine.is_due(UnixMillis(200)));
        assert_eq!(machine.keys(), frozen, "{policy:?}");
        assert_survives_a_snapshot(&machine);
    }
}
