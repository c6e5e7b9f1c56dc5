//! Attacks by a client of the DNS port.

use std::time::Duration;

use crate::case::Case;

/// A question for all records of `all.serf`.
const QUESTION: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x03all\x04serf\0\0\xff\0\x01";
/// A question for a name with this many labels of one byte.
fn endless(labels: usize) -> Vec<u8> {
    let header = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0";
    [header, &*b"\x01a".repeat(labels), b"\0\0\x01\0\x01"].concat()
}

/// How long idle clients stay connected.
const STAY: Duration = Duration::from_millis(300);

pub(crate) const CASES: &[Case] = &[
    Case {
        name: "20,000 DNS questions for everything",
        keeps_mib: 0,
        attack: |stage| stage.questions(QUESTION, 20_000),
    },
    Case {
        name: "DNS questions with names of up to 32,000 labels",
        keeps_mib: 0,
        attack: |stage| {
            for labels in [127, 600, 32_000] {
                let question = endless(labels);
                stage.questions(&question, 500);
                let message = [&(question.len() as u16).to_be_bytes(), &question[..]].concat();
                drop(stage.connect_dns(&message.repeat(10)));
            }
        },
    },
    Case {
        name: "128 DNS clients that ask for everything and never read",
        keeps_mib: 0,
        attack: |stage| {
            let message = [&(QUESTION.len() as u16).to_be_bytes(), QUESTION].concat();
            let clients = (0..128).map(|_| stage.connect_dns(&message.repeat(5000)));
            let clients: Vec<_> = clients.collect();
            std::thread::sleep(STAY);
            drop(clients);
        },
    },
];
