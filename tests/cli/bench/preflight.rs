//! Checks that a benchmark rejects unusable agents before it generates any load.

use super::{rpc_address, run_expecting_failure, run_for_json_report};
use crate::common::agent::AgentKind::Serfling;
use crate::common::agent::{Agent, reserve_port};

#[test]
fn unusable_baseline_fails_before_the_first_run() {
    let agent = Agent::start(Serfling, &[]);
    let closed_address = format!("127.0.0.1:{}", reserve_port());
    let protected = Agent::start_with_config(Serfling, &[], Some(r#"{"rpc_auth": "secret"}"#));
    for (address, reason) in [
        (closed_address, "cannot connect"),
        (rpc_address(&protected), "Authentication required"),
    ] {
        let compare_flag = format!("-compare={address}");
        let stderr = run_expecting_failure(&rpc_address(&agent), &[&compare_flag, "-commands=1"]);
        assert!(
            stderr.contains(&address) && stderr.contains(reason),
            "{stderr}"
        );
    }
}

#[test]
fn listener_of_another_cluster_is_rejected_even_with_a_familiar_name() {
    let sender = Agent::start(Serfling, &[]);
    let namesake = Agent::start(Serfling, &[]);
    let listen_flag = format!("-listen={}", rpc_address(&namesake));
    let arguments = [&listen_flag, "-commands=1", "-timeout=1s"];
    let stderr = run_expecting_failure(&rpc_address(&sender), &arguments);
    let expected = format!(
        "Error: the agent at {} (node n1) is not a live member of the cluster at {}\n",
        rpc_address(&namesake),
        rpc_address(&sender)
    );
    assert!(stderr.starts_with(&expected), "{stderr}");
}

#[test]
fn connections_to_unrelated_agents_need_neither_membership_nor_a_token() {
    let agent = Agent::start(Serfling, &[]);
    let protected = Agent::start_with_config(Serfling, &[], Some(r#"{"rpc_auth": "secret"}"#));
    let send_flag = format!("-send={}", rpc_address(&protected));
    run_for_json_report(
        &rpc_address(&agent),
        &[&send_flag, "-commands=32", "connect"],
    );
}
