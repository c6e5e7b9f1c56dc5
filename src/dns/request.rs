//! Parsing of DNS queries, and the size limits for their responses.

use super::{AMPLIFICATION_MAX, PACKET_BYTES_MAX, Source};
use crate::util::lossless;
use crate::wire::dns::{
    ANY_CLASS, Data, HEADER_BYTES, INTERNET, Name, Owner, Question, Reader, Section, Writer, flag,
    kind,
};

/// Maximum UDP response size for a client without EDNS, in bytes (RFC 1035, section 2.3.4).
const PLAIN_BYTES_MAX: usize = 512;
/// Maximum UDP response size for a local client, in bytes. This is the largest possible UDP payload.
const LOCAL_BYTES_MAX: usize = 65_507;
/// Size of the OPT record that advertises the UDP payload size (EDNS, RFC 6891), in bytes.
const OPT_BYTES: usize = 11;

/// Response codes (RCODE).
pub(super) const NAME_ERROR: u16 = 3;
const NOT_IMPLEMENTED: u16 = 4;
pub(super) const REFUSED: u16 = 5;

/// A query with a single question.
#[derive(Debug)]
pub(super) struct Request {
    id: u16,
    flags: u16,
    pub(super) question: Question,
    /// The client's advertised UDP payload size, if it uses EDNS.
    bytes_max: Option<u16>,
}

impl Request {
    /// Parses a query. Returns `None` for responses and malformed messages, which get no reply.
    pub(super) fn parse(message: &[u8]) -> Option<Self> {
        let (header, mut reader) = Reader::new(message)?;
        if header.flags & flag::RESPONSE != 0 || header.counts[0] != 1 {
            return None;
        }
        let question = reader.question()?;
        // In a query, the OPT record directly follows the question.
        let options = reader
            .record()
            .filter(|record| record.data.kind() == kind::OPT);
        Some(Self {
            id: header.id,
            flags: header.flags,
            question,
            bytes_max: options.map(|options| options.class),
        })
    }

    /// Returns the queried name in lowercase dotted form.
    pub(super) fn name(&self) -> String {
        let labels: Vec<&[u8]> = self.question.name.labels().collect();
        lossless::from_bytes(&labels.join(&b'.')).to_ascii_lowercase()
    }

    /// Checks that the opcode and class are supported, and otherwise returns the response code to send.
    pub(super) const fn check(&self) -> Result<(), u16> {
        match (self.flags & flag::OPCODE, self.question.class) {
            (0, INTERNET | ANY_CLASS) => Ok(()),
            (0, _) => Err(REFUSED),
            _ => Err(NOT_IMPLEMENTED),
        }
    }

    /// Whether the query requests records of this type.
    pub(super) const fn wants(&self, kind: u16) -> bool {
        self.question.kind == kind || self.question.kind == kind::ANY
    }

    /// Whether the query is non-recursive, meaning that the sender treats this server as authoritative.
    pub(super) const fn is_non_recursive(&self) -> bool {
        self.flags & flag::RECURSION_DESIRED == 0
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

    /// Starts a response with no records. Complete it with [`end`](Self::end).
    pub(super) fn begin(&self, bytes_max: usize) -> Writer {
        let flags = flag::RESPONSE | self.flags & (flag::OPCODE | flag::RECURSION_DESIRED);
        let end = self.bytes_max.map_or(0, |_| OPT_BYTES);
        let mut answer = Writer::new(self.id, flags, bytes_max.saturating_sub(end));
        answer.question(&self.question);
        answer
    }

    /// Appends an OPT record that advertises our UDP payload size, if the client uses EDNS.
    pub(super) fn end(&self, answer: &mut Writer) {
        if self.bytes_max.is_some() {
            answer.raise_limit(OPT_BYTES);
            let none = Data::Other(kind::OPT, (&[]).into());
            let (root, bytes_max) = (Name::root(), PACKET_BYTES_MAX as u16);
            answer.record(Section::Additional, Owner::Name(&root), bytes_max, 0, &none);
        }
    }
}

/// A compression pointer to the question's name.
pub(super) const ASKED: Owner<'static> = Owner::At(HEADER_BYTES as u16);
