//! Draws latency against throughput as an SVG line chart with logarithmic axes.
//!
//! This is written by hand because a plotting crate would link the system's math library into the
//! agent, which adds 300 KiB of resident memory on hosts that never draw a chart.

use std::fmt;
use std::time::Duration;

const CHART_WIDTH: f64 = 920.0;
const CHART_HEIGHT: f64 = 440.0;

// The edges of the plot area, in pixels from the top left corner. The legend is to the right of the
// plot area.
const PLOT_LEFT: f64 = 76.0;
const PLOT_RIGHT: f64 = 640.0;
const PLOT_TOP: f64 = 48.0;
const PLOT_BOTTOM: f64 = 384.0;
/// The Okabe-Ito palette, whose colors remain distinguishable for color-blind readers.
const SERIES_COLORS: [&str; 8] = [
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000", "#999999",
];

/// The attributes that distinguish the lines of the 99th percentile and the median.
const LINE_STYLES: [(&str, &str); 2] = [("p99", ""), ("p50", r#" stroke-dasharray="2 3""#)];
/// The attribute that centers a text on its position.
const CENTERED: &str = r#"text-anchor="middle""#;

/// The curves of one system, which share a color.
#[derive(Debug, Clone, Default)]
pub struct Series {
    /// The text in the legend.
    pub name: String,
    /// Pairs of throughput per second and 99th percentile latency in microseconds. Points that are
    /// not positive are omitted.
    pub points: Vec<(f64, f64)>,
    /// The same for the median latency, which is drawn as a dotted line. May be empty.
    pub median_points: Vec<(f64, f64)>,
}

/// What a [`Marker`] points out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MarkerKind {
    /// The highest sustained rate, drawn as a square.
    Result,
    /// A run in which messages were lost, drawn as a cross.
    Loss,
}

/// A labeled symbol on a point of a series.
#[derive(Debug, Clone)]
pub struct Marker {
    /// Selects the symbol.
    pub kind: MarkerKind,
    /// Throughput per second and latency in microseconds.
    pub point: (f64, f64),
    /// The text next to the symbol.
    pub label: String,
}

impl MarkerKind {
    /// Draws the symbol, centered on a pixel position.
    fn draw(self, f: &mut fmt::Formatter<'_>, x: f64, y: f64) -> fmt::Result {
        let (shape, color) = match self {
            Self::Result => ("h12v12h-12z", "black"),
            Self::Loss => ("l12 12m0 -12l-12 12", "red"),
        };
        writeln!(
            f,
            r#"<path d="M{x:.1} {y:.1}m-6 -6{shape}" fill="none" stroke="{color}" stroke-width="2"/>"#
        )
    }
}

/// What the values on the vertical axis measure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum VerticalUnit {
    /// A latency.
    #[default]
    Microseconds,
    /// A rate, which then takes the place of the latency in every point.
    #[cfg(feature = "internal")]
    PerSecond,
}

/// A chart of latency against throughput. `Display` writes it as an SVG document.
#[derive(Debug, Clone, Default)]
pub struct LatencyChart {
    /// The heading above the plot area.
    pub title: String,
    /// The label of the horizontal axis.
    pub throughput_label: String,
    /// The label of the vertical axis.
    pub latency_label: String,
    /// The unit of the vertical axis.
    pub vertical_unit: VerticalUnit,
    /// The curves, in the order in which the legend lists them.
    pub series: Vec<Series>,
    /// The bound on the 99th percentile latency, which is drawn as a dashed line.
    pub bound_micros: Option<f64>,
    /// The points to highlight.
    pub markers: Vec<Marker>,
}

/// A logarithmic axis that spans whole decades.
struct LogAxis {
    /// The axis runs from 10^`min_exponent` to 10^`max_exponent`.
    min_exponent: i32,
    max_exponent: i32,
    /// The pixel position of the axis minimum. On the vertical axis it exceeds `end_pixel`, because
    /// SVG coordinates grow downward.
    start_pixel: f64,
    end_pixel: f64,
}

impl LogAxis {
    /// Returns the smallest axis that contains all `values` and spans at least one decade.
    fn covering(
        values: impl Iterator<Item = f64> + Clone,
        start_pixel: f64,
        end_pixel: f64,
    ) -> Self {
        let exponents = values.map(libm::log10);
        let min_exponent = libm::floor(exponents.clone().reduce(f64::min).unwrap_or(0.0)) as i32;
        let max_exponent = libm::ceil(exponents.reduce(f64::max).unwrap_or(0.0)) as i32;
        Self {
            min_exponent,
            max_exponent: max_exponent.max(min_exponent + 1),
            start_pixel,
            end_pixel,
        }
    }

    fn to_pixel(&self, value: f64) -> f64 {
        let decade_count = f64::from(self.max_exponent - self.min_exponent);
        let fraction = (libm::log10(value) - f64::from(self.min_exponent)) / decade_count;
        self.start_pixel + fraction * (self.end_pixel - self.start_pixel)
    }

    /// Returns the tick values, one per power of ten.
    fn ticks(&self) -> impl Iterator<Item = f64> {
        (self.min_exponent..=self.max_exponent).map(|exponent| libm::exp10(exponent.into()))
    }
}

/// Returns the points that logarithmic axes can show: those with positive, finite coordinates.
fn drawable_points(points: &[(f64, f64)]) -> impl Iterator<Item = (f64, f64)> + Clone {
    let points = points.iter().copied();
    points.filter(|(x, y)| is_drawable(*x) && is_drawable(*y))
}

/// The SVG attributes of a line.
fn stroke(color: &str, style: &str) -> String {
    format!(r#"fill="none" stroke="{color}" stroke-width="2"{style}"#)
}

/// Writes a row of the legend that explains a kind of line.
fn write_line_legend(
    f: &mut fmt::Formatter<'_>,
    row: usize,
    stroke: &str,
    name: &str,
) -> fmt::Result {
    let x = PLOT_RIGHT + 16.0;
    let y = legend_row_y(row);
    writeln!(f, r#"<path d="M{x} {y}h20" {stroke}/>"#)?;
    write_text(f, PLOT_RIGHT + 42.0, y + 4.0, "", name)
}

fn is_drawable(value: f64) -> bool {
    value > 0.0 && value.is_finite()
}

/// Formats `tick` in the largest unit in which it is at least 1. Each unit is 1,000 times the
/// previous one.
fn format_tick_label(tick: f64, units: [&str; 3]) -> String {
    // The bounds are just below a power of 1,000, because computed tick values can be slightly too
    // small.
    match tick {
        ..999.5 => format!("{}{}", tick as f32, units[0]),
        ..999_500.0 => format!("{:.0}{}", tick / 1e3, units[1]),
        _ => format!("{:.0}{}", tick / 1e6, units[2]),
    }
}

/// Writes an SVG `text` element, escaping its content.
fn write_text(
    f: &mut fmt::Formatter<'_>,
    x: f64,
    y: f64,
    attributes: &str,
    content: &str,
) -> fmt::Result {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    writeln!(
        f,
        r#"<text x="{x:.1}" y="{y:.1}" {attributes}>{content}</text>"#
    )
}

impl fmt::Display for LatencyChart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines = self.series.iter();
        let lines = lines.flat_map(|series| [&series.points, &series.median_points]);
        let points = lines.flat_map(|points| drawable_points(points));
        let x_axis = LogAxis::covering(points.clone().map(|(x, _)| x), PLOT_LEFT, PLOT_RIGHT);
        let bound = self.bound_micros.filter(|bound| is_drawable(*bound));
        let y_axis = LogAxis::covering(points.map(|(_, y)| y).chain(bound), PLOT_BOTTOM, PLOT_TOP);
        writeln!(
            f,
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {CHART_WIDTH} {CHART_HEIGHT}" width="{CHART_WIDTH}" font-family="sans-serif" font-size="13">"#
        )?;
        writeln!(f, r#"<rect width="100%" height="100%" fill="white"/>"#)?;
        write_text(f, PLOT_LEFT, 28.0, r#"font-size="16""#, &self.title)?;

        self.write_axes(f, &x_axis, &y_axis)?;
        let legend_row_count = self.write_series(f, &x_axis, &y_axis)?;
        if let Some(bound) = bound {
            let y = y_axis.to_pixel(bound);
            writeln!(
                f,
                r#"<path d="M{PLOT_LEFT} {y:.1}H{PLOT_RIGHT}" stroke="black" stroke-dasharray="6 4"/>"#
            )?;
            let label = format!(
                "p99 bound: {:?}",
                Duration::from_nanos((bound * 1e3).round() as u64)
            );
            write_text(f, PLOT_LEFT + 6.0, y - 6.0, "", &label)?;
        }
        self.write_markers(f, &x_axis, &y_axis, legend_row_count)?;
        writeln!(f, "</svg>")
    }
}

fn legend_row_y(row: usize) -> f64 {
    PLOT_TOP + 8.0 + 22.0 * row as f64
}

impl LatencyChart {
    fn write_axes(
        &self,
        f: &mut fmt::Formatter<'_>,
        x_axis: &LogAxis,
        y_axis: &LogAxis,
    ) -> fmt::Result {
        // Grid lines and tick labels. The small pixel offsets position each label next to its line.
        for tick in x_axis.ticks() {
            let x = x_axis.to_pixel(tick);
            writeln!(
                f,
                r##"<path d="M{x:.1} {PLOT_TOP}V{PLOT_BOTTOM}" stroke="#ddd"/>"##
            )?;
            let label = format_tick_label(tick, ["", "k", "M"]);
            write_text(f, x, PLOT_BOTTOM + 18.0, CENTERED, &label)?;
        }
        for tick in y_axis.ticks() {
            let y = y_axis.to_pixel(tick);
            writeln!(
                f,
                r##"<path d="M{PLOT_LEFT} {y:.1}H{PLOT_RIGHT}" stroke="#ddd"/>"##
            )?;
            let units = match self.vertical_unit {
                VerticalUnit::Microseconds => [" µs", " ms", " s"],
                #[cfg(feature = "internal")]
                VerticalUnit::PerSecond => ["", "k", "M"],
            };
            let label = format_tick_label(tick, units);
            write_text(f, PLOT_LEFT - 6.0, y + 4.0, r#"text-anchor="end""#, &label)?;
        }

        // Axis titles. The vertical title is positioned in rotated coordinates, hence the negative
        // x.
        let center_x = PLOT_LEFT.midpoint(PLOT_RIGHT);
        let center_y = PLOT_TOP.midpoint(PLOT_BOTTOM);
        write_text(
            f,
            center_x,
            CHART_HEIGHT - 14.0,
            CENTERED,
            &self.throughput_label,
        )?;
        let rotated_attributes = format!(r#"{CENTERED} transform="rotate(-90)""#);
        write_text(f, -center_y, 16.0, &rotated_attributes, &self.latency_label)
    }

    /// Draws each series with a dot per point, and adds it to the legend. Returns the number of
    /// rows that the legend has so far.
    fn write_series(
        &self,
        f: &mut fmt::Formatter<'_>,
        x_axis: &LogAxis,
        y_axis: &LogAxis,
    ) -> Result<usize, fmt::Error> {
        for (legend_row, series) in self.series.iter().enumerate() {
            let color = SERIES_COLORS[legend_row % SERIES_COLORS.len()];
            let lines = [&series.points, &series.median_points];
            for (points, (_, style)) in lines.into_iter().zip(LINE_STYLES) {
                if points.is_empty() {
                    continue;
                }
                let mut polyline_points = Vec::new();
                for (x, y) in drawable_points(points) {
                    let x = x_axis.to_pixel(x);
                    let y = y_axis.to_pixel(y);
                    polyline_points.push(format!("{x:.1},{y:.1}"));
                    writeln!(
                        f,
                        r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{color}"/>"#
                    )?;
                }
                let points = polyline_points.join(" ");
                let stroke = stroke(color, style);
                writeln!(f, r#"<polyline points="{points}" {stroke}/>"#)?;
            }
            write_line_legend(f, legend_row, &stroke(color, ""), &series.name)?;
        }
        let mut legend_row_count = self.series.len();
        if self
            .series
            .iter()
            .any(|series| !series.median_points.is_empty())
        {
            for (name, style) in LINE_STYLES {
                write_line_legend(f, legend_row_count, &stroke("gray", style), name)?;
                legend_row_count += 1;
            }
        }
        Ok(legend_row_count)
    }

    /// Draws the markers, and adds a row to the legend for each kind that occurs.
    fn write_markers(
        &self,
        f: &mut fmt::Formatter<'_>,
        x_axis: &LogAxis,
        y_axis: &LogAxis,
        first_legend_row: usize,
    ) -> fmt::Result {
        for marker in &self.markers {
            let (x, y) = marker.point;
            if is_drawable(x) && is_drawable(y) {
                let x = x_axis.to_pixel(x);
                let y = y_axis.to_pixel(y);
                marker.kind.draw(f, x, y)?;
                write_text(f, x - 10.0, y - 8.0, r#"text-anchor="end""#, &marker.label)?;
            }
        }
        let legend = [
            (MarkerKind::Result, "highest sustained rate"),
            (MarkerKind::Loss, "losses"),
        ];
        let mut row = first_legend_row;
        for (kind, name) in legend {
            if !self.markers.iter().any(|marker| marker.kind == kind) {
                continue;
            }
            kind.draw(f, PLOT_RIGHT + 26.0, legend_row_y(row))?;
            write_text(f, PLOT_RIGHT + 42.0, legend_row_y(row) + 4.0, "", name)?;
            row += 1;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn svg_has_logarithmic_points_tick_labels_and_escaped_title() {
        let chart = LatencyChart {
            title: "p99 < 1 ms".to_owned(),
            series: vec![Series {
                name: "agent".to_owned(),
                points: vec![(100.0, 100.0), (0.0, 5.0), (1e3, 1e3), (1e4, 1e4)],
                median_points: vec![(1e3, 100.0)],
            }],
            bound_micros: Some(1e3),
            markers: vec![Marker {
                kind: MarkerKind::Loss,
                point: (1e4, 1e4),
                label: "7 lost".to_owned(),
            }],
            ..LatencyChart::default()
        };
        let svg = chart.to_string();
        // The point at zero is omitted. The others fall on the corners and the center of the plot
        // area.
        assert!(svg.contains(r#"points="76.0,384.0 358.0,216.0 640.0,48.0""#));
        let median_line = r##"points="358.0,384.0" fill="none" stroke="#0072b2""##;
        assert!(svg.contains(median_line), "a system has one color: {svg}");
        assert!(svg.contains("M76 216.0H640\" stroke=\"black") && svg.contains("M640.0 48.0m-6"));
        for label in [
            ">p99 bound: 1ms<",
            ">7 lost<",
            ">100<",
            ">10k<",
            ">100 µs<",
            ">10 ms<",
            "p99 &lt; 1 ms",
        ] {
            assert!(svg.contains(label), "{label}: {svg}");
        }
    }
}
