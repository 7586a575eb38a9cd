//! Control groups (v1 and v2) with a memory limit, above which the kernel kills their processes.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU32, Ordering::Relaxed},
};

/// The least limit for which a node promises to stay below it.
pub const LIMIT: u64 = 256 << 20;

/// The version of the control groups.
#[derive(Debug, Clone, Copy)]
pub enum Version {
    One,
    Two,
}

impl Version {
    fn mount(self) -> &'static Path {
        Path::new(match self {
            Self::One => "/sys/fs/cgroup/memory",
            Self::Two => "/sys/fs/cgroup",
        })
    }

    fn limit(self) -> &'static str {
        match self {
            Self::One => "memory.limit_in_bytes",
            Self::Two => "memory.max",
        }
    }

    /// The file in which the kernel counts the processes that it killed, as `oom_kill N`.
    fn kills(self) -> &'static str {
        match self {
            Self::One => "memory.oom_control",
            Self::Two => "memory.events",
        }
    }
}

/// A control group. Dropping it removes it, once it is empty.
pub struct Group {
    version: Version,
    path: PathBuf,
}

impl Group {
    pub fn make(version: Version, limit: u64) -> Result<Self, String> {
        let mount = version.mount();
        static MADE: AtomicU32 = AtomicU32::new(0);
        let name = format!("larder-test-{}-{}", std::process::id(), MADE.fetch_add(1, Relaxed));
        let path = mount.join(name);
        if matches!(version, Version::Two) {
            let controllers = fs::read_to_string(mount.join("cgroup.controllers"))
                .map_err(|e| format!("no cgroup v2 at {}: {e}", mount.display()))?;
            if !controllers.split_whitespace().any(|name| name == "memory") {
                return Err(format!("cgroup v2 without the memory controller: {controllers:?}"));
            }
            fs::write(mount.join("cgroup.subtree_control"), "+memory").map_err(|e| {
                format!("cgroup v2 does not give the memory controller to a group of ours: {e}")
            })?;
        } else if !mount.join(version.limit()).exists() {
            return Err(format!("no memory controller of cgroup v1 at {}", mount.display()));
        }
        fs::create_dir(&path).map_err(|e| format!("{} cannot be made: {e}", path.display()))?;
        let group = Self { version, path };
        fs::write(group.path.join(version.limit()), limit.to_string())
            .map_err(|e| format!("the limit of {} cannot be set: {e}", group.path.display()))?;
        Ok(group)
    }

    pub fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path.join(file)).unwrap_or_default()
    }

    pub fn killed(&self) -> u64 {
        let text = self.read(self.version.kills());
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill "))
            .expect("the kernel counts kills");
        line.trim().parse().unwrap()
    }

    /// The command prefix that runs a program in this group.
    pub fn wrapper(&self) -> Vec<String> {
        let script =
            format!("echo $$ > {} && exec \"$@\"", self.path.join("cgroup.procs").display());
        ["sh", "-c", &script, "sh"].map(str::to_owned).to_vec()
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.path));
    }
}

/// What this machine lacks for the test, or `None`.
pub fn missing(version: Version) -> Option<String> {
    let why = Group::make(version, LIMIT).err()?;
    Some(format!("it needs root, to create a control group: {why}"))
}
