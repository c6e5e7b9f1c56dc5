//! Compares serfling's listen and advertise addresses with Serf's, in separate network namespaces. Requires util-linux,
//! iproute2, and either root or unprivileged user namespaces.

use std::path::PathBuf;

use crate::common::agent::Kind;
use crate::common::namespace::{AgentInside, Namespace};
use crate::common::sockets::listening;
use crate::common::wait_for;

#[test]
#[ignore = "needs namespaces, serf"]
fn wildcard_binds_match_serf() {
    let namespace = Namespace::new();
    namespace.ip("address add 10.7.7.1/32 dev lo");
    let mut both_families = 0;
    for (bind, rpc) in [
        ("0.0.0.0", "127.0.0.1:7373"),
        ("0.0.0.0:8946", ":7373"),
        (":7946", "0.0.0.0:7373"),
        ("[::]:7946", "[::]:7373"),
        ("[::]", "[::ffff:0.0.0.0]:7373"),
        ("127.0.0.1", "[::1]:7373"),
        ("[::1]:7946", "[::ffff:127.0.0.1]:7373"),
        ("[::ffff:10.7.7.1]:7946", "localhost:7373"),
    ] {
        let flags = [&*format!("-bind={bind}"), &format!("-rpc-addr={rpc}")];
        let bound = Kind::BOTH.map(|kind| {
            let mut node = AgentInside::start(&namespace, kind, &flags);
            assert!(node.serves(), "{kind:?} {flags:?}: {}", node.log());
            listening(node.id())
        });
        assert_eq!(bound[0], bound[1], "{flags:?}");
        both_families += bound[1]
            .iter()
            .filter(|address| address.contains("6 00000000000000000000000000000000:"))
            .count();
    }
    // TCP and UDP of five gossip ports, and four RPC ports.
    assert_eq!(both_families, 14);

    // Without IPv6 addresses, the sockets still cover both families.
    namespace.run(&[
        "sh",
        "-c",
        "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6",
    ]);
    let bound = Kind::BOTH.map(|kind| {
        let mut node = AgentInside::start(&namespace, kind, &["-rpc-addr=:7373"]);
        assert!(node.serves(), "{kind:?}: {}", node.log());
        // An IPv4 client of an IPv6 socket is shown with its IPv4 address.
        namespace.run(&[Kind::Serfling.program(), "info"]);
        node.wait_log("agent.ipc: Accepted client: 127.0.0.1:");
        listening(node.id())
    });
    assert_eq!(bound[0], bound[1]);
}

/// The address that an agent advertises in a namespace, or `none` if it fails to start.
fn announced(kind: Kind, namespace: &Namespace, flags: &[&str]) -> String {
    let flags = [&["-node=x"][..], flags].concat();
    let mut node = AgentInside::start(namespace, kind, &flags);
    if node.serves() {
        node.wait_log("EventMemberJoin: x ");
        let log = node.log();
        let (_, rest) = log.split_once("EventMemberJoin: x ").unwrap();
        return rest.split_whitespace().next().unwrap().to_owned();
    }
    let expected = match kind {
        Kind::Reference => "No private IP address found",
        Kind::Serfling => "set -advertise=ADDRESS or -bind=ADDRESS",
    };
    let log = node.log();
    assert!(log.contains(expected), "{log}");
    "none".to_owned()
}

#[test]
#[ignore = "needs namespaces, serf"]
fn advertised_address_matches_serf() {
    for (setting, expected) in [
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
        for command in setting.split("; ").filter(|command| !command.is_empty()) {
            namespace.ip(command);
        }
        let [theirs, ours] = Kind::BOTH.map(|kind| announced(kind, &namespace, &[]));
        // Without a network, Serf exits, whereas serfling waits for one.
        let ours = if ours == "127.0.0.1" { "none" } else { &ours };
        assert_eq!([&theirs, ours], [expected; 2], "{setting}");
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
        let announced = Kind::BOTH.map(|kind| announced(kind, &namespace, flags));
        assert_eq!(announced, [expected; 2], "{flags:?}");
    }
    // Serf advertises `::` here, which no node can reach.
    for flags in ["-bind=:7946", "-bind=[::]:7946"] {
        assert_eq!(announced(Kind::Serfling, &namespace, &[flags]), "10.5.5.5");
    }
}

/// Two hosts on a direct link without a router have only link-local addresses. Serf fails to start in that case.
#[test]
#[ignore = "needs namespaces"]
fn link_local_address_is_advertised_as_last_resort() {
    let namespace = Namespace::new();
    namespace.add_interface("v0");
    namespace.ip("address add 169.254.3.3/16 dev v0");
    for flags in [&[][..], &["-iface=v0"]] {
        assert_eq!(announced(Kind::Serfling, &namespace, flags), "169.254.3.3");
    }
    namespace.ip("address add 10.1.2.3/24 dev v0");
    assert_eq!(announced(Kind::Serfling, &namespace, &[]), "10.1.2.3");
}

/// Starts two agents with default flags, apart from names and a join, in namespaces with the given addresses. Checks that TCP
/// and UDP work in both directions.
fn find_each_other(kinds: [Kind; 2], settings: [&[&str]; 2], join: &str, announced: [&str; 2]) {
    let first = Namespace::new();
    let second = Namespace::beside(&first);
    let other = second.id();
    first.ip(&format!(
        "link add wire type veth peer name wire netns {other}"
    ));
    let ends = [first, second];
    for (end, commands) in ends.iter().zip(settings) {
        end.ip("link set wire up");
        for command in commands {
            end.ip(command);
        }
    }
    let folder = tempfile::tempdir().unwrap();
    let [heard_one, heard_two] = ["one", "two"].map(|name| folder.path().join(name));
    let handler = |heard: &PathBuf| format!("-event-handler=user=cat >> {}", heard.display());
    let mut one = AgentInside::start(&ends[0], kinds[0], &["-node=one", &handler(&heard_one)]);
    assert!(one.serves(), "{}", one.log());
    let join = format!("-join={join}");
    let mut two = AgentInside::start(
        &ends[1],
        kinds[1],
        &["-node=two", &join, &handler(&heard_two)],
    );
    assert!(two.serves(), "{}", two.log());
    for node in [&one, &two] {
        node.wait_log(&format!("EventMemberJoin: one {}", announced[0]));
        node.wait_log(&format!("EventMemberJoin: two {}", announced[1]));
    }
    // Events travel in packets.
    for (end, heard, payload) in [
        (&ends[0], &heard_two, "from-one"),
        (&ends[1], &heard_one, "from-two"),
    ] {
        end.run(&[Kind::Serfling.program(), "event", "hello", payload]);
        wait_for("the event", || {
            std::fs::read_to_string(heard).is_ok_and(|text| text.contains(payload))
        });
    }
    for node in [&one, &two] {
        let log = node.log();
        assert!(!log.contains("::ffff:"), "{log}");
        // A Serf agent reports a conflict with itself unless its address is echoed in exactly the form that it sent.
        assert!(!log.contains("Conflicting address"), "{log}");
    }
}

/// All pairs of implementations that include serfling.
const PAIRS: [[Kind; 2]; 3] = [
    [Kind::Serfling, Kind::Serfling],
    [Kind::Reference, Kind::Serfling],
    [Kind::Serfling, Kind::Reference],
];

#[test]
#[ignore = "needs namespaces"]
fn nodes_join_without_default_route() {
    for kinds in PAIRS {
        let settings: [&[&str]; 2] = [
            &["address add 10.77.0.1/24 dev wire"],
            &["address add 10.77.0.2/24 dev wire"],
        ];
        find_each_other(kinds, settings, "10.77.0.1", ["10.77.0.1", "10.77.0.2"]);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn nodes_join_on_ipv6_only_network() {
    for kinds in PAIRS {
        let settings: [&[&str]; 2] = [
            &["-6 address add fd77::1/64 dev wire nodad"],
            &["-6 address add fd77::2/64 dev wire nodad"],
        ];
        find_each_other(kinds, settings, "[fd77::1]:7946", ["fd77::1", "fd77::2"]);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn ipv4_and_ipv6_nodes_join_each_other() {
    for kinds in PAIRS {
        // Both nodes are dual-stack, but one advertises IPv4 and the other IPv6.
        let settings: [&[&str]; 2] = [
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
        find_each_other(kinds, settings, "[fd77::1]:7946", ["10.77.0.1", "fd77::2"]);
    }
}
