//! The commands of `larder` with their flags, arguments and variables.

use clap::{ArgAction, CommandFactory};
use larder::cmd::{Cli, Exit, VARIABLES_WITHOUT_FLAG};

/// The flags of tests.
const OF_TESTS: [&str; 3] = ["plant", "routes_off", "threshold_seed"];

pub fn lines() -> Vec<String> {
    let mut root = Cli::command();
    root.build();
    let mut lines = Vec::new();
    collect(&root, "larder", &mut lines);
    lines.extend(VARIABLES_WITHOUT_FLAG.map(|name| format!("variable {name}")));
    lines
}

fn collect(command: &clap::Command, path: &str, lines: &mut Vec<String>) {
    let is_root = path == "larder";
    let (mut required, mut arguments) = (Vec::new(), 0);
    for argument in command.get_arguments() {
        let name = argument.get_id().as_str();
        let is_everywhere = argument.is_global_set() || name == "help";
        if OF_TESTS.contains(&name) || is_everywhere && !is_root {
            continue;
        }
        let name = match argument.get_long() {
            Some(long) => format!("--{long}"),
            None => {
                arguments += 1;
                format!("argument {arguments}")
            }
        };
        if argument.is_required_set() {
            required.push(name.clone());
        }
        let takes = match argument.get_num_args() {
            _ if !matches!(argument.get_action(), ArgAction::Set | ArgAction::Append) => "",
            Some(count) if count.min_values() == 0 => " with or without a value",
            Some(count) if count.max_values() > 1 => " with values",
            _ => " with a value",
        };
        lines.push(format!("{path} {name}{takes}"));
        if takes == " with values" {
            lines.push(format!("{path} {name} with a value"));
        }
        lines.extend(argument.get_short().map(|short| format!("{path} -{short}")));
        let aliases = argument.get_all_aliases().unwrap_or_default();
        lines.extend(aliases.into_iter().map(|alias| format!("{path} --{alias}")));
        if let Some(variable) = argument.get_env() {
            lines.push(format!("{path} {name} by {}", variable.to_string_lossy()));
        }
        let values = argument.get_possible_values();
        let values = values.iter().flat_map(|value| value.get_name_and_aliases());
        // Those of a flag without a value are true and false.
        let values = values.filter(|_| !takes.is_empty());
        lines.extend(values.map(|value| format!("{path} {name} {value}")));
    }
    required.sort();
    let required = if required.is_empty() { "nothing".to_owned() } else { required.join(", ") };
    lines.push(format!("{path} requires {required}"));
    for command in command.get_subcommands().filter(|command| command.get_name() != "help") {
        for name in std::iter::once(command.get_name()).chain(command.get_all_aliases()) {
            lines.push(format!("{path} {name}"));
        }
        collect(command, &format!("{path} {}", command.get_name()), lines);
    }
}

pub fn exit_codes() -> Vec<String> {
    [
        (Exit::Done, "success"),
        (Exit::Error, "an error"),
        (Exit::Usage, "wrong usage"),
        (Exit::Unmet, "not found, or a condition that is not met"),
    ]
    .map(|(exit, meaning)| format!("{} {meaning}", exit.code()))
    .to_vec()
}
