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
/// Maximum decompressed size of a packet, and of all its nested messages combined. Serf does not compress packets that would be
/// too large for UDP.
pub const DECOMPRESSED_BYTES_MAX: usize = 64 * 1024;
/// Maximum nesting depth of compressed and compound messages, excluding the two outermost layers.
pub const NESTED_DEPTH_MAX: usize = 4;
/// Maximum number of messages in a compound. The count is encoded as one byte.
pub const COMPOUND_MESSAGES_MAX: usize = 255;
/// Maximum number of messages in a packet, including nested messages. Agents do not send nested compounds, and adding 500 new
/// members takes a few milliseconds.
pub const MESSAGES_MAX: usize = 2 * COMPOUND_MESSAGES_MAX;
/// Overhead per message in a compound, in bytes.
pub const COMPOUND_ENTRY_BYTES: usize = 2;
/// Smaller packets are not compressed: compression rarely shrinks them, and would dominate the cost of sending.
pub(crate) const COMPRESSED_BYTES_MIN: usize = 256;
const CHECKSUM_HEADER_BYTES: usize = 5;
/// First memberlist protocol version that supports checksums.
const CHECKSUM_PROTOCOL_MIN: u8 = 5;

/// Why a packet is rejected.
#[derive(Debug, thiserror::Error)]
pub enum PacketError {
    /// The packet belongs to another cluster, or its label header is invalid.
    #[error(transparent)]
    Label(#[from] LabelError),
    /// The packet is unencrypted, or encrypted with an unknown key.
    #[error("Decrypt packet failed: {0}")]
    Decrypt(#[from] DecryptError),
    /// The packet was corrupted in transit.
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
    /// The length table of a compound is truncated.
    #[error("Failed to decode compound request: it is truncated")]
    Truncated,
    /// The packet or message is empty.
    #[error("missing message type byte")]
    Empty,
    /// Messages are nested too deeply.
    #[error("messages are nested more than {NESTED_DEPTH_MAX} levels deep")]
    TooDeep,
    /// A compound is missing this many messages.
    #[error("Compound request had {0} truncated messages")]
    Missing(usize),
    /// A message cannot be decoded.
    #[error(transparent)]
    Message(#[from] WireError),
    /// The packet contains too many messages.
    #[error("the packet has more than {MESSAGES_MAX} messages; dropping the rest")]
    TooMany,
}

/// A message exceeds the maximum packet size.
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
    /// Zeroizes the previous packet, which may contain encryption keys, and frees large buffers.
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
    /// The bytes of the remaining messages.
    rest: &'a [u8],
    /// The packet contains a single message without a length.
    alone: bool,
    /// Number of messages that the header declares but the packet lacks. The preceding messages are valid.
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

    /// Iterates in memberlist's processing order. Pings, acks and nacks come first, in packet order. memberlist defers the rest
    /// to two LIFO queues, so alive messages follow in reverse order, and then all remaining messages in reverse order.
    pub fn in_order(self) -> impl Iterator<Item = &'a [u8]> {
        let is = |message: &[u8], turn: Priority| Priority::of(message) == turn;
        let at_once = self
            .clone()
            .filter(move |message| is(message, Priority::AtOnce));
        let alive = self
            .clone()
            .rev()
            .filter(move |message| is(message, Priority::Alive));
        let rest = self
            .rev()
            .filter(move |message| is(message, Priority::Rest));
        at_once.chain(alive).chain(rest)
    }
}

/// The processing priority of a message within a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Priority {
    AtOnce,
    Alive,
    Rest,
}

impl Priority {
    /// Called three times per message, so this must be cheap.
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
            // A failed decompression is charged to the budget too.
            self.bytes_left = self.bytes_left.saturating_sub(room.len());
            result?;
            Messages::read(room)?
        } else {
            Messages::read(message)?
        };
        self.depth_left = depth_left;
        Ok(Some(messages))
    }

    /// Leaves the current nesting level.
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
