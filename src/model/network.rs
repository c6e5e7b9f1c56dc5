//! The commands of a cluster to the network, and the network's events.
//!
//! The reactor carries out the commands over real sockets, the simulator over simulated ones.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use crate::util::address::{AddrError, AddrParts};

/// Identifies a byte stream between this node and another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(u64);

impl StreamId {
    const ACCEPTED: u64 = 1 << 63;

    /// The `n`th stream that this node opens. The cluster chooses the number.
    pub const fn opened(n: u64) -> Self {
        Self(n & !Self::ACCEPTED)
    }

    /// Whether another node opened the stream.
    #[must_use]
    pub const fn is_accepted(self) -> bool {
        self.0 & Self::ACCEPTED != 0
    }

    /// The `n`th stream that another node opened. The owner of the sockets chooses the number.
    pub const fn accepted(n: u64) -> Self {
        Self(n | Self::ACCEPTED)
    }
}

/// A command of the cluster to the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkCommand {
    /// Send one datagram from the gossip port.
    SendPacket {
        /// The destination.
        to: SocketAddr,
        /// The whole datagram.
        payload: Vec<u8>,
    },
    /// Look up a host name without using a cache. The answer is [`NetworkEvent::Resolved`].
    Resolve {
        /// A number that the answer repeats.
        request: u64,
        /// The name, without a port.
        host: String,
    },
    /// Open a byte stream. The answer is [`NetworkEvent::Connected`], [`NetworkEvent::Refused`] or [`NetworkEvent::Ended`].
    Connect {
        /// The new stream's ID.
        stream: StreamId,
        /// The destination.
        to: SocketAddr,
    },
    /// Send bytes on a stream.
    Write {
        /// The stream.
        stream: StreamId,
        /// The bytes.
        bytes: Vec<u8>,
    },
    /// Close a stream after everything has been sent. [`NetworkEvent::Ended`] follows.
    Close {
        /// The stream.
        stream: StreamId,
    },
    /// Close a stream at once. Data may be lost, and no event follows for the stream.
    Reset {
        /// The stream.
        stream: StreamId,
    },
}

/// An event of the network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkEvent<'a> {
    /// A datagram arrived at the gossip port.
    Packet {
        /// The sender.
        from: SocketAddr,
        /// The whole datagram.
        payload: &'a [u8],
    },
    /// A datagram could not be sent, as the destination can't be reached.
    PacketFailed {
        /// The destination.
        to: SocketAddr,
        /// The reason, for people.
        error: String,
    },
    /// A host name was looked up.
    Resolved {
        /// The number of the request.
        request: u64,
        /// All addresses, or the reason why there are none.
        result: Result<Vec<IpAddr>, String>,
    },
    /// A requested stream can't be opened, because no program listens there. No event follows for it.
    Refused {
        /// The stream.
        stream: StreamId,
    },
    /// A requested stream is open.
    Connected {
        /// The stream.
        stream: StreamId,
    },
    /// Another node opened a stream to the gossip port.
    Accepted {
        /// The new stream's ID.
        stream: StreamId,
        /// The other node's address.
        from: SocketAddr,
    },
    /// Bytes arrived on a stream.
    Received {
        /// The stream.
        stream: StreamId,
        /// The bytes.
        bytes: &'a [u8],
    },
    /// A stream ended: the peer closed it, it broke, or it could not be opened. No event follows for it.
    Ended {
        /// The stream.
        stream: StreamId,
        /// The reason, for people; `None` if the peer closed it.
        error: Option<String>,
    },
}

// Networks in CIDR notation.

/// A network, written as `10.0.0.0/8` or `fd00::/8`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Cidr {
    addr: IpAddr,
    /// How many leading bits all addresses of the network share.
    prefix: u8,
}

/// A text is not a network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a CIDR block; expected a network such as 10.0.0.0/8 or fd00::/8, or 10.0.0.1/32 for a single host"
)]
pub struct InvalidCidr(String);

impl Cidr {
    /// Whether the address is in this network. An IPv4 address in IPv6 form counts as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        let shared = match (self.addr, ip.to_canonical()) {
            (IpAddr::V4(own), IpAddr::V4(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            _ => return false,
        };
        shared >= self.prefix.into()
    }
}

impl FromStr for Cidr {
    type Err = InvalidCidr;

    fn from_str(text: &str) -> Result<Self, InvalidCidr> {
        let parse = || {
            let (addr, prefix) = text.split_once('/')?;
            let addr: IpAddr = addr.parse().ok()?;
            let prefix: u8 = prefix.parse().ok()?;
            let bits = if addr.is_ipv4() { 32 } else { 128 };
            // Nothing is in a network of IPv4 addresses in IPv6 form.
            (prefix <= bits && addr.to_canonical() == addr).then_some(Self { addr, prefix })
        };
        parse().ok_or_else(|| InvalidCidr(text.to_owned()))
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.addr, self.prefix)
    }
}

// Addresses of nodes to join, in the forms that users write.

/// The address of a node: `host`, `host:port`, `[v6]:port` or an IPv6 address without brackets, each with an optional
/// `name/` in front.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinAddress {
    /// The node's name, if it was given.
    pub name: Option<String>,
    /// A host name or address, without brackets.
    pub host: String,
    /// The port, or the default.
    pub port: u16,
}

/// An error from parsing a [`JoinAddress`]. The message starts like Serf's, which clients match.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("Failed to resolve {text}: {reason}")]
pub struct InvalidAddress {
    text: String,
    reason: AddrError,
}

impl InvalidAddress {
    /// What is wrong with the address.
    pub const fn reason(&self) -> &AddrError {
        &self.reason
    }
}

impl JoinAddress {
    /// Parses an address.
    ///
    /// # Errors
    /// [`InvalidAddress`] if the input is malformed, the host is missing or the port is 0.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, InvalidAddress> {
        let (name, address) = match text.split_once('/') {
            Some((name, address)) if !text.contains("://") => (Some(name.to_owned()), address),
            _ => (None, text),
        };
        let reason = match AddrParts::parse(address, default_port) {
            Ok(AddrParts { host, port }) if !host.is_empty() && port != 0 => {
                return Ok(Self { name, host, port });
            }
            Ok(_) => AddrError::Incomplete(text.to_owned()),
            Err(reason) => reason,
        };
        let text = text.to_owned();
        Err(InvalidAddress { text, reason })
    }

    /// The IP addresses that are known without a lookup: none if the host is a name, except for `localhost`, which is
    /// always the loopback addresses (RFC 6761).
    pub fn ips(&self) -> Vec<IpAddr> {
        if self.host.eq_ignore_ascii_case("localhost") {
            return vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        }
        self.host.parse().into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_in_a_network_if_it_shares_its_prefix() {
        for (network, inside, outside) in [
            ("10.1.0.0/16", "10.1.255.255", "10.2.0.0"),
            ("10.1.2.3/31", "10.1.2.2", "10.1.2.4"),
            ("10.1.2.3/32", "::ffff:10.1.2.3", "10.1.2.2"),
            ("0.0.0.0/0", "255.255.255.255", "::1"),
            ("fd00::/8", "fdff::1", "fe00::1"),
            ("::/0", "fe80::1", "10.0.0.1"),
        ] {
            let cidr: Cidr = network.parse().unwrap();
            assert_eq!(cidr.to_string(), network);
            assert!(cidr.contains(inside.parse().unwrap()), "{network}");
            assert!(!cidr.contains(outside.parse().unwrap()), "{network}");
        }
    }

    #[test]
    fn invalid_networks_are_refused() {
        for text in [
            "",
            "10.0.0.1",
            "10.0.0.0/33",
            "10.0.0/8",
            "fd00::/129",
            "host/8",
            "10.0.0.0/",
            "::ffff:10.0.0.0/104",
        ] {
            assert_eq!(text.parse::<Cidr>(), Err(InvalidCidr(text.to_owned())));
        }
    }

    #[test]
    fn every_form_is_read() {
        for (text, name, host, port) in [
            ("10.0.0.1", None, "10.0.0.1", 7946),
            ("10.0.0.1:80", None, "10.0.0.1", 80),
            ("db.example:80", None, "db.example", 80),
            ("::1", None, "::1", 7946),
            ("[::1]", None, "::1", 7946),
            ("[::1]:80", None, "::1", 80),
            ("node/10.0.0.1:80", Some("node"), "10.0.0.1", 80),
        ] {
            let name = name.map(str::to_owned);
            assert_eq!(
                JoinAddress::parse(text, 7946),
                Ok(JoinAddress {
                    name,
                    host: host.into(),
                    port
                }),
                "{text}"
            );
        }
        let ips = |text| JoinAddress::parse(text, 7946).unwrap().ips();
        assert_eq!(ips("localhost"), [ips("127.0.0.1"), ips("::1")].concat());
        assert!(ips("localhost.example").is_empty());
        for text in [
            "",
            ":80",
            "host:port",
            "host:70000",
            "[::1",
            "host:",
            "http://a",
            "a,b",
        ] {
            assert!(JoinAddress::parse(text, 7946).is_err(), "{text}");
        }
    }
}
