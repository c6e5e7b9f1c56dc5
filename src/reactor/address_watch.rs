//! Detects changes to the host's IP addresses by subscribing to Linux's routing netlink
//! notifications.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use mio::unix::SourceFd;
use mio::{Interest, Registry, Token};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SocketFlags, SocketType, bind, netlink::SocketAddrNetlink, recv,
    socket_with,
};

/// Netlink multicast groups for IPv4 and IPv6 address changes (`RTMGRP_IPV4_IFADDR`,
/// `RTMGRP_IPV6_IFADDR`).
const ADDRESS_CHANGE_GROUPS: u32 = 0x10 | 0x100;

/// A netlink socket that becomes readable when an address is added or removed. The messages are not
/// parsed: the application lists the host's addresses again instead.
#[derive(Debug)]
pub(crate) struct AddressChangeSocket(OwnedFd);

impl AddressChangeSocket {
    /// Opens a netlink socket that subscribes to address changes, and registers it under `token`.
    pub(crate) fn open(registry: &Registry, token: Token) -> io::Result<Self> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        bind(&socket, &SocketAddrNetlink::new(0, ADDRESS_CHANGE_GROUPS))?;
        registry.register(
            &mut SourceFd(&socket.as_raw_fd()),
            token,
            Interest::READABLE,
        )?;
        Ok(Self(socket))
    }

    /// Discards all pending messages. The loop is short because the socket's receive buffer is
    /// small.
    pub(crate) fn drain(&self, read_buffer: &mut [u8]) {
        while matches!(
            recv(&self.0, &mut *read_buffer, RecvFlags::empty()),
            // `NOBUFS` reports dropped messages, which is harmless because their contents are not
            // needed.
            Ok(_) | Err(Errno::NOBUFS | Errno::INTR)
        ) {}
    }
}
