//! A run of `larder bench`, from its connections to its report.
//!
//! The run connects by gRPC or the Redis protocol, checks that its values and keys fit, measures
//! the load, deletes its keys, and prints the report. With `--max-p99` it measures several times,
//! to search for the highest rate. The load itself comes from the harness, `crate::bench`.

use std::{
    cell::OnceCell,
    fs::File,
    io::Write as _,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    Args, ProtocolArg,
    capacity::Capacity,
    reservation::{Reservation, Store},
    value_limit,
    warnings::warnings,
};
use crate::{
    bench::{
        LarderTarget, Mode, Operation, Options, Other, Pacing, Probe, Progress, Reading,
        RedisTarget, Report, Routed, Search, Servers, Sessions, Target, Workload, WorkloadKind,
        connect, drive_until, load_reporting,
    },
    client::{Applied, Client, ClientKeys, Endpoint, Options as ClientOptions},
    cmd::{
        Failure, Printer,
        output::{complain, count},
        signals::{Signals, ended_by},
    },
    error::Error,
};

/// Keys in one request to delete them.
const DELETED_TOGETHER: usize = 512;
/// The time limit for deleting the keys.
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for the counters of a node. A dead one must not hold up the report.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the load test.
///
/// Progress goes to standard error and the table to standard output. With JSON, standard output
/// has the report as JSON, and the table goes to standard error.
///
/// # Errors
/// If a flag is out of range, no node is reachable, no operation succeeded, the rate was not
/// reached, or a file cannot be written. After a signal, it prints the report so far first.
pub async fn run(
    args: &Args,
    endpoints: Vec<String>,
    keys: Option<ClientKeys>,
    timeout: Duration,
    printer: Printer,
) -> Result<(), Failure> {
    // Report a wrong flag or path before connecting.
    let mut options = args.options(String::new(), timeout)?;
    options.validate()?;
    let files = [&args.report, &args.timeline, &args.chart].map(|path| path.as_deref().map(open));
    let [json_file, timeline_file, chart_file] = files.map(Option::transpose);
    let (json_file, timeline_file, chart_file) = (json_file?, timeline_file?, chart_file?);
    let mut excess = None;
    let (mut report, signal) = match args.protocol() {
        ProtocolArg::Grpc => {
            let keyspace = args.keyspace().to_owned();
            let client = client(&endpoints, keys.clone())?.keyspace(&keyspace);
            let connected = connect(&args.larder(endpoints, keys, timeout)).await?;
            options.target = connected.target;
            let workload = &options.workload;
            if workload.exactly_once && workload.mode != Mode::Unary && connected.is_spread {
                return Err(Failure::from(Error::Invalid(format!(
                    "a batch in a session needs keys of one hash slot, because the keyspace \
                     {keyspace} is spread; use the mode unary, or leave --exactly-once out"
                ))));
            }
            value_limit::check_cluster(&client, workload).await?;
            // The locks of gRPC are no keys, and evict none.
            let has_keys = workload.kind != WorkloadKind::Lock;
            let mut reservation = None;
            if has_keys && !args.evict {
                let capacity = Capacity::of_keyspace(&client, &keyspace).await?;
                if args.keys.is_none() {
                    capacity.fit(&mut options);
                }
                reservation = capacity.reserve(&options, Store::Grpc(client.clone())).await?;
                excess = capacity.excess(&options);
            } else if has_keys && let Ok(all) = Capacity::of_keyspace(&client, &keyspace).await {
                excess = all.excess(&options);
            }
            excess.iter().for_each(|warning| complain(&format!("warning: {warning}")));
            options.workload.sets_ttl |= excess.is_some();
            let deleting = async {
                if has_keys { delete(&client, &options.workload.prefix).await } else { Ok(()) }
            };
            let (client, nodes) = (client.with_timeout(PROBE_TIMEOUT), connected.nodes);
            let probe = Probe::Larder { client, keyspace, nodes };
            let run = Run::new(args, &connected.connections, &options, probe);
            Reservation::hold(reservation, run.with_sessions(deleting)).await?
        }
        ProtocolArg::Redis => {
            let (connections, all) = args.redis(&endpoints, keys.as_ref(), timeout).await?;
            let names: Vec<_> =
                all.servers.iter().map(|(endpoint, _)| endpoint.to_string()).collect();
            options.target = format!("redis at {}", names.join(" "));
            if all.is_cluster() {
                printer.note(&format!("the Redis Cluster has the nodes {}", names.join(" ")));
            }
            value_limit::check_redis(&all, &options.workload).await?;
            let mut reservation = None;
            if !args.evict {
                let capacity = Capacity::of_redis(&all).await?;
                if args.keys.is_none() {
                    capacity.fit(&mut options);
                }
                reservation =
                    capacity.reserve(&options, Store::Redis(all.sender(0).await?)).await?;
                excess = capacity.excess(&options);
            }
            excess.iter().for_each(|warning| complain(&format!("warning: {warning}")));
            options.workload.sets_ttl |= excess.is_some();
            let deleting = delete_by_redis(&connections, &options.workload, all.is_cluster());
            let run = Run::new(args, &connections, &options, Probe::Redis(all.servers.clone()));
            tokio::select! {
                done = Reservation::hold(reservation, run.measure_and_delete(deleting)) => done?,
                never = all.follow() => match never {},
            }
        }
    };
    report.warnings = excess.into_iter().chain(warnings(args, &report)).collect();
    let json = serde_json::to_string(&report).map_err(|error| {
        Error::Invalid(format!("the report cannot be written as JSON: {error}"))
    })?;
    // Print first, so that a full disk does not lose the report. Return a printing error only
    // after the files are written, so that a closed pipe does not lose the files.
    let printed = if printer.is_json() {
        complain(&report.to_string());
        printer.bytes(json.as_bytes())
    } else {
        printer.bytes(report.to_string().as_bytes())
    };
    write(json_file, || format!("{json}\n"))?;
    write(timeline_file, || report.timeline_svg())?;
    let about = format!("{} on {}", report.name, options.target);
    write(chart_file, || report.search.iter().map(|search| search.svg(&about)).collect())?;
    printed?;
    match (signal, &report.search) {
        (Some(signal), _) => Err(ended_by(signal)),
        _ if report.operations == 0 => Err(Failure::Node(Error::Unavailable(
            "no operation succeeded within --duration; see the errors and latencies above, and \
             check the cluster with `larder status`"
                .into(),
        ))),
        (None, Some(search)) if search.rate.is_none() => {
            let message = format!("{search}; allow more with --max-p99");
            Err(Failure::Unmet { message, applied: Applied::No })
        }
        (None, _) => report.shortfall().map_or(Ok(()), |shortfall| {
            let message = format!("{shortfall}; see the bottleneck, or lower --rate");
            Err(Failure::Unmet { message, applied: Applied::No })
        }),
    }
}

/// The measurement of one workload on open connections.
struct Run<'a, T> {
    connections: &'a [T],
    options: &'a Options,
    max_p99: Option<Duration>,
    max_in_flight: usize,
    /// Reads the servers' counters, from which the report names the bottleneck.
    probe: Probe,
    /// Ends the load early.
    stop: CancellationToken,
}

impl Run<'_, LarderTarget> {
    /// As [`Run::measure_and_delete`], in exactly-once sessions if the workload has them.
    async fn with_sessions(
        self,
        deleting: impl Future<Output = Result<(), String>>,
    ) -> Result<(Report, Option<i32>), Failure> {
        if !self.options.workload.exactly_once {
            return self.measure_and_delete(deleting).await;
        }
        // The sessions are opened after the preload, which may take longer than they stay open.
        let sessions = OnceCell::new();
        let opening = async {
            let opened = Sessions::open(self.connections).await?;
            Ok(&sessions.get_or_init(|| opened).connections[..])
        };
        // Close the sessions before deleting the keys: the cluster then refuses writes in flight.
        let cleanup = async {
            if let Some(sessions) = sessions.get()
                && let left @ 1.. = sessions.close().await
            {
                let left = count(left as u64, "session");
                complain(&format!("cannot close {left}; a session expires after 10 idle minutes"));
            }
            deleting.await
        };
        self.measure_on(opening, cleanup).await
    }
}

impl<'a, T: Target> Run<'a, T> {
    fn new(args: &Args, connections: &'a [T], options: &'a Options, probe: Probe) -> Self {
        let (max_p99, max_in_flight) = (args.max_p99, args.max_in_flight());
        let stop = CancellationToken::new();
        Self { connections, options, max_p99, max_in_flight, probe, stop }
    }

    /// Runs the load, and then `deleting`, which deletes its keys. Returns the report, and the
    /// number of the signal that ended the load, if any.
    ///
    /// The first signal stops the load, and keeps the report so far. Each further signal abandons
    /// what is running: the rest of the measurement, or the deletion.
    async fn measure_and_delete(
        self,
        deleting: impl Future<Output = Result<(), String>>,
    ) -> Result<(Report, Option<i32>), Failure> {
        self.measure_on(async { Ok(self.connections) }, deleting).await
    }

    /// The same with other connections for the load, which `opening` returns after the preload.
    async fn measure_on(
        &self,
        opening: impl Future<Output = Result<&[T], Failure>>,
        deleting: impl Future<Output = Result<(), String>>,
    ) -> Result<(Report, Option<i32>), Failure> {
        let (mut signals, mut signal) = (Signals::ending()?, None);
        let interrupt = async {
            signal = Some(signals.next().await.as_raw());
            self.stop.cancel();
            signals.next().await
        };
        let report = tokio::select! {
            report = self.measure(opening) => report,
            _ = interrupt => Ok(None),
        };
        let deleted = tokio::select! {
            deleted = deleting => deleted,
            _ = signals.next() => Err("interrupted".into()),
        };
        if let Err(why) = deleted {
            let prefix = &self.options.workload.prefix;
            complain(&format!(
                "some keys are left ({why}); delete them in their keyspace by larder delete-prefix \
                 {prefix}"
            ));
        }
        report?.map(|report| (report, signal)).ok_or_else(|| ended_by(signal.unwrap_or(0)))
    }

    /// Preloads the keys, measures the load, and with `--max-p99` searches for the highest rate.
    /// `None` if the run was stopped before it has measured anything.
    async fn measure(
        &self,
        opening: impl Future<Output = Result<&[T], Failure>>,
    ) -> Result<Option<Report>, Failure> {
        let (empty, workload) = (self.probe.read().await, &self.options.workload);
        let keys = workload.keys;
        let on_progress =
            &mut move |sent: u64| complain(&format!("preloaded {sent} of {keys} keys"));
        let loading = load_reporting(self.connections, workload, on_progress);
        if workload.reads()
            && let Some(loaded) = self.stop.run_until_cancelled(loading).await
        {
            loaded?;
        }
        let senders = opening.await?;
        let Some(mut report) = self.step(senders, self.options.pacing, &empty).await? else {
            return Ok(None);
        };
        let Some(limit) = self.max_p99 else { return Ok(Some(report)) };
        let mut search = Search::new(limit, &report);
        // The last failed step, which names the bottleneck. It has the lowest rate that has failed.
        let mut failed = None;
        while let Some(rate) = search.next_rate().filter(|_| report.operations > 0) {
            let pacing = Pacing::Open { rate, max_in_flight: self.max_in_flight };
            let next = self.step(senders, pacing, &empty).await?;
            let Some(next) = next.filter(|_| !self.stop.is_cancelled()) else { break };
            let step = search.add(rate, &next);
            complain(&step.to_string());
            if step.passed {
                report = next;
            } else {
                failed = next.servers.map(|servers| (servers, step));
            }
        }
        if let (Some(servers), Some((failed, step))) = (&mut report.servers, failed) {
            servers.blame(failed, &step);
        }
        // A search that was interrupted before any rate passed has no result.
        let search = (search.rate.is_some() || !self.stop.is_cancelled()).then_some(search);
        Ok(Some(Report { search, ..report }))
    }

    /// Runs the load once, and reads the servers' counters after the warm-up and at the end.
    /// `empty` is the reading from before the run wrote its first key.
    async fn step(
        &self,
        senders: &[T],
        pacing: Pacing,
        empty: &Reading,
    ) -> Result<Option<Report>, Failure> {
        let options = Options { pacing, ..self.options.clone() };
        let on_progress = &mut |progress: &Progress| complain(&progress.to_string());
        let driving = drive_until(senders, &options, on_progress, &self.stop);
        let warm = self.stop.run_until_cancelled(async {
            sleep(options.warm_up).await;
            self.probe.read().await
        });
        let (report, before) = tokio::join!(driving, warm);
        let Some(report) = report? else { return Ok(None) };
        let after = self.probe.read().await;
        let servers = before.map(|before| Servers::between([empty, &before, &after], &report));
        Ok(Some(Report { servers, ..report }))
    }
}

fn client(endpoints: &[String], keys: Option<ClientKeys>) -> Result<Client, Failure> {
    let endpoints = Endpoint::list(&endpoints.join(","))?;
    let options = ClientOptions {
        keys,
        timeout: DELETE_TIMEOUT,
        wait_for_ready: false,
        ..ClientOptions::default()
    };
    Ok(Client::new(endpoints, options)?)
}

/// Deletes the keys of a run, and repeats until none is left: a request that timed out may still
/// write a key meanwhile.
async fn delete(client: &Client, prefix: &str) -> Result<(), String> {
    loop {
        match client.delete_prefix(prefix.to_owned()).await {
            Ok(done) if done.deleted == 0 => return Ok(()),
            Ok(_) => {}
            Err(error) => return Err(error.to_string()),
        }
    }
}

/// Deletes the keys of a run by name, because the Redis protocol cannot delete a prefix.
async fn delete_by_redis(
    connections: &[Routed<RedisTarget>],
    workload: &Workload,
    is_cluster: bool,
) -> Result<(), String> {
    let Some(mut connection) = connections.first().cloned() else { return Ok(()) };
    for first in (0..workload.keys).step_by(DELETED_TOGETHER) {
        let numbers = (first..workload.keys).take(DELETED_TOGETHER);
        let keys: Vec<_> = numbers.map(|number| workload.key(number)).collect();
        let deleted = if is_cluster {
            // The keys of one command would need the same hash slot.
            let delete = |key: String| Operation::Other(Other::Delete, key.into(), Bytes::new());
            connection.batch(keys.into_iter().map(delete).collect()).await
        } else {
            let words = std::iter::once(&b"DEL"[..]).chain(keys.iter().map(String::as_bytes));
            let words: Vec<_> = words.collect();
            connection.target(words[1]).ask(&words).await.map(drop)
        };
        deleted.map_err(|kind| kind.to_string())?;
    }
    Ok(())
}

/// A file for a result, with its path for errors.
struct ResultFile {
    path: PathBuf,
    file: File,
}

/// Opens a file for a result. It keeps its content until the run has a new one.
fn open(path: &Path) -> Result<ResultFile, Error> {
    let file = File::options().write(true).create(true).truncate(false).open(path);
    file.map(|file| ResultFile { path: path.to_owned(), file })
        .map_err(|error| cannot_write(path, &error))
}

fn write(file: Option<ResultFile>, text: impl FnOnce() -> String) -> Result<(), Error> {
    let Some(ResultFile { path, mut file }) = file else { return Ok(()) };
    // A pipe or a terminal has no length.
    let _ = file.set_len(0);
    file.write_all(text().as_bytes()).map_err(|error| cannot_write(&path, &error))
}

fn cannot_write(path: &Path, error: &std::io::Error) -> Error {
    Error::Invalid(format!("cannot write {}: {error}", path.display()))
}
