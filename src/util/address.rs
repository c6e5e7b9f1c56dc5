//! Parses the network addresses that users pass in flags and configuration files.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;

/// Default port for gossip.
pub const DEFAULT_GOSSIP_PORT: u16 = 7946;

/// Default port for RPC.
pub const DEFAULT_RPC_PORT: u16 = 7373;

/// Default port for HTTP.
pub const DEFAULT_HTTP_PORT: u16 = 7374;

/// Prefix that marks an address as a Unix socket path.
const UNIX_PREFIX: &str = "unix:";

/// A host and a port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct AddrParts {
    /// An IP address without brackets, or a hostname. Empty for the wildcard address.
    pub host: String,
    /// The port, or 0 to let the operating system choose.
    pub port: u16,
}

/// An error from parsing an address. Each variant holds the rejected input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddrError {
    /// The input is empty.
    #[error("the address is empty")]
    Empty,
    /// The text after the colon is not a port.
    #[error("invalid port {port:?} in address {0:?}; the port must be a number from 0 to 65535", port = .0.rsplit(':').next().unwrap_or_default())]
    Port(String),
    /// The brackets do not enclose an IPv6 address.
    #[error("invalid brackets in address {0:?}; IPv6 addresses look like [::1] or [::1]:7946")]
    Brackets(String),
    /// The input has several colons but is not an IPv6 address.
    #[error("too many colons in address {0:?}; use host:port, or [::1]:7946 for IPv6")]
    Colons(String),
    /// The path after `unix:` is missing.
    #[error("address {0:?} has no socket path")]
    NoPath(String),
    /// The input has a scheme, such as `http://`.
    #[error("{0:?} is a URL, not an address; use host:port without a scheme or path")]
    Url(String),
    /// The input looks like several addresses.
    #[error("address {0:?} contains a comma or whitespace; specify each address separately")]
    List(String),
    /// The host is a number. The C library would read it as a 32-bit IPv4 address, which is rarely intended.
    #[error("address {0:?} has no host; use host:port, such as 127.0.0.1:{port}", port = .0.rsplit(':').next().unwrap_or_default())]
    PortOnly(String),
    /// The input is a file system path without the `unix:` prefix.
    #[error("{0:?} is a path, not an address; for a Unix socket, use unix:{0}")]
    Path(String),
    /// The host contains a character that cannot occur in a hostname.
    #[error("invalid host in address {0:?}; expected a hostname or an IP address")]
    Host(String),
    /// An address to connect to has an empty host or port 0.
    #[error("address {0:?} is incomplete; expected host, host:port, [IPv6]:port or name/host:port")]
    Incomplete(String),
}

impl AddrParts {
    /// Parses `host`, `host:port`, `:port`, `::1`, `[::1]` or `[::1]:port`.
    ///
    /// Input without brackets and with more than one colon is treated as an IPv6 address: `::1:7946` has no port.
    ///
    /// # Errors
    /// The input does not match any of these forms.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, AddrError> {
        if text.is_empty() {
            return Err(AddrError::Empty);
        }
        if text.contains("://") {
            return Err(AddrError::Url(text.to_owned()));
        }
        if text.contains(|char: char| char == ',' || char.is_whitespace()) {
            return Err(AddrError::List(text.to_owned()));
        }
        let (host, port) = if let Some(rest) = text.strip_prefix('[') {
            let (host, rest) = rest.split_once(']').unwrap_or_default();
            let port = rest.strip_prefix(':');
            if !is_ipv6(host) || port.is_none() && !rest.is_empty() {
                return Err(AddrError::Brackets(text.to_owned()));
            }
            (host, port)
        } else if text.matches(':').count() > 1 {
            if !is_ipv6(text) {
                return Err(AddrError::Colons(text.to_owned()));
            }
            (text, None)
        } else {
            let (host, port) = text.split_once(':').unwrap_or((text, ""));
            (host, text.contains(':').then_some(port))
        };
        if host.contains(['[', ']']) {
            return Err(AddrError::Brackets(text.to_owned()));
        }
        let port = match port {
            None => default_port,
            Some("") => 0,
            // `u16::from_str` would accept a plus sign.
            Some(port) => Some(port)
                .filter(|port| !port.starts_with('+'))
                .and_then(|port| port.parse().ok())
                .ok_or_else(|| AddrError::Port(text.to_owned()))?,
        };
        // `0` is a common shorthand for 0.0.0.0.
        if host.parse::<u64>().is_ok_and(|number| number != 0) {
            return Err(AddrError::PortOnly(text.to_owned()));
        }
        let is_invalid = |char: char| !char.is_alphanumeric() && !matches!(char, '-' | '_' | '.');
        if !is_ipv6(host) && host.contains(is_invalid) {
            return Err(AddrError::Host(text.to_owned()));
        }
        Ok(Self {
            host: host.to_owned(),
            port,
        })
    }

    /// Returns the host's IP address, `0.0.0.0` for an empty host, or `None` for a hostname.
    pub fn ip(&self) -> Option<IpAddr> {
        if self.host.is_empty() {
            return Some(Ipv4Addr::UNSPECIFIED.into());
        }
        self.host.parse().ok()
    }

    /// Whether the host is a hostname that needs to be resolved.
    pub fn is_name(&self) -> bool {
        self.ip().is_none() && !is_ipv6(&self.host)
    }

    /// Whether this is the wildcard address.
    pub fn is_wildcard(&self) -> bool {
        self.ip()
            .is_some_and(|ip| ip.to_canonical().is_unspecified())
    }

    /// Whether the address is reachable only from this host.
    pub fn is_loopback(&self) -> bool {
        self.ip().map_or_else(
            || self.host.eq_ignore_ascii_case("localhost"),
            |ip| ip.to_canonical().is_loopback(),
        )
    }

    /// Resolves the address, preferring IPv4.
    ///
    /// Resolving a hostname blocks on the system resolver, so call this before the event loop starts or on another thread.
    ///
    /// # Errors
    /// Fails if the hostname has no addresses or the resolver returns an error.
    pub fn resolve(&self) -> io::Result<SocketAddr> {
        let found = self.resolve_all()?;
        found.first().copied().ok_or_else(|| {
            let text = format!("no addresses found for {}", self.host);
            io::Error::new(io::ErrorKind::NotFound, text)
        })
    }

    /// Resolves all addresses of the host, IPv4 first.
    pub(crate) fn resolve_all(&self) -> io::Result<Vec<SocketAddr>> {
        if let Some(ip) = self.ip() {
            return Ok(vec![SocketAddr::new(ip, self.port)]);
        }
        let found = (self.host.as_str(), self.port).to_socket_addrs()?;
        let mut found: Vec<_> = found.collect();
        super::sort::by_key(&mut found, |address| !address.is_ipv4());
        Ok(found)
    }
}

impl fmt::Display for AddrParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Whether `text` is an IPv6 address with an optional zone (`fe80::1%eth0`).
fn is_ipv6(text: &str) -> bool {
    let (address, zone) = text.split_once('%').unwrap_or((text, "-"));
    !zone.is_empty() && address.parse::<Ipv6Addr>().is_ok()
}

/// The address of an RPC or HTTP server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RpcAddr {
    /// A TCP address.
    Tcp(AddrParts),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl RpcAddr {
    /// Parses a host with or without a port, `unix:/path` or `unix:///path`.
    ///
    /// # Errors
    /// The input does not match any of these forms.
    pub fn parse(text: &str) -> Result<Self, AddrError> {
        Self::parse_with(text, DEFAULT_RPC_PORT)
    }

    /// Like [`parse`](Self::parse), with a different default port.
    ///
    /// # Errors
    /// The input does not match any of these forms.
    pub fn parse_with(text: &str, default_port: u16) -> Result<Self, AddrError> {
        if text.starts_with('/') {
            return Err(AddrError::Path(text.to_owned()));
        }
        let Some(path) = text.strip_prefix(UNIX_PREFIX) else {
            return AddrParts::parse(text, default_port).map(Self::Tcp);
        };
        let path = path.strip_prefix("//").unwrap_or(path);
        if path.is_empty() {
            return Err(AddrError::NoPath(text.to_owned()));
        }
        Ok(Self::Unix(path.into()))
    }

    /// Returns the TCP address, on systems without Unix sockets.
    #[cfg(any(feature = "client", feature = "reactor"))]
    pub(crate) fn tcp(&self) -> io::Result<&AddrParts> {
        match self {
            Self::Tcp(address) => Ok(address),
            Self::Unix(_) => {
                let text = "Unix sockets are not supported on this system; use a TCP address";
                Err(io::Error::new(io::ErrorKind::Unsupported, text))
            }
        }
    }

    /// Whether the address is reachable only from this host.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(address) => address.is_loopback(),
            Self::Unix(_) => true,
        }
    }
}

impl std::str::FromStr for RpcAddr {
    type Err = AddrError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

impl From<SocketAddr> for RpcAddr {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(AddrParts {
            host: address.ip().to_string(),
            port: address.port(),
        })
    }
}

impl fmt::Display for RpcAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            // The parser strips `//` after the prefix, so a path that starts with `//` needs an extra pair to round-trip.
            Self::Unix(path) if path.as_os_str().as_encoded_bytes().starts_with(b"//") => {
                write!(f, "{UNIX_PREFIX}//{}", path.display())
            }
            Self::Unix(path) => write!(f, "{UNIX_PREFIX}{}", path.display()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_splits_host_and_port() {
        for (text, host, port) in [
            ("0.0.0.0", "0.0.0.0", 7946),
            ("0.0.0.0:1234", "0.0.0.0", 1234),
            ("::", "::", 7946),
            ("::1", "::1", 7946),
            ("[::1]", "::1", 7946),
            ("[::1]:5", "::1", 5),
            ("[::1]:", "::1", 0),
            ("fe80::1%eth0", "fe80::1%eth0", 7946),
            ("[fe80::1%eth0]:9", "fe80::1%eth0", 9),
            ("::ffff:10.0.0.1", "::ffff:10.0.0.1", 7946),
            (":80", "", 80),
            ("10.0.0.1:", "10.0.0.1", 0),
            ("node.example", "node.example", 7946),
            ("node.example:65535", "node.example", 65535),
        ] {
            let parts = AddrParts::parse(text, DEFAULT_GOSSIP_PORT).unwrap();
            assert_eq!((parts.host.as_str(), parts.port), (host, port), "{text:?}");
            assert_eq!(parts.is_name(), text.starts_with("node"), "{text:?}");
            let wildcards = ["0.0.0.0", "::", ""];
            assert_eq!(parts.is_wildcard(), wildcards.contains(&host), "{text:?}");
            let printed = parts.to_string();
            assert_eq!(AddrParts::parse(&printed, 1), Ok(parts), "{printed:?}");
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        let parse = |text: &str| AddrParts::parse(text, 1).unwrap_err();
        assert_eq!(parse(""), AddrError::Empty);
        for text in ["a:65536", "a:-1", "a:+1", "a:http", "[::1]:x"] {
            assert!(matches!(parse(text), AddrError::Port(_)), "{text:?}");
        }
        for text in [
            "[::1",
            "::1]",
            "[::1]5",
            "[]",
            "[a]:1",
            "[1.2.3.4]",
            "a]:1",
            "[fe80::1%]",
        ] {
            let error = parse(text);
            assert!(
                matches!(error, AddrError::Brackets(_) | AddrError::Colons(_)),
                "{text:?}: {error}"
            );
        }
        for text in ["::1:22952", "a:b:c", "1.2.3.4:5:6"] {
            assert!(matches!(parse(text), AddrError::Colons(_)), "{text:?}");
        }
    }

    #[test]
    fn common_mistakes_get_specific_errors() {
        type Variant = fn(String) -> AddrError;
        let cases: [(Variant, &[&str]); 5] = [
            (
                AddrError::Url,
                &["http://a:7373", "tcp://a", "https://[::1]/ui/"],
            ),
            (AddrError::List, &["a,b", "a:1,b:2", "a:1 b:2", "a: 1"]),
            (AddrError::PortOnly, &["7947", "8080:8080"]),
            (AddrError::Path, &["/run/serf.sock"]),
            (
                AddrError::Host,
                &["10.0.0.1/24", "$HOST:1", "user@host", "*:1"],
            ),
        ];
        for (variant, texts) in cases {
            for text in texts {
                assert_eq!(RpcAddr::parse(text), Err(variant((*text).to_owned())));
            }
        }
        for text in ["0", "0:7373", "127.1", "1a", "my_host", "bücher.example."] {
            assert!(RpcAddr::parse(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn literals_resolve_without_a_resolver() {
        for (text, address) in [
            ("127.0.0.1", "127.0.0.1:7"),
            ("[::1]:9", "[::1]:9"),
            (":9", "0.0.0.0:9"),
        ] {
            let resolved = AddrParts::parse(text, 7).unwrap().resolve().unwrap();
            assert_eq!(resolved.to_string(), address);
        }
    }

    #[test]
    fn rpc_address_accepts_unix_socket_paths() {
        for (text, path) in [
            ("unix:/run/s", "/run/s"),
            ("unix:///run/s", "/run/s"),
            ("unix:s", "s"),
        ] {
            assert_eq!(RpcAddr::parse(text), Ok(RpcAddr::Unix(path.into())));
        }
        for text in ["unix:", "unix://"] {
            assert_eq!(
                RpcAddr::parse(text),
                Err(AddrError::NoPath(text.to_owned()))
            );
        }
        assert_eq!(
            RpcAddr::parse("10.0.0.1").unwrap().to_string(),
            "10.0.0.1:7373"
        );
        assert_eq!(RpcAddr::parse("unix:///a").unwrap().to_string(), "unix:/a");
        // A path that starts with two slashes round-trips.
        let twice = RpcAddr::parse("unix:////a").unwrap();
        assert_eq!(RpcAddr::parse(&twice.to_string()).unwrap(), twice);
    }

    #[test]
    fn loopback_and_unix_addresses_are_local() {
        for text in [
            "127.0.0.1:1",
            "127.9.9.9",
            "[::1]:1",
            "localhost:1",
            "[::ffff:127.0.0.1]:1",
            "unix:/x",
        ] {
            assert!(RpcAddr::parse(text).unwrap().is_local(), "{text:?}");
        }
        for text in ["0.0.0.0:1", ":1", "[::]:1", "10.0.0.1", "node.example:1"] {
            assert!(!RpcAddr::parse(text).unwrap().is_local(), "{text:?}");
        }
    }
}
