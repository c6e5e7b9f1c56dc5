//! Two clusters never merge, even if one reuses the other's addresses, as happens with DHCP or in a
//! cloud. The clusters are called red and blue, and host N has the address 10.0.0.N.

use std::time::Duration;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, assert_separate, wait_for_cluster};

test_with_and_without_serf!(
    reconnect_to_reused_address_does_not_merge,
    reused_snapshot_address_does_not_merge
);

/// How long to watch for a merge: several times the delay before a reconnect to a failed member.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(20);

/// A blue node takes the address of a failed red member, to which the red cluster keeps trying to
/// reconnect.
fn reconnect_to_reused_address_does_not_merge(kind: AgentKind) {
    let net = Network::new();
    let [host1, host2, host3, host4, host5] = net.hosts();
    let fast_reconnect_flag = net.config_flag(r#"{"reconnect_interval": "1s"}"#);
    let red1 = host1.start(Serfling, "red1", &fast_reconnect_flag);
    let red2 = host2.start(kind, "red2", "-join=10.0.0.1");
    let red3 = host3.start(
        Serfling,
        "red3",
        &format!("-join=10.0.0.1 {fast_reconnect_flag}"),
    );
    wait_for_cluster(TEST_TIMEOUT, &[&red1, &red2, &red3]);
    drop(red2);
    wait_for_cluster(TEST_TIMEOUT, &[&red1, &red3]);
    let blue1 = host4.start(Serfling, "blue1", &fast_reconnect_flag);
    let blue2 = host2.start(kind, "blue2", "-join=10.0.0.4");
    wait_for_cluster(TEST_TIMEOUT, &[&blue1, &blue2]);
    // Cause new gossip by adding a node. Gossip is still sent to recently failed members, so it
    // reaches `blue2` at the old address of `red2`.
    let red4 = host5.start(Serfling, "red4", "-join=10.0.0.1");
    wait_for_cluster(TEST_TIMEOUT, &[&red1, &red3, &red4]);
    assert_separate(
        OBSERVATION_PERIOD,
        &[&red1, &red3, &red4],
        &[&blue1, &blue2],
    );
}

/// While the red cluster is down, a blue node takes an address that is listed in a red node's
/// snapshot.
fn reused_snapshot_address_does_not_merge(kind: AgentKind) {
    let net = Network::new();
    let [host1, host2, host3, host4] = net.hosts();
    let red1 = start_with_snapshot(&net, &host1, Serfling, "red1", "");
    let red2 = host2.start(kind, "red2", "-join=10.0.0.1");
    wait_for_cluster(TEST_TIMEOUT, &[&red1, &red2]);
    net.kill_after_snapshot(&[red1]);
    drop(red2);
    let blue1 = host4.start(Serfling, "blue1", "");
    let blue2 = host2.start(kind, "blue2", "-join=10.0.0.4");
    wait_for_cluster(TEST_TIMEOUT, &[&blue1, &blue2]);
    let red1 = start_with_snapshot(&net, &host1, Serfling, "red1", "");
    let red3 = host3.start(kind, "red3", "-join=10.0.0.1");
    assert_separate(OBSERVATION_PERIOD, &[&red1, &red3], &[&blue1, &blue2]);
}

fn start_with_snapshot<'a>(
    net: &Network,
    host: &'a Host,
    kind: AgentKind,
    name: &str,
    join_flag: &str,
) -> Node<'a> {
    let flags = format!("-snapshot={} {join_flag}", net.snapshot_path(name));
    host.start(kind, name, &flags)
}

/// One node of each cluster takes over an address of the other cluster, and all nodes restart from
/// snapshots. Serf joins any node that responds at an address in its snapshot.
#[test]
#[ignore = "needs namespaces"]
fn swapped_addresses_do_not_merge() {
    let net = Network::new();
    let [host1, host2, host3, host4, host5, host6] = net.hosts();
    let red1 = start_with_snapshot(&net, &host1, Serfling, "red1", "");
    let red2 = start_with_snapshot(&net, &host2, Serfling, "red2", "-join=10.0.0.1");
    let red3 = start_with_snapshot(&net, &host3, Serfling, "red3", "-join=10.0.0.1");
    let blue1 = start_with_snapshot(&net, &host4, Serfling, "blue1", "");
    let blue2 = start_with_snapshot(&net, &host5, Serfling, "blue2", "-join=10.0.0.4");
    let blue3 = start_with_snapshot(&net, &host6, Serfling, "blue3", "-join=10.0.0.4");
    wait_for_cluster(TEST_TIMEOUT, &[&red1, &red2, &red3]);
    wait_for_cluster(TEST_TIMEOUT, &[&blue1, &blue2, &blue3]);
    net.kill_after_snapshot(&[red1, red2, red3]);
    net.kill_after_snapshot(&[blue1, blue2, blue3]);
    let red1 = start_with_snapshot(&net, &host1, Serfling, "red1", "");
    let red2 = start_with_snapshot(&net, &host2, Serfling, "red2", "");
    let red3 = start_with_snapshot(&net, &host4, Serfling, "red3", "");
    let blue1 = start_with_snapshot(&net, &host3, Serfling, "blue1", "");
    let blue2 = start_with_snapshot(&net, &host5, Serfling, "blue2", "");
    let blue3 = start_with_snapshot(&net, &host6, Serfling, "blue3", "");
    wait_for_cluster(TEST_TIMEOUT, &[&red1, &red2, &red3]);
    wait_for_cluster(TEST_TIMEOUT, &[&blue1, &blue2, &blue3]);
    assert_separate(
        OBSERVATION_PERIOD,
        &[&red1, &red2, &red3],
        &[&blue1, &blue2, &blue3],
    );
}
