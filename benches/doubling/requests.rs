//! RPC requests, scaled by the size of each field that can be large.

use std::sync::Arc;
use std::time::Instant;

use rmpv::Value;
use serfling::cluster::Cluster;
use serfling::gossip::internals::EnvelopeConfig;
use serfling::log_ring::LogRing;
use serfling::model::{NetworkCommand, NetworkEvent};
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Peer, Service, SessionId, Sessions};
use serfling::serf::Serf;

use crate::counting::measured;
use crate::{Row, gossip, node};

pub(crate) const ROWS: &[Row] = &[
    ("handshake-of-fields", 2000, |n| {
        let fields = (0..n).map(|at| (Value::from(format!("x{at}")), 1.into()));
        ask(1, &[request("handshake", Value::Map(fields.collect()))]);
    }),
    ("auth-key", 8000, |n| {
        ask(1, &[request("auth", map(&[("AuthKey", text(n))]))]);
    }),
    ("event-payload", 100_000, |n| {
        ask(
            1,
            &[request(
                "event",
                map(&[("Name", "e".into()), ("Payload", bytes(n))]),
            )],
        );
    }),
    ("event-name", 100_000, |n| {
        ask(1, &[request("event", map(&[("Name", text(n))]))]);
    }),
    ("query-payload", 500_000, |n| query("Payload", bytes(n))),
    ("query-filter-nodes", 5000, |n| {
        query("FilterNodes", list(n))
    }),
    ("query-filter-tags", 2000, |n| {
        query("FilterTags", pairs(n, "v"))
    }),
    ("query-expression", 2000, |n| {
        let tag = (Value::from("role"), text(n));
        query("FilterTags", Value::Map(vec![tag]));
    }),
    ("queries", 500, |n| {
        let body = map(&[("Name", "q".into())]);
        ask(1, &vec![request("query", body); n]);
    }),
    ("respond-payload", 30_000, |n| {
        ask(
            1,
            &[request(
                "respond",
                map(&[("ID", 1.into()), ("Payload", bytes(n))]),
            )],
        );
    }),
    ("force-leave-name", 100_000, |n| {
        ask(1, &[request("force-leave", map(&[("Node", text(n))]))]);
    }),
    ("join-addresses", 2000, |n| {
        let addresses =
            (0..n).map(|at| Value::from(format!("127.0.{}.{}:7946", at / 250, at % 250 + 1)));
        let existing = Value::Array(addresses.collect());
        ask(1, &[request("join", map(&[("Existing", existing)]))]);
    }),
    ("join-names", 1000, |n| {
        let addresses = (0..n).map(|at| Value::from(format!("host-{at}.invalid")));
        let existing = Value::Array(addresses.collect());
        ask(1, &[request("join", map(&[("Existing", existing)]))]);
    }),
    ("join-not-addresses", 2000, |n| {
        let existing = Value::Array(vec![":x:y".into(); n]);
        ask(1, &[request("join", map(&[("Existing", existing)]))]);
    }),
    ("members-of-many", 1000, |n| ask(n, &[plain("members")])),
    ("members-changing", 200, |n| {
        // Each response is encoded again, because members change in between. The number of requests is constant, because one
        // request per member would be quadratic.
        let (mut node, now) = serf_node(n);
        let id = node::client(&mut node, now);
        measured(&mut || {
            for round in 0..10 {
                let packets = gossip::packets(gossip::Wrapping::Plain, 10 + round);
                let Some(packet) = packets.last() else { return };
                hear(&mut node, now, packet);
                say(&mut node, now, id, &plain("members"));
            }
        });
    }),
    ("members-filtered-of-many", 1000, |n| {
        filtered(n, map(&[("Name", r"node-\d+".into())]));
    }),
    ("members-filtered-tags", 500, |n| {
        filtered(10, map(&[("Tags", pairs(n, "web"))]));
    }),
    ("members-filtered-expression", 4000, |n| {
        filtered(1, map(&[("Name", text(n))]));
    }),
    ("members-filtered-groups", 500, |n| {
        filtered(1, map(&[("Name", "(a|b)?".repeat(n).into())]));
    }),
    ("members-filtered-status", 8000, |n| {
        filtered(1, map(&[("Status", text(n))]));
    }),
    ("members-filtered-new-each", 50, |n| {
        let requests: Vec<_> = (0..n)
            .map(|at| {
                request(
                    "members-filtered",
                    map(&[("Name", format!("n{at:05}x*").into())]),
                )
            })
            .collect();
        ask(10, &requests);
    }),
    ("tags-set", 2000, |n| {
        ask(1, &[request("tags", map(&[("Tags", pairs(n, "v"))]))])
    }),
    ("tags-deleted", 2000, |n| {
        ask(1, &[request("tags", map(&[("DeleteTags", list(n))]))]);
    }),
    ("stream-filters", 4000, |n| {
        let filters: Vec<String> = (0..n).map(|at| format!("user:e{at}")).collect();
        let body = map(&[("Type", filters.join(",").into())]);
        ask(1, &[request("stream", body)]);
    }),
    ("stream-filters-wrong", 4000, |n| {
        let body = map(&[("Type", "x,".repeat(n).into())]);
        ask(1, &[request("stream", body)]);
    }),
    ("streams-and-stops", 500, |n| {
        let (mut node, now) = serf_node(1);
        let id = node::client(&mut node, now);
        measured(&mut || {
            for at in 0..n {
                let filter = format!("user:e{at}").into();
                say(
                    &mut node,
                    now,
                    id,
                    &numbered("stream", at, Some(map(&[("Type", filter)]))),
                );
            }
            for at in 0..n {
                let stop = map(&[("Stop", (at as u64).into())]);
                say(&mut node, now, id, &numbered("stop", n + at, Some(stop)));
            }
        });
    }),
    ("streams-and-goodbye", 500, |n| {
        let (mut node, now) = serf_node(1);
        let id = node::client(&mut node, now);
        for at in 0..n {
            let filter = "user".into();
            say(
                &mut node,
                now,
                id,
                &numbered("stream", at, Some(map(&[("Type", filter)]))),
            );
        }
        measured(&mut || node.handle_gone(now, id));
    }),
    ("monitor-level", 200_000, |n| {
        ask(1, &[request("monitor", map(&[("LogLevel", text(n))]))]);
    }),
    ("install-key", 8000, |n| {
        ask(1, &[request("install-key", map(&[("Key", text(n))]))])
    }),
    ("use-key", 8000, |n| {
        ask(1, &[request("use-key", map(&[("Key", text(n))]))])
    }),
    ("remove-key", 8000, |n| {
        ask(1, &[request("remove-key", map(&[("Key", text(n))]))])
    }),
    ("list-keys", 200, |n| ask(1, &vec![plain("list-keys"); n])),
    ("stats", 200, |n| ask(1, &vec![plain("stats"); n])),
    ("get-coordinate", 100_000, |n| {
        ask(1, &[request("get-coordinate", map(&[("Node", text(n))]))]);
    }),
    ("unknown-command", 8000, |n| {
        ask(1, &[request("nope", list(n))]);
    }),
    ("fields-nobody-knows", 16_000, |n| {
        let fields = (0..n).map(|at| (Value::from(format!("x{at}")), list(1)));
        ask(1, &[request("event", Value::Map(fields.collect()))]);
    }),
    ("nested-values", 4000, |n| {
        let value = Value::Array(vec![Value::Array(vec![Value::Array(vec![])]); n]);
        ask(1, &[request("event", map(&[("x", value)]))]);
    }),
    ("request-in-pieces", 20_000, |n| {
        let (mut node, now) = serf_node(1);
        let id = node::client(&mut node, now);
        let request = request("event", map(&[("Name", "e".into()), ("Payload", bytes(n))]));
        measured(&mut || {
            for piece in request.chunks(7) {
                say(&mut node, now, id, piece);
            }
        });
    }),
    ("list-in-pieces", 5000, |n| {
        let (mut node, now) = serf_node(1);
        let id = node::client(&mut node, now);
        let request = request("event", map(&[("x", list(n))]));
        measured(&mut || {
            for piece in request.chunks(5) {
                say(&mut node, now, id, piece);
            }
        });
    }),
    ("sent-ahead", 2000, |n| {
        // Pipelined requests in pieces that end within a request.
        let (mut node, now) = serf_node(1);
        let id = node::client(&mut node, now);
        let requests = plain("members").repeat(n);
        measured(&mut || {
            for piece in requests.chunks(1001) {
                say(&mut node, now, id, piece);
            }
        });
    }),
    ("clients", 500, |n| {
        let (mut node, now) = serf_node(1);
        measured(&mut || {
            let ids: Vec<_> = (0..n).map(|_| node::client(&mut node, now)).collect();
            for id in ids {
                node.handle_gone(now, id);
                while node.connections_mut().poll_close().is_some() {}
            }
        });
    }),
    ("clients-while-too-much-waits", 500, |n| {
        let (mut node, now) = serf_node(1000);
        for _ in 0..100 {
            let id = node::client(&mut node, now);
            node.handle_bytes(now, id, &plain("members"));
        }
        // These clients never read.
        while node.connections_mut().poll_dirty().is_some() {}
        node.handle_ready(now);
        let ids: Vec<_> = (0..n).map(|_| node::client(&mut node, now)).collect();
        let coordinate = request("get-coordinate", map(&[("Node", "n1".into())]));
        measured(&mut || {
            for id in &ids {
                say(&mut node, now, *id, &coordinate);
            }
        });
    }),
    ("connections-before-handshake", 8000, |n| {
        let (mut node, now) = serf_node(1);
        measured(&mut || {
            for _ in 0..n {
                let _ = node.accept(now, Peer::Unix(1), Service::Rpc);
                while let Some(id) = node.connections_mut().poll_close() {
                    node.handle_gone(now, id);
                }
            }
        });
    }),
];

pub(crate) fn map(fields: &[(&str, Value)]) -> Value {
    let fields = fields.iter();
    Value::Map(
        fields
            .map(|(key, value)| ((*key).into(), value.clone()))
            .collect(),
    )
}

pub(crate) fn text(length: usize) -> Value {
    "x".repeat(length).into()
}

pub(crate) fn bytes(length: usize) -> Value {
    Value::Binary(vec![7; length])
}

pub(crate) fn list(length: usize) -> Value {
    Value::Array((0..length).map(|at| format!("n{at}").into()).collect())
}

fn pairs(length: usize, value: &str) -> Value {
    let pair = |at| (format!("k{at}").into(), value.into());
    Value::Map((0..length).map(pair).collect())
}

pub(crate) fn numbered(command: &str, seq: usize, body: Option<Value>) -> Vec<u8> {
    let header = map(&[("Command", command.into()), ("Seq", (seq as u64).into())]);
    let mut out = Vec::new();
    for value in [Some(header), body].into_iter().flatten() {
        rmpv::encode::write_value(&mut out, &value).unwrap();
    }
    out
}

pub(crate) fn request(command: &str, body: Value) -> Vec<u8> {
    numbered(command, 7, Some(body))
}

pub(crate) fn plain(command: &str) -> Vec<u8> {
    numbered(command, 7, None)
}

/// A node of a real cluster with this many members and an RPC server.
pub(crate) fn serf_node(members: usize) -> (Node<Serf>, Instant) {
    let (node, now, _) = serf_node_with_log(members);
    (node, now)
}

/// Like `serf_node`, but also returns the node's log.
pub(crate) fn serf_node_with_log(members: usize) -> (Node<Serf>, Instant, Arc<LogRing>) {
    let mut serf = gossip::serf(EnvelopeConfig::default());
    if members > 1 {
        let mut plain = EnvelopeConfig::default();
        plain.compress = false;
        gossip::merge(&mut serf, 0, &gossip::sealed(plain, members as u32));
    }
    let now = gossip::now();
    // Raise the limits, so that rejections do not hide the cost.
    let mut config = Config::default();
    config.filters_max = usize::MAX / 2;
    config.outbox_bytes_max = 1 << 30;
    let log = Arc::new(LogRing::new());
    let sessions = Sessions::new(now, config, Arc::clone(&log)).expect("it starts");
    let mut node = Node::new(now, serf, sessions);
    node.handle_timeout(now);
    (node, now, log)
}

/// Does all the work that the event loop would do now.
pub(crate) fn go_on(node: &mut Node<Serf>, now: Instant) {
    let mut gathered = GatherBuffer::default();
    loop {
        while let Some(id) = node.connections_mut().poll_dirty() {
            node::take(node, id, &mut gathered);
        }
        while let Some(command) = node.poll_network() {
            if let NetworkCommand::Write { bytes, .. } = command {
                std::hint::black_box(bytes.len());
            }
        }
        while node.poll_event().is_some() {}
        let due = node.poll_timeout().is_some_and(|due| due <= now);
        if due {
            node.handle_timeout(now);
        }
        if !node.handle_ready(now) && !due {
            return;
        }
    }
}

pub(crate) fn say(node: &mut Node<Serf>, now: Instant, id: SessionId, bytes: &[u8]) {
    for bytes in bytes.chunks(64 * 1024) {
        node.handle_bytes(now, id, bytes);
        go_on(node, now);
    }
}

pub(crate) fn hear(node: &mut Node<Serf>, now: Instant, payload: &[u8]) {
    let from = gossip::addr(0);
    node.handle_network(now, NetworkEvent::Packet { from, payload });
    go_on(node, now);
}

fn ask(members: usize, requests: &[Vec<u8>]) {
    let (mut node, now) = serf_node(members);
    let id = node::client(&mut node, now);
    let requests = requests.concat();
    measured(&mut || say(&mut node, now, id, &requests));
}

fn filtered(members: usize, body: Value) {
    ask(members, &[request("members-filtered", body)]);
}

fn query(field: &str, value: Value) {
    let body = map(&[("Name", "q".into()), (field, value)]);
    ask(1, &[request("query", body)]);
}

/// Publishes a user event from this node.
pub(crate) fn publish(node: &mut Node<Serf>, now: Instant, name: &str, payload: &[u8]) {
    let published = |cluster: &mut Serf| cluster.user_event(now, name, payload, false);
    node.with_cluster(now, published).unwrap();
    go_on(node, now);
}
