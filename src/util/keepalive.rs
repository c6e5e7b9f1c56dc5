//! TCP connection setup, with keepalive for dead peer detection.
//!
//! Routers drop the state of connections that are idle for a few minutes, and a host that loses power never closes its
//! connections. Keepalive probes handle both cases and use the same timing as the Serf agent (the defaults of Go's `net`
//! package). `TCP_USER_TIMEOUT` applies the same limit to unacknowledged data, which Linux would otherwise retransmit for about
//! 15 minutes.

#[cfg(feature = "client")]
use std::io;
#[cfg(feature = "client")]
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

#[cfg(feature = "client")]
use crate::util::address::AddrParts;

/// Interval between keepalive probes on an idle connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Number of unanswered probes after which the connection is dropped.
const PROBES_MAX: u32 = 9;

/// Enables keepalive on a best-effort basis. The connection still works if the operating system rejects an option.
pub(crate) fn keep_alive<'a>(stream: impl Into<SockRef<'a>>) {
    let stream = stream.into();
    let probes = TcpKeepalive::new().with_time(PROBE_INTERVAL);
    // OpenBSD only has system-wide settings for these.
    #[cfg(not(target_os = "openbsd"))]
    let probes = probes
        .with_interval(PROBE_INTERVAL)
        .with_retries(PROBES_MAX);
    let _ = stream.set_tcp_keepalive(&probes);
    #[cfg(any(target_os = "linux", target_os = "android"))]
    let _ = stream.set_tcp_user_timeout(Some(PROBE_INTERVAL * (PROBES_MAX + 1)));
}

/// Connects to the first address of `host` that accepts. `limit` covers all attempts together, but not name resolution.
#[cfg(feature = "client")]
pub(crate) fn connect(host: &AddrParts, limit: Duration) -> io::Result<TcpStream> {
    let stream = connect_to_first(&host.resolve_all()?, limit)?;
    keep_alive(&stream);
    Ok(stream)
}

/// Tries each address in order. If all attempts fail, returns the first error.
#[cfg(feature = "client")]
pub(crate) fn connect_to_first(addresses: &[SocketAddr], limit: Duration) -> io::Result<TcpStream> {
    let share = limit / u32::try_from(addresses.len()).unwrap_or(1).max(1);
    let mut failed = None;
    for address in addresses {
        match TcpStream::connect_timeout(address, share) {
            Ok(stream) => return Ok(stream),
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    Err(failed.unwrap_or_else(|| io::ErrorKind::NotFound.into()))
}

#[cfg(all(test, feature = "client"))]
mod tests {
    use super::*;

    #[test]
    fn connect_falls_back_to_later_addresses() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        // Nothing can listen on this port.
        let shut = SocketAddr::new(open.ip(), 0);
        let limit = Duration::from_secs(60);
        let stream = connect_to_first(&[shut, open], limit).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
        assert!(connect_to_first(&[shut], limit).is_err());
        assert!(connect_to_first(&[], limit).is_err());
    }
}
