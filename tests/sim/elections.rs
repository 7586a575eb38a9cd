//! The judge of reads at a new leader. The old one falls silent while it replicates a write, so
//! that no follower learns of the commit. It acknowledges that write, and dies. Reads go on at all
//! other nodes through the election.

use std::{future::pending, time::Duration};

use futures::future::join_all;
use larder::proto::v1 as pb;
use rand::random_range;

use super::{
    judges::at_level,
    milestones::{Lookout, Milestone},
    pick,
    progress::{LIMIT, Target},
    report,
    rig::Rig,
    workers::TAG,
};
use crate::{
    harness::{converges, machine::Syncs, network::Way, only, within},
    shards::support::*,
};

/// The readers at each node.
const READERS: usize = 2;
/// Longer than a round trip with a sync, and shorter than an election timeout.
const LAST_ANSWERS: Duration = Duration::from_millis(100);

/// The installation must have no fault. The caller restarts the leader.
pub async fn judge(rig: &mut Rig, target: &Target) -> Option<()> {
    let (&Target { shard, leader, keyspace }, key) = (target, format!("{TAG}elected"));
    let survivors: Vec<_> = target.nodes_without(rig, &[leader]).into_iter().map(only).collect();
    let writer = rig.all.shards[shard].client(leader);
    let write = async || writer.send(within(A_WHILE, increment(keyspace, &key, None))).await.ok();
    let mut written = write().await?.value;
    let votes = Lookout::new(&rig.all, Milestone::Vote);
    let keep_writing = async {
        while let Some(reply) = write().await {
            written = reply.value;
        }
        pending().await
    };
    let fall_silent = async {
        endure(Duration::from_millis(random_range(0..50))).await;
        rig.networks[shard].set_outgoing(leader, Way::Cut);
        endure(LAST_ANSWERS).await;
    };
    tokio::select! {
        () = keep_writing => {}
        () = fall_silent => {}
    }
    rig.kill(shard, leader);
    report(format!("Election after node {leader} of shard {shard} has acknowledged {written}"));
    let readers = survivors.iter().flat_map(|client| [client; READERS]);
    let found = join_all(readers.map(async |client| {
        endure(Duration::from_millis(random_range(0..20))).await;
        let level = pick(&[pb::Consistency::Linearizable, pb::Consistency::Lease]);
        converges("a read after the election", LIMIT, async || {
            let read = within(A_WHILE, at_level(level, get(keyspace, &key)));
            Ok((level, text(&client.send(read).await?.value).parse().unwrap_or(0)))
        })
        .await
    }));
    // The winner leads for a while before a quorum has its first entry on disk.
    let delay_commit = async {
        let (shard, voter) = votes.wait(&rig.all, A_WHILE).await?;
        rig.machines[shard][voter].set_syncs(Syncs::Hang);
        endure(Duration::from_millis(200)).await;
        rig.machines[shard][voter].set_syncs(Syncs::Work);
        Some(())
    };
    for (level, value) in tokio::join!(found, delay_commit).0 {
        assert!(value >= written, "Election: a {level:?} read got {value} after {written}");
    }
    Some(())
}
