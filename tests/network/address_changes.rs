//! A node stays a member when its host's IP address changes, and its peers learn the new address.

use std::time::Duration;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

test_with_and_without_serf!(
    address_change_propagates,
    address_change_while_failed_propagates,
    bound_interface_address_change_propagates,
    advertised_name_change_propagates
);

/// Starts a three-node cluster, changes the address of node `c` to 10.0.0.9, and asserts that all members learn the
/// new address.
///
/// `prepare_host` sets up the host of `c` before any agent starts, `flags` are passed to `c`, and `apply_change`
/// performs the change.
fn assert_address_change_propagates(
    kind: AgentKind,
    flags: &str,
    prepare_host: impl Fn(&Network, &Host),
    apply_change: impl Fn(&Network, &Host),
) {
    let net = Network::new();
    let [host_a, host_b, host_c] = net.hosts();
    prepare_host(&net, &host_c);
    let a = host_a.start(Serfling, "a", "");
    let b = host_b.start(kind, "b", "-join=10.0.0.1");
    let c = host_c.start(Serfling, "c", &format!("-join=10.0.0.1 {flags}"));
    let nodes = [&a, &b, &c];
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    apply_change(&net, &host_c);
    let lists_new_addr =
        |members: String| members.lines().any(|line| line.contains("10.0.0.9:7946"));
    wait_until(
        "all nodes list the new address",
        Duration::from_secs(15),
        &nodes,
        || {
            nodes
                .iter()
                .all(|node| lists_new_addr(node.run_cli("members -status=alive")))
        },
    );
    a.wait_for_log("EventMemberJoin: c 10.0.0.9");
    let log = a.agent.log();
    assert!(log.contains("EventMemberFailed: c 10.0.0.3"), "{log}");
    assert!(!log.contains("EventMemberLeave"), "{log}");
    let change_count = c
        .agent
        .log()
        .matches("address changed; advertising")
        .count();
    assert_eq!(change_count, 1, "{}", c.agent.log());
}

/// Changes a host's address from 10.0.0.3 to 10.0.0.9.
fn change_host_address(host: &Host) {
    host.namespace.ip("address del 10.0.0.3/24 dev eth0");
    host.namespace.ip("address add 10.0.0.9/24 dev eth0");
}

fn address_change_propagates(kind: AgentKind) {
    assert_address_change_propagates(kind, "", |_, _| {}, |_, host| change_host_address(host));
}

/// A laptop goes offline, is declared failed, and returns with a new address. This case is hard because Serf accepts
/// a new address only for a member that has left, and ignores a leave from a failed member.
fn address_change_while_failed_propagates(kind: AgentKind) {
    let net = Network::new();
    let [host_a, host_b, host_c] = net.hosts();
    let a = host_a.start(Serfling, "a", "");
    let b = host_b.start(kind, "b", "-join=10.0.0.1");
    let c = host_c.start(Serfling, "c", "-join=10.0.0.1");
    let nodes = [&a, &b, &c];
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    host_c.namespace.ip("link set eth0 down");
    for node in [&a, &b] {
        node.wait_for_log("EventMemberFailed: c");
    }
    change_host_address(&host_c);
    host_c.namespace.ip("link set eth0 up");
    // Push/pull would also spread the new address, but not within this limit.
    wait_until(
        "all nodes list the new address",
        Duration::from_secs(20),
        &nodes,
        || {
            let lists_new_addr = |node: &&&Node<'_>| {
                node.run_cli("members -status=alive")
                    .contains("10.0.0.9:7946")
            };
            nodes.iter().filter(lists_new_addr).count() == 3
        },
    );
}

/// A VPN or another uplink takes over the default route, while the peers stay on the original network.
#[test]
#[ignore = "needs namespaces"]
fn default_route_change_keeps_cluster_interface() {
    let prepare_host =
        |_: &Network, host: &Host| drop(host.namespace.ip("route add default via 10.0.0.2"));
    assert_address_change_propagates(Serfling, "", prepare_host, |net, host| {
        net.add_interface(&host.namespace, "tun0");
        host.namespace.ip("address add 10.8.0.6/16 dev tun0");
        host.namespace.ip("route replace default via 10.8.0.1");
        change_host_address(host);
    });
}

/// With `-iface`, the agent must also rebind its sockets to the interface's new address.
fn bound_interface_address_change_propagates(kind: AgentKind) {
    let prepare_host = |net: &Network, host: &Host| {
        net.add_interface(&host.namespace, "eth1");
        host.namespace.ip("address add 10.1.0.3/16 dev eth1");
    };
    assert_address_change_propagates(kind, "-iface=eth0", prepare_host, |_, host| {
        change_host_address(host)
    });
}

fn advertised_name_change_propagates(kind: AgentKind) {
    let prepare_host = |net: &Network, _: &Host| net.set_dns_record("c.example", "10.0.0.3");
    assert_address_change_propagates(kind, "-advertise=c.example", prepare_host, |net, host| {
        net.set_dns_record("c.example", "10.0.0.9");
        change_host_address(host);
    });
}

/// Debian's `/etc/hosts` maps the machine's own name to 127.0.1.1, which peers cannot reach.
#[test]
#[ignore = "needs namespaces"]
fn loopback_host_name_is_not_advertised() {
    let prepare_host = |net: &Network, _: &Host| net.set_dns_record("c.example", "127.0.1.1");
    assert_address_change_propagates(Serfling, "-advertise=c.example", prepare_host, |_, host| {
        change_host_address(host);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn agent_joins_once_network_is_up() {
    let net = Network::new();
    let [host_a, host_b] = net.hosts();
    let a = host_a.start(Serfling, "a", "");
    host_b.namespace.ip("address del 10.0.0.2/24 dev eth0");
    let join_flags = "-retry-join=10.0.0.1 -retry-interval=1s";
    let b = host_b.start(Serfling, "b", join_flags);
    b.wait_for_log("Join failed");
    host_b.namespace.ip("address add 10.0.0.9/24 dev eth0");
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b]);
    wait_until("a lists b's new address", TEST_TIMEOUT, &[&a, &b], || {
        a.run_cli("members").contains("10.0.0.9:7946")
    });
}

/// Docker gives its bridge the same address on every host, so that address must never be advertised.
#[test]
#[ignore = "needs namespaces"]
fn docker_bridge_is_never_advertised() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    for host in &hosts {
        host.namespace.ip("link add docker0 type bridge");
        host.namespace.ip("address add 172.17.0.1/16 dev docker0");
        host.namespace.ip("link set docker0 up");
    }
    let a = hosts[0].start(Serfling, "a", "");
    let b = hosts[1].start(Serfling, "b", "-join=10.0.0.1");
    let c = hosts[2].start(Serfling, "c", "-join=10.0.0.1");
    let nodes = [&a, &b, &c];
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    hosts[2].namespace.ip("address del 10.0.0.3/24 dev eth0");
    wait_until("c is reported as failed", TEST_TIMEOUT, &nodes, || {
        a.alive_members().len() == 2
    });
    hosts[2].namespace.ip("address add 10.0.0.3/24 dev eth0");
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    let log = c.agent.log();
    assert!(!log.contains("address changed; advertising"), "{log}");
}

/// A USB network adapter is unplugged, plugged in again, and assigned a new address.
#[test]
#[ignore = "needs namespaces"]
fn discovery_resumes_after_interface_is_recreated() {
    let net = Network::new();
    let [host_a, host_b] = net.hosts();
    let a = host_a.start(Serfling, "a", "-discover=x");
    host_a.namespace.ip("link del eth0");
    a.wait_for_log("Discovery is temporarily unavailable");
    net.add_interface(&host_a.namespace, "eth0");
    host_a.namespace.ip("address add 10.0.0.7/24 dev eth0");
    a.wait_for_log("advertising 10.0.0.7");
    let b = host_b.start(Serfling, "b", "-discover=x");
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b]);
}

#[test]
#[ignore = "needs namespaces"]
fn nodes_join_over_link_local_addresses() {
    let net = Network::new();
    let hosts: [_; 2] = net.hosts();
    for (host, ip) in hosts.iter().zip(["fe80::a", "fe80::b"]) {
        host.namespace
            .ip(&format!("-6 address add {ip}/64 dev eth0 nodad"));
    }
    let a = hosts[0].start(Serfling, "a", "-bind=[fe80::a%eth0]:7946");
    let flags = "-bind=[fe80::b%eth0]:7946 -join=[fe80::a%eth0]:7946";
    let b = hosts[1].start(Serfling, "b", flags);
    wait_for_cluster(TEST_TIMEOUT, &[&a, &b]);
    b.run_cli("event hello");
    a.wait_for_log("user-event: hello");
}
