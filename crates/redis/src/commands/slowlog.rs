//! SLOWLOG, and its settings.
//!
//! Entries have keys and values. So a role sees only its own, unless it may see all commands.

use super::help::{self, other_subcommand};
use crate::{
    observe::{SlowEntry, SlowLog, SlowRequest},
    planning::command::{Command, Keys, Run},
    protocol::{
        arguments::{Arguments, check_arity, integer, number, subcommand},
        reply::Reply,
    },
    session::client::Client,
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[Command::new(
    "slowlog",
    -2,
    Keys::None,
    Run::Client(slowlog),
    "Reads or resets the slow log",
)
.subcommands(help::SLOWLOG)];

const THRESHOLD: &str = "slowlog-log-slower-than";
const LENGTH: &str = "slowlog-max-len";
/// How many entries GET returns without a count.
const USUAL_COUNT: usize = 10;

fn slowlog(client: &mut Client, arguments: &Arguments) -> Result<Reply, Reply> {
    let (log, role) = (&client.node.metrics.slow_log, client.role_name());
    let sees_all = client.node.access.allows_all(client.role());
    let is_visible = |request: &SlowRequest| sees_all || request.role == role;
    match (subcommand(arguments).as_str(), &arguments[2..]) {
        ("get", count @ ([] | [_])) => {
            let count = match count.first().map(|count| integer(count)) {
                None => USUAL_COUNT,
                Some(Ok(count @ -1..)) => usize::try_from(count).unwrap_or(usize::MAX),
                Some(_) => {
                    return Err(Reply::error("ERR count should be greater than or equal to -1"));
                }
            };
            Ok(Reply::Array(log.entries(is_visible).into_iter().take(count).map(entry).collect()))
        }
        ("len", _) => {
            check_arity("slowlog|len", 2, arguments)?;
            Ok(log.entries(is_visible).len().into())
        }
        ("reset", _) => {
            check_arity("slowlog|reset", 2, arguments)?;
            log.remove(is_visible);
            Ok(Reply::OK)
        }
        ("get", _) => check_arity("slowlog|get", 3, arguments).map(|()| Reply::Null),
        _ => Err(other_subcommand(help::SLOWLOG, arguments)),
    }
}

fn entry(SlowEntry { id, time, request }: SlowEntry) -> Reply {
    Reply::Array(vec![
        Reply::Integer(id as i64),
        Reply::Integer(time.0 / 1000),
        Reply::Integer(request.took.as_micros() as i64),
        Reply::Array(request.arguments.into_iter().map(Reply::Bulk).collect()),
        Reply::bulk(request.address.to_string()),
        Reply::Bulk(request.client),
    ])
}

/// The settings, for CONFIG GET.
pub(crate) fn settings(log: &SlowLog) -> [(&'static str, String); 2] {
    [(THRESHOLD, log.threshold_us().to_string()), (LENGTH, log.length().to_string())]
}

/// A change of a setting.
pub(crate) enum Setting {
    Threshold(i64),
    Length(usize),
}

impl Setting {
    /// Reads an option of CONFIG SET; `None` if it is about something else.
    pub(crate) fn parse(option: &str, value: &[u8]) -> Option<Result<Self, Reply>> {
        let value = number(value);
        let setting = match option {
            THRESHOLD => value.map(Self::Threshold),
            LENGTH => value.and_then(|length| usize::try_from(length).ok()).map(Self::Length),
            _ => return None,
        };
        Some(setting.ok_or_else(|| {
            Reply::Error(format!(
                "ERR CONFIG SET failed (possibly related to argument '{option}') - argument \
                 couldn't be parsed into an integer"
            ))
        }))
    }

    pub(crate) fn apply(self, log: &SlowLog) {
        match self {
            Self::Threshold(us) => log.set_threshold_us(us),
            Self::Length(length) => log.set_length(length),
        }
    }
}
