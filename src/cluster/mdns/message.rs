//! Multicast DNS messages: this node's records, queries for other nodes, and their responses.
//!
//! A node is the instance `NODE` of the DNS-SD service `_serf_CLUSTER._tcp.local`, with the same
//! SRV, TXT and address records that hashicorp/mdns sends (`zone.go`). The SRV record uses the
//! instance name as its target, because the hostname belongs to the host's own responder, and nodes
//! on one host may have different addresses.
//!
//! DNS ignores case, but Serf's cluster and node names do not, so these are compared as bytes.

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::{RecordData, Ttl};
use domain::rdata::Srv;

use super::{MdnsError, PACKET_BYTES_MAX};
use crate::util::lossless;
use crate::wire::dns::{
    LABEL_BYTES_MAX, MessageReader, NAME_BYTES_MAX, Name, Question, Rdata, Record, begin_message,
    labels, name_from_labels, name_from_text,
};

/// Maximum number of questions parsed per packet.
const QUESTIONS_MAX: usize = 32;
/// Maximum number of records parsed per packet.
const RECORDS_MAX: usize = 64;
/// Maximum number of questions echoed in a response. A legacy resolver sends one question, or one
/// per record type.
const ECHOED_QUESTIONS_MAX: usize = 4;
/// Maximum size of a query packet, in bytes. This fits in a single Ethernet frame.
const QUERY_BYTES_MAX: usize = 1440;
/// The unicast-response bit in a question's class (RFC 6762, section 5.4).
const UNICAST_RESPONSE_BIT: u16 = 0x8000;
/// The cache-flush bit in a record's class (RFC 6762, section 10.2).
const CACHE_FLUSH_BIT: u16 = 0x8000;
/// TTL of this node's records, in seconds, as in hashicorp/mdns.
const TTL_SECS: u32 = 120;
/// TTL in responses to legacy resolvers, which are ordinary DNS clients that query from a port
/// other than 5353. The TTL is short because they never see multicast updates (RFC 6762, section
/// 6.7).
const LEGACY_TTL_SECS: u32 = 10;
/// Priority and weight of the SRV record, as in hashicorp/mdns.
const SRV_PRIORITY: u16 = 10;
const SRV_WEIGHT: u16 = 1;

/// A bitmask of records, indexed by position in [`LocalService::records`].
pub(super) type RecordMask = u8;

/// The DNS-SD service that the local node advertises, and its records.
#[derive(Debug)]
pub(super) struct LocalService {
    /// `_serf_CLUSTER._tcp.local`.
    service_name: Name,
    /// The local node's instance name: the node name followed by the service name.
    instance_name: Name,
    /// The gossip address that the records advertise.
    addr: SocketAddr,
    /// The PTR, SRV, address, TXT and service enumeration records, each with its owner name. A
    /// querier resolves a service in this order, so a response also includes the instance records
    /// that follow a requested record.
    records: Vec<(Name, Rdata)>,
}

/// A decoded packet. The records of a response are flattened, because their section does not
/// matter.
#[derive(Debug)]
pub(super) enum MdnsMessage {
    Query(Query),
    Response(Vec<Record>),
}

/// A received query: its questions, and the answers that the querier has already cached.
#[derive(Debug)]
pub(super) struct Query {
    id: u16,
    questions: Vec<Question>,
    known_answers: Vec<Record>,
}

/// Decodes a packet, up to the limits on questions and records. Returns `None` if the packet is not
/// valid multicast DNS.
pub(super) fn decode_message(payload: &[u8]) -> Option<MdnsMessage> {
    let (header_section, mut reader) = MessageReader::new(payload)?;
    let header = header_section.header();
    let counts = header_section.counts();
    if header.opcode() != Opcode::QUERY || header.rcode() != Rcode::NOERROR {
        return None;
    }

    let question_count = usize::from(counts.qdcount());
    let mut questions = Vec::new();
    for _ in 0..question_count.min(QUESTIONS_MAX) {
        questions.push(reader.read_question()?);
    }

    let is_response = header.qr();
    // Records follow the questions, so they cannot be reached if some questions were left unparsed.
    // In a query, only the answer section matters, because it lists the known answers.
    let answer_count = usize::from(counts.ancount());
    let record_count = if question_count > QUESTIONS_MAX {
        0
    } else if is_response {
        answer_count + usize::from(counts.nscount()) + usize::from(counts.arcount())
    } else {
        answer_count
    };
    let mut records = Vec::new();
    for _ in 0..record_count.min(RECORDS_MAX) {
        records.push(reader.read_record()?);
    }

    Some(if is_response {
        MdnsMessage::Response(records)
    } else {
        MdnsMessage::Query(Query {
            id: header.id(),
            questions,
            known_answers: records,
        })
    })
}

/// Builds a cluster's service name. As in Serf, dots in the cluster name separate labels.
pub(super) fn build_service_name(cluster: &str) -> Result<Name, MdnsError> {
    // The name must leave space for an instance label of maximum length and its length byte.
    name_from_text(&format!("_serf_{cluster}._tcp.local"))
        .filter(|name| 1 + LABEL_BYTES_MAX + name.len() <= NAME_BYTES_MAX)
        .ok_or_else(|| MdnsError::InvalidServiceName(cluster.to_owned()))
}

/// Converts a node name to a label. A name over 63 bytes is truncated and suffixed with a checksum
/// to keep it unique.
fn node_label(node: &str) -> Cow<'_, str> {
    if node.len() <= LABEL_BYTES_MAX {
        return node.into();
    }
    let checksum = format!("-{:08x}", crc32fast::hash(node.as_bytes()));
    let prefix_len = node.floor_char_boundary(LABEL_BYTES_MAX - checksum.len());
    [node.get(..prefix_len).unwrap_or_default(), &checksum]
        .concat()
        .into()
}

impl LocalService {
    pub(super) fn new(cluster: &str, node: &str, addr: SocketAddr) -> Result<Self, MdnsError> {
        let invalid_name_error = || MdnsError::InvalidServiceName(cluster.to_owned());
        let service_name = build_service_name(cluster)?;
        let label = node_label(node);
        let label = lossless::to_bytes(&label);
        let instance_name = name_from_labels([&*label].into_iter().chain(labels(&service_name)));
        let instance_name = instance_name.ok_or_else(invalid_name_error)?;
        let enumeration_name =
            name_from_text("_services._dns-sd._udp.local").ok_or_else(invalid_name_error)?;
        let description = format!("Serf '{cluster}' cluster");
        let mut records = vec![
            (service_name.clone(), Rdata::Ptr(instance_name.clone())),
            (
                instance_name.clone(),
                Rdata::Srv(Srv::new(
                    SRV_PRIORITY,
                    SRV_WEIGHT,
                    addr.port(),
                    instance_name.clone(),
                )),
            ),
            (instance_name.clone(), Rdata::Address(addr.ip())),
        ];
        records.push((instance_name.clone(), Rdata::text(description.as_bytes())));
        // The record for DNS-SD service type enumeration.
        records.push((enumeration_name, Rdata::Ptr(service_name.clone())));
        Ok(Self {
            service_name,
            instance_name,
            addr,
            records,
        })
    }

    /// Builds a query for all instances of the service.
    pub(super) fn build_browse_query(&self) -> Vec<u8> {
        build_query([&self.service_name].into_iter(), Rtype::PTR)
    }

    /// Returns the local records that match the name, type and class of a question.
    fn records_matching(&self, question: &Question) -> RecordMask {
        let class = Class::from_int(question.qclass().to_int() & !UNICAST_RESPONSE_BIT);
        let mut mask = 0;
        for (index, (name, rdata)) in self.records.iter().enumerate() {
            let is_match = [Class::IN, Class::ANY].contains(&class)
                && [rdata.rtype(), Rtype::ANY].contains(&question.qtype())
                && question.qname().as_slice() == name.as_slice();
            if is_match {
                mask |= 1 << index;
            }
        }
        mask
    }

    /// Returns the local records that a query requests, except those that the querier has already
    /// cached.
    pub(super) fn requested_records(&self, query: &Query) -> RecordMask {
        let mut requested = 0;
        for question in &query.questions {
            requested |= self.records_matching(question);
        }
        // Known-answer suppression: skip records that the sender has cached with at least half of
        // their TTL left (RFC 6762, section 7.1).
        for known_answer in &query.known_answers {
            if known_answer.ttl().as_secs() < TTL_SECS / 2 {
                continue;
            }
            let position = self.records.iter().position(|(name, rdata)| {
                name == known_answer.owner() && rdata == known_answer.data()
            });
            if let Some(index) = position {
                requested &= !(1 << index);
            }
        }
        requested
    }

    /// Builds a multicast DNS response. The records in `requested_mask` go in the answer section.
    /// The instance's subsequent records go in the additional section, which saves the querier
    /// another round trip. If `legacy_query` is given, builds a legacy unicast response, which must
    /// echo the query's ID and question.
    pub(super) fn build_response(
        &self,
        requested_mask: RecordMask,
        legacy_query: Option<&Query>,
    ) -> Vec<u8> {
        // The packet has capacity for all of these entries, so adding them cannot fail.
        let mut response = begin_message(PACKET_BYTES_MAX);
        let header = response.header_mut();
        header.set_id(legacy_query.map_or(0, |query| query.id));
        header.set_qr(true);
        header.set_aa(true);

        let questions = legacy_query.iter().flat_map(|query| &query.questions);
        let matching_questions =
            questions.filter(|question| self.records_matching(question) & requested_mask != 0);
        for question in matching_questions.take(ECHOED_QUESTIONS_MAX) {
            let _ = response.push(question);
        }
        let mut response = response.answer();
        let mut additional = Vec::new();
        let first_requested_index = requested_mask.trailing_zeros() as usize;
        for (index, (name, rdata)) in self.records.iter().enumerate().skip(first_requested_index) {
            let is_instance_record = *name == self.instance_name;
            let (class, ttl) = match legacy_query {
                Some(_) => (Class::IN, LEGACY_TTL_SECS),
                // Only this node owns the instance name, so tell receivers to replace what they
                // have cached for it.
                None if is_instance_record => (
                    Class::from_int(Class::IN.to_int() | CACHE_FLUSH_BIT),
                    TTL_SECS,
                ),
                None => (Class::IN, TTL_SECS),
            };
            let record = (name, class, Ttl::from_secs(ttl), rdata);
            if requested_mask & (1 << index) != 0 {
                let _ = response.push(record);
            } else if is_instance_record {
                additional.push(record);
            }
        }

        let mut response = response.additional();
        for record in additional {
            let _ = response.push(record);
        }
        response.finish()
    }

    /// Extracts the service's other instances from a response, with their addresses where
    /// available.
    pub(super) fn extract_instances(&self, records: &[Record]) -> Vec<(Name, Option<SocketAddr>)> {
        // If a host has several addresses, prefer this node's own address family.
        let is_preferred = |ip: IpAddr| ip.is_ipv4() == self.addr.is_ipv4();
        let mut ips_by_host = HashMap::new();
        for record in records {
            if let Rdata::Address(ip) = *record.data()
                && is_joinable(ip)
            {
                let chosen_ip = ips_by_host.entry(record.owner()).or_insert(ip);
                if is_preferred(ip) && !is_preferred(*chosen_ip) {
                    *chosen_ip = ip;
                }
            }
        }

        let is_peer_instance = |name: &Name| {
            name.as_slice() != self.instance_name.as_slice()
                && *name != self.service_name
                && name.as_slice().ends_with(self.service_name.as_slice())
        };
        let instances = records.iter().filter_map(|record| match record.data() {
            Rdata::Ptr(instance)
                if *record.owner() == self.service_name && is_peer_instance(instance) =>
            {
                Some((instance.clone(), None))
            }
            Rdata::Srv(srv) if is_peer_instance(record.owner()) && srv.port() != 0 => {
                let ip = ips_by_host.get(srv.target());
                let addr = ip.map(|ip| SocketAddr::new(*ip, srv.port()));
                Some((record.owner().clone(), addr))
            }
            _ => None,
        });
        instances.collect()
    }
}

/// Whether a node can be joined at this address. A link-local IPv6 address needs a zone, which the
/// gossip protocol cannot carry.
fn is_joinable(ip: IpAddr) -> bool {
    let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    !ip.is_unspecified() && !ip.is_multicast() && !is_link_local
}

/// Builds a query for as many of `names` as fit in one packet.
pub(super) fn build_query<'a>(names: impl Iterator<Item = &'a Name>, rtype: Rtype) -> Vec<u8> {
    let mut query = begin_message(QUERY_BYTES_MAX);
    for name in names {
        // Skip a name that does not fit. A later, shorter name may still fit.
        let _ = query.push((name, rtype));
    }
    query.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_of_long_name_matches_released_format() {
        assert_eq!(node_label(&"n".repeat(64)), "n".repeat(54) + "-6de71f91");
    }
}
