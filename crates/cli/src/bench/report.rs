//! The results of a run: progress, table and JSON.

use std::{collections::BTreeMap, fmt, time::Duration};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::{
    ErrorKind, Mode, Options, Pacing, Search, Servers, WorkloadKind, load::Collected, stats::Class,
    timeline::Point,
};
use crate::table::{Style, Table};

/// An open loop must complete this share of its requests within the measured time.
const COMPLETED: f64 = 0.95;

/// The results since the previous progress report.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Progress {
    /// Time since the clients started.
    pub elapsed: Duration,
    /// Whether the run is still warming up.
    pub warming_up: bool,
    /// Operations per second.
    pub throughput: f64,
    /// The 99th percentile of the latency.
    pub p99: Duration,
    /// Number of errors.
    pub errors: u64,
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { elapsed, warming_up, throughput, p99, errors } = self;
        write!(
            f,
            "{:>4.0}s  {:>9.0} ops/s  p99 {:>9.3} ms  {errors} errors{}",
            elapsed.as_secs_f64(),
            throughput,
            p99.as_secs_f64() * 1e3,
            if *warming_up { "  (warm-up)" } else { "" }
        )
    }
}

/// Latencies in milliseconds, exact to a thousandth of the value or a microsecond.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize)]
pub struct Latency {
    /// Number of operations.
    pub count: u64,
    /// The mean.
    pub mean: f64,
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p99_9: f64,
    /// The highest.
    pub max: f64,
}

impl Latency {
    fn of(micros: &Histogram<u64>) -> Self {
        let millis = |micros: u64| micros as f64 / 1e3;
        Self {
            count: micros.len(),
            mean: micros.mean() / 1e3,
            p50: millis(micros.value_at_quantile(0.5)),
            p90: millis(micros.value_at_quantile(0.9)),
            p99: millis(micros.value_at_quantile(0.99)),
            p99_9: millis(micros.value_at_quantile(0.999)),
            max: millis(micros.max()),
        }
    }
}

/// The results of a run. [`fmt::Display`] prints a table, [`Serialize`] gives JSON.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Report {
    /// The workload's name; see [`Workload::name`](super::Workload::name).
    pub name: String,
    /// Operations per second.
    pub throughput_ops_per_s: f64,
    /// Operations completed within the measured time.
    pub operations: u64,
    /// In an open loop: whether all requests were sent, and 95 % succeeded in the measured time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate_reached: Option<bool>,
    /// The measured time in seconds.
    pub measured_s: f64,
    /// The requests among them that found a key missing, or waited for a lock.
    pub misses: u64,
    /// Latencies of all operations, also of those that failed. In a batch, each has the latency
    /// of the whole batch.
    pub latency_ms: Latency,
    /// Latencies by kind, such as `set`, `get`, `batch` and `failed`.
    pub latency_ms_by_request: BTreeMap<&'static str, Latency>,
    /// Failed operations by kind of error.
    pub errors: BTreeMap<&'static str, u64>,
    /// The longest time without an answer for any client, in milliseconds.
    pub longest_gap_ms: f64,
    /// When that gap began, in seconds since the start of measuring.
    pub longest_gap_at_s: f64,
    /// Throughput and latency per second. In a long run, a point covers several seconds.
    pub timeline: Vec<Point>,
    /// All latencies in microseconds, to combine several reports.
    #[serde(skip)]
    pub latencies: Histogram<u64>,
    /// Number of connections, which the clients use in turn.
    pub connections: usize,
    /// The settings of the run.
    pub conditions: Options,
    /// The servers' side, if their counters were read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub servers: Option<Servers>,
    /// The search of which this run was the best step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub search: Option<Search>,
    /// Where the figures would mislead someone who sizes a cluster by them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl Report {
    /// Builds the report. `operations` counts those completed within the measured time; `collected`
    /// also includes those in flight at its end.
    pub(super) fn new(
        options: &Options,
        connections: usize,
        operations: u64,
        collected: Collected,
    ) -> Self {
        let Collected { counts, measured, longest_gap, timeline } = collected;
        let latencies = counts.all_latencies();
        let rate_reached = match options.pacing {
            Pacing::Closed => None,
            Pacing::Open { rate, .. } => {
                let requests = operations / u64::from(options.workload.mode.in_flight());
                // At a low rate, a single request in flight must not decide.
                let kept_up = (requests + 1) as f64 >= COMPLETED * rate * measured.as_secs_f64();
                Some(kept_up && !counts.errors.contains_key(&ErrorKind::OVERLOAD))
            }
        };
        Self {
            rate_reached,
            name: options.workload.name(),
            throughput_ops_per_s: operations as f64 / measured.as_secs_f64(),
            operations,
            misses: counts.misses,
            measured_s: measured.as_secs_f64(),
            latency_ms: Latency::of(&latencies),
            latency_ms_by_request: Class::ALL
                .into_iter()
                .filter_map(|class| Some((class.name(), Latency::of(counts.latencies(class)?))))
                .collect(),
            errors: counts.errors.iter().map(|(kind, count)| (kind.0, *count)).collect(),
            longest_gap_ms: longest_gap.length.as_secs_f64() * 1e3,
            longest_gap_at_s: longest_gap.from.as_secs_f64(),
            timeline,
            latencies,
            connections,
            conditions: options.clone(),
            servers: None,
            search: None,
            warnings: Vec::new(),
        }
    }

    /// Says by how much an open loop has missed its rate, if it has.
    pub fn shortfall(&self) -> Option<String> {
        let Pacing::Open { rate, .. } = self.conditions.pacing else { return None };
        let each = self.conditions.workload.mode.in_flight();
        let served = self.throughput_ops_per_s / f64::from(each);
        let unsent = self.errors.get(ErrorKind::OVERLOAD.0).unwrap_or(&0) / u64::from(each);
        (self.rate_reached == Some(false)).then(|| {
            format!(
                "the rate was not reached: {served:.0} of {rate} requests per second succeeded, \
                 and {unsent} requests were not sent"
            )
        })
    }

    /// Number of errors.
    pub fn error_count(&self) -> u64 {
        self.errors.values().sum()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Options { target, workload, pacing, clients, warm_up, duration, .. } = &self.conditions;
        let pacing = match pacing {
            Pacing::Closed => "closed loop".to_owned(),
            Pacing::Open { rate, max_in_flight } => {
                format!("open loop at {rate} requests/s, at most {max_in_flight} in flight")
            }
        };
        writeln!(f, "{} on {target}", self.name)?;
        let mode = match workload.mode {
            Mode::Unary => "a request for each operation".to_owned(),
            Mode::Pipeline { depth } => format!("pipelines of depth {depth}"),
            Mode::Batch { operations } => format!("batches of {operations}"),
        };
        let is_lock = workload.kind == WorkloadKind::Lock;
        let mode = if is_lock { "a lock and an unlock for each operation" } else { &mode };
        writeln!(f, "{clients} clients on {} connections, {pacing}, {mode}", self.connections)?;
        if workload.exactly_once {
            writeln!(f, "exactly-once writes, with a session for each connection")?;
        }
        let (keys, distribution) = (workload.keys, workload.distribution);
        if is_lock {
            write!(f, "{keys} locks ({distribution})")?;
        } else {
            write!(f, "{keys} keys ({distribution}), values of {} bytes", workload.value_bytes)?;
        }
        writeln!(f, ", seed {}, warm-up {warm_up:?}, duration {duration:?}", workload.seed)?;
        let columns = ["request", "ops/s", "p50 ms", "p90 ms", "p99 ms", "p99.9 ms", "max ms"];
        let mut table = Table::new(Style::Markdown, &columns, &columns[1..]);
        let row = |name: &str, throughput: String, latency: &Latency| {
            let millis = |value: f64| format!("{value:.3}");
            [
                name.to_owned(),
                throughput,
                millis(latency.p50),
                millis(latency.p90),
                millis(latency.p99),
                millis(latency.p99_9),
                millis(latency.max),
            ]
        };
        table.add_row(row("all", format!("{:.0}", self.throughput_ops_per_s), &self.latency_ms));
        if self.latency_ms_by_request.len() > 1 {
            for (name, latency) in &self.latency_ms_by_request {
                table.add_row(row(name, String::new(), latency));
            }
        }
        writeln!(f, "{table}")?;
        writeln!(
            f,
            "longest gap between two answers: {:.0} ms, after {:.1} s",
            self.longest_gap_ms, self.longest_gap_at_s
        )?;
        if self.misses > 0 {
            write!(f, "{} {}, ", self.misses, if is_lock { "waits for a lock" } else { "misses" })?;
        }
        f.write_str(if self.errors.is_empty() { "no errors" } else { "errors:" })?;
        for (kind, count) in &self.errors {
            write!(f, " {kind} {count}")?;
        }
        self.shortfall().iter().try_for_each(|shortfall| write!(f, "\n{shortfall}"))?;
        self.servers.iter().try_for_each(|servers| write!(f, "\n\n{servers}"))?;
        self.search.iter().try_for_each(|search| write!(f, "\n\n{search}"))?;
        self.warnings.iter().try_for_each(|warning| write!(f, "\nwarning: {warning}"))
    }
}
