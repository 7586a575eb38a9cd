//! One `larder serve` process.

use std::{
    ffi::OsStr,
    fs::{self, File, OpenOptions},
    io::{ErrorKind, PipeReader, PipeWriter, Write, pipe},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Output, Stdio},
    time::Duration,
};

use rustix::fs::OFlags;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    paths::{binary, simulation_dir},
    rpc::Rpc,
    wait::eventually,
};

/// The `larder` binary, without the `LARDER_*` variables of the environment.
pub fn larder() -> Command {
    without_settings(binary())
}

/// A program without the `LARDER_*` variables of the environment.
pub fn without_settings(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("LARDER_") {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null());
    command
}

/// How a process ended.
#[derive(Debug)]
pub struct Exit {
    /// The exit code. `None` if a signal ended the process.
    pub code: Option<i32>,
    /// The output of this run.
    pub log: String,
}

/// A node: its address, its data, and its process while it runs.
#[derive(Debug)]
pub struct Node {
    /// Its ordinal, which is also its name.
    pub ordinal: usize,
    /// Its cluster's loopback address.
    pub address: String,
    /// Its data directory.
    pub data: PathBuf,
    /// The file with the output of all runs.
    pub log: PathBuf,
    /// The `larder` binary. A test can choose another release.
    pub program: PathBuf,
    /// The arguments of `larder`.
    pub args: Vec<String>,
    /// A program with arguments that runs `larder`. Empty for none.
    pub wrapper: Vec<String>,
    child: Option<Child>,
    /// The offset in the log where the current run begins.
    log_start: u64,
}

impl Node {
    /// Creates a node without starting it.
    pub fn new(ordinal: usize, address: &str, home: &Path, peers: &str, more: &[String]) -> Self {
        let port = |kind: u16| format!("{address}:{}", Self::port(ordinal, kind));
        let data = home.join(format!("data-{ordinal}"));
        let mut args = ["serve", "--log-format", "text"].map(str::to_owned).to_vec();
        args.extend(["--name".to_owned(), ordinal.to_string()]);
        args.extend(["--peers".to_owned(), peers.to_owned()]);
        args.extend(["--data-dir".to_owned(), data.display().to_string()]);
        args.extend(["--client-addr".to_owned(), port(0), "--peer-addr".to_owned(), port(1)]);
        args.extend(["--http-addr".to_owned(), port(2), "--redis-addr".to_owned(), port(3)]);
        args.extend_from_slice(more);
        let log = home.join(format!("node-{ordinal}.log"));
        let (address, program, wrapper) = (address.to_owned(), binary(), Vec::new());
        Self { ordinal, address, data, log, program, args, wrapper, child: None, log_start: 0 }
    }

    /// The port of a node: kind 0 for clients, 1 for peers, 2 for HTTP, 3 for Redis clients.
    pub fn port(ordinal: usize, kind: u16) -> u16 {
        7400 + u16::try_from(ordinal).unwrap() * 10 + kind
    }

    /// Configures another data directory.
    pub fn set_data_dir(&mut self, dir: &Path) {
        self.set_arg("--data-dir", dir.display().to_string());
        self.data = dir.to_owned();
    }

    /// Changes the value of a flag that [`new`](Self::new) has set.
    pub fn set_arg(&mut self, flag: &str, value: String) {
        let at = self.args.iter().position(|arg| arg == flag).expect("the flag is set");
        self.args[at + 1] = value;
    }

    /// The `host:port` for clients.
    pub fn endpoint(&self) -> String {
        self.socket(0)
    }

    /// The `host:port` of this kind; see [`port`](Self::port).
    pub fn socket(&self, kind: u16) -> String {
        format!("{}:{}", self.address, Self::port(self.ordinal, kind))
    }

    /// Starts the process, without waiting until it is ready.
    pub fn start(&mut self) {
        assert!(self.child.is_none(), "node {} is already running", self.ordinal);
        let log: File = OpenOptions::new().create(true).append(true).open(&self.log).unwrap();
        self.log_start = log.metadata().unwrap().len();
        let plain = without_settings(&self.program);
        let mut command = match self.wrapper.split_first() {
            None => plain,
            Some((program, args)) => {
                let mut command = Command::new(program);
                command.args(args).arg(plain.get_program()).stdin(Stdio::null());
                plain.get_envs().filter(|(_, set)| set.is_none()).for_each(|(name, _)| {
                    command.env_remove(name);
                });
                command
            }
        };
        command.envs(std::env::vars_os().filter(|(name, _)| name == "LARDER_THRESHOLD_SEED"));
        if simulation_dir().is_some() {
            // The real free space differs between runs.
            command.env("LARDER_DISK_LIMIT", "1Gi");
        }
        command.args(&self.args).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    /// Whether the node was started and not yet ended by this harness.
    pub fn runs(&self) -> bool {
        self.child.is_some()
    }

    /// The id of the process that [`start`](Self::start) spawned.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node runs").id()
    }

    /// Sends SIGKILL without waiting, so that several nodes die at once. Call [`reap`](Self::reap)
    /// afterwards.
    pub fn strike(&mut self) {
        if let Some(child) = &mut self.child {
            child.kill().unwrap();
        }
    }

    /// Waits for the end of a killed process.
    pub fn reap(&mut self) -> Option<ExitStatus> {
        self.child.take().map(|mut child| child.wait().unwrap())
    }

    /// Kills the process with SIGKILL. Panics if it had already ended on its own.
    pub fn kill(&mut self) {
        let ended = self.child.as_mut().expect("the node runs").try_wait().unwrap();
        assert!(
            ended.is_none(),
            "node {} ended unexpectedly: {ended:?}\n{}",
            self.ordinal,
            self.output()
        );
        self.strike();
        self.reap();
    }

    /// Whether the process ended on its own and [`exit`](Self::exit) was not called yet.
    pub fn ended(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_some())
    }

    /// Describes a panic in the log, or a failed exit that the test has not asked for.
    pub fn crash(&mut self) -> Option<String> {
        let ended = self.child.as_mut().and_then(|child| child.try_wait().ok().flatten());
        let (ordinal, output) = (self.ordinal, self.output());
        if let Some(status) = ended.filter(|status| !status.success()) {
            let last = output.lines().last().unwrap_or_default();
            return Some(format!("node {ordinal} ended with {status}: {last}"));
        }
        let panic = output.lines().find(|line| line.contains("panicked"))?;
        Some(format!("node {ordinal}: {panic}"))
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        signal("TERM", self.pid());
    }

    /// Waits until the process ends on its own, and returns how.
    pub async fn exit(&mut self, deadline: Duration) -> Exit {
        let what = format!("the end of node {}", self.ordinal);
        let status = eventually(&what, deadline, async || {
            match self.child.as_mut().unwrap().try_wait().unwrap() {
                Some(status) => Ok(status),
                None => Err("it is still running".to_owned()),
            }
        })
        .await;
        self.child = None;
        Exit { code: status.code(), log: self.output() }
    }

    /// The output of the current or last run.
    pub fn output(&self) -> String {
        let all = fs::read(&self.log).unwrap_or_default();
        let from = usize::try_from(self.log_start).unwrap().min(all.len());
        String::from_utf8_lossy(&all[from..]).into_owned()
    }

    /// Empties the data directory, as if the volume was lost.
    pub fn wipe(&self) {
        for entry in fs::read_dir(&self.data).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                fs::remove_dir_all(path).unwrap()
            } else {
                fs::remove_file(path).unwrap()
            }
        }
    }

    /// Sends a GET to the HTTP port. Returns the status code and the body.
    pub async fn http(&self, path: &str) -> Result<(u16, String), String> {
        let address = self.socket(2);
        let asked = async {
            let mut stream = TcpStream::connect(&address).await?;
            let request =
                format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).await?;
            Ok::<_, std::io::Error>(String::from_utf8_lossy(&answer).into_owned())
        };
        let answer = match tokio::time::timeout(Duration::from_secs(5), asked).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(e)) => return Err(format!("http of node {}: {e}", self.ordinal)),
            Err(_) => return Err(format!("http of node {} does not answer", self.ordinal)),
        };
        let (head, body) = answer.split_once("\r\n\r\n").ok_or("no HTTP answer")?;
        let code =
            head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or("no status code")?;
        Ok((code, body.to_owned()))
    }

    /// Returns `Ok` if `/readyz` answers 200, else the reason.
    pub async fn ready(&self) -> Result<(), String> {
        match self.http("/readyz").await? {
            (200, _) => Ok(()),
            (code, body) => Err(format!("node {} is not ready ({code}): {body}", self.ordinal)),
        }
    }

    /// Waits until the node is ready.
    pub async fn wait_ready(&self, deadline: Duration) {
        eventually(&format!("node {} ready", self.ordinal), deadline, async || self.ready().await)
            .await;
    }

    /// The size of all files in the data directory, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        bytes_below(&self.data)
    }

    /// The bytes that the process has written to disk since its start.
    pub fn written_bytes(&self) -> u64 {
        let io = fs::read_to_string(format!("/proc/{}/io", self.pid())).unwrap();
        io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap().parse().unwrap()
    }

    /// The resident memory of the process, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.memory("VmRSS:")
    }

    fn memory(&self, what: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(what)).expect("the node runs");
        line.trim().strip_suffix(" kB").unwrap().parse::<u64>().unwrap() * 1024
    }

    /// The peak resident memory of the process, in bytes.
    pub fn most_resident_bytes(&self) -> u64 {
        self.memory("VmHWM:")
    }

    /// The number of open files and connections of the process.
    pub fn open_files(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.pid())).unwrap().count()
    }

    /// Whether the node is currently writing a snapshot, of its own state or received from the
    /// leader.
    pub fn writes_snapshot(&self) -> bool {
        let Ok(entries) = fs::read_dir(self.data.join("snapshots")) else { return false };
        entries.flatten().any(|entry| entry.file_name().to_string_lossy().ends_with(".tmp"))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// A pipe that is full and that nobody reads. Writing to it blocks.
pub fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = pipe().unwrap();
    let flags = rustix::fs::fcntl_getfl(&writer).unwrap();
    rustix::fs::fcntl_setfl(&writer, flags | OFlags::NONBLOCK).unwrap();
    while writer.write(&[b'.'; 4096]).is_ok() {}
    while writer.write(b".").is_ok() {}
    rustix::fs::fcntl_setfl(&writer, flags).unwrap();
    (reader, writer)
}

/// Sends a signal by name to a process of this harness.
pub fn signal(name: &str, pid: u32) {
    let sent = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status().unwrap();
    assert!(sent.success(), "kill -{name} {pid}: {sent}");
}

/// The bytes on disk of all files below a directory. Files that vanish meanwhile do not count.
fn bytes_below(dir: &Path) -> u64 {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(e) if e.kind() == ErrorKind::NotFound => return 0,
        Err(e) => panic!("{}: {e}", dir.display()),
    };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(m) if m.is_dir() => bytes_below(&entry.path()),
        // `st_blocks` counts units of 512 bytes.
        Ok(m) => 512 * m.blocks(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// A client that knows only this node.
pub fn only(node: &Node) -> Rpc {
    Rpc::new(vec![node.endpoint()], 0)
}

/// The standard error output of a command.
pub fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Copies a data directory, which users must never do.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}
