//! mDNS discovery (`-discover`): runs [`Mdns`] on the chosen network interface and joins the nodes that it finds.
//!
//! Each round joins a random sample of the discovered nodes that are not members yet; a few joins reveal the rest of the cluster.
//! There is no separate retry logic: a node that is still missing is discovered again in the next round, and the rounds back off
//! exponentially. Serf tries each address only once. Joins run concurrently, so an unresponsive address does not delay the others.

use std::collections::{HashMap, HashSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use log::{error, info, warn};
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::StartError;
use super::addresses::addresses_of;
use super::config::Config;
use super::error::InterfaceError;
use crate::cluster::Cluster;
use crate::mdns::{self, Mdns};
use crate::model::{MemberStatus, Operation, OperationId, Outcome};
use crate::reactor::bind::source_ip;
use crate::reactor::{MulticastInterface, MulticastPort, system_random};
use crate::serf::Serf;

/// Most nodes that one round joins.
const JOINS_MAX: usize = 16;

/// Why no interface can be used for multicast DNS.
#[derive(Debug, thiserror::Error)]
pub enum MulticastError {
    #[error("cannot use multicast DNS on interface {interface}: {source}")]
    Open {
        interface: String,
        source: io::Error,
    },
    #[error("{0}; choose a network interface with -mdns-iface or -iface")]
    ListInterfaces(#[source] io::Error),
    #[error(
        "no interface has the address {0}; choose a network interface with -mdns-iface or -iface"
    )]
    NoInterface(IpAddr),
}

/// The interface that discovery uses, and the address that it advertises.
type Place = (MulticastInterface, SocketAddr);

/// The agent's discovery state. The owner passes time and packets to `core`.
pub(super) struct Discovery {
    pub(super) core: Mdns,
    /// `None` while no usable interface exists.
    place: Option<Place>,
    replay: bool,
    /// The joins in progress, with their addresses.
    joining: HashMap<OperationId, Vec<SocketAddr>>,
}

impl Discovery {
    /// Starts discovery if it is configured. `bind` is the bound address of gossip, `local` the advertised one. The
    /// returned port is for the owner of the loop.
    pub(super) fn open(
        config: &Config,
        bind: &IpAddr,
        local: SocketAddr,
    ) -> Result<Option<(Self, MulticastPort)>, StartError> {
        if config.discover.is_none() {
            return Ok(None);
        }
        let core = core(config, local)?;
        let interface = interface(config, bind, local)?;
        let port = open_port(&interface)?;
        info!(
            "agent: Starting mDNS listener on interface {}",
            interface.name
        );
        let discovery = Self {
            core,
            place: Some((interface, local)),
            replay: config.replay_on_join,
            joining: HashMap::new(),
        };
        Ok(Some((discovery, port)))
    }

    /// Reopens the sockets after the host's addresses have changed, because an interface that disappeared has lost its multicast
    /// group memberships. If the interface or the advertised address is different, discovery restarts.
    pub(super) fn handle_moved(
        &mut self,
        config: &Config,
        bind: &IpAddr,
        local: SocketAddr,
    ) -> Option<MulticastPort> {
        let before = self.place.take();
        match self.find_place(config, bind, local, before.as_ref()) {
            Ok((place, port)) => {
                self.place = Some(place);
                Some(port)
            }
            Err(error) => {
                // The next address change triggers another attempt.
                if before.is_some() {
                    warn!("agent.mdns: Discovery is temporarily unavailable: {error}");
                }
                None
            }
        }
    }

    fn find_place(
        &mut self,
        config: &Config,
        bind: &IpAddr,
        local: SocketAddr,
        before: Option<&Place>,
    ) -> Result<(Place, MulticastPort), StartError> {
        let place = (interface(config, bind, local)?, local);
        let port = open_port(&place.0)?;
        if before != Some(&place) {
            info!(
                "agent: Starting mDNS listener on interface {}",
                place.0.name
            );
            self.core = core(config, local)?;
        }
        Ok((place, port))
    }

    /// Joins the nodes that were found.
    pub(super) fn join_found(&mut self, now: Instant, serf: &mut Serf) {
        while let Some(found) = self.core.poll_found() {
            self.join(now, found, serf);
        }
    }

    fn join(&mut self, now: Instant, found: Vec<SocketAddr>, serf: &mut Serf) {
        let mut members = HashSet::new();
        serf.visit_members(&mut |member| {
            if member.status == MemberStatus::Alive {
                members.insert(member.socket_addr());
            }
        });
        members.extend(self.joining.values().flatten());
        let non_members = found.into_iter().filter(|addr| !members.contains(addr));
        // Responses can be spoofed, so the earliest ones get no preference.
        let chosen = non_members.sample(&mut system_random(), JOINS_MAX);
        if chosen.is_empty() {
            return;
        }
        let addresses: Vec<String> = chosen.iter().map(ToString::to_string).collect();
        info!("agent.mdns: Joining {}", addresses.join(", "));
        let replay = self.replay;
        let operation = Operation::Join { addresses, replay };
        let operation_id = serf.start_own(now, operation);
        self.joining.insert(operation_id, chosen);
    }

    /// Logs the result of a join that discovery started.
    pub(super) fn handle_completed(&mut self, operation_id: OperationId, outcome: &Outcome) {
        if let Outcome::Joined { count, failures } = outcome
            && self.joining.remove(&operation_id).is_some()
        {
            if let Some(failures) = failures {
                error!("agent.mdns: Failed to join: {}", failures.0.join("; "));
            }
            if *count > 0 {
                info!("agent.mdns: Joined {count} hosts");
            }
        }
    }
}

fn core(config: &Config, local: SocketAddr) -> Result<Mdns, StartError> {
    let seed = system_random().random();
    let cluster = config.discover.as_deref().unwrap_or_default();
    Mdns::new(Instant::now(), cluster, &config.node_name, local, seed).map_err(StartError::Mdns)
}

fn open_port(interface: &MulticastInterface) -> Result<MulticastPort, StartError> {
    MulticastPort::open(interface).map_err(|source| {
        let interface = interface.name.clone();
        StartError::Multicast(MulticastError::Open { interface, source })
    })
}

/// The name of the interface with the address of gossip, or else of the system's default interface for multicast. Without a
/// default route it is the one with the advertised address.
fn likely_interface(bind: &IpAddr, local: SocketAddr) -> Result<String, StartError> {
    let addr = if bind.is_unspecified() || bind.is_loopback() {
        multicast_source().unwrap_or_else(|_| local.ip())
    } else {
        *bind
    };
    let all = if_addrs::get_if_addrs()
        .map_err(|error| StartError::Multicast(MulticastError::ListInterfaces(error)))?;
    all.into_iter()
        .find(|interface| interface.ip() == addr)
        .map(|interface| interface.name)
        .ok_or(StartError::Multicast(MulticastError::NoInterface(addr)))
}

/// The source address that the system uses for the mDNS multicast groups.
fn multicast_source() -> io::Result<IpAddr> {
    let v4 = source_ip(Ipv4Addr::UNSPECIFIED.into(), mdns::GROUP_V4.into());
    let v6 = || source_ip(Ipv6Addr::UNSPECIFIED.into(), mdns::GROUP_V6.into());
    v4.or_else(|error| v6().map_err(|_| error))
}

/// The index and addresses of the configured or inferred interface.
fn interface(
    config: &Config,
    bind: &IpAddr,
    local: SocketAddr,
) -> Result<MulticastInterface, StartError> {
    let named = config.mdns_interface.as_ref().or(config.interface.as_ref());
    let name = named
        .cloned()
        .map_or_else(|| likely_interface(bind, local), Ok)?;
    let addresses = addresses_of(&name)?;
    let index = addresses.iter().find_map(|interface| interface.index);
    let mut v4 = addresses
        .iter()
        .filter_map(|interface| match interface.ip() {
            IpAddr::V4(addr) => Some(addr),
            IpAddr::V6(_) => None,
        });
    // IPv6 multicast does not work on the loopback interface.
    let has_v6 =
        |interface: &if_addrs::Interface| interface.ip().is_ipv6() && !interface.is_loopback();
    let interface = MulticastInterface {
        name,
        index: index.unwrap_or_default(),
        v4: v4.next().filter(|_| !config.mdns_disable_ipv4),
        v6: addresses.iter().any(has_v6) && !config.mdns_disable_ipv6,
    };
    if interface.v4.is_none() && !interface.v6 {
        return Err(StartError::Interface {
            name: interface.name,
            error: InterfaceError::IpVersionDisabled,
        });
    }
    Ok(interface)
}
