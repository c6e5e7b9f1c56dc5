//! Serves Serf's RPC protocol for a system that does not use gossip, so that Serf's CLI and client libraries work with
//! it.
//!
//! The application keeps the member list of a [`Cluster`] up to date, and implements [`Backend`] for the commands that
//! it supports. The [`Server`] does the rest: connections, authentication, filters and event streams.
//!
//! ```no_run
//! use serfling::Member;
//! use serfling::backend::{Backend, Cluster, Query, Server, ServerOptions};
//!
//! struct Sensors;
//!
//! impl Backend for Sensors {
//!     fn query(&mut self, cluster: &mut Cluster, query: Query) {
//!         for sensor in query.targets() {
//!             cluster.respond(&query, sensor, "21.5");
//!         }
//!         cluster.finish(query);
//!     }
//! }
//!
//! let options = ServerOptions::new("127.0.0.1:7373".parse()?);
//! let mut server = Server::new(options, Member::alive("gateway", [10, 0, 0, 1].into(), 4000), Sensors)?;
//! server.update(|_, cluster| cluster.upsert(Member::alive("sensor-1", [10, 0, 0, 2].into(), 4000)));
//! while !server.is_stopped() {
//!     server.turn(None)?;
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub(crate) mod adapter;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
#[cfg(unix)]
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use self::adapter::Adapter;
use super::StartError;
use crate::cluster::BackendState;
use crate::model::{Member, QueryId, QueryRequest, Tags};
use crate::reactor::EventLoop;
use crate::rpc;
use crate::util::address::RpcAddr;
use crate::util::lossless::Text;

const UNSUPPORTED_MESSAGE: &str = "this cluster does not support the command";

/// The commands of RPC clients that a system can support. An `Err` is a message for the client.
///
/// The methods run on the server's thread, and must not block.
#[expect(
    unused_variables,
    reason = "the provided methods ignore their arguments"
)]
pub trait Backend {
    /// Handles a query. Call [`Cluster::respond`] for each response and then [`Cluster::finish`], now or later. By default,
    /// the query finishes without responses.
    fn query(&mut self, cluster: &mut Cluster, query: Query) {
        cluster.finish(query);
    }

    /// Handles a user event, which is then delivered to subscribers. By default, all events are accepted.
    fn user_event(
        &mut self,
        cluster: &mut Cluster,
        name: &str,
        payload: &[u8],
    ) -> Result<(), String> {
        Ok(())
    }

    /// Joins one address, typically by [adding a member](Cluster::upsert). By default, the command is rejected.
    fn join(&mut self, cluster: &mut Cluster, address: &str) -> Result<(), String> {
        Err(UNSUPPORTED_MESSAGE.into())
    }

    /// Approves a `force-leave`, after which the member is marked as left or removed. By default, the command is rejected.
    fn force_leave(&mut self, member: &Member) -> Result<(), String> {
        Err(UNSUPPORTED_MESSAGE.into())
    }

    /// Approves new tags for the local member, which then take effect. By default, the command is rejected.
    fn set_tags(&mut self, tags: &Tags) -> Result<(), String> {
        Err(UNSUPPORTED_MESSAGE.into())
    }
}

/// A query from an RPC client.
#[derive(Debug)]
pub struct Query {
    id: QueryId,
    request: QueryRequest,
    targets: Vec<Member>,
}

impl Query {
    /// The name of the query.
    pub fn name(&self) -> &str {
        &self.request.name
    }

    /// The data that the client attached.
    pub fn payload(&self) -> &[u8] {
        self.request.payload.as_deref().unwrap_or_default()
    }

    /// The alive members that match the query's filters.
    pub fn targets(&self) -> &[Member] {
        &self.targets
    }
}

/// What the clients see: the member list, user events and query responses.
#[derive(Debug)]
pub struct Cluster {
    table: BackendState,
    /// The deadline of each open query.
    open_queries: BTreeMap<QueryId, Instant>,
}

impl Cluster {
    /// Iterates over all members, starting with the local one.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.table.iter()
    }

    /// Looks up a member by name.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.table.get(name)
    }

    /// Adds or updates a member, and sends the matching member event to subscribers.
    pub fn upsert(&mut self, member: Member) {
        self.table.upsert(member);
    }

    /// Removes a member other than the local one, and sends `member-reap` to subscribers.
    pub fn remove(&mut self, name: &str) -> Option<Member> {
        self.table.remove(name)
    }

    /// Sends a user event to subscribers.
    pub fn broadcast(&mut self, name: impl AsRef<str>, payload: impl AsRef<[u8]>) {
        (self.table).emit_user_event(&Text::from(name.as_ref()), payload.as_ref(), false);
    }

    /// Sends a response on behalf of `member`, unless the query has timed out. Thousands of responses can be sent at once.
    pub fn respond(&mut self, query: &Query, member: &Member, payload: impl AsRef<[u8]>) {
        if self.open_queries.contains_key(&query.id) {
            (self.table).respond(query.id, &member.info.name, payload.as_ref().to_vec());
        }
    }

    /// Tells the client that no more responses follow. Otherwise the client waits until the query's timeout, which is five
    /// seconds by default.
    pub fn finish(&mut self, query: Query) {
        if self.open_queries.remove(&query.id).is_some() {
            self.table.end_query(query.id);
        }
    }
}

/// The address and the auth token of a [`Server`].
#[derive(Debug, Clone)]
#[must_use]
pub struct ServerOptions {
    addr: RpcAddr,
    clients: rpc::Config,
}

impl ServerOptions {
    /// Creates the options of a server that listens on `addr`. A Unix socket can be opened only by its owner.
    pub fn new(addr: RpcAddr) -> Self {
        let clients = rpc::Config::default();
        Self { addr, clients }
    }

    /// Requires this token from clients. Set it if other hosts can reach the address.
    pub fn auth_token(mut self, token: impl AsRef<str>) -> Self {
        self.clients.auth_token = Some(token.as_ref().into());
        self
    }
}

/// An RPC server for a [`Backend`], which runs on the thread that calls [`turn`](Self::turn).
///
/// It can be nested in another event loop like a [`Driver`](crate::Driver).
pub struct Server<B> {
    event_loop: EventLoop<Adapter<B>>,
    addr: RpcAddr,
}

impl<B: Backend> Server<B> {
    /// Starts listening. `local_member` is the member that the server itself represents.
    ///
    /// # Errors
    /// Fails if the options are invalid, or the address cannot be bound.
    pub fn new(
        options: ServerOptions,
        local_member: Member,
        backend: B,
    ) -> Result<Self, StartError> {
        let adapter = Adapter::new(local_member, backend);
        let event_loop = EventLoop::new(options.clients, adapter, Arc::default());
        let mut event_loop = event_loop.map_err(StartError::new)?;
        let addr = event_loop.listen(&options.addr).map_err(StartError::new)?;
        Ok(Self { event_loop, addr })
    }

    /// The address on which the server listens, with the assigned port in place of 0.
    pub const fn addr(&self) -> &RpcAddr {
        &self.addr
    }

    /// Gives access to the backend and the cluster between iterations. The next [`turn`](Self::turn) informs the clients.
    pub fn update<R>(&mut self, update: impl FnOnce(&mut B, &mut Cluster) -> R) -> R {
        (self.event_loop)
            .with_cluster(|adapter, _| update(&mut adapter.backend, &mut adapter.cluster))
    }

    /// Runs one iteration of the event loop: waits up to `timeout` for input, and handles it.
    ///
    /// # Errors
    /// Fails if the operating system cannot poll the sockets.
    pub fn turn(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        // The backend has already seen everything that the core reports.
        (self.event_loop).turn_with(timeout, |_, core| while core.poll_event().is_some() {})
    }

    /// Returns how long the application may sleep before the next [`turn`](Self::turn), or `None` for no limit.
    pub fn poll_timeout(&self) -> Option<Duration> {
        self.event_loop.poll_timeout()
    }

    /// Returns a waker with which other threads make [`turn`](Self::turn) return, for example to pass on new data.
    pub fn waker(&self) -> Waker {
        self.event_loop.task_waker()
    }

    /// Stops accepting clients. The following iterations send the remaining output, and close all connections. A client's
    /// `leave` command has the same effect.
    pub fn stop(&mut self) {
        self.event_loop.stop();
    }

    /// Whether the server has stopped, after which [`turn`](Self::turn) does nothing.
    pub fn is_stopped(&self) -> bool {
        self.event_loop.is_stopped()
    }
}

impl<B> fmt::Debug for Server<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server")
            .field("addr", &self.addr)
            .finish_non_exhaustive()
    }
}

#[cfg(unix)]
impl<B> AsFd for Server<B> {
    /// Returns a file descriptor that becomes readable when [`Server::turn`] has input to handle.
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event_loop.as_fd()
    }
}

#[cfg(unix)]
impl<B> AsRawFd for Server<B> {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}
