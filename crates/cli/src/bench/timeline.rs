//! Throughput and latency per second, as points and as a chart that shows a failover.

use std::{fmt::Write as _, time::Duration};

use serde::Serialize;

use super::{
    Mode, Report,
    stats::Counts,
    svg::{Chart, step},
};

/// The most points. In a longer run, each point covers more time.
const MAX_POINTS: usize = 600;

/// The results of one second, or of several in a long run.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Point {
    /// When it begins, in seconds since the start of measuring.
    pub at_s: f64,
    /// Its length in seconds.
    pub seconds: f64,
    /// Operations per second.
    pub ops_per_s: f64,
    /// The median latency; `None` if no operation has ended. For several seconds: the highest
    /// median.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the latency, in the same way.
    pub p99_ms: Option<f64>,
    /// Operations that failed.
    pub errors: u64,
}

impl Point {
    pub(super) fn new(at: Duration, length: Duration, counts: &Counts) -> Self {
        let latencies = counts.all_latencies();
        let quantile = |quantile| {
            (!latencies.is_empty()).then(|| latencies.value_at_quantile(quantile) as f64 / 1e3)
        };
        let seconds = length.as_secs_f64();
        Self {
            at_s: at.as_secs_f64(),
            seconds,
            ops_per_s: counts.operations as f64 / seconds.max(f64::EPSILON),
            p50_ms: quantile(0.5),
            p99_ms: quantile(0.99),
            errors: counts.error_count(),
        }
    }

    /// Combines two neighbouring points.
    fn and(self, next: Self) -> Self {
        let seconds = self.seconds + next.seconds;
        let operations = self.ops_per_s * self.seconds + next.ops_per_s * next.seconds;
        // `None` is less than any number.
        let worst = |one: Option<f64>, other: Option<f64>| if other > one { other } else { one };
        Self {
            at_s: self.at_s,
            seconds,
            ops_per_s: operations / seconds,
            p50_ms: worst(self.p50_ms, next.p50_ms),
            p99_ms: worst(self.p99_ms, next.p99_ms),
            errors: self.errors + next.errors,
        }
    }

    fn end_s(&self) -> f64 {
        self.at_s + self.seconds
    }
}

/// Collects points, at most [`MAX_POINTS`].
#[derive(Debug, Default)]
pub(super) struct Timeline {
    pub(super) points: Vec<Point>,
    /// How often neighbours were combined: a point covers 2^joined of the original ones.
    joined: u32,
    /// Number of original points in the last one.
    in_last: u32,
}

impl Timeline {
    pub(super) fn push(&mut self, point: Point) {
        match self.points.last_mut() {
            Some(last) if self.in_last < 1 << self.joined => {
                *last = last.and(point);
                self.in_last += 1;
            }
            _ => {
                self.points.push(point);
                self.in_last = 1;
            }
        }
        if self.points.len() > MAX_POINTS {
            let join = |pair: &[Point]| pair.iter().copied().reduce(Point::and);
            self.points = self.points.chunks(2).filter_map(join).collect();
            self.joined += 1;
        }
    }
}

/// The left edge of both panels, in pixels.
const LEFT: f64 = 66.0;
/// Their right edge.
const RIGHT: f64 = 940.0;
/// The top and the bottom of the upper panel, which shows the throughput.
const RATE: [f64; 2] = [104.0, 270.0];
/// The top and the bottom of the lower panel, which shows the latency.
const LATENCY: [f64; 2] = [326.0, 466.0];

/// The y coordinate in a panel, for a `share` of its scale: 0 is the bottom, 1 the top.
fn y_in_panel([top, bottom]: [f64; 2], share: f64) -> f64 {
    bottom - (bottom - top) * share.clamp(0.0, 1.0)
}

/// Draws the time axis up to `end` seconds. Here and below, `x` maps seconds to an x coordinate.
fn draw_time(chart: &mut Chart, end: f64, x: &dyn Fn(f64) -> f64) {
    let step = step(end, 12);
    for number in 0_u32.. {
        let seconds = f64::from(number) * step;
        if seconds > end {
            break;
        }
        chart.line([x(seconds), LATENCY[1]], [x(seconds), LATENCY[1] + 4.0], "axis");
        // Steps below a second need one decimal place.
        let digits = usize::from(step < 1.0);
        chart.text(
            x(seconds),
            LATENCY[1] + 19.0,
            "middle",
            "soft",
            &format!("{seconds:.digits$} s"),
        );
    }
}

impl Report {
    /// Draws throughput and latency per second as an SVG, with the longest gap between two answers.
    pub fn timeline_svg(&self) -> String {
        let conditions = &self.conditions;
        let title = format!(
            "{}, {} clients: throughput and latency by second",
            self.name, conditions.clients
        );
        let mut chart = Chart::new(960, 500, &title);
        let mode = match conditions.workload.mode {
            Mode::Unary => String::new(),
            Mode::Pipeline { depth } => format!(", pipelines of depth {depth}"),
            Mode::Batch { operations } => format!(", batches of {operations}"),
        };
        let bytes = conditions.workload.value_bytes;
        chart.text(
            20.0,
            52.0,
            "start",
            "soft",
            &format!("{}, values of {bytes} bytes{mode}", conditions.target),
        );
        let end = self.timeline.last().map_or(1.0, Point::end_s);
        let x = |seconds: f64| LEFT + (RIGHT - LEFT) * (seconds / end).clamp(0.0, 1.0);
        draw_time(&mut chart, end, &x);
        self.draw_rate(&mut chart, &x);
        self.draw_latency(&mut chart, &x);
        self.draw_gap(&mut chart, &x);
        self.draw_details(&mut chart, &x);
        chart.finish()
    }

    /// Draws the upper panel: the throughput, with a mark below each point that has errors.
    fn draw_rate(&self, chart: &mut Chart, x: &dyn Fn(f64) -> f64) {
        chart.text(20.0, RATE[0] - 14.0, "start", "", "Operations per second");
        let most = self.timeline.iter().map(|point| point.ops_per_s).fold(1.0, f64::max);
        let step = step(most, 4);
        let top = (most / step).ceil() * step;
        for number in 0..=(top / step).round() as u32 {
            let value = f64::from(number) * step;
            let y = y_in_panel(RATE, value / top);
            chart.line([LEFT, y], [RIGHT, y], if number == 0 { "axis" } else { "grid" });
            let label = if step >= 1e3 { format!("{}k", value / 1e3) } else { value.to_string() };
            chart.text(LEFT - 8.0, y + 4.0, "end", "soft", &label);
        }
        let mut outline = String::new();
        for point in &self.timeline {
            let y = y_in_panel(RATE, point.ops_per_s / top);
            let _ = write!(outline, "L{:.1} {y:.1}L{:.1} {y:.1}", x(point.at_s), x(point.end_s()));
        }
        if let Some(outline) = outline.strip_prefix('L') {
            let (bottom, right) = (RATE[1], x(self.timeline.last().map_or(0.0, Point::end_s)));
            chart.add(format_args!(
                "<path class=\"area one\" d=\"M{outline}L{right:.1} {bottom}L{LEFT} {bottom}Z\"/>\n\
                 <path class=\"line one\" d=\"M{outline}\"/>"
            ));
        }
        let failed: Vec<_> = self.timeline.iter().filter(|point| point.errors > 0).collect();
        for point in &failed {
            let width = (x(point.end_s()) - x(point.at_s)).max(2.0);
            chart.add(format_args!(
                "<rect class=\"bad\" x=\"{:.1}\" y=\"{}\" width=\"{width:.1}\" height=\"4\" \
                 stroke=\"none\"/>",
                x(point.at_s),
                RATE[1] + 3.0
            ));
        }
        if !failed.is_empty() {
            let errors = self.error_count();
            let noun = if errors == 1 { "error" } else { "errors" };
            chart.text(RIGHT, RATE[0] - 14.0, "end", "bad", &format!("{errors} {noun}"));
        }
    }

    /// Draws the lower panel: the median and p99 on a logarithmic scale.
    fn draw_latency(&self, chart: &mut Chart, x: &dyn Fn(f64) -> f64) {
        let caption = LATENCY[0] - 14.0;
        chart.text(20.0, caption, "start", "", "Latency in ms, logarithmic");
        chart.line([RIGHT - 156.0, caption - 4.0], [RIGHT - 136.0, caption - 4.0], "line two");
        chart.text(RIGHT - 130.0, caption, "start", "soft", "median");
        chart.line([RIGHT - 58.0, caption - 4.0], [RIGHT - 38.0, caption - 4.0], "line three");
        chart.text(RIGHT, caption, "end", "soft", "p99");
        let all = || self.timeline.iter().flat_map(|point| [point.p50_ms, point.p99_ms]).flatten();
        // The scale runs from 10^low to 10^high ms, and covers at least one decade.
        let low = all().fold(f64::INFINITY, f64::min).max(1e-3).log10().floor().min(6.0);
        let high = all().fold(0.0, f64::max).max(1e-3).log10().ceil().max(low + 1.0);
        let y = |ms: f64| y_in_panel(LATENCY, (ms.max(1e-3).log10() - low) / (high - low));
        for decade in low as i32..=high as i32 {
            let ms = 10_f64.powi(decade);
            chart.line(
                [LEFT, y(ms)],
                [RIGHT, y(ms)],
                if decade == low as i32 { "axis" } else { "grid" },
            );
            chart.text(LEFT - 8.0, y(ms) + 4.0, "end", "soft", &ms.to_string());
        }
        // A second in which no operation has ended interrupts the lines.
        for part in self.timeline.split(|point| point.p50_ms.is_none()) {
            let steps = |value: fn(&Point) -> Option<f64>| {
                let corners = part.iter().filter_map(move |point| {
                    let y = y(value(point)?);
                    Some([(x(point.at_s), y), (x(point.end_s()), y)])
                });
                corners.flatten().map(|(x, y)| format!("{x:.1} {y:.1}")).collect::<Vec<_>>()
            };
            let (median, tail) = (steps(|point| point.p50_ms), steps(|point| point.p99_ms));
            if median.is_empty() {
                continue;
            }
            let back: Vec<_> = median.iter().rev().cloned().collect();
            chart.add(format_args!(
                "<path class=\"area three\" d=\"M{}L{}Z\"/>\n<path class=\"line three\" \
                 d=\"M{}\"/>\n\
                 <path class=\"line two\" d=\"M{}\"/>",
                tail.join("L"),
                back.join("L"),
                tail.join("L"),
                median.join("L")
            ));
        }
    }

    /// Shades the longest time without a reply, across both panels.
    fn draw_gap(&self, chart: &mut Chart, x: &dyn Fn(f64) -> f64) {
        let from = x(self.longest_gap_at_s);
        let width = (x(self.longest_gap_at_s + self.longest_gap_ms / 1e3) - from).max(2.0);
        let height = LATENCY[1] - RATE[0];
        chart.add(format_args!(
            "<rect class=\"area bad\" x=\"{from:.1}\" y=\"{}\" width=\"{width:.1}\" \
             height=\"{height}\"/>",
            RATE[0]
        ));
        let text = format!("no reply for {:.0} ms", self.longest_gap_ms);
        let middle = f64::midpoint(RATE[1], LATENCY[0]) - 4.0;
        if from > f64::midpoint(LEFT, RIGHT) {
            chart.text(from - 6.0, middle, "end", "bad", &text);
        } else {
            chart.text(from + width + 6.0, middle, "start", "bad", &text);
        }
    }

    /// Adds a tooltip to each point.
    fn draw_details(&self, chart: &mut Chart, x: &dyn Fn(f64) -> f64) {
        for point in &self.timeline {
            let (from, to) = (x(point.at_s), x(point.end_s()));
            let ms =
                |value: Option<f64>| value.map_or("none".to_owned(), |ms| format!("{ms:.2} ms"));
            chart.add(format_args!(
                "<rect class=\"touch\" x=\"{from:.1}\" y=\"{}\" width=\"{:.1}\" \
                 height=\"{}\"><title>{:.0} to \
                 {:.0} s: {:.0} operations per second, median {}, p99 {}, {} errors</title></rect>",
                RATE[0],
                to - from,
                LATENCY[1] - RATE[0],
                point.at_s,
                point.end_s(),
                point.ops_per_s,
                ms(point.p50_ms),
                ms(point.p99_ms),
                point.errors
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combining_the_points_of_a_long_run_loses_nothing() {
        let mut timeline = Timeline::default();
        for second in 0..5000_u32 {
            timeline.push(Point {
                at_s: second.into(),
                seconds: 1.0,
                ops_per_s: 10.0,
                p50_ms: None,
                p99_ms: (second == 4321).then_some(70.0),
                errors: 2,
            });
        }
        let points = &timeline.points;
        assert!((MAX_POINTS / 2..=MAX_POINTS).contains(&points.len()), "{}", points.len());
        assert_eq!(points.iter().map(|point| point.errors).sum::<u64>(), 10_000);
        assert!(points.iter().all(|point| (point.ops_per_s - 10.0).abs() < 1e-9));
        assert!(points.windows(2).all(|pair| pair[0].end_s() == pair[1].at_s));
        assert_eq!(points.last().map(Point::end_s), Some(5000.0));
        let worst: Vec<_> = points.iter().filter(|point| point.p99_ms.is_some()).collect();
        assert!(
            matches!(worst[..], [point] if (point.at_s..point.end_s()).contains(&4321.0)),
            "{worst:?}"
        );
    }
}
