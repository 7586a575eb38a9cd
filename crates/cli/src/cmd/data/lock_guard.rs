//! `lock-guard`: a watchdog process that terminates the command of a killed or stopped
//! `larder lock`.
//!
//! `larder lock` starts the guard (`Guard`), and writes heartbeats to its standard input. Each has
//! the milliseconds for which the lock is still held. If no heartbeat follows within that time, or
//! the pipe closes, nobody renews the lock, and the guard terminates the command (`run`).
//!
//! Both processes signal the command and its descendants through `Target`.

use std::{
    env, fs,
    io::{self, Read, Write},
    iter::once,
    os::unix::process::CommandExt,
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use clap::Args;
use rustix::process::{
    Pid, Signal, getpid, kill_process, kill_process_group, test_kill_process_group,
};

use crate::cmd::Failure;

/// How long the command may take to end after SIGTERM, before SIGKILL.
pub(crate) const GRACE: Duration = Duration::from_secs(2);
/// How often to check whether the command has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Added to the time in each heartbeat, so that a running `larder lock` reacts before the guard.
const GUARD_DELAY: Duration = Duration::from_millis(250);

/// End the command of a `larder lock` that was killed. `larder lock` starts this itself.
#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Examples:
  larder lock-guard -- -4711        the process group 4711; without the minus, a process")]
pub struct LockGuardArgs {
    /// What to end: a process, or a group as a negative number.
    #[arg(allow_negative_numbers = true)]
    pub target: i32,
}

/// The command that runs under the lock: a process group, or a process with its descendants.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pid: Pid,
    is_group: bool,
}

impl Target {
    pub(crate) fn new(command: &Child, is_group: bool) -> Self {
        Self { pid: Pid::from_child(command), is_group }
    }

    pub(crate) fn is_group(self) -> bool {
        self.is_group
    }

    /// Sends a signal. The command may have ended already.
    pub(crate) fn send(self, signal: Signal) {
        self.all().send(signal);
    }

    fn all(self) -> ProcessSet {
        match self.is_group {
            true => ProcessSet::Group(self.pid),
            false => ProcessSet::Processes(once(self.pid).chain(descendants(self.pid)).collect()),
        }
    }

    /// Terminates the descendants that outlive the command. `has_sigterm` says that they have
    /// already got SIGTERM.
    ///
    /// Without a process group, this process must be a subreaper. The command's orphans are then
    /// its own descendants, of which only the guard is spared.
    pub(crate) async fn end_descendants(self, guard: &Guard, has_sigterm: bool) {
        let rest = match self.is_group {
            true => ProcessSet::Group(self.pid),
            false => {
                let guard = guard.0.as_ref().map(Pid::from_child);
                let all = descendants(getpid()).into_iter();
                ProcessSet::Processes(all.filter(|pid| Some(*pid) != guard).collect())
            }
        };
        if rest.exist() {
            let _ = tokio::task::spawn_blocking(move || rest.end(has_sigterm)).await;
        }
    }
}

/// The processes of a command at some moment.
enum ProcessSet {
    Group(Pid),
    Processes(Vec<Pid>),
}

impl ProcessSet {
    fn send(&self, signal: Signal) {
        // They may have ended already.
        let _ = match self {
            Self::Group(group) => kill_process_group(*group, signal),
            Self::Processes(all) => {
                all.iter().map(|pid| kill_process(*pid, signal)).fold(Ok(()), Result::and)
            }
        };
    }

    fn exist(&self) -> bool {
        match self {
            Self::Group(group) => test_kill_process_group(*group).is_ok(),
            Self::Processes(all) => all.iter().any(|pid| parent(*pid).is_some()),
        }
    }

    /// Sends SIGTERM unless `has_sigterm`, and SIGKILL if any process remains after `GRACE`.
    fn end(&self, has_sigterm: bool) {
        if !has_sigterm {
            self.send(Signal::TERM);
        }
        // A stopped process takes the signal once it continues.
        self.send(Signal::CONT);
        let polls = GRACE.as_millis() / POLL_INTERVAL.as_millis();
        for _ in 0..polls {
            if !self.exist() {
                return;
            }
            thread::sleep(POLL_INTERVAL);
        }
        self.send(Signal::KILL);
    }
}

/// The parent of a process. `None` if the process has exited, also if it is a zombie.
fn parent(pid: Pid) -> Option<Pid> {
    let stat = fs::read(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    let stat = String::from_utf8_lossy(&stat);
    // The state and the parent follow the program's name, which may contain any character.
    let mut fields = stat.rsplit_once(") ")?.1.split(' ');
    let ended = matches!(fields.next()?, "Z" | "X");
    Pid::from_raw(fields.next()?.parse().ok()?).filter(|_| !ended)
}

/// All running descendants of a process.
fn descendants(pid: Pid) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let parents: Vec<_> = pids.filter_map(|pid| Some((pid, parent(pid)?))).collect();
    let mut found = vec![pid];
    let mut at = 0;
    while let Some(above) = found.get(at).copied() {
        found.extend(parents.iter().filter(|(_, parent)| *parent == above).map(|(pid, _)| *pid));
        at += 1;
    }
    found.split_off(1)
}

/// The handle of `larder lock` to its guard process. It has `None` if the guard could not start.
pub(crate) struct Guard(Option<Child>);

impl Guard {
    /// Starts the guard. The command runs without one if that fails.
    pub(crate) fn start(command: Target) -> Self {
        let id = command.pid.as_raw_nonzero().get();
        let target = if command.is_group { -id } else { id };
        let others =
            env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"LARDER_"));
        // By this path, the process is called `exe`, so `killall larder` spares the guard.
        let guard = Command::new("/proc/self/exe")
            .arg0("lock-guard")
            .args(["lock-guard", "--", &target.to_string()])
            .env_clear()
            .envs(others)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn();
        if let Err(error) = &guard {
            let _ = writeln!(
                io::stderr(),
                "larder: the command will go on if larder is killed, because its guard cannot \
                 start: {error}"
            );
        }
        Self(guard.ok())
    }

    /// Sends a heartbeat: the lock is held for this much longer.
    pub(crate) fn held_for(&mut self, time: Duration) {
        let ms = u64::try_from((time + GUARD_DELAY).as_millis()).unwrap_or(u64::MAX);
        if let Some(pipe) = self.0.as_mut().and_then(|guard| guard.stdin.as_mut()) {
            // A guard that was killed cannot be told.
            let _ = pipe.write_all(&ms.to_le_bytes());
        }
    }

    /// Ends the guard, because the command has ended.
    pub(crate) fn dismiss(self) {
        if let Some(mut guard) = self.0 {
            let _ = guard.kill();
            let _ = guard.wait();
        }
    }
}

/// Runs `lock-guard`.
pub(crate) fn run(args: &LockGuardArgs) -> Result<(), Failure> {
    let pid = Pid::from_raw(args.target.saturating_abs())
        .ok_or_else(|| Failure::Usage("give the process to end".into()))?;
    let command = Target { pid, is_group: args.target < 0 };
    let (sender, beats) = mpsc::channel();
    thread::spawn(move || {
        let mut ms = [0; 8];
        while io::stdin().lock().read_exact(&mut ms).is_ok() {
            let _ = sender.send(Duration::from_millis(u64::from_le_bytes(ms)));
        }
    });
    let mut left = beats.recv().unwrap_or_default();
    while let Ok(more) = beats.recv_timeout(left) {
        left = more;
    }
    command.all().end(false);
    Ok(())
}
