//! Keeps a node reachable when the host's addresses change.
//!
//! [`AddressWatcher`] watches for changes and updates everything that depends on them: the advertised address, chosen by the [selection
//! rule](AdvertiseHistory::next) or resolved from the host name in `-advertise`; the gossip sockets, if `-iface` is set; and the mDNS
//! sockets and records. Explicitly configured IP addresses never change.
//!
//! Linux sends change notifications. On other systems, the addresses are polled.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use log::{info, warn};

use super::addresses::{AdvertiseHistory, HostAddresses, Scope};
use super::config::Config;
use super::program::Program;
use crate::cluster::Cluster;
use crate::model::NodeInfo;
use crate::node::Server;
use crate::reactor::GossipPort;
use crate::reactor::helpers::Resolver;
use crate::serf::Serf;

/// The debounce period, because addresses and routes usually change together.
const SETTLED: Duration = Duration::from_secs(1);
/// Maximum debounce delay while changes keep arriving.
const SETTLED_MAX: Duration = Duration::from_secs(5);
/// The polling interval on systems without change notifications, and the retry delay after a failure.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// Interval between lookups of the host name in `-advertise`, which matches the typical TTL of dynamic DNS records.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

/// The host name in `-advertise`.
struct Name {
    host: String,
    resolver: Resolver,
    look_up_at: Instant,
}

/// Tracks the host's addresses.
#[derive(Default)]
pub(super) struct AddressWatcher {
    /// The automatically chosen host address; `None` if the address is configured explicitly.
    own: Option<AdvertiseHistory>,
    /// Whether gossip is bound to that address, and must be rebound when it changes.
    is_bound: bool,
    /// Whether the node advertises that address rather than a configured address.
    is_announced: bool,
    name: Option<Name>,
    /// The gossip bind address.
    bind: Option<SocketAddr>,
    /// Whether the system sends change notifications.
    is_told: bool,
    /// Time of the first change since the last check.
    changed_at: Option<Instant>,
    look_at: Option<Instant>,
}

impl AddressWatcher {
    /// Starts watching the host's addresses if anything depends on them. `bind` is the gossip bind address.
    pub(super) fn new(config: &Config, bind: SocketAddr, server: &mut Server<Serf>) -> Self {
        let advertise = config.advertise.as_ref();
        let is_bound = config.interface.is_some() && config.bind.is_wildcard();
        let is_announced = match advertise {
            Some(advertise) => advertise.is_wildcard(),
            None => is_bound || config.bind.is_wildcard(),
        };
        let name = advertise.filter(|advertise| advertise.is_name());
        if !is_bound && !is_announced && name.is_none() && config.discover.is_none() {
            return Self::default();
        }
        let now = Instant::now();
        let is_told = server.watch_addresses().is_ok();
        let machine = HostAddresses::look()
            .ok()
            .filter(|_| is_bound || is_announced);
        let own = machine.map(|machine| match &config.interface {
            Some(name) if is_bound => {
                let scope = Scope::Interface(name.clone());
                AdvertiseHistory::new(scope, bind.ip(), &machine)
            }
            _ => {
                let ip = server.node().cluster().local().addr;
                AdvertiseHistory::new(Scope::Private, ip, &machine)
            }
        });
        Self {
            own,
            is_bound,
            is_announced,
            name: name.map(|name| Name {
                host: name.host.clone(),
                resolver: Resolver::resolver(server.waker()),
                look_up_at: now + RESOLVE_INTERVAL,
            }),
            bind: Some(bind),
            is_told,
            changed_at: None,
            // Addresses may have changed before the watch began.
            look_at: Some(now + SETTLED),
        }
    }

    /// Handles an address change notification.
    pub(super) fn handle_changed(&mut self, now: Instant) {
        let first = *self.changed_at.get_or_insert(now);
        self.look_at = Some((now + SETTLED).min(first + SETTLED_MAX));
    }

    /// When to call [`handle_turn`](Self::handle_turn) at the latest. It is also called after every event loop iteration.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let look_up_at = self.name.as_ref().map(|name| name.look_up_at);
        self.look_at.into_iter().chain(look_up_at).min()
    }

    /// Checks the host's addresses and the advertised host name when due, and applies any change.
    pub(super) fn handle_turn(
        &mut self,
        now: Instant,
        server: &mut Server<Serf>,
        #[cfg_attr(
            not(feature = "mdns"),
            expect(unused_variables, reason = "only used for multicast DNS")
        )]
        program: &mut Program,
    ) {
        if self.look_at.take_if(|at| *at <= now).is_some() {
            self.changed_at = None;
            self.look_at = (!self.is_told).then(|| now + LOOK_INTERVAL);
            if let Err(error) = self.look(now, server) {
                warn!("agent: Failed to watch for address changes: {error}");
                self.look_at = Some(now + LOOK_INTERVAL);
            }
            #[cfg(feature = "mdns")]
            if let Some(bind) = self.bind
                && let Some(port) = program.move_discovery(now, &bind.ip(), server.node_mut())
                && let Err(error) = server.open_multicast(port)
            {
                warn!("agent.mdns: Failed to reopen the multicast sockets: {error}");
            }
            // An address change is often accompanied by a DNS update.
            if let Some(name) = &mut self.name {
                name.look_up_at = now;
            }
        }
        if let Some(ip) = self
            .name
            .as_mut()
            .and_then(|name| name.resolve(now, server))
        {
            announce(now, server, ip);
        }
    }

    fn look(&mut self, now: Instant, server: &mut Server<Serf>) -> io::Result<()> {
        let Some(own) = &self.own else {
            return Ok(());
        };
        let next = own.next(&HostAddresses::look()?);
        let ip = next.ip();
        if ip != own.ip() {
            if let Some(bind) = self.bind.as_mut().filter(|_| self.is_bound) {
                let to = SocketAddr::new(ip, bind.port());
                server.open_gossip_port(GossipPort::bind(to)?)?;
                info!("agent: Interface address changed; now listening for gossip on {to}");
                *bind = to;
            }
            if self.is_announced {
                announce(now, server, ip);
            }
        }
        self.own = Some(next);
        Ok(())
    }
}

impl Name {
    /// Resolves the host name when due. Returns a new address if a lookup has completed and its result does not include the
    /// advertised address.
    fn resolve(&mut self, now: Instant, server: &Server<Serf>) -> Option<IpAddr> {
        if self.look_up_at <= now {
            self.look_up_at = now + RESOLVE_INTERVAL;
            if !self.resolver.is_busy() {
                self.resolver.look_up(0, self.host.clone());
            }
        }
        // Keep the current address if the lookup fails.
        let (_, found) = self.resolver.poll()?;
        let found = found.ok()?;
        let announced = server.node().cluster().local().addr;
        if found.contains(&announced) {
            return None;
        }
        // Prefer IPv4, as at startup.
        found.into_iter().min_by_key(|ip| !ip.is_ipv4())
    }
}

/// Changes the node's advertised address.
fn announce(now: Instant, server: &mut Server<Serf>, ip: IpAddr) {
    server.node_mut().with_cluster(now, |serf| {
        let NodeInfo { addr, port, .. } = **serf.local();
        if addr != ip {
            info!("agent: Host address changed; advertising {ip} instead of {addr}");
            serf.set_advertise(now, SocketAddr::new(ip, port));
        }
    });
}
