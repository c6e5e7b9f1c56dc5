//! Parsing of DNS queries, and the size limits for their responses.

use domain::base::Header;
use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::message_builder::{AdditionalBuilder, AnswerBuilder};

use super::{AMPLIFICATION_MAX, PACKET_BYTES_MAX, Source};
use crate::util::lossless;
use crate::wire::dns::{Question, Reader, labels, start_message};

/// Maximum UDP response size for a client without EDNS, in bytes (RFC 1035, section 2.3.4).
const PLAIN_BYTES_MAX: usize = 512;
/// Maximum UDP response size for a local client, in bytes. This is the largest possible UDP payload.
const LOCAL_BYTES_MAX: usize = 65_507;
/// Size of the OPT record that advertises the UDP payload size (EDNS, RFC 6891), in bytes.
const OPT_BYTES: usize = 11;

/// A query with a single question.
#[derive(Debug)]
pub(super) struct Request {
    header: Header,
    pub(super) question: Question,
    /// The client's advertised UDP payload size, if it uses EDNS.
    bytes_max: Option<u16>,
}

impl Request {
    /// Parses a query. Returns `None` for responses and malformed messages, which get no reply.
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let (section, mut reader) = Reader::new(message)?;
        let header = *section.header();
        if header.qr() || section.counts().qdcount() != 1 {
            return None;
        }
        let question = reader.question()?;
        // In a query, the OPT record directly follows the question.
        let options = reader
            .record()
            .filter(|record| record.rtype() == Rtype::OPT);
        Some(Self {
            header,
            question,
            bytes_max: options.map(|options| options.class().to_int()),
        })
    }

    /// Returns the queried name in lowercase dotted form.
    pub(super) fn name(&self) -> String {
        let labels: Vec<&[u8]> = labels(self.question.qname()).collect();
        lossless::from_bytes(&labels.join(&b'.')).to_ascii_lowercase()
    }

    /// Checks that the opcode and class are supported, and otherwise returns the response code to send.
    pub(super) fn check(&self) -> Result<(), Rcode> {
        match (self.header.opcode(), self.question.qclass()) {
            (Opcode::QUERY, Class::IN | Class::ANY) => Ok(()),
            (Opcode::QUERY, _) => Err(Rcode::REFUSED),
            _ => Err(Rcode::NOTIMP),
        }
    }

    /// Whether the query requests records of this type.
    pub(super) fn wants(&self, rtype: Rtype) -> bool {
        [rtype, Rtype::ANY].contains(&self.question.qtype())
    }

    /// Whether the query is non-recursive, meaning that the sender treats this server as authoritative.
    pub(super) fn is_non_recursive(&self) -> bool {
        !self.header.rd()
    }

    /// Returns the maximum response size for a query of `bytes` bytes.
    pub(super) fn answer_bytes_max(&self, bytes: usize, source: Source) -> usize {
        let taken = self.bytes_max.map_or(PLAIN_BYTES_MAX, usize::from);
        let taken = taken.max(PLAIN_BYTES_MAX);
        match source {
            Source::Stream => u16::MAX.into(),
            Source::Here => taken.min(LOCAL_BYTES_MAX),
            Source::Elsewhere => taken.min(PACKET_BYTES_MAX).min(bytes * AMPLIFICATION_MAX),
        }
    }

    /// Starts a response with no records, and also returns the number of bytes that are available for records. Complete the
    /// response with [`end`](Self::end).
    pub(super) fn begin(&self, bytes_max: usize) -> (AnswerBuilder<Vec<u8>>, usize) {
        let bytes_max = bytes_max.saturating_sub(self.bytes_max.map_or(0, |_| OPT_BYTES));
        let mut response = start_message(bytes_max);
        let header = response.header_mut();
        header.set_id(self.header.id());
        header.set_qr(true);
        header.set_opcode(self.header.opcode());
        header.set_rd(self.header.rd());
        // The question is omitted if it does not fit, which only compression pointers in the query can cause.
        let _ = response.push(&self.question);
        let available = bytes_max.saturating_sub(response.as_slice().len());
        (response.answer(), available)
    }

    /// Completes a response. If the client uses EDNS, an OPT record advertises this server's UDP payload size.
    pub(super) fn end(&self, mut response: AdditionalBuilder<Vec<u8>>) -> Vec<u8> {
        if self.bytes_max.is_some() {
            // `begin` has reserved the space, so this cannot fail.
            response.clear_push_limit();
            let _ = response.opt(|opt| {
                opt.set_udp_payload_size(PACKET_BYTES_MAX as u16);
                Ok(())
            });
        }
        response.finish()
    }
}
