//! Prints benchmark results as Markdown tables.

/// A pass or fail threshold for a measured value.
pub(crate) enum Threshold {
    #[allow(dead_code, reason = "each benchmark uses only some variants")]
    AtLeast(f64),
    AtMost(f64),
}

impl Threshold {
    /// Formats the threshold and whether `value` meets it.
    pub(crate) fn format_verdict(&self, value: f64) -> String {
        let (operator, threshold, is_met) = match *self {
            Self::AtLeast(threshold) => (">=", threshold, value >= threshold),
            Self::AtMost(threshold) => ("<=", threshold, value <= threshold),
        };
        format!(
            "{operator} {threshold}: {}",
            if is_met { "met" } else { "**missed**" }
        )
    }
}

pub(crate) fn print_header(cells: &[&str]) {
    println!("| {} |", cells.join(" | "));
    println!("|{}", "---|".repeat(cells.len()));
}

pub(crate) fn print_row(cells: &[String]) {
    println!("| {} |", cells.join(" | "));
}

/// Formats a number with two decimals below 10, one decimal below 1,000, and thousands separators from there on.
pub(crate) fn format_number(value: f64) -> String {
    if value.abs() < 10.0 {
        return format!("{value:.2}");
    }
    if value.abs() < 1000.0 {
        return format!("{value:.1}");
    }
    let digits = format!("{value:.0}");
    let mut grouped = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}
