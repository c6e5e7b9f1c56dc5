use std::net::IpAddr;

use rand::SeedableRng;
use rand::rngs::StdRng;
use simple_dns::rdata::{OPT, RData};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE};

use super::{Dns, Source};
use crate::cluster::testing::Fleet;
use crate::model::{Member, MemberStatus, Tags};

fn member(name: &str, addr: &str, tags: &[(&str, &str)]) -> Member {
    let mut all = Tags::new();
    tags.iter().for_each(|(key, value)| all.insert(key, value));
    Member::alive(name, addr.parse().unwrap(), 7946).with_tags(all)
}

/// A cluster of `n1` and these members.
fn cluster(members: impl IntoIterator<Item = Member>) -> Fleet {
    let mut cluster = Fleet::new("n1");
    members.into_iter().for_each(|member| cluster.put(member));
    cluster
}

fn members() -> Fleet {
    let web1 = [("role", "web"), ("port", "80"), ("port_admin", "8080")];
    let web2 = [("Role", "WEB"), ("port", "99999")];
    cluster([
        member("web1", "10.0.0.1", &web1),
        member("Web2.example.com", "10.0.0.2", &web2),
        member("six", "fd00::6", &[("role", "db"), ("dc", "eu.west")]),
        member("my node", "10.0.0.4", &[("note", &"x".repeat(300))]),
        member("gone", "10.0.0.5", &[("role", "web")]).with_status(MemberStatus::Failed),
    ])
}

fn dns() -> Dns {
    Dns::new("serf.", 1, StdRng::from_seed([7; 32])).unwrap()
}

fn question(name: &str, kind: QTYPE) -> Packet<'_> {
    let mut packet = Packet::new_query(42);
    let name = Name::new_unchecked(name);
    packet
        .questions
        .push(Question::new(name, kind, CLASS::IN.into(), false));
    packet
}

fn ask(members: &Fleet, name: &str, kind: TYPE, source: Source) -> Packet<'static> {
    let message = question(name, kind.into()).build_bytes_vec().unwrap();
    let answer = dns().answer(&message, source, members).unwrap();
    let answer: &'static [u8] = answer.leak();
    let answer = Packet::parse(answer).unwrap();
    assert_eq!((answer.id(), answer.questions.len()), (42, 1));
    assert_eq!(
        answer.questions[0].qname.to_string(),
        name,
        "case is preserved"
    );
    answer
}

/// Formats a response as the sorted record data, or as the response code if there are no records.
fn look_up(members: &Fleet, name: &str, kind: TYPE) -> String {
    let answer = ask(members, name, kind, Source::Stream);
    let refused = answer.rcode() == RCODE::Refused;
    let authority = answer
        .name_servers
        .iter()
        .any(|record| matches!(record.rdata, RData::SOA(_)));
    assert_eq!(authority, answer.answers.is_empty() && !refused, "{name}");
    assert_eq!(answer.has_flags(PacketFlag::AUTHORITATIVE_ANSWER), !refused);
    if answer.answers.is_empty() {
        return format!("{:?}", answer.rcode());
    }
    let mut shown: Vec<String> = answer
        .answers
        .iter()
        .map(|record| shown(&record.rdata))
        .collect();
    shown.sort();
    shown.join(" ")
}

fn shown(data: &RData<'_>) -> String {
    match data {
        RData::A(a) => IpAddr::V4(a.address.into()).to_string(),
        RData::AAAA(a) => IpAddr::V6(a.address.into()).to_string(),
        RData::SRV(service) => format!("{}:{}", service.target, service.port),
        RData::PTR(name) => name.0.to_string(),
        RData::TXT(text) => {
            let parts = text.iter_raw().map(|(key, value)| match value {
                Some(value) => [key, b"=", value].concat(),
                None => key.to_vec(),
            });
            String::from_utf8(parts.collect::<Vec<_>>().concat()).unwrap()
        }
        RData::SOA(_) => "the authority".to_owned(),
        other => format!("{other:?}"),
    }
}

#[test]
fn names_resolve_to_live_members() {
    let members = members();
    for (name, kind, expected) in [
        ("web1.node.serf", TYPE::A, "10.0.0.1"),
        ("WEB1.Node.SERF", TYPE::A, "10.0.0.1"),
        ("web2.EXAMPLE.com.node.serf", TYPE::A, "10.0.0.2"),
        ("six.node.serf", TYPE::AAAA, "fd00::6"),
        ("0x6d79206e6f6465.node.serf", TYPE::A, "10.0.0.4"),
        ("0x6d7920.6e6f6465.node.serf", TYPE::A, "10.0.0.4"),
        ("my node.node.serf", TYPE::A, "10.0.0.4"),
        ("web.role.tag.serf", TYPE::A, "10.0.0.1 10.0.0.2"),
        ("eu.west.dc.tag.serf", TYPE::AAAA, "fd00::6"),
        ("all.serf", TYPE::A, "10.0.0.1 10.0.0.2 10.0.0.4 127.0.0.1"),
        ("self.serf", TYPE::A, "127.0.0.1"),
        ("serf", TYPE::SOA, "the authority"),
        (
            "2.0.0.10.in-addr.arpa",
            TYPE::PTR,
            "Web2.example.com.node.serf",
        ),
        (
            "4.0.0.10.in-addr.arpa",
            TYPE::PTR,
            "0x6d79206e6f6465.node.serf",
        ),
        ("six.node.serf", TYPE::TXT, "dc=eu.west role=db"),
        ("_tcp.web.role.tag.serf", TYPE::A, "NoError"),
        // The name exists but has no such record: the other address family, an unused type, or an intermediate name.
        ("six.node.serf", TYPE::A, "NoError"),
        ("web1.node.serf", TYPE::MX, "NoError"),
        ("com.node.serf", TYPE::A, "NoError"),
        ("role.tag.serf", TYPE::A, "NoError"),
        ("serf", TYPE::A, "NoError"),
        // No live member matches.
        ("gone.node.serf", TYPE::A, "NameError"),
        ("web.node.serf", TYPE::A, "NameError"),
        ("cache.role.tag.serf", TYPE::A, "NameError"),
        ("nosuch.tag.serf", TYPE::A, "NameError"),
        ("else.serf", TYPE::A, "NameError"),
        // The name is outside our zones.
        ("example.com", TYPE::A, "Refused"),
        ("notserf", TYPE::A, "Refused"),
        ("in-addr.arpa", TYPE::PTR, "Refused"),
        ("1.5.0.0.10.in-addr.arpa", TYPE::PTR, "Refused"),
        ("a.0.0.10.in-addr.arpa", TYPE::PTR, "Refused"),
    ] {
        assert_eq!(look_up(&members, name, kind), expected, "{name} {kind:?}");
    }
    let long = look_up(&members, "0x6d79206e6f6465.node.serf", TYPE::TXT);
    assert_eq!(long, format!("note={}", "x".repeat(300)));
}

#[test]
fn reverse_lookups_resolve_only_members() {
    let members = members();
    let six = "6.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa";
    let seven = six.replacen('6', "7", 1);
    // Resolvers send non-recursive queries to a delegated server, but some forward queries unchanged.
    for (name, kind, recursion, expected) in [
        ("1.0.0.10.in-addr.arpa", TYPE::PTR, false, "web1.node.serf"),
        ("1.0.0.10.in-addr.arpa", TYPE::PTR, true, "web1.node.serf"),
        (
            "5.0.0.10.in-addr.arpa",
            TYPE::PTR,
            false,
            "NameError 0.0.10.in-addr.arpa",
        ),
        (
            "5.0.0.10.in-addr.arpa",
            TYPE::PTR,
            true,
            "NameError 0.0.10.in-addr.arpa",
        ),
        (
            "1.0.0.10.in-addr.arpa",
            TYPE::A,
            true,
            "NoError 0.0.10.in-addr.arpa",
        ),
        // With QNAME minimization, resolvers query each level between the network and the address (RFC 9156).
        (
            "0.10.in-addr.arpa",
            TYPE::A,
            false,
            "NoError 0.10.in-addr.arpa",
        ),
        (six, TYPE::PTR, true, "six.node.serf"),
        (
            &seven,
            TYPE::PTR,
            true,
            &format!("NameError {}", &seven[2..]),
        ),
        (
            &six[4..],
            TYPE::PTR,
            true,
            &format!("NoError {}", &six[4..]),
        ),
        // Public addresses are resolved elsewhere, unless they were delegated to this server.
        ("8.8.8.8.in-addr.arpa", TYPE::PTR, true, "Refused"),
        ("8.8.8.in-addr.arpa", TYPE::PTR, true, "Refused"),
        (
            "8.8.8.8.in-addr.arpa",
            TYPE::PTR,
            false,
            "NameError 8.8.8.in-addr.arpa",
        ),
    ] {
        let mut packet = question(name, kind.into());
        if recursion {
            packet.set_flags(PacketFlag::RECURSION_DESIRED);
        }
        let message = packet.build_bytes_vec().unwrap();
        let answer = dns().answer(&message, Source::Stream, &members).unwrap();
        let answer = Packet::parse(&answer).unwrap();
        let records = answer.answers.iter().map(|record| shown(&record.rdata));
        let zone = answer
            .name_servers
            .iter()
            .map(|record| record.name.to_string());
        let mut said: Vec<String> = records.chain(zone).collect();
        if answer.answers.is_empty() {
            said.insert(0, format!("{:?}", answer.rcode()));
        }
        assert_eq!(said.join(" "), expected, "{name} {kind:?} {recursion}");
    }
}

#[test]
fn srv_records_take_ports_from_tags() {
    let members = members();
    for (name, expected) in [
        ("web.role.tag.serf", "web1.node.serf:80"),
        ("_admin._tcp.web1.node.serf", "web1.node.serf:8080"),
        // The member has a port for another service, so it does not provide this service.
        ("_http._tcp.web.role.tag.serf", "NoError"),
        // A tag that is not a valid port is ignored.
        ("Web2.example.com.node.serf", "NoError"),
    ] {
        assert_eq!(look_up(&members, name, TYPE::SRV), expected, "{name}");
    }
    let answer = ask(&members, "web1.node.serf", TYPE::SRV, Source::Stream);
    assert_eq!(shown(&answer.additional_records[0].rdata), "10.0.0.1");
    assert_eq!(
        look_up(&members, "_http._tcp.web1.node.serf", TYPE::A),
        "NoError"
    );
}

/// `etcd -discovery-srv` queries for the TLS service first.
#[test]
fn srv_lookup_returns_only_providers_of_the_service() {
    let etcd = [("port", "80"), ("port_etcd-server", "2380"), ("role", "db")];
    let (web, none) = ([("port", "80"), ("role", "db")], [("role", "db")]);
    let mut members = cluster([
        member("a", "10.0.0.1", &web),
        member("b", "10.0.0.2", &etcd),
        member("c", "10.0.0.3", &web),
        member("d", "10.0.0.4", &none),
    ]);
    let ask = |members: &Fleet, name: &str| look_up(members, name, TYPE::SRV);
    assert_eq!(
        ask(&members, "_etcd-server._tcp.all.serf"),
        "b.node.serf:2380"
    );
    let encrypted = "_etcd-server-ssl._tcp.all.serf";
    assert_eq!(ask(&members, encrypted), "a.node.serf:80 c.node.serf:80");
    let with_others = [("port", "80"), ("port_admin", "81")];
    members.put(member("a", "10.0.0.1", &with_others));
    members.put(member("c", "10.0.0.3", &with_others));
    assert_eq!(ask(&members, encrypted), "NoError");
}

/// MongoDB drivers reject servers outside the queried domain, and interpret the domain's TXT records as settings.
#[test]
fn srv_targets_are_within_queried_domain() {
    let tags = [("role", "db"), ("port_mongodb", "27017")];
    let members = cluster([
        member("m1", "10.0.0.1", &tags),
        member("M2.eu", "10.0.0.2", &tags),
    ]);
    let servers = look_up(&members, "_mongodb._tcp.db.role.tag.serf", TYPE::SRV);
    assert_eq!(
        servers,
        "M2.eu.node.db.role.tag.serf:27017 m1.node.db.role.tag.serf:27017"
    );
    for (name, expected) in [
        ("m1.node.db.role.tag.serf", "10.0.0.1"),
        ("m2.EU.node.db.role.tag.serf", "10.0.0.2"),
        ("m3.node.db.role.tag.serf", "NameError"),
    ] {
        assert_eq!(look_up(&members, name, TYPE::A), expected);
    }
    assert_eq!(look_up(&members, "db.role.tag.serf", TYPE::TXT), "NoError");
}

#[test]
fn names_differing_only_in_case_require_hex_form() {
    let mut members = members();
    members.put(member("WEB1", "10.6.6.6", &[]));
    assert_eq!(look_up(&members, "web1.node.serf", TYPE::A), "NoError");
    assert_eq!(
        look_up(&members, "0x77656231.node.serf", TYPE::A),
        "10.0.0.1"
    );
    assert_eq!(
        look_up(&members, "0x57454231.node.serf", TYPE::A),
        "10.6.6.6"
    );
    members.put(member("web1", "10.0.0.1", &[]).with_status(MemberStatus::Failed));
    assert_eq!(look_up(&members, "web1.node.serf", TYPE::A), "NoError");
    // A valid hex name is always decoded, never matched literally.
    members.put(member("0x73697", "10.6.6.6", &[]));
    members.put(member("0x736978", "10.6.6.6", &[]));
    assert_eq!(
        look_up(&members, "0x736978.node.serf", TYPE::AAAA),
        "fd00::6"
    );
}

#[test]
fn response_is_truncated_to_size_limit() {
    let many = (0..9000u32).map(|at| {
        member(
            &format!("m{at}"),
            &IpAddr::V4((at + 1).into()).to_string(),
            &[],
        )
    });
    let members = cluster(many);
    for (source, taken, bytes_max) in [
        (Source::Here, None, 512),
        (Source::Here, Some(8192), 8192),
        (Source::Elsewhere, Some(65_535), 8 * 37),
        (Source::Elsewhere, None, 8 * 26),
        (Source::Elsewhere, Some(4096), 8 * 37),
        (Source::Stream, None, 65_535),
    ] {
        let mut packet = question("all.serf", TYPE::A.into());
        *packet.opt_mut() = taken.map(|taken| OPT {
            opt_codes: vec![],
            udp_packet_size: taken,
            version: 0,
        });
        let message = packet.build_bytes_vec().unwrap();
        let answer = dns().answer(&message, source, &members).unwrap();
        assert!(answer.len() <= bytes_max, "{} bytes", answer.len());
        assert!(
            answer.len() > bytes_max / 2,
            "{} of {bytes_max} bytes",
            answer.len()
        );
        let answer = Packet::parse(&answer).unwrap();
        assert!(answer.has_flags(PacketFlag::TRUNCATION));
        assert_eq!(answer.opt().is_some(), taken.is_some());
    }
}

#[test]
fn truncated_response_has_stable_record_set() {
    let web = |at: u8| {
        let tags = [("role", "web"), ("port", "80")];
        member(&format!("web{at}"), &format!("10.0.0.{at}"), &tags)
    };
    let members = cluster((0..60).map(web));
    let mut dns = dns();
    let mut ask = |taken| {
        let mut packet = question("_http._tcp.web.role.tag.serf", TYPE::SRV.into());
        *packet.opt_mut() = Some(OPT {
            opt_codes: vec![],
            udp_packet_size: taken,
            version: 0,
        });
        let message = packet.build_bytes_vec().unwrap();
        let answer = dns.answer(&message, Source::Here, &members).unwrap();
        // The OPT record must be last, because HAProxy ignores any addresses after it.
        assert_eq!(answer[answer.len() - 11..][..3], [0, 0, 41]);
        let answer = Packet::parse(&answer).unwrap();
        let mut servers: Vec<String> = answer
            .answers
            .iter()
            .map(|record| shown(&record.rdata))
            .collect();
        let order = servers.clone();
        servers.sort();
        (servers, order, answer.additional_records.len())
    };
    for (taken, count) in [(8192, 60), (1232, 24)] {
        let (first, again) = (ask(taken), ask(taken));
        assert_eq!(first.0.len(), count);
        assert_eq!(first.0, again.0);
        assert_ne!(first.1, again.1, "in random order");
    }
    assert_eq!(ask(8192).2, 60, "with their addresses");
}

#[test]
fn name_index_tracks_membership_changes() {
    let mut members = cluster((0..2000).map(|at| member(&format!("M{at}"), "10.1.1.1", &[])));
    let mut dns = dns();
    let mut ask = |members: &Fleet, name: &str| {
        let message = question(name, TYPE::A.into()).build_bytes_vec().unwrap();
        let answer = dns.answer(&message, Source::Stream, members).unwrap();
        let answer = Packet::parse(&answer).unwrap();
        let found = answer.answers.first();
        let found = found.map_or_else(|| format!("{:?}", answer.rcode()), |it| shown(&it.rdata));
        (found, dns.index.has_index())
    };
    // The first query scans all members, and the second builds the index.
    for round in 0..4 {
        for (name, expected) in [("m7.node.serf", "10.1.1.1"), ("x.node.serf", "NameError")] {
            let (found, has_index) = ask(&members, name);
            assert_eq!(found, expected);
            assert!(
                round == 0 || has_index,
                "all are looked at in round {round}"
            );
        }
    }
    members.put(member("x", "10.1.1.2", &[]));
    members.put(member("a.b", "10.1.1.3", &[]));
    members.put(member("m7", "10.6.6.6", &[]));
    for _ in 0..3 {
        for (name, expected) in [
            ("X.node.serf", "10.1.1.2"),
            ("a.B.node.serf", "10.1.1.3"),
            // The first name only has subdomains, and the second is ambiguous.
            ("b.node.serf", "NoError"),
            ("m7.node.serf", "NoError"),
            ("0x4d37.node.serf", "10.1.1.1"),
            ("y.node.serf", "NameError"),
        ] {
            assert_eq!(ask(&members, name).0, expected, "{name}");
        }
    }
    let gone = member("x", "10.1.1.2", &[]).with_status(MemberStatus::Failed);
    members.put(gone);
    for _ in 0..3 {
        assert_eq!(ask(&members, "x.node.serf").0, "NameError");
    }
}

#[test]
fn overlong_query_name_is_ignored() {
    let members = members();
    let header = question("", TYPE::A.into()).build_bytes_vec().unwrap();
    for labels in [127, 128, 32_000] {
        let name = b"\x01a".repeat(labels);
        let message = [&header[..12], &name, &[0, 0, 1, 0, 1]].concat();
        let answer = dns().answer(&message, Source::Stream, &members);
        assert_eq!(answer.is_some(), labels <= 127, "{labels}");
    }
}

#[test]
fn rare_records_are_found_among_many_members() {
    let mut members = members();
    for at in 0..9000 {
        members.put(member(&format!("m{at}"), "10.1.1.1", &[]));
    }
    for (kind, count) in [(TYPE::AAAA, 1), (TYPE::SRV, 1), (TYPE::TXT, 8)] {
        let answer = ask(&members, "all.serf", kind, Source::Here);
        assert_eq!(answer.answers.len(), count, "{kind:?}");
    }
}

#[test]
fn unsupported_dns_requests_are_rejected() {
    let members = members();
    let answer = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut message = question("all.serf", TYPE::A.into())
            .build_bytes_vec()
            .unwrap();
        change(&mut message);
        let answer = dns().answer(&message, Source::Stream, &members)?;
        Some(Packet::parse(&answer).unwrap().rcode())
    };
    assert_eq!(answer(&|_| {}), Some(RCODE::NoError));
    assert_eq!(answer(&|message| message[2] |= 0x80), None, "a response");
    assert_eq!(
        answer(&|message| message[2] |= 5 << 3),
        Some(RCODE::NotImplemented)
    );
    let chaos = |message: &mut Vec<u8>| *message.last_mut().unwrap() = 3;
    assert_eq!(answer(&chaos), Some(RCODE::Refused));
    assert_eq!(answer(&|message| message.truncate(20)), None);
    // `simple_dns` cannot parse a question of unknown type, so check the raw response.
    let mut message = question("all.serf", TYPE::A.into())
        .build_bytes_vec()
        .unwrap();
    message[22..24].copy_from_slice(&[0xfd, 0xe8]);
    let reply = dns().answer(&message, Source::Stream, &members).unwrap();
    assert_eq!(
        (&reply[3..8], &reply[12..message.len()]),
        (&[0, 0, 1, 0, 0][..], &message[12..])
    );
    assert_eq!(answer(&|message| message[12] = 0xc0), None, "a pointer");
    for domain in ["", ".", "a..b", "sérf", &"a".repeat(64), &"a.".repeat(60)] {
        assert!(
            Dns::new(domain, 1, StdRng::from_seed([7; 32])).is_err(),
            "{domain}"
        );
    }
}
