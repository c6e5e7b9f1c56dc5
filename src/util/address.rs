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

/// An unresolved address: a hostname or IP address, and a port. It is displayed as `host:port` or
/// `[IPv6]:port`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct HostPort {
    /// An IP address without brackets, or a hostname. Empty for the wildcard address.
    pub host: String,
    /// The port, or 0 to let the operating system choose.
    pub port: u16,
}

/// The error of parsing an [`RpcAddr`] or an [`HttpAddr`]. Its message says what is wrong.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(transparent)]
pub struct AddrError(InvalidAddr);

/// Why an address is invalid. A variant with a field holds the rejected input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidAddr {
    /// The input is empty.
    #[error("the address is empty")]
    Empty,
    /// The text after the colon is not a port.
    #[error("invalid port {port:?} in address {0:?}; the port must be a number from 0 to 65535", port = .0.rsplit(':').next().unwrap_or_default())]
    InvalidPort(String),
    /// The brackets do not enclose an IPv6 address.
    #[error("invalid brackets in address {0:?}; IPv6 addresses look like [::1] or [::1]:7946")]
    InvalidBrackets(String),
    /// The input has several colons but is not an IPv6 address.
    #[error("too many colons in address {0:?}; use host:port, or [::1]:7946 for IPv6")]
    TooManyColons(String),
    /// The path after `unix:` is missing.
    #[error("address {0:?} has no socket path")]
    MissingSocketPath(String),
    /// The input has a scheme, such as `http://`.
    #[error("{0:?} is a URL, not an address; use host:port without a scheme or path")]
    UnexpectedUrl(String),
    /// The input looks like several addresses.
    #[error("address {0:?} contains a comma or whitespace; specify each address separately")]
    MultipleAddresses(String),
    /// The host is a number. The C library would read it as a 32-bit IPv4 address, which is rarely
    /// intended.
    #[error("address {0:?} has no host; use host:port, such as 127.0.0.1:{port}", port = .0.rsplit(':').next().unwrap_or_default())]
    MissingHost(String),
    /// The input is a file system path without the `unix:` prefix.
    #[error("{0:?} is a path, not an address; for a Unix socket, use unix:{0}")]
    UnexpectedPath(String),
    /// The host is neither an IP address nor a hostname.
    #[error("invalid host in address {0:?}; expected a hostname or an IP address")]
    InvalidHost(String),
    /// An address to connect to has an empty host or port 0.
    #[error("address {0:?} is incomplete; expected host, host:port, [IPv6]:port or name/host:port")]
    Incomplete(String),
    /// A name is followed by a slash and nothing else.
    #[error("address {0:?} ends with a slash; remove it, or write name/host:port")]
    TrailingSlash(String),
    /// The input is in CIDR notation.
    #[error(
        "{0:?} ends in the prefix length of a network; specify the address of one member, without it"
    )]
    Network(String),
    /// The text after `dnssrv+` is not a domain name.
    #[error(
        "invalid name in {0:?}; expected a name without a port, such as dnssrv+_serf._tcp.example.com"
    )]
    InvalidSrvName(String),
    /// The input starts with `exec=`, but does not come from the agent's configuration.
    #[error(
        "exec= is accepted only in the agent's start_join and retry_join options; pass the addresses instead"
    )]
    CommandNotAllowed,
    /// The input has the syntax of Consul's cloud auto-join. The message omits the input, which may
    /// contain credentials.
    #[error(
        "provider= is not supported; in retry_join, use exec= with a command that prints the addresses, such as your cloud's CLI or `discover -q addrs provider=...`"
    )]
    CloudAutoJoin,
}

/// Whether `input` has the syntax of Consul's cloud auto-join, such as
/// `provider=aws tag_key=role tag_value=web`.
pub(crate) fn is_cloud_auto_join(input: &str) -> bool {
    input.contains("provider=")
}

impl HostPort {
    /// Creates an address from a hostname or an IP address without brackets, and a port.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        let host = host.into();
        Self { host, port }
    }

    /// Parses `host`, `host:port`, `:port`, `::1`, `[::1]` or `[::1]:port`.
    ///
    /// Input without brackets and with more than one colon is treated as an IPv6 address:
    /// `::1:7946` has no port.
    ///
    /// # Errors
    /// Returns an [`InvalidAddr`] if the input does not match any of these forms.
    pub(crate) fn parse(input: &str, default_port: u16) -> Result<Self, InvalidAddr> {
        if input.is_empty() {
            return Err(InvalidAddr::Empty);
        }
        if is_cloud_auto_join(input) {
            return Err(InvalidAddr::CloudAutoJoin);
        }
        if input.contains("://") {
            return Err(InvalidAddr::UnexpectedUrl(input.to_owned()));
        }
        if input.contains(|character: char| character == ',' || character.is_whitespace()) {
            return Err(InvalidAddr::MultipleAddresses(input.to_owned()));
        }
        let (host, port) = if let Some(bracketed) = input.strip_prefix('[') {
            let (host, after_bracket) = bracketed.split_once(']').unwrap_or_default();
            let port = after_bracket.strip_prefix(':');
            let has_trailing_text = port.is_none() && !after_bracket.is_empty();
            if !is_ipv6(host) || has_trailing_text {
                return Err(InvalidAddr::InvalidBrackets(input.to_owned()));
            }
            (host, port)
        } else if input.matches(':').count() > 1 {
            if !is_ipv6(input) {
                return Err(InvalidAddr::TooManyColons(input.to_owned()));
            }
            (input, None)
        } else {
            match input.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (input, None),
            }
        };
        if host.contains(['[', ']']) {
            return Err(InvalidAddr::InvalidBrackets(input.to_owned()));
        }
        let port = match port {
            None => default_port,
            // As in Go, an empty port after the colon means port 0.
            Some("") => 0,
            // Reject a leading plus sign, which `u16::from_str` would accept.
            Some(text) => match text.parse() {
                Ok(port) if !text.starts_with('+') => port,
                _ => return Err(InvalidAddr::InvalidPort(input.to_owned())),
            },
        };
        // Reject a numeric host, which is usually a port given without a host. `0` is allowed as a
        // common shorthand for 0.0.0.0.
        if host.parse::<u64>().is_ok_and(|number| number != 0) {
            return Err(InvalidAddr::MissingHost(input.to_owned()));
        }
        let is_invalid_host_char =
            |character: char| !character.is_alphanumeric() && !matches!(character, '-' | '_' | '.');
        // Digits and dots that are no IPv4 address, such as `10.0.0.300`, are a typo rather than a
        // hostname. The C library's shorthand for the loopback address is in common use, though.
        let is_mistyped_ip = host.contains('.')
            && host != "127.1"
            && host
                .bytes()
                .all(|byte| byte.is_ascii_digit() || byte == b'.')
            && host.parse::<Ipv4Addr>().is_err();
        let has_invalid_char = !is_ipv6(host) && host.contains(is_invalid_host_char);
        if is_mistyped_ip || has_invalid_char {
            return Err(InvalidAddr::InvalidHost(input.to_owned()));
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
    pub(crate) fn is_hostname(&self) -> bool {
        self.ip().is_none() && !is_ipv6(&self.host)
    }

    /// Whether this is the wildcard address.
    pub(crate) fn is_wildcard(&self) -> bool {
        self.ip()
            .is_some_and(|ip| ip.to_canonical().is_unspecified())
    }

    /// Whether the address is reachable only from this host.
    pub(crate) fn is_loopback(&self) -> bool {
        self.ip().map_or_else(
            || self.host.eq_ignore_ascii_case("localhost"),
            |ip| ip.to_canonical().is_loopback(),
        )
    }

    /// Resolves the address, preferring IPv4.
    ///
    /// Resolving a hostname blocks on the system resolver, so call this before the event loop
    /// starts or on another thread.
    ///
    /// # Errors
    /// Fails if the hostname has no addresses or the resolver returns an error.
    pub(crate) fn resolve(&self) -> io::Result<SocketAddr> {
        let addrs = self.resolve_all()?;
        addrs.first().copied().ok_or_else(|| {
            let message = format!("no addresses found for {}", self.host);
            io::Error::new(io::ErrorKind::NotFound, message)
        })
    }

    /// Resolves all addresses of the host, IPv4 first.
    #[allow(
        clippy::disallowed_methods,
        reason = "only the I/O layers resolve names"
    )]
    pub(crate) fn resolve_all(&self) -> io::Result<Vec<SocketAddr>> {
        if let Some(ip) = self.ip() {
            return Ok(vec![SocketAddr::new(ip, self.port)]);
        }
        let addrs = (self.host.as_str(), self.port).to_socket_addrs()?;
        let mut addrs: Vec<_> = addrs.collect();
        addrs.sort_by_key(|addr| !addr.is_ipv4());
        Ok(addrs)
    }
}

impl From<SocketAddr> for HostPort {
    fn from(addr: SocketAddr) -> Self {
        let host = match addr {
            SocketAddr::V6(addr) if addr.scope_id() != 0 => {
                format!("{}%{}", addr.ip(), addr.scope_id())
            }
            _ => addr.ip().to_string(),
        };
        let port = addr.port();
        Self { host, port }
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// Whether `label` can be a part of a hostname or a service name, between two dots.
#[cfg(feature = "node")]
pub(crate) fn is_dns_label(label: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    (1..=63).contains(&label.len()) && label.iter().all(is_allowed)
}

/// Whether `input` is an IPv6 address with an optional zone (`fe80::1%eth0`).
fn is_ipv6(input: &str) -> bool {
    // The zone is optional but must not be empty, so a placeholder stands in for an absent zone.
    let (ip, zone) = input.split_once('%').unwrap_or((input, "-"));
    !zone.is_empty() && ip.parse::<Ipv6Addr>().is_ok()
}

/// The address of an RPC server. It parses from `host:port`, from `host` with the default port
/// 7373, or from `unix:/path`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum RpcAddr {
    /// A TCP address.
    Tcp(HostPort),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl RpcAddr {
    /// Parses a host with or without a port, `unix:/path` or `unix:///path`.
    ///
    /// # Errors
    /// Returns an [`InvalidAddr`] if the input does not match any of these forms.
    pub(crate) fn parse(input: &str) -> Result<Self, InvalidAddr> {
        Self::parse_with_default_port(input, DEFAULT_RPC_PORT)
    }

    /// Makes the address independent of the working directory, unless the absolute path is too long
    /// for a socket, or is inaccessible, as after `sudo -u` below root's home directory.
    pub(crate) fn to_absolute(&self) -> Self {
        #[cfg(unix)]
        if let Self::Unix(path) = self
            && let Ok(path) = std::path::absolute(path)
            && std::os::unix::net::SocketAddr::from_pathname(&path).is_ok()
            && path.try_exists().is_ok()
        {
            return Self::Unix(path);
        }
        self.clone()
    }

    /// Like [`parse`](Self::parse), with a different default port.
    ///
    /// # Errors
    /// Returns an [`InvalidAddr`] if the input is not a valid address.
    pub(crate) fn parse_with_default_port(
        input: &str,
        default_port: u16,
    ) -> Result<Self, InvalidAddr> {
        if input.starts_with('/') {
            return Err(InvalidAddr::UnexpectedPath(input.to_owned()));
        }
        let Some(path) = input.strip_prefix(UNIX_PREFIX) else {
            return HostPort::parse(input, default_port).map(Self::Tcp);
        };
        let path = path.strip_prefix("//").unwrap_or(path);
        if path.is_empty() {
            return Err(InvalidAddr::MissingSocketPath(input.to_owned()));
        }
        Ok(Self::Unix(path.into()))
    }

    /// Returns the TCP address, or an `Unsupported` error for a Unix socket path. On platforms that
    /// support Unix sockets, callers handle that variant before calling this method.
    #[cfg(any(feature = "client", feature = "node"))]
    pub(crate) fn require_tcp(&self) -> io::Result<&HostPort> {
        match self {
            Self::Tcp(address) => Ok(address),
            Self::Unix(_) => {
                let message = "Unix sockets are not supported on this system; use a TCP address";
                Err(io::Error::new(io::ErrorKind::Unsupported, message))
            }
        }
    }

    /// Whether the address is reachable only from this host.
    pub(crate) fn is_local(&self) -> bool {
        match self {
            Self::Tcp(address) => address.is_loopback(),
            Self::Unix(_) => true,
        }
    }
}

impl std::str::FromStr for RpcAddr {
    type Err = AddrError;

    fn from_str(input: &str) -> Result<Self, Self::Err> {
        Self::parse(input).map_err(AddrError)
    }
}

impl From<SocketAddr> for RpcAddr {
    fn from(addr: SocketAddr) -> Self {
        Self::Tcp(addr.into())
    }
}

impl fmt::Display for RpcAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(f),
            // The parser strips `//` after the prefix, so a path that starts with `//` needs an
            // extra pair to round-trip.
            Self::Unix(path) if path.as_os_str().as_encoded_bytes().starts_with(b"//") => {
                write!(f, "{UNIX_PREFIX}//{}", path.display())
            }
            Self::Unix(path) => write!(f, "{UNIX_PREFIX}{}", path.display()),
        }
    }
}

/// The address of an HTTP server. It parses from `host:port`, from `host` with the default port
/// 7374, or from `unix:/path`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HttpAddr {
    /// A TCP address.
    Tcp(HostPort),
    /// The path of a Unix socket.
    Unix(PathBuf),
}

impl HttpAddr {
    /// The servers of all protocols listen on an [`RpcAddr`].
    pub(crate) fn from_listener(address: RpcAddr) -> Self {
        match address {
            RpcAddr::Tcp(address) => Self::Tcp(address),
            RpcAddr::Unix(path) => Self::Unix(path),
        }
    }

    pub(crate) fn to_listener(&self) -> RpcAddr {
        match self {
            Self::Tcp(address) => RpcAddr::Tcp(address.clone()),
            Self::Unix(path) => RpcAddr::Unix(path.clone()),
        }
    }
}

impl std::str::FromStr for HttpAddr {
    type Err = AddrError;

    fn from_str(input: &str) -> Result<Self, Self::Err> {
        let address = RpcAddr::parse_with_default_port(input, DEFAULT_HTTP_PORT);
        address.map(Self::from_listener).map_err(AddrError)
    }
}

impl From<SocketAddr> for HttpAddr {
    fn from(addr: SocketAddr) -> Self {
        Self::Tcp(addr.into())
    }
}

impl fmt::Display for HttpAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_listener().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsed_addresses_are_split_classified_and_round_trip() {
        for (input, host, port) in [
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
            let parsed = HostPort::parse(input, DEFAULT_GOSSIP_PORT).unwrap();
            assert_eq!(
                (parsed.host.as_str(), parsed.port),
                (host, port),
                "{input:?}"
            );
            assert_eq!(parsed.is_hostname(), input.starts_with("node"), "{input:?}");
            let wildcard_hosts = ["0.0.0.0", "::", ""];
            assert_eq!(
                parsed.is_wildcard(),
                wildcard_hosts.contains(&host),
                "{input:?}"
            );
            let formatted = parsed.to_string();
            assert_eq!(HostPort::parse(&formatted, 1), Ok(parsed), "{formatted:?}");
        }
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        let parse_error = |input: &str| HostPort::parse(input, 1).unwrap_err();
        assert_eq!(parse_error(""), InvalidAddr::Empty);
        for input in ["a:65536", "a:-1", "a:+1", "a:http", "[::1]:x"] {
            assert!(
                matches!(parse_error(input), InvalidAddr::InvalidPort(_)),
                "{input:?}"
            );
        }
        for input in [
            "[::1",
            "::1]",
            "[::1]5",
            "[]",
            "[a]:1",
            "[1.2.3.4]",
            "a]:1",
            "[fe80::1%]",
        ] {
            let error = parse_error(input);
            assert!(
                matches!(
                    error,
                    InvalidAddr::InvalidBrackets(_) | InvalidAddr::TooManyColons(_)
                ),
                "{input:?}: {error}"
            );
        }
        for input in ["::1:22952", "a:b:c", "1.2.3.4:5:6"] {
            assert!(
                matches!(parse_error(input), InvalidAddr::TooManyColons(_)),
                "{input:?}"
            );
        }
    }

    #[test]
    fn common_input_errors_map_to_specific_variants() {
        type ErrorConstructor = fn(String) -> InvalidAddr;
        let cases: [(ErrorConstructor, &[&str]); 5] = [
            (
                InvalidAddr::UnexpectedUrl,
                &["http://a:7373", "tcp://a", "https://[::1]/ui/"],
            ),
            (
                InvalidAddr::MultipleAddresses,
                &["a,b", "a:1,b:2", "a:1 b:2", "a: 1"],
            ),
            (InvalidAddr::MissingHost, &["7947", "8080:8080"]),
            (InvalidAddr::UnexpectedPath, &["/run/serf.sock"]),
            (
                InvalidAddr::InvalidHost,
                &["10.0.0.1/24", "$HOST:1", "user@host", "*:1"],
            ),
        ];
        for (expected_error, inputs) in cases {
            for input in inputs {
                assert_eq!(
                    RpcAddr::parse(input),
                    Err(expected_error((*input).to_owned()))
                );
            }
        }
        for input in ["0", "0:7373", "127.1", "1a", "my_host", "bücher.example."] {
            assert!(RpcAddr::parse(input).is_ok(), "{input}");
        }
    }

    #[test]
    fn ip_literals_resolve_without_dns() {
        for (input, expected) in [
            ("127.0.0.1", "127.0.0.1:7"),
            ("[::1]:9", "[::1]:9"),
            (":9", "0.0.0.0:9"),
        ] {
            let resolved = HostPort::parse(input, 7).unwrap().resolve().unwrap();
            assert_eq!(resolved.to_string(), expected);
        }
    }

    #[test]
    fn rpc_address_parses_and_formats_unix_and_tcp_forms() {
        for (input, path) in [
            ("unix:/run/s", "/run/s"),
            ("unix:///run/s", "/run/s"),
            ("unix:s", "s"),
        ] {
            assert_eq!(RpcAddr::parse(input), Ok(RpcAddr::Unix(path.into())));
        }
        for input in ["unix:", "unix://"] {
            assert_eq!(
                RpcAddr::parse(input),
                Err(InvalidAddr::MissingSocketPath(input.to_owned()))
            );
        }
        assert_eq!(
            RpcAddr::parse("10.0.0.1").unwrap().to_string(),
            "10.0.0.1:7373"
        );
        assert_eq!(RpcAddr::parse("unix:///a").unwrap().to_string(), "unix:/a");
        // A path that starts with two slashes round-trips.
        let double_slash = RpcAddr::parse("unix:////a").unwrap();
        assert_eq!(
            RpcAddr::parse(&double_slash.to_string()).unwrap(),
            double_slash
        );
    }

    #[test]
    fn loopback_and_unix_addresses_are_local() {
        for input in [
            "127.0.0.1:1",
            "127.9.9.9",
            "[::1]:1",
            "localhost:1",
            "[::ffff:127.0.0.1]:1",
            "unix:/x",
        ] {
            assert!(RpcAddr::parse(input).unwrap().is_local(), "{input:?}");
        }
        for input in ["0.0.0.0:1", ":1", "[::]:1", "10.0.0.1", "node.example:1"] {
            assert!(!RpcAddr::parse(input).unwrap().is_local(), "{input:?}");
        }
    }
}
