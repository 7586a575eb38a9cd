//! A cluster whose network, disks and clocks can fail.

use std::time::Duration;

use crate::harness::{Cluster, Options, disk::Disk, machine::Machine, network::Network};

/// Short timeouts, so that a fault costs little time, and frequent snapshots.
pub const ARGS: [&str; 8] = [
    "--heartbeat-ms",
    "50",
    "--election-timeout-min-ms",
    "300",
    "--election-timeout-max-ms",
    "600",
    "--snapshot-log-bytes",
    "1Mi",
];

/// A round trip at which entries and reads overlap.
pub const BETWEEN_ZONES: Duration = Duration::from_millis(6);

/// Three nodes, the network between them, and the machine and perhaps the disk of each.
#[derive(Debug)]
pub struct Rig {
    /// Disks whose power can be cut. Empty without root. Dropped first, because the cluster removes
    /// their files.
    pub disks: Vec<Disk>,
    pub cluster: Cluster,
    pub network: Network,
    pub machines: Vec<Machine>,
}

impl Rig {
    /// Starts the nodes with these additional arguments, and waits until they are ready.
    pub async fn start(args: &[&str]) -> Self {
        let mut rig = Self::prepare(args, 1);
        rig.cluster.start_all();
        rig.cluster.wait_ready().await;
        rig
    }

    /// Prepares the nodes, with a seed for the network's choices.
    pub fn prepare(args: &[&str], seed: u64) -> Self {
        let args = ARGS.iter().chain(args).map(|arg| (*arg).to_owned()).collect();
        let mut cluster = Cluster::prepare(&Options { args, ..Options::default() });
        let network = Network::between(&mut cluster, seed);
        let machines = cluster.nodes.iter_mut().map(Machine::below).collect();
        Self { disks: Vec::new(), cluster, network, machines }
    }
}
