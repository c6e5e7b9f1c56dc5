//! Packet-level tests of multicast DNS, driven by a simulated clock.
//!
//! Packets are built and parsed with `simple_dns`, an independent implementation. A query from port
//! 5353 comes from a full multicast DNS querier. A query from any other port, such as 40000, is a
//! legacy query, whose response echoes the question.

use simple_dns::rdata::{A, AAAA, PTR, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, ResourceRecord, TYPE};

use super::*;

/// A Serf agent's response to a service query, for node `web` of cluster `zz` at 127.0.0.1:17946 on
/// host `vm`.
const SERF_RESPONSE_HEX: &str = "000084000000000400000000085f736572665f7a7a045f746370056c6f63616c00000c000100000078\
    000603776562c00cc02b0021000100000078000a000a0001461a02766d00c043000100010000007800047f000001c02b0010000100000078\
    0012115365726620277a7a2720636c7573746572";
/// A Serf agent's query, as sent by hashicorp/mdns.
const SERF_QUERY_HEX: &str =
    "123400000001000000000000085f736572665f7a7a045f746370056c6f63616c00000c0001";

/// The DNS-SD service of cluster `zz`.
const SERVICE_NAME: &str = "_serf_zz._tcp.local";
/// The TTL of the records that Serf agents and serfling nodes send.
const RECORD_TTL_SECS: u32 = 120;

fn decode_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
    let parse_byte =
        |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    digits.chunks(2).map(parse_byte).collect()
}

fn parse_addr(address: &str) -> SocketAddr {
    address.parse().unwrap()
}

/// The node under test and a simulated clock.
struct Fixture {
    now: Instant,
    mdns: Mdns,
}

impl Fixture {
    /// Creates node `me` of cluster `zz`, starts its first round and discards that round's query.
    fn new() -> Self {
        let now = Instant::now();
        let mdns = Mdns::new(now, "zz", "me", parse_addr("10.0.0.1:7946"), [7; 32]).unwrap();
        let mut fixture = Self { now, mdns };
        fixture.advance_clock(Duration::ZERO);
        assert_eq!(fixture.drain_transmits().len(), 1);
        fixture
    }

    /// Advances the time and fires all timers that are due.
    fn advance_clock(&mut self, duration: Duration) {
        let target_time = self.now + duration;
        while let Some(deadline) = self
            .mdns
            .poll_timeout()
            .filter(|deadline| *deadline <= target_time)
        {
            self.now = self.now.max(deadline);
            self.mdns.handle_timeout(self.now);
        }
        self.now = target_time;
    }

    fn drain_transmits(&mut self) -> Vec<Transmit> {
        std::iter::from_fn(|| self.mdns.poll_transmit()).collect()
    }

    fn drain_discovered(&mut self) -> Vec<SocketAddr> {
        std::iter::from_fn(|| self.mdns.poll_discovered())
            .flatten()
            .collect()
    }

    fn receive(&mut self, socket: SocketKind, from: &str, payload: &[u8]) {
        self.mdns
            .handle_packet(self.now, socket, parse_addr(from), payload);
    }

    /// Delivers a query from `from` on the multicast socket, and drains the node's immediate
    /// responses.
    fn query_and_drain_responses(&mut self, from: &str, packet: &Packet<'_>) -> Vec<Transmit> {
        self.receive(SocketKind::Group, from, &packet.build_bytes_vec().unwrap());
        self.drain_transmits()
    }
}

fn build_query(name: &'static str, qtype: QTYPE) -> Packet<'static> {
    let mut packet = Packet::new_query(9);
    let name = Name::new_unchecked(name);
    packet
        .questions
        .push(Question::new(name, qtype, QCLASS::CLASS(CLASS::IN), false));
    packet
}

fn resource_record<'a>(name: &'a str, rdata: RData<'a>) -> ResourceRecord<'a> {
    ResourceRecord::new(Name::new_unchecked(name), CLASS::IN, RECORD_TTL_SECS, rdata)
}

fn ptr_record(instance: &str) -> ResourceRecord<'_> {
    resource_record(SERVICE_NAME, RData::PTR(PTR(Name::new_unchecked(instance))))
}

fn srv_record<'a>(instance: &'a str, host: &'a str, port: u16) -> ResourceRecord<'a> {
    let target = Name::new_unchecked(host);
    let priority = 0;
    let weight = 0;
    resource_record(
        instance,
        RData::SRV(SRV {
            priority,
            weight,
            port,
            target,
        }),
    )
}

fn address_record<'a>(host: &'a str, ip: &str) -> ResourceRecord<'a> {
    let rdata = match ip.parse().unwrap() {
        std::net::IpAddr::V4(ip) => RData::A(A::from(ip)),
        std::net::IpAddr::V6(ip) => RData::AAAA(AAAA::from(ip)),
    };
    resource_record(host, rdata)
}

fn encode_response(records: Vec<ResourceRecord<'_>>) -> Vec<u8> {
    let mut packet = Packet::new_reply(0);
    packet.answers = records;
    packet.build_bytes_vec_compressed().unwrap()
}

#[test]
fn mdns_query_matches_serf_except_for_id() {
    let now = Instant::now();
    let mut mdns = Mdns::new(now, "zz", "me", parse_addr("10.0.0.1:7946"), [7; 32]).unwrap();
    mdns.handle_timeout(now);
    let transmit = mdns.poll_transmit().unwrap();
    assert_eq!(transmit.to, Destination::MulticastQuery);
    // The first two bytes are the message ID.
    assert_eq!(transmit.payload[2..], decode_hex(SERF_QUERY_HEX)[2..]);
}

#[test]
fn serf_response_yields_node_address_once_per_round() {
    let mut fixture = Fixture::new();
    fixture.receive(
        SocketKind::Query,
        "127.0.0.1:5353",
        &decode_hex(SERF_RESPONSE_HEX),
    );
    assert_eq!(fixture.drain_discovered(), []);
    fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
    assert_eq!(fixture.drain_discovered(), [parse_addr("127.0.0.1:17946")]);
    // A node is reported once per round.
    fixture.receive(
        SocketKind::Group,
        "127.0.0.1:5353",
        &decode_hex(SERF_RESPONSE_HEX),
    );
    fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
    assert_eq!(fixture.drain_discovered(), []);
}

#[test]
fn serf_query_gets_compatible_response() {
    let mut fixture = Fixture::new();
    fixture.receive(
        SocketKind::Group,
        "10.0.0.2:40000",
        &decode_hex(SERF_QUERY_HEX),
    );
    let transmits = fixture.drain_transmits();
    assert_eq!(transmits.len(), 1);
    assert_eq!(
        transmits[0].to,
        Destination::Unicast(parse_addr("10.0.0.2:40000"))
    );
    let response = Packet::parse(&transmits[0].payload).unwrap();
    assert!(response.has_flags(PacketFlag::RESPONSE | PacketFlag::AUTHORITATIVE_ANSWER));
    assert_eq!((response.id(), response.questions.len()), (0x1234, 1));
    // Another serfling node can parse the response.
    let mut peer = Mdns::new(
        fixture.now,
        "zz",
        "other",
        parse_addr("10.0.0.2:1"),
        [8; 32],
    )
    .unwrap();
    peer.handle_timeout(fixture.now);
    peer.handle_packet(
        fixture.now,
        SocketKind::Query,
        parse_addr("10.0.0.1:5353"),
        &transmits[0].payload,
    );
    peer.handle_timeout(fixture.now + REPORT_DEBOUNCE_DELAY);
    assert_eq!(
        peer.poll_discovered(),
        Some(vec![parse_addr("10.0.0.1:7946")])
    );
    let records = response.answers.iter().chain(&response.additional_records);
    let record_types: Vec<TYPE> = records.map(|record| record.rdata.type_code()).collect();
    assert_eq!(record_types, [TYPE::PTR, TYPE::SRV, TYPE::A, TYPE::TXT]);
    let txt = response
        .additional_records
        .iter()
        .find_map(|record| match &record.rdata {
            RData::TXT(txt) => Some(
                txt.iter_raw()
                    .map(|(key, _)| key.to_vec())
                    .collect::<Vec<_>>(),
            ),
            _ => None,
        });
    assert_eq!(txt.unwrap(), [b"Serf 'zz' cluster"]);
}

#[test]
fn queries_return_only_matching_records() {
    for (name, qtype, expected) in [
        ("_serf_zz._tcp.local", QTYPE::ANY, vec![TYPE::PTR]),
        ("_serf_ZZ._tcp.local", TYPE::PTR.into(), vec![]),
        (
            "_services._dns-sd._udp.local",
            TYPE::PTR.into(),
            vec![TYPE::PTR],
        ),
        (
            "me._serf_zz._tcp.local",
            QTYPE::ANY,
            vec![TYPE::SRV, TYPE::A, TYPE::TXT],
        ),
        ("me._serf_zz._tcp.local", TYPE::SRV.into(), vec![TYPE::SRV]),
        ("me._serf_zz._tcp.local", TYPE::TXT.into(), vec![TYPE::TXT]),
        ("me._serf_zz._tcp.local", TYPE::A.into(), vec![TYPE::A]),
        ("me._serf_zz._tcp.local", TYPE::AAAA.into(), vec![]),
        ("_serf_zz._tcp.local", TYPE::SRV.into(), vec![]),
        ("_serf_zzz._tcp.local", TYPE::PTR.into(), vec![]),
        ("you._serf_zz._tcp.local", QTYPE::ANY, vec![]),
        ("local", QTYPE::ANY, vec![]),
    ] {
        let mut fixture = Fixture::new();
        let transmits =
            fixture.query_and_drain_responses("10.0.0.2:40000", &build_query(name, qtype));
        let response = transmits
            .first()
            .map(|transmit| Packet::parse(&transmit.payload).unwrap());
        let records = response.into_iter().flat_map(|response| response.answers);
        let record_types: Vec<TYPE> = records.map(|record| record.rdata.type_code()).collect();
        assert_eq!(record_types, expected, "{name} {qtype:?}");
    }
}

#[test]
fn browser_gets_only_a_unicast_response() {
    for requests_unicast in [false, true] {
        let mut fixture = Fixture::new();
        let mut query = build_query(SERVICE_NAME, TYPE::PTR.into());
        query.questions[0].unicast_response = requests_unicast;
        let mut transmits = fixture.query_and_drain_responses("10.0.0.2:5353", &query);
        fixture.advance_clock(ROUND_DURATION / 2);
        transmits.extend(fixture.drain_transmits());
        assert_eq!(transmits.len(), 1);
        assert_eq!(
            transmits[0].to,
            Destination::Unicast(parse_addr("10.0.0.2:5353"))
        );
        let response = Packet::parse(&transmits[0].payload).unwrap();
        assert_eq!((response.id(), response.questions.len()), (0, 0));
        assert_eq!(response.answers[0].ttl, RECORD_TTL_SECS);
        assert!(!response.answers[0].cache_flush && response.additional_records[0].cache_flush);
    }
}

#[test]
fn known_answers_are_suppressed_until_half_ttl() {
    for (ttl, response_count) in [(RECORD_TTL_SECS, 0), (RECORD_TTL_SECS / 2 - 1, 1)] {
        let mut fixture = Fixture::new();
        let mut packet = build_query(SERVICE_NAME, TYPE::PTR.into());
        let mut known_answer = ptr_record("me._serf_zz._tcp.local");
        known_answer.ttl = ttl;
        packet.answers.push(known_answer);
        assert_eq!(
            fixture
                .query_and_drain_responses("10.0.0.2:40000", &packet)
                .len(),
            response_count,
            "{ttl}"
        );
    }
}

#[test]
fn legacy_response_echoes_only_matching_questions() {
    let mut fixture = Fixture::new();
    let mut packet = build_query(SERVICE_NAME, TYPE::PTR.into());
    // Echoing these 30 unrelated questions would let a spoofed query produce a large response.
    let long_name = ["x"; 120].join(".");
    for type_code in 0..30 {
        let name = Name::new(&long_name).unwrap().into_owned();
        let mut question = packet.questions[0].clone();
        question.qname = name;
        question.qtype = TYPE::Unknown(type_code).into();
        packet.questions.insert(0, question);
    }
    let transmits = fixture.query_and_drain_responses("10.0.0.2:40000", &packet);
    let response = Packet::parse(&transmits[0].payload).unwrap();
    let echoed_names = response
        .questions
        .iter()
        .map(|question| question.qname.to_string());
    assert_eq!(echoed_names.collect::<Vec<_>>(), [SERVICE_NAME]);
    assert!(
        transmits[0].payload.len() < 300,
        "{}",
        transmits[0].payload.len()
    );
}

#[test]
fn unicast_responses_are_rate_limited() {
    let mut fixture = Fixture::new();
    let packet = build_query(SERVICE_NAME, TYPE::PTR.into());
    let count_responses = |fixture: &mut Fixture| {
        let counts = (0..200).map(|_| {
            fixture
                .query_and_drain_responses("10.0.0.2:40000", &packet)
                .len()
        });
        counts.sum::<usize>()
    };
    assert_eq!(
        count_responses(&mut fixture),
        UNICAST_RESPONSES_PER_SECOND_MAX as usize
    );
    // A new rate limiting window starts.
    fixture.now += UNICAST_RATE_WINDOW;
    assert_eq!(
        count_responses(&mut fixture),
        UNICAST_RESPONSES_PER_SECOND_MAX as usize
    );
}

#[test]
fn query_received_on_query_socket_is_ignored() {
    let mut fixture = Fixture::new();
    fixture.receive(
        SocketKind::Query,
        "10.0.0.2:40000",
        &decode_hex(SERF_QUERY_HEX),
    );
    assert_eq!(fixture.drain_transmits(), []);
}

#[test]
fn query_interval_backs_off_to_one_minute() {
    let mut fixture = Fixture::new();
    let start = fixture.now;
    let mut query_times_secs = Vec::new();
    while query_times_secs.len() < 10 {
        fixture.now = fixture.mdns.poll_timeout().unwrap();
        fixture.mdns.handle_timeout(fixture.now);
        query_times_secs.extend(
            fixture
                .drain_transmits()
                .iter()
                .map(|_| (fixture.now - start).as_secs_f64()),
        );
    }
    let mut previous_query_secs = 0.0;
    for (query_secs, expected_interval_secs) in query_times_secs
        .iter()
        .zip([1., 2., 4., 8., 16., 32., 60., 60., 60., 60.])
    {
        // Jitter shortens each interval by up to 10%.
        let interval_secs = query_secs - previous_query_secs;
        assert!(
            (expected_interval_secs * 0.9..=expected_interval_secs).contains(&interval_secs),
            "{query_times_secs:?}"
        );
        previous_query_secs = *query_secs;
    }
}

#[test]
fn instance_without_address_gets_one_follow_up_query() {
    let mut fixture = Fixture::new();
    let packet = encode_response(vec![
        ptr_record("a._serf_zz._tcp.local"),
        // This node itself, and nodes of another service, are ignored.
        ptr_record("me._serf_zz._tcp.local"),
        ptr_record("b._serf_yy._tcp.local"),
    ]);
    fixture.receive(SocketKind::Query, "10.0.0.2:5353", &packet);
    fixture.receive(SocketKind::Query, "10.0.0.2:5353", &packet);
    fixture.advance_clock(ROUND_DURATION / 2);
    let transmits = fixture.drain_transmits();
    assert_eq!(transmits.len(), 1);
    let questions = Packet::parse(&transmits[0].payload).unwrap().questions;
    assert_eq!(questions.len(), 1);
    assert_eq!(questions[0].qname.to_string(), "a._serf_zz._tcp.local");
    let response = encode_response(vec![
        srv_record("a._serf_zz._tcp.local", "host.local", 7),
        address_record("other.local", "10.0.0.8"),
        address_record("host.local", "10.0.0.9"),
    ]);
    fixture.receive(SocketKind::Query, "10.0.0.2:5353", &response);
    fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
    assert_eq!(fixture.drain_discovered(), [parse_addr("10.0.0.9:7")]);
}

#[test]
fn discovery_skips_unjoinable_addresses_and_prefers_local_family() {
    let instance = "a._serf_zz._tcp.local";
    for (port, ips, expected) in [
        (7, vec!["10.0.0.9"], Some("10.0.0.9:7")),
        (7, vec!["fd00::9"], Some("[fd00::9]:7")),
        (7, vec!["fd00::9", "10.0.0.9"], Some("10.0.0.9:7")),
        (0, vec!["10.0.0.9"], None),
        (7, vec!["0.0.0.0"], None),
        (7, vec!["224.0.0.251"], None),
        (7, vec!["fe80::1"], None),
        (7, vec!["fe80::1", "10.0.0.9"], Some("10.0.0.9:7")),
        (7, vec![], None),
    ] {
        let mut fixture = Fixture::new();
        let mut records = vec![srv_record(instance, "h.local", port)];
        records.extend(ips.iter().map(|ip| address_record("h.local", ip)));
        fixture.receive(
            SocketKind::Query,
            "10.0.0.2:5353",
            &encode_response(records),
        );
        fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
        let expected: Vec<SocketAddr> = expected.into_iter().map(parse_addr).collect();
        assert_eq!(fixture.drain_discovered(), expected, "{port} {ips:?}");
    }
}

#[test]
fn cluster_and_node_names_are_case_sensitive() {
    for (instance, discovered_count) in
        [("a._serf_ZZ._tcp.local", 0), ("ME._serf_zz._tcp.local", 1)]
    {
        let mut fixture = Fixture::new();
        let response = encode_response(vec![
            srv_record(instance, "h.local", 7946),
            address_record("h.local", "10.0.0.2"),
        ]);
        fixture.receive(SocketKind::Query, "10.0.0.2:5353", &response);
        fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
        assert_eq!(
            fixture.drain_discovered().len(),
            discovered_count,
            "{instance}"
        );
    }
}

#[test]
fn response_after_round_deadline_is_ignored() {
    let mut fixture = Fixture::new();
    // Skip the initial rounds, which run in quick succession.
    fixture.advance_clock(Duration::from_secs(200));
    fixture.now = fixture.mdns.next_round_at;
    fixture.mdns.handle_timeout(fixture.now);
    fixture.advance_clock(ROUND_DURATION);
    fixture.receive(
        SocketKind::Query,
        "127.0.0.1:5353",
        &decode_hex(SERF_RESPONSE_HEX),
    );
    fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
    assert_eq!(fixture.drain_discovered(), []);
}

#[test]
fn instance_flood_is_capped_per_round() {
    let mut fixture = Fixture::new();
    for index in 0..20_000 {
        let instance = format!("n{index}.{SERVICE_NAME}");
        let records = vec![
            ptr_record(&instance),
            srv_record(&instance, "h.local", 1 + index),
            address_record("h.local", "10.0.0.9"),
        ];
        let packet = encode_response(records);
        fixture.receive(SocketKind::Query, "10.0.0.2:5353", &packet);
    }
    fixture.advance_clock(REPORT_DEBOUNCE_DELAY);
    assert_eq!(fixture.drain_discovered().len(), INSTANCES_PER_ROUND_MAX);
    let round = fixture.mdns.round.as_ref().unwrap();
    assert_eq!(round.instances.len(), INSTANCES_PER_ROUND_MAX);
}

#[test]
fn malformed_mdns_packets_are_ignored() {
    let mut fixture = Fixture::new();
    let valid_response = decode_hex(SERF_RESPONSE_HEX);
    let valid_query = decode_hex(SERF_QUERY_HEX);
    for packet in [&valid_response, &valid_query] {
        for prefix_len in 0..packet.len() {
            fixture.receive(SocketKind::Group, "10.0.0.2:40000", &packet[..prefix_len]);
        }
        // No single-bit flip may cause a panic.
        for bit in 0..packet.len() * 8 {
            let mut mutated = packet.clone();
            mutated[bit / 8] ^= 1 << (bit % 8);
            fixture.receive(SocketKind::Group, "10.0.0.2:40000", &mutated);
        }
    }
    fixture.drain_transmits();
    // A header with inflated counts, a name that points to itself, and an oversized packet.
    let inflated_counts = decode_hex("00008400ffffffffffffffff0000");
    let pointer_loop = decode_hex("000000000001000000000000c00c000c0001");
    for packet in [
        &inflated_counts[..],
        &pointer_loop,
        &[0; PACKET_BYTES_MAX + 1],
    ] {
        fixture.receive(SocketKind::Group, "10.0.0.2:40000", packet);
    }
    assert_eq!(fixture.drain_transmits(), []);
}

#[test]
fn cluster_name_must_form_valid_labels() {
    let start = |cluster: &str| {
        let addr = parse_addr("10.0.0.1:7946");
        Mdns::new(Instant::now(), cluster, "me", addr, [7; 32]).map(drop)
    };
    for cluster in ["", &"x".repeat(58), "a..b", &["x"; 100].join(".")] {
        let validation = start(cluster);
        // As in Serf, a cluster without a name has the service `_serf_`.
        assert_eq!(validation.is_err(), !cluster.is_empty(), "{cluster:?}");
    }
    assert_eq!(start(&"x".repeat(57)), Ok(()));
    assert_eq!(start("a.b"), Ok(()));
}

/// Long names with a common prefix remain distinct, and dots in a name do not split the label.
#[test]
fn node_names_become_distinct_instance_labels() {
    let long_name = |suffix: char| format!("{}{suffix}", "é".repeat(60));
    let mut instance_labels = Vec::new();
    for node in [long_name('a'), long_name('b'), "a.b\\c".to_owned()] {
        let mut mdns = Mdns::new(
            Instant::now(),
            "zz",
            &node,
            parse_addr("10.0.0.1:1"),
            [1; 32],
        )
        .unwrap();
        let packet = build_query(SERVICE_NAME, QTYPE::ANY)
            .build_bytes_vec()
            .unwrap();
        mdns.handle_packet(
            Instant::now(),
            SocketKind::Group,
            parse_addr("10.0.0.2:4"),
            &packet,
        );
        let response = mdns.poll_transmit().unwrap().payload;
        let response = Packet::parse(&response).unwrap();
        let RData::PTR(PTR(instance)) = &response.answers[0].rdata else {
            panic!("{response:?}");
        };
        assert_eq!(instance.get_labels().len(), 4);
        instance_labels.push(instance.get_labels()[0].to_string());
    }
    instance_labels.dedup();
    assert_eq!(instance_labels.len(), 3);
}

#[test]
fn instance_label_has_the_original_bytes_of_the_name() {
    let now = Instant::now();
    let name = b"caf\xe9!";
    let escaped = crate::util::lossless::from_bytes(name);
    let mut mdns = Mdns::new(now, "zz", &escaped, parse_addr("10.0.0.1:1"), [1; 32]).unwrap();
    let query = build_query(SERVICE_NAME, QTYPE::ANY)
        .build_bytes_vec()
        .unwrap();
    mdns.handle_packet(now, SocketKind::Group, parse_addr("10.0.0.2:4"), &query);
    let mut packets = std::iter::from_fn(|| mdns.poll_transmit());
    assert!(packets.any(|packet| {
        packet
            .payload
            .windows(name.len())
            .any(|bytes| bytes == name)
    }));
}

#[test]
fn instances_with_same_address_are_reported_once() {
    let mut fixture = Fixture::new();
    let instances: Vec<String> = (0..16)
        .map(|index| format!("x{index}.{SERVICE_NAME}"))
        .collect();
    for instance in &instances {
        let records = vec![
            ptr_record(instance),
            srv_record(instance, "vm.local", 7946),
            address_record("vm.local", "10.0.0.2"),
        ];
        fixture.receive(
            SocketKind::Group,
            "10.0.0.9:5353",
            &encode_response(records),
        );
    }
    fixture.advance_clock(Duration::from_secs(1));
    assert_eq!(fixture.drain_discovered(), [parse_addr("10.0.0.2:7946")]);
}

#[test]
fn inflated_question_count_is_rejected() {
    let mut packet = decode_hex(SERF_QUERY_HEX);
    assert!(message::decode_message(&packet).is_some());
    // Byte 4 is the high byte of the question count, so the header now lists 256 questions too
    // many.
    packet[4] = 1;
    assert!(message::decode_message(&packet).is_none());
}

#[test]
fn service_name_leaves_space_for_instance_label() {
    // Once `_serf_`, `_tcp`, `local` and an instance label are added, one more byte exceeds the
    // 255-byte limit on names.
    let longest_cluster = ["x".repeat(57), "x".repeat(63), "x".repeat(50)].join(".");
    for (cluster, fits) in [
        (longest_cluster.clone(), true),
        (longest_cluster + "x", false),
    ] {
        assert_eq!(
            message::build_service_name(&cluster).is_ok(),
            fits,
            "{cluster}"
        );
    }
}
