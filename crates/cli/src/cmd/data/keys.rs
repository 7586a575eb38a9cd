//! `get`, `set`, `del`, `incr` and `touch`: commands for single keys.

use std::{
    ffi::OsString,
    io::{self, Read},
    os::unix::ffi::OsStringExt,
    pin::pin,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use serde_json::{Map, Value};

use crate::{
    client::{
        AnyEntry, AnyValue, Client, ClientError, Condition, DeleteOptions, IncrementOptions,
        SetOptions, Ttl, TtlChange, Versioned,
    },
    cmd::{
        Failure, Printer,
        flags::{self, InKeyspace, ReadFlags, shown_ttl, ttl_ms},
        output::{no_wildcard, parts_text, put_any, put_bytes, shown},
    },
    state::LARGEST_VALUE_BYTES,
};

/// How many keys of one command are read or deleted at the same time.
const AT_ONCE: usize = 16;

/// Read one or more keys.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Prints the value and a newline to standard output, and nothing else. A hash, a set, a sorted set or
a list is printed as one line for each field or element. The exit code is 3 if the key does not
exist.

Several keys are printed in the order of the command. A missing one is left out, and named on
standard error; the exit code is then 3. With --output json, each key has its own line. The keys are
read one by one: larder txn reads them all at the same revision.

Examples:
  larder get greeting
  larder get first second third
  larder get picture --raw > picture.png  without the newline at the end
  larder get greeting --output json       also has the version and the revision
  larder get greeting --verbose           also prints version and expiry to standard error
  larder get greeting --local --endpoints 127.0.0.1:7410    what that node has; may be stale
  larder get greeting --local --min-revision 9              the same, at revision 9 or later
  larder get greeting --consistency lease                   never stale if clocks run evenly")]
pub struct GetArgs {
    /// The keys.
    #[arg(allow_negative_numbers = true, value_name = "KEY", required = true)]
    pub keys: Vec<OsString>,
    /// Print exactly the value, without a newline after it.
    #[arg(long)]
    pub raw: bool,
    /// Short for --consistency local.
    #[arg(long)]
    pub local: bool,
    /// Also print the version, revision and expiry to standard error.
    #[arg(long, short)]
    pub verbose: bool,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
    /// The read consistency.
    #[command(flatten)]
    pub read: ReadFlags,
}

/// Write a key.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Returns once a majority of the nodes has the value on disk. The exit code is 3 if a condition does
not hold.

Examples:
  larder set greeting hello
  larder set picture - < picture.png      read the value from standard input, unchanged
  larder set token 1 --ttl 300ms          expires after 300 ms; without --ttl a key stays
  larder set token 2 --keep-ttl           keeps the current expiry
  larder set lock me --if-absent          only if the key does not exist
  larder set greeting bye --if-version 7 --return-previous
  larder set balance -5
  larder set -- -key- -value-             use -- before other text that starts with a dash")]
pub struct SetArgs {
    /// The key, 1 to 4096 bytes.
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
    /// The value; `-` reads standard input.
    #[arg(allow_negative_numbers = true)]
    pub value: OsString,
    /// Time until the key expires: 300ms, 5m, 1day.
    #[arg(long, value_name = "TIME", value_parser = flags::ttl, conflicts_with = "keep_ttl")]
    pub ttl: Option<Duration>,
    /// Keep the key's current expiry. A new key does not expire.
    #[arg(long)]
    pub keep_ttl: bool,
    /// Only if the key does not exist.
    #[arg(long, conflicts_with_all = ["if_present", "if_version"])]
    pub if_absent: bool,
    /// Only if the key exists.
    #[arg(long, conflicts_with = "if_version")]
    pub if_present: bool,
    /// Only if the key exists at this version.
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    /// Print the previous value to standard output.
    #[arg(long)]
    pub return_previous: bool,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Delete one or more keys.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The exit code is 3 if the key does not exist or has another version.

Of several keys, all that exist are deleted, one by one. A missing one is named on standard error;
the exit code is then 3. After an error, run the command again to delete the rest.

Examples:
  larder del greeting
  larder del first second third
  larder del greeting --if-version 7")]
pub struct DelArgs {
    /// The keys.
    #[arg(allow_negative_numbers = true, value_name = "KEY", required = true)]
    pub keys: Vec<OsString>,
    /// Only if the key is at this version. Not for several keys.
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u64).range(1..))]
    pub if_version: Option<u64>,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Increment an integer.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The key holds a 64-bit number as decimal text. Prints the sum. If the connection breaks and the
outcome is unknown, the command does not retry: read the key first.

Examples:
  larder incr visits
  larder incr stock -3
  larder incr ticket 1 --initial 1000     a missing key counts as 1000 before adding
  larder incr rate:17 --ttl 1m            a new key expires after a minute")]
pub struct IncrArgs {
    /// The key.
    #[arg(allow_negative_numbers = true)]
    pub key: OsString,
    /// The number to add; may be negative.
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub delta: i64,
    /// The value of a missing key before adding [default: 0].
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    pub initial: Option<i64>,
    /// Time until a new key expires. An existing key keeps its expiry.
    #[arg(long, value_name = "TIME", value_parser = flags::ttl)]
    pub ttl: Option<Duration>,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Change the TTL of a key.
#[derive(Debug, Clone, Args)]
#[command(
    group = clap::ArgGroup::new("change").required(true).args(["ttl", "extend", "remove"]),
    after_help = "\
The value and version stay the same. The exit code is 3 if the key does not exist.

Examples:
  larder touch token --ttl 5m             expires in five minutes
  larder touch token --extend 1m          expires a minute later than before
  larder touch token --remove             does not expire
  larder touch token --ttl 5m --value     also prints the value"
)]
pub struct TouchArgs {
    /// The key.
    pub key: OsString,
    /// Expire after this time from now: 300ms, 5m, 1day.
    #[arg(long, value_name = "TIME", value_parser = flags::ttl)]
    pub ttl: Option<Duration>,
    /// Expire this much later. A key without an expiry stays without one.
    #[arg(long, value_name = "TIME", value_parser = flags::ttl)]
    pub extend: Option<Duration>,
    /// Do not expire.
    #[arg(long)]
    pub remove: bool,
    /// Print the value to standard output.
    #[arg(long)]
    pub value: bool,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

fn bytes(argument: OsString) -> Bytes {
    argument.into_vec().into()
}

/// Sends a request for each key, several at a time. Returns the answers in the order of the keys.
fn each<T, F>(
    keys: Vec<OsString>,
    request: impl Fn(Bytes) -> F,
) -> impl Stream<Item = Result<(Bytes, T), ClientError>>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let requests = keys.into_iter().map(bytes).map(move |key| {
        let answer = request(key.clone());
        async move { Ok((key, answer.await?)) }
    });
    stream::iter(requests).buffered(AT_ONCE)
}

/// Runs `get`.
pub(crate) async fn get(client: &Client, printer: Printer, args: GetArgs) -> Result<(), Failure> {
    let consistency = args.read.consistency(args.local)?;
    let client = args.keyspace.of(client);
    let mut answers = pin!(each(args.keys, |key| client.get_any(key, consistency)));
    let mut absent = Vec::new();
    while let Some((key, found)) = answers.try_next().await? {
        let Some(AnyEntry { value, version, ttl, revision, .. }) = found else {
            absent.push(key);
            continue;
        };
        if printer.is_json() {
            let mut answer = object(&key);
            put_any(&mut answer, &value);
            answer.insert("version".into(), version.into());
            if let Some(ttl) = ttl {
                answer.insert("ttl_ms".into(), ttl_ms(ttl).into());
            }
            answer.insert("revision".into(), revision.into());
            printer.json(&answer.into())?;
            continue;
        }
        if args.verbose {
            let (key, expires) = (shown(&key), shown_ttl(ttl));
            printer.note(&format!("{key}: version {version}, {expires}; at revision {revision}"));
        }
        let text = match (parts_text(&value), value) {
            (None, AnyValue::String(value)) => value,
            (parts, _) => parts.unwrap_or_default().join("\n").into(),
        };
        if args.raw { printer.raw(&text) } else { printer.bytes(&text) }?;
    }
    all_exist(&absent)
}

/// Runs `set`.
pub(crate) async fn set(client: &Client, printer: Printer, args: SetArgs) -> Result<(), Failure> {
    let value = if args.value == "-" { read_value()? } else { bytes(args.value) };
    let condition = match args.if_version {
        Some(version) => Condition::IfVersion(version),
        None if args.if_absent => Condition::IfAbsent,
        None if args.if_present => Condition::IfPresent,
        None => Condition::None,
    };
    let ttl = match args.ttl {
        Some(ttl) => Ttl::After(ttl),
        None if args.keep_ttl => Ttl::Keep,
        None => Ttl::Never,
    };
    let options = SetOptions { condition, ttl, return_previous: args.return_previous };
    let key = bytes(args.key);
    let set = args.keyspace.of(client).set_with(key.clone(), value, options).await?;
    if !printer.is_json() {
        printer.note(&format!("set {} at version {}", shown(&key), set.version));
        return set.previous.map_or(Ok(()), |previous| printer.bytes(&previous.value));
    }
    let mut answer = object(&key);
    answer.insert("version".into(), set.version.into());
    answer.insert("revision".into(), set.header.revision.into());
    if args.return_previous {
        answer.insert("previous".into(), set.previous.map_or(Value::Null, previous));
    }
    printer.json(&answer.into())
}

/// Runs `del`.
pub(crate) async fn del(client: &Client, printer: Printer, args: DelArgs) -> Result<(), Failure> {
    if args.if_version.is_some() && args.keys.len() > 1 {
        return Err(Failure::Usage(
            "--if-version is for a single key, because each key has its own version; run the \
             command once for each key"
                .into(),
        ));
    }
    let options = DeleteOptions { if_version: args.if_version, return_previous: false };
    let client = args.keyspace.of(client);
    let mut answers = pin!(each(args.keys, |key| client.delete_with(key, options)));
    let mut absent = Vec::new();
    while let Some((key, deleted)) = answers.try_next().await? {
        let revision = deleted.header.revision;
        if !deleted.deleted {
            absent.push(key);
        } else if printer.is_json() {
            let mut answer = object(&key);
            answer.insert("deleted".into(), true.into());
            answer.insert("revision".into(), revision.into());
            printer.json(&answer.into())?;
        } else {
            printer.note(&format!("deleted {} at revision {revision}", shown(&key)));
        }
    }
    all_exist(&absent)
}

/// Runs `incr`.
pub(crate) async fn incr(client: &Client, printer: Printer, args: IncrArgs) -> Result<(), Failure> {
    let key = bytes(args.key);
    let options = IncrementOptions { initial: args.initial, ttl: args.ttl };
    let sum = args.keyspace.of(client).increment_with(key.clone(), args.delta, options).await?;
    if !printer.is_json() {
        return printer.bytes(sum.value.to_string().as_bytes());
    }
    let mut answer = object(&key);
    answer.insert("value".into(), sum.value.into());
    answer.insert("version".into(), sum.version.into());
    answer.insert("revision".into(), sum.header.revision.into());
    printer.json(&answer.into())
}

/// Runs `touch`.
pub(crate) async fn touch(
    client: &Client,
    printer: Printer,
    args: TouchArgs,
) -> Result<(), Failure> {
    let key = bytes(args.key);
    let change = match (args.ttl, args.extend) {
        (Some(ttl), _) => TtlChange::Set(ttl),
        (None, Some(time)) => TtlChange::Extend(time),
        (None, None) => TtlChange::Remove,
    };
    let client = args.keyspace.of(client);
    let touched = match args.value {
        true => client.get_and_touch(key.clone(), change).await?,
        false => client.touch(key.clone(), change).await?,
    };
    if !touched.found {
        return Err(missing(&key));
    }
    if !printer.is_json() {
        printer.note(&format!("{} {}", shown(&key), shown_ttl(touched.ttl)));
        return touched.value.map_or(Ok(()), |found| printer.bytes(&found.value));
    }
    let mut answer = object(&key);
    if let Some(found) = touched.value {
        put_bytes(&mut answer, "value", &found.value);
        answer.insert("version".into(), found.version.into());
    }
    answer.insert("ttl_ms".into(), touched.ttl.map_or(Value::Null, |ttl| ttl_ms(ttl).into()));
    answer.insert("revision".into(), touched.header.revision.into());
    printer.json(&answer.into())
}

/// Fails if a key was missing.
fn all_exist(absent: &[Bytes]) -> Result<(), Failure> {
    match absent {
        [] => Ok(()),
        [key] => Err(missing(key)),
        keys => {
            let keys: Vec<_> = keys.iter().map(|key| shown(key)).collect();
            Err(Failure::NotFound(format!("these keys do not exist: {}", keys.join(", "))))
        }
    }
}

fn missing(key: &[u8]) -> Failure {
    let missing = format!("the key {} does not exist", shown(key));
    Failure::NotFound(match no_wildcard(key) {
        Some(_) => format!(
            "{missing}; keys have no wildcards: larder scan and delete-prefix take a prefix"
        ),
        None => missing,
    })
}

fn object(key: &[u8]) -> Map<String, Value> {
    let mut object = Map::new();
    put_bytes(&mut object, "key", key);
    object
}

fn previous(previous: Versioned) -> Value {
    let mut object = Map::new();
    put_bytes(&mut object, "value", &previous.value);
    object.insert("version".into(), previous.version.into());
    object.into()
}

/// Reads a value from standard input, up to the size limit.
fn read_value() -> Result<Bytes, Failure> {
    let mut value = Vec::new();
    let most = LARGEST_VALUE_BYTES as u64;
    io::stdin()
        .lock()
        .take(most + 1)
        .read_to_end(&mut value)
        .map_err(|error| Failure::Io { what: "cannot read standard input".into(), error })?;
    if value.len() > LARGEST_VALUE_BYTES {
        return Err(Failure::Input(format!(
            "standard input exceeds the limit for values ({LARGEST_VALUE_BYTES} bytes); split it \
             over several keys"
        )));
    }
    Ok(value.into())
}
