//! Parsing of DNS queries, and the size limits for their responses.

use domain::base::Header;
use domain::base::iana::{Class, Opcode, OptRcode, Rtype};
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder};

use super::{AMPLIFICATION_FACTOR_MAX, DnsQuerySource, PACKET_BYTES_MAX};
use crate::util::lossless;
use crate::wire::dns::{MessageReader, Name, Question, begin_message, labels};

/// Maximum UDP response size for a client without EDNS, in bytes (RFC 1035, section 2.3.4).
const NON_EDNS_RESPONSE_BYTES_MAX: usize = 512;
/// Maximum UDP response size for a local client, in bytes. This is the largest possible UDP
/// payload.
const LOCAL_RESPONSE_BYTES_MAX: usize = 65_507;
/// Size of the OPT record that advertises the UDP payload size (EDNS, RFC 6891), in bytes.
const OPT_RECORD_BYTES: usize = 11;

/// A DNS request, reduced to the fields that the response depends on.
#[derive(Debug)]
pub(super) struct DnsRequest {
    header: Header,
    /// Only a request with an unsupported opcode can lack a question.
    question: Option<Question>,
    edns: Option<Edns>,
}

/// The parameters of a client that uses EDNS.
#[derive(Debug, Clone, Copy)]
struct Edns {
    version: u8,
    /// The client's advertised UDP payload size.
    payload_bytes_max: u16,
}

impl Edns {
    /// Reads the next record. Returns `None` unless it is an OPT record.
    fn read(reader: &mut MessageReader<'_>) -> Option<Self> {
        let record = reader.read_record()?;
        if record.rtype() != Rtype::OPT {
            return None;
        }
        // An OPT record reuses the TTL and class fields (RFC 6891, section 6.1.2).
        let [_, version, _, _] = record.ttl().as_secs().to_be_bytes();
        Some(Self {
            version,
            payload_bytes_max: record.class().to_int(),
        })
    }
}

impl DnsRequest {
    /// Parses a request. Returns `None` for responses and malformed queries, which are ignored.
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let (header_section, mut reader) = MessageReader::new(message)?;
        let header = *header_section.header();
        // The QR bit marks a response.
        if header.qr() {
            return None;
        }
        let question = match header_section.counts().qdcount() {
            1 => reader.read_question(),
            _ => None,
        };
        // With another opcode, anything may follow the header (RFC 8906, section 3.1.4).
        if question.is_none() && header.opcode() == Opcode::QUERY {
            return None;
        }
        Some(Self {
            header,
            question,
            // In a query, the OPT record directly follows the question.
            edns: Edns::read(&mut reader),
        })
    }

    /// Returns the queried name.
    pub(super) fn name(&self) -> Option<&Name> {
        self.question.as_ref().map(Question::qname)
    }

    /// Returns the queried name in lowercase dotted form.
    pub(super) fn lowercase_name(&self) -> String {
        let labels: Vec<&[u8]> = self.name().into_iter().flat_map(labels).collect();
        lossless::from_bytes(&labels.join(&b'.')).to_ascii_lowercase()
    }

    /// Checks that the opcode, EDNS version and class are supported, and otherwise returns the
    /// response code to send.
    pub(super) fn check_supported(&self) -> Result<(), OptRcode> {
        if self.header.opcode() != Opcode::QUERY {
            return Err(OptRcode::NOTIMP);
        }
        if self.edns.is_some_and(|edns| edns.version > 0) {
            return Err(OptRcode::BADVERS);
        }
        match self.question.as_ref().map(Question::qclass) {
            Some(Class::IN | Class::ANY) => Ok(()),
            _ => Err(OptRcode::REFUSED),
        }
    }

    /// Whether the query requests records of this type.
    pub(super) fn wants_type(&self, rtype: Rtype) -> bool {
        let question = self.question.as_ref();
        question.is_some_and(|question| [rtype, Rtype::ANY].contains(&question.qtype()))
    }

    /// Whether the query is non-recursive, meaning that the sender treats this server as
    /// authoritative.
    pub(super) fn is_non_recursive(&self) -> bool {
        // RD is the "recursion desired" flag.
        !self.header.rd()
    }

    /// Returns the maximum response size for a query of `query_len` bytes.
    pub(super) fn response_bytes_max(&self, query_len: usize, source: DnsQuerySource) -> usize {
        if self.check_supported().is_err() {
            return query_len;
        }
        let client_bytes_max = match self.edns {
            Some(edns) => usize::from(edns.payload_bytes_max).max(NON_EDNS_RESPONSE_BYTES_MAX),
            None => NON_EDNS_RESPONSE_BYTES_MAX,
        };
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
        let bytes_max = match self.edns {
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
        if let Some(question) = &self.question {
            let _ = response.push(question);
        }
        let available_bytes = bytes_max.saturating_sub(response.as_slice().len());
        (response.answer(), available_bytes)
    }

    /// Completes a response. If the client uses EDNS, an OPT record advertises this server's UDP
    /// payload size, and holds the upper bits of `rcode`.
    pub(super) fn finish_response(
        &self,
        mut response: AdditionalBuilder<Vec<u8>>,
        rcode: OptRcode,
    ) -> Vec<u8> {
        response.header_mut().set_rcode(rcode.rcode());
        if self.edns.is_some() {
            // `begin_response` has reserved the space, so this cannot fail.
            response.clear_push_limit();
            let _ = response.opt(|opt| {
                opt.set_udp_payload_size(PACKET_BYTES_MAX as u16);
                opt.set_rcode(rcode);
                Ok(())
            });
        }
        response.finish()
    }
}
