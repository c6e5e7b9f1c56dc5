//! Parsing of DNS queries, and the size limits for their responses.

use domain::base::Header;
use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder};

use super::{AMPLIFICATION_FACTOR_MAX, DnsQuerySource, PACKET_BYTES_MAX};
use crate::util::lossless;
use crate::wire::dns::{MessageReader, Question, begin_message, labels};

/// Maximum UDP response size for a client without EDNS, in bytes (RFC 1035, section 2.3.4).
const NON_EDNS_RESPONSE_BYTES_MAX: usize = 512;
/// Maximum UDP response size for a local client, in bytes. This is the largest possible UDP
/// payload.
const LOCAL_RESPONSE_BYTES_MAX: usize = 65_507;
/// Size of the OPT record that advertises the UDP payload size (EDNS, RFC 6891), in bytes.
const OPT_RECORD_BYTES: usize = 11;

/// A DNS query with a single question, reduced to the fields that the response depends on.
#[derive(Debug)]
pub(super) struct DnsRequest {
    header: Header,
    pub(super) question: Question,
    /// The client's advertised UDP payload size, if it uses EDNS.
    edns_payload_bytes_max: Option<u16>,
}

impl DnsRequest {
    /// Parses a query. Returns `None` for responses and malformed messages, which are ignored.
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let (header_section, mut reader) = MessageReader::new(message)?;
        let header = *header_section.header();
        // The QR bit marks a response, and QDCOUNT is the number of questions.
        if header.qr() || header_section.counts().qdcount() != 1 {
            return None;
        }
        let question = reader.read_question()?;
        // In a query, the OPT record directly follows the question. Its class field holds the
        // client's UDP payload size.
        let opt_record = reader
            .read_record()
            .filter(|record| record.rtype() == Rtype::OPT);
        Some(Self {
            header,
            question,
            edns_payload_bytes_max: opt_record.map(|opt_record| opt_record.class().to_int()),
        })
    }

    /// Returns the queried name in lowercase dotted form.
    pub(super) fn lowercase_name(&self) -> String {
        let labels: Vec<&[u8]> = labels(self.question.qname()).collect();
        lossless::from_bytes(&labels.join(&b'.')).to_ascii_lowercase()
    }

    /// Checks that the opcode and class are supported, and otherwise returns the response code to
    /// send.
    pub(super) fn check_supported(&self) -> Result<(), Rcode> {
        match (self.header.opcode(), self.question.qclass()) {
            (Opcode::QUERY, Class::IN | Class::ANY) => Ok(()),
            (Opcode::QUERY, _) => Err(Rcode::REFUSED),
            _ => Err(Rcode::NOTIMP),
        }
    }

    /// Whether the query requests records of this type.
    pub(super) fn wants_type(&self, rtype: Rtype) -> bool {
        [rtype, Rtype::ANY].contains(&self.question.qtype())
    }

    /// Whether the query is non-recursive, meaning that the sender treats this server as
    /// authoritative.
    pub(super) fn is_non_recursive(&self) -> bool {
        // RD is the "recursion desired" flag.
        !self.header.rd()
    }

    /// Returns the maximum response size for a query of `query_len` bytes.
    pub(super) fn response_bytes_max(&self, query_len: usize, source: DnsQuerySource) -> usize {
        let client_bytes_max = self
            .edns_payload_bytes_max
            .map_or(NON_EDNS_RESPONSE_BYTES_MAX, usize::from);
        let client_bytes_max = client_bytes_max.max(NON_EDNS_RESPONSE_BYTES_MAX);
        match source {
            DnsQuerySource::Tcp => u16::MAX.into(),
            DnsQuerySource::LocalUdp => client_bytes_max.min(LOCAL_RESPONSE_BYTES_MAX),
            DnsQuerySource::RemoteUdp => client_bytes_max
                .min(PACKET_BYTES_MAX)
                .min(query_len * AMPLIFICATION_FACTOR_MAX),
        }
    }

    /// Starts a response with no records, and also returns the number of bytes that are available
    /// for records. Complete the response with [`finish_response`](Self::finish_response).
    pub(super) fn begin_response(&self, bytes_max: usize) -> (AnswerBuilder<Vec<u8>>, usize) {
        let bytes_max = match self.edns_payload_bytes_max {
            Some(_) => bytes_max.saturating_sub(OPT_RECORD_BYTES),
            None => bytes_max,
        };
        let mut response = begin_message(bytes_max);
        let header = response.header_mut();
        header.set_id(self.header.id());
        header.set_qr(true);
        header.set_opcode(self.header.opcode());
        header.set_rd(self.header.rd());
        // The question is omitted if it does not fit. That can happen only if the query used
        // compression pointers, which make the name longer when it is expanded.
        let _ = response.push(&self.question);
        let available_bytes = bytes_max.saturating_sub(response.as_slice().len());
        (response.answer(), available_bytes)
    }

    /// Completes a response. If the client uses EDNS, an OPT record advertises this server's UDP
    /// payload size.
    pub(super) fn finish_response(&self, mut response: AdditionalBuilder<Vec<u8>>) -> Vec<u8> {
        if self.edns_payload_bytes_max.is_some() {
            // `begin_response` has reserved the space, so this cannot fail.
            response.clear_push_limit();
            let _ = response.opt(|opt| {
                opt.set_udp_payload_size(PACKET_BYTES_MAX as u16);
                Ok(())
            });
        }
        response.finish()
    }
}
