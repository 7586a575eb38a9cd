//! All faults, and what each does to a cluster.

use std::time::Duration;

use super::rig::Rig;
use crate::harness::{Node, machine::Syncs, network::Way, signal};

/// What happens to a node or to the network around it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Nothing passes between it and its peers. Clients still reach it.
    Isolated,
    /// Nothing from its peers reaches it.
    Deaf,
    /// Nothing from it reaches its peers.
    Mute,
    /// Its links to the peers are cut and restored, over and over.
    Flapping,
    /// Its links to the peers are slow and narrow.
    Slow,
    /// Its connections to the peers break, over and over.
    Lossy,
    /// Clients lose answers of all nodes.
    LostAnswers,
    /// Its syncs hang.
    SyncsHang,
    /// Its syncs fail, which ends its process.
    SyncsFail,
    /// Its process stands still.
    Paused,
    /// Its process is killed.
    Killed,
    /// The processes of all nodes are killed.
    AllKilled,
    /// Its process is killed, and its data is lost.
    Wiped,
    /// Its power is cut.
    PowerCut,
    /// The power of all nodes is cut.
    Blackout,
    /// Its wall clock jumps.
    WrongClock,
}

impl Fault {
    /// Faults that work on any machine.
    pub const ALL: [Self; 14] = [
        Self::Isolated,
        Self::Deaf,
        Self::Mute,
        Self::Flapping,
        Self::Slow,
        Self::Lossy,
        Self::LostAnswers,
        Self::SyncsHang,
        Self::SyncsFail,
        Self::Paused,
        Self::Killed,
        Self::AllKilled,
        Self::Wiped,
        Self::WrongClock,
    ];
    /// Faults that need a [`Rig`] with disks.
    pub const OF_DISKS: [Self; 2] = [Self::PowerCut, Self::Blackout];

    /// The nodes that cannot be part of a quorum meanwhile, if the fault strikes `node`.
    pub fn disables(self, node: usize) -> Vec<usize> {
        match self {
            Self::Slow | Self::LostAnswers | Self::WrongClock => Vec::new(),
            Self::AllKilled | Self::Blackout => vec![0, 1, 2],
            _ => vec![node],
        }
    }

    /// Begins the fault.
    pub fn strike(self, rig: &mut Rig, node: usize) {
        let Rig { cluster, network, machines, disks } = rig;
        match self {
            Self::Isolated => network.around(node, Way::Cut),
            Self::Deaf => network.set_incoming(node, Way::Cut),
            Self::Mute => network.set_outgoing(node, Way::Cut),
            Self::Flapping => network.around(node, Way::Flapping),
            Self::Slow => network.around(node, Way::Slow),
            Self::Lossy => network.around(node, Way::Lossy(100)),
            Self::LostAnswers => network.to_clients(Way::Lossy(20)),
            Self::SyncsHang => machines[node].set_syncs(Syncs::Hang),
            Self::SyncsFail => machines[node].set_syncs(Syncs::Fail),
            // Another fault may have ended it.
            Self::Paused if !cluster.nodes[node].runs() => {}
            Self::Paused => signal("STOP", cluster.nodes[node].pid()),
            Self::Killed => kill(&mut cluster.nodes[node]),
            Self::AllKilled => cluster.kill_all(),
            Self::Wiped => {
                kill(&mut cluster.nodes[node]);
                cluster.nodes[node].wipe();
            }
            Self::PowerCut => {
                disks[node].cut().unwrap();
                kill(&mut cluster.nodes[node]);
            }
            Self::Blackout => {
                disks.iter().for_each(|disk| disk.cut().unwrap());
                cluster.kill_all();
            }
            Self::WrongClock => machines[node].set_clock(3600),
        }
    }

    /// How often such faults have had an effect so far. `None` if they always have one.
    pub fn effects(self, rig: &Rig, node: usize) -> Option<u64> {
        match self {
            Self::SyncsHang | Self::SyncsFail => Some(rig.machines[node].hits()),
            Self::Isolated | Self::Deaf | Self::Mute | Self::Flapping => Some(rig.network.hits()),
            Self::Slow | Self::Lossy | Self::LostAnswers => Some(rig.network.hits()),
            _ => None,
        }
    }
}

/// Kills a process, unless another fault has ended it.
fn kill(node: &mut Node) {
    node.strike();
    node.reap();
}

/// Ends all faults, and restarts the processes that they ended.
pub async fn heal(rig: &mut Rig) {
    rig.network.heal();
    for (node, machine) in rig.cluster.nodes.iter().zip(&rig.machines) {
        machine.set_clock(0);
        if machine.has_syncs(Syncs::Hang) {
            machine.set_syncs(Syncs::Work);
        }
        if node.runs() {
            signal("CONT", node.pid());
        }
    }
    for (node, machine) in rig.cluster.nodes.iter_mut().zip(&rig.machines) {
        if machine.has_syncs(Syncs::Fail) && node.runs() {
            let exit = node.exit(Duration::from_secs(30)).await;
            assert_eq!(exit.code, Some(1), "node {} said: {}", node.ordinal, exit.log);
        }
        machine.set_syncs(Syncs::Work);
    }
    // The power comes back.
    for (node, disk) in rig.cluster.nodes.iter().zip(&rig.disks).filter(|(node, _)| !node.runs()) {
        disk.restore().unwrap_or_else(|e| panic!("the disk of node {}: {e}", node.ordinal));
    }
    rig.cluster.start_all();
    rig.cluster.wait_ready().await;
}
