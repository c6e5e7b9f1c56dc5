//! Name and address conflicts between machines.

use crate::common::agent::Kind::{self, Serfling};
use crate::stage::{Network, PATIENCE, together, until};

test_with_and_without_serf!(clone_of_a_member, clone_of_a_newcomer, one_address);

/// Text that a node logs after losing a name conflict.
const LOST: &str = "-node=NAME";

fn clone_of_a_member(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(kind, "b", "-join=10.0.0.1");
    let n = three.start(kind, "n", "-join=10.0.0.1");
    together(PATIENCE, &[&a, &b, &n]);
    let clone = four.start(Serfling, "n", "-join=10.0.0.1");
    until("the clone ends", PATIENCE, &[&n, &clone, &a], || {
        !clone.is_running()
    });
    clone.wait_log(LOST);
    together(PATIENCE, &[&a, &b, &n]);
}

/// No member has had time to probe the name's first owner.
fn clone_of_a_newcomer(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four, five] = net.hosts();
    let a = one.start(Serfling, "a", "");
    let b = two.start(Serfling, "b", "-join=10.0.0.1");
    let c = three.start(Serfling, "c", "-join=10.0.0.1");
    together(PATIENCE, &[&a, &b, &c]);
    let n = four.start(kind, "n", "-join=10.0.0.1");
    let clone = five.start(kind, "n", "-join=10.0.0.1");
    until("the clone ends", PATIENCE, &[&n, &clone, &a], || {
        !clone.is_running()
    });
    together(PATIENCE, &[&a, &b, &c, &n]);
}

/// There are no other members to vote on the conflict.
#[test]
#[ignore = "needs namespaces"]
fn clones_at_once() {
    let net = Network::new();
    let hosts: [_; 3] = net.hosts();
    let join = "-retry-join=10.0.0.1 -retry-join=10.0.0.2 -retry-join=10.0.0.3 -retry-interval=1s";
    let clones = hosts.each_ref().map(|host| host.spawn(Serfling, "n", join));
    let running = || clones.iter().filter(|clone| clone.is_running()).count();
    until("two of the three end", PATIENCE, &clones.each_ref(), || {
        running() == 1
    });
    let said = clones
        .iter()
        .filter(|clone| clone.agent.log().contains(LOST));
    assert_eq!(said.count(), 2);
}

/// Virtual machines behind their hypervisor's NAT often have the same address.
fn one_address(kind: Kind) {
    let net = Network::new();
    let hosts: [_; 2] = net.hosts();
    for host in &hosts {
        host.inside.add_interface("nat");
        host.inside.ip("address add 10.0.2.15/24 dev nat");
        host.inside.ip("route add default via 10.0.2.2");
    }
    let a = hosts[0].start(Serfling, "a", "");
    let b = hosts[1].start(kind, "b", "-retry-join=10.0.0.1 -retry-interval=1s");
    let says = |line: &str| line.contains("10.0.2.15") && line.contains("-iface");
    let count = || a.agent.log().lines().filter(|line| says(line)).count();
    until(
        "it names the address and the flag",
        PATIENCE,
        &[&a, &b],
        || count() > 0,
    );
    assert_eq!(count(), 1);
}
