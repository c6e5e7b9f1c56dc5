//! Members by name: a DNS server for one domain, without sockets and clock.
//!
//! | name | stands for |
//! |---|---|
//! | `NAME.node.serf` | the member with this name |
//! | `VALUE.KEY.tag.serf` | members whose tag KEY is VALUE, e.g. `web.role.tag.serf` |
//! | `all.serf`, `self.serf` | all members; this node |
//! | `4.3.2.1.in-addr.arpa` | members at this address |
//!
//! Only living members are answered, in random order: their addresses (A, AAAA), their tags (TXT), and with SRV the port
//! in their tag `port`, or in `port_http` if `_http._tcp.` stands before the name: then members with ports for other services only
//! are no servers. `name.rs` explains what names may contain.
//!
//! This is no resolver: names outside the domain are refused. Addresses without a member have no name if they are
//! private, or if the question is for an authority, as resolvers send to a server to which they delegated a network;
//! other servers may know the rest.
//!
//! A question costs a look at each member, unless it is about one that an index finds. What does not fit into an answer is left out, and resolvers ask again over TCP.
//! A packet to another machine is at most [`AMPLIFICATION_MAX`] times as long as the question, since its sender may be
//! forged.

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
use self::name::{Asked, Place};
use self::request::{ASKED, NAME_ERROR, REFUSED, Request};
use crate::cluster::Cluster;
use crate::model::{InvalidField, Member, MemberStatus};
use crate::sessions::{SessionId, Sessions};
use crate::util::lossless;
use crate::wire::dns::{Data, INTERNET, Name, Owner, Section, flag, kind, record_bytes};

/// Longest packet in either direction, in bytes: it passes any usual path in one piece (DNS flag day 2020).
pub const PACKET_BYTES_MAX: usize = 1232;
/// How many times as long as the question a packet to another machine is at most.
pub const AMPLIFICATION_MAX: usize = 8;
/// Longest domain, in bytes: the rest of a name's 255 is for the member's.
const DOMAIN_BYTES_MAX: usize = 100;
/// The times of the domain for secondary servers, which it has none of, in seconds.
const REFRESH: u32 = 3600;

/// How a message arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// Over TCP.
    Stream,
    /// As a packet from this machine. Packets of others can't have its addresses.
    Here,
    /// As a packet from elsewhere, whose sender may be forged.
    Elsewhere,
}

/// Answers questions about members.
#[derive(Debug)]
pub struct Dns {
    domain: String,
    ttl: u32,
    rng: StdRng,
    index: Index,
}

impl Dns {
    /// Answers for this domain. Resolvers may keep an answer for `ttl` seconds. `rng` decides about the order of members.
    ///
    /// # Errors
    /// The domain is none.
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

    /// Handles the first message of a client over TCP, where each follows its length. Returns the length of both, or `None` if
    /// the message is incomplete.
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
        // Only those that RPC and HTTP count as clients can be refused.
        let _ = sessions.connections.permit(id);
        sessions.connections.append(id, |out| {
            out.extend((answer.len() as u16).to_be_bytes());
            out.extend(answer);
        });
        Some(length.len() + message.len())
    }

    /// Answers a message, unless it is no question.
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

    /// The answer, with as many records as fit.
    fn reply<C: Cluster + ?Sized>(
        &mut self,
        request: &Request,
        bytes_max: usize,
        cluster: &C,
    ) -> Vec<u8> {
        let mut answer = request.begin(bytes_max);
        let name = request.name();
        let asked = Asked::parse(&name, &self.domain, &cluster.local().name).ok_or(REFUSED);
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
                        let host = answer.place_of_last(target);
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
        // They spare the client questions, but the answer is complete without them.
        for (host, address) in hosts {
            if !answer.record(Section::Additional, host, INTERNET, self.ttl, &address) {
                break;
            }
        }
        // haproxy reads no further than this.
        request.end(&mut answer);
        answer.finish()
    }

    /// The records of living members that are asked for, up to a length in bytes. `Err` if others answer for the name.
    fn find<C: Cluster + ?Sized>(
        &mut self,
        request: &Request,
        asked: &Asked,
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
        // Several nodes of one machine have one address.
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
            && !request.is_for_authority()
            && !name::is_private(ip)
        {
            // Other servers know whose address it is.
            return Err(REFUSED);
        }
        found.records.shuffle(&mut self.rng);
        Ok(found)
    }

    /// The name whose authority this is. Of the names of addresses the agent does not know which part was delegated to it, so
    /// it is the network around what is asked for: resolvers ignore an authority above the part that they delegated.
    fn zone(&self, request: &Request, asked: &Asked) -> Option<Name> {
        let labels = request.question.name.labels();
        match asked.place {
            Place::Address(_) => Name::new(labels.skip(1)),
            Place::Network(_) => Name::new(labels),
            _ => full_name("", &self.domain),
        }
    }

    /// Says how long resolvers may believe that there is nothing.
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

/// What members have under a name.
#[derive(Debug, Default)]
struct Found {
    /// Whether the name exists at all.
    exists: bool,
    /// Whether a member has a port for the service. Then those with the port of something else are no servers of it.
    has_servers: bool,
    /// Records, each with the address of its member.
    records: Vec<(Data<'static>, IpAddr)>,
    /// Whether there are more than fit. They are the same each time, so that a load balancer that does not ask again keeps
    /// its servers.
    more: bool,
}

/// The records of a member that are asked for.
fn records(request: &Request, asked: &Asked, member: &Member, domain: &str) -> Vec<Data<'static>> {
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
        // Those of several members would say nothing, and some clients take them for settings.
        if request.wants(kind::TXT) && !matches!(asked.place, Place::Tag(..)) {
            records.extend(member.tags.iter().map(|(key, value)| text(key, value)));
        }
    }
    records
}

/// A name in the domain, unless it would be too long.
fn full_name(inside: &str, domain: &str) -> Option<Name> {
    Name::from_text(&format!("{inside}{domain}"))
}

/// A tag as `KEY=VALUE` (RFC 1464). A long one takes several strings, which clients join.
fn text(key: &str, value: &str) -> Data<'static> {
    let tag = [&*lossless::to_bytes(key), b"=", &*lossless::to_bytes(value)].concat();
    let mut text = Vec::new();
    for part in tag.chunks(u8::MAX.into()) {
        text.push(part.len() as u8);
        text.extend(part);
    }
    Data::Other(kind::TXT, text.into())
}
