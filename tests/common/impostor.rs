//! A mock RPC server whose responses are scripted by the test.

use std::io::Write;
use std::net::{TcpListener, TcpStream};

use rmpv::Value;

use super::raw::{encode, field, map, number, text};

/// Commands whose requests have no body.
const WITHOUT_BODY: [&str; 4] = ["members", "stats", "leave", "list-keys"];

/// Sends the response to a request, given its command and Seq.
pub type Answer = dyn Fn(&str, u64, &mut TcpStream) + Send + Sync;

/// Serves each client on its own thread until the test exits, and returns the port. Handshakes always succeed.
pub fn serve(answer: impl Fn(&str, u64, &mut TcpStream) + Send + Sync + 'static) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let answer: std::sync::Arc<Answer> = std::sync::Arc::new(answer);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let answer = std::sync::Arc::clone(&answer);
            std::thread::spawn(move || converse(stream, &*answer));
        }
    });
    port
}

fn converse(mut stream: TcpStream, answer: &Answer) {
    while let Ok(header) = rmpv::decode::read_value(&mut stream) {
        let (command, seq) = (text(&header, "Command"), number(&header, "Seq"));
        if !WITHOUT_BODY.contains(&&*command) {
            let body = rmpv::decode::read_value(&mut stream).expect("a body");
            assert!(field(&body, "Command").is_none(), "{command} has a body");
        }
        if command == "handshake" {
            say(&mut stream, seq, "", None);
        } else {
            answer(&command, seq, &mut stream);
        }
    }
}

/// Sends a response or a record. The client may have closed the connection already.
pub fn say(stream: &mut TcpStream, seq: u64, error: &str, body: Option<&Value>) {
    let mut bytes = encode(&map([("Error", error.into()), ("Seq", seq.into())]));
    bytes.extend(body.map(encode).unwrap_or_default());
    let _ = stream.write_all(&bytes);
}

/// A live member with this name and these tags.
pub fn member(name: &str, tags: &[(&str, &str)]) -> Value {
    let tags = tags
        .iter()
        .map(|(key, value)| ((*key).into(), (*value).into()));
    map([
        ("Addr", Value::Binary(vec![127, 0, 0, 1])),
        ("DelegateCur", 5.into()),
        ("DelegateMax", 5.into()),
        ("DelegateMin", 2.into()),
        ("Name", name.into()),
        ("Port", 7946.into()),
        ("ProtocolCur", 2.into()),
        ("ProtocolMax", 5.into()),
        ("ProtocolMin", 1.into()),
        ("Status", "alive".into()),
        ("Tags", Value::Map(tags.collect())),
    ])
}
