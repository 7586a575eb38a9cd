//! Shared parts of all charts: a frame that follows the reader's light or dark theme, text, and
//! round scales.

use std::fmt::{Display, Write as _};

/// The colours. Charts refer to them by class, so each theme has its own.
const STYLE: &str = "\
<style>
text{font:13px system-ui,-apple-system,'Segoe UI',sans-serif;fill:#1f2328}
text.title{font-size:17px;font-weight:600}
text.soft{fill:#59636e}
text.bad{fill:#cf222e;stroke:none}
.page{fill:#ffffff}
.grid{stroke:#d1d9e0;stroke-width:1}
.axis{stroke:#818b98;stroke-width:1}
.line{fill:none;stroke-width:2;stroke-linejoin:round}
.one{stroke:#0969da;fill:#0969da}
.two{stroke:#8250df;fill:#8250df}
.three{stroke:#bc4c00;fill:#bc4c00}
.bad{stroke:#cf222e;fill:#cf222e}
.ink{stroke:#1f2328}
.area{stroke:none;fill-opacity:.16}
.line.one,.line.two,.line.three{fill:none}
.touch{fill-opacity:0}
@media (prefers-color-scheme:dark){
text{fill:#e6edf3}
text.soft{fill:#9198a1}
text.bad{fill:#ff7b72}
.page{fill:#0d1117}
.grid{stroke:#2f353d}
.axis{stroke:#656c76}
.one{stroke:#58a6ff;fill:#58a6ff}
.two{stroke:#bc8cff;fill:#bc8cff}
.three{stroke:#f0883e;fill:#f0883e}
.bad{stroke:#ff7b72;fill:#ff7b72}
.ink{stroke:#e6edf3}
.area{stroke:none;fill-opacity:.22}
}
</style>
";

/// A chart under construction. All coordinates are in pixels.
#[derive(Debug)]
pub struct Chart(String);

impl Chart {
    /// An empty chart with its title.
    pub fn new(width: u32, height: u32, title: &str) -> Self {
        let title = escaped(title);
        let mut chart = Self(format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" \
             width=\"{width}\" \
             height=\"{height}\" role=\"img\" aria-label=\"{title}\">\n{STYLE}"
        ));
        chart.add(format_args!(
            "<rect class=\"page\" width=\"{width}\" height=\"{height}\" rx=\"6\"/>"
        ));
        chart.add(format_args!("<text class=\"title\" x=\"20\" y=\"30\">{title}</text>"));
        chart
    }

    /// Adds an SVG element as is.
    pub fn add(&mut self, element: impl Display) {
        // Writing into a string cannot fail.
        let _ = writeln!(self.0, "{element}");
    }

    /// Adds a text. `anchor` is `start`, `middle` or `end`.
    pub fn text(&mut self, x: f64, y: f64, anchor: &str, class: &str, text: &str) {
        self.add(format_args!(
            "<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\" class=\"{class}\">{}</text>",
            escaped(text)
        ));
    }

    /// Adds a straight line.
    pub fn line(&mut self, [x1, y1]: [f64; 2], [x2, y2]: [f64; 2], class: &str) {
        self.add(format_args!(
            "<line x1=\"{x1:.1}\" y1=\"{y1:.1}\" x2=\"{x2:.1}\" y2=\"{y2:.1}\" class=\"{class}\"/>"
        ));
    }

    /// Returns the SVG file.
    pub fn finish(mut self) -> String {
        self.add("</svg>");
        self.0
    }
}

/// Escapes text for XML.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// The distance of grid lines: 1, 2 or 5 times a power of ten, such that at most `lines` cover
/// `range`.
pub fn step(range: f64, lines: u32) -> f64 {
    let least = (range / f64::from(lines)).max(f64::MIN_POSITIVE);
    let power = 10_f64.powf(least.log10().floor());
    [1.0, 2.0, 5.0, 10.0]
        .into_iter()
        .map(|factor| factor * power)
        .find(|step| *step >= least * 0.999)
        .unwrap_or(least)
}
