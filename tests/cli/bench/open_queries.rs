//! Checks that a benchmark explains the limits on open queries, which more commands in flight do
//! not raise.

use serde_json::Value;

use super::{rpc_address, run_bench};
use crate::common::agent::{Agent, AgentKind};

#[test]
fn limit_of_all_clients_is_attributed_to_the_memory_budget() {
    let agent = Agent::start(AgentKind::Serfling, &["-memory-budget=6M"]);
    let arguments = [
        "-rate=1000",
        "-commands=400",
        "-query-timeout=1h",
        "-timeout=1m",
        "query",
    ];
    let output = run_bench(&rpc_address(&agent), &arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("the agent's memory budget allows only"),
        "{stderr}"
    );
    assert!(
        !stderr.contains("-depth") && !stderr.contains("-clients"),
        "{stderr}"
    );
}

#[test]
#[ignore = "slow"]
fn sweep_attributes_the_limit_of_one_client_to_the_generator() {
    // This budget allows 64 open queries per client.
    let agent = Agent::start(AgentKind::Serfling, &["-memory-budget=6M"]);
    // No agent meets this bound, so the sweep ends after one step.
    let arguments = [
        "-sweep=1us",
        "-rate=19",
        "-duration=4s",
        "-clients=1",
        "-query-timeout=1h",
        "-timeout=1m",
        "-format=json",
        "query",
    ];
    let output = run_bench(&rpc_address(&agent), &arguments);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["is_limited_by_generator"], true, "{report}");
    let reasons = report["limited_by"].to_string();
    assert!(
        reasons.contains("only 64 open queries per client"),
        "{reasons}"
    );
    assert!(
        reasons.contains("the first error was: 64 queries"),
        "{reasons}"
    );
}
