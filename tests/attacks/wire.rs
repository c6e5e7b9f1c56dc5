//! Hand-encoded memberlist and Serf messages, valid and invalid, for use in attacks.

use rmpv::Value;
use weezl::BitOrder;
use weezl::encode::Encoder;

use crate::common::raw::{encode, map};

pub(crate) const PING: u8 = 0;
pub(crate) const INDIRECT_PING: u8 = 1;
pub(crate) const ACK: u8 = 2;
pub(crate) const SUSPECT: u8 = 3;
pub(crate) const ALIVE: u8 = 4;
pub(crate) const DEAD: u8 = 5;
const PUSH_PULL: u8 = 6;
const COMPOUND: u8 = 7;
const USER: u8 = 8;
const COMPRESS: u8 = 9;
pub(crate) const NACK: u8 = 11;

pub(crate) const LEAVE: u8 = 0;
pub(crate) const JOIN: u8 = 1;
const STATE: u8 = 2;
const EVENT: u8 = 3;
pub(crate) const QUERY: u8 = 4;
const RESPONSE: u8 = 5;
const RELAY: u8 = 9;

/// A memberlist message.
pub(crate) fn message<const N: usize>(kind: u8, fields: [(&str, Value); N]) -> Vec<u8> {
    [&[kind][..], &encode(&map(fields))].concat()
}

/// A Serf message.
pub(crate) fn serf<const N: usize>(kind: u8, fields: [(&str, Value); N]) -> Vec<u8> {
    [&[USER][..], &message(kind, fields)].concat()
}

/// A MessagePack array.
pub(crate) fn list<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
    Value::Array(items.into_iter().map(Into::into).collect())
}

/// The loopback address.
fn here() -> Value {
    Value::Binary(vec![127, 0, 0, 1])
}

/// A suspect or dead message. A dead message from the node itself means that it has left.
pub(crate) fn accusation(kind: u8, node: &str, from: &str, incarnation: u32) -> Vec<u8> {
    let fields = [
        ("From", from.into()),
        ("Incarnation", incarnation.into()),
        ("Node", node.into()),
    ];
    message(kind, fields)
}

/// An alive message with a loopback address and one tag.
pub(crate) fn alive(node: &str, port: u16, incarnation: u32, tag: &str) -> Vec<u8> {
    let fields = [
        ("Addr", here()),
        ("Incarnation", incarnation.into()),
        ("Meta", Value::Binary(tags(tag))),
        ("Node", node.into()),
        ("Port", port.into()),
        ("Vsn", Value::Binary(vec![1, 5, 2, 2, 5, 4])),
    ];
    message(ALIVE, fields)
}

fn tags(tag: &str) -> Vec<u8> {
    [&[255][..], &encode(&map([("role", tag.into())]))].concat()
}

pub(crate) fn ping(seq: u32, node: &str) -> Vec<u8> {
    message(PING, [("Node", node.into()), ("SeqNo", seq.into())])
}

/// A join or leave intent.
pub(crate) fn intent(kind: u8, node: &str, ltime: u64) -> Vec<u8> {
    serf(kind, [("LTime", ltime.into()), ("Node", node.into())])
}

pub(crate) fn event(name: &str, ltime: u64, payload: &[u8]) -> Vec<u8> {
    let fields = [
        ("CC", false.into()),
        ("LTime", ltime.into()),
        ("Name", name.into()),
        ("Payload", payload.into()),
    ];
    serf(EVENT, fields)
}

/// A query whose responses go to a loopback port.
pub(crate) struct Query<'a> {
    pub(crate) name: &'a str,
    pub(crate) payload: &'a [u8],
    pub(crate) filters: Vec<Vec<u8>>,
    pub(crate) id: u32,
    pub(crate) ltime: u64,
    pub(crate) port: u16,
    pub(crate) timeout_nanos: i64,
    pub(crate) relay_factor: u8,
}

impl Query<'_> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let filters = self.filters.iter().cloned().map(Value::Binary).collect();
        let fields = [
            ("Addr", here()),
            ("Filters", Value::Array(filters)),
            ("Flags", 1.into()),
            ("ID", self.id.into()),
            ("LTime", self.ltime.into()),
            ("Name", self.name.into()),
            ("Payload", self.payload.into()),
            ("Port", self.port.into()),
            ("RelayFactor", self.relay_factor.into()),
            ("SourceNode", "nobody".into()),
            ("Timeout", self.timeout_nanos.into()),
        ];
        serf(QUERY, fields)
    }
}

/// A filter for nodes with a matching tag.
pub(crate) fn tag_filter(expression: &str) -> Vec<u8> {
    let fields = [("Expr", expression.into()), ("Tag", "role".into())];
    message(1, fields)
}

/// A filter for this node.
pub(crate) fn node_filter(node: &str) -> Vec<u8> {
    [&[0][..], &encode(&list([node]))].concat()
}

/// A query response.
pub(crate) fn response(from: &str, id: u32, ltime: u64, flags: u32, payload: &[u8]) -> Vec<u8> {
    let fields = [
        ("Flags", flags.into()),
        ("From", from.into()),
        ("ID", id.into()),
        ("LTime", ltime.into()),
        ("Payload", payload.into()),
    ];
    serf(RESPONSE, fields)
}

/// A message to be relayed to a port of the loopback address.
pub(crate) fn relay(port: u16, name: &str, what: &[u8]) -> Vec<u8> {
    let to = map([("IP", here()), ("Port", port.into()), ("Zone", "".into())]);
    let head = encode(&map([("DestAddr", to), ("DestName", name.into())]));
    [&[USER, RELAY][..], &head, what].concat()
}

pub(crate) fn compound(messages: &[Vec<u8>]) -> Vec<u8> {
    let mut out = vec![COMPOUND, messages.len() as u8];
    for message in messages {
        out.extend((message.len() as u16).to_be_bytes());
    }
    out.extend(messages.concat());
    out
}

pub(crate) fn compressed(bytes: &[u8]) -> Vec<u8> {
    let packed = Encoder::new(BitOrder::Lsb, 8).encode(bytes).unwrap();
    message(
        COMPRESS,
        [("Algo", 0.into()), ("Buf", Value::Binary(packed))],
    )
}

/// A node in a push/pull.
pub(crate) fn node_state(node: &str, port: u16, incarnation: u32, state: u8) -> Value {
    map([
        ("Addr", here()),
        ("Incarnation", incarnation.into()),
        ("Meta", Value::Binary(tags("web"))),
        ("Name", node.into()),
        ("Port", port.into()),
        ("State", state.into()),
        ("Vsn", Value::Binary(vec![1, 5, 2, 2, 5, 4])),
    ])
}

/// A push/pull with nodes and Serf's state.
pub(crate) fn push_pull(nodes: &[Value], state: &[u8]) -> Vec<u8> {
    let head = [
        ("Join", false.into()),
        ("Nodes", nodes.len().into()),
        ("UserStateLen", state.len().into()),
    ];
    let nodes: Vec<u8> = nodes.iter().flat_map(encode).collect();
    [&message(PUSH_PULL, head)[..], &nodes, state].concat()
}

/// Serf's state: the members' Lamport times, members that have left, and events.
pub(crate) fn state(times: Vec<(Value, Value)>, left: Value, events: Vec<(u64, Value)>) -> Vec<u8> {
    let slots = events
        .into_iter()
        .map(|(ltime, events)| map([("Events", events), ("LTime", ltime.into())]));
    let fields = [
        ("EventLTime", 1.into()),
        ("Events", Value::Array(slots.collect())),
        ("LTime", 1.into()),
        ("LeftMembers", left),
        ("QueryLTime", 1.into()),
        ("StatusLTimes", Value::Map(times)),
    ];
    message(STATE, fields)
}

pub(crate) fn past_event(name: &str, payload: &[u8]) -> Value {
    map([("Name", name.into()), ("Payload", payload.into())])
}

/// Frames a Serf message for a stream, with a length header.
pub(crate) fn on_stream(message: &[u8]) -> Vec<u8> {
    let message = message.strip_prefix(&[USER]).unwrap_or(message);
    let head = encode(&map([("UserMsgLen", message.len().into())]));
    [&[USER][..], &head, message].concat()
}
