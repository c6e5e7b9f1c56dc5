//! Simulated TCP streams. Data arrives in order, but may be fragmented or delayed by retransmission, and streams may
//! break.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use rand::RngExt;
use serfling::model::{NetworkEvent, SocketError, StreamId};

use super::{Input, Simulation};
use crate::network::{SEGMENT_RTO, SYN_RTO};

/// One endpoint of a simulated TCP connection, with the state of the data that it sends.
pub(super) struct StreamEndpoint {
    /// The node and stream ID of the other end. `None` while the connection is being established.
    peer: Option<(usize, StreamId)>,
    /// The arrival time of the last chunk that was sent. Later chunks must not arrive earlier.
    last_arrival: Instant,
    /// Whether the stream is broken and delivers no more data.
    is_broken: bool,
}

/// The error with which a reset stream closes.
fn reset_error() -> Option<SocketError> {
    Some(ErrorKind::ConnectionReset.into())
}

impl Simulation {
    /// Creates the endpoint that `key` identifies by its node and stream ID. `last_arrival` is the earliest time at
    /// which the other end can receive data.
    fn insert_endpoint(
        &mut self,
        key: (usize, StreamId),
        peer: Option<(usize, StreamId)>,
        last_arrival: Instant,
    ) {
        let is_broken = false;
        let end = StreamEndpoint {
            peer,
            last_arrival,
            is_broken,
        };
        self.streams.insert(key, end);
    }

    /// Opens a stream for a node. A connection attempt to an unused address gets no response.
    pub(super) fn connect(&mut self, node: usize, stream: StreamId, to: SocketAddr) {
        self.insert_endpoint((node, stream), None, self.now);
        let peer_node = self.route(node, to);
        let Some(peer_node) =
            peer_node.filter(|peer_node| self.network.can_connect(node, *peer_node))
        else {
            return;
        };
        if let Some(retransmission_delay) = self
            .network
            .sample_retransmission_delay(&mut self.rng, SYN_RTO)
        {
            let connection = Input::IncomingConnection { from: node, stream };
            self.deliver_after(
                peer_node,
                self.network.delay_range.1 + retransmission_delay,
                connection,
            );
        }
    }

    /// Refuses a connection because no process is listening.
    pub(super) fn refuse_connection(&mut self, initiator: usize, stream: StreamId) {
        if let Some(retransmission_delay) = self
            .network
            .sample_retransmission_delay(&mut self.rng, SYN_RTO)
        {
            let delay = self.network.delay_range.1 + retransmission_delay;
            self.deliver_after(initiator, delay, Input::Refused(stream));
        }
    }

    /// Accepts a connection, provided that its initiator is still connecting and is reachable.
    pub(super) fn accept(&mut self, node: usize, initiator: usize, stream: StreamId) {
        let initiator_end = self.streams.get(&(initiator, stream));
        if initiator_end.is_none_or(|end| end.peer.is_some())
            || !self.network.is_reachable(node, initiator)
        {
            return;
        }
        let retransmission_delay = self
            .network
            .sample_retransmission_delay(&mut self.rng, SYN_RTO);
        let Some(retransmission_delay) = retransmission_delay else {
            return;
        };
        let local_stream = StreamId::inbound(self.accepted_stream_count);
        self.accepted_stream_count += 1;
        let opened_at = self.now + self.network.delay_range.1 + retransmission_delay;
        self.insert_endpoint((node, local_stream), Some((initiator, stream)), opened_at);
        self.insert_endpoint((initiator, stream), Some((node, local_stream)), self.now);
        let (now, from) = (self.now, self.source_addr(initiator));
        let accepted = NetworkEvent::Accepted {
            stream: local_stream,
            from,
        };
        self.node(node).core.handle_network(now, accepted);
        self.deliver_at(initiator, opened_at, Input::Connected(stream));
    }

    /// Sends bytes on a stream in chunks. Each chunk may be delayed, or may break the stream.
    pub(super) fn write_stream(&mut self, node: usize, stream: StreamId, bytes: &[u8]) {
        self.bytes_sent += bytes.len() as u64;
        for chunk in bytes.chunks(self.network.effective_chunk_bytes()) {
            let (delay_min, delay_max) = self.network.delay_range;
            let delay = self.rng.random_range(delay_min..=delay_max);
            let should_reset = self.network.stream_reset_rate > 0.0
                && self.rng.random::<f64>() < self.network.stream_reset_rate;
            let Some(end) = self.streams.get_mut(&(node, stream)) else {
                return;
            };
            let Some((peer_node, peer_stream)) = end.peer else {
                return;
            };
            let retransmission_delay = self
                .network
                .sample_retransmission_delay(&mut self.rng, SEGMENT_RTO);
            end.is_broken |=
                retransmission_delay.is_none() || !self.network.is_reachable(node, peer_node);
            if end.is_broken {
                return;
            }
            end.last_arrival = end
                .last_arrival
                .max(self.now + delay + retransmission_delay.unwrap_or_default());
            let last_arrival = end.last_arrival;
            if let Some(delays) = &mut self.stream_delays
                && retransmission_delay > Some(Duration::ZERO)
            {
                delays.push(self.now..last_arrival);
            }
            if should_reset {
                self.close_stream(node, stream, reset_error());
                self.deliver_after(node, delay_max, Input::Closed(stream, reset_error()));
                return;
            }
            self.deliver_at(
                peer_node,
                last_arrival,
                Input::Received(peer_stream, chunk.to_vec()),
            );
        }
    }

    /// Closes one end of a stream, with a reset if `error` is set. The peer is notified after all data has arrived.
    /// A lost FIN is retransmitted, but a lost reset is not.
    pub(super) fn close_stream(
        &mut self,
        node: usize,
        stream: StreamId,
        error: Option<SocketError>,
    ) {
        let Some(end) = self.streams.remove(&(node, stream)) else {
            return;
        };
        let Some((peer_node, peer_stream)) = end.peer else {
            return;
        };
        if end.is_broken || !self.network.is_reachable(node, peer_node) {
            return;
        }
        let retransmission_delay = match error {
            Some(_) if self.network.sample_loss(&mut self.rng) => None,
            Some(_) => Some(Duration::ZERO),
            None => self
                .network
                .sample_retransmission_delay(&mut self.rng, SEGMENT_RTO),
        };
        if let Some(retransmission_delay) = retransmission_delay {
            let closed_at = end
                .last_arrival
                .max(self.now + self.network.delay_range.1 + retransmission_delay);
            self.deliver_at(peer_node, closed_at, Input::Closed(peer_stream, error));
        }
    }

    /// Resets all streams of a killed node.
    pub(super) fn reset_all_streams(&mut self, node: usize) {
        let mut stream_keys: Vec<_> = self.streams.keys().copied().collect();
        stream_keys.retain(|(owner, _)| *owner == node);
        // Sort, because `HashMap` iteration order would make the simulation nondeterministic.
        stream_keys.sort_by_key(|(_, stream)| format!("{stream:?}"));
        for (_, stream) in stream_keys {
            self.close_stream(node, stream, reset_error());
        }
    }
}
