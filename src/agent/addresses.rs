//! Chooses which of the host's addresses to advertise to other nodes.
//!
//! A node that binds a wildcard address advertises a private address. A public address is advertised only if it is configured,
//! and a loopback address would make every other node contact itself. The initial choice matches Serf's (hashicorp/go-sockaddr),
//! which `tests/cluster/addresses.rs` verifies, except that container bridges rank last. Unlike Serf, the agent does not need
//! the `ip` command to find the default route.
//!
//! A self-assigned IPv4 link-local address, as on a direct cable between two hosts, is advertised only while there is no other
//! address. IPv6 link-local addresses are never advertised, because their zone ID differs on each host.
//!
//! Later choices follow [a single rule](AdvertiseHistory::next), which is a pure function of the host's addresses and the previously
//! advertised addresses. [`moves`](super::moves) applies the rule.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use if_addrs::{IfAddr, Interface};
use log::warn;

use super::error::{InterfaceError, StartError};
use crate::model::Cidr;
use crate::reactor::bind::local_addresses;

/// Private networks: the forwardable special-purpose ranges of RFC 6890. Serf includes all of `2001::/16`, except
/// [`NOT_PRIVATE`].
const PRIVATE: &str = "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 \
                       64:ff9b::/96 100::/64 2001::/16 2002::/16 fc00::/7";
const NOT_PRIVATE: &str = "2001:10::/28 2001:db8::/32";
/// Linux's IPv4 routing table.
const ROUTES: &str = "/proc/net/route";

/// Name prefixes of the interfaces for containers and virtual machines.
const CONTAINERS: [&str; 12] = [
    "docker", "podman", "cni", "cbr", "kube", "weave", "lxcbr", "lxdbr", "incusbr", "virbr",
    "vboxnet", "vmnet",
];
/// Number of previously advertised addresses that a node can return to.
const PLACES_MAX: usize = 8;

/// The address to bind on an interface: `bind`, which must belong to the interface, or the first usable address if `bind` is a
/// wildcard.
pub(super) fn interface_address(name: &str, bind: IpAddr) -> Result<IpAddr, StartError> {
    let addresses = addresses_of(name)?;
    let mut ips = addresses.iter();
    let (found, error) = if bind.is_unspecified() {
        let usable = ips.find(|interface| !interface.is_link_local());
        let usable = usable.or_else(|| addresses.iter().find(|it| is_ipv4_link_local(it)));
        (usable, InterfaceError::NoUsableAddress)
    } else {
        let same = ips.find(|interface| interface.ip() == bind);
        (same, InterfaceError::AddressNotAssigned(bind))
    };
    let ip = found.map(Interface::ip);
    ip.ok_or_else(|| StartError::Interface {
        name: name.to_owned(),
        error,
    })
}

/// The addresses of an interface. Fails if there are none.
pub(super) fn addresses_of(name: &str) -> Result<Vec<Interface>, StartError> {
    let all = if_addrs::get_if_addrs()?.into_iter();
    let (found, others): (Vec<_>, Vec<_>) = all.partition(|interface| interface.name == name);
    if found.is_empty() {
        let names: BTreeSet<String> = others.into_iter().map(|other| other.name).collect();
        let error = InterfaceError::NotFound {
            available: Vec::from_iter(names),
        };
        return Err(StartError::Interface {
            name: name.to_owned(),
            error,
        });
    }
    Ok(found)
}

/// Chooses the address to advertise at startup. If the network is not up yet, the node advertises the loopback address until
/// another address appears.
pub(super) fn choose() -> Result<IpAddr, StartError> {
    let machine = HostAddresses::look().map_err(StartError::ListAddresses)?;
    if machine.is_offline() {
        warn!(
            "agent: This host has no network address yet; the agent will advertise one as soon as it is available"
        );
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    machine.best().ok_or_else(|| StartError::NoPrivateAddress {
        addresses: local_addresses(),
    })
}

/// Which of the host's addresses a node may advertise.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    /// Private addresses that other hosts can reach.
    Private,
    /// The addresses of one interface (`-iface`).
    Interface(String),
}

impl Scope {
    fn includes(&self, address: &Interface, default_interface: Option<&str>) -> bool {
        match self {
            Self::Private => {
                (is_private(address.ip()) || is_ipv4_link_local(address))
                    && !is_for_containers(address, default_interface)
            }
            Self::Interface(name) => {
                address.name == *name && (!address.is_link_local() || is_ipv4_link_local(address))
            }
        }
    }
}

/// An advertised address, with its interface and subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Place {
    ip: IpAddr,
    interface: String,
    network: Option<Cidr>,
}

impl Place {
    fn new(address: &Interface) -> Self {
        let network = format!("{}/{}", address.ip(), prefix_bits(address));
        Self {
            ip: address.ip(),
            interface: name_of(address).to_owned(),
            network: network.parse().ok(),
        }
    }

    /// Whether `address` is on the same interface and subnet, as after a new DHCP lease.
    fn is_beside(&self, address: &Interface) -> bool {
        let network = self.network.as_ref();
        self.interface == name_of(address)
            && network.is_some_and(|network| network.contains(address.ip()))
    }
}

/// The history of advertised addresses, and the rule for choosing the next address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AdvertiseHistory {
    scope: Scope,
    present: Place,
    /// The previously advertised addresses, oldest first.
    earlier: Vec<Place>,
}

impl AdvertiseHistory {
    /// Starts the history with `ip`, the address advertised at startup.
    pub(super) fn new(scope: Scope, ip: IpAddr, machine: &HostAddresses) -> Self {
        let address = machine.all.iter().find(|address| address.ip() == ip);
        let unknown = || Place {
            ip,
            interface: String::new(),
            network: None,
        };
        Self {
            scope,
            present: address.map_or_else(unknown, Place::new),
            earlier: Vec::new(),
        }
    }

    /// The currently advertised address.
    pub(super) const fn ip(&self) -> IpAddr {
        self.present.ip
    }

    /// Chooses the address to advertise, given the host's current addresses.
    ///
    /// 1. Prefer the earliest advertised address that the host still has, or has again. The current address therefore survives
    ///    changes of the default route, and a node that had to move returns when it can. A new address on the same interface and
    ///    subnet counts as the same address.
    /// 2. Otherwise, use the best remaining address, preferring the same interface.
    /// 3. If no address is reachable from other hosts, keep the current address although it is gone. A container bridge has the
    ///    same address on many hosts, so each node would mistake the other nodes for itself.
    pub(super) fn next(&self, machine: &HostAddresses) -> Self {
        let default = machine.default_interface.as_deref();
        let usable = machine.all.iter();
        let mut usable: Vec<&Interface> = usable
            .filter(|address| self.scope.includes(address, default))
            .collect();
        let has_others = match self.scope {
            Scope::Private => !machine.has_only_link_local(),
            Scope::Interface(_) => !usable.iter().all(|address| is_ipv4_link_local(address)),
        };
        usable.retain(|address| !has_others || !is_ipv4_link_local(address));
        let found_again = |place: &Place| {
            let same = usable.iter().find(|address| address.ip() == place.ip);
            same.or_else(|| usable.iter().find(|address| place.is_beside(address)))
        };
        let places = self.earlier.iter().chain([&self.present]).enumerate();
        let mut again = places.filter_map(|(at, place)| Some((at, found_again(place)?)));
        let other = || {
            let other = usable.iter().min_by_key(|address| {
                let is_elsewhere = self.present.interface != name_of(address);
                (is_elsewhere, preference(address, default))
            });
            other.map(|address| (self.earlier.len() + 1, address))
        };
        let Some((kept, address)) = again.next().or_else(other) else {
            return self.clone();
        };
        let mut earlier = self.earlier.clone();
        earlier.push(self.present.clone());
        earlier.truncate(kept);
        if earlier.len() > PLACES_MAX {
            earlier.remove(0);
        }
        Self {
            scope: self.scope.clone(),
            present: Place::new(address),
            earlier,
        }
    }
}

/// A snapshot of the host's addresses and default route.
#[derive(Debug, Clone)]
pub(super) struct HostAddresses {
    all: Vec<Interface>,
    default_interface: Option<String>,
}

impl HostAddresses {
    /// Queries the operating system.
    ///
    /// # Errors
    /// The addresses cannot be listed.
    pub(super) fn look() -> io::Result<Self> {
        // Without this file no interface is preferred.
        let routes = std::fs::read_to_string(ROUTES).unwrap_or_default();
        let mut all = if_addrs::get_if_addrs()?;
        all.retain(|interface| is_up(interface, &routes));
        let default_interface = gateway_interface(&routes).map(str::to_owned);
        Ok(Self {
            all,
            default_interface,
        })
    }

    /// Whether the host has no address that another host could reach.
    fn is_offline(&self) -> bool {
        let mut addresses = self.all.iter();
        addresses.all(|address| {
            address.is_loopback() || address.is_link_local() && !is_ipv4_link_local(address)
        })
    }

    /// Whether other hosts can reach this host only at link-local addresses.
    fn has_only_link_local(&self) -> bool {
        let default = self.default_interface.as_deref();
        let mut addresses = self.all.iter();
        addresses.all(|address| {
            address.is_loopback() || address.is_link_local() || is_for_containers(address, default)
        })
    }

    /// The address to advertise at startup.
    fn best(&self) -> Option<IpAddr> {
        let default = self.default_interface.as_deref();
        let cables_count = self.has_only_link_local();
        let usable = self.all.iter();
        let usable =
            usable.filter(|it| is_private(it.ip()) || cables_count && is_ipv4_link_local(it));
        let best = usable.min_by_key(|address| {
            (
                is_for_containers(address, default),
                preference(address, default),
            )
        });
        best.map(Interface::ip)
    }
}

/// The sort key for addresses. Prefers the default route's interface, then IPv4, then the larger subnet, then the older
/// interface.
fn preference(address: &Interface, default_interface: Option<&str>) -> (bool, bool, u8, u32) {
    (
        default_interface != Some(name_of(address)),
        address.ip().is_ipv6(),
        prefix_bits(address),
        // Newer interfaces have higher indices.
        address.index.unwrap_or(u32::MAX),
    )
}

const fn prefix_bits(address: &Interface) -> u8 {
    match &address.addr {
        IfAddr::V4(addr) => addr.prefixlen,
        IfAddr::V6(addr) => addr.prefixlen,
    }
}

/// Whether an address belongs to a bridge for local containers or virtual machines, judging by the interface names that Docker,
/// Podman, Kubernetes, LXC, libvirt, VirtualBox and VMware use.
fn is_for_containers(address: &Interface, default_interface: Option<&str>) -> bool {
    let name = name_of(address);
    // A network that was created by `docker network create`.
    let of_docker = name.strip_prefix("br-").is_some_and(|number| {
        number.len() == 12 && number.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    let is_theirs = CONTAINERS.iter().any(|prefix| name.starts_with(prefix));
    (is_theirs || of_docker) && default_interface != Some(name)
}

/// Whether this is a self-assigned IPv4 link-local address, which hosts on the same link can reach.
fn is_ipv4_link_local(address: &Interface) -> bool {
    address.ip().is_ipv4() && address.is_link_local()
}

fn is_private(ip: IpAddr) -> bool {
    let is_in = |networks: &str| {
        let mut networks = networks
            .split(' ')
            .filter_map(|text| text.parse::<Cidr>().ok());
        networks.any(|network| network.contains(ip))
    };
    is_in(PRIVATE) && !is_in(NOT_PRIVATE)
}

/// The interface of the first default route that leads to a gateway.
fn gateway_interface(routes: &str) -> Option<&str> {
    routes.lines().skip(1).find_map(|line| {
        let mut fields = line.split_whitespace();
        let (name, destination) = (fields.next()?, fields.next()?);
        let flags = u32::from_str_radix(fields.nth(1)?, 16).ok()?;
        let mask = fields.nth(3)?;
        let is_default = [destination, mask] == ["00000000"; 2];
        // The flags `RTF_UP` and `RTF_GATEWAY`.
        (is_default && flags & 0b11 == 0b11).then_some(name)
    })
}

/// The name of an interface without its `:alias` suffix.
fn name_of(interface: &Interface) -> &str {
    interface.name.split(':').next().unwrap_or_default()
}

/// Whether an interface is administratively up, with or without carrier. An interface without carrier is recognized by its
/// routes, which remain while the interface is up. IPv6 addresses disappear when an interface goes down.
fn is_up(interface: &Interface, routes: &str) -> bool {
    let has_route = |line: &str| line.split_whitespace().next() == Some(name_of(interface));
    interface.ip().is_ipv6() || interface.is_oper_up() || routes.lines().any(has_route)
}

#[cfg(test)]
mod tests {
    use if_addrs::{IfOperStatus, Ifv4Addr, Ifv6Addr};

    use super::*;

    fn address(name: &str, index: u32, network: &str) -> Interface {
        let (ip, prefix) = network.split_once('/').unwrap();
        let (prefixlen, broadcast) = (prefix.parse().unwrap(), None);
        Interface {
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

    /// Builds a host from comma-separated addresses such as `eth0 10.1.2.3/24`.
    fn machine(addresses: &str, default: &str) -> HostAddresses {
        let all = addresses.split(", ").filter(|text| !text.is_empty());
        let all = all.map(|text| {
            let (name, network) = text.split_once(' ').unwrap();
            let index = ["lo", "eth0", "wlan0", "tun0"]
                .iter()
                .position(|known| *known == name);
            address(name, index.unwrap_or(9) as u32, network)
        });
        HostAddresses {
            all: all.collect(),
            default_interface: Some(default.to_owned()).filter(|name| !name.is_empty()),
        }
    }

    #[test]
    fn initial_address_follows_preference_order() {
        for (addresses, default, expected) in [
            (
                "eth0 192.168.5.5/24, wlan0 10.1.2.3/24, tun0 10.2.0.1/16, x fd00::5/8",
                "",
                "10.2.0.1",
            ),
            (
                "eth0 192.168.5.5/24, tun0 10.2.0.1/16",
                "nosuch",
                "10.2.0.1",
            ),
            (
                "eth0 192.168.5.5/24, tun0 10.2.0.1/16",
                "eth0",
                "192.168.5.5",
            ),
            ("eth0 192.168.5.5/24, x fd00::5/8", "x", "fd00::5"),
            ("wlan0 10.1.2.3/24, eth0 192.168.5.5/24", "", "192.168.5.5"),
            ("lo 10.9.9.9/32, x fd00::5/8", "", "10.9.9.9"),
            (
                "x 127.0.0.1/8, x 8.8.4.4/24, x 169.254.1.1/16, x fe80::1/64, x ::1/128",
                "x",
                "none",
            ),
            // A direct link without a router.
            (
                "lo 127.0.0.1/8, eth0 169.254.1.1/16, eth0 fe80::1/64, docker0 172.17.0.1/16",
                "",
                "169.254.1.1",
            ),
            // Container bridges rank last, unless they have the default route.
            (
                "docker0 172.17.0.1/16, eth0 192.168.5.5/24",
                "",
                "192.168.5.5",
            ),
            ("br-0123456789ab 172.18.0.1/16, x fd00::5/64", "", "fd00::5"),
            ("docker0 172.17.0.1/16, x 8.8.4.4/24", "x", "172.17.0.1"),
            (
                "br-lan 192.168.1.1/24, virbr0 192.168.122.1/16",
                "",
                "192.168.1.1",
            ),
            (
                "virbr0 192.168.122.1/24, eth0 192.168.5.5/24",
                "virbr0",
                "192.168.122.1",
            ),
        ] {
            let best = machine(addresses, default).best();
            let best = best.map_or_else(|| "none".to_owned(), |ip| ip.to_string());
            assert_eq!(best, expected, "{addresses}");
        }
    }

    #[test]
    fn advertised_address_tracks_host_changes() {
        const BOTH: &str = "eth0 10.1.2.3/24, wlan0 192.168.5.5/24";
        // Each scenario lists, per step, the host's addresses, its default interface, and the expected advertised address.
        for (what, steps) in [
            (
                "a VPN takes the default route",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 10.1.2.3/24, tun0 10.8.0.6/16", "tun0", "10.1.2.3"),
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                ][..],
            ),
            (
                "another way out, then a container",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    (BOTH, "wlan0", "10.1.2.3"),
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
                "the machine starts before its network",
                &[
                    ("docker0 172.17.0.1/16", "", "172.17.0.1"),
                    ("docker0 172.17.0.1/16, eth0 10.1.2.3/24", "", "10.1.2.3"),
                    ("docker0 172.17.0.1/16", "", "10.1.2.3"),
                ],
            ),
            (
                "another address, with and without a gateway",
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
                "a laptop leaves its cable and returns, to another address of the same network",
                &[
                    (BOTH, "eth0", "10.1.2.3"),
                    ("wlan0 192.168.5.5/24", "wlan0", "192.168.5.5"),
                    (
                        "wlan0 192.168.5.5/24, eth0 10.1.2.77/24",
                        "eth0",
                        "10.1.2.77",
                    ),
                    ("wlan0 192.168.5.5/24", "", "192.168.5.5"),
                    (BOTH, "wlan0", "10.1.2.3"),
                ],
            ),
            (
                "two machines on a cable get a router, and lose it",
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
                "a public address is announced only if it is configured",
                &[
                    ("eth0 10.1.2.3/24", "eth0", "10.1.2.3"),
                    ("eth0 8.8.4.4/24", "eth0", "10.1.2.3"),
                ],
            ),
        ] {
            let (first, default, ip) = steps[0];
            let first = machine(first, default);
            assert_eq!(first.best(), Some(ip.parse().unwrap()), "{what}");
            let mut announced =
                AdvertiseHistory::new(Scope::Private, first.best().unwrap(), &first);
            for (addresses, default, expected) in steps {
                announced = announced.next(&machine(addresses, default));
                let ip = announced.ip().to_string();
                assert_eq!(ip, *expected, "{what}: {addresses}");
            }
        }
    }

    #[test]
    fn interface_scope_ignores_other_interfaces() {
        let start = machine("eth0 8.8.4.4/24, wlan0 192.168.5.5/24", "wlan0");
        let scope = Scope::Interface("eth0".to_owned());
        let mut announced = AdvertiseHistory::new(scope, "8.8.4.4".parse().unwrap(), &start);
        for (addresses, expected) in [
            ("wlan0 192.168.5.5/24", "8.8.4.4"),
            ("wlan0 192.168.5.5/24, eth0 fe80::1/64", "8.8.4.4"),
            ("wlan0 192.168.5.5/24, eth0 8.8.9.9/24", "8.8.9.9"),
            ("eth0 8.8.9.9/24, eth0 8.8.4.4/24", "8.8.4.4"),
        ] {
            announced = announced.next(&machine(addresses, "wlan0"));
            assert_eq!(announced.ip().to_string(), expected, "{addresses}");
        }
    }

    #[test]
    fn only_a_default_route_with_a_gateway_counts() {
        let head = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n";
        let routes = |lines: &str| format!("{head}{lines}");
        let table = routes(
            "v0\t00000000\t00000000\t0001\t0\t0\t50\t00000000\t0\t0\t0\n\
             w0\t00000000\t0102010A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
             x0\t00000000\t0103010A\t0003\t0\t0\t200\t00000000\t0\t0\t0\n",
        );
        assert_eq!(gateway_interface(&table), Some("w0"));
        let half = routes("w0 00000000 0102010A 0003 0 0 0 00000080 0 0 0\n");
        assert_eq!(gateway_interface(&half), None);
        let off = routes("w0 00000000 0102010A 0002 0 0 0 00000000 0 0 0\nshort 1\n");
        assert_eq!(gateway_interface(&off), None);
        assert_eq!(gateway_interface(""), None);
    }
}
