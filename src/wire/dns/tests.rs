//! Tests of DNS name limits, compression pointers and message round trips.

use simple_dns::Packet;

use super::*;

/// The type and class that follow the name in a question.
const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
/// The offset of the first question's name, which directly follows the header.
const FIRST_NAME_OFFSET: u16 = 12;

/// Builds a message with a single question for the given wire-format name.
fn encode_query(name: &[u8]) -> Vec<u8> {
    // ID 7, the recursion desired flag, one question and no records.
    let header = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [&header[..], name, &TYPE_A_CLASS_IN].concat()
}

fn parse_question(message: &[u8]) -> Option<Question> {
    MessageReader::new(message)?.1.read_question()
}

#[test]
fn name_length_limits_are_enforced() {
    let label = |len: usize| [&[len as u8][..], &vec![b'a'; len]].concat();
    // 3 * 64 + 62 bytes, plus the terminating zero.
    let longest_name = [label(63).repeat(3), label(61), vec![0]].concat();
    for (name, is_valid) in [
        (longest_name.clone(), true),
        ([label(1), longest_name].concat(), false),
        ([label(63).repeat(3), label(62), vec![0]].concat(), false),
        (label(1).repeat(127).into_iter().chain([0]).collect(), true),
        (label(1).repeat(32_000), false),
        ([label(64), vec![0]].concat(), false),
        (vec![0], true),
        (label(3), false),
        (vec![], false),
    ] {
        let question = parse_question(&encode_query(&name));
        assert_eq!(question.is_some(), is_valid, "{} bytes", name.len());
        if let Some(question) = question {
            assert_eq!(question.qname().as_slice(), name);
            assert_eq!(
                name_from_labels(labels(question.qname())).as_ref(),
                Some(question.qname())
            );
        }
    }
    // 256 bytes in wire format.
    let overlong_name = [63, 63, 63, 62].map(|len| "a".repeat(len)).join(".");
    for dotted_name in [
        "",
        &overlong_name,
        "a..b",
        "a.",
        &"a".repeat(64),
        &["a"; 128].join("."),
    ] {
        assert_eq!(name_from_text(dotted_name), None, "{dotted_name:?}");
    }
}

#[test]
fn only_backward_pointers_in_short_chains_are_followed() {
    let mut message = encode_query(b"\x03web\x04serf\0");
    let message_len = message.len() as u8;
    let mut parse_second_name = |name: &[u8]| {
        message.truncate(message_len.into());
        message.extend([name, &TYPE_A_CLASS_IN].concat());
        let (_, mut reader) = MessageReader::new(&message)?;
        reader.read_question()?;
        let name = reader.read_question()?.into_qname();
        assert_eq!(reader.0.remaining(), 0);
        Some(name)
    };
    // 0xc0 starts a pointer. The first name is at offset 12, directly after the header.
    assert_eq!(parse_second_name(&[0xc0, 12]), name_from_text("web.serf"));
    // Offset 0x10 is the label `serf` within the first name.
    assert_eq!(
        parse_second_name(b"\x02db\xc0\x10"),
        name_from_text("DB.Serf")
    );
    assert_eq!(
        parse_second_name(&[0xc0, message_len]),
        None,
        "self-referential pointer"
    );
    assert_eq!(
        parse_second_name(&[0xc0, message_len + 6]),
        None,
        "forward pointer"
    );
    assert_eq!(
        parse_second_name(&[1, b'a', 0xc0, message_len]),
        None,
        "loop through a label"
    );
    assert_eq!(parse_second_name(&[0xc0]), None, "truncated pointer");
    assert_eq!(
        parse_second_name(&[0x80, 12]),
        None,
        "neither label nor pointer"
    );
    // Build a chain in which each pointer refers to the previous pointer.
    let mut chain = encode_query(&[0]);
    let first_pointer_offset = chain.len() as u16;
    for index in 0..300 {
        let target = if index == 0 {
            FIRST_NAME_OFFSET
        } else {
            first_pointer_offset + 2 * (index - 1)
        };
        chain.extend((COMPRESSION_POINTER_MASK | target).to_be_bytes());
    }
    let name_at = |offset: usize| {
        let message = [&chain[..offset + 2], &TYPE_A_CLASS_IN].concat();
        let (_, mut reader) = MessageReader::new(&message)?;
        reader.0.seek(offset).unwrap();
        reader.read_question().map(Question::into_qname)
    };
    // A chain of 11 pointers is followed, but the full chain of 300 is rejected.
    assert_eq!(
        name_at(usize::from(first_pointer_offset) + 20),
        Some(Name::root())
    );
    assert_eq!(name_at(chain.len() - 2), None, "too many pointers");
}

#[test]
fn names_compare_case_insensitively_by_label() {
    let name = |dotted_name| name_from_text(dotted_name).unwrap();
    assert_eq!(name("Web1.Serf"), name("wEB1.sERF"));
    assert_ne!(name("web1.serf"), name("web.1serf"));
}

#[test]
fn message_round_trips_and_parses_with_simple_dns() {
    let name = |dotted_name| name_from_text(dotted_name).unwrap();
    let question = Question::new_in(name("_http._tcp.Web.serf"), Rtype::ANY);
    let ttl = Ttl::from_secs(70_000);
    let records = [
        Rdata::Srv(Srv::new(1, 2, 0x4142, name("n1.node.serf"))),
        Rdata::Address("10.1.2.3".parse().unwrap()),
        Rdata::Address("fd00::7".parse().unwrap()),
        Rdata::Ptr(name("n1.serf")),
        Rdata::text(&[b'a'; 300]),
    ];
    let mut message = begin_message(512);
    message.push(&question).unwrap();
    let mut message = message.answer();
    for rdata in &records {
        let len_before = message.as_slice().len();
        message
            .push(CompressedRecord::new(usize::from(FIRST_NAME_OFFSET), ttl, rdata).unwrap())
            .unwrap();
        assert_eq!(
            message.as_slice().len() - len_before,
            CompressedRecord::encoded_len(rdata)
        );
    }
    let bytes = message.finish();

    let (header, mut reader) = MessageReader::new(&bytes).unwrap();
    assert_eq!(
        (header.counts().qdcount(), header.counts().ancount()),
        (1, 5)
    );
    assert_eq!(reader.read_question().as_ref(), Some(&question));
    for rdata in &records {
        let record = reader.read_record().unwrap();
        assert_eq!(
            (record.owner(), record.ttl(), record.data()),
            (question.qname(), ttl, rdata)
        );
    }
    assert!(reader.read_record().is_none());

    let packet = Packet::parse(&bytes).unwrap();
    let debug_output = format!("{:?}", packet.answers);
    // The owner name, the SRV port (0x4142) and the TTL.
    for expected in ["_http", "16706", "70000"] {
        assert!(
            debug_output.contains(expected),
            "{expected} in {debug_output}"
        );
    }
    assert_eq!(packet.answers.len(), 5);
}

#[test]
fn size_limit_is_inclusive() {
    let question = Question::new_in(Name::root(), Rtype::A);
    // The header takes 12 bytes, and a question for the root name takes 5.
    for (bytes_max, fits) in [(17, true), (16, false)] {
        let mut message = begin_message(bytes_max);
        assert_eq!(message.push(&question).is_ok(), fits);
        assert_eq!(message.finish().len(), if fits { 17 } else { 12 });
    }
}

#[test]
fn pointer_reaches_only_first_16_kib() {
    let rdata = Rdata::text(b"a");
    assert!(CompressedRecord::new(0x3fff, Ttl::ZERO, &rdata).is_some());
    assert!(CompressedRecord::new(0x4000, Ttl::ZERO, &rdata).is_none());
}
