//! The declaration of a node's settings: each field of [`Settings`] is a flag of `larder serve`, a
//! variable and a key of the configuration file, with its help and its default.
//!
//! Later sources win: defaults, the TOML file, `LARDER_*` variables, flags. So clap does not apply
//! the defaults to a command line, and [`Given`] keeps what it has parsed until the file was read.

use std::{collections::BTreeMap, fmt, fs, ops::RangeInclusive, path::Path, path::PathBuf};

use clap::{ArgAction, ArgMatches, Args, Command, FromArgMatches, builder::Resettable};
use serde::{
    Deserialize, Deserializer,
    de::{self, value::MapDeserializer},
};

use super::{ByteSize, TimeSpan, suggest};
use crate::{
    error::{Error, Result},
    text,
};

/// Heartbeats that must fit in an election timeout. With fewer, one lost packet could cost the
/// leader.
const HEARTBEATS_PER_ELECTION: u64 = 3;
/// The most voters. Every write waits for a majority, so more would only add latency.
const MOST_VOTERS: u8 = 9;
/// The upper limit of all timeouts.
const MAX_TIMEOUT_MS: u64 = 600_000;
/// With less, a node would mostly write snapshots.
const MIN_SNAPSHOT_LOG_BYTES: ByteSize = ByteSize(1 << 20);
/// The least that the history's database needs to work.
pub const MIN_HISTORY_BYTES: u64 = 3 << 20;
/// With less, a node refuses every write: it always keeps 16 MiB free (`store::disk`).
const MIN_DISK_LIMIT: ByteSize = ByteSize(32 << 20);

/// The settings of a node. The names are those of the file's keys; flags have `-` for `_`.
///
/// Text stays text until all sources are combined, because a later source may replace a bad value.
#[derive(Debug, Clone, PartialEq, Eq, Args, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// This node's permanent name in the cluster: an ordinal or a DNS name [default: with
    /// --peer-template, the ordinal at the end of the hostname].
    #[arg(long, value_name = "NAME")]
    #[serde(deserialize_with = "text_or_number")]
    pub name: Option<String>,
    /// The peer address of every node, including this one: name=host:port, separated by commas.
    #[arg(long, value_name = "LIST")]
    #[serde(deserialize_with = "text_or_table")]
    pub peers: Option<String>,
    /// Instead of --peers: the host:port of any node's peer port, with {name} for its name.
    /// Resolved at every connection.
    #[arg(long, value_name = "TEXT")]
    pub peer_template: Option<String>,
    /// The 1 or 3 nodes that bootstrap the cluster, separated by commas. Only a node with a new
    /// data directory reads it [default: those of --scale-file; else the first three of --peers, or
    /// only the first if there are fewer].
    #[arg(long, value_name = "LIST")]
    #[serde(deserialize_with = "text_or_number")]
    pub seeds: Option<String>,
    /// A TOML file with seeds = "0,1,2" and replicas = 3, the desired number of nodes. Read
    /// whenever needed.
    #[arg(long, value_name = "FILE")]
    pub scale_file: Option<PathBuf>,
    /// The StatefulSet that this pod belongs to. Its replicas decide whether a stopping node leaves
    /// the cluster.
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub statefulset: Option<String>,
    /// The number of this node's shard. It never changes. See docs/shards.md.
    #[arg(long, value_name = "N", default_value = "0")]
    pub shard: u32,
    /// Client addresses of all shards, including this one: number=host:port, separated by commas.
    /// Name several nodes of each shard, or a DNS name for all of them [default: one shard].
    #[arg(long, value_name = "LIST")]
    pub shards: Option<String>,
    /// How many shards hold data, from shard 0 on. The others are drained. It takes effect once all
    /// voters of shard 0 have the same value [default: that of --scale-file; else all of --shards].
    #[arg(long, value_name = "N")]
    pub active_shards: Option<u32>,
    /// Let a drain evict keys of a spread keyspace that does not fit into the active shards.
    /// Otherwise the drain waits. Set it on all voters of shard 0.
    #[arg(long, value_name = "true|false", action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true",
          default_value = "false", hide_default_value = true)]
    pub drain_evicts: bool,
    /// Keyspaces to create, and to keep at their max memory and eviction policy:
    /// `name:size:policy[:shard]`, separated by commas, such as jobs:16Mi:noeviction. Removing one
    /// deletes nothing.
    #[arg(long, value_name = "LIST")]
    pub keyspaces: Option<String>,
    /// On shard 0: keyspaces to spread once they exist, `name[:split-multi]`, separated by
    /// commas. It acts as `larder keyspace spread --force`. Removing one changes nothing.
    #[arg(long, value_name = "LIST")]
    pub spread_keyspaces: Option<String>,
    /// The maximum number of voters: odd, 1 to 9. Other members are learners, which hold the data
    /// and serve reads.
    #[arg(long, value_name = "N", default_value = "5")]
    pub max_voters: u8,
    /// Let followers answer lease reads from their own memory. Writes then wait for these
    /// followers, and pause for half a second if one dies. Set it on all voters.
    #[arg(long, value_name = "true|false", action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true",
          default_value = "false", hide_default_value = true)]
    pub read_leases: bool,
    /// Join as a read replica, for another region: a member that holds the data and never votes. A
    /// data directory keeps this role.
    #[arg(long, value_name = "true|false", action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true",
          default_value = "false", hide_default_value = true)]
    pub read_replica: bool,
    /// The directory for the log, snapshots and identity. Each node needs its own.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// A file outside the data directory, in which this node records its cluster. If its disk is
    /// missing at startup, the node then waits for the disk or for other members, and does not
    /// bootstrap a new cluster until the file is deleted.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub bootstrap_record: Option<PathBuf>,
    /// Empty the data directory at every start. The node then joins as a new member and copies the
    /// data from the others.
    #[arg(long, value_name = "true|false", action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true",
          default_value = "false", hide_default_value = true)]
    pub ephemeral: bool,
    /// What an --ephemeral node does if it is the only one left and all other voters were replaced:
    /// wait for an operator, or recover as a new cluster with its data.
    #[arg(long, value_name = "RULE", default_value = "wait")]
    pub on_majority_lost: String,
    /// The addresses of the pod, separated by commas. If one of them is an IPv6 address, the ports
    /// listen on `[::]` by default.
    #[arg(long, value_name = "LIST")]
    #[serde(skip)]
    pub pod_ips: Option<String>,
    /// The address on which to listen for clients [default: 0.0.0.0:7400].
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub client_addr: Option<String>,
    /// The address on which to listen for other nodes [default: 0.0.0.0:7401].
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub peer_addr: Option<String>,
    /// The address on which to serve probes, metrics and the status page [default: 0.0.0.0:7402].
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub http_addr: Option<String>,
    /// The address on which to listen for Redis clients, or none [default: port 6379 at the address
    /// of --client-addr].
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub redis_addr: Option<String>,
    /// The address on which to listen for Redis Cluster clients. A port without a host uses the
    /// address of --client-addr [default: none].
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub redis_cluster_addr: Option<String>,
    /// Whether Redis clients may run any Lua script, and not only those of known libraries.
    #[arg(long, value_name = "true|false", action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true",
          default_value = "true")]
    pub redis_scripts: bool,
    /// The read consistency for Redis clients: linearizable, lease or local.
    #[arg(long, value_name = "LEVEL", default_value = "linearizable")]
    pub redis_consistency: String,
    /// The address at which clients reach this node [default: its peer host and the client port].
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_client: Option<String>,
    /// The directory of keys. The flag belongs to every command.
    #[arg(skip)]
    pub keys_dir: Option<PathBuf>,
    /// The Kubernetes Secret with the credentials, to copy to --keys-dir. The first node creates
    /// it.
    #[arg(long, value_name = "NAMESPACE/NAME")]
    pub keys_secret: Option<String>,
    /// The name in certificates that this node makes. The flag belongs to every command.
    #[arg(skip)]
    pub tls_name: Option<String>,
    /// A TOML file with roles, their tokens and their permissions. docs/security.md has the format.
    #[arg(long, value_name = "FILE")]
    pub access_file: Option<PathBuf>,
    /// Who may connect without TLS although the node has credentials: none, clients, or all.
    /// Clients still need a token. Use `all` only while adding credentials to a running cluster:
    /// other nodes, and clients without a token, may do everything as before.
    #[arg(long, value_name = "WHO", default_value = "none")]
    pub plaintext: String,
    /// Start without TLS and authentication on an address that other hosts can reach. Anyone who
    /// connects may then read, change and stop everything.
    #[arg(long, value_name = "true|false", action = ArgAction::Set,
          num_args = 0..=1, require_equals = true, default_missing_value = "true",
          default_value = "false", hide_default_value = true)]
    pub insecure: bool,
    /// A TOML file with the same settings, named with _ instead of -.
    #[arg(long, value_name = "FILE")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// The log level: error, warn, info, debug or trace, optionally by module:
    /// info,larder::raft=debug.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log_level: String,
    /// The log format: text or json.
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub log_format: String,
    /// The memory limit in bytes or with a unit: 512Mi, 2Gi [default: the cgroup's limit, if any].
    #[arg(long, value_name = "BYTES")]
    pub memory_limit: Option<ByteSize>,
    /// The maximum size of the data directory, in bytes or with a unit. Larder refuses writes
    /// before it exceeds this size [default: all of its filesystem].
    #[arg(long, value_name = "BYTES")]
    pub disk_limit: Option<ByteSize>,
    /// Take a snapshot after this many bytes of log.
    #[arg(long, value_name = "BYTES", default_value = "64Mi")]
    pub snapshot_log_bytes: ByteSize,
    /// The maximum size of the event history, which larder events shows.
    #[arg(long, value_name = "BYTES", default_value = "16Mi")]
    pub history_bytes: ByteSize,
    /// Days of event history to keep.
    #[arg(long, value_name = "DAYS", default_value = "30")]
    pub history_days: u32,
    /// Milliseconds between the leader's heartbeats.
    #[arg(long, value_name = "MS", default_value = "100")]
    pub heartbeat_ms: u64,
    /// The minimum election timeout in milliseconds, counted from the end of the leader's lease.
    #[arg(long, value_name = "MS", default_value = "500")]
    pub election_timeout_min_ms: u64,
    /// The maximum election timeout in milliseconds. Also the length of the leader's lease.
    #[arg(long, value_name = "MS", default_value = "700")]
    pub election_timeout_max_ms: u64,
    /// After a scale-down, remove a surplus member once it is unreachable for this many
    /// milliseconds.
    #[arg(long, value_name = "MS", default_value = "60000")]
    pub retire_after_ms: u64,
    /// The most connections to each client port. 0: one for each 100 KiB of the memory limit, from
    /// 4096 to 65536; without a memory limit, 10000.
    #[arg(long, value_name = "N", default_value = "0")]
    pub max_connections: u32,
    /// The most key ranges of all watches, plus calls that wait for a lock or a fill. 0: one for
    /// each 256 KiB of the memory limit, from 2048 to 16384.
    #[arg(long, value_name = "N", default_value = "0")]
    pub max_watches: u32,
    /// Ask gRPC clients to reconnect after about this time, such as 10m, which spreads them over
    /// the nodes. Calls in progress finish, and watches resume. 0: never.
    #[arg(long, value_name = "TIME", default_value = "0")]
    pub max_connection_age: TimeSpan,
    /// How long an upgraded cluster can roll back to the earlier release: 90m, 24h, 7days. It then
    /// uses all features of the new one. 0: as soon as all nodes are upgraded. See larder upgrade.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    pub upgrade_hold: TimeSpan,
    /// Do without these routes and aids, to test or measure the others.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', hide = true)]
    #[serde(skip)]
    pub routes_off: Vec<crate::shortcuts::Shortcut>,
    /// Run with this bug, to test the tests.
    #[cfg(debug_assertions)]
    #[arg(long, value_name = "BUG", hide = true)]
    #[serde(skip)]
    pub plant: Option<crate::planted::Bug>,
    /// Shrink internal thresholds by this seed, so that tests reach the slow paths.
    #[cfg(debug_assertions)]
    #[arg(long, value_name = "SEED", hide = true)]
    #[serde(skip)]
    pub threshold_seed: Option<u64>,
}

impl Default for Settings {
    /// The defaults that the fields declare, whatever the variables say.
    fn default() -> Self {
        Self::augment_args(Command::new(""))
            .no_binary_name(true)
            .try_get_matches_from([""; 0])
            .and_then(|matches| Self::from_arg_matches(&matches))
            .expect("every default is valid")
    }
}

impl Settings {
    /// The keys of a file, in the order of the fields. serde lists them only in the error for an
    /// unknown key, so this provokes that error.
    pub fn keys() -> &'static [&'static str] {
        let unknown = MapDeserializer::<_, KnownKeys>::new([("", "")].into_iter());
        Self::deserialize(unknown).map_or_else(|known| known.0, |_| &[])
    }

    /// Reads a TOML file.
    ///
    /// # Errors
    /// `Unavailable` if the file cannot be read. `Invalid` if it is not TOML, has an unknown key,
    /// or has a value of the wrong type.
    pub fn from_file(path: &Path) -> Result<Self> {
        // The file may be on a disk that is mounted later.
        let text = fs::read(path).and_then(text::decode).map_err(|error| {
            Error::Unavailable(format!(
                "cannot read the configuration file {}: {error}",
                path.display()
            ))
        })?;
        Self::from_toml(&text, &path.display().to_string())
    }

    /// Reads TOML. Errors refer to the source as `file`.
    ///
    /// # Errors
    /// As [`Self::from_file`].
    pub fn from_toml(text: &str, file: &str) -> Result<Self> {
        let invalid = |error: &dyn fmt::Display| {
            Error::Invalid(format!("{file}: {}", error.to_string().trim_end()))
        };
        let table: toml::Table = text.parse().map_err(|error: toml::de::Error| invalid(&error))?;
        let known = Self::keys();
        if let Some(key) = table.keys().find(|key| !known.contains(&key.as_str())) {
            let nearest = suggest::nearest(key, known);
            return Err(Error::Invalid(format!(
                "{file}: unknown key `{key}`; did you mean `{nearest}`?"
            )));
        }
        // Parse the text, not the table, so that errors name the line.
        toml::from_str(text).map_err(|error| invalid(&error))
    }

    /// Checks the ranges of the numbers, and that the timeouts suit each other.
    pub(super) fn check(&self) -> Result<()> {
        let invalid = |sentence: String| Err(Error::Invalid(sentence));
        if self.max_voters.is_multiple_of(2) || self.max_voters > MOST_VOTERS {
            return invalid(format!(
                "max_voters = {}: give an odd number from 1 to {MOST_VOTERS}; an even one \
                 tolerates no more failures than the odd one below it",
                self.max_voters
            ));
        }
        within("heartbeat_ms", self.heartbeat_ms, 1..=MAX_TIMEOUT_MS)?;
        let (min, max) = (self.election_timeout_min_ms, self.election_timeout_max_ms);
        let needed = self.heartbeat_ms.saturating_mul(HEARTBEATS_PER_ELECTION);
        if min < needed {
            return invalid(format!(
                "election_timeout_min_ms = {min}: it must be at least {HEARTBEATS_PER_ELECTION} \
                 times heartbeat_ms ({}), so {needed} or more",
                self.heartbeat_ms
            ));
        }
        if max <= min || max > MAX_TIMEOUT_MS {
            return invalid(format!(
                "election_timeout_max_ms = {max}: it must be above election_timeout_min_ms \
                 ({min}) and at most {MAX_TIMEOUT_MS}"
            ));
        }
        at_least("snapshot_log_bytes", Some(self.snapshot_log_bytes), MIN_SNAPSHOT_LOG_BYTES)?;
        at_least("history_bytes", Some(self.history_bytes), ByteSize(MIN_HISTORY_BYTES))?;
        for (name, most) in
            [("max_connections", self.max_connections), ("max_watches", self.max_watches)]
        {
            if most > 0 {
                within(name, most.into(), 128..=1_000_000)?;
            }
        }
        within("history_days", self.history_days.into(), 1..=3650)?;
        at_least("disk_limit", self.disk_limit, MIN_DISK_LIMIT)
    }
}

fn within(key: &str, value: u64, range: RangeInclusive<u64>) -> Result<()> {
    if range.contains(&value) {
        return Ok(());
    }
    let (least, most) = range.into_inner();
    Err(Error::Invalid(format!("{key} = {value}: give {least} to {most}")))
}

/// Checks a size, if it is given.
pub(super) fn at_least(key: &str, size: Option<ByteSize>, least: ByteSize) -> Result<()> {
    match size {
        Some(ByteSize(size)) if size < least.0 => Err(Error::Invalid(format!(
            "{key} = {size}: give {} ({}Mi) or more",
            least.0,
            least.0 >> 20
        ))),
        _ => Ok(()),
    }
}

/// The flags and variables of `larder serve`.
#[derive(Debug, Clone)]
pub struct Given(ArgMatches);

impl Given {
    /// Combines them with the configuration file, if one is given.
    ///
    /// # Errors
    /// As [`Settings::from_file`].
    pub fn settings(&self) -> Result<Settings> {
        let given = self.without_file()?;
        match &given.config {
            Some(file) => self.over(Settings::from_file(file)?),
            None => Ok(given),
        }
    }

    /// Only the flags and variables.
    ///
    /// # Errors
    /// `Invalid` if a value is.
    pub fn without_file(&self) -> Result<Settings> {
        self.over(Settings::default())
    }

    /// Overrides `settings` with the flags and variables that were given.
    fn over(&self, mut settings: Settings) -> Result<Settings> {
        let updated = settings.update_from_arg_matches(&self.0);
        updated.map(|()| settings).map_err(|error| Error::Invalid(error.to_string()))
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0 = matches.clone();
        Ok(())
    }
}

impl Args for Given {
    /// Adds the `LARDER_*` variable of each flag. Moves each default from clap into the help text,
    /// so that the matches have only the settings that are given.
    fn augment_args(command: Command) -> Command {
        Settings::augment_args_for_update(command).mut_args(|argument| {
            let variable = format!("LARDER_{}", argument.get_id().as_str().to_uppercase());
            let argument = argument.env(variable);
            let help = match (argument.get_help(), argument.get_default_values()) {
                (Some(help), [default]) if !argument.is_hide_default_value_set() => {
                    format!("{help} [default: {}]", default.display())
                }
                _ => return argument.default_value(Resettable::Reset),
            };
            argument.help(help).default_value(Resettable::Reset)
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// A deserialization error that only captures serde's list of the known keys.
#[derive(Debug)]
struct KnownKeys(&'static [&'static str]);

impl de::Error for KnownKeys {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self(&[])
    }

    fn unknown_field(_: &str, known: &'static [&'static str]) -> Self {
        Self(known)
    }
}

impl std::error::Error for KnownKeys {}

impl fmt::Display for KnownKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

/// A member name is text, but most names are numbers, which TOML treats as another type.
fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a name, such as 0 or \"0\"")]
    enum Form {
        Number(u64),
        Text(String),
    }
    Ok(Some(match Form::deserialize(deserializer)? {
        Form::Number(number) => number.to_string(),
        Form::Text(text) => text,
    }))
}

/// Converts a list of peers to the text that the flag takes.
fn text_or_table<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "peers: give \"name=host:port,...\" or a table of name = \"host:port\""
    )]
    enum Form {
        Text(String),
        Table(BTreeMap<String, String>),
    }
    Ok(Some(match Form::deserialize(deserializer)? {
        Form::Text(text) => text,
        Form::Table(table) => {
            let peers: Vec<String> =
                table.iter().map(|(name, address)| format!("{name}={address}")).collect();
            peers.join(",")
        }
    }))
}
