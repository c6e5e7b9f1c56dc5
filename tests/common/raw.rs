//! A low-level RPC client that gives tests full control over the bytes on the wire, including
//! malformed requests.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rmpv::Value;

use super::TEST_TIMEOUT;

/// A blocking RPC client that works with untyped MessagePack values.
pub struct RawClient {
    pub stream: TcpStream,
    /// Received bytes that have not been decoded.
    pub read_buffer: Vec<u8>,
    /// The sequence number (`Seq`) of the most recent request.
    pub seq: u64,
}

/// A received MessagePack object: its decoded value and its raw bytes.
pub type RawObject = (Value, Vec<u8>);

/// Builds a MessagePack map with string keys, preserving the order of `pairs`.
pub fn map<const N: usize>(pairs: [(&str, Value); N]) -> Value {
    Value::Map(
        pairs
            .into_iter()
            .map(|(key, value)| (key.into(), value))
            .collect(),
    )
}

/// Serializes a value as MessagePack.
pub fn encode(value: &Value) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).expect("writing to a Vec cannot fail");
    bytes
}

/// Encodes a request header, followed by the body if there is one.
pub fn encode_command(command: &str, seq: u64, body: Option<&Value>) -> Vec<u8> {
    let mut bytes = encode(&map([("Command", command.into()), ("Seq", seq.into())]));
    bytes.extend(body.map(encode).unwrap_or_default());
    bytes
}

/// Looks up `key` in a MessagePack map.
pub fn field<'a>(object: &'a Value, key: &str) -> Option<&'a Value> {
    object
        .as_map()?
        .iter()
        .find(|(name, _)| name.as_str() == Some(key))
        .map(|(_, value)| value)
}

/// Returns a string field of a MessagePack map. Panics if the field is missing or has another type.
pub fn str_field(object: &Value, key: &str) -> String {
    field(object, key)
        .and_then(Value::as_str)
        .unwrap_or_else(|| panic!("missing or mistyped field {key} in {object:?}"))
        .to_owned()
}

/// Returns an unsigned integer field of a MessagePack map. Panics if the field is missing or has
/// another type.
pub fn u64_field(object: &Value, key: &str) -> u64 {
    field(object, key)
        .and_then(Value::as_u64)
        .unwrap_or_else(|| panic!("missing or mistyped field {key} in {object:?}"))
}

impl RawClient {
    /// Connects to a loopback port without performing the handshake. Returns `None` if the
    /// connection fails.
    pub fn try_connect(port: u16) -> Option<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_nodelay(true).ok()?;
        Some(Self {
            stream,
            read_buffer: Vec::new(),
            seq: 0,
        })
    }

    /// Like `try_connect`, but panics if the connection fails.
    pub fn connect(port: u16) -> Self {
        Self::try_connect(port).expect("failed to connect to the agent")
    }

    /// Sends a version 1 handshake. Returns whether any response arrived.
    pub fn try_handshake(&mut self) -> bool {
        let bytes = encode_command("handshake", 0, Some(&map([("Version", 1.into())])));
        self.stream.write_all(&bytes).is_ok() && self.try_read(TEST_TIMEOUT).is_some()
    }

    /// Writes `bytes` to the connection unchanged, whether or not they form a valid request.
    pub fn send_raw(&mut self, bytes: &[u8]) {
        self.stream
            .write_all(bytes)
            .expect("failed to write to the agent");
    }

    /// Sends a request and returns its sequence number.
    pub fn send(&mut self, command: &str, body: Option<Value>) -> u64 {
        self.seq += 1;
        self.send_raw(&encode_command(command, self.seq, body.as_ref()));
        self.seq
    }

    /// Reads the next object. Returns `None` on timeout or if the connection closes.
    pub fn try_read(&mut self, timeout: Duration) -> Option<RawObject> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(object) = self.take_object() {
                return Some(object);
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return None;
            }
            self.stream
                .set_read_timeout(Some(remaining))
                .expect("failed to set the read timeout");
            let mut buffer = [0; 65536];
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(len) => self.read_buffer.extend_from_slice(&buffer[..len]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(_) => return None,
            }
        }
    }

    /// Removes and returns the first buffered object, or `None` if it is still incomplete.
    fn take_object(&mut self) -> Option<RawObject> {
        let mut unread = &self.read_buffer[..];
        let value = rmpv::decode::read_value(&mut unread).ok()?;
        let len = self.read_buffer.len() - unread.len();
        let bytes = self.read_buffer.drain(..len).collect();
        Some((value, bytes))
    }

    /// Reads the next object. Panics on timeout or if the connection closes.
    pub fn read(&mut self) -> RawObject {
        self.try_read(TEST_TIMEOUT)
            .expect("the read timed out or the connection closed")
    }

    /// Sends a request and reads its response: the header, and the body if the command has one. No
    /// stream record may arrive in between.
    pub fn call(&mut self, command: &str, body: Option<Value>) -> (Value, Option<Value>) {
        let seq = self.send(command, body);
        let (header, _) = self.read();
        assert_eq!(u64_field(&header, "Seq"), seq);
        let response_has_body = matches!(
            command,
            "join"
                | "members"
                | "members-filtered"
                | "stats"
                | "get-coordinate"
                | "list-keys"
                | "install-key"
                | "use-key"
                | "remove-key"
        );
        let response_body = if response_has_body {
            Some(self.read().0)
        } else {
            None
        };
        (header, response_body)
    }

    /// Like `call`, but asserts that the response has no error and returns only the body.
    pub fn call_ok(&mut self, command: &str, body: Option<Value>) -> Option<Value> {
        let (header, body) = self.call(command, body);
        assert_eq!(str_field(&header, "Error"), "", "{command}");
        body
    }

    /// Requests `stats` and returns one counter or gauge. Serf's protocol sends these numbers as
    /// strings.
    pub fn fetch_stat(&mut self, section: &str, stat_name: &str) -> u64 {
        let stats = self
            .call_ok("stats", None)
            .expect("the response has no body");
        let section = field(&stats, section).expect("the stats have no such section");
        let stat = str_field(section, stat_name);
        stat.parse().expect("the stat is not a number")
    }

    /// Blocks until the connection closes or more data arrives. Returns whether the agent closed it
    /// without sending anything more.
    pub fn wait_for_close(&mut self) -> bool {
        self.stream
            .set_read_timeout(Some(TEST_TIMEOUT))
            .expect("failed to set the read timeout");
        let mut buffer = [0; 1024];
        match self.stream.read(&mut buffer) {
            Ok(len) => len == 0,
            Err(error) => error.kind() == ErrorKind::ConnectionReset,
        }
    }
}
