//! Benchmark fixtures for RPC: a server without sockets, its clients and their requests.

#[path = "../../examples/embed/custom_backend.rs"]
pub(crate) mod custom_backend;

use std::sync::Arc;
use std::time::Instant;

use serfling::cluster::Cluster;
use serfling::log_ring::LogRing;
use serfling::model::Member;
use serfling::node::Node;
use serfling::rpc::{ClientAddr, Config, GatherBuffer, Service, SessionId, Sessions};
use serfling::wire::rpc::{Command, EventRequest, StreamRequest, Text, push_request};

use custom_backend::CustomBackend;

/// Creates an RPC server with `member_count` members, and returns it with its start time. The backend is `CustomBackend`, the
/// embedding example's cluster without a network, so measurements exclude the cost of gossip.
pub(crate) fn custom_backend_node(member_count: usize) -> (Node<CustomBackend>, Instant) {
    let now = Instant::now();
    let mut cluster = CustomBackend::new("n1");
    for number in 1..member_count {
        cluster.put(Member::alive(
            format!("node-{number}"),
            [10, 0, 0, 1].into(),
            7946,
        ));
    }
    let sessions = Sessions::new(now, Config::default(), Arc::new(LogRing::new()))
        .expect("the configuration is valid");
    let mut node = Node::new(now, cluster, sessions);
    node.handle_timeout(now);
    (node, now)
}

/// Encodes a request with the fixed sequence number 1000.
pub(crate) fn encode_request<B: serde::Serialize>(command: Command, body: Option<&B>) -> Vec<u8> {
    let mut bytes = Vec::new();
    push_request(&mut bytes, command, 1000, body);
    bytes
}

/// Connects a client and performs the handshake of a plain Serf client, without serfling's extensions.
pub(crate) fn connect_client<C: Cluster>(node: &mut Node<C>, now: Instant) -> SessionId {
    #[derive(serde::Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Handshake {
        version: i32,
    }
    let id = node.accept(now, ClientAddr::Unix(1), Service::Rpc);
    node.handle_client_bytes(
        now,
        id,
        &encode_request(Command::Handshake, Some(&Handshake { version: 1 })),
    );
    drain_output(node, id, &mut GatherBuffer::default());
    id
}

/// Drains a client's pending output, as a socket would, and returns the number of bytes.
pub(crate) fn drain_output<C: Cluster>(
    node: &mut Node<C>,
    id: SessionId,
    gather_buffer: &mut GatherBuffer,
) -> usize {
    let mut sent_bytes = 0;
    loop {
        let len = node.connections().next_write_bytes(id, gather_buffer).len();
        if len == 0 {
            return sent_bytes;
        }
        node.connections_mut().handle_sent(id, len);
        sent_bytes += len;
    }
}

/// Connects a client and subscribes it to the events that match `filter`.
pub(crate) fn connect_subscriber<C: Cluster>(
    node: &mut Node<C>,
    now: Instant,
    filter: &str,
) -> SessionId {
    let id = connect_client(node, now);
    let body = StreamRequest {
        r#type: Text::new(filter),
    };
    node.handle_client_bytes(now, id, &encode_request(Command::Stream, Some(&body)));
    drain_output(node, id, &mut GatherBuffer::default());
    id
}

/// Encodes an `event` request with a 64-byte payload.
pub(crate) fn encode_event_request(name: &str) -> Vec<u8> {
    let body = EventRequest {
        coalesce: false,
        name: Text::new(name),
        payload: [b'x'; 64][..].into(),
    };
    encode_request(Command::Event, Some(&body))
}
