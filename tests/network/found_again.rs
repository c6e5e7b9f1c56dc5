//! Recovery from outages: whatever separated the parts of a cluster, they converge soon after it ends.

use std::time::Duration;

use crate::common::agent::Kind::{self, Serfling};
use crate::stage::{Network, Node, PATIENCE, together, until};

test_with_and_without_serf!(
    seed_returns,
    ipv6_seed,
    seed_is_replaced,
    halves_that_never_met,
    split,
    long_outage,
    package_upgrade,
    stays_away
);

/// Time limit for convergence once connectivity is restored, with the LAN profile.
pub(crate) const SOON: Duration = Duration::from_secs(15);

/// The seed itself joins nobody.
fn seed_returns(kind: Kind) {
    let net = Network::new();
    let [at_seed, at_a, at_b] = net.hosts();
    let join = "-retry-join=10.0.0.1 -retry-interval=1s";
    let seed = at_seed.start(kind, "seed", "");
    let a = at_a.start(Serfling, "a", join);
    let b = at_b.start(kind, "b", join);
    together(PATIENCE, &[&seed, &a, &b]);
    seed.leave();
    together(PATIENCE, &[&a, &b]);
    let seed = at_seed.start(kind, "seed", "");
    together(SOON, &[&seed, &a, &b]);
}

fn ipv6_seed(kind: Kind) {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    for (number, host) in (1..).zip(&hosts) {
        host.inside.ip("address flush dev eth0");
        let address = format!("address add fd00::{number}/64 dev eth0 nodad");
        host.inside.ip(&address);
    }
    let join = "-retry-join=[fd00::1]:7946 -retry-interval=1s";
    let seed = hosts[0].start(Serfling, "seed", "-bind=[fd00::1]:7946");
    let a = hosts[1].start(Serfling, "a", &format!("-bind=[fd00::2]:7946 {join}"));
    let b = hosts[2].start(kind, "b", &format!("-bind=[fd00::3]:7946 {join}"));
    together(PATIENCE, &[&seed, &a, &b]);
    seed.leave();
    together(PATIENCE, &[&a, &b]);
    let seed = hosts[0].start(kind, "seed", "-bind=[fd00::1]:7946");
    together(SOON, &[&seed, &a, &b]);
}

/// The seed is a host name, which is pointed at a new machine after the old one fails.
fn seed_is_replaced(kind: Kind) {
    let net = Network::new();
    let [at_seed, at_a, at_b, elsewhere] = net.hosts();
    net.set_name("seed.example", "10.0.0.1");
    let join = "-retry-join=seed.example -retry-interval=1s";
    let seed = at_seed.start(Serfling, "seed", "");
    let a = at_a.start(Serfling, "a", join);
    let b = at_b.start(kind, "b", join);
    together(PATIENCE, &[&seed, &a, &b]);
    drop(seed);
    together(PATIENCE, &[&a, &b]);
    net.set_name("seed.example", "10.0.0.4");
    let seed = elsewhere.start(kind, "seed", "");
    until("a finds the seed", SOON, &[&seed, &a, &b], || {
        a.alive().contains("seed")
    });
    // Serf accepts a new address only for a member that it has forgotten, and learns the address by push/pull.
    together(3 * PATIENCE, &[&seed, &a, &b]);
}

/// Each half joins one of the two seeds at startup, so its join succeeds.
fn halves_that_never_met(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four] = net.hosts();
    net.cut(&[&three, &four]);
    let join = "-retry-join=10.0.0.1 -retry-join=10.0.0.3 -retry-interval=1s";
    let a = one.start(Serfling, "a", join);
    let b = two.start(kind, "b", join);
    let c = three.start(Serfling, "c", join);
    let d = four.start(kind, "d", join);
    together(PATIENCE, &[&a, &b]);
    together(PATIENCE, &[&c, &d]);
    // Make sure that no pending join attempt can heal the partition.
    for node in [&a, &b, &c, &d] {
        node.wait_log("agent: Join completed");
    }
    net.heal();
    together(SOON, &[&a, &b, &c, &d]);
}

/// The halves declare each other failed. A long `reconnect_interval` does not delay the first attempts.
fn split(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four] = net.hosts();
    let seldom = net.config(r#"{"reconnect_interval": "1h"}"#);
    let flags = format!("-retry-join=10.0.0.1 {seldom}");
    let a = one.start(Serfling, "a", &flags);
    let b = two.start(kind, "b", &flags);
    let c = three.start(Serfling, "c", &flags);
    let d = four.start(kind, "d", &flags);
    together(PATIENCE, &[&a, &b, &c, &d]);
    net.cut(&[&three, &four]);
    together(PATIENCE, &[&a, &b]);
    together(PATIENCE, &[&c, &d]);
    net.heal();
    together(SOON, &[&a, &b, &c, &d]);
}

/// The halves have forgotten each other when the network heals.
fn long_outage(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four] = net.hosts();
    let short = net.config(r#"{"reconnect_timeout": "1s", "tombstone_timeout": "1s"}"#);
    let flags = format!("-retry-join=10.0.0.1 {short}");
    let a = one.start(Serfling, "a", &flags);
    let b = two.start(kind, "b", &flags);
    let c = three.start(Serfling, "c", &flags);
    let d = four.start(kind, "d", &flags);
    together(PATIENCE, &[&a, &b, &c, &d]);
    net.cut(&[&three, &four]);
    for (node, gone) in [(&a, "c"), (&a, "d"), (&c, "a"), (&c, "b")] {
        node.wait_log(&format!("EventMemberReap: {gone}"));
    }
    // Gossip is still sent to failed members for this long.
    std::thread::sleep(Duration::from_secs(30));
    net.heal();
    // The retries of the seed have backed off by now.
    together(PATIENCE, &[&a, &b, &c, &d]);
}

/// After the restart, every address belongs to a different member of the same cluster.
#[test]
#[ignore = "needs namespaces"]
fn restart_with_rotated_addresses() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    let start = |shift: usize, flags: &str| -> Vec<Node<'_>> {
        let nodes = ["a", "b", "c"];
        let start = |(at, name): (usize, &str)| {
            let flags = format!("-snapshot={} {flags}", net.snapshot(name));
            hosts[(at + shift) % 3].start(Serfling, name, &flags)
        };
        nodes.into_iter().enumerate().map(start).collect()
    };
    let nodes = start(0, "-retry-join=10.0.0.1 -retry-interval=1s");
    together(PATIENCE, &nodes.iter().collect::<Vec<_>>());
    net.kill(&nodes);
    let nodes = start(1, "");
    together(SOON, &nodes.iter().collect::<Vec<_>>());
}

/// Nodes with the packaged configuration were joined manually. A package upgrade stops each with SIGINT and restarts it.
fn package_upgrade(kind: Kind) {
    let net = Network::new();
    let [one, two, three] = net.hosts();
    let packaged = |name: &str| {
        let text = include_str!("../../dist/agent.json");
        net.config(&text.replace("/var/lib/serfling/snapshot", &net.snapshot(name)))
    };
    let a = one.start(Serfling, "a", &packaged("a"));
    let b = two.start(Serfling, "b", &packaged("b"));
    let c = three.start(kind, "c", "");
    a.ask("join 10.0.0.2 10.0.0.3");
    together(PATIENCE, &[&a, &b, &c]);
    a.leave();
    b.leave();
    let a = one.start(Serfling, "a", &packaged("a"));
    let b = two.start(Serfling, "b", &packaged("b"));
    together(SOON, &[&a, &b, &c]);
}

/// Without `rejoin_after_leave`, a node that left does not rejoin, and logs that.
fn stays_away(kind: Kind) {
    let net = Network::new();
    let [one, two, three] = net.hosts();
    let snapshot = format!("-snapshot={}", net.snapshot("a"));
    let b = two.start(kind, "b", "");
    let c = three.start(Serfling, "c", "-join=10.0.0.2");
    // This node must not be a seed, or its peers would rejoin it.
    let a = one.start(Serfling, "a", &format!("-join=10.0.0.2 {snapshot}"));
    together(PATIENCE, &[&a, &b, &c]);
    a.leave();
    together(PATIENCE, &[&b, &c]);
    let a = one.start(Serfling, "a", &snapshot);
    a.wait_log("will not rejoin the 2 nodes in the snapshot");
    let info = a.ask("info");
    assert!(info.contains("snapshot_missing = 2"), "{info}");
}
