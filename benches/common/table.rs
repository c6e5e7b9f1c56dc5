//! Prints benchmark results as Markdown tables.

/// An inclusive bound that a measurement must meet to pass.
pub(crate) enum Threshold {
    #[allow(dead_code, reason = "each benchmark uses only some variants")]
    AtLeast(f64),
    AtMost(f64),
}

impl Threshold {
    /// Formats the threshold and whether `measurement` meets it, as in `<= 5: met`.
    pub(crate) fn format_verdict(&self, measurement: f64) -> String {
        let (operator, threshold, is_met) = match *self {
            Self::AtLeast(threshold) => (">=", threshold, measurement >= threshold),
            Self::AtMost(threshold) => ("<=", threshold, measurement <= threshold),
        };
        format!(
            "{operator} {threshold}: {}",
            if is_met { "met" } else { "**missed**" }
        )
    }
}

/// Starts a table by printing its headings and the delimiter row.
pub(crate) fn print_header(headings: &[&str]) {
    println!("| {} |", headings.join(" | "));
    println!("|{}", "---|".repeat(headings.len()));
}

pub(crate) fn print_row(cells: &[String]) {
    println!("| {} |", cells.join(" | "));
}

/// Formats a number with two decimals below 10, one decimal below 1,000, and thousands separators from there on.
pub(crate) fn format_number(number: f64) -> String {
    if number.abs() < 10.0 {
        return format!("{number:.2}");
    }
    if number.abs() < 1000.0 {
        return format!("{number:.1}");
    }
    let digits = format!("{number:.0}");
    let mut grouped_digits = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index) % 3 == 0 {
            grouped_digits.push(',');
        }
        grouped_digits.push(digit);
    }
    grouped_digits
}
