//! Checks that the generated commands cost an agent as much as real ones.

use std::collections::HashSet;

use super::proxy::{Proxy, ProxyOptions};
use super::run_for_json_report;
use crate::common::agent::{Agent, AgentKind};

#[test]
fn payloads_repeat_nothing_that_could_be_compressed() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    // Each query and each request also has a response.
    for (workload, payload_count) in [
        ("event", 20),
        ("fan-out", 20),
        ("query", 40),
        ("request", 40),
    ] {
        let proxy = Proxy::start(&agent, ProxyOptions::default());
        let mut arguments = vec!["-commands=20", "-duration=1m", "-clients=2", "-threads=2"];
        match workload {
            "fan-out" => arguments.push("-subscribers=1"),
            "query" | "request" => arguments.push("-query-timeout=1m"),
            _ => {}
        }
        arguments.push(workload);
        run_for_json_report(&proxy.address, &arguments);

        let payloads = proxy.recorded_fields("Payload");
        assert_eq!(payloads.len(), payload_count, "{workload}");
        let mut seen_parts = HashSet::new();
        for payload in &payloads {
            let payload = payload.as_slice().unwrap();
            assert_eq!(payload.len(), 64, "{workload}");
            for part in payload.windows(8) {
                assert!(seen_parts.insert(part), "{workload} repeats {part:?}");
            }
        }
    }
}

#[test]
fn every_tags_command_sets_a_new_value() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let proxy = Proxy::start(&agent, ProxyOptions::default());
    let arguments = [
        "-commands=10",
        "-duration=1m",
        "-threads=2",
        "-repeat=2",
        "tags",
    ];
    run_for_json_report(&proxy.address, &arguments);

    let mut values = HashSet::new();
    for tags in proxy.recorded_fields("Tags") {
        if let Some(value) = tags["serfling-bench"].as_str() {
            values.insert(value.to_owned());
        }
    }
    assert_eq!(values.len(), 20, "{values:?}");
}
