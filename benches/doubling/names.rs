//! DNS and mDNS messages, scaled by the number of labels, questions, records or members.

use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use serfling::dns::{Dns, Source};
use serfling::mdns::{Mdns, Via};
use serfling::model::{Member, Tags};

use crate::Row;
use crate::counting::measured;
use crate::node::fleet::Fleet;

/// Record types.
const PTR: u8 = 12;
const SRV: u8 = 33;
/// A compression pointer to the name in the first question.
const FIRST_NAME: &[u8] = &[0xc0, 12];

pub(crate) const ROWS: &[Row] = &[
    ("dns-labels", 60, |n| {
        look_up(1, &message(0, &[question(&b"\x01a".repeat(n), PTR)], &[]));
    }),
    // Overlong names are invalid and must cost no more than their first 255 bytes.
    ("dns-labels-endless", 16_000, |n| {
        look_up(1, &message(0, &[question(&b"\x01a".repeat(n), PTR)], &[]));
    }),
    ("dns-members", 800, |n| {
        let name = b"\x03web\x04role\x03tag\x04serf";
        look_up(n, &message(0, &[question(name, SRV)], &[]));
    }),
    ("dns-members-more-than-fit", 8000, |n| {
        let name = b"\x03web\x04role\x03tag\x04serf";
        look_up(n, &message(0, &[question(name, SRV)], &[]));
    }),
    ("dns-members-one", 8000, |n| {
        look_up(
            n,
            &message(0, &[question(b"\x02n7\x04node\x04serf", 1)], &[]),
        );
    }),
    ("mdns-labels", 60, |n| {
        hear(&[question(&b"\x01a".repeat(n), PTR)], &[])
    }),
    ("mdns-questions", 16, |n| {
        let name = b"\x01a".repeat(120);
        hear(&vec![question(&name, PTR); n], &[]);
    }),
    ("mdns-questions-pointers", 16, |n| {
        let again = [FIRST_NAME, &[0, PTR, 0, 1]].concat();
        let first = question(&b"\x01a".repeat(120), PTR);
        hear(&[vec![first], vec![again; n]].concat(), &[]);
    }),
    ("mdns-records", 32, |n| {
        let service = b"\x08_serf_zz\x04_tcp\x05local";
        let target = [&[0, 0, 0, 0, 31, 10], FIRST_NAME].concat();
        let record = [FIRST_NAME, &[0, SRV, 0, 1, 0, 0, 0, 9, 0, 8], &target].concat();
        hear(&[question(service, PTR)], &vec![record; n]);
    }),
];

/// A question for the name with these labels.
fn question(labels: &[u8], kind: u8) -> Vec<u8> {
    [labels, &[0, 0, kind, 0, 1]].concat()
}

fn message(flags: u8, questions: &[Vec<u8>], records: &[Vec<u8>]) -> Vec<u8> {
    let counts = [questions.len() as u8, 0, records.len() as u8, 0, 0, 0, 0];
    [
        &[0, 7, flags, 0, 0],
        &counts[..],
        &questions.concat(),
        &records.concat(),
    ]
    .concat()
}

/// Sends a DNS question over TCP to a cluster with this many members.
fn look_up(members: usize, message: &[u8]) {
    let mut cluster = Fleet::new("me");
    let mut tags = Tags::new();
    tags.insert("role", "web");
    tags.insert("port", "80");
    for at in 0..members {
        let ip = [10, 0, (at >> 8) as u8, at as u8].into();
        cluster.put(Member::alive(format!("n{at}"), ip, 7946).with_tags(tags.clone()));
    }
    let mut dns = Dns::new("serf", 1, StdRng::seed_from_u64(1)).expect("a domain");
    // The first question builds the index, so it is not measured.
    dns.answer(message, Source::Stream, &cluster);
    measured(&mut || drop(dns.answer(message, Source::Stream, &cluster)));
}

/// Receives an mDNS packet both as a question and as a response.
fn hear(questions: &[Vec<u8>], records: &[Vec<u8>]) {
    let now = Instant::now();
    let mut mdns =
        Mdns::new(now, "zz", "me", ([10, 0, 0, 1], 7946).into(), [1; 32]).expect("a valid name");
    mdns.handle_timeout(now);
    let packets = [0, 0x80].map(|flags| message(flags, questions, records));
    measured(&mut || {
        for packet in &packets {
            mdns.handle_packet(now, Via::Group, ([10, 0, 0, 2], 4000).into(), packet);
        }
        mdns.handle_timeout(now + Duration::from_millis(600));
    });
}
