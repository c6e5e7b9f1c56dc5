//! Two clusters never merge, even if one reuses the other's addresses.

use std::time::Duration;

use crate::common::agent::Kind::{self, Serfling};
use crate::stage::{Host, Network, Node, PATIENCE, apart, together};

test_with_and_without_serf!(reused_while_running, reused_before_the_start);

/// Several times the delay before a reconnect to a failed member.
const LONG: Duration = Duration::from_secs(20);

fn reused_while_running(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four, five] = net.hosts();
    let eager = net.config(r#"{"reconnect_interval": "1s"}"#);
    let a = one.start(Serfling, "a", &eager);
    let b = two.start(kind, "b", "-join=10.0.0.1");
    let c = three.start(Serfling, "c", &format!("-join=10.0.0.1 {eager}"));
    together(PATIENCE, &[&a, &b, &c]);
    drop(b);
    together(PATIENCE, &[&a, &c]);
    let x = four.start(Serfling, "x", &eager);
    let y = two.start(kind, "y", "-join=10.0.0.4");
    together(PATIENCE, &[&x, &y]);
    // A member that failed only recently may still be alive, so gossip is still sent to its address.
    let d = five.start(Serfling, "d", "-join=10.0.0.1");
    together(PATIENCE, &[&a, &c, &d]);
    apart(LONG, &[&a, &c, &d], &[&x, &y]);
}

fn reused_before_the_start(kind: Kind) {
    let net = Network::new();
    let [one, two, three, four] = net.hosts();
    let a = start(&net, &one, Serfling, "a", "");
    let b = two.start(kind, "b", "-join=10.0.0.1");
    together(PATIENCE, &[&a, &b]);
    net.kill(&[a]);
    drop(b);
    let x = four.start(Serfling, "x", "");
    let y = two.start(kind, "y", "-join=10.0.0.4");
    together(PATIENCE, &[&x, &y]);
    let a = start(&net, &one, Serfling, "a", "");
    let c = three.start(kind, "c", "-join=10.0.0.1");
    apart(LONG, &[&a, &c], &[&x, &y]);
}

/// Starts a node that has a snapshot.
fn start<'a>(net: &Network, host: &'a Host, kind: Kind, name: &str, join: &str) -> Node<'a> {
    let flags = format!("-snapshot={} {join}", net.snapshot(name));
    host.start(kind, name, &flags)
}

/// One machine of each cluster takes over an address of the other cluster, and all nodes restart from snapshots. Serf joins any
/// node that responds at an address in its snapshot.
#[test]
#[ignore = "needs namespaces"]
fn exchanged() {
    let net = Network::new();
    let [one, two, three, four, five, six] = net.hosts();
    let a = start(&net, &one, Serfling, "a", "");
    let b = start(&net, &two, Serfling, "b", "-join=10.0.0.1");
    let c = start(&net, &three, Serfling, "c", "-join=10.0.0.1");
    let x = start(&net, &four, Serfling, "x", "");
    let y = start(&net, &five, Serfling, "y", "-join=10.0.0.4");
    let z = start(&net, &six, Serfling, "z", "-join=10.0.0.4");
    together(PATIENCE, &[&a, &b, &c]);
    together(PATIENCE, &[&x, &y, &z]);
    net.kill(&[a, b, c]);
    net.kill(&[x, y, z]);
    let a = start(&net, &one, Serfling, "a", "");
    let b = start(&net, &two, Serfling, "b", "");
    let c = start(&net, &four, Serfling, "c", "");
    let x = start(&net, &three, Serfling, "x", "");
    let y = start(&net, &five, Serfling, "y", "");
    let z = start(&net, &six, Serfling, "z", "");
    together(PATIENCE, &[&a, &b, &c]);
    together(PATIENCE, &[&x, &y, &z]);
    apart(LONG, &[&a, &b, &c], &[&x, &y, &z]);
}
