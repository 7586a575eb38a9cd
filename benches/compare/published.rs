//! Writes the results into the repository: the tables and the chart of docs/benchmarks.md, and the
//! summary of the README.

use std::{fmt::Write as _, path::Path};

use anyhow::Result;
use larder::table::{Style, Table};

use super::{
    files::{around, insert, write},
    measure::Measured,
    outcome::Outcome,
    ratio::{self, Entry, IN_ZONES},
    rows::ZONE_ROUND_TRIP,
    system::System,
};

/// The beginning of the name of each use's row.
const USE: &str = "use-";

/// What the chart shows below the uses: rows, and the systems that they compare with.
const CHARTED: [(&str, &[System]); 7] = [
    ("redis-mixed", &[System::Valkey, System::Memory]),
    ("redis-set", &[System::Valkey, System::Memory]),
    ("redis-get", &[System::Valkey, System::Memory]),
    ("redis-eval-32", &[System::Valkey]),
    ("mixed", &[System::Etcd]),
    ("set", &[System::Etcd]),
    ("get", &[System::Etcd]),
];

/// The lines of the README's table: the protocol, the workload, its row, and the other system.
const HEADLINES: [(&str, &str, &str, System); 8] = [
    ("gRPC", "reads", "get", System::Etcd),
    ("gRPC", "writes", "set", System::Etcd),
    ("Redis", "`GET`", "redis-get", System::Valkey),
    ("Redis", "`SET`", "redis-set", System::Valkey),
    ("Redis", "90 % `GET`, 10 % `SET`", "redis-mixed", System::Valkey),
    ("Redis", "`EVAL`, pipelined", "redis-eval-32", System::Valkey),
    ("Redis", "`GET`", "redis-get", System::Memory),
    ("Redis", "`SET`", "redis-set", System::Memory),
];

/// The clients of every row in that chart and that table.
const CHARTED_CLIENTS: usize = 64;

/// The first line below that chart's title.
const CLIENTS_NOTE: &str = "Clients connect to all nodes of Larder and etcd, as through a Service, \
                            and to Valkey's primary.";

/// Fails if a document below `root` lacks a generated block, so that no run is lost at its end.
pub(crate) fn check_blocks(root: &Path) -> Result<()> {
    for name in ["conditions", "uses", "uses in zones", "commands", "tail", "zones"] {
        around(&root.join("docs/benchmarks.md"), name)?;
    }
    around(&root.join("README.md"), "summary").map(drop)
}

/// Rewrites the generated blocks and the chart below `root`.
pub(crate) fn publish(outcome: &Outcome, entries: &[Entry], root: &Path) -> Result<()> {
    let rates: Vec<_> = entries.iter().filter(|entry| entry.unit == "ops/s").collect();
    let page = root.join("docs/benchmarks.md");
    let table_of = |is_wanted: fn(&str) -> bool| {
        table(outcome.rows.iter().filter(|row| is_wanted(&row.name)), &rates).to_string()
    };
    insert(&page, "conditions", &conditions(outcome)?)?;
    insert(&page, "uses", &table_of(|name| name.starts_with(USE) && !name.ends_with(IN_ZONES)))?;
    insert(&page, "uses in zones", &table_of(|name| name.ends_with(IN_ZONES)))?;
    insert(&page, "commands", &table_of(|name| !name.starts_with(USE)))?;
    write(&root.join("docs/compare.svg"), &ratio::chart(&charted(&rates), CLIENTS_NOTE))?;
    insert(&root.join("README.md"), "summary", &summary(&rates))
}

fn conditions(outcome: &Outcome) -> Result<String> {
    let mut text = String::new();
    for (name, value) in &outcome.conditions.machine {
        writeln!(text, "- {name}: {value}")?;
    }
    let products = [System::Larder, System::Etcd, System::Valkey, System::Redis];
    let mut releases = outcome.conditions.releases.clone();
    releases.retain(|release| products.iter().any(|it| release.starts_with(&format!("{it} "))));
    writeln!(text, "- releases: {}", releases.join(", "))?;
    let slices = outcome.rows.iter().flat_map(|row| &row.slices);
    writeln!(text, "- failed operations: {}", slices.map(|slice| slice.errors).sum::<u64>())?;
    let lines = |row: &Measured| {
        [row.larder].iter().chain(&row.peers).filter_map(|it| row.drift(*it)).collect::<Vec<_>>()
    };
    let mut drifts: Vec<_> = outcome.rows.iter().flat_map(lines).map(|it| 100.0 * it).collect();
    drifts.sort_by(f64::total_cmp);
    if let Some((median, most)) = ratio::median(&drifts).zip(drifts.last()) {
        let about = "drift: a system's throughput differs between the two halves of the run by";
        writeln!(text, "- {about} {median:.0} % in the\n  median row, and by {most:.0} % at most")?;
    }
    Ok(text)
}

/// One line for each row and system. Larder's line is the first of its row.
fn table<'a>(rows: impl Iterator<Item = &'a Measured>, rates: &[&Entry]) -> Table {
    let columns =
        ["workload", "clients", "system", "ops/s", "p50 ms", "p99 ms", "CPU µs", "Larder's ratio"];
    let mut table =
        Table::new(Style::Markdown, &columns, &[&columns[1..2], &columns[3..]].concat());
    for row in rows {
        for &system in [row.larder].iter().chain(&row.peers) {
            let is_own = system == row.larder;
            let rate = rates.iter().find(|entry| {
                (&entry.name, entry.clients, &*entry.peer_name)
                    == (&row.name, row.clients, system.name())
            });
            let latencies = row.latencies(system);
            let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
            table.add_row([
                if is_own { ratio::workload_label(&row.name) } else { "" }.to_owned(),
                if is_own { row.clients.to_string() } else { String::new() },
                if is_own { "Larder" } else { ratio::system_label(system.name()) }.to_owned(),
                format!("{:.0}", row.median(system, |slice| slice.ops_per_s)),
                format!("{:.1}", ms(0.5)),
                format!("{:.1}", ms(0.99)),
                format!("{:.0}", row.median(system, |slice| slice.cpu.nodes_us)),
                rate.map_or_else(String::new, |entry| entry.shown()),
            ]);
        }
    }
    table
}

/// The comparison of one row with one system, at [`CHARTED_CLIENTS`].
fn find<'a>(rates: &[&'a Entry], name: &str, peer: System) -> Option<&'a Entry> {
    let wanted = (name, CHARTED_CLIENTS, peer.name());
    rates.iter().find(|it| (&*it.name, it.clients, &*it.peer_name) == wanted).copied()
}

/// The bars of the chart, from the top.
fn charted(rates: &[&Entry]) -> Vec<Entry> {
    let find = |name: &str, peer: System| find(rates, name, peer);
    let mut bars = Vec::new();
    for use_row in uses(rates, System::Memory).map(|entry| &entry.name) {
        bars.extend(find(use_row, System::Valkey));
        bars.extend(find(&format!("{use_row}{IN_ZONES}"), System::Valkey));
        bars.extend(find(use_row, System::Memory));
    }
    for (name, peers) in CHARTED {
        bars.extend(peers.iter().filter_map(|peer| find(name, *peer)));
    }
    bars.into_iter().cloned().collect()
}

/// The ratios of all uses to one system, with and without delay.
fn uses<'a>(rates: &[&'a Entry], peer: System) -> impl Iterator<Item = &'a Entry> {
    rates.iter().copied().filter(move |it| it.name.starts_with(USE) && it.peer_name == peer.name())
}

/// The README's table of headline figures, and its sentences about the uses.
fn summary(rates: &[&Entry]) -> String {
    let mut lines = vec![
        "| protocol | workload | Larder, ops/s | compared with | its ops/s | ratio |".to_owned(),
        "|---|---|---:|---|---:|---:|".to_owned(),
    ];
    for (protocol, workload, name, peer) in HEADLINES {
        let Some(entry) = find(rates, name, peer) else { continue };
        lines.push(format!(
            "| {protocol} | {workload} | {:.0} | {} | {:.0} | {:.2} |",
            entry.larder,
            ratio::system_label(peer.name()),
            entry.peer,
            entry.ratio,
        ));
    }
    let range = |peer, in_zones| {
        let chosen = uses(rates, peer).filter(|entry| entry.name.ends_with(IN_ZONES) == in_zones);
        let (low, high) = chosen.fold((f64::INFINITY, 0.0_f64), |(low, high), entry| {
            (low.min(entry.ratio), high.max(entry.ratio))
        });
        format!("{low:.2} to {high:.2}")
    };
    format!(
        "\
{}

In workloads of web sessions, rate limits, locks and job queues, Larder reaches {} times
the throughput of Valkey, and {} times that of Redis. With a round trip of {} ms between
the nodes, Larder reaches {} times the throughput of Valkey.",
        lines.join("\n"),
        range(System::Valkey, false),
        range(System::Memory, false),
        ZONE_ROUND_TRIP.as_millis(),
        range(System::Valkey, true),
    )
}
