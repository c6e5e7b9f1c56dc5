//! Draws latency against throughput as an SVG line chart with logarithmic axes.
//!
//! This is written by hand because a plotting crate would link the system's math library into the agent, which adds 300 KiB of
//! resident memory on hosts that never draw a chart.

use std::fmt;

const WIDTH: f64 = 860.0;
const HEIGHT: f64 = 440.0;
/// The edges of the plot area, in pixels. The legend is to its right.
const LEFT: f64 = 76.0;
const RIGHT: f64 = 640.0;
const TOP: f64 = 48.0;
const BOTTOM: f64 = 384.0;
/// Okabe and Ito's palette, which remains distinguishable with color blindness.
const COLORS: [&str; 7] = [
    "#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000",
];

/// One curve.
#[derive(Debug, Clone)]
pub struct Series {
    /// The text in the legend.
    pub name: String,
    /// Pairs of throughput per second and latency in microseconds. Points that are not positive are omitted.
    pub points: Vec<(f64, f64)>,
}

/// A chart of latency against throughput. `Display` writes it as an SVG document.
#[derive(Debug, Clone)]
pub struct Chart {
    /// The heading.
    pub title: String,
    /// The label of the horizontal axis.
    pub throughput_label: String,
    /// The label of the vertical axis.
    pub latency_label: String,
    /// The curves.
    pub series: Vec<Series>,
}

/// A logarithmic axis that spans whole decades.
struct Axis {
    /// Powers of ten.
    lowest: i32,
    highest: i32,
    /// The pixel positions of both ends.
    pixels: (f64, f64),
}

impl Axis {
    fn covering(values: impl Iterator<Item = f64> + Clone, pixels: (f64, f64)) -> Self {
        let exponents = values.map(libm::log10);
        let lowest = libm::floor(exponents.clone().reduce(f64::min).unwrap_or(0.0)) as i32;
        let highest = libm::ceil(exponents.reduce(f64::max).unwrap_or(0.0)) as i32;
        Self {
            lowest,
            highest: highest.max(lowest + 1),
            pixels,
        }
    }

    fn position(&self, value: f64) -> f64 {
        let decades = f64::from(self.highest - self.lowest);
        let fraction = (libm::log10(value) - f64::from(self.lowest)) / decades;
        self.pixels.0 + fraction * (self.pixels.1 - self.pixels.0)
    }

    fn ticks(&self) -> impl Iterator<Item = f64> {
        (self.lowest..=self.highest).map(|exponent| libm::exp10(exponent.into()))
    }
}

impl Series {
    fn drawable(&self) -> impl Iterator<Item = (f64, f64)> + Clone {
        let is_drawable = |value: f64| value > 0.0 && value.is_finite();
        let points = self.points.iter().copied();
        points.filter(move |(x, y)| is_drawable(*x) && is_drawable(*y))
    }
}

/// Writes a value with the largest of three units, each 1,000 times the previous one, in which it is at least 1.
fn with_unit(value: f64, units: [&str; 3]) -> String {
    match value {
        ..999.5 => format!("{}{}", value as f32, units[0]),
        ..999_500.0 => format!("{:.0}{}", value / 1e3, units[1]),
        _ => format!("{:.0}{}", value / 1e6, units[2]),
    }
}

fn text(f: &mut fmt::Formatter<'_>, x: f64, y: f64, attributes: &str, text: &str) -> fmt::Result {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    writeln!(
        f,
        r#"<text x="{x:.1}" y="{y:.1}" {attributes}>{text}</text>"#
    )
}

impl fmt::Display for Chart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const CENTERED: &str = r#"text-anchor="middle""#;
        let points = self.series.iter().flat_map(Series::drawable);
        let x_axis = Axis::covering(points.clone().map(|(x, _)| x), (LEFT, RIGHT));
        let y_axis = Axis::covering(points.map(|(_, y)| y), (BOTTOM, TOP));
        writeln!(
            f,
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" font-family="sans-serif" font-size="13">"#
        )?;
        writeln!(f, r#"<rect width="100%" height="100%" fill="white"/>"#)?;
        text(f, LEFT, 28.0, r#"font-size="16""#, &self.title)?;
        for tick in x_axis.ticks() {
            let x = x_axis.position(tick);
            writeln!(f, r##"<path d="M{x:.1} {TOP}V{BOTTOM}" stroke="#ddd"/>"##)?;
            let label = with_unit(tick, ["", "k", "M"]);
            text(f, x, BOTTOM + 18.0, CENTERED, &label)?;
        }
        for tick in y_axis.ticks() {
            let y = y_axis.position(tick);
            writeln!(f, r##"<path d="M{LEFT} {y:.1}H{RIGHT}" stroke="#ddd"/>"##)?;
            let label = with_unit(tick, [" µs", " ms", " s"]);
            text(f, LEFT - 6.0, y + 4.0, r#"text-anchor="end""#, &label)?;
        }
        let (center, middle) = (LEFT.midpoint(RIGHT), TOP.midpoint(BOTTOM));
        text(f, center, HEIGHT - 14.0, CENTERED, &self.throughput_label)?;
        let rotated = format!(r#"{CENTERED} transform="rotate(-90)""#);
        text(f, -middle, 16.0, &rotated, &self.latency_label)?;

        for ((series, color), row) in self.series.iter().zip(COLORS.iter().cycle()).zip(0..) {
            let legend = TOP + 8.0 + 22.0 * f64::from(row);
            let mut line = String::new();
            for (x, y) in series.drawable() {
                let (x, y) = (x_axis.position(x), y_axis.position(y));
                line += &format!("{x:.1},{y:.1} ");
                writeln!(
                    f,
                    r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" fill="{color}"/>"#
                )?;
            }
            let stroke = format!(r#"fill="none" stroke="{color}" stroke-width="2""#);
            writeln!(f, r#"<polyline points="{}" {stroke}/>"#, line.trim_end())?;
            writeln!(f, r#"<path d="M{} {legend}h20" {stroke}/>"#, RIGHT + 16.0)?;
            text(f, RIGHT + 42.0, legend + 4.0, "", &series.name)?;
        }
        writeln!(f, "</svg>")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_are_placed_on_logarithmic_axes() {
        let chart = Chart {
            title: "p99 < 1 ms".to_owned(),
            throughput_label: String::new(),
            latency_label: String::new(),
            series: vec![Series {
                name: "agent".to_owned(),
                points: vec![(100.0, 100.0), (0.0, 5.0), (1e3, 1e3), (1e4, 1e4)],
            }],
        };
        let svg = chart.to_string();
        assert!(svg.contains(r#"points="76.0,384.0 358.0,216.0 640.0,48.0""#));
        for label in [">100<", ">10k<", ">100 µs<", ">10 ms<", "p99 &lt; 1 ms"] {
            assert!(svg.contains(label), "{label}: {svg}");
        }
    }
}
