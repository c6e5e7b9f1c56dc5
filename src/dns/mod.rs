//! A sans-I/O authoritative DNS server that provides service discovery for cluster members.
//!
//! | Name | Resolves to |
//! |---|---|
//! | `NAME.node.serf` | the member with this name |
//! | `VALUE.KEY.tag.serf` | members whose tag KEY has the value VALUE, such as `web.role.tag.serf` |
//! | `all.serf`, `self.serf` | all members; this node |
//! | `4.3.2.1.in-addr.arpa` | members at this address |
//!
//! Responses include only live members, in random order. A and AAAA records hold their addresses, and TXT records hold their
//! tags. SRV records take the port from the `port` tag, or from `port_http` if the name is prefixed with `_http._tcp.`. With
//! such a prefix, members that have ports only for other services are excluded. `name.rs` describes how names are encoded.
//!
//! The server is not a recursive resolver, and refuses names outside its domain. A reverse lookup that matches no member returns
//! NXDOMAIN if the address is private or the query is non-recursive, as it is when a resolver has delegated the network to this
//! server. Any other such lookup is refused, because another server may know the address.
//!
//! A query scans all members unless the index can resolve it. Records that do not fit are omitted and the response is marked as
//! truncated, so that resolvers retry over TCP. To limit reflection attacks with spoofed source addresses, a UDP response to
//! another host is at most [`AMPLIFICATION_MAX`] times the size of the query.

mod index;
pub(crate) mod name;
mod request;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::net::IpAddr;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{HeaderSection, RecordData, Serial, Ttl};
use domain::rdata::{Soa, Srv};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use self::index::{Candidates, Index};
use self::name::{Place, QueryName};
use self::request::Request;
use crate::cluster::Cluster;
use crate::model::{InvalidField, Member, MemberStatus};
use crate::sessions::{SessionId, Sessions};
use crate::util::lossless;
use crate::wire::dns::{CompressedRecord, Data, Name, labels, name_from_labels, name_from_text};

/// Maximum UDP payload size in either direction, in bytes. This avoids fragmentation on typical paths (DNS Flag Day 2020).
pub const PACKET_BYTES_MAX: usize = 1232;
/// Maximum ratio of response size to query size for UDP responses to other hosts.
pub const AMPLIFICATION_MAX: usize = 8;
/// Maximum length of the domain, in bytes. The rest of a name's 255 bytes is left for the member's name.
const DOMAIN_BYTES_MAX: usize = 100;
/// The SOA refresh, retry and expire times. They only matter to secondary servers, and this zone has none.
const REFRESH: Ttl = Ttl::HOUR;
/// Offset of the question's name in a message.
const QUESTION_OFFSET: usize = size_of::<HeaderSection>();

/// How a message arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// Over TCP.
    Stream,
    /// Over UDP from the local host. Remote senders cannot spoof these addresses.
    Here,
    /// Over UDP from another host, with a source address that may be spoofed.
    Elsewhere,
}

/// An authoritative DNS server for cluster members.
#[derive(Debug)]
pub struct Dns {
    domain: String,
    ttl: Ttl,
    rng: StdRng,
    index: Index,
}

impl Dns {
    /// Creates a server for `domain`. Resolvers may cache responses for `ttl` seconds, and `rng` shuffles the members.
    ///
    /// # Errors
    /// Fails if `domain` is not a valid domain name.
    pub fn new(domain: &str, ttl: u32, rng: StdRng) -> Result<Self, InvalidField> {
        let domain = domain.strip_suffix('.').unwrap_or(domain);
        if domain.len() > DOMAIN_BYTES_MAX || !name::is_host_name(domain) {
            let reason = format!(
                "{domain:?} is not a valid domain; use letters, digits, hyphens and dots, up to {DOMAIN_BYTES_MAX} bytes"
            );
            return Err(InvalidField::new("dns_domain", reason));
        }
        let domain = domain.to_ascii_lowercase();
        Ok(Self {
            domain,
            ttl: Ttl::from_secs(ttl),
            rng,
            index: Index::default(),
        })
    }

    /// Handles the next length-prefixed message from a TCP client. Returns the number of bytes consumed, or `None` if the
    /// message is incomplete or invalid.
    pub(crate) fn handle_part<C: Cluster + ?Sized>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &C,
        id: SessionId,
        input: &[u8],
    ) -> Option<usize> {
        let (length, rest) = input.split_first_chunk()?;
        let message = rest.get(..u16::from_be_bytes(*length).into())?;
        let Some(answer) = self.answer(message, Source::Stream, cluster) else {
            sessions.connections.close(id);
            return None;
        };
        // This cannot fail, because only RPC and HTTP clients count toward the client limit.
        let _ = sessions.connections.permit(id);
        sessions.connections.append(id, |out| {
            out.extend((answer.len() as u16).to_be_bytes());
            out.extend(answer);
        });
        Some(length.len() + message.len())
    }

    /// Returns the response to a message, or `None` if the message is not a valid query.
    pub fn answer<C: Cluster + ?Sized>(
        &mut self,
        message: &[u8],
        source: Source,
        cluster: &C,
    ) -> Option<Vec<u8>> {
        let request = Request::parse(message)?;
        let bytes_max = request.answer_bytes_max(message.len(), source);
        Some(self.reply(&request, bytes_max, cluster))
    }

    /// Builds the response, with as many records as fit.
    fn reply<C: Cluster + ?Sized>(
        &mut self,
        request: &Request,
        bytes_max: usize,
        cluster: &C,
    ) -> Vec<u8> {
        let (mut response, available) = request.begin(bytes_max);
        let name = request.name();
        let asked =
            QueryName::parse(&name, &self.domain, &cluster.local().name).ok_or(Rcode::REFUSED);
        let found = request.check().and(asked).and_then(|asked| {
            let found = self.find(request, &asked, available, cluster)?;
            Ok((asked, found))
        });
        let (asked, found) = match found {
            Ok(found) => found,
            Err(rcode) => {
                response.header_mut().set_rcode(rcode);
                return request.end(response.additional());
            }
        };
        let header = response.header_mut();
        header.set_aa(true);
        header.set_tc(found.more);
        if !found.exists {
            header.set_rcode(Rcode::NXDOMAIN);
        }
        // The offset and address of each SRV target.
        let mut targets = Vec::new();
        for (data, addr) in &found.records {
            if let Some(record) = CompressedRecord::new(QUESTION_OFFSET, self.ttl, data)
                && response.push(record).is_ok()
                && let Data::Service(srv) = data
            {
                targets.push((
                    response.as_slice().len() - srv.target().len(),
                    Data::Address(*addr),
                ));
            }
        }
        // A negative response is valid without its SOA record, so the record is omitted if it does not fit.
        let is_negative = found.records.is_empty() && !found.more;
        let mut soa = is_negative
            .then(|| {
                Some((
                    self.zone(request, &asked)?,
                    self.ttl,
                    self.authority(cluster)?,
                ))
            })
            .flatten();
        let is_requested =
            |zone: &Name| request.wants(Rtype::SOA) && zone == request.question.qname();
        if let Some(soa) = soa.take_if(|(zone, ..)| is_requested(zone)) {
            let _ = response.push(soa);
        }
        let mut response = response.authority();
        if let Some(soa) = soa {
            let _ = response.push(soa);
        }
        // Additional records save the client further queries, but the response is complete without them.
        let mut response = response.additional();
        for (offset, address) in &targets {
            let record = CompressedRecord::new(*offset, self.ttl, address);
            if record.is_none_or(|record| response.push(record).is_err()) {
                break;
            }
        }
        // The OPT record goes last, because HAProxy ignores any records after it.
        request.end(response)
    }

    /// Collects the requested records of live members, up to `bytes_max` bytes. Returns a response code as the error if this
    /// server is not authoritative for the name.
    fn find<C: Cluster + ?Sized>(
        &mut self,
        request: &Request,
        asked: &QueryName,
        bytes_max: usize,
        cluster: &C,
    ) -> Result<Found, Rcode> {
        let node = match &asked.place {
            Place::Node(wanted) => Some(wanted),
            _ => None,
        };
        let candidates = match node {
            Some(wanted) if wanted.is_exact() => Candidates::One(cluster.member(wanted.text())),
            Some(wanted) => self.index.look_up(wanted.text(), cluster),
            None => Candidates::All,
        };
        let mut found = Found {
            exists: matches!(asked.place, Place::Branch | Place::Network(_)),
            ..Found::default()
        };
        let (mut matching, mut room) = (0, bytes_max);
        // Deduplicate addresses, because several nodes can run on one host.
        let mut told = HashSet::new();
        let mut look = |member: &Member| {
            if found.more && node.is_none() && (found.has_servers || !asked.names_service()) {
                return;
            }
            let matched = asked.matches(member);
            matching += usize::from(matched == Some(true));
            if matched.is_none() || member.status != MemberStatus::Alive {
                return;
            }
            found.exists = true;
            if matched == Some(false) {
                return;
            }
            match asked.port(member) {
                Some((_, true)) if !found.has_servers => {
                    (found.has_servers, found.more, room) = (true, false, bytes_max);
                    found.records.clear();
                }
                Some((_, false)) if found.has_servers => return,
                _ => {}
            }
            for data in records(request, asked, member, &self.domain) {
                if matches!(data, Data::Address(ip) if !told.insert(ip)) {
                    continue;
                }
                let Some(left) = room.checked_sub(CompressedRecord::wire_len(&data)) else {
                    found.more = true;
                    break;
                };
                room = left;
                found.records.push((data, member.addr.to_canonical()));
            }
        };
        match candidates {
            Candidates::One(member) => member.iter().for_each(look),
            Candidates::All => cluster.visit_members(&mut look),
        }
        if node.is_some() && matching > 1 {
            (found.records, found.more) = (Vec::new(), false);
        }
        if let Place::Address(ip) | Place::Network(ip) = asked.place
            && found.records.is_empty()
            && !request.is_non_recursive()
            && !name::is_private(ip)
        {
            // Another server may know this address.
            return Err(Rcode::REFUSED);
        }
        found.records.shuffle(&mut self.rng);
        Ok(found)
    }

    /// Returns the zone name for the SOA record.
    ///
    /// The agent does not know which part of the reverse tree was delegated to it, and resolvers ignore an SOA record above the
    /// delegation point. Reverse lookups therefore use the smallest network that encloses the queried name.
    fn zone(&self, request: &Request, asked: &QueryName) -> Option<Name> {
        let labels = labels(request.question.qname());
        match asked.place {
            Place::Address(_) => name_from_labels(labels.skip(1)),
            Place::Network(_) => name_from_labels(labels),
            _ => full_name("", &self.domain),
        }
    }

    /// Returns the SOA data, which sets the negative caching TTL.
    fn authority<C: Cluster + ?Sized>(&self, cluster: &C) -> Option<Soa<Name>> {
        let server = full_name("self.", &self.domain)?;
        let mailbox = full_name("hostmaster.", &self.domain)?;
        let serial = Serial(cluster.members_version() as u32);
        Some(Soa::new(
            server, mailbox, serial, REFRESH, REFRESH, REFRESH, self.ttl,
        ))
    }
}

/// The result of looking up a name.
#[derive(Debug, Default)]
struct Found {
    /// Whether the name exists at all.
    exists: bool,
    /// Whether any member has a service-specific port tag. If so, members that have only the generic `port` tag are excluded.
    has_servers: bool,
    /// Records, each with the address of its member.
    records: Vec<(Data, IpAddr)>,
    /// Whether the records were truncated. The selection is deterministic, so that a load balancer that does not retry over TCP
    /// sees a stable set of servers.
    more: bool,
}

/// Returns a member's records that match the query.
fn records(request: &Request, asked: &QueryName, member: &Member, domain: &str) -> Vec<Data> {
    let host = || full_name(&name::of_node(&member.name), domain);
    let mut records = Vec::new();
    if matches!(asked.place, Place::Address(_)) {
        let host = host().filter(|_| request.wants(Rtype::PTR));
        records.extend(host.map(Data::Pointer));
        return records;
    }
    if request.wants(Rtype::SRV)
        && let Some((port, _)) = asked.port(member)
        && let below = asked.below(member).as_deref().and_then(name_from_text)
        && let Some(target) = below.or_else(host)
    {
        records.push(Data::Service(Srv::new(1, 1, port, target)));
    }
    if asked.service.is_none() {
        let address = Data::Address(member.addr.to_canonical());
        if request.wants(address.rtype()) {
            records.push(address);
        }
        // Omit TXT records for tag lookups: a mix of several members' tags is meaningless, and some clients interpret TXT
        // records as settings.
        if request.wants(Rtype::TXT) && !matches!(asked.place, Place::Tag(..)) {
            records.extend(member.tags.iter().map(|(key, value)| text(key, value)));
        }
    }
    records
}

/// Builds a name within the domain, or returns `None` if it would be too long.
fn full_name(inside: &str, domain: &str) -> Option<Name> {
    name_from_text(&format!("{inside}{domain}"))
}

/// Encodes a tag as a `KEY=VALUE` TXT record (RFC 1464).
fn text(key: &str, value: &str) -> Data {
    Data::text(&[&*lossless::to_bytes(key), b"=", &*lossless::to_bytes(value)].concat())
}
