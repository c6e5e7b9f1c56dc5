//! IP networks, which select the addresses that may gossip and the interface to bind.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

/// An IP network in CIDR notation, such as `10.0.0.0/8` or `fd00::/8`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Cidr(ipnet::IpNet);

/// An error from parsing an invalid CIDR network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a CIDR block; expected a network such as 10.0.0.0/8 or fd00::/8, or 10.0.0.1/32 for a single host"
)]
pub struct InvalidCidr(String);

impl Cidr {
    /// Whether `ip` is in this network. IPv4-mapped IPv6 addresses are treated as IPv4.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_canonical())
    }
}

impl FromStr for Cidr {
    type Err = InvalidCidr;

    fn from_str(input: &str) -> Result<Self, InvalidCidr> {
        match input.parse::<ipnet::IpNet>() {
            // Reject IPv4-mapped networks, which would never match any address.
            Ok(network) if network.addr().to_canonical() == network.addr() => Ok(Self(network)),
            _ => Err(InvalidCidr(input.to_owned())),
        }
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_contains_addresses_with_matching_prefix() {
        for (network, inside, outside) in [
            ("10.1.0.0/16", "10.1.255.255", "10.2.0.0"),
            ("10.1.2.3/31", "10.1.2.2", "10.1.2.4"),
            ("10.1.2.3/32", "::ffff:10.1.2.3", "10.1.2.2"),
            ("0.0.0.0/0", "255.255.255.255", "::1"),
            ("fd00::/8", "fdff::1", "fe00::1"),
            ("::/0", "fe80::1", "10.0.0.1"),
        ] {
            let cidr: Cidr = network.parse().unwrap();
            assert_eq!(cidr.to_string(), network);
            assert!(cidr.contains(inside.parse().unwrap()), "{network}");
            assert!(!cidr.contains(outside.parse().unwrap()), "{network}");
        }
    }

    #[test]
    fn invalid_cidrs_are_rejected() {
        for input in [
            "",
            "10.0.0.1",
            "10.0.0.0/33",
            "10.0.0/8",
            "fd00::/129",
            "host/8",
            "10.0.0.0/",
            "::ffff:10.0.0.0/104",
        ] {
            assert_eq!(input.parse::<Cidr>(), Err(InvalidCidr(input.to_owned())));
        }
    }
}
