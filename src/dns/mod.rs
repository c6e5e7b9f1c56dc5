//! A sans-I/O authoritative DNS server that provides service discovery for cluster members.
//!
//! | Name | Resolves to |
//! |---|---|
//! | `NAME.node.serf` | the member with this name |
//! | `VALUE.KEY.tag.serf` | members whose tag KEY has the value VALUE, such as `web.role.tag.serf` |
//! | `all.serf`, `self.serf` | all members; this node |
//! | `4.3.2.1.in-addr.arpa` | members at this address |
//!
//! Responses include only alive members, in random order. A and AAAA records hold their addresses, and TXT records
//! hold their tags. SRV records take the port from the `port` tag, or from `port_http` if the name is prefixed with
//! `_http._tcp.`. With such a prefix, members that have ports only for other services are excluded. The `name` module
//! describes how names are encoded.
//!
//! The server is not a recursive resolver, and refuses names outside its domain. A reverse lookup that matches no
//! member returns NXDOMAIN if the address is private or the query is non-recursive, as it is when a resolver has
//! delegated the network to this server. Any other such lookup is refused, because another server may know the address.
//!
//! A query scans all members unless the index can resolve it. Records that do not fit are omitted and the response is
//! marked as truncated, so that resolvers retry over TCP. To limit reflection attacks with spoofed source addresses, a
//! UDP response to another host is at most [`AMPLIFICATION_FACTOR_MAX`] times the size of the query.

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

use self::index::{MemberCandidates, MemberNameIndex};
use self::name::{NameMatch, NameTarget, QuestionName};
use self::request::DnsRequest;
use crate::cluster::Cluster;
use crate::model::{InvalidField, InvalidValue, Member, MemberStatus};
use crate::sessions::{SessionId, Sessions};
use crate::util::lossless;
use crate::wire::dns::{CompressedRecord, Name, Rdata, labels, name_from_labels, name_from_text};

/// Maximum UDP payload size in either direction, in bytes. This avoids fragmentation on typical paths (DNS Flag Day
/// 2020).
pub const PACKET_BYTES_MAX: usize = 1232;
/// Maximum ratio of response size to query size for UDP responses to other hosts.
pub const AMPLIFICATION_FACTOR_MAX: usize = 8;
/// Maximum length of the domain, in bytes. The rest of a name's 255 bytes is left for the member's name.
const DOMAIN_BYTES_MAX: usize = 100;
/// The SOA refresh, retry and expire times. They only matter to secondary servers, and this zone has none.
const SOA_REFRESH_RETRY_EXPIRE: Ttl = Ttl::HOUR;
/// The priority of every SRV record. No member is preferred over another (RFC 2782).
const SRV_PRIORITY: u16 = 1;

/// The weight of every SRV record. Equal weights make clients spread their load evenly.
const SRV_WEIGHT: u16 = 1;

/// Offset of the question's name in a message. Answer records point there instead of repeating the name.
const QUESTION_OFFSET: usize = size_of::<HeaderSection>();

/// The transport and sender of a query, which determine the maximum response size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsQuerySource {
    /// A query over TCP, whose source address cannot be spoofed.
    Tcp,
    /// A query over UDP from the local host. Remote senders cannot spoof these addresses.
    LocalUdp,
    /// A query over UDP from another host, with a source address that may be spoofed.
    RemoteUdp,
}

/// An authoritative DNS server for cluster members. The server keeps no zone data, and builds every response from the
/// cluster's current member list.
#[derive(Debug)]
pub struct DnsServer {
    /// The zone that this server is authoritative for, in lowercase and without a trailing dot.
    domain: String,
    /// How long resolvers may cache a response, whether positive or negative.
    ttl: Ttl,
    /// Shuffles the records of each response, to spread load across members.
    rng: StdRng,
    name_index: MemberNameIndex,
}

impl DnsServer {
    /// Creates a server for `domain`. Resolvers may cache responses for `ttl_secs` seconds, and `rng` shuffles the
    /// members.
    ///
    /// # Errors
    /// Fails if `domain` is not a valid domain name.
    pub fn new(domain: &str, ttl_secs: u32, rng: StdRng) -> Result<Self, InvalidField> {
        let domain = domain.strip_suffix('.').unwrap_or(domain);
        if domain.len() > DOMAIN_BYTES_MAX || !name::is_valid_hostname(domain) {
            let reason = InvalidValue::MalformedDomain {
                domain: domain.to_owned(),
                bytes_max: DOMAIN_BYTES_MAX,
            };
            return Err(InvalidField::new("dns_domain", reason));
        }
        let domain = domain.to_ascii_lowercase();
        Ok(Self {
            domain,
            ttl: Ttl::from_secs(ttl_secs),
            rng,
            name_index: MemberNameIndex::default(),
        })
    }

    /// Handles the next length-prefixed message from a TCP client. Returns the number of bytes consumed, or `None`
    /// if the message is incomplete or invalid. An invalid message also closes the connection.
    pub(crate) fn process_input<C: Cluster + ?Sized>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &C,
        id: SessionId,
        input: &[u8],
    ) -> Option<usize> {
        let (length_prefix, after_prefix) = input.split_first_chunk()?;
        let message = after_prefix.get(..u16::from_be_bytes(*length_prefix).into())?;
        let Some(response) = self.respond(message, DnsQuerySource::Tcp, cluster) else {
            sessions.connections.close(id);
            return None;
        };
        // This cannot fail, because only RPC and HTTP clients count toward the client limit.
        let _ = sessions.connections.record_authorized_request(id);
        sessions.connections.append(id, |out| {
            out.extend((response.len() as u16).to_be_bytes());
            out.extend(response);
        });
        Some(length_prefix.len() + message.len())
    }

    /// Returns the response to a message, or `None` if the message is not a valid query.
    pub fn respond<C: Cluster + ?Sized>(
        &mut self,
        message: &[u8],
        source: DnsQuerySource,
        cluster: &C,
    ) -> Option<Vec<u8>> {
        let request = DnsRequest::parse(message)?;
        let bytes_max = request.response_bytes_max(message.len(), source);
        Some(self.build_response(&request, bytes_max, cluster))
    }

    /// Builds the response, with as many records as fit.
    fn build_response<C: Cluster + ?Sized>(
        &mut self,
        request: &DnsRequest,
        bytes_max: usize,
        cluster: &C,
    ) -> Vec<u8> {
        let (mut response, available_bytes) = request.begin_response(bytes_max);
        let name = request.lowercase_name();
        let question_name = QuestionName::parse(&name, &self.domain, &cluster.local_member().name)
            .ok_or(Rcode::REFUSED);
        let resolution = request
            .check_supported()
            .and(question_name)
            .and_then(|question_name| {
                let answer = self.look_up(request, &question_name, available_bytes, cluster)?;
                Ok((question_name, answer))
            });
        let (question_name, answer) = match resolution {
            Ok(resolved) => resolved,
            Err(rcode) => {
                response.header_mut().set_rcode(rcode);
                return request.finish_response(response.additional());
            }
        };
        let header = response.header_mut();
        // AA marks the answer as authoritative, and TC as truncated.
        header.set_aa(true);
        header.set_tc(answer.is_truncated);
        if !answer.name_exists {
            header.set_rcode(Rcode::NXDOMAIN);
        }
        // For each SRV record, the offset of its target name in the response and the target's address. These become
        // the additional records.
        let mut srv_targets = Vec::new();
        for (rdata, member_ip) in &answer.records {
            if let Some(record) = CompressedRecord::new(QUESTION_OFFSET, self.ttl, rdata)
                && response.push(record).is_ok()
                && let Rdata::Srv(srv) = rdata
            {
                srv_targets.push((
                    response.as_slice().len() - srv.target().len(),
                    Rdata::Address(*member_ip),
                ));
            }
        }
        // A negative response is valid without its SOA record, so the record is omitted if it does not fit.
        let is_negative = answer.records.is_empty() && !answer.is_truncated;
        let mut soa = is_negative
            .then(|| {
                Some((
                    self.zone_name(request, &question_name)?,
                    self.ttl,
                    self.build_soa_rdata(cluster)?,
                ))
            })
            .flatten();
        // The SOA record belongs in the answer section if the client asked for it, and in the authority section
        // otherwise.
        let is_requested =
            |zone: &Name| request.wants_type(Rtype::SOA) && zone == request.question.qname();
        if let Some(soa) = soa.take_if(|(zone, ..)| is_requested(zone)) {
            let _ = response.push(soa);
        }
        let mut response = response.authority();
        if let Some(soa) = soa {
            let _ = response.push(soa);
        }
        // Additional records save the client further queries, but the response is complete without them.
        let mut response = response.additional();
        for (offset, address_rdata) in &srv_targets {
            let record = CompressedRecord::new(*offset, self.ttl, address_rdata);
            if record.is_none_or(|record| response.push(record).is_err()) {
                break;
            }
        }
        // The OPT record goes last, because HAProxy ignores any records after it.
        request.finish_response(response)
    }

    /// Collects the requested records of live members, up to `bytes_max` bytes. Returns a response code as the error if
    /// this server is not authoritative for the name.
    fn look_up<C: Cluster + ?Sized>(
        &mut self,
        request: &DnsRequest,
        question_name: &QuestionName,
        bytes_max: usize,
        cluster: &C,
    ) -> Result<LookupAnswer, Rcode> {
        let node_pattern = match &question_name.target {
            NameTarget::Node(pattern) => Some(pattern),
            _ => None,
        };
        let candidates = match node_pattern {
            Some(pattern) if pattern.is_case_sensitive() => {
                MemberCandidates::AtMostOne(cluster.member(pattern.text()))
            }
            Some(pattern) => self.name_index.select_candidates(pattern.text(), cluster),
            None => MemberCandidates::All,
        };
        let mut answer = LookupAnswer {
            name_exists: matches!(
                question_name.target,
                NameTarget::EmptyNonTerminal | NameTarget::Network(_)
            ),
            ..LookupAnswer::default()
        };
        let (mut exact_match_count, mut remaining_bytes) = (0, bytes_max);
        // Deduplicate addresses, because several nodes can run on one host.
        let mut seen_ips = HashSet::new();
        let mut visit_member = |member: &Member| {
            // Once the response is full, skip the remaining members. The scan must continue in two cases: a node
            // lookup has to detect an ambiguous name, and a service lookup has to find any service-specific port.
            if answer.is_truncated
                && node_pattern.is_none()
                && (answer.has_service_specific_port || !question_name.has_service())
            {
                return;
            }
            let name_match = question_name.match_member(member);
            exact_match_count += usize::from(name_match == Some(NameMatch::Exact));
            if name_match.is_none() || member.status != MemberStatus::Alive {
                return;
            }
            answer.name_exists = true;
            if name_match == Some(NameMatch::Subdomain) {
                return;
            }
            // Members with a port for this service take precedence over members with only the generic `port` tag. The
            // first such member therefore discards the records collected so far.
            match question_name.srv_port(member) {
                Some(port) if port.is_service_specific && !answer.has_service_specific_port => {
                    answer.has_service_specific_port = true;
                    answer.is_truncated = false;
                    remaining_bytes = bytes_max;
                    answer.records.clear();
                }
                Some(port) if !port.is_service_specific && answer.has_service_specific_port => {
                    return;
                }
                _ => {}
            }
            for rdata in member_records(request, question_name, member, &self.domain) {
                if matches!(rdata, Rdata::Address(ip) if !seen_ips.insert(ip)) {
                    continue;
                }
                let Some(remaining) =
                    remaining_bytes.checked_sub(CompressedRecord::encoded_len(&rdata))
                else {
                    answer.is_truncated = true;
                    break;
                };
                remaining_bytes = remaining;
                answer.records.push((rdata, member.addr.to_canonical()));
            }
        };
        match candidates {
            MemberCandidates::AtMostOne(member) => member.iter().for_each(visit_member),
            MemberCandidates::All => cluster.visit_members(&mut visit_member),
        }
        // Several members' names differ only in case, so the name is ambiguous and gets no records.
        if node_pattern.is_some() && exact_match_count > 1 {
            (answer.records, answer.is_truncated) = (Vec::new(), false);
        }
        if let NameTarget::Address(ip) | NameTarget::Network(ip) = question_name.target
            && answer.records.is_empty()
            && !request.is_non_recursive()
            && !name::is_private_ip(ip)
        {
            // Refuse the query instead of returning NXDOMAIN, because another server may know this public address.
            return Err(Rcode::REFUSED);
        }
        answer.records.shuffle(&mut self.rng);
        Ok(answer)
    }

    /// Returns the zone name for the SOA record.
    ///
    /// The agent does not know which part of the reverse tree was delegated to it, and resolvers ignore an SOA record
    /// above the delegation point. Reverse lookups therefore use the smallest network that encloses the queried name.
    fn zone_name(&self, request: &DnsRequest, question_name: &QuestionName) -> Option<Name> {
        let labels = labels(request.question.qname());
        match question_name.target {
            NameTarget::Address(_) => name_from_labels(labels.skip(1)),
            NameTarget::Network(_) => name_from_labels(labels),
            _ => qualified_name("", &self.domain),
        }
    }

    /// Returns the SOA data, which sets the negative caching TTL.
    fn build_soa_rdata<C: Cluster + ?Sized>(&self, cluster: &C) -> Option<Soa<Name>> {
        let server = qualified_name("self.", &self.domain)?;
        let mailbox = qualified_name("hostmaster.", &self.domain)?;
        let serial = Serial(cluster.members_version() as u32);
        Some(Soa::new(
            server,
            mailbox,
            serial,
            SOA_REFRESH_RETRY_EXPIRE,
            SOA_REFRESH_RETRY_EXPIRE,
            SOA_REFRESH_RETRY_EXPIRE,
            self.ttl,
        ))
    }
}

/// The answer to a question: the records that fit, and the facts that determine the response header.
#[derive(Debug, Default)]
struct LookupAnswer {
    /// Whether the name exists, even if it has no records of the requested type. If not, the response is NXDOMAIN.
    name_exists: bool,
    /// Whether any member has a service-specific port tag. If so, members that have only the generic `port` tag are
    /// excluded.
    has_service_specific_port: bool,
    /// Records, each with the address of its member.
    records: Vec<(Rdata, IpAddr)>,
    /// Whether the records were truncated. The selection is deterministic, so that a load balancer that does not retry
    /// over TCP sees a stable set of servers.
    is_truncated: bool,
}

/// Returns a member's records that match the query.
fn member_records(
    request: &DnsRequest,
    question_name: &QuestionName,
    member: &Member,
    domain: &str,
) -> Vec<Rdata> {
    let hostname = || qualified_name(&name::member_dns_name(&member.name), domain);
    let mut records = Vec::new();
    if matches!(question_name.target, NameTarget::Address(_)) {
        let hostname = hostname().filter(|_| request.wants_type(Rtype::PTR));
        records.extend(hostname.map(Rdata::Ptr));
        return records;
    }
    if request.wants_type(Rtype::SRV)
        && let Some(port) = question_name.srv_port(member)
        && let alias = question_name
            .service_alias(member)
            .as_deref()
            .and_then(name_from_text)
        && let Some(target) = alias.or_else(hostname)
    {
        records.push(Rdata::Srv(Srv::new(
            SRV_PRIORITY,
            SRV_WEIGHT,
            port.number,
            target,
        )));
    }
    if question_name.service.is_none() {
        let address = Rdata::Address(member.addr.to_canonical());
        if request.wants_type(address.rtype()) {
            records.push(address);
        }
        // Omit TXT records for tag lookups: a mix of several members' tags is meaningless, and some clients interpret
        // TXT records as settings.
        if request.wants_type(Rtype::TXT) && !matches!(question_name.target, NameTarget::Tag(..)) {
            records.extend(
                member
                    .tags
                    .iter()
                    .map(|(key, value)| tag_txt_record(key, value)),
            );
        }
    }
    records
}

/// Builds a name within the domain, or returns `None` if it would be too long.
fn qualified_name(prefix: &str, domain: &str) -> Option<Name> {
    name_from_text(&format!("{prefix}{domain}"))
}

/// Encodes a tag as a `KEY=VALUE` TXT record (RFC 1464).
fn tag_txt_record(key: &str, value: &str) -> Rdata {
    Rdata::text(&[&*lossless::to_bytes(key), b"=", &*lossless::to_bytes(value)].concat())
}
