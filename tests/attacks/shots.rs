//! Worst-case single packets, streams and requests of at most 64 KiB, for an agent with 16,000 members.

use rmpv::Value;

use crate::cases::open::many_queries;
use crate::common::raw::{map, request};
use crate::stage::fresh;
use crate::wire::{
    ALIVE, DEAD, QUERY, SUSPECT, accusation, alive, compound, compressed, event, intent, list,
    push_pull, serf,
};

/// A message and its transport.
pub(crate) enum Shot {
    Packet(Vec<u8>),
    /// A stream to the gossip port.
    Stream(Vec<u8>),
    /// An RPC request, sent after the handshake.
    Rpc(Vec<u8>),
    Http(Vec<u8>),
}

/// Maximum decompressed size of a message, in bytes.
const UNPACKED_MAX: usize = 64 * 1024 - 1;
/// A port without a listener.
const NOWHERE: u16 = 9;

/// As many of these messages as one packet can contain.
fn full(message: impl Fn(u64) -> Vec<u8>) -> Shot {
    let (first, mut bytes) = (1024 * fresh(), 16);
    let messages = (first..first + 1000).map(message).take_while(|message| {
        bytes += message.len() + 2;
        bytes < UNPACKED_MAX
    });
    let messages: Vec<_> = messages.collect();
    let parts: Vec<_> = messages.chunks(250).map(compound).collect();
    Shot::Packet(compressed(&compound(&parts)))
}

fn member(at: u64) -> String {
    format!("member-{:05}", at % 16_000)
}

fn rpc(command: &str, body: Value) -> Shot {
    Shot::Rpc(request(command, 1, Some(&body)))
}

fn names(count: u64, end: &str) -> Value {
    list((0..count).map(|at| format!("{at}{end}")))
}

/// The name of an attack and the function that builds its message.
type Named = (&'static str, fn() -> Shot);

/// All single-message attacks.
pub(crate) const SHOTS: &[Named] = &[
    ("a push/pull without nodes", || {
        Shot::Stream(push_pull(&[], b""))
    }),
    ("packet: filters to refuse", || {
        Shot::Packet(many_queries("(.{99}){99}"))
    }),
    ("packet: filters to compile", || {
        Shot::Packet(many_queries(r"\w{300}|"))
    }),
    ("packet: questions why a member is gone", || {
        full(|at| {
            let fields = [
                ("Addr", Value::Binary(vec![127, 0, 0, 1])),
                ("ID", at.into()),
                ("LTime", (1000 + at / 1024).into()),
                ("Name", "_serf_ping".into()),
                (
                    "Payload",
                    Value::Binary([&[5, member(at).len() as u8], member(at).as_bytes()].concat()),
                ),
            ];
            serf(QUERY, fields)
        })
    }),
    ("packet: new members", || {
        full(|at| alive(&format!("new{at}"), NOWHERE, 1, "x"))
    }),
    ("packet: members with new tags", || {
        full(|at| alive(&member(at), NOWHERE, 1 + fresh() as u32, "y"))
    }),
    ("packet: suspicions", || {
        full(|at| accusation(SUSPECT, &member(at), "x", 1))
    }),
    ("packet: deaths", || {
        full(|at| accusation(DEAD, &member(at), "x", 1))
    }),
    ("packet: events", || {
        full(|at| event(&format!("e{at}"), 1000 + at / 1024, b""))
    }),
    ("packet: members that mean to leave", || {
        full(|at| intent(0, &member(at), 1000 + at))
    }),
    ("packet: nodes whose names are long", || {
        full(|at| {
            alive(
                &format!("{at}{}", "n".repeat(100)),
                NOWHERE,
                ALIVE.into(),
                "x",
            )
        })
    }),
    ("RPC: tags", || {
        let tags = (0..5000).map(|at| (format!("t{at}").into(), "".into()));
        rpc("tags", map([("Tags", Value::Map(tags.collect()))]))
    }),
    ("RPC: join of addresses", || {
        let addresses = (0..3500).map(|at| format!("127.1.{}.{}:9", at / 250, at % 250));
        rpc(
            "join",
            map([("Existing", list(addresses)), ("Replay", false.into())]),
        )
    }),
    ("RPC: join of names", || {
        rpc(
            "join",
            map([
                ("Existing", names(4000, ".invalid")),
                ("Replay", false.into()),
            ]),
        )
    }),
    ("RPC: a query for many nodes", || {
        rpc(
            "query",
            map([("Name", "q".into()), ("FilterNodes", names(8000, "x"))]),
        )
    }),
    ("RPC: a query with many expressions", || {
        let tags = (0..2000).map(|at| (format!("t{at}").into(), r"\w{9}|".into()));
        rpc(
            "query",
            map([
                ("Name", "q".into()),
                ("FilterTags", Value::Map(tags.collect())),
            ]),
        )
    }),
    ("RPC: a stream with many filters", || {
        let filters: Vec<_> = (0..4096).map(|at| format!("user:{at}")).collect();
        rpc("stream", map([("Type", filters.join(",").into())]))
    }),
    ("RPC: one filter with many expressions", || {
        let tags = (0..250).map(|at| (format!("t{at}").into(), r"\w{9}|".into()));
        rpc(
            "members-filtered",
            map([("Tags", Value::Map(tags.collect()))]),
        )
    }),
    ("RPC: a filter that takes long on names", || {
        let name = format!("((m|e|b|[a-z0-9-]){{0,20}}){{1,20}}!{}", fresh());
        rpc("members-filtered", map([("Name", name.into())]))
    }),
    ("RPC: the largest expression", || {
        let name = format!(r"\w{{900}}|(a.*b){{99}}{}", fresh());
        rpc("members-filtered", map([("Name", name.into())]))
    }),
    ("RPC: the log", || {
        rpc("monitor", map([("LogLevel", "trace".into())]))
    }),
    ("HTTP: tags", || {
        let tags: Vec<_> = (0..4500).map(|at| format!("\"t{at}\":\"x\"")).collect();
        let body = format!("{{{}}}", tags.join(","));
        let head = "PUT /v1/agent/tags HTTP/1.1\r\nHost: ::1\r\nContent-Length:";
        Shot::Http(format!("{head} {}\r\n\r\n{body}", body.len()).into())
    }),
];
