//! A node without sockets, its clients and their requests.

#[path = "../../examples/embed/fleet.rs"]
pub(crate) mod fleet;

use std::sync::Arc;
use std::time::Instant;

use serfling::cluster::Cluster;
use serfling::log_ring::LogRing;
use serfling::model::Member;
use serfling::node::Node;
use serfling::rpc::{Config, GatherBuffer, Peer, Service, SessionId, Sessions};
use serfling::wire::rpc::{Command, EventRequest, StreamRequest, Text, push_request};

use fleet::Fleet;

pub(crate) fn node(members: usize) -> (Node<Fleet>, Instant) {
    let now = Instant::now();
    let mut cluster = Fleet::new("n1");
    for number in 1..members {
        cluster.put(Member::alive(
            format!("node-{number}"),
            [10, 0, 0, 1].into(),
            7946,
        ));
    }
    let sessions =
        Sessions::new(now, Config::default(), Arc::new(LogRing::new())).expect("it starts");
    let mut node = Node::new(now, cluster, sessions);
    node.handle_timeout(now);
    (node, now)
}

pub(crate) fn request<B: serde::Serialize>(command: Command, body: Option<&B>) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_request(&mut bytes, command, 1000, body);
    bytes
}

pub(crate) fn client<C: Cluster>(node: &mut Node<C>, now: Instant) -> SessionId {
    #[derive(serde::Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Handshake {
        version: i32,
    }
    let id = node.accept(now, Peer::Unix(1), Service::Rpc);
    node.handle_bytes(
        now,
        id,
        &request(Command::Handshake, Some(&Handshake { version: 1 })),
    );
    take(node, id, &mut GatherBuffer::default());
    id
}

/// Drains a client's pending output, as a socket would.
pub(crate) fn take<C: Cluster>(
    node: &mut Node<C>,
    id: SessionId,
    gathered: &mut GatherBuffer,
) -> usize {
    let mut taken = 0;
    loop {
        let count = node.connections().pending(id, gathered).len();
        if count == 0 {
            return taken;
        }
        node.connections_mut().handle_sent(id, count);
        taken += count;
    }
}

/// Adds a client with a subscription.
pub(crate) fn subscriber<C: Cluster>(node: &mut Node<C>, now: Instant, filter: &str) -> SessionId {
    let id = client(node, now);
    let body = StreamRequest {
        r#type: Text::new(filter),
    };
    node.handle_bytes(now, id, &request(Command::Stream, Some(&body)));
    take(node, id, &mut GatherBuffer::default());
    id
}

/// An event of 64 bytes.
pub(crate) fn event(name: &str) -> Vec<u8> {
    let body = EventRequest {
        coalesce: false,
        name: Text::new(name),
        payload: [b'x'; 64][..].into(),
    };
    request(Command::Event, Some(&body))
}
