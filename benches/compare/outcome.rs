//! Turns the measurements into printed output, files, and a table in the documentation.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::{Context as _, Result};
use larder::table::{Style, Table};
use serde::Serialize;

use super::{
    bars::{self, Alone, Bar},
    files::write,
    measure::{Measured, Slice},
    published::publish,
    ratio::{self, Entry, Samples},
    resources::Resources,
    rows::{BATCHING_CLIENTS, TOGETHER},
    system::System,
};

/// The conditions of the measurements.
#[derive(Debug, Serialize)]
pub(crate) struct Conditions {
    /// The machine and the run, by name and value.
    pub(crate) machine: Vec<(&'static str, String)>,
    /// The releases of the systems.
    pub(crate) releases: Vec<String>,
    /// The method, in paragraphs.
    pub(crate) text: String,
}

/// Everything that was measured.
#[derive(Debug, Serialize)]
pub(crate) struct Outcome {
    pub(crate) conditions: Conditions,
    pub(crate) rows: Vec<Measured>,
    pub(crate) alone: Alone,
    pub(crate) resources: Option<Resources>,
}

/// One of a slice's figures.
type Figure = fn(&Slice) -> f64;

impl Outcome {
    /// Prints and writes everything. With `docs`, also updates the documentation below that
    /// directory.
    pub(crate) fn report(&mut self, out: &Path, docs: Option<&Path>) -> Result<()> {
        fs::create_dir_all(out).with_context(|| format!("cannot make {}", out.display()))?;
        self.alone.p99_by_median = self.batch_tail(System::Larder);
        self.alone.p99_by_median_of_redis = self.batch_tail(System::Redis);
        let entries = self.entries();
        let bars = bars::bars(&entries, &self.alone);
        let text = self.text(&entries, &bars)?;
        println!("{text}");
        write(&out.join("details.json"), &serde_json::to_string_pretty(self)?)?;
        write(&out.join("bars.json"), &(serde_json::to_string_pretty(&bars)? + "\n"))?;
        write(&out.join("report.json"), &(serde_json::to_string_pretty(&entries)? + "\n"))?;
        write(&out.join("report.md"), &text)?;
        write(&out.join("report.svg"), &ratio::chart(&entries, CLIENTS_NOTE))?;
        eprintln!("written: {}", out.join("report.json").display());
        if let Some(root) = docs {
            publish(self, &entries, root)?;
        }
        Ok(())
    }

    /// The ratios: throughputs, then latencies, then CPU time.
    fn entries(&self) -> Vec<Entry> {
        let units: [(&'static str, Figure); 3] = [
            ("ops/s", |slice| slice.ops_per_s),
            ("ms", |slice| slice.p50_ms),
            ("cpu us", |slice| slice.cpu.nodes_us),
        ];
        let mut entries = Vec::new();
        for (unit, value) in units {
            for row in &self.rows {
                for peer in &row.peers {
                    let pairs = row.of(row.larder).zip(row.of(*peer));
                    let samples = Samples {
                        name: row.name.clone(),
                        unit,
                        clients: row.clients,
                        peer_name: peer.name().to_owned(),
                        pairs: pairs.map(|(larder, peer)| [value(larder), value(peer)]).collect(),
                    };
                    entries.extend(samples.entry());
                }
            }
        }
        entries
    }

    /// The 99th percentile of batched Sets in multiples of their median.
    fn batch_tail(&self, system: System) -> Option<f64> {
        let name = format!("set-batch-{TOGETHER}");
        let row =
            self.rows.iter().find(|row| row.name == name && row.clients == BATCHING_CLIENTS)?;
        let latencies = row.latencies(system);
        let median = latencies.value_at_quantile(0.5).max(1);
        (!latencies.is_empty()).then(|| latencies.value_at_quantile(0.99) as f64 / median as f64)
    }

    /// The conditions and the ratios.
    fn summary(&self, entries: &[Entry]) -> Result<String> {
        let mut text = String::new();
        for (name, value) in &self.conditions.machine {
            writeln!(text, "- {name}: {value}")?;
        }
        let releases: Vec<_> =
            self.conditions.releases.chunks(4).map(|some| some.join(", ")).collect();
        writeln!(text, "- releases: {}\n\n{}", releases.join(",\n  "), self.conditions.text)?;
        if !entries.is_empty() {
            writeln!(text, "## Ratios\n\n{RATIOS}\n{}\n", ratio::table(entries))?;
        }
        Ok(text)
    }

    fn text(&self, entries: &[Entry], bars: &[Bar]) -> Result<String> {
        let mut text = self.summary(entries)?;
        if !self.rows.is_empty() {
            writeln!(text, "## What an operation costs\n\n{COSTS}\n{}\n", self.costs())?;
        }
        if let Some(resources) = &self.resources {
            writeln!(
                text,
                "## Without clients\n\n{:.0} s that began 10 s after the last client left.\n\n{}\n",
                resources.idle_s,
                idle_table(resources)
            )?;
        }
        writeln!(text, "## Bars\n\n{}", bars::table(bars))?;
        if !self.alone.shorter.is_empty() {
            writeln!(text, "\nMeasured for a shorter time than the bars ask for:\n")?;
            for what in &self.alone.shorter {
                writeln!(text, "- {what}")?;
            }
        }
        Ok(text)
    }

    /// Tail latency, CPU time and syncs, which explain the ratios.
    fn costs(&self) -> Table {
        let columns = [
            "what",
            "clients",
            "system",
            "ops/s",
            "p50 ms",
            "p99 ms",
            "p99.9 ms",
            "errors",
            "CPU us/op",
            "leader's",
            "clients'",
            "others' CPU %",
            "commands per sync",
        ];
        let mut table = Table::new(Style::Markdown, &columns, &columns[3..]);
        for row in &self.rows {
            for system in [row.larder].iter().chain(&row.peers) {
                let median = |figure| row.median(*system, figure);
                let latencies = row.latencies(*system);
                let ms = |quantile| latencies.value_at_quantile(quantile) as f64 / 1e3;
                let per_sync = row.commands_per_sync.filter(|_| *system == row.larder);
                table.add_row([
                    row.name.clone(),
                    row.clients.to_string(),
                    system.to_string(),
                    format!("{:.0}", median(|slice| slice.ops_per_s)),
                    format!("{:.2}", ms(0.5)),
                    format!("{:.2}", ms(0.99)),
                    format!("{:.2}", ms(0.999)),
                    row.of(*system).map(|slice| slice.errors).sum::<u64>().to_string(),
                    format!("{:.1}", median(|slice| slice.cpu.nodes_us)),
                    format!("{:.1}", median(|slice| slice.cpu.leader_us)),
                    format!("{:.1}", median(|slice| slice.cpu.clients_us)),
                    format!("{:.0}", median(|slice| slice.cpu.others_percent)),
                    per_sync.map_or_else(String::new, |commands| format!("{commands:.1}")),
                ]);
            }
        }
        table
    }
}

/// The first line below the title of the chart.
const CLIENTS_NOTE: &str = "report.md says where the clients connect.";

/// What the ratios mean.
const RATIOS: &str = "\
Ratios are larder / other, with their 95 % confidence interval. For ops/s, higher is better. For the
median latency and the CPU time per operation, lower is better.
";

/// What the columns of the costs mean.
const COSTS: &str = "\
Medians over the slices, and latencies of all operations. CPU time is given for all nodes of a
system, for its leader alone, and for the clients. \"others' CPU\" is the use of the idle systems
in the meantime, in percent of one core.
";

fn idle_table(resources: &Resources) -> Table {
    let columns = ["system", "node", "CPU %", "written kB", "resident MB"];
    let mut table = Table::new(Style::Markdown, &columns, &columns[1..]);
    for node in &resources.idle {
        table.add_row([
            node.system.to_string(),
            node.node.to_string(),
            format!("{:.1}", node.cpu_percent),
            format!("{:.0}", node.written_kb),
            format!("{:.0}", node.resident_mb),
        ]);
    }
    table
}
