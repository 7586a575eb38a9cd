//! The search for the highest rate whose 99th percentile stays below a limit.
//!
//! Each step is an open loop. The rate doubles until a step fails, and then the gap between the
//! highest rate that has passed and the lowest that has failed is halved.

use std::{fmt, time::Duration};

use serde::Serialize;

use super::{
    MAX_RATE, Report,
    svg::{Chart, step},
};

/// The search ends once the two rates are so close.
const PRECISION: f64 = 1.05;
/// Below this rate, a step has too few requests for a percentile.
const LEAST_RATE: f64 = 10.0;

/// One rate that was tried.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Trial {
    /// Requests that were due per second.
    pub rate: f64,
    /// Operations that were completed per second.
    pub ops_per_s: f64,
    /// The median latency.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// Operations that failed.
    pub errors: u64,
    /// Whether the latency stayed below the limit, nothing failed, and the server kept up.
    pub passed: bool,
}

impl fmt::Display for Trial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { rate, ops_per_s, p99_ms, errors, passed, .. } = self;
        let verdict = if *passed { "passed" } else { "failed" };
        write!(
            f,
            "rate {rate:>7.0}: {ops_per_s:>7.0} ops/s  p99 {p99_ms:>9.3} ms  {errors} errors  {verdict}"
        )
    }
}

/// A search, and its steps so far.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Search {
    /// The limit.
    pub max_p99_ms: f64,
    /// The highest rate that has passed.
    pub rate: Option<f64>,
    /// In the order in which they ran.
    pub steps: Vec<Trial>,
    #[serde(skip)]
    first: f64,
}

impl Search {
    /// Begins at a quarter of the rate that a closed loop has reached.
    pub fn new(limit: Duration, closed_loop: &Report) -> Self {
        let each = f64::from(closed_loop.conditions.workload.mode.in_flight());
        Self::from(limit, closed_loop.throughput_ops_per_s / each / 4.0)
    }

    fn from(limit: Duration, first: f64) -> Self {
        let first = first.clamp(LEAST_RATE, MAX_RATE).round();
        Self { max_p99_ms: limit.as_secs_f64() * 1e3, rate: None, steps: Vec::new(), first }
    }

    /// The rate of the next step; `None` at the end.
    pub fn next_rate(&self) -> Option<f64> {
        let failed = self.steps.iter().filter(|step| !step.passed).map(|step| step.rate);
        let next = match (self.rate, failed.reduce(f64::min)) {
            (None, None) => Some(self.first),
            (Some(low), None) => (low < MAX_RATE).then(|| (2.0 * low).min(MAX_RATE)),
            (None, Some(high)) => (high > LEAST_RATE).then(|| (high / 4.0).max(LEAST_RATE)),
            (Some(low), Some(high)) => (high > PRECISION * low + 1.0).then(|| (low * high).sqrt()),
        };
        next.map(f64::round)
    }

    /// Notes the result of a step.
    pub fn add(&mut self, rate: f64, report: &Report) -> Trial {
        let (ops_per_s, errors) = (report.throughput_ops_per_s, report.error_count());
        let (p50_ms, p99_ms) = (report.latency_ms.p50, report.latency_ms.p99);
        let passed = p99_ms <= self.max_p99_ms && errors == 0 && report.rate_reached == Some(true);
        self.note(Trial { rate, ops_per_s, p50_ms, p99_ms, errors, passed })
    }

    fn note(&mut self, step: Trial) -> Trial {
        self.steps.push(step);
        self.rate = step.passed.then_some(step.rate).or(self.rate);
        step
    }

    /// Draws latency over throughput as an SVG. `about` describes the run.
    pub fn svg(&self, about: &str) -> String {
        const SIDES: [f64; 2] = [66.0, 930.0];
        const ENDS: [f64; 2] = [104.0, 446.0];
        let mut chart = Chart::new(960, 500, &self.to_string());
        chart.text(20.0, 52.0, "start", "soft", about);
        chart.text(20.0, ENDS[0] - 14.0, "start", "", "Latency in ms, logarithmic");
        chart.text(SIDES[1], 488.0, "end", "", "Operations per second that were sent");
        let mut steps = self.steps.clone();
        steps.sort_by(|a, b| a.rate.total_cmp(&b.rate));
        // A saturated server completes fewer than were sent, which would bend the line back.
        let passed = steps.iter().find(|step| step.passed);
        let each = passed.map_or(1.0, |step| (step.ops_per_s / step.rate).round().max(1.0));
        let most = steps.iter().map(|step| step.rate * each).fold(1.0, f64::max);
        let distance = step(most, 8);
        let lines = (most / distance).ceil();
        let x = |ops: f64| SIDES[0] + (SIDES[1] - SIDES[0]) * ops / (lines * distance);
        for ops in (0..=lines as u32).map(|line| f64::from(line) * distance) {
            let label = if distance >= 1e3 { format!("{}k", ops / 1e3) } else { ops.to_string() };
            chart.line([x(ops), ENDS[1]], [x(ops), ENDS[1] + 4.0], "axis");
            chart.text(x(ops), ENDS[1] + 19.0, "middle", "soft", &label);
        }
        let all = steps.iter().flat_map(|step| [step.p50_ms, step.p99_ms]).chain([self.max_p99_ms]);
        let decade = |ms: f64| ms.max(1e-3).log10();
        let low = all.clone().map(decade).fold(f64::INFINITY, f64::min).floor();
        let high = all.map(decade).fold(low + 1.0, f64::max).ceil();
        let y = |ms: f64| ENDS[1] - (ENDS[1] - ENDS[0]) * (decade(ms) - low) / (high - low);
        for ms in (low as i32..=high as i32).map(|decade| 10_f64.powi(decade)) {
            chart.line([SIDES[0], y(ms)], [SIDES[1], y(ms)], "grid");
            chart.text(SIDES[0] - 8.0, y(ms) + 4.0, "end", "soft", &ms.to_string());
        }
        let limit = y(self.max_p99_ms);
        chart.line([SIDES[0], limit], [SIDES[1], limit], "bad");
        chart.text(SIDES[0] + 6.0, limit - 6.0, "start", "bad", "limit");
        let median: fn(&Trial) -> f64 = |step| step.p50_ms;
        let curves = [("median", "two", 156.0, median), ("p99", "three", 58.0, |step| step.p99_ms)];
        for (name, class, from_right, ms) in curves {
            let (left, top, line) =
                (SIDES[1] - from_right, ENDS[0] - 14.0, format!("line {class}"));
            chart.line([left, top - 4.0], [left + 20.0, top - 4.0], &line);
            chart.text(left + 26.0, top, "start", "soft", name);
            let points: Vec<_> =
                steps.iter().map(|step| [x(step.rate * each), y(ms(step))]).collect();
            points.windows(2).for_each(|pair| chart.line(pair[0], pair[1], &line));
            for (step, [x, y]) in steps.iter().zip(points) {
                chart.add(format_args!(
                    "<circle class=\"{class}\" cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3.5\">\
                     <title>{step}</title></circle>"
                ));
            }
        }
        chart.finish()
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit = self.max_p99_ms;
        match self.rate {
            Some(rate) => write!(f, "{rate:.0} requests per second keep p99 below {limit} ms"),
            None => write!(f, "no rate keeps p99 below {limit} ms"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches the limit of a server that is fast up to this rate.
    fn search(first: f64, capacity: f64) -> Search {
        let mut search = Search::from(Duration::from_millis(10), first);
        while let Some(rate) = search.next_rate() {
            let (passed, ops_per_s) = (rate <= capacity, rate.min(capacity));
            let p99_ms = if passed { 2.0 } else { 500.0 };
            search.note(Trial { rate, ops_per_s, p50_ms: 1.0, p99_ms, errors: 0, passed });
            assert!(search.steps.len() < 30, "{search:?}");
        }
        search
    }

    #[test]
    fn the_search_ends_close_below_the_capacity() {
        for first in [0.0, 300.0, 25_000.0] {
            for capacity in [11.0, 450.0, 37_000.0, 5e6] {
                let found = search(first, capacity).rate.unwrap();
                let most = f64::min(capacity, MAX_RATE);
                assert!(found <= most && found * PRECISION + 1.0 >= most, "{found} of {capacity}");
            }
            assert_eq!(search(first, 1.0).rate, None);
        }
        assert!(search(10_000.0, 37_000.0).steps.len() <= 7);
    }

    #[test]
    fn the_chart_has_each_step_twice() {
        for capacity in [1.0, 37_000.0] {
            let search = search(10_000.0, capacity);
            let svg = search.svg("a run");
            assert_eq!(svg.matches("<circle").count(), 2 * search.steps.len());
            assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        }
    }
}
