//! Writes benchmark results into `docs/performance.md` and `benches/README.md`.
//!
//! The pages are written by hand, except for their *generated blocks*, which lie between the
//! markers `<!-- NAME -->` and `<!-- /NAME -->`.

use std::path::Path;

use serfling::internal::tools::bench::LatencyChart;

use crate::server::serfling_binary;

/// The binary of the Debian package, as `dist/pgo` writes it.
const PACKAGED_BINARY: &str = "target/pgo/x86_64-unknown-linux-gnu/serfling";
/// The pages that have generated blocks, relative to the repository.
const PAGES: [&str; 2] = ["docs/performance.md", "benches/README.md"];

/// Whether the agents and the embedded nodes are the builds that the page describes.
fn is_published_build() -> bool {
    Path::new(&serfling_binary()).ends_with(PACKAGED_BINARY)
        && Path::new(env!("CARGO_BIN_EXE_serfling")).ends_with("dist/serfling")
}

fn publish(path: &Path, contents: &str) {
    if is_published_build() {
        std::fs::write(path, contents).unwrap();
    }
}

/// Replaces the block that states how the figures were measured.
pub(crate) fn replace_conditions(environment: &str) {
    if !is_published_build() {
        eprintln!(
            "The page stays unchanged. To rewrite it, set SERFLING_BINARY={PACKAGED_BINARY}, and pass `--profile dist` to Cargo."
        );
    }
    replace_block("conditions", environment);
}

fn repository_dir() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Replaces the generated block `name` with `markdown`, and also prints `markdown` to standard
/// output.
fn replace_block(name: &str, markdown: &str) {
    println!("{markdown}\n");
    for page in PAGES {
        let path = repository_dir().join(page);
        if let Some(text) = with_block(&std::fs::read_to_string(&path).unwrap(), name, markdown) {
            return publish(&path, &text);
        }
    }
    panic!("no page has the block {name}");
}

/// Returns `page` with `markdown` in its block `name`, or `None` if it has no such block.
fn with_block(page: &str, name: &str, markdown: &str) -> Option<String> {
    let start_marker = format!("<!-- {name} -->\n");
    let end_marker = format!("<!-- /{name} -->");
    let (before_block, from_block) = page.split_once(&start_marker)?;
    let (_, after_block) = from_block
        .split_once(&end_marker)
        .expect("the page has the end marker");
    Some(format!(
        "{before_block}{start_marker}{markdown}\n{end_marker}{after_block}"
    ))
}

/// Replaces the generated block `name` with a Markdown table. All columns but the first are
/// right-aligned.
pub(crate) fn replace_table<S: AsRef<str>>(name: &str, headings: &[S], rows: &[Vec<String>]) {
    let headings: Vec<_> = headings.iter().map(AsRef::as_ref).collect();
    let mut table = format!("| {} |\n|---|", headings.join(" | "));
    table += &"--:|".repeat(headings.len() - 1);
    for row in rows {
        table += &format!("\n| {} |", row.join(" | "));
    }
    replace_block(name, &table);
}

/// Writes `chart` as an SVG file into `docs`.
pub(crate) fn write_chart(file_name: &str, chart: &LatencyChart) {
    let path = repository_dir().join("docs").join(file_name);
    publish(&path, &chart.to_string());
}

/// Formats a number with three significant digits and thousands separators.
pub(crate) fn format_number(number: f64) -> String {
    match number {
        0.0 => return "0".to_owned(),
        ..10.0 => return format!("{number:.2}"),
        ..100.0 => return format!("{number:.1}"),
        _ => {}
    }
    let rounding_unit = 10_u64.pow((number as u64).ilog10() - 2);
    let mut digits = ((number / rounding_unit as f64).round() as u64 * rounding_unit).to_string();
    for comma_index in (1..=digits.len() - 3).rev().step_by(3) {
        digits.insert(comma_index, ',');
    }
    digits
}
