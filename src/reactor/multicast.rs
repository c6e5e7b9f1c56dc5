//! Multicast DNS sockets.
//!
//! Each address family has two sockets: a group socket, whose port is shared with other responders on the host, and a query
//! socket, which receives only the responses to our queries. Group sockets bind to the group address and join the group on a
//! single interface, so they receive neither unicast packets nor packets from other networks.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use mio::event::Event;
use mio::net::UdpSocket;
use mio::{Registry, Token};
use socket2::{Domain, Protocol, Socket, Type};

use super::socket::PacketSocket;
use crate::mdns::{Destination, GROUP_V4, GROUP_V6, PORT, Transmit, Via};

/// Hop limit for outgoing packets. Receivers may ignore packets with a lower limit as coming from another network (RFC 6762,
/// section 11).
const HOPS: u32 = 255;
/// Maximum packets read per event loop iteration. A packet with the maximum number and length of names takes about 0.4 ms to
/// process.
pub(crate) const PACKETS_PER_TURN: usize = 16;

/// The network interface that multicast DNS uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MulticastInterface {
    /// The interface name.
    pub name: String,
    /// The interface index assigned by the operating system.
    pub index: u32,
    /// The interface's IPv4 address.
    pub v4: Option<Ipv4Addr>,
    /// Whether to use IPv6.
    pub v6: bool,
}

/// A group socket or a query socket.
#[derive(Debug)]
struct Port {
    socket: PacketSocket,
    via: Via,
    group: SocketAddr,
    /// Whether the last query was sent successfully.
    works: bool,
}

/// The set of sockets used for multicast DNS.
#[derive(Debug)]
pub struct MulticastPort(Vec<Port>);

impl MulticastPort {
    /// Opens the multicast DNS sockets on an interface.
    ///
    /// # Errors
    /// Fails if none of the interface's address families can be used.
    pub fn open(interface: &MulticastInterface) -> io::Result<Self> {
        let v4 = interface.v4.map(open_v4);
        let v6 = interface.v6.then(|| open_v6(interface.index));
        let mut ports = Vec::new();
        let mut failed = None;
        for (version, opened) in [("IPv4", v4), ("IPv6", v6)] {
            match opened {
                Some(Ok(both)) => ports.extend(both),
                Some(Err(error)) => {
                    log::warn!(
                        "agent.mdns: {version} multicast is unavailable on {}: {error}",
                        interface.name
                    );
                    failed = Some(error);
                }
                None => {}
            }
        }
        if ports.is_empty() {
            return Err(failed.unwrap_or_else(|| io::ErrorKind::AddrNotAvailable.into()));
        }
        Ok(Self(ports))
    }

    /// Number of poll tokens required.
    pub(crate) const TOKENS: usize = 4;

    pub(crate) fn register(&mut self, registry: &Registry, first_token: usize) -> io::Result<()> {
        for (at, port) in self.0.iter_mut().enumerate() {
            port.socket.register(registry, Token(first_token + at))?;
        }
        Ok(())
    }

    /// Records a readiness event. `token` is relative to the first token.
    pub(crate) fn note_ready(&mut self, registry: &Registry, token: usize, event: &Event) {
        if let Some(port) = self.0.get_mut(token) {
            port.socket.note_ready(registry, event);
        }
    }

    pub(crate) fn has_packets(&self) -> bool {
        self.0.iter().any(|port| port.socket.has_packets())
    }

    /// Receives the next packet into `buffer`. Returns its length, the receiving socket and the source address.
    pub(crate) fn receive(&mut self, buffer: &mut [u8]) -> Option<(usize, Via, SocketAddr)> {
        self.0.iter_mut().find_map(|port| {
            let (length, from) = port.socket.receive(buffer)?;
            Some((length, port.via, from))
        })
    }

    /// Sends a packet.
    pub(crate) fn send(&mut self, registry: &Registry, transmit: &Transmit) {
        for port in &mut self.0 {
            match (transmit.to, port.via) {
                (Destination::Ask, Via::Own) => port.ask(registry, &transmit.payload),
                (Destination::Group, Via::Group) => {
                    let _ = port.socket.send(registry, port.group, &transmit.payload);
                }
                (Destination::One(to), Via::Group) if port.group.is_ipv4() == to.is_ipv4() => {
                    let _ = port.socket.send(registry, to, &transmit.payload);
                }
                _ => {}
            }
        }
    }
}

impl Port {
    /// Sends a query, and logs when sending starts to fail or recovers.
    fn ask(&mut self, registry: &Registry, payload: &[u8]) {
        let sent = self.socket.send(registry, self.group, payload);
        match &sent {
            Ok(()) if !self.works => {
                log::info!("agent.mdns: Sending queries to {} works again", self.group)
            }
            Err(error) if self.works => log::warn!(
                "agent.mdns: Failed to send a query to {}: {error}",
                self.group
            ),
            _ => {}
        }
        self.works = sent.is_ok();
    }
}

fn open_v4(addr: Ipv4Addr) -> io::Result<[Port; 2]> {
    let group = SocketAddr::from((GROUP_V4, PORT));
    let set_up = |socket: &Socket| {
        socket.set_multicast_if_v4(&addr)?;
        socket.set_multicast_ttl_v4(HOPS)
    };
    open(group, Ipv4Addr::UNSPECIFIED.into(), set_up, |socket| {
        // Without this, Linux delivers packets for groups that other sockets have joined on other interfaces.
        #[cfg(any(target_os = "linux", target_os = "android"))]
        socket.set_multicast_all_v4(false)?;
        socket.join_multicast_v4(&GROUP_V4, &addr)
    })
}

fn open_v6(index: u32) -> io::Result<[Port; 2]> {
    let group = SocketAddr::V6(SocketAddrV6::new(GROUP_V6, PORT, 0, index));
    let set_up = |socket: &Socket| {
        socket.set_only_v6(true)?;
        socket.set_multicast_if_v6(index)?;
        socket.set_multicast_hops_v6(HOPS)
    };
    open(group, Ipv6Addr::UNSPECIFIED.into(), set_up, |socket| {
        socket.join_multicast_v6(&GROUP_V6, index)
    })
}

/// Opens the group socket and joins the group, then opens a query socket on an ephemeral port.
fn open(
    group: SocketAddr,
    any: IpAddr,
    set_up: impl Fn(&Socket) -> io::Result<()>,
    join: impl Fn(&Socket) -> io::Result<()>,
) -> io::Result<[Port; 2]> {
    let open = |bind: SocketAddr, via| {
        let socket = Socket::new(Domain::for_address(bind), Type::DGRAM, Some(Protocol::UDP))?;
        socket.set_nonblocking(true)?;
        socket.set_reuse_address(bind == group)?;
        set_up(&socket)?;
        socket.bind(&bind.into())?;
        if via == Via::Group {
            join(&socket)?;
        }
        Ok::<_, io::Error>(Port {
            socket: PacketSocket::new(UdpSocket::from_std(socket.into()))?,
            via,
            group,
            works: true,
        })
    };
    Ok([open(group, Via::Group)?, open((any, 0).into(), Via::Own)?])
}
