//! The envelope of packets and streams: label, encryption and compression.
//!
//! An [`EnvelopeCodec`] holds the settings; `packet` and `stream` apply them. The label separates
//! clusters that share a network. The label is sent first and in plaintext, but encryption
//! authenticates it as associated data. A node with encryption keys rejects unencrypted data,
//! unless configured otherwise.
//!
//! A message of type `compress` contains another message, compressed with LZW. The format is that
//! of Go's `compress/lzw`, least significant bit first, with 8-bit literals. The output size is
//! checked during decompression, to defend against decompression bombs.
//!
//! Source: hashicorp/memberlist, `label.go`, `net.go`, `util.go` and `config.go`
//! (`GossipVerifyIncoming`, `GossipVerifyOutgoing`, `SkipInboundLabelCheck`, `EnableCompression`).

use std::cell::Cell;
use std::ops::Range;
use std::task::Poll;

use serde::Deserialize;
use weezl::decode::Decoder;
use weezl::encode::Encoder;
use weezl::{BitOrder, LzwStatus};

use super::encryption::{EncryptionVersion, KeyringCiphers};
use super::keyring::Keyring;
use super::message::MessageType;
use crate::util::msgpack;
use crate::util::msgpack::LegacyWriter;
use crate::util::msgpack::value::{Bytes, nil_as_default};

/// The default packet size, in bytes. With the 40-byte IPv6 header and the 8-byte UDP header, a
/// packet fits the 1,280-byte minimum MTU of IPv6 and of common tunnels, so it is not fragmented.
/// (memberlist's `UDPBufferSize` is 1,400, which is too much for WireGuard.)
pub const DEFAULT_PACKET_BYTES: usize = 1280 - 40 - 8;
/// Longest label, in bytes. Its length is encoded as one byte.
pub const LABEL_BYTES_MAX: usize = 255;

/// Why a configured label, or the label header of received data, is rejected.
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
    /// The data has a label header, although `skip_inbound_label_check` says that a proxy removes
    /// it.
    #[error("unexpected double label header")]
    Duplicate,
}

/// A cluster name that prefixes all traffic, so that clusters which share a network reject each
/// other's messages. The empty label adds no header.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterLabel(Box<str>);

impl ClusterLabel {
    /// Validates the length of a label. An empty string means no label.
    ///
    /// # Errors
    /// Returns [`LabelError::TooLong`] if `label` exceeds 255 bytes.
    pub fn new(label: &str) -> Result<Self, LabelError> {
        if label.len() > LABEL_BYTES_MAX {
            return Err(LabelError::TooLong(label.len()));
        }
        Ok(Self(label.into()))
    }

    /// The label as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Size of the label header in bytes: the type byte, the length byte and the label, or 0 for
    /// the empty label.
    pub(in crate::cluster::gossip) fn header_len(&self) -> usize {
        if self.0.is_empty() {
            0
        } else {
            2 + self.0.len()
        }
    }

    /// Appends the header, unless the label is empty.
    pub(in crate::cluster::gossip) fn write_header(&self, out: &mut Vec<u8>) {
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
    /// Prefixes all traffic. Nodes reject traffic with a different label.
    pub label: ClusterLabel,
    /// The encryption keys; `None` for an unencrypted cluster.
    pub keyring: Option<Keyring>,
    /// Format of encrypted payloads.
    pub encryption: EncryptionVersion,
    /// Whether to compress messages if that makes them smaller.
    pub compress: bool,
    /// Target size of UDP payloads, from 548 to 8972 bytes. Events and queries that do not fit are
    /// sent over streams.
    pub packet_bytes: usize,
    /// Whether to reject unencrypted data if a keyring is configured. Disable this while migrating
    /// to encryption.
    pub verify_incoming: bool,
    /// Whether to encrypt outgoing data if a keyring is configured. Disable this while migrating to
    /// encryption.
    pub verify_outgoing: bool,
    /// Whether a proxy in front of this node checks and removes labels.
    pub skip_inbound_label_check: bool,
}

impl Default for EnvelopeConfig {
    /// memberlist's defaults, except for a smaller packet size that avoids fragmentation.
    fn default() -> Self {
        Self {
            label: ClusterLabel::default(),
            keyring: None,
            encryption: EncryptionVersion::default(),
            compress: true,
            packet_bytes: DEFAULT_PACKET_BYTES,
            verify_incoming: true,
            verify_outgoing: true,
            skip_inbound_label_check: false,
        }
    }
}

/// Encodes and decodes the layers around the messages of packets and streams.
#[derive(Debug)]
pub struct EnvelopeCodec {
    /// The settings, without the keyring, which is moved to `ciphers`.
    pub(in crate::cluster::gossip) config: EnvelopeConfig,
    ciphers: Option<KeyringCiphers>,
}

impl EnvelopeCodec {
    /// Creates a codec, and expands the key schedules of the configured keyring.
    pub fn new(mut config: EnvelopeConfig) -> Self {
        let ciphers = config.keyring.take().map(KeyringCiphers::new);
        Self { config, ciphers }
    }

    /// The installed encryption keys, or `None` in an unencrypted cluster.
    pub fn keyring(&self) -> Option<&Keyring> {
        self.ciphers.as_ref().map(KeyringCiphers::keyring)
    }

    /// Whether this node neither sends nor accepts plaintext.
    pub(crate) const fn is_fully_encrypted(&self) -> bool {
        self.ciphers.is_some() && self.config.verify_incoming && self.config.verify_outgoing
    }

    /// Whether a label or a required encryption key keeps out the traffic of other clusters.
    pub(crate) fn rejects_other_clusters(&self) -> bool {
        let requires_key = self.ciphers.is_some() && self.config.verify_incoming;
        requires_key || !self.config.label.as_str().is_empty()
    }

    /// Replaces the keyring. The new primary key encrypts all subsequent messages.
    pub fn set_keyring(&mut self, keyring: Keyring) {
        self.ciphers = Some(KeyringCiphers::new(keyring));
    }

    /// The ciphers for received data, or `None` if no keyring is configured.
    pub(in crate::cluster::gossip) const fn ciphers(&self) -> Option<&KeyringCiphers> {
        self.ciphers.as_ref()
    }

    /// The ciphers for outgoing data, or `None` if this node sends plaintext.
    pub(in crate::cluster::gossip) fn outgoing_ciphers(&self) -> Option<&KeyringCiphers> {
        if self.config.verify_outgoing {
            self.ciphers()
        } else {
            None
        }
    }

    /// Checks that received data starts with this cluster's label, or with no label if none is
    /// configured. Returns the data after the label header, or `None` if the header is incomplete.
    pub(in crate::cluster::gossip) fn strip_label<'a>(
        &self,
        bytes: &'a [u8],
    ) -> Result<Option<&'a [u8]>, LabelError> {
        let (label, after_label) = match bytes.strip_prefix(&[MessageType::HasLabel as u8]) {
            Some([]) => return Ok(None),
            Some([0, ..]) => return Err(LabelError::Empty),
            Some([label_len, after_len @ ..]) => {
                let Some(label_and_payload) = after_len.split_at_checked(usize::from(*label_len))
                else {
                    return Ok(None);
                };
                if self.config.skip_inbound_label_check {
                    return Err(LabelError::Duplicate);
                }
                label_and_payload
            }
            None if self.config.skip_inbound_label_check => return Ok(Some(bytes)),
            None => (&[][..], bytes),
        };

        // Most clusters have no label, and `memcmp` is slow on an empty string, for the reason that
        // `wiped_buffer::wipe` gives.
        if label.iter().eq(self.config.label.as_str().as_bytes()) {
            return Ok(Some(after_label));
        }
        let label = String::from_utf8_lossy(label).into_owned();
        Err(LabelError::Mismatch(label))
    }
}

/// The wire code of LZW, the only compression algorithm that memberlist defines.
const ALGORITHM_LZW: u8 = 0;
/// Width of an LZW literal. Every byte value is a literal.
const LZW_LITERAL_BITS: u8 = 8;
/// Approximate size of the type byte and the MessagePack fields that precede the LZW data.
const COMPRESSED_HEADER_BYTES: usize = 16;
/// Minimum growth of the output buffer per step, in bytes.
const OUTPUT_CHUNK_BYTES_MIN: usize = 4096;
/// Maximum growth of the output buffer per step, in bytes.
const OUTPUT_CHUNK_BYTES_MAX: usize = 64 * 1024;

/// Why a compressed message could not be decompressed.
#[derive(Debug, thiserror::Error)]
pub enum DecompressError {
    /// The message's fields cannot be decoded.
    #[error("malformed compressed message: {0}")]
    Malformed(rmp_serde::decode::Error),
    /// The algorithm is unknown.
    #[error("cannot decompress unknown algorithm {0}")]
    UnknownAlgorithm(u8),
    /// The data is corrupt or truncated.
    #[error("the compressed data is corrupt")]
    Corrupt,
    /// The result is larger than this limit, in bytes.
    #[error("decompressed message is larger than limit ({0})")]
    TooLarge(usize),
    /// The result is empty.
    #[error("decompressed message is empty")]
    Empty,
}

/// The body of a `compress` message. It can be megabytes long, so unknown fields are rejected
/// rather than skipped.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase", deny_unknown_fields)]
struct CompressedBody<'a> {
    #[serde(deserialize_with = "nil_as_default")]
    algo: u8,
    #[serde(borrow)]
    buf: Bytes<'a>,
}

thread_local! {
    /// The LZW encoder and decoder are reused between packets, because their tables take 30 and
    /// 60 KiB, which some allocators would map and unmap for every packet. Encrypted clusters do
    /// not use the cache, because the tables could retain an encryption key.
    ///
    /// Access can fail, because an application may keep a `Driver` in a thread-local variable that
    /// outlives these.
    static ENCODER: Cell<Option<Encoder>> = const { Cell::new(None) };
    static DECODER: Cell<Option<Decoder>> = const { Cell::new(None) };
}

/// Compresses `message`, or returns `None` if the result would not be smaller. `cache_tables` keeps
/// the encoder for the next call. Callers pass false in encrypted clusters, and for large messages,
/// which grow the tables.
pub(in crate::cluster::gossip) fn compress(message: &[u8], cache_tables: bool) -> Option<Vec<u8>> {
    let new_encoder = || Encoder::new(BitOrder::Lsb, LZW_LITERAL_BITS);
    let cached_encoder = ENCODER.try_with(Cell::take).unwrap_or_default();
    let mut encoder = cached_encoder.unwrap_or_else(new_encoder);
    let lzw_data = encoder.encode(message).ok()?;
    if cache_tables {
        encoder.reset();
        let _ = ENCODER.try_with(|cache| cache.set(Some(encoder)));
    }
    wrap_compressed(&lzw_data, message.len())
}

/// Wraps LZW data in a `compress` message. Returns `None` unless the result is shorter than
/// `original_len`.
fn wrap_compressed(lzw_data: &[u8], original_len: usize) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(lzw_data.len() + COMPRESSED_HEADER_BYTES);
    out.push(MessageType::Compress as u8);
    let mut writer = LegacyWriter(&mut out);
    writer.map(2).static_str("Algo").uint(ALGORITHM_LZW.into());
    writer.static_str("Buf").bytes(lzw_data);
    (out.len() < original_len).then_some(out)
}

/// Compresses a message incrementally, so that a large message does not stall the event loop.
pub(in crate::cluster::gossip) struct IncrementalCompressor {
    /// Created lazily by the first step, because the encoder's tables are large and many messages
    /// may be queued.
    encoder: Option<Encoder>,
    message: Vec<u8>,
    /// Bytes of the message that the encoder has consumed.
    consumed_len: usize,
    lzw_data: Vec<u8>,
}

impl IncrementalCompressor {
    pub(in crate::cluster::gossip) const fn new(message: Vec<u8>) -> Self {
        Self {
            encoder: None,
            message,
            consumed_len: 0,
            lzw_data: Vec::new(),
        }
    }

    /// Length of the uncompressed message, in bytes.
    pub(in crate::cluster::gossip) const fn message_len(&self) -> usize {
        self.message.len()
    }

    /// Compresses up to `step_len` more bytes. After the last step, returns the compressed message,
    /// or the original if that is shorter.
    pub(in crate::cluster::gossip) fn step(&mut self, step_len: usize) -> Option<Vec<u8>> {
        let new_encoder = || Encoder::new(BitOrder::Lsb, LZW_LITERAL_BITS);
        let encoder = self.encoder.get_or_insert_with(new_encoder);
        let end = self
            .message
            .len()
            .min(self.consumed_len.saturating_add(step_len));
        let is_last = end == self.message.len();
        if is_last {
            encoder.finish();
        }
        // weezl's `into_vec` adapter never returns unless the input is finished, so the encoder is
        // driven by hand.
        let mut buffer = [0; 4096];
        let compressed = loop {
            let input = self.message.get(self.consumed_len..end).unwrap_or_default();
            let progress = encoder.encode_bytes(input, &mut buffer);
            self.consumed_len += progress.consumed_in;
            // Give up early on random data, which LZW expands by almost half.
            if self.lzw_data.len() + progress.consumed_out >= self.message.len() {
                break None;
            }
            self.lzw_data
                .extend(buffer.get(..progress.consumed_out).unwrap_or_default());
            match progress.status {
                Ok(LzwStatus::Done) => break wrap_compressed(&self.lzw_data, self.message.len()),
                Ok(_) if !is_last && self.consumed_len == end => return None,
                Ok(_) if progress.consumed_in + progress.consumed_out > 0 => {}
                // The encoder has failed or is stuck, so fall back to the uncompressed message.
                Ok(_) | Err(_) => break None,
            }
        };
        Some(compressed.unwrap_or_else(|| std::mem::take(&mut self.message)))
    }
}

/// Decompresses the body of a `compress` message into `out`, which is cleared first. Fails if the
/// result exceeds `bytes_max`. `cache_tables` keeps the decoder for the next call.
pub(in crate::cluster::gossip) fn decompress(
    body: &[u8],
    bytes_max: usize,
    out: &mut Vec<u8>,
    cache_tables: bool,
) -> Result<(), DecompressError> {
    out.clear();
    let mut decompressor = IncrementalDecompressor::new(body, bytes_max)?;
    std::mem::swap(out, &mut decompressor.out);
    // An unlimited step always completes. The buffer and the decoder are recovered even if it
    // fails.
    let completion = decompressor.step(body, usize::MAX);
    *out = decompressor.out;
    if cache_tables {
        decompressor.decoder.reset();
        let _ = DECODER.try_with(|cache| cache.set(Some(decompressor.decoder)));
    }
    completion.map(drop)
}

/// Decompresses a message incrementally, so that a large message does not stall the event loop.
pub(in crate::cluster::gossip) struct IncrementalDecompressor {
    decoder: Decoder,
    /// Position of the remaining compressed data in the body.
    lzw_range: Range<usize>,
    /// The decompressed bytes.
    pub(in crate::cluster::gossip) out: Vec<u8>,
    bytes_max: usize,
}

impl IncrementalDecompressor {
    /// Starts to decompress the body of a compressed message.
    pub(in crate::cluster::gossip) fn new(
        body: &[u8],
        bytes_max: usize,
    ) -> Result<Self, DecompressError> {
        let compressed: CompressedBody<'_> =
            msgpack::decode(body).map_err(DecompressError::Malformed)?;
        if compressed.algo != ALGORITHM_LZW {
            return Err(DecompressError::UnknownAlgorithm(compressed.algo));
        }
        let lzw_data = compressed.buf.0;
        // Store offsets rather than a borrow. Unless it is empty, `lzw_data` is a subslice of
        // `body`, so the pointer difference is its offset.
        let lzw_start = (lzw_data.as_ptr() as usize).saturating_sub(body.as_ptr() as usize);
        let new_decoder = || Decoder::new(BitOrder::Lsb, LZW_LITERAL_BITS);
        let cached_decoder = DECODER.try_with(Cell::take).unwrap_or_default();
        Ok(Self {
            decoder: cached_decoder.unwrap_or_else(new_decoder),
            lzw_range: lzw_start..lzw_start + lzw_data.len(),
            out: Vec::new(),
            bytes_max,
        })
    }

    /// Decompresses about `step_len` more bytes. `body` must be the same as in [`new`](Self::new).
    /// Returns `Ready` once `out` holds the whole message.
    pub(in crate::cluster::gossip) fn step(
        &mut self,
        body: &[u8],
        step_len: usize,
    ) -> Result<Poll<()>, DecompressError> {
        let target_len = self.out.len().saturating_add(step_len);
        while self.out.len() < target_len {
            let filled_len = self.out.len();
            // Double the buffer within the chunk bounds. Allow one byte above the limit, to detect
            // an oversized result.
            let chunk_len = filled_len.clamp(OUTPUT_CHUNK_BYTES_MIN, OUTPUT_CHUNK_BYTES_MAX);
            let chunk_len = chunk_len.min(self.bytes_max + 1 - filled_len);
            self.out.resize(filled_len + chunk_len, 0);
            let chunk = self.out.get_mut(filled_len..).unwrap_or_default();
            let lzw_data = body.get(self.lzw_range.clone()).unwrap_or_default();
            let progress = self.decoder.decode_bytes(lzw_data, chunk);
            self.out.truncate(filled_len + progress.consumed_out);
            self.lzw_range.start += progress.consumed_in;
            if self.out.len() > self.bytes_max {
                return Err(DecompressError::TooLarge(self.bytes_max));
            }
            match progress.status {
                Ok(LzwStatus::Done) if self.out.is_empty() => return Err(DecompressError::Empty),
                Ok(LzwStatus::Done) => return Ok(Poll::Ready(())),
                Ok(LzwStatus::Ok) if progress.consumed_in + progress.consumed_out > 0 => {}
                Ok(LzwStatus::Ok | LzwStatus::NoProgress) | Err(_) => {
                    return Err(DecompressError::Corrupt);
                }
            }
        }
        Ok(Poll::Pending)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::cluster::gossip::codec::keyring::EncryptionKey;
    use crate::cluster::gossip::codec::packet::PacketScratch;

    /// Encodes the body of a `compress` message, even if that is longer than `message`.
    fn compress_body(message: &[u8]) -> Vec<u8> {
        let lzw_data = Encoder::new(BitOrder::Lsb, LZW_LITERAL_BITS)
            .encode(message)
            .unwrap();
        let mut body = b"\x82\xa4Algo\x00\xa3Buf".to_vec();
        LegacyWriter(&mut body).bytes(&lzw_data);
        body
    }

    /// Decompresses into a buffer with stale contents, which must not appear in the output.
    fn decompress_body(body: &[u8], bytes_max: usize) -> Result<Vec<u8>, DecompressError> {
        let mut out = b"left over".to_vec();
        decompress(body, bytes_max, &mut out, true).map(|()| out)
    }

    #[test]
    fn decompression_bomb_stops_at_limit() {
        // Less than 32 KiB of input expands to 16 MiB, against a limit of 64 KiB.
        let bomb = compress_body(&vec![0; 1 << 24]);
        assert!(bomb.len() < 1 << 15);
        let mut out = Vec::new();
        let decompressed = decompress(&bomb, 1 << 16, &mut out, true);
        assert!(matches!(
            decompressed,
            Err(DecompressError::TooLarge(65_536))
        ));
        assert!(out.capacity() <= 1 << 18);
    }

    #[test]
    fn decompression_limit_is_exact() {
        let body = compress_body(&[7; 10_000]);
        assert_eq!(decompress_body(&body, 10_000).unwrap(), [7; 10_000]);
        assert!(matches!(
            decompress_body(&body, 9_999),
            Err(DecompressError::TooLarge(9_999))
        ));
    }

    #[test]
    fn decompression_errors_are_distinguished() {
        assert!(matches!(
            decompress_body(&compress_body(b""), 100),
            Err(DecompressError::Empty)
        ));
        assert!(matches!(
            decompress_body(b"\x82\xa4Algo\x01\xa3Buf\xa0", 100),
            Err(DecompressError::UnknownAlgorithm(1))
        ));
        assert!(matches!(
            decompress_body(b"\x82\xa4Algo\x00\xa3Buf\xa0", 100),
            Err(DecompressError::Corrupt)
        ));
        assert!(matches!(
            decompress_body(b"\xc1", 100),
            Err(DecompressError::Malformed(_))
        ));
        let mut corrupted = compress_body(b"missing end marker");
        let body_len = corrupted.len();
        // Overwrite the LZW end code.
        corrupted[body_len - 1] = 0;
        corrupted[body_len - 2] = 0;
        assert!(matches!(
            decompress_body(&corrupted, 100),
            Err(DecompressError::Corrupt)
        ));
    }

    #[test]
    fn compression_is_skipped_unless_smaller() {
        assert_eq!(compress(b"short", true), None);
        let message = b"again and ".repeat(50);
        let compressed = compress(&message, true).unwrap();
        assert_eq!(compressed[0], MessageType::Compress as u8);
        assert_eq!(decompress_body(&compressed[1..], 1000).unwrap(), message);
    }

    #[test]
    fn lzw_tables_are_not_cached_with_encryption() {
        for keyring in [
            None,
            Some(Keyring::new(EncryptionKey::new(&[1; 16]).unwrap())),
        ] {
            let is_unencrypted = keyring.is_none();
            let envelope = EnvelopeCodec::new(EnvelopeConfig {
                keyring,
                ..EnvelopeConfig::default()
            });
            let mut sealed = Vec::new();
            let mut rng = StdRng::seed_from_u64(1);
            let send = |packet| sealed.push(packet);
            // Long enough to be compressed.
            let message = [MessageType::User as u8; 600];
            let receiver_protocol_max = 5;
            envelope
                .seal_packets(&[message], receiver_protocol_max, &mut rng, send)
                .unwrap();
            let mut scratch = PacketScratch::default();
            envelope.open_packet(&sealed[0], &mut scratch).unwrap();
            assert_eq!(ENCODER.take().is_some(), is_unencrypted);
            assert_eq!(DECODER.take().is_some(), is_unencrypted);
        }
    }

    #[test]
    fn compressor_gives_up_on_random_data_before_it_outgrows_the_message() {
        let mut message = vec![0; 100_000];
        let mut rng = StdRng::seed_from_u64(1);
        Rng::fill_bytes(&mut rng, &mut message);
        let mut compressor = IncrementalCompressor::new(message.clone());
        assert_eq!(compressor.step(usize::MAX).as_ref(), Some(&message));
        assert!(compressor.lzw_data.len() < message.len());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn compression_round_trips(message in proptest::collection::vec(0u8..8, 1..20_000)) {
            let body = compress_body(&message);
            // Neither an aborted decompression nor the previous message affects the result.
            prop_assert!(decompress_body(&body, message.len() / 2).is_err());
            if let Some(compressed) = compress(&message, true) {
                prop_assert_eq!(&compressed[1..], &body);
            }
            prop_assert_eq!(decompress_body(&body, 20_000).unwrap(), message);
        }

        #[test]
        fn incremental_compression_matches_one_shot(message in proptest::collection::vec(0u8..8, 1..20_000), step_len in 1usize..30_000) {
            let mut compressor = IncrementalCompressor::new(message.clone());
            let compressed = (0..message.len().div_ceil(step_len)).find_map(|_| compressor.step(step_len));
            prop_assert_eq!(compressed, Some(compress(&message, false).unwrap_or(message)));
        }

        #[test]
        fn incremental_decompression_matches_one_shot(message in proptest::collection::vec(0u8..8, 1..20_000), step_len in 1usize..30_000) {
            let body = compress_body(&message);
            let mut decompressor = IncrementalDecompressor::new(&body, 20_000).unwrap();
            let mut call_count = 1;
            while decompressor.step(&body, step_len).unwrap().is_pending() {
                call_count += 1;
                prop_assert!(decompressor.out.len() <= call_count * (step_len + OUTPUT_CHUNK_BYTES_MAX));
            }
            prop_assert_eq!(decompressor.out, message);
        }
    }
}
