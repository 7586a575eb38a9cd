//! BITFIELD and BITFIELD_RO: integer fields of any width, at any bit offset of a string.
//!
//! Each subcommand (a *step*) accesses one field. Writes collect in `ChangedBytes` and not in a
//! copy of the value. They then become a few overwrites of the changed bytes.

use std::{collections::BTreeMap, ops::RangeInclusive};

use bytes::Bytes;

use super::{
    bits::{bit_offset, check_length},
    strings::overwrite,
};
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
    state::{Event, PagedBytes},
    values::operations::string,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new(
        "bitfield",
        -2,
        Keys::Write,
        Run::Data(bitfield),
        "Reads, sets and increments integer fields of a bitmap",
    ),
    Command::new(
        "bitfield_ro",
        -2,
        Keys::Read,
        Run::Data(bitfield_ro),
        "Reads integer fields of a bitmap",
    ),
];

/// An unaligned field of 64 bits spans this many bytes.
const FIELD_BYTES: usize = 9;

/// The position and the type of a field.
#[derive(Debug, Clone, Copy)]
struct BitRange {
    /// The offset in bits. Bit 0 is the most significant bit of the first byte.
    first: usize,
    bits: usize,
    is_signed: bool,
}

/// What happens to a number that does not fit.
#[derive(Debug, Clone, Copy)]
enum Overflow {
    /// Only its lower bits are kept.
    Wrap,
    /// The nearest number that fits takes its place.
    Saturate,
    /// Nothing is written.
    Fail,
}

#[derive(Debug, Clone, Copy)]
enum Subcommand {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

impl BitRange {
    fn parse(encoding: &[u8], offset: &[u8]) -> Result<Self, Reply> {
        let wrong_type = || {
            Reply::error(
                "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not \
                 supported but i64 is.",
            )
        };
        let (sign, bits) = encoding.split_first().ok_or_else(wrong_type)?;
        let is_signed = match sign {
            b'i' => true,
            b'u' => false,
            _ => return Err(wrong_type()),
        };
        let most = if is_signed { 64 } else { 63 };
        let bits = number(bits).and_then(|bits| usize::try_from(bits).ok());
        let bits = bits.filter(|bits| (1..=most).contains(bits)).ok_or_else(wrong_type)?;
        let (offset, unit) = match offset.strip_prefix(b"#") {
            Some(index) => (index, bits),
            None => (offset, 1),
        };
        Ok(Self { first: bit_offset(offset, unit)?, bits, is_signed })
    }

    /// The length of the shortest value that contains the field, in bytes.
    fn end(self) -> usize {
        (self.first + self.bits).div_ceil(8)
    }

    /// The numbers that the field can hold.
    fn numbers(self) -> RangeInclusive<i128> {
        let count = 1 << self.bits;
        if self.is_signed { -count / 2..=count / 2 - 1 } else { 0..=count - 1 }
    }

    /// Truncates a number to the field's width, in two's complement if the field is signed.
    fn wrap(self, number: i128) -> i128 {
        let lower = number & ((1 << self.bits) - 1);
        if self.numbers().contains(&lower) { lower } else { lower - (1 << self.bits) }
    }

    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let numbers = self.numbers();
        match overflow {
            _ if numbers.contains(&number) => Some(number),
            Overflow::Wrap => Some(self.wrap(number)),
            Overflow::Saturate => Some(number.clamp(*numbers.start(), *numbers.end())),
            Overflow::Fail => None,
        }
    }

    /// Reads the number. Bits after the end of the value are 0.
    fn get(self, value: &[u8]) -> i128 {
        let bit = |at: usize| value.get(at / 8).is_some_and(|byte| byte >> (7 - at % 8) & 1 == 1);
        let bits = (self.first..self.first + self.bits).map(bit);
        self.wrap(bits.fold(0, |number, bit| number << 1 | i128::from(bit)))
    }

    fn set(self, value: &mut [u8], number: i128) {
        for (place, at) in (self.first..self.first + self.bits).rev().enumerate() {
            let mask = 1 << (7 - at % 8);
            value[at / 8] = value[at / 8] & !mask | if number >> place & 1 == 1 { mask } else { 0 };
        }
    }
}

/// A subcommand, with the bits that it reads or writes.
struct FieldAccess {
    range: BitRange,
    subcommand: Subcommand,
}

/// By offset, the bytes that the steps have changed. The value itself may have megabytes.
type ChangedBytes = BTreeMap<usize, u8>;

impl Subcommand {
    /// As [`Self::run`], on the value `old` with the `changed` bytes, to which it adds its own.
    fn run_over(self, place: BitRange, old: &PagedBytes, changed: &mut ChangedBytes) -> Reply {
        let start = place.first / 8;
        let stored = old.read(start..start + FIELD_BYTES);
        let byte = |nth| changed.get(&(start + nth)).or(stored.get(nth)).copied().unwrap_or(0);
        let before: [u8; FIELD_BYTES] = std::array::from_fn(byte);
        let mut after = before;
        let reply = self.run(BitRange { first: place.first % 8, ..place }, &mut after);
        changed.extend((start..).zip(after).filter(|(at, byte)| before[at - start] != *byte));
        reply
    }

    /// Runs the subcommand on the field at `place`, and returns its reply.
    fn run(self, place: BitRange, value: &mut [u8]) -> Reply {
        let before = place.get(value);
        let (wanted, overflow) = match self {
            Self::Get => return reply(before),
            // For an unsigned field, Redis casts a negative number to a large one.
            Self::Set(number, overflow) if !place.is_signed => {
                (i128::from(number.cast_unsigned()), overflow)
            }
            Self::Set(number, overflow) => (number.into(), overflow),
            Self::Increment(delta, overflow) => (before + i128::from(delta), overflow),
        };
        let Some(after) = place.fit(wanted, overflow) else { return Reply::Null };
        place.set(value, after);
        reply(if matches!(self, Self::Set(..)) { before } else { after })
    }
}

/// The reply with a field's number, which fits: it has at most 64 bits with a sign, or 63 without.
fn reply(number: i128) -> Reply {
    Reply::Integer(i64::try_from(number).unwrap_or_default())
}

fn parse(mut rest: &Arguments) -> Result<Vec<FieldAccess>, Reply> {
    let (mut steps, mut overflow) = (Vec::new(), Overflow::Wrap);
    while let Some(name) = rest.first() {
        let name = name.to_ascii_lowercase();
        let (range, subcommand);
        ((range, subcommand), rest) = match (&name[..], &rest[1..]) {
            (b"overflow", [how, after @ ..]) => {
                overflow = match &how.to_ascii_lowercase()[..] {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(Reply::error("ERR Invalid OVERFLOW type specified")),
                };
                rest = after;
                continue;
            }
            (b"get", [encoding, offset, after @ ..]) => {
                ((BitRange::parse(encoding, offset)?, Subcommand::Get), after)
            }
            (b"set", [encoding, offset, number, after @ ..]) => {
                let place = BitRange::parse(encoding, offset)?;
                ((place, Subcommand::Set(integer(number)?, overflow)), after)
            }
            (b"incrby", [encoding, offset, delta, after @ ..]) => {
                let place = BitRange::parse(encoding, offset)?;
                ((place, Subcommand::Increment(integer(delta)?, overflow)), after)
            }
            _ => return Err(Reply::error(SYNTAX)),
        };
        steps.push(FieldAccess { range, subcommand });
    }
    Ok(steps)
}

fn bitfield(arguments: &Arguments) -> Result<Plan, Reply> {
    let steps = parse(&arguments[2..])?;
    let written = steps.iter().filter(|step| !matches!(step.subcommand, Subcommand::Get));
    let Some(end) = written.map(|step| step.range.end()).max() else {
        return plan_reads(&arguments[1], steps);
    };
    let key = arguments[1].clone();
    Plan::optimistic([&arguments[1]], move |txn| {
        check_length(txn, end)?;
        let old = string(txn.get(&key)?)?.unwrap_or_default();
        let mut changed = ChangedBytes::new();
        // As in Redis, the value grows to hold every written field, even if no bit changes.
        if end > old.len() {
            changed.insert(end - 1, 0);
        }
        let run = |step: &FieldAccess| {
            Ok::<_, Reply>(step.subcommand.run_over(step.range, &old, &mut changed))
        };
        let replies = quota::collect(steps.iter().map(run))?;
        txn.named(Event::SetBit, |txn| {
            let mut runs = changed_runs(old, changed).into_iter();
            runs.try_for_each(|(at, part)| overwrite(txn, &key, at, &part.into()))
        })?;
        Ok(Reply::Array(replies))
    })
}

/// Joins the changed bytes into runs, each with its offset. A run includes gaps of fewer than `GAP`
/// unchanged bytes.
fn changed_runs(old: PagedBytes, changed: ChangedBytes) -> Vec<(usize, Vec<u8>)> {
    const GAP: usize = 32;
    let mut changed_runs: Vec<(usize, Vec<u8>)> = Vec::new();
    for (at, byte) in changed.into_iter().filter(|(at, byte)| old.get(*at) != Some(*byte)) {
        match changed_runs.last_mut() {
            Some((start, part)) if at < *start + part.len() + GAP => {
                let gap = *start + part.len()..at;
                part.extend(gap.map(|at| old.get(at).unwrap_or(0)).chain([byte]));
            }
            _ => changed_runs.push((at, vec![byte])),
        }
    }
    changed_runs
}

fn bitfield_ro(arguments: &Arguments) -> Result<Plan, Reply> {
    let steps = parse(&arguments[2..])?;
    if steps.iter().any(|step| !matches!(step.subcommand, Subcommand::Get)) {
        return Err(Reply::error("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    plan_reads(&arguments[1], steps)
}

/// Plans a command that has only GET subcommands. It reads only the bytes that the fields span.
fn plan_reads(key: &Bytes, steps: Vec<FieldAccess>) -> Result<Plan, Reply> {
    let start = steps.iter().map(|step| step.range.first / 8).min().unwrap_or(0);
    let end = steps.iter().map(|step| step.range.end()).max().unwrap_or(0);
    Plan::examine_bytes(key, start..end, move |bytes, _| {
        let get = |place: BitRange| {
            let own = bytes.read(place.first / 8 - start..place.end() - start);
            BitRange { first: place.first % 8, ..place }.get(&own)
        };
        Reply::Array(steps.iter().map(|step| reply(get(step.range))).collect())
    })
}
