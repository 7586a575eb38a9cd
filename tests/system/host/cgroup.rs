//! Control groups (v1 and v2) with a memory limit, above which the kernel kills their processes, or
//! with a quota of CPU time.

use std::{
    fs,
    io::Write,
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
        let path = new_path(mount);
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

    /// A group in the version that has the CPU controller.
    pub fn with_half_a_core() -> Result<Self, String> {
        let (root, one) = (Version::Two.mount(), Path::new("/sys/fs/cgroup/cpu"));
        let (version, path) = match one.join("cpu.cfs_quota_us").exists() {
            true => (Version::One, new_path(one)),
            false => {
                let mut control = fs::File::options();
                let control = control.write(true).open(root.join("cgroup.subtree_control"));
                let enabled = control.and_then(|mut control| control.write_all(b"+cpu"));
                enabled.map_err(|e| format!("cgroup v2 has no CPU controller for us: {e}"))?;
                (Version::Two, new_path(root))
            }
        };
        fs::create_dir(&path).map_err(|e| format!("{} cannot be made: {e}", path.display()))?;
        let group = Self { version, path };
        group.set_quota(50).map(|()| group)
    }

    /// Gives a group of the CPU controller this percentage of a core.
    pub fn set_quota(&self, percent: u32) -> Result<(), String> {
        let file = match self.version {
            Version::One => "cpu.cfs_quota_us",
            Version::Two => "cpu.max",
        };
        // The default period of both versions is 100 ms.
        let micros = (1000 * percent).to_string();
        fs::write(self.path.join(file), micros).map_err(|e| format!("{file}: {e}"))
    }

    /// In how many periods the group has used up its quota.
    pub fn throttled_periods(&self) -> u64 {
        let text = self.read("cpu.stat");
        text.lines().find_map(|line| line.strip_prefix("nr_throttled ")?.parse().ok()).unwrap()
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

fn new_path(mount: &Path) -> PathBuf {
    static MADE: AtomicU32 = AtomicU32::new(0);
    mount.join(format!("larder-test-{}-{}", std::process::id(), MADE.fetch_add(1, Relaxed)))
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
