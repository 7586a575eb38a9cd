//! The judge of failovers. A leader dies while workers at other nodes take jobs, and nothing else
//! fails. If a new leader serves in time, no worker may get an unknown outcome.

use std::time::Duration;

use futures::future::join_all;
use rand::{
    random_range,
    seq::{IndexedRandom, SliceRandom},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    milestones::{self, Milestone},
    payload::Payload,
    pick,
    plan::Plan,
    progress::{LIMIT, Target},
    report,
    rig::Rig,
    workers::{Delivery, Job, Pop, TAG},
};
use crate::{
    harness::{machine::Syncs, network::Way},
    shards::{resp::Redis, support::endure},
};

/// The pop of each worker. A batch of the leader runs the last two kinds.
const POPS: [Pop; 7] =
    [Pop::Brpop, Pop::Blmpop, Pop::Rpop, Pop::Lmpop, Pop::Script, Pop::Lmpop, Pop::Script];
/// Well within the timeout of a Redis command.
const IN_TIME: Duration = Duration::from_millis(1800);

/// What keeps the leader's last replies from the workers. Without it, few pops are in flight.
#[derive(Debug, Clone, Copy)]
enum Obstacle {
    Nothing,
    /// A follower hears no more from the leader, not even that its connections close.
    SilentLink,
    /// The followers have the entries, but acknowledge none before the leader dies.
    SlowSyncs,
    /// The replies to other shards are lost, and their connections break.
    LostReplies,
}

/// The installation must have no fault. The caller restarts the leader.
pub async fn judge(rig: &mut Rig, plan: &Plan, target: &Target) -> Option<()> {
    let nodes = target.nodes_without(rig, &[target.leader]);
    let sockets: Vec<_> = nodes.iter().map(|node| node.socket(3)).collect();
    let connect = async || {
        let socket = sockets.choose(&mut rand::rng())?;
        timeout(LIMIT, Redis::try_at(socket, target.keyspace)).await.ok()?
    };
    let (mut producer, mut workers) = (connect().await?, Vec::new());
    let mut jobs = POPS.map(|pop| random_job(pop, plan));
    jobs.shuffle(&mut rand::rng());
    for _ in &jobs {
        let mut worker = connect().await?;
        // Its node connects to the leader while it still can.
        worker.try_ask(&format!("LMPOP 1 {TAG}none RIGHT")).await?;
        workers.push(worker);
    }
    let (awaited, ready): (Vec<_>, Vec<_>) = jobs.iter().partition(|job| job.pop.blocks());
    Job::push(&ready, &mut producer).await?;

    let installs = milestones::count(&rig.all, Milestone::Install);
    let polls = watch::Sender::new(false);
    let work = join_all(jobs.iter().zip(&mut workers).map(async |(job, worker)| {
        polls.subscribe().wait_for(|polls| *polls || job.pop.blocks()).await.unwrap();
        let delivery = timeout(2 * LIMIT, job.take(worker)).await;
        delivery.unwrap_or_else(|_| Err(format!("{job:?} never arrives")))
    }));
    let fail = async {
        let begun = Instant::now();
        endure(Duration::from_millis(2 * plan.round_trip_ms + 10)).await;
        Job::push(&awaited, &mut producer).await.ok_or(())?;
        polls.send_replace(true);
        kill_leader(rig, plan, target).await;
        target.assert_progress(rig, &[target.leader]).await;
        Ok::<_, ()>(begun.elapsed())
    };
    let (deliveries, outage) = tokio::try_join!(async { Ok(work.await) }, fail).ok()?;

    let has_installed = milestones::count(&rig.all, Milestone::Install) > installs;
    let must_know = outage < IN_TIME && !has_installed;
    report(format!("all nodes serve after {outage:.1?}; outcomes must be known: {must_know}"));
    for (job, delivery) in jobs.iter().zip(deliveries) {
        match delivery {
            Err(wrong) => panic!("Failover: {wrong}"),
            Ok(Delivery::Unknown(reply)) if must_know => {
                panic!("Failover: a needless unknown outcome of {job:?}: {reply}")
            }
            Ok(_) => {}
        }
    }
    Some(())
}

/// A batch logs replies of up to 60 KiB. Another shard may forget a larger reply of a transaction.
fn random_job(pop: Pop, plan: &Plan) -> Job {
    let may_be_large = plan.shards.len() == 1 || matches!(pop, Pop::Brpop | Pop::Rpop);
    let bytes = match random_range(0..4) {
        0 => random_range(16..16_000),
        1 if may_be_large => random_range(56_000..120_000),
        _ => random_range(16_000..56_000),
    };
    Job::new(pop, Payload::new(bytes))
}

async fn kill_leader(rig: &mut Rig, plan: &Plan, target: &Target) {
    use Obstacle::{LostReplies, Nothing, SilentLink, SlowSyncs};
    let (&Target { shard, leader, .. }, followers) = (target, target.followers(rig));
    let obstacle = match plan.shards.len() {
        1 => pick(&[Nothing, SilentLink, SilentLink, SlowSyncs]),
        _ => pick(&[Nothing, SilentLink, SlowSyncs, SlowSyncs, LostReplies]),
    };
    let set_syncs = |rig: &Rig, syncs| {
        followers.iter().for_each(|&node| rig.machines[shard][node].set_syncs(syncs));
    };
    match obstacle {
        Nothing => {}
        SilentLink => rig.networks[shard].wire(leader, followers[0]).set(Way::Cut),
        SlowSyncs => set_syncs(rig, Syncs::Hang),
        LostReplies => rig.all.answers_of(shard as u32).set(Way::Lossy(1000)),
    }
    // The pops reach the followers' logs after a round trip.
    let least = if matches!(obstacle, Nothing) { 0 } else { plan.round_trip_ms + 5 };
    endure(Duration::from_millis(random_range(least..3 * plan.round_trip_ms + 15))).await;
    report(format!("Failover from node {leader} of shard {shard}, after {obstacle:?}"));
    rig.kill(shard, leader);
    set_syncs(rig, Syncs::Work);
    rig.all.set_wires(Way::Open);
}
