//! The faults of networks, processes, disks and clocks. They last until the end of their round, and
//! stay within what docs/guarantees.md promises to survive.

use std::time::Duration;

use rand::{random, random_range};

use super::{pick, report, rig::Rig};
use crate::{
    harness::{machine::Syncs, network::Way, signal},
    shards::{promises::note_hung_disks, support::endure},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// Nothing passes between the node and its peers. Clients still reach it.
    Isolate,
    /// Nothing from its peers reaches it.
    Deafen,
    /// Nothing from it reaches its peers.
    Mute,
    /// Nothing from it reaches one of its peers.
    CutLink,
    /// Its links flap, are slow, or reset connections.
    DegradeLinks,
    /// The same, or a partition, for the calls to its shard or for the replies.
    DegradeShardLinks,
    Pause,
    Kill,
    /// SIGKILL, and a start at once.
    Crash,
    /// It loses its volume.
    Wipe,
    PowerCut,
    /// A power cut of all nodes of its shard.
    Blackout,
    HangSyncs,
    FailSyncs,
    /// Its wall clock is an hour wrong for a while.
    StepClock,
}

impl Fault {
    pub const ALL: [Self; 15] = [
        Self::Isolate,
        Self::Deafen,
        Self::Mute,
        Self::CutLink,
        Self::DegradeLinks,
        Self::DegradeShardLinks,
        Self::Pause,
        Self::Kill,
        Self::Crash,
        Self::Wipe,
        Self::PowerCut,
        Self::Blackout,
        Self::HangSyncs,
        Self::FailSyncs,
        Self::StepClock,
    ];

    pub async fn strike(self, rig: &mut Rig, shard: usize, node: usize) {
        if !self.is_possible(rig, shard, node) {
            return;
        }
        report(format!("{self:?} of node {node} of shard {shard}"));
        let (network, machine) = (&rig.networks[shard], &rig.machines[shard][node]);
        let (count, bad) = (network.clients(), pick(&[Way::Flapping, Way::Slow, Way::Lossy(100)]));
        match self {
            Self::Isolate => network.around(node, Way::Cut),
            Self::Deafen => network.set_incoming(node, Way::Cut),
            Self::Mute => network.set_outgoing(node, Way::Cut),
            Self::CutLink => {
                network.wire(node, (node + random_range(1..count)) % count).set(Way::Cut)
            }
            Self::DegradeLinks => network.around(node, bad),
            Self::DegradeShardLinks => {
                let wires = [rig.all.calls_to(shard as u32), rig.all.answers_of(shard as u32)];
                pick(&wires).set(pick(&[bad, Way::Cut]));
            }
            Self::Pause => {
                rig.paused.insert((shard, node));
                signal("STOP", rig.all.shards[shard].nodes[node].pid());
            }
            Self::Kill => rig.kill(shard, node),
            Self::Crash => {
                rig.kill(shard, node);
                rig.all.shards[shard].nodes[node].start();
            }
            Self::Wipe => {
                rig.kill(shard, node);
                rig.all.shards[shard].nodes[node].wipe();
            }
            Self::PowerCut => cut_power(rig, shard, &[node]).await,
            Self::Blackout => cut_power(rig, shard, &Vec::from_iter(0..count)).await,
            Self::HangSyncs => {
                machine.set_syncs(Syncs::Hang);
                note_hung_disks(true);
            }
            Self::FailSyncs => {
                machine.set_syncs(Syncs::Fail);
                rig.start_large_writes(shard, node);
            }
            Self::StepClock => {
                machine.set_clock(pick(&[-3600, 3600]));
                endure(Duration::from_millis(random_range(0..2000))).await;
                machine.set_clock(0);
                rig.stepped.insert((shard, node));
            }
        }
    }

    fn is_possible(self, rig: &mut Rig, shard: usize, node: usize) -> bool {
        let nodes = &rig.all.shards[shard].nodes;
        match self {
            Self::Isolate | Self::Deafen | Self::Mute | Self::CutLink | Self::DegradeLinks => {
                nodes.len() > 1
            }
            Self::DegradeShardLinks => rig.all.shards.len() > 1,
            Self::Pause => nodes[node].runs(),
            Self::HangSyncs => rig.machines[shard][node].has_syncs(Syncs::Work),
            Self::Wipe => rig.allow_loss(shard, node),
            Self::PowerCut | Self::Blackout => rig.has_reliable_clocks(shard),
            _ => true,
        }
    }
}

/// The disks stall first, so that the cut meets unsynced writes. Some of their pages survive.
async fn cut_power(rig: &mut Rig, shard: usize, nodes: &[usize]) {
    let machines = nodes.iter().map(|&node| &rig.machines[shard][node]);
    machines.filter(|one| one.has_syncs(Syncs::Work)).for_each(|one| one.set_syncs(Syncs::Hang));
    rig.start_large_writes(shard, nodes[0]);
    endure(Duration::from_millis(random_range(0..300))).await;
    for &node in nodes {
        rig.kill(shard, node);
        let (machine, loses_all) = (&rig.machines[shard][node], random());
        machine.lose_pages(&rig.all.shards[shard].nodes[node], || loses_all || random());
        machine.reboot();
    }
}
