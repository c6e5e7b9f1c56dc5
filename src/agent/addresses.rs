//! This machine's addresses, and the rule that chooses the one to announce to other nodes.
//!
//! When the node listens on all of this machine's addresses, it announces one of a private network: a public address is
//! announced only if it is configured, and with a loopback address every other node would contact itself. The first choice
//! is Serf's (hashicorp/go-sockaddr), as `tests/cluster/addresses.rs` compares it, except that addresses for containers come
//! last. Unlike Serf this needs no `ip` command to find the default route. Two machines on one cable give themselves link-local IPv4
//! addresses, which are announced as long as there is no other. Those of IPv6 are never, as each machine needs another zone with them.
//!
//! Later choices follow [one rule](Announced::next), a pure function of the machine's addresses and of those that were
//! announced before. [`moves`](super::moves) applies it.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr};

use if_addrs::{IfAddr, Interface};
use log::warn;

use super::StartError;
use crate::model::Cidr;
use crate::reactor::bind::local_addresses;

/// Private networks: those of RFC 6890 that have a special purpose and are forwarded. Serf takes all of
/// `2001::/16`, except [`NOT_PRIVATE`].
const PRIVATE: &str = "10.0.0.0/8 100.64.0.0/10 172.16.0.0/12 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 \
                       64:ff9b::/96 100::/64 2001::/16 2002::/16 fc00::/7";
const NOT_PRIVATE: &str = "2001:10::/28 2001:db8::/32";
/// Linux's table of IPv4 routes.
const ROUTES: &str = "/proc/net/route";

/// Interfaces whose names begin like this are for containers and virtual machines.
const CONTAINERS: [&str; 12] = [
    "docker", "podman", "cni", "cbr", "kube", "weave", "lxcbr", "lxdbr", "incusbr", "virbr",
    "vboxnet", "vmnet",
];
/// Number of earlier addresses to which a node may return.
const PLACES_MAX: usize = 8;

/// The address of an interface to bind: `bind`, which the interface must have, or the interface's first address.
pub(super) fn interface_address(name: &str, bind: IpAddr) -> Result<IpAddr, StartError> {
    let addresses = addresses_of(name)?;
    let mut ips = addresses.iter();
    let (found, reason) = if bind.is_unspecified() {
        let usable = ips.find(|interface| !interface.is_link_local());
        let usable = usable.or_else(|| addresses.iter().find(|it| is_of_cable(it)));
        (usable, "no usable address".to_owned())
    } else {
        let same = ips.find(|interface| interface.ip() == bind);
        (same, format!("does not have the address {bind}"))
    };
    let ip = found.map(Interface::ip);
    ip.ok_or_else(|| refused_interface(name, &reason))
}

/// The error for an interface that can't be used.
pub(super) fn refused_interface(name: &str, reason: &str) -> StartError {
    let cause = io::Error::from(io::ErrorKind::AddrNotAvailable);
    StartError::new(format!("interface {name}: {reason}"), &cause)
}

/// The addresses of an interface, at least one.
pub(super) fn addresses_of(name: &str) -> Result<Vec<Interface>, StartError> {
    let all = if_addrs::get_if_addrs()?.into_iter();
    let (found, others): (Vec<_>, Vec<_>) = all.partition(|interface| interface.name == name);
    if found.is_empty() {
        let names: BTreeSet<&str> = others.iter().map(|other| &*other.name).collect();
        let names = Vec::from_iter(names).join(", ");
        return Err(refused_interface(
            name,
            &format!("no such interface, or it has no address; available interfaces: {names}"),
        ));
    }
    Ok(found)
}

/// The address that a node announces from its start. A machine whose network is not there yet has only a loopback address, which
/// the node announces until there is another one.
pub(super) fn choose() -> Result<IpAddr, StartError> {
    let machine = Machine::look().map_err(|error| {
        let text = format!(
            "cannot list the addresses of this host: {error}; set -advertise=ADDRESS to an address that other nodes can reach"
        );
        StartError::new(text, &error)
    })?;
    if machine.is_offline() {
        warn!(
            "agent: This host has no network address yet; the agent will advertise one as soon as it is available"
        );
        return Ok(Ipv4Addr::LOCALHOST.into());
    }
    machine.best().ok_or_else(|| {
        let text = format!(
            "no private IP address found to advertise (this host has {}); set -advertise=ADDRESS or -bind=ADDRESS to an address that other nodes can reach",
            local_addresses()
        );
        StartError::new(text, &io::Error::from(io::ErrorKind::AddrNotAvailable))
    })
}

/// Which of the machine's addresses a node may announce.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Scope {
    /// Those of private networks that other machines can reach.
    Private,
    /// Those of one interface (`-iface`).
    Interface(String),
}

impl Scope {
    fn includes(&self, address: &Interface, default_interface: Option<&str>) -> bool {
        match self {
            Self::Private => {
                (is_private(address.ip()) || is_of_cable(address))
                    && !is_for_containers(address, default_interface)
            }
            Self::Interface(name) => {
                address.name == *name && (!address.is_link_local() || is_of_cable(address))
            }
        }
    }
}

/// An address that was announced, with its interface and network.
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

    /// Whether the machine has another address in the same network now, such as from DHCP.
    fn is_beside(&self, address: &Interface) -> bool {
        let network = self.network.as_ref();
        self.interface == name_of(address)
            && network.is_some_and(|network| network.contains(address.ip()))
    }
}

/// The addresses that a node has announced, and the rule for the next one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Announced {
    scope: Scope,
    present: Place,
    /// Those before it, the earliest first.
    earlier: Vec<Place>,
}

impl Announced {
    /// The node announces `ip` from its start.
    pub(super) fn new(scope: Scope, ip: IpAddr, machine: &Machine) -> Self {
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

    /// The announced address.
    pub(super) const fn ip(&self) -> IpAddr {
        self.present.ip
    }

    /// The rule: what to announce when the machine has these addresses.
    ///
    /// 1. The earliest announced address that the machine has, or has again. So the present one stays, whatever happens to
    ///    the default route, and a node that had to move returns when it can. An address of the same network counts as the
    ///    same place.
    /// 2. If there is none: the best other address, first on the same interface.
    /// 3. If there is no other that machines could reach: the present one, although it is gone. An address for containers is
    ///    the same on many machines, so each would take the others for itself.
    pub(super) fn next(&self, machine: &Machine) -> Self {
        let default = machine.default_interface.as_deref();
        let usable = machine.all.iter();
        let mut usable: Vec<&Interface> = usable
            .filter(|address| self.scope.includes(address, default))
            .collect();
        let has_others = match self.scope {
            Scope::Private => !machine.has_only_cables(),
            Scope::Interface(_) => !usable.iter().all(|address| is_of_cable(address)),
        };
        usable.retain(|address| !has_others || !is_of_cable(address));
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

/// The machine's addresses and its default route at one time.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    all: Vec<Interface>,
    default_interface: Option<String>,
}

impl Machine {
    /// Asks the system.
    ///
    /// # Errors
    /// The system can't list the addresses.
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

    /// Whether does not have the address at which another machine could reach it.
    fn is_offline(&self) -> bool {
        let mut addresses = self.all.iter();
        addresses.all(|address| {
            address.is_loopback() || address.is_link_local() && !is_of_cable(address)
        })
    }

    /// Whether other machines reach it only at addresses that it has given itself.
    fn has_only_cables(&self) -> bool {
        let default = self.default_interface.as_deref();
        let mut addresses = self.all.iter();
        addresses.all(|address| {
            address.is_loopback() || address.is_link_local() || is_for_containers(address, default)
        })
    }

    /// The address to announce at the start.
    fn best(&self) -> Option<IpAddr> {
        let default = self.default_interface.as_deref();
        let cables_count = self.has_only_cables();
        let usable = self.all.iter();
        let usable = usable.filter(|it| is_private(it.ip()) || cables_count && is_of_cable(it));
        let best = usable.min_by_key(|address| {
            (
                is_for_containers(address, default),
                preference(address, default),
            )
        });
        best.map(Interface::ip)
    }
}

/// Sorts addresses: the interface of the default route, IPv4, the larger network, the older interface.
fn preference(address: &Interface, default_interface: Option<&str>) -> (bool, bool, u8, u32) {
    (
        default_interface != Some(name_of(address)),
        address.ip().is_ipv6(),
        prefix_bits(address),
        // Newer interfaces have higher numbers.
        address.index.unwrap_or(u32::MAX),
    )
}

const fn prefix_bits(address: &Interface) -> u8 {
    match &address.addr {
        IfAddr::V4(addr) => addr.prefixlen,
        IfAddr::V6(addr) => addr.prefixlen,
    }
}

/// Whether an address is for containers and virtual machines on this machine, by the names that Docker, Podman, Kubernetes,
/// LXC, libvirt, VirtualBox and VMware give their interfaces.
fn is_for_containers(address: &Interface, default_interface: Option<&str>) -> bool {
    let name = name_of(address);
    // A network that was created by `docker network create`.
    let of_docker = name.strip_prefix("br-").is_some_and(|number| {
        number.len() == 12 && number.bytes().all(|byte| byte.is_ascii_hexdigit())
    });
    let is_theirs = CONTAINERS.iter().any(|prefix| name.starts_with(prefix));
    (is_theirs || of_docker) && default_interface != Some(name)
}

/// Whether a machine has given itself this address, as nobody else did, and others on the same cable can reach it.
fn is_of_cable(address: &Interface) -> bool {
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
        // The first two flags: it is in use, and it leads to a gateway.
        (is_default && flags & 0b11 == 0b11).then_some(name)
    })
}

/// The name of an interface, without the part that an alias adds after a colon.
fn name_of(interface: &Interface) -> &str {
    interface.name.split(':').next().unwrap_or_default()
}

/// Whether an interface is switched on, with or without a cable. The routes show it for an interface without a cable,
/// as they stay while it is on. IPv6 addresses disappear when an interface is switched off.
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

    /// A machine with these addresses, such as `eth0 10.1.2.3/24`, which are separated by commas.
    fn machine(addresses: &str, default: &str) -> Machine {
        let all = addresses.split(", ").filter(|text| !text.is_empty());
        let all = all.map(|text| {
            let (name, network) = text.split_once(' ').unwrap();
            let index = ["lo", "eth0", "wlan0", "tun0"]
                .iter()
                .position(|known| *known == name);
            address(name, index.unwrap_or(9) as u32, network)
        });
        Machine {
            all: all.collect(),
            default_interface: Some(default.to_owned()).filter(|name| !name.is_empty()),
        }
    }

    #[test]
    fn first_the_default_route_then_ipv4_then_the_larger_network_then_the_older_interface() {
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
            // A cable without a router.
            (
                "lo 127.0.0.1/8, eth0 169.254.1.1/16, eth0 fe80::1/64, docker0 172.17.0.1/16",
                "",
                "169.254.1.1",
            ),
            // Those for containers come last, unless they lead everywhere.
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
    fn the_announced_address_follows_one_rule() {
        const BOTH: &str = "eth0 10.1.2.3/24, wlan0 192.168.5.5/24";
        // What happens, and after each step the machine's addresses, its default interface, and what is announced.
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
            let mut announced = Announced::new(Scope::Private, first.best().unwrap(), &first);
            for (addresses, default, expected) in steps {
                announced = announced.next(&machine(addresses, default));
                let ip = announced.ip().to_string();
                assert_eq!(ip, *expected, "{what}: {addresses}");
            }
        }
    }

    #[test]
    fn with_an_interface_only_its_addresses_count() {
        let start = machine("eth0 8.8.4.4/24, wlan0 192.168.5.5/24", "wlan0");
        let scope = Scope::Interface("eth0".to_owned());
        let mut announced = Announced::new(scope, "8.8.4.4".parse().unwrap(), &start);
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
