//! The table of all commands.

use std::sync::LazyLock;

use bytes::Bytes;
use rustc_hash::FxHashMap;

use super::{
    bitfield, bits, cluster_commands, connection_commands, databases, dumps, expiry, field_expiry,
    functions, geo, groups, hashes, hyperloglog, keys, lcs, lists, monitor, pubsub, scripts,
    server_commands, sets, slowlog, sort, sorted_sets, streams, strings, transactions,
};
use crate::{
    node::script_cache::split_keys,
    planning::command::{Command, Flag, Keys, Run, after_streams},
    protocol::{arguments::Arguments, reply::Reply},
    values::elements::counted_keys,
};

/// All commands by family, as Redis groups them.
pub(crate) const FAMILIES: &[(&str, &[Command])] = &[
    ("string", strings::COMMANDS),
    ("string", lcs::COMMANDS),
    ("bitmap", bits::COMMANDS),
    ("bitmap", bitfield::COMMANDS),
    ("hyperloglog", hyperloglog::COMMANDS),
    ("hash", hashes::COMMANDS),
    ("hash", field_expiry::COMMANDS),
    ("list", lists::COMMANDS),
    ("set", sets::COMMANDS),
    ("sorted-set", sorted_sets::COMMANDS),
    ("geo", geo::COMMANDS),
    ("stream", streams::COMMANDS),
    ("stream", groups::COMMANDS),
    ("generic", keys::COMMANDS),
    ("generic", databases::COMMANDS),
    ("generic", sort::COMMANDS),
    ("generic", dumps::COMMANDS),
    ("expiry", expiry::COMMANDS),
    ("transactions", transactions::COMMANDS),
    ("scripting", scripts::COMMANDS),
    ("scripting", functions::COMMANDS),
    ("pubsub", pubsub::COMMANDS),
    ("connection", connection_commands::COMMANDS),
    ("cluster", cluster_commands::COMMANDS),
    ("server", server_commands::COMMANDS),
    ("server", monitor::COMMANDS),
    ("server", slowlog::COMMANDS),
];

static BY_NAME: LazyLock<FxHashMap<&str, &Command>> = LazyLock::new(|| {
    let all = FAMILIES.iter().flat_map(|(_, commands)| *commands);
    all.map(|command| (command.name, command)).collect()
});

/// Longer than any name.
const MAX_NAME_BYTES: usize = 32;

/// The command with this name, in upper or lower case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Command> {
    let mut lower = [0; MAX_NAME_BYTES];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.get(std::str::from_utf8(lower).ok()?).copied()
}

/// The keys that a command with these arguments uses.
pub(crate) fn keys_of(arguments: &Arguments) -> Result<Vec<Bytes>, Reply> {
    let command = find(&arguments[0]);
    let command = command.ok_or_else(|| Reply::error("ERR Invalid command specified"))?;
    command
        .check(arguments)
        .map_err(|_| Reply::error("ERR Invalid number of arguments specified for command"))?;
    let rest = &arguments[1..];
    let mut keys = match (command.keys, command.run) {
        (Keys::Read | Keys::Write, _) => rest[..1].to_vec(),
        (Keys::ReadAll | Keys::WriteAll, _) => rest.to_vec(),
        (Keys::ReadTwo | Keys::WriteTwo, _) => rest[..2].to_vec(),
        (Keys::AllAfterWord, _) => rest[1..].to_vec(),
        (Keys::WritePairs, _) => rest.iter().step_by(2).cloned().collect(),
        (Keys::WriteButLast, _) => rest[..rest.len() - 1].to_vec(),
        (Keys::Counted { at, .. }, run) => {
            let stored = (at == 2 && !matches!(run, Run::Waiting(_))).then(|| rest[0].clone());
            let counted = counted_keys(&arguments[usize::from(at)..])?.0;
            stored.into_iter().chain(counted.iter().cloned()).collect()
        }
        (Keys::AfterStreams { .. }, _) => after_streams(arguments).to_vec(),
        (Keys::AfterWord { .. }, _) => rest.get(1).cloned().into_iter().collect(),
        (Keys::None, Run::Script(_)) => split_keys(arguments)?.0.to_vec(),
        (Keys::None, _) => Vec::new(),
    };
    keys.extend(destination(command.name, arguments));
    if keys.is_empty() {
        return Err(Reply::error("ERR The command has no key arguments"));
    }
    Ok(keys)
}

/// The key after the last STORE or STOREDIST among the options of a command.
fn destination(command: &str, arguments: &Arguments) -> Option<Bytes> {
    let first_option = match command {
        "sort" => 2,
        "georadiusbymember" => 5,
        "georadius" => 6,
        _ => return None,
    };
    let (mut options, mut found) = (arguments.iter().skip(first_option), None);
    while let Some(option) = options.next() {
        match &option.to_ascii_lowercase()[..] {
            b"store" | b"storedist" => found = options.next().cloned().or(found),
            // A pattern may be that word.
            b"by" | b"get" => drop(options.next()),
            _ => {}
        }
    }
    found
}

/// The keys that a command reads and does not write.
pub(crate) fn read_keys(arguments: &Arguments) -> Vec<Bytes> {
    match find(&arguments[0]).map(|command| (command.keys, command.run_for(arguments))) {
        Some((keys, Run::Data(_) | Run::Script(_) | Run::Waiting(_))) if !keys.are_written() => {
            keys_of(arguments).unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// Whether a command may change data.
pub(crate) fn may_write(arguments: &Arguments) -> bool {
    find(&arguments[0]).is_some_and(Command::may_write)
}

/// Whether a command has [`Flag::Pops`].
pub(crate) fn pops(arguments: &Arguments) -> bool {
    find(&arguments[0]).is_some_and(|command| command.has(Flag::Pops))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_that_is_named_like_a_pop_waits_for_its_outcome() {
        for command in BY_NAME.values() {
            let is_pop = ["pop", "lmove", "getdel"].iter().any(|word| command.name.contains(word));
            assert_eq!(command.has(Flag::Pops), is_pop, "{}", command.name);
            // A blocking pop goes back in another way. Sets are no queues, and moves lose no job.
            let is_lone = command.name.contains("pop") && command.name.starts_with(['l', 'r', 'z']);
            let goes_back = is_lone && command.name != "rpoplpush";
            assert_eq!(command.has(Flag::GoesBack), goes_back, "{}", command.name);
        }
    }
}
