//! The judge of clients that leave. The link from the leader to one follower stalls or breaks,
//! while a client of that follower gives up, half-closes, goes on at the leader, or meets a
//! graceful stop of its node.

use rand::random;

use super::{
    milestones::{self, Milestone},
    pick,
    progress::Target,
    report,
    rig::Rig,
};
use crate::shards::departing::{Link, Meanwhile, POPS};

const FATES: [Meanwhile; 3] =
    [Meanwhile::Nothing, Meanwhile::QueueExpires, Meanwhile::QueueIsDeleted];

/// The installation must have no fault, and no keyspace may move. The caller heals it afterwards.
pub async fn judge(rig: &mut Rig, target: &Target) {
    let (nodes, follower) = (&rig.all.shards[target.shard].nodes, target.followers(rig)[0]);
    let link = Link {
        network: &rig.networks[target.shard],
        leader: &nodes[target.leader],
        follower: &nodes[follower],
        database: target.keyspace,
    };
    let pops = || (pick(&POPS), pick(&[1, 50]));
    report(format!("Departures at node {follower} of shard {}", target.shard));
    let installs = milestones::count(&rig.all, Milestone::Install);
    let verdicts = [
        link.break_during(pick(&POPS), random()).await,
        link.reconnect().await,
        link.give_up(pops(), pick(&FATES), random()).await,
        link.give_up(pops(), Meanwhile::NodeStops, random()).await,
    ];
    // The last worker may not have got as far as the signal.
    link.follower.terminate();
    rig.terminated.insert((target.shard, follower));
    // A snapshot hides the outcomes of writes, and deletions.
    if milestones::count(&rig.all, Milestone::Install) == installs {
        for verdict in verdicts.into_iter().flatten() {
            verdict.unwrap_or_else(|wrong| panic!("Departures: {wrong}"));
        }
    }
}
