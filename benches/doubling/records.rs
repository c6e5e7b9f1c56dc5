//! Stream records, scaled by the number of records or clients.

use std::time::Instant;

use serfling::cluster::Cluster;
use serfling::http::{self, HttpServer};
use serfling::log_ring::Level;
use serfling::node::Node;
use serfling::rpc::{GatherBuffer, Peer, Service, SessionId};
use serfling::serf::Serf;

use crate::counting::measured;
use crate::requests::{
    go_on, hear, map, numbered, publish, request, say, serf_node, serf_node_with_log,
};
use crate::{Row, gossip, node};

/// A node that also serves HTTP.
fn http_node(members: usize) -> (Node<Serf>, Instant) {
    let (mut node, now) = serf_node(members);
    node.set_http(HttpServer::new(now, http::Config::default()).expect("it starts"));
    (node, now)
}

/// Connects an HTTP client, requests `path` and drains the initial output.
fn http_client(node: &mut Node<Serf>, now: Instant, path: &str) -> SessionId {
    let id = node.accept(now, Peer::Unix(1), Service::Http);
    let request = format!("GET {path} HTTP/1.1\r\nHost: ::1\r\n\r\n");
    say(node, now, id, request.as_bytes());
    node::take(node, id, &mut GatherBuffer::default());
    id
}

pub(crate) const ROWS: &[Row] = &[
    ("event-records-of-many-clients", 100, |n| {
        let (mut node, now) = serf_node(1);
        for _ in 0..n {
            node::subscriber(&mut node, now, "user:deploy");
        }
        go_on(&mut node, now);
        measured(&mut || {
            for _ in 0..10 {
                publish(&mut node, now, "deploy", b"payload");
            }
        });
    }),
    ("event-records-of-other-filters", 500, |n| {
        let (mut node, now) = serf_node(1);
        for at in 0..n {
            node::subscriber(&mut node, now, &format!("user:other-{at}"));
        }
        measured(&mut || {
            for _ in 0..10 {
                publish(&mut node, now, "deploy", b"payload");
            }
        });
    }),
    ("event-records-of-one-client", 500, |n| {
        let (mut node, now) = serf_node(1);
        let id = node::client(&mut node, now);
        let body = map(&[("Type", "user".into())]);
        for seq in 0..n {
            let stream = numbered("stream", seq, Some(body.clone()));
            say(&mut node, now, id, &stream);
        }
        measured(&mut || {
            for _ in 0..20 {
                publish(&mut node, now, "deploy", b"payload");
            }
        });
    }),
    ("event-records-waiting", 1000, |n| {
        // The records queue up and are then drained in small chunks.
        let (mut node, now) = serf_node(1);
        let id = node::subscriber(&mut node, now, "user");
        measured(&mut || {
            for at in 0..n {
                let name = format!("e{at}");
                node.with_cluster(now, |cluster| {
                    let _ = cluster.user_event(now, &name, b"x", false);
                });
            }
            let mut gathered = GatherBuffer::default();
            while node.connections().pending_bytes(id) > 0 {
                let some = node.connections().pending(id, &mut gathered).len().min(100);
                node.connections_mut().handle_sent(id, some);
            }
        });
    }),
    ("member-records", 500, |n| {
        let (mut node, now) = serf_node(1);
        node::subscriber(&mut node, now, "*");
        let packets = gossip::packets(gossip::Wrapping::Plain, n as u32);
        measured(&mut || {
            for packet in &packets {
                hear(&mut node, now, packet);
            }
        });
    }),
    ("log-records", 1000, |n| {
        let (mut node, now, log) = serf_node_with_log(1);
        let id = node::client(&mut node, now);
        let monitor = request("monitor", map(&[("LogLevel", "trace".into())]));
        say(&mut node, now, id, &monitor);
        measured(&mut || {
            for _ in 0..n {
                log.push(
                    Level::Info,
                    None,
                    "a line of the usual length, more or less",
                );
                node.handle_log(now);
                go_on(&mut node, now);
            }
        });
    }),
    ("monitors-that-end", 500, |n| {
        let (mut node, now) = serf_node(1);
        let monitor = request("monitor", map(&[("LogLevel", "err".into())]));
        let open = |node: &mut Node<Serf>| {
            let id = node::client(node, now);
            say(node, now, id, &monitor);
            id
        };
        let ids: Vec<_> = (0..n).map(|_| open(&mut node)).collect();
        measured(&mut || ids.iter().for_each(|id| node.handle_gone(now, *id)));
    }),
    ("http-streams-that-end", 500, |n| {
        let (mut node, now) = http_node(1);
        let ids: Vec<_> = (0..n)
            .map(|_| http_client(&mut node, now, "/v1/event/stream"))
            .collect();
        measured(&mut || ids.iter().for_each(|id| node.handle_gone(now, *id)));
    }),
    ("http-streams-of-other-events", 500, |n| {
        let (mut node, now) = http_node(1);
        for at in 0..n {
            let path = format!("/v1/event/stream?event=user:other-{at}");
            http_client(&mut node, now, &path);
        }
        measured(&mut || {
            for _ in 0..50 {
                publish(&mut node, now, "deploy", b"payload");
                go_on(&mut node, now);
            }
        });
    }),
    ("http-members-of-many", 1000, |n| {
        let (mut node, now) = http_node(n);
        measured(&mut || {
            let id = http_client(&mut node, now, "/v1/agent/members");
            node::take(&mut node, id, &mut GatherBuffer::default());
        });
    }),
    ("query-records", 300, |n| {
        let (mut node, now) = serf_node(1);
        node::subscriber(&mut node, now, "query");
        let id = node::client(&mut node, now);
        let query = request("query", map(&[("Name", "q".into())])).repeat(n);
        measured(&mut || say(&mut node, now, id, &query));
    }),
];
