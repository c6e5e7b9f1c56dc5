//! Keeps a node reachable while the addresses of its machine change.
//!
//! [`Moves`] notices changes, and passes on what follows from them: the address that the node announces, by the
//! [rule](Announced::next) or from the name in `-advertise`; the sockets of gossip, which move with `-iface`; and the sockets
//! and records of multicast DNS. Addresses that the user has written down stay.
//!
//! The system tells about changes on Linux. Elsewhere the addresses are looked at now and then.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use log::{info, warn};

use super::addresses::{Announced, Machine, Scope};
use super::config::Config;
use super::program::Program;
use crate::cluster::Cluster;
use crate::model::NodeInfo;
use crate::node::Server;
use crate::reactor::GossipPort;
use crate::reactor::helpers::Resolver;
use crate::serf::Serf;

/// Several addresses and routes change together: look at them when nothing has changed for this long.
const SETTLED: Duration = Duration::from_secs(1);
/// Longest time until the addresses are looked at, if they keep changing.
const SETTLED_MAX: Duration = Duration::from_secs(5);
/// Time between looks where the system does not tell about changes, and after a failure.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
/// Time between look-ups of the name in `-advertise`: the usual lifetime of dynamic DNS records.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

/// The host name in `-advertise`.
struct Name {
    host: String,
    resolver: Resolver,
    look_up_at: Instant,
}

/// What follows the machine's addresses.
#[derive(Default)]
pub(super) struct Moves {
    /// The address of the machine that the node uses; `None` if it is written down.
    own: Option<Announced>,
    /// Whether gossip is bound to that address, and has to move with it.
    is_bound: bool,
    /// Whether the node announces that address. Otherwise another one is configured.
    is_announced: bool,
    name: Option<Name>,
    /// Where gossip is bound.
    bind: Option<SocketAddr>,
    /// Whether the system tells about changes.
    is_told: bool,
    /// The first change since the last look.
    changed_at: Option<Instant>,
    look_at: Option<Instant>,
}

impl Moves {
    /// Begins to follow the machine's addresses, if anything depends on them. Gossip is bound to `bind`.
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
        let machine = Machine::look().ok().filter(|_| is_bound || is_announced);
        let own = machine.map(|machine| match &config.interface {
            Some(name) if is_bound => {
                let scope = Scope::Interface(name.clone());
                Announced::new(scope, bind.ip(), &machine)
            }
            _ => {
                let ip = server.node().cluster().local().addr;
                Announced::new(Scope::Private, ip, &machine)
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

    /// The machine's addresses have changed.
    pub(super) fn handle_changed(&mut self, now: Instant) {
        let first = *self.changed_at.get_or_insert(now);
        self.look_at = Some((now + SETTLED).min(first + SETTLED_MAX));
    }

    /// When to call [`handle_turn`](Self::handle_turn), besides after each turn of the loop.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        let look_up_at = self.name.as_ref().map(|name| name.look_up_at);
        self.look_at.into_iter().chain(look_up_at).min()
    }

    /// Looks at the machine's addresses and the name if it is time, and carries out what follows.
    pub(super) fn handle_turn(
        &mut self,
        now: Instant,
        server: &mut Server<Serf>,
        #[cfg_attr(
            not(feature = "mdns"),
            expect(unused_variables, reason = "only multicast DNS moves with it")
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
            // A new address often comes with a new record.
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
        let next = own.next(&Machine::look()?);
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
    /// Looks up the name if it is time. Returns its address when a look-up has ended, unless the node announces one of them.
    fn resolve(&mut self, now: Instant, server: &Server<Serf>) -> Option<IpAddr> {
        if self.look_up_at <= now {
            self.look_up_at = now + RESOLVE_INTERVAL;
            if !self.resolver.is_busy() {
                self.resolver.look_up(0, self.host.clone());
            }
        }
        // Without an answer the address stays.
        let (_, found) = self.resolver.poll()?;
        let found = found.ok()?;
        let announced = server.node().cluster().local().addr;
        if found.contains(&announced) {
            return None;
        }
        // As at the start.
        found.into_iter().min_by_key(|ip| !ip.is_ipv4())
    }
}

/// Has the node announce another address.
fn announce(now: Instant, server: &mut Server<Serf>, ip: IpAddr) {
    server.node_mut().with_cluster(now, |serf| {
        let NodeInfo { addr, port, .. } = **serf.local();
        if addr != ip {
            info!("agent: Host address changed; advertising {ip} instead of {addr}");
            serf.set_advertise(now, SocketAddr::new(ip, port));
        }
    });
}
