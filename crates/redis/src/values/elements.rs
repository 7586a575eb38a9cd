//! What commands on sets, sorted sets and lists share.

use bytes::Bytes;

use super::scores;
use crate::{
    admission::quota,
    protocol::{
        arguments::{integer, number},
        errors::SYNTAX,
        reply::Reply,
    },
    service::CheckedTxn,
    state::{
        CollectionResult, Condition, Elements, End, Event, Operation, Score, Take, Ttl, ValueType,
        Wanted,
    },
};

/// The most bytes of elements that a pop first allows for its reply. If an element is larger, the
/// pop runs again with a higher limit.
const USUAL_BYTES: u64 = 64 * 1024;

/// Takes up to `count` elements from an end, or any members of a set.
pub(crate) fn take(from: Option<End>, count: u64) -> Take {
    let seed = if from.is_none() { rand::random() } else { 0 };
    Take { from, count, seed, most_bytes: USUAL_BYTES, to: None }
}

/// The reply to a command that counts.
pub(crate) fn counted(result: CollectionResult) -> Reply {
    result.first().map_or(Reply::Null, Reply::Integer)
}

/// Elements without their scores.
pub(crate) fn names(result: CollectionResult) -> Vec<Reply> {
    result.elements.into_iter().map(|(element, _)| Reply::Bulk(element)).collect()
}

/// The most members of a set that Redis stores as a sorted array of integers, by default.
pub(crate) const INTEGER_SET_MEMBERS: usize = 512;

/// Sorts the members of a small set by their values if all are integers, as Redis returns them.
pub(crate) fn sort_integers<T>(members: &mut [T], name: impl Fn(&T) -> &[u8]) {
    if members.len() <= INTEGER_SET_MEMBERS && members.iter().all(|one| number(name(one)).is_some())
    {
        members.sort_by_cached_key(|one| number(name(one)));
    }
}

/// The members of a set as a reply.
pub(crate) fn set_members(mut members: Vec<(Bytes, Score)>) -> Vec<Reply> {
    sort_integers(&mut members, |(member, _)| member);
    members.into_iter().map(|(member, _)| Reply::Bulk(member)).collect()
}

/// Members, with their scores if they are wanted.
pub(crate) fn members(elements: Vec<(Bytes, Score)>, has_scores: bool) -> Reply {
    if has_scores {
        let pair = |(member, score)| (Reply::Bulk(member), Reply::Double(scores::shown(score)));
        Reply::Pairs(elements.into_iter().map(pair).collect())
    } else {
        Reply::Array(elements.into_iter().map(|(member, _)| Reply::Bulk(member)).collect())
    }
}

/// How many elements a scan visits without COUNT.
const SCAN_COUNT: u64 = 10;
/// The lowest count of a scan, because up to three members of a large set share a cursor.
const LEAST_SCANNED: u64 = 3;
/// The cursors from 1 to this one are the first 30 bits of a hash, plus 1. Cursor 0 ends a scan.
const LAST_CURSOR: u64 = 1 << 30;
/// The low bits of a hash that such a cursor leaves out.
const OMITTED_BITS: u32 = 34;

/// A scan of a set, a sorted set or a hash.
///
/// Members are in the order of their hash, which has 64 bits, and the scan goes on at a hash. Some
/// libraries keep cursors in 32 bits, or in a float with 53. So a cursor has only the first 30
/// bits, and the next step may repeat the few members that share them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElementScan {
    from: u64,
    pub(crate) count: u64,
}

impl ElementScan {
    /// Resumes at a cursor. A cursor above `LAST_CURSOR` is a whole hash, as earlier releases
    /// return.
    pub(crate) fn new(cursor: &Bytes) -> Result<Self, Reply> {
        let cursor = std::str::from_utf8(cursor).ok().and_then(|text| text.parse().ok());
        let from = match cursor.ok_or_else(|| Reply::error("ERR invalid cursor"))? {
            cursor @ 1..=LAST_CURSOR => (cursor - 1) << OMITTED_BITS,
            hash => hash,
        };
        Ok(Self { from, count: SCAN_COUNT })
    }

    pub(crate) fn wanted(self) -> Wanted {
        Wanted::Scan { from: self.from, count: self.count.max(LEAST_SCANNED) }
    }

    /// The reply with what was found. `next` is the hash at which the scan goes on, 0 at its end.
    pub(crate) fn reply(self, next: Option<i64>, found: Vec<Reply>) -> Reply {
        let cursor = match next.unwrap_or(0) as u64 {
            0 => 0,
            // The short cursor would not advance, so return the whole hash. Only crafted members
            // collide like this.
            next if next >> OMITTED_BITS == self.from >> OMITTED_BITS => next.max(LAST_CURSOR + 1),
            next => (next >> OMITTED_BITS) + 1,
        };
        Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(found)])
    }
}

/// How many random elements a command wants, and whether one may come several times.
pub(crate) fn random(count: &Bytes) -> Result<(u64, bool), Reply> {
    // The same range as in Redis, which doubles the count for scores.
    let count = integer(count)?;
    if count.unsigned_abs() > i64::MAX as u64 / 2 {
        return Err(Reply::error("ERR value is out of range"));
    }
    Ok((count.unsigned_abs(), count < 0))
}

/// A count that must not be negative.
pub(crate) fn positive(count: &Bytes) -> Result<u64, Reply> {
    let why = "ERR value is out of range, must be positive";
    let count = integer(count).map_err(|_| Reply::error(why))?;
    u64::try_from(count).map_err(|_| Reply::error(why))
}

/// The COUNT of LMPOP and ZMPOP.
pub(crate) fn at_least_one(number: &Bytes) -> Result<u64, Reply> {
    let count = positive(number).ok().filter(|count| *count > 0);
    count.ok_or_else(|| Reply::error("ERR count should be greater than 0"))
}

/// Splits the arguments after a number of keys: the keys, and the options.
pub(crate) fn counted_keys(arguments: &[Bytes]) -> Result<(&[Bytes], &[Bytes]), Reply> {
    let count = integer(&arguments[0]).ok().and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    let count = count.ok_or_else(|| Reply::error("ERR numkeys should be greater than 0"))?;
    arguments[1..].split_at_checked(count).ok_or_else(|| Reply::error(SYNTAX))
}

/// Replaces a key by elements, or deletes it if there are none. Replies with their number.
pub(crate) fn store<'a>(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    value_type: ValueType,
    event: Event,
    elements: impl ExactSizeIterator<Item = (&'a [u8], Score)> + Clone,
) -> Result<Reply, Reply> {
    let count = elements.len();
    // The elements may share their memory, and the packed value does not.
    quota::step(count)?;
    let bytes = elements.clone().map(|(one, _)| Elements::packed_bytes(value_type, one)).sum();
    quota::reserve(bytes)?;
    let key = key.clone();
    if count == 0 {
        txn.write(Operation::Delete { key, if_version: None, return_previous: false })?;
    } else {
        let set = Operation::Set {
            key,
            value: Elements::pack_with_capacity(value_type, elements, bytes),
            value_type,
            condition: Condition::None,
            ttl: Ttl::Never,
            return_previous: false,
        };
        txn.named(event, |txn| txn.write(set))?;
    }
    Ok(count.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scans members with these hashes, as the state does. Returns the places that were visited,
    /// and the largest cursor.
    fn scan(hashes: &[u64], count: u64) -> (Vec<usize>, u64) {
        let (mut cursor, mut visited, mut largest) = (Bytes::from_static(b"0"), Vec::new(), 0);
        loop {
            let scan = ElementScan { count, ..ElementScan::new(&cursor).unwrap() };
            let Wanted::Scan { from, count } = scan.wanted() else { panic!() };
            let start = hashes.partition_point(|hash| *hash < from);
            let end = (start + count as usize).min(hashes.len());
            visited.extend(start..end);
            assert!(visited.len() < 2 * hashes.len() + 10, "the scan does not end");
            let next = hashes.get(end).map(|next| *next as i64);
            let Reply::Array(parts) = scan.reply(next, Vec::new()) else { panic!() };
            let Reply::Bulk(next) = &parts[0] else { panic!() };
            cursor = next.clone();
            largest = largest.max(std::str::from_utf8(next).unwrap().parse().unwrap());
            if cursor == "0" {
                return (visited, largest);
            }
        }
    }

    #[test]
    fn cursors_are_small_and_miss_no_member() {
        // Up to three members share their first bits.
        let hash = |n: u64| (n / 3).wrapping_mul(0x9e37_79b9_7f4a_7c15) & !0xff | (n % 3);
        let mut hashes: Vec<_> = (3..3000).map(hash).collect();
        hashes.extend([1, u64::MAX]);
        hashes.sort_unstable();
        for count in [1, 2, 3, 4, 10, 1000] {
            let (mut visited, largest) = scan(&hashes, count);
            visited.sort_unstable();
            visited.dedup();
            assert!(visited.into_iter().eq(0..hashes.len()), "{count}");
            assert!(largest < 1 << 31, "{largest}");
        }
    }

    #[test]
    fn a_scan_ends_whatever_the_members_are() {
        // The names were chosen so that their hashes hardly differ.
        let hashes: Vec<_> = (0..100).map(|n| (7 << 40) + n).collect();
        let mut visited = scan(&hashes, 10).0;
        visited.sort_unstable();
        visited.dedup();
        assert!(visited.into_iter().eq(0..100));
    }

    #[test]
    fn a_cursor_of_an_earlier_release_goes_on() {
        let hash = 0x1234_5678_9abc_def0_u64;
        let scan = ElementScan::new(&hash.to_string().into()).unwrap();
        assert_eq!(scan.wanted(), Wanted::Scan { from: hash, count: SCAN_COUNT });
    }
}
