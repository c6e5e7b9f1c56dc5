//! TCP and Unix socket listeners.
//!
//! A Unix socket is accessible only to its owner. The socket file is removed when the listener is
//! dropped, and a stale file left by a crashed agent is replaced.
//!
//! When file descriptors run out, the listener backs off for [`ACCEPT_RETRY_DELAY`] instead of
//! spinning. Pending connections stay in the kernel's backlog, and existing clients are unaffected.

use std::io;
use std::net::SocketAddr;
#[cfg(unix)]
use std::os::unix::fs::FileTypeExt;
#[cfg(unix)]
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mio::event::Source;
use mio::net::TcpListener;
#[cfg(unix)]
use mio::net::UnixListener;
use mio::{Interest, Registry, Token};

use super::bind::{self, ListenError};
use super::socket::StreamSocket;
use crate::server::connections::ClientAddr;
use crate::util::address::{HostPort, RpcAddr};
use crate::util::keepalive::enable_keepalive;
use crate::util::log::error;
#[cfg(unix)]
use crate::util::log::warn;

/// How long to stop accepting after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(250);
/// Minimum interval between log messages about failed accepts.
const ACCEPT_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The underlying socket and the address that it is bound to.
#[derive(Debug)]
enum ListenerSocket {
    Tcp {
        listener: TcpListener,
        addr: SocketAddr,
    },
    #[cfg(unix)]
    Unix {
        listener: UnixListener,
        path: PathBuf,
        /// The result of [`removal_path`] at the time of the bind.
        removal_path: PathBuf,
        /// Number of connections accepted so far, which is used to number the otherwise anonymous
        /// peers.
        accepted_count: u64,
    },
}

/// A non-blocking listening socket that caches its readiness and backs off after errors.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: ListenerSocket,
    /// Whether connections may be pending. Set by a readiness event, and cleared when `accept`
    /// would block, because readiness is edge-triggered.
    is_ready: bool,
    /// When accepting may resume after a failure.
    backoff_until: Option<Instant>,
    last_error_logged_at: Option<Instant>,
}

impl Listener {
    /// Binds a listener to `address`. The caller must then [register](Self::register) it.
    pub(crate) fn open(address: &RpcAddr) -> Result<Self, ListenError> {
        let listen_error = |source| ListenError::new(address.clone(), source);
        #[cfg(unix)]
        if let RpcAddr::Unix(path) = address {
            let socket = ListenerSocket::Unix {
                listener: bind_unix(path).map_err(listen_error)?,
                path: path.clone(),
                removal_path: removal_path(path),
                accepted_count: 0,
            };
            return Ok(Self::new(socket));
        }
        // Hostnames are resolved only here, during startup, when blocking is harmless.
        let resolved = address.require_tcp().and_then(HostPort::resolve);
        resolved.and_then(Self::bind).map_err(listen_error)
    }

    /// Binds a TCP listener to `addr`.
    pub(super) fn bind(addr: SocketAddr) -> io::Result<Self> {
        let listener = bind::bind_tcp_listener(addr)?;
        let addr = bind::reported_addr(addr, listener.local_addr()?);
        Ok(Self::new(ListenerSocket::Tcp { listener, addr }))
    }

    const fn new(socket: ListenerSocket) -> Self {
        Self {
            socket,
            is_ready: true,
            backoff_until: None,
            last_error_logged_at: None,
        }
    }

    /// Fixes the receive buffer of the TCP connections that are accepted from now on. Setting it on
    /// an accepted socket would be too late, because the handshake has already advertised a window.
    pub(crate) fn set_recv_buffer(&self, size_bytes: usize) {
        match &self.socket {
            // An error is ignored because connections work with any buffer size.
            ListenerSocket::Tcp { listener, .. } => {
                _ = socket2::SockRef::from(listener).set_recv_buffer_size(size_bytes);
            }
            // Data in a Unix socket is charged to its sender.
            #[cfg(unix)]
            ListenerSocket::Unix { .. } => {}
        }
    }

    /// Limits the TCP segments of the connections that are accepted from now on. The handshake
    /// advertises the limit, so it applies in both directions. Does nothing on Windows.
    pub(crate) fn set_max_segment_size(&self, size_bytes: usize) {
        #[cfg(unix)]
        if let ListenerSocket::Tcp { listener, .. } = &self.socket
            && let Ok(size_bytes) = u32::try_from(size_bytes)
        {
            // An error is ignored because macOS can reject the option, which few paths need.
            _ = socket2::SockRef::from(listener).set_tcp_mss(size_bytes);
        }
        #[cfg(not(unix))]
        let _ = (self, size_bytes);
    }

    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        let listener: &mut dyn Source = match &mut self.socket {
            ListenerSocket::Tcp { listener, .. } => listener,
            #[cfg(unix)]
            ListenerSocket::Unix { listener, .. } => listener,
        };
        registry.register(listener, token, Interest::READABLE)
    }

    /// Returns the bound address, including the assigned port. A wildcard is reported in the
    /// requested address family.
    pub(crate) fn local_addr(&self) -> RpcAddr {
        match &self.socket {
            ListenerSocket::Tcp { addr, .. } => (*addr).into(),
            #[cfg(unix)]
            ListenerSocket::Unix { path, .. } => RpcAddr::Unix(path.clone()),
        }
    }

    /// Returns the bound TCP address, or `None` for a Unix socket.
    pub(crate) fn tcp_addr(&self) -> Option<SocketAddr> {
        match &self.socket {
            ListenerSocket::Tcp { addr, .. } => Some(*addr),
            #[cfg(unix)]
            ListenerSocket::Unix { .. } => None,
        }
    }

    /// Records that connections are pending.
    pub(crate) fn mark_ready(&mut self) {
        self.is_ready = true;
    }

    /// Whether connections may be pending and no backoff is in effect, so that
    /// [`accept`](Self::accept) should be called.
    pub(crate) fn can_accept(&self, now: Instant) -> bool {
        self.is_ready && self.backoff_until.is_none_or(|until| until <= now)
    }

    /// Returns when the current backoff expires, if there is one.
    pub(crate) fn accept_backoff_deadline(&self) -> Option<Instant> {
        self.backoff_until
    }

    /// Accepts the next pending connection, if any.
    pub(crate) fn accept(&mut self, now: Instant) -> Option<(StreamSocket, ClientAddr)> {
        self.backoff_until = None;
        loop {
            let accept_result = match &mut self.socket {
                ListenerSocket::Tcp { listener, .. } => listener.accept().map(|(stream, from)| {
                    // Responses are written whole, so Nagle's algorithm would only add latency.
                    let _ = stream.set_nodelay(true);
                    enable_keepalive(&stream);
                    (stream.into(), ClientAddr::Tcp(bind::unmap_ipv4(from)))
                }),
                #[cfg(unix)]
                ListenerSocket::Unix {
                    listener,
                    accepted_count,
                    ..
                } => listener.accept().map(|(stream, _)| {
                    *accepted_count += 1;
                    (stream.into(), ClientAddr::Unix(*accepted_count))
                }),
            };
            match accept_result {
                Ok(connection) => return Some(connection),
                Err(error) => match error.kind() {
                    io::ErrorKind::WouldBlock => {
                        self.is_ready = false;
                        return None;
                    }
                    io::ErrorKind::Interrupted => {}
                    // The client disconnected before it was accepted. Windows reports this as a
                    // reset.
                    io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset => {}
                    _ => {
                        self.start_accept_backoff(now);
                        if self.try_acquire_log_permit(now) {
                            let address = self.local_addr();
                            error!(
                                "agent: Failed to accept a connection at {address}: {error}; will retry"
                            );
                        }
                        return None;
                    }
                },
            }
        }
    }

    /// Pauses accepting for `ACCEPT_RETRY_DELAY`.
    pub(super) fn start_accept_backoff(&mut self, now: Instant) {
        self.backoff_until = Some(now + ACCEPT_RETRY_DELAY);
    }

    /// Rate-limits log lines about failed accepts. Succeeds at most once per
    /// `ACCEPT_ERROR_LOG_INTERVAL`.
    pub(super) fn try_acquire_log_permit(&mut self, now: Instant) -> bool {
        let should_log = self
            .last_error_logged_at
            .is_none_or(|logged_at| now.duration_since(logged_at) >= ACCEPT_ERROR_LOG_INTERVAL);
        if should_log {
            self.last_error_logged_at = Some(now);
        }
        should_log
    }
}

#[cfg(unix)]
impl Drop for Listener {
    fn drop(&mut self) {
        if let ListenerSocket::Unix {
            removal_path: path, ..
        } = &self.socket
            && let Err(error) = std::fs::remove_file(path)
        {
            warn!(
                "agent.ipc: Failed to remove socket {}: {error}",
                path.display()
            );
        }
    }
}

/// Returns a path to a socket file that survives a change of the working directory, unless that
/// path is inaccessible, as after `sudo -u` below root's home directory.
#[cfg(unix)]
fn removal_path(path: &Path) -> PathBuf {
    match std::path::absolute(path) {
        Ok(absolute_path) if absolute_path.try_exists().is_ok() => absolute_path,
        _ => path.to_owned(),
    }
}

/// Binds a Unix socket that only its owner can use, replacing a stale socket file at `path`.
#[cfg(unix)]
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    // A socket file that refuses connections was left behind by a process that has exited. If
    // another process is still listening, the file stays and the bind fails.
    let connect = std::os::unix::net::UnixStream::connect;
    let is_refused = |error: io::Error| error.kind() == io::ErrorKind::ConnectionRefused;
    if is_socket(path) && connect(path).is_err_and(is_refused) {
        std::fs::remove_file(path)?;
    }
    bind::bind_unix_listener(path)
}

#[cfg(unix)]
fn is_socket(path: &Path) -> bool {
    std::fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn removal_path_stays_relative_if_absolute_path_is_unusable() {
        assert!(removal_path(Path::new("rpc.sock")).is_absolute());
        // Unlike a closed directory, an excessive length also stops root.
        let unusable_path = PathBuf::from("x".repeat(5000));
        assert_eq!(removal_path(&unusable_path), unusable_path);
    }

    /// A user timeout would reset a subscriber that has paused with a full receive buffer.
    #[test]
    fn accepted_connection_has_keepalive_but_no_user_timeout() {
        let mut listener = Listener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let _client = std::net::TcpStream::connect(listener.tcp_addr().unwrap()).unwrap();
        let socket = loop {
            if let Some((socket, _)) = listener.accept(Instant::now()) {
                break socket;
            }
        };
        let socket = socket2::SockRef::from(&socket);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_user_timeout().unwrap(), None);
    }
}
