//! The judge of pops on slow disks. All disks of a shard hang from the moment at which workers send
//! their pops until after the deadline of a Redis command. No node dies, so each job must arrive.

use std::time::Duration;

use futures::future::join_all;
use rand::{random_range, seq::IndexedRandom};
use tokio::time::timeout;

use super::{
    milestones::{self, Milestone},
    payload::Payload,
    progress::{LIMIT, Target},
    report,
    rig::Rig,
    workers::{Delivery, Job, Pop},
};
use crate::{
    harness::machine::Syncs,
    shards::{promises::note_hung_disks, resp::Redis, support::endure},
};

/// A script keeps its deadline.
const POPS: [Pop; 4] = [Pop::Brpop, Pop::Blmpop, Pop::Rpop, Pop::Lmpop];

/// The installation must have no fault. The caller heals it afterwards.
pub async fn judge(rig: &Rig, target: &Target) -> Option<()> {
    let nodes = target.nodes_without(rig, &[]);
    let connect = async || {
        let socket = nodes.choose(&mut rand::rng())?.socket(3);
        timeout(LIMIT, Redis::try_at(&socket, target.keyspace)).await.ok()?
    };
    let (jobs, mut workers) = (POPS.map(|pop| Job::new(pop, Payload::small())), Vec::new());
    for _ in &jobs {
        workers.push(connect().await?);
    }
    Job::push(&jobs.each_ref(), &mut connect().await?).await?;

    let installs = milestones::count(&rig.all, Milestone::Install);
    let set_syncs = |syncs| rig.machines[target.shard].iter().for_each(|one| one.set_syncs(syncs));
    let work = join_all(jobs.iter().zip(&mut workers).map(async |(job, worker)| {
        let delivery = timeout(2 * LIMIT, job.take(worker)).await;
        delivery.unwrap_or_else(|_| Err(format!("{job:?} never arrives")))
    }));
    // A leader proposes little while its last entry is not committed. So the pops enter the log
    // only if they come before the next write of another client.
    let hang = async {
        report(format!("SlowPops at shard {}", target.shard));
        set_syncs(Syncs::Hang);
        note_hung_disks(true);
        endure(Duration::from_millis(random_range(3000..4000))).await;
        set_syncs(Syncs::Work);
    };
    let ((), deliveries) = tokio::join!(hang, work);

    let has_installed = milestones::count(&rig.all, Milestone::Install) > installs;
    for (job, delivery) in jobs.iter().zip(deliveries) {
        match delivery {
            Err(wrong) => panic!("SlowPops: {wrong}"),
            Ok(Delivery::Unknown(reply)) if !has_installed => {
                panic!("SlowPops: a needless unknown outcome of {job:?}: {reply}")
            }
            Ok(_) => {}
        }
    }
    Some(())
}
