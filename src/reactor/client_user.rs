//! Finds out which local user a client runs as, in order to reserve the encryption keys for root
//! and the agent's own user.
//!
//! A Unix socket reports its peer's credentials. TCP does not, so the client's end of the
//! connection is looked up in the kernel's socket table, as `identd` does. That takes milliseconds,
//! and therefore happens only when a client asks for the keys.
//!
//! Invariant: a client whose user is unknown is denied. That covers clients on other hosts or in
//! other network namespaces, and systems other than Linux.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use rustix::process::{Pid, geteuid};

use super::socket::StreamSocket;
use super::socket_table::{parse_addr, read_table};

/// What identifies the user of a client.
#[derive(Debug)]
pub(super) enum ClientUser {
    Uid(u32),
    /// Whoever owns the socket at `client` that is connected to `server`.
    OwnerOfSocket {
        client: SocketAddr,
        server: SocketAddr,
    },
    Unknown,
}

impl ClientUser {
    /// Identifies the user at the other end of an accepted socket.
    pub(super) fn of(socket: &StreamSocket) -> Self {
        match socket {
            StreamSocket::Tcp(stream) => match (stream.peer_addr(), stream.local_addr()) {
                (Ok(client), Ok(server)) => Self::OwnerOfSocket { client, server },
                _ => Self::Unknown,
            },
            StreamSocket::Unix(stream) => {
                peer_credentials(stream).map_or(Self::Unknown, |peer| Self::Uid(peer.uid))
            }
        }
    }

    /// Whether this is root or the agent's own user.
    pub(super) fn is_privileged(&self) -> bool {
        let uid = match *self {
            Self::Uid(uid) => Some(uid),
            Self::OwnerOfSocket { client, server } => ["tcp", "tcp6"]
                .into_iter()
                .find_map(|table| find_owner(&read_table(table), client, server)),
            Self::Unknown => None,
        };
        uid.is_some_and(is_root_or_own_user)
    }
}

pub(crate) fn is_root_or_own_user(uid: u32) -> bool {
    uid == 0 || uid == geteuid().as_raw()
}

/// The process at the other end of a Unix socket.
pub(crate) struct PeerCredentials {
    pub(crate) uid: u32,
    /// `None` if the process is outside this PID namespace.
    pub(crate) pid: Option<Pid>,
}

#[cfg(target_os = "linux")]
pub(crate) fn peer_credentials(socket: impl AsFd) -> Option<PeerCredentials> {
    use nix::sys::socket::{getsockopt, sockopt};
    let credentials = getsockopt(&socket, sockopt::PeerCredentials).ok()?;
    Some(PeerCredentials {
        uid: credentials.uid(),
        pid: Pid::from_raw(credentials.pid()),
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn peer_credentials(_socket: impl AsFd) -> Option<PeerCredentials> {
    None
}

/// Finds the user of the socket at `client` that is connected to `server`.
fn find_owner(table: &str, client: SocketAddr, server: SocketAddr) -> Option<u32> {
    // Either end may use an IPv6 socket for an IPv4 connection.
    let is_addr = |text: &str, wanted: SocketAddr| {
        parse_addr(text).is_some_and(|addr| {
            addr.port() == wanted.port() && addr.ip().to_canonical() == wanted.ip().to_canonical()
        })
    };
    for line in table.lines() {
        let columns = Vec::from_iter(line.split_whitespace());
        // A socket that its process has closed has no inode, and is listed as root's.
        if let [_, local, remote, _, _, _, _, uid, _, inode, ..] = columns[..]
            && inode != "0"
            && is_addr(local, client)
            && is_addr(remote, server)
        {
            return uid.parse().ok();
        }
    }
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn only_the_open_socket_of_this_very_connection_has_an_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        let is_granted = |server| ClientUser::OwnerOfSocket { client, server }.is_privileged();
        assert!(is_granted(server));
        assert!(!is_granted(SocketAddr::from((
            [127, 0, 0, 2],
            server.port()
        ))));

        let closed =
            "0: 0100007F:0001 0100007F:0002 05 00000000:00000000 03:00001770 00000000 0 0 0";
        let columns = Vec::from_iter(closed.split(' '));
        let [client, server] = [1, 2].map(|index| parse_addr(columns[index]).unwrap());
        assert_eq!(find_owner(closed, client, server), None);
        assert_eq!(find_owner(&format!("{closed}7"), client, server), Some(0));
        drop(stream);
    }
}
