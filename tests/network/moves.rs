//! A machine whose address changes stays a member.

use std::time::Duration;

use crate::common::agent::Kind::{self, Serfling};
use crate::stage::{Host, Network, Node, PATIENCE, together, until};

test_with_and_without_serf!(
    another_address,
    absence,
    another_of_interface,
    another_of_name
);

/// Starts a cluster whose last node has the given flags, changes that node's address to 10.0.0.9, and waits until all members
/// know the new address.
fn change(
    kind: Kind,
    flags: &str,
    prepare: impl Fn(&Network, &Host),
    change: impl Fn(&Network, &Host),
) {
    let net = Network::new();
    let [one, two, three] = net.hosts();
    prepare(&net, &three);
    let a = one.start(Serfling, "a", "");
    let b = two.start(kind, "b", "-join=10.0.0.1");
    let c = three.start(Serfling, "c", &format!("-join=10.0.0.1 {flags}"));
    let all = [&a, &b, &c];
    together(PATIENCE, &all);
    change(&net, &three);
    let knows = |members: String| members.lines().any(|line| line.contains("10.0.0.9:7946"));
    until(
        "all know the new address",
        Duration::from_secs(15),
        &all,
        || {
            all.iter()
                .all(|node| knows(node.ask("members -status=alive")))
        },
    );
    a.wait_log("EventMemberJoin: c 10.0.0.9");
    let log = a.agent.log();
    assert!(log.contains("EventMemberFailed: c 10.0.0.3"), "{log}");
    assert!(!log.contains("EventMemberLeave"), "{log}");
    let moves = c
        .agent
        .log()
        .matches("address changed; advertising")
        .count();
    assert_eq!(moves, 1, "{}", c.agent.log());
}

fn renumber(host: &Host) {
    host.inside.ip("address del 10.0.0.3/24 dev eth0");
    host.inside.ip("address add 10.0.0.9/24 dev eth0");
}

fn another_address(kind: Kind) {
    change(kind, "", |_, _| {}, |_, host| renumber(host));
}

/// A laptop moves to another network. Serf accepts a new address only for a member that has left, and ignores a leave from a
/// failed member.
fn absence(kind: Kind) {
    let net = Network::new();
    let [one, two, three] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(kind, "b", "-join=10.0.0.1");
    let c = three.start(Serfling, "c", "-join=10.0.0.1");
    let all = [&a, &b, &c];
    together(PATIENCE, &all);
    three.inside.ip("link set eth0 down");
    for node in [&a, &b] {
        node.wait_log("EventMemberFailed: c");
    }
    renumber(&three);
    three.inside.ip("link set eth0 up");
    // Push/pull would also spread the new address, but not within this limit.
    until(
        "all know the new address",
        Duration::from_secs(20),
        &all,
        || {
            let knows =
                |node: &&&Node<'_>| node.ask("members -status=alive").contains("10.0.0.9:7946");
            all.iter().filter(knows).count() == 3
        },
    );
}

/// A VPN or another uplink takes over the default route, while the peers stay on the original network.
#[test]
#[ignore = "needs namespaces"]
fn another_route() {
    let prepare = |_: &Network, host: &Host| drop(host.inside.ip("route add default via 10.0.0.2"));
    change(Serfling, "", prepare, |net, host| {
        net.connect(&host.inside, "tun0");
        host.inside.ip("address add 10.8.0.6/16 dev tun0");
        host.inside.ip("route replace default via 10.8.0.1");
        renumber(host);
    });
}

/// The sockets are rebound to the new address too.
fn another_of_interface(kind: Kind) {
    let prepare = |net: &Network, host: &Host| {
        net.connect(&host.inside, "eth1");
        host.inside.ip("address add 10.1.0.3/16 dev eth1");
    };
    change(kind, "-iface=eth0", prepare, |_, host| renumber(host));
}

fn another_of_name(kind: Kind) {
    let prepare = |net: &Network, _: &Host| net.set_name("c.example", "10.0.0.3");
    change(kind, "-advertise=c.example", prepare, |net, host| {
        net.set_name("c.example", "10.0.0.9");
        renumber(host);
    });
}

/// Debian's `/etc/hosts` maps the host name to this loopback address.
#[test]
#[ignore = "needs namespaces"]
fn own_name() {
    let prepare = |net: &Network, _: &Host| net.set_name("c.example", "127.0.1.1");
    change(Serfling, "-advertise=c.example", prepare, |_, host| {
        renumber(host);
    });
}

#[test]
#[ignore = "needs namespaces"]
fn late_network() {
    let net = Network::new();
    let [one, two] = net.hosts();
    let a = one.start(Serfling, "a", "");
    two.inside.ip("address del 10.0.0.2/24 dev eth0");
    let join = "-retry-join=10.0.0.1 -retry-interval=1s";
    let b = two.start(Serfling, "b", join);
    b.wait_log("Join failed");
    two.inside.ip("address add 10.0.0.9/24 dev eth0");
    together(PATIENCE, &[&a, &b]);
    until("a knows its address", PATIENCE, &[&a, &b], || {
        a.ask("members").contains("10.0.0.9:7946")
    });
}

/// Docker gives its bridge the same address on every host, so that address must never be advertised.
#[test]
#[ignore = "needs namespaces"]
fn only_containers() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    for host in &hosts {
        host.inside.ip("link add docker0 type bridge");
        host.inside.ip("address add 172.17.0.1/16 dev docker0");
        host.inside.ip("link set docker0 up");
    }
    let a = hosts[0].start(Serfling, "a", "");
    let b = hosts[1].start(Serfling, "b", "-join=10.0.0.1");
    let c = hosts[2].start(Serfling, "c", "-join=10.0.0.1");
    let all = [&a, &b, &c];
    together(PATIENCE, &all);
    hosts[2].inside.ip("address del 10.0.0.3/24 dev eth0");
    until("c is missed", PATIENCE, &all, || a.alive().len() == 2);
    hosts[2].inside.ip("address add 10.0.0.3/24 dev eth0");
    together(PATIENCE, &all);
    let log = c.agent.log();
    assert!(!log.contains("address changed; advertising"), "{log}");
}

/// A USB network adapter is unplugged, plugged in again, and assigned a new address.
#[test]
#[ignore = "needs namespaces"]
fn discovery_again() {
    let net = Network::new();
    let [one, two] = net.hosts();
    let a = one.start(Serfling, "a", "-discover=x");
    one.inside.ip("link del eth0");
    a.wait_log("Discovery is temporarily unavailable");
    net.connect(&one.inside, "eth0");
    one.inside.ip("address add 10.0.0.7/24 dev eth0");
    a.wait_log("advertising 10.0.0.7");
    let b = two.start(Serfling, "b", "-discover=x");
    together(PATIENCE, &[&a, &b]);
}

#[test]
#[ignore = "needs namespaces"]
fn link_local() {
    let net = Network::new();
    let hosts: [_; 2] = net.hosts();
    for (host, ip) in hosts.iter().zip(["fe80::a", "fe80::b"]) {
        host.inside
            .ip(&format!("-6 address add {ip}/64 dev eth0 nodad"));
    }
    let a = hosts[0].start(Serfling, "a", "-bind=[fe80::a%eth0]:7946");
    let join = "-bind=[fe80::b%eth0]:7946 -join=[fe80::a%eth0]:7946";
    let b = hosts[1].start(Serfling, "b", join);
    together(PATIENCE, &[&a, &b]);
    b.ask("event hello");
    a.wait_log("user-event: hello");
}
