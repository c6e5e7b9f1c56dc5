//! Tests of the client against a scripted agent. `tests/rpc/client.rs` uses real ones.

use std::io::Write;
use std::net::TcpListener;
use std::time::Duration;

use super::{ClientError, ClientOptions, QueryReply};
use crate::api::Error;
use crate::model::QueryParams;

/// Starts a fake agent that writes the next entry of `responses` after each MessagePack object it
/// receives, and returns the options for connecting to it. A command with a body is two objects, so
/// the entry for its header is empty. The first two entries always belong to the handshake.
fn spawn_fake_agent(responses: Vec<Vec<u8>>) -> ClientOptions {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        for response in responses {
            rmpv::decode::read_value(&mut stream).unwrap();
            stream.write_all(&response).unwrap();
        }
    });
    ClientOptions::new(address.parse().unwrap())
}

/// Encodes a successful response: the header `{"Error": "", "Seq": seq}`, followed by the encoded
/// `body`.
fn encode_response(seq: u8, body: &[u8]) -> Vec<u8> {
    let header = [b"\x82\xa5Error\xa0\xa3Seq".as_slice(), &[seq]].concat();
    [&header, body].concat()
}

/// `{"Coord": {"Adjustment": 0, "Error": 0, "Height": 0, "Vec": nil}, "Ok": true}` in MessagePack.
const COORDINATE_BODY: &[u8] =
    b"\x82\xa5Coord\x84\xaaAdjustment\x00\xa5Error\x00\xa6Height\x00\xa3Vec\xc0\xa2Ok\xc3";
/// `{"agent": {"name": "n1"}}` in MessagePack.
const STATS_BODY: &[u8] = b"\x81\xa5agent\x81\xa4name\xa2n1";

#[test]
fn responses_can_be_collected_in_any_order() {
    let both_responses = [
        encode_response(2, STATS_BODY),
        encode_response(3, COORDINATE_BODY),
    ]
    .concat();
    let options = spawn_fake_agent(vec![
        Vec::new(),
        encode_response(0, b""),
        Vec::new(),
        Vec::new(),
        both_responses,
    ]);
    let client = options.connect().wait().unwrap();
    let mut stats = client.stats();
    assert_eq!(stats.try_wait(), None);
    assert!(client.coordinate("n1").wait().unwrap().is_some());
    let stats = stats.wait().unwrap();
    assert_eq!(stats["agent"]["name"], "n1");
}

#[test]
fn late_response_is_discarded_after_timeout() {
    let late_responses = [
        encode_response(2, STATS_BODY),
        encode_response(3, COORDINATE_BODY),
    ]
    .concat();
    let options = spawn_fake_agent(vec![
        Vec::new(),
        encode_response(0, b""),
        Vec::new(),
        Vec::new(),
        late_responses,
    ]);
    let client = options.connect().wait().unwrap();
    let impatient = client.with_timeout(Duration::from_millis(500));
    assert_eq!(impatient.stats().wait(), Err(Error::TimedOut));
    assert!(client.coordinate("n1").wait().unwrap().is_some());
}

/// The timeout must fire even if data keeps arriving. The fake agent sends either responses to an
/// unknown command, or a string of 60,000 bytes, one byte at a time.
#[test]
fn call_times_out_despite_unrelated_data() {
    // 0xdb starts a MessagePack string with a 32-bit length.
    let string_header = encode_response(2, b"\xdb\x00\x00\xea\x60");
    for (prefix, filler, pause) in [
        (Vec::new(), encode_response(9, STATS_BODY), Duration::ZERO),
        // With the pause, the string takes at least a minute on any CPU.
        (string_header, vec![b'x'], Duration::from_millis(1)),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let agent = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            for response in [&[][..], &encode_response(0, b""), &prefix] {
                rmpv::decode::read_value(&mut stream).unwrap();
                stream.write_all(response).unwrap();
            }
            while stream.write_all(&filler).is_ok() {
                std::thread::sleep(pause);
            }
        });
        let client = super::Client::connect(address)
            .wait()
            .unwrap()
            .with_timeout(Duration::from_millis(500));
        assert_eq!(client.members().wait(), Err(Error::TimedOut));
        drop(client);
        agent.join().unwrap();
    }
}

/// An agent that rejects a command before dispatching it sends no body, even if the command's
/// response normally has one.
#[test]
fn error_without_body_completes_call() {
    for error in ["Authentication required", "Handshake required"] {
        let fixstr_marker = [0xa0 | error.len() as u8];
        let rejection = [
            &b"\x82\xa5Error"[..],
            &fixstr_marker,
            error.as_bytes(),
            b"\xa3Seq\x02",
        ];
        let rejection = rejection.concat();
        let options = spawn_fake_agent(vec![
            Vec::new(),
            encode_response(0, b""),
            rejection,
            encode_response(3, STATS_BODY),
        ]);
        let client = options.connect().wait().unwrap();
        let response = client.stats().wait();
        assert!(
            matches!(&response, Err(Error::Client(ClientError::Agent { message })) if message == error),
            "{response:?}"
        );
        assert_eq!(client.stats().wait().unwrap()["agent"]["name"], "n1");
    }
}

#[test]
fn query_replies_without_sender_are_skipped() {
    let encode_record = |record_type: &str, from: &str| {
        let record = rmpv::Value::Map(vec![
            ("Type".into(), record_type.into()),
            ("From".into(), from.into()),
            ("Payload".into(), rmpv::Value::Nil),
        ]);
        let mut bytes = Vec::new();
        rmpv::encode::write_value(&mut bytes, &record).unwrap();
        encode_response(2, &bytes)
    };
    let records = [("ack", ""), ("ack", "n1"), ("response", ""), ("done", "")];
    let records = records
        .map(|(record_type, from)| encode_record(record_type, from))
        .concat();
    let query_responses = [encode_response(2, b""), records].concat();
    let options = spawn_fake_agent(vec![
        Vec::new(),
        encode_response(0, b""),
        Vec::new(),
        query_responses,
    ]);
    let client = options.connect().wait().unwrap();
    let mut query = client
        .query_replies(&QueryParams::default())
        .wait()
        .unwrap();
    let replies: Vec<QueryReply> = query.iter().map(Result::unwrap).collect();
    let from = "n1".to_owned();
    assert_eq!(replies, [QueryReply::Ack { from }, QueryReply::Done]);
}
