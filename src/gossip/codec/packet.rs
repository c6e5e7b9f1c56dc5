//! Packets: the layers of a UDP datagram.
//!
//! From the outside in these are a label header, encryption, a checksum, compression, and a compound of several
//! messages. All of them are optional. A message can itself be compressed or a compound: [`Nesting`] opens those, up to
//! a depth and a total number of bytes per packet.
//!
//! Source: hashicorp/memberlist, `net.go` (`ingestPacket`, `rawSendMsgPacket`) and `util.go` (`makeCompoundMessages`).

use std::ops::RangeInclusive;

use rand::CryptoRng;
use zeroize::{Zeroizing, zeroize_bytes};

use super::encryption::DecryptError;
use super::envelope::{DecompressError, Envelope, LabelError, compress, decompress};
use super::message::{MessageType, WireError};

/// The default of [`EnvelopeConfig::packet_bytes`](super::envelope::EnvelopeConfig::packet_bytes).
pub const PACKET_BYTES_BUDGET: usize = super::envelope::PACKET_BYTES_DEFAULT;
/// The packet sizes that can be configured: from the datagram that every IPv4 host accepts, to a jumbo frame.
pub const PACKET_BYTES_RANGE: RangeInclusive<usize> = 576 - 28..=9000 - 28;
/// Largest packet that UDP can carry, in bytes.
pub const PACKET_BYTES_MAX: usize = 65_507;
/// Most bytes to which a packet can be decompressed, and all messages in it together. Serf does not compress packets that would be
/// too large for UDP.
pub const DECOMPRESSED_BYTES_MAX: usize = 64 * 1024;
/// Deepest nesting of compressed messages and compounds, without the two outermost layers.
pub const NESTED_DEPTH_MAX: usize = 4;
/// Most messages in a compound, whose number is one byte.
pub const COMPOUND_MESSAGES_MAX: usize = 255;
/// Most messages in a packet, nested ones included. Agents send no nested compounds, and 500 new members take some milliseconds.
pub const MESSAGES_MAX: usize = 2 * COMPOUND_MESSAGES_MAX;
/// Bytes that each message in a compound needs besides its own.
pub const COMPOUND_ENTRY_BYTES: usize = 2;
/// Smaller packets are sent as they are. To compress one seldom saves a byte, and takes longer than all the rest.
pub(crate) const COMPRESSED_BYTES_MIN: usize = 256;
const CHECKSUM_HEADER_BYTES: usize = 5;
/// First memberlist protocol version that supports checksums.
const CHECKSUM_PROTOCOL_MIN: u8 = 5;

/// Why a packet is refused.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    /// It belongs to another cluster, or its label header is invalid.
    #[error(transparent)]
    Label(#[from] LabelError),
    /// It is not encrypted, or with none of this node's keys.
    #[error("Decrypt packet failed: {0}")]
    Decrypt(#[from] DecryptError),
    /// It was corrupted in transit.
    #[error("Got invalid checksum for UDP packet: {actual:x}, {expected:x}")]
    Checksum {
        /// Checksum of the received data.
        actual: u32,
        /// Checksum in the packet.
        expected: u32,
    },
    /// A compressed part can't be decompressed.
    #[error("Failed to decompress payload: {0}")]
    Decompress(#[from] DecompressError),
    /// The lengths of its messages are incomplete.
    #[error("Failed to decode compound request: it is truncated")]
    Truncated,
    /// It is empty.
    #[error("missing message type byte")]
    Empty,
    /// It is nested too deeply.
    #[error("messages are nested more than {NESTED_DEPTH_MAX} levels deep")]
    TooDeep,
    /// So many of its messages are missing.
    #[error("Compound request had {0} truncated messages")]
    Missing(usize),
    /// One of its messages can't be decoded.
    #[error(transparent)]
    Message(#[from] WireError),
    /// It has more messages than a packet may have.
    #[error("the packet has more than {MESSAGES_MAX} messages; dropping the rest")]
    TooMany,
}

/// A message is larger than a packet can be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a message of {0} bytes does not fit into a packet of at most {PACKET_BYTES_MAX}")]
pub struct MessageTooLarge(pub usize);

/// Buffers for opening packets, kept for reuse.
#[derive(Debug, Default)]
pub struct PacketScratch {
    decrypted: Vec<u8>,
    decompressed: Vec<u8>,
}

impl PacketScratch {
    /// Wipes what the last packet has left, as there may be keys in it, and frees large buffers.
    pub fn wipe(&mut self) {
        for room in [&mut self.decrypted, &mut self.decompressed] {
            zeroize_bytes(room);
            if room.capacity() > 16 * 1024 {
                *room = Vec::new();
            }
        }
    }
}

/// Iterates over the messages of a packet, type bytes included.
#[derive(Debug, Clone)]
pub struct Messages<'a> {
    /// Lengths of the remaining messages, two bytes each.
    lengths: &'a [u8],
    /// These messages.
    rest: &'a [u8],
    /// The packet contains a single message without a length.
    alone: bool,
    /// Number of announced messages that are missing. The others are valid.
    pub truncated: usize,
}

impl<'a> Messages<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, PacketError> {
        let (&kind, body) = bytes.split_first().ok_or(PacketError::Empty)?;
        if kind != MessageType::Compound as u8 {
            return Ok(Self {
                lengths: &[],
                rest: bytes,
                alone: true,
                truncated: 0,
            });
        }
        let (&count, body) = body.split_first().ok_or(PacketError::Truncated)?;
        let (lengths, rest) = body
            .split_at_checked(usize::from(count) * COMPOUND_ENTRY_BYTES)
            .ok_or(PacketError::Truncated)?;
        let (mut whole, mut end) = (0, 0);
        for length in lengths.as_chunks().0 {
            let next = end + read_length(length);
            if next > rest.len() {
                break;
            }
            (whole, end) = (whole + length.len(), next);
        }
        let (lengths, missing) = lengths.split_at(whole);
        Ok(Self {
            lengths,
            rest: &rest[..end],
            alone: false,
            truncated: missing.len() / COMPOUND_ENTRY_BYTES,
        })
    }

    /// The messages in the order in which memberlist handles them. Pings and answers come first, in their order. The others wait in
    /// lists there, of which the last message is handled first: one list for nodes that are alive, and a second one for the rest.
    pub fn in_order(self) -> impl Iterator<Item = &'a [u8]> {
        let is = |message: &[u8], turn: Turn| Turn::of(message) == turn;
        let at_once = self
            .clone()
            .filter(move |message| is(message, Turn::AtOnce));
        let alive = self
            .clone()
            .rev()
            .filter(move |message| is(message, Turn::Alive));
        let rest = self.rev().filter(move |message| is(message, Turn::Rest));
        at_once.chain(alive).chain(rest)
    }
}

/// When a message of a packet is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    AtOnce,
    Alive,
    Rest,
}

impl Turn {
    /// Each message is asked three times, so this takes no search.
    fn of(message: &[u8]) -> Self {
        use MessageType::{Alive, Compound, Compress, Dead, Suspect, User};
        match message.first().copied().and_then(MessageType::from_byte) {
            Some(Alive) => Self::Alive,
            Some(Suspect | Dead | User | Compound | Compress) => Self::Rest,
            _ => Self::AtOnce,
        }
    }
}

fn read_length(&[high, low]: &[u8; COMPOUND_ENTRY_BYTES]) -> usize {
    usize::from(u16::from_be_bytes([high, low]))
}

impl<'a> Iterator for Messages<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        if self.alone {
            self.alone = false;
            return Some(std::mem::take(&mut self.rest));
        }
        let (length, lengths) = self.lengths.split_first_chunk::<COMPOUND_ENTRY_BYTES>()?;
        let (message, rest) = self.rest.split_at_checked(read_length(length))?;
        (self.lengths, self.rest) = (lengths, rest);
        Some(message)
    }
}

impl DoubleEndedIterator for Messages<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.alone {
            return self.next();
        }
        let (lengths, length) = self.lengths.split_last_chunk::<COMPOUND_ENTRY_BYTES>()?;
        let start = self.rest.len().checked_sub(read_length(length))?;
        let (rest, message) = self.rest.split_at(start);
        (self.lengths, self.rest) = (lengths, rest);
        Some(message)
    }
}

/// Opens nested messages of one packet, and limits their number, total size and depth.
#[derive(Debug)]
pub struct Nesting {
    messages_left: usize,
    depth_left: usize,
    bytes_left: usize,
}

impl Default for Nesting {
    fn default() -> Self {
        Self {
            messages_left: MESSAGES_MAX,
            depth_left: NESTED_DEPTH_MAX,
            bytes_left: DECOMPRESSED_BYTES_MAX,
        }
    }
}

impl Nesting {
    /// Returns the messages nested in a message, decompressed into `room` if necessary; `None` if it has none. Call
    /// [`Self::leave`] after handling them.
    ///
    /// # Errors [`PacketError`].
    pub fn enter<'a>(
        &mut self,
        message: &'a [u8],
        room: &'a mut Vec<u8>,
    ) -> Result<Option<Messages<'a>>, PacketError> {
        let messages_left = self.messages_left.checked_sub(1);
        self.messages_left = messages_left.ok_or(PacketError::TooMany)?;
        let (&kind, body) = message.split_first().ok_or(PacketError::Empty)?;
        let compressed = kind == MessageType::Compress as u8;
        if !compressed && kind != MessageType::Compound as u8 {
            return Ok(None);
        }
        let depth_left = self.depth_left.checked_sub(1);
        let depth_left = depth_left.ok_or(PacketError::TooDeep)?;
        let messages = if compressed {
            let result = decompress(body, self.bytes_left, room, false);
            // A failed decompression costs as much.
            self.bytes_left = self.bytes_left.saturating_sub(room.len());
            result?;
            Messages::read(room)?
        } else {
            Messages::read(message)?
        };
        self.depth_left = depth_left;
        Ok(Some(messages))
    }

    /// Ends the handling of nested messages.
    pub const fn leave(&mut self) {
        self.depth_left += 1;
    }
}

impl Envelope {
    /// Opens a received packet. Nested messages are left to [`Nesting`].
    ///
    /// # Errors [`PacketError`]. Each variant is counted separately.
    pub fn open_packet<'a>(
        &self,
        packet: &'a [u8],
        scratch: &'a mut PacketScratch,
    ) -> Result<Messages<'a>, PacketError> {
        let PacketScratch {
            decrypted,
            decompressed,
        } = scratch;
        let bytes = self.take_label(packet)?.ok_or(LabelError::Truncated)?;
        let bytes = match self.ciphers() {
            Some(ciphers) => {
                match ciphers.decrypt(self.config.label.as_str().as_bytes(), bytes, decrypted) {
                    Ok(()) => decrypted,
                    Err(_) if !self.config.verify_incoming => bytes,
                    Err(error) => return Err(error.into()),
                }
            }
            None => bytes,
        };
        let bytes = check_checksum(bytes)?;
        let bytes = match bytes.split_first() {
            Some((&kind, body)) if kind == MessageType::Compress as u8 => {
                let keep = self.ciphers().is_none();
                decompress(body, DECOMPRESSED_BYTES_MAX, decompressed, keep)?;
                decompressed
            }
            _ => bytes,
        };
        Messages::read(bytes)
    }

    /// Bytes available for messages, including [`COMPOUND_ENTRY_BYTES`] for each, in a packet of the configured size.
    pub fn packet_room(&self) -> usize {
        let encryption = self
            .outgoing_ciphers()
            .map_or(0, |_| self.config.encryption.overhead());
        let label = self.config.label.overhead();
        // A compound begins with its type and the number of messages.
        self.config.packet_bytes - label - encryption - CHECKSUM_HEADER_BYTES - 2
    }

    /// Encodes messages, type bytes included, as packets for a node that supports memberlist's protocol up to
    /// `receiver_protocol_max` (0 if unknown). A packet contains up to [`COMPOUND_MESSAGES_MAX`] messages, regardless
    /// of its size: the caller must keep to [`Self::packet_room`].
    ///
    /// The generator must be unpredictable.
    ///
    /// # Errors [`MessageTooLarge`], before any packet is created.
    pub fn seal_packets<M: AsRef<[u8]>, R: CryptoRng + ?Sized>(
        &self,
        messages: &[M],
        receiver_protocol_max: u8,
        rng: &mut R,
        send: impl FnMut(Vec<u8>),
    ) -> Result<(), MessageTooLarge> {
        self.seal_packets_with(messages, receiver_protocol_max, true, rng, send)
    }

    /// Like [`seal_packets`](Self::seal_packets), but skips compression unless `compress` is set.
    pub(crate) fn seal_packets_with<M: AsRef<[u8]>, R: CryptoRng + ?Sized>(
        &self,
        messages: &[M],
        receiver_protocol_max: u8,
        compress: bool,
        rng: &mut R,
        mut send: impl FnMut(Vec<u8>),
    ) -> Result<(), MessageTooLarge> {
        let mut lengths = messages.iter().map(|message| message.as_ref().len());
        if let Some(length) = lengths.find(|&length| length > PACKET_BYTES_MAX) {
            return Err(MessageTooLarge(length));
        }
        for messages in messages.chunks(COMPOUND_MESSAGES_MAX) {
            match messages {
                [message] => {
                    send(self.seal_packet(message.as_ref(), receiver_protocol_max, compress, rng))
                }
                _ => {
                    let message = Zeroizing::new(compound(messages));
                    send(self.seal_packet(&message, receiver_protocol_max, compress, rng));
                }
            }
        }
        Ok(())
    }

    fn seal_packet<R: CryptoRng + ?Sized>(
        &self,
        message: &[u8],
        receiver_protocol_max: u8,
        compress: bool,
        rng: &mut R,
    ) -> Vec<u8> {
        let compress = compress && self.config.compress && message.len() >= COMPRESSED_BYTES_MIN;
        let keep = self.ciphers().is_none() && message.len() <= PACKET_BYTES_BUDGET;
        let compressed = compress.then(|| self::compress(message, keep)).flatten();
        let message = compressed.as_deref().unwrap_or(message);
        let label = &self.config.label;
        let encryption = self.config.encryption.overhead();
        let overhead = label.overhead() + encryption + CHECKSUM_HEADER_BYTES;
        let mut out = Vec::with_capacity(message.len() + overhead);
        label.write_header(&mut out);
        let checked = |out: &mut Vec<u8>| {
            if receiver_protocol_max >= CHECKSUM_PROTOCOL_MIN {
                out.push(MessageType::HasCrc as u8);
                out.extend_from_slice(&crc32fast::hash(message).to_be_bytes());
            }
            out.extend_from_slice(message);
        };
        match self.outgoing_ciphers() {
            Some(ciphers) => {
                let bytes = CHECKSUM_HEADER_BYTES + message.len();
                let mut text = Zeroizing::new(Vec::with_capacity(bytes));
                checked(&mut text);
                let version = self.config.encryption;
                ciphers.encrypt(version, label.as_str().as_bytes(), &text, rng, &mut out);
            }
            None => checked(&mut out),
        }
        out
    }
}

/// Verifies the checksum, if there is one, and returns what follows it.
fn check_checksum(bytes: &[u8]) -> Result<&[u8], PacketError> {
    let Some(([kind, checksum @ ..], rest)) = bytes.split_first_chunk::<CHECKSUM_HEADER_BYTES>()
    else {
        return Ok(bytes);
    };
    if *kind != MessageType::HasCrc as u8 {
        return Ok(bytes);
    }
    let (actual, expected) = (crc32fast::hash(rest), u32::from_be_bytes(*checksum));
    if actual == expected {
        Ok(rest)
    } else {
        Err(PacketError::Checksum { actual, expected })
    }
}

/// Encodes a compound of at most [`COMPOUND_MESSAGES_MAX`] messages of at most [`PACKET_BYTES_MAX`] each.
fn compound<M: AsRef<[u8]>>(messages: &[M]) -> Vec<u8> {
    let bytes: usize = messages.iter().map(|message| message.as_ref().len()).sum();
    let entries = COMPOUND_ENTRY_BYTES * messages.len();
    let mut out = Vec::with_capacity(2 + entries + bytes);
    out.extend_from_slice(&[MessageType::Compound as u8, messages.len() as u8]);
    for message in messages {
        out.extend_from_slice(&(message.as_ref().len() as u16).to_be_bytes());
    }
    for message in messages {
        out.extend_from_slice(message.as_ref());
    }
    out
}

#[cfg(test)]
mod tests;
