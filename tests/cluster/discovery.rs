//! mDNS discovery between Serf and serfling agents, on the loopback interface and across network namespaces. The namespace tests
//! require util-linux, iproute2, and either root or unprivileged user namespaces.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, Kind};
use crate::common::wait_for;
use crate::common::wire::Wire;
use simple_dns::rdata::{PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, QCLASS, QTYPE, Question, ResourceRecord};
use socket2::{Domain, Socket, Type};

#[test]
#[ignore = "needs namespaces, serf"]
fn serf_discovers_running_serfling() {
    let wire = Wire::new();
    let ours = wire.start(0, Kind::Serfling, &[]);
    ours.wait_log("Starting mDNS listener on interface end0");
    ours.wait_members(1);
    let reference = wire.start(1, Kind::Reference, &[]);
    // Serf joins itself and the serfling agent, in one attempt or two.
    wait_for("it has joined two hosts", || {
        let log = reference.log();
        let joined = log.split("agent.mdns: Joined ").skip(1);
        let counts = joined.filter_map(|rest| rest.split(' ').next()?.parse::<u32>().ok());
        counts.sum::<u32>() >= 2
    });
    reference.wait_members(2);
    ours.wait_members(2);
}

#[test]
#[ignore = "needs namespaces, serf"]
fn serfling_discovers_running_serf() {
    let wire = Wire::new();
    let reference = wire.start(0, Kind::Reference, &[]);
    // Serf has found only itself and will not poll again for a minute.
    reference.wait_log("agent.mdns: Joined 1 hosts");
    let ours = wire.start(1, Kind::Serfling, &[]);
    ours.wait_log("agent.mdns: Joining 10.77.0.1:7946");
    ours.wait_log("agent.mdns: Joined 1 hosts");
    reference.wait_members(2);
}

#[test]
#[ignore = "needs namespaces"]
fn discovery_works_with_either_ip_version() {
    for without in ["-mdns-disable-ipv4", "-mdns-disable-ipv6"] {
        let wire = Wire::new();
        let one = wire.start(0, Kind::Serfling, &[without]);
        let two = wire.start(1, Kind::Serfling, &[without]);
        one.wait_members(2);
        two.wait_members(2);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn only_the_chosen_interface_is_used() {
    let wire = Wire::new();
    let apart = wire.start(0, Kind::Serfling, &["-mdns-iface=lo"]);
    apart.wait_log("Starting mDNS listener on interface lo");
    let ours = wire.start(1, Kind::Serfling, &[]);
    // Once this third agent is discovered, the loopback-only agent has had just as many chances.
    let third = [
        "-node=third",
        "-bind=10.77.0.1:7950",
        "-rpc-addr=127.0.0.1:7374",
    ];
    let third = wire.start(0, Kind::Serfling, &third);
    ours.wait_members(2);
    drop(third);
    apart.wait_members(1);
}

/// Sends an mDNS question on the loopback interface. Returns the type and data of each record in this cluster's response,
/// ignoring TTL and section.
fn answer(cluster: &str, name: &str, qtype: QTYPE) -> BTreeSet<String> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
        .unwrap();
    socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST).unwrap();
    let moment = Duration::from_secs(1);
    socket.set_read_timeout(Some(moment)).unwrap();
    let socket = std::net::UdpSocket::from(socket);
    let mut query = Packet::new_query(77);
    let question = Question::new(
        Name::new_unchecked(name),
        qtype,
        QCLASS::CLASS(CLASS::IN),
        false,
    );
    query.questions.push(question);
    let question = query.build_bytes_vec().unwrap();
    let (mut buffer, mut length) = ([0; 9000], 0);
    // Serf accepts RPC clients shortly before it starts its mDNS listener. Agents of other tests may also respond.
    wait_for("an answer", || {
        socket.send_to(&question, "224.0.0.251:5353").unwrap();
        length = socket.recv(&mut buffer).unwrap_or_default();
        let mut parts = buffer[..length].windows(cluster.len());
        parts.any(|part| part == cluster.as_bytes())
    });
    let answer = Packet::parse(&buffer[..length]).unwrap();
    let records = answer.answers.iter().chain(&answer.additional_records);
    let describe = records.map(|record| match &record.rdata {
        RData::PTR(pointer) => format!("{} PTR {}", record.name, pointer.0),
        // The target host name differs, so it is omitted.
        RData::SRV(srv) => format!(
            "{} SRV {} {} {}",
            record.name, srv.priority, srv.weight, srv.port
        ),
        RData::A(a) => format!("A {}", Ipv4Addr::from(a.address)),
        RData::TXT(text) => {
            let texts: Vec<_> = text
                .iter_raw()
                .map(|(text, _)| String::from_utf8_lossy(text))
                .collect();
            format!("{} TXT {texts:?}", record.name)
        }
        other => format!("{other:?}"),
    });
    describe.collect()
}

#[test]
#[ignore = "needs serf"]
fn loopback_mdns_records_match_serf_and_nodes_join() {
    let port = crate::common::agent::free_port();
    let bind = format!("-bind=127.0.0.1:{port}");
    // Use a cluster name that is unique to this test.
    let cluster = format!("test{}", std::process::id());
    let service = format!("_serf_{cluster}._tcp.local");
    let node = format!("n1.{service}");
    let pointers = QTYPE::TYPE(simple_dns::TYPE::PTR);
    let questions = [
        (&*service, pointers),
        ("_services._dns-sd._udp.local", pointers),
        (&*node, QTYPE::ANY),
    ];
    let discover = format!("-discover={cluster}");
    let answers = Kind::BOTH.map(|kind| {
        let agent = Agent::start(kind, &[&bind, &discover, "-iface=lo"]);
        let answers = questions.map(|(name, qtype)| answer(&cluster, name, qtype));
        drop(agent);
        answers
    });
    assert_eq!(answers[0][0].len(), 4, "{answers:?}");
    assert_eq!(answers[1], answers[0]);

    let start = |node: &str, discover: &str| {
        Agent::start(Kind::Serfling, &[node, discover, "-mdns-iface=lo"])
    };
    let [one, two] = ["-node=n1", "-node=n2"].map(|node| start(node, &discover));
    // An agent that looks for another cluster.
    let other = start("-node=n3", &format!("{discover}x"));
    for agent in [&one, &two] {
        let mut client = agent.client();
        wait_for("two members", || client.stat("serf", "members") == 2);
    }
    let mut client = other.client();
    assert_eq!(client.stat("serf", "members"), 1);
}

/// Advertises nodes at these local ports over mDNS on the loopback interface, until the test exits.
fn announce(service: &str, ports: &[u16]) {
    let mut reply = Packet::new_reply(0);
    let owned = |name: &str| Name::new(name).unwrap().into_owned();
    let mut add = |name: &str, data| {
        let record = ResourceRecord::new(owned(name), CLASS::IN, 10, data);
        reply.answers.push(record);
    };
    for port in ports {
        let name = format!("x{port}.{service}");
        add(service, RData::PTR(PTR(owned(&name))));
        let srv = SRV {
            priority: 10,
            weight: 1,
            port: *port,
            target: owned("host.local"),
        };
        add(&name, RData::SRV(srv));
    }
    add("host.local", RData::A(Ipv4Addr::LOCALHOST.into()));
    let reply = reply.build_bytes_vec().unwrap();
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST).unwrap();
    let socket = std::net::UdpSocket::from(socket);
    std::thread::spawn(move || {
        while socket.send_to(&reply, "224.0.0.251:5353").is_ok() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
}

/// Any host on the network can advertise nodes.
#[test]
fn unresponsive_discovered_nodes_do_not_delay_join() {
    let cluster = format!("silent{}", std::process::id());
    let service = format!("_serf_{cluster}._tcp.local");
    let discover = format!("-discover={cluster}");
    // These listeners accept connections but never respond.
    let silent = [(); 16].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let ports = silent.each_ref().map(|it| it.local_addr().unwrap().port());
    announce(&service, &ports);
    let new = Agent::start(Kind::Serfling, &["-node=new", &discover, "-mdns-iface=lo"]);
    wait_for("it tries them", || {
        new.log().contains("agent.mdns: Joining")
    });
    let started = Instant::now();
    // This agent does no discovery of its own.
    let real = Agent::start(Kind::Serfling, &["-node=real"]);
    announce(&service, &[real.gossip_port]);
    let mut client = new.client();
    wait_for("two members", || client.stat("serf", "members") == 2);
    let took = started.elapsed();
    // A join attempt times out after ten seconds.
    assert!(took < Duration::from_secs(9), "{took:?}\n{}", new.log());
    drop(silent);
}

#[test]
fn invalid_settings_are_reported() {
    let long = format!("-discover={}", "x".repeat(58));
    for (arguments, expected) in [
        (
            &["-discover=x", "-mdns-iface=nosuch"][..],
            "interface nosuch: no such interface",
        ),
        (
            &["-mdns-iface=lo"],
            "mdns.interface: requires the discover option",
        ),
        (
            &["-discover=x", "-mdns-disable-ipv4", "-mdns-disable-ipv6"],
            "discover requires IPv4 or IPv6, but both are disabled",
        ),
        (
            &["-discover=x", "-mdns-iface=lo", "-mdns-disable-ipv4"],
            "no address of the IP version",
        ),
        (&[&long], "is not a valid DNS service name"),
    ] {
        let mut command = Command::new(Kind::Serfling.program());
        let output = command
            .args(["agent", "-check"])
            .args(arguments)
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(expected),
            "{arguments:?}: {said}"
        );
    }
}
