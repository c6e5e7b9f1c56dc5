//! Writes results into `docs/performance.md`. Generated text sits between `<!-- NAME -->` and `<!-- /NAME -->`.

use std::path::{Path, PathBuf};

use serfling::bench::LatencyChart;

fn docs_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

/// Replaces the generated block `name` with `text`, and also prints `text` to standard output.
pub(crate) fn replace_block(name: &str, text: &str) {
    println!("{text}\n");
    let path = docs_dir().join("performance.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (start_marker, end_marker) = (format!("<!-- {name} -->\n"), format!("<!-- /{name} -->"));
    let (before, rest) = page
        .split_once(&start_marker)
        .expect("the page has the start marker");
    let (_, after) = rest
        .split_once(&end_marker)
        .expect("the page has the end marker");
    std::fs::write(
        path,
        format!("{before}{start_marker}{text}\n{end_marker}{after}"),
    )
    .unwrap();
}

/// Replaces the generated block `name` with a Markdown table. All columns but the first are right-aligned.
pub(crate) fn replace_table<S: AsRef<str>>(name: &str, headings: &[S], rows: &[Vec<String>]) {
    let headings: Vec<_> = headings.iter().map(AsRef::as_ref).collect();
    let mut text = format!("| {} |\n|---|", headings.join(" | "));
    text += &"--:|".repeat(headings.len() - 1);
    for row in rows {
        text += &format!("\n| {} |", row.join(" | "));
    }
    replace_block(name, &text);
}

pub(crate) fn write_chart(file_name: &str, chart: &LatencyChart) {
    std::fs::write(docs_dir().join(file_name), chart.to_string()).unwrap();
}

/// Formats a number with three significant digits and thousands separators.
pub(crate) fn format_number(value: f64) -> String {
    match value {
        0.0 => return "0".to_owned(),
        ..10.0 => return format!("{value:.2}"),
        ..100.0 => return format!("{value:.1}"),
        _ => {}
    }
    let rounding_unit = 10_u64.pow((value as u64).ilog10() - 2);
    let mut digits = ((value / rounding_unit as f64).round() as u64 * rounding_unit).to_string();
    for position in (1..=digits.len() - 3).rev().step_by(3) {
        digits.insert(position, ',');
    }
    digits
}
