//! One random run of the simulation, which `tests/sim/run` starts. The seed chooses a [`Plan`], and
//! then rounds of faults and operations, while clients judge what they see. After each round the
//! faults end, and the installation must recover.
//!
//! `kernel/` makes the run deterministic, including all random numbers here.

#![allow(
    clippy::unwrap_used,
    unreachable_pub,
    reason = "a test binary: it exports nothing, and a panic is its verdict"
)]

mod adoption;
mod at_most_once;
mod backups;
#[cfg(debug_assertions)]
mod bugs;
mod burst;
mod command_line;
mod contents;
mod copies;
mod databases;
mod departures;
mod elections;
mod eviction;
mod failover;
mod faults;
mod judges;
mod list_searches;
mod locks;
mod messages;
mod milestones;
mod operations;
mod pages;
mod payload;
mod pending;
mod pipelines;
mod places;
mod plan;
mod progress;
mod recovery;
mod renewals;
mod rewrites;
mod rig;
mod roles;
mod scripts;
mod shards;
mod slow_pops;
mod spread_drop;
mod transactions;
mod traps;
mod values;
mod watch;
mod workers;

use std::{fmt::Display, sync::LazyLock, time::Duration};

use futures::future::OptionFuture;
use larder_harness as harness;
use rand::{random_range, random_ratio, seq::IndexedRandom};
use tokio::time::Instant;

use self::{
    faults::Fault,
    judges::{Judge, Judges},
    milestones::Milestone,
    operations::Operation,
    plan::{Length, Plan},
    progress::Target,
    recovery::Recovery,
    rig::Rig,
    spread_drop::SpreadDrop,
};
use crate::shards::{clients::Clients, promises::Promises, support::*, witnesses::Witnesses};

/// The keys in "default" that nobody changes.
const BALLAST: usize = 12;

fn pick<T: Copy>(choices: &[T]) -> T {
    *choices.choose(&mut rand::rng()).unwrap()
}

/// Prints an event. `run.py` counts the words that begin with a capital.
fn report(event: impl Display) {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    println!("{:8.3} s: {event}", START.elapsed().as_secs_f64());
}

/// The words with which [`report`] can begin a line. `run.py --hours` requires each.
fn known_events() -> String {
    let faults = Fault::ALL.iter().map(|fault| format!("{fault:?}"));
    let operations = Operation::OF_CLUSTERS.iter().chain(&Operation::OF_SHARDS);
    let traps = Milestone::ALL.iter().map(|milestone| format!("At{milestone:?}"));
    let names: Vec<_> =
        faults.chain(operations.map(|one| format!("{one:?}"))).chain(traps).collect();
    let others =
        "ChangeLimits ScaleVoters Recover DropSpread SlowReturn LongFaults SlowPops Departures";
    format!("{} {others} Election Failover MinorityFaults SplitPair LostQuorum", names.join(" "))
}

async fn round(number: usize, rig: &mut Rig, plan: &Plan, judges: &Judges) {
    judges.set_calm(false);
    let is_drill = plan.drills && number % 2 == 1;
    let has_workers = plan.judges.contains(&Judge::Workers);
    if is_drill
        && has_workers
        && let Some(target) = Target::find(rig).await
    {
        slow_pops::judge(rig, &target).await;
        rig.heal().await;
    }
    if is_drill
        && plan.departures
        && let Some(target) = Target::find(rig).await
    {
        departures::judge(rig, &target).await;
        rig.heal().await;
    }
    if is_drill && let Some(target) = Target::find(rig).await {
        elections::judge(rig, &target).await;
        rig.heal().await;
    }
    match if is_drill { Target::find(rig).await } else { None } {
        Some(target) if number % 4 == 3 => progress::judge(rig, &target).await,
        Some(target) => _ = failover::judge(rig, plan, &target).await,
        None => random_events(rig, plan, judges).await,
    }
    report("the faults end");
    rig.heal().await;
    judges.set_calm(true);
}

async fn random_events(rig: &mut Rig, plan: &Plan, judges: &Judges) {
    let mut spread = if plan.spread_drops { SpreadDrop::prepare(&rig.all).await } else { None };
    if plan.recoveries && random_ratio(1, 2) {
        rig.recovery = Recovery::begin(rig).await;
    }
    if rig.recovery.is_none() && !plan.traps.is_empty() && random_ratio(2, 3) {
        traps::spring(rig, pick(&plan.traps), &judges.values).await;
        judges.alert();
    }
    let (most_events, pauses_ms): (_, &[_]) = match plan.length {
        Length::Brief => (2, &[30, 500]),
        Length::Normal | Length::Long => (4, &[30, 500, 3000, 5000]),
    };
    for events_left in (1..=random_range(1..=most_events)).rev() {
        let shard = random_range(0..plan.shards.len());
        if random_ratio(1, if plan.shards.len() > 1 { 2 } else { 3 }) {
            pick(&plan.operations).begin(rig, shard).await;
        } else {
            if random_ratio(1, 4) {
                rig.start_burst("1", 20).await;
            }
            let node = rig.victim(shard).await;
            pick(&plan.faults).strike(rig, shard, node).await;
            judges.alert();
            at_most_once::begin(rig);
            if plan.transfers_after_faults {
                endure(Duration::from_millis(random_range(0..pick(&[50, 500])))).await;
                operations::transfer_leader(rig, shard, Some(node)).await;
            }
        }
        if let Some(spread) = spread.take_if(|_| random_ratio(1, events_left)) {
            rig.requests.spawn(spread.run());
            // The faults outlast the time for which a shard waits for another one.
            endure(2 * A_WHILE).await;
        }
        endure(Duration::from_millis(random_range(0..pick(pauses_ms)))).await;
    }
    if plan.length == Length::Long && random_ratio(1, 2) {
        // The timeouts of nodes are from 10 to 120 s.
        let seconds = random_range(10..pick(&[30, 90, 150]));
        report(format!("LongFaults for {seconds} s"));
        endure_long(Duration::from_secs(seconds)).await;
    }
}

#[tokio::test]
#[ignore = "tests/sim/run runs it"]
async fn a_random_run() {
    let seed = std::env::var("SIM_SEED").expect("tests/sim/run sets it").parse().unwrap();
    let plan = Plan::random();
    report(format!("the plan is {plan:?}"));
    report(format!("the known events are {}", known_events()));
    if std::env::var_os("SIM_ONLY_PLAN").is_some() {
        #[cfg(debug_assertions)]
        bugs::report_for(&plan);
        return;
    }
    let mut rig = Rig::start(&plan, seed).await;
    fill(&rig.all.at(0), "", BALLAST).await;
    let ballast = dump(&rig.all.at(0), "").await;
    rig.all.converged().await;

    slow_down_clients(plan.slowdown);
    let clients = Clients::start(&rig.all, &["1"], &plan.clients, seed).await;
    let promises = plan.promises.then(|| Promises::start(&rig.all, seed));
    let mut witnesses = plan.witnesses.then(|| Witnesses::start(&rig.all, BALLAST, seed));
    let judges = Judges::new(&rig.all, &plan);
    let rounds = async {
        clients.more("before the faults").await;
        for number in 0..plan.rounds() {
            let installs = milestones::count(&rig.all, Milestone::Install);
            round(number, &mut rig, &plan, &judges).await;
            // Later writes and faults could hide what an install has altered.
            let has_installed = milestones::count(&rig.all, Milestone::Install) > installs;
            tokio::join!(
                clients.more("after the faults"),
                judges.more(),
                OptionFuture::from(witnesses.as_mut().map(|one| one.more("after the faults"))),
                OptionFuture::from(has_installed.then(|| contents::assert_equal(&rig.all))),
            );
            assert_eq!(clients.violations(), [""; 0]);
            judges.workers.assert_no_job_is_lost().await;
        }
    };
    tokio::select! {
        () = rounds => report("the clients stop"),
        wrong = judges.run() => panic!("{wrong}"),
    }

    let mut verdicts = vec![clients.finish().await];
    if let Some(witnesses) = witnesses {
        verdicts.push(witnesses.finish().await);
    }
    if let Some(promises) = &promises {
        promises.stop();
    }
    rig.await_moves().await;
    judges.finish(&rig.all).await;
    if let Some(promises) = promises {
        verdicts.push(promises.finish(&rig.all).await);
    }
    for verdict in verdicts {
        report(verdict.unwrap_or_else(|wrong| panic!("{wrong}")));
    }
    at_most_once::judge(&rig.all).await;
    let mut kept = dump(&rig.all.at(0), "").await;
    kept.retain(|entry| entry.key.starts_with(b"key-"));
    assert_same(&kept, &ballast);
    rig.all.converged().await;
    contents::assert_equal(&rig.all).await;
}
