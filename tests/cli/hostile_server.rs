//! Tests the RPC client and the CLI against a malicious server.

use std::io::Write;
use std::net::TcpStream;
use std::process::{Command, Output, Stdio};

use crate::common::agent::Kind;
use crate::common::cli::run;
use crate::common::impostor::{member, say, serve};
use crate::common::raw::map;
use rmpv::Value;
use serfling::client::{Client, ClientError, Options};

/// Terminal injection: sequences that set the clipboard and title, clear the screen (also with an 8-bit control character),
/// overwrite the line, and reverse the text direction.
const EVIL: &str = "\x1b]52;c;aGk=\x07\x1b]0;t\x1b\\\x1b[2J\u{9b}2J\rx\u{202e}y";
/// The same text in its expected escaped form.
const SHOWN: &str = "\\x1b]52;c;aGk=\\x07\\x1b]0;t\\x1b\\\\x1b[2J\\u009b2J\\rx\\u202ey";

/// Memory limit for a command, in KiB. A legitimate 8 MB response needs only a fraction of it.
const MEMORY_KIB: u32 = 256 * 1024;

/// A complete list of members that repeats this item.
fn members_of(item: &[u8], count: u32) -> Vec<u8> {
    let mut body = b"\x81\xa7Members\xdd".to_vec();
    body.extend(count.to_be_bytes());
    body.extend(item.repeat(count as usize));
    body
}

/// Runs serfling under the memory limit.
fn run_in_little_memory(port: u16, arguments: &str) -> Output {
    let program = Kind::Serfling.program();
    let line =
        format!("ulimit -v {MEMORY_KIB}; exec {program} {arguments} -rpc-addr=127.0.0.1:{port}");
    Command::new("sh")
        .args(["-c", &line])
        .env_remove("SERF_RPC_AUTH")
        .stdin(Stdio::null())
        .output()
        .unwrap()
}

#[test]
fn memory_amplifying_response_is_rejected() {
    let port = serve(|_, seq, stream| {
        say(stream, seq, "", None);
        let _ = stream.write_all(&members_of(b"\x80", 8_000_000));
    });
    let output = run_in_little_memory(port, "members");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        said.starts_with("Error retrieving members: invalid RPC response: missing field"),
        "{said}"
    );
}

#[test]
fn response_with_huge_length_prefix_is_rejected() {
    let port = serve(|_, seq, stream| {
        say(stream, seq, "", None);
        let _ = stream.write_all(b"\x81\xa7Members\xdd\xff\xff\xff\xff");
    });
    let output = run_in_little_memory(port, "members");
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        said.contains("MessagePack object exceeds the limit of 67108864 bytes"),
        "{said}"
    );
}

/// A record of a stream.
fn event(payload: Vec<u8>) -> Value {
    map([
        ("Coalesce", false.into()),
        ("Event", "user".into()),
        ("LTime", 1.into()),
        ("Name", "flood".into()),
        ("Payload", Value::Binary(payload)),
    ])
}

/// Sends `megabytes` MiB of stream records.
fn flood(stream: &mut TcpStream, seq: u64, megabytes: usize) {
    let record = event(vec![7; 1 << 20]);
    for _ in 0..megabytes {
        say(stream, seq, "", Some(&record));
    }
}

#[test]
#[ignore = "slow"]
fn members_watch_does_not_buffer_records() {
    let port = serve(|command, seq, stream| match command {
        "stream" => {
            say(stream, seq, "", None);
            flood(stream, seq, 400);
            // The command exits when its connection closes.
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
        _ => {
            let list = Value::Array(vec![member("n1", &[])]);
            say(stream, seq, "", Some(&map([("Members", list)])));
        }
    });
    let output = run_in_little_memory(port, "members -watch");
    let shown = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(shown.starts_with("n1  127.0.0.1:7946  alive"), "{output:?}");
}

#[test]
fn record_backlog_is_bounded_while_awaiting_response() {
    let port = serve(|command, seq, stream| match command {
        "stream" => say(stream, seq, "", None),
        _ => {
            flood(stream, seq - 1, 66);
            let list = Value::Array(vec![member("n1", &[])]);
            say(stream, seq, "", Some(&map([("Members", list)])));
        }
    });
    let options = Options::new(format!("127.0.0.1:{port}").parse().unwrap());
    let mut client = Client::connect(&options).unwrap();
    let events = client.stream("*").unwrap();
    let pending = client.begin_members().unwrap();
    let error = client.next(&pending, None).unwrap_err();
    assert!(matches!(error, ClientError::Backlog(_)), "{error}");
    // Nothing is lost: reading resumes as the records are consumed.
    for _ in 0..66 {
        assert!(client.next(&events, None).unwrap().is_some());
    }
    assert_eq!(client.next(&pending, None).unwrap().unwrap().len(), 1);
}

/// Responds to every request with terminal escape sequences.
fn evil(command: &str, seq: u64, stream: &mut TcpStream) {
    let record = |stream: &mut TcpStream, kind: &str, payload: &str| {
        let body = map([
            ("From", EVIL.into()),
            ("Payload", Value::Binary(payload.into())),
            ("Type", kind.into()),
        ]);
        say(stream, seq, "", Some(&body));
    };
    let pair = |key: &str, value: Value| Value::Map(vec![(key.into(), value)]);
    match command {
        "members" | "members-filtered" => {
            let forged = member(
                &format!("{EVIL}\nn2  10.0.0.1:7946  alive"),
                &[(EVIL, EVIL)],
            );
            let list = Value::Array(vec![forged]);
            say(stream, seq, "", Some(&map([("Members", list)])));
        }
        "stats" => {
            let stats = pair(EVIL, pair(EVIL, format!("{EVIL}\nforged:").into()));
            say(stream, seq, "", Some(&stats));
        }
        "query" => {
            say(stream, seq, "", None);
            record(stream, "ack", "");
            record(stream, "response", &format!("{EVIL}\nthe next line\ttab"));
            record(stream, "done", "");
        }
        "list-keys" => {
            let body = map([
                ("Keys", pair(EVIL, 1.into())),
                ("Messages", Value::Map(vec![])),
                ("NumErr", 0.into()),
                ("NumNodes", 1.into()),
                ("NumResp", 1.into()),
            ]);
            say(stream, seq, "", Some(&body));
        }
        "install-key" => {
            let body = map([
                ("Keys", Value::Nil),
                ("Messages", pair(EVIL, EVIL.into())),
                ("NumErr", 1.into()),
                ("NumNodes", 1.into()),
                ("NumResp", 1.into()),
            ]);
            say(stream, seq, EVIL, Some(&body));
        }
        "monitor" => {
            say(stream, seq, "", None);
            say(stream, seq, "", Some(&map([("Log", EVIL.into())])));
            // The stream was opened by the previous request.
            let body = map([
                ("Coalesce", false.into()),
                ("Event", "user".into()),
                ("LTime", 1.into()),
                ("Name", EVIL.into()),
                ("Payload", Value::Binary(EVIL.into())),
            ]);
            say(stream, seq - 1, "", Some(&body));
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
        "stream" => say(stream, seq, "", None),
        "get-coordinate" => {
            let coordinate = map([
                ("Adjustment", 0.0.into()),
                ("Error", 0.0.into()),
                ("Height", 0.0.into()),
                ("Vec", Value::Array(vec![0.0.into()])),
            ]);
            say(
                stream,
                seq,
                "",
                Some(&map([("Coord", coordinate), ("Ok", true.into())])),
            );
        }
        "join" => say(stream, seq, EVIL, Some(&map([("Num", 0.into())]))),
        _ => say(stream, seq, EVIL, None),
    }
}

/// Checks that output contains no characters that a terminal would interpret.
fn assert_harmless(line: &[&str], text: &[u8]) {
    let text = std::str::from_utf8(text).expect("UTF-8");
    let obeyed = text
        .chars()
        .find(|char| char.is_control() && !matches!(char, '\n' | '\t') || *char == '\u{202e}');
    assert_eq!(obeyed, None, "{line:?}: {text:?}");
}

#[test]
fn server_text_cannot_inject_terminal_escapes() {
    let port = serve(evil);
    for (line, parts) in [
        (
            &["members"][..],
            &[&format!(
                "{SHOWN}\\nn2  10.0.0.1:7946  alive  127.0.0.1:7946  alive  {SHOWN}={SHOWN}"
            )[..]][..],
        ),
        (&["members", "-detailed"], &[SHOWN]),
        (
            &["members", "-format=json"],
            &["\\u001b]52;c;aGk=\\u0007", "\\u009b2J", "\\rx\\u202ey"],
        ),
        (
            &["info"],
            &[&format!("{SHOWN}:\n\t{SHOWN} = {SHOWN}\\nforged:")],
        ),
        (&["info", "-format=json"], &["\\u001b]52"]),
        (
            &["query", "load"],
            &[
                &format!("Ack from '{SHOWN}'"),
                &format!("Response from '{SHOWN}': {SHOWN}\nthe next line\ttab\n"),
            ],
        ),
        (&["query", "-format=json", "load"], &["\\u001b]52"]),
        (&["keys", "-list"], &[&format!("{SHOWN}  [1/1]")]),
        (
            &["keys", "-install=x"],
            &[
                &format!("failed:  {SHOWN}  {SHOWN}"),
                &format!("Error installing key: {SHOWN}"),
            ],
        ),
        (
            &["reachability", "-verbose"],
            &[&format!("\tAck from '{SHOWN}'")],
        ),
        (
            &["rtt", EVIL, "n1"],
            &[&format!("Estimated {SHOWN} <-> n1 rtt: ")],
        ),
        (
            &["rtt", "n1"],
            &["the response does not include the node name"],
        ),
        (&["why", EVIL], &["Error: no member has any record of "]),
        (&["why"], &["No member has failed."]),
        (
            &["event", EVIL],
            &[&format!("Error sending event: {SHOWN}")],
        ),
        (
            &["tags", "-set", "a=b"],
            &[&format!("Error setting tags: {SHOWN}")],
        ),
        (
            &["join", EVIL],
            &[&format!("Error joining the cluster: {SHOWN}")],
        ),
        (
            &["force-leave", "x"],
            &[&format!("Error force leaving: {SHOWN}")],
        ),
        (&["leave"], &[&format!("Error leaving: {SHOWN}")]),
        (&["monitor"], &[SHOWN, "\tName: \"\\x1b]52;c;aGk=\\a"]),
        (&["bench", "-clients=1", "event"], &[SHOWN]),
        (&["members", EVIL], &["Warning: "]),
        (&[EVIL], &["Unknown command: "]),
        (
            &["members", &format!("-{EVIL}")],
            &["flag provided but not defined"],
        ),
    ] {
        if line[0] == "bench" && !cfg!(feature = "bench") {
            continue;
        }
        let output = run(Kind::Serfling, port, line);
        assert_harmless(line, &output.stdout);
        assert_harmless(line, &output.stderr);
        let said = [output.stdout, output.stderr].concat();
        let said = String::from_utf8(said).unwrap();
        for part in parts {
            assert!(said.contains(part), "{line:?}: {part:?} in {said:?}");
        }
    }
}
