//! Multicast DNS messages: this node's records, queries for other nodes, and their responses.
//!
//! A node is the instance `NODE` of the DNS-SD service `_serf_CLUSTER._tcp.local`, with the same SRV, TXT and address records
//! that hashicorp/mdns sends (`zone.go`). The SRV record uses the instance name as its target, because the hostname belongs to
//! the host's own responder, and nodes on one host may have different addresses.

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::{RecordData, Ttl};
use domain::rdata::Srv;

use super::{MdnsError, PACKET_BYTES_MAX};
use crate::wire::dns::{
    Data, LABEL_BYTES_MAX, NAME_BYTES_MAX, Name, Question, Reader, Record, labels,
    name_from_labels, name_from_text, start_message,
};

/// Maximum number of questions parsed per packet.
const QUESTIONS_MAX: usize = 32;
/// Maximum number of records parsed per packet.
const RECORDS_MAX: usize = 64;
/// Maximum number of questions echoed in a response. A legacy resolver sends one question, or one per record type.
const REPEATED_MAX: usize = 4;
/// Maximum size of a query packet, in bytes. This fits in a single Ethernet frame.
const QUESTIONS_BYTES_MAX: usize = 1440;
/// The unicast-response bit in a question's class (RFC 6762, section 5.4).
const UNICAST_RESPONSE: u16 = 0x8000;
/// The cache-flush bit in a record's class (RFC 6762, section 10.2).
const CACHE_FLUSH: u16 = 0x8000;
/// TTL of this node's records, in seconds, as in hashicorp/mdns.
const TTL_SECONDS: u32 = 120;
/// TTL in legacy unicast responses, in seconds. Legacy resolvers receive no updates (RFC 6762, section 6.7).
const LEGACY_TTL_SECONDS: u32 = 10;
/// A bitmask of records, indexed by position in [`Service::records`].
pub(super) type Records = u8;

/// The records that this node advertises.
#[derive(Debug)]
pub(super) struct Service {
    name: Name,
    instance: Name,
    addr: SocketAddr,
    /// Ordered so that each record is followed by the records that are usually requested next.
    records: Vec<(Name, Data)>,
}

/// A received packet.
#[derive(Debug)]
pub(super) enum Packet {
    Query(Query),
    Response(Vec<Record>),
}

/// A query's questions and known answers.
#[derive(Debug)]
pub(super) struct Query {
    id: u16,
    questions: Vec<Question>,
    known: Vec<Record>,
}

/// The local records that a query requests.
#[derive(Debug, Default)]
pub(super) struct Asked {
    /// Records to send by unicast.
    pub(super) alone: Records,
    /// Records to send by multicast.
    pub(super) everybody: Records,
}

/// Parses as much of a packet as is needed. Returns `None` if the packet is not valid multicast DNS.
pub(super) fn parse(payload: &[u8]) -> Option<Packet> {
    let (section, mut reader) = Reader::new(payload)?;
    let (header, counts) = (section.header(), section.counts());
    if header.opcode() != Opcode::QUERY || header.rcode() != Rcode::NOERROR {
        return None;
    }
    let [questions, answers, more @ ..] = [
        counts.qdcount(),
        counts.ancount(),
        counts.nscount(),
        counts.arcount(),
    ]
    .map(usize::from);
    let read_all = questions <= QUESTIONS_MAX;
    let questions = (0..questions.min(QUESTIONS_MAX)).map(|_| reader.question());
    let questions = questions.collect::<Option<Vec<_>>>()?;
    let is_response = header.qr();
    let records = match is_response {
        _ if !read_all => 0,
        true => answers + more.iter().sum::<usize>(),
        false => answers,
    };
    let records = (0..records.min(RECORDS_MAX)).map(|_| reader.record());
    let records = records.collect::<Option<Vec<_>>>()?;
    Some(if is_response {
        Packet::Response(records)
    } else {
        Packet::Query(Query {
            id: header.id(),
            questions,
            known: records,
        })
    })
}

/// Returns a cluster's service name. As in Serf, dots in the cluster name separate labels.
pub(super) fn service_name(cluster: &str) -> Result<Name, MdnsError> {
    // Leave space for the instance label.
    name_from_text(&format!("_serf_{cluster}._tcp.local"))
        .filter(|name| 1 + LABEL_BYTES_MAX + name.len() <= NAME_BYTES_MAX)
        .ok_or_else(|| MdnsError::Name(cluster.to_owned()))
}

/// Converts a node name to a label. A long name is truncated and suffixed with a checksum to keep it unique.
fn node_label(node: &str) -> Cow<'_, str> {
    if node.len() <= LABEL_BYTES_MAX {
        return node.into();
    }
    let checksum = format!("-{:08x}", crc32fast::hash(node.as_bytes()));
    let kept = node.floor_char_boundary(LABEL_BYTES_MAX - checksum.len());
    [node.get(..kept).unwrap_or_default(), &checksum]
        .concat()
        .into()
}

impl Service {
    pub(super) fn new(cluster: &str, node: &str, addr: SocketAddr) -> Result<Self, MdnsError> {
        let invalid = || MdnsError::Name(cluster.to_owned());
        let name = service_name(cluster)?;
        let label = node_label(node);
        let instance = name_from_labels([label.as_bytes()].into_iter().chain(labels(&name)));
        let instance = instance.ok_or_else(invalid)?;
        let all = name_from_text("_services._dns-sd._udp.local").ok_or_else(invalid)?;
        let about = format!("Serf '{cluster}' cluster");
        let mut records = vec![
            (name.clone(), Data::Pointer(instance.clone())),
            (
                instance.clone(),
                Data::Service(Srv::new(10, 1, addr.port(), instance.clone())),
            ),
            (instance.clone(), Data::Address(addr.ip())),
        ];
        records.push((instance.clone(), Data::text(about.as_bytes())));
        // The record for DNS-SD service type enumeration.
        records.push((all, Data::Pointer(name.clone())));
        Ok(Self {
            name,
            instance,
            addr,
            records,
        })
    }

    /// Builds a query for all instances of the service.
    pub(super) fn question(&self) -> Vec<u8> {
        questions([&self.name].into_iter(), Rtype::PTR)
    }

    /// Returns the records that match a question.
    fn requested(&self, question: &Question) -> Records {
        let class = Class::from_int(question.qclass().to_int() & !UNICAST_RESPONSE);
        let mut requested = 0;
        for (at, (name, data)) in self.records.iter().enumerate() {
            let is_asked = [Class::IN, Class::ANY].contains(&class)
                && [data.rtype(), Rtype::ANY].contains(&question.qtype())
                && question.qname() == name;
            requested |= Records::from(is_asked) << at;
        }
        requested
    }

    /// The local records that a query requests.
    pub(super) fn asked(&self, query: &Query) -> Asked {
        let mut asked = Asked::default();
        for question in &query.questions {
            let requested = self.requested(question);
            if question.qclass().to_int() & UNICAST_RESPONSE != 0 {
                asked.alone |= requested;
            } else {
                asked.everybody |= requested;
            }
        }
        // Known-answer suppression: skip records that the sender has cached with at least half of their TTL left (RFC 6762,
        // section 7.1).
        let known = query.known.iter();
        for known in known.filter(|known| known.ttl().as_secs() >= TTL_SECONDS / 2) {
            let own = self.records.iter();
            let mut own = own.map(|(name, data)| name == known.owner() && data == known.data());
            if let Some(at) = own.position(|is_known| is_known) {
                asked.alone &= !(1 << at);
                asked.everybody &= !(1 << at);
            }
        }
        asked
    }

    /// Builds a multicast DNS response. If `resolver` is given, builds a legacy unicast response, which must echo the question.
    pub(super) fn answer(&self, records: Records, resolver: Option<&Query>) -> Vec<u8> {
        // The packet has capacity for all of these entries, so adding them cannot fail.
        let mut response = start_message(PACKET_BYTES_MAX);
        let header = response.header_mut();
        header.set_id(resolver.map_or(0, |query| query.id));
        header.set_qr(true);
        header.set_aa(true);
        let asked = resolver.iter().flat_map(|query| &query.questions);
        let answered = asked.filter(|question| self.requested(question) & records != 0);
        for question in answered.take(REPEATED_MAX) {
            let _ = response.push(question);
        }
        let (mut response, mut additional) = (response.answer(), Vec::new());
        let first = records.trailing_zeros() as usize;
        for (at, (name, data)) in self.records.iter().enumerate().skip(first) {
            let is_unique = *name == self.instance;
            let (class, ttl) = match resolver {
                Some(_) => (Class::IN, LEGACY_TTL_SECONDS),
                // Set the cache-flush bit on records that are unique to this node.
                None if is_unique => (
                    Class::from_int(Class::IN.to_int() | CACHE_FLUSH),
                    TTL_SECONDS,
                ),
                None => (Class::IN, TTL_SECONDS),
            };
            let record = (name, class, Ttl::from_secs(ttl), data);
            if records & 1 << at != 0 {
                let _ = response.push(record);
            } else if is_unique {
                additional.push(record);
            }
        }
        let mut response = response.additional();
        for record in additional {
            let _ = response.push(record);
        }
        response.finish()
    }

    /// Extracts the service's other instances from a response, with their addresses where available.
    pub(super) fn hear(&self, response: &[Record]) -> Vec<(Name, Option<SocketAddr>)> {
        // If a host has several addresses, prefer this node's own address family.
        let is_preferred = |ip: IpAddr| ip.is_ipv4() == self.addr.is_ipv4();
        let mut addresses = HashMap::new();
        for record in response {
            if let Data::Address(ip) = *record.data()
                && is_usable(ip)
            {
                let known = addresses.entry(record.owner()).or_insert(ip);
                if is_preferred(ip) && !is_preferred(*known) {
                    *known = ip;
                }
            }
        }
        let is_other = |name: &Name| {
            *name != self.instance && *name != self.name && name.ends_with(&self.name)
        };
        let heard = response.iter().filter_map(|record| match record.data() {
            Data::Pointer(instance) if *record.owner() == self.name && is_other(instance) => {
                Some((instance.clone(), None))
            }
            Data::Service(srv) if is_other(record.owner()) && srv.port() != 0 => {
                let addr = addresses.get(srv.target());
                let addr = addr.map(|ip| SocketAddr::new(*ip, srv.port()));
                Some((record.owner().clone(), addr))
            }
            _ => None,
        });
        heard.collect()
    }
}

/// Whether a node can be joined at this address. A link-local IPv6 address needs a zone, which the gossip protocol cannot carry.
fn is_usable(ip: IpAddr) -> bool {
    let link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !ip.is_unspecified() && !ip.is_multicast() && !link_local
}

/// Builds a query for as many of `names` as fit in one packet.
pub(super) fn questions<'a>(names: impl Iterator<Item = &'a Name>, rtype: Rtype) -> Vec<u8> {
    let mut query = start_message(QUESTIONS_BYTES_MAX);
    for name in names {
        // A shorter name may still fit after this one has failed.
        let _ = query.push((name, rtype));
    }
    query.finish()
}
