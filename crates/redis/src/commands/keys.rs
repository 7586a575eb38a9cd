//! Commands on keys, whatever their values.

use bytes::Bytes;
use futures::{FutureExt, future::BoxFuture};

use crate::{
    admission::quota,
    error::Error,
    planning::{
        command::{Command, Flag, Keys, Run},
        plan::Plan,
    },
    planted::{self, Bug},
    protocol::{
        arguments::{Arguments, integer, number},
        errors::SYNTAX,
        reply::Reply,
    },
    service::ValuePart,
    session::client::Client,
    state::{
        DEFAULT_KEYSPACE_NAME, Operation, Outcome, PartitionSet, Range, Right, ScanCursor,
        TxnOperation, View, ViewEntry, validate_key,
    },
    values::{
        operations::{next, write},
        pattern::Pattern,
    },
};

/// The commands of this file.
pub(crate) const COMMANDS: &[Command] = &[
    Command::new("del", -2, Keys::WriteAll, Run::Data(delete), "Deletes keys"),
    Command::new("unlink", -2, Keys::WriteAll, Run::Data(delete), "Deletes keys, like DEL"),
    Command::new("exists", -2, Keys::ReadAll, Run::Data(exists), "Counts the keys that exist"),
    Command::new(
        "touch",
        -2,
        Keys::ReadAll,
        Run::Data(exists),
        "Marks keys as used, and counts those that exist",
    ),
    Command::new("type", 2, Keys::Read, Run::Data(kind), "Returns the type of a value"),
    Command::new("rename", 3, Keys::WriteTwo, Run::Data(rename), "Renames a key"),
    Command::new(
        "renamenx",
        3,
        Keys::WriteTwo,
        Run::Data(renamenx),
        "Renames a key if the new name does not exist",
    ),
    Command::new("keys", 2, Keys::None, Run::Data(keys), "Returns all keys that match a pattern")
        .with(&[Flag::Dangerous]),
    Command::new("scan", -2, Keys::None, Run::Data(scan), "Iterates over the keys of the database"),
    Command::new("randomkey", 1, Keys::None, Run::Data(randomkey), "Returns a random key"),
    Command::new("dbsize", 1, Keys::None, Run::Data(dbsize), "Counts the keys of the database"),
    Command::new("flushdb", -1, Keys::None, Run::Node(flushdb), "Deletes all keys of the database")
        .with(&[Flag::Writes, Flag::Dangerous]),
    Command::new(
        "flushall",
        -1,
        Keys::None,
        Run::Node(flushall),
        "Deletes all keys of all databases",
    )
    .with(&[Flag::Writes, Flag::Dangerous]),
];

pub(super) const SAME_KEY: &str = "ERR source and destination objects are the same";
/// The keys that SCAN looks at without COUNT.
const SCAN_COUNT: usize = 10;
/// If at most this many keys have the prefix of SCAN's pattern, the first reply has all matches,
/// whatever the COUNT.
const MAX_OF_PREFIX: usize = 1_000;
/// The most bytes of keys in the reply to KEYS.
pub(crate) const MAX_KEYS_BYTES: usize = 64 * 1024 * 1024;
pub(crate) const TOO_MANY_KEYS: &str = "ERR too many keys match; use SCAN instead of KEYS";

pub(crate) fn delete(arguments: &Arguments) -> Result<Plan, Reply> {
    let keys = &arguments[1..];
    keys.iter().try_for_each(|key| validate_key(key))?;
    let delete = |key: &Bytes| Operation::Delete {
        key: key.clone(),
        if_version: None,
        return_previous: false,
    };
    let (list, count) = (keys.iter().map(delete).map(TxnOperation::Write).collect(), keys.len());
    Ok(Plan::operations(list, move |outcomes| {
        let mut deleted = 0_usize;
        for _ in 0..count {
            let (outcome, _) = next(outcomes)?;
            deleted += usize::from(matches!(outcome, Outcome::Deleted { existed: true, .. }));
        }
        Ok(deleted.into())
    }))
}

fn exists(arguments: &Arguments) -> Result<Plan, Reply> {
    let count =
        Plan::read_all(&arguments[1..], |found, _| found.into_iter().flatten().count().into());
    Ok(count?.needing(ValuePart::Nothing))
}

fn kind(arguments: &Arguments) -> Result<Plan, Reply> {
    Plan::read_head(&arguments[1], |found, _| {
        Reply::Simple(found.map_or("none", |found| found.value_type.name()))
    })
}

fn rename(arguments: &Arguments) -> Result<Plan, Reply> {
    transfer(arguments, true, true, |_| Reply::OK)
}

fn renamenx(arguments: &Arguments) -> Result<Plan, Reply> {
    transfer(arguments, true, false, Reply::from)
}

/// The options of COPY: whether it replaces a key, and the database if one is named.
pub(super) fn copy_options(arguments: &Arguments) -> Result<(bool, Option<&Bytes>), Reply> {
    let (mut replaces, mut database, mut rest) = (false, None, arguments[3..].iter());
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"replace" => replaces = true,
            b"db" => database = Some(rest.next().ok_or_else(|| Reply::error(SYNTAX))?),
            _ => return Err(Reply::error(SYNTAX)),
        }
    }
    Ok((replaces, database))
}

/// COPY within a database.
pub(super) fn copy(arguments: &Arguments) -> Result<Plan, Reply> {
    let (replaces, _) = copy_options(arguments)?;
    if arguments[1] == arguments[2] {
        return Err(Reply::error(SAME_KEY));
    }
    transfer(arguments, false, replaces, Reply::from)
}

/// Gives the second key the value and the deadline of the first. `is_move` deletes the first key,
/// and `replaces` overwrites an existing second key. `reply` gets whether that happened.
fn transfer(
    arguments: &Arguments,
    is_move: bool,
    replaces: bool,
    reply: fn(bool) -> Reply,
) -> Result<Plan, Reply> {
    let (from, to) = (arguments[1].clone(), arguments[2].clone());
    Plan::optimistic([&arguments[1], &arguments[2]], move |txn| {
        if txn.get(&from)?.is_none() {
            return if is_move { Err(Reply::error("ERR no such key")) } else { Ok(reply(false)) };
        }
        if !replaces && txn.get(&to)?.is_some() {
            return Ok(reply(false));
        }
        if from != to {
            let (from, to) = (from.clone(), to.clone());
            write(txn, Operation::Transfer { from, to, copies: !is_move })?;
        }
        Ok(reply(true))
    })
}

fn keys(arguments: &Arguments) -> Result<Plan, Reply> {
    let pattern = Pattern::new(&arguments[1])?;
    Plan::optimistic([], move |txn| {
        let view = txn.view(pattern.prefix())?.clone();
        // `all_keys` fails only at a limit of the whole request, so the transaction aborts.
        let too_many = || Error::Invalid(TOO_MANY_KEYS.trim_start_matches("ERR ").into());
        all_keys(&view, &pattern).map_err(|_| txn.abort(too_many()).into())
    })
}

fn all_keys(view: &View, pattern: &Pattern) -> Result<Reply, Reply> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    let range = Range { prefix: pattern.prefix(), ..Range::default() };
    for entry in view.range(range).skip(usize::from(planted::has(Bug::SkippedKey))) {
        quota::step(1)?;
        if pattern.matches(entry.key()) {
            bytes += entry.key().len() + size_of::<Reply>();
            if bytes > MAX_KEYS_BYTES {
                return Err(Reply::error(TOO_MANY_KEYS));
            }
            quota::push(&mut found, Reply::bulk(entry.key()))?;
        }
    }
    Ok(Reply::Array(found))
}

/// The options of SCAN.
struct Scan {
    /// See [`ScanCursor`].
    cursor: u64,
    pattern: Pattern,
    count: usize,
    /// The wanted type in lower case, if only one is.
    of_type: Option<Vec<u8>>,
}

impl Scan {
    fn parse(arguments: &Arguments) -> Result<Self, Reply> {
        let cursor = std::str::from_utf8(&arguments[1]).ok().and_then(|text| text.parse().ok());
        let mut scan = Self {
            cursor: cursor.ok_or_else(|| Reply::error("ERR invalid cursor"))?,
            pattern: Pattern::all(),
            count: SCAN_COUNT,
            of_type: None,
        };
        for option in arguments[2..].chunks(2) {
            let [name, value] = option else { return Err(Reply::error(SYNTAX)) };
            match &name.to_ascii_lowercase()[..] {
                b"match" => scan.pattern = Pattern::new(value)?,
                b"count" => match integer(value)? {
                    count @ 1.. => scan.count = count as usize,
                    _ => return Err(Reply::error(SYNTAX)),
                },
                b"type" => scan.of_type = Some(value.to_ascii_lowercase()),
                _ => return Err(Reply::error(SYNTAX)),
            }
        }
        Ok(scan)
    }

    /// Returns the next cursor and the matching keys. The scan runs from the newest key to the
    /// oldest, so it ends however many keys are added. The cursor is valid on every node.
    fn read(&self, view: &View) -> Result<(u64, Vec<Reply>), Reply> {
        let mut found = Vec::new();
        if self.cursor == 0 && !self.pattern.prefix().is_empty() {
            let range = Range { prefix: self.pattern.prefix(), ..Range::default() };
            let few: Vec<_> = view.range(range).take(MAX_OF_PREFIX + 1).collect();
            if few.len() <= MAX_OF_PREFIX {
                few.iter().try_for_each(|entry| self.visit(entry, &mut found))?;
                return Ok((0, found));
            }
        }
        let (mut entries, mut cursor) = (view.after(ScanCursor(self.cursor)).fuse(), 0);
        for (entry, after) in entries.by_ref().take(self.count) {
            self.visit(&entry, &mut found)?;
            cursor = after.0;
        }
        Ok((entries.next().map_or(0, |_| cursor), found))
    }

    /// Adds a key to `found` if it matches.
    fn visit(&self, entry: &ViewEntry<'_>, found: &mut Vec<Reply>) -> Result<(), Reply> {
        quota::step(1)?;
        let name = entry.value_type().name().as_bytes();
        if self.of_type.as_ref().is_none_or(|wanted| wanted == name)
            && self.pattern.matches(entry.key())
        {
            quota::push(found, Reply::bulk(entry.key()))?;
        }
        Ok(())
    }
}

fn scan(arguments: &Arguments) -> Result<Plan, Reply> {
    let scan = Scan::parse(arguments)?;
    Plan::optimistic([], move |txn| {
        let view = txn.view(scan.pattern.prefix())?.clone();
        let (cursor, keys) = scan.read(&view)?;
        Ok(Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(keys)]))
    })
}

/// The partitions that can have the keys for which a command looks.
pub(crate) fn partitions_of(arguments: &Arguments) -> PartitionSet {
    let pattern = match &arguments[0].to_ascii_lowercase()[..] {
        b"keys" => Pattern::new(&arguments[1]).ok(),
        b"scan" => Scan::parse(arguments).ok().map(|scan| scan.pattern),
        _ => None,
    };
    pattern.map_or(PartitionSet::ALL, |pattern| PartitionSet::of_prefix(pattern.prefix()))
}

fn randomkey(_: &Arguments) -> Result<Plan, Reply> {
    Ok(Plan::Optimistic(Box::new(|txn, _| {
        let any = txn.view(b"")?.any(|below| rand::random_range(0..below));
        Ok(any.map_or(Reply::Null, |entry| Reply::bulk(entry.key())))
    })))
}

fn dbsize(_: &Arguments) -> Result<Plan, Reply> {
    Ok(Plan::Optimistic(Box::new(|txn, _| Ok(Reply::Integer(txn.keys()? as i64)))))
}

fn flushdb<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        check_flush(arguments)?;
        let keyspace = client.keyspace().clone();
        client.flush(keyspace).await?;
        client.node.tracking.changed_all();
        Ok(Reply::OK)
    }
    .boxed()
}

fn flushall<'a>(
    client: &'a mut Client,
    arguments: &'a Arguments,
) -> BoxFuture<'a, Result<Reply, Reply>> {
    async move {
        check_flush(arguments)?;
        // Only "default" and the keyspaces with a number as their name are Redis databases.
        let keyspaces = client.current_keyspaces().await?;
        let keyspaces = keyspaces.into_iter().map(|keyspace| keyspace.name);
        let numbers = keyspaces.filter(|name| number(name.as_bytes()).is_some());
        let all: Vec<_> =
            std::iter::once(DEFAULT_KEYSPACE_NAME.to_owned()).chain(numbers).collect();
        for name in &all {
            client.check_right(name, Right::Write)?;
        }
        for name in all {
            client.flush(name.try_into()?).await?;
            // Invalidates client-side caches after each database, because the next flush may fail.
            client.node.tracking.changed_all();
        }
        Ok(Reply::OK)
    }
    .boxed()
}

fn check_flush(arguments: &Arguments) -> Result<(), Reply> {
    match &arguments[1..] {
        [] => Ok(()),
        [how] if [&b"sync"[..], b"async"].iter().any(|known| how.eq_ignore_ascii_case(known)) => {
            Ok(())
        }
        _ => Err(Reply::error(SYNTAX)),
    }
}
