//! Asks Linux for one TCP socket by its addresses, which is a single lookup in a hash table however
//! many sockets the host has. It needs no privileges.
//!
//! The kernel responds within the `send` call, so nothing here waits. Two of its habits matter:
//!
//! - If no connection has these addresses, it reports a socket that listens on the local one.
//! - `ENOENT` means that there is no such socket, but also that the kernel lacks `tcp_diag`.
//!
//! Sources: sock_diag(7), `linux/inet_diag.h`, and `inet_diag_find_one_icsk` in
//! `net/ipv4/inet_diag.c`.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

use super::socket_table::{SocketId, TcpEntry};

const NLMSG_ERROR: u16 = 2;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
/// The size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// A header and an `inet_diag_req_v2`.
const REQUEST_BYTES: usize = HEADER_BYTES + 56;
/// A header and an `inet_diag_msg`. The kernel discards the attributes that follow.
const RESPONSE_BYTES: usize = HEADER_BYTES + 72;

#[derive(Debug)]
pub(super) struct SockDiag(OwnedFd);

impl SockDiag {
    /// Opens the interface, and checks that it finds `own_socket`, which a listener has accepted.
    /// If that connection has ended, the kernel reports the listener, which is just as good.
    pub(super) fn open(own_socket: SocketId) -> Result<Self, Errno> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let protocol = Some(netlink::SOCK_DIAG);
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        let sock_diag = Self(socket);
        sock_diag.ask(own_socket)?;
        Ok(sock_diag)
    }

    /// Finds a connected socket, unless it is bound to an interface.
    pub(super) fn find(&self, id: SocketId) -> Result<Option<TcpEntry>, Errno> {
        match self.ask(id) {
            Ok(entry) if entry.id == id => Ok(Some(entry)),
            Ok(_) | Err(Errno::NOENT) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn ask(&self, id: SocketId) -> Result<TcpEntry, Errno> {
        send(&self.0, &encode_request(id), SendFlags::empty())?;
        let mut buffer = [0; RESPONSE_BYTES];
        let (len, _) = recv(&self.0, &mut buffer, RecvFlags::empty())?;
        let response = buffer.get(..len).unwrap_or_default();
        let message_type = read_field(response, 4).map(u16::from_ne_bytes);
        let body = response.get(HEADER_BYTES..).unwrap_or_default();
        match message_type {
            Some(SOCK_DIAG_BY_FAMILY) => decode_entry(body).ok_or(Errno::PROTO),
            Some(NLMSG_ERROR) => match read_field(body, 0).map(i32::from_ne_bytes) {
                Some(code @ -4095..0) => Err(Errno::from_raw_os_error(-code)),
                _ => Err(Errno::PROTO),
            },
            _ => Err(Errno::PROTO),
        }
    }
}

fn encode_request(id: SocketId) -> Vec<u8> {
    let family = match id.local {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let mut request = Vec::with_capacity(REQUEST_BYTES);
    request.extend((REQUEST_BYTES as u32).to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    // No sequence number, and no port ID.
    request.extend([0; 8]);

    // No extensions, and any state.
    request.extend([family.as_raw() as u8, IPPROTO_TCP, 0, 0]);
    request.extend([0xff; 4]);
    request.extend(id.local.port().to_be_bytes());
    request.extend(id.remote.port().to_be_bytes());
    for addr in [id.local, id.remote] {
        match addr.ip() {
            IpAddr::V4(ip) => request.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => request.extend(ip.octets()),
        }
    }
    // No interface, and `INET_DIAG_NOCOOKIE`.
    request.extend([0; 4]);
    request.extend([0xff; 8]);
    request
}

/// Decodes an `inet_diag_msg`.
fn decode_entry(body: &[u8]) -> Option<TcpEntry> {
    let [family, state] = read_field(body, 0)?;
    let read_addr = |port_offset, ip_offset| {
        let port = u16::from_be_bytes(read_field(body, port_offset)?);
        let ip = if u16::from(family) == AddressFamily::INET.as_raw() {
            IpAddr::from(read_field::<4>(body, ip_offset)?)
        } else {
            IpAddr::from(read_field::<16>(body, ip_offset)?)
        };
        Some(SocketAddr::new(ip, port))
    };
    Some(TcpEntry {
        id: SocketId::new(read_addr(4, 8)?, read_addr(6, 24)?),
        state,
        uid: u32::from_ne_bytes(read_field(body, 64)?),
        inode: u32::from_ne_bytes(read_field(body, 68)?).into(),
    })
}

fn read_field<const LEN: usize>(bytes: &[u8], offset: usize) -> Option<[u8; LEN]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;
    use crate::reactor::socket_table::find_tcp_entries;

    #[test]
    fn only_the_open_socket_of_this_very_connection_has_an_owner() {
        let own_uid = Some(rustix::process::geteuid().as_raw());
        for (listen_ip, connect_ip) in [
            ("127.0.0.1", "127.0.0.1"),
            ("127.0.0.1", "::ffff:127.0.0.1"),
            ("::", "127.0.0.1"),
            ("::1", "::1"),
        ] {
            let connection = TcpListener::bind((listen_ip, 0)).and_then(|listener| {
                let stream = TcpStream::connect((connect_ip, listener.local_addr()?.port()))?;
                Ok((listener, stream))
            });
            let Ok((listener, stream)) = connection else {
                assert_ne!((listen_ip, connect_ip), ("127.0.0.1", "127.0.0.1"));
                // The host has no IPv6.
                continue;
            };
            let (accepted, client) = listener.accept().unwrap();
            let server = accepted.local_addr().unwrap();
            // Some kernels have only the tables.
            let sock_diag = SockDiag::open(SocketId::new(server, client)).ok();
            let assert_owner = |local, remote, expected: Option<u32>| {
                let id = SocketId::new(local, remote);
                let listed = find_tcp_entries([id].into()).pop();
                assert_eq!(listed.and_then(|entry| entry.owner()), expected, "{id:?}");
                if let Some(sock_diag) = &sock_diag {
                    let found = sock_diag.find(id).unwrap();
                    assert_eq!(found.and_then(|entry| entry.owner()), expected, "{id:?}");
                }
            };

            assert_owner(client, server, own_uid);
            assert_owner(client, SocketAddr::new(server.ip(), 1), None);
            // The listener is not the end of a connection.
            assert_owner(server, SocketAddr::new(client.ip(), 1), None);
            if sock_diag.is_some() {
                stream.shutdown(Shutdown::Write).unwrap();
                assert_owner(client, server, own_uid);
            }
        }
    }
}
