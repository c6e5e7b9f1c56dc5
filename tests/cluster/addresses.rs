//! Compares serfling's listen and advertise addresses with Serf's, in separate network namespaces.
//! Requires util-linux, iproute2, and either root or unprivileged user namespaces.

use std::path::PathBuf;

use crate::common::agent::AgentKind;
use crate::common::namespace::{Namespace, NamespacedAgent};
use crate::common::sockets::listening_addresses;
use crate::common::wait_for;

/// Matches a `tcp6` or `udp6` socket that is bound to `[::]`, in the hexadecimal notation of
/// `/proc/net`.
const IPV6_WILDCARD_PATTERN: &str = "6 00000000000000000000000000000000:";

#[test]
#[ignore = "needs namespaces, serf"]
fn wildcard_binds_match_serf() {
    let namespace = Namespace::new();
    namespace.ip("address add 10.7.7.1/32 dev lo");
    let mut dual_stack_count = 0;
    for (bind_addr, rpc_addr) in [
        ("0.0.0.0", "127.0.0.1:7373"),
        ("0.0.0.0:8946", ":7373"),
        (":7946", "0.0.0.0:7373"),
        ("[::]:7946", "[::]:7373"),
        ("[::]", "[::ffff:0.0.0.0]:7373"),
        ("127.0.0.1", "[::1]:7373"),
        ("[::1]:7946", "[::ffff:127.0.0.1]:7373"),
        ("[::ffff:10.7.7.1]:7946", "localhost:7373"),
    ] {
        let flags = [
            &*format!("-bind={bind_addr}"),
            &format!("-rpc-addr={rpc_addr}"),
        ];
        let [go_serf_listeners, serfling_listeners] = AgentKind::BOTH.map(|kind| {
            let mut agent = NamespacedAgent::spawn(&namespace, kind, &flags);
            assert!(
                agent.wait_until_serving(),
                "{kind:?} {flags:?}: {}",
                agent.log()
            );
            listening_addresses(agent.pid())
        });
        assert_eq!(go_serf_listeners, serfling_listeners, "{flags:?}");
        dual_stack_count += serfling_listeners
            .iter()
            .filter(|address| address.contains(IPV6_WILDCARD_PATTERN))
            .count();
    }
    // Five of the cases bind gossip to a wildcard (TCP and UDP each), and four bind RPC to a
    // wildcard.
    assert_eq!(dual_stack_count, 5 * 2 + 4);

    // Without IPv6 addresses, the sockets still cover both families.
    namespace.run(&[
        "sh",
        "-c",
        "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6",
    ]);
    let [go_serf_listeners, serfling_listeners] = AgentKind::BOTH.map(|kind| {
        let mut agent = NamespacedAgent::spawn(&namespace, kind, &["-rpc-addr=:7373"]);
        assert!(agent.wait_until_serving(), "{kind:?}: {}", agent.log());
        // An IPv4 client of an IPv6 socket is shown with its IPv4 address.
        namespace.run(&[AgentKind::Serfling.binary(), "info"]);
        agent.wait_for_log("agent.ipc: Accepted client: 127.0.0.1:");
        listening_addresses(agent.pid())
    });
    assert_eq!(go_serf_listeners, serfling_listeners);
}

/// Starts an agent in `namespace` and returns the address that it advertises, or `none` if it exits
/// for lack of an address.
fn observe_advertised_ip(kind: AgentKind, namespace: &Namespace, flags: &[&str]) -> String {
    let flags = [&["-node=x"][..], flags].concat();
    let mut agent = NamespacedAgent::spawn(namespace, kind, &flags);
    if agent.wait_until_serving() {
        agent.wait_for_log("EventMemberJoin: x ");
        let log = agent.log();
        let (_, after_name) = log.split_once("EventMemberJoin: x ").unwrap();
        return after_name.split_whitespace().next().unwrap().to_owned();
    }
    let expected_error = match kind {
        AgentKind::GoSerf => "No private IP address found",
        AgentKind::Serfling => "set -advertise=ADDRESS or -bind=ADDRESS",
    };
    let log = agent.log();
    assert!(log.contains(expected_error), "{log}");
    "none".to_owned()
}

/// Only Linux has a routing table in `/proc`, so hiding that directory models the other systems.
#[test]
#[ignore = "needs namespaces"]
fn default_route_is_preferred_without_proc() {
    let namespace = Namespace::new();
    namespace.add_interface("bridge100");
    namespace.add_interface("en0");
    // The bridge has the larger subnet and the lower index, either of which would decide a tie.
    namespace.ip("address add 192.168.139.3/23 dev bridge100");
    namespace.ip("address add 192.168.1.20/24 dev en0");
    namespace.ip("route add default via 192.168.1.1");
    for interface in ["bridge100", "en0"] {
        wait_for("the interface has a carrier", || {
            let link = namespace.ip(&format!("link show {interface}"));
            link.contains("state UP")
        });
    }
    let hide_proc = r#"mount -t tmpfs none /proc && exec "$0" "$@""#;
    let wrapper = ["unshare", "--mount", "sh", "-c", hide_proc];
    let agent =
        NamespacedAgent::spawn_wrapped(&namespace, &wrapper, AgentKind::Serfling, &["-node=x"]);
    agent.wait_for_log("EventMemberJoin: x ");
    let log = agent.log();
    assert!(log.contains("EventMemberJoin: x 192.168.1.20"), "{log}");
}

/// Each case lists the `ip` commands that configure a fresh namespace with the interfaces `v0` and
/// `w0`, and the address that both implementations must choose.
#[test]
#[ignore = "needs namespaces, serf"]
fn advertised_address_matches_serf() {
    for (ip_commands, expected) in [
        // Only the loopback interface.
        ("", "none"),
        ("address add 8.8.4.4/32 dev lo", "none"),
        ("address add 10.1.2.3/32 dev lo", "10.1.2.3"),
        (
            "address add 10.1.2.3/32 dev lo; address add 8.8.4.4/32 dev lo",
            "10.1.2.3",
        ),
        ("-6 address add fd00::7/128 dev lo nodad", "fd00::7"),
        ("-6 address add fe80::7/128 dev lo nodad", "none"),
        // An interface without a default route.
        ("address add 10.1.2.3/24 dev v0", "10.1.2.3"),
        ("address add 8.8.4.4/24 dev v0", "none"),
        ("address add 172.32.3.3/16 dev v0", "none"),
        ("address add 100.64.3.3/16 dev v0", "100.64.3.3"),
        ("address add 198.18.3.3/16 dev v0", "198.18.3.3"),
        ("address add 192.0.2.3/24 dev v0", "none"),
        ("-6 address add fd00::5/64 dev v0 nodad", "fd00::5"),
        ("-6 address add 2600::5/64 dev v0 nodad", "none"),
        (
            "-6 address add 2001:4860::5/64 dev v0 nodad",
            "2001:4860::5",
        ),
        ("-6 address add 2001:db8::5/64 dev v0 nodad", "none"),
        // An interface that is down.
        ("address add 10.1.2.3/24 dev v0; link set v0 down", "none"),
        (
            "address add 10.1.2.3/24 dev v0; link set v0-peer down",
            "10.1.2.3",
        ),
        // Several addresses.
        (
            "address add 10.1.2.3/24 dev lo; address add 192.168.5.5/24 dev v0",
            "10.1.2.3",
        ),
        (
            "address add 192.168.5.5/24 dev v0; address add 10.1.2.3/24 dev w0",
            "192.168.5.5",
        ),
        (
            "address add 192.168.5.5/24 dev w0; address add 10.1.2.3/24 dev v0",
            "10.1.2.3",
        ),
        (
            "address add 192.168.5.5/24 dev v0; address add 10.1.2.3/16 dev w0",
            "10.1.2.3",
        ),
        (
            "-6 address add fd00::5/64 dev v0 nodad; address add 10.1.2.3/24 dev w0",
            "10.1.2.3",
        ),
        (
            "-6 address add fd00::5/96 dev v0 nodad; -6 address add fd01::5/64 dev w0 nodad",
            "fd01::5",
        ),
        (
            "address add 10.1.2.4/24 dev v0 label v0:1; address add 10.1.2.3/24 dev v0",
            "10.1.2.4",
        ),
        // A default route.
        (
            "address add 10.5.5.5/24 dev v0; address add 10.1.2.3/24 dev w0; route add default via 10.1.2.1",
            "10.1.2.3",
        ),
        (
            "address add 10.5.5.5/24 dev v0; address add 10.1.2.3/24 dev w0 label w0:1; route add default via 10.1.2.1",
            "10.1.2.3",
        ),
        (
            "address add 10.5.5.5/24 dev v0; address add 10.1.2.3/24 dev w0; route add default dev w0",
            "10.5.5.5",
        ),
        (
            "address add 10.5.5.5/24 dev v0; address add 10.1.2.3/24 dev w0; \
             route add default via 10.5.5.1 metric 100; route add default via 10.1.2.1 metric 50",
            "10.1.2.3",
        ),
        (
            "address add 10.5.5.5/24 dev v0; address add 10.1.2.3/24 dev w0; \
             route add default dev v0 metric 50; route add default via 10.1.2.1 metric 100",
            "10.1.2.3",
        ),
        (
            "address add 10.5.5.5/24 dev v0; address add 10.1.2.3/24 dev w0; route add default via inet6 fe80::1 dev w0",
            "10.5.5.5",
        ),
        (
            "address add 8.8.4.4/24 dev v0; address add 10.9.9.9/24 dev v0; route add default via 8.8.4.1",
            "10.9.9.9",
        ),
        (
            "address add 8.8.4.4/24 dev v0; address add 10.1.1.1/32 dev lo; route add default via 8.8.4.1",
            "10.1.1.1",
        ),
        (
            "address add 8.8.4.4/24 dev v0; route add default via 8.8.4.1",
            "none",
        ),
        (
            "-6 address add fd00::5/64 dev v0 nodad; address add 8.8.4.4/24 dev v0; \
             address add 10.1.2.3/24 dev w0; route add default via 8.8.4.1",
            "fd00::5",
        ),
        (
            "-6 address add fd00::5/64 dev v0 nodad; -6 address add fd01::5/64 dev w0 nodad; \
             -6 route add default via fd01::1",
            "fd00::5",
        ),
    ] {
        let namespace = Namespace::new();
        namespace.add_interface("v0");
        namespace.add_interface("w0");
        for command in ip_commands
            .split("; ")
            .filter(|command| !command.is_empty())
        {
            namespace.ip(command);
        }
        let [go_serf_addr, serfling_addr] =
            AgentKind::BOTH.map(|kind| observe_advertised_ip(kind, &namespace, &[]));
        // Without a usable address, Serf exits, whereas serfling advertises loopback until a
        // network appears. Treat both as `none`.
        let serfling_addr = if serfling_addr == "127.0.0.1" {
            "none"
        } else {
            &serfling_addr
        };
        assert_eq!(
            [&go_serf_addr, serfling_addr],
            [expected; 2],
            "{ip_commands}"
        );
    }
}

#[test]
#[ignore = "needs namespaces, serf"]
fn explicit_address_is_advertised_even_if_not_private() {
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 10.5.5.5/24 dev v0");
    namespace.ip("address add 10.6.6.6/24 dev v0");
    for (flags, expected) in [
        (&["-bind=127.0.0.1"][..], "127.0.0.1"),
        (&["-bind=[::1]:7946"], "::1"),
        (&["-bind=10.6.6.6"], "10.6.6.6"),
        (&["-bind=[::ffff:10.6.6.6]:7946"], "10.6.6.6"),
        (&["-bind=localhost"], "127.0.0.1"),
        (&["-advertise=8.8.4.4"], "8.8.4.4"),
        (&["-advertise=127.0.0.1"], "127.0.0.1"),
        (&["-iface=lo"], "127.0.0.1"),
        (&["-iface=v0"], "10.5.5.5"),
        (&["-iface=v0", "-bind=10.6.6.6"], "10.6.6.6"),
    ] {
        let advertised = AgentKind::BOTH.map(|kind| observe_advertised_ip(kind, &namespace, flags));
        assert_eq!(advertised, [expected; 2], "{flags:?}");
    }
    // Serf advertises `::` here, which no node can reach.
    for bind_flag in ["-bind=:7946", "-bind=[::]:7946"] {
        assert_eq!(
            observe_advertised_ip(AgentKind::Serfling, &namespace, &[bind_flag]),
            "10.5.5.5"
        );
    }
}

/// Starts an agent in `namespace`, and returns its warnings about the choice of a network.
fn network_warnings(namespace: &Namespace, flags: &[&str]) -> Vec<String> {
    let flags = [&["-node=x"], flags].concat();
    let agent = NamespacedAgent::spawn(namespace, AgentKind::Serfling, &flags);
    agent.wait_for_log("EventMemberJoin: x ");
    let mut warnings = Vec::new();
    for line in agent.log().lines() {
        if line.contains("several private networks") {
            warnings.push(line.to_owned());
        }
    }
    warnings
}

#[test]
#[ignore = "needs namespaces"]
fn host_with_several_networks_warns_unless_address_is_configured() {
    let namespace = Namespace::new();
    for interface in ["eth0", "eth1", "docker0"] {
        namespace.add_interface(interface);
    }
    namespace.ip("address add 10.19.0.5/16 dev eth0");
    // None of these counts as a second private network.
    namespace.ip("address add 10.20.0.5/24 dev eth0 label eth0:1");
    namespace.ip("address add 10.9.9.9/32 dev lo");
    namespace.ip("address add 172.17.0.1/16 dev docker0");
    namespace.ip("address add 8.8.4.4/24 dev eth1");
    namespace.ip("-6 address add fd00::5/64 dev eth1 nodad");
    assert_eq!(network_warnings(&namespace, &[]), [""; 0]);

    namespace.ip("address add 10.135.0.5/24 dev eth1");
    let expected = "(10.19.0.5 on eth0, 10.135.0.5 on eth1), and advertises 10.19.0.5;";
    for flags in [&[][..], &["-bind=0.0.0.0:8946"]] {
        let warnings = network_warnings(&namespace, flags);
        assert_eq!(warnings.len(), 1, "{flags:?}: {warnings:?}");
        assert!(warnings[0].contains(expected), "{warnings:?}");
    }
    for flag in [
        "-advertise=10.135.0.5",
        "-advertise=localhost",
        "-bind=10.135.0.5",
        "-iface=eth1",
    ] {
        assert_eq!(network_warnings(&namespace, &[flag]), [""; 0], "{flag}");
    }
}

/// Two hosts on a direct link without a router have only link-local addresses. Serf fails to start
/// in that case.
#[test]
#[ignore = "needs namespaces"]
fn link_local_address_is_advertised_as_last_resort() {
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 169.254.3.3/16 dev v0");
    for flags in [&[][..], &["-iface=v0"]] {
        assert_eq!(
            observe_advertised_ip(AgentKind::Serfling, &namespace, flags),
            "169.254.3.3"
        );
    }
    namespace.ip("address add 10.1.2.3/24 dev v0");
    assert_eq!(
        observe_advertised_ip(AgentKind::Serfling, &namespace, &[]),
        "10.1.2.3"
    );
}

/// Starts two agents in namespaces that are connected by a veth pair and configured by
/// `ip_commands`. The agents get no address flags. Asserts that they advertise `expected_addrs` and
/// that TCP and UDP work in both directions.
///
/// In each array, the first element is for the seed and the second for the joiner.
fn assert_agents_communicate(
    kinds: [AgentKind; 2],
    ip_commands: [&[&str]; 2],
    seed_addr: &str,
    expected_addrs: [&str; 2],
) {
    let seed_namespace = Namespace::new();
    let joiner_namespace = Namespace::sibling_of(&seed_namespace);
    let joiner_pid = joiner_namespace.holder_pid();
    seed_namespace.ip(&format!(
        "link add wire type veth peer name wire netns {joiner_pid}"
    ));
    let namespaces = [seed_namespace, joiner_namespace];
    for (namespace, commands) in namespaces.iter().zip(ip_commands) {
        namespace.ip("link set wire up");
        for command in commands {
            namespace.ip(command);
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let [seed_events_file, joiner_events_file] =
        ["seed", "joiner"].map(|name| dir.path().join(name));
    let handler_flag =
        |events_file: &PathBuf| format!("-event-handler=user=cat >> {}", events_file.display());
    let mut seed = NamespacedAgent::spawn(
        &namespaces[0],
        kinds[0],
        &["-node=seed", &handler_flag(&seed_events_file)],
    );
    assert!(seed.wait_until_serving(), "{}", seed.log());
    let join_flag = format!("-join={seed_addr}");
    let mut joiner = NamespacedAgent::spawn(
        &namespaces[1],
        kinds[1],
        &[
            "-node=joiner",
            &join_flag,
            &handler_flag(&joiner_events_file),
        ],
    );
    assert!(joiner.wait_until_serving(), "{}", joiner.log());
    for agent in [&seed, &joiner] {
        agent.wait_for_log(&format!("EventMemberJoin: seed {}", expected_addrs[0]));
        agent.wait_for_log(&format!("EventMemberJoin: joiner {}", expected_addrs[1]));
    }
    // The join has exercised TCP. Events exercise UDP.
    for (namespace, events_file, payload) in [
        (&namespaces[0], &joiner_events_file, "from-seed"),
        (&namespaces[1], &seed_events_file, "from-joiner"),
    ] {
        namespace.run(&[AgentKind::Serfling.binary(), "event", "hello", payload]);
        wait_for("the handler receives the event", || {
            std::fs::read_to_string(events_file).is_ok_and(|payloads| payloads.contains(payload))
        });
    }
    for agent in [&seed, &joiner] {
        let log = agent.log();
        assert!(!log.contains("::ffff:"), "{log}");
        // A Serf agent reports a conflict with itself unless its address is echoed in exactly the
        // form that it sent.
        assert!(!log.contains("Conflicting address"), "{log}");
    }
}

/// All pairs of implementations that include serfling.
const KIND_PAIRS: [[AgentKind; 2]; 3] = [
    [AgentKind::Serfling, AgentKind::Serfling],
    [AgentKind::GoSerf, AgentKind::Serfling],
    [AgentKind::Serfling, AgentKind::GoSerf],
];

#[test]
#[ignore = "needs namespaces, serf"]
fn nodes_join_without_default_route() {
    for kinds in KIND_PAIRS {
        let ip_commands: [&[&str]; 2] = [
            &["address add 10.77.0.1/24 dev wire"],
            &["address add 10.77.0.2/24 dev wire"],
        ];
        assert_agents_communicate(kinds, ip_commands, "10.77.0.1", ["10.77.0.1", "10.77.0.2"]);
    }
}

#[test]
#[ignore = "needs namespaces, serf"]
fn nodes_join_on_ipv6_only_network() {
    for kinds in KIND_PAIRS {
        let ip_commands: [&[&str]; 2] = [
            &["-6 address add fd77::1/64 dev wire nodad"],
            &["-6 address add fd77::2/64 dev wire nodad"],
        ];
        assert_agents_communicate(kinds, ip_commands, "[fd77::1]:7946", ["fd77::1", "fd77::2"]);
    }
}

#[test]
#[ignore = "needs namespaces, serf"]
fn ipv4_and_ipv6_nodes_join_each_other() {
    for kinds in KIND_PAIRS {
        // Both nodes are dual-stack, but one advertises IPv4 and the other IPv6.
        let ip_commands: [&[&str]; 2] = [
            &[
                "-6 address add fd77::1/64 dev wire nodad",
                "address add 10.77.0.1/24 dev wire",
            ],
            &[
                "-6 address add fd77::2/64 dev wire nodad",
                "address add 8.8.4.4/32 dev wire",
                "route add 10.77.0.1/32 dev wire",
            ],
        ];
        assert_agents_communicate(
            kinds,
            ip_commands,
            "[fd77::1]:7946",
            ["10.77.0.1", "fd77::2"],
        );
    }
}
