//! The envelope of packets and streams: label, encryption and compression.
//!
//! An [`Envelope`] holds the settings; `packet` and `stream` apply them. The label separates clusters that share a
//! network. It comes first, unencrypted, and is covered by the tag of an encrypted payload. A node with keys rejects
//! unencrypted data, unless configured otherwise.
//!
//! A message of type `compress` contains another one, compressed with LZW. The format is that of Go's `compress/lzw`,
//! least significant bit first, with 8-bit literals. The size is checked during decompression, because a few bytes can
//! expand to a great many.
//!
//! Source: hashicorp/memberlist, `label.go`, `net.go`, `util.go` and `config.go` (`GossipVerifyIncoming`,
//! `GossipVerifyOutgoing`, `SkipInboundLabelCheck`, `EnableCompression`).

use std::cell::Cell;
use std::ops::Range;

use serde::Deserialize;
use weezl::decode::Decoder;
use weezl::encode::Encoder;
use weezl::{BitOrder, LzwStatus};

use super::encryption::{Ciphers, EncryptionVersion};
use super::keyring::Keyring;
use super::message::MessageType;
use crate::util::msgpack;
use crate::util::msgpack::RawWriter;
use crate::util::msgpack::value::{Bytes, or_zero};

/// The default packet size, in bytes. With IPv6 and UDP headers it is 1,280 bytes, the smallest MTU of IPv6 and of common tunnels, so
/// packets are not fragmented. (memberlist's `UDPBufferSize` is 1,400, which is too much for WireGuard.)
pub(in crate::gossip) const PACKET_BYTES_DEFAULT: usize = 1280 - 48;
/// Longest label, in bytes. Its length is encoded as one byte.
pub const LABEL_BYTES_MAX: usize = 255;

/// Why a label, or data with a label, is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LabelError {
    /// The label is too long. Contains its length in bytes.
    #[error("the label is {0} bytes, but the limit is {LABEL_BYTES_MAX}")]
    TooLong(usize),
    /// The label in the header is empty.
    #[error("label header cannot be empty when present")]
    Empty,
    /// The header is incomplete.
    #[error("cannot decode label; it has been truncated")]
    Truncated,
    /// The label belongs to a different cluster.
    #[error("discarding a message with the unacceptable label {0:?}")]
    Mismatch(String),
    /// There is a label although a proxy should have removed it.
    #[error("unexpected double label header")]
    Double,
}

/// Separates clusters that share a network. Empty for none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Label(Box<str>);

impl Label {
    /// Creates a label.
    ///
    /// # Errors [`LabelError::TooLong`].
    pub fn new(text: &str) -> Result<Self, LabelError> {
        if text.len() > LABEL_BYTES_MAX {
            return Err(LabelError::TooLong(text.len()));
        }
        Ok(Self(text.into()))
    }

    /// The label as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Length of the header in bytes.
    pub(in crate::gossip) fn overhead(&self) -> usize {
        if self.0.is_empty() {
            0
        } else {
            2 + self.0.len()
        }
    }

    /// Appends the header, unless the label is empty.
    pub(in crate::gossip) fn write_header(&self, out: &mut Vec<u8>) {
        if !self.0.is_empty() {
            // The length was checked in `new`.
            out.extend_from_slice(&[MessageType::HasLabel as u8, self.0.len() as u8]);
            out.extend_from_slice(self.0.as_bytes());
        }
    }
}

/// How packets and streams are labeled, compressed and encrypted.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EnvelopeConfig {
    /// The cluster's label.
    pub label: Label,
    /// The encryption keys; `None` for an unencrypted cluster.
    pub keyring: Option<Keyring>,
    /// Format of encrypted payloads.
    pub encryption: EncryptionVersion,
    /// Whether to compress messages if that makes them smaller.
    pub compress: bool,
    /// Size up to which UDP payloads are filled, in bytes: 548 to 8972. Longer events and queries are sent over streams.
    pub packet_bytes: usize,
    /// Whether a node with keys rejects unencrypted data.
    pub verify_incoming: bool,
    /// Whether a node with keys encrypts what it sends.
    pub verify_outgoing: bool,
    /// Whether a proxy in front of this node checks and removes labels.
    pub skip_inbound_label_check: bool,
}

impl Default for EnvelopeConfig {
    /// memberlist's defaults.
    fn default() -> Self {
        Self {
            label: Label::default(),
            keyring: None,
            encryption: EncryptionVersion::default(),
            compress: true,
            packet_bytes: PACKET_BYTES_DEFAULT,
            verify_incoming: true,
            verify_outgoing: true,
            skip_inbound_label_check: false,
        }
    }
}

/// Encodes and decodes the layers around the messages of packets and streams.
#[derive(Debug)]
pub struct Envelope {
    /// The settings, without the keyring, which is moved to `ciphers`.
    pub(in crate::gossip) config: EnvelopeConfig,
    ciphers: Option<Ciphers>,
}

impl Envelope {
    /// Creates an envelope with these settings.
    pub fn new(mut config: EnvelopeConfig) -> Self {
        let ciphers = config.keyring.take().map(Ciphers::new);
        Self { config, ciphers }
    }

    /// The encryption keys.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.ciphers.as_ref().map(Ciphers::ring)
    }

    /// Whether nodes without this cluster's label or encryption key are rejected.
    pub(crate) fn identifies_cluster(&self) -> bool {
        let requires_key = self.ciphers.is_some() && self.config.verify_incoming;
        requires_key || !self.config.label.as_str().is_empty()
    }

    /// Replaces the keyring. The new primary key encrypts all subsequent messages.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.ciphers = Some(Ciphers::new(keyring));
    }

    /// The keys for decryption.
    pub(in crate::gossip) const fn ciphers(&self) -> Option<&Ciphers> {
        self.ciphers.as_ref()
    }

    /// The keys for encryption; `None` if nothing is to be encrypted.
    pub(in crate::gossip) fn outgoing_ciphers(&self) -> Option<&Ciphers> {
        self.ciphers().filter(|_| self.config.verify_outgoing)
    }

    /// Checks the label at the start of received data, or that there is none. Returns the data after it; `None` if the
    /// label is incomplete.
    pub(in crate::gossip) fn take_label<'a>(
        &self,
        bytes: &'a [u8],
    ) -> Result<Option<&'a [u8]>, LabelError> {
        let (label, rest) = match bytes {
            [kind, label @ ..] if *kind == MessageType::HasLabel as u8 => match label {
                [] => return Ok(None),
                [0, ..] => return Err(LabelError::Empty),
                [length, rest @ ..] => match rest.split_at_checked(usize::from(*length)) {
                    Some(_) if self.config.skip_inbound_label_check => {
                        return Err(LabelError::Double);
                    }
                    Some(parts) => parts,
                    None => return Ok(None),
                },
            },
            _ if self.config.skip_inbound_label_check => return Ok(Some(bytes)),
            _ => (&[][..], bytes),
        };
        if label == self.config.label.as_str().as_bytes() {
            return Ok(Some(rest));
        }
        let label = String::from_utf8_lossy(label).into_owned();
        Err(LabelError::Mismatch(label))
    }
}

/// LZW, the only algorithm.
const ALGORITHM_LZW: u8 = 0;
const LITERAL_BITS: u8 = 8;
/// Maximum growth of the output buffer per step, in bytes.
const CHUNK_BYTES_MAX: usize = 64 * 1024;

/// Why a compressed message could not be decompressed.
#[derive(Debug, thiserror::Error)]
pub enum DecompressError {
    /// The message's fields cannot be decoded.
    #[error("malformed compressed message: {0}")]
    Malformed(rmp_serde::decode::Error),
    /// The algorithm is unknown.
    #[error("cannot decompress unknown algorithm {0}")]
    Algorithm(u8),
    /// The data is corrupt or truncated.
    #[error("the compressed data is corrupt")]
    Damaged,
    /// The result is larger than this limit, in bytes.
    #[error("decompressed message is larger than limit ({0})")]
    TooLarge(usize),
    /// The result is empty.
    #[error("decompressed message is empty")]
    Empty,
}

/// The body of a `compress` message. It can be megabytes long, so unknown fields are rejected rather than skipped.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase", deny_unknown_fields)]
struct Compressed<'a> {
    #[serde(deserialize_with = "or_zero")]
    algo: u8,
    #[serde(borrow)]
    buf: Bytes<'a>,
}

thread_local! {
    /// Cached because the LZW tables take 30 and 60 KiB, which some allocators would map and unmap for every packet. Encrypted
    /// clusters do not use the cache, because the tables could retain an encryption key.
    static ENCODER: Cell<Option<Encoder>> = const { Cell::new(None) };
    static DECODER: Cell<Option<Decoder>> = const { Cell::new(None) };
}

/// Compresses `message`, or returns `None` if the result would not be smaller. `keep` caches the encoder for the next call;
/// callers clear it for large messages, which grow the tables.
pub(in crate::gossip) fn compress(message: &[u8], keep: bool) -> Option<Vec<u8>> {
    let new = || Encoder::new(BitOrder::Lsb, LITERAL_BITS);
    let mut encoder = ENCODER.take().unwrap_or_else(new);
    let packed = encoder.encode(message).ok()?;
    if keep {
        encoder.reset();
        ENCODER.set(Some(encoder));
    }
    wrap_compressed(&packed, message.len())
}

/// Wraps LZW data in a `compress` message. Returns `None` unless the result is shorter than the original of `plain_bytes`.
fn wrap_compressed(packed: &[u8], plain_bytes: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(packed.len() + 16);
    out.push(MessageType::Compress as u8);
    let mut writer = RawWriter(&mut out);
    writer.map(2).word("Algo").uint(ALGORITHM_LZW.into());
    writer.word("Buf").bytes(packed);
    (out.len() < plain_bytes).then_some(out)
}

/// Compresses a message incrementally, so that a large message does not stall the event loop.
pub(in crate::gossip) struct Compression {
    /// Created by the first step, because its tables are large and many messages may wait.
    encoder: Option<Encoder>,
    message: Vec<u8>,
    /// Bytes of the message that the encoder has consumed.
    consumed: usize,
    packed: Vec<u8>,
}

impl Compression {
    pub(in crate::gossip) const fn new(message: Vec<u8>) -> Self {
        Self {
            encoder: None,
            message,
            consumed: 0,
            packed: Vec::new(),
        }
    }

    /// Length of the uncompressed message, in bytes.
    pub(in crate::gossip) const fn message_bytes(&self) -> usize {
        self.message.len()
    }

    /// Compresses up to `bytes` more. After the last step, returns the compressed message, or the original if that is shorter.
    pub(in crate::gossip) fn step(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let new = || Encoder::new(BitOrder::Lsb, LITERAL_BITS);
        let encoder = self.encoder.get_or_insert_with(new);
        let end = self.message.len().min(self.consumed.saturating_add(bytes));
        let is_last = end == self.message.len();
        if is_last {
            encoder.finish();
        }
        // weezl's `into_vec` adapter never returns unless the input is finished, so the encoder is driven by hand.
        let mut buffer = [0; 4096];
        let compressed = loop {
            let input = self.message.get(self.consumed..end).unwrap_or_default();
            let step = encoder.encode_bytes(input, &mut buffer);
            self.consumed += step.consumed_in;
            self.packed
                .extend(buffer.get(..step.consumed_out).unwrap_or_default());
            match step.status {
                Ok(LzwStatus::Done) => break wrap_compressed(&self.packed, self.message.len()),
                Ok(_) if !is_last && self.consumed == end => return None,
                Ok(_) if step.consumed_in + step.consumed_out > 0 => {}
                Ok(_) | Err(_) => break None,
            }
        };
        Some(compressed.unwrap_or_else(|| std::mem::take(&mut self.message)))
    }
}

/// Decompresses the body of a compressed message into `out`, which is cleared first. The limit is `bytes_max`.
pub(in crate::gossip) fn decompress(
    body: &[u8],
    bytes_max: usize,
    out: &mut Vec<u8>,
    keep: bool,
) -> Result<(), DecompressError> {
    out.clear();
    let mut unpacking = Decompression::new(body, bytes_max)?;
    std::mem::swap(out, &mut unpacking.out);
    let result = unpacking.step(body, usize::MAX);
    *out = unpacking.out;
    if keep {
        unpacking.decoder.reset();
        DECODER.set(Some(unpacking.decoder));
    }
    result.map(drop)
}

/// An incremental decompression.
pub(in crate::gossip) struct Decompression {
    decoder: Decoder,
    /// Position of the remaining compressed data in the body.
    packed: Range<usize>,
    /// The decompressed bytes.
    pub(in crate::gossip) out: Vec<u8>,
    bytes_max: usize,
}

impl Decompression {
    /// Starts to decompress the body of a compressed message.
    pub(in crate::gossip) fn new(body: &[u8], bytes_max: usize) -> Result<Self, DecompressError> {
        let compressed: Compressed<'_> =
            msgpack::decode(body).map_err(DecompressError::Malformed)?;
        if compressed.algo != ALGORITHM_LZW {
            return Err(DecompressError::Algorithm(compressed.algo));
        }
        let packed = compressed.buf.0;
        // Unless it is empty, `packed` is a subslice of `body`.
        let start = (packed.as_ptr() as usize).saturating_sub(body.as_ptr() as usize);
        let new = || Decoder::new(BitOrder::Lsb, LITERAL_BITS);
        Ok(Self {
            decoder: DECODER.take().unwrap_or_else(new),
            packed: start..start + packed.len(),
            out: Vec::new(),
            bytes_max,
        })
    }

    /// Decompresses about `bytes` more. `body` must be the same as in [`new`](Self::new). Returns whether it is
    /// complete.
    pub(in crate::gossip) fn step(
        &mut self,
        body: &[u8],
        bytes: usize,
    ) -> Result<bool, DecompressError> {
        let end = self.out.len().saturating_add(bytes);
        while self.out.len() < end {
            let filled = self.out.len();
            // One byte above the limit shows that the result is too large.
            let room = filled.clamp(4096, CHUNK_BYTES_MAX);
            let room = room.min(self.bytes_max + 1 - filled);
            self.out.resize(filled + room, 0);
            let free = self.out.get_mut(filled..).unwrap_or_default();
            let packed = body.get(self.packed.clone()).unwrap_or_default();
            let step = self.decoder.decode_bytes(packed, free);
            self.out.truncate(filled + step.consumed_out);
            self.packed.start += step.consumed_in;
            if self.out.len() > self.bytes_max {
                return Err(DecompressError::TooLarge(self.bytes_max));
            }
            match step.status {
                Ok(LzwStatus::Done) if self.out.is_empty() => return Err(DecompressError::Empty),
                Ok(LzwStatus::Done) => return Ok(true),
                Ok(LzwStatus::Ok) if step.consumed_in + step.consumed_out > 0 => {}
                Ok(LzwStatus::Ok | LzwStatus::NoProgress) | Err(_) => {
                    return Err(DecompressError::Damaged);
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::gossip::codec::keyring::Key;
    use crate::gossip::codec::packet::PacketScratch;

    fn pack(message: &[u8]) -> Vec<u8> {
        let packed = Encoder::new(BitOrder::Lsb, LITERAL_BITS)
            .encode(message)
            .unwrap();
        let mut body = b"\x82\xa4Algo\x00\xa3Buf".to_vec();
        RawWriter(&mut body).bytes(&packed);
        body
    }

    fn unpack(body: &[u8], bytes_max: usize) -> Result<Vec<u8>, DecompressError> {
        let mut out = b"left over".to_vec();
        decompress(body, bytes_max, &mut out, true).map(|()| out)
    }

    #[test]
    fn decompression_bomb_stops_at_limit() {
        let bomb = pack(&vec![0; 1 << 24]);
        assert!(bomb.len() < 1 << 15);
        let mut out = Vec::new();
        let result = decompress(&bomb, 1 << 16, &mut out, true);
        assert!(matches!(result, Err(DecompressError::TooLarge(65_536))));
        assert!(out.capacity() <= 1 << 18);
    }

    #[test]
    fn the_limit_is_exact() {
        let body = pack(&[7; 10_000]);
        assert_eq!(unpack(&body, 10_000).unwrap(), [7; 10_000]);
        assert!(matches!(
            unpack(&body, 9_999),
            Err(DecompressError::TooLarge(9_999))
        ));
    }

    #[test]
    fn errors_of_decompression_are_distinguished() {
        assert!(matches!(
            unpack(&pack(b""), 100),
            Err(DecompressError::Empty)
        ));
        assert!(matches!(
            unpack(b"\x82\xa4Algo\x01\xa3Buf\xa0", 100),
            Err(DecompressError::Algorithm(1))
        ));
        assert!(matches!(
            unpack(b"\x82\xa4Algo\x00\xa3Buf\xa0", 100),
            Err(DecompressError::Damaged)
        ));
        assert!(matches!(
            unpack(b"\xc1", 100),
            Err(DecompressError::Malformed(_))
        ));
        let mut torn = pack(b"torn in the middle");
        let length = torn.len();
        torn[length - 1] = 0;
        torn[length - 2] = 0;
        assert!(matches!(unpack(&torn, 100), Err(DecompressError::Damaged)));
    }

    #[test]
    fn compression_is_skipped_unless_smaller() {
        assert_eq!(compress(b"short", true), None);
        let message = b"again and ".repeat(50);
        let compressed = compress(&message, true).unwrap();
        assert_eq!(compressed[0], MessageType::Compress as u8);
        assert_eq!(unpack(&compressed[1..], 1000).unwrap(), message);
    }

    #[test]
    fn lzw_tables_are_not_cached_with_encryption() {
        for keyring in [None, Some(Keyring::new(Key::new(&[1; 16]).unwrap()))] {
            let is_plain = keyring.is_none();
            let envelope = Envelope::new(EnvelopeConfig {
                keyring,
                ..EnvelopeConfig::default()
            });
            let (mut sealed, mut rng) = (Vec::new(), StdRng::seed_from_u64(1));
            let send = |packet| sealed.push(packet);
            let message = [MessageType::User as u8; 600];
            envelope
                .seal_packets(&[message], 5, &mut rng, send)
                .unwrap();
            let mut scratch = PacketScratch::default();
            envelope.open_packet(&sealed[0], &mut scratch).unwrap();
            assert_eq!(ENCODER.take().is_some(), is_plain);
            assert_eq!(DECODER.take().is_some(), is_plain);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn compression_round_trips(message in proptest::collection::vec(0u8..8, 1..20_000)) {
            let body = pack(&message);
            // Neither an aborted decompression nor the previous message affects the result.
            prop_assert!(unpack(&body, message.len() / 2).is_err());
            if let Some(compressed) = compress(&message, true) {
                prop_assert_eq!(&compressed[1..], &body);
            }
            prop_assert_eq!(unpack(&body, 20_000).unwrap(), message);
        }

        #[test]
        fn incremental_compression_matches_one_shot(message in proptest::collection::vec(0u8..8, 1..20_000), bytes in 1usize..30_000) {
            let mut compression = Compression::new(message.clone());
            let result = (0..message.len().div_ceil(bytes)).find_map(|_| compression.step(bytes));
            prop_assert_eq!(result, Some(compress(&message, false).unwrap_or(message)));
        }

        #[test]
        fn incremental_decompression_matches_one_shot(message in proptest::collection::vec(0u8..8, 1..20_000), bytes in 1usize..30_000) {
            let body = pack(&message);
            let mut unpacking = Decompression::new(&body, 20_000).unwrap();
            let mut calls = 1;
            while !unpacking.step(&body, bytes).unwrap() {
                calls += 1;
                prop_assert!(unpacking.out.len() <= calls * (bytes + CHUNK_BYTES_MAX));
            }
            prop_assert_eq!(unpacking.out, message);
        }
    }
}
