//! A hub-and-spoke network, such as a VPN with no routes between its sites.

use std::time::{Duration, Instant};

use crate::common::agent::Kind::{self, Serfling};
use crate::faults::drop_at;
use crate::stage::{Network, PATIENCE, together, until};

test_with_and_without_serf!(star);

/// Push/pull also delivers events, but rarely to all nodes within this time.
const SOON: Duration = Duration::from_secs(8);
/// Enough consecutive deliveries to rule out chance.
const EVENTS: usize = 10;

fn star(kind: Kind) {
    let net = Network::new();
    let hosts: [_; 7] = net.hosts();
    for host in &hosts[1..] {
        drop_at(host, "input", "ip saddr 10.0.0.2-10.0.0.7");
    }
    let mut nodes = vec![hosts[0].start(Serfling, "n0", "")];
    for (at, host) in hosts.iter().enumerate().skip(1) {
        let kind = if at == 1 { kind } else { Serfling };
        nodes.push(host.start(kind, &format!("n{at}"), "-join=10.0.0.1"));
    }
    let all: Vec<_> = nodes.iter().collect();
    together(PATIENCE, &all);
    let (mut sent, mut in_a_row) = (0, 0);
    // The hub learns the topology from the indirect pings that it relays.
    until("events reach all", 3 * PATIENCE, &all, || {
        sent += 1;
        let event = format!("deploy-{sent:03}");
        nodes[1 + sent % 6].ask(&format!("event {event}"));
        let heard = format!("user-event: {event}");
        let is_everywhere = || nodes.iter().all(|node| node.agent.log().contains(&heard));
        let asked = Instant::now();
        while !is_everywhere() && asked.elapsed() < SOON {
            std::thread::sleep(Duration::from_millis(50));
        }
        in_a_row = if is_everywhere() { in_a_row + 1 } else { 0 };
        in_a_row == EVENTS
    });
    // A Serf agent readmits a member only after a push/pull with the hub, and it picks its push/pull peers at random.
    let ours = || (nodes.iter().enumerate()).filter(|(at, _)| *at != 1 || kind == Serfling);
    until("our agents see all", 2 * PATIENCE, &all, || {
        ours().all(|(_, node)| node.alive().len() == nodes.len())
    });
}
