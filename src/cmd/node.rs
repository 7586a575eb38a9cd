//! Starts a node and runs it until a stop signal, for `serve`. `dev` shares the start and the
//! signal handling. The submodules are the commands that run, prepare or probe a node.

pub mod dev;
pub(super) mod healthcheck;
pub(super) mod init_dir;
pub(super) mod init_keys;
pub(super) mod notify;
pub(super) mod own;
pub(super) mod prestop;
pub mod serve;
pub(super) mod traces;

use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};

use self::notify::{notify, report};
use super::{
    Failure,
    signals::{self, Signals},
};
use crate::{
    config::ServeConfig,
    error::{Error, Result},
    history::Kind,
    server::{Environment, Listeners, Server, StopReason, files},
};

/// Signals that stop a node. SIGPWR announces a power failure, and SIGXCPU comes shortly before the
/// kernel kills the process.
const STOPPING: [Signal; 5] =
    [Signal::TERM, Signal::INT, Signal::QUIT, Signal::POWER, Signal::XCPU];

/// The real-time signals of every C library.
const REAL_TIME: std::ops::RangeInclusive<i32> = 34..=64;

/// The signals that stop a node. Also works as PID 1, which has no default handlers.
///
/// Other signals are ignored, except for those of a crash. Scripts send signals such as SIGHUP to
/// make a server reload its files, which a node does by itself.
pub(crate) struct StopSignal {
    signals: Signals,
    on_hang_up: bool,
}

impl StopSignal {
    /// Starts listening. `on_hang_up` says whether a closed terminal stops the nodes, too.
    pub(crate) fn listen(on_hang_up: bool) -> Result<Self, Failure> {
        // A handler keeps a real-time signal from ending the process.
        for number in REAL_TIME {
            // Some C libraries keep the first of them for themselves.
            let _ = signal(SignalKind::from_raw(number));
        }
        Ok(Self { signals: Signals::ending()?, on_hang_up })
    }

    /// Waits for a signal and returns its name.
    pub(crate) async fn received(&mut self) -> &'static str {
        loop {
            let signal = self.signals.next().await;
            let name = signals::name(signal);
            if STOPPING.contains(&signal) || (self.on_hang_up && signal == Signal::HUP) {
                tracing::info!("{name}: stopping");
                return name;
            }
            tracing::info!("{name}: ignored; a node reads changed files by itself");
        }
    }
}

/// Binds the configured addresses and starts a node on this machine.
pub(crate) async fn start(config: ServeConfig) -> Result<Server> {
    files::raise_limit();
    let listeners = Listeners::bind(&config).await?;
    let environment = Environment::system(&config);
    Server::start(config, listeners, environment).await
}

/// Turns `Invalid` into `Unavailable`, so that the exit code is not that of wrong usage, and a
/// service manager restarts the node. The settings were validated earlier. So the cause is on
/// another node, or in a file that others write, such as the credentials, and may go away.
fn as_retryable(error: Error) -> Error {
    match error {
        Error::Invalid(why) => Error::Unavailable(why),
        other => other,
    }
}

/// Runs one node until a signal arrives or the node cannot continue. If the node asks for a
/// restart, starts it again in this process.
pub(crate) async fn run(mut config: ServeConfig) -> Result<(), Failure> {
    let mut stop = StopSignal::listen(false)?;
    loop {
        notify("STATUS=reading the data directory");
        let server = start(config.clone()).await.map_err(as_retryable)?;
        notify("READY=1");
        tokio::select! {
            signal = stop.received() => {
                notify("STOPPING=1\nSTATUS=stopping");
                server.history().record(Kind::Stopping { reason: signal.to_owned() });
                return Ok(server.shutdown(true).await?);
            }
            ended = server.ended() => match ended {
                StopReason::Failed(error) => return Err(as_retryable(error).into()),
                StopReason::Restart { why } => tracing::warn!(why, "starting over"),
            },
            never = report(&server) => match never {},
        }
        server.shutdown(false).await?;
        // `ephemeral` empties the data directory at a start. That must happen only once in a
        // process: the restarted node needs the directory's current content.
        config.settings.ephemeral = false;
    }
}
