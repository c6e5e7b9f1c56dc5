//! mDNS discovery between Serf and serfling agents, on the loopback interface and across network
//! namespaces. The namespace tests require util-linux, iproute2, and either root or unprivileged
//! user namespaces.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, AgentKind};
use crate::common::process::new_command;
use crate::common::veth::VethPair;
use crate::common::wait_for;
use simple_dns::rdata::{PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, QCLASS, QTYPE, Question, ResourceRecord};
use socket2::{Domain, Socket, Type};

/// The IPv4 multicast group and port of mDNS (RFC 6762).
const MDNS_GROUP_ADDR: &str = "224.0.0.251:5353";
/// An arbitrary DNS message ID.
const QUERY_ID: u16 = 77;

#[test]
#[ignore = "needs namespaces, serf"]
fn serf_discovers_running_serfling() {
    let pair = VethPair::new();
    let serfling = pair.start_agent(0, AgentKind::Serfling, &[]);
    serfling.wait_for_log("Starting mDNS listener on interface end0");
    serfling.wait_for_member_count(1);
    let go_serf = pair.start_agent(1, AgentKind::GoSerf, &[]);
    // Serf joins itself and the serfling agent, in one attempt or two.
    wait_for("Serf has joined two hosts", || {
        let log = go_serf.log();
        let join_messages = log.split("agent.mdns: Joined ").skip(1);
        let joined_counts =
            join_messages.filter_map(|suffix| suffix.split(' ').next()?.parse::<u32>().ok());
        joined_counts.sum::<u32>() >= 2
    });
    go_serf.wait_for_member_count(2);
    serfling.wait_for_member_count(2);
}

#[test]
#[ignore = "needs namespaces, serf"]
fn serfling_discovers_running_serf() {
    let pair = VethPair::new();
    let go_serf = pair.start_agent(0, AgentKind::GoSerf, &[]);
    // Serf has found only itself and will not poll again for a minute, so only serfling can
    // initiate the join.
    go_serf.wait_for_log("agent.mdns: Joined 1 hosts");
    let serfling = pair.start_agent(1, AgentKind::Serfling, &[]);
    serfling.wait_for_log("agent.mdns: Joining 10.77.0.1:7946");
    serfling.wait_for_log("agent.mdns: Joined 1 hosts");
    go_serf.wait_for_member_count(2);
}

#[test]
#[ignore = "needs namespaces"]
fn discovery_works_with_either_ip_version() {
    for disable_flag in ["-mdns-disable-ipv4", "-mdns-disable-ipv6"] {
        let pair = VethPair::new();
        let first = pair.start_agent(0, AgentKind::Serfling, &[disable_flag]);
        let second = pair.start_agent(1, AgentKind::Serfling, &[disable_flag]);
        first.wait_for_member_count(2);
        second.wait_for_member_count(2);
    }
}

#[test]
#[ignore = "needs namespaces"]
fn discovery_uses_only_configured_interface() {
    let pair = VethPair::new();
    let loopback_only = pair.start_agent(0, AgentKind::Serfling, &["-mdns-iface=lo"]);
    loopback_only.wait_for_log("Starting mDNS listener on interface lo");
    let observer = pair.start_agent(1, AgentKind::Serfling, &[]);
    // Start a third agent next to the loopback-only agent, as a control. By the time the control is
    // discovered, the loopback-only agent would have been too.
    let control_flags = [
        "-node=control",
        "-bind=10.77.0.1:7950",
        "-rpc-addr=127.0.0.1:7374",
    ];
    let control = pair.start_agent(0, AgentKind::Serfling, &control_flags);
    observer.wait_for_member_count(2);
    drop(control);
    loopback_only.wait_for_member_count(1);
}

/// Sends an mDNS question on the loopback interface. Returns the type and data of each record in
/// the named cluster's response, ignoring TTLs and which section a record is in.
fn query_mdns(cluster_name: &str, name: &str, qtype: QTYPE) -> BTreeSet<String> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket
        .bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())
        .unwrap();
    socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST).unwrap();
    let read_timeout = Duration::from_secs(1);
    socket.set_read_timeout(Some(read_timeout)).unwrap();
    let socket = std::net::UdpSocket::from(socket);
    let mut query = Packet::new_query(QUERY_ID);
    let question = Question::new(
        Name::new_unchecked(name),
        qtype,
        QCLASS::CLASS(CLASS::IN),
        false,
    );
    query.questions.push(question);
    let query_bytes = query.build_bytes_vec().unwrap();
    let mut buf = [0; 9000];
    let mut len = 0;
    // Retry, because Serf accepts RPC clients shortly before it starts its mDNS listener, and
    // agents of other tests may also respond.
    wait_for("an mDNS response", || {
        socket.send_to(&query_bytes, MDNS_GROUP_ADDR).unwrap();
        len = socket.recv(&mut buf).unwrap_or_default();
        let mut windows = buf[..len].windows(cluster_name.len());
        windows.any(|window| window == cluster_name.as_bytes())
    });
    let response = Packet::parse(&buf[..len]).unwrap();
    let records = response.answers.iter().chain(&response.additional_records);
    let descriptions = records.map(|record| match &record.rdata {
        RData::PTR(pointer) => format!("{} PTR {}", record.name, pointer.0),
        // Omit the target hostname, which differs between the implementations.
        RData::SRV(srv) => format!(
            "{} SRV {} {} {}",
            record.name, srv.priority, srv.weight, srv.port
        ),
        RData::A(host) => format!("A {}", Ipv4Addr::from(host.address)),
        RData::TXT(txt) => {
            let strings: Vec<_> = txt
                .iter_raw()
                .map(|(bytes, _)| String::from_utf8_lossy(bytes))
                .collect();
            format!("{} TXT {strings:?}", record.name)
        }
        rdata => format!("{rdata:?}"),
    });
    descriptions.collect()
}

#[test]
#[ignore = "needs serf"]
fn loopback_mdns_records_match_serf_and_nodes_join() {
    let port = crate::common::agent::reserve_port();
    let bind_flag = format!("-bind=127.0.0.1:{port}");
    // Use a cluster name that is unique to this test.
    let cluster_name = format!("test{}", std::process::id());
    let service = format!("_serf_{cluster_name}._tcp.local");
    let instance = format!("n1.{service}");
    let ptr_type = QTYPE::TYPE(simple_dns::TYPE::PTR);
    let questions = [
        (&*service, ptr_type),
        ("_services._dns-sd._udp.local", ptr_type),
        (&*instance, QTYPE::ANY),
    ];
    let discover_flag = format!("-discover={cluster_name}");
    let [go_serf_records, serfling_records] = AgentKind::BOTH.map(|kind| {
        let agent = Agent::start(kind, &[&bind_flag, &discover_flag, "-iface=lo"]);
        let records = questions.map(|(name, qtype)| query_mdns(&cluster_name, name, qtype));
        drop(agent);
        records
    });
    // Serf responds to the service question with four records: PTR, SRV, A and TXT.
    assert_eq!(go_serf_records[0].len(), 4, "{go_serf_records:?}");
    assert_eq!(serfling_records, go_serf_records);

    let start_agent = |node_flag: &str, discover_flag: &str| {
        Agent::start(
            AgentKind::Serfling,
            &[node_flag, discover_flag, "-mdns-iface=lo"],
        )
    };
    let [first, second] =
        ["-node=n1", "-node=n2"].map(|node_flag| start_agent(node_flag, &discover_flag));
    // This agent discovers a different cluster name, and must stay alone.
    let foreign_agent = start_agent("-node=n3", &format!("{discover_flag}x"));
    for agent in [&first, &second] {
        let mut client = agent.raw_client();
        wait_for("two members", || client.fetch_stat("serf", "members") == 2);
    }
    let mut client = foreign_agent.raw_client();
    assert_eq!(client.fetch_stat("serf", "members"), 1);
}

/// Advertises nodes at these local ports over mDNS on the loopback interface, until the test exits.
fn spawn_mdns_advertiser(service: &str, ports: &[u16]) {
    let mut response = Packet::new_reply(0);
    let to_name = |name: &str| Name::new(name).unwrap().into_owned();
    let mut add_record = |name: &str, rdata| {
        let record = ResourceRecord::new(to_name(name), CLASS::IN, 10, rdata);
        response.answers.push(record);
    };
    for port in ports {
        let name = format!("x{port}.{service}");
        add_record(service, RData::PTR(PTR(to_name(&name))));
        let srv = SRV {
            priority: 10,
            weight: 1,
            port: *port,
            target: to_name("host.local"),
        };
        add_record(&name, RData::SRV(srv));
    }
    add_record("host.local", RData::A(Ipv4Addr::LOCALHOST.into()));
    let response = response.build_bytes_vec().unwrap();
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None).unwrap();
    socket.set_multicast_if_v4(&Ipv4Addr::LOCALHOST).unwrap();
    let socket = std::net::UdpSocket::from(socket);
    std::thread::spawn(move || {
        while socket.send_to(&response, MDNS_GROUP_ADDR).is_ok() {
            std::thread::sleep(Duration::from_millis(20));
        }
    });
}

/// Any host on the network can advertise nodes, so spoofed records must not block joins to real
/// nodes.
#[test]
fn unresponsive_discovered_nodes_do_not_delay_join() {
    let cluster_name = format!("silent{}", std::process::id());
    let service = format!("_serf_{cluster_name}._tcp.local");
    let discover_flag = format!("-discover={cluster_name}");
    // These listeners accept connections but never respond.
    let silent_listeners = [(); 16].map(|()| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    let ports = silent_listeners
        .each_ref()
        .map(|listener| listener.local_addr().unwrap().port());
    spawn_mdns_advertiser(&service, &ports);
    let newcomer = Agent::start(
        AgentKind::Serfling,
        &["-node=new", &discover_flag, "-mdns-iface=lo"],
    );
    wait_for("the agent tries the silent nodes", || {
        newcomer.log().contains("agent.mdns: Joining")
    });
    let started_at = Instant::now();
    // This agent does no discovery of its own, so the newcomer has to initiate the join.
    let real_agent = Agent::start(AgentKind::Serfling, &["-node=real"]);
    spawn_mdns_advertiser(&service, &[real_agent.gossip_port]);
    let mut client = newcomer.raw_client();
    wait_for("two members", || client.fetch_stat("serf", "members") == 2);
    let elapsed = started_at.elapsed();
    // A join attempt times out after ten seconds, so waiting for even one silent node would exceed
    // this limit.
    assert!(
        elapsed < Duration::from_secs(9),
        "{elapsed:?}\n{}",
        newcomer.log()
    );
    drop(silent_listeners);
}

#[test]
fn invalid_mdns_options_are_rejected() {
    // With the prefix `_serf_`, this name is one byte longer than a DNS label may be.
    let long_name_flag = format!("-discover={}", "x".repeat(58));
    for (args, expected_error) in [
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
        (&[&long_name_flag], "is not a valid DNS service name"),
    ] {
        let mut command = new_command(AgentKind::Serfling.binary());
        let output = command
            .args(["agent", "-check"])
            .args(args)
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains(expected_error),
            "{args:?}: {stderr}"
        );
    }
}
