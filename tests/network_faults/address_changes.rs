//! A node stays a member when its host's IP address changes, and its peers learn the new address.

use std::time::Duration;

use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

test_with_and_without_serf!(
    address_change_propagates,
    address_change_while_failed_propagates,
    bound_interface_address_change_propagates,
    advertised_hostname_change_propagates
);

/// Starts a three-node cluster, changes the address of the node `mover` to 10.0.0.9, and asserts
/// that all members learn the new address.
///
/// `prepare_host` sets up the mover's host before any agent starts, `flags` are passed to the
/// mover, and `apply_change` performs the change.
fn assert_address_change_propagates(
    kind: AgentKind,
    flags: &str,
    prepare_host: impl Fn(&Network, &Host),
    apply_change: impl Fn(&Network, &Host),
) {
    let net = Network::new();
    let [seed_host, peer_host, mover_host] = net.hosts();
    prepare_host(&net, &mover_host);
    let seed = seed_host.start(Serfling, "seed", "");
    let peer = peer_host.start(kind, "peer", "-join=10.0.0.1");
    let mover = mover_host.start(Serfling, "mover", &format!("-join=10.0.0.1 {flags}"));
    let nodes = [&seed, &peer, &mover];
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    apply_change(&net, &mover_host);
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
    // Peers report the move as a failure at the old address and a join at the new one.
    seed.wait_for_log("EventMemberJoin: mover 10.0.0.9");
    let log = seed.agent.log();
    assert!(log.contains("EventMemberFailed: mover 10.0.0.3"), "{log}");
    assert!(!log.contains("EventMemberLeave"), "{log}");
    let change_count = mover
        .agent
        .log()
        .matches("address changed; advertising")
        .count();
    assert_eq!(change_count, 1, "{}", mover.agent.log());
}

/// Changes a host's address from 10.0.0.3 to 10.0.0.9.
fn change_host_address(host: &Host) {
    host.namespace.ip("address del 10.0.0.3/24 dev eth0");
    host.namespace.ip("address add 10.0.0.9/24 dev eth0");
}

fn address_change_propagates(kind: AgentKind) {
    assert_address_change_propagates(kind, "", |_, _| {}, |_, host| change_host_address(host));
}

/// A laptop goes offline, is declared failed, and returns with a new address. This case is hard
/// because Serf accepts a new address only for a member that has left, and ignores a leave from a
/// failed member.
fn address_change_while_failed_propagates(kind: AgentKind) {
    let net = Network::new();
    let [seed_host, peer_host, mover_host] = net.hosts();
    let seed = seed_host.start(Serfling, "seed", "");
    let peer = peer_host.start(kind, "peer", "-join=10.0.0.1");
    let mover = mover_host.start(Serfling, "mover", "-join=10.0.0.1");
    let nodes = [&seed, &peer, &mover];
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    mover_host.namespace.ip("link set eth0 down");
    for node in [&seed, &peer] {
        node.wait_for_log("EventMemberFailed: mover");
    }
    change_host_address(&mover_host);
    mover_host.namespace.ip("link set eth0 up");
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

/// A VPN or another uplink takes over the default route, while the peers stay on the original
/// network.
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

fn advertised_hostname_change_propagates(kind: AgentKind) {
    let prepare_host = |net: &Network, _: &Host| net.set_dns_record("mover.example", "10.0.0.3");
    assert_address_change_propagates(
        kind,
        "-advertise=mover.example",
        prepare_host,
        |net, host| {
            net.set_dns_record("mover.example", "10.0.0.9");
            change_host_address(host);
        },
    );
}

/// Debian's `/etc/hosts` maps the local hostname to 127.0.1.1, which peers cannot reach.
#[test]
#[ignore = "needs namespaces"]
fn loopback_hostname_is_not_advertised() {
    let prepare_host = |net: &Network, _: &Host| net.set_dns_record("mover.example", "127.0.1.1");
    assert_address_change_propagates(
        Serfling,
        "-advertise=mover.example",
        prepare_host,
        |_, host| {
            change_host_address(host);
        },
    );
}

#[test]
#[ignore = "needs namespaces"]
fn hostname_that_turns_loopback_is_not_followed() {
    let net = Network::new();
    let [host] = net.hosts();
    net.set_dns_record("web.example", "10.0.0.1");
    let node = host.start(Serfling, "web", "-advertise=web.example");
    net.set_dns_record("web.example", "127.0.1.1");
    // Any address change triggers a lookup.
    host.namespace.ip("address add 10.0.0.9/24 dev eth0");
    node.wait_for_log(" advertising ");
    let members = node.run_cli("members");
    assert!(members.contains("10.0.0.1:7946"), "{members}");
}

#[test]
#[ignore = "needs namespaces"]
fn agent_joins_once_network_is_up() {
    let net = Network::new();
    let [seed_host, joiner_host] = net.hosts();
    let seed = seed_host.start(Serfling, "seed", "");
    joiner_host.namespace.ip("address del 10.0.0.2/24 dev eth0");
    let join_flags = "-retry-join=10.0.0.1 -retry-interval=1s";
    let joiner = joiner_host.start(Serfling, "joiner", join_flags);
    joiner.wait_for_log("Join failed");
    joiner_host.namespace.ip("address add 10.0.0.9/24 dev eth0");
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &joiner]);
    wait_until(
        "the seed lists the joiner's new address",
        TEST_TIMEOUT,
        &[&seed, &joiner],
        || seed.run_cli("members").contains("10.0.0.9:7946"),
    );
}

/// A public address connects the node to its seed, but is not advertised automatically.
#[test]
#[ignore = "needs namespaces"]
fn node_without_address_to_advertise_stays_alone() {
    let net = Network::new();
    let [seed_host, joiner_host] = net.hosts();
    seed_host
        .namespace
        .ip("address add 203.0.113.1/24 dev eth0");
    let seed = seed_host.start(Serfling, "seed", "");
    joiner_host.namespace.ip("address del 10.0.0.2/24 dev eth0");
    let joiner = joiner_host.start(Serfling, "joiner", "-retry-join=203.0.113.1");
    joiner_host
        .namespace
        .ip("address add 203.0.113.2/24 dev eth0");
    for (host, target) in [(&joiner_host, "203.0.113.1"), (&seed_host, "203.0.113.2")] {
        let mut join = host.namespace.command(&[Serfling.binary(), "join", target]);
        let output = join.output().unwrap();
        assert!(!output.status.success(), "{output:?}");
    }
    joiner.wait_for_log("to use a public address, set advertise or bind");

    joiner_host.namespace.ip("address add 10.0.0.2/24 dev eth0");
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &joiner]);
    let log = seed.agent.log();
    assert!(!log.contains("joiner 127.0.0.1"), "{log}");
}

/// Docker gives its bridge the same address on every host, so that address must never be
/// advertised.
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
    let seed = hosts[0].start(Serfling, "seed", "");
    let peer = hosts[1].start(Serfling, "peer", "-join=10.0.0.1");
    let offline_node = hosts[2].start(Serfling, "offline", "-join=10.0.0.1");
    let nodes = [&seed, &peer, &offline_node];
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    hosts[2].namespace.ip("address del 10.0.0.3/24 dev eth0");
    wait_until(
        "the offline node is reported as failed",
        TEST_TIMEOUT,
        &nodes,
        || seed.alive_members().len() == 2,
    );
    hosts[2].namespace.ip("address add 10.0.0.3/24 dev eth0");
    wait_for_cluster(TEST_TIMEOUT, &nodes);
    let log = offline_node.agent.log();
    assert!(!log.contains("address changed; advertising"), "{log}");
}

/// A USB network adapter is unplugged, plugged in again, and assigned a new address.
#[test]
#[ignore = "needs namespaces"]
fn discovery_resumes_after_interface_is_recreated() {
    let net = Network::new();
    let [replugged_host, peer_host] = net.hosts();
    let replugged = replugged_host.start(Serfling, "replugged", "-discover=x");
    replugged_host.namespace.ip("link del eth0");
    replugged.wait_for_log("Discovery is temporarily unavailable");
    net.add_interface(&replugged_host.namespace, "eth0");
    replugged_host
        .namespace
        .ip("address add 10.0.0.7/24 dev eth0");
    replugged.wait_for_log("advertising 10.0.0.7");
    let peer = peer_host.start(Serfling, "peer", "-discover=x");
    wait_for_cluster(TEST_TIMEOUT, &[&replugged, &peer]);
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
    let seed = hosts[0].start(Serfling, "seed", "-bind=[fe80::a%eth0]:7946");
    let flags = "-bind=[fe80::b%eth0]:7946 -join=[fe80::a%eth0]:7946";
    let joiner = hosts[1].start(Serfling, "joiner", flags);
    wait_for_cluster(TEST_TIMEOUT, &[&seed, &joiner]);
    joiner.run_cli("event hello");
    seed.wait_for_log("user-event: hello");
}
