//! Reads the host's addresses and its default route.
//!
//! Unlike Serf, the agent does not need the `ip` command to find the default route.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use if_addrs::Interface as InterfaceAddr;

use crate::reactor::bind::source_ip;

/// Linux's IPv4 routing table.
const ROUTE_TABLE_PATH: &str = "/proc/net/route";
/// An address that is reserved for documentation (RFC 5737), so only a default route leads to it.
const UNASSIGNED_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The flags `RTF_UP` and `RTF_GATEWAY` of an entry in the routing table.
const ROUTE_FLAGS_UP_GATEWAY: u32 = 0x1 | 0x2;

/// A snapshot of the host's addresses and default route.
#[derive(Debug, Clone)]
pub(in crate::node::setup) struct HostAddresses {
    pub(in crate::node::setup) addresses: Vec<InterfaceAddr>,
    /// The name of the interface that has the default route.
    pub(in crate::node::setup) default_interface: Option<String>,
}

impl HostAddresses {
    /// Lists the addresses of the interfaces that are up, and finds the default route.
    ///
    /// # Errors
    ///
    /// Fails if the addresses cannot be listed.
    pub(in crate::node::setup) fn from_system() -> io::Result<Self> {
        let routes = std::fs::read_to_string(ROUTE_TABLE_PATH).unwrap_or_default();
        let mut addresses = if_addrs::get_if_addrs()?;
        addresses.retain(|address| is_admin_up(address, &routes));
        // Only Linux has the routing table as a file.
        let default_interface = if routes.is_empty() {
            probe_default_interface(&addresses)
        } else {
            default_route_interface(&routes)
        };
        let default_interface = default_interface.map(str::to_owned);
        Ok(Self {
            addresses,
            default_interface,
        })
    }
}

/// Returns the interface of the first default route that leads to a gateway.
///
/// `routes` is the content of `/proc/net/route`: a header line, then the columns interface,
/// destination, gateway, flags, reference count, use, metric and mask.
fn default_route_interface(routes: &str) -> Option<&str> {
    for line in routes.lines().skip(1) {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [name, destination, _, flags, _, _, _, mask, ..] = fields[..] else {
            continue;
        };
        let Ok(flags) = u32::from_str_radix(flags, 16) else {
            continue;
        };
        let is_default = destination == "00000000" && mask == "00000000";
        if is_default && flags & ROUTE_FLAGS_UP_GATEWAY == ROUTE_FLAGS_UP_GATEWAY {
            return Some(name);
        }
    }
    None
}

/// Finds the interface of the default route by asking the kernel for the route's source address.
/// This sends no packet.
fn probe_default_interface(addresses: &[InterfaceAddr]) -> Option<&str> {
    let ip = source_ip(Ipv4Addr::UNSPECIFIED.into(), UNASSIGNED_IP.into()).ok()?;
    uplink_with_ip(addresses, ip)
}

/// Returns the interface that has this address, unless it is a tunnel. A full-tunnel VPN overrides
/// the default route with more specific routes, which [`default_route_interface`] ignores too.
fn uplink_with_ip(addresses: &[InterfaceAddr], ip: IpAddr) -> Option<&str> {
    let address = addresses.iter().find(|address| address.ip() == ip)?;
    if address.is_p2p() {
        return None;
    }
    Some(interface_base_name(address))
}

/// The name of an interface without its `:alias` suffix.
pub(in crate::node::setup) fn interface_base_name(address: &InterfaceAddr) -> &str {
    address.name.split(':').next().unwrap_or_default()
}

/// Whether an interface is administratively up, even if it has no carrier.
///
/// An interface without carrier is not operationally up, but keeps its routes. An IPv6 address
/// proves that the interface is up, because such addresses are removed when it goes down.
fn is_admin_up(address: &InterfaceAddr, routes: &str) -> bool {
    let has_route =
        |line: &str| line.split_whitespace().next() == Some(interface_base_name(address));
    address.ip().is_ipv6() || address.is_oper_up() || routes.lines().any(has_route)
}

#[cfg(test)]
pub(in crate::node::setup) mod tests {
    use if_addrs::{IfAddr, IfOperStatus, Ifv4Addr, Ifv6Addr};

    use super::*;

    fn interface_with_address(name: &str, index: u32, network: &str) -> InterfaceAddr {
        let (ip, prefix) = network.split_once('/').unwrap();
        let prefixlen = prefix.parse().unwrap();
        let broadcast = None;
        InterfaceAddr {
            name: name.to_owned(),
            addr: match ip.parse().unwrap() {
                IpAddr::V4(ip) => IfAddr::V4(Ifv4Addr {
                    ip,
                    netmask: ip,
                    prefixlen,
                    broadcast,
                }),
                IpAddr::V6(ip) => IfAddr::V6(Ifv6Addr {
                    ip,
                    netmask: ip,
                    prefixlen,
                    broadcast: None,
                }),
            },
            index: Some(index),
            oper_status: IfOperStatus::Up,
            is_p2p: false,
        }
    }

    /// Builds a host from comma-separated entries such as `eth0 10.1.2.3/24`. Interfaces are
    /// indexed in the order `lo`, `eth0`, `wlan0`, `tun0`, followed by all others.
    pub(in crate::node::setup) fn host_with_addresses(
        addresses: &str,
        default_interface: &str,
    ) -> HostAddresses {
        let entries = addresses.split(", ").filter(|entry| !entry.is_empty());
        let entries = entries.map(|entry| {
            let (name, network) = entry.split_once(' ').unwrap();
            let known_names = ["lo", "eth0", "wlan0", "tun0"];
            let index = known_names
                .iter()
                .position(|known_name| *known_name == name);
            interface_with_address(name, index.unwrap_or(known_names.len()) as u32, network)
        });
        HostAddresses {
            addresses: entries.collect(),
            default_interface: Some(default_interface.to_owned()).filter(|name| !name.is_empty()),
        }
    }

    #[test]
    fn vpn_tunnel_is_not_the_default_interface() {
        let lan = interface_with_address("en0", 1, "192.168.1.20/24");
        let mut tunnel = interface_with_address("utun3", 2, "10.8.0.2/32");
        tunnel.is_p2p = true;
        let addresses = [lan.clone(), tunnel.clone()];
        assert_eq!(uplink_with_ip(&addresses, lan.ip()), Some("en0"));
        assert_eq!(uplink_with_ip(&addresses, tunnel.ip()), None);
    }

    #[test]
    fn default_interface_requires_active_default_route_with_gateway() {
        let header = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n";
        let routes = |lines: &str| format!("{header}{lines}");
        // The route of `v0` has no gateway.
        let table = routes(
            "v0\t00000000\t00000000\t0001\t0\t0\t50\t00000000\t0\t0\t0\n\
             w0\t00000000\t0102010A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
             x0\t00000000\t0103010A\t0003\t0\t0\t200\t00000000\t0\t0\t0\n",
        );
        assert_eq!(default_route_interface(&table), Some("w0"));
        let partial_mask = routes("w0 00000000 0102010A 0003 0 0 0 00000080 0 0 0\n");
        assert_eq!(default_route_interface(&partial_mask), None);
        let route_down = routes("w0 00000000 0102010A 0002 0 0 0 00000000 0 0 0\nshort 1\n");
        assert_eq!(default_route_interface(&route_down), None);
        assert_eq!(default_route_interface(""), None);
    }
}
