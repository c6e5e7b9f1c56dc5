//! Name and address conflicts between hosts. A *clone* is an agent that starts with the name of an
//! existing member, as happens when a virtual machine is copied.

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Network, TEST_TIMEOUT, wait_for_cluster, wait_until};

test_with_and_without_serf!(
    clone_of_member_loses_conflict,
    clone_of_new_member_loses_conflict,
    duplicate_advertised_address_is_logged_once
);

/// Part of the advice that a node logs after losing a name conflict.
const CONFLICT_LOST_HINT: &str = "-node=NAME";

fn clone_of_member_loses_conflict(kind: AgentKind) {
    let net = Network::new();
    let [seed_host, peer_host, original_host, clone_host] = net.hosts();
    let seed = seed_host.start(Serfling, "seed", "");
    let peer = peer_host.start(kind, "peer", "-join=10.0.0.1");
    let original = original_host.start(kind, "web", "-join=10.0.0.1");
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &peer, &original]);
    let clone = clone_host.start(Serfling, "web", "-join=10.0.0.1");
    wait_until(
        "the clone exits",
        TEST_TIMEOUT,
        &[&original, &clone, &seed],
        || !clone.is_running(),
    );
    clone.wait_for_log(CONFLICT_LOST_HINT);
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &peer, &original]);
}

/// The clone starts before any member has had time to probe the original.
fn clone_of_new_member_loses_conflict(kind: AgentKind) {
    let net = Network::new();
    let [
        seed_host,
        voter1_host,
        voter2_host,
        original_host,
        clone_host,
    ] = net.hosts();
    let seed = seed_host.start(Serfling, "seed", "");
    let voter1 = voter1_host.start(Serfling, "voter1", "-join=10.0.0.1");
    let voter2 = voter2_host.start(Serfling, "voter2", "-join=10.0.0.1");
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &voter1, &voter2]);
    let original = original_host.start(kind, "web", "-join=10.0.0.1");
    let clone = clone_host.start(kind, "web", "-join=10.0.0.1");
    wait_until(
        "the clone exits",
        TEST_TIMEOUT,
        &[&original, &clone, &seed],
        || !clone.is_running(),
    );
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &voter1, &voter2, &original]);
}

/// The clones are the only nodes, so no other member can vote on the conflict.
#[test]
#[ignore = "needs namespaces"]
fn one_of_three_simultaneous_clones_survives() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    let join_flags =
        "-retry-join=10.0.0.1 -retry-join=10.0.0.2 -retry-join=10.0.0.3 -retry-interval=1s";
    let clones = hosts
        .each_ref()
        .map(|host| host.spawn(Serfling, "web", join_flags));
    let running_count = || clones.iter().filter(|clone| clone.is_running()).count();
    wait_until(
        "two of the three clones exit",
        TEST_TIMEOUT,
        &clones.each_ref(),
        || running_count() == 1,
    );
    let losers = clones
        .iter()
        .filter(|clone| clone.agent.log().contains(CONFLICT_LOST_HINT));
    assert_eq!(losers.count(), 2);
}

/// Virtual machines behind their hypervisor's NAT often all have the address 10.0.2.15. The agent
/// must warn once and suggest `-iface`.
fn duplicate_advertised_address_is_logged_once(kind: AgentKind) {
    let net = Network::new();
    let hosts: [_; 2] = net.hosts();
    for host in &hosts {
        host.namespace.add_interface("nat");
        host.namespace.ip("address add 10.0.2.15/24 dev nat");
        host.namespace.ip("route add default via 10.0.2.2");
    }
    let seed = hosts[0].start(Serfling, "seed", "");
    let joiner = hosts[1].start(kind, "joiner", "-retry-join=10.0.0.1 -retry-interval=1s");
    let is_address_warning = |line: &str| line.contains("10.0.2.15") && line.contains("-iface");
    let warning_count = || {
        seed.agent
            .log()
            .lines()
            .filter(|line| is_address_warning(line))
            .count()
    };
    wait_until(
        "the log mentions the address and the flag",
        TEST_TIMEOUT,
        &[&seed, &joiner],
        || warning_count() > 0,
    );
    assert_eq!(warning_count(), 1);
}
