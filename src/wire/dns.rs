//! The DNS wire format (RFC 1035), used for member lookups and multicast DNS.
//!
//! Messages are untrusted, and name compression lets a few bytes expand into a long name. Names are therefore length-checked
//! while being read, and callers choose how many questions and records to parse. Every operation is linear in the bytes it reads
//! or writes. In particular, the [`Writer`] does not search for names to compress: callers explicitly [point](Owner::At) to a
//! name that they wrote earlier.

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::hash::{Hash, Hasher};
use std::net::IpAddr;

/// The size of a header, in bytes. The first question follows it.
pub const HEADER_BYTES: usize = 12;
/// Maximum length of an uncompressed name in wire format, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// Maximum length of a label, in bytes.
pub const LABEL_BYTES_MAX: usize = 63;
/// Maximum number of compression pointers in a name. A legitimate name has fewer pointers than labels.
const POINTERS_MAX: usize = NAME_BYTES_MAX / 2;
/// The top two bits of a compression pointer. The other 14 bits are the offset at which the name continues.
const POINTER: u16 = 0xc000;

/// The `IN` class.
pub const INTERNET: u16 = 1;
/// The `ANY` class, valid only in questions.
pub const ANY_CLASS: u16 = 255;

/// Record types, plus the `ANY` query type.
pub mod kind {
    pub const A: u16 = 1;
    pub const SOA: u16 = 6;
    pub const PTR: u16 = 12;
    pub const TXT: u16 = 16;
    pub const AAAA: u16 = 28;
    pub const SRV: u16 = 33;
    pub const OPT: u16 = 41;
    pub const ANY: u16 = 255;
}

/// Header flag bits.
pub mod flag {
    pub const RESPONSE: u16 = 0x8000;
    pub const OPCODE: u16 = 0x7800;
    pub const AUTHORITATIVE: u16 = 0x0400;
    pub const TRUNCATED: u16 = 0x0200;
    pub const RECURSION_DESIRED: u16 = 0x0100;
    pub const RCODE: u16 = 0x000f;
}

/// A domain name in uncompressed wire format: length-prefixed labels followed by a zero byte. Names preserve case but compare
/// case-insensitively.
#[derive(Debug, Clone)]
pub struct Name(Vec<u8>);

impl Name {
    /// Builds a name from labels. Returns `None` if a label is empty or too long, or if the whole name is too long.
    pub fn new<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<Self> {
        let mut name = Vec::new();
        for label in labels {
            let length = u8::try_from(label.len()).ok();
            name.push(length.filter(|length| (1..=LABEL_BYTES_MAX as u8).contains(length))?);
            name.extend(label);
        }
        name.push(0);
        (name.len() <= NAME_BYTES_MAX).then_some(Self(name))
    }

    /// Returns the root name, which has no labels.
    pub fn root() -> Self {
        Self(vec![0])
    }

    /// Parses a dotted name, with the same limits as `new`.
    pub fn from_text(text: &str) -> Option<Self> {
        Self::new(text.split('.').map(str::as_bytes))
    }

    pub fn labels(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let (length, after) = rest.split_first().filter(|(length, _)| **length > 0)?;
            let (label, after) = after.split_at_checked((*length).into())?;
            rest = after;
            Some(label)
        })
    }

    /// Returns the name in wire format.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the length in wire format, in bytes.
    pub const fn wire_len(&self) -> usize {
        self.0.len()
    }

    /// Whether this name is a strict subdomain of `parent`.
    pub fn is_below(&self, parent: &Self) -> bool {
        let mut at = 0;
        let mut starts = self.labels().map(|label| {
            at += 1 + label.len();
            at
        });
        starts.any(|at| {
            let rest = self.0.get(at..).unwrap_or_default();
            rest.eq_ignore_ascii_case(&parent.0)
        })
    }
}

// Length bytes are at most 63, below the ASCII letters, so case folding cannot affect them.
impl PartialEq for Name {
    fn eq(&self, other: &Self) -> bool {
        self.0.eq_ignore_ascii_case(&other.0)
    }
}

impl Eq for Name {}

impl Hash for Name {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write(&self.0.to_ascii_lowercase());
    }
}

/// The data (RDATA) of a resource record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Data<'a> {
    /// A or AAAA.
    Address(IpAddr),
    /// PTR.
    Pointer(Name),
    /// SRV.
    Service {
        priority: u16,
        weight: u16,
        port: u16,
        target: Name,
    },
    /// Any other record type, with its raw data.
    Other(u16, Cow<'a, [u8]>),
}

impl Data<'_> {
    /// The type of the record.
    pub const fn kind(&self) -> u16 {
        match self {
            Self::Address(IpAddr::V4(_)) => kind::A,
            Self::Address(IpAddr::V6(_)) => kind::AAAA,
            Self::Pointer(_) => kind::PTR,
            Self::Service { .. } => kind::SRV,
            Self::Other(kind, _) => *kind,
        }
    }

    /// Returns the length in wire format, in bytes.
    pub fn wire_len(&self) -> usize {
        match self {
            Self::Address(IpAddr::V4(_)) => 4,
            Self::Address(IpAddr::V6(_)) => 16,
            Self::Pointer(name) => name.wire_len(),
            Self::Service { target, .. } => 6 + target.wire_len(),
            Self::Other(_, bytes) => bytes.len(),
        }
    }

    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Self::Address(IpAddr::V4(ip)) => out.extend(ip.octets()),
            Self::Address(IpAddr::V6(ip)) => out.extend(ip.octets()),
            Self::Pointer(name) => out.extend(&name.0),
            Self::Service {
                priority,
                weight,
                port,
                target,
            } => {
                out.extend(
                    [priority, weight, port]
                        .map(|number| number.to_be_bytes())
                        .as_flattened(),
                );
                // SRV targets must not be compressed (RFC 2782).
                out.extend(&target.0);
            }
            Self::Other(_, bytes) => out.extend(&**bytes),
        }
    }
}

/// A message header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub id: u16,
    /// See [`flag`].
    pub flags: u16,
    /// The sender's claimed number of questions, answers, authority records and additional records.
    pub counts: [u16; 4],
}

/// A question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    pub name: Name,
    pub kind: u16,
    pub class: u16,
}

/// A resource record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record<'a> {
    pub name: Name,
    pub class: u16,
    /// Time to live, in seconds.
    pub ttl: u32,
    pub data: Data<'a>,
}

/// A sequential message parser. Once a method returns `None`, the rest of the message cannot be parsed.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    message: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    pub fn new(message: &'a [u8]) -> Option<(Header, Self)> {
        let mut reader = Self { message, at: 0 };
        let header = Header {
            id: reader.number()?,
            flags: reader.number()?,
            counts: [
                reader.number()?,
                reader.number()?,
                reader.number()?,
                reader.number()?,
            ],
        };
        Some((header, reader))
    }

    pub fn question(&mut self) -> Option<Question> {
        Some(Question {
            name: self.name()?,
            kind: self.number()?,
            class: self.number()?,
        })
    }

    pub fn record(&mut self) -> Option<Record<'a>> {
        let (name, kind, class) = (self.name()?, self.number()?, self.number()?);
        let ttl = u32::from(self.number()?) << 16 | u32::from(self.number()?);
        let length = usize::from(self.number()?);
        let mut inside = self.clone();
        let bytes = self.bytes(length)?;
        let data = match kind {
            kind::A => Data::Address(IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?)),
            kind::AAAA => Data::Address(IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?)),
            kind::PTR => Data::Pointer(inside.name()?),
            kind::SRV => Data::Service {
                priority: inside.number()?,
                weight: inside.number()?,
                port: inside.number()?,
                target: inside.name()?,
            },
            _ => Data::Other(kind, bytes.into()),
        };
        Some(Record {
            name,
            class,
            ttl,
            data,
        })
    }

    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let bytes = self.message.get(self.at..)?.get(..length)?;
        self.at += length;
        Some(bytes)
    }

    fn number(&mut self) -> Option<u16> {
        let bytes = self.bytes(2)?;
        Some(u16::from_be_bytes(bytes.try_into().ok()?))
    }

    /// Reads a name, following compression pointers. Each pointer must point strictly backward, which rules out loops.
    fn name(&mut self) -> Option<Name> {
        let mut name = Vec::new();
        let mut labels = self.clone();
        let mut began = self.at;
        for pointers in 0..=POINTERS_MAX {
            let length = loop {
                let length = *labels.bytes(1)?.first()?;
                if !(1..=LABEL_BYTES_MAX as u8).contains(&length) {
                    break length;
                }
                name.push(length);
                name.extend(labels.bytes(length.into())?);
                if name.len() >= NAME_BYTES_MAX {
                    return None;
                }
            };
            let low = match length {
                0 => None,
                0xc0.. => Some(*labels.bytes(1)?.first()?),
                _ => return None,
            };
            if pointers == 0 {
                self.at = labels.at;
            }
            let Some(low) = low else {
                name.push(0);
                return Some(Name(name));
            };
            let to = usize::from(u16::from_be_bytes([length, low]) & !POINTER);
            if to >= began {
                return None;
            }
            (began, labels.at) = (to, to);
        }
        None
    }
}

/// The message section that a record belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Answer = 1,
    Authority,
    Additional,
}

/// The owner name of a record.
#[derive(Debug, Clone, Copy)]
pub enum Owner<'a> {
    Name(&'a Name),
    /// A compression pointer to the name at this offset in the message.
    At(u16),
}

/// Builds a size-limited message. Questions must be written first, followed by records in section order.
#[derive(Debug)]
pub struct Writer {
    bytes: Vec<u8>,
    bytes_max: usize,
    counts: [u16; 4],
}

impl Writer {
    /// Starts a message of at most `bytes_max` bytes.
    pub fn new(id: u16, flags: u16, bytes_max: usize) -> Self {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes.splice(
            ..4,
            [id, flags]
                .map(u16::to_be_bytes)
                .as_flattened()
                .iter()
                .copied(),
        );
        Self {
            bytes,
            bytes_max,
            counts: [0; 4],
        }
    }

    /// Returns the remaining capacity, in bytes.
    pub fn room(&self) -> usize {
        self.bytes_max.saturating_sub(self.bytes.len())
    }

    /// Adds a question. Returns whether it fits.
    pub fn question(&mut self, question: &Question) -> bool {
        let fits = question.name.wire_len() + 4 <= self.room();
        if fits {
            self.bytes.extend(&question.name.0);
            self.numbers(&[question.kind, question.class]);
            self.counts[0] += 1;
        }
        fits
    }

    /// Adds a record. Returns whether it fits.
    pub fn record(
        &mut self,
        section: Section,
        owner: Owner<'_>,
        class: u16,
        ttl: u32,
        data: &Data<'_>,
    ) -> bool {
        let length = data.wire_len();
        let fits = record_bytes(owner, data) <= self.room();
        if fits {
            match owner {
                Owner::Name(name) => self.bytes.extend(&name.0),
                Owner::At(place) => self.numbers(&[POINTER | place]),
            }
            self.numbers(&[
                data.kind(),
                class,
                (ttl >> 16) as u16,
                ttl as u16,
                length as u16,
            ]);
            data.write(&mut self.bytes);
            self.counts[section as usize] += 1;
        }
        fits
    }

    /// Returns the offset of `name`, which must end the last record, if a [pointer](Owner::At) can reach that offset.
    pub fn offset_of_trailing_name(&self, name: &Name) -> Option<u16> {
        let place = u16::try_from(self.bytes.len() - name.wire_len()).ok()?;
        (place & POINTER == 0).then_some(place)
    }

    /// Raises the size limit by `bytes`.
    pub const fn raise_limit(&mut self, bytes: usize) {
        self.bytes_max += bytes;
    }

    /// Sets flag bits in the header.
    pub fn set_flags(&mut self, flags: u16) {
        for (byte, bits) in self.bytes.iter_mut().skip(2).zip(flags.to_be_bytes()) {
            *byte |= bits;
        }
    }

    pub fn finish(mut self) -> Vec<u8> {
        let counts = self.counts.map(u16::to_be_bytes);
        self.bytes
            .splice(4..HEADER_BYTES, counts.as_flattened().iter().copied());
        self.bytes
    }

    fn numbers(&mut self, numbers: &[u16]) {
        numbers
            .iter()
            .for_each(|number| self.bytes.extend(number.to_be_bytes()));
    }
}

/// Returns the length of a record in wire format, in bytes.
pub fn record_bytes(owner: Owner<'_>, data: &Data<'_>) -> usize {
    let owner = match owner {
        Owner::Name(name) => name.wire_len(),
        Owner::At(_) => 2,
    };
    owner + 10 + data.wire_len()
}
