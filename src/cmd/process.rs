//! The process: parses the command line, runs the command, and returns an exit code.
//!
//! 0 success, 1 error, 2 wrong usage, 3 not found or condition not met.

use std::{
    env,
    os::unix::process::CommandExt,
    process::{self, ExitCode},
};

use clap::error::ErrorKind;
use futures::future::LocalBoxFuture;

use super::{
    Cli, Command, Exit, Failure, Output, Printer, environment, output::complain, unknown_variables,
    without_password,
};
use crate::observe::tracing;

/// The default settings of jemalloc for a node.
///
/// - `narenas`: by default, jemalloc has four arenas for each CPU, and none reuses the free memory
///   of another. Data that moved between arenas would take twice the memory.
/// - `dirty_decay_ms`, `muzzy_decay_ms`: by default, jemalloc returns free memory after ten
///   seconds. A node that has just lost many keys would take twice the memory for new ones.
/// - `background_thread`: otherwise the threads that serve clients return the memory.
/// - `cache_oblivious`: by default, jemalloc adds a page to each allocation of 16 KiB or more, to
///   spread allocations over the CPU's cache.
const ALLOCATOR_DEFAULTS: &str =
    "narenas:1,background_thread:true,dirty_decay_ms:500,muzzy_decay_ms:0,cache_oblivious:false";
/// The environment variable from which jemalloc reads its settings at startup.
const ALLOCATOR_VARIABLE: &str = "_RJEM_MALLOC_CONF";
/// Appended to the allocator's settings, also to an operator's. With transparent huge pages, the
/// kernel fills the pages that the allocator has returned, and an idle node grows beyond its limit.
const NO_HUGE_PAGES: &str = if cfg!(target_os = "linux") { ",thp:never" } else { "" };

/// Executes this program again with jemalloc's variable set, unless the variable already ends with
/// `NO_HUGE_PAGES`. The process id stays the same.
fn configure_allocator() {
    let present = env::var(ALLOCATOR_VARIABLE).ok().filter(|settings| !settings.is_empty());
    if present.as_ref().is_some_and(|settings| settings.ends_with(NO_HUGE_PAGES)) {
        return;
    }
    let settings = [present.as_deref().unwrap_or(ALLOCATOR_DEFAULTS), NO_HUGE_PAGES].concat();
    let mut arguments = env::args_os();
    if let (Ok(program), Some(own_name)) = (env::current_exe(), arguments.next()) {
        // `exec` returns only on failure. The node then runs with more memory.
        let error = process::Command::new(program)
            .arg0(own_name)
            .args(arguments)
            .env(ALLOCATOR_VARIABLE, settings)
            .exec();
        complain(&format!(
            "larder: cannot configure the allocator, so the node will use more memory: {error}"
        ));
    }
}

/// Runs the `larder` binary, from its arguments to its exit code.
///
/// This is not in `main.rs`, because an `async` function is compiled where it is first polled. With
/// the runtime here, the binary's crate is tiny, and a rebuild compiles everything once instead of
/// twice.
pub fn main() -> ExitCode {
    let cli = environment::parse();
    if matches!(&cli, Ok(cli) if matches!(cli.command, Command::Serve(_))) {
        configure_allocator();
    }
    if matches!(&cli, Ok(Cli { command: Command::Serve(_) | Command::Dev(_), .. })) {
        // Without the log's thread, writing a line may block. If this fails, starting the log tries
        // again and reports the error.
        drop(tracing::start_thread());
    }
    if let Ok(Cli { command: Command::Client(command), .. }) = &cli {
        command.hide_password();
    }
    let variables = env::vars_os().filter(|(_, value)| !value.is_empty());
    let variables = variables.filter_map(|(name, _)| name.into_string().ok());
    for name in unknown_variables(variables) {
        complain(&format!(
            "larder: ignoring the unknown environment variable {name}; check its spelling"
        ));
    }
    let cli = match cli {
        Ok(cli) => cli,
        Err(error) => return print_parse_error(&error),
    };
    let printer = Printer::new(cli.global.output);
    let exit = match run(cli) {
        Ok(()) => Exit::Done,
        Err(failure @ (Failure::Closed | Failure::Command(_))) => failure.exit(),
        Err(failure) => {
            // If the log is JSON, `last_words` writes the failure there, and no plain text follows.
            if printer.is_json() || !tracing::last_words(&failure) {
                printer.error(&failure);
            }
            failure.exit()
        }
    };
    super::node::traces::finish();
    tracing::finish();
    code(exit)
}

fn run(cli: Cli) -> Result<(), Failure> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().enable_all().build().map_err(|error| {
            Failure::Io {
                what: "cannot start the runtime; check the limit on threads".into(),
                error,
            }
        })?;
    // Boxed, because the compiler copies the code of a future to each place that could poll it.
    let command: LocalBoxFuture<'_, _> = Box::pin(super::run(cli));
    let result = runtime.block_on(command);
    // A thread that reads standard input might never end.
    runtime.shutdown_background();
    result
}

/// Prints help, the version, or a usage error.
fn print_parse_error(error: &clap::Error) -> ExitCode {
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => {
            let _ = error.print();
            code(Exit::Done)
        }
        _ if wants_json() => {
            let message = without_password(error.to_string().trim_end());
            Printer::new(Output::Json).error(&Failure::Usage(message));
            code(Exit::Usage)
        }
        // The error may quote a URL with its password.
        _ if error.to_string().contains("://") => {
            complain(without_password(&error.to_string()).trim_end());
            code(Exit::Usage)
        }
        _ => {
            let _ = error.print();
            code(Exit::Usage)
        }
    }
}

/// Whether JSON output is requested. Works for an invalid command line, too.
fn wants_json() -> bool {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let flag = arguments
        .iter()
        .position(|argument| argument == "--output")
        .and_then(|at| arguments.get(at + 1));
    arguments.iter().any(|argument| argument == "--output=json")
        || match flag {
            Some(value) => value == "json",
            None => env::var_os("LARDER_OUTPUT").is_some_and(|value| value == "json"),
        }
}

fn code(exit: Exit) -> ExitCode {
    ExitCode::from(exit.code())
}
