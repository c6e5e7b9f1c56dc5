//! Runs Serf clients from PyPI against both agents and compares the results.

use std::process::Command;

use crate::common::agent::{Agent, Kind};
use crate::common::needs;

/// Builds a command that runs a script in the Python environment that has the clients.
pub(crate) fn python_command(script: &str, arguments: &[&str]) -> Command {
    let path = format!("{}/tests/rpc/python/{script}", env!("CARGO_MANIFEST_DIR"));
    let mut command = Command::new(needs::program("python-clients"));
    command.arg(path).args(arguments);
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command
}

/// Runs a script to completion and parses its output as JSON.
fn python(script: &str, arguments: &[&str]) -> serde_json::Value {
    let output = python_command(script, arguments).output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{script}: {said}");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {said}"))
}

/// Removes ports, which differ between agents.
fn without_ports(value: &mut serde_json::Value) {
    match value {
        serde_json::Value::Object(pairs) => {
            pairs.remove("Port");
            pairs.values_mut().for_each(without_ports);
        }
        serde_json::Value::Array(items) => items.iter_mut().for_each(without_ports),
        _ => {}
    }
}

fn same_with_both(
    script: &str,
    flags: &[&str],
    config: Option<&str>,
    more: &[&str],
) -> serde_json::Value {
    let [theirs, ours] = Kind::BOTH.map(|kind| {
        let agent = Agent::start_with(
            kind,
            &[&["-tag", "role=web", "-tag", "dc=east"], flags].concat(),
            config,
        );
        let port = agent.rpc_port.to_string();
        let mut result = python(script, &[&[port.as_str()], more].concat());
        without_ports(&mut result);
        result
    });
    assert_eq!(ours, theirs);
    ours
}

#[test]
#[ignore = "needs serf"]
fn serfclient_results_match_serf() {
    let seen = same_with_both("serfclient_calls.py", &[], None, &[]);
    assert_eq!(seen["records"].as_array().unwrap().len(), 3, "{seen}");
}

#[test]
#[ignore = "needs serf"]
fn asyncserf_results_match_serf() {
    let seen = same_with_both("asyncserf_calls.py", &[], None, &[]);
    assert_eq!(seen["records"].as_array().unwrap().len(), 3, "{seen}");
}

#[test]
#[ignore = "needs serf"]
fn asyncserf_authenticates() {
    same_with_both(
        "asyncserf_calls.py",
        &[],
        Some(r#"{"rpc_auth": "secret"}"#),
        &["auth"],
    );
}

#[test]
#[ignore = "needs serf"]
fn asyncserf_lists_keys() {
    let seen = same_with_both(
        "asyncserf_calls.py",
        &["-encrypt=AAAAAAAAAAAAAAAAAAAAAA=="],
        None,
        &["encrypted"],
    );
    assert_eq!(seen["list keys"]["NumResp"], "1", "{seen}");
}
