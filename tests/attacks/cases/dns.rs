//! Attacks by a client of the DNS port: question floods, oversized names, and TCP clients that
//! never read their responses.

use std::time::Duration;

use crate::case::AttackCase;

/// A DNS message with one question of type ANY for `all.serf`, the name that lists every member.
const ANY_QUESTION: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03all\x04serf\0\0\xff\0\x01";
/// How long idle clients stay connected.
const IDLE_DURATION: Duration = Duration::from_millis(300);

/// A DNS message with one question of type A, for a name that consists of `label_count` one-byte
/// labels.
fn long_name_question(label_count: usize) -> Vec<u8> {
    let header = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0";
    let name = b"\x01a".repeat(label_count);
    // The root label, followed by type A and class IN.
    let trailer = b"\0\0\x01\0\x01";
    [header, &name[..], trailer].concat()
}

/// Prefixes a DNS message with its 16-bit length, as TCP requires.
fn frame_for_tcp(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u16).to_be_bytes(), message].concat()
}

pub(crate) const CASES: &[AttackCase] = &[
    AttackCase {
        name: "20,000 DNS ANY questions for all members",
        extra_retained_mib_max: 0,
        attack: |cluster| cluster.send_dns_questions(ANY_QUESTION, 20_000),
    },
    AttackCase {
        name: "DNS questions with names of up to 32,000 labels",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            // 127 labels make the longest valid name, 255 bytes. The other two exceed that limit.
            for label_count in [127, 600, 32_000] {
                let question = long_name_question(label_count);
                cluster.send_dns_questions(&question, 500);
                let framed_question = frame_for_tcp(&question);
                drop(cluster.connect_dns(&framed_question.repeat(10)));
            }
        },
    },
    AttackCase {
        name: "128 DNS clients that request all members and never read",
        extra_retained_mib_max: 0,
        attack: |cluster| {
            let framed_question = frame_for_tcp(ANY_QUESTION);
            let mut clients = Vec::new();
            for _ in 0..128 {
                clients.push(cluster.connect_dns(&framed_question.repeat(5000)));
            }
            std::thread::sleep(IDLE_DURATION);
            drop(clients);
        },
    },
];
