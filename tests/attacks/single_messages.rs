//! Worst-case single messages for an agent with 16,000 members.
//!
//! Each attack is one packet, stream or request of at most 64 KiB, built to cause as much work as
//! possible. No single message may stall the event loop.

use rmpv::Value;

use crate::cases::plaintext::packet_of_queries;
use crate::cluster::unique_id;
use crate::common::raw::{encode_command, map};
use crate::wire::{
    DEAD, LEAVE, QUERY, SUSPECT, alive, compound, compressed, intent, list, loopback_ip, push_pull,
    serf_message, suspect_or_dead, user_event,
};

/// The encoded bytes of an attack, tagged with the transport that carries them.
pub(crate) enum AttackMessage {
    /// A UDP packet to the gossip port.
    Packet(Vec<u8>),
    /// A stream to the gossip port.
    Stream(Vec<u8>),
    /// An RPC request, sent after the handshake.
    Rpc(Vec<u8>),
    /// A complete HTTP request.
    Http(Vec<u8>),
}

/// Maximum decompressed size of a message, in bytes.
const DECOMPRESSED_BYTES_MAX: usize = 64 * 1024 - 1;
/// A port without a listener.
const CLOSED_PORT: u16 = 9;
/// Size of the block of message indices that is reserved for each packet.
const INDICES_PER_PACKET: u64 = 1024;
/// Space reserved for the headers of the nested compound messages.
const COMPOUND_OVERHEAD_BYTES: usize = 16;
/// The type of the extension record that asks a node why a member has failed.
const EXTENSION_DIAGNOSTICS_REQUEST: u8 = 5;

/// Builds a compressed compound packet with as many messages as fit. `make_message` is called with
/// consecutive indices from a block that no other packet uses, so the agent cannot discard the
/// messages as duplicates.
fn fill_packet(make_message: impl Fn(u64) -> Vec<u8>) -> AttackMessage {
    let first_index = INDICES_PER_PACKET * unique_id();
    let mut packet_len = COMPOUND_OVERHEAD_BYTES;
    let mut messages = Vec::new();
    for index in first_index..first_index + 1000 {
        let message = make_message(index);
        // Each part also takes a two-byte length in the compound header.
        packet_len += message.len() + 2;
        if packet_len >= DECOMPRESSED_BYTES_MAX {
            break;
        }
        messages.push(message);
    }
    // A compound message holds at most 255 parts, so nest them.
    let parts: Vec<_> = messages.chunks(250).map(compound).collect();
    AttackMessage::Packet(compressed(&compound(&parts)))
}

/// The name of an existing member of `LargeCluster`. The index wraps around.
fn member_name(index: u64) -> String {
    format!("member-{:05}", index % 16_000)
}

fn rpc_request(command: &str, body: Value) -> AttackMessage {
    AttackMessage::Rpc(encode_command(command, 1, Some(&body)))
}

fn numbered_names(count: u64, suffix: &str) -> Value {
    list((0..count).map(|index| format!("{index}{suffix}")))
}

/// The name of an attack and the function that builds its message.
type NamedAttack = (&'static str, fn() -> AttackMessage);

/// All single-message attacks. Each name starts with the transport.
pub(crate) const SINGLE_MESSAGE_ATTACKS: &[NamedAttack] = &[
    ("stream: empty push/pull", || {
        AttackMessage::Stream(push_pull(&[], b""))
    }),
    ("packet: oversized regexes", || {
        AttackMessage::Packet(packet_of_queries("(.{99}){99}"))
    }),
    ("packet: expensive regexes", || {
        AttackMessage::Packet(packet_of_queries(r"\w{300}|"))
    }),
    ("packet: failure diagnosis queries", || {
        fill_packet(|index| {
            let subject = member_name(index);
            let extension_header = [EXTENSION_DIAGNOSTICS_REQUEST, subject.len() as u8];
            let payload = [&extension_header, subject.as_bytes()].concat();
            let fields = [
                ("Addr", loopback_ip()),
                ("ID", index.into()),
                ("LTime", (1000 + index / INDICES_PER_PACKET).into()),
                ("Name", "_serf_ping".into()),
                ("Payload", Value::Binary(payload)),
            ];
            serf_message(QUERY, fields)
        })
    }),
    ("packet: new members", || {
        fill_packet(|index| alive(&format!("new{index}"), CLOSED_PORT, 1, "x"))
    }),
    ("packet: tag updates", || {
        fill_packet(|index| {
            alive(
                &member_name(index),
                CLOSED_PORT,
                1 + unique_id() as u32,
                "y",
            )
        })
    }),
    ("packet: suspect messages", || {
        fill_packet(|index| suspect_or_dead(SUSPECT, &member_name(index), "x", 1))
    }),
    ("packet: dead messages", || {
        fill_packet(|index| suspect_or_dead(DEAD, &member_name(index), "x", 1))
    }),
    ("packet: events", || {
        fill_packet(|index| {
            user_event(&format!("e{index}"), 1000 + index / INDICES_PER_PACKET, b"")
        })
    }),
    ("packet: leave intents", || {
        fill_packet(|index| intent(LEAVE, &member_name(index), 1000 + index))
    }),
    ("packet: new members with long names", || {
        fill_packet(|index| {
            let long_name = format!("{index}{}", "n".repeat(100));
            let incarnation = 4;
            alive(&long_name, CLOSED_PORT, incarnation, "x")
        })
    }),
    ("RPC: tags", || {
        let tags = (0..5000).map(|index| (format!("t{index}").into(), "".into()));
        rpc_request("tags", map([("Tags", Value::Map(tags.collect()))]))
    }),
    ("RPC: join of addresses", || {
        let addresses = (0..3500).map(|index| format!("127.1.{}.{}:9", index / 250, index % 250));
        rpc_request(
            "join",
            map([("Existing", list(addresses)), ("Replay", false.into())]),
        )
    }),
    ("RPC: join of hostnames", || {
        rpc_request(
            "join",
            map([
                ("Existing", numbered_names(4000, ".invalid")),
                ("Replay", false.into()),
            ]),
        )
    }),
    ("RPC: query for many nodes", || {
        rpc_request(
            "query",
            map([
                ("Name", "q".into()),
                ("FilterNodes", numbered_names(8000, "x")),
            ]),
        )
    }),
    ("RPC: query with many regexes", || {
        let tags = (0..2000).map(|index| (format!("t{index}").into(), r"\w{9}|".into()));
        rpc_request(
            "query",
            map([
                ("Name", "q".into()),
                ("FilterTags", Value::Map(tags.collect())),
            ]),
        )
    }),
    ("RPC: event stream with many filters", || {
        let filters: Vec<_> = (0..4096).map(|index| format!("user:{index}")).collect();
        rpc_request("stream", map([("Type", filters.join(",").into())]))
    }),
    ("RPC: member filter with many regexes", || {
        let tags = (0..250).map(|index| (format!("t{index}").into(), r"\w{9}|".into()));
        rpc_request(
            "members-filtered",
            map([("Tags", Value::Map(tags.collect()))]),
        )
    }),
    ("RPC: name filter that is slow to match", || {
        let pattern = format!("((m|e|b|[a-z0-9-]){{0,20}}){{1,20}}!{}", unique_id());
        rpc_request("members-filtered", map([("Name", pattern.into())]))
    }),
    ("RPC: largest regex", || {
        let pattern = format!(r"\w{{900}}|(a.*b){{99}}{}", unique_id());
        rpc_request("members-filtered", map([("Name", pattern.into())]))
    }),
    ("RPC: monitor at trace level", || {
        rpc_request("monitor", map([("LogLevel", "trace".into())]))
    }),
    ("HTTP: tags", || {
        let tags: Vec<_> = (0..4500)
            .map(|index| format!("\"t{index}\":\"x\""))
            .collect();
        let body = format!("{{{}}}", tags.join(","));
        let header_prefix = "PUT /v1/agent/tags HTTP/1.1\r\nHost: ::1\r\nContent-Length:";
        AttackMessage::Http(format!("{header_prefix} {}\r\n\r\n{body}", body.len()).into())
    }),
];
