//! Recovery from outages: after a partition, a restart or the loss of a seed, the cluster converges
//! again without an operator.
//!
//! Each scenario's `kind` selects the implementation of some of the nodes. The others always run
//! serfling.

use std::time::Duration;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

test_with_and_without_serf!(
    restarted_seed_is_rejoined,
    restarted_ipv6_seed_is_rejoined,
    replacement_seed_is_joined,
    cluster_started_partitioned_converges,
    partition_heals,
    partition_longer_than_all_timeouts_heals,
    nodes_rejoin_after_package_upgrade,
    left_node_does_not_rejoin
);

/// Time limit for convergence once connectivity is restored, with the LAN profile.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The seed has no join addresses, so its peers must reconnect to it.
fn restarted_seed_is_rejoined(kind: AgentKind) {
    let net = Network::new();
    let [seed_host, serfling_host, peer_host] = net.hosts();
    let join_flags = "-retry-join=10.0.0.1 -retry-interval=1s";
    let seed = seed_host.start(kind, "seed", "");
    let serfling = serfling_host.start(Serfling, "serfling", join_flags);
    let peer = peer_host.start(kind, "peer", join_flags);
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &serfling, &peer]);
    seed.leave();
    wait_for_cluster(TEST_TIMEOUT, &[&serfling, &peer]);
    let seed = seed_host.start(kind, "seed", "");
    wait_for_cluster(CONVERGENCE_TIMEOUT, &[&seed, &serfling, &peer]);
}

fn restarted_ipv6_seed_is_rejoined(kind: AgentKind) {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    for (host_number, host) in (1..).zip(&hosts) {
        host.namespace.ip("address flush dev eth0");
        let add_address = format!("address add fd00::{host_number}/64 dev eth0 nodad");
        host.namespace.ip(&add_address);
    }
    let join_flags = "-retry-join=[fd00::1]:7946 -retry-interval=1s";
    let seed = hosts[0].start(Serfling, "seed", "-bind=[fd00::1]:7946");
    let serfling = hosts[1].start(
        Serfling,
        "serfling",
        &format!("-bind=[fd00::2]:7946 {join_flags}"),
    );
    let peer = hosts[2].start(kind, "peer", &format!("-bind=[fd00::3]:7946 {join_flags}"));
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &serfling, &peer]);
    seed.leave();
    wait_for_cluster(TEST_TIMEOUT, &[&serfling, &peer]);
    let seed = hosts[0].start(kind, "seed", "-bind=[fd00::1]:7946");
    wait_for_cluster(CONVERGENCE_TIMEOUT, &[&seed, &serfling, &peer]);
}

/// The seed is a hostname, which is pointed at a new host after the old one fails.
fn replacement_seed_is_joined(kind: AgentKind) {
    let net = Network::new();
    let [seed_host, serfling_host, peer_host, new_seed_host] = net.hosts();
    net.set_dns_record("seed.example", "10.0.0.1");
    let join_flags = "-retry-join=seed.example -retry-interval=1s";
    let seed = seed_host.start(Serfling, "seed", "");
    let serfling = serfling_host.start(Serfling, "serfling", join_flags);
    let peer = peer_host.start(kind, "peer", join_flags);
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &serfling, &peer]);
    drop(seed);
    wait_for_cluster(TEST_TIMEOUT, &[&serfling, &peer]);
    net.set_dns_record("seed.example", "10.0.0.4");
    let seed = new_seed_host.start(kind, "seed", "");
    wait_until(
        "the serfling node finds the seed",
        CONVERGENCE_TIMEOUT,
        &[&seed, &serfling, &peer],
        || serfling.alive_members().contains("seed"),
    );
    // Serf accepts a new address only for a member that it has reaped, and learns the address by
    // push/pull.
    wait_for_cluster(3 * TEST_TIMEOUT, &[&seed, &serfling, &peer]);
}

/// Each half reaches one of the two seeds at startup, so its join succeeds although the halves have
/// never met.
fn cluster_started_partitioned_converges(kind: AgentKind) {
    let net = Network::new();
    let [west1_host, west2_host, east1_host, east2_host] = net.hosts();
    net.partition(&[&east1_host, &east2_host]);
    let join_flags = "-retry-join=10.0.0.1 -retry-join=10.0.0.3 -retry-interval=1s";
    let west1 = west1_host.start(Serfling, "west1", join_flags);
    let west2 = west2_host.start(kind, "west2", join_flags);
    let east1 = east1_host.start(Serfling, "east1", join_flags);
    let east2 = east2_host.start(kind, "east2", join_flags);
    wait_for_cluster(TEST_TIMEOUT, &[&west1, &west2]);
    wait_for_cluster(TEST_TIMEOUT, &[&east1, &east2]);
    // Wait for all initial joins to complete, so that only reconnect attempts can heal the
    // partition.
    for node in [&west1, &west2, &east1, &east2] {
        node.wait_for_log("agent: Join completed");
    }
    net.heal();
    wait_for_cluster(CONVERGENCE_TIMEOUT, &[&west1, &west2, &east1, &east2]);
}

/// The halves declare each other failed. A long `reconnect_interval` must not delay the first
/// reconnect attempts.
fn partition_heals(kind: AgentKind) {
    let net = Network::new();
    let [west1_host, west2_host, east1_host, east2_host] = net.hosts();
    let slow_reconnect_flag = net.config_flag(r#"{"reconnect_interval": "1h"}"#);
    let flags = format!("-retry-join=10.0.0.1 {slow_reconnect_flag}");
    let west1 = west1_host.start(Serfling, "west1", &flags);
    let west2 = west2_host.start(kind, "west2", &flags);
    let east1 = east1_host.start(Serfling, "east1", &flags);
    let east2 = east2_host.start(kind, "east2", &flags);
    wait_for_cluster(TEST_TIMEOUT, &[&west1, &west2, &east1, &east2]);
    net.partition(&[&east1_host, &east2_host]);
    wait_for_cluster(TEST_TIMEOUT, &[&west1, &west2]);
    wait_for_cluster(TEST_TIMEOUT, &[&east1, &east2]);
    net.heal();
    wait_for_cluster(CONVERGENCE_TIMEOUT, &[&west1, &west2, &east1, &east2]);
}

/// The halves have reaped each other by the time the network heals.
fn partition_longer_than_all_timeouts_heals(kind: AgentKind) {
    let net = Network::new();
    let [west1_host, west2_host, east1_host, east2_host] = net.hosts();
    let short_timeouts_flag =
        net.config_flag(r#"{"reconnect_timeout": "1s", "tombstone_timeout": "1s"}"#);
    let flags = format!("-retry-join=10.0.0.1 {short_timeouts_flag}");
    let west1 = west1_host.start(Serfling, "west1", &flags);
    let west2 = west2_host.start(kind, "west2", &flags);
    let east1 = east1_host.start(Serfling, "east1", &flags);
    let east2 = east2_host.start(kind, "east2", &flags);
    wait_for_cluster(TEST_TIMEOUT, &[&west1, &west2, &east1, &east2]);
    net.partition(&[&east1_host, &east2_host]);
    for (node, reaped_name) in [
        (&west1, "east1"),
        (&west1, "east2"),
        (&east1, "west1"),
        (&east1, "west2"),
    ] {
        node.wait_for_log(&format!("EventMemberReap: {reaped_name}"));
    }
    // Wait out the period during which gossip is still sent to failed members.
    std::thread::sleep(Duration::from_secs(30));
    net.heal();
    // Use the longer timeout, because seed retries have backed off by now.
    wait_for_cluster(TEST_TIMEOUT, &[&west1, &west2, &east1, &east2]);
}

/// After the restart, every address belongs to a different member of the same cluster, so only the
/// seed can reunite it.
#[test]
#[ignore = "needs namespaces"]
fn restart_with_rotated_addresses_converges() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    let start_cluster = |host_offset: usize| -> Vec<Node<'_>> {
        let names = ["a", "b", "c"];
        let start_node = |(index, name): (usize, &str)| {
            let flags = format!(
                "-snapshot={} -retry-join=10.0.0.1 -retry-interval=1s",
                net.snapshot_path(name)
            );
            hosts[(index + host_offset) % 3].start(Serfling, name, &flags)
        };
        names.into_iter().enumerate().map(start_node).collect()
    };
    let nodes = start_cluster(0);
    wait_for_cluster(TEST_TIMEOUT, &nodes.iter().collect::<Vec<_>>());
    net.kill_after_snapshot(&nodes);
    let nodes = start_cluster(1);
    wait_for_cluster(CONVERGENCE_TIMEOUT, &nodes.iter().collect::<Vec<_>>());
}

/// The nodes run the packaged configuration, which has no seeds, and were joined manually. A
/// package upgrade stops each node with SIGINT and restarts it.
fn nodes_rejoin_after_package_upgrade(kind: AgentKind) {
    let net = Network::new();
    let [upgraded1_host, upgraded2_host, peer_host] = net.hosts();
    let packaged_config_flag = |name: &str| {
        let config_json = include_str!("../../dist/agent.json");
        net.config_flag(
            &config_json.replace("/var/lib/serfling/snapshot", &net.snapshot_path(name)),
        )
    };
    let upgraded1 = upgraded1_host.start(Serfling, "upgraded1", &packaged_config_flag("upgraded1"));
    let upgraded2 = upgraded2_host.start(Serfling, "upgraded2", &packaged_config_flag("upgraded2"));
    let peer = peer_host.start(kind, "peer", "");
    upgraded1.run_cli("join 10.0.0.2 10.0.0.3");
    wait_for_cluster(TEST_TIMEOUT, &[&upgraded1, &upgraded2, &peer]);
    upgraded1.leave();
    upgraded2.leave();
    let upgraded1 = upgraded1_host.start(Serfling, "upgraded1", &packaged_config_flag("upgraded1"));
    let upgraded2 = upgraded2_host.start(Serfling, "upgraded2", &packaged_config_flag("upgraded2"));
    wait_for_cluster(CONVERGENCE_TIMEOUT, &[&upgraded1, &upgraded2, &peer]);
}

/// Without `rejoin_after_leave`, a node that left does not rejoin from its snapshot, and logs why.
fn left_node_does_not_rejoin(kind: AgentKind) {
    let net = Network::new();
    let [leaver_host, seed_host, peer_host] = net.hosts();
    let snapshot_flag = format!("-snapshot={}", net.snapshot_path("leaver"));
    let seed = seed_host.start(kind, "seed", "");
    let peer = peer_host.start(Serfling, "peer", "-join=10.0.0.2");
    // The leaver must not be a seed, or its peers would reconnect to it.
    let leaver = leaver_host.start(
        Serfling,
        "leaver",
        &format!("-join=10.0.0.2 {snapshot_flag}"),
    );
    wait_for_cluster(TEST_TIMEOUT, &[&leaver, &seed, &peer]);
    leaver.leave();
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &peer]);
    let leaver = leaver_host.start(Serfling, "leaver", &snapshot_flag);
    leaver.wait_for_log("will not rejoin the 2 nodes in the snapshot");
}
