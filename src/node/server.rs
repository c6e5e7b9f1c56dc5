//! A node on real sockets: one mio `Poll`, one thread.
//!
//! [`Server::run`] drives it until it is stopped. A host program with its own loop calls [`Server::turn`] instead.
//!
//! A turn first handles new data: once from every client and stream that has sent some, then packets, then a bounded
//! number of new connections, each kind within its [share](crate::util::work). It fires timers and continues with requests
//! that had to wait. Then it passes on outputs until there are none left. So a burst of requests is answered with one
//! write, no turn takes longer than all shares together, and the loop never sleeps on work: if a share was used up, the
//! next wait takes no time.

mod turn;

use std::io;
use std::net::SocketAddr;
#[cfg(unix)]
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use log::warn;
use mio::{Events, Poll, Token, Waker};

use self::turn::CLOCK;
#[cfg(all(unix, feature = "serf"))]
use super::files::Files;
use super::keeper::FileKeeper;
use super::{Exit, Handle, Node, NodeEvent, RunError};
use crate::cluster::Cluster;
#[cfg(feature = "dns")]
use crate::dns::Dns;
#[cfg(feature = "http")]
use crate::http::{self, HttpServer};
#[cfg(feature = "serf")]
use crate::model::JoinAddress;
use crate::model::{InvalidField, Operation};
#[cfg(unix)]
use crate::reactor::ChildSpec;
#[cfg(unix)]
use crate::reactor::children::Children;
use crate::reactor::clients::ClientSockets;
use crate::reactor::network::Network;
use crate::reactor::socket::PacketSocket;
#[cfg(target_os = "linux")]
use crate::reactor::watch::AddressWatch;
use crate::reactor::{GossipPort, ListenError, Listener, Signals};
#[cfg(feature = "serf")]
use crate::reactor::{bind, system_random};
use crate::rpc;
#[cfg(feature = "serf")]
use crate::serf::{AfterLeave, Serf, SerfConfig};
use crate::sessions::{Service, Sessions};
use crate::util::address::RpcAddr;
use crate::util::log_ring::LogRing;

const WAKER: Token = Token(0);
const SIGNALS: Token = Token(1);
const PACKETS: Token = Token(2);
const STREAMS: Token = Token(3);
const ADDRESSES: Token = Token(4);
const QUESTIONS: Token = Token(5);
/// Token ranges: clients from here on, listeners from 2^28, child pipes from 2^29, gossip streams from 2^30; multicast DNS has
/// the end of the third.
const FIRST_CLIENT: usize = 6;
const FIRST_LISTENER: usize = 1 << 28;
const FIRST_CHILD: usize = 1 << 29;
#[cfg(feature = "mdns")]
const FIRST_MULTICAST: usize = FIRST_STREAM - crate::reactor::MulticastPort::TOKENS;
const FIRST_STREAM: usize = 1 << 30;
/// Largest number of events that one poll returns.
const EVENTS_MAX: usize = 1024;
/// Bytes read from a client per turn.
const SCRATCH_BYTES: usize = 64 * 1024;
/// How long clients may take to read their last bytes when the server stops.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a client that asked the node to leave may take to close its connection. Serf's command line can miss the
/// answer if the end of the connection comes right after it.
const PARTING_TIMEOUT: Duration = Duration::from_millis(50);

/// Why a server could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The server can't listen on the address.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The RPC server could not work with a value of its configuration.
    #[error(transparent)]
    Config(#[from] InvalidField),
    /// The system can't provide the event loop.
    #[error("failed to set up the event loop: {0}")]
    Loop(#[from] io::Error),
    /// The gossip port can't be opened.
    #[error("cannot listen for gossip on {addr}: {source}")]
    Gossip {
        /// The configured address.
        addr: SocketAddr,
        /// The system's error.
        source: io::Error,
    },
    /// The node's snapshot can't be read.
    #[error("snapshot_path {0}")]
    Snapshot(#[source] io::Error),
    /// The node can't work with its configuration.
    #[cfg(feature = "serf")]
    #[error(transparent)]
    Serf(#[from] crate::serf::SerfError),
}

/// The stages of a server's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Life {
    Serving,
    /// It accepts no clients and sends the last bytes to those that are connected.
    Stopping {
        until: Instant,
    },
    /// All bytes are sent. Clients that are still connected have until then to close by themselves.
    Parting {
        until: Instant,
    },
    Stopped,
}

/// A node on the network: a cluster, the server of its clients, and the program around both.
///
/// In a host program's own loop: wait until the descriptor ([`AsFd`], [`AsRawFd`]) is readable or
/// [`poll_timeout`](Self::poll_timeout) has passed, call [`turn`](Self::turn) with a timeout of zero, and then
/// [`poll_event`](Self::poll_event) until it returns `None`. This also works with edge-triggered polling: if a turn
/// leaves work, `poll_timeout` returns zero.
///
/// ```
/// use serfling::node::{NodeEvent, Server};
/// use serfling::serf::SerfConfig;
///
/// let config = SerfConfig::new("host", "127.0.0.1:0".parse()?);
/// let mut server = Server::serf(config, Default::default())?;
/// server.leave();
/// while !server.is_stopped() {
///     server.turn(None)?;
///     while let Some(event) = server.poll_event() {
///         assert_eq!(event, NodeEvent::Left);
///     }
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub struct Server<C> {
    poll: Poll,
    events: Events,
    /// The last poll filled `events`, so there may be more.
    more_events: bool,
    /// Boxed, as moving something so large needs as much of the stack, and that stays resident.
    node: Box<Node<C>>,
    files: Option<Box<dyn FileKeeper<C>>>,
    log: Arc<LogRing>,
    listeners: Vec<(Listener, Service)>,
    clients: ClientSockets,
    network: Network,
    #[cfg(unix)]
    children: Children,
    #[cfg(feature = "mdns")]
    multicast: Option<crate::reactor::MulticastPort>,
    /// Where questions to the DNS server arrive as packets.
    questions: Option<PacketSocket>,
    signals: Option<Signals>,
    #[cfg(target_os = "linux")]
    addresses: Option<AddressWatch>,
    waker: Arc<Waker>,
    handle: Handle<C>,
    /// Whether jobs were served before clients the last time that both waited to send an event.
    jobs_go_first: bool,
    scratch: Vec<u8>,
    life: Life,
    is_stop_deferred: bool,
}

#[cfg(feature = "serf")]
impl Server<Serf> {
    /// Creates a node of a Serf cluster with its gossip port. [`listen`](Self::listen) lets RPC clients in.
    ///
    /// It listens at the address that the configuration announces. For port 0 the system chooses one. For a wildcard it
    /// listens on all addresses and announces the one with which this machine reaches others.
    ///
    /// It recovers from the snapshot, and a thread writes the configured files.
    ///
    /// # Errors
    /// [`ServerError::Gossip`], [`ServerError::Snapshot`], [`ServerError::Serf`], and those of [`new`](Self::new).
    pub fn serf(mut config: SerfConfig, rpc: rpc::Config) -> Result<Self, ServerError> {
        let addr = config.advertise;
        let failed = |source| ServerError::Gossip { addr, source };
        let port = GossipPort::bind(addr).map_err(failed)?;
        config.advertise.set_port(port.local_addr().port());
        if addr.ip().is_unspecified() {
            let own = bind::outward_ip(addr.ip()).map_err(failed)?;
            config.advertise.set_ip(own);
        }
        for seed in &config.gossip.seeds {
            JoinAddress::parse(seed, config.advertise.port())
                .map_err(|error| InvalidField::new("seeds", error.reason().to_string()))?;
        }
        Self::at_port(port, config, AfterLeave::StayAway, rpc, Arc::default())
    }

    /// Creates a node that gossips at a port, announced as configured. Recovers from the snapshot.
    ///
    /// # Errors
    /// [`ServerError::Snapshot`], [`ServerError::Serf`], and those of [`new`](Self::new).
    pub(crate) fn at_port(
        port: GossipPort,
        mut config: SerfConfig,
        after_leave: AfterLeave,
        rpc: rpc::Config,
        log: Arc<LogRing>,
    ) -> Result<Self, ServerError> {
        let now = Instant::now();
        if !cfg!(unix)
            && let Some(field) = config.file_field()
        {
            return Err(
                InvalidField::new(field, "files are not supported on this platform").into(),
            );
        }
        #[cfg(unix)]
        config
            .machine_age
            .get_or_insert_with(crate::reactor::machine_time);
        let wall_clock = std::time::UNIX_EPOCH.elapsed().ok();
        config.wall_clock = config.wall_clock.or(wall_clock);
        #[cfg(unix)]
        config
            .suspended_time
            .get_or_insert(crate::reactor::suspended_time);
        #[cfg(unix)]
        let mut files =
            Files::open(now, &mut config, after_leave).map_err(ServerError::Snapshot)?;
        let mut server = Self::new(rpc, Serf::new(now, config, system_random())?, log)?;
        #[cfg(unix)]
        {
            files.set_waker(Arc::clone(&server.waker));
            server.files = Some(Box::new(files));
        }
        server.open_gossip_port(port)?;
        Ok(server)
    }
}

impl<C: Cluster> Server<C> {
    /// Creates a server in front of `cluster`, without listeners. Monitors show the lines of `log`.
    ///
    /// # Errors
    /// [`ServerError::Loop`], [`ServerError::Config`].
    pub fn new(config: rpc::Config, cluster: C, log: Arc<LogRing>) -> Result<Self, ServerError> {
        let poll = Poll::new()?;
        let waker = Arc::new(Waker::new(poll.registry(), WAKER)?);
        let now = Instant::now();
        let sessions = Sessions::new(now, config, Arc::clone(&log))?;
        let mut node = Box::new(Node::new(now, cluster, sessions));
        node.set_clock(CLOCK);
        let log_waker = Arc::clone(&waker);
        // This fails only after the end of the loop, when it needs no waking.
        log.set_waker(Box::new(move || drop(log_waker.wake())));
        Ok(Self {
            poll,
            events: Events::with_capacity(EVENTS_MAX),
            more_events: false,
            node,
            files: None,
            log,
            listeners: Vec::new(),
            clients: ClientSockets::new(FIRST_CLIENT),
            network: Network::new(Arc::clone(&waker), FIRST_STREAM),
            #[cfg(unix)]
            children: Children::new(Arc::clone(&waker), FIRST_CHILD),
            #[cfg(feature = "mdns")]
            multicast: None,
            questions: None,
            signals: None,
            #[cfg(target_os = "linux")]
            addresses: None,
            handle: Handle::new(Arc::clone(&waker)),
            jobs_go_first: false,
            waker,
            scratch: vec![0; SCRATCH_BYTES],
            life: Life::Serving,
            is_stop_deferred: false,
        })
    }

    /// Listens for RPC clients on an address. Returns the bound address, with the port that the system chose for port 0.
    ///
    /// # Errors
    /// [`ServerError::Listen`].
    pub fn listen(&mut self, address: &RpcAddr) -> Result<RpcAddr, ServerError> {
        self.listen_for(Service::Rpc, address)
    }

    /// Listens on an address for clients of a service. Those of HTTP need `serve_http`, and those of DNS `serve_dns`, which
    /// also ask by packets.
    ///
    /// # Errors
    /// [`ServerError::Listen`].
    pub fn listen_for(
        &mut self,
        service: Service,
        address: &RpcAddr,
    ) -> Result<RpcAddr, ServerError> {
        let token = Token(FIRST_LISTENER + self.listeners.len());
        let mut listener = Listener::open(address)?;
        let registered = listener.register(self.poll.registry(), token);
        registered.map_err(|error| ListenError::new(address.clone(), error))?;
        let local = listener.local_address();
        if let Some(warning) = exposure(service, &local, self.node.sessions().has_auth_key()) {
            let part = if service == Service::Dns {
                "dns"
            } else {
                "ipc"
            };
            warn!("agent.{part}: {warning}");
        }
        #[cfg(feature = "dns")]
        if service == Service::Dns
            && let RpcAddr::Tcp(bound) = &local
        {
            let mut questions = PacketSocket::open(bound)?;
            questions.register(self.poll.registry(), QUESTIONS)?;
            self.questions = Some(questions);
        }
        if service == Service::Rpc {
            self.node.rpc_address = Some(local.clone());
        }
        self.listeners.push((listener, service));
        Ok(local)
    }

    /// Lets clients speak HTTP where [`listen_for`](Self::listen_for) says.
    ///
    /// # Errors
    /// The field of the configuration with which it cannot work.
    #[cfg(feature = "http")]
    pub fn serve_http(&mut self, config: http::Config) -> Result<(), InvalidField> {
        self.node.set_http(HttpServer::new(Instant::now(), config)?);
        Ok(())
    }

    /// Answers questions about members over DNS where [`listen_for`](Self::listen_for) says.
    #[cfg(feature = "dns")]
    pub fn serve_dns(&mut self, dns: Dns) {
        self.node.set_dns(dns);
    }

    /// Uses this port for gossip. The cluster gets its packets and streams.
    ///
    /// # Errors
    /// The system refuses.
    pub fn open_gossip_port(&mut self, mut port: GossipPort) -> io::Result<()> {
        port.register(self.poll.registry(), PACKETS, STREAMS)?;
        self.network.port = Some(port);
        Ok(())
    }

    /// Takes part in multicast DNS. Packets arrive as [`NodeEvent::Multicast`].
    ///
    /// # Errors
    /// The system refuses.
    #[cfg(feature = "mdns")]
    pub fn open_multicast(&mut self, mut port: crate::reactor::MulticastPort) -> io::Result<()> {
        port.register(self.poll.registry(), FIRST_MULTICAST)?;
        self.multicast = Some(port);
        Ok(())
    }

    /// The first TCP address on which the server listens.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.listeners
            .iter()
            .find_map(|(listener, _)| listener.socket_address())
    }

    /// Reports these signals as [`NodeEvent::Signal`] and disables their default action. [`run`](Self::run) leaves at them;
    /// in a loop of your own, call [`leave`](Self::leave). Child processes need `SIGCHLD`, which reports their end. On Windows
    /// Ctrl-C is [`SIGINT`](signal_hook::consts::SIGINT), and there are no others.
    ///
    /// # Errors
    /// The system refuses.
    pub fn watch_signals(&mut self, signals: &[i32]) -> io::Result<()> {
        let mut source = Signals::new(signals)?;
        self.poll
            .registry()
            .register(&mut source, SIGNALS, mio::Interest::READABLE)?;
        self.signals = Some(source);
        Ok(())
    }

    /// Reports changes of this machine's addresses as [`NodeEvent::AddressesChanged`].
    ///
    /// # Errors
    /// The system refuses, or can't tell.
    pub fn watch_addresses(&mut self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        {
            self.addresses = Some(AddressWatch::open(self.poll.registry(), ADDRESSES)?);
            Ok(())
        }
        #[cfg(not(target_os = "linux"))]
        Err(io::ErrorKind::Unsupported.into())
    }

    /// A handle for other threads.
    pub fn handle(&self) -> Handle<C> {
        self.handle.clone()
    }

    /// The log that monitors show.
    pub fn log(&self) -> Arc<LogRing> {
        Arc::clone(&self.log)
    }

    /// A waker for other threads. It makes the loop take a turn.
    pub fn waker(&self) -> Arc<Waker> {
        Arc::clone(&self.waker)
    }

    /// The cluster, its RPC server and the events of both.
    pub const fn node(&self) -> &Node<C> {
        &self.node
    }

    /// The same, for changes.
    pub const fn node_mut(&mut self) -> &mut Node<C> {
        &mut self.node
    }

    /// Changes the cluster from outside. Its outputs are passed on at the beginning of the next [`turn`](Self::turn),
    /// for which [`poll_timeout`](Self::poll_timeout) returns zero.
    pub fn with_cluster<R>(&mut self, change: impl FnOnce(&mut C, Instant) -> R) -> R {
        let now = Instant::now();
        self.node.with_cluster(now, |cluster| change(cluster, now))
    }

    /// Makes [`poll_event`](Self::poll_event) return cluster events too.
    pub fn enable_events(&mut self) {
        self.node.enable_events();
    }

    /// The next event for the owner.
    pub fn poll_event(&mut self) -> Option<NodeEvent> {
        self.node.poll_event()
    }

    /// Starts a child process. Its events arrive as [`NodeEvent::Child`], including a failure to start.
    #[cfg(unix)]
    pub fn start_child(&mut self, spec: ChildSpec) {
        self.children.start(self.poll.registry(), spec);
    }

    /// Sends a signal to a child, by its number, and to all processes that it started.
    #[cfg(unix)]
    pub fn signal_child(&mut self, number: u64, signal: i32) {
        self.children.signal(number, signal);
    }

    /// Sends a packet for multicast DNS.
    #[cfg(feature = "mdns")]
    pub fn send_multicast(&mut self, transmit: &crate::mdns::Transmit) {
        if let Some(port) = &mut self.multicast {
            port.send(self.poll.registry(), transmit);
        }
    }

    /// Leaves the cluster gracefully. [`NodeEvent::Left`] follows at the end.
    pub fn leave(&mut self) {
        self.with_cluster(|cluster, now| cluster.start(now, Operation::Leave));
    }

    /// Stops the server: it accepts no more clients, sends the waiting data to those that are connected, and then
    /// closes everything. Repeating it is harmless.
    pub fn stop(&mut self) {
        if self.life == Life::Serving {
            self.listeners.clear();
            let now = Instant::now();
            self.node.with_cluster(now, |cluster| cluster.shutdown(now));
            self.life = Life::Stopping {
                until: now + LAST_BYTES_TIMEOUT,
            };
        }
    }

    /// Keeps the loop running after [`stop`](Self::stop) or a leave for as long as this is set, so that the owner can finish its
    /// own work, such as child processes.
    pub const fn defer_stop(&mut self, is_deferred: bool) {
        self.is_stop_deferred = is_deferred;
    }

    /// Whether the server has begun to stop, or has stopped.
    pub fn is_stopping(&self) -> bool {
        self.life != Life::Serving
    }

    /// Whether the server has stopped. [`turn`](Self::turn) does nothing then.
    pub fn is_stopped(&self) -> bool {
        self.life == Life::Stopped
    }

    /// Does the work that was requested since the last turn, waits up to `timeout` for events, and handles them. A signal that
    /// interrupts the wait is no error.
    ///
    /// # Errors
    /// [`RunError::Poll`]; in the last turn [`RunError::Evicted`], if that is why it is the last one.
    pub fn turn(&mut self, timeout: Option<Duration>) -> Result<(), RunError> {
        if self.is_stopped() {
            return Ok(());
        }
        let now = Instant::now();
        self.move_outputs(now);
        self.wait(timeout)?;
        let now = Instant::now();
        self.take_in(now);
        self.move_outputs(now);
        self.go_on_stopping(now);
        self.node.end_turn(now.elapsed());
        match &self.node.evicted {
            Some(reason) if self.is_stopped() => Err(RunError::Evicted(reason.clone())),
            _ => Ok(()),
        }
    }

    /// Serves until the server is stopped or the node has left, and returns which of both. At the first of the
    /// [watched](Self::watch_signals) signals the node leaves, and at a further one it stops at once. Other events are dropped.
    ///
    /// # Errors
    /// Those of [`turn`](Self::turn).
    pub fn run(&mut self) -> Result<Exit, RunError> {
        let mut leaves = false;
        while !self.is_stopped() {
            self.turn(None)?;
            while let Some(event) = self.poll_event() {
                if !matches!(event, NodeEvent::Signal(_)) {
                    continue;
                }
                if std::mem::replace(&mut leaves, true) {
                    self.stop();
                } else {
                    self.leave();
                }
            }
        }
        Ok(if self.node.has_left {
            Exit::Left
        } else {
            Exit::Stopped
        })
    }

    /// The longest time to wait before the next [`turn`](Self::turn), if nothing arrives; `None` for no limit.
    pub fn poll_timeout(&self) -> Option<Duration> {
        let now = Instant::now();
        if self.has_work(now) {
            return Some(Duration::ZERO);
        }
        let stopping = match self.life {
            Life::Stopping { .. } if self.is_stop_deferred => None,
            Life::Stopping { until } | Life::Parting { until } => Some(until),
            Life::Serving | Life::Stopped => None,
        };
        let rests = self.listeners.iter();
        let rests = rests.filter_map(|(listener, _)| listener.rest_ends());
        let due = rests
            .chain(stopping)
            .chain(self.network.poll_timeout())
            .chain(self.node.poll_timeout());
        let due = due.min();
        due.map(|due| due.saturating_duration_since(now))
    }
}

/// What an address gives away to those who can reach it; `None` if that is nobody else, or the service asks for a key.
pub(crate) fn exposure(service: Service, local: &RpcAddr, has_auth_key: bool) -> Option<String> {
    let name = match service {
        _ if local.is_local() => return None,
        Service::Dns => {
            return Some(format!(
                "DNS is listening on {local}; anyone who can connect can read the names, addresses and tags of all members"
            ));
        }
        Service::Rpc => "RPC",
        Service::Http => "HTTP",
        Service::Metrics => return None,
    };
    (!has_auth_key).then(|| {
        format!(
            "{name} is listening on {local} without an auth token and is reachable from other hosts; set rpc_auth"
        )
    })
}

impl<C> Drop for Server<C> {
    fn drop(&mut self) {
        self.handle.close();
    }
}

#[cfg(unix)]
impl<C> AsRawFd for Server<C> {
    /// The poll's own descriptor, for a host program's loop. It is readable when [`Server::turn`] has something to do.
    fn as_raw_fd(&self) -> RawFd {
        self.poll.as_raw_fd()
    }
}

#[cfg(unix)]
impl<C> AsFd for Server<C> {
    /// The poll's own descriptor, for a host program's loop. It is readable when [`Server::turn`] has something to do.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.poll.registry().as_fd()
    }
}
