//! The UDP port of the DNS server. DNS over TCP uses the client connections instead.

use std::net::SocketAddr;

use mio::Registry;

use super::socket::PacketSocket;
use crate::cluster::serf::Serf;
use crate::server::dns::{DnsLookup, DnsQuerySource, DnsServer};
use crate::util::time_slice::{Clock, PHASE_SLICE_DURATION};

/// Serves query packets one at a time.
pub(super) struct DnsPort {
    pub(super) socket: PacketSocket,
    /// The lookup that has outlasted a time slice, and its sender.
    lookup: Option<(SocketAddr, DnsLookup)>,
}

impl DnsPort {
    pub(super) const fn new(socket: PacketSocket) -> Self {
        Self {
            socket,
            lookup: None,
        }
    }

    pub(super) fn has_pending_work(&self) -> bool {
        self.lookup.is_some() || self.socket.has_packets()
    }

    /// Responds to query packets for at most one time slice.
    pub(super) fn serve(
        &mut self,
        clock: Clock,
        registry: &Registry,
        dns: &mut DnsServer,
        cluster: &Serf,
        read_buffer: &mut [u8],
    ) {
        let mut slice = clock.new_slice(PHASE_SLICE_DURATION);
        while !slice.tick().is_expired() {
            if self.lookup.is_none() {
                let Some((len, from)) = self.socket.receive(read_buffer) else {
                    return;
                };
                let packet = read_buffer.get(..len).unwrap_or_default();
                let source = if self.socket.is_local_addr(from.ip()) {
                    DnsQuerySource::LocalUdp
                } else {
                    DnsQuerySource::RemoteUdp
                };
                self.lookup = dns
                    .begin_lookup(packet, source, cluster)
                    .map(|lookup| (from, lookup));
            }
            let ready_lookup = self
                .lookup
                .take_if(|(_, lookup)| dns.advance_lookup(lookup, &slice).is_ready());
            if let Some((from, lookup)) = ready_lookup {
                // If the response is lost, the resolver retries.
                let _ = self
                    .socket
                    .send(registry, from, &dns.finish_lookup(lookup, cluster));
            }
        }
    }
}
