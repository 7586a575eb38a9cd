//! Parses the command line together with the `LARDER_*` environment variables.
//!
//! This file derives a variable's name for each flag, finds unknown variables, and shortens the
//! help of subcommands.
//!
//! An empty variable counts as unset, because container tools turn `NAME: ${NAME}` into an empty
//! one. An unknown variable causes only a warning: it may be misspelled, but Kubernetes also
//! generates variables with the same prefix.

use std::{collections::BTreeSet, env, ffi::OsStr};

use clap::{
    CommandFactory, FromArgMatches, builder::Resettable, error::ErrorKind, parser::ValueSource,
};

use super::{
    Cli,
    variables::{IMPORT_PASSWORD, LOCK_TOKEN, TOKEN},
};

/// Variables without a flag: the tokens, the password, and those that the chart's connection
/// ConfigMap provides for clients in other languages.
pub const VARIABLES_WITHOUT_FLAG: [&str; 5] =
    [TOKEN, LOCK_TOKEN, IMPORT_PASSWORD, "LARDER_CLIENT_PORT", "LARDER_PROTOCOL"];

/// The address and the password for an application's Redis client, as the chart's README names
/// them. No command reads them, but they cause no warning.
const VARIABLES_OF_APPLICATIONS: [&str; 2] = ["LARDER_REDIS_URL", "LARDER_PASSWORD"];

/// Gives each flag of a subcommand a variable, such as `LARDER_SCAN_LIMIT` for
/// `larder scan --limit`. A flag that declares its own variable keeps it, as shared flags do.
pub(crate) fn name_variables(command: clap::Command) -> clap::Command {
    name_below("LARDER", command)
}

fn name_below(above: &str, command: clap::Command) -> clap::Command {
    let join =
        |above: &str, name: &str| format!("{above}_{}", name.replace('-', "_").to_uppercase());
    let path = join(above, command.get_name());
    let command = command.mut_args(|argument| match (argument.get_long(), argument.get_env()) {
        (Some(flag), None) => {
            let variable = join(&path, flag);
            argument.env(variable)
        }
        _ => argument,
    });
    command.mut_subcommands(|command| name_below(&path, command))
}

/// The requested help, which clap returns as an error. The help of a subcommand hides the global
/// flags, and refers to `larder --help` for them. `otherwise` is the fallback.
fn help(otherwise: clap::Error) -> clap::Error {
    fn refer(command: clap::Command) -> clap::Command {
        let after = command.get_after_help().map(|text| format!("{text}\n\n")).unwrap_or_default();
        let flags =
            "`larder --help` explains --endpoints, --keys-dir, --tls-name, --timeout and --output.";
        command.after_help(after + flags).mut_subcommands(refer)
    }
    let mut command = Cli::command();
    if env::args_os().skip(1).any(|word| command.find_subcommand(word).is_some()) {
        let hide = |flag: clap::Arg| if flag.is_global_set() { flag.hide(true) } else { flag };
        command = command.mut_args(hide).mut_subcommands(refer);
    }
    command.try_get_matches().err().unwrap_or(otherwise)
}

/// Parses the command line and the variables of this process.
///
/// # Errors
/// If they are invalid, or help is requested.
pub(crate) fn parse() -> Result<Cli, clap::Error> {
    let empty = |name: &OsStr| env::var_os(name).is_some_and(|value| value.is_empty());
    let mut command = without(Cli::command(), &empty);
    let matches = match command.try_get_matches_from_mut(env::args_os()) {
        // `command` lacks the empty variables, but the help must name them too.
        Err(error) if error.kind() == ErrorKind::DisplayHelp => return Err(help(error)),
        matches => matches?,
    };
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    let typed = |flag| matches.value_source(flag) == Some(ValueSource::CommandLine);
    cli.global.endpoints_typed = typed("endpoints");
    cli.global.keys_dir_typed = typed("keys_dir");
    Ok(cli)
}

/// The command without the variables that `ignored` selects.
fn without(command: clap::Command, ignored: &dyn Fn(&OsStr) -> bool) -> clap::Command {
    let command = command.mut_args(|argument| match argument.get_env() {
        Some(name) if ignored(name) => argument.env(Resettable::Reset),
        _ => argument,
    });
    command.mut_subcommands(|command| without(command, ignored))
}

/// Returns the names that start with `LARDER_` and that no command reads, in order. Leaves out
/// those that Kubernetes generates for services called "larder...": `LARDER_PORT*`,
/// `LARDER_SERVICE_*`, `LARDER_0_PORT_7400_TCP` and similar.
pub fn unknown_variables(names: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut known = BTreeSet::from(VARIABLES_WITHOUT_FLAG.map(str::to_owned));
    known.extend(VARIABLES_OF_APPLICATIONS.map(str::to_owned));
    collect(&Cli::command(), &mut known);
    let unknown: BTreeSet<String> = names
        .into_iter()
        .filter(|name| {
            name.starts_with("LARDER_") && !known.contains(name) && !is_of_a_service(name)
        })
        .collect();
    unknown.into_iter().collect()
}

/// Whether Kubernetes generates such a name for a service called "larder...".
fn is_of_a_service(name: &str) -> bool {
    name.ends_with("_PORT")
        || name.contains("_PORT_")
        || name.contains("_SERVICE_")
        || name.starts_with("LARDER_PORT")
}

fn collect(command: &clap::Command, known: &mut BTreeSet<String>) {
    known.extend(
        command
            .get_arguments()
            .filter_map(|argument| Some(argument.get_env()?.to_str()?.to_owned())),
    );
    command.get_subcommands().for_each(|command| collect(command, known));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_misspelled_variables_but_ignores_those_of_kubernetes() {
        let names = [
            "LARDER_NAME",
            "LARDER_NAMEE",
            "LARDER_ENDPOINTS",
            "LARDER_PORT",
            "LARDER_PORT_7400_TCP_ADDR",
            "LARDER_SERVICE_HOST",
            "LARDER_SERVICE_PORT_CLIENT",
            "LARDER_0_PORT",
            "LARDER_0_SERVICE_HOST",
            "LARDER_PEERS_PORT_7401_TCP",
            "PATH",
            "LARDER_CLIENT_PORT",
            "LARDER_PROTOCOL",
            LOCK_TOKEN,
            "LARDER_TOKEN",
            "LARDER_REDIS_URL",
            "LARDER_DATADIR",
        ];
        assert_eq!(unknown_variables(names.map(str::to_owned)), ["LARDER_DATADIR", "LARDER_NAMEE"]);
    }
}
