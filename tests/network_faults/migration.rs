//! A node switches from Serf to serfling and back without leaving, as `docs/migrating.md`
//! describes. The agents get only flags that a user would pass, because the address flags change
//! what Serf sends.

use rustix::process::Signal;

use crate::common::agent::AgentKind::{GoSerf, Serfling};
use crate::testbed::{Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

const HANDLER_FLAG: &str = "-event-handler=query:hello=pwd";

#[test]
#[ignore = "needs namespaces, serf"]
fn node_with_default_settings_migrates_and_rolls_back() {
    let net = Network::new();
    let [serf_host, serfling_host, migrating_host] = net.hosts();
    let flags = format!("{HANDLER_FLAG} -join=10.0.0.1");
    let serf = serf_host.start(GoSerf, "old", HANDLER_FLAG);
    let serfling = serfling_host.start(Serfling, "new", &flags);
    for (step, kind) in [
        ("start", GoSerf),
        ("migration", Serfling),
        ("rollback", GoSerf),
    ] {
        let migrating = migrating_host.start(kind, "migrating", &flags);
        let nodes = [&serf, &serfling, &migrating];
        wait_for_cluster(TEST_TIMEOUT, &nodes);
        for sender in nodes {
            assert_tag_spreads(sender, &nodes, step);
            assert_event_spreads(sender, &nodes, step);
            assert_all_respond(sender, &nodes);
        }
        assert_no_conflict(&nodes);
        migrating.stop(Signal::TERM);
    }
}

#[test]
#[ignore = "needs namespaces, serf"]
fn node_with_address_flags_migrates() {
    for address_flag in [
        "-bind=0.0.0.0:8000",
        "-bind=10.0.0.2",
        "-iface=eth0",
        "-advertise=10.0.0.2",
    ] {
        let net = Network::new();
        let [serf_host, migrating_host] = net.hosts();
        let serf = serf_host.start(GoSerf, "old", "");
        let flags = format!("{address_flag} -join=10.0.0.1:7946");
        for (step, kind) in [("start", GoSerf), ("migration", Serfling)] {
            let migrating = migrating_host.start(kind, "migrating", &flags);
            let nodes = [&serf, &migrating];
            wait_for_cluster(TEST_TIMEOUT, &nodes);
            assert_tag_spreads(&migrating, &nodes, step);
            migrating.stop(Signal::TERM);
        }
    }
}

fn assert_no_conflict(nodes: &[&Node<'_>]) {
    for node in nodes {
        let log = node.agent.log();
        assert!(!log.to_lowercase().contains("conflict"), "{log}");
    }
}

fn assert_tag_spreads(sender: &Node<'_>, nodes: &[&Node<'_>], step: &str) {
    let tag = format!("step={step}-{}", sender.name);
    sender.run_cli(&format!("tags -set {tag}"));
    // A Serf agent that misses the broadcast has to wait for a push/pull.
    wait_until(&tag, 2 * TEST_TIMEOUT, nodes, || {
        assert_no_conflict(nodes);
        nodes
            .iter()
            .all(|node| node.run_cli("members").contains(&tag))
    });
}

/// Repeats the event, because Serf's delivery is best effort.
fn assert_event_spreads(sender: &Node<'_>, nodes: &[&Node<'_>], step: &str) {
    let name = format!("{step}-{}", sender.name);
    let log_line = format!("user-event: {name}");
    wait_until(&log_line, TEST_TIMEOUT, nodes, || {
        sender.run_cli(&format!("event -coalesce=false {name}"));
        nodes
            .iter()
            .all(|node| node.agent.log().contains(&log_line))
    });
}

/// Repeats a query until each node has responded once.
fn assert_all_respond(sender: &Node<'_>, nodes: &[&Node<'_>]) {
    let mut output = String::new();
    wait_until("all nodes respond", TEST_TIMEOUT, nodes, || {
        output += &sender.run_cli("query -timeout=1s hello");
        nodes
            .iter()
            .all(|node| output.contains(&format!("Response from '{}'", node.name)))
    });
}
