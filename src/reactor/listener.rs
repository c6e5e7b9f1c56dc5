//! Listening sockets: TCP and Unix.
//!
//! Only the owner of a Unix socket can open the file. It is removed with the listener; one left by a crashed agent is
//! replaced.
//!
//! If the system has no free descriptors, a listener pauses. Waiting connections stay in the kernel, and existing
//! clients are served as before. The listener tries again after [`REST`], so it never spins.

use std::io;
use std::net::SocketAddr;
#[cfg(unix)]
use std::os::unix::fs::FileTypeExt;
#[cfg(unix)]
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use log::{error, warn};
use mio::event::Source;
use mio::net::TcpListener;
#[cfg(unix)]
use mio::net::UnixListener;
use mio::{Interest, Registry, Token};
#[cfg(unix)]
use rustix::fs::Mode;

use super::bind::{self, ListenError};
use super::socket::Socket;
use crate::sessions::Peer;
use crate::util::address::{AddrParts, RpcAddr};
use crate::util::keepalive::keep_alive;

/// How long a listener pauses when it can't accept.
const REST: Duration = Duration::from_millis(250);
/// Shortest time between log lines about that.
const TOLD_EVERY: Duration = Duration::from_secs(10);

/// Permissions of a Unix socket: only its owner may connect.
#[cfg(unix)]
const UNIX_SOCKET_MODE: Mode = Mode::RUSR.union(Mode::WUSR);

#[derive(Debug)]
enum Kind {
    Tcp {
        listener: TcpListener,
        addr: SocketAddr,
    },
    #[cfg(unix)]
    Unix {
        listener: UnixListener,
        path: PathBuf,
        /// Number of connections so far.
        accepted: u64,
    },
}

/// A listening socket.
#[derive(Debug)]
pub(crate) struct Listener {
    kind: Kind,
    /// Whether connections may wait.
    ready: bool,
    resting_until: Option<Instant>,
    told_at: Option<Instant>,
}

impl Listener {
    /// Listens at an address. [Register](Self::register) the listener next.
    pub(crate) fn open(address: &RpcAddr) -> Result<Self, ListenError> {
        let failed = |source| ListenError::new(address.clone(), source);
        #[cfg(unix)]
        if let RpcAddr::Unix(path) = address {
            let kind = Kind::Unix {
                listener: bind_unix(path).map_err(failed)?,
                path: path.clone(),
                accepted: 0,
            };
            return Ok(Self::new(kind));
        }
        // A name is only looked up here, during the start, when blocking is harmless.
        let found = address.tcp().and_then(AddrParts::resolve);
        found.and_then(Self::bind).map_err(failed)
    }

    /// Listens at a TCP address.
    pub(super) fn bind(addr: SocketAddr) -> io::Result<Self> {
        let listener = bind::tcp_listener(addr)?;
        let addr = bind::bound_as(addr, listener.local_addr()?);
        Ok(Self::new(Kind::Tcp { listener, addr }))
    }

    const fn new(kind: Kind) -> Self {
        Self {
            kind,
            ready: true,
            resting_until: None,
            told_at: None,
        }
    }

    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        let listener: &mut dyn Source = match &mut self.kind {
            Kind::Tcp { listener, .. } => listener,
            #[cfg(unix)]
            Kind::Unix { listener, .. } => listener,
        };
        registry.register(listener, token, Interest::READABLE)
    }

    /// The bound address, with the port that the system chose. For a wildcard it has the requested family.
    pub(crate) fn local_address(&self) -> RpcAddr {
        match &self.kind {
            Kind::Tcp { addr, .. } => (*addr).into(),
            #[cfg(unix)]
            Kind::Unix { path, .. } => RpcAddr::Unix(path.clone()),
        }
    }

    /// The bound TCP address; `None` for a Unix socket.
    pub(crate) fn socket_address(&self) -> Option<SocketAddr> {
        match &self.kind {
            Kind::Tcp { addr, .. } => Some(*addr),
            #[cfg(unix)]
            Kind::Unix { .. } => None,
        }
    }

    /// Notes that connections wait.
    pub(crate) fn note_ready(&mut self) {
        self.ready = true;
    }

    /// Whether to call [`accept`](Self::accept) now.
    pub(crate) fn may_accept(&self, now: Instant) -> bool {
        self.ready && self.resting_until.is_none_or(|until| until <= now)
    }

    /// The end of the pause, if there is one.
    pub(crate) fn rest_ends(&self) -> Option<Instant> {
        self.resting_until
    }

    /// The next connection; `None` if none waits.
    pub(crate) fn accept(&mut self, now: Instant) -> Option<(Socket, Peer)> {
        self.resting_until = None;
        loop {
            let accepted = match &mut self.kind {
                Kind::Tcp { listener, .. } => listener.accept().map(|(stream, from)| {
                    // Answers are written as a whole, so waiting for more data would only add latency.
                    let _ = stream.set_nodelay(true);
                    keep_alive(&stream);
                    (stream.into(), Peer::Tcp(bind::unmapped(from)))
                }),
                #[cfg(unix)]
                Kind::Unix {
                    listener, accepted, ..
                } => listener.accept().map(|(stream, _)| {
                    *accepted += 1;
                    (stream.into(), Peer::Unix(*accepted))
                }),
            };
            match accepted {
                Ok(accepted) => return Some(accepted),
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => {
                        self.ready = false;
                        return None;
                    }
                    io::ErrorKind::Interrupted => {}
                    // The client has gone meanwhile; the second is how Windows says it.
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset => {}
                    _ => {
                        if self.begin_rest(now) {
                            let at = self.local_address();
                            error!(
                                "agent: Failed to accept a connection at {at}: {error}; will retry"
                            );
                        }
                        return None;
                    }
                },
            }
        }
    }

    /// Begins a pause. Returns whether to log the reason.
    pub(super) fn begin_rest(&mut self, now: Instant) -> bool {
        self.resting_until = Some(now + REST);
        let tells = self
            .told_at
            .is_none_or(|told| now.duration_since(told) >= TOLD_EVERY);
        if tells {
            self.told_at = Some(now);
        }
        tells
    }
}

#[cfg(unix)]
impl Drop for Listener {
    fn drop(&mut self) {
        if let Kind::Unix { path, .. } = &self.kind
            && let Err(error) = std::fs::remove_file(path)
        {
            warn!(
                "agent.ipc: Failed to remove socket {}: {error}",
                path.display()
            );
        }
    }
}

#[cfg(unix)]
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    // If another process listens on the socket, it stays, and binding fails.
    let probe = std::os::unix::net::UnixStream::connect;
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket(path) && probe(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }
    // The permissions must be right from the start, so the umask is changed around the bind.
    let mask = rustix::process::umask(UNIX_SOCKET_MODE.complement());
    let bound = UnixListener::bind(path);
    rustix::process::umask(mask);
    bound
}

#[cfg(unix)]
fn is_socket(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}
