//! Tests of `agent -check` beside the running agent, whose own ports must not count as conflicts.

use crate::common::agent::AgentKind::Serfling;
use crate::common::agent::{Agent, reserve_port};
use crate::common::cli::run;

/// Whether the check accepts the name and addresses of `agent` with a new configuration file and
/// further flags.
fn is_accepted(agent: &Agent, config: &str, flags: &[&str]) -> bool {
    let config_path = agent.dir().join("new.json");
    std::fs::write(&config_path, config).unwrap();
    let arguments = [
        "agent",
        "-check",
        "-node=n1",
        &format!("-bind=127.0.0.1:{}", agent.gossip_port),
        &format!("-rpc-addr=127.0.0.1:{}", agent.rpc_port),
        &format!("-config-file={}", config_path.display()),
    ];
    let output = run(Serfling, 1, &[&arguments, flags].concat());
    let is_in_use = String::from_utf8_lossy(&output.stderr).contains("already in use");
    assert!(output.status.success() || is_in_use, "{output:?}");
    output.status.success()
}

#[test]
fn check_accepts_added_changed_or_removed_auth_token() {
    let old_token = r#"{"rpc_auth": "old"}"#;
    let new_token = r#"{"rpc_auth": "new"}"#;
    for (running, new) in [("{}", new_token), (old_token, new_token), (old_token, "{}")] {
        let agent = Agent::start_with_config(Serfling, &[], Some(running));
        assert!(is_accepted(&agent, new, &[]), "{running} to {new}");
        // A second agent cannot have the same RPC port.
        let bind_flag = format!("-bind=127.0.0.1:{}", reserve_port());
        assert!(!is_accepted(&agent, new, &["-node=n2", &bind_flag]));
    }
}
