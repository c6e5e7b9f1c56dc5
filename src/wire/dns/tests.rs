use simple_dns::Packet;

use super::*;

/// Builds a message with a single question for the given wire-format name.
fn asking(name: &[u8]) -> Vec<u8> {
    let header = [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [&header[..], name, &[0, 1, 0, 1]].concat()
}

fn read(message: &[u8]) -> Option<Question> {
    Reader::new(message)?.1.question()
}

#[test]
fn name_length_limits_are_enforced() {
    let label = |length: usize| [&[length as u8][..], &vec![b'a'; length]].concat();
    // 3 * 64 + 62 bytes, plus the terminating zero.
    let longest = [label(63).repeat(3), label(61), vec![0]].concat();
    for (name, valid) in [
        (longest.clone(), true),
        ([label(1), longest].concat(), false),
        ([label(63).repeat(3), label(62), vec![0]].concat(), false),
        (label(1).repeat(127).into_iter().chain([0]).collect(), true),
        (label(1).repeat(32_000), false),
        ([label(64), vec![0]].concat(), false),
        (vec![0], true),
        (label(3), false),
        (vec![], false),
    ] {
        let question = read(&asking(&name));
        assert_eq!(question.is_some(), valid, "{} bytes", name.len());
        if let Some(question) = question {
            assert_eq!(question.name.as_bytes(), name);
            assert_eq!(Name::new(question.name.labels()), Some(question.name));
        }
    }
    for text in ["", "a..b", "a.", &"a".repeat(64), &["a"; 128].join(".")] {
        assert_eq!(Name::from_text(text), None, "{text:?}");
    }
}

#[test]
fn compression_pointers_must_point_backward() {
    let mut message = asking(b"\x03web\x04serf\0");
    let end = message.len() as u8;
    let mut ask = |name: &[u8]| {
        message.truncate(end.into());
        message.extend([name, &[0, 1, 0, 1]].concat());
        let (_, mut reader) = Reader::new(&message)?;
        reader.question()?;
        let name = reader.question()?.name;
        assert_eq!(reader.at, message.len());
        Some(name)
    };
    assert_eq!(ask(&[0xc0, 12]), Name::from_text("web.serf"));
    assert_eq!(ask(b"\x02db\xc0\x10"), Name::from_text("DB.Serf"));
    assert_eq!(ask(&[0xc0, end]), None, "self-referential pointer");
    assert_eq!(ask(&[0xc0, end + 6]), None, "forward pointer");
    assert_eq!(ask(&[0xc0]), None, "truncated pointer");
    assert_eq!(ask(&[0x80, 12]), None, "neither label nor pointer");
    // Build a chain in which each pointer refers to the previous pointer.
    let mut chain = asking(&[0]);
    let first = chain.len() as u16;
    for at in 0..200 {
        let to = if at == 0 { 12 } else { first + 2 * (at - 1) };
        chain.extend((POINTER | to).to_be_bytes());
    }
    let mut reader = Reader::new(&chain).unwrap().1;
    reader.at = first.into();
    assert_eq!(reader.name(), Some(Name::root()));
    reader.at = chain.len() - 2;
    assert_eq!(reader.name(), None);
}

#[test]
fn names_compare_case_insensitively_by_label() {
    let name = |text| Name::from_text(text).unwrap();
    assert_eq!(name("Web1.Serf"), name("wEB1.sERF"));
    assert_ne!(name("web1.serf"), name("web.1serf"));
    assert!(name("a.WEB.serf").is_below(&name("web.SERF")));
    for other in ["web.serf", "aweb.serf", "serf", "a.web.serf.b"] {
        assert!(!name(other).is_below(&name("web.serf")), "{other}");
    }
    assert!(name("a").is_below(&Name::root()));
}

#[test]
fn message_round_trips_and_parses_with_simple_dns() {
    let name = |text| Name::from_text(text).unwrap();
    let question = Question {
        name: name("_http._tcp.Web.serf"),
        kind: kind::ANY,
        class: INTERNET,
    };
    let service = Data::Service {
        priority: 1,
        weight: 2,
        port: 0x4142,
        target: name("n1.node.serf"),
    };
    let records = [
        service.clone(),
        Data::Address("10.1.2.3".parse().unwrap()),
        Data::Address("fd00::7".parse().unwrap()),
        Data::Pointer(name("n1.serf")),
        Data::Other(kind::TXT, b"\x03a=b\0".into()),
    ];
    let mut writer = Writer::new(9, flag::RESPONSE, 512);
    writer.set_flags(flag::AUTHORITATIVE);
    assert!(writer.question(&question));
    let (asked, long) = (Owner::At(HEADER_BYTES as u16), name("x.y"));
    for data in &records {
        let room = writer.room();
        assert!(writer.record(Section::Answer, asked, INTERNET, 70_000, data));
        assert_eq!(room - writer.room(), record_bytes(asked, data));
    }
    assert!(writer.record(
        Section::Additional,
        Owner::Name(&long),
        INTERNET,
        1,
        &service
    ));
    let host = writer
        .offset_of_trailing_name(&name("n1.node.serf"))
        .unwrap();
    assert!(writer.record(
        Section::Additional,
        Owner::At(host),
        INTERNET,
        1,
        &records[1]
    ));
    // A record that does not fit leaves the message unchanged.
    let large = Data::Other(kind::TXT, vec![0; writer.room()].into());
    assert!(!writer.record(Section::Additional, asked, INTERNET, 1, &large));
    let bytes = writer.finish();

    let (header, mut reader) = Reader::new(&bytes).unwrap();
    let flags = flag::RESPONSE | flag::AUTHORITATIVE;
    let counts = [1, 5, 0, 2];
    assert_eq!(
        header,
        Header {
            id: 9,
            flags,
            counts
        }
    );
    assert_eq!(reader.question(), Some(question.clone()));
    for data in records {
        let record = reader.record().unwrap();
        assert_eq!(
            (record.name, record.ttl, record.data),
            (question.name.clone(), 70_000, data)
        );
    }
    assert_eq!(reader.record().unwrap().name, long);
    assert_eq!(reader.record().unwrap().name, name("n1.node.serf"));
    assert_eq!(reader.record(), None);

    let packet = Packet::parse(&bytes).unwrap();
    let shown = format!("{:?}", packet.answers);
    for part in ["_http", "16706", "70000"] {
        assert!(shown.contains(part), "{part} in {shown}");
    }
    assert_eq!(
        (packet.answers.len(), packet.additional_records.len()),
        (5, 2)
    );
    assert_eq!(
        packet.additional_records[1].name.to_string(),
        "n1.node.serf"
    );
}
