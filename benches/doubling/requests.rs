//! Doubling cases for RPC requests, scaled by the size of each field that can be large, or by the number of requests
//! or clients.
//!
//! A *doubling case* runs its workload with `n` set to a base size and then to twice that size. The instruction count
//! must grow at most linearly.

use std::sync::Arc;
use std::time::Instant;

use rmpv::Value;
use serfling::cluster::Cluster;
use serfling::gossip::internals::EnvelopeConfig;
use serfling::log_ring::LogRing;
use serfling::model::{NetworkCommand, NetworkEvent};
use serfling::node::Node;
use serfling::rpc::{ClientAddr, Config, GatherBuffer, Service, SessionId, Sessions};
use serfling::serf::Serf;

use crate::counting::measured;
use crate::{Case, gossip, node};

/// The sequence number of requests that do not need a unique one.
const DEFAULT_SEQ: usize = 7;

pub(crate) const CASES: &[Case] = &[
    Case::new("handshake-unknown-fields", 2000, |n| {
        let fields = (0..n).map(|i| (Value::from(format!("x{i}")), 1.into()));
        measure_request("handshake", Value::Map(fields.collect()));
    }),
    Case::new("auth-token", 8000, |n| {
        measure_request("auth", map_value(&[("AuthKey", string_value(n))]));
    }),
    Case::new("event-payload", 100_000, |n| {
        measure_request(
            "event",
            map_value(&[("Name", "e".into()), ("Payload", binary_value(n))]),
        );
    }),
    Case::new("event-name", 100_000, |n| {
        measure_request("event", map_value(&[("Name", string_value(n))]));
    }),
    Case::new("query-payload", 500_000, |n| {
        measure_query_request("Payload", binary_value(n))
    }),
    Case::new("query-filter-nodes", 5000, |n| {
        measure_query_request("FilterNodes", string_array(n))
    }),
    Case::new("query-filter-tags", 2000, |n| {
        measure_query_request("FilterTags", string_map(n, "v"))
    }),
    // A tag filter whose regular expression is `n` bytes long.
    Case::new("query-regex", 2000, |n| {
        let tag = (Value::from("role"), string_value(n));
        measure_query_request("FilterTags", Value::Map(vec![tag]));
    }),
    Case::new("queries", 500, |n| {
        let body = map_value(&[("Name", "q".into())]);
        measure_requests(1, &vec![encode_request("query", body); n]);
    }),
    Case::new("respond-payload", 30_000, |n| {
        measure_request(
            "respond",
            map_value(&[("ID", 1.into()), ("Payload", binary_value(n))]),
        );
    }),
    Case::new("force-leave-name", 100_000, |n| {
        measure_request("force-leave", map_value(&[("Node", string_value(n))]));
    }),
    Case::new("join-addresses", 2000, |n| {
        let addresses =
            (0..n).map(|i| Value::from(format!("127.0.{}.{}:7946", i / 250, i % 250 + 1)));
        let join_targets = Value::Array(addresses.collect());
        measure_request("join", map_value(&[("Existing", join_targets)]));
    }),
    Case::new("join-names", 1000, |n| {
        let addresses = (0..n).map(|i| Value::from(format!("host-{i}.invalid")));
        let join_targets = Value::Array(addresses.collect());
        measure_request("join", map_value(&[("Existing", join_targets)]));
    }),
    Case::new("join-invalid-addresses", 2000, |n| {
        let join_targets = Value::Array(vec![":x:y".into(); n]);
        measure_request("join", map_value(&[("Existing", join_targets)]));
    }),
    Case::new("members-large-cluster", 1000, |n| {
        measure_requests(n, &[encode_bodyless_request("members")])
    }),
    Case::new("members-changing", 200, |n| {
        // Each response is re-encoded, because members change between requests. The number of requests is constant,
        // because one request per member would be quadratic.
        let (mut node, now) = serf_node(n);
        let session_id = node::connect_client(&mut node, now);
        measured(&mut || {
            for round in 0..10 {
                let packets = gossip::typical_packets(gossip::EnvelopeKind::Plain, 10 + round);
                let Some(packet) = packets.last() else { return };
                receive_packet(&mut node, now, packet);
                receive_from_client(
                    &mut node,
                    now,
                    session_id,
                    &encode_bodyless_request("members"),
                );
            }
        });
    }),
    Case::new("members-filtered-large-cluster", 1000, |n| {
        measure_members_filtered(n, map_value(&[("Name", r"node-\d+".into())]));
    }),
    Case::new("members-filtered-tags", 500, |n| {
        measure_members_filtered(10, map_value(&[("Tags", string_map(n, "web"))]));
    }),
    Case::new("members-filtered-regex", 4000, |n| {
        measure_members_filtered(1, map_value(&[("Name", string_value(n))]));
    }),
    Case::new("members-filtered-groups", 500, |n| {
        measure_members_filtered(1, map_value(&[("Name", "(a|b)?".repeat(n).into())]));
    }),
    Case::new("members-filtered-status", 8000, |n| {
        measure_members_filtered(1, map_value(&[("Status", string_value(n))]));
    }),
    // Every request has a different pattern, so none can be served from the cache.
    Case::new("members-filtered-uncached", 50, |n| {
        let requests: Vec<_> = (0..n)
            .map(|i| {
                encode_request(
                    "members-filtered",
                    map_value(&[("Name", format!("n{i:05}x*").into())]),
                )
            })
            .collect();
        measure_requests(10, &requests);
    }),
    Case::new("tags-set", 2000, |n| {
        measure_request("tags", map_value(&[("Tags", string_map(n, "v"))]))
    }),
    Case::new("tags-deleted", 2000, |n| {
        measure_request("tags", map_value(&[("DeleteTags", string_array(n))]));
    }),
    Case::new("stream-filters", 4000, |n| {
        let filters: Vec<String> = (0..n).map(|i| format!("user:e{i}")).collect();
        let body = map_value(&[("Type", filters.join(",").into())]);
        measure_request("stream", body);
    }),
    Case::new("stream-invalid-filters", 4000, |n| {
        let body = map_value(&[("Type", "x,".repeat(n).into())]);
        measure_request("stream", body);
    }),
    // A client opens `n` event streams, and then stops each by its sequence number.
    Case::new("streams-and-stops", 500, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_client(&mut node, now);
        measured(&mut || {
            for i in 0..n {
                let filter = format!("user:e{i}").into();
                receive_from_client(
                    &mut node,
                    now,
                    session_id,
                    &encode_request_with_seq("stream", i, Some(map_value(&[("Type", filter)]))),
                );
            }
            for i in 0..n {
                let stop_body = map_value(&[("Stop", (i as u64).into())]);
                receive_from_client(
                    &mut node,
                    now,
                    session_id,
                    &encode_request_with_seq("stop", n + i, Some(stop_body)),
                );
            }
        });
    }),
    // A client with `n` streams disconnects.
    Case::new("streams-disconnect", 500, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_client(&mut node, now);
        for i in 0..n {
            let filter = "user".into();
            receive_from_client(
                &mut node,
                now,
                session_id,
                &encode_request_with_seq("stream", i, Some(map_value(&[("Type", filter)]))),
            );
        }
        measured(&mut || node.handle_disconnect(now, session_id));
    }),
    Case::new("monitor-level", 200_000, |n| {
        measure_request("monitor", map_value(&[("LogLevel", string_value(n))]));
    }),
    Case::new("install-key", 8000, |n| {
        measure_request("install-key", map_value(&[("Key", string_value(n))]))
    }),
    Case::new("use-key", 8000, |n| {
        measure_request("use-key", map_value(&[("Key", string_value(n))]))
    }),
    Case::new("remove-key", 8000, |n| {
        measure_request("remove-key", map_value(&[("Key", string_value(n))]))
    }),
    Case::new("list-keys", 200, |n| {
        measure_requests(1, &vec![encode_bodyless_request("list-keys"); n])
    }),
    Case::new("stats", 200, |n| {
        measure_requests(1, &vec![encode_bodyless_request("stats"); n])
    }),
    Case::new("get-coordinate", 100_000, |n| {
        measure_request("get-coordinate", map_value(&[("Node", string_value(n))]));
    }),
    Case::new("unknown-command", 8000, |n| {
        measure_request("nope", string_array(n));
    }),
    Case::new("event-unknown-fields", 16_000, |n| {
        let fields = (0..n).map(|i| (Value::from(format!("x{i}")), string_array(1)));
        measure_request("event", Value::Map(fields.collect()));
    }),
    Case::new("nested-values", 4000, |n| {
        let nested_arrays = Value::Array(vec![Value::Array(vec![Value::Array(vec![])]); n]);
        measure_request("event", map_value(&[("x", nested_arrays)]));
    }),
    // This case and the next deliver one request a few bytes at a time, which is quadratic if each fragment restarts
    // the parser.
    Case::new("fragmented-payload", 20_000, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_client(&mut node, now);
        let request = encode_request(
            "event",
            map_value(&[("Name", "e".into()), ("Payload", binary_value(n))]),
        );
        measured(&mut || {
            for fragment in request.chunks(7) {
                receive_from_client(&mut node, now, session_id, fragment);
            }
        });
    }),
    Case::new("fragmented-array", 5000, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_client(&mut node, now);
        let request = encode_request("event", map_value(&[("x", string_array(n))]));
        measured(&mut || {
            for fragment in request.chunks(5) {
                receive_from_client(&mut node, now, session_id, fragment);
            }
        });
    }),
    // Pipelined requests, fragmented so that the boundaries fall inside requests.
    Case::new("pipelined-requests", 2000, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_client(&mut node, now);
        let requests = encode_bodyless_request("members").repeat(n);
        measured(&mut || {
            for fragment in requests.chunks(1001) {
                receive_from_client(&mut node, now, session_id, fragment);
            }
        });
    }),
    // `n` clients connect, and then all disconnect.
    Case::new("clients", 500, |n| {
        let (mut node, now) = serf_node(1);
        measured(&mut || {
            let session_ids: Vec<_> = (0..n)
                .map(|_| node::connect_client(&mut node, now))
                .collect();
            for session_id in session_ids {
                node.handle_disconnect(now, session_id);
                while node.connections_mut().poll_close().is_some() {}
            }
        });
    }),
    // `n` clients send small requests while 100 other clients leave large responses unread.
    Case::new("clients-under-backpressure", 500, |n| {
        let (mut node, now) = serf_node(1000);
        for _ in 0..100 {
            let session_id = node::connect_client(&mut node, now);
            node.handle_client_bytes(now, session_id, &encode_bodyless_request("members"));
        }
        // Discard the flush notifications without draining any output, as if these clients never read.
        while node.connections_mut().poll_flush().is_some() {}
        node.handle_deferred_requests(now);
        let session_ids: Vec<_> = (0..n)
            .map(|_| node::connect_client(&mut node, now))
            .collect();
        let request = encode_request("get-coordinate", map_value(&[("Node", "n1".into())]));
        measured(&mut || {
            for session_id in &session_ids {
                receive_from_client(&mut node, now, *session_id, &request);
            }
        });
    }),
    // `n` clients connect and never send a handshake.
    Case::new("connections-before-handshake", 8000, |n| {
        let (mut node, now) = serf_node(1);
        measured(&mut || {
            for _ in 0..n {
                let _ = node.accept(now, ClientAddr::Unix(1), Service::Rpc);
                while let Some(session_id) = node.connections_mut().poll_close() {
                    node.handle_disconnect(now, session_id);
                }
            }
        });
    }),
];

/// Builds a MessagePack map with string keys.
pub(crate) fn map_value(fields: &[(&str, Value)]) -> Value {
    let fields = fields.iter();
    Value::Map(
        fields
            .map(|(key, value)| ((*key).into(), value.clone()))
            .collect(),
    )
}

/// Returns a string of `len` bytes.
pub(crate) fn string_value(len: usize) -> Value {
    "x".repeat(len).into()
}

pub(crate) fn binary_value(len: usize) -> Value {
    Value::Binary(vec![7; len])
}

/// Returns an array of `len` distinct strings.
pub(crate) fn string_array(len: usize) -> Value {
    Value::Array((0..len).map(|i| format!("n{i}").into()).collect())
}

/// Returns a map of `len` distinct keys, each of which maps to `value`.
fn string_map(len: usize, value: &str) -> Value {
    let build_entry = |i| (format!("k{i}").into(), value.into());
    Value::Map((0..len).map(build_entry).collect())
}

/// Encodes a request as two MessagePack values: the header, and the body if there is one.
pub(crate) fn encode_request_with_seq(command: &str, seq: usize, body: Option<Value>) -> Vec<u8> {
    let header = map_value(&[("Command", command.into()), ("Seq", (seq as u64).into())]);
    let mut request = Vec::new();
    for part in [Some(header), body].into_iter().flatten() {
        rmpv::encode::write_value(&mut request, &part).unwrap();
    }
    request
}

pub(crate) fn encode_request(command: &str, body: Value) -> Vec<u8> {
    encode_request_with_seq(command, DEFAULT_SEQ, Some(body))
}

pub(crate) fn encode_bodyless_request(command: &str) -> Vec<u8> {
    encode_request_with_seq(command, DEFAULT_SEQ, None)
}

/// Creates an RPC server backed by a gossiping node with `member_count` members.
pub(crate) fn serf_node(member_count: usize) -> (Node<Serf>, Instant) {
    let (node, now, _) = serf_node_with_log(member_count);
    (node, now)
}

/// Like `serf_node`, but also returns the node's log.
pub(crate) fn serf_node_with_log(member_count: usize) -> (Node<Serf>, Instant, Arc<LogRing>) {
    let mut serf = gossip::new_serf(EnvelopeConfig::default());
    if member_count > 1 {
        let mut uncompressed_config = EnvelopeConfig::default();
        uncompressed_config.compress = false;
        gossip::merge_push_pull(
            &mut serf,
            0,
            &gossip::sealed_push_pull(uncompressed_config, member_count as u32),
        );
    }
    let now = gossip::frozen_now();
    // Raise the limits, so that rejections do not hide the cost.
    let mut config = Config::default();
    config.filters_max = usize::MAX / 2;
    config.outbox_bytes_max = 1 << 30;
    let log = Arc::new(LogRing::new());
    let sessions =
        Sessions::new(now, config, Arc::clone(&log)).expect("the configuration is valid");
    let mut node = Node::new(now, serf, sessions);
    node.handle_timeout(now);
    (node, now, log)
}

/// Runs the event loop's work until nothing more is due at `now`, discarding all output.
pub(crate) fn run_until_idle(node: &mut Node<Serf>, now: Instant) {
    let mut gather_buffer = GatherBuffer::default();
    loop {
        while let Some(session_id) = node.connections_mut().poll_flush() {
            node::drain_output(node, session_id, &mut gather_buffer);
        }
        while let Some(command) = node.poll_network() {
            if let NetworkCommand::Write { bytes, .. } = command {
                std::hint::black_box(bytes.len());
            }
        }
        while node.poll_event().is_some() {}
        let is_due = node.poll_timeout().is_some_and(|deadline| deadline <= now);
        if is_due {
            node.handle_timeout(now);
        }
        node.handle_deferred_requests(now);
        if !node.has_deferred_work() && !is_due {
            return;
        }
    }
}

/// Delivers a client's bytes in chunks of the size of a socket read, and runs the node until it is idle after each
/// chunk.
pub(crate) fn receive_from_client(
    node: &mut Node<Serf>,
    now: Instant,
    session_id: SessionId,
    bytes: &[u8],
) {
    for chunk in bytes.chunks(gossip::SOCKET_READ_BYTES) {
        node.handle_client_bytes(now, session_id, chunk);
        run_until_idle(node, now);
    }
}

/// Delivers a gossip packet, and runs the node until it is idle.
pub(crate) fn receive_packet(node: &mut Node<Serf>, now: Instant, payload: &[u8]) {
    let from = gossip::node_addr(0);
    node.handle_network(now, NetworkEvent::Packet { from, payload });
    run_until_idle(node, now);
}

/// Measures one client sending `requests` back to back to a node with `member_count` members.
fn measure_requests(member_count: usize, requests: &[Vec<u8>]) {
    let (mut node, now) = serf_node(member_count);
    let session_id = node::connect_client(&mut node, now);
    let requests = requests.concat();
    measured(&mut || receive_from_client(&mut node, now, session_id, &requests));
}

/// Measures a single request to a node without peers.
fn measure_request(command: &str, body: Value) {
    measure_requests(1, &[encode_request(command, body)]);
}

fn measure_members_filtered(member_count: usize, body: Value) {
    measure_requests(member_count, &[encode_request("members-filtered", body)]);
}

/// Measures a query request whose `field` is set to `value`.
fn measure_query_request(field: &str, value: Value) {
    let body = map_value(&[("Name", "q".into()), (field, value)]);
    measure_request("query", body);
}

/// Publishes a user event from this node.
pub(crate) fn publish_event(node: &mut Node<Serf>, now: Instant, name: &str, payload: &[u8]) {
    let broadcast = |cluster: &mut Serf| cluster.user_event(now, name, payload, false);
    node.with_cluster(now, broadcast).unwrap();
    run_until_idle(node, now);
}
