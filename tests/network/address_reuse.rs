//! Two clusters never merge, even if one reuses the other's addresses, as happens with DHCP or in a cloud. Nodes `a`
//! to `d` form the first cluster, and nodes `x` to `z` form the second.

use std::time::Duration;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, assert_separate, wait_for_cluster};

test_with_and_without_serf!(
    reconnect_to_reused_address_does_not_merge,
    reused_snapshot_address_does_not_merge
);

/// How long to watch for a merge: several times the delay before a reconnect to a failed member.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(20);

fn reconnect_to_reused_address_does_not_merge(kind: AgentKind) {
    let net = Network::new();
    let [host1, host2, host3, host4, host5] = net.hosts();
    let fast_reconnect_flag = net.config_flag(r#"{"reconnect_interval": "1s"}"#);
    let a = host1.start(Serfling, "a", &fast_reconnect_flag);
    let b = host2.start(kind, "b", "-join=10.0.0.1");
    let c = host3.start(
        Serfling,
        "c",
        &format!("-join=10.0.0.1 {fast_reconnect_flag}"),
    );
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b, &c]);
    drop(b);
    wait_for_cluster(TEST_TIMEOUT, &[&a, &c]);
    let x = host4.start(Serfling, "x", &fast_reconnect_flag);
    let y = host2.start(kind, "y", "-join=10.0.0.4");
    wait_for_cluster(TEST_TIMEOUT, &[&x, &y]);
    // Cause new gossip by adding a node. Gossip is still sent to recently failed members, so it reaches `y` at the
    // old address of `b`.
    let d = host5.start(Serfling, "d", "-join=10.0.0.1");
    wait_for_cluster(TEST_TIMEOUT, &[&a, &c, &d]);
    assert_separate(OBSERVATION_PERIOD, &[&a, &c, &d], &[&x, &y]);
}

fn reused_snapshot_address_does_not_merge(kind: AgentKind) {
    let net = Network::new();
    let [host1, host2, host3, host4] = net.hosts();
    let a = start_with_snapshot(&net, &host1, Serfling, "a", "");
    let b = host2.start(kind, "b", "-join=10.0.0.1");
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b]);
    net.kill_after_snapshot(&[a]);
    drop(b);
    let x = host4.start(Serfling, "x", "");
    let y = host2.start(kind, "y", "-join=10.0.0.4");
    wait_for_cluster(TEST_TIMEOUT, &[&x, &y]);
    let a = start_with_snapshot(&net, &host1, Serfling, "a", "");
    let c = host3.start(kind, "c", "-join=10.0.0.1");
    assert_separate(OBSERVATION_PERIOD, &[&a, &c], &[&x, &y]);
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

/// One machine of each cluster takes over an address of the other cluster, and all nodes restart from snapshots.
/// Serf joins any node that responds at an address in its snapshot.
#[test]
#[ignore = "needs namespaces"]
fn swapped_addresses_do_not_merge() {
    let net = Network::new();
    let [host1, host2, host3, host4, host5, host6] = net.hosts();
    let a = start_with_snapshot(&net, &host1, Serfling, "a", "");
    let b = start_with_snapshot(&net, &host2, Serfling, "b", "-join=10.0.0.1");
    let c = start_with_snapshot(&net, &host3, Serfling, "c", "-join=10.0.0.1");
    let x = start_with_snapshot(&net, &host4, Serfling, "x", "");
    let y = start_with_snapshot(&net, &host5, Serfling, "y", "-join=10.0.0.4");
    let z = start_with_snapshot(&net, &host6, Serfling, "z", "-join=10.0.0.4");
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b, &c]);
    wait_for_cluster(TEST_TIMEOUT, &[&x, &y, &z]);
    net.kill_after_snapshot(&[a, b, c]);
    net.kill_after_snapshot(&[x, y, z]);
    let a = start_with_snapshot(&net, &host1, Serfling, "a", "");
    let b = start_with_snapshot(&net, &host2, Serfling, "b", "");
    let c = start_with_snapshot(&net, &host4, Serfling, "c", "");
    let x = start_with_snapshot(&net, &host3, Serfling, "x", "");
    let y = start_with_snapshot(&net, &host5, Serfling, "y", "");
    let z = start_with_snapshot(&net, &host6, Serfling, "z", "");
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b, &c]);
    wait_for_cluster(TEST_TIMEOUT, &[&x, &y, &z]);
    assert_separate(OBSERVATION_PERIOD, &[&a, &b, &c], &[&x, &y, &z]);
}
