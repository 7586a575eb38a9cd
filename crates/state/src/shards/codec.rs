//! Encodes and decodes the table of shards, the steps that change it, and the chunks that copy a
//! keyspace to another shard. The field names below are those of `ShardTable` and `rules::Table`.
//!
//! Numbers are as in [`codec`](crate::codec). An id of a cluster has 16 bytes. What is in
//! brackets follows a byte that says whether it is there.
//!
//! | record | content |
//! |---|---|
//! | table | version (1), shard, cluster, \[installation\], next keyspace, revision, addresses, clusters (count; shard, id), unheard (count; shard), keyspaces (count; id, name, cap, policy, owner, number, stayed, \[wanted\], \[freeze, target\], \[run, chunks, \[complete\]\]) |
//! | table with partitions | version (2), the same, and after a keyspace's policy: \[revision, splits multi, \[gathers at\]\]. With that, the rest of the keyspace comes 256 times. In the end: \[revision, active shards\], dividing (count; id, splits multi) |
//! | table with tombstones | version (3), as version 2, then replaced clusters (count; id), pending drops (count; id, name, count, shards) |
//! | table with takeover times | version (4), as version 3, then \[date of the recovery (signed)\], clusters that have served (count; shard, id, time (signed)) |
//! | table with resident keyspaces | version (5), as version 4, then the policy of "default", and a bit for each used database |
//! | addresses | count; shard, count of texts, texts |
//! | step | 1 admit, 2 learn, 3 withdraw, 4 create, 5 want, 6 freeze, 7 decide, 8 drop copy, 9 adopt session, 10 forget sessions, 11 keep sessions, 12 divide, 13 set spread, 14 set active, 16 begin table, 17 served; then the fields of [`ShardStep`] in their order. For a partition, 15 and its number come first |
//! | chunk | the fields of [`CopyChunk`] in their order, but the partition first |
//! | piece | 1 value, 2 elements, 3 gone, 4 claim, 5 session, 6 outcome; then its fields |
//! | head of a key | key, type, version, \[deadline (signed)\], order, mark |
//! | edit | 1 put, 2 remove, 3 insert, 4 cut; then its fields. For a large element, 5 comes first |
//!
//! Decoding refuses all that could break an invariant of the state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    copy::{CopyChange, CopyChunk, CopyEnd, KeyHead},
    partitions_at,
    resident::Resident,
    rules::{Freeze, Number, Owner, Partition, Progress, Row, Sender, Table},
    steps::ShardStep,
    table::{Listed, ShardTable, SpreadSettings, part},
    takeover::TakeoverTimes,
    tombstones::PendingDrop,
};
use crate::{
    DEFAULT_KEYSPACE_NAME, DecodeError, Field, Fields, LARGEST_ELEMENT_BYTES, LARGEST_VALUE_BYTES,
    Lease, MAX_KEY_BYTES, MAX_KEYSPACES, MAX_RAISED_REVISION, MAX_SHARD_ADDRESSES, MAX_SHARDS,
    ONE_ELEMENT_BYTES, PartitionSet, Score, ValueType,
    codec::{
        decode_applied, get_policy, put_policy,
        wire::{Reader, Writer},
    },
    elements::ElementEdit,
    keyspace::{MARK_MAX, MAX_ORDER},
    machine::leases::{MAX_PLACE_BYTES, is_claim_of},
    partition,
    time::UnixMillis,
    validate_keyspace_name,
};

type Read<T> = Result<T, DecodeError>;

/// The first version of a table. Each later version adds fields to the previous one.
const VERSION: u8 = 1;
/// A table gets the lowest version that holds its content, so that earlier releases can read it.
const WITH_PARTITIONS: u8 = 2;
/// Adds replaced clusters and pending drops.
const WITH_TOMBSTONES: u8 = 3;
/// Adds the times of recovery and service.
const WITH_TAKEOVER: u8 = 4;
/// Adds the policy of "default", and the used databases.
const WITH_RESIDENT: u8 = 5;
/// The next byte is the partition of the step that follows.
const OF_PARTITION: u8 = 15;
/// The longest DNS name with a port.
const MAX_ADDRESS_BYTES: usize = 260;

/// Writes a byte that says whether a value follows, and then the value.
fn put_maybe<T>(out: &mut Writer, value: Option<T>, put: impl FnOnce(&mut Writer, T)) {
    out.u8(value.is_some().into());
    if let Some(value) = value {
        put(out, value);
    }
}

fn get_flag(reader: &mut Reader) -> Read<bool> {
    Ok(reader.flags(1)? == 1)
}

fn get_maybe<T>(reader: &mut Reader, get: impl FnOnce(&mut Reader) -> Read<T>) -> Read<Option<T>> {
    get_flag(reader)?.then(|| get(reader)).transpose()
}

/// Writes a count, and then each item.
fn put_all<T>(
    out: &mut Writer,
    all: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
    mut put: impl FnMut(&mut Writer, T),
) {
    let all = all.into_iter();
    out.varint(all.len() as u64);
    all.for_each(|one| put(out, one));
}

fn get_all<T>(reader: &mut Reader, mut get: impl FnMut(&mut Reader) -> Read<T>) -> Read<Vec<T>> {
    (0..reader.count(1)?).map(|_| get(reader)).collect()
}

/// Reads one value for each of some shards. Their order is ascending, so a map has one encoding.
fn get_by_shard<T>(
    reader: &mut Reader,
    mut get: impl FnMut(&mut Reader) -> Read<T>,
) -> Read<BTreeMap<u32, T>> {
    let mut last = None;
    let all = get_all(reader, |reader| {
        let shard = get_shard(reader)?;
        require(reader, last.replace(shard) < Some(shard), "a shard is out of order")?;
        Ok((shard, get(reader)?))
    })?;
    Ok(all.into_iter().collect())
}

fn put_numbers(out: &mut Writer, numbers: &[u64]) {
    numbers.iter().for_each(|number| out.varint(*number));
}

fn require(reader: &Reader, holds: bool, why: &'static str) -> Read<()> {
    if holds { Ok(()) } else { Err(reader.inconsistent(why)) }
}

pub(crate) fn get_shard(reader: &mut Reader) -> Read<u32> {
    let shard = reader.varint_u32()?;
    require(reader, shard < MAX_SHARDS, "a shard has too high a number").map(|()| shard)
}

fn get_revision(reader: &mut Reader) -> Read<u64> {
    let revision = reader.varint()?;
    // A restore can set `MAX_RAISED_REVISION`, and writes and recoveries then raise it further.
    let fits = revision < 2 * MAX_RAISED_REVISION;
    require(reader, fits, "a revision is too high").map(|()| revision)
}

fn get_name(reader: &mut Reader) -> Read<String> {
    let name = reader.text()?;
    let is_valid = validate_keyspace_name(&name).is_ok();
    require(reader, is_valid, "a keyspace has an invalid name").map(|()| name)
}

pub(crate) fn put_addresses(out: &mut Writer, addresses: &BTreeMap<u32, Vec<String>>) {
    put_all(out, addresses, |out, (shard, addresses)| {
        out.varint((*shard).into());
        put_all(out, addresses, |out, address| out.bytes(address.as_bytes()));
    });
}

pub(crate) fn get_addresses(reader: &mut Reader) -> Read<BTreeMap<u32, Vec<String>>> {
    get_by_shard(reader, |reader| {
        let all = get_all(reader, Reader::text)?;
        let fit = all.len() <= MAX_SHARD_ADDRESSES
            && all.iter().all(|address| address.len() <= MAX_ADDRESS_BYTES);
        require(reader, fit, "a shard has too many or too long addresses").map(|()| all)
    })
}

fn version_of(table: &ShardTable) -> u8 {
    match (table.has_tombstones(), table.concerns_partitions()) {
        _ if table.has_resident() => WITH_RESIDENT,
        _ if !table.takeover.is_empty() => WITH_TAKEOVER,
        (true, _) => WITH_TOMBSTONES,
        (false, true) => WITH_PARTITIONS,
        (false, false) => VERSION,
    }
}

/// Encodes a table of shards.
pub fn encode_table(table: &ShardTable) -> Bytes {
    let (mut out, rules) = (Writer::default(), &table.rules);
    let version = version_of(table);
    let has_partitions = version >= WITH_PARTITIONS;
    out.u8(version);
    out.varint(rules.me.shard.into());
    out.raw(&rules.me.cluster);
    put_maybe(&mut out, table.installation, |out, id| out.raw(&id));
    put_numbers(&mut out, &[table.next_keyspace.into(), table.revision]);
    put_addresses(&mut out, &table.addresses);
    put_all(&mut out, &rules.clusters, |out, (shard, cluster)| {
        out.varint((*shard).into());
        out.raw(cluster);
    });
    put_all(&mut out, &rules.unheard, |out, shard| out.varint((*shard).into()));
    put_all(&mut out, &table.listed, |out, (id, listed)| {
        out.varint((*id).into());
        out.bytes(listed.name.as_bytes());
        out.varint(listed.cap);
        put_policy(out, listed.policy);
        if has_partitions {
            put_maybe(out, listed.spread, |out, spread| {
                put_numbers(out, &[spread.revision, spread.splits_multi.into()]);
                put_maybe(out, spread.gathers_at, |out, shard| out.varint(shard.into()));
            });
        }
        // One row for a whole keyspace, or one for each partition.
        for (of, row) in rules.rows.range(part(*id, None)..=part(*id, Some(u8::MAX))) {
            put_numbers(out, &[row.owner.shard.into(), row.owner.number.freeze]);
            out.u8(row.owner.number.stayed.into());
            put_maybe(out, listed.wanted, |out, shard| out.varint(shard.into()));
            put_maybe(out, row.freeze, |out, one| {
                put_numbers(out, &[one.number, one.target.into()]);
            });
            put_maybe(out, rules.copies.get(of), |out, copy| {
                put_numbers(out, &[copy.run, copy.chunks]);
                put_maybe(out, copy.complete, Writer::varint);
            });
        }
    });
    if has_partitions {
        put_maybe(&mut out, table.active, |out, (at, count)| put_numbers(out, &[at, count.into()]));
        put_all(&mut out, &table.dividing, |out, (id, splits_multi)| {
            put_numbers(out, &[(*id).into(), (*splits_multi).into()]);
        });
    }
    if version >= WITH_TOMBSTONES {
        put_all(&mut out, &rules.replaced, |out, cluster| out.raw(cluster));
        put_all(&mut out, &table.drops, |out, (id, pending)| {
            out.varint((*id).into());
            out.bytes(pending.name.as_bytes());
            put_all(out, &pending.awaited, |out, shard| out.varint((*shard).into()));
        });
    }
    if version >= WITH_TAKEOVER {
        put_maybe(&mut out, table.takeover.recovered_at, |out, at| out.signed(at.0));
        put_all(&mut out, &table.takeover.served_at, |out, ((shard, cluster), at)| {
            out.varint((*shard).into());
            out.raw(cluster);
            out.signed(at.0);
        });
    }
    if version >= WITH_RESIDENT {
        put_policy(&mut out, table.resident.policy);
        out.varint(table.resident.databases.into());
    }
    out.finish()
}

/// Decodes a table of shards.
///
/// # Errors
/// If the bytes are not exactly one table of a known version.
pub fn decode_table(bytes: Bytes) -> Read<ShardTable> {
    // After the clamp, `reader.version` refuses an unknown version.
    let version = bytes.first().copied().unwrap_or(VERSION).clamp(VERSION, WITH_RESIDENT);
    let has_partitions = version >= WITH_PARTITIONS;
    let reader = &mut Reader::new("table of shards", bytes);
    reader.version(version)?;
    let me = Sender { shard: get_shard(reader)?, cluster: reader.array()? };
    let mut table = ShardTable {
        rules: Table::found(me, BTreeSet::new()),
        installation: get_maybe(reader, Reader::array)?,
        next_keyspace: reader.varint_u32()?,
        revision: get_revision(reader)?,
        addresses: get_addresses(reader)?,
        listed: BTreeMap::new(),
        dividing: BTreeMap::new(),
        drops: BTreeMap::new(),
        takeover: TakeoverTimes::default(),
        resident: Resident::default(),
        active: None,
    };
    table.rules.clusters = get_by_shard(reader, Reader::array)?;
    table.rules.unheard = get_by_shard(reader, |_| Ok(()))?.into_keys().collect();
    for _ in 0..reader.count(1)? {
        let (id, name) = (reader.varint_u32()?, get_name(reader)?);
        let last = table.listed.last_key_value().map(|(last, _)| *last);
        let fits = last < Some(id) && id < table.next_keyspace;
        require(
            reader,
            fits && table.listed.len() < 2 * MAX_KEYSPACES,
            "a keyspace is out of order",
        )?;
        let (cap, policy) = (reader.varint()?, get_policy(reader)?);
        let spread = if has_partitions { get_maybe(reader, get_spread)? } else { None };
        let is_default = name == DEFAULT_KEYSPACE_NAME && cap == 0 && spread.is_some();
        require(reader, id != 0 || is_default, "the default keyspace has other settings")?;
        let wanted = match spread {
            None => get_row(reader, &mut table.rules, part(id, None))?,
            Some(_) => PartitionSet::ALL.iter().try_fold(None, |_, number| {
                let wanted = get_row(reader, &mut table.rules, part(id, Some(number)))?;
                require(reader, wanted.is_none(), "a partition has a wish").map(|()| None)
            })?,
        };
        table.listed.insert(id, Listed { name, cap, policy, wanted, spread });
    }
    if has_partitions {
        table.active = get_maybe(reader, |one| Ok((get_revision(one)?, get_count(one)?)))?;
        let dividing = get_all(reader, |one| Ok((one.varint_u32()?, get_flag(one)?)))?;
        let is_sorted = dividing.is_sorted_by(|one, next| one.0 < next.0);
        table.dividing = dividing.into_iter().collect();
        require(reader, is_sorted, "its partitions are out of order")?;
    }
    if version >= WITH_TOMBSTONES {
        get_tombstones(reader, &mut table)?;
    }
    if version >= WITH_TAKEOVER {
        table.takeover = get_takeover(reader)?;
    }
    if version >= WITH_RESIDENT {
        table.resident = get_resident(reader)?;
    }
    require(reader, version == version_of(&table), "it does not need its version")?;
    require(reader, reader.left() == 0, "bytes follow its end").map(|()| table)
}

fn get_tombstones(reader: &mut Reader, table: &mut ShardTable) -> Read<()> {
    let replaced: Vec<[u8; 16]> = get_all(reader, Reader::array)?;
    require(reader, replaced.is_sorted_by(|one, next| one < next), "a cluster is out of order")?;
    table.rules.replaced = replaced.into_iter().collect();
    for _ in 0..reader.count(1)? {
        let (id, name) = (reader.varint_u32()?, get_name(reader)?);
        let last = table.drops.last_key_value().map(|(last, _)| *last);
        require(reader, last < Some(id), "a dropped keyspace is out of order")?;
        let awaited = get_by_shard(reader, |_| Ok(()))?.into_keys().collect();
        table.drops.insert(id, PendingDrop { name, awaited });
    }
    Ok(())
}

fn get_takeover(reader: &mut Reader) -> Read<TakeoverTimes> {
    let recovered_at = get_maybe(reader, Reader::signed)?.map(UnixMillis);
    let served: Vec<((u32, [u8; 16]), _)> = get_all(reader, |reader| {
        Ok(((get_shard(reader)?, reader.array()?), UnixMillis(reader.signed()?)))
    })?;
    require(reader, served.is_sorted_by(|one, next| one.0 < next.0), "a cluster is out of order")?;
    Ok(TakeoverTimes { recovered_at, served_at: served.into_iter().collect() })
}

fn get_resident(reader: &mut Reader) -> Read<Resident> {
    let policy = get_policy(reader)?;
    // Bit 0 is never set: database 0 is "default".
    let databases = u16::try_from(reader.varint()?).ok().filter(|bits| bits.is_multiple_of(2));
    let databases = databases.ok_or_else(|| reader.inconsistent("there is no such database"))?;
    Ok(Resident { policy, databases })
}

fn get_spread(reader: &mut Reader) -> Read<SpreadSettings> {
    let (revision, splits_multi) = (get_revision(reader)?, get_flag(reader)?);
    Ok(SpreadSettings { revision, splits_multi, gathers_at: get_maybe(reader, get_shard)? })
}

/// Reads a number of active shards.
fn get_count(reader: &mut Reader) -> Read<u32> {
    let count = reader.varint_u32()?;
    require(reader, (1..=MAX_SHARDS).contains(&count), "no such number of shards").map(|()| count)
}

/// Reads the owner, the freeze and the progress of the copy of a keyspace or a partition into
/// `rules`. Returns the shard to which it should move.
fn get_row(reader: &mut Reader, rules: &mut Table, of: Partition) -> Read<Option<u32>> {
    let shard = get_shard(reader)?;
    let number = Number { freeze: get_revision(reader)?, stayed: get_flag(reader)? };
    let wanted = get_maybe(reader, get_shard)?;
    let freeze = get_maybe(reader, |reader| {
        Ok(Freeze { number: get_revision(reader)?, target: get_shard(reader)? })
    })?;
    let copy = get_maybe(reader, |reader| {
        let (run, chunks) = (reader.varint()?, reader.varint()?);
        Ok(Progress { run, chunks, complete: get_maybe(reader, Reader::varint)? })
    })?;
    rules.rows.insert(of, Row { owner: Owner { shard, number }, freeze });
    rules.copies.extend(copy.map(|copy| (of, copy)));
    Ok(wanted)
}

pub(crate) fn put_step(out: &mut Writer, step: &ShardStep) {
    step.partition().into_iter().for_each(|number| out.raw(&[OF_PARTITION, number]));
    match step {
        &ShardStep::Divide { keyspace, splits_multi } => {
            put_numbers(out, &[12, keyspace.into(), splits_multi.into()]);
        }
        &ShardStep::SetSpread { keyspace, splits_multi, gathers_at } => {
            put_numbers(out, &[13, keyspace.into(), splits_multi.into()]);
            put_maybe(out, gathers_at, |out, shard| out.varint(shard.into()));
        }
        &ShardStep::SetActive(shards) => put_numbers(out, &[14, shards.into()]),
        ShardStep::BeginTable(cluster) => {
            put_numbers(out, &[16]);
            out.raw(cluster);
        }
        ShardStep::Served { shard, cluster, at } => {
            put_numbers(out, &[17, (*shard).into()]);
            out.raw(cluster);
            out.signed(at.0);
        }
        ShardStep::Admit { shard, cluster, replaces } => {
            put_numbers(out, &[1, (*shard).into()]);
            out.raw(cluster);
            put_maybe(out, *replaces, |out, id| out.raw(&id));
        }
        ShardStep::Learn(table) => {
            out.u8(2);
            out.bytes(&encode_table(table));
        }
        ShardStep::Withdraw => out.u8(3),
        ShardStep::Create { name, cap, policy, shard } => {
            out.u8(4);
            out.bytes(name.as_bytes());
            out.varint(*cap);
            put_policy(out, *policy);
            out.varint((*shard).into());
        }
        &ShardStep::Want { keyspace, target } => {
            put_numbers(out, &[5, keyspace.into()]);
            put_maybe(out, target, |out, shard| out.varint(shard.into()));
        }
        &ShardStep::Freeze { keyspace, target, target_revision, .. } => {
            put_numbers(out, &[6, keyspace.into(), target.into(), target_revision]);
        }
        &ShardStep::Decide { keyspace, number, shard, cluster, .. } => {
            put_numbers(out, &[7, keyspace.into(), number, shard.into()]);
            out.raw(&cluster);
        }
        &ShardStep::DropCopy { keyspace, run, .. } => put_numbers(out, &[8, keyspace.into(), run]),
        &ShardStep::AdoptSession { session, idle_ms } => put_numbers(out, &[9, session, idle_ms]),
        ShardStep::ForgetSessions(sessions) => {
            out.u8(10);
            put_all(out, sessions, |out, session| out.varint(*session));
        }
        ShardStep::KeepSessions(sessions) => {
            out.u8(11);
            put_all(out, sessions, |out, (session, ms)| put_numbers(out, &[*session, *ms]));
        }
    }
}

pub(crate) fn get_step(reader: &mut Reader) -> Read<ShardStep> {
    let (partition, tag) = match reader.u8()? {
        OF_PARTITION => (Some(reader.u8()?), reader.u8()?),
        tag => (None, tag),
    };
    // Only Freeze, Decide and DropCopy can name a partition.
    require(reader, partition.is_none() || (6..=8).contains(&tag), "the step has no partition")?;
    Ok(match tag {
        1 => ShardStep::Admit {
            shard: get_shard(reader)?,
            cluster: reader.array()?,
            replaces: get_maybe(reader, Reader::array)?,
        },
        2 => ShardStep::Learn(Box::new(decode_table(reader.bytes()?)?)),
        3 => ShardStep::Withdraw,
        4 => ShardStep::Create {
            name: get_name(reader)?,
            cap: reader.varint()?,
            policy: get_policy(reader)?,
            shard: get_shard(reader)?,
        },
        5 => ShardStep::Want {
            keyspace: reader.varint_u32()?,
            target: get_maybe(reader, get_shard)?,
        },
        6 => ShardStep::Freeze {
            partition,
            keyspace: reader.varint_u32()?,
            target: get_shard(reader)?,
            target_revision: get_revision(reader)?,
        },
        7 => ShardStep::Decide {
            partition,
            keyspace: reader.varint_u32()?,
            number: get_revision(reader)?,
            shard: get_shard(reader)?,
            cluster: reader.array()?,
        },
        8 => {
            ShardStep::DropCopy { partition, keyspace: reader.varint_u32()?, run: reader.varint()? }
        }
        9 => ShardStep::AdoptSession { session: reader.varint()?, idle_ms: reader.varint()? },
        10 => ShardStep::ForgetSessions(get_all(reader, Reader::varint)?),
        11 => ShardStep::KeepSessions(get_all(reader, |one| Ok((one.varint()?, one.varint()?)))?),
        12 => ShardStep::Divide { keyspace: reader.varint_u32()?, splits_multi: get_flag(reader)? },
        13 => ShardStep::SetSpread {
            keyspace: reader.varint_u32()?,
            splits_multi: get_flag(reader)?,
            gathers_at: get_maybe(reader, get_shard)?,
        },
        14 => ShardStep::SetActive(get_count(reader)?),
        16 => ShardStep::BeginTable(reader.array()?),
        17 => ShardStep::Served {
            shard: get_shard(reader)?,
            cluster: reader.array()?,
            at: UnixMillis(reader.signed()?),
        },
        tag => return Err(reader.unknown("step", tag.into())),
    })
}

pub(crate) fn put_chunk(out: &mut Writer, chunk: &CopyChunk) {
    chunk.partition.into_iter().for_each(|number| out.u8(number));
    put_numbers(out, &[chunk.keyspace.into(), chunk.run, chunk.index, chunk.revision, chunk.cap]);
    put_policy(out, chunk.policy);
    out.varint(chunk.next_order);
    put_all(out, &chunk.pieces, put_piece);
    put_maybe(out, chunk.end, |out, end| {
        let CopyEnd { freeze, unchanged_since, keys, bytes, evictions, expirations } = end;
        put_numbers(out, &[freeze, unchanged_since, keys, bytes, evictions, expirations]);
    });
}

pub(crate) fn get_chunk(reader: &mut Reader, has_partition: bool) -> Read<CopyChunk> {
    let chunk = CopyChunk {
        partition: has_partition.then(|| reader.u8()).transpose()?,
        keyspace: reader.varint_u32()?,
        run: reader.varint()?,
        index: get_revision(reader)?,
        revision: get_revision(reader)?,
        cap: reader.varint()?,
        policy: get_policy(reader)?,
        next_order: reader.varint()?,
        pieces: get_all(reader, get_piece)?,
        end: get_maybe(reader, |reader| {
            Ok(CopyEnd {
                freeze: get_revision(reader)?,
                unchanged_since: get_revision(reader)?,
                keys: reader.varint()?,
                bytes: reader.varint()?,
                evictions: get_revision(reader)?,
                expirations: get_revision(reader)?,
            })
        })?,
    };
    let is_version = |version| (1..=chunk.revision).contains(&version);
    let is_key = |key: &[u8]| chunk.partition.is_none_or(|number| number == partition(key));
    let belongs = |piece: &CopyChange| match piece {
        CopyChange::Value(head, _) | CopyChange::Elements(head, ..) => {
            is_version(head.version) && head.order < chunk.next_order && is_key(&head.key)
        }
        CopyChange::Claim(place, claim) => {
            is_claim_of(place, chunk.keyspace, partitions_at(chunk.partition))
                && claim.is_none_or(|claim| is_version(claim.token))
        }
        CopyChange::Gone(key) => is_key(key),
        CopyChange::Session(..) | CopyChange::Outcome(..) => true,
    };
    let fits = chunk.next_order <= MAX_ORDER && chunk.pieces.iter().all(belongs);
    require(reader, fits, "a piece does not belong to its copy").map(|()| chunk)
}

/// A *piece* is one [`CopyChange`] of a chunk.
fn put_piece(out: &mut Writer, piece: &CopyChange) {
    match piece {
        CopyChange::Value(head, value) => {
            out.u8(1);
            put_head(out, head);
            out.bytes(value);
        }
        CopyChange::Elements(head, is_new, edits) => {
            out.u8(2);
            put_head(out, head);
            out.u8((*is_new).into());
            put_all(out, edits, put_edit);
        }
        CopyChange::Gone(key) => {
            out.u8(3);
            out.bytes(key);
        }
        CopyChange::Claim(place, claim) => {
            out.u8(4);
            out.bytes(place);
            put_maybe(out, *claim, |out, claim| {
                out.varint(claim.token);
                out.signed(claim.deadline.0);
            });
        }
        &CopyChange::Session(session, idle_ms, floor) => {
            put_numbers(out, &[5, session, idle_ms, floor])
        }
        CopyChange::Outcome(session, sequence, outcome) => {
            put_numbers(out, &[6, *session, *sequence]);
            out.bytes(outcome);
        }
    }
}

fn get_piece(reader: &mut Reader) -> Read<CopyChange> {
    let piece = match reader.u8()? {
        1 => CopyChange::Value(get_head(reader)?, reader.bytes()?),
        2 => CopyChange::Elements(get_head(reader)?, get_flag(reader)?, get_all(reader, get_edit)?),
        3 => CopyChange::Gone(reader.bytes()?),
        4 => CopyChange::Claim(
            reader.bytes()?,
            get_maybe(reader, |reader| {
                Ok(Lease { token: reader.varint()?, deadline: UnixMillis(reader.signed()?) })
            })?,
        ),
        5 => CopyChange::Session(reader.varint()?, reader.varint()?, reader.varint()?),
        6 => CopyChange::Outcome(reader.varint()?, reader.varint()?, reader.bytes()?),
        tag => return Err(reader.unknown("piece", tag.into())),
    };
    let is_valid = match &piece {
        CopyChange::Value(head, value) => {
            value.len() <= LARGEST_VALUE_BYTES
                && (head.value_type == ValueType::String
                    || head.value_type == ValueType::Hash && Fields::are_valid(value))
        }
        CopyChange::Elements(head, _, edits) => {
            let fits = |edit: &ElementEdit| match edit {
                ElementEdit::Put(field, _) if head.value_type == ValueType::LargeHash => {
                    Field::of_element(field).is_some()
                }
                _ => true,
            };
            head.value_type.has_elements() && edits.iter().all(fits)
        }
        CopyChange::Claim(place, _) => place.len() <= MAX_PLACE_BYTES,
        CopyChange::Outcome(_, sequence, outcome) => {
            *sequence > 0 && decode_applied(outcome.clone()).is_ok()
        }
        CopyChange::Gone(_) | CopyChange::Session(..) => true,
    };
    require(reader, is_valid, "a piece of a copy is damaged").map(|()| piece)
}

fn put_head(out: &mut Writer, head: &KeyHead) {
    out.bytes(&head.key);
    out.u8(head.value_type as u8);
    out.varint(head.version);
    put_maybe(out, head.deadline, |out, deadline| out.signed(deadline.0));
    out.varint(head.order);
    out.u8(head.mark);
}

fn get_head(reader: &mut Reader) -> Read<KeyHead> {
    let head = KeyHead {
        key: reader.bytes()?,
        value_type: get_type(reader)?,
        version: reader.varint()?,
        deadline: get_maybe(reader, Reader::signed)?.map(UnixMillis),
        order: reader.varint()?,
        mark: reader.flags(MARK_MAX)?,
    };
    let fits = (1..=MAX_KEY_BYTES).contains(&head.key.len());
    require(reader, fits, "a key exceeds its limit").map(|()| head)
}

pub(crate) fn get_type(reader: &mut Reader) -> Read<ValueType> {
    let number = reader.u8()?;
    let found = ValueType::of_queried(number).or((number == 0).then_some(ValueType::String));
    found.ok_or_else(|| reader.unknown("type", number.into()))
}

/// Comes before an edit with a large element, so that release 0.4 refuses the edit. That release
/// would accept an element of up to 2 MiB, and could then write no snapshot.
const LARGE_EDIT: u8 = 5;

fn put_edit(out: &mut Writer, edit: &ElementEdit) {
    if edit.bytes().len() > ONE_ELEMENT_BYTES {
        out.u8(LARGE_EDIT);
    }
    match edit {
        ElementEdit::Put(element, score) => {
            out.u8(1);
            out.bytes(element);
            out.signed(score.sortable());
        }
        ElementEdit::Remove(name) => {
            out.u8(2);
            out.bytes(name);
        }
        ElementEdit::Insert(at, element) => {
            put_numbers(out, &[3, *at]);
            out.bytes(element);
        }
        &ElementEdit::Cut(at, count) => put_numbers(out, &[4, at, count]),
    }
}

fn get_edit(reader: &mut Reader) -> Read<ElementEdit> {
    let first = reader.u8()?;
    let edit = match if first == LARGE_EDIT { reader.u8()? } else { first } {
        1 => {
            let (element, score) = (reader.bytes()?, Score::from_sortable(reader.signed()?));
            ElementEdit::Put(
                element,
                score.ok_or_else(|| reader.inconsistent("a score is no number"))?,
            )
        }
        2 => ElementEdit::Remove(reader.bytes()?),
        3 => ElementEdit::Insert(reader.varint()?, reader.bytes()?),
        4 => ElementEdit::Cut(reader.varint()?, reader.varint()?),
        tag => return Err(reader.unknown("edit", tag.into())),
    };
    // A field of a hash has its name, too.
    let fits = match first {
        LARGE_EDIT => ONE_ELEMENT_BYTES + 1..=LARGEST_ELEMENT_BYTES + ONE_ELEMENT_BYTES,
        _ => 0..=2 * ONE_ELEMENT_BYTES,
    };
    let fits = fits.contains(&edit.bytes().len());
    require(reader, fits, "an element exceeds its limit").map(|()| edit)
}
