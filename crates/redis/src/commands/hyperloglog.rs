//! HyperLogLog: PFADD, PFCOUNT and PFMERGE, on strings in the format of Redis.
//!
//! An element's hash chooses one of 16,384 registers. The register rises to the number of trailing
//! zeros in the rest of the hash, plus one. The registers give an estimate of the cardinality, with
//! a standard error of 0.8 %.
//!
//! A value has a header of 16 bytes: "HYLL", the encoding, 3 unused bytes, and a cached
//! cardinality. The registers follow: *dense*, with 6 bits each, or *sparse*, run-length encoded.

use std::{borrow::Cow, ops::Range};

use bytes::Bytes;

use super::strings::{overwrite, rewrite};
use crate::{
    admission::quota,
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    protocol::{arguments::Arguments, reply::Reply},
    service::CheckedTxn,
    state::{Event, Ttl, Versioned},
    values::operations::{plain_set, string, write},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("pfadd", -2, Keys::Write, Run::Data(pfadd), "Adds elements to a HyperLogLog"),
    Command::new(
        "pfcount",
        -2,
        Keys::ReadAll,
        Run::Data(pfcount),
        "Estimates the cardinality of HyperLogLogs",
    ),
    Command::new("pfmerge", -2, Keys::WriteAll, Run::Data(pfmerge), "Merges HyperLogLogs"),
];

const REGISTERS: usize = 1 << INDEX_BITS;
/// The bits of a hash that choose the register.
const INDEX_BITS: u32 = 14;
/// The other bits of a hash.
const VALUE_BITS: u32 = 64 - INDEX_BITS;
const REGISTER_BITS: usize = 6;
const HEAD_BYTES: usize = 16;
const DENSE_BYTES: usize = HEAD_BYTES + REGISTERS * REGISTER_BITS / 8;
const MAGIC: &[u8] = b"HYLL";
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
/// This flag in the header's last byte marks the cached cardinality as outdated. Larder sets it at
/// each write, and never reads the cache.
const OUTDATED: u8 = 1 << 7;
/// A value becomes dense if its sparse registers take more bytes, as in Redis.
const MAX_SPARSE_BYTES: usize = 3000;
/// The highest register that the sparse encoding can hold.
const MAX_SPARSE_VALUE: u8 = 32;

const NOT_A_HYPERLOGLOG: &str = "WRONGTYPE Key is not a valid HyperLogLog string value.";
const DAMAGED: &str = "INVALIDOBJ Corrupted HLL object detected";

/// The decoded registers of a HyperLogLog, one in each byte.
type Registers = [u8; REGISTERS];

/// The index of an element's register, and the value to which the element raises it.
fn register_and_value(element: &[u8]) -> (usize, u8) {
    let hash = murmur(element);
    let rest = hash >> INDEX_BITS | 1 << VALUE_BITS;
    (hash as usize % REGISTERS, rest.trailing_zeros() as u8 + 1)
}

/// `MurmurHash64A` with the seed of Redis.
fn murmur(data: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;
    let mix = |hash: u64| hash ^ hash >> SHIFT;
    let mut hash = SEED ^ (data.len() as u64).wrapping_mul(FACTOR);
    let (words, rest) = data.as_chunks::<8>();
    for word in words {
        let word = mix(u64::from_le_bytes(*word).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        hash = (hash ^ u64::from_le_bytes(last)).wrapping_mul(FACTOR);
    }
    mix(mix(hash).wrapping_mul(FACTOR))
}

/// Raises register `at` of a dense value to `least`. Returns whether the register was lower.
fn raise(value: &mut Cow<'_, [u8]>, at: usize, least: u8) -> bool {
    let (byte, shift) = (HEAD_BYTES + at * REGISTER_BITS / 8, at * REGISTER_BITS % 8);
    // A register may span two bytes. No byte follows the last register.
    let next = value.get(byte + 1).copied().unwrap_or(0);
    let mut two = u16::from_le_bytes([value[byte], next]);
    let is_lower = (two >> shift & 63) < u16::from(least);
    if is_lower {
        two = two & !(63 << shift) | u16::from(least) << shift;
        let two = two.to_le_bytes();
        value.to_mut()[byte..].iter_mut().zip(two).for_each(|(old, new)| *old = new);
    }
    is_lower
}

/// Whether a value is a HyperLogLog in the dense encoding.
fn is_dense(value: &[u8]) -> bool {
    value.starts_with(MAGIC) && value.get(MAGIC.len()) == Some(&DENSE) && value.len() == DENSE_BYTES
}

/// Reads the registers of a value.
fn decode(value: &[u8]) -> Result<Box<Registers>, Reply> {
    let mut registers = Box::new([0; REGISTERS]);
    if is_dense(value) {
        let body = value[HEAD_BYTES..].as_chunks().0;
        for (four, bytes) in registers.as_chunks_mut::<4>().0.iter_mut().zip(body) {
            let [a, b, c] = bytes.map(u32::from);
            let all = a | b << 8 | c << 16;
            *four = [0, 6, 12, 18].map(|shift| (all >> shift & 63) as u8);
        }
    } else {
        sparse_runs(value, |value, run| {
            if value > 0 {
                registers[run].fill(value);
            }
        })?;
    }
    Ok(registers)
}

/// Calls `visit` with the value and the registers of each run of a value that is not dense. A run
/// is `00llllll` or `01llllll llllllll` for zeros, or `1vvvvvll` for a value. Lengths and values
/// are stored minus one.
fn sparse_runs(value: &[u8], mut visit: impl FnMut(u8, Range<usize>)) -> Result<(), Reply> {
    let is_sparse = value.starts_with(MAGIC) && value.get(MAGIC.len()) == Some(&SPARSE);
    let body = value.get(HEAD_BYTES..).filter(|_| is_sparse);
    let mut body = body.ok_or_else(|| Reply::error(NOT_A_HYPERLOGLOG))?.iter();
    let mut at = 0;
    while let Some(first) = body.next() {
        let (value, length) = match first >> 6 {
            0 => (0, usize::from(first & 63) + 1),
            1 => {
                let second = body.next().ok_or_else(|| Reply::error(DAMAGED))?;
                (0, (usize::from(first & 63) << 8 | usize::from(*second)) + 1)
            }
            _ => ((first >> 2 & 31) + 1, usize::from(first & 3) + 1),
        };
        if at + length > REGISTERS {
            return Err(Reply::error(DAMAGED));
        }
        visit(value, at..at + length);
        at += length;
    }
    if at == REGISTERS { Ok(()) } else { Err(Reply::error(DAMAGED)) }
}

/// Encodes the registers: sparse if they fit, and otherwise dense.
fn encode(registers: &Registers) -> Vec<u8> {
    let head = |encoding| [MAGIC, &[encoding], &[0; 10], &[OUTDATED]].concat();
    let is_small = registers.iter().all(|value| *value <= MAX_SPARSE_VALUE);
    if let Some(value) = is_small.then(|| encode_sparse(head(SPARSE), registers)).flatten() {
        return value;
    }
    let mut value = head(DENSE);
    for four in registers.as_chunks::<4>().0 {
        let [a, b, c, d] = four.map(u32::from);
        value.extend_from_slice(&(a | b << 6 | c << 12 | d << 18).to_le_bytes()[..3]);
    }
    value
}

/// Appends the sparse registers to the header in `value`; `None` if they take too many bytes.
fn encode_sparse(mut value: Vec<u8>, registers: &Registers) -> Option<Vec<u8>> {
    let zeros = |value: &mut Vec<u8>, count: usize| match count {
        0 => {}
        1..=64 => value.push(count as u8 - 1),
        _ => value.extend_from_slice(&(1 << 14 | (count - 1) as u16).to_be_bytes()),
    };
    let mut rest = &registers[..];
    while !rest.is_empty() {
        // Most registers are 0, so these are skipped in blocks.
        let blocks = rest.as_chunks::<16>().0.iter().take_while(|block| **block == [0; 16]).count();
        let more = rest[16 * blocks..].iter().take_while(|value| **value == 0).count();
        zeros(&mut value, 16 * blocks + more);
        rest = &rest[16 * blocks + more..];
        let Some(one) = rest.first() else { break };
        let count = rest.iter().take(4).take_while(|other| *other == one).count();
        value.push(1 << 7 | (one - 1) << 2 | (count - 1) as u8);
        rest = &rest[count..];
        if value.len() > HEAD_BYTES + MAX_SPARSE_BYTES {
            return None;
        }
    }
    Some(value)
}

/// The number of elements that probably made these registers.
///
/// The method is that of Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog
/// sketches", 2017, section 4.
fn estimate(registers: &Registers) -> u64 {
    // Four partial histograms of the registers, so that the CPU need not increment one counter
    // twice in a row.
    let mut parts = [[0_u32; 64]; 4];
    for four in registers.as_chunks::<4>().0 {
        parts.iter_mut().zip(four).for_each(|(part, value)| part[usize::from(*value)] += 1);
    }
    let counts: [u32; 64] = std::array::from_fn(|value| parts.iter().map(|part| part[value]).sum());
    let all = REGISTERS as f64;
    let highest = VALUE_BITS as usize;
    let mut sum = all * tau((all - f64::from(counts[highest + 1])) / all);
    for count in counts[1..=highest].iter().rev() {
        sum = 0.5 * (sum + f64::from(*count));
    }
    estimate_of_sum(sum, counts[0])
}

/// The last step of [`estimate`]. `sum` adds 2^-value for each register that is not 0.
fn estimate_of_sum(sum: f64, zeros: u32) -> u64 {
    /// The limit of the factor for many registers: `1 / (2 ln 2)`.
    const FACTOR: f64 = 0.721_347_520_444_481_7;
    let all = REGISTERS as f64;
    (FACTOR * all * all / (sum + all * sigma(f64::from(zeros) / all))).round() as u64
}

/// The lower bits of a sum of [`weight`]s count the registers that are 0.
const ZEROS_BITS: u32 = INDEX_BITS + 1;
/// The weight of a register that is too high to have one.
const TOO_HIGH: u64 = 1 << 62;

/// What a register adds to the sum of [`estimate_of_sum`], in fixed point.
const fn weight(value: u8) -> u64 {
    match value {
        0 => 1,
        1..=MAX_SPARSE_VALUE => 1 << (ZEROS_BITS + (MAX_SPARSE_VALUE - value) as u32),
        _ => TOO_HIGH,
    }
}

/// The weights of two dense registers, by their 12 bits.
static PAIR_WEIGHTS: [u64; 4096] = {
    let (mut weights, mut pair) = ([0; 4096], 0);
    while pair < weights.len() {
        weights[pair] = weight(pair as u8 & 63) + weight((pair >> 6) as u8);
        pair += 1;
    }
    weights
};

/// The [`estimate`] of a value. Up to billions of elements all registers have a [`weight`]. Their
/// sum is then exact in a float too, so it gives the same result without decoding the registers.
fn count(value: &[u8]) -> Result<u64, Reply> {
    let (mut sum, mut seen) = (0_u64, 0);
    if is_dense(value) {
        for &[a, b, c, d, e, f] in value[HEAD_BYTES..].as_chunks().0 {
            let eight = u64::from_le_bytes([a, b, c, d, e, f, 0, 0]);
            for pair in [0, 12, 24, 36].map(|shift| PAIR_WEIGHTS[(eight >> shift & 4095) as usize])
            {
                (sum, seen) = (sum.wrapping_add(pair), seen | pair);
            }
        }
    } else {
        sparse_runs(value, |value, run| sum += weight(value) * run.len() as u64)?;
    }
    if seen >= TOO_HIGH {
        return Ok(estimate(&*decode(value)?));
    }
    let (others, zeros) = (sum >> ZEROS_BITS, sum % (1 << ZEROS_BITS));
    Ok(estimate_of_sum(others as f64 / (1_u64 << MAX_SPARSE_VALUE) as f64, zeros as u32))
}

/// The function τ of Ertl's paper, which corrects for saturated registers.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut weight, mut sum) = (1.0, 1.0 - x);
    loop {
        x = x.sqrt();
        let before = sum;
        weight *= 0.5;
        sum -= (1.0 - x).powi(2) * weight;
        if sum == before {
            return sum / 3.0;
        }
    }
}

/// The function σ of Ertl's paper, which corrects for registers that are 0.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut weight, mut sum) = (1.0, x);
    loop {
        x *= x;
        let before = sum;
        sum += x * weight;
        weight += weight;
        if sum == before {
            return sum;
        }
    }
}

/// The string of a key. Of one that is too long to be valid, only enough bytes to tell so.
fn stored(found: Option<Versioned>) -> Result<Option<Bytes>, Reply> {
    /// No sparse run of a register takes more than 2 bytes.
    const MOST_BYTES: usize = HEAD_BYTES + 2 * REGISTERS;
    Ok(string(found)?.map(|value| value.slice(0..MOST_BYTES + 1).into_bytes()))
}

/// The registers of a key; `None` if it is missing.
fn read(txn: &mut CheckedTxn<'_>, key: &Bytes) -> Result<Option<Box<Registers>>, Reply> {
    // All registers are visited.
    quota::step(REGISTERS / 64)?;
    stored(txn.get(key)?)?.as_deref().map(decode).transpose()
}

fn pfadd(arguments: &Arguments) -> Result<Plan, Reply> {
    let (key, elements) = (arguments[1].clone(), arguments[2..].to_vec());
    Plan::optimistic([&arguments[1]], move |txn| {
        let old = stored(txn.get(&key)?)?;
        // A dense value is changed without decoding all registers.
        if let Some(old) = old.as_ref().filter(|old| is_dense(old)) {
            let mut value = Cow::from(&old[..]);
            for (at, least) in elements.iter().map(|element| register_and_value(element)) {
                raise(&mut value, at, least);
            }
            let Cow::Owned(mut value) = value else { return Ok(false.into()) };
            value[HEAD_BYTES - 1] |= OUTDATED;
            txn.named(Event::PfAdd, |txn| rewrite(txn, &key, old, value))?;
            return Ok(true.into());
        }
        let mut registers = match &old {
            Some(old) => decode(old)?,
            None => Box::new([0; REGISTERS]),
        };
        quota::step(REGISTERS / 64 + elements.len())?;
        let mut has_changed = old.is_none();
        for (at, value) in elements.iter().map(|element| register_and_value(element)) {
            has_changed |= registers[at] < value;
            registers[at] = registers[at].max(value);
        }
        if has_changed {
            write_registers(txn, &key, old.as_ref(), &registers)?;
        }
        Ok(has_changed.into())
    })
}

/// Writes the registers. If a large value keeps its length, only its changed bytes enter the log.
fn write_registers(
    txn: &mut CheckedTxn<'_>,
    key: &Bytes,
    old: Option<&Bytes>,
    registers: &Registers,
) -> Result<(), Reply> {
    let value = encode(registers);
    txn.named(Event::PfAdd, |txn| match old {
        // As in Redis, PFMERGE is a write even if no register changes.
        Some(old) if *old == value => overwrite(txn, key, 0, &Bytes::new()),
        Some(old) if old.len() == value.len() => rewrite(txn, key, old, value),
        _ => write(txn, plain_set(key, value.into(), Ttl::Keep)?),
    })
}

/// The union of several HyperLogLogs: the maximum of each register.
fn union(txn: &mut CheckedTxn<'_>, keys: &[Bytes]) -> Result<Box<Registers>, Reply> {
    let mut all = Box::new([0; REGISTERS]);
    for key in keys {
        if let Some(more) = read(txn, key)? {
            all.iter_mut().zip(&*more).for_each(|(one, more)| *one = (*one).max(*more));
        }
    }
    Ok(all)
}

fn pfcount(arguments: &Arguments) -> Result<Plan, Reply> {
    if let [_, key] = arguments {
        return Plan::read(key, |found, _| {
            let count = stored(found).and_then(|value| value.as_deref().map_or(Ok(0), count));
            count.map_or_else(|error| error, |count| Reply::Integer(count as i64))
        });
    }
    let keys = arguments[1..].to_vec();
    Plan::optimistic([], move |txn| Ok(Reply::Integer(estimate(&*union(txn, &keys)?) as i64)))
}

fn pfmerge(arguments: &Arguments) -> Result<Plan, Reply> {
    let keys = arguments[1..].to_vec();
    Plan::optimistic([&arguments[1]], move |txn| {
        let all = union(txn, &keys)?;
        let old = stored(txn.get(&keys[0])?)?;
        write_registers(txn, &keys[0], old.as_ref(), &all)?;
        Ok(Reply::OK)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registers_survive_both_encodings() {
        let mut registers = Box::new([0; REGISTERS]);
        let mut lengths = Vec::new();
        for number in 0..100_000_u32 {
            let (at, value) = register_and_value(&number.to_le_bytes());
            registers[at] = registers[at].max(value);
            if number % 997 == 0 || number < 10 {
                let value = encode(&registers);
                lengths.push(value.len());
                assert_eq!(decode(&value).unwrap(), registers);
                assert_eq!(count(&value), Ok(estimate(&registers)));
                let error = estimate(&registers) as f64 / f64::from(number + 1) - 1.0;
                assert!(error.abs() < 0.03, "{number}: {error}");
            }
        }
        assert!(lengths[0] < 30 && lengths.last() == Some(&DENSE_BYTES));
        let mut value = Cow::from(encode(&registers));
        for number in 100_000..110_000_u32 {
            let (at, least) = register_and_value(&number.to_le_bytes());
            assert_eq!(raise(&mut value, at, least), registers[at] < least);
            registers[at] = registers[at].max(least);
        }
        assert_eq!(decode(&value).unwrap(), registers);
    }

    #[test]
    fn weights_give_the_estimate_of_the_registers() {
        for (low, high) in (0..64).flat_map(|high| [0, 1, high].map(|low| (low, high))) {
            for every in [1, 3, REGISTERS] {
                let registers = std::array::from_fn(|at| if at % every == 0 { high } else { low });
                assert_eq!(count(&encode(&registers)), Ok(estimate(&registers)), "{low} {high}");
            }
        }
    }

    #[test]
    fn damaged_values_are_refused() {
        let mut registers = Box::new([0; REGISTERS]);
        registers[7] = 3;
        let value = encode(&registers);
        for length in 0..value.len() {
            assert!(decode(&value[..length]).is_err(), "{length}");
        }
        let longer = [&value[..], &[0]].concat();
        assert_eq!(decode(&longer), Err(Reply::error(DAMAGED)));
        assert_eq!(decode(b"plain text of a string"), Err(Reply::error(NOT_A_HYPERLOGLOG)));
    }
}
