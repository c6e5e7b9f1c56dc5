//! Prints the results of `bench` as CSV, with one row per interval, or per run if there are no
//! intervals. Each row is printed as soon as it is known, so that a long run can be followed.

use super::metrics::{MetricMap, flatten_metrics, format_number};
use crate::tools::bench::{BenchPlan, BenchReport, PeriodStats};
use crate::tools::cli::output::print_line;

#[derive(Default)]
pub(super) struct CsvPrinter {
    has_printed_header: bool,
    finished_run_count: usize,
}

impl CsvPrinter {
    /// Prints an interval of the run that is in progress.
    pub(super) fn print_interval(&mut self, plan: &BenchPlan, interval: &PeriodStats) {
        self.print_row(plan, &flatten_metrics(interval));
    }

    /// Prints a run, unless its intervals have been printed.
    pub(super) fn finish_run(&mut self, run: &BenchReport) {
        if run.intervals.is_empty() {
            let mut metrics = flatten_metrics(run);
            // All rows must have the header's columns, and not every agent reports its members.
            metrics.remove("members");
            self.print_row(&run.plan, &metrics);
        }
        self.finished_run_count += 1;
    }

    fn print_row(&mut self, plan: &BenchPlan, metrics: &MetricMap) {
        if !self.has_printed_header {
            let names = Vec::from_iter(metrics.keys().map(String::as_str)).join(",");
            print_line(&format!("agent,workload,run,rate,{names}"));
            self.has_printed_header = true;
        }
        let address = quote_if_needed(plan.agent.address.to_string());
        let workload = plan.format_mix();
        let run_number = self.finished_run_count + 1;
        let rate = plan.rate.map(|rate| rate.to_string()).unwrap_or_default();
        let values = Vec::from_iter(metrics.values().copied().map(format_number)).join(",");
        // The workload is quoted because a mix contains commas.
        print_line(&format!(
            "{address},{workload:?},{run_number},{rate},{values}"
        ));
    }
}

/// Quotes a field as RFC 4180 requires. The path of a Unix socket can have any character.
fn quote_if_needed(field: String) -> String {
    if field.contains([',', '"', '\r', '\n']) {
        return format!("\"{}\"", field.replace('"', "\"\""));
    }
    field
}
