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

use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use self::index::{Candidates, Index};
use self::name::{Place, QueryName};
use self::request::{ASKED, NAME_ERROR, REFUSED, Request};
use crate::cluster::Cluster;
use crate::model::{InvalidField, Member, MemberStatus};
use crate::sessions::{SessionId, Sessions};
use crate::util::lossless;
use crate::wire::dns::{Data, INTERNET, Name, Owner, Section, flag, kind, record_bytes};

/// Maximum UDP payload size in either direction, in bytes. This avoids fragmentation on typical paths (DNS Flag Day 2020).
pub const PACKET_BYTES_MAX: usize = 1232;
/// Maximum ratio of response size to query size for UDP responses to other hosts.
pub const AMPLIFICATION_MAX: usize = 8;
/// Maximum length of the domain, in bytes. The rest of a name's 255 bytes is left for the member's name.
const DOMAIN_BYTES_MAX: usize = 100;
/// The SOA refresh, retry and expire times, in seconds. They only matter to secondary servers, and this zone has none.
const REFRESH: u32 = 3600;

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
    ttl: u32,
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
            ttl,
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
        let mut answer = request.begin(bytes_max);
        let name = request.name();
        let asked = QueryName::parse(&name, &self.domain, &cluster.local().name).ok_or(REFUSED);
        let found = request.check().and(asked).and_then(|asked| {
            let found = self.find(request, &asked, answer.room(), cluster)?;
            Ok((asked, found))
        });
        let mut hosts = Vec::new();
        match found {
            Err(refusal) => answer.set_flags(refusal),
            Ok((asked, found)) => {
                answer.set_flags(flag::AUTHORITATIVE);
                if !found.exists {
                    answer.set_flags(NAME_ERROR);
                }
                if found.more {
                    answer.set_flags(flag::TRUNCATED);
                }
                for (data, addr) in &found.records {
                    answer.record(Section::Answer, ASKED, INTERNET, self.ttl, data);
                    if let Data::Service { target, .. } = data {
                        let host = answer.offset_of_trailing_name(target);
                        hosts.extend(host.map(|host| (Owner::At(host), Data::Address(*addr))));
                    }
                }
                if found.records.is_empty()
                    && !found.more
                    && let Some(data) = self.authority(cluster)
                    && let Some(zone) = self.zone(request, &asked)
                {
                    let section = if request.wants(kind::SOA) && zone == request.question.name {
                        Section::Answer
                    } else {
                        Section::Authority
                    };
                    answer.record(section, Owner::Name(&zone), INTERNET, self.ttl, &data);
                }
            }
        }
        // Additional records save the client further queries, but the response is complete without them.
        for (host, address) in hosts {
            if !answer.record(Section::Additional, host, INTERNET, self.ttl, &address) {
                break;
            }
        }
        // The OPT record goes last, because HAProxy ignores any records after it.
        request.end(&mut answer);
        answer.finish()
    }

    /// Collects the requested records of live members, up to `bytes_max` bytes. Returns a response code as the error if this
    /// server is not authoritative for the name.
    fn find<C: Cluster + ?Sized>(
        &mut self,
        request: &Request,
        asked: &QueryName,
        bytes_max: usize,
        cluster: &C,
    ) -> Result<Found, u16> {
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
                let Some(left) = room.checked_sub(record_bytes(ASKED, &data)) else {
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
            return Err(REFUSED);
        }
        found.records.shuffle(&mut self.rng);
        Ok(found)
    }

    /// Returns the zone name for the SOA record.
    ///
    /// The agent does not know which part of the reverse tree was delegated to it, and resolvers ignore an SOA record above the
    /// delegation point. Reverse lookups therefore use the smallest network that encloses the queried name.
    fn zone(&self, request: &Request, asked: &QueryName) -> Option<Name> {
        let labels = request.question.name.labels();
        match asked.place {
            Place::Address(_) => Name::new(labels.skip(1)),
            Place::Network(_) => Name::new(labels),
            _ => full_name("", &self.domain),
        }
    }

    /// Returns the SOA data, which sets the negative caching TTL.
    fn authority<C: Cluster + ?Sized>(&self, cluster: &C) -> Option<Data<'static>> {
        let mut data = Vec::new();
        for inside in ["self.", "hostmaster."] {
            data.extend(full_name(inside, &self.domain)?.as_bytes());
        }
        let serial = cluster.members_version() as u32;
        for number in [serial, REFRESH, REFRESH, REFRESH, self.ttl] {
            data.extend(number.to_be_bytes());
        }
        Some(Data::Other(kind::SOA, data.into()))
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
    records: Vec<(Data<'static>, IpAddr)>,
    /// Whether the records were truncated. The selection is deterministic, so that a load balancer that does not retry over TCP
    /// sees a stable set of servers.
    more: bool,
}

/// Returns a member's records that match the query.
fn records(
    request: &Request,
    asked: &QueryName,
    member: &Member,
    domain: &str,
) -> Vec<Data<'static>> {
    let host = || full_name(&name::of_node(&member.name), domain);
    let mut records = Vec::new();
    if matches!(asked.place, Place::Address(_)) {
        let host = host().filter(|_| request.wants(kind::PTR));
        records.extend(host.map(Data::Pointer));
        return records;
    }
    if request.wants(kind::SRV)
        && let Some((port, _)) = asked.port(member)
        && let below = asked.below(member).as_deref().and_then(Name::from_text)
        && let Some(target) = below.or_else(host)
    {
        records.push(Data::Service {
            priority: 1,
            weight: 1,
            port,
            target,
        });
    }
    if asked.service.is_none() {
        let address = Data::Address(member.addr.to_canonical());
        if request.wants(address.kind()) {
            records.push(address);
        }
        // Omit TXT records for tag lookups: a mix of several members' tags is meaningless, and some clients interpret TXT
        // records as settings.
        if request.wants(kind::TXT) && !matches!(asked.place, Place::Tag(..)) {
            records.extend(member.tags.iter().map(|(key, value)| text(key, value)));
        }
    }
    records
}

/// Builds a name within the domain, or returns `None` if it would be too long.
fn full_name(inside: &str, domain: &str) -> Option<Name> {
    Name::from_text(&format!("{inside}{domain}"))
}

/// Encodes a tag as a `KEY=VALUE` TXT record (RFC 1464). A long tag is split into several strings, which clients concatenate.
fn text(key: &str, value: &str) -> Data<'static> {
    let tag = [&*lossless::to_bytes(key), b"=", &*lossless::to_bytes(value)].concat();
    let mut text = Vec::new();
    for part in tag.chunks(u8::MAX.into()) {
        text.push(part.len() as u8);
        text.extend(part);
    }
    Data::Other(kind::TXT, text.into())
}
