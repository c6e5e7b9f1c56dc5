//! The search for the records that answer a question.
//!
//! Most questions must be compared with every member, which takes many milliseconds in a large
//! cluster. A scan therefore works on a snapshot of the member list, and yields when its time slice
//! ends.

use std::collections::HashSet;
use std::net::IpAddr;
use std::task::Poll;

use domain::base::RecordData;
use domain::base::iana::{OptRcode, Rtype};
use domain::rdata::Srv;

use super::name::{self, NameMatch, NameTarget, QuestionName};
use super::qualified_name;
use super::request::DnsRequest;
use crate::cluster::serf::{Readiness, Serf};
use crate::model::{Member, MemberStatus};
use crate::util::lossless;
use crate::util::time_slice::TimeSlice;
use crate::wire::dns::{CompressedRecord, Rdata, name_from_text};

/// The priority of every SRV record. No member is preferred over another (RFC 2782).
const SRV_PRIORITY: u16 = 1;

/// The weight of every SRV record. Equal weights make clients spread their load evenly.
const SRV_WEIGHT: u16 = 1;

/// The answer to a question: the records that fit, and the facts that determine the response
/// header.
#[derive(Debug, Default)]
pub(super) struct LookupAnswer {
    /// Whether the name exists, even if it has no records of the requested type. If not, the
    /// response is NXDOMAIN.
    pub(super) name_exists: bool,
    /// Whether any member has a service-specific port tag. If so, members that have only the
    /// generic `port` tag are excluded.
    has_service_specific_port: bool,
    /// Records, each with the address of its member.
    pub(super) records: Vec<(Rdata, IpAddr)>,
    /// Whether the records were truncated. The selection is deterministic, so that a load balancer
    /// that does not retry over TCP sees a stable set of servers.
    pub(super) is_truncated: bool,
}

/// Collects the requested records of live members.
#[derive(Debug)]
pub(super) struct MemberScan {
    question_name: QuestionName,
    unvisited_members: std::vec::IntoIter<Member>,
    answer: LookupAnswer,
    /// The space for records in the response, in bytes, and how much of it is left.
    bytes_max: usize,
    remaining_bytes: usize,
    exact_match_count: usize,
    /// Deduplicates addresses, because several nodes can run on one host.
    seen_ips: HashSet<IpAddr>,
    /// Whether the answer depends on members that this node has not met yet.
    is_premature: bool,
}

impl MemberScan {
    /// Starts a scan for up to `bytes_max` bytes of records.
    pub(super) fn new(mut question_name: QuestionName, bytes_max: usize, cluster: &Serf) -> Self {
        let members = match &question_name.target {
            NameTarget::Node(pattern) if pattern.is_case_sensitive() => {
                Vec::from_iter(cluster.member(pattern.text()))
            }
            NameTarget::EmptyNonTerminal | NameTarget::Nonexistent | NameTarget::Network(_) => {
                Vec::new()
            }
            _ => cluster.members(),
        };
        question_name.resolve_alias(&members);
        let answer = LookupAnswer {
            name_exists: matches!(
                question_name.target,
                NameTarget::EmptyNonTerminal | NameTarget::Network(_)
            ),
            ..LookupAnswer::default()
        };
        Self {
            is_premature: cluster.readiness() < Readiness::ListUsable
                && question_name.depends_on_others(cluster.local_member()),
            question_name,
            unvisited_members: members.into_iter(),
            answer,
            bytes_max,
            remaining_bytes: bytes_max,
            exact_match_count: 0,
            seen_ips: HashSet::new(),
        }
    }

    /// Visits members until the answer is complete or `slice` expires.
    pub(super) fn advance(
        &mut self,
        request: &DnsRequest,
        domain: &str,
        slice: &mut TimeSlice,
    ) -> Poll<()> {
        while !self.is_answer_final()
            && let Some(member) = self.unvisited_members.next()
        {
            self.visit(request, domain, &member);
            if slice.tick().is_expired() {
                return Poll::Pending;
            }
        }
        Poll::Ready(())
    }

    const fn is_node_lookup(&self) -> bool {
        matches!(self.question_name.target, NameTarget::Node(_))
    }

    /// Whether the response is full, and the remaining members cannot change it. They can in two
    /// cases: a node lookup has to detect an ambiguous name, and a service lookup has to find any
    /// service-specific port.
    fn is_answer_final(&self) -> bool {
        self.answer.is_truncated
            && !self.is_node_lookup()
            && (self.answer.has_service_specific_port || !self.question_name.has_service())
    }

    fn visit(&mut self, request: &DnsRequest, domain: &str, member: &Member) {
        let question_name = &self.question_name;
        let answer = &mut self.answer;
        let name_match = question_name.match_member(member);
        if name_match == Some(NameMatch::Exact) && name::reserves_name(member) {
            self.exact_match_count += 1;
        }
        if name_match.is_none() || member.status != MemberStatus::Alive {
            return;
        }
        answer.name_exists = true;
        if name_match == Some(NameMatch::Subdomain) {
            return;
        }

        // Members with a port for this service take precedence over members with only the generic
        // `port` tag. The first such member therefore discards the records collected so far.
        match question_name.srv_port(member) {
            Some(port) if port.is_service_specific && !answer.has_service_specific_port => {
                answer.has_service_specific_port = true;
                answer.is_truncated = false;
                self.remaining_bytes = self.bytes_max;
                answer.records.clear();
            }
            Some(port) if !port.is_service_specific && answer.has_service_specific_port => {
                return;
            }
            _ => {}
        }

        for rdata in member_records(request, question_name, member, domain) {
            if let Rdata::Address(ip) = rdata {
                let is_new = self.seen_ips.insert(ip);
                if !is_new {
                    continue;
                }
            }
            let record_len = CompressedRecord::encoded_len(&rdata);
            if record_len > self.remaining_bytes {
                answer.is_truncated = true;
                break;
            }
            self.remaining_bytes -= record_len;
            answer
                .records
                .push((rdata, member.info.addr.to_canonical()));
        }
    }

    /// Returns the answer, or a response code if this server is not authoritative for the name.
    pub(super) fn finish(
        mut self,
        request: &DnsRequest,
    ) -> Result<(QuestionName, LookupAnswer), OptRcode> {
        // Several members' names differ only in case, so the name is ambiguous and gets no records.
        if self.is_node_lookup() && self.exact_match_count > 1 {
            self.answer.records = Vec::new();
            self.answer.is_truncated = false;
        }
        if let NameTarget::Address(ip) | NameTarget::Network(ip) = self.question_name.target
            && self.answer.records.is_empty()
            && !request.is_non_recursive()
            && !name::is_private_ip(ip)
        {
            // Refuse the query instead of returning NXDOMAIN, because another server may know this
            // public address.
            return Err(OptRcode::REFUSED);
        }
        // Resolvers would cache NXDOMAIN or a partial answer. After SERVFAIL, they keep what they
        // have, or ask another server.
        if self.is_premature {
            return Err(OptRcode::SERVFAIL);
        }
        Ok((self.question_name, self.answer))
    }
}

/// Returns a member's records that match the query.
fn member_records(
    request: &DnsRequest,
    question_name: &QuestionName,
    member: &Member,
    domain: &str,
) -> Vec<Rdata> {
    let hostname = || qualified_name(&name::member_dns_name(&member.info.name), domain);
    let mut records = Vec::new();
    if matches!(question_name.target, NameTarget::Address(_)) {
        if request.wants_type(Rtype::PTR)
            && let Some(hostname) = hostname()
        {
            records.push(Rdata::Ptr(hostname));
        }
        return records;
    }

    if request.wants_type(Rtype::SRV)
        && let Some(port) = question_name.srv_port(member)
    {
        let alias = question_name.service_alias(member);
        let alias = alias.as_deref().and_then(name_from_text);
        if let Some(target) = alias.or_else(hostname) {
            let srv = Srv::new(SRV_PRIORITY, SRV_WEIGHT, port.number, target);
            records.push(Rdata::Srv(srv));
        }
    }

    if question_name.service.is_none() {
        let address = Rdata::Address(member.info.addr.to_canonical());
        if request.wants_type(address.rtype()) {
            records.push(address);
        }
        // Omit TXT records for groups: a mix of several members' tags is meaningless, and some
        // clients interpret TXT records as settings.
        if request.wants_type(Rtype::TXT) && matches!(question_name.target, NameTarget::Node(_)) {
            for (key, value) in member.info.tags.iter() {
                records.push(tag_txt_record(key, value));
            }
        }
    }
    records
}

/// Encodes a tag as a `KEY=VALUE` TXT record (RFC 1464).
fn tag_txt_record(key: &str, value: &str) -> Rdata {
    Rdata::text(&[&*lossless::to_bytes(key), b"=", &*lossless::to_bytes(value)].concat())
}
