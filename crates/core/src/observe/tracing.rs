//! Log output on standard error, as text or JSON.
//!
//! Standard output is reserved for the output of commands.
//!
//! A thread writes the lines, so that a log without a reader never stops the node (`output`).
//! That includes panics and the error that ends the process. If the log goes to journald, each line
//! starts with its syslog priority.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    env, fmt,
    fs::File,
    io::{self, IsTerminal, Write},
    os::fd::AsFd,
    panic,
    str::FromStr,
    sync::{LazyLock, OnceLock},
    time::Duration,
};

use ::tracing::{Level, Metadata};
use opentelemetry_sdk::trace::SdkTracerProvider;
use prometheus_client::metrics::counter::Counter;
use tracing_subscriber::{
    Layer,
    filter::Targets,
    fmt::{MakeWriter, layer},
    layer::SubscriberExt,
    registry,
    util::SubscriberInitExt,
};

use super::{output::Output, spans};
use crate::error::{Error, Result};

/// How long an exiting process waits until its last lines are written.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// The log target for the error that ends a process or a thread. No log level hides it.
const FATAL: &str = "fatal";

/// The thread that writes to standard error, once it has started.
static LOG: OnceLock<Output> = OnceLock::new();
/// The format of the log, once it has started.
static FORMAT: OnceLock<LogFormat> = OnceLock::new();
/// Whether standard error leads to journald, which reads a priority at the start of each line.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let stream = env::var("JOURNAL_STREAM").unwrap_or_default();
    rustix::fs::fstat(io::stderr())
        .is_ok_and(|file| stream == format!("{}:{}", file.st_dev, file.st_ino))
});

/// The format of log lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable lines, coloured on a terminal.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            other => {
                Err(Error::Invalid(format!("\"{other}\" is not a log format; give text or json")))
            }
        }
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// Libraries that only log warnings and errors, unless the level names them.
const QUIET: [&str; 5] = ["h2", "hyper", "hyper_util", "tower", "sled"];
/// Libraries that only log errors, because Larder reports their warnings itself. openraft would
/// warn at every heartbeat that a peer does not answer.
const REPORTED: [&str; 1] = ["openraft"];
/// Libraries that log nothing, because Larder receives and reports their errors.
const SILENT: [&str; 1] = ["kube_client"];
/// The crates whose modules `larder` re-exports.
const CRATES: [&str; 5] =
    ["larder_base", "larder_state", "larder_store", "larder_core", "larder_cli"];
/// The modules of `larder` that are whole crates.
const WHOLE_CRATES: [(&str, &str); 3] =
    [("state", "larder_state"), ("store", "larder_store"), ("api::redis", "larder_redis")];

/// Parses a level (`off`, `error`, `warn`, `info`, `debug`, `trace`) or a comma-separated list of
/// `target=level` pairs.
///
/// # Errors
/// `Invalid` for any other text.
pub fn parse_level(level: &str) -> Result<Targets> {
    let invalid = |why: String| {
        Error::Invalid(format!(
            "\"{level}\" is not a log level ({why}); give off, error, warn, info, debug or trace, \
             or target=level pairs separated by commas"
        ))
    };
    if level.trim().is_empty() {
        return Err(invalid("it is empty".to_owned()));
    }
    let mut directives: Vec<&str> = level.split(',').map(str::trim).collect();
    // Two modules can stand for one crate. The narrower one must come later, to win.
    directives.sort_by_key(|directive| directive.find('='));
    for directive in &directives {
        // The parser would read an unknown bare word as a target to log in full. It is surely a
        // typo.
        if !directive.contains('=')
            && directive.parse::<::tracing::level_filters::LevelFilter>().is_err()
        {
            return Err(invalid(format!("\"{directive}\" is unknown")));
        }
    }
    // Defaults for the libraries that no directive names.
    let unnamed =
        |library: &&&str| !directives.iter().any(|d| d.split(['=', ':']).next() == Some(**library));
    let mut all: Vec<String> =
        QUIET.iter().filter(unnamed).map(|quiet| format!("{quiet}=warn")).collect();
    all.extend(REPORTED.iter().filter(unnamed).map(|reported| format!("{reported}=error")));
    // Below the level `warn`, the limits above would show more of the libraries, not less.
    if directives.iter().any(|d| ["off", "error"].contains(d)) {
        all.clear();
    }
    all.extend(SILENT.iter().filter(unnamed).map(|silent| format!("{silent}=off")));
    // The audit log and fatal errors appear at every level.
    all.push("audit=info".to_owned());
    all.push(format!("{FATAL}=error"));
    for directive in &directives {
        all.push((*directive).to_owned());
        // Users name a module by its public path, whichever crate it is in.
        if let Some(module) = directive.strip_prefix("larder::") {
            all.extend(CRATES.map(|name| format!("{name}::{module}")));
            let (path, level) = module.split_once('=').unwrap_or_default();
            for (whole, name) in WHOLE_CRATES {
                // A directive also covers the modules inside the one that it names.
                let inner = path.strip_prefix(whole).or(whole.starts_with(path).then_some(""));
                all.extend(inner.map(|inner| format!("{name}{inner}={level}")));
            }
        }
    }
    all.join(",").parse::<Targets>().map_err(|error| invalid(error.to_string()))
}

/// Starts the thread that writes to standard error. From then on, no line blocks its author.
///
/// # Errors
/// `Unavailable` if there is no thread for it.
pub fn start_thread() -> Result<()> {
    if LOG.get().is_some() {
        return Ok(());
    }
    let no_thread = |error: io::Error| {
        Error::Unavailable(format!("cannot start a thread for the log: {error}"))
    };
    // A file of its own: the lock of `io::stderr` would block others.
    let stderr = io::stderr().as_fd().try_clone_to_owned().map_err(no_thread)?;
    let on_loss = |lines| ::tracing::warn!(lines, "nobody read the log, so lines were dropped");
    let output = Output::start(File::from(stderr), on_loss).map_err(no_thread)?;
    LOG.get_or_init(|| output);
    Ok(())
}

/// Starts logging, and gives the spans of requests to `traces`. Call it once per process.
///
/// # Errors
/// `Invalid` if the level is invalid or logging has already started. `Unavailable` if there is no
/// thread for it.
pub fn init(level: &str, format: LogFormat, traces: Option<&SdkTracerProvider>) -> Result<()> {
    let filter = parse_level(level)?;
    start_thread()?;
    let lines = layer()
        .with_writer(Lines)
        .with_ansi(format == LogFormat::Text && io::stderr().is_terminal());
    let lines = match format {
        LogFormat::Text => lines.boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_current_span(false).boxed(),
    };
    let started =
        registry().with(lines.with_filter(filter)).with(traces.map(spans::layer)).try_init();
    started.map_err(|error| Error::Invalid(format!("logging cannot be started: {error}")))?;
    FORMAT.get_or_init(|| format);
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let backtrace = match backtrace.status() {
            BacktraceStatus::Captured => format!("\n{backtrace}"),
            _ => String::new(),
        };
        let thread = std::thread::current().name().unwrap_or_default().to_owned();
        ::tracing::error!(target: FATAL, thread, "{panic}{backtrace}");
    }));
    Ok(())
}

/// Writes a line to standard error: directly, or through the log's thread once that has started.
/// Ignores errors, because nothing else can report them.
pub fn say(level: Level, line: &str) {
    Line(level).print(format!("{line}\n").as_bytes());
}

/// Logs why this process ends, but only if the log is JSON. Returns whether it has logged;
/// otherwise the caller prints the error as text.
pub fn last_words(why: &dyn fmt::Display) -> bool {
    let is_json = FORMAT.get() == Some(&LogFormat::Json);
    if is_json {
        ::tracing::error!(target: FATAL, "{why}");
    }
    is_json
}

/// Gives the log's reader a moment to take the last lines. Call it before the process ends.
pub fn finish() {
    if let Some(log) = LOG.get() {
        log.flush(EXIT_FLUSH_TIMEOUT);
    }
}

/// Counts the lines that were dropped because nobody read the log. All nodes of a process share it.
pub(super) fn lost_lines() -> Counter {
    LOG.get().map(|log| log.lost.clone()).unwrap_or_default()
}

/// Where the log's lines go.
struct Lines;

impl MakeWriter<'_> for Lines {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line(Level::INFO)
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Line {
        Line(*event.level())
    }
}

/// The writer for one log event, with the event's level.
struct Line(Level);

impl Line {
    fn print(&self, text: &[u8]) {
        let marked;
        let text = if *IS_JOURNAL {
            marked = with_priority(self.0, text);
            &marked
        } else {
            text
        };
        match LOG.get() {
            Some(log) => log.write(text),
            None => drop(io::stderr().lock().write_all(text)),
        }
    }
}

impl Write for Line {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        self.print(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The lines with their priority, as sd-daemon(3) defines it.
fn with_priority(level: Level, text: &[u8]) -> Vec<u8> {
    let priority: &[u8] = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    text.split_inclusive(|byte| *byte == b'\n')
        .flat_map(|line| [priority, line])
        .flatten()
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn levels_and_directives_are_accepted_and_typos_are_refused() {
        for good in ["info", "off", "WARN", "info,larder::raft=debug", "warn,openraft=info"] {
            assert!(parse_level(good).is_ok(), "{good}");
        }
        for bad in ["", "inof", "info,debgu", "larder=loud"] {
            let Err(Error::Invalid(sentence)) = parse_level(bad) else { panic!("{bad} was taken") };
            assert!(sentence.contains("give off, error, warn, info, debug or trace"), "{sentence}");
        }
    }

    #[test]
    fn a_module_of_another_crate_is_named_by_its_public_path() {
        let target = std::any::type_name::<larder_base::time::SystemClock>();
        let logs =
            |level| parse_level(level).unwrap().would_enable(target, &::tracing::Level::INFO);
        assert!(logs("off,larder::time=info") && logs("off,larder=info"));
        assert!(!logs("info,larder::time=off") && !logs("off,larder::raft=info"));

        let level = parse_level("off,larder::store::log=info").unwrap();
        assert!(level.would_enable("larder_store::log::recover", &Level::INFO));
        for module in ["api", "api::redis", "api::redis::node"] {
            let level = parse_level(&format!("off,larder::{module}=info")).unwrap();
            assert!(level.would_enable("larder_redis::node::clients", &Level::INFO), "{module}");
            assert!(!level.would_enable("larder_core::raft", &Level::INFO), "{module}");
        }
        let level = parse_level("larder::api::redis=info,larder::api=off").unwrap();
        assert!(level.would_enable("larder_redis::node", &Level::INFO));
        let level = parse_level("off,larder::observe=info").unwrap();
        assert!(level.would_enable(module_path!(), &Level::INFO));
    }

    #[test]
    fn a_library_is_quiet_unless_it_is_named() {
        assert!(parse_level("debug").unwrap().to_string().contains("openraft=error"));
        assert!(!parse_level("error").unwrap().to_string().contains("h2=warn"));
        assert!(
            !parse_level("debug,openraft=trace").unwrap().to_string().contains("openraft=error")
        );
    }

    #[test]
    fn each_line_has_its_priority_for_journald() {
        assert_eq!(with_priority(Level::ERROR, b"one\ntwo\n"), b"<3>one\n<3>two\n");
        assert_eq!(with_priority(Level::WARN, b"{}\n"), b"<4>{}\n");
    }

    #[test]
    fn formats_are_text_and_json() {
        assert_eq!("json".parse(), Ok(LogFormat::Json));
        assert_eq!("text".parse(), Ok(LogFormat::Text));
        assert!(
            matches!("xml".parse::<LogFormat>(), Err(Error::Invalid(s)) if s.contains("text or json"))
        );
    }
}
