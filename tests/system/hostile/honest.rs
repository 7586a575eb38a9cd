//! Honest clients, before and during an attack.
//!
//! Each node has one client that constantly writes and reads, and a newcomer that connects again
//! and again and asks the probes. An attack may make them slower, within limits, because it uses
//! the same processors. It may never make one of them fail.

use std::{cell::Cell, convert::Infallible, future::pending, time::Duration};

use futures::future::join_all;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::{
    task::JoinSet,
    time::{Instant, Interval, MissedTickBehavior, interval},
};

use crate::harness::{Cluster, Node, Options, Rpc, only, timed_out};

/// How long the clients are measured before the attack, and during it.
const BEFORE: Duration = Duration::from_secs(1);
const DURING: Duration = Duration::from_secs(3);
/// The pause of a client between a write and the next one, and of a newcomer between connections.
const CLIENT_PAUSE: Duration = Duration::from_millis(10);
const NEWCOMER_PAUSE: Duration = Duration::from_millis(100);
/// The most time of any request, connection or probe, beyond twice the slowest one before the
/// attack. TCP needs a second to repeat the first packet of a connection.
const SLOWEST: Duration = Duration::from_millis(3500);
/// A p99 below this is good, whatever it was before the attack.
const GOOD_P99: Duration = Duration::from_millis(250);
/// The memory limit of every node.
const MEMORY_LIMIT: u64 = 512 << 20;

/// Something that an honest client did.
struct Step {
    what: &'static str,
    begun: Instant,
    took: Duration,
    outcome: Result<(), String>,
}

const REQUEST: &str = "request";

impl Step {
    async fn run<T, E: ToString>(
        what: &'static str,
        action: impl Future<Output = Result<T, E>>,
    ) -> Self {
        let begun = Instant::now();
        let outcome = action.await.map(drop).map_err(|error| error.to_string());
        Self { what, begun, took: begun.elapsed(), outcome }
    }

    /// Why this step is not acceptable, if a step may take `most`.
    fn wrong(&self, most: Duration) -> Option<String> {
        match &self.outcome {
            Err(why) => Some(format!("{} failed after {:.1?}: {why}", self.what, self.took)),
            Ok(()) if self.took > most => Some(format!("{} took {:.1?}", self.what, self.took)),
            Ok(()) => None,
        }
    }

    /// Whether the step got an error or a wrong value, and did not just reach its own deadline.
    fn has_failed(&self) -> bool {
        self.outcome.as_ref().is_err_and(|why| {
            let is_late = why.starts_with("DeadlineExceeded ")
                || (why.starts_with("Cancelled ") && why.contains("Timeout expired"))
                || (why.starts_with("http of node ") && why.ends_with(" does not answer"));
            !is_late
        })
    }
}

/// Attacks a new cluster, as [`under_attack`] does.
pub async fn attack(name: &str, attack: impl AsyncFnOnce(&Node)) {
    let mut cluster = prepare(&[]);
    cluster.start_all();
    cluster.wait_ready().await;
    under_attack(name, &mut cluster, attack).await;
}

/// A cluster whose nodes have a memory limit, not yet started.
pub fn prepare(args: &[&str]) -> Cluster {
    allow_files();
    let mut options = Options::with("--memory-limit", MEMORY_LIMIT);
    options.args.extend(args.iter().map(|arg| (*arg).to_owned()));
    Cluster::prepare(&options)
}

/// Lets this process, and those that it starts, open as many files as the system allows. Returns
/// their number.
pub fn allow_files() -> u64 {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    maximum.unwrap_or(u64::MAX)
}

/// Measures honest clients, attacks the leader, and measures them again.
///
/// `attack` is dropped after the measurement. It can return earlier, if open connections are the
/// attack. The p99 then counts from its return, because opening them needs the processors.
pub async fn under_attack(name: &str, cluster: &mut Cluster, attack: impl AsyncFnOnce(&Node)) {
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.unwrap().term;
    let clients: Vec<Rpc> = cluster.nodes.iter().map(only).collect();
    let before = measure(cluster, &clients, BEFORE).await;
    let complete = Cell::new(Instant::now());
    let attacking = async {
        attack(&cluster.nodes[leader]).await;
        complete.set(Instant::now());
        pending::<Infallible>().await
    };
    let during = tokio::select! {
        during = measure(cluster, &clients, DURING) => during,
        never = attacking => match never {},
    };

    let mut wrong = Vec::new();
    let resident = cluster.nodes.iter_mut().map(|node| health(node, &mut wrong)).max().unwrap();
    match cluster.status(leader).await {
        Ok(status) if status.term == term => {}
        Ok(status) => wrong.push(format!("the term rose from {term} to {}", status.term)),
        Err(why) => wrong.push(why),
    }
    // A busy machine can cause latency, but none of the other violations.
    let is_only_slow = wrong.is_empty() && !during.iter().any(Step::has_failed);
    let usual = p99(before.iter());
    let attacked = p99(during.iter().filter(|step| step.begun >= complete.get()));
    if attacked > GOOD_P99.max(2 * usual) {
        wrong.push(format!("the p99 rose from {usual:.1?} to {attacked:.1?}"));
    }
    let slowest = before.iter().map(|step| step.took).max().unwrap_or_default();
    let failures: Vec<String> =
        during.iter().filter_map(|step| step.wrong(SLOWEST + 2 * slowest)).collect();
    println!(
        "{name}: honest p99 {usual:.1?} usual, {attacked:.1?} under attack; {} of {} steps \
         failed or were slow; resident at most {} MiB",
        failures.len(),
        during.len(),
        resident >> 20
    );
    wrong.extend(failures);
    let shown = &wrong[..wrong.len().min(10)];
    let report = format!("{name}: {} violations:\n{}", wrong.len(), shown.join("\n"));
    assert!(is_only_slow, "{report}");
    if !wrong.is_empty() {
        timed_out(report);
    }
}

/// Adds what is wrong with the process. Returns its peak resident memory.
fn health(node: &mut Node, wrong: &mut Vec<String>) -> u64 {
    let output = node.output();
    wrong.extend(output.lines().filter(|line| line.contains("panicked")).map(str::to_owned));
    if node.ended() {
        let last = output.lines().last().unwrap_or_default();
        wrong.push(format!("node {} ended: {last}", node.ordinal));
        return 0;
    }
    let resident = node.most_resident_bytes();
    if resident > MEMORY_LIMIT {
        wrong.push(format!("node {} used {} MiB of memory", node.ordinal, resident >> 20));
    }
    resident
}

/// Of the requests that succeeded. Zero if there are none.
fn p99<'a>(steps: impl Iterator<Item = &'a Step>) -> Duration {
    let requests = steps.filter(|step| step.what == REQUEST && step.outcome.is_ok());
    let mut took: Vec<Duration> = requests.map(|step| step.took).collect();
    took.sort_unstable();
    took.get(took.len() * 99 / 100).copied().unwrap_or_default()
}

/// Runs the clients and the newcomers of all nodes for some time.
async fn measure(cluster: &Cluster, clients: &[Rpc], span: Duration) -> Vec<Step> {
    let end = Instant::now() + span;
    let mut working = JoinSet::new();
    for (number, client) in clients.iter().enumerate() {
        working.spawn(work(format!("honest-{number}"), client.clone(), end));
    }
    let newcomers = join_all(cluster.nodes.iter().map(|node| arrive(node, end))).await;
    newcomers.into_iter().chain(working.join_all().await).flatten().collect()
}

/// Writes a key and reads it again, until `end`.
async fn work(key: String, client: Rpc, end: Instant) -> Vec<Step> {
    let (mut steps, mut pause) = (Vec::new(), every(CLIENT_PAUSE));
    while Instant::now() < end {
        pause.tick().await;
        let value = format!("{:?}", Instant::now());
        let set = Step::run(REQUEST, client.set(key.clone(), value.clone())).await;
        let written = set.outcome.is_ok();
        steps.push(set);
        if !written {
            continue;
        }
        let get = async {
            match client.get(key.clone()).await {
                Ok(Some(read)) if read == value => Ok(()),
                Ok(other) => Err(format!("read {other:?} instead of {value}")),
                Err(failure) => Err(failure.to_string()),
            }
        };
        steps.push(Step::run(REQUEST, get).await);
    }
    steps
}

/// Connects to each port of a node, again and again until `end`.
async fn arrive(node: &Node, end: Instant) -> Vec<Step> {
    let (mut steps, mut pause) = (Vec::new(), every(NEWCOMER_PAUSE));
    while Instant::now() < end {
        pause.tick().await;
        let newcomer = only(node);
        let served = async {
            newcomer.set("newcomer", "value").await?;
            newcomer.get("newcomer").await
        };
        steps.push(Step::run("a new connection", served).await);
        for probe in ["/livez", "/readyz"] {
            let asked = async {
                match node.http(probe).await? {
                    (200, _) => Ok(()),
                    (code, body) => Err(format!("{code} {body}")),
                }
            };
            steps.push(Step::run(probe, asked).await);
        }
    }
    steps
}

/// Ticks with this period, without catching up after a delay.
pub fn every(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

/// Runs an attack on `count` connections at the same time. When the server ends one of them, its
/// client attacks again, once in every `pause` at most. The argument of `attack` is the number of
/// the client.
pub async fn repeat<T, E>(
    count: usize,
    pause: Duration,
    attack: impl AsyncFn(usize) -> Result<T, E>,
) {
    let client = async |number| {
        let mut pause = every(pause);
        loop {
            pause.tick().await;
            // An error means that the server ended the connection.
            drop(attack(number).await);
        }
    };
    join_all((0..count).map(client)).await;
}
