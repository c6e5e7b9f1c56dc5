//! TCP connection setup, with keepalive for dead peer detection.
//!
//! Routers drop the state of connections that are idle for a few minutes, and a host that loses
//! power never closes its connections. Keepalive probes handle both cases and use the same timing
//! as the Serf agent (the defaults of Go's `net` package). `TCP_USER_TIMEOUT` applies the same
//! limit to unacknowledged data, which Linux would otherwise retransmit for about 15 minutes.
//!
//! That option also resets a live peer whose receive window stays closed, such as a subscriber that
//! has paused. Accepted connections therefore go without it, except for those of remote
//! workers, whose requests could otherwise wait for a vanished host all that time.

#[cfg(feature = "client")]
use std::io;
#[cfg(feature = "client")]
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

#[cfg(feature = "client")]
use crate::util::address::HostPort;

/// How long a connection must be idle before the first keepalive probe, and the interval between
/// further probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// Number of unacknowledged probes after which the connection is dropped.
const UNACKED_PROBES_MAX: u32 = 9;
/// How long data may go unacknowledged, where that is limited.
#[cfg(any(feature = "node", target_os = "linux", target_os = "android"))]
pub(crate) const USER_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(UNACKED_PROBES_MAX + 1);

/// Enables keepalive on a best-effort basis. The connection still works if the operating system
/// rejects an option.
pub(crate) fn enable_keepalive<'a>(stream: impl Into<SockRef<'a>>) {
    let stream = stream.into();
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_INTERVAL);
    // OpenBSD has only system-wide settings for the probe interval and the probe count.
    #[cfg(not(target_os = "openbsd"))]
    let keepalive = keepalive
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(UNACKED_PROBES_MAX);
    let _ = stream.set_tcp_keepalive(&keepalive);
}

/// Enables keepalive for a connection that this process has opened, and limits how long its data
/// may go unacknowledged.
#[cfg(feature = "client")]
pub(crate) fn enable_outbound_keepalive<'a>(stream: impl Into<SockRef<'a>>) {
    let stream = stream.into();
    enable_keepalive(&*stream);
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = stream.set_tcp_user_timeout(Some(USER_TIMEOUT));
}

/// Resolves `address`, connects to the first IP address that accepts the connection, and enables
/// keepalive. `timeout` covers all attempts together, but not name resolution.
#[cfg(feature = "client")]
pub(crate) fn connect(address: &HostPort, timeout: Duration) -> io::Result<TcpStream> {
    let stream = connect_to_first(&address.resolve_all()?, timeout)?;
    enable_outbound_keepalive(&stream);
    Ok(stream)
}

/// Tries each address in order, splitting `timeout` evenly between them. If all attempts fail,
/// returns the first error.
#[cfg(feature = "client")]
pub(crate) fn connect_to_first(addrs: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let attempt_timeout = timeout / u32::try_from(addrs.len()).unwrap_or(1).max(1);
    let mut first_error = None;
    for addr in addrs {
        match TcpStream::connect_timeout(addr, attempt_timeout) {
            Ok(stream) => return Ok(stream),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

#[cfg(all(test, feature = "client"))]
mod tests {
    use super::*;

    #[test]
    fn connect_falls_back_to_later_addresses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listening_addr = listener.local_addr().unwrap();
        // Nothing can listen on port 0.
        let unreachable_addr = SocketAddr::new(listening_addr.ip(), 0);
        let timeout = Duration::from_secs(60);
        let stream = connect_to_first(&[unreachable_addr, listening_addr], timeout).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), listening_addr);
        assert!(connect_to_first(&[unreachable_addr], timeout).is_err());
        assert!(connect_to_first(&[], timeout).is_err());
    }
}
