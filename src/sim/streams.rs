//! Simulated TCP streams. Data arrives in order, but may be fragmented or delayed by
//! retransmission, and streams may break.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::model::{NetworkEvent, SocketError, StreamId};
use rand::RngExt;

use super::network::{SEGMENT_RTO, SYN_RTO};
use super::{Application, Input, Simulation};

/// Identifies an endpoint by its node and by that node's ID for the stream.
type EndpointId = (usize, StreamId);

/// One endpoint of a simulated TCP connection, with the state of the data that it sends.
pub(super) struct StreamEndpoint {
    /// The other endpoint. `None` while the connection is being established.
    peer: Option<EndpointId>,
    /// The arrival time of the last chunk that was sent. Later chunks must not arrive earlier.
    last_arrival_at: Instant,
    /// Whether a segment could not be delivered, so that all later data is silently dropped.
    is_broken: bool,
    /// Whether the other endpoint has closed without this one learning of it. Data then draws a
    /// reset.
    is_half_open: bool,
    /// How long data may go unacknowledged before the stream fails.
    user_timeout: Option<Duration>,
}

/// The error with which a reset stream closes.
fn reset_error() -> Option<SocketError> {
    Some(ErrorKind::ConnectionReset.into())
}

/// The input with which a stream closes at its user timeout.
fn timed_out(stream: StreamId) -> Input {
    Input::Closed(stream, Some(ErrorKind::TimedOut.into()))
}

impl<A: Application> Simulation<A> {
    /// Creates an endpoint. None of the data that it sends arrives before `opened_at`.
    fn insert_endpoint(&mut self, id: EndpointId, peer: Option<EndpointId>, opened_at: Instant) {
        let endpoint = StreamEndpoint {
            peer,
            last_arrival_at: opened_at,
            is_broken: false,
            is_half_open: false,
            user_timeout: None,
        };
        self.endpoints.insert(id, endpoint);
    }

    /// Sends a SYN for a node. The attempt gets no response if the address belongs to no node, or
    /// if a partition, firewall or NAT blocks it.
    pub(super) fn connect(&mut self, node: usize, stream: StreamId, to: SocketAddr) {
        self.insert_endpoint((node, stream), None, self.now);
        let Some(peer_node) = self.route(node, to) else {
            return;
        };
        if !self.network.can_connect(node, peer_node) {
            return;
        }
        if let Some(retransmission_delay) = self
            .network
            .sample_retransmission_delay(&mut self.rng, SYN_RTO)
        {
            let connection = Input::IncomingConnection {
                from: node,
                run: self.current_run(node),
                stream,
            };
            self.deliver_after(
                peer_node,
                self.network.delay_max + retransmission_delay,
                connection,
            );
        }
    }

    /// Makes a stream fail `timeout` after a SYN or data that never arrives, if the network
    /// supports that.
    pub(super) fn set_user_timeout(&mut self, node: usize, stream: StreamId, timeout: Duration) {
        if self.network.supports_user_timeout
            && let Some(endpoint) = self.endpoints.get_mut(&(node, stream))
        {
            endpoint.user_timeout = Some(timeout);
            self.deliver_after(node, timeout, Input::ConnectTimeout(stream));
        }
    }

    pub(super) fn fail_if_connecting(&mut self, node: usize, stream: StreamId) {
        let endpoint = self.endpoints.get(&(node, stream));
        if endpoint.is_some_and(|endpoint| endpoint.peer.is_none()) {
            self.deliver_at(node, self.now, timed_out(stream));
        }
    }

    /// Refuses a connection because no process is listening.
    pub(super) fn refuse_connection(&mut self, initiator: usize, stream: StreamId) {
        if let Some(retransmission_delay) = self
            .network
            .sample_retransmission_delay(&mut self.rng, SYN_RTO)
        {
            let delay = self.network.delay_max + retransmission_delay;
            self.deliver_after(initiator, delay, Input::Refused(stream));
        }
    }

    /// Accepts a connection, provided that its initiator is still connecting and is reachable.
    pub(super) fn accept(&mut self, node: usize, initiator: usize, stream: StreamId) {
        let initiator_endpoint = self.endpoints.get(&(initiator, stream));
        if initiator_endpoint.is_none_or(|endpoint| endpoint.peer.is_some())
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
        let opened_at = self.now + self.network.delay_max + retransmission_delay;
        self.insert_endpoint((node, local_stream), Some((initiator, stream)), opened_at);
        if let Some(endpoint) = self.endpoints.get_mut(&(initiator, stream)) {
            endpoint.peer = Some((node, local_stream));
        }
        let now = self.now;
        let from = self.source_addr(initiator);
        let accepted = NetworkEvent::Accepted {
            stream: local_stream,
            from,
        };
        self.process_mut(node).core.handle_network(now, accepted);
        self.deliver_at(initiator, opened_at, Input::Connected(stream));
    }

    /// Sends bytes on a stream in chunks. Each chunk may be delayed, or may break the stream.
    pub(super) fn write_stream(&mut self, node: usize, stream: StreamId, bytes: &[u8]) {
        self.bytes_sent += bytes.len() as u64;
        for chunk in bytes.chunks(self.network.effective_chunk_bytes()) {
            let delay_min = self.network.delay_min;
            let delay_max = self.network.delay_max;
            let delay = self.rng.random_range(delay_min..=delay_max);
            let should_reset = self.network.stream_reset_rate > 0.0
                && self.rng.random::<f64>() < self.network.stream_reset_rate;
            let Some(endpoint) = self.endpoints.get_mut(&(node, stream)) else {
                return;
            };
            let Some((peer_node, peer_stream)) = endpoint.peer else {
                return;
            };
            let retransmission_delay = self
                .network
                .sample_retransmission_delay(&mut self.rng, SEGMENT_RTO);
            if retransmission_delay.is_none() || !self.network.is_reachable(node, peer_node) {
                endpoint.is_broken = true;
            }
            if endpoint.is_broken {
                if let Some(timeout) = endpoint.user_timeout.take() {
                    self.deliver_after(node, timeout, timed_out(stream));
                }
                return;
            }
            let link_delay =
                self.network
                    .queue_on_slow_links(self.now, node, peer_node, chunk.len());
            endpoint.last_arrival_at = endpoint
                .last_arrival_at
                .max(self.now + link_delay + delay + retransmission_delay.unwrap_or_default());
            let last_arrival_at = endpoint.last_arrival_at;
            if let Some(delays) = &mut self.stream_delays
                && retransmission_delay > Some(Duration::ZERO)
            {
                delays.push(self.now..last_arrival_at);
            }
            if should_reset || endpoint.is_half_open {
                self.close_stream(node, stream, reset_error());
                self.deliver_after(node, delay_max, Input::Closed(stream, reset_error()));
                return;
            }
            self.deliver_at(
                peer_node,
                last_arrival_at,
                Input::Received(peer_stream, chunk.to_vec()),
            );
        }
    }

    /// Closes an endpoint, with a reset if `error` is set. The peer is notified after all data has
    /// arrived. A lost FIN is retransmitted, but a lost reset is not.
    pub(super) fn close_stream(
        &mut self,
        node: usize,
        stream: StreamId,
        error: Option<SocketError>,
    ) {
        let Some(endpoint) = self.endpoints.remove(&(node, stream)) else {
            return;
        };
        let Some((peer_node, peer_stream)) = endpoint.peer else {
            return;
        };
        let retransmission_delay =
            if endpoint.is_broken || !self.network.is_reachable(node, peer_node) {
                None
            } else if error.is_none() {
                self.network
                    .sample_retransmission_delay(&mut self.rng, SEGMENT_RTO)
            } else if self.network.sample_loss(&mut self.rng) {
                None
            } else {
                Some(Duration::ZERO)
            };
        if let Some(retransmission_delay) = retransmission_delay {
            let closed_at = endpoint
                .last_arrival_at
                .max(self.now + self.network.delay_max + retransmission_delay);
            self.deliver_at(peer_node, closed_at, Input::Closed(peer_stream, error));
        } else if let Some(peer) = self.endpoints.get_mut(&(peer_node, peer_stream))
            && peer.peer == Some((node, stream))
        {
            peer.is_half_open = true;
        }
    }

    /// Makes the established connections of a node drop all further data, as a firewall does that
    /// has lost its state.
    pub fn break_streams(&mut self, node: usize) {
        for ((local_node, _), endpoint) in &mut self.endpoints {
            if let Some((peer_node, _)) = endpoint.peer
                && (*local_node == node || peer_node == node)
            {
                endpoint.is_broken = true;
            }
        }
    }

    /// Resets all streams of a killed node.
    pub(super) fn reset_all_streams(&mut self, node: usize) {
        let mut endpoint_ids: Vec<_> = self.endpoints.keys().copied().collect();
        endpoint_ids.retain(|(endpoint_node, _)| *endpoint_node == node);
        // Sort, because `HashMap` iteration order would make the simulation nondeterministic.
        endpoint_ids.sort_by_key(|(_, stream)| format!("{stream:?}"));
        for (_, stream) in endpoint_ids {
            self.close_stream(node, stream, reset_error());
        }
    }
}
