//! Runs unmodified Serf client libraries from PyPI, `serfclient` and `asyncserf`, against both
//! agents and compares the results.
//!
//! Each script in `tests/rpc/python` makes a series of calls and prints a JSON report of their
//! results.

use std::process::Command;

use crate::common::agent::{Agent, AgentKind};
use crate::common::prerequisites;
use crate::common::process::new_command;

/// Builds a command that runs a script from `tests/rpc/python` in the Python environment that has
/// the client libraries.
pub(crate) fn python_command(script: &str, arguments: &[&str]) -> Command {
    let path = format!("{}/tests/rpc/python/{script}", env!("CARGO_MANIFEST_DIR"));
    let mut command = new_command(prerequisites::find_binary("python-clients"));
    command.arg(path).args(arguments);
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Runs a script to completion and parses its output as JSON.
fn run_python_script(script: &str, arguments: &[&str]) -> serde_json::Value {
    let output = python_command(script, arguments).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}: {stderr}");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {stderr}"))
}

/// Recursively removes `Port` fields, whose values differ between agents.
fn remove_ports(json: &mut serde_json::Value) {
    match json {
        serde_json::Value::Object(fields) => {
            fields.remove("Port");
            for value in fields.values_mut() {
                remove_ports(value);
            }
        }
        serde_json::Value::Array(elements) => {
            for element in elements {
                remove_ports(element);
            }
        }
        _ => {}
    }
}

/// Runs a script against a Serf agent and a serfling agent, asserts that both reports are equal,
/// and returns that report.
fn run_against_both_agents(
    script: &str,
    agent_flags: &[&str],
    config: Option<&str>,
    script_args: &[&str],
) -> serde_json::Value {
    let [serf_report, serfling_report] = AgentKind::BOTH.map(|kind| {
        let agent = Agent::start_with_config(
            kind,
            &[&["-tag", "role=web", "-tag", "dc=east"], agent_flags].concat(),
            config,
        );
        let port = agent.rpc_port.to_string();
        let mut report = run_python_script(script, &[&[port.as_str()], script_args].concat());
        remove_ports(&mut report);
        report
    });
    assert_eq!(serfling_report, serf_report);
    serfling_report
}

#[test]
#[ignore = "needs serf"]
fn serfclient_results_match_serf() {
    let report = run_against_both_agents("serfclient_calls.py", &[], None, &[]);
    assert_eq!(report["records"].as_array().unwrap().len(), 3, "{report}");
}

#[test]
#[ignore = "needs serf"]
fn asyncserf_results_match_serf() {
    let report = run_against_both_agents("asyncserf_calls.py", &[], None, &[]);
    assert_eq!(report["records"].as_array().unwrap().len(), 3, "{report}");
}

#[test]
#[ignore = "needs serf"]
fn asyncserf_authenticates() {
    run_against_both_agents(
        "asyncserf_calls.py",
        &[],
        Some(r#"{"rpc_auth": "secret"}"#),
        &["auth"],
    );
}

#[test]
#[ignore = "needs serf"]
fn asyncserf_lists_keys() {
    let report = run_against_both_agents(
        "asyncserf_calls.py",
        &["-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="],
        None,
        &["encrypted"],
    );
    assert_eq!(report["list keys"]["NumResp"], "1", "{report}");
}
