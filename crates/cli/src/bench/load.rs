//! Runs the load: preloads keys, drives the open or closed loop, and collects the results.
//!
//! In the closed loop, each client is a task that waits for its replies. In the open loop, a pacing
//! thread starts requests at a fixed rate. Each client records into its own [`ClientStats`] of
//! counters, and `collect` sums them up once a second.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use tokio::{
    runtime::Handle,
    sync::Semaphore,
    task::JoinSet,
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{
    ErrorKind, Mode, Operation, Options, Other, Pacing, Pipe, Progress, Report, Source, Stream,
    Target, Workload,
    stats::{Class, ClientStats, Counts, Gap, Gaps},
    timeline::{Point, Timeline},
};
use crate::error::{Error, Result};

/// Sets per request when preloading keys.
const LOAD_BATCH: u64 = 64;

/// The most bytes of values in a preload request: well below the API's limit.
const LOAD_BATCH_BYTES: usize = 2 << 20;

/// Preload requests in flight.
const LOADERS: usize = 4;

/// Attempts per preload request. The pauses between them outlast an election.
const LOAD_ATTEMPTS: u32 = 11;

/// Pause of a closed-loop client after an error, to avoid a busy loop on a dead server.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// The longest sleep of the pacing thread before it checks for a stop.
const STOP_CHECK: Duration = Duration::from_millis(100);

/// How often progress is reported.
const TICK: Duration = Duration::from_secs(1);

/// Preloads the keys if the workload reads, drives the target, and returns the report. See
/// [`drive`].
///
/// # Errors
/// As for [`load`] and [`drive`].
pub async fn run<T: Target>(
    connections: &[T],
    options: &Options,
    on_progress: &mut (dyn FnMut(&Progress) + Send),
) -> Result<Report> {
    options.validate()?;
    if options.workload.reads() {
        load(connections, &options.workload).await?;
    }
    drive(connections, options, on_progress).await
}

/// Drives the target and returns the report.
///
/// The keys to read must exist. Client *c* uses connection *c* modulo their number. `on_progress`
/// is called after the warm-up and after each second.
///
/// # Errors
/// [`Error::Invalid`] if an option is out of range or there is no connection. Errors during the run
/// are only counted.
pub async fn drive<T: Target>(
    connections: &[T],
    options: &Options,
    on_progress: &mut (dyn FnMut(&Progress) + Send),
) -> Result<Report> {
    let report = drive_until(connections, options, on_progress, &CancellationToken::new()).await?;
    Ok(report.expect("only a stop ends a run before it has measured"))
}

/// As [`drive`], but ends early at `until`. `None` if that was during the warm-up.
///
/// # Errors
/// As for [`drive`].
pub async fn drive_until<T: Target>(
    connections: &[T],
    options: &Options,
    on_progress: &mut (dyn FnMut(&Progress) + Send),
    until: &CancellationToken,
) -> Result<Option<Report>> {
    options.validate()?;
    need_connection(connections)?;
    let source = Source::new(options.workload.clone())?;
    let gaps = Arc::new(Gaps::new());
    let all_stats: Arc<[ClientStats]> =
        (0..options.clients).map(|_| ClientStats::new(gaps.clone())).collect();
    let senders = (0..options.clients)
        .map(|client| Sender {
            target: connections[client % connections.len()].clone(),
            stream: source.stream(client),
            mode: options.workload.mode,
        })
        .collect();
    let stop = Stop::default();
    let load = match options.pacing {
        Pacing::Closed => Load::Closed(start_closed(senders, &all_stats, &stop.0)),
        Pacing::Open { rate, max_in_flight } => {
            let permits = Arc::new(Semaphore::new(max_in_flight));
            start_open(senders, &all_stats, &stop.0, rate, &permits, options.timeout)?;
            Load::Open { permits, max_in_flight }
        }
    };
    let collected = collect(&all_stats, &gaps, options, on_progress, until).await;
    drop(stop);
    // An unanswered client or request counts as `each` timed-out operations.
    let each = u64::from(options.workload.mode.in_flight());
    let drain_timeout = options.timeout + Duration::from_secs(1);
    let missing = load.drain(drain_timeout).await as u64 * each;
    let Some(mut collected) = collected else { return Ok(None) };
    // Latencies include operations in flight at the end. Otherwise a stall that lasts to the end
    // would be missing.
    let operations = collected.counts.operations;
    for client_stats in all_stats.iter() {
        client_stats.collect(&mut collected.counts);
    }
    collected.counts.failed(ErrorKind::TIMEOUT, drain_timeout, missing);
    Ok(Some(Report::new(options, connections.len(), operations, collected)))
}

fn need_connection<T>(connections: &[T]) -> Result<()> {
    if connections.is_empty() {
        return Err(Error::Invalid("at least one connection is needed".into()));
    }
    Ok(())
}

/// Writes every key of the workload once.
///
/// # Errors
/// [`Error::Invalid`] if the workload is out of range or there is no connection;
/// [`Error::Unavailable`] if the service does not accept the keys.
pub async fn load<T: Target>(connections: &[T], workload: &Workload) -> Result<()> {
    load_reporting(connections, workload, &mut |_| {}).await
}

/// As [`load`]. Calls `on_progress` each second, with the number of keys that were sent.
///
/// # Errors
/// As for [`load`].
pub async fn load_reporting<T: Target>(
    connections: &[T],
    workload: &Workload,
    on_progress: &mut (dyn FnMut(u64) + Send),
) -> Result<()> {
    need_connection(connections)?;
    let source = Source::new(workload.clone())?;
    let by_bytes = (LOAD_BATCH_BYTES / workload.value_bytes.max(1)).max(1) as u64;
    let step = LOAD_BATCH.min(by_bytes);
    let mut starts = (0..workload.keys).step_by(step as usize);
    let (mut tasks, mut reported) = (JoinSet::new(), Instant::now());
    for index in 0.. {
        if tasks.len() >= LOADERS {
            loaded(tasks.join_next().await)?;
        }
        let Some(start) = starts.next() else { break };
        if reported.elapsed() >= TICK {
            reported = Instant::now();
            on_progress(start);
        }
        let operations = source.load(start..(start + step).min(workload.keys));
        tasks.spawn(load_batch(connections[index % connections.len()].clone(), operations));
    }
    while !tasks.is_empty() {
        loaded(tasks.join_next().await)?;
    }
    Ok(())
}

/// Converts the result of a preload task.
fn loaded(joined: Option<Result<Result<(), ErrorKind>, tokio::task::JoinError>>) -> Result<()> {
    match joined {
        None | Some(Ok(Ok(()))) => Ok(()),
        Some(Ok(Err(kind))) => {
            let advice = if kind == Code::PermissionDenied.into() {
                "use a role that may write them"
            } else if kind == Code::ResourceExhausted.into() {
                "use fewer --keys or a smaller --value-size"
            } else {
                "check that the service accepts writes, and try again"
            };
            Err(Error::Unavailable(format!("cannot preload the keys ({kind}); {advice}")))
        }
        Some(Err(error)) => {
            Err(Error::Unavailable(format!("a task that preloads keys failed: {error}")))
        }
    }
}

async fn load_batch<T: Target>(mut target: T, operations: Vec<Operation>) -> Result<(), ErrorKind> {
    let mut attempt = 1;
    loop {
        let result = match &operations[..] {
            // A batch has no room for a large value.
            [Operation::Set { key, value }] => target.set(key.clone(), value.clone()).await,
            [Operation::Other(other, key, value)] => {
                target.other(*other, key.clone(), value.clone()).await
            }
            _ => target.batch(operations.clone()).await,
        };
        match result {
            Err(kind) if attempt < LOAD_ATTEMPTS && kind != Code::PermissionDenied.into() => {
                sleep(ERROR_PAUSE * 10 * attempt).await
            }
            result => return result,
        }
        attempt += 1;
    }
}

/// Stops the clients and the pacing thread when dropped, so that an aborted run ends too.
#[derive(Debug, Default)]
struct Stop(StopSeen);

/// The clients' side of [`Stop`].
#[derive(Debug, Clone, Default)]
struct StopSeen(Arc<AtomicBool>);

impl StopSeen {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for Stop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

/// One client: its operations and its target.
struct Sender<T> {
    target: T,
    stream: Stream,
    mode: Mode,
}

/// One request.
enum Request {
    One(Operation),
    Batch(Vec<Operation>),
}

impl<T: Target> Sender<T> {
    fn next(&mut self) -> Request {
        match self.mode {
            Mode::Unary | Mode::Pipeline { .. } => Request::One(self.stream.next_operation()),
            Mode::Batch { operations } => Request::Batch(self.stream.next_batch(operations)),
        }
    }

    /// Sends one request after the other.
    async fn request_all(mut self, client_stats: &ClientStats, stop: &StopSeen) {
        while !stop.is_set() {
            let request = self.next();
            if !request.send(&mut self.target, Instant::now(), client_stats).await {
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    /// Keeps `depth` operations in flight on one stream. Reopens the stream if it breaks.
    async fn pipe_all(mut self, depth: usize, client_stats: &ClientStats, stop: &StopSeen) {
        while !stop.is_set() {
            let begun = Instant::now();
            match self.target.pipe().await {
                Ok(mut pipe) => self.pipe_until_broken(&mut *pipe, depth, client_stats, stop).await,
                Err(kind) => client_stats.record(Class::Set, begun.elapsed(), 1, Err(kind)),
            }
            if !stop.is_set() {
                sleep(ERROR_PAUSE).await;
            }
        }
    }

    /// Uses one pipe until it breaks, its connection is replaced, or the run stops.
    async fn pipe_until_broken(
        &mut self,
        pipe: &mut dyn Pipe,
        depth: usize,
        client_stats: &ClientStats,
        stop: &StopSeen,
    ) {
        let mut in_flight: VecDeque<(u64, Class, Instant)> = VecDeque::with_capacity(depth);
        let mut last_id = 0;
        // Whether new operations may still be sent on this pipe.
        let mut open = true;
        let mut answers = Vec::with_capacity(depth);
        loop {
            let mut operations = Vec::new();
            open &= !pipe.is_left_behind();
            let now = Instant::now();
            while open && in_flight.len() < depth && !stop.is_set() {
                last_id += 1;
                let operation = self.stream.next_operation();
                in_flight.push_back((last_id, Class::of(&operation), now));
                operations.push((last_id, operation));
            }
            if in_flight.is_empty() {
                return;
            }
            // A closed stream must still be read to its end, which has the reason.
            open &= operations.is_empty() || pipe.send(operations).is_ok();
            let mut done = pipe.answers(&mut answers).await;
            let all_failed = answers.iter().all(|(_, result)| has_failed(*result));
            for (id, result) in answers.drain(..) {
                // Usually the first one.
                let found = in_flight.binary_search_by_key(&id, |(id, ..)| *id).ok();
                match found.and_then(|index| in_flight.remove(index)) {
                    Some((_, class, since)) => {
                        client_stats.record(class, since.elapsed(), 1, result)
                    }
                    None => done = Err(ErrorKind::BAD_ANSWER),
                }
            }
            if let Err(kind) = done {
                for (_, class, since) in in_flight {
                    client_stats.record(class, since.elapsed(), 1, Err(kind));
                }
                return;
            }
            if all_failed {
                sleep(ERROR_PAUSE).await;
            }
        }
    }
}

impl Request {
    fn class(&self) -> Class {
        match self {
            Self::One(operation) => Class::of(operation),
            Self::Batch(_) => Class::Batch,
        }
    }

    fn operations(&self) -> u64 {
        match self {
            Self::One(_) => 1,
            Self::Batch(operations) => operations.len() as u64,
        }
    }

    /// Sends the request and records its outcome with the latency since `from`. Returns whether it
    /// succeeded.
    async fn send<T: Target>(
        self,
        target: &mut T,
        from: Instant,
        client_stats: &ClientStats,
    ) -> bool {
        let (mut class, operations) = (self.class(), self.operations());
        let result = match self {
            Self::One(Operation::Set { key, value }) => target.set(key, value).await,
            Self::One(Operation::Get { key }) => target.get(key).await,
            // Cache-aside: read the key, and write it only after a miss.
            Self::One(Operation::Other(Other::Fill, key, value)) => {
                match target.get(key.clone()).await {
                    Err(ErrorKind::MISS) => {
                        target.other(Other::Fill, key, value).await.and(Err(ErrorKind::MISS))
                    }
                    read => {
                        class = Class::Get;
                        read
                    }
                }
            }
            Self::One(Operation::Other(other, key, value)) => target.other(other, key, value).await,
            Self::Batch(operations) => target.batch(operations).await,
        };
        client_stats.record(class, from.elapsed(), operations, result);
        !has_failed(result)
    }
}

fn has_failed(result: Result<(), ErrorKind>) -> bool {
    result.is_err_and(|kind| kind != ErrorKind::MISS)
}

/// The running clients.
enum Load {
    /// One task for each client.
    Closed(JoinSet<()>),
    /// Each request in flight holds one of the `max_in_flight` permits.
    Open { permits: Arc<Semaphore>, max_in_flight: usize },
}

impl Load {
    /// Waits for the requests in flight. Returns how many are still unanswered at the limit.
    async fn drain(self, limit: Duration) -> usize {
        match self {
            Self::Closed(mut clients) => {
                // On a timeout, dropping the set aborts the rest.
                let _ =
                    timeout(limit, async { while clients.join_next().await.is_some() {} }).await;
                clients.len()
            }
            Self::Open { permits, max_in_flight } => {
                let all = u32::try_from(max_in_flight).unwrap_or(u32::MAX);
                match timeout(limit, permits.acquire_many(all)).await {
                    Ok(_) => 0,
                    Err(_) => max_in_flight - permits.available_permits(),
                }
            }
        }
    }
}

fn start_closed<T: Target>(
    senders: Vec<Sender<T>>,
    all_stats: &Arc<[ClientStats]>,
    stop: &StopSeen,
) -> JoinSet<()> {
    let mut clients = JoinSet::new();
    for (client, sender) in senders.into_iter().enumerate() {
        let (all_stats, stop) = (all_stats.clone(), stop.clone());
        clients.spawn(async move {
            match sender.mode {
                Mode::Unary | Mode::Batch { .. } => {
                    sender.request_all(&all_stats[client], &stop).await
                }
                Mode::Pipeline { depth } => {
                    sender.pipe_all(depth as usize, &all_stats[client], &stop).await
                }
            }
        });
    }
    clients
}

/// Starts the pacing thread. The runtime's timers are exact only to a millisecond, which would
/// dominate the latency of a fast answer.
fn start_open<T: Target>(
    mut senders: Vec<Sender<T>>,
    all_stats: &Arc<[ClientStats]>,
    stop: &StopSeen,
    rate: f64,
    permits: &Arc<Semaphore>,
    request_timeout: Duration,
) -> Result<()> {
    let (all_stats, stop, permits, runtime) =
        (all_stats.clone(), stop.clone(), permits.clone(), Handle::current());
    let pace = move || {
        let start = Instant::now();
        for number in 0_u64.. {
            let due = start + Duration::from_secs_f64(number as f64 / rate);
            while !stop.is_set() {
                let early = due.saturating_duration_since(Instant::now());
                if early.is_zero() {
                    break;
                }
                thread::sleep(early.min(STOP_CHECK));
            }
            if stop.is_set() {
                return;
            }
            let client = (number % senders.len() as u64) as usize;
            let request = senders[client].next();
            let Ok(permit) = permits.clone().try_acquire_owned() else {
                // An unsent request never gets a reply, so it ranks with the slowest ones.
                all_stats[client].record(
                    request.class(),
                    request_timeout.max(due.elapsed()),
                    request.operations(),
                    Err(ErrorKind::OVERLOAD),
                );
                continue;
            };
            let (mut target, all_stats) = (senders[client].target.clone(), all_stats.clone());
            runtime.spawn(async move {
                request.send(&mut target, due, &all_stats[client]).await;
                drop(permit);
            });
        }
    };
    thread::Builder::new().name("bench-pacer".into()).spawn(pace).map(drop).map_err(|error| {
        Error::ResourceExhausted(format!("cannot start the pacing thread: {error}"))
    })
}

/// The results within the measured time.
pub(super) struct Collected {
    pub(super) counts: Counts,
    pub(super) measured: Duration,
    pub(super) longest_gap: Gap,
    pub(super) timeline: Vec<Point>,
}

/// Sums up the clients' counters each second until the end. Discards the results of the warm-up,
/// and returns `None` if the run is stopped within it.
async fn collect(
    all_stats: &[ClientStats],
    gaps: &Gaps,
    options: &Options,
    on_progress: &mut (dyn FnMut(&Progress) + Send),
    until: &CancellationToken,
) -> Option<Collected> {
    let start = Instant::now();
    let warm = start + options.warm_up;
    let end = warm + options.duration;
    let mut measured_from = start;
    let mut total = Counts::default();
    let mut timeline = Timeline::default();
    let mut last = start;
    loop {
        let warming_up = last < warm;
        let boundary = if warming_up { warm } else { end };
        let tick = sleep_until(boundary.min(last + TICK));
        let is_stopped = until.run_until_cancelled(tick).await.is_none();
        if is_stopped && warming_up {
            return None;
        }
        let mut window = Counts::default();
        for client_stats in all_stats {
            client_stats.collect(&mut window);
        }
        let now = Instant::now();
        let point = Point::new(last - measured_from, now - last, &window);
        on_progress(&Progress {
            elapsed: now - start,
            warming_up,
            throughput: point.ops_per_s,
            p99: Duration::from_secs_f64(point.p99_ms.unwrap_or_default() / 1e3),
            errors: point.errors,
        });
        last = now;
        if warming_up {
            measured_from = now;
            gaps.forget();
        } else {
            timeline.push(point);
            total.absorb(&mut window);
            if now >= end || is_stopped {
                let longest_gap = gaps.longest(measured_from);
                let measured = now - measured_from;
                let timeline = timeline.points;
                return Some(Collected { counts: total, measured, longest_gap, timeline });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::bench::{Distribution, WorkloadKind};

    /// Fails every request with this code until this time.
    #[derive(Clone)]
    struct Refusing(Code, Instant);

    impl Target for Refusing {
        async fn set(&mut self, _: Bytes, _: Bytes) -> Result<(), ErrorKind> {
            if Instant::now() < self.1 { Err(self.0.into()) } else { Ok(()) }
        }

        async fn get(&mut self, key: Bytes) -> Result<(), ErrorKind> {
            self.set(key, Bytes::new()).await
        }

        async fn batch(&mut self, _: Vec<Operation>) -> Result<(), ErrorKind> {
            self.set(Bytes::new(), Bytes::new()).await
        }
    }

    async fn preload(code: Code, seconds: u64) -> Result<(), String> {
        let workload = Workload {
            kind: WorkloadKind::Get,
            get_ratio: 0.0,
            keys: 10,
            prefix: "key-".into(),
            distribution: Distribution::Uniform,
            value_bytes: 1,
            mode: Mode::Unary,
            exactly_once: false,
            sets_ttl: false,
            seed: 1,
        };
        let target = Refusing(code, Instant::now() + Duration::from_secs(seconds));
        load(&[target], &workload).await.map_err(|error| error.to_string())
    }

    #[tokio::test(start_paused = true)]
    async fn a_preload_outlasts_two_elections() {
        assert_eq!(preload(Code::Unavailable, 4).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_preload_advises_by_its_error() {
        for (code, seconds, advice) in [
            (Code::PermissionDenied, 1, "use a role that may write"),
            (Code::ResourceExhausted, 60, "use fewer --keys"),
            (Code::Unavailable, 60, "try again"),
        ] {
            let failure = preload(code, seconds).await.unwrap_err();
            assert!(failure.contains(advice), "{failure}");
        }
    }
}
