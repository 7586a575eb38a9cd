//! The bitmap commands, except BITFIELD. Bit 0 is the most significant bit of the first byte.

use std::ops::Range;

use bytes::Bytes;

use super::strings::overwrite;
use crate::{
    admission::quota,
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer, number},
        errors::SYNTAX,
        reply::Reply,
    },
    service::CheckedTxn,
    state::{Event, Operation, PagedBytes, Ttl},
    values::operations::{plain_set, string, write},
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("setbit", 4, Keys::Write, Run::Data(setbit), "Sets or clears one bit of a bitmap"),
    Command::new("getbit", 3, Keys::Read, Run::Data(getbit), "Returns one bit of a bitmap"),
    Command::new(
        "bitcount",
        -2,
        Keys::Read,
        Run::Data(bitcount),
        "Counts the set bits of a bitmap",
    ),
    Command::new(
        "bitpos",
        -3,
        Keys::Read,
        Run::Data(bitpos),
        "Returns the offset of the first 1 or 0 in a bitmap",
    ),
    Command::new(
        "bitop",
        -4,
        Keys::AllAfterWord,
        Run::Data(bitop),
        "Combines bitmaps with a bitwise operation and stores the result",
    ),
];

/// Parses an offset that counts in `unit` bits, and returns it in bits. As in Redis, it must be
/// below 2^32. Writes must also pass `check_length`.
pub(super) fn bit_offset(offset: &[u8], unit: usize) -> Result<usize, Reply> {
    let bit = number(offset).and_then(|bit| usize::try_from(bit).ok()?.checked_mul(unit));
    let bit = bit.filter(|bit| u32::try_from(*bit).is_ok());
    bit.ok_or_else(|| Reply::error("ERR bit offset is not an integer or out of range"))
}

/// Refuses a write if a value of length `bytes` would exceed the value limit.
pub(super) fn check_length(txn: &CheckedTxn<'_>, bytes: usize) -> Result<(), Reply> {
    let most = txn.value_limit().bytes();
    match bytes <= most {
        true => Ok(()),
        false => Err(Reply::Error(format!(
            "ERR bit offset is not an integer or out of range: a value has at most {} bits; \
             divide the bitmap among several keys",
            most * 8
        ))),
    }
}

/// Parses a bit offset into the index of its byte, and the bit's shift within that byte.
fn locate(offset: &Bytes) -> Result<(usize, u32), Reply> {
    bit_offset(offset, 1).map(|bit| (bit / 8, 7 - (bit % 8) as u32))
}

fn setbit(arguments: &Arguments) -> Result<Plan, Reply> {
    let (byte, shift) = locate(&arguments[2])?;
    let is_set = match &arguments[3][..] {
        b"0" => false,
        b"1" => true,
        _ => return Err(Reply::error("ERR bit is not an integer or out of range")),
    };
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        check_length(txn, byte + 1)?;
        let found = string(txn.get(&key)?)?.and_then(|found| found.get(byte));
        let before = found.unwrap_or(0);
        let after = before & !(1 << shift) | u8::from(is_set) << shift;
        if found != Some(after) {
            let part = Bytes::copy_from_slice(&[after]);
            txn.named(Event::SetBit, |txn| overwrite(txn, &key, byte, &part))?;
        }
        Ok(Reply::Integer((before >> shift & 1).into()))
    })
}

fn getbit(arguments: &Arguments) -> Result<Plan, Reply> {
    let (byte, shift) = locate(&arguments[2])?;
    Plan::read_bytes(&arguments[1], byte..byte + 1, move |bytes, _| {
        Reply::Integer(bytes.get(0).map_or(0, |byte| byte >> shift & 1).into())
    })
}

/// A part of a value, both ends inclusive. Negative indexes count from the end.
#[derive(Debug, Clone, Copy)]
struct InclusiveRange {
    first: i64,
    last: i64,
    /// Whether the indexes count bits, and not bytes.
    in_bits: bool,
}

impl InclusiveRange {
    /// Parses `START`, and `[END [BYTE | BIT]]` in `rest`.
    fn parse(first: &Bytes, rest: &[Bytes]) -> Result<Self, Reply> {
        let last = rest.first().map_or(Ok(-1), |last| integer(last));
        let in_bits = match rest {
            [] | [_] => false,
            [_, unit] if unit.eq_ignore_ascii_case(b"byte") => false,
            [_, unit] if unit.eq_ignore_ascii_case(b"bit") => true,
            _ => return Err(Reply::error(SYNTAX)),
        };
        Ok(Self { first: integer(first)?, last: last?, in_bits })
    }

    /// The bits of the part in a value of `len` bytes; `None` if the part is empty.
    fn bits(self, len: usize) -> Option<Range<usize>> {
        let unit = if self.in_bits { 1 } else { 8 };
        let length = (len * 8 / unit) as i64;
        let locate = |at: i64| if at < 0 { at.saturating_add(length).max(0) } else { at };
        let (first, last) = (locate(self.first), locate(self.last).min(length - 1));
        (first <= last).then(|| first as usize * unit..(last as usize + 1) * unit)
    }

    /// Bytes that contain the part, whatever the value's length.
    fn bytes(self) -> Range<usize> {
        let byte = |at| usize::try_from(at).ok().map(|at| if self.in_bits { at / 8 } else { at });
        byte(self.first).unwrap_or(0)..byte(self.last).map_or(usize::MAX, |last| last + 1)
    }
}

/// Calls `visit` for each page that has some of these bits, until it returns a result. It gets the
/// page's bytes, the offset of their first bit, and the wanted bits within them.
fn visit_pages<T>(
    value: &PagedBytes,
    bits: Range<usize>,
    mut visit: impl FnMut(&[u8], usize, Range<usize>) -> Option<T>,
) -> Option<T> {
    let mut end = bits.start / 8 * 8;
    value.slice(bits.start / 8..bits.end.div_ceil(8)).chunks().find_map(|page| {
        let start = end;
        end += 8 * page.len();
        visit(page, start, bits.start.saturating_sub(start)..bits.end.min(end) - start)
    })
}

/// The mask of the bits of byte `at` that lie in the range `bits`.
fn mask(at: usize, bits: &Range<usize>) -> u8 {
    let after_first = 0xff_u8 >> bits.start.saturating_sub(at * 8).min(7);
    let missing = ((at + 1) * 8).saturating_sub(bits.end);
    after_first & 0xff_u8.checked_shl(missing as u32).unwrap_or(0)
}

/// How many of these bits are set.
fn count_ones(value: &[u8], bits: Range<usize>) -> u64 {
    let (first, last) = (bits.start / 8, (bits.end - 1) / 8);
    let at_end = |at: usize| u64::from((value[at] & mask(at, &bits)).count_ones());
    let Some(between) = value.get(first + 1..last) else { return at_end(first) };
    let (words, rest) = between.as_chunks::<8>();
    let ones = words.iter().map(|word| u64::from_le_bytes(*word).count_ones());
    let ones = ones.chain(rest.iter().map(|byte| byte.count_ones()));
    at_end(first) + u64::from(ones.sum::<u32>()) + at_end(last)
}

/// The first of these bits that is set, or clear.
fn find_bit(value: &[u8], bits: Range<usize>, is_set: bool) -> Option<usize> {
    /// Bytes without the wanted bit (equal to `other`) are skipped in blocks of this size.
    const BLOCK: usize = 32;
    let (first, last, other) = (bits.start / 8, (bits.end - 1) / 8, if is_set { 0 } else { 0xff });
    let in_byte = |at: usize| {
        let found = (value[at] ^ other) & mask(at, &bits);
        (found != 0).then(|| at * 8 + found.leading_zeros() as usize)
    };
    in_byte(first).or_else(|| {
        let blocks = value[first + 1..=last].as_chunks::<BLOCK>().0.iter();
        let skipped = BLOCK * blocks.take_while(|block| **block == [other; BLOCK]).count();
        (first + 1 + skipped..=last).find_map(in_byte)
    })
}

fn bitcount(arguments: &Arguments) -> Result<Plan, Reply> {
    let part = match &arguments[2..] {
        [] => InclusiveRange { first: 0, last: -1, in_bits: false },
        [_] => return Err(Reply::error(SYNTAX)),
        [first, rest @ ..] => InclusiveRange::parse(first, rest)?,
    };
    let skipped = part.bytes().start;
    Plan::examine_bytes(&arguments[1], part.bytes(), move |bytes, len| {
        // Unlike BITPOS, Redis compares two negative indexes before it moves them into the value.
        let bits = part.bits(len).filter(|_| !(part.last < part.first && part.first < 0));
        let (Some(bits), mut count) = (bits, 0) else { return Reply::Integer(0) };
        visit_pages(&bytes, bits.start - 8 * skipped..bits.end - 8 * skipped, |page, _, bits| {
            count += count_ones(page, bits);
            None::<()>
        });
        Reply::Integer(count as i64)
    })
}

fn bitpos(arguments: &Arguments) -> Result<Plan, Reply> {
    let wanted = match integer(&arguments[2])? {
        0 => false,
        1 => true,
        _ => return Err(Reply::error("ERR The bit argument must be 1 or 0.")),
    };
    let part = match &arguments[3..] {
        [] => InclusiveRange { first: 0, last: -1, in_bits: false },
        [first, rest @ ..] => InclusiveRange::parse(first, rest)?,
    };
    let has_end = arguments.len() > 4;
    Plan::read_string(&arguments[1], move |value| {
        let Some(value) = value else { return Reply::Integer(if wanted { -1 } else { 0 }) };
        let Some(bits) = part.bits(value.len()) else { return Reply::Integer(-1) };
        let find = |page: &[u8], start, bits| Some(start + find_bit(page, bits, wanted)?);
        match visit_pages(&value, bits, find) {
            Some(bit) => bit.into(),
            // Without END, Redis treats the value as padded with zeros.
            None if !wanted && !has_end => (value.len() * 8).into(),
            None => Reply::Integer(-1),
        }
    })
}

/// How a bit of the result depends on those of the values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Combine {
    And,
    Or,
    Xor,
    Not,
    /// Set in the first value, and in none of the others.
    Diff,
    /// Set in others, and not in the first value.
    Diff1,
    /// Set in the first value, and in any of the others.
    AndOr,
    /// Set in exactly one value.
    One,
}

impl Combine {
    fn parse(name: &[u8]) -> Option<Self> {
        Some(match &name.to_ascii_lowercase()[..] {
            b"and" => Self::And,
            b"or" => Self::Or,
            b"xor" => Self::Xor,
            b"not" => Self::Not,
            b"diff" => Self::Diff,
            b"diff1" => Self::Diff1,
            b"andor" => Self::AndOr,
            b"one" => Self::One,
            _ => return None,
        })
    }

    /// Combines the words that the values have at one index. There is at least one value.
    fn of(self, mut words: impl Iterator<Item = u64>) -> u64 {
        let first = words.next().unwrap_or(0);
        match self {
            Self::And => words.fold(first, |all, word| all & word),
            Self::Or => words.fold(first, |all, word| all | word),
            Self::Xor => words.fold(first, |all, word| all ^ word),
            Self::Not => !first,
            Self::Diff => first & !words.fold(0, |all, word| all | word),
            Self::Diff1 => !first & words.fold(0, |all, word| all | word),
            Self::AndOr => first & words.fold(0, |all, word| all | word),
            Self::One => {
                let add = |(once, twice): (u64, u64), word| (once | word, twice | once & word);
                let (once, twice) = words.fold((first, 0), add);
                once & !twice
            }
        }
    }
}

/// The 8 bytes from `at` on. Those after the end are 0.
fn word(bytes: &[u8], at: usize) -> u64 {
    let rest = bytes.get(at..).unwrap_or_default();
    let padded = || std::array::from_fn(|nth| rest.get(nth).copied().unwrap_or(0));
    u64::from_ne_bytes(rest.first_chunk().copied().unwrap_or_else(padded))
}

fn bitop(arguments: &Arguments) -> Result<Plan, Reply> {
    let how = Combine::parse(&arguments[1]).ok_or_else(|| Reply::error(SYNTAX))?;
    let (to, from) = (arguments[2].clone(), arguments[3..].to_vec());
    if how == Combine::Not && from.len() != 1 {
        return Err(Reply::error("ERR BITOP NOT must be called with a single source key."));
    }
    if matches!(how, Combine::Diff | Combine::Diff1 | Combine::AndOr) && from.len() < 2 {
        let name = String::from_utf8_lossy(&arguments[1]).to_ascii_uppercase();
        return Err(Reply::Error(format!(
            "ERR BITOP {name} must be called with at least two source keys."
        )));
    }
    Plan::optimistic([&arguments[2]], move |txn| {
        let mut values = Vec::with_capacity(from.len());
        for key in &from {
            values.push(string(txn.get(key)?)?.unwrap_or_default());
        }
        let length = values.iter().map(PagedBytes::len).max().unwrap_or(0);
        if length == 0 {
            let key = to.clone();
            write(txn, Operation::Delete { key, if_version: None, return_previous: false })?;
            return Ok(Reply::Integer(0));
        }
        // The request's quota is charged for every 4 KiB of input, at one step for 64 bytes. A
        // power of two keeps each block within a page.
        let block = (4096 / values.len()).next_power_of_two().max(8);
        let mut result = Vec::with_capacity(length.next_multiple_of(8));
        for start in (0..length).step_by(block) {
            quota::step(block * values.len() / 64)?;
            let blocks: Vec<_> = values.iter().map(|one| one.read(start..start + block)).collect();
            for at in (0..block.min(length - start)).step_by(8) {
                result.extend(how.of(blocks.iter().map(|one| word(one, at))).to_ne_bytes());
            }
        }
        result.truncate(length);
        write(txn, plain_set(&to, result.into(), Ttl::Never)?)?;
        Ok(length.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_has_exactly_its_bits() {
        let value = [0xff; 4];
        let count = |first, last, in_bits| {
            let bits = InclusiveRange { first, last, in_bits }.bits(value.len());
            bits.map_or(0, |bits| count_ones(&value, bits) as u32)
        };
        for first in 0..32_i64 {
            for last in 0..40 {
                assert_eq!(i64::from(count(first, last, true)), (last.min(31) + 1 - first).max(0));
            }
        }
        assert_eq!([count(1, -2, false), count(-9, 0, false), count(-1, -2, true)], [16, 8, 0]);
    }

    #[test]
    fn words_give_the_same_results_as_single_bits() {
        let mut value = [[0; 40], [0xff; 40], [0; 40]].concat();
        (value[3], value[77], value[119]) = (0x10, 0xfb, 0x01);
        let bit = |at: &usize| value[at / 8] >> (7 - at % 8) & 1 == 1;
        for first in (0..960).step_by(7) {
            for end in (first + 1..=960).rev().step_by(13) {
                let ones = (first..end).filter(bit).count() as u64;
                assert_eq!(count_ones(&value, first..end), ones, "{first} {end}");
                for is_set in [false, true] {
                    let found = (first..end).find(|at| bit(at) == is_set);
                    assert_eq!(find_bit(&value, first..end, is_set), found, "{first} {end}");
                }
            }
        }
    }

    #[test]
    fn bits_are_combined() {
        let of =
            |name: &[u8]| Combine::parse(name).unwrap().of([0b1100, 0b1010, 0b1001].into_iter());
        assert_eq!([of(b"and"), of(b"OR"), of(b"xor")], [0b1000, 0b1111, 0b1111]);
        assert_eq!([of(b"diff"), of(b"diff1"), of(b"andor")], [0b0100, 0b0011, 0b1000]);
        assert_eq!([of(b"one"), of(b"not") & 0xff], [0b0111, 0b1111_0011]);
    }
}
