//! Checks comparisons with a saved report, and thresholds that are relative to a baseline.

use std::path::Path;

use serde_json::{Value, json};

use super::{rpc_address, run_bench, run_expecting_failure, run_for_json_report};
use crate::common::agent::{Agent, AgentKind};

const LOAD: [&str; 2] = ["-commands=20", "-clients=2"];

/// Saves a report, and returns the flag that names it.
fn save(dir: &Path, report: &Value) -> String {
    let path = dir.join("baseline.json");
    std::fs::write(&path, report.to_string()).unwrap();
    format!("-baseline={}", path.display())
}

#[test]
fn json_has_the_medians_the_time_and_the_host() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let runs = run_for_json_report(&rpc_address(&agent), &["-commands=20", "-repeat=3"]);
    let runs = runs.as_array().unwrap();
    let mut latencies = Vec::from_iter(
        runs.iter()
            .map(|run| run["response"]["p99"].as_f64().unwrap()),
    );
    latencies.sort_by(f64::total_cmp);
    let host = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned();
    let time = regex::Regex::new(r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ$").unwrap();
    for run in runs {
        assert_eq!(run["medians"]["response.p99"], latencies[1]);
        assert_eq!(run["host"], host);
        assert!(time.is_match(run["started_at"].as_str().unwrap()), "{run}");
    }
}

#[test]
fn relative_threshold_applies_to_the_median_of_the_saved_runs() {
    let dir = tempfile::tempdir().unwrap();
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let address = rpc_address(&agent);
    let run = run_for_json_report(&address, &LOAD);
    // In microseconds. Any real latency is far from both.
    let (short, long) = (1e-3, 1e11);
    for (latencies, status) in [([short, long, long], 0), ([short, short, long], 99)] {
        let runs = latencies.map(|latency| {
            let mut run = run.clone();
            run["response"]["p99"] = json!(latency);
            run["plan"]["agent"] = json!("other:7373");
            run["host"] = json!("yesterday");
            run
        });
        let flag = save(dir.path(), &json!(runs));
        let output = run_bench(
            &address,
            &[&LOAD[..], &[&flag, "-threshold=p99<2x"]].concat(),
        );
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(
            stdout.contains("compared with the saved serfling"),
            "{stdout}"
        );
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains("another host, yesterday"), "{stderr}");
        assert_eq!(stderr.contains("Threshold not met: p99<2x"), status == 99);
    }
}

#[test]
fn relative_threshold_applies_to_a_compared_agent() {
    let agents = [(); 2].map(|()| Agent::start(AgentKind::Serfling, &[]));
    let [address, other] = agents.each_ref().map(rpc_address);
    let flag = format!("-compare={other}");
    for (threshold, status) in [
        ("p99<1e9x", 0),
        ("answered_per_second>1e9x", 99),
        ("service.p99<1e9x", 99),
    ] {
        let threshold = format!("-threshold={threshold}");
        let output = run_bench(&address, &["-commands=5", "-repeat=1", &flag, &threshold]);
        assert_eq!(output.status.code(), Some(status), "{output:?}");
    }
    let error = run_expecting_failure(&address, &["-threshold=p99<2x"]);
    assert!(error.contains("needs -baseline or -compare"), "{error}");
}

#[test]
fn unsuitable_baseline_is_refused_before_the_load() {
    let dir = tempfile::tempdir().unwrap();
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let address = rpc_address(&agent);
    let run = run_for_json_report(&address, &LOAD);
    let mut interrupted = run.clone();
    interrupted["interrupted"] = json!(true);
    for (report, argument, reason) in [
        (&run, "stats", "another workload (members, not stats)"),
        (&run, "-depth=4", "another workload (depth was 1, and is 4)"),
        (&run, "-rate=10", "rate was unset, and is 10"),
        (&interrupted, "members", "none of its runs"),
        (&json!({"steps": []}), "members", "without -sweep"),
        (&json!([]), "members", "expected the output of bench"),
    ] {
        let flag = save(dir.path(), report);
        let error = run_expecting_failure(&address, &[&LOAD[..], &[&flag, argument]].concat());
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn comparison_warns_if_the_clusters_differ_in_size() {
    let dir = tempfile::tempdir().unwrap();
    let [lone, seed] = [(); 2].map(|()| Agent::start(AgentKind::Serfling, &[]));
    let _peer = Agent::join(AgentKind::Serfling, &seed, "n2");
    let [lone, seed] = [&lone, &seed].map(rpc_address);
    let warns = |flags: &[&str]| {
        let output = run_bench(&lone, flags);
        assert!(
            String::from_utf8_lossy(&output.stdout).contains("\nMembers"),
            "{output:?}"
        );
        let stderr = String::from_utf8_lossy(&output.stderr);
        stderr.contains(" has 1 member, and ")
    };
    let warns_in_rounds = |flag: &str| warns(&[&LOAD[..], &["-repeat=1", flag]].concat());

    let mut saved = run_for_json_report(&seed, &LOAD);
    assert_eq!(saved["members"], 2);
    assert!(warns_in_rounds(&save(dir.path(), &saved)));
    assert!(warns_in_rounds(&format!("-compare={seed}")));
    assert!(!warns_in_rounds(&format!("-compare={lone}")));
    // No step meets the threshold, so each sweep ends after the first.
    let sweep = [
        "-sweep=1m",
        "-rate=19",
        "-duration=100ms",
        "-threshold=sent==0",
    ];
    assert!(warns(
        &[&sweep[..], &[&format!("-compare={seed}")]].concat()
    ));

    // Earlier releases did not save the number.
    saved.as_object_mut().unwrap().remove("members");
    assert!(!warns_in_rounds(&save(dir.path(), &saved)));
}
