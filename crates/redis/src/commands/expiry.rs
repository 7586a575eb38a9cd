//! Commands on the time to live.

use bytes::Bytes;

use crate::{
    planning::{
        command::{Command, Keys, Run},
        plan::Plan,
    },
    protocol::{
        arguments::{Arguments, integer},
        errors::SYNTAX,
        reply::Reply,
    },
    state::{MAX_TTL_MS, Operation, Outcome, TouchCondition, Ttl, TtlChange, Versioned},
    time::UnixMillis,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("ttl", 2, Keys::Read, Run::Data(ttl), "Returns a key's TTL in seconds"),
    Command::new("pttl", 2, Keys::Read, Run::Data(pttl), "Returns a key's TTL in milliseconds"),
    Command::new(
        "expiretime",
        2,
        Keys::Read,
        Run::Data(expiretime),
        "Returns a key's expiry as Unix time in seconds",
    ),
    Command::new(
        "pexpiretime",
        2,
        Keys::Read,
        Run::Data(pexpiretime),
        "Returns a key's expiry as Unix time in milliseconds",
    ),
    Command::new("expire", -3, Keys::Write, Run::Data(expire), "Sets a key's TTL in seconds"),
    Command::new(
        "pexpire",
        -3,
        Keys::Write,
        Run::Data(pexpire),
        "Sets a key's TTL in milliseconds",
    ),
    Command::new(
        "expireat",
        -3,
        Keys::Write,
        Run::Data(expireat),
        "Sets a key's expiry as Unix time in seconds",
    ),
    Command::new(
        "pexpireat",
        -3,
        Keys::Write,
        Run::Data(pexpireat),
        "Sets a key's expiry as Unix time in milliseconds",
    ),
    Command::new("persist", 2, Keys::Write, Run::Data(persist), "Removes a key's TTL"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Seconds,
    Milliseconds,
}

impl Unit {
    fn milliseconds(self) -> i64 {
        if self == Self::Seconds { 1000 } else { 1 }
    }

    /// The reply for a time, rounded as Redis does.
    fn reply(self, ms: i64) -> Reply {
        Reply::Integer(if self == Self::Seconds { ms.saturating_add(500) / 1000 } else { ms })
    }
}

/// When a key expires, as a command says it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Expiry {
    After(u64),
    At(UnixMillis),
}

impl Expiry {
    /// Reads the time to live that `command` gives. The state keeps at most [`MAX_TTL_MS`].
    pub(crate) fn parse(unit: Unit, time: &[u8], command: &str) -> Result<Self, Reply> {
        match integer(time)?.checked_mul(unit.milliseconds()).and_then(|ms| u64::try_from(ms).ok())
        {
            Some(ms @ 1..) => Ok(Self::After(ms.min(MAX_TTL_MS))),
            _ => Err(invalid(command)),
        }
    }

    /// Reads an option, such as `ex 10`. Its name is in lower case.
    pub(crate) fn parse_option(
        name: &[u8],
        time: Option<&Bytes>,
        command: &str,
    ) -> Result<Self, Reply> {
        let (unit, is_absolute) = match name {
            b"ex" => (Unit::Seconds, false),
            b"px" => (Unit::Milliseconds, false),
            b"exat" => (Unit::Seconds, true),
            b"pxat" => (Unit::Milliseconds, true),
            _ => return Err(Reply::error(SYNTAX)),
        };
        let time = time.ok_or_else(|| Reply::error(SYNTAX))?;
        if !is_absolute {
            return Self::parse(unit, time, command);
        }
        let at = integer(time)?.checked_mul(unit.milliseconds()).filter(|at| *at > 0);
        at.map(|at| Self::At(UnixMillis(at))).ok_or_else(|| invalid(command))
    }

    pub(crate) fn ttl(self) -> Ttl {
        match self {
            Self::After(ms) => Ttl::After(ms),
            Self::At(at) => Ttl::At(at),
        }
    }

    pub(crate) fn change(self) -> TtlChange {
        match self {
            Self::After(ms) => TtlChange::Set(ms),
            Self::At(at) => TtlChange::At(at),
        }
    }
}

fn invalid(command: &str) -> Reply {
    Reply::Error(format!("ERR invalid expire time in '{command}' command"))
}

fn ttl(arguments: &Arguments) -> Result<Plan, Reply> {
    remaining(arguments, Unit::Seconds)
}

fn pttl(arguments: &Arguments) -> Result<Plan, Reply> {
    remaining(arguments, Unit::Milliseconds)
}

fn remaining(arguments: &Arguments, unit: Unit) -> Result<Plan, Reply> {
    Plan::read_head(&arguments[1], move |found, now| {
        of_deadline(found, |deadline| unit.reply(deadline.0.saturating_sub(now.0).max(0)))
    })
}

fn expiretime(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::read_head(&arguments[1], |found, _| of_deadline(found, |at| Unit::Seconds.reply(at.0)))
}

fn pexpiretime(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::read_head(&arguments[1], |found, _| {
        of_deadline(found, |at| Unit::Milliseconds.reply(at.0))
    })
}

/// The reply for a key's deadline: -2 for a missing key, and -1 for one that does not expire.
fn of_deadline(found: Option<Versioned>, reply: impl FnOnce(UnixMillis) -> Reply) -> Reply {
    match found.map(|found| found.deadline) {
        None => Reply::Integer(-2),
        Some(None) => Reply::Integer(-1),
        Some(Some(deadline)) => reply(deadline),
    }
}

fn expire(arguments: &Arguments) -> Result<Plan, Reply> {
    touch(arguments, |time| remaining_time(time, Unit::Seconds, "expire"))
}

fn pexpire(arguments: &Arguments) -> Result<Plan, Reply> {
    touch(arguments, |time| remaining_time(time, Unit::Milliseconds, "pexpire"))
}

fn remaining_time(time: i64, unit: Unit, command: &str) -> Result<TtlChange, Reply> {
    match time.checked_mul(unit.milliseconds()).ok_or_else(|| invalid(command))? {
        // A time that has passed removes the key.
        ..=0 => Ok(TtlChange::At(UnixMillis(0))),
        ms => Ok(TtlChange::Set(ms.unsigned_abs().min(MAX_TTL_MS))),
    }
}

fn expireat(arguments: &Arguments) -> Result<Plan, Reply> {
    touch(arguments, |time| {
        let at = time.checked_mul(1000).ok_or_else(|| invalid("expireat"))?;
        Ok(TtlChange::At(UnixMillis(at)))
    })
}

fn pexpireat(arguments: &Arguments) -> Result<Plan, Reply> {
    touch(arguments, |time| Ok(TtlChange::At(UnixMillis(time))))
}

/// Changes a time to live. Like Redis, checks the options before the time.
fn touch(
    arguments: &Arguments,
    change: impl FnOnce(i64) -> Result<TtlChange, Reply>,
) -> Result<Plan, Reply> {
    let (key, condition) = (arguments[1].clone(), condition(&arguments[3..])?);
    let change = change(integer(&arguments[2])?)?;
    let touch = Operation::Touch { key, change, condition, return_value: false };
    Plan::write(touch, |outcome| matches!(outcome, Outcome::Touched { existed: true, .. }).into())
}

/// Reads the options of EXPIRE.
fn condition(options: &Arguments) -> Result<TouchCondition, Reply> {
    let [mut nx, mut xx, mut gt, mut lt] = [false; 4];
    for option in options {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => nx = true,
            b"xx" => xx = true,
            b"gt" => gt = true,
            b"lt" => lt = true,
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::Error(format!("ERR Unsupported option {option}")));
            }
        }
    }
    match (nx, xx, gt, lt) {
        (true, ..) if xx || gt || lt => {
            Err(Reply::error("ERR NX and XX, GT or LT options at the same time are not compatible"))
        }
        (_, _, true, true) => {
            Err(Reply::error("ERR GT and LT options at the same time are not compatible"))
        }
        (true, ..) => Ok(TouchCondition::IfLasting),
        // A key without a deadline expires last, so no new deadline is later.
        (_, _, true, _) => Ok(TouchCondition::IfLater),
        (_, true, _, true) => Ok(TouchCondition::IfExpiringAndEarlier),
        (_, false, _, true) => Ok(TouchCondition::IfEarlier),
        (_, true, ..) => Ok(TouchCondition::IfExpiring),
        (false, false, false, false) => Ok(TouchCondition::None),
    }
}

fn persist(arguments: &Arguments) -> Result<Plan, Reply> {
    let (key, condition) = (arguments[1].clone(), TouchCondition::IfExpiring);
    let touch = Operation::Touch { key, change: TtlChange::Remove, condition, return_value: false };
    Plan::write(touch, |outcome| matches!(outcome, Outcome::Touched { existed: true, .. }).into())
}
