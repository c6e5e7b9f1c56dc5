//! A mock RPC server whose responses are scripted by the test, for testing clients without a real
//! agent.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;

use rmpv::Value;

use super::raw::{encode, field, map, str_field, u64_field};

/// Commands whose requests have no body.
const BODYLESS_COMMANDS: [&str; 6] = [
    "members",
    "stats",
    "leave",
    "list-keys",
    "versions",
    "withdraw",
];

/// A callback that sends the response to a request, given the request's command, `Seq` and body.
type Responder = dyn Fn(&str, u64, &Value, &mut TcpStream) + Send + Sync;

/// Starts a mock server that runs until the test exits, and returns its port. Each client is served
/// on its own thread. Handshakes always succeed; all other requests go to `respond`.
pub fn spawn_server(respond: impl Fn(&str, u64, &mut TcpStream) + Send + Sync + 'static) -> u16 {
    spawn_server_with_bodies(move |command, seq, _, stream| respond(command, seq, stream))
}

/// Like [`spawn_server`], but also passes the body of each request, which is nil if there is none.
pub fn spawn_server_with_bodies(
    respond: impl Fn(&str, u64, &Value, &mut TcpStream) + Send + Sync + 'static,
) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("failed to bind the listener");
    let port = listener
        .local_addr()
        .expect("failed to read the listener's address")
        .port();
    let respond: Arc<Responder> = Arc::new(respond);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let respond = Arc::clone(&respond);
            std::thread::spawn(move || serve_connection(stream, &*respond));
        }
    });
    port
}

/// Reads and dispatches requests until the client disconnects.
fn serve_connection(mut stream: TcpStream, respond: &Responder) {
    while let Ok(header) = rmpv::decode::read_value(&mut stream) {
        let command = str_field(&header, "Command");
        let seq = u64_field(&header, "Seq");
        let mut body = Value::Nil;
        if !BODYLESS_COMMANDS.contains(&&*command) {
            body = rmpv::decode::read_value(&mut stream).expect("failed to read the request body");
            // If the object has a `Command` field, it is really the next header, so the request
            // lacked its body.
            assert!(field(&body, "Command").is_none(), "{command} lacks a body");
        }
        if command == "handshake" {
            send_response(&mut stream, seq, "", None);
        } else {
            respond(&command, seq, &body, &mut stream);
        }
    }
}

/// Sends a response or a stream record. An empty `error` means success. Write errors are ignored,
/// because the client may already have disconnected.
pub fn send_response(stream: &mut TcpStream, seq: u64, error: &str, body: Option<&Value>) {
    let mut bytes = encode(&map([("Error", error.into()), ("Seq", seq.into())]));
    bytes.extend(body.map(encode).unwrap_or_default());
    let _ = stream.write_all(&bytes);
}

/// Encodes an alive member with the given name and tags, as in a `members` response. The `Protocol`
/// fields are memberlist's protocol versions, and the `Delegate` fields are Serf's.
pub fn encode_member(name: &str, tags: &[(&str, &str)]) -> Value {
    let tags = tags
        .iter()
        .map(|(tag_name, value)| ((*tag_name).into(), (*value).into()));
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
