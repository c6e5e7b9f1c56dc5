//! Doubling cases for DNS and mDNS messages, scaled by the number of labels, questions, records or members.
//!
//! A *doubling case* runs its workload with `n` set to a base size and then to twice that size. The instruction count
//! must grow at most linearly.

use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::dns::{DnsQuerySource, DnsServer};
use serfling::mdns::{Mdns, SocketKind};
use serfling::model::{Member, Tags};

use crate::Case;
use crate::counting::measured;
use crate::node::custom_backend::CustomBackend;

// The low bytes of record type and class codes (RFC 1035 and RFC 2782). The high bytes are zero.
const TYPE_A: u8 = 1;
const TYPE_PTR: u8 = 12;
const TYPE_SRV: u8 = 33;
const CLASS_IN: u8 = 1;

/// The label `a` with its length prefix, which cases repeat to build long names.
const SHORT_LABEL: &[u8] = b"\x01a";
/// `web.role.tag.serf` in wire format, which selects every member with the tag `role=web`.
const WEB_ROLE_NAME: &[u8] = b"\x03web\x04role\x03tag\x04serf";
/// The high byte of the header's flags in a query.
const QUERY_FLAGS: u8 = 0;
/// The high byte of the header's flags in a response, with the QR bit set.
const RESPONSE_FLAGS: u8 = 0x80;
/// A compression pointer to the name in the first question, which follows the 12-byte header.
const FIRST_NAME_POINTER: &[u8] = &[0xc0, 12];

pub(crate) const CASES: &[Case] = &[
    Case::new("dns-labels", 60, |n| {
        measure_lookup(1, &encode_query(&SHORT_LABEL.repeat(n), TYPE_PTR));
    }),
    // Overlong names are invalid and must cost no more than their first 255 bytes.
    Case::new("dns-overlong-name", 16_000, |n| {
        measure_lookup(1, &encode_query(&SHORT_LABEL.repeat(n), TYPE_PTR));
    }),
    Case::new("dns-members", 800, |n| {
        measure_lookup(n, &encode_query(WEB_ROLE_NAME, TYPE_SRV));
    }),
    // More members than fit in one response.
    Case::new("dns-members-truncated", 8000, |n| {
        measure_lookup(n, &encode_query(WEB_ROLE_NAME, TYPE_SRV));
    }),
    Case::new("dns-single-member", 8000, |n| {
        measure_lookup(n, &encode_query(b"\x02n7\x04node\x04serf", TYPE_A));
    }),
    Case::new("mdns-labels", 60, |n| {
        measure_mdns(&[encode_question(&SHORT_LABEL.repeat(n), TYPE_PTR)], &[])
    }),
    Case::new("mdns-questions", 16, |n| {
        let name = SHORT_LABEL.repeat(120);
        measure_mdns(&vec![encode_question(&name, TYPE_PTR); n], &[]);
    }),
    Case::new("mdns-questions-pointers", 16, |n| {
        let compressed_question = [FIRST_NAME_POINTER, &[0, TYPE_PTR, 0, CLASS_IN]].concat();
        let first_question = encode_question(&SHORT_LABEL.repeat(120), TYPE_PTR);
        measure_mdns(
            &[vec![first_question], vec![compressed_question; n]].concat(),
            &[],
        );
    }),
    Case::new("mdns-records", 32, |n| {
        let service_name = b"\x08_serf_zz\x04_tcp\x05local";
        // The SRV data is priority 0, weight 0, port 7946 and a target name. The record adds class IN, a TTL of 9
        // and the data length of 8.
        let srv_data = [&[0, 0, 0, 0, 31, 10], FIRST_NAME_POINTER].concat();
        let record = [
            FIRST_NAME_POINTER,
            &[0, TYPE_SRV, 0, CLASS_IN, 0, 0, 0, 9, 0, 8],
            &srv_data,
        ]
        .concat();
        measure_mdns(&[encode_question(service_name, TYPE_PTR)], &vec![record; n]);
    }),
];

/// Encodes a question of class IN. `labels` is a wire-format name without its terminating zero.
fn encode_question(labels: &[u8], record_type: u8) -> Vec<u8> {
    [labels, &[0, 0, record_type, 0, CLASS_IN]].concat()
}

/// Encodes a query with a single question.
fn encode_query(labels: &[u8], record_type: u8) -> Vec<u8> {
    encode_message(QUERY_FLAGS, &[encode_question(labels, record_type)], &[])
}

/// Encodes a message with ID 7 whose `records` form the answer section. `flags` is the high byte of the header's
/// flags.
fn encode_message(flags: u8, questions: &[Vec<u8>], records: &[Vec<u8>]) -> Vec<u8> {
    let id_and_flags = [0, 7, flags, 0];
    // The 16-bit counts of questions, answers, authority records and additional records.
    let section_counts = [0, questions.len() as u8, 0, records.len() as u8, 0, 0, 0, 0];
    [
        &id_and_flags[..],
        &section_counts,
        &questions.concat(),
        &records.concat(),
    ]
    .concat()
}

/// Measures a DNS lookup over TCP in a cluster of `member_count` members.
fn measure_lookup(member_count: usize, query: &[u8]) {
    let mut backend = CustomBackend::new("me");
    let mut tags = Tags::new();
    tags.insert("role", "web");
    tags.insert("port", "80");
    for index in 0..member_count {
        let ip = [10, 0, (index >> 8) as u8, index as u8].into();
        backend.upsert_member(Member::alive(format!("n{index}"), ip, 7946).with_tags(tags.clone()));
    }
    let mut server =
        DnsServer::new("serf", 1, StdRng::seed_from_u64(1)).expect("the domain is valid");
    // The first lookup builds the member index, so it is not measured.
    server.respond(query, DnsQuerySource::Tcp, &backend);
    measured(&mut || drop(server.respond(query, DnsQuerySource::Tcp, &backend)));
}

/// Measures receiving the same mDNS message as a query and as a response.
fn measure_mdns(questions: &[Vec<u8>], records: &[Vec<u8>]) {
    let now = Instant::now();
    let mut mdns =
        Mdns::new(now, "zz", "me", ([10, 0, 0, 1], 7946).into(), [1; 32]).expect("a valid name");
    // Start a discovery round, because responses are ignored outside one.
    mdns.handle_timeout(now);
    let packets =
        [QUERY_FLAGS, RESPONSE_FLAGS].map(|flags| encode_message(flags, questions, records));
    measured(&mut || {
        for packet in &packets {
            mdns.handle_packet(now, SocketKind::Group, ([10, 0, 0, 2], 4000).into(), packet);
        }
        // Advance past the middle of the discovery round, when the follow-up query is built.
        mdns.handle_timeout(now + Duration::from_millis(600));
    });
}
