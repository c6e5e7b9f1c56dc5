//! Doubling cases for the records that are sent to subscribers (events, queries and log lines), scaled by the number
//! of records or clients.
//!
//! A *doubling case* runs its workload with `n` set to a base size and then to twice that size. The instruction count
//! must grow at most linearly.

use std::time::Instant;

use serfling::cluster::Cluster;
use serfling::http::{self, HttpServer};
use serfling::log_ring::Level;
use serfling::node::Node;
use serfling::rpc::{ClientAddr, GatherBuffer, Service, SessionId};
use serfling::serf::Serf;

use crate::counting::measured;
use crate::requests::{
    encode_request, encode_request_with_seq, map_value, publish_event, receive_from_client,
    receive_packet, run_until_idle, serf_node, serf_node_with_log,
};
use crate::{Case, gossip, node};

/// Creates a node with `member_count` members that serves HTTP as well as RPC.
fn http_node(member_count: usize) -> (Node<Serf>, Instant) {
    let (mut node, now) = serf_node(member_count);
    node.set_http(
        HttpServer::new(now, http::Config::default()).expect("the configuration is valid"),
    );
    (node, now)
}

/// Connects an HTTP client, requests `path` and drains the initial output.
fn connect_http_client(node: &mut Node<Serf>, now: Instant, path: &str) -> SessionId {
    let session_id = node.accept(now, ClientAddr::Unix(1), Service::Http);
    let request = format!("GET {path} HTTP/1.1\r\nHost: ::1\r\n\r\n");
    receive_from_client(node, now, session_id, request.as_bytes());
    node::drain_output(node, session_id, &mut GatherBuffer::default());
    session_id
}

pub(crate) const CASES: &[Case] = &[
    // All `n` subscribers receive every event.
    Case::new("event-records-fan-out", 100, |n| {
        let (mut node, now) = serf_node(1);
        for _ in 0..n {
            node::connect_subscriber(&mut node, now, "user:deploy");
        }
        run_until_idle(&mut node, now);
        measured(&mut || {
            for _ in 0..10 {
                publish_event(&mut node, now, "deploy", b"payload");
            }
        });
    }),
    // None of the `n` subscribers matches the published event.
    Case::new("event-records-unmatched", 500, |n| {
        let (mut node, now) = serf_node(1);
        for i in 0..n {
            node::connect_subscriber(&mut node, now, &format!("user:other-{i}"));
        }
        measured(&mut || {
            for _ in 0..10 {
                publish_event(&mut node, now, "deploy", b"payload");
            }
        });
    }),
    // A single client has `n` streams that all match the event.
    Case::new("event-records-single-client", 500, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_client(&mut node, now);
        let body = map_value(&[("Type", "user".into())]);
        for seq in 0..n {
            let request = encode_request_with_seq("stream", seq, Some(body.clone()));
            receive_from_client(&mut node, now, session_id, &request);
        }
        measured(&mut || {
            for _ in 0..20 {
                publish_event(&mut node, now, "deploy", b"payload");
            }
        });
    }),
    // `n` records queue up for a slow subscriber, which then reads them 100 bytes at a time.
    Case::new("event-records-backlog", 1000, |n| {
        let (mut node, now) = serf_node(1);
        let session_id = node::connect_subscriber(&mut node, now, "user");
        measured(&mut || {
            for i in 0..n {
                let name = format!("e{i}");
                node.with_cluster(now, |cluster| {
                    let _ = cluster.user_event(now, &name, b"x", false);
                });
            }
            let mut gather_buffer = GatherBuffer::default();
            while node.connections().sendable_bytes(session_id) > 0 {
                let chunk_len = node
                    .connections()
                    .next_write_bytes(session_id, &mut gather_buffer)
                    .len()
                    .min(100);
                node.connections_mut().handle_sent(session_id, chunk_len);
            }
        });
    }),
    // One subscriber receives the member events that `n` gossip packets cause.
    Case::new("member-records", 500, |n| {
        let (mut node, now) = serf_node(1);
        node::connect_subscriber(&mut node, now, "*");
        let packets = gossip::typical_packets(gossip::EnvelopeKind::Plain, n as u32);
        measured(&mut || {
            for packet in &packets {
                receive_packet(&mut node, now, packet);
            }
        });
    }),
    // One `monitor` subscriber receives `n` log lines.
    Case::new("log-records", 1000, |n| {
        let (mut node, now, log) = serf_node_with_log(1);
        let session_id = node::connect_client(&mut node, now);
        let monitor_request = encode_request("monitor", map_value(&[("LogLevel", "trace".into())]));
        receive_from_client(&mut node, now, session_id, &monitor_request);
        measured(&mut || {
            for _ in 0..n {
                log.push(
                    Level::Info,
                    None,
                    "a line of the usual length, more or less",
                );
                node.forward_log_lines(now);
                run_until_idle(&mut node, now);
            }
        });
    }),
    // `n` log subscribers disconnect.
    Case::new("monitor-disconnects", 500, |n| {
        let (mut node, now) = serf_node(1);
        let monitor_request = encode_request("monitor", map_value(&[("LogLevel", "err".into())]));
        let open_monitor = |node: &mut Node<Serf>| {
            let session_id = node::connect_client(node, now);
            receive_from_client(node, now, session_id, &monitor_request);
            session_id
        };
        let session_ids: Vec<_> = (0..n).map(|_| open_monitor(&mut node)).collect();
        measured(&mut || {
            session_ids
                .iter()
                .for_each(|session_id| node.handle_disconnect(now, *session_id))
        });
    }),
    // `n` HTTP subscribers disconnect.
    Case::new("http-stream-disconnects", 500, |n| {
        let (mut node, now) = http_node(1);
        let session_ids: Vec<_> = (0..n)
            .map(|_| connect_http_client(&mut node, now, "/v1/event/stream"))
            .collect();
        measured(&mut || {
            session_ids
                .iter()
                .for_each(|session_id| node.handle_disconnect(now, *session_id))
        });
    }),
    // None of the `n` HTTP subscribers matches the published event.
    Case::new("http-streams-unmatched", 500, |n| {
        let (mut node, now) = http_node(1);
        for i in 0..n {
            let path = format!("/v1/event/stream?event=user:other-{i}");
            connect_http_client(&mut node, now, &path);
        }
        measured(&mut || {
            for _ in 0..50 {
                publish_event(&mut node, now, "deploy", b"payload");
                run_until_idle(&mut node, now);
            }
        });
    }),
    Case::new("http-members-large-cluster", 1000, |n| {
        let (mut node, now) = http_node(n);
        measured(&mut || {
            let session_id = connect_http_client(&mut node, now, "/v1/agent/members");
            node::drain_output(&mut node, session_id, &mut GatherBuffer::default());
        });
    }),
    // One subscriber receives `n` queries from another client.
    Case::new("query-records", 300, |n| {
        let (mut node, now) = serf_node(1);
        node::connect_subscriber(&mut node, now, "query");
        let session_id = node::connect_client(&mut node, now);
        let query_requests = encode_request("query", map_value(&[("Name", "q".into())])).repeat(n);
        measured(&mut || receive_from_client(&mut node, now, session_id, &query_requests));
    }),
];
