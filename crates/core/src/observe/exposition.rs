//! The formats in which `/metrics` shows the metrics.
//!
//! Every scraper reads Prometheus' text format. OpenMetrics resembles it, but parsers of the text
//! format refuse it. So only a scraper that asks for OpenMetrics gets it. Names, labels and values
//! are the same in both formats.

use std::fmt::Write;

/// A format of `/metrics`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exposition {
    /// Prometheus' text format, version 0.0.4.
    Text,
    /// OpenMetrics, version 1.0.0.
    OpenMetrics,
}

impl Exposition {
    /// The format that a client prefers, by the values of its `Accept` headers. Text, unless it
    /// asks for OpenMetrics.
    pub fn accepted<'a>(accept: impl Iterator<Item = &'a str>) -> Self {
        let (mut open_metrics, mut text) = (0.0_f64, 0.0_f64);
        for range in accept.flat_map(|value| value.split(',')) {
            let mut parts = range.split(';').map(str::trim);
            let media_type = parts.next().unwrap_or_default().to_ascii_lowercase();
            let (mut quality, mut version) = (1.0_f64, None);
            for (name, value) in parts.filter_map(|part| part.split_once('=')) {
                match name.trim().to_ascii_lowercase().as_str() {
                    "q" => quality = value.trim().parse().unwrap_or(0.0),
                    "version" => version = Some(value.trim().trim_matches('"')),
                    _ => {}
                }
            }
            match (media_type.as_str(), version) {
                ("application/openmetrics-text", None | Some("1.0.0")) => {
                    open_metrics = quality.max(open_metrics);
                }
                ("text/plain", _) => text = quality.max(text),
                _ => {}
            }
        }
        if open_metrics > 0.0 && open_metrics >= text { Self::OpenMetrics } else { Self::Text }
    }

    /// The value of the header `Content-Type`.
    pub fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Converts OpenMetrics to the text format.
///
/// In OpenMetrics a family's name lacks the suffix of its samples. In the text format both names
/// are the same, or the samples have no type.
pub(super) fn text_of(open_metrics: &str) -> String {
    let mut out = String::with_capacity(open_metrics.len());
    let mut help = "";
    for line in open_metrics.lines() {
        let Some(comment) = line.strip_prefix("# ") else {
            out.push_str(line);
            out.push('\n');
            continue;
        };
        let mut words = comment.splitn(3, ' ');
        match (words.next(), words.next(), words.next()) {
            // The type follows, and with it the suffix.
            (Some("HELP"), _, text) => help = text.unwrap_or_default(),
            (Some("TYPE"), Some(family), Some(kind)) => {
                let (suffix, kind) = match kind {
                    "counter" => ("_total", kind),
                    "info" => ("_info", "gauge"),
                    "gauge" | "histogram" | "summary" => ("", kind),
                    _ => ("", "untyped"),
                };
                // Writing to a String cannot fail.
                let _ = writeln!(out, "# HELP {family}{suffix} {help}");
                let _ = writeln!(out, "# TYPE {family}{suffix} {kind}");
            }
            // The text format has neither units nor an end.
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{Exposition::*, *};

    #[test]
    fn only_a_client_that_prefers_openmetrics_gets_it() {
        let prometheus_2 = "application/openmetrics-text;version=1.0.0,\
                            application/openmetrics-text;version=0.0.1;q=0.75,\
                            text/plain;version=0.0.4;q=0.5,*/*;q=0.1";
        let prometheus_3 = "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.5,\
                            application/openmetrics-text;version=0.0.1;q=0.4,\
                            text/plain;version=1.0.0;escaping=allow-utf-8;q=0.3,\
                            text/plain;version=0.0.4;q=0.2,*/*;q=0.1";
        let telegraf = "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;\
                        encoding=delimited;q=0.7,text/plain;version=0.0.4;q=0.3";
        for (accept, format) in [
            ("", Text),
            ("*/*", Text),
            ("text/html, */*", Text),
            (telegraf, Text),
            (prometheus_2, OpenMetrics),
            (prometheus_3, OpenMetrics),
            ("Application/OpenMetrics-Text", OpenMetrics),
            ("application/openmetrics-text; Q=0", Text),
            ("application/openmetrics-text; q=often", Text),
            ("application/openmetrics-text; version=0.0.1", Text),
            ("application/openmetrics-text; q=0.2, text/plain", Text),
        ] {
            assert_eq!(Exposition::accepted([accept].into_iter()), format, "{accept}");
        }
        let lines = ["text/plain;q=0.5", "application/openmetrics-text"];
        assert_eq!(Exposition::accepted(lines.into_iter()), OpenMetrics);
    }
}
