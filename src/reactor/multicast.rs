//! Multicast DNS sockets.
//!
//! Each address family has two sockets: a group socket, whose port is shared with other responders
//! on the host, and a query socket, which receives only the responses to our queries. Group sockets
//! bind to the group address and join the group on a single interface, so they receive neither
//! unicast packets nor packets from other networks.
//!
//! A query socket does receive unicast packets, which a router may have forwarded from anywhere.
//! Their source address must therefore be on the interface's link (RFC 6762, section 11).

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use ipnet::IpNet;
use mio::event::Event;
use mio::net::UdpSocket;
use mio::{Registry, Token};
use socket2::{Domain, Protocol, Socket, Type};

use super::socket::PacketSocket;
use crate::cluster::mdns::{
    Destination, MDNS_GROUP_V4, MDNS_GROUP_V6, MDNS_PORT, SocketKind, Transmit,
};
use crate::util::log;

/// Hop limit for outgoing packets. Receivers may ignore packets with a lower limit as coming from
/// another network (RFC 6762, section 11).
const HOP_LIMIT: u32 = 255;
/// Maximum packets read per event loop iteration. A packet with the maximum number and length of
/// names takes about 0.4 ms to process.
pub(crate) const PACKETS_PER_ITERATION_MAX: usize = 16;

/// The network interface that multicast DNS uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MulticastInterface {
    /// The interface's name, such as `eth0`, for log messages.
    pub name: String,
    /// The interface index assigned by the operating system.
    pub index: u32,
    /// The interface's IPv4 address, or `None` to disable IPv4.
    pub ipv4_addr: Option<Ipv4Addr>,
    /// Whether to open IPv6 sockets on the interface. They need only its index, not an address.
    pub use_ipv6: bool,
    /// The subnets of the interface's addresses.
    pub subnets: BTreeSet<IpNet>,
}

impl MulticastInterface {
    /// Whether `source` is an address on this interface's link.
    fn is_on_link(&self, source: SocketAddr) -> bool {
        match source {
            // All interfaces have the same link-local subnet.
            SocketAddr::V6(source) if source.ip().is_unicast_link_local() => {
                source.scope_id() == self.index
            }
            _ => self
                .subnets
                .iter()
                .any(|subnet| subnet.contains(&source.ip())),
        }
    }
}

/// A group socket or a query socket.
#[derive(Debug)]
struct MdnsSocket {
    socket: PacketSocket,
    kind: SocketKind,
    /// The multicast address and port for this socket's address family.
    group: SocketAddr,
    /// Whether the last query was sent successfully, so that a persistent failure is logged only
    /// once.
    last_send_succeeded: bool,
}

/// The multicast DNS sockets of one interface: a group socket and a query socket for each usable
/// address family.
#[derive(Debug)]
pub struct MulticastSockets {
    sockets: Vec<MdnsSocket>,
    interface: MulticastInterface,
}

impl MulticastSockets {
    /// Opens the multicast DNS sockets on an interface.
    ///
    /// # Errors
    /// Fails if none of the interface's address families can be used.
    pub fn open(interface: &MulticastInterface) -> io::Result<Self> {
        let ipv4_result = interface.ipv4_addr.map(open_ipv4_sockets);
        let ipv6_result = interface
            .use_ipv6
            .then(|| open_ipv6_sockets(interface.index));
        let mut sockets = Vec::new();
        let mut last_error = None;
        for (ip_version, open_result) in [("IPv4", ipv4_result), ("IPv6", ipv6_result)] {
            match open_result {
                Some(Ok(socket_pair)) => sockets.extend(socket_pair),
                Some(Err(error)) => {
                    log::warn!(
                        "agent.mdns: {ip_version} multicast is unavailable on {}: {error}",
                        interface.name
                    );
                    last_error = Some(error);
                }
                None => {}
            }
        }
        if sockets.is_empty() {
            return Err(last_error.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()));
        }
        Ok(Self {
            sockets,
            interface: interface.clone(),
        })
    }

    /// Number of poll tokens required: two sockets for each of the two address families.
    pub(crate) const TOKEN_COUNT: usize = 4;

    pub(crate) fn register(&mut self, registry: &Registry, first_token: usize) -> io::Result<()> {
        for (index, mdns_socket) in self.sockets.iter_mut().enumerate() {
            mdns_socket
                .socket
                .register(registry, Token(first_token + index))?;
        }
        Ok(())
    }

    /// Records a readiness event. `socket_index` is the event's token minus the first token.
    pub(crate) fn handle_readiness(
        &mut self,
        registry: &Registry,
        socket_index: usize,
        event: &Event,
    ) {
        if let Some(mdns_socket) = self.sockets.get_mut(socket_index) {
            mdns_socket.socket.handle_readiness(registry, event);
        }
    }

    pub(crate) fn has_packets(&self) -> bool {
        self.sockets
            .iter()
            .any(|mdns_socket| mdns_socket.socket.has_packets())
    }

    /// Receives the next packet into `buffer`. Returns its length, the kind of socket that received
    /// it and the source address.
    pub(crate) fn receive(&mut self, buffer: &mut [u8]) -> Option<(usize, SocketKind, SocketAddr)> {
        self.sockets.iter_mut().find_map(|mdns_socket| {
            let (len, from) = mdns_socket.socket.receive(buffer)?;
            Some((len, mdns_socket.kind, from))
        })
    }

    /// Whether a received packet comes from the interface's link. Logs the source if it does not.
    pub(crate) fn admit(&self, via: SocketKind, from: SocketAddr) -> bool {
        if via == SocketKind::Group || self.interface.is_on_link(from) {
            return true;
        }
        log::debug!(
            "agent.mdns: Ignoring {from}, which is not in a subnet of {}",
            self.interface.name
        );
        false
    }

    /// Sends a multicast packet once per address family, or a unicast packet through the group
    /// socket of the destination's family. A response that cannot be sent is treated as packet
    /// loss.
    pub(crate) fn send(&mut self, registry: &Registry, transmit: &Transmit) {
        for mdns_socket in &mut self.sockets {
            match (transmit.to, mdns_socket.kind) {
                (Destination::MulticastQuery, SocketKind::Query) => {
                    mdns_socket.send_query(registry, &transmit.payload)
                }
                (Destination::Unicast(to), SocketKind::Group)
                    if mdns_socket.group.is_ipv4() == to.is_ipv4() =>
                {
                    let _ = mdns_socket.socket.send(registry, to, &transmit.payload);
                }
                _ => {}
            }
        }
    }
}

impl MdnsSocket {
    /// Sends a query, and logs when sending starts to fail or recovers.
    fn send_query(&mut self, registry: &Registry, payload: &[u8]) {
        let send_result = self.socket.send(registry, self.group, payload);
        match &send_result {
            Ok(()) if !self.last_send_succeeded => {
                log::info!("agent.mdns: Sending queries to {} works again", self.group)
            }
            Err(error) if self.last_send_succeeded => log::warn!(
                "agent.mdns: Failed to send a query to {}: {error}",
                self.group
            ),
            _ => {}
        }
        self.last_send_succeeded = send_result.is_ok();
    }
}

/// Opens the IPv4 group socket and query socket on the interface that has the address
/// `interface_ip`.
fn open_ipv4_sockets(interface_ip: Ipv4Addr) -> io::Result<[MdnsSocket; 2]> {
    let group = SocketAddr::from((MDNS_GROUP_V4, MDNS_PORT));
    let configure = |socket: &Socket| {
        socket.set_multicast_if_v4(&interface_ip)?;
        socket.set_multicast_ttl_v4(HOP_LIMIT)
    };
    open_socket_pair(group, interface_ip.into(), configure, |socket| {
        // Without this, Linux delivers packets for groups that other sockets have joined on other
        // interfaces.
        #[cfg(any(target_os = "linux", target_os = "android"))]
        socket.set_multicast_all_v4(false)?;
        socket.join_multicast_v4(&MDNS_GROUP_V4, &interface_ip)
    })
}

/// Opens the IPv6 group socket and query socket on the given interface.
fn open_ipv6_sockets(interface_index: u32) -> io::Result<[MdnsSocket; 2]> {
    let group = SocketAddr::V6(SocketAddrV6::new(
        MDNS_GROUP_V6,
        MDNS_PORT,
        0,
        interface_index,
    ));
    let configure = |socket: &Socket| {
        socket.set_only_v6(true)?;
        socket.set_multicast_if_v6(interface_index)?;
        socket.set_multicast_hops_v6(HOP_LIMIT)
    };
    open_socket_pair(group, Ipv6Addr::UNSPECIFIED.into(), configure, |socket| {
        socket.join_multicast_v6(&MDNS_GROUP_V6, interface_index)
    })
}

/// Opens the group socket and joins the group, then opens a query socket on an ephemeral port.
/// `configure` sets the options of both sockets, and `join_group` is applied only to the group
/// socket.
fn open_socket_pair(
    group: SocketAddr,
    query_ip: IpAddr,
    configure: impl Fn(&Socket) -> io::Result<()>,
    join_group: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<[MdnsSocket; 2]> {
    let open_socket = |bind_addr: SocketAddr, kind| {
        let socket = Socket::new(
            Domain::for_address(bind_addr),
            Type::DGRAM,
            Some(Protocol::UDP),
        )?;
        socket.set_nonblocking(true)?;
        // Only the multicast DNS port is shared with other responders on the host.
        socket.set_reuse_address(bind_addr == group)?;
        configure(&socket)?;
        socket.bind(&bind_addr.into())?;
        if kind == SocketKind::Group {
            join_group(&socket)?;
        }
        Ok::<_, io::Error>(MdnsSocket {
            socket: PacketSocket::new(UdpSocket::from_std(socket.into()))?,
            kind,
            group,
            last_send_succeeded: true,
        })
    };
    Ok([
        open_socket(group, SocketKind::Group)?,
        open_socket((query_ip, 0).into(), SocketKind::Query)?,
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_is_on_link_only_in_subnet_or_zone_of_interface() {
        let subnets = ["10.0.0.0/24", "fd00::/64", "fe80::/64"];
        let interface = MulticastInterface {
            name: "eth0".to_owned(),
            index: 2,
            ipv4_addr: None,
            use_ipv6: true,
            subnets: subnets.map(|subnet| subnet.parse().unwrap()).into(),
        };
        for (on_link, off_link) in [
            ("10.0.0.9:5353", "10.0.1.9:5353"),
            ("[fd00::9]:5353", "[fd01::9]:5353"),
            ("[fe80::9%2]:5353", "[fe80::9%3]:5353"),
        ] {
            assert!(interface.is_on_link(on_link.parse().unwrap()));
            assert!(!interface.is_on_link(off_link.parse().unwrap()));
        }
    }
}
