//! The mapping between DNS names and members.
//!
//! Names are case-insensitive, and member names and tag values may contain dots. Anything that is not a valid hostname is
//! hex-encoded with a `0x` prefix, across several labels if necessary. Members whose names differ only in case can be looked up
//! only in hex form, so that neither can impersonate the other.

use std::cmp::Ordering;
use std::net::{IpAddr, Ipv6Addr};

use crate::model::Member;
use crate::util::lossless;
use crate::wire::dns::LABEL_BYTES_MAX;

/// Prefix of a hex-encoded name or value.
const DIGITS: &str = "0x";
/// Separates a member's name from a group name: `db1.node.db.role.tag.serf` is an alias for `db1.node.serf`. Some clients accept
/// only SRV targets within the domain that they queried.
const NODE_OF: &str = ".node.";
/// Number of bytes per label in a hex-encoded name.
const BYTES_PER_LABEL: usize = 30;

/// A parsed query name.
#[derive(Debug)]
pub(crate) struct QueryName {
    /// `http` for `_http._tcp.`, and empty for `_tcp.` alone.
    pub(crate) service: Option<String>,
    pub(crate) place: Place,
    /// The fully qualified name without the service prefix.
    name: String,
}

/// What a name refers to, ignoring any service prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Place {
    /// A name that has subdomains but no member records of its own.
    Branch,
    /// A name that does not exist in the domain.
    Nothing,
    All,
    Node(NamePattern),
    /// A tag name, and the tag's value if the query includes one.
    Tag(NamePattern, Option<NamePattern>),
    Address(IpAddr),
    /// A partial reverse lookup name, represented by the network's first address.
    Network(IpAddr),
}

/// A member name, tag name or tag value to match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamePattern {
    text: String,
    /// Whether the match is case-sensitive.
    exact: bool,
}

impl QueryName {
    /// Parses a lowercase query name. Returns `None` if the name is outside this server's zones. `local` is this node's name.
    pub(crate) fn parse(name: &str, domain: &str, local: &str) -> Option<Self> {
        let service = ["_tcp.", "_udp."].iter().find_map(|transport| {
            let (service, rest) = name.split_once(transport)?;
            let is_service =
                service.is_empty() || service.starts_with('_') && service.ends_with('.');
            is_service.then(|| (service.trim_matches(['_', '.']).to_owned(), rest))
        });
        let (service, name) = service.map_or((None, name), |(service, rest)| (Some(service), rest));
        let place = match reversed(name) {
            Some(place) => place,
            None => Place::parse(name.strip_suffix(domain)?, local)?,
        };
        let name = name.to_owned();
        Some(Self {
            service,
            place,
            name,
        })
    }

    /// Returns `Some(true)` if the name matches `member`, or `Some(false)` if only one of its subdomains does.
    pub(crate) fn matches(&self, member: &Member) -> Option<bool> {
        match &self.place {
            Place::Branch | Place::Nothing | Place::Network(_) => None,
            Place::All => Some(true),
            Place::Address(ip) => (member.addr.to_canonical() == *ip).then_some(true),
            Place::Node(name) => name.matches(&member.name),
            Place::Tag(key, value) => {
                let tags = member.tags.iter();
                let values = tags.filter(|(other, _)| key.matches(other) == Some(true));
                let matched = values.filter_map(|(_, other)| match value {
                    Some(value) => value.matches(other),
                    None => Some(false),
                });
                matched.max()
            }
        }
    }

    /// For a service lookup by tag, returns the member's fully qualified alias within the queried domain.
    pub(crate) fn below(&self, member: &Member) -> Option<String> {
        let is_group = matches!(self.place, Place::Tag(..)) && !self.name.contains(NODE_OF);
        let is_group = is_group && self.names_service();
        is_group.then(|| format!("{}{}", of_node(&member.name), self.name))
    }

    /// Whether the name includes a specific service.
    pub(crate) fn names_service(&self) -> bool {
        self.service
            .as_ref()
            .is_some_and(|service| !service.is_empty())
    }

    /// Returns a member's port, and whether it is service-specific.
    ///
    /// The port comes from the `port_SERVICE` tag, falling back to `port`. A member that has `port_` tags only for other
    /// services does not provide this service.
    pub(crate) fn port(&self, member: &Member) -> Option<(u16, bool)> {
        let service = self.service.as_ref().filter(|service| !service.is_empty());
        let own = service.and_then(|service| member.tags.get(&format!("port_{service}")));
        let mut tags = member.tags.iter();
        if service.is_some() && own.is_none() && tags.any(|(key, _)| key.starts_with("port_")) {
            return None;
        }
        let port = own.or_else(|| member.tags.get("port"))?;
        let port = port.parse().ok().filter(|port| *port != 0)?;
        Some((port, own.is_some()))
    }
}

impl Place {
    /// Parses the part of a name before the domain, including the separating dot.
    fn parse(inside: &str, local: &str) -> Option<Self> {
        if inside.is_empty() {
            return Some(Self::Branch);
        }
        Some(match inside.strip_suffix('.')?.rsplit_once('.') {
            Some((name, "node")) => Self::Node(NamePattern::new(name)),
            Some((tag, "tag")) if let Some((node, _)) = tag.rsplit_once(NODE_OF) => {
                Self::Node(NamePattern::new(node))
            }
            Some((tag, "tag")) => match tag.rsplit_once('.') {
                Some((value, key)) => {
                    Self::Tag(NamePattern::new(key), Some(NamePattern::new(value)))
                }
                None => Self::Tag(NamePattern::new(tag), None),
            },
            Some(_) => Self::Nothing,
            None => match inside {
                "all." => Self::All,
                "self." => Self::Node(NamePattern {
                    text: local.to_owned(),
                    exact: true,
                }),
                "node." | "tag." => Self::Branch,
                _ => Self::Nothing,
            },
        })
    }
}

impl NamePattern {
    fn new(text: &str) -> Self {
        let joined = text.replace('.', "");
        match joined.strip_prefix(DIGITS).and_then(decode_hex_digits) {
            Some(bytes) => Self {
                text: lossless::from_bytes(&bytes).into_owned(),
                exact: true,
            },
            None => Self {
                text: text.to_owned(),
                exact: false,
            },
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Whether the match is case-sensitive, in which case at most one member can match.
    pub(super) const fn is_exact(&self) -> bool {
        self.exact
    }

    fn matches(&self, text: &str) -> Option<bool> {
        if self.exact {
            return (self.text == text).then_some(true);
        }
        let at = text.len().checked_sub(self.text.len())?;
        let (before, end) = text.split_at_checked(at)?;
        let is_below = before.ends_with('.');
        (end.eq_ignore_ascii_case(&self.text) && (at == 0 || is_below)).then_some(!is_below)
    }
}

/// Returns a member's DNS name without the domain.
pub(crate) fn of_node(name: &str) -> String {
    if is_host_name(name) && !name.starts_with(DIGITS) {
        return format!("{name}.node.");
    }
    hex_node_name(name)
}

/// Returns a member's unambiguous, hex-encoded DNS name without the domain.
pub(crate) fn hex_node_name(name: &str) -> String {
    let bytes = lossless::to_bytes(name);
    let digits = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let labels: Vec<String> = bytes.chunks(BYTES_PER_LABEL).map(digits).collect();
    format!("{DIGITS}{}.node.", labels.join("."))
}

fn decode_hex_digits(digits: &str) -> Option<Vec<u8>> {
    let pairs = (0..digits.len()).step_by(2);
    pairs
        .map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok())
        .collect()
}

/// Parses a name in `in-addr.arpa` or `ip6.arpa` as an address or network.
fn reversed(name: &str) -> Option<Place> {
    let (labels, radix, whole) = match name.strip_suffix(".in-addr.arpa") {
        Some(octets) => (octets, 10, 4),
        None => (name.strip_suffix(".ip6.arpa")?, 16, 32),
    };
    let numbers = labels.rsplit('.').map(|label| {
        let digits = if radix == 16 { 1 } else { 3 };
        let is_plain = label.len() <= digits && label.bytes().all(|byte| byte.is_ascii_hexdigit());
        u8::from_str_radix(label, radix).ok().filter(|_| is_plain)
    });
    let mut numbers = numbers.collect::<Option<Vec<u8>>>()?;
    let place = match numbers.len().cmp(&whole) {
        Ordering::Less => Place::Network,
        Ordering::Equal => Place::Address,
        Ordering::Greater => return None,
    };
    numbers.resize(whole, 0);
    if let Ok(octets) = <[u8; 4]>::try_from(&*numbers) {
        return Some(place(octets.into()));
    }
    let bits = numbers
        .iter()
        .fold(0, |bits, digit| bits << 4 | u128::from(*digit));
    Some(place(Ipv6Addr::from_bits(bits).into()))
}

/// Whether an address is not globally unique, so that only a local server can resolve it (RFC 6303).
pub(crate) fn is_private(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            let [first, second, ..] = ip.octets();
            // The last range is the shared address space used by carrier-grade NAT and VPNs (RFC 6598).
            ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_documentation()
                || first == 100 && second & 0xc0 == 64
        }
        IpAddr::V6(ip) => {
            let is_documentation = ip.segments()[..2] == [0x2001, 0xdb8];
            ip.is_unique_local()
                || ip.is_loopback()
                || ip.is_unicast_link_local()
                || is_documentation
        }
    }
}

/// Whether `name` is a valid hostname. Underscores are also accepted, because many hosts use them.
pub(crate) fn is_host_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.')
        .all(|label| (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(plain))
}
