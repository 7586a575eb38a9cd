//! Computes the ratios of neighbouring slices, with their table and chart. Pure.
//!
//! If the machine changes its speed, both slices of a pair change nearly alike, and their ratio
//! stays about the same. The median ignores pairs in which one slice was disturbed.

use larder::{
    bench::svg::Chart,
    table::{Style, Table},
};
use serde::Serialize;

/// The confidence level of the intervals.
const CONFIDENCE: f64 = 0.95;

/// The end of a row's name if the links between the nodes have a delay.
pub(crate) const IN_ZONES: &str = "-zones";

/// One figure, measured for Larder and another system in neighbouring slices.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Samples {
    /// The row, such as `set` or `get`.
    pub(crate) name: String,
    /// `ops/s` (more is better), `ms` (the median latency), or `cpu us` (CPU time per
    /// operation).
    pub(crate) unit: &'static str,
    /// Number of clients.
    pub(crate) clients: usize,
    /// The other system.
    pub(crate) peer_name: String,
    /// The figures of Larder's slice and the neighbouring one.
    pub(crate) pairs: Vec<[f64; 2]>,
}

/// One line of the report.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Entry {
    /// See [`Samples`].
    pub(crate) name: String,
    /// See [`Samples`].
    pub(crate) unit: &'static str,
    /// See [`Samples`].
    pub(crate) clients: usize,
    /// Larder's median.
    pub(crate) larder: f64,
    /// The other's median.
    pub(crate) peer: f64,
    /// See [`Samples`].
    pub(crate) peer_name: String,
    /// The median of the ratios larder / peer of neighbouring slices.
    pub(crate) ratio: f64,
    /// The lowest and the highest ratio of a single pair.
    pub(crate) spread: [f64; 2],
    /// The confidence interval of `ratio`.
    pub(crate) interval: [f64; 2],
    /// The confidence level: 0.95, or less with fewer than 6 pairs.
    pub(crate) confidence: f64,
    /// Number of pairs.
    pub(crate) pairs: usize,
}

impl Samples {
    /// `None` without pairs.
    pub(crate) fn entry(&self) -> Option<Entry> {
        let side = |side: usize| sorted(self.pairs.iter().map(|pair| pair[side]));
        let ratios = sorted(self.pairs.iter().map(|[larder, peer]| larder / peer));
        let (interval, confidence) = interval_of_median(&ratios)?;
        Some(Entry {
            name: self.name.clone(),
            unit: self.unit,
            clients: self.clients,
            larder: median(&side(0))?,
            peer: median(&side(1))?,
            peer_name: self.peer_name.clone(),
            ratio: median(&ratios)?,
            spread: [*ratios.first()?, *ratios.last()?],
            interval,
            confidence,
            pairs: self.pairs.len(),
        })
    }
}

fn sorted(samples: impl Iterator<Item = f64>) -> Vec<f64> {
    let mut sorted: Vec<_> = samples.collect();
    sorted.sort_by(f64::total_cmp);
    sorted
}

/// The median of ascending samples.
pub(crate) fn median(sorted: &[f64]) -> Option<f64> {
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        odd if odd % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

/// The confidence interval of the median of ascending samples, and its confidence level.
///
/// Each sample is below the true median with a probability of one half, so the number of samples
/// below it is binomial. That decides how many samples to cut off at each end. The method assumes
/// nothing about the distribution of the samples.
fn interval_of_median(sorted: &[f64]) -> Option<([f64; 2], f64)> {
    let count = sorted.len();
    let (first, last) = (*sorted.first()?, *sorted.last()?);
    // The probabilities that exactly `cut` samples are below the median, and that at most that many
    // are.
    let mut exactly = 0.5_f64.powi(count as i32);
    let mut at_most = exactly;
    let mut best = ([first, last], 1.0 - 2.0 * at_most);
    for cut in 1..count.div_ceil(2) {
        exactly *= (count - cut + 1) as f64 / cut as f64;
        at_most += exactly;
        let confidence = 1.0 - 2.0 * at_most;
        if confidence < CONFIDENCE {
            break;
        }
        best = ([sorted[cut], sorted[count - 1 - cut]], confidence);
    }
    Some((best.0, best.1.clamp(0.0, CONFIDENCE)))
}

impl Entry {
    /// Formats the ratio and its interval. With too few pairs, also the confidence level.
    pub(crate) fn shown(&self) -> String {
        let [low, high] = self.interval;
        let sure = if self.confidence < CONFIDENCE {
            format!(", {:.0} % sure", 100.0 * self.confidence)
        } else {
            String::new()
        };
        format!("{:.2} ({low:.2} to {high:.2}{sure})", self.ratio)
    }
}

/// Formats the entries as a Markdown table: one line for each row and compared system.
pub(crate) fn table(entries: &[Entry]) -> Table {
    let columns = [
        "what",
        "clients",
        "larder, ops/s",
        "beside it",
        "its ops/s",
        "ratio of ops/s",
        "of median latency",
        "of CPU time",
    ];
    let numbers = [columns[1], columns[2], columns[4], columns[5], columns[6], columns[7]];
    let mut table = Table::new(Style::Markdown, &columns, &numbers);
    for entry in entries.iter().filter(|entry| entry.unit == "ops/s") {
        let ratio = |unit: &str| {
            let same = |other: &&Entry| {
                (&other.name, other.clients, &other.peer_name)
                    == (&entry.name, entry.clients, &entry.peer_name)
            };
            entries
                .iter()
                .filter(same)
                .find(|other| other.unit == unit)
                .map_or_else(String::new, Entry::shown)
        };
        table.add_row([
            entry.name.clone(),
            entry.clients.to_string(),
            format!("{:.0}", entry.larder),
            entry.peer_name.clone(),
            format!("{:.0}", entry.peer),
            entry.shown(),
            ratio("ms"),
            ratio("cpu us"),
        ]);
    }
    table
}

/// A row's name in words, for the manual and the chart. Rows that neither shows keep their names.
pub(crate) fn workload_label(name: &str) -> &str {
    match name.trim_end_matches(IN_ZONES) {
        "use-session" => "Session",
        "use-session-getex" => "Session, GETEX",
        "use-limit" => "Rate limit",
        "use-limit-hot" => "Rate limit, one hot key",
        "use-lock" => "Lock",
        "use-queue" => "Job queue, scripts",
        "use-stream" => "Job queue, stream",
        "set" | "set-tls" => "gRPC Set",
        "get" | "get-tls" => "gRPC Get",
        "mixed" => "gRPC, 90 % reads",
        "redis-mixed" => "90 % GET, 10 % SET",
        "set-batch-64" => "gRPC Set, batch of 64",
        "redis-set" => "SET",
        "redis-set-32" => "SET, pipeline of 32",
        "redis-get" => "GET",
        "redis-get-lease" => "GET, lease read",
        "redis-eval-32" => "EVAL, pipeline of 32",
        "redis-multi" => "MULTI of 5 commands",
        "redis-fcall" => "FCALL",
        other => other,
    }
}

/// A compared system's name in words.
pub(crate) fn system_label(name: &str) -> &str {
    match name {
        "valkey" => "Valkey, WAITAOF",
        "redis" => "Redis, fsync always",
        "redis-memory" => "Redis, no persistence",
        "echo" => "gRPC echo server",
        "larder" => "Larder, leader only",
        "larder-read-leases" => "Larder, read leases",
        "larder-tls" => "Larder, TLS",
        "larder-any-node" => "Larder, all nodes",
        other => other,
    }
}

/// The lines below the chart's title.
const CHART_NOTES: [&str; 4] = [
    "Larder, Valkey and etcd: 3 nodes that acknowledge a write after fsync on a majority. Redis: 1 \
     server.",
    "Zones: 2 ms round trip between the nodes, else none. All servers and clients share one host.",
    "Sessions, rate limits, locks and queues send commands and scripts like those of libraries.",
    "The axis is logarithmic. Whiskers: 95 % confidence interval.",
];

/// The colours of Valkey and Redis. Larder and etcd have those of the zones chart.
const CHART_STYLE: &str = "<style>.valkey{fill:#1a7f37}.redis{fill:#6e7781}\
    @media (prefers-color-scheme:dark){.valkey{fill:#3fb950}.redis{fill:#9198a1}}</style>";

/// The class of a compared system's colour.
fn colour(system: &str) -> &'static str {
    match system {
        "etcd" => "three",
        "valkey" => "valkey",
        "redis" | "redis-memory" => "redis",
        _ => "one",
    }
}

/// Draws the throughput ratios with their intervals as an SVG bar chart. The bars start at 1 on a
/// logarithmic axis, so that a gain and a loss by the same factor have the same length.
///
/// `clients_note` says where the clients connect.
pub(crate) fn chart(entries: &[Entry], clients_note: &str) -> String {
    const ROW: f64 = 19.0;
    /// The space between two workloads.
    const GAP: f64 = 12.0;
    const TOP: f64 = 164.0;
    const LEFT: f64 = 400.0;
    const RIGHT: f64 = 770.0;
    let bars: Vec<_> = entries.iter().filter(|entry| entry.unit == "ops/s").collect();
    let workload = |entry: &Entry| (workload_label(&entry.name).to_owned(), entry.clients);
    let groups: Vec<_> = bars.chunk_by(|a, b| workload(a) == workload(b)).collect();
    let clients = bars.first().map_or(0, |entry| entry.clients);
    let same_clients = bars.iter().all(|entry| entry.clients == clients);
    // The axis goes from one power of two to another, and at least from 1/4 to 4.
    let exponents = bars.iter().flat_map(|entry| entry.interval).map(f64::log2);
    let first = exponents.clone().fold(-2.0, f64::min).floor();
    let last = exponents.fold(2.0, f64::max).ceil();
    let x = |ratio: f64| LEFT + (RIGHT - LEFT) * (ratio.log2() - first) / (last - first);
    let bottom = TOP + ROW * bars.len() as f64 + GAP * groups.len() as f64;
    let mut title = "Throughput of a 3-node Larder cluster, relative to other systems".to_owned();
    if same_clients {
        title = format!("{title}, with {clients} clients");
    }
    let mut chart = Chart::new(850, bottom as u32 + 34, &title);
    chart.add(CHART_STYLE);
    for (line, note) in [clients_note].into_iter().chain(CHART_NOTES).enumerate() {
        chart.text(20.0, 52.0 + 18.0 * line as f64, "start", "soft", note);
    }
    chart.text(x(1.0) - 8.0, TOP - 8.0, "end", "", "← Larder is slower");
    chart.text(x(1.0) + 8.0, TOP - 8.0, "start", "", "Larder is faster →");
    for exponent in first as i32..=last as i32 {
        let (at, factor) = (x(2_f64.powi(exponent)), 2_f64.powi(exponent.abs()));
        chart.line([at, TOP], [at, bottom], "grid");
        let label = if exponent < 0 { format!("1/{factor}") } else { format!("{factor}x") };
        chart.text(at, bottom + 18.0, "middle", "soft", &label);
    }
    let mut y = TOP + GAP / 2.0;
    for group in groups {
        let (label, clients) = workload(group[0]);
        let label = if same_clients { label } else { format!("{label} ({clients})") };
        chart.line([20.0, y - GAP / 2.0], [834.0, y - GAP / 2.0], "grid");
        chart.text(20.0, y + 14.0, "start", "", &label);
        for entry in group {
            let zones = if entry.name.ends_with(IN_ZONES) { ", zones" } else { "" };
            let peer = format!("vs. {}{zones}", system_label(&entry.peer_name));
            chart.text(200.0, y + 14.0, "start", "", &peer);
            let (left, width) = (x(entry.ratio.min(1.0)), (x(entry.ratio) - x(1.0)).abs());
            // The tooltip is the row's name in the report.
            chart.add(format_args!(
                "<rect class=\"{}\" x=\"{left:.1}\" y=\"{:.1}\" width=\"{width:.1}\" height=\"14\" \
                 fill-opacity=\".75\" style=\"stroke:none\"><title>{}</title></rect>",
                colour(&entry.peer_name),
                y + 2.5,
                entry.name
            ));
            let [low, high] = entry.interval.map(x);
            chart.line([low, y + 9.5], [high, y + 9.5], "ink");
            chart.text(834.0, y + 14.0, "end", "", &format!("{:.2}x", entry.ratio));
            y += ROW;
        }
        y += GAP;
    }
    chart.line([x(1.0), TOP - 20.0], [x(1.0), bottom], "ink");
    chart.finish()
}
