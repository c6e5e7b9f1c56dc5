//! Notifies the service manager when the agent is ready and when it is stopping.
//!
//! Implements systemd's `sd_notify` protocol: each line, such as `READY=1`, is sent as a datagram
//! to the socket in `NOTIFY_SOCKET`. If that variable is not set, nothing is sent.

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use log::warn;

use crate::reactor::helper_pool::HelperPool;

/// Environment variable with the path of the service manager's socket.
pub(super) const NOTIFY_SOCKET_ENV: &str = "NOTIFY_SOCKET";

/// Sends a state change such as `READY=1` to the service manager, if there is one. A failure is
/// only logged.
pub(super) fn notify_service_manager(notification: &'static str) {
    if let Some(socket_path) = std::env::var_os(NOTIFY_SOCKET_ENV) {
        log_failure(send_notification(&socket_path, notification));
    }
}

fn log_failure<T>(result: io::Result<T>) {
    if let Err(error) = result {
        warn!("agent: Failed to notify the service manager: {error}");
    }
}

/// Does not block. If the manager's queue is full, as it can be during boot, a thread waits for
/// room, because a manager that misses `READY=1` kills the agent.
fn send_notification(socket_path: &OsStr, notification: &'static str) -> io::Result<()> {
    let addr = match socket_path.as_bytes().split_first() {
        // A leading `@` denotes a socket in the abstract namespace, which exists only on Linux.
        #[cfg(target_os = "linux")]
        Some((b'@', abstract_name)) => SocketAddr::from_abstract_name(abstract_name)?,
        _ => SocketAddr::from_pathname(socket_path)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    match socket.send_to_addr(notification.as_bytes(), &addr) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
        result => return result.map(drop),
    }
    socket.set_nonblocking(false)?;
    let mut pool = HelperPool::new("notify", 1, None);
    pool.start(move |spawn_result| {
        // The agent's signal handlers restart the call.
        log_failure(
            spawn_result.and_then(|()| socket.send_to_addr(notification.as_bytes(), &addr)),
        );
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receive(socket: &UnixDatagram) -> Vec<u8> {
        let mut buf = [0; 100];
        let len = socket.recv(&mut buf).unwrap();
        buf[..len].to_vec()
    }

    #[test]
    fn notification_reaches_path_socket_and_fails_for_missing_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        send_notification(path.as_os_str(), "READY=1").unwrap();
        assert_eq!(receive(&socket), b"READY=1");
        assert!(send_notification(OsStr::new("/no/such/socket"), "READY=1").is_err());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn notification_reaches_abstract_socket() {
        let name = format!("serfling-test-{}", std::process::id());
        let addr = SocketAddr::from_abstract_name(&name).unwrap();
        let socket = UnixDatagram::bind_addr(&addr).unwrap();
        send_notification(OsStr::new(&format!("@{name}")), "STOPPING=1").unwrap();
        assert_eq!(receive(&socket), b"STOPPING=1");
    }

    #[test]
    fn notification_waits_for_room_in_a_full_queue() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        // A sender's own buffer may fill up first, so the last sender must have sent nothing.
        let mut senders = Vec::new();
        loop {
            let sender = UnixDatagram::unbound().unwrap();
            sender.set_nonblocking(true).unwrap();
            if sender.send_to(b"other", &path).is_err() {
                break;
            }
            while sender.send_to(b"other", &path).is_ok() {}
            senders.push(sender);
        }
        send_notification(path.as_os_str(), "READY=1").unwrap();
        let mut received = std::iter::repeat_with(|| receive(&socket));
        assert_eq!(
            received.find(|message| message != b"other").unwrap(),
            b"READY=1"
        );
    }
}
