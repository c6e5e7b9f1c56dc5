//! Reads the kernel's tables of sockets in Linux's `/proc/net`. Elsewhere, the tables are empty.

use std::fs;
use std::net::{IpAddr, SocketAddr};

/// Reads a socket table. The names of Unix sockets need not be UTF-8.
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
