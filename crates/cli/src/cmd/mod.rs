//! The commands that are clients of a cluster, and what all commands share: the global flags,
//! output, and failures.
//!
//! The commands are in `data` (keys), `transfer` (backup, dump, import), `admin` (the cluster) and
//! [`mod@bench`]. `src/cmd/mod.rs` has the rules that all commands follow.

mod admin;
pub mod bench;
mod data;
mod databases;
mod failure;
mod flags;
pub mod output;
mod progress;
pub mod signals;
mod transfer;
pub mod variables;

use std::{env, path::PathBuf, str::FromStr, time::Duration};

use clap::{Args, Subcommand};
use futures::future::LocalBoxFuture;

pub use admin::check::CheckArgs;
pub use admin::events::{EventsArgs, Since};
pub use admin::keyspace::{KeyspaceArgs, KeyspaceVerb, LimitsArgs, LimitsVerb, PolicyName};
pub use admin::keyspace_move::MoveArgs;
pub use admin::keyspace_spread::SpreadArgs;
pub use admin::member::{MemberArgs, MemberVerb};
pub use admin::recover::RecoverArgs;
pub use admin::session::{SessionArgs, SessionVerb};
pub use admin::status::TransferLeaderArgs;
pub use admin::upgrade::{UpgradeArgs, UpgradeVerb};
pub use data::hotkeys::HotkeysArgs;
pub use data::keys::{DelArgs, GetArgs, IncrArgs, SetArgs, TouchArgs};
pub use data::lock::LockArgs;
pub use data::lock_guard::LockGuardArgs;
pub use data::scan::{DeletePrefixArgs, ScanArgs};
pub use data::txn::TxnArgs;
pub use data::txn_file::{Problem, TxnFileError};
pub use data::watch::WatchArgs;
pub use failure::{Exit, Failure};
pub use flags::{ConsistencyName, InKeyspace, ReadFlags};
pub use output::{Output, Printer};
pub use transfer::backup::BackupArgs;
pub use transfer::backup_list::SelectBackupsArgs;
pub use transfer::dump::DumpArgs;
pub use transfer::import::{ImportArgs, SourceAddress, percent_decoded, without_password};
pub use transfer::load::LoadArgs;
pub use transfer::restore::{RestoreArgs, Selected};

use self::{
    admin::{check, events, keyspace, member, recover, session, shards, status, upgrade},
    data::{hotkeys, keys, lock, lock_guard, scan, txn, watch},
    transfer::{backup, backup_list, dump, import, load, restore, scan_parts::Scanner},
};
use crate::{
    client::{Client, ClientError, ClientKeys, Endpoint, Options},
    error::Error,
};

/// Flags that every command accepts. Some commands ignore a few of them.
#[derive(Debug, Clone, Args)]
pub struct Global {
    /// The nodes to connect to: host:port or http://host:port, separated by commas. One reachable
    /// node is enough.
    #[arg(
        long,
        global = true,
        env = "LARDER_ENDPOINTS",
        default_value = "127.0.0.1:7400",
        value_name = "LIST",
        help_heading = "Connection and output"
    )]
    pub endpoints: Endpoints,
    /// The credentials directory that larder init-keys made. A client needs ca.crt, and token or
    /// admin-token. For nodes on this host, the environment variable LARDER_TOKEN is enough.
    #[arg(
        long,
        global = true,
        env = "LARDER_KEYS_DIR",
        value_name = "DIR",
        help_heading = "Connection and output"
    )]
    pub keys_dir: Option<PathBuf>,
    /// The name in the nodes' TLS certificate [default: larder].
    #[arg(
        long,
        global = true,
        env = "LARDER_TLS_NAME",
        value_name = "NAME",
        help_heading = "Connection and output"
    )]
    pub tls_name: Option<String>,
    /// Time limit for a request, including retries: 500ms, 5s, 1m.
    #[arg(
        long,
        global = true,
        env = "LARDER_TIMEOUT",
        default_value = "5s",
        value_name = "TIME",
        value_parser = positive_duration,
        help_heading = "Connection and output"
    )]
    pub timeout: Duration,
    /// The format of results and errors.
    #[arg(
        long,
        global = true,
        env = "LARDER_OUTPUT",
        value_enum,
        default_value = "text",
        value_name = "FORMAT",
        help_heading = "Connection and output"
    )]
    pub output: Output,
    /// Whether --endpoints was typed, and did not come from its variable.
    #[arg(skip)]
    pub endpoints_typed: bool,
    /// The same for --keys-dir.
    #[arg(skip)]
    pub keys_dir_typed: bool,
}

/// A list of endpoints in one argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoints(pub Vec<Endpoint>);

impl FromStr for Endpoints {
    type Err = ClientError;

    fn from_str(text: &str) -> Result<Self, ClientError> {
        Endpoint::list(text).map(Self)
    }
}

// No documentation comment, because clap would show it in the help of `larder`.
#[allow(missing_docs)]
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Read one or more keys.
    Get(GetArgs),
    /// Write a key.
    Set(SetArgs),
    /// Delete one or more keys.
    #[command(visible_alias = "delete")]
    Del(DelArgs),
    /// Increment an integer.
    Incr(IncrArgs),
    /// Change the TTL of a key.
    Touch(TouchArgs),
    /// List the keys of a range.
    Scan(ScanArgs),
    /// Print changes to keys as they happen.
    Watch(WatchArgs),
    /// Show the busiest and the largest keys.
    Hotkeys(HotkeysArgs),
    /// Run a command while holding a distributed lock.
    Lock(LockArgs),
    /// End the command of a `larder lock` that was killed.
    #[command(hide = true)]
    LockGuard(LockGuardArgs),
    /// Delete all keys with a prefix.
    DeletePrefix(DeletePrefixArgs),
    /// Run one of two lists of operations atomically, depending on conditions.
    Txn(TxnArgs),
    /// Import keys from JSON lines.
    Load(LoadArgs),
    /// Export keys as JSON lines.
    Dump(DumpArgs),
    /// Copy keys from Redis, Valkey or Dragonfly.
    Import(Box<ImportArgs>),
    /// Back up the whole cluster to a file.
    Backup(BackupArgs),
    /// Restore a backup into a running cluster.
    Restore(RestoreArgs),
    /// Choose among the backups in an object store.
    #[command(hide = true)]
    SelectBackups(SelectBackupsArgs),
    /// List, create, change, move and drop keyspaces.
    Keyspace(KeyspaceArgs),
    /// Show the shards: their keyspaces, how full they are, and what is moving.
    Shards,
    /// Show and set memory limits.
    Limits(LimitsArgs),
    /// List and close the sessions of all clients.
    Session(SessionArgs),
    /// Show the status of every node.
    Status,
    /// Show the event history of the nodes.
    Events(EventsArgs),
    /// Show and change the members of the cluster.
    Member(MemberArgs),
    /// Transfer leadership to another node.
    TransferLeader(TransferLeaderArgs),
    /// Show and finish an upgrade.
    Upgrade(UpgradeArgs),
    /// Check the whole cluster: every node, the leader, and a write that is read back everywhere.
    Check(CheckArgs),
    /// Turn a node that survived the loss of a majority into a new cluster.
    Recover(RecoverArgs),
    /// Run a load test and report throughput, latencies and the bottleneck.
    Bench(Box<bench::Args>),
}

impl ClientCommand {
    /// Removes a password from the process list. To do so, it may execute this program again.
    pub fn hide_password(&self) {
        match self {
            Self::Import(args) => args.source.hide(import::VARIABLE),
            Self::Bench(args) => args.url.iter().for_each(|url| url.hide(bench::URL_VARIABLE)),
            _ => {}
        }
    }

    /// Runs the command. The future is boxed, so that this crate compiles it, and not the caller.
    pub fn start(self, global: Global) -> LocalBoxFuture<'static, Result<(), Failure>> {
        Box::pin(self.run(global))
    }

    async fn run(self, global: Global) -> Result<(), Failure> {
        let printer = Printer::new(global.output);
        match self {
            Self::Get(args) => keys::get(&client(&global, false)?, printer, args).await,
            Self::Set(args) => keys::set(&client(&global, false)?, printer, args).await,
            Self::Del(args) => keys::del(&client(&global, false)?, printer, args).await,
            Self::Incr(args) => keys::incr(&client(&global, false)?, printer, args).await,
            Self::Touch(args) => keys::touch(&client(&global, false)?, printer, args).await,
            Self::Scan(args) => scan::scan(&client(&global, false)?, printer, args).await,
            Self::Watch(args) => watch::run(&client(&global, false)?, printer, args).await,
            Self::Hotkeys(args) => hotkeys::run(&client(&global, false)?, printer, args).await,
            Self::Lock(args) => lock::run(&client(&global, false)?, printer, args).await,
            Self::LockGuard(args) => lock_guard::run(&args),
            Self::DeletePrefix(args) => {
                scan::delete_prefix(&client(&global, false)?, printer, args).await
            }
            Self::Txn(args) => txn::run(&client(&global, false)?, printer, args).await,
            Self::Keyspace(args) => {
                keyspace::keyspace(&client(&global, false)?, printer, args).await
            }
            Self::Shards => shards::run(&client(&global, false)?, printer).await,
            Self::Limits(args) => keyspace::limits(&client(&global, false)?, printer, args).await,
            Self::Session(args) => session::run(&client(&global, false)?, printer, args).await,
            Self::Load(args) => load::run(&scanner(&global)?, printer, args).await,
            Self::Dump(args) => dump::run(&scanner(&global)?, printer, args).await,
            Self::Import(args) => import::run(&scanner(&global)?, printer, *args).await,
            Self::Backup(args) if args.show => backup::show(printer, &args),
            Self::Backup(args) => backup::run(&global, printer, args).await,
            Self::Restore(args) => restore::run(&scanner(&global)?, printer, args).await,
            Self::SelectBackups(args) => {
                backup_list::run(|| client(&global, true), printer, args).await
            }
            Self::Status => status::status(&client(&global, false)?, printer).await,
            Self::Events(args) => events::run(&client(&global, false)?, printer, args).await,
            Self::Member(args) => member::run(&client(&global, false)?, printer, args).await,
            Self::TransferLeader(args) => {
                status::transfer_leader(&client(&global, false)?, printer, args).await
            }
            Self::Upgrade(args) => upgrade::run(&client(&global, false)?, printer, args).await,
            Self::Check(args) => check::run(printer, &global, &args).await,
            Self::Recover(args) => recover::run(&global, printer, args).await,
            Self::Bench(args) => {
                let endpoints = global.endpoints.0.iter().map(ToString::to_string).collect();
                bench::run(&args, endpoints, keys(&global)?, global.timeout, printer).await
            }
        }
    }
}

/// Creates a client. With `wait_for_ready` it keeps trying while no node is reachable, as long
/// transfers need. Interactive commands fail at once.
fn client(global: &Global, wait_for_ready: bool) -> Result<Client, Failure> {
    let options = Options { wait_for_ready, ..options(global)? };
    Ok(Client::new(global.endpoints.0.clone(), options)?)
}

/// Creates the client of a long transfer.
fn scanner(global: &Global) -> Result<Scanner, Failure> {
    Ok(Scanner::new(client(global, true)?, options(global)?))
}

/// The name that the nodes' certificate must have.
pub fn tls_name(global: &Global) -> &str {
    global.tls_name.as_deref().unwrap_or(ClientKeys::DEFAULT_NAME)
}

/// The credentials from `--keys-dir`, or else the token from `LARDER_TOKEN`.
fn keys(global: &Global) -> Result<Option<ClientKeys>, Failure> {
    // No flag has the token, because anyone on the machine can list flags.
    let token = env::var(variables::TOKEN).ok().filter(|token| !token.is_empty());
    let keys = match (&global.keys_dir, token) {
        (Some(dir), _) => ClientKeys::open(dir, tls_name(global)),
        (None, Some(token)) => ClientKeys::token_only(&token),
        (None, None) => return Ok(None),
    };
    // Unusable credentials are an invalid setting, so the exit code is that of wrong usage.
    Ok(Some(keys.map_err(|error| Error::Invalid(error.to_string()))?))
}

/// Client options with the timeout and the credentials of the command line.
pub fn options(global: &Global) -> Result<Options, Failure> {
    Ok(Options { keys: keys(global)?, timeout: global.timeout, ..Options::default() })
}

/// Parses a duration such as 500ms, 5s or 1m 30s, of at most a day.
pub fn duration(text: &str) -> Result<Duration, String> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    match humantime::parse_duration(text) {
        Ok(time) if time > DAY => Err("give at most 1day".into()),
        Ok(time) => Ok(time),
        Err(error) => Err(format!("{error}; write it as 500ms, 5s or 1m")),
    }
}

/// Like [`duration`], but rejects 0.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text) {
        Ok(time) if time.is_zero() => Err("give more than 0 and at most 1day".into()),
        time => time,
    }
}
