//! Selects the next address to advertise when the host's addresses change.
//!
//! The selection is a pure function of the host's current addresses and the previously advertised
//! ones.

use std::net::IpAddr;

use if_addrs::Interface as InterfaceAddr;

use crate::model::Cidr;
use crate::node::setup::addresses::host::{HostAddresses, interface_base_name};
use crate::node::setup::addresses::{
    AddrRank, is_container_bridge, is_ipv4_link_local, is_private, prefix_len,
};

/// The maximum number of previously advertised addresses that are remembered.
const PREVIOUS_ADDRS_MAX: usize = 8;

/// Which of the host's addresses a node may advertise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum AddressScope {
    /// Private addresses that other hosts can reach.
    Private,
    /// The addresses of one interface (`-iface`).
    Interface(String),
}

impl AddressScope {
    fn includes(&self, address: &InterfaceAddr, default_interface: Option<&str>) -> bool {
        match self {
            Self::Private => {
                (is_private(address.ip()) || is_ipv4_link_local(address))
                    && !is_container_bridge(address, default_interface)
            }
            Self::Interface(name) => {
                address.name == *name && (!address.is_link_local() || is_ipv4_link_local(address))
            }
        }
    }
}

/// An advertised address, with its interface and subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AdvertisedAddr {
    ip: IpAddr,
    interface: String,
    network: Option<Cidr>,
}

impl AdvertisedAddr {
    fn new(address: &InterfaceAddr) -> Self {
        let network = format!("{}/{}", address.ip(), prefix_len(address));
        Self {
            ip: address.ip(),
            interface: interface_base_name(address).to_owned(),
            network: network.parse().ok(),
        }
    }

    /// Whether `address` is on the same interface and subnet as this advertised address, as it
    /// would be after a new DHCP lease.
    fn shares_subnet_with(&self, address: &InterfaceAddr) -> bool {
        // An IPv4 address without a subnet is a floating address, which can move to another host.
        // That does not hold for IPv6, because DHCPv6 leases have no prefix.
        if address.ip().is_ipv4() && prefix_len(address) == 32 {
            return false;
        }
        let network = self.network.as_ref();
        self.interface == interface_base_name(address)
            && network.is_some_and(|network| network.contains(address.ip()))
    }
}

/// The currently advertised address and its predecessors, which together determine the next address
/// to advertise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AdvertiseHistory {
    scope: AddressScope,
    current: AdvertisedAddr,
    /// The previously advertised addresses, oldest first.
    previous: Vec<AdvertisedAddr>,
}

impl AdvertiseHistory {
    /// Starts the history with `ip`, the address advertised at startup.
    pub(super) fn new(scope: AddressScope, ip: IpAddr, host_addresses: &HostAddresses) -> Self {
        let address = host_addresses
            .addresses
            .iter()
            .find(|address| address.ip() == ip);
        let entry_without_interface = || AdvertisedAddr {
            ip,
            interface: String::new(),
            network: None,
        };
        Self {
            scope,
            current: address.map_or_else(entry_without_interface, AdvertisedAddr::new),
            previous: Vec::new(),
        }
    }

    /// The currently advertised address.
    pub(super) const fn ip(&self) -> IpAddr {
        self.current.ip
    }

    /// The subnets of the interface with the advertised address. Those of other interfaces are left
    /// out, because an uplink's subnet holds the provider's other customers.
    pub(super) fn on_link_networks(&self, host_addresses: &HostAddresses) -> Vec<Cidr> {
        let addresses = host_addresses.addresses.iter().map(AdvertisedAddr::new);
        let on_interface = addresses.filter(|address| address.interface == self.current.interface);
        on_interface.filter_map(|address| address.network).collect()
    }

    /// Whether the node still has the placeholder from `select_advertise_ip`.
    pub(super) fn is_placeholder(&self) -> bool {
        self.scope == AddressScope::Private && self.ip().is_loopback()
    }

    /// Whether the host is connected to a network, but only with addresses that must be configured
    /// explicitly.
    pub(super) fn needs_explicit_address(&self, host_addresses: &HostAddresses) -> bool {
        if self.scope != AddressScope::Private || host_addresses.has_only_link_local() {
            return false;
        }
        let mut addresses = host_addresses.addresses.iter();
        self.is_placeholder() || !addresses.any(|address| address.ip() == self.ip())
    }

    /// Selects the address to advertise given the host's current addresses, and returns the updated
    /// history.
    ///
    /// 1. Prefer the oldest address in the history that the host currently has. The current address
    ///    therefore survives changes of the default route, and a node that had to switch addresses
    ///    switches back when it can. A new address on the same interface and subnet counts as the
    ///    same address.
    /// 2. Otherwise, use the best remaining address, preferring the current interface.
    /// 3. If no address is reachable from other hosts, keep the current address even though the
    ///    host has lost it. Falling back to a container bridge would be worse: it has the same
    ///    address on many hosts, so each node would mistake the other nodes for itself.
    pub(super) fn with_next_address(&self, host_addresses: &HostAddresses) -> Self {
        let default_interface = host_addresses.default_interface.as_deref();
        let candidates = host_addresses.addresses.iter();
        let mut candidates: Vec<&InterfaceAddr> = candidates
            .filter(|address| self.scope.includes(address, default_interface))
            .collect();
        let has_routable_address = match self.scope {
            AddressScope::Private => !host_addresses.has_only_link_local(),
            AddressScope::Interface(_) => {
                !candidates.iter().all(|address| is_ipv4_link_local(address))
            }
        };
        candidates.retain(|address| !has_routable_address || !is_ipv4_link_local(address));
        // Finds a once-advertised address on the host, or else its replacement in the same subnet.
        let find_successor = |advertised: &AdvertisedAddr| {
            let exact = candidates
                .iter()
                .find(|address| address.ip() == advertised.ip);
            exact.or_else(|| {
                candidates
                    .iter()
                    .find(|address| advertised.shares_subnet_with(address))
            })
        };
        let history = self.previous.iter().chain([&self.current]).enumerate();
        let mut history_matches =
            history.filter_map(|(index, advertised)| Some((index, find_successor(advertised)?)));
        let fallback = || {
            let best = candidates.iter().min_by_key(|address| {
                let is_other_interface = self.current.interface != interface_base_name(address);
                (
                    is_other_interface,
                    AddrRank::new(address, default_interface),
                )
            });
            best.map(|address| (self.previous.len() + 1, address))
        };
        // Returning to an earlier address discards that entry and all later ones. A new address
        // keeps the whole history.
        let Some((keep_count, address)) = history_matches.next().or_else(fallback) else {
            return self.clone();
        };
        let mut previous = self.previous.clone();
        previous.push(self.current.clone());
        previous.truncate(keep_count);
        if previous.len() > PREVIOUS_ADDRS_MAX {
            previous.remove(0);
        }
        Self {
            scope: self.scope.clone(),
            current: AdvertisedAddr::new(address),
            previous,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::setup::addresses::host::tests::host_with_addresses;

    #[test]
    fn advertised_address_tracks_host_changes() {
        const WIRED_AND_WIFI: &str = "eth0 10.1.2.3/24, wlan0 192.168.5.5/24";
        // Each scenario lists, per step, the host's addresses, its default interface, and the
        // expected advertised address.
        for (scenario, steps) in [
            (
                "a VPN takes the default route",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 10.1.2.3/24, tun0 10.8.0.6/16", "tun0", "10.1.2.3"),
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                ][..],
            ),
            (
                "a second uplink appears, then a container bridge",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    (WIRED_AND_WIFI, "wlan0", "10.1.2.3"),
                    (
                        "eth0 10.1.2.3/24, wlan0 192.168.5.5/24, docker0 172.17.0.1/16",
                        "wlan0",
                        "10.1.2.3",
                    ),
                ],
            ),
            (
                "the switch restarts, and only containers are left",
                &[
                    ("eth0 10.1.2.3/24, docker0 172.17.0.1/16", "", "10.1.2.3"),
                    ("docker0 172.17.0.1/16", "", "10.1.2.3"),
                    ("", "", "10.1.2.3"),
                    ("docker0 172.17.0.1/16, eth0 10.1.2.3/24", "", "10.1.2.3"),
                ],
            ),
            (
                "the host boots before its network is up",
                &[
                    ("docker0 172.17.0.1/16", "", "172.17.0.1"),
                    ("docker0 172.17.0.1/16, eth0 10.1.2.3/24", "", "10.1.2.3"),
                    ("docker0 172.17.0.1/16", "", "10.1.2.3"),
                ],
            ),
            (
                "the address changes, with and without a gateway",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 10.5.5.5/24", "", "10.5.5.5"),
                    (
                        "eth0 192.168.7.7/24, docker0 172.17.0.1/16",
                        "",
                        "192.168.7.7",
                    ),
                    ("eth0 10.5.5.9/24", "eth0", "10.5.5.9"),
                ],
            ),
            (
                "the network is renumbered while a VPN has the default route",
                &[
                    ("eth0 10.1.2.3/24, tun0 10.8.0.6/16", "eth0", "10.1.2.3"),
                    ("eth0 10.5.5.5/24, tun0 10.8.0.6/16", "tun0", "10.5.5.5"),
                ],
            ),
            (
                "a laptop is unplugged, and gets another address in the same subnet when reconnected",
                &[
                    (WIRED_AND_WIFI, "eth0", "10.1.2.3"),
                    ("wlan0 192.168.5.5/24", "wlan0", "192.168.5.5"),
                    (
                        "wlan0 192.168.5.5/24, eth0 10.1.2.77/24",
                        "eth0",
                        "10.1.2.77",
                    ),
                    ("wlan0 192.168.5.5/24", "", "192.168.5.5"),
                    (WIRED_AND_WIFI, "wlan0", "10.1.2.3"),
                ],
            ),
            (
                "a floating address outlasts a loss of the carrier",
                &[
                    ("eth0 10.1.2.3/24, eth0 10.1.2.100/32", "eth0", "10.1.2.3"),
                    ("eth0 10.1.2.100/32", "", "10.1.2.100"),
                    ("eth0 10.1.2.100/32, eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 10.1.2.100/32, eth0 10.1.2.4/24", "eth0", "10.1.2.4"),
                ],
            ),
            (
                "a lease with another prefix length ends a detour through a VPN",
                &[
                    ("eth0 10.1.2.3/24, tun0 10.8.0.6/16", "eth0", "10.1.2.3"),
                    ("tun0 10.8.0.6/16", "", "10.8.0.6"),
                    ("eth0 10.1.2.4/23, tun0 10.8.0.6/16", "eth0", "10.1.2.4"),
                ],
            ),
            (
                "a DHCPv6 lease ends a detour through a VPN",
                &[
                    ("eth0 fd00::3/64, tun0 10.8.0.6/16", "eth0", "fd00::3"),
                    ("tun0 10.8.0.6/16", "", "10.8.0.6"),
                    ("eth0 fd00::4/128, tun0 10.8.0.6/16", "eth0", "fd00::4"),
                ],
            ),
            (
                "two directly connected hosts gain and then lose a router",
                &[
                    ("eth0 169.254.1.1/16", "", "169.254.1.1"),
                    ("eth0 169.254.1.1/16, eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 169.254.1.1/16", "", "169.254.1.1"),
                    (
                        "eth0 169.254.1.1/16, eth0 8.8.4.4/24",
                        "eth0",
                        "169.254.1.1",
                    ),
                ],
            ),
            (
                "a public address is not advertised automatically",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 8.8.4.4/24", "eth0", "10.1.2.3"),
                ],
            ),
        ] {
            let (initial, default_interface, ip) = steps[0];
            let initial = host_with_addresses(initial, default_interface);
            assert_eq!(
                initial.initial_advertise_ip(),
                Some(ip.parse().unwrap()),
                "{scenario}"
            );
            let mut history = AdvertiseHistory::new(
                AddressScope::Private,
                initial.initial_advertise_ip().unwrap(),
                &initial,
            );
            for (addresses, default_interface, expected) in steps {
                history =
                    history.with_next_address(&host_with_addresses(addresses, default_interface));
                let ip = history.ip().to_string();
                assert_eq!(ip, *expected, "{scenario}: {addresses}");
            }
        }
    }

    #[test]
    fn interface_scope_ignores_other_interfaces() {
        let initial = host_with_addresses("eth0 8.8.4.4/24, wlan0 192.168.5.5/24", "wlan0");
        let scope = AddressScope::Interface("eth0".to_owned());
        let mut history = AdvertiseHistory::new(scope, "8.8.4.4".parse().unwrap(), &initial);
        for (addresses, expected) in [
            ("wlan0 192.168.5.5/24", "8.8.4.4"),
            ("wlan0 192.168.5.5/24, eth0 fe80::1/64", "8.8.4.4"),
            ("wlan0 192.168.5.5/24, eth0 8.8.9.9/24", "8.8.9.9"),
            ("eth0 8.8.9.9/24, eth0 8.8.4.4/24", "8.8.4.4"),
        ] {
            history = history.with_next_address(&host_with_addresses(addresses, "wlan0"));
            assert_eq!(history.ip().to_string(), expected, "{addresses}");
        }
    }
}
