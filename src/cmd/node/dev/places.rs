//! Identifies each node of `larder dev` by its shard and its name (`NodeName`, also called its
//! *place*), and derives its ports and its data directory from them.
//!
//! Neither depends on the number of nodes or shards, so a later run can add some to the same data.

use std::{fmt, fs, path::Path};

use super::{DevArgs, PORT_STEP};
use crate::cmd::Failure;

/// Each shard has ports for this many nodes.
const MAX_NODES: u16 = 3;

/// A node of a shard. It is displayed as all commands name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct NodeName {
    pub(super) shard: u8,
    /// The node's name in its shard.
    pub(super) name: u8,
}

impl NodeName {
    /// How far its client port is above the base port.
    pub(super) fn port_offset(self) -> u16 {
        (u16::from(self.shard) * MAX_NODES + u16::from(self.name)) * PORT_STEP
    }

    /// The name of its data directory.
    pub(super) fn directory(self) -> String {
        match self.shard {
            0 => self.name.to_string(),
            shard => format!("shard{shard}-{}", self.name),
        }
    }

    /// The words that name this node after `stop` or `start`.
    pub(super) fn typed(self) -> String {
        match self.shard {
            0 => self.name.to_string(),
            shard => format!("{} --shard {shard}", self.name),
        }
    }

    /// Whether typed words mean this node.
    pub(super) fn is_named(self, words: &str) -> bool {
        let Self { shard, name } = self;
        words == self.directory() || words == format!("{name} --shard {shard}")
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.shard {
            0 => write!(f, "{}", self.name),
            shard => write!(f, "{} of shard {shard}", self.name),
        }
    }
}

/// All nodes, by shard and name.
pub(super) fn all(args: &DevArgs) -> impl Iterator<Item = NodeName> {
    (0..args.shards).flat_map(|shard| (0..args.nodes).map(move |name| NodeName { shard, name }))
}

/// Checks that all nodes have ports, and that no shard of the data directory is left out.
///
/// # Errors
/// [`Failure::Usage`] with the flag to change.
pub(super) fn check(args: &DevArgs) -> Result<(), Failure> {
    // A node's last port, that of Redis Cluster, is 4 above its client port.
    let highest = all(args).last().map_or(0, NodeName::port_offset) + 4;
    if args.base_port.checked_add(highest).is_none() {
        return Err(Failure::Usage(format!(
            "the ports of {} shards end above 65535; give a --base-port of at most {}",
            args.shards,
            u16::MAX - highest
        )));
    }
    let Some(dir) = &args.data_dir else { return Ok(()) };
    match shards_in(dir) {
        shards if shards <= args.shards => Ok(()),
        shards => Err(Failure::Usage(format!(
            "{dir} has the data of {shards} shards, and keyspaces would be missing with fewer: \
             run larder dev --shards {shards} --data-dir {dir}, or choose another directory",
            dir = dir.display()
        ))),
    }
}

/// The number of shards that have used this directory; at least 1.
fn shards_in(dir: &Path) -> u8 {
    // The nodes report a directory that cannot be read.
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    let shards = names.filter_map(|name| {
        name.to_str()?.strip_prefix("shard")?.strip_suffix("-0")?.parse::<u8>().ok()
    });
    shards.max().unwrap_or(0).saturating_add(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(shards: u8, base_port: u16, dir: &Path) -> DevArgs {
        DevArgs { nodes: 3, shards, base_port, data_dir: Some(dir.into()), redis_scripts: None }
    }

    #[test]
    fn a_directory_takes_more_shards_and_not_fewer() {
        let dir = tempfile::tempdir().unwrap();
        let two = args(2, 7400, dir.path());
        let places: Vec<_> =
            all(&two).map(|at| format!("{} {}", at.directory(), at.port_offset())).collect();
        assert_eq!(places, ["0 0", "1 10", "2 20", "shard1-0 30", "shard1-1 40", "shard1-2 50"]);
        all(&two).for_each(|place| fs::create_dir(dir.path().join(place.directory())).unwrap());
        assert!(check(&two).is_ok() && check(&args(3, 7400, dir.path())).is_ok());
        for (shards, port, said) in [(1, 7400, "dev --shards 2"), (2, 65_482, "at most 65481")] {
            let error = check(&args(shards, port, dir.path())).unwrap_err().to_string();
            assert!(error.contains(said), "{error}");
        }
    }
}
