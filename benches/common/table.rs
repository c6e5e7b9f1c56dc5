//! Markdown table output.

/// The bound for a value.
pub(crate) enum Bound {
    #[allow(dead_code, reason = "each benchmark uses only some variants")]
    AtLeast(f64),
    AtMost(f64),
}

impl Bound {
    /// Formats the bound and whether `value` meets it.
    pub(crate) fn verdict(&self, value: f64) -> String {
        let (sign, bound, holds) = match *self {
            Self::AtLeast(bound) => (">=", bound, value >= bound),
            Self::AtMost(bound) => ("<=", bound, value <= bound),
        };
        format!(
            "{sign} {bound}: {}",
            if holds { "met" } else { "**missed**" }
        )
    }
}

pub(crate) fn head(cells: &[&str]) {
    println!("| {} |", cells.join(" | "));
    println!("|{}", "---|".repeat(cells.len()));
}

pub(crate) fn row(cells: &[String]) {
    println!("| {} |", cells.join(" | "));
}

/// A number with a suitable precision.
pub(crate) fn number(value: f64) -> String {
    if value.abs() < 10.0 {
        return format!("{value:.2}");
    }
    if value.abs() < 1000.0 {
        return format!("{value:.1}");
    }
    let digits = format!("{value:.0}");
    let mut text = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at) % 3 == 0 {
            text.push(',');
        }
        text.push(digit);
    }
    text
}
