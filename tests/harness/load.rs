//! Clients that constantly read and write, and record every operation for the history check.

use std::{
    sync::{
        Arc, LazyLock, Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use larder_client::proto::v1 as pb;
use larder_state::MAX_VALUE_BYTES;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tokio::{sync::watch, task::JoinSet, time::Instant};

use super::{
    Cluster, Failure, Node, Rpc, eventually,
    history::{self, Action, MISSING, Op},
    wait::report_violation,
};

/// What the clients do.
#[derive(Debug, Clone)]
pub struct Workload {
    /// The number of clients, each with one request at a time.
    pub clients: usize,
    /// The number of keys.
    pub keys: u64,
    /// The sizes of values in bytes, at least 8.
    pub sizes: Vec<usize>,
    /// The percentage of reads.
    pub reads_percent: u32,
    /// The consistency of the reads.
    pub consistency: pb::Consistency,
    /// The seed of the random choices.
    pub seed: u64,
}

impl Default for Workload {
    fn default() -> Self {
        Self {
            clients: 8,
            keys: 16,
            sizes: vec![8, 100, 3000, 20_000],
            reads_percent: 40,
            consistency: pb::Consistency::Linearizable,
            seed: 1,
        }
    }
}

/// The state that all clients share.
struct Shared {
    workload: Workload,
    endpoints: Vec<String>,
    zero: Instant,
    /// The last value written. Values count from 1.
    last_value: AtomicU64,
    succeeded: AtomicU64,
    ops: Mutex<Vec<Op>>,
    failures: Mutex<Vec<Failure>>,
}

/// Running clients.
pub struct Load {
    shared: Arc<Shared>,
    stop: watch::Sender<bool>,
    clients: JoinSet<()>,
}

/// What the clients saw, after they stopped.
#[derive(Debug)]
pub struct Seen {
    /// Every operation that matters for the history: all except writes that were surely not
    /// applied, and failed reads.
    pub ops: Vec<Op>,
    /// Every failure.
    pub failures: Vec<Failure>,
}

impl Load {
    /// Starts the clients, spread over the nodes.
    pub fn start(cluster: &Cluster, workload: Workload) -> Self {
        Self::through(cluster.nodes.iter().map(Node::endpoint).collect(), workload)
    }

    /// Like [`Self::start`], with other addresses for the nodes.
    pub fn through(endpoints: Vec<String>, workload: Workload) -> Self {
        let shared = Arc::new(Shared {
            workload,
            endpoints,
            zero: Instant::now(),
            last_value: AtomicU64::new(MISSING),
            succeeded: AtomicU64::new(0),
            ops: Mutex::default(),
            failures: Mutex::default(),
        });
        let mut load = Self { shared, stop: watch::Sender::new(false), clients: JoinSet::new() };
        load.resume(&[]);
        load
    }

    /// Starts the clients again after [`Self::judge`], whose operations are `before`.
    pub fn resume(&mut self, before: &[Op]) {
        *self.shared.ops.lock().unwrap() = history::remains(before);
        self.stop.send_replace(false);
        for number in 0..self.shared.workload.clients {
            let client = Rpc::new(self.shared.endpoints.clone(), number);
            let seed = self.shared.workload.seed << 16 | number as u64;
            // Other choices than before.
            let rng = StdRng::seed_from_u64(seed ^ self.succeeded() << 32);
            self.clients.spawn(work(rng, client, self.shared.clone(), self.stop.subscribe()));
        }
    }

    /// The number of successful operations so far.
    pub fn succeeded(&self) -> u64 {
        self.shared.succeeded.load(Ordering::Relaxed)
    }

    /// Waits for at least `count` more successes. A fault that affects no operation would prove
    /// nothing.
    pub async fn more(&self, when: &str, count: u64) {
        let from = self.succeeded();
        eventually(&format!("{count} operations {when}"), Duration::from_secs(60), async || {
            match self.succeeded() - from {
                enough if enough >= count => Ok(()),
                done => Err(format!(
                    "{done} succeeded; last failure: {:?}",
                    self.shared.failures.lock().unwrap().last()
                )),
            }
        })
        .await;
    }

    /// Stops the clients, reads every key on every running node, and checks the history: no
    /// acknowledged write may be missing, and no read may return stale or invented data.
    pub async fn finish(mut self, cluster: &Cluster) -> Seen {
        self.judge(cluster).await
    }

    /// Like [`Self::finish`], for a load that will resume.
    pub async fn judge(&mut self, cluster: &Cluster) -> Seen {
        self.stop.send_replace(true);
        while let Some(ended) = self.clients.join_next().await {
            ended.unwrap();
        }
        for ordinal in cluster.running() {
            let client = cluster.client(ordinal);
            for key in 0..self.shared.workload.keys {
                eventually("the last read of a key", Duration::from_secs(30), async || {
                    self.shared.read(&client, key).await.map_err(|e| e.to_string())
                })
                .await;
            }
        }
        let ops = std::mem::take(&mut *self.shared.ops.lock().unwrap());
        let failures = std::mem::take(&mut *self.shared.failures.lock().unwrap());
        let wrong = history::check(&ops);
        if !wrong.is_empty() {
            let lines: String = ops.iter().map(|op| format!("{op:?}\n")).collect();
            std::fs::write(cluster.home().join("operations"), lines).unwrap();
        }
        assert!(
            wrong.is_empty(),
            "{} of {} operations:\n{}",
            wrong.len(),
            ops.len(),
            wrong.join("\n")
        );
        Seen { ops, failures }
    }
}

/// A test that fails early never calls [`Load::judge`]. A timeout must not hide a wrong history.
impl Drop for Load {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(ops) = self.shared.ops.lock()
        {
            history::check_unfinished(&ops).iter().take(10).for_each(report_violation);
        }
    }
}

/// Runs one client: one operation at a time until it is stopped. After a failure it continues with
/// the next node.
async fn work(
    mut rng: StdRng,
    mut client: Rpc,
    shared: Arc<Shared>,
    mut stop: watch::Receiver<bool>,
) {
    let mut patience = tokio::time::interval(Duration::from_millis(20));
    while !*stop.borrow_and_update() {
        let key = rng.random_range(0..shared.workload.keys);
        let done = if rng.random_range(0..100) < shared.workload.reads_percent {
            shared.read(&client, key).await
        } else {
            shared.write(&client, key, rng.random_range(0..usize::MAX)).await
        };
        match done {
            Ok(()) => {
                shared.succeeded.fetch_add(1, Ordering::Relaxed);
            }
            Err(failure) => {
                shared.failures.lock().unwrap().push(failure);
                client.rotate();
                patience.tick().await;
            }
        }
    }
}

impl Shared {
    async fn write(&self, client: &Rpc, key: u64, choice: usize) -> Result<(), Failure> {
        let value = self.last_value.fetch_add(1, Ordering::Relaxed) + 1;
        let size = self.workload.sizes[choice % self.workload.sizes.len()];
        let start = self.zero.elapsed();
        let outcome = client.set(name(key), content(value, size)).await;
        let action = match &outcome {
            Ok(_) => Action::Write(value),
            Err(failure) if failure.surely_not_applied => return outcome.map(drop),
            Err(_) => Action::WriteUnknown(value),
        };
        self.remember(key, action, start);
        outcome.map(drop)
    }

    async fn read(&self, client: &Rpc, key: u64) -> Result<(), Failure> {
        let start = self.zero.elapsed();
        let consistency = self.workload.consistency.into();
        let read = Some(pb::ReadOptions { consistency, ..Default::default() });
        let request = pb::GetRequest { key: name(key).into(), read, ..Default::default() };
        let answer = client.call(request).await?;
        let value = if answer.found { number_of(&answer.value) } else { MISSING };
        self.remember(key, Action::Read(value), start);
        Ok(())
    }

    fn remember(&self, key: u64, action: Action, start: Duration) {
        let op = Op { key, action, start, end: self.zero.elapsed() };
        self.ops.lock().unwrap().push(op);
    }
}

fn name(key: u64) -> String {
    format!("register/{key}")
}

/// The bytes of a value: its number, then a part of a random text that depends on the number, so
/// that any damage shows.
pub fn content(value: u64, size: usize) -> Bytes {
    const BEGINNINGS: usize = 10_000;
    static TEXT: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut text = vec![0; MAX_VALUE_BYTES + BEGINNINGS];
        StdRng::seed_from_u64(1).fill(&mut text[..]);
        text
    });
    let (number, begin) = (value.to_be_bytes(), value as usize % BEGINNINGS);
    let size = size.max(number.len());
    [&number, &TEXT[begin..begin + size - number.len()]].concat().into()
}

/// Returns the number of a value that was read. Panics if its bytes differ from the written ones.
fn number_of(bytes: &Bytes) -> u64 {
    let number: [u8; 8] =
        bytes.get(..8).and_then(|n| n.try_into().ok()).expect("a value has its number");
    let value = u64::from_be_bytes(number);
    assert!(
        *bytes == content(value, bytes.len()),
        "value {value} of {} bytes is damaged",
        bytes.len()
    );
    value
}
