//! Event delivery in a hub-and-spoke network, such as a VPN with no routes between its sites.

use std::time::{Duration, Instant};

use crate::common::agent::AgentKind::{self, Serfling};
use crate::faults::drop_at_hook;
use crate::testbed::{Network, TEST_TIMEOUT, wait_for_cluster, wait_until};

test_with_and_without_serf!(events_reach_all_spokes);

const SPOKE_COUNT: usize = 6;
/// Time limit for one event to reach all nodes. Push/pull also delivers events, but rarely to all
/// nodes this quickly.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of consecutive events that must reach all nodes, to rule out chance.
const CONSECUTIVE_DELIVERIES_MIN: usize = 10;

/// Host 0 is the hub, and firewall rules block all traffic between the spokes, which take turns to
/// send events.
fn events_reach_all_spokes(first_spoke_kind: AgentKind) {
    let net = Network::new();
    let hosts: [_; 1 + SPOKE_COUNT] = net.hosts();
    for host in &hosts[1..] {
        drop_at_hook(host, "input", "ip saddr 10.0.0.2-10.0.0.7");
    }
    let mut nodes = vec![hosts[0].start(Serfling, "n0", "")];
    for (index, host) in hosts.iter().enumerate().skip(1) {
        let kind = if index == 1 {
            first_spoke_kind
        } else {
            Serfling
        };
        nodes.push(host.start(kind, &format!("n{index}"), "-join=10.0.0.1"));
    }
    let all_nodes: Vec<_> = nodes.iter().collect();
    wait_for_cluster(TEST_TIMEOUT, &all_nodes);
    let mut sent_count = 0;
    let mut consecutive_count = 0;
    // The hub learns the topology from the indirect pings that it relays, so early events may not
    // reach every spoke.
    wait_until(
        "events consistently reach all nodes",
        3 * TEST_TIMEOUT,
        &all_nodes,
        || {
            sent_count += 1;
            let event_name = format!("deploy-{sent_count:03}");
            nodes[1 + sent_count % SPOKE_COUNT].run_cli(&format!("event {event_name}"));
            let expected_log = format!("user-event: {event_name}");
            let is_delivered_everywhere = || {
                nodes
                    .iter()
                    .all(|node| node.agent.log().contains(&expected_log))
            };
            let sent_at = Instant::now();
            while !is_delivered_everywhere() && sent_at.elapsed() < DELIVERY_TIMEOUT {
                std::thread::sleep(Duration::from_millis(50));
            }
            consecutive_count = if is_delivered_everywhere() {
                consecutive_count + 1
            } else {
                0
            };
            consecutive_count == CONSECUTIVE_DELIVERIES_MIN
        },
    );
    // Check only the serfling agents. A Serf agent readmits a member only after a push/pull with
    // the hub, and it picks its push/pull peers at random.
    let serfling_nodes = || {
        nodes
            .iter()
            .enumerate()
            .filter(|(index, _)| *index != 1 || first_spoke_kind == Serfling)
    };
    wait_until(
        "the serfling agents list all nodes",
        2 * TEST_TIMEOUT,
        &all_nodes,
        || serfling_nodes().all(|(_, node)| node.alive_members().len() == nodes.len()),
    );
}

/// The hub advertises its second address, and so sends from another one than it advertises.
#[test]
#[ignore = "needs namespaces, nft"]
fn requests_between_spokes_pass_through_a_hub_with_two_addresses() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    hosts[0].namespace.ip("address add 10.0.0.100/24 dev eth0");
    let mut nodes = vec![hosts[0].start(Serfling, "hub", "-advertise=10.0.0.100")];
    for (host, name) in hosts[1..].iter().zip(["x", "y"]) {
        drop_at_hook(host, "input", "ip saddr 10.0.0.2-10.0.0.3");
        let flags = "-join=10.0.0.100 -event-handler=request:r=true";
        nodes.push(host.start(Serfling, name, flags));
    }
    wait_for_cluster(TEST_TIMEOUT, &Vec::from_iter(&nodes));

    for (sender, target) in [(1, "y"), (2, "x"), (1, "y")] {
        let rows = nodes[sender].run_cli(&format!("request -node={target} -timeout=20s r"));
        assert_eq!(rows.split_whitespace().nth(1), Some("ok"), "{rows}");
    }
}
