//! `lock`: runs a command while it holds a lock.
//!
//! The command must not outlive the lock:
//! * This process forwards signals to the command, and terminates it if the lock is lost.
//! * The *guard*, a second process (`lock_guard`), terminates the command if this process is killed
//!   or stopped.
//! * The command's descendants get the same signals, through its process group. At a terminal the
//!   command has no group of its own, and they are signalled one by one.

use std::{
    ffi::OsString,
    io::{self, IsTerminal, Write},
    os::unix::{
        ffi::OsStringExt,
        process::{CommandExt, ExitStatusExt},
    },
    process::{Command, ExitStatus},
    time::Duration,
};

use clap::Args;
use rustix::process::{Signal, getpid, kill_process, set_child_subreaper};
use tokio::{
    sync::oneshot,
    time::{MissedTickBehavior, interval, sleep},
};

use super::{
    lock_guard::{GRACE, Guard, Target},
    lock_holder,
};
use crate::{
    client::{Client, ClientError, Lock, LockOptions},
    cmd::{
        Failure, Printer, duration,
        flags::InKeyspace,
        positive_duration,
        signals::{Signals, ended_by},
        variables::LOCK_TOKEN,
    },
};

/// The number of heartbeats that this process sends to the guard within the lock's TTL.
const BEATS: u32 = 10;

/// Run a command while holding a distributed lock.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Waits for the lock, and runs the command while holding it. The exit code is that of the command,
or 3 if another client has the lock for the whole time.

larder lock forwards signals to the command, and releases the lock once the command has ended. If
the lock is lost, because this host is suspended or reaches no node, the command gets SIGTERM and
2 s later SIGKILL. The same happens if larder lock itself is killed, or stopped for longer than
--ttl. The command's child processes get the same signals.

The command may still run for a moment while another client has the lock already. To guard
against that, pass the fencing token in LARDER_LOCK_TOKEN to the systems that the command
changes: each holder has a higher token than those before. Larder itself accepts the token as a
condition of larder txn.

Examples:
  larder lock backup -- ./backup.sh
  larder lock backup --wait 0s -- ./backup.sh         only if nobody else has the lock
  larder lock report --ttl 5s -- sh -c 'echo my token is $LARDER_LOCK_TOKEN'
  larder lock backup --holder                         show who has the lock")]
pub struct LockArgs {
    /// The lock's name, 1 to 4096 bytes.
    pub name: OsString,
    /// The lock's lease: if this host fails, the lock expires after this time.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = positive_duration)]
    pub ttl: Duration,
    /// How long to wait for the lock.
    #[arg(long, value_name = "TIME", default_value = "1day", value_parser = duration)]
    pub wait: Duration,
    /// Only show who holds the lock; exit with 3 if nobody does. Needs an administrator's token.
    #[arg(long, conflicts_with_all = ["command", "ttl", "wait"])]
    pub holder: bool,
    /// The command and its arguments.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
    /// The keyspace.
    #[command(flatten)]
    pub keyspace: InKeyspace,
}

/// Runs `lock`.
pub(crate) async fn run(client: &Client, printer: Printer, args: LockArgs) -> Result<(), Failure> {
    if args.holder {
        let name = args.name.into_vec().into();
        return lock_holder::show(&args.keyspace.of(client), printer, name).await;
    }
    let client = args.keyspace.of(client).exactly_once();
    let done = hold(&client, args).await;
    // Otherwise the session stays open until it expires.
    let _ = client.with_timeout(GRACE).close_session().await;
    done
}

/// Takes the lock. The first attempt does not wait, so that `--timeout` limits it, not `--wait`.
async fn take(client: &Client, name: Vec<u8>, options: LockOptions) -> Result<Lock, ClientError> {
    match client.lock(name.clone(), LockOptions { wait: Duration::ZERO, ..options }).await {
        Err(error)
            if (error.is_held() || error.is_outcome_unknown()) && !options.wait.is_zero() =>
        {
            client.lock(name, options).await
        }
        taken => taken,
    }
}

/// Acquires the lock, runs the command, and releases the lock. Fails with the command's exit code.
async fn hold(client: &Client, args: LockArgs) -> Result<(), Failure> {
    let [program, arguments @ ..] = &args.command[..] else {
        return Err(Failure::Usage("give a command after --".into()));
    };
    let options = LockOptions { ttl: args.ttl, wait: args.wait };
    let mut signals = Signals::ending()?;
    let lock = tokio::select! {
        lock = take(client, args.name.clone().into_vec(), options) => lock?,
        signal = signals.next() => return Err(ended_by(signal.as_raw())),
    };
    let mut command = Command::new(program);
    command.args(arguments).env(LOCK_TOKEN, lock.token().to_string());
    // The command's descendants must end with it, so it gets a process group of its own. At a
    // terminal it stays in this process's group, because only the foreground group may read the
    // terminal and gets Ctrl-C. This process then becomes a subreaper, to find the orphans.
    let has_group = !io::stdin().is_terminal();
    if has_group {
        command.process_group(0);
    } else {
        let _ = set_child_subreaper(Some(getpid()));
    }
    let stops = Signals::of([Signal::TSTP])?;
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => {
            let what = format!("cannot run {}", program.display());
            lock.unlock().await?;
            return Err(Failure::Io { what, error });
        }
    };
    let target = Target::new(&child, has_group);
    let (sender, ended) = oneshot::channel();
    std::thread::spawn(move || sender.send(child.wait()));
    let status = supervise(target, ended, signals, stops, &lock, args.ttl).await?;
    // Ignore a failure: the lock was lost already, or expires after its TTL.
    let _ = lock.unlock().await;
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (_, Some(signal)) => Err(ended_by(signal)),
        (code, _) => {
            Err(Failure::Command(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
        }
    }
}

fn failed(error: io::Error) -> Failure {
    Failure::Io { what: "cannot wait for the command".into(), error }
}

/// Waits until the command exits. Forwards `signals`, suspends the command on `stops` (SIGTSTP),
/// and terminates it if the lock is lost.
async fn supervise(
    command: Target,
    mut ended: oneshot::Receiver<io::Result<ExitStatus>>,
    mut signals: Signals,
    mut stops: Signals,
    lock: &Lock,
    ttl: Duration,
) -> Result<ExitStatus, Failure> {
    let mut guard = Guard::start(command);
    let mut beats = interval(ttl / BEATS);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The last signal that tells the command to end.
    let mut ended_by = None;
    let status = loop {
        tokio::select! {
            biased;
            status = &mut ended => break status,
            signal = signals.next() => {
                let by_terminal = matches!(signal, Signal::INT | Signal::QUIT);
                // At a terminal, the command has already got Ctrl-C or Ctrl-\ directly.
                if command.is_group() || !by_terminal {
                    command.send(signal);
                }
                if by_terminal || signal == Signal::TERM {
                    ended_by = Some(signal);
                }
            }
            _ = stops.next() => {
                command.send(Signal::STOP);
                // Returns once this process gets SIGCONT.
                let _ = kill_process(getpid(), Signal::STOP);
                if !lock.is_held() {
                    command.send(Signal::TERM);
                }
                command.send(Signal::CONT);
            }
            () = lock.lost() => {
                let _ = writeln!(io::stderr(), "larder: the lock is lost; ending the command");
                ended_by = Some(Signal::TERM);
                command.send(Signal::TERM);
                // Extend the guard's deadline past `GRACE`. It acts only if this process cannot.
                guard.held_for(2 * GRACE);
                tokio::select! {
                    status = &mut ended => break status,
                    () = sleep(GRACE) => command.send(Signal::KILL),
                }
                break ended.await;
            }
            _ = beats.tick() => guard.held_for(lock.held_for()),
        }
    };
    let gone = || failed(io::Error::other("the thread that waits for it has ended"));
    let status = status.map_err(|_| gone())?.map_err(failed)?;
    if ended_by.is_some() || status.signal().is_some() {
        // Terminate the command's remaining descendants before the lock is released.
        command.end_descendants(&guard, ended_by == Some(Signal::TERM)).await;
    }
    guard.dismiss();
    Ok(status)
}
