//! Writes results into `docs/performance.md`. Generated text sits between `<!-- NAME -->` and `<!-- /NAME -->`.

use std::path::{Path, PathBuf};

use serfling::bench::Chart;

fn docs() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("docs")
}

/// Replaces a generated block, and prints it.
pub(crate) fn replace(name: &str, text: &str) {
    println!("{text}\n");
    let path = docs().join("performance.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let (open, close) = (format!("<!-- {name} -->\n"), format!("<!-- /{name} -->"));
    let (before, rest) = page.split_once(&open).expect("the opening marker");
    let (_, after) = rest.split_once(&close).expect("the closing marker");
    std::fs::write(path, format!("{before}{open}{text}\n{close}{after}")).unwrap();
}

/// Replaces a generated block with a table.
pub(crate) fn replace_table<S: AsRef<str>>(name: &str, heading: &[S], rows: &[Vec<String>]) {
    let heading: Vec<_> = heading.iter().map(AsRef::as_ref).collect();
    let mut text = format!("| {} |\n|---|", heading.join(" | "));
    text += &"--:|".repeat(heading.len() - 1);
    for row in rows {
        text += &format!("\n| {} |", row.join(" | "));
    }
    replace(name, &text);
}

pub(crate) fn write_chart(file_name: &str, chart: &Chart) {
    std::fs::write(docs().join(file_name), chart.to_string()).unwrap();
}

/// Formats a number with three significant digits and thousands separators.
pub(crate) fn number(value: f64) -> String {
    match value {
        0.0 => return "0".to_owned(),
        ..10.0 => return format!("{value:.2}"),
        ..100.0 => return format!("{value:.1}"),
        _ => {}
    }
    let step = 10_u64.pow((value as u64).ilog10() - 2);
    let mut digits = ((value / step as f64).round() as u64 * step).to_string();
    for position in (1..=digits.len() - 3).rev().step_by(3) {
        digits.insert(position, ',');
    }
    digits
}
