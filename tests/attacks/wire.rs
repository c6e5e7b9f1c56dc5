//! Hand-encoded memberlist and Serf messages, valid and invalid, for use in attacks.
//!
//! These encoders are independent of the crate's own, so they can produce messages that a
//! well-behaved node never would. Field names and type numbers are those of the Go implementation.
//! Functions are named after the message that they encode.

use rmpv::Value;
use weezl::BitOrder;
use weezl::encode::Encoder;

use crate::common::raw::{encode, map};

// memberlist's message types.
pub(crate) const PING: u8 = 0;
pub(crate) const INDIRECT_PING: u8 = 1;
pub(crate) const ACK: u8 = 2;
pub(crate) const SUSPECT: u8 = 3;
pub(crate) const ALIVE: u8 = 4;
pub(crate) const DEAD: u8 = 5;
const PUSH_PULL: u8 = 6;
const COMPOUND: u8 = 7;
pub(crate) const USER_MESSAGE: u8 = 8;
const COMPRESS: u8 = 9;
pub(crate) const ENCRYPT: u8 = 10;
pub(crate) const NACK: u8 = 11;
/// A serfling extension.
const USER_BATCH: u8 = 129;

// Serf's message types, which follow the type byte of a memberlist user message.
pub(crate) const LEAVE: u8 = 0;
pub(crate) const JOIN: u8 = 1;
pub(crate) const SERF_STATE: u8 = 2;
pub(crate) const USER_EVENT: u8 = 3;
pub(crate) const QUERY: u8 = 4;
const QUERY_RESPONSE: u8 = 5;
pub(crate) const CONFLICT_RESPONSE: u8 = 6;
pub(crate) const KEY_REQUEST: u8 = 7;
pub(crate) const KEY_RESPONSE: u8 = 8;
const RELAY: u8 = 9;

// The member states in a push/pull.
pub(crate) const STATE_ALIVE: u8 = 0;
pub(crate) const STATE_DEAD: u8 = 2;
pub(crate) const STATE_LEFT: u8 = 3;

// The type bytes of query filters.
pub(crate) const NODE_FILTER: u8 = 0;
pub(crate) const TAG_FILTER: u8 = 1;

/// The first byte of node metadata that holds tags.
pub(crate) const TAGS_MAGIC_BYTE: u8 = 255;

/// The `Vsn` field: the minimum, maximum and current protocol version of memberlist, followed by
/// those of Serf.
pub(crate) const PROTOCOL_VERSIONS: [u8; 6] = [1, 5, 2, 2, 5, 4];
/// In a query, this flag requests an ack. In a reply, it marks the reply as an ack.
const FLAG_ACK: u32 = 1;

/// Encodes a memberlist message: a type byte followed by a MessagePack map.
pub(crate) fn message<const N: usize>(message_type: u8, fields: [(&str, Value); N]) -> Vec<u8> {
    [&[message_type][..], &encode(&map(fields))].concat()
}

/// Encodes a Serf message inside a memberlist user message.
pub(crate) fn serf_message<const N: usize>(
    message_type: u8,
    fields: [(&str, Value); N],
) -> Vec<u8> {
    [&[USER_MESSAGE][..], &message(message_type, fields)].concat()
}

/// A MessagePack array.
pub(crate) fn list<T: Into<Value>>(items: impl IntoIterator<Item = T>) -> Value {
    Value::Array(items.into_iter().map(Into::into).collect())
}

/// The value of an address field for 127.0.0.1.
pub(crate) fn loopback_ip() -> Value {
    Value::Binary(vec![127, 0, 0, 1])
}

/// A suspect or dead message. A dead message from the node itself means that it has left.
pub(crate) fn suspect_or_dead(
    message_type: u8,
    node: &str,
    from: &str,
    incarnation: u32,
) -> Vec<u8> {
    let fields = [
        ("From", from.into()),
        ("Incarnation", incarnation.into()),
        ("Node", node.into()),
    ];
    message(message_type, fields)
}

/// An alive message for a node on the loopback address, with a `role` tag.
pub(crate) fn alive(node: &str, port: u16, incarnation: u32, role: &str) -> Vec<u8> {
    let fields = [
        ("Addr", loopback_ip()),
        ("Incarnation", incarnation.into()),
        ("Meta", Value::Binary(encode_role_tag(role))),
        ("Node", node.into()),
        ("Port", port.into()),
        ("Vsn", Value::Binary(PROTOCOL_VERSIONS.to_vec())),
    ];
    message(ALIVE, fields)
}

/// Encodes node metadata: Serf's magic byte for tags, followed by a map with only `role`.
fn encode_role_tag(role: &str) -> Vec<u8> {
    [
        &[TAGS_MAGIC_BYTE][..],
        &encode(&map([("role", role.into())])),
    ]
    .concat()
}

pub(crate) fn ping(seq: u32, node: &str) -> Vec<u8> {
    message(PING, [("Node", node.into()), ("SeqNo", seq.into())])
}

/// A join or leave intent, the Serf message that marks a join or leave as deliberate.
pub(crate) fn intent(message_type: u8, node: &str, ltime: u64) -> Vec<u8> {
    serf_message(
        message_type,
        [("LTime", ltime.into()), ("Node", node.into())],
    )
}

pub(crate) fn user_event(name: &str, ltime: u64, payload: &[u8]) -> Vec<u8> {
    let fields = [
        ("CC", false.into()),
        ("LTime", ltime.into()),
        ("Name", name.into()),
        ("Payload", payload.into()),
    ];
    serf_message(USER_EVENT, fields)
}

/// A query whose responses go to a loopback port.
pub(crate) struct Query<'a> {
    pub(crate) name: &'a str,
    pub(crate) payload: &'a [u8],
    pub(crate) filters: Vec<Vec<u8>>,
    pub(crate) id: u32,
    pub(crate) ltime: u64,
    pub(crate) reply_port: u16,
    pub(crate) timeout_nanos: i64,
    pub(crate) relay_factor: u8,
}

impl Query<'_> {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let filters = self.filters.iter().cloned().map(Value::Binary).collect();
        let fields = [
            ("Addr", loopback_ip()),
            ("Filters", Value::Array(filters)),
            ("Flags", FLAG_ACK.into()),
            ("ID", self.id.into()),
            ("LTime", self.ltime.into()),
            ("Name", self.name.into()),
            ("Payload", self.payload.into()),
            ("Port", self.reply_port.into()),
            ("RelayFactor", self.relay_factor.into()),
            ("SourceNode", "nobody".into()),
            ("Timeout", self.timeout_nanos.into()),
        ];
        serf_message(QUERY, fields)
    }
}

/// A query filter for nodes whose `role` tag matches `pattern`.
pub(crate) fn tag_filter(pattern: &str) -> Vec<u8> {
    let fields = [("Expr", pattern.into()), ("Tag", "role".into())];
    message(TAG_FILTER, fields)
}

/// A query filter that selects only `node`.
pub(crate) fn node_filter(node: &str) -> Vec<u8> {
    [&[NODE_FILTER][..], &encode(&list([node]))].concat()
}

/// A reply to a query. It is an ack if `flags` contains `FLAG_ACK`, and otherwise a response.
pub(crate) fn query_reply(
    from: &str,
    query_id: u32,
    ltime: u64,
    flags: u32,
    payload: &[u8],
) -> Vec<u8> {
    let fields = [
        ("Flags", flags.into()),
        ("From", from.into()),
        ("ID", query_id.into()),
        ("LTime", ltime.into()),
        ("Payload", payload.into()),
    ];
    serf_message(QUERY_RESPONSE, fields)
}

/// A message to be relayed to a port of the loopback address.
pub(crate) fn relay(port: u16, node: &str, payload: &[u8]) -> Vec<u8> {
    let destination = map([
        ("IP", loopback_ip()),
        ("Port", port.into()),
        ("Zone", "".into()),
    ]);
    let header = encode(&map([("DestAddr", destination), ("DestName", node.into())]));
    [&[USER_MESSAGE, RELAY][..], &header, payload].concat()
}

/// Packs up to 255 messages into one: a count, the length of each message, and then the messages.
pub(crate) fn compound(messages: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = vec![COMPOUND, messages.len() as u8];
    for message in messages {
        bytes.extend((message.len() as u16).to_be_bytes());
    }
    bytes.extend(messages.concat());
    bytes
}

/// Wraps `bytes` in an LZW-compressed message.
pub(crate) fn compressed(bytes: &[u8]) -> Vec<u8> {
    let lzw_bytes = Encoder::new(BitOrder::Lsb, 8).encode(bytes).unwrap();
    message(
        COMPRESS,
        [("Algo", 0.into()), ("Buf", Value::Binary(lzw_bytes))],
    )
}

/// A node's entry in a push/pull. `state` is one of the `STATE_*` constants.
pub(crate) fn node_state(node: &str, port: u16, incarnation: u32, state: u8) -> Value {
    node_state_with_role(node, port, incarnation, state, "web")
}

/// Like [`node_state`], with a chosen value of the tag `role`.
pub(crate) fn node_state_with_role(
    node: &str,
    port: u16,
    incarnation: u32,
    state: u8,
    role: &str,
) -> Value {
    map([
        ("Addr", loopback_ip()),
        ("Incarnation", incarnation.into()),
        ("Meta", Value::Binary(encode_role_tag(role))),
        ("Name", node.into()),
        ("Port", port.into()),
        ("State", state.into()),
        ("Vsn", Value::Binary(PROTOCOL_VERSIONS.to_vec())),
    ])
}

/// A push/pull message with memberlist's node entries, followed by an opaque user state such as
/// `serf_state` returns.
pub(crate) fn push_pull(nodes: &[Value], user_state: &[u8]) -> Vec<u8> {
    let header = [
        ("Join", false.into()),
        ("Nodes", nodes.len().into()),
        ("UserStateLen", user_state.len().into()),
    ];
    let nodes: Vec<u8> = nodes.iter().flat_map(encode).collect();
    [&message(PUSH_PULL, header)[..], &nodes, user_state].concat()
}

/// Serf's part of a push/pull: the Lamport time of each member's status, the members that have
/// left, and recent user events grouped by Lamport time.
pub(crate) fn serf_state(
    status_ltimes: Vec<(Value, Value)>,
    left_members: Value,
    events: Vec<(u64, Value)>,
) -> Vec<u8> {
    let slots = events
        .into_iter()
        .map(|(ltime, events)| map([("Events", events), ("LTime", ltime.into())]));
    let fields = [
        ("EventLTime", 1.into()),
        ("Events", Value::Array(slots.collect())),
        ("LTime", 1.into()),
        ("LeftMembers", left_members),
        ("QueryLTime", 1.into()),
        ("StatusLTimes", Value::Map(status_ltimes)),
    ];
    message(SERF_STATE, fields)
}

/// An entry in the event buffer of `serf_state`.
pub(crate) fn retained_event(name: &str, payload: &[u8]) -> Value {
    map([("Name", name.into()), ("Payload", payload.into())])
}

/// A batch of Serf messages for a persistent connection. Its nonce and its echo are 0, which the
/// receiver accepts until the sender has echoed an ack.
pub(crate) fn batch(messages: &[Vec<u8>]) -> Vec<u8> {
    let mut body = vec![0; 8];
    for message in messages {
        let message = message.strip_prefix(&[USER_MESSAGE]).unwrap_or(message);
        body.extend((message.len() as u16).to_be_bytes());
        body.extend(message);
    }
    [
        message(USER_BATCH, [("UserMsgLen", body.len().into())]),
        body,
    ]
    .concat()
}

/// Prefixes a batch that is not the first of its connection with its length.
pub(crate) fn length_prefixed(sealed: &[u8]) -> Vec<u8> {
    [&(sealed.len() as u32).to_be_bytes(), sealed].concat()
}

/// Frames a Serf message for a stream, with a length header.
pub(crate) fn frame_for_stream(message: &[u8]) -> Vec<u8> {
    let message = message.strip_prefix(&[USER_MESSAGE]).unwrap_or(message);
    let header = encode(&map([("UserMsgLen", message.len().into())]));
    [&[USER_MESSAGE][..], &header, message].concat()
}
