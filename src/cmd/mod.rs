//! The command line: `larder`, one binary for nodes and clients.
//!
//! A command parses its arguments (clap), does one thing, and returns `Ok` or a [`Failure`]. Only
//! `process` maps that to an exit code. Standard output has the requested data and nothing else;
//! messages, progress and errors go to standard error. With `--output json` both are JSON.
//!
//! Every flag has a variable `LARDER_...`; the flag wins. No variable has a name that Kubernetes
//! would generate for a service called larder ([`unknown_variables`]).
//!
//! The commands are in `data` (keys), `transfer` (backup, dump, import), `admin` (the cluster),
//! `node` (running a node) and `bench`.
//!
//! Not here: the meaning of a node's settings (`config`), and the client (`client`).

mod admin;
pub mod bench;
mod completions;
mod data;
mod databases;
mod environment;
mod failure;
mod flags;
mod node;
mod output;
mod process;
mod progress;
mod signals;
mod transfer;

use std::{env, path::PathBuf, str::FromStr, time::Duration};

use clap::{Args, Parser, Subcommand};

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
pub use completions::{CompletionsArgs, ManArgs};
pub use data::hotkeys::HotkeysArgs;
pub use data::keys::{DelArgs, GetArgs, IncrArgs, SetArgs, TouchArgs};
pub use data::lock::LockArgs;
pub use data::lock_guard::LockGuardArgs;
pub use data::scan::{DeletePrefixArgs, ScanArgs};
pub use data::txn::TxnArgs;
pub use data::txn_file::{Problem, TxnFileError};
pub use data::watch::WatchArgs;
pub use environment::{VARIABLES_WITHOUT_FLAG, unknown_variables};
pub use failure::{Exit, Failure};
pub use flags::{ConsistencyName, InKeyspace, ReadFlags};
pub use node::dev;
pub use node::healthcheck::HealthcheckArgs;
pub use node::init_dir::{InitDirArgs, Owner};
pub use node::init_keys::InitKeysArgs;
pub use node::prestop::PrestopArgs;
pub use node::serve;
pub use output::{Output, Printer};
pub use process::main;
pub use transfer::backup::BackupArgs;
pub use transfer::backup_list::SelectBackupsArgs;
pub use transfer::dump::DumpArgs;
pub use transfer::import::{ImportArgs, SourceAddress};
pub use transfer::load::LoadArgs;
pub use transfer::restore::{RestoreArgs, Selected};

use self::{
    admin::{check, events, keyspace, member, recover, session, shards, status, upgrade},
    data::{hotkeys, keys, lock, lock_guard, scan, txn, watch},
    node::{healthcheck, init_dir, init_keys, prestop},
    transfer::{backup, backup_list, dump, import, load, restore, scan_parts::Scanner},
};
use crate::{
    client::{Client, ClientError, ClientKeys, Endpoint, Options},
    config::Given,
    error::Error,
};

const AFTER_HELP: &str = "\
Examples:
  larder dev                                  run a whole cluster on this host, to try things
  larder set greeting hello                   write a key
  larder get greeting                         read it: prints the value and a newline
  larder set token 1 --ttl 30s --if-absent    only if the key does not exist; expires after 30 s
  larder scan user: --limit 10                the first ten keys with this prefix
  larder --endpoints a:7400,b:7400 status     the status of every node
  larder lock backup -- ./backup.sh           run a command on one host at a time
  larder events --since 12h                   what happened last night
  larder dump --prefix user: > users.jsonl    export keys and values as JSON lines
  larder load users.jsonl                     import them again
  larder import redis://10.0.0.5              copy keys from Redis
  larder backup monday.backup                 back up the whole cluster, for larder restore

Exit codes: 0 success, 1 error, 2 wrong usage, 3 not found or condition not met.
Every flag also has an environment variable, shown in brackets; the flag wins.
`larder help COMMAND` shows more about a command.";

/// A replicated in-memory cache with durable writes, and linearizable reads by default.
#[derive(Debug, Parser)]
#[command(name = "larder", version, after_help = AFTER_HELP, max_term_width = 100,
      arg_required_else_help = true, mut_subcommands(environment::name_variables))]
pub struct Cli {
    /// Flags of every command.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: Command,
}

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

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node.
    #[command(after_help = serve::AFTER_HELP)]
    Serve(Given),
    /// Run a whole cluster in one process on this host, to try things.
    Dev(dev::DevArgs),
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
    /// Check whether the node on this host is ready or alive.
    Healthcheck(HealthcheckArgs),
    /// Before a pod stops: leave the cluster if scaled down, else transfer leadership.
    Prestop(Box<PrestopArgs>),
    /// Create a cluster's credentials: TLS certificates and client tokens.
    InitKeys(InitKeysArgs),
    /// Create a data directory that belongs to the node's user, in an init container.
    InitDir(InitDirArgs),
    /// Turn a node that survived the loss of a majority into a new cluster.
    Recover(RecoverArgs),
    /// Run a load test and report throughput, latencies and the bottleneck.
    Bench(Box<bench::Args>),
    /// Print the completions for a shell.
    Completions(CompletionsArgs),
    /// Write the man pages, one for each command.
    #[command(hide = true)]
    Man(ManArgs),
}

impl Command {
    /// Whether the command looks at `--endpoints`.
    fn connects(&self) -> bool {
        !matches!(
            self,
            Self::Serve(_)
                | Self::Dev(_)
                | Self::LockGuard(_)
                | Self::Prestop(_)
                | Self::InitKeys(_)
                | Self::InitDir(_)
                | Self::Completions(_)
                | Self::Man(_)
        )
    }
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

/// Runs the command.
///
/// # Errors
/// If the command fails or its condition is not met.
pub async fn run(cli: Cli) -> Result<(), Failure> {
    let Cli { global, command } = cli;
    let printer = Printer::new(global.output);
    if global.endpoints_typed && !command.connects() {
        printer.note("--endpoints has no effect on this command");
    }
    match command {
        Command::Serve(given) => serve::run(&given, &global).await,
        Command::Dev(args) => dev::run(args, &global).await,
        Command::Get(args) => keys::get(&client(&global, false)?, printer, args).await,
        Command::Set(args) => keys::set(&client(&global, false)?, printer, args).await,
        Command::Del(args) => keys::del(&client(&global, false)?, printer, args).await,
        Command::Incr(args) => keys::incr(&client(&global, false)?, printer, args).await,
        Command::Touch(args) => keys::touch(&client(&global, false)?, printer, args).await,
        Command::Scan(args) => scan::scan(&client(&global, false)?, printer, args).await,
        Command::Watch(args) => watch::run(&client(&global, false)?, printer, args).await,
        Command::Hotkeys(args) => hotkeys::run(&client(&global, false)?, printer, args).await,
        Command::Lock(args) => lock::run(&client(&global, false)?, printer, args).await,
        Command::LockGuard(args) => lock_guard::run(&args),
        Command::DeletePrefix(args) => {
            scan::delete_prefix(&client(&global, false)?, printer, args).await
        }
        Command::Txn(args) => txn::run(&client(&global, false)?, printer, args).await,
        Command::Keyspace(args) => {
            keyspace::keyspace(&client(&global, false)?, printer, args).await
        }
        Command::Shards => shards::run(&client(&global, false)?, printer).await,
        Command::Limits(args) => keyspace::limits(&client(&global, false)?, printer, args).await,
        Command::Session(args) => session::run(&client(&global, false)?, printer, args).await,
        Command::Load(args) => load::run(&scanner(&global)?, printer, args).await,
        Command::Dump(args) => dump::run(&scanner(&global)?, printer, args).await,
        Command::Import(args) => import::run(&scanner(&global)?, printer, *args).await,
        Command::Backup(args) if args.show => backup::show(printer, &args),
        Command::Backup(args) => backup::run(&global, printer, args).await,
        Command::Restore(args) => restore::run(&scanner(&global)?, printer, args).await,
        Command::SelectBackups(args) => {
            backup_list::run(|| client(&global, true), printer, args).await
        }
        Command::Status => status::status(&client(&global, false)?, printer).await,
        Command::Events(args) => events::run(&client(&global, false)?, printer, args).await,
        Command::Member(args) => member::run(&client(&global, false)?, printer, args).await,
        Command::TransferLeader(args) => {
            status::transfer_leader(&client(&global, false)?, printer, args).await
        }
        Command::Upgrade(args) => upgrade::run(&client(&global, false)?, printer, args).await,
        Command::Check(args) => check::run(printer, &global, &args).await,
        Command::Healthcheck(args) => healthcheck::run(printer, &global, args).await,
        Command::Prestop(args) => prestop::run(printer, global, *args).await,
        Command::InitKeys(args) => init_keys::run(printer, &args, tls_name(&global)),
        Command::InitDir(args) => init_dir::run(printer, &args),
        Command::Recover(args) => recover::run(&global, printer, args).await,
        Command::Completions(args) => completions::completions(printer, &args),
        Command::Man(args) => completions::man(&args),
        Command::Bench(args) => {
            let endpoints = global.endpoints.0.iter().map(ToString::to_string).collect();
            bench::run(&args, endpoints, keys(&global)?, global.timeout, printer).await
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
fn tls_name(global: &Global) -> &str {
    global.tls_name.as_deref().unwrap_or(ClientKeys::DEFAULT_NAME)
}

/// The credentials from `--keys-dir`, or else the token from `LARDER_TOKEN`.
fn keys(global: &Global) -> Result<Option<ClientKeys>, Failure> {
    // No flag has the token, because anyone on the machine can list flags.
    let token = env::var(environment::TOKEN).ok().filter(|token| !token.is_empty());
    let keys = match (&global.keys_dir, token) {
        (Some(dir), _) => ClientKeys::open(dir, tls_name(global)),
        (None, Some(token)) => ClientKeys::token_only(&token),
        (None, None) => return Ok(None),
    };
    // Unusable credentials are an invalid setting, so the exit code is that of wrong usage.
    Ok(Some(keys.map_err(|error| Error::Invalid(error.to_string()))?))
}

/// Client options with the timeout and the credentials of the command line.
fn options(global: &Global) -> Result<Options, Failure> {
    Ok(Options { keys: keys(global)?, timeout: global.timeout, ..Options::default() })
}

/// Parses a duration such as 500ms, 5s or 1m 30s, of at most a day.
fn duration(text: &str) -> Result<Duration, String> {
    const DAY: Duration = Duration::from_secs(24 * 60 * 60);
    match humantime::parse_duration(text) {
        Ok(time) if time > DAY => Err("give at most 1day".into()),
        Ok(time) => Ok(time),
        Err(error) => Err(format!("{error}; write it as 500ms, 5s or 1m")),
    }
}

/// Like [`duration`], but rejects 0.
fn positive_duration(text: &str) -> Result<Duration, String> {
    match duration(text) {
        Ok(time) if time.is_zero() => Err("give more than 0 and at most 1day".into()),
        time => time,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definitions_are_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn every_flag_has_a_variable_and_none_that_kubernetes_makes() {
        fn check(command: &clap::Command) {
            for argument in command.get_arguments() {
                let Some(long) =
                    argument.get_long().filter(|long| !["help", "version"].contains(long))
                else {
                    continue;
                };
                let variable = argument.get_env().map(|name| name.to_string_lossy().into_owned());
                let variable = variable.unwrap_or_else(|| panic!("--{long} has no variable"));
                assert!(variable.starts_with("LARDER_"), "{variable}");
                assert!(!variable.starts_with("LARDER_PORT"), "{variable}");
                assert!(!variable.starts_with("LARDER_SERVICE_"), "{variable}");
                assert!(argument.get_help().is_some(), "--{long} has no help");
            }
            command.get_subcommands().for_each(check);
        }
        check(&Cli::command());
    }

    #[test]
    fn every_command_has_an_example() {
        fn check(command: &clap::Command, above: &str) {
            for command in command.get_subcommands() {
                let name = format!("{above} {}", command.get_name());
                assert!(command.get_about().is_some(), "{name}");
                if command
                    .get_arguments()
                    .any(|argument| argument.is_positional() || !argument.is_global_set())
                    || command.has_subcommands()
                {
                    let after =
                        command.get_after_help().map(ToString::to_string).unwrap_or_default();
                    assert!(after.contains(&name), "{name}: {after}");
                }
                check(command, &name);
            }
        }
        check(&Cli::command(), "larder");
    }
}
