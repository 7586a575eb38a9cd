//! Defaults from the machine: the node's name and its memory limit.

use std::{
    fs,
    path::{Path, PathBuf},
};

use super::MIN_MEMORY_LIMIT_BYTES;
use crate::memory::Cgroup;

/// Values from the machine for settings that are not given.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Machine {
    /// The hostname. In a pod, the pod's name.
    pub hostname: String,
    /// The memory limit of this process in bytes, if it is below the machine's memory.
    pub memory_limit_bytes: Option<u64>,
}

impl Machine {
    /// Reads the values of the current machine.
    pub fn this() -> Self {
        Self { hostname: hostname(), memory_limit_bytes: cgroup().map(|group| group.limit) }
    }

    /// The lower of the given memory limit and the machine's, above which the kernel would kill or
    /// throttle the node.
    pub fn memory_limit(&self, given: Option<u64>) -> Option<u64> {
        /// The kernel rounds a limit down to whole pages. That must not cost a full cache any key.
        const LARGEST_PAGE: u64 = 64 * 1024;
        let fits = |given: &u64| {
            self.memory_limit_bytes.is_none_or(|own| given.saturating_sub(own) < LARGEST_PAGE)
        };
        given.filter(fits).or(self.memory_limit_bytes)
    }
}

/// This machine's hostname. In a pod, the pod's name.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The control group (v1 or v2) with the lowest memory limit: that of this process, or one above
/// it. `memory.high` counts too: above it, the kernel slows the process down until it hardly runs.
///
/// `None` without a limit, or if the limit is not below the machine's memory: cgroup v1 writes "no
/// limit" as a very large number.
pub fn cgroup() -> Option<Cgroup> {
    cgroup_below(Path::new("/"))
}

fn cgroup_below(root: &Path) -> Option<Cgroup> {
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).ok()?;
    let groups = groups.lines().filter_map(|line| lowest_limit(root, line));
    let group = groups.min_by_key(|group| group.limit)?;
    let physical =
        fs::read_to_string(root.join("proc/meminfo")).ok().and_then(|text| total_bytes(&text));
    Some(group).filter(|group| physical.is_none_or(|physical| group.limit < physical))
}

/// The lowest limit for one line of `/proc/self/cgroup`: `hierarchy:controllers:path`.
fn lowest_limit(root: &Path, line: &str) -> Option<Cgroup> {
    let mut parts = line.splitn(3, ':');
    let (_, controllers, path) = (parts.next()?, parts.next()?, parts.next()?);
    let (is_v2, mount) = if controllers.is_empty() {
        (true, "sys/fs/cgroup")
    } else if controllers.split(',').any(|name| name == "memory") {
        (false, "sys/fs/cgroup/memory")
    } else {
        return None;
    };
    // In a container, the path may be the host's, and the mount shows only its end. Skip missing
    // directories on the way up to the mount.
    let mut group = PathBuf::from(path.trim_start_matches('/'));
    let mut limits = Vec::new();
    loop {
        let place = root.join(mount).join(&group);
        let found = if is_v2 { limits_v2(&place) } else { limits_v1(&place) };
        limits.extend(found.into_iter().flatten().min().map(|limit| Cgroup { limit, path: place }));
        if !group.pop() {
            // Of groups with the same limit, the outer one has more in it.
            return limits.into_iter().rev().min_by_key(|group| group.limit);
        }
    }
}

/// The limits of a group of cgroup v2.
fn limits_v2(group: &Path) -> [Option<u64>; 2] {
    // "max" is not a number and means no limit.
    let limit = |file| fs::read_to_string(group.join(file)).ok()?.trim().parse::<u64>().ok();
    // Unlike `memory.max`, a very low `memory.high` ends no process, so it must not keep a node
    // from starting.
    [limit("memory.max"), limit("memory.high").map(|high| high.max(MIN_MEMORY_LIMIT_BYTES))]
}

/// The limits of a group of cgroup v1. `memory.stat` also knows those of groups above the mount,
/// which a container does not see.
fn limits_v1(group: &Path) -> [Option<u64>; 2] {
    let own = fs::read_to_string(group.join("memory.limit_in_bytes"));
    let stat = fs::read_to_string(group.join("memory.stat")).unwrap_or_default();
    let above = stat.lines().find_map(|line| line.strip_prefix("hierarchical_memory_limit "));
    [own.ok().as_deref(), above].map(|limit| limit?.trim().parse().ok())
}

/// `MemTotal` of `/proc/meminfo` in bytes. The file has KiB.
fn total_bytes(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// The limit found on a machine with 1 GiB and these files.
    fn limit(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let meminfo = ("proc/meminfo", "MemTotal:        1048576 kB\nMemFree:          1000 kB\n");
        for (path, text) in files.iter().chain([&meminfo]) {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        cgroup_below(root.path()).map(|group| group.limit)
    }

    #[test]
    fn cgroup_v2_of_a_container() {
        let own = ("proc/self/cgroup", "0::/\n");
        assert_eq!(limit(&[own, ("sys/fs/cgroup/memory.max", "268435456\n")]), Some(256 * MIB));
        assert_eq!(limit(&[own, ("sys/fs/cgroup/memory.max", "max\n")]), None);
        assert_eq!(limit(&[own]), None);
    }

    #[test]
    fn cgroup_v2_of_a_service_uses_the_lowest_limit_above_it() {
        let own = ("proc/self/cgroup", "0::/system.slice/larder.service\n");
        let service = "sys/fs/cgroup/system.slice/larder.service/memory.max";
        let slice = "sys/fs/cgroup/system.slice/memory.max";
        assert_eq!(limit(&[own, (service, "536870912\n"), (slice, "max\n")]), Some(512 * MIB));
        assert_eq!(limit(&[own, (service, "max\n"), (slice, "134217728\n")]), Some(128 * MIB));
        assert_eq!(limit(&[own, (service, "max\n"), (slice, "max\n")]), None);
    }

    #[test]
    fn memory_high_counts_like_a_limit_in_every_group() {
        let own = ("proc/self/cgroup", "0::/system.slice/larder.service\n");
        let (service, slice) =
            ("sys/fs/cgroup/system.slice/larder.service/", "sys/fs/cgroup/system.slice/");
        let limit = |group: &str, high, max| {
            limit(&[
                own,
                (&format!("{group}memory.high"), high),
                (&format!("{service}memory.max"), max),
            ])
        };
        for group in [service, slice, "sys/fs/cgroup/"] {
            assert_eq!(limit(group, "268435456\n", "max\n"), Some(256 * MIB), "{group}");
            assert_eq!(limit(group, "268435456\n", "536870912\n"), Some(256 * MIB), "{group}");
            assert_eq!(limit(group, "536870912\n", "268435456\n"), Some(256 * MIB), "{group}");
            assert_eq!(limit(group, "max\n", "max\n"), None, "{group}");
        }
        assert_eq!(limit(service, "0\n", "max\n"), Some(128 * MIB), "a node still starts");
    }

    #[test]
    fn cgroup_v1_counts_limits_above_the_container() {
        let own = ("proc/self/cgroup", "5:memory:/docker/abc\n");
        let file = ("sys/fs/cgroup/memory/memory.limit_in_bytes", "536870912\n");
        let stat = "cache 0\nhierarchical_memory_limit 268435456\nhierarchical_memsw_limit 9\n";
        assert_eq!(
            limit(&[own, file, ("sys/fs/cgroup/memory/memory.stat", stat)]),
            Some(256 * MIB)
        );
    }

    #[test]
    fn cgroup_v1_of_a_container_with_the_hosts_path() {
        let own = (
            "proc/self/cgroup",
            "12:cpu,cpuacct:/docker/abc\n5:memory:/docker/abc\n0::/docker/abc\n",
        );
        let file = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        assert_eq!(limit(&[own, (file, "268435456\n")]), Some(256 * MIB));
        let nested = "sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes";
        assert_eq!(
            limit(&[own, (file, "9223372036854771712\n"), (nested, "134217728\n")]),
            Some(128 * MIB),
            "seen from outside"
        );
    }

    #[test]
    fn a_limit_above_the_machines_memory_is_ignored() {
        let own = ("proc/self/cgroup", "5:memory:/\n");
        let file = "sys/fs/cgroup/memory/memory.limit_in_bytes";
        for unlimited in
            ["9223372036854771712\n", "1073741824\n", "18446744073709551616\n", "-1\n", ""]
        {
            assert_eq!(limit(&[own, (file, unlimited)]), None, "{unlimited}");
        }
        assert_eq!(limit(&[own, (file, "1073741823\n")]), Some(1024 * MIB - 1));
    }

    #[test]
    fn missing_or_invalid_files_mean_no_limit() {
        assert_eq!(limit(&[]), None);
        for strange in ["", "nonsense", "0::/../elsewhere\n", "5:cpu:/\n"] {
            assert_eq!(limit(&[("proc/self/cgroup", strange)]), None, "{strange}");
        }
    }

    #[test]
    fn this_machine_has_a_name() {
        assert_eq!(Machine::this().hostname, hostname());
        assert!(!hostname().is_empty());
    }
}
