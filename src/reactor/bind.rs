//! Socket binding, with dual-stack support for wildcard addresses.
//!
//! As in Go, a wildcard (`0.0.0.0`, `::` or an empty host) binds an IPv6 socket that also accepts
//! IPv4. If the system lacks IPv6 or dual-stack support, an IPv4 socket is used instead. On a
//! dual-stack socket, IPv4 peers have IPv4-mapped addresses (`::ffff:10.0.0.1`): [`unmap_ipv4`]
//! converts source addresses and [`map_ipv4`] converts destination addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mio::net::{TcpListener, UdpSocket};
use rustix::io::Errno;
use socket2::{Domain, Socket, Type};

use crate::util::address::RpcAddr;
use crate::util::os_error::os_error_message;

/// Maximum number of connections waiting to be accepted. This is Linux's default for
/// `net.core.somaxconn`.
const LISTEN_BACKLOG: i32 = 4096;

/// Binds a TCP listener to `addr`.
pub(crate) fn bind_tcp_listener(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_socket(addr, Type::STREAM)?;
    socket.listen(LISTEN_BACKLOG)?;
    Ok(TcpListener::from_std(socket.into()))
}

/// Binds a Unix listener to which only its owner can connect. The umask is left alone, because all
/// threads of an embedding application share it.
#[cfg(unix)]
pub(super) fn bind_unix_listener(path: &std::path::Path) -> io::Result<mio::net::UnixListener> {
    use rustix::fs::{AtFlags, CWD, Mode, chmodat, fchmod};

    let mode = Mode::RUSR | Mode::WUSR;
    let addr = socket2::SockAddr::unix(path)?;
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    if cfg!(any(target_os = "linux", target_os = "android")) {
        // The file inherits the socket's mode. Changing the mode through the path would follow a
        // link that another user has put in the file's place.
        fchmod(&socket, mode)?;
        socket.bind(&addr)?;
    } else {
        // No client can connect before the socket listens.
        socket.bind(&addr)?;
        chmodat(CWD, path, mode, AtFlags::SYMLINK_NOFOLLOW)?;
    }
    socket.listen(LISTEN_BACKLOG)?;
    Ok(mio::net::UnixListener::from_std(socket.into()))
}

/// Binds a UDP socket to `addr`.
pub(crate) fn bind_udp_socket(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = bind_socket(addr, Type::DGRAM)?;
    Ok(UdpSocket::from_std(socket.into()))
}

/// Returns the source address that the host uses to reach `to`. Connecting a UDP socket sends no
/// packets.
pub(crate) fn source_ip(wildcard: IpAddr, to: IpAddr) -> io::Result<IpAddr> {
    let socket = std::net::UdpSocket::bind((wildcard, 0))?;
    // `connect` requires a port, but the choice does not affect routing.
    const DISCARD_PORT: u16 = 9;
    socket.connect((to, DISCARD_PORT))?;
    socket.local_addr().map(|addr| addr.ip())
}

/// Binds a socket to `addr`. A wildcard is bound dual-stack, falling back to IPv4 if the system
/// lacks IPv6.
fn bind_socket(addr: SocketAddr, socket_type: Type) -> io::Result<Socket> {
    let canonical_addr = unmap_ipv4(addr);
    if !canonical_addr.ip().is_unspecified() {
        // A link-local address needs its zone, which only the original address preserves.
        let exact_addr = if canonical_addr.is_ipv4() {
            canonical_addr
        } else {
            addr
        };
        return bind_exact(exact_addr, socket_type, IpStack::SystemDefault);
    }
    let port = addr.port();
    match bind_exact(
        (Ipv6Addr::UNSPECIFIED, port).into(),
        socket_type,
        IpStack::Dual,
    ) {
        Err(error) if is_ipv6_unsupported(&error) => bind_exact(
            (Ipv4Addr::UNSPECIFIED, port).into(),
            socket_type,
            IpStack::SystemDefault,
        ),
        result => result,
    }
}

/// Whether binding a dual-stack socket failed for lack of IPv6 support, rather than because the
/// port is in use.
fn is_ipv6_unsupported(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error().map(Errno::from_raw_os_error),
        Some(
            Errno::AFNOSUPPORT
                | Errno::ADDRNOTAVAIL
                | Errno::PROTONOSUPPORT
                | Errno::NOPROTOOPT
                | Errno::INVAL
        )
    )
}

/// Which IP versions an IPv6 socket accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IpStack {
    /// Leaves `IPV6_V6ONLY` unchanged. An IPv4 socket does not have that option.
    SystemDefault,
    /// Clears `IPV6_V6ONLY`, so that the socket accepts IPv4 too.
    Dual,
}

/// Binds a non-blocking socket to exactly `addr`, without any fallback.
fn bind_exact(addr: SocketAddr, socket_type: Type, ip_stack: IpStack) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), socket_type, None)?;
    socket.set_nonblocking(true)?;
    if ip_stack == IpStack::Dual {
        socket.set_only_v6(false)?;
    }
    // Allow a restarted agent to bind while old connections linger in TIME_WAIT. Windows allows
    // this by default, and there `SO_REUSEADDR` would let two agents share a port.
    if cfg!(unix) && socket_type == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.bind(&addr.into())?;
    Ok(socket)
}

/// Returns the address to report for a bound socket. A request for `0.0.0.0` binds the dual-stack
/// address `::`, but is still reported as `0.0.0.0`.
pub(crate) fn reported_addr(requested: SocketAddr, bound: SocketAddr) -> SocketAddr {
    if unmap_ipv4(requested).ip().is_unspecified() {
        SocketAddr::new(requested.ip().to_canonical(), bound.port())
    } else {
        bound
    }
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
pub(crate) fn unmap_ipv4(addr: SocketAddr) -> SocketAddr {
    match addr.ip().to_canonical() {
        IpAddr::V4(ip) => (ip, addr.port()).into(),
        IpAddr::V6(_) => addr,
    }
}

/// Converts an IPv4 address to its IPv4-mapped form, for use with an IPv6 socket.
pub(crate) fn map_ipv4(addr: SocketAddr) -> SocketAddr {
    match addr {
        SocketAddr::V4(v4) => (v4.ip().to_ipv6_mapped(), v4.port()).into(),
        SocketAddr::V6(_) => addr,
    }
}

/// Returns the zone of a link-local IPv6 address (such as `%eth0`) as an interface index, or 0 for
/// other addresses.
pub(crate) fn zone(addr: SocketAddr) -> u32 {
    match addr {
        SocketAddr::V6(v6) if v6.ip().is_unicast_link_local() => v6.scope_id(),
        _ => 0,
    }
}

/// Replaces the zone of a link-local address. Other addresses are returned unchanged.
pub(crate) fn with_zone(addr: SocketAddr, zone: u32) -> SocketAddr {
    match addr {
        SocketAddr::V6(mut v6) if v6.ip().is_unicast_link_local() => {
            v6.set_scope_id(zone);
            v6.into()
        }
        _ => addr,
    }
}

/// Maximum number of local addresses listed in an error message.
const LISTED_ADDRESSES_MAX: usize = 16;
/// By default, only root may bind ports below this number.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// Explains a failure to bind the gossip port, including whether UDP, TCP or both are affected.
pub(crate) fn explain_gossip_bind_error(addr: SocketAddr, error: &io::Error) -> String {
    // The error does not identify the protocol, so bind each again to find out which fails.
    let port_description = match (
        bind_udp_socket(addr).is_err(),
        bind_tcp_listener(addr).is_err(),
    ) {
        (true, false) => "UDP port",
        (false, true) => "TCP port",
        _ => "UDP and TCP port",
    };
    format_bind_error_with_hint(addr.port(), port_description, error)
}

/// An error from binding a server's listening address.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {address}: {}",
    explain_listen_error(address, source)
)]
pub struct ListenError {
    pub(crate) address: RpcAddr,
    pub(crate) source: io::Error,
}

impl ListenError {
    pub(crate) const fn new(address: RpcAddr, source: io::Error) -> Self {
        Self { address, source }
    }
}

fn explain_listen_error(address: &RpcAddr, error: &io::Error) -> String {
    match address {
        RpcAddr::Tcp(address) => explain_bind_error(address.port, error),
        RpcAddr::Unix(_) => os_error_message(error),
    }
}

/// Explains a bind failure: the OS error, followed by a hint on how to fix it.
pub(crate) fn explain_bind_error(port: u16, error: &io::Error) -> String {
    format_bind_error_with_hint(port, "port", error)
}

/// Like `explain_bind_error`, with `port_description` describing the port that may be in use, such
/// as "UDP port".
fn format_bind_error_with_hint(port: u16, port_description: &str, error: &io::Error) -> String {
    let message = os_error_message(error);
    match bind_error_hint(port, port_description, error) {
        Some(hint) => format!("{message}: {hint}"),
        None => message,
    }
}

/// The likely cause of a bind failure, in terms that an operator can act on.
pub(crate) fn bind_error_hint(
    port: u16,
    port_description: &str,
    error: &io::Error,
) -> Option<String> {
    let hint = match error.raw_os_error().map(Errno::from_raw_os_error) {
        Some(Errno::ADDRINUSE) => {
            format!("another process is using that {port_description} (find it with `ss -lntup`)")
        }
        Some(Errno::ACCESS) if port < FIRST_UNPRIVILEGED_PORT => {
            "ports below 1024 require root or the CAP_NET_BIND_SERVICE capability".to_owned()
        }
        Some(Errno::ADDRNOTAVAIL) => format!("this host has {}", describe_local_addresses()),
        Some(Errno::AFNOSUPPORT) => "this system does not support that IP version".to_owned(),
        _ => return None,
    };
    Some(hint)
}

/// Lists the local addresses and their interfaces for an error message.
pub(crate) fn describe_local_addresses() -> String {
    let interfaces = match if_addrs::get_if_addrs() {
        Ok(interfaces) => interfaces,
        Err(error) => return format!("addresses that cannot be listed ({error})"),
    };
    let describe_interface =
        |interface: &if_addrs::Interface| format!("{} on {}", interface.ip(), interface.name);
    let descriptions: Vec<String> = interfaces
        .iter()
        .map(describe_interface)
        .take(LISTED_ADDRESSES_MAX)
        .collect();
    match &*descriptions {
        [] => "no address".to_owned(),
        descriptions => descriptions.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[test]
    fn every_wildcard_accepts_ipv4() {
        for wildcard in ["0.0.0.0:0", "[::]:0", "[::ffff:0.0.0.0]:0"] {
            let listener = bind_tcp_listener(addr(wildcard)).unwrap();
            let port = listener.local_addr().unwrap().port();
            let udp = bind_udp_socket(([0, 0, 0, 0], port).into()).unwrap();
            assert_eq!(udp.local_addr().unwrap().port(), port);
            std::net::TcpStream::connect(("127.0.0.1", port)).unwrap();
            let (_, from) = listener.accept().unwrap();
            assert_eq!(unmap_ipv4(from).ip(), addr("127.0.0.1:1").ip());
        }
    }

    #[test]
    fn port_in_use_does_not_fall_back_to_ipv4() {
        let occupant = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = occupant.local_addr().unwrap().port();
        let error = bind_tcp_listener(([0, 0, 0, 0], port).into()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
        let means_no_ipv6 = |errno: Errno| is_ipv6_unsupported(&errno.into());
        assert!(!means_no_ipv6(Errno::ADDRINUSE) && !means_no_ipv6(Errno::ACCESS));
        assert!(means_no_ipv6(Errno::AFNOSUPPORT) && means_no_ipv6(Errno::ADDRNOTAVAIL));
    }

    #[test]
    fn reported_and_mapped_addresses_use_expected_family() {
        let listener = bind_tcp_listener(addr("[::ffff:127.0.0.1]:0")).unwrap();
        assert!(listener.local_addr().unwrap().is_ipv4());
        let bound = addr("[::]:7");
        assert_eq!(reported_addr(addr("0.0.0.0:0"), bound), addr("0.0.0.0:7"));
        assert_eq!(reported_addr(addr("[::]:0"), bound), bound);
        assert_eq!(
            reported_addr(addr("[::1]:0"), addr("[::1]:9")),
            addr("[::1]:9")
        );
        let mapped_addr = map_ipv4(addr("10.0.0.1:5"));
        assert_eq!(mapped_addr, addr("[::ffff:10.0.0.1]:5"));
        assert_eq!(unmap_ipv4(mapped_addr), addr("10.0.0.1:5"));
        assert_eq!(map_ipv4(addr("[fd00::1]:5")), addr("[fd00::1]:5"));
    }

    #[test]
    fn bind_errors_include_hints() {
        let explain = |port, errno: Errno| explain_bind_error(port, &errno.into());
        let in_use_message = explain(7946, Errno::ADDRINUSE);
        assert!(
            in_use_message.starts_with("address already in use: another process"),
            "{in_use_message}"
        );
        assert!(explain(80, Errno::ACCESS).contains("root"));
        assert_eq!(explain(7946, Errno::ACCESS), "permission denied");
        let not_available_message = explain(7946, Errno::ADDRNOTAVAIL);
        assert!(
            not_available_message.contains("this host has ")
                && not_available_message.contains("127.0.0.1 on lo"),
            "{not_available_message}"
        );
        assert!(explain(1, Errno::AFNOSUPPORT).ends_with("IP version"));
        assert_eq!(explain(1, Errno::NOMEM), "cannot allocate memory");
    }
}
