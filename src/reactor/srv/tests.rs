//! Tests of the SRV lookup against name servers on real sockets, whose messages come from another
//! DNS library.

use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use simple_dns::rdata::{CNAME, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, RCODE, ResourceRecord};

use super::*;

/// Long enough that a loaded machine causes no timeout.
const PATIENT_TIMEOUTS: [Duration; 2] = [Duration::from_secs(60); 2];

/// Adds records to an empty response. The first argument is the name in the question.
type Zone = fn(&str, &mut Packet<'static>);

fn name(text: &str) -> Name<'static> {
    Name::new_unchecked(text).into_owned()
}

fn record(owner: &str, rdata: RData<'static>) -> ResourceRecord<'static> {
    ResourceRecord::new(name(owner), CLASS::IN, 30, rdata)
}

fn srv(owner: &str, target: &str, port: u16) -> ResourceRecord<'static> {
    let service = SRV {
        priority: 0,
        weight: 0,
        port,
        target: name(target),
    };
    record(owner, RData::SRV(service))
}

fn address(owner: &str, host: u16) -> ResourceRecord<'static> {
    let ip = Ipv4Addr::from_bits(0x0a00_0000 + u32::from(host));
    record(owner, RData::A(ip.into()))
}

/// Builds the response to `query` from a zone.
fn respond(query: &[u8], zone: Zone) -> Packet<'static> {
    let query = Packet::parse(query).unwrap();
    let question = query.questions[0].clone().into_owned();
    let mut response = Packet::new_reply(query.id());
    response.set_flags(PacketFlag::RECURSION_AVAILABLE);
    zone(&question.qname.to_string(), &mut response);
    response.questions.push(question);
    response
}

/// Serves a zone over UDP and TCP until the process exits. Returns the address, and the names asked
/// for over UDP.
fn start_server(zone: Zone) -> (SocketAddr, Arc<Mutex<Vec<String>>>) {
    let bind_both = || {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Some((UdpSocket::bind(listener.local_addr().ok()?).ok()?, listener))
    };
    let (socket, listener) = std::iter::repeat_with(bind_both).flatten().next().unwrap();
    let addr = socket.local_addr().unwrap();
    let names = Arc::<Mutex<Vec<_>>>::default();
    let asked_names = Arc::clone(&names);
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, client)) = socket.recv_from(&mut query) {
            let mut response = respond(&query[..len], zone);
            let asked_name = response.questions[0].qname.to_string();
            asked_names.lock().unwrap().push(asked_name);
            if response.build_bytes_vec().unwrap().len() > 512 {
                response.answers.truncate(1);
                response.additional_records.clear();
                response.set_flags(PacketFlag::TRUNCATION);
            }
            let bytes = response.build_bytes_vec().unwrap();
            socket.send_to(&bytes, client).unwrap();
        }
    });
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut len = [0; 2];
            stream.read_exact(&mut len).unwrap();
            let mut query = vec![0; u16::from_be_bytes(len).into()];
            stream.read_exact(&mut query).unwrap();
            let response = respond(&query, zone).build_bytes_vec_compressed().unwrap();
            let len = u16::try_from(response.len()).unwrap().to_be_bytes();
            stream.write_all(&[&len, &response[..]].concat()).unwrap();
        }
    });
    (addr, names)
}

fn resolver(resolv_conf: &str, servers: &[SocketAddr]) -> StubResolver {
    StubResolver {
        servers: servers.to_vec(),
        round_timeouts: PATIENT_TIMEOUTS,
        ..StubResolver::new(resolv_conf, "")
    }
}

/// Looks up `name`, and returns the targets separated by spaces, or the error message.
fn lookup_text(resolver: StubResolver, name: &str) -> String {
    match resolver.lookup(name) {
        Ok(targets) => Vec::from_iter(targets.iter().map(HostPort::to_string)).join(" "),
        Err(error) => error.to_string(),
    }
}

fn lookup_in(zone: Zone) -> String {
    lookup_text(resolver("", &[start_server(zone).0]), "serf.test")
}

#[test]
fn resolv_conf_is_read_like_the_c_library_reads_it() {
    let resolver = StubResolver::new(
        "# nameserver 10.0.0.9\nnameserver 10.0.0.1 # first\nnameserver dns.example\nnameserver\n\tnameserver ::1\n\
         nameserver 10.0.0.3\nnameserver 10.0.0.4\ndomain old.example\nsearch a.example. b.example ; c.example\n\
         options rotate ndots:2\noptions ndots:x\nsortlist 10.0.0.0",
        "web1.own.example",
    );
    let servers = ["10.0.0.1:53", "[::1]:53", "10.0.0.3:53"];
    assert_eq!(resolver.servers, servers.map(|addr| addr.parse().unwrap()));
    for (name, candidates) in [
        ("x.y", "x.y.a.example x.y.b.example x.y"),
        ("x.y.z", "x.y.z x.y.z.a.example x.y.z.b.example"),
        ("x.", "x"),
    ] {
        assert_eq!(resolver.candidate_names(name).join(" "), candidates);
    }
    let default_servers = StubResolver::new("", "").servers;
    assert_eq!(default_servers, ["127.0.0.1:53".parse().unwrap()]);
}

#[test]
fn search_continues_until_name_has_records() {
    let (server, asked_names) = start_server(|name, response| match name {
        "_gossip._tcp.serf.missing" => *response.rcode_mut() = RCODE::NameError,
        "_gossip._tcp.serf.refused" => *response.rcode_mut() = RCODE::Refused,
        "_gossip._tcp.serf.empty" => {}
        _ => response.answers.push(srv(name, "a.serf.test", 7000)),
    });
    let resolv_conf = "search missing refused empty test later\noptions ndots:5";
    let targets = lookup_text(resolver(resolv_conf, &[server]), "_gossip._tcp.serf");
    assert_eq!(targets, "a.serf.test.:7000");
    assert_eq!(asked_names.lock().unwrap().len(), 4);
}

#[test]
fn targets_use_port_of_record_and_included_addresses() {
    let targets = lookup_in(|alias, response| {
        response.answers = vec![
            record(alias, RData::CNAME(CNAME(name("real.test")))),
            srv("real.test", "a.test", 1),
            srv("real.test", "b.test", 2),
            srv("real.test", "10.0.0.9", 4),
            srv("real.test", "no-port.test", 0),
            srv("real.test", "exec=reboot", 3),
        ];
        let addresses = [("A.test", 1), ("unrelated.test", 2), ("a.test", 3)];
        response.additional_records = addresses.map(|(name, host)| address(name, host)).into();
    });
    assert_eq!(targets, "10.0.0.1:1 10.0.0.3:1 b.test.:2 10.0.0.9:4");
}

#[test]
fn failures_are_explained() {
    let unavailable = lookup_in(|name, response| response.answers.push(srv(name, "", 1)));
    assert_eq!(
        unavailable,
        "lookup serf.test: the SRV records have no usable target"
    );
    assert_eq!(lookup_in(|_, _| {}), "lookup serf.test: no SRV records");
    let failed = lookup_in(|_, response| *response.rcode_mut() = RCODE::ServerFailure);
    assert!(failed.ends_with("responded with SERVFAIL"), "{failed}");
}

#[test]
fn truncated_response_is_fetched_over_tcp_and_limited() {
    let targets = lookup_in(|name, response| {
        let records = (1..=1000).map(|port| srv(name, "a.test", port));
        response.answers.extend(records);
        let records = (1..=1000).map(|host| address("a.test", host));
        response.additional_records.extend(records);
    });
    assert_eq!(targets.split(' ').count(), ADDRESSES_MAX);
}

#[test]
fn spoofed_responses_are_ignored() {
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let other_host = UdpSocket::bind("127.0.0.1:0").unwrap();
    let resolver = resolver("", &[server.local_addr().unwrap()]);
    let lookup = std::thread::spawn(|| lookup_text(resolver, "serf.test"));
    let mut query = [0; 512];
    let (len, client) = server.recv_from(&mut query).unwrap();
    let encode = |zone| respond(&query[..len], zone).build_bytes_vec().unwrap();
    let forged = encode(|name, response| response.answers.push(srv(name, "forged.test", 1)));
    other_host.send_to(&forged, client).unwrap();
    // Change the ID, the response flag, and the first letter of the question.
    for (offset, bit) in [(1, 0x01), (2, 0x80), (13, 0x01)] {
        let mut changed = forged.clone();
        changed[offset] ^= bit;
        server.send_to(&changed, client).unwrap();
    }
    server.send_to(&forged[..5], client).unwrap();
    let genuine = encode(|name, response| response.answers.push(srv(name, "genuine.test", 1)));
    server.send_to(&genuine, client).unwrap();
    assert_eq!(lookup.join().unwrap(), "genuine.test.:1");
}

#[test]
fn failing_server_is_asked_once_per_lookup() {
    let (failing_server, asked_names) =
        start_server(|_, response| *response.rcode_mut() = RCODE::ServerFailure);
    let (server, _) = start_server(|name, response| {
        let record = (name == "serf").then(|| srv(name, "a.test", 1));
        response.answers.extend(record);
    });
    let resolver = resolver("search a b c", &[failing_server, server]);
    assert_eq!(lookup_text(resolver, "serf"), "a.test.:1");
    assert_eq!(*asked_names.lock().unwrap(), ["serf.a"]);
}

#[test]
fn server_without_recursion_is_skipped() {
    let (referring_server, _) =
        start_server(|_, response| response.remove_flags(PacketFlag::RECURSION_AVAILABLE));
    let (server, _) = start_server(|name, response| response.answers.push(srv(name, "a.test", 1)));
    let targets = lookup_text(resolver("", &[referring_server, server]), "serf.test");
    assert_eq!(targets, "a.test.:1");
    let error = lookup_text(resolver("", &[referring_server]), "serf.test");
    assert!(error.ends_with("offers no recursion"), "{error}");
}

#[test]
fn silent_search_domain_is_skipped_after_two_rounds() {
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let resolver = StubResolver {
        round_timeouts: [Duration::from_millis(10); 2],
        ..resolver("search a b", &[server.local_addr().unwrap()])
    };
    let error = lookup_text(resolver, "serf");
    assert!(error.ends_with("i/o timeout"), "{error}");
    server.set_nonblocking(true).unwrap();
    let mut query = [0; 512];
    let questions = std::iter::from_fn(|| {
        let len = server.recv(&mut query).ok()?;
        let query = Packet::parse(&query[..len]).unwrap();
        Some(query.questions[0].qname.to_string())
    });
    let expected = "serf.a serf.a serf.b serf.b serf serf";
    assert_eq!(Vec::from_iter(questions).join(" "), expected);
}

/// Looks up a name at a server without TCP. `adjust` gets the datagram size that the query
/// advertises with EDNS, and the complete response, which has 40 targets.
fn lookup_without_tcp(adjust: fn(Option<u16>, &mut Packet<'static>)) -> usize {
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let resolver = StubResolver {
        round_timeouts: [Duration::from_secs(5); 2],
        ..resolver("", &[server.local_addr().unwrap()])
    };
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, client)) = server.recv_from(&mut query) {
            let mut response = respond(&query[..len], |name, response| {
                response.answers = Vec::from_iter((1..=40).map(|port| srv(name, "a.test", port)));
            });
            let query = Packet::parse(&query[..len]).unwrap();
            adjust(query.opt().map(|opt| opt.udp_packet_size), &mut response);
            let bytes = response.build_bytes_vec().unwrap();
            server.send_to(&bytes, client).unwrap();
        }
    });
    resolver.lookup("serf.test").unwrap().len()
}

#[test]
fn large_response_needs_no_tcp() {
    let honor_edns = |size: Option<u16>, response: &mut Packet<'static>| {
        if response.build_bytes_vec().unwrap().len() > size.unwrap_or(512).into() {
            response.answers.clear();
            response.set_flags(PacketFlag::TRUNCATION);
        }
    };
    assert_eq!(lookup_without_tcp(honor_edns), 40);
    let reject_edns_and_truncate = |size: Option<u16>, response: &mut Packet<'static>| {
        response.answers.truncate(5);
        response.set_flags(PacketFlag::TRUNCATION);
        if size.is_some() {
            *response = Packet::new_reply(response.id());
            *response.rcode_mut() = RCODE::FormatError;
        }
    };
    assert_eq!(lookup_without_tcp(reject_edns_and_truncate), 5);
}

#[test]
fn use_vc_sends_no_datagram() {
    let (server, asked_names) =
        start_server(|name, response| response.answers.push(srv(name, "a.test", 1)));
    let resolver = resolver("options ndots:1 use-vc", &[server]);
    assert_eq!(lookup_text(resolver, "serf.test"), "a.test.:1");
    assert!(asked_names.lock().unwrap().is_empty());
}

#[test]
fn default_search_domain_is_that_of_the_host() {
    for (host_name, candidates) in [
        ("web1.own.example", "x.own.example x"),
        ("web1", "x"),
        ("web1.", "x"),
    ] {
        let resolver = StubResolver::new("nameserver ::1", host_name);
        assert_eq!(resolver.candidate_names("x").join(" "), candidates);
    }
}

#[test]
fn refusal_needs_no_question() {
    let server = UdpSocket::bind("127.0.0.1:0").unwrap();
    let resolver = resolver("", &[server.local_addr().unwrap()]);
    let lookup = std::thread::spawn(|| lookup_text(resolver, "serf.test"));
    let mut query = [0; 512];
    let (_, client) = server.recv_from(&mut query).unwrap();
    // Without the question, NXDOMAIN is too easy to forge.
    for rcode in [3, 5] {
        let header = [query[0], query[1], 0x81, rcode, 0, 0, 0, 0, 0, 0, 0, 0];
        server.send_to(&header, client).unwrap();
    }
    let error = lookup.join().unwrap();
    assert!(error.ends_with("responded with REFUSED"), "{error}");
}
