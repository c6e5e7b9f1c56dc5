//! The DNS message types that member lookups and multicast DNS share. The `domain` crate implements
//! the wire format (RFC 1035).
//!
//! Messages are untrusted, so the cost of a message must be linear in its size. `domain` limits the
//! length and the number of compression pointers of each name, and the [`MessageReader`] parses
//! only as many entries as its caller requests, regardless of the counts in the header. Automatic
//! name compression is not used, because it searches the message for every name. Instead, a caller
//! that knows the offset of an earlier name refers to it with a [`CompressedRecord`].

#[cfg(test)]
mod tests;

use std::net::IpAddr;

use domain::base::iana::{Class, Rtype};
use domain::base::message_builder::QuestionBuilder;
use domain::base::name::{Label, NameBuilder};
use domain::base::rdata::ComposeRecordData;
use domain::base::record::ComposeRecord;
use domain::base::wire::{Compose, Composer};
use domain::base::{
    HeaderSection, Message, MessageBuilder, ParsedRecord, RecordData, ToName, Ttl,
    UnknownRecordData,
};
use domain::dep::octseq::Parser;
use domain::rdata::{A, Aaaa, Ptr, Srv};

/// An uncompressed domain name. Names preserve case but compare case-insensitively.
pub type Name = domain::base::Name<Vec<u8>>;
/// A question that owns its name.
pub type Question = domain::base::Question<Name>;
/// A resource record that owns its name and data.
pub type Record = domain::base::Record<Name, Rdata>;

/// Maximum length of an uncompressed name in wire format, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a label, in bytes.
pub const LABEL_BYTES_MAX: usize = Label::MAX_LEN;
/// The top two bits of a compression pointer. The other 14 bits are the offset of the name.
const COMPRESSION_POINTER_MASK: u16 = 0xc000;

/// Builds a name from labels. Returns `None` if a label is empty or too long, or if the whole name
/// is too long.
pub fn name_from_labels<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Name> {
    let mut builder = NameBuilder::new_vec();
    for label in labels {
        // Check both conditions here, because `NameBuilder` silently skips an empty label and does
        // not count the length byte of a new label. The comparison leaves one byte for the root
        // label.
        if label.is_empty() || builder.len() + 1 + label.len() >= NAME_BYTES_MAX {
            return None;
        }
        builder.append_label(label).ok()?;
    }
    builder.into_name().ok()
}

/// Parses a dotted name. Unlike in a zone file, every character other than a dot is literal.
pub fn name_from_text(dotted_name: &str) -> Option<Name> {
    name_from_labels(dotted_name.split('.').map(str::as_bytes))
}

/// The labels of a name, without the empty root label.
pub fn labels(name: &Name) -> impl Iterator<Item = &[u8]> {
    name.iter()
        .filter(|label| !label.is_root())
        .map(Label::as_slice)
}

/// The data (RDATA) of a resource record. This type replaces the `domain` crate's enums, which
/// would link the code for every record type into the binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Rdata {
    /// A or AAAA.
    Address(IpAddr),
    /// A pointer to another name, such as a DNS-SD instance.
    Ptr(Name),
    /// The location of a service (RFC 2782).
    Srv(Srv<Name>),
    /// Any other record type, with its raw data.
    Other(Rtype, Vec<u8>),
}

impl Rdata {
    /// Creates TXT data. A text longer than 255 bytes is split into several strings, which clients
    /// concatenate.
    pub fn text(text: &[u8]) -> Self {
        let mut rdata = Vec::new();
        for chunk in text.chunks(u8::MAX.into()) {
            rdata.push(chunk.len() as u8);
            rdata.extend(chunk);
        }
        Self::Other(Rtype::TXT, rdata)
    }

    /// Parses the data of a record. Returns `None` if the data is malformed for the record's type.
    fn parse(record: &ParsedRecord<'_, [u8]>) -> Option<Self> {
        // `to_record` returns an error for malformed data and `Ok(None)` for another type, hence
        // the double `?`.
        Some(match record.rtype() {
            Rtype::A => {
                let data = record.to_record::<A>().ok()??.into_data();
                Self::Address(data.addr().into())
            }
            Rtype::AAAA => {
                let data = record.to_record::<Aaaa>().ok()??.into_data();
                Self::Address(data.addr().into())
            }
            Rtype::PTR => {
                let data = record.to_record::<Ptr<_>>().ok()??.into_data();
                Self::Ptr(data.ptrdname().to_name())
            }
            Rtype::SRV => {
                let srv = record.to_record::<Srv<_>>().ok()??.into_data();
                Self::Srv(Srv::new(
                    srv.priority(),
                    srv.weight(),
                    srv.port(),
                    srv.target().to_name(),
                ))
            }
            rtype => {
                let record = record.to_record::<UnknownRecordData<_>>().ok()??;
                Self::Other(rtype, record.data().data().to_vec())
            }
        })
    }
}

impl RecordData for Rdata {
    fn rtype(&self) -> Rtype {
        match self {
            Self::Address(IpAddr::V4(_)) => Rtype::A,
            Self::Address(IpAddr::V6(_)) => Rtype::AAAA,
            Self::Ptr(_) => Rtype::PTR,
            Self::Srv(_) => Rtype::SRV,
            Self::Other(rtype, _) => *rtype,
        }
    }
}

/// Names in record data are never compressed.
impl ComposeRecordData for Rdata {
    fn rdlen(&self, _compress: bool) -> Option<u16> {
        match self {
            Self::Address(IpAddr::V4(ip)) => A::new(*ip).rdlen(false),
            Self::Address(IpAddr::V6(ip)) => Aaaa::new(*ip).rdlen(false),
            Self::Ptr(name) => Ptr::new(name).rdlen(false),
            Self::Srv(srv) => srv.rdlen(false),
            Self::Other(_, rdata) => rdata.len().try_into().ok(),
        }
    }

    fn compose_rdata<T: Composer + ?Sized>(&self, target: &mut T) -> Result<(), T::AppendError> {
        match self {
            Self::Address(IpAddr::V4(ip)) => A::new(*ip).compose_rdata(target),
            Self::Address(IpAddr::V6(ip)) => Aaaa::new(*ip).compose_rdata(target),
            Self::Ptr(name) => ToName::compose(name, target),
            Self::Srv(srv) => srv.compose_rdata(target),
            Self::Other(_, rdata) => target.append_slice(rdata),
        }
    }

    fn compose_canonical_rdata<T: Composer + ?Sized>(
        &self,
        target: &mut T,
    ) -> Result<(), T::AppendError> {
        match self {
            Self::Ptr(name) => name.compose_canonical(target),
            Self::Srv(srv) => srv.compose_canonical_rdata(target),
            Self::Address(_) | Self::Other(..) => self.compose_rdata(target),
        }
    }
}

/// A sequential message parser. Once a method returns `None`, the rest of the message cannot be
/// parsed.
#[derive(Debug)]
pub struct MessageReader<'a>(Parser<'a, [u8]>);

impl<'a> MessageReader<'a> {
    /// Parses the header, and returns a reader for the entries after it.
    pub fn new(message: &'a [u8]) -> Option<(HeaderSection, Self)> {
        let header = Message::from_slice(message).ok()?.header_section();
        let mut parser = Parser::from_ref(message);
        parser.seek(size_of::<HeaderSection>()).ok()?;
        Some((header, Self(parser)))
    }

    /// Parses the next entry as a question.
    pub fn read_question(&mut self) -> Option<Question> {
        let question = domain::base::Question::parse(&mut self.0).ok()?;
        Some(Question::new(
            question.qname().to_name(),
            question.qtype(),
            question.qclass(),
        ))
    }

    /// Parses the next entry as a record.
    pub fn read_record(&mut self) -> Option<Record> {
        let record = ParsedRecord::parse(&mut self.0).ok()?;
        let rdata = Rdata::parse(&record)?;
        Some(Record::new(
            record.owner().to_name(),
            record.class(),
            record.ttl(),
            rdata,
        ))
    }
}

/// Starts a message. Adding an entry fails, and changes nothing, if the message would exceed
/// `bytes_max`.
pub fn begin_message(bytes_max: usize) -> QuestionBuilder<Vec<u8>> {
    let mut message = MessageBuilder::new_vec();
    // The builder's limit is exclusive.
    message.set_push_limit(bytes_max + 1);
    message.question()
}

/// A record of class IN whose owner is a compression pointer to a name earlier in the message.
#[derive(Debug)]
pub struct CompressedRecord<'a> {
    pointer: u16,
    ttl: Ttl,
    rdata: &'a Rdata,
}

impl<'a> CompressedRecord<'a> {
    /// Creates a record for the name at `owner_offset`. Returns `None` if a pointer cannot reach
    /// that far.
    pub fn new(owner_offset: usize, ttl: Ttl, rdata: &'a Rdata) -> Option<Self> {
        let offset = u16::try_from(owner_offset).ok()?;
        if offset & COMPRESSION_POINTER_MASK != 0 {
            return None;
        }
        Some(Self {
            pointer: COMPRESSION_POINTER_MASK | offset,
            ttl,
            rdata,
        })
    }

    /// Length of a record with this data in wire format, in bytes.
    pub fn encoded_len(rdata: &Rdata) -> usize {
        // The pointer (2 bytes), type (2), class (2), TTL (4) and data length (2).
        const RECORD_HEADER_BYTES: usize = 12;
        RECORD_HEADER_BYTES + usize::from(rdata.rdlen(false).unwrap_or(u16::MAX))
    }
}

impl ComposeRecord for CompressedRecord<'_> {
    fn compose_record<T: Composer + ?Sized>(&self, target: &mut T) -> Result<(), T::AppendError> {
        self.pointer.compose(target)?;
        self.rdata.rtype().compose(target)?;
        Class::IN.compose(target)?;
        self.ttl.compose(target)?;
        self.rdata.compose_len_rdata(target)
    }
}
