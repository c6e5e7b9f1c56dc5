//! The mapping between DNS names and members.
//!
//! Names are case-insensitive, and member names, tag names and tag values may contain dots.
//! Anything that is not a valid hostname is hex-encoded with a `0x` prefix, across several labels
//! if necessary. Live members whose names differ only in case can be looked up only in hex form, so
//! that neither can impersonate the other.

use std::cmp::Ordering;
use std::net::{IpAddr, Ipv6Addr};

use crate::model::{Member, MemberStatus};
use crate::util::lossless;
use crate::wire::dns::LABEL_BYTES_MAX;

/// Prefix of a hex-encoded name or value.
const HEX_PREFIX: &str = "0x";
/// Separates a member's name from a group name: `db1.node.db.role.tag.serf` is an alias for
/// `db1.node.serf`. Some clients accept only SRV targets within the domain that they queried.
const ALIAS_SEPARATOR: &str = ".node.";
/// Number of bytes per label in a hex-encoded name. Their 60 digits and the `0x` prefix fit the
/// 63-byte label limit.
const HEX_BYTES_PER_LABEL: usize = 30;

/// The name in a DNS question, split into an optional service prefix and what the rest of the name
/// refers to.
#[derive(Debug)]
pub(crate) struct QuestionName {
    /// The service prefix, if any: `http` for `_http._tcp.`, and empty for `_tcp.` alone.
    pub(crate) service: Option<String>,
    pub(crate) target: NameTarget,
    /// The fully qualified name without the service prefix.
    name_without_service: String,
}

/// What a name refers to, ignoring any service prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NameTarget {
    /// A name that has subdomains but no member records of its own.
    EmptyNonTerminal,
    /// A name that does not exist in the domain.
    Nonexistent,
    /// The name `all`.
    AllMembers,
    /// A single member: `NAME.node`, a resolved alias, or `self`.
    Node(NamePattern),
    /// A tag name, and the tag's value if the query includes one.
    Tag(TagPattern),
    /// A complete reverse lookup name, such as `4.3.2.1.in-addr.arpa`.
    Address(IpAddr),
    /// A partial reverse lookup name, represented by the network's first address.
    Network(IpAddr),
}

/// The labels before `.tag`, which do not show where a tag's value ends and its name begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TagPattern {
    labels: String,
    /// Each way to split the labels into a tag name and a value, indexed by the number of dots in
    /// the name. The last split has no value.
    splits: Vec<(NamePattern, Option<NamePattern>)>,
}

/// A member name, tag name or tag value to match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamePattern {
    text: String,
    /// Whether the match is case-sensitive, as it is for hex-encoded names and for `self`.
    is_case_sensitive: bool,
}

/// How a queried name relates to a member. Closer matches compare greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NameMatch {
    /// Only a subdomain of the name refers to the member. The name exists but gets no records from
    /// this member, so the response must not be NXDOMAIN.
    Subdomain,
    /// The name itself refers to the member.
    Exact,
}

/// The port for a member's SRV record.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SrvPort {
    pub(crate) number: u16,
    /// Whether the port comes from a `port_SERVICE` tag rather than the generic `port` tag.
    pub(crate) is_service_specific: bool,
}

impl QuestionName {
    /// Parses a lowercase question name. Returns `None` if the name is outside this server's zones.
    /// `local_name` is the member that `self` resolves to.
    pub(crate) fn parse(name: &str, domain: &str, local_name: &str) -> Option<Self> {
        let (service, name) = split_service(name);
        let target = match parse_reverse_name(name) {
            Some(target) => target,
            None => NameTarget::parse(name.strip_suffix(domain)?, local_name)?,
        };
        Some(Self {
            service,
            target,
            name_without_service: name.to_owned(),
        })
    }

    /// Turns a tag lookup into a node lookup if the name is the alias of one of `members`. An alias
    /// takes precedence, so that no member can hijack it by setting a tag.
    pub(crate) fn resolve_alias(&mut self, members: &[Member]) {
        if let NameTarget::Tag(tag) = &self.target
            && let Some(name) = aliased_name(&tag.labels)
        {
            let pattern = NamePattern::parse(name);
            let mut names = members.iter().map(Member::name);
            if names.any(|name| pattern.compare(name).is_some()) {
                self.target = NameTarget::Node(pattern);
            }
        }
    }

    /// Returns how closely the name matches `member`, or `None` if the two are unrelated.
    pub(crate) fn match_member(&self, member: &Member) -> Option<NameMatch> {
        match &self.target {
            NameTarget::EmptyNonTerminal | NameTarget::Nonexistent | NameTarget::Network(_) => None,
            NameTarget::AllMembers => Some(NameMatch::Exact),
            NameTarget::Address(ip) => {
                (member.info.addr.to_canonical() == *ip).then_some(NameMatch::Exact)
            }
            NameTarget::Node(pattern) => pattern.compare(&member.info.name),
            NameTarget::Tag(pattern) => {
                let tags = member.info.tags.iter();
                let tag_matches = tags.filter_map(|(name, value)| pattern.compare(name, value));
                // An exact match outranks a subdomain match.
                match tag_matches.max() {
                    None if is_parent_of_aliases(&pattern.labels) => Some(NameMatch::Subdomain),
                    best_match => best_match,
                }
            }
        }
    }

    /// Whether members other than `local_member` decide the answer.
    pub(crate) fn depends_on_others(&self, local_member: &Member) -> bool {
        match self.target {
            NameTarget::EmptyNonTerminal | NameTarget::Nonexistent | NameTarget::Network(_) => {
                false
            }
            NameTarget::AllMembers | NameTarget::Tag(_) => true,
            NameTarget::Node(_) | NameTarget::Address(_) => {
                self.match_member(local_member) != Some(NameMatch::Exact)
            }
        }
    }

    /// For a service lookup by tag, returns the member's fully qualified alias within the queried
    /// domain.
    pub(crate) fn service_alias(&self, member: &Member) -> Option<String> {
        let NameTarget::Tag(tag) = &self.target else {
            return None;
        };
        // A separator within the tag would be taken for the end of the member's name.
        if !self.has_service() || aliased_name(&format!(".{}", tag.labels)).is_some() {
            return None;
        }
        let member_name = member_dns_name(&member.info.name);
        Some(format!("{member_name}{}", self.name_without_service))
    }

    /// Whether the name includes a specific service.
    pub(crate) fn has_service(&self) -> bool {
        self.service
            .as_ref()
            .is_some_and(|service| !service.is_empty())
    }

    /// Returns the port for a member's SRV record.
    ///
    /// The port comes from the `port_SERVICE` tag, falling back to `port`. A member that has
    /// `port_` tags only for other services does not provide this service.
    pub(crate) fn srv_port(&self, member: &Member) -> Option<SrvPort> {
        let service = self.service.as_ref().filter(|service| !service.is_empty());
        let service_port = service.and_then(|service| service_port_tag(member, service));
        let mut tags = member.info.tags.iter();
        if service.is_some()
            && service_port.is_none()
            && tags.any(|(tag_name, _)| tag_name.starts_with("port_"))
        {
            return None;
        }
        let port = service_port.or_else(|| member.info.tags.get("port"))?;
        let port = port.parse().ok().filter(|port| *port != 0)?;
        Some(SrvPort {
            number: port,
            is_service_specific: service_port.is_some(),
        })
    }
}

impl NameTarget {
    /// Parses the part of a name before the domain, including the separating dot.
    fn parse(prefix: &str, local_name: &str) -> Option<Self> {
        if prefix.is_empty() {
            return Some(Self::EmptyNonTerminal);
        }
        Some(match prefix.strip_suffix('.')?.rsplit_once('.') {
            Some((name, "node")) => Self::Node(NamePattern::parse(name)),
            Some((tag, "tag")) => Self::Tag(TagPattern::parse(tag)),
            Some(_) => Self::Nonexistent,
            None => match prefix {
                "all." => Self::AllMembers,
                "self." => Self::Node(NamePattern {
                    text: local_name.to_owned(),
                    is_case_sensitive: true,
                }),
                "node." | "tag." => Self::EmptyNonTerminal,
                _ => Self::Nonexistent,
            },
        })
    }
}

impl TagPattern {
    fn parse(labels: &str) -> Self {
        let mut splits = Vec::new();
        for (dot_offset, _) in labels.rmatch_indices('.') {
            let name = NamePattern::parse(&labels[dot_offset + 1..]);
            let value = NamePattern::parse(&labels[..dot_offset]);
            splits.push((name, Some(value)));
        }
        splits.push((NamePattern::parse(labels), None));
        Self {
            labels: labels.to_owned(),
            splits,
        }
    }

    /// Returns how closely the labels match a tag, or `None` if the two are unrelated.
    fn compare(&self, name: &str, value: &str) -> Option<NameMatch> {
        let dot_count = name.matches('.').count();
        let plain_split = self.splits.get(dot_count).or_else(|| self.splits.last())?;
        // In hex form, a tag name is a single label.
        let hex_split = self.splits.first()?;
        for (name_pattern, value_pattern) in [plain_split, hex_split] {
            match (name_pattern.compare(name), value_pattern) {
                (Some(NameMatch::Exact), Some(pattern)) => return pattern.compare(value),
                (Some(_), None) => return Some(NameMatch::Subdomain),
                _ => {}
            }
        }
        None
    }
}

impl NamePattern {
    /// Parses a pattern from DNS labels, decoding them if they are in hex form.
    fn parse(text: &str) -> Self {
        let without_dots = text.replace('.', "");
        match without_dots
            .strip_prefix(HEX_PREFIX)
            .and_then(decode_hex_digits)
        {
            Some(bytes) => Self {
                text: lossless::from_bytes(&bytes).into_owned(),
                is_case_sensitive: true,
            },
            None => Self {
                text: text.to_owned(),
                is_case_sensitive: false,
            },
        }
    }

    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Whether the match is case-sensitive, in which case at most one member can match.
    pub(super) const fn is_case_sensitive(&self) -> bool {
        self.is_case_sensitive
    }

    /// Returns whether `candidate` equals the pattern or is a subdomain of it, or `None` if neither
    /// holds.
    fn compare(&self, candidate: &str) -> Option<NameMatch> {
        if self.is_case_sensitive {
            return (self.text == candidate).then_some(NameMatch::Exact);
        }
        let suffix_start = candidate.len().checked_sub(self.text.len())?;
        let (prefix, suffix) = candidate.split_at_checked(suffix_start)?;
        if !suffix.eq_ignore_ascii_case(&self.text) {
            None
        } else if prefix.is_empty() {
            Some(NameMatch::Exact)
        } else if prefix.ends_with('.') {
            Some(NameMatch::Subdomain)
        } else {
            None
        }
    }
}

/// Returns `NAME` if the labels have the form of an alias, `NAME.node.VALUE.KEY`.
fn aliased_name(labels: &str) -> Option<&str> {
    let (without_key, _) = labels.rsplit_once('.')?;
    let (name, _) = without_key.rsplit_once(ALIAS_SEPARATOR)?;
    Some(name)
}

/// Whether the labels have the form `node.VALUE.KEY`. NXDOMAIN for that name would deny all aliases
/// below it (RFC 8020).
fn is_parent_of_aliases(labels: &str) -> bool {
    let tag = labels.strip_prefix("node.");
    tag.is_some_and(|tag| tag.contains('.'))
}

/// Returns the value of a member's `port_SERVICE` tag, ignoring the case of the service. Among
/// several spellings, the lowercase one wins.
fn service_port_tag<'a>(member: &'a Member, service: &str) -> Option<&'a str> {
    let mut port = None;
    // The tags are sorted, so the lowercase spelling comes last.
    for (name, value) in member.info.tags.iter() {
        if let Some(tag_service) = name.strip_prefix("port_")
            && tag_service.eq_ignore_ascii_case(service)
        {
            port = Some(value);
        }
    }
    port
}

/// Splits a name into the service in its prefix, if it has such a prefix, and the remainder.
fn split_service(name: &str) -> (Option<String>, &str) {
    for transport in ["_tcp.", "_udp."] {
        let Some((label, remainder)) = name.split_once(transport) else {
            continue;
        };
        let is_service_label = label.starts_with('_') && label.ends_with('.');
        if label.is_empty() || is_service_label {
            let service = label.trim_matches(['_', '.']);
            return (Some(service.to_owned()), remainder);
        }
    }
    (None, name)
}

/// Whether a member makes the names ambiguous that differ from its own only in case. Only a
/// member that gets records does, so a host that returns as `WEB1` in place of `web1` is found.
pub(crate) fn reserves_name(member: &Member) -> bool {
    member.status == MemberStatus::Alive
}

/// Returns a member's DNS name without the domain.
pub(crate) fn member_dns_name(name: &str) -> String {
    if is_valid_hostname(name) && !name.starts_with(HEX_PREFIX) {
        return format!("{name}.node.");
    }
    hex_member_dns_name(name)
}

/// Returns a member's unambiguous, hex-encoded DNS name without the domain.
pub(crate) fn hex_member_dns_name(name: &str) -> String {
    let bytes = lossless::to_bytes(name);
    let to_hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let labels: Vec<String> = bytes.chunks(HEX_BYTES_PER_LABEL).map(to_hex).collect();
    format!("{HEX_PREFIX}{}.node.", labels.join("."))
}

fn decode_hex_digits(digits: &str) -> Option<Vec<u8>> {
    let offsets = (0..digits.len()).step_by(2);
    offsets
        .map(|offset| u8::from_str_radix(digits.get(offset..offset + 2)?, 16).ok())
        .collect()
}

/// Parses a name in `in-addr.arpa` or `ip6.arpa` as an address or network.
fn parse_reverse_name(name: &str) -> Option<NameTarget> {
    // An IPv4 address has 4 decimal labels and an IPv6 address 32 hexadecimal ones, in reverse
    // order.
    let (labels, radix, label_count) = match name.strip_suffix(".in-addr.arpa") {
        Some(octets) => (octets, 10, 4),
        None => (name.strip_suffix(".ip6.arpa")?, 16, 32),
    };
    let digits_max = if radix == 16 { 1 } else { 3 };
    let mut components = Vec::new();
    for label in labels.rsplit('.') {
        let is_valid =
            label.len() <= digits_max && label.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_valid {
            return None;
        }
        components.push(u8::from_str_radix(label, radix).ok()?);
    }

    let make_target = match components.len().cmp(&label_count) {
        Ordering::Less => NameTarget::Network,
        Ordering::Equal => NameTarget::Address,
        Ordering::Greater => return None,
    };
    components.resize(label_count, 0);
    if let Ok(octets) = <[u8; 4]>::try_from(&*components) {
        return Some(make_target(octets.into()));
    }
    let mut bits = 0;
    for digit in components {
        bits = (bits << 4) | u128::from(digit);
    }
    Some(make_target(Ipv6Addr::from_bits(bits).into()))
}

/// Whether an address is not globally unique, so that only a local server can resolve it (RFC
/// 6303).
pub(crate) fn is_private_ip(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => {
            let [first_octet, second_octet, ..] = ip.octets();
            // 100.64.0.0/10 is the shared address space used by carrier-grade NAT and VPNs (RFC
            // 6598).
            let is_shared = first_octet == 100 && second_octet & 0xc0 == 64;
            ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || ip.is_documentation()
                || is_shared
        }
        IpAddr::V6(ip) => {
            // 2001:db8::/32 is reserved for documentation (RFC 3849).
            let is_documentation = ip.segments()[..2] == [0x2001, 0xdb8];
            ip.is_unique_local()
                || ip.is_loopback()
                || ip.is_unicast_link_local()
                || is_documentation
        }
    }
}

/// Whether `name` is a valid hostname. Underscores are also accepted, because many hosts use them.
pub(crate) fn is_valid_hostname(name: &str) -> bool {
    let is_valid_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    name.split('.').all(|label| {
        (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_valid_byte)
    })
}
