//! A blocking client for the RPC of Serf agents, this one and Serf's.
//!
//! ```no_run
//! use serfling::client::{Client, Options};
//!
//! let mut client = Client::connect(&Options::new("127.0.0.1:7373".parse()?))?;
//! for member in client.members()? {
//!     println!("{} {}", member.name, member.status);
//! }
//! let stream = client.stream("user:deploy")?;
//! for event in client.records(&stream) {
//!     println!("{:?}", event?);
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! One connection carries requests and any number of subscriptions. Records that arrive while the caller waits for
//! something else are kept, up to a limit. [`Client::begin_members`] and similar methods send a request and leave its
//! answer for later, so that several are under way. A request has a time limit; waiting for the next record has none unless
//! the caller sets one. A [`ReconnectingStream`] continues when the agent is back.
//!
//! In a loop that waits for other things too, the connection's descriptor ([`AsFd`](std::os::fd::AsFd)) becomes readable when there are
//! data:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use rustix::event::{PollFd, PollFlags, poll};
//! use serfling::client::{Client, Options};
//!
//! let mut client = Client::connect(&Options::new("127.0.0.1:7373".parse()?))?;
//! let events = client.stream("")?;
//! let stats = client.begin_stats()?;
//! loop {
//!     // With the program's other descriptors beside it.
//!     poll(&mut [PollFd::new(&client, PollFlags::IN)], None)?;
//!     while let Some(event) = client.next(&events, Some(Duration::ZERO))? {
//!         println!("{event:?}");
//!     }
//!     if let Some(stats) = client.next(&stats, Some(Duration::ZERO))? {
//!         println!("{stats:?}");
//!     }
//! }
//! # #[allow(unreachable_code)]
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A hostile agent can't fill the client's memory: messages and what waits of them are bounded in bytes, and are decoded
//! into types that are not much larger.

mod calls;
mod connection;
mod reconnect;
mod record;
mod socket;

pub use calls::{Joined, KeyReply, Stats};
pub use reconnect::{ReconnectingStream, StreamUpdate};
pub use record::{QueryReply, StreamEvent};

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::Deserialize;

#[cfg(feature = "bench")]
pub(crate) use self::connection::ERRORS_WITHOUT_BODY;
use self::connection::{Message, Open};
#[cfg(feature = "bench")]
pub(crate) use self::socket::Socket as AgentSocket;
use self::socket::Socket;
use crate::util::address::RpcAddr;
use crate::util::msgpack::{self, frame::Scanner};
use crate::util::secret::Secret;

/// Time limit for an answer, the same as in Serf's client.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// Address, key and time limits for the connection to an agent.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// `host:port` or `unix:/path`.
    pub address: RpcAddr,
    /// The agent's auth key, if it has one.
    pub auth_key: Option<Secret>,
    /// Time limit for connecting.
    pub connect_timeout: Duration,
    /// Time limit for the answer to a request.
    pub request_timeout: Duration,
}

impl Options {
    /// Options for the agent at `address`.
    pub const fn new(address: RpcAddr) -> Self {
        Self {
            address,
            auth_key: None,
            connect_timeout: DEFAULT_TIMEOUT,
            request_timeout: DEFAULT_TIMEOUT,
        }
    }

    /// The same options with an auth key. An empty key means none.
    #[must_use]
    pub fn auth_key(mut self, key: &str) -> Self {
        self.auth_key = (!key.is_empty()).then(|| key.into());
        self
    }
}

/// The result of a call.
pub type Result<T, E = ClientError> = std::result::Result<T, E>;

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The agent can't be reached.
    #[error("cannot connect to the agent at {address}: {source}")]
    Connect {
        /// The agent's address.
        address: RpcAddr,
        /// The system's error.
        source: std::io::Error,
    },
    /// The agent did not answer in time.
    #[error("timeout while waiting for a response from the agent")]
    Timeout,
    /// The agent closed the connection.
    #[error("client closed: the agent closed the connection")]
    Closed,
    /// The connection broke.
    #[error("lost the connection to the agent: {0}")]
    Io(std::io::Error),
    /// The agent answered with this error.
    #[error("{0}")]
    Agent(String),
    /// The data are not the RPC protocol.
    #[error("invalid RPC response: {0}")]
    Protocol(String),
    /// Too many records or answers wait to be taken, so nothing more can be read. Contains the limit, in bytes.
    #[error(
        "more than {0} bytes of records and responses are buffered; read them before sending more requests"
    )]
    Backlog(usize),
}

/// A request whose answer, a `T`, is to come.
#[derive(Debug)]
pub struct Pending<T> {
    seq: u64,
    read: fn(&Message) -> Result<T>,
    is_last: fn(&T) -> bool,
    /// Whether this is left out.
    is_void: fn(&T) -> bool,
}

/// A request that has been granted, and whose records are to come: a stream, a monitor or the answers to a query.
pub type Subscription<T> = Pending<T>;

/// A connection to an agent.
#[derive(Debug)]
pub struct Client {
    socket: Socket,
    /// Time limit for answers.
    timeout: Duration,
    next_seq: u64,
    inbox: Vec<u8>,
    /// Number of bytes of the inbox that have been handled.
    taken: usize,
    scanner: Scanner,
    /// Seq and error of a header whose body has not arrived.
    header: Option<(u64, Option<String>)>,
    /// The requests to which something is to come, by their numbers.
    requests: HashMap<u64, Open>,
    /// Memory of all waiting answers and records, in bytes.
    waiting_bytes: usize,
}

impl Client {
    /// Waits for the answer to a request, or the next record of a subscription. `None` if there is none within the timeout, or
    /// no more.
    ///
    /// # Errors
    /// Any [`ClientError`].
    pub fn next<T>(
        &mut self,
        pending: &Pending<T>,
        timeout: Option<Duration>,
    ) -> Result<Option<T>> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        while let Some(message) = self.next_message(pending.seq, deadline)? {
            let next = (pending.read)(&message);
            if next.as_ref().map_or(true, pending.is_last) {
                self.forget(pending.seq);
            }
            if !next.as_ref().is_ok_and(pending.is_void) {
                return next.map(Some);
            }
        }
        Ok(None)
    }

    /// An iterator over the records of a subscription, until it ends or fails.
    pub fn records<T>(
        &mut self,
        subscription: &Subscription<T>,
    ) -> impl Iterator<Item = Result<T>> {
        std::iter::from_fn(move || {
            let next = self.next(subscription, None).transpose();
            if let Some(Err(_)) = next {
                self.forget(subscription.seq);
            }
            next
        })
    }
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T> {
    msgpack::decode(bytes).map_err(|error| ClientError::Protocol(error.to_string()))
}
