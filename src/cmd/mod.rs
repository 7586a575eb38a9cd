//! The command line: `larder`, one binary for nodes and clients.
//!
//! A command parses its arguments (clap), does one thing, and returns `Ok` or a [`Failure`]. Only
//! `process` maps that to an exit code. Standard output has the requested data and nothing else;
//! messages, progress and errors go to standard error. With `--output json` both are JSON.
//!
//! Every flag has a variable `LARDER_...`; the flag wins. No variable has a name that Kubernetes
//! would generate for a service called larder ([`unknown_variables`]).
//!
//! `node` has the commands that run, prepare or probe a node. The others are clients of a cluster
//! ([`ClientCommand`]), and are in `crates/cli`.
//!
//! Not here: the meaning of a node's settings (`config`), and the client (`client`).

mod completions;
mod environment;
mod node;
mod process;

use clap::{Parser, Subcommand};

pub use completions::{CompletionsArgs, ManArgs};
pub use environment::{VARIABLES_WITHOUT_FLAG, unknown_variables};
pub use larder_cli::cmd::*;
pub use node::{
    dev,
    healthcheck::HealthcheckArgs,
    init_dir::{InitDirArgs, Owner},
    init_keys::InitKeysArgs,
    prestop::PrestopArgs,
    serve,
};
pub use process::main;

use self::node::{healthcheck, init_dir, init_keys, prestop};
use crate::config::Given;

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

/// The commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a node.
    #[command(after_help = serve::AFTER_HELP)]
    Serve(Given),
    /// Run a whole cluster in one process on this host, to try things.
    Dev(dev::DevArgs),
    /// The commands that are clients of a cluster.
    #[command(flatten)]
    Client(ClientCommand),
    /// Check whether the node on this host is ready or alive.
    Healthcheck(HealthcheckArgs),
    /// Before a pod stops: leave the cluster if scaled down, else transfer leadership.
    Prestop(Box<PrestopArgs>),
    /// Create a cluster's credentials: TLS certificates and client tokens.
    InitKeys(InitKeysArgs),
    /// Create a data directory that belongs to the node's user, in an init container.
    InitDir(InitDirArgs),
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
                | Self::Client(ClientCommand::LockGuard(_))
                | Self::Prestop(_)
                | Self::InitKeys(_)
                | Self::InitDir(_)
                | Self::Completions(_)
                | Self::Man(_)
        )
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
        Command::Client(command) => command.start(global).await,
        Command::Healthcheck(args) => healthcheck::run(printer, &global, args).await,
        Command::Prestop(args) => prestop::run(printer, global, *args).await,
        Command::InitKeys(args) => init_keys::run(printer, &args, tls_name(&global)),
        Command::InitDir(args) => init_dir::run(printer, &args),
        Command::Completions(args) => completions::completions(printer, &args),
        Command::Man(args) => completions::man(&args),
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
