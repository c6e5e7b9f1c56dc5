//! What the main agent is compared with: another agent (`-compare`), or the JSON report of an
//! earlier benchmark (`-baseline`).
//!
//! A saved report is accepted only if its load was the same. The addresses, the target node, the
//! durations and the generator's threads may differ, because they are not part of the load.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;

use serde_json::{Map, Value};

use super::metrics::{MetricMap, MetricSpread, flatten_metrics};
use crate::reactor::files::regular_file;
use crate::reactor::system_hostname;
use crate::tools::bench::BenchPlan;
use crate::util::json::{Document, JsonError};
use crate::util::os_error::os_error_message;
use crate::util::printable::escape_line;

const EXPECTED_CONTENT: &str = "the output of bench -format=json";
/// The fields of a plan that do not describe the load.
const IGNORED_SETTINGS: [&str; 2] = ["agent", "threads"];
/// The fields of a plan that list addresses, of which only the number describes the load.
const ADDRESS_LISTS: [&str; 2] = ["senders", "listeners"];

/// Why the file of `-baseline` cannot be used.
#[derive(Debug, thiserror::Error)]
pub(in crate::tools::cli) enum BaselineError {
    #[error("{}", os_error_message(.0))]
    Unreadable(#[from] io::Error),
    #[error(transparent)]
    Json(#[from] JsonError),
    #[error("expected {EXPECTED_CONTENT}, without -sweep")]
    NotAReport,
    #[error("none of its runs was completed without errors; save another one")]
    NoUsableRun,
    #[error("it is of another workload ({}); use the same flags, or save another one", escape_line(.0))]
    OtherWorkload(String),
}

/// The results of the system that the main agent is compared with.
pub(super) struct Baseline {
    /// Names the system in the summary and in the table.
    pub(super) label: String,
    /// Where the results come from: the addresses of agents, or a file.
    pub(super) source: String,
    pub(super) runs: Vec<MetricMap>,
    pub(super) medians: MetricMap,
}

impl Baseline {
    pub(super) fn new(label: String, source: String, runs: Vec<MetricMap>) -> Self {
        let medians = MetricSpread::across(&runs).median;
        Self {
            label,
            source,
            runs,
            medians,
        }
    }

    /// Reads the runs of the main agent from a report, which must have the load of `plan`. Also
    /// returns a warning if it comes from another host.
    pub(super) fn read(
        path: &str,
        plan: &BenchPlan,
    ) -> Result<(Self, Option<String>), BaselineError> {
        let document = Document::decode(&regular_file::read_all(File::open(path)?)?);
        let mut runs = match document.parse(EXPECTED_CONTENT)?.read(EXPECTED_CONTENT)? {
            Value::Array(runs) => runs,
            run => vec![run],
        };
        let first_run = runs.first().cloned().unwrap_or_default();
        let text = |name: &str| {
            first_run[name]
                .as_str()
                .map(|text| escape_line(text).into_owned())
        };
        let (Some(system), Some(workload), Some(settings)) = (
            text("system"),
            text("workload"),
            first_run["plan"].as_object(),
        ) else {
            return Err(BaselineError::NotAReport);
        };
        check_same_load(&workload, settings, plan)?;

        // A report of `-compare` begins with the main agent.
        runs.retain(|run| run["plan"]["agent"] == first_run["plan"]["agent"] && is_usable(run));
        if runs.is_empty() {
            return Err(BaselineError::NoUsableRun);
        }
        let label = format!("the saved {system}");
        let source = match text("started_at") {
            Some(time) => format!("{path} of {time}"),
            None => path.to_owned(),
        };
        let other_host = text("host").filter(|host| *host != system_hostname());
        let warning =
            other_host.map(|host| format!("Warning: the baseline comes from another host, {host}"));
        let runs = runs.iter().map(flatten_metrics).collect();
        Ok((Self::new(label, source, runs), warning))
    }
}

/// Whether a saved run has lasted as long as planned, and all its commands have succeeded. A failed
/// run would set a bar that anything passes.
fn is_usable(run: &Value) -> bool {
    let is_finished = run["ended"].is_null() && run["interrupted"].is_null();
    is_finished && run["errors"] == 0 && run["unanswered"] == 0
}

fn check_same_load(
    saved_workload: &str,
    saved: &Map<String, Value>,
    plan: &BenchPlan,
) -> Result<(), BaselineError> {
    let workload = plan.format_mix();
    if saved_workload != workload {
        let difference = format!("{saved_workload}, not {workload}");
        return Err(BaselineError::OtherWorkload(difference));
    }
    // A report has the plan after its validation. An invalid one fails when it is run.
    let Ok(Ok(Value::Object(current))) = plan.validated().map(serde_json::to_value) else {
        return Ok(());
    };
    let mut differences = Vec::new();
    for name in BTreeSet::from_iter(saved.keys().chain(current.keys())) {
        let describe = |settings: &Map<String, Value>| match settings.get(name) {
            Some(Value::Array(addresses)) if ADDRESS_LISTS.contains(&&**name) => {
                addresses.len().to_string()
            }
            None | Some(Value::Null) => "unset".to_owned(),
            Some(value) => value.to_string(),
        };
        let (old, new) = (describe(saved), describe(&current));
        if old != new && !IGNORED_SETTINGS.contains(&&**name) {
            differences.push(format!("{name} was {old}, and is {new}"));
        }
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(BaselineError::OtherWorkload(differences.join("; ")))
}
