//! Turns the latencies between zones into a table, a chart and their files.

use std::{fmt::Write as _, fs, path::Path};

use anyhow::{Context as _, Result};
use larder::{
    bench::svg::{Chart, step},
    table::{Style, Table},
};
use serde::Serialize;

use super::{
    files::{insert, write},
    system::System,
};

/// A measured round trip above this multiple of the configured one means that threads wait for the
/// CPU. The nodes then wait too, which inflates their latency.
const DISTURBED: f64 = 1.1;

/// Everything that the group `zones` has measured.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// The machine and the run, by name and value.
    pub(crate) facts: Vec<(&'static str, String)>,
    pub(crate) configured_round_trip_ms: f64,
    /// The probe's median over all slices.
    pub(crate) round_trip_ms: f64,
    /// Clients that write beside the measured ones.
    pub(crate) writers: usize,
    /// Lines of the same request are adjacent.
    pub(crate) lines: Vec<Line>,
}

/// One kind of request to one system.
#[derive(Debug, Serialize)]
pub(crate) struct Line {
    pub(crate) request: &'static str,
    pub(crate) system: System,
    /// The probe's median during the slices of this line.
    pub(crate) round_trip_ms: f64,
    pub(crate) leader: Latency,
    pub(crate) follower: Latency,
}

/// A median latency.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Latency {
    pub(crate) round_trips: f64,
    pub(crate) ms: f64,
    /// Number of samples.
    pub(crate) requests: usize,
}

impl Line {
    /// The system's name in words, and its colour in the chart.
    fn system(&self) -> (&'static str, &'static str) {
        match self.system {
            System::Larder => ("Larder", "one"),
            System::ReadLeases => ("Larder with --read-leases", "two"),
            other => (other.name(), "three"),
        }
    }
}

impl Report {
    /// Prints and writes everything. With `docs`, also updates the documentation below that
    /// directory.
    pub(crate) fn write(&self, out: &Path, docs: Option<&Path>) -> Result<()> {
        fs::create_dir_all(out).with_context(|| format!("cannot make {}", out.display()))?;
        let (text, chart) = (self.text()?, self.chart());
        let page = format!("## Zones\n\nMedian latency in round trips between zones.\n\n{text}");
        println!("{page}");
        if self.round_trip_ms > DISTURBED * self.configured_round_trip_ms {
            eprintln!("CPU waits distort these figures: stop other work, or raise --round-trip");
        }
        write(&out.join("zones.json"), &(serde_json::to_string_pretty(self)? + "\n"))?;
        write(&out.join("zones.md"), &page)?;
        write(&out.join("zones.svg"), &chart)?;
        eprintln!("written: {}", out.join("zones.json").display());
        if let Some(root) = docs {
            write(&root.join("docs/zones.svg"), &chart)?;
            insert(&root.join("docs/benchmarks.md"), "zones", &text)?;
        }
        Ok(())
    }

    /// The conditions and the table.
    fn text(&self) -> Result<String> {
        let mut text = String::new();
        for (name, value) in &self.facts {
            writeln!(text, "- {name}: {value}")?;
        }
        let (measured, configured) = (self.round_trip_ms, self.configured_round_trip_ms);
        writeln!(text, "- round trip: {measured:.1} ms measured, {configured:.0} ms configured")?;
        let columns = ["request", "system", "at the leader", "at a follower"];
        let mut table = Table::new(Style::Markdown, &columns, &columns[2..]);
        for line in &self.lines {
            let [leader, follower] =
                [line.leader, line.follower].map(|it| format!("{:.2}", it.round_trips));
            table.add_row([line.request, line.system().0, &leader, &follower]);
        }
        writeln!(text, "\n{table}")?;
        Ok(text)
    }

    /// The lines below the chart's title.
    fn notes(&self) -> [String; 3] {
        [
            format!(
                "Shorter is better. One node in each zone. The simulated round trip is long, \
                 {:.0} ms, so that CPU and disk hardly count.",
                self.configured_round_trip_ms
            ),
            format!(
                "Clients are in the zone of their node and use gRPC. {} other clients write at the \
                 same time.",
                self.writers
            ),
            "A lease read is as fresh as a linearizable one, if the nodes' clocks run at nearly \
             the same speed."
                .to_owned(),
        ]
    }

    /// Draws two SVG bar charts side by side: at the leader, and at a follower.
    fn chart(&self) -> String {
        const ROW: f64 = 26.0;
        /// The space between two kinds of request.
        const GAP: f64 = 14.0;
        const TOP: f64 = 130.0;
        const PANELS: [(f64, &str); 2] =
            [(345.0, "Client at the leader"), (600.0, "Client at a follower")];
        const WIDTH: f64 = 225.0;
        let groups: Vec<_> = self.lines.chunk_by(|a, b| a.request == b.request).collect();
        let latencies = self.lines.iter().flat_map(|line| [line.leader, line.follower]);
        // The longest bar leaves room for its figure.
        let most = 1.2 * latencies.map(|it| it.round_trips).fold(1.0, f64::max);
        let step = step(most, 5).max(1.0);
        let end = (most / step).ceil() * step;
        let length = |round_trips: f64| WIDTH * round_trips / end;
        let bottom = TOP + ROW * self.lines.len() as f64 + GAP * groups.len() as f64;
        let title = "Median latency of a cluster across 3 zones, in network round trips";
        let mut chart = Chart::new(850, bottom as u32 + 54, title);
        for (number, note) in self.notes().iter().enumerate() {
            chart.text(20.0, 52.0 + 18.0 * number as f64, "start", "soft", note);
        }
        for (left, heading) in PANELS {
            chart.text(left, TOP - 10.0, "start", "", heading);
            for number in 0..=(end / step).round() as u32 {
                let round_trips = f64::from(number) * step;
                let x = left + length(round_trips);
                chart.line([x, TOP], [x, bottom], if number == 0 { "axis" } else { "grid" });
                chart.text(x, bottom + 18.0, "middle", "soft", &format!("{round_trips:.0}"));
            }
            let unit = "round trips between zones";
            chart.text(left + WIDTH / 2.0, bottom + 38.0, "middle", "soft", unit);
        }
        let mut y = TOP + GAP / 2.0;
        for group in groups {
            chart.text(20.0, y + 18.0, "start", "", group[0].request);
            for line in group {
                let (system, colour) = line.system();
                chart.text(155.0, y + 18.0, "start", "", system);
                for ((left, _), latency) in PANELS.into_iter().zip([line.leader, line.follower]) {
                    let width = length(latency.round_trips);
                    chart.add(format_args!(
                        "<rect class=\"{colour}\" x=\"{left}\" y=\"{:.1}\" width=\"{width:.1}\" \
                         height=\"18\" fill-opacity=\".75\" stroke=\"none\">\
                         <title>{:.1} ms</title></rect>",
                        y + 4.0,
                        latency.ms
                    ));
                    let figure = format!("{:.2}", latency.round_trips);
                    chart.text(left + width + 6.0, y + 18.0, "start", "", &figure);
                }
                y += ROW;
            }
            y += GAP;
        }
        chart.finish()
    }
}
