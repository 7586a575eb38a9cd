//! Faults that strike a node at a milestone. Random times rarely meet these few milliseconds.

use std::time::Duration;

use larder::proto::v1 as pb;
use rand::{random, random_range, seq::IteratorRandom};

use super::{
    faults::Fault::{self, Crash, Deafen, Isolate, Kill, Mute, Pause, PowerCut},
    milestones::{Lookout, Milestone},
    payload::Payload,
    pick, report,
    rig::Rig,
    values::Values,
};
use crate::{harness::only, shards::support::endure};

/// Longer than an election, or the join of a new member.
const LONGEST_WAIT: Duration = Duration::from_secs(3);
/// That of the write in pieces. The fault outlasts it, so the leader must reply without an outcome.
const DEADLINE: Duration = Duration::from_millis(400);

/// Provokes the milestone, and strikes the node that reaches it.
pub async fn spring(rig: &mut Rig, milestone: Milestone, values: &Values) -> Option<()> {
    let lookout = Lookout::new(&rig.all, milestone);
    let shards = (0..rig.voters.len()).filter(|&shard| rig.machines[shard].len() > 1);
    let shard = shards.choose(&mut rand::rng())?;
    let faults: &[Fault] = match milestone {
        Milestone::Vote | Milestone::Leader => {
            provoke_election(rig, shard).await?;
            &[Crash, Crash, Crash, PowerCut, Isolate, Mute, Pause]
        }
        Milestone::LastPiece => {
            let client = only(&rig.all.shards[shard].nodes[rig.leader(shard).await?]);
            let (values, payload) = (values.clone(), Payload::new(random_range(2000..20_000)));
            rig.requests.spawn(async move { _ = values.write(&client, payload, DEADLINE).await });
            &[Deafen, Deafen, Isolate, Isolate, Kill, Pause]
        }
        Milestone::Install => {
            replace_a_follower(rig, shard).await?;
            &[Crash, Crash, PowerCut, Isolate, Pause]
        }
    };
    let (shard, node) = lookout.wait(&rig.all, LONGEST_WAIT).await?;
    report(format!("At{milestone:?} of node {node} of shard {shard}"));
    pick(faults).strike(rig, shard, node).await;
    if milestone == Milestone::LastPiece {
        endure(DEADLINE).await;
    }
    Some(())
}

async fn provoke_election(rig: &mut Rig, shard: usize) -> Option<()> {
    let leader = rig.leader(shard).await.filter(|_| rig.voters[shard].len() > 1)?;
    if random() {
        pick(&[Crash, Isolate]).strike(rig, shard, leader).await;
    } else {
        let client = only(&rig.all.shards[shard].nodes[leader]);
        let request = pb::TransferLeaderRequest::default();
        rig.requests.spawn(async move { drop(client.call(request).await) });
    }
    Some(())
}

/// A new member needs a snapshot, if the leader has purged the beginning of its log.
async fn replace_a_follower(rig: &mut Rig, shard: usize) -> Option<()> {
    let leader = rig.leader(shard).await?;
    let status = rig.all.shards[shard].status(leader).await.ok()?;
    let followers = (0..rig.machines[shard].len()).filter(|node| *node != leader);
    let node = followers.choose(&mut rand::rng()).filter(|_| status.first_log_index > 1)?;
    Fault::Wipe.strike(rig, shard, node).await;
    let node = &mut rig.all.shards[shard].nodes[node];
    (!node.runs()).then(|| node.start())
}
