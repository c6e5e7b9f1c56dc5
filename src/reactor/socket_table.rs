//! Reads the kernel's tables of sockets in Linux's `/proc/net`. Elsewhere, the tables are empty.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

/// The state `TCP_SYN_SENT`.
const CONNECTING: u8 = 2;

/// Identifies one end of a TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SocketId {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

impl SocketId {
    /// Either end may use an IPv6 socket for an IPv4 connection, so the addresses are made
    /// canonical.
    pub(super) const fn new(local: SocketAddr, remote: SocketAddr) -> Self {
        Self {
            local: SocketAddr::new(local.ip().to_canonical(), local.port()),
            remote: SocketAddr::new(remote.ip().to_canonical(), remote.port()),
        }
    }
}

/// What the kernel reports about a TCP socket.
#[derive(Debug, Clone, Copy)]
pub(super) struct TcpEntry {
    pub(super) id: SocketId,
    pub(super) state: u8,
    pub(super) uid: u32,
    pub(super) inode: u64,
}

impl TcpEntry {
    fn parse(line: &str) -> Option<Self> {
        let mut columns = line.split_whitespace();
        let local = parse_addr(columns.nth(1)?)?;
        let remote = parse_addr(columns.next()?)?;
        Some(Self {
            id: SocketId::new(local, remote),
            state: u8::from_str_radix(columns.next()?, 16).ok()?,
            uid: columns.nth(3)?.parse().ok()?,
            inode: columns.nth(1)?.parse().ok()?,
        })
    }

    /// The user at this end of the connection. A socket that its process has closed has no inode,
    /// and is listed as root's. One that is still connecting only reuses the port of that end.
    pub(super) fn owner(&self) -> Option<u32> {
        (self.inode != 0 && self.state != CONNECTING).then_some(self.uid)
    }
}

/// Finds these TCP sockets. It takes as long as the host has sockets, but holds only one line of
/// the tables at a time.
pub(super) fn find_tcp_entries(mut missing: HashSet<SocketId>) -> Vec<TcpEntry> {
    let mut entries = Vec::new();
    // A table is not a snapshot. If other sockets close between two reads, one can be skipped, so a
    // socket counts as missing only after a second pass.
    for name in ["tcp", "tcp6", "tcp", "tcp6"] {
        let Ok(file) = File::open(format!("/proc/net/{name}")) else {
            continue;
        };
        let lines = BufReader::new(file).lines().map_while(Result::ok);
        for entry in lines.filter_map(|line| TcpEntry::parse(&line)) {
            if missing.remove(&entry.id) {
                entries.push(entry);
            }
            if missing.is_empty() {
                return entries;
            }
        }
    }
    entries
}

/// Reads a whole socket table. The names of Unix sockets need not be UTF-8.
pub(crate) fn read_table(name: &str) -> String {
    let bytes = fs::read(format!("/proc/net/{name}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Parses an address such as `0100007F:1CCD`, whose IP address consists of 32-bit words in the
/// host's byte order.
pub(crate) fn parse_addr(text: &str) -> Option<SocketAddr> {
    let (mut words, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    while let Some((word, rest)) = words.split_at_checked(8) {
        octets.extend(u32::from_str_radix(word, 16).ok()?.to_ne_bytes());
        words = rest;
    }
    let ip = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_that_is_closed_or_still_connecting_has_no_owner() {
        let owner = |state: &str, inode: u64| {
            let line = format!(
                "0: 0100007F:0001 0100007F:0002 {state} 00000000:00000000 03:00001770 00000000 33 0 {inode}"
            );
            TcpEntry::parse(&line).unwrap().owner()
        };
        assert_eq!(owner("01", 7), Some(33));
        assert_eq!(owner("05", 7), Some(33));
        assert_eq!(owner("05", 0), None);
        assert_eq!(owner("02", 7), None);
    }
}
