//! Notifies the service manager when the agent is ready and when it is stopping.
//!
//! Implements systemd's `sd_notify` protocol: each line, such as `READY=1`, is sent as a datagram to the socket in
//! `NOTIFY_SOCKET`. If that variable is not set, nothing is sent.

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use log::warn;

/// Environment variable with the path of the service manager's socket.
pub(super) const NOTIFY_VARIABLE: &str = "NOTIFY_SOCKET";

/// Sends a line to the service manager, if there is one.
pub(super) fn notify_service_manager(line: &str) {
    if let Some(socket) = std::env::var_os(NOTIFY_VARIABLE)
        && let Err(error) = notify(&socket, line)
    {
        warn!("agent: Failed to notify the service manager: {error}");
    }
}

fn notify(socket: &OsStr, line: &str) -> io::Result<()> {
    let address = match socket.as_bytes().split_first() {
        // A name that begins with @ is in the abstract namespace, which only Linux has.
        #[cfg(target_os = "linux")]
        Some((b'@', name)) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    let datagram = UnixDatagram::unbound()?;
    datagram.set_nonblocking(true)?;
    datagram.send_to_addr(line.as_bytes(), &address)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notify_supports_path_and_abstract_sockets() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("notify");
        let by_path = UnixDatagram::bind(&path).unwrap();
        let name = format!("serfling-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let by_name = UnixDatagram::bind_addr(&address).unwrap();
        notify(path.as_os_str(), "READY=1").unwrap();
        notify(OsStr::new(&format!("@{name}")), "STOPPING=1").unwrap();
        let mut buffer = [0; 100];
        let length = by_path.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"READY=1");
        let length = by_name.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"STOPPING=1");
        assert!(notify(OsStr::new("/no/such/socket"), "READY=1").is_err());
    }
}
