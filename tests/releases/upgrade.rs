//! Rolling upgrades under load: to a later release, back, and to the later one again.
//!
//! Node by node, the cluster gets another program. All nodes must have the same state after each
//! step. No request of a client that retries may fail, and no write may be lost.

use std::{
    path::{Path, PathBuf},
    process::Output,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use larder::{
    client::{Client, Endpoint, Options as ClientOptions},
    proto::v1 as pb,
    state::{FEATURE_LEVEL, first_release},
};
use tokio::task::JoinSet;

use super::{built, content::Clients, last_release, options};
use crate::{
    harness::Redis,
    harness::{Cluster, Load, Workload, converges, eventually, larder, only, said, timed},
};

/// How long a node may take to stop, to start, or to lead.
const PATIENCE: Duration = Duration::from_secs(120);
/// A key that needs the feature level of [`Release::next`].
const NEXT_KEY: &str = "next-level";

/// A program that nodes can run.
struct Release {
    name: String,
    program: PathBuf,
    flags: &'static [&'static str],
}

impl Release {
    /// An earlier release.
    fn earlier(folder: &Path) -> Self {
        let name = folder.file_name().unwrap().to_string_lossy().into();
        Self { name, program: built(folder), flags: &[] }
    }

    /// This release.
    fn present() -> Self {
        Self { name: "now".into(), program: larder().get_program().into(), flags: &[] }
    }

    /// A later release, which knows one more feature level.
    fn next() -> Self {
        let program = env!("CARGO_BIN_EXE_larder").into();
        Self { name: "next".into(), program, flags: &["--plant", "next-level"] }
    }
}

/// How much happens during an upgrade.
#[derive(Clone, Copy)]
struct Effort {
    /// The clients of the load, and the patient ones.
    clients: usize,
    patient_clients: usize,
    /// The nodes that lead after each step, while clients write everything that there is.
    leaders: [&'static [usize]; 3],
}

impl Effort {
    /// Unoptimized nodes are busy with one client each. More only delay all other requests.
    const LIGHT: Self = Self { clients: 3, patient_clients: 2, leaders: [&[]; 3] };
    /// In both mixed clusters, each release leads and gets its writes through the other one.
    const SAMPLED: Self = Self { leaders: [&[0, 2], &[1, 2], &[0]], ..Self::LIGHT };
    const THOROUGH: Self = Self { clients: 8, patient_clients: 4, leaders: [&[0, 1, 2]; 3] };
}

/// A cluster whose nodes get other releases, with clients.
struct Upgraded {
    cluster: Cluster,
    /// The number of arguments that every release has.
    common: usize,
    effort: Effort,
    load: Load,
    patient: Patient,
}

impl Upgraded {
    async fn start(release: &Release, effort: Effort) -> Self {
        let mut cluster = Cluster::prepare(&options());
        let common = cluster.nodes[0].args.len();
        for node in &mut cluster.nodes {
            node.program = release.program.clone();
            node.args.extend(release.flags.iter().map(ToString::to_string));
        }
        cluster.start_all();
        cluster.wait_ready().await;
        let load =
            Load::start(&cluster, Workload { clients: effort.clients, ..Workload::default() });
        let patient = Patient::start(&cluster, effort.patient_clients);
        Self { cluster, common, effort, load, patient }
    }

    /// Gives every node this release, one after the other.
    async fn install(&mut self, release: &Release) {
        for ordinal in 0..3 {
            let step = format!("after node {ordinal} got release {}", release.name);
            println!("{step}");
            self.replace(ordinal, release).await;
            self.cluster.nodes[ordinal].wait_ready(PATIENCE).await;
            self.load.more(&step, 100).await;
            write_under(&self.cluster, self.effort.leaders[ordinal]).await;
            let seen = self.load.judge(&self.cluster).await;
            self.patient.pause().await;
            self.cluster.converged().await;
            self.assert_no_member_differs().await;
            self.load.resume(&seen.ops);
            self.patient = Patient::start(&self.cluster, self.effort.patient_clients);
        }
    }

    /// The contents are equal, and no leader has raised the alarm.
    async fn assert_no_member_differs(&self) {
        let run = |words: [&str; 2]| {
            let endpoints = ["--timeout", "1m", "--endpoints", &self.cluster.nodes[0].endpoint()];
            let output = larder().args(words).args(endpoints).output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            assert!(output.status.success(), "{text}{}", said(&output));
            text
        };
        let compared = run(["check", "--deep"]);
        assert!(!compared.contains("has no digest"), "{compared}");
        let events = run(["events", "--since=1h"]);
        assert!(!events.contains("member_differs"), "{events}");
    }

    /// Stops a node, and starts it with another release.
    async fn replace(&mut self, ordinal: usize, release: &Release) {
        let node = &mut self.cluster.nodes[ordinal];
        node.terminate();
        let exit = node.exit(PATIENCE).await;
        assert_eq!(exit.code, Some(0), "{}", exit.log);
        node.program = release.program.clone();
        node.args.truncate(self.common);
        node.args.extend(release.flags.iter().map(ToString::to_string));
        node.start();
    }

    /// The highest level of the release that all nodes run, once the cluster is at it.
    async fn level(&self) -> u32 {
        let mut level = 0;
        converges("the highest feature level", PATIENCE, async || {
            let status = self.cluster.status(0).await?;
            level = status.feature_level;
            if level == status.feature_level_offered { Ok(()) } else { Err(level.to_string()) }
        })
        .await;
        level
    }

    /// Waits until every node is at this feature level.
    async fn at_level(&self, level: u32) {
        converges(&format!("feature level {level}"), PATIENCE, async || {
            for ordinal in 0..3 {
                let status = self.cluster.status(ordinal).await?;
                if status.feature_level != level {
                    return Err(format!("node {ordinal}: {}", status.feature_level));
                }
            }
            Ok(())
        })
        .await;
    }

    /// Runs `larder upgrade` on one node.
    fn upgrade(&self, verb: &str, ordinal: usize) -> Output {
        let mut command = larder();
        command.args(["upgrade", verb, "--endpoints", &self.cluster.nodes[ordinal].endpoint()]);
        command.output().unwrap()
    }

    async fn finish(mut self) {
        self.load.finish(&self.cluster).await;
        self.patient.pause().await;
        self.cluster.converged().await;
    }
}

/// Clients that retry as programs do. They count, so that a lost or repeated write shows.
struct Patient {
    stop: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl Patient {
    fn client(cluster: &Cluster) -> Client {
        let endpoints = cluster.nodes.iter().map(|node| node.endpoint().parse().unwrap());
        let endpoints: Vec<Endpoint> = endpoints.collect();
        let options = ClientOptions { timeout: PATIENCE, ..ClientOptions::default() };
        Client::new(endpoints, options).unwrap()
    }

    fn start(cluster: &Cluster, count: usize) -> Self {
        let (stop, mut clients) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        for number in 0..count {
            let client = Self::client(cluster).exactly_once();
            let stop = Arc::clone(&stop);
            clients.spawn(async move {
                let key = format!("patient/{number}");
                let mut last = client.increment(key.clone(), 1).await.unwrap().value;
                while !stop.load(Ordering::Relaxed) {
                    let value = client.increment(key.clone(), 1).await.unwrap().value;
                    assert_eq!(value, last + 1, "{key}");
                    last = value;
                }
                let found = client.get(key.clone()).await.unwrap().found.unwrap().value;
                assert_eq!(found, last.to_string(), "{key}");
            });
        }
        Self { stop, clients }
    }

    /// Stops the clients, of which none may have had an error.
    async fn pause(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.clients.join_next().await {
            ended.unwrap();
        }
    }
}

/// Writes everything under each of these leaders, through the next node.
async fn write_under(cluster: &Cluster, leaders: &[usize]) {
    for &leader in leaders {
        eventually(&format!("node {leader} to lead"), PATIENCE, async || {
            let request = pb::TransferLeaderRequest { name: leader.to_string() };
            let mut client = cluster.client(leader).cluster();
            let transferred = client.transfer_leader(timed(request)).await;
            transferred.map(drop).map_err(|status| status.to_string())
        })
        .await;
        let through = &cluster.nodes[(leader + 1) % 3];
        eventually(&format!("all writes under leader {leader}"), PATIENCE, async || {
            Clients::of(through).await?.write_everything().await
        })
        .await;
        eventually(&format!("WATCH under leader {leader}"), PATIENCE, async || {
            watch_holds(&through.socket(3)).await
        })
        .await;
    }
}

/// A leader that knows nothing of watched keys must not get a transaction that has some.
async fn watch_holds(address: &str) -> Result<(), String> {
    let mut redis = Redis::connect(address).await?;
    for (between, expected) in [("SET watched b", "b"), ("GET watched", "a+")] {
        for command in ["SET watched a", "WATCH watched", between, "MULTI", "APPEND watched +"] {
            redis.ask(&command.split(' ').collect::<Vec<_>>()).await?;
        }
        redis.ask(&["EXEC"]).await?;
        assert_eq!(redis.ask(&["GET", "watched"]).await?, expected, "after {between}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn releases_form_one_cluster_during_an_upgrade_and_back() {
    let (earlier, present) = (Release::earlier(&last_release()), Release::present());
    let mut upgraded = Upgraded::start(&earlier, Effort::THOROUGH).await;
    for release in [&present, &earlier, &present] {
        upgraded.install(release).await;
    }
    upgraded.finish().await;
    upgrade_to_a_new_level(&earlier, Effort::THOROUGH).await;
}

/// With one and with two upgraded nodes, each release leads while clients use every operation.
#[tokio::test(flavor = "multi_thread")]
async fn the_last_release_is_upgraded_and_rolled_back() {
    let earlier = Release::earlier(&last_release());
    let mut upgraded = Upgraded::start(&earlier, Effort::SAMPLED).await;
    upgraded.install(&Release::present()).await;
    upgraded.effort = Effort::LIGHT;
    upgraded.install(&earlier).await;
    upgraded.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_can_go_back_until_it_is_finished() {
    upgrade_to_a_new_level(&Release::present(), Effort::LIGHT).await;
}

/// Upgrades to a release with a new feature level, goes back, upgrades again, and finishes that.
async fn upgrade_to_a_new_level(from: &Release, effort: Effort) {
    let next = Release::next();
    let mut upgraded = Upgraded::start(from, effort).await;
    let level = upgraded.level().await;
    upgraded.at_level(level).await;

    // With one node upgraded, it is too early. The answer comes from that node.
    upgraded.replace(0, &next).await;
    upgraded.cluster.nodes[0].wait_ready(PATIENCE).await;
    let early = upgraded.upgrade("finish", 0);
    assert_eq!(early.status.code(), Some(1), "{}", said(&early));
    assert!(said(&early).contains("the upgrade is not complete"), "{}", said(&early));

    for release in [&next, from, &next] {
        upgraded.install(release).await;
        upgraded.at_level(level).await;
        let status = upgraded.upgrade("status", 1);
        let way_back = format!("can still roll back to release {}", first_release(level).unwrap());
        let can_go_back = said(&status).contains(&way_back);
        assert_eq!(can_go_back, release.name == next.name, "{}", said(&status));
    }

    // Through every node, what needs the new level names the command that raises it.
    for node in &upgraded.cluster.nodes {
        let refused = only(node).set(NEXT_KEY, "1").await.unwrap_err();
        assert!(refused.surely_not_applied, "{refused:?}");
        assert!(format!("{refused:?}").contains("larder upgrade finish"), "{refused:?}");
    }
    for _ in 0..2 {
        let finished = upgraded.upgrade("finish", 2);
        assert_eq!(finished.status.code(), Some(0), "{}", said(&finished));
    }
    upgraded.at_level(FEATURE_LEVEL + 1).await;
    for node in &upgraded.cluster.nodes {
        only(node).set(NEXT_KEY, "1").await.unwrap();
    }

    // A node with the earlier release says why it cannot take part, and loses nothing.
    upgraded.replace(1, from).await;
    let refused = upgraded.cluster.nodes[1].exit(PATIENCE).await;
    assert!(refused.code.is_some_and(|code| code != 0), "{}", refused.log);
    assert!(refused.log.contains("feature level"), "{}", refused.log);
    let node = &mut upgraded.cluster.nodes[1];
    node.args.extend(next.flags.iter().map(ToString::to_string));
    node.program = next.program.clone();
    node.start();
    node.wait_ready(PATIENCE).await;
    upgraded.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_finishes_itself_when_the_hold_is_over() {
    let mut upgraded = Upgraded::start(&Release::present(), Effort::LIGHT).await;
    let next =
        Release { flags: &["--plant", "next-level", "--upgrade-hold", "0"], ..Release::next() };
    for ordinal in 0..3 {
        upgraded.at_level(FEATURE_LEVEL).await;
        upgraded.replace(ordinal, &next).await;
        upgraded.cluster.nodes[ordinal].wait_ready(PATIENCE).await;
    }
    upgraded.at_level(FEATURE_LEVEL + 1).await;
    upgraded.finish().await;
}
