//! Discovery by multicast DNS is limited to the networks of its interface.

use crate::common::agent::AgentKind::Serfling;
use crate::testbed::{Network, TEST_TIMEOUT, wait_until};

#[test]
#[ignore = "needs namespaces"]
fn mdns_response_from_another_subnet_is_ignored() {
    let net = Network::new();
    // The outsider shares the bridge, so that it learns the port and the time of each query.
    let host = net.host("10.0.0.1");
    let outsider_host = net.host("10.0.1.1");
    host.namespace.ip("route add default dev eth0");
    outsider_host.namespace.ip("route add default dev eth0");
    let flags = "-discover=web -mdns-disable-ipv6 -log-level=debug";
    let _outsider = outsider_host.start(Serfling, "outsider", flags);
    let node = host.start(Serfling, "node", flags);
    // A join would follow the first response, and precede the second.
    wait_until("two responses are ignored", TEST_TIMEOUT, &[&node], || {
        let log = node.agent.log();
        assert!(!log.contains("agent.mdns: Joining"), "{log}");
        log.matches("agent.mdns: Ignoring 10.0.1.1").count() >= 2
    });
}
