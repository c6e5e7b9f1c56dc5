//! AES-GCM encryption of packets and streams with the keys of a [`Keyring`].
//!
//! An encrypted payload consists of a version byte, a nonce, the ciphertext and a tag. Current nodes use version 1; nodes of
//! protocol version 1 send the padded version 0. The caller supplies the associated data.
//!
//! [`Ciphers`] encrypts and decrypts in one shot. For the 20 MiB that Serf accepts on a stream, that would take 17 ms, or 1.5 s
//! on a CPU without AES instructions. An unauthenticated peer could trigger this work once per installed key, so [`Decryption`]
//! decrypts incrementally.
//!
//! Source: hashicorp/memberlist, `security.go`; NIST SP 800-38D, sections 6 and 7.

use std::cell::Cell;
use std::fmt;
use std::ops::Range;

use aes_gcm::aes::cipher::StreamCipher;
use aes_gcm::aes::cipher::consts::U12;
use aes_gcm::{Nonce, Tag};
use ghash::GHash;
use ghash::universal_hash::UniversalHash;
use rand::CryptoRng;
use subtle::ConstantTimeEq;

use super::cipher::{BLOCK_BYTES, Cipher, cipher, keystream, wipe_stack};
use super::keyring::{Key, Keyring};

const VERSION_BYTES: usize = 1;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

/// Format of a payload. The number is the payload's first byte.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
#[non_exhaustive]
pub enum EncryptionVersion {
    /// The plaintext is padded to whole blocks (PKCS #7).
    Padded = 0,
    /// The plaintext is not padded.
    #[default]
    Plain = 1,
}

impl EncryptionVersion {
    /// Length of the payload for a plaintext of `length` bytes.
    pub(in crate::gossip) const fn encrypted_len(self, length: usize) -> usize {
        let bytes = VERSION_BYTES + NONCE_BYTES + TAG_BYTES + length;
        match self {
            Self::Padded => bytes + padding(length),
            Self::Plain => bytes,
        }
    }

    /// Maximum number of bytes that encryption adds to a payload.
    pub(in crate::gossip) const fn overhead(self) -> usize {
        self.encrypted_len(0)
    }
}

/// Number of padding bytes. A plaintext of whole blocks gets a full block of padding.
const fn padding(length: usize) -> usize {
    BLOCK_BYTES - length % BLOCK_BYTES
}

/// Why a payload could not be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The payload is empty.
    #[error("Cannot decrypt empty payload")]
    Empty,
    /// The first byte is not a known version. The payload is probably not encrypted.
    #[error("Unsupported encryption version {0}")]
    Version(u8),
    /// The payload is shorter than the shortest valid one.
    #[error("Payload is too small to decrypt: {0}")]
    TooSmall(usize),
    /// The payload is corrupt, or was encrypted with a different key or label.
    #[error("No installed keys could decrypt the message")]
    Keys,
    /// The padding is invalid.
    #[error("the message has invalid padding")]
    Padding,
}

/// The parts of an encrypted payload.
#[derive(Debug, Clone, Copy)]
struct Payload {
    version: EncryptionVersion,
    nonce: [u8; NONCE_BYTES],
    tag: [u8; TAG_BYTES],
    /// Length of the whole payload in bytes.
    length: usize,
}

impl Payload {
    fn read(payload: &[u8]) -> Result<Self, DecryptError> {
        let (&version, rest) = payload.split_first().ok_or(DecryptError::Empty)?;
        let version = match version {
            0 => EncryptionVersion::Padded,
            1 => EncryptionVersion::Plain,
            other => return Err(DecryptError::Version(other)),
        };
        let too_small = DecryptError::TooSmall(payload.len());
        if payload.len() < version.encrypted_len(0) {
            return Err(too_small);
        }
        Ok(Self {
            version,
            nonce: *rest.first_chunk().ok_or(too_small)?,
            tag: *rest.last_chunk().ok_or(too_small)?,
            length: payload.len(),
        })
    }

    /// Position of the ciphertext in the payload, and of the plaintext after decryption in place.
    const fn text(&self) -> Range<usize> {
        VERSION_BYTES + NONCE_BYTES..self.length - TAG_BYTES
    }

    /// Length of the plaintext without its padding.
    fn unpad(&self, text: &[u8]) -> Result<usize, DecryptError> {
        if self.version == EncryptionVersion::Plain {
            return Ok(text.len());
        }
        let padding = text.last().map_or(0, |&last| usize::from(last));
        if padding == 0 || padding > BLOCK_BYTES.min(text.len()) {
            return Err(DecryptError::Padding);
        }
        Ok(text.len() - padding)
    }
}

/// A keyring with expanded key schedules.
pub(in crate::gossip) struct Ciphers {
    ring: Keyring,
    /// One cipher per key, in keyring order.
    ciphers: Vec<Box<dyn Cipher + Send>>,
    /// Index of the secondary key that most recently decrypted a payload. During a key rotation, that key is likely to be needed
    /// again.
    last: Cell<usize>,
}

impl fmt::Debug for Ciphers {
    /// Keys are never printed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ciphers({})", self.ciphers.len())
    }
}

impl Ciphers {
    pub(in crate::gossip) fn new(ring: Keyring) -> Self {
        let ciphers = ring
            .keys()
            .iter()
            .map(Key::as_bytes)
            .filter_map(cipher)
            .collect();
        wipe_stack();
        Self {
            ring,
            ciphers,
            last: Cell::new(1),
        }
    }

    /// The keyring.
    pub(in crate::gossip) const fn ring(&self) -> &Keyring {
        &self.ring
    }

    /// Appends `text`, encrypted with the primary key. `extra` is the associated data.
    ///
    /// `rng` must be cryptographically secure, because nonce reuse reveals GCM's authentication key.
    pub(in crate::gossip) fn encrypt<R: CryptoRng + ?Sized>(
        &self,
        version: EncryptionVersion,
        extra: &[u8],
        text: &[u8],
        rng: &mut R,
        out: &mut Vec<u8>,
    ) {
        let mut nonce = Nonce::<U12>::default();
        rng.fill_bytes(&mut nonce);
        out.reserve(version.encrypted_len(text.len()));
        out.push(version as u8);
        out.extend_from_slice(&nonce);
        let start = out.len();
        out.extend_from_slice(text);
        if version == EncryptionVersion::Padded {
            let padding = padding(text.len());
            out.resize(out.len() + padding, padding as u8);
        }
        let body = out.get_mut(start..).unwrap_or_default();
        let primary = self.ciphers.first();
        match primary.and_then(|primary| primary.encrypt(&nonce, extra, body)) {
            Some(tag) => out.extend_from_slice(&tag),
            // The plaintext must never be sent.
            None => out.truncate(start),
        }
    }

    /// Decrypts into `out`, which is cleared first, with any key of the ring.
    pub(in crate::gossip) fn decrypt(
        &self,
        extra: &[u8],
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), DecryptError> {
        out.clear();
        let parts = Payload::read(payload)?;
        let nonce = Nonce::<U12>::from(parts.nonce);
        let tag = Tag::from(parts.tag);
        out.extend_from_slice(payload.get(parts.text()).unwrap_or_default());
        let right = self.order().find(|at| {
            let cipher = self.ciphers.get(*at);
            cipher.is_some_and(|cipher| cipher.decrypt(&nonce, extra, out, &tag))
        });
        if let Some(other) = right.filter(|at| *at > 0) {
            self.last.set(other);
        }
        let length = right.ok_or(DecryptError::Keys);
        let length = length.and_then(|_| parts.unpad(out));
        out.truncate(*length.as_ref().unwrap_or(&0));
        length.map(drop)
    }

    /// Key indices in trial order: the primary key, the most recently successful secondary key, then the rest.
    fn order(&self) -> impl Iterator<Item = usize> + use<> {
        let last = self.last.get();
        let count = self.ciphers.len();
        let others = (1..count).filter(move |at| *at != last);
        let first = [0, last].into_iter().filter(move |at| *at < count);
        first.chain(others)
    }
}

/// An incremental decryption. Nothing is decrypted until the tag is verified, so each candidate key first hashes the whole
/// ciphertext.
pub(in crate::gossip) struct Decryption {
    payload: Payload,
    extra: Vec<u8>,
    /// Untried keys, in reverse order.
    keys: Vec<Key>,
    attempt: Option<Attempt>,
    /// Number of bytes processed in the current pass (hashing or decryption).
    at: usize,
}

/// The attempt to decrypt with one key.
struct Attempt {
    stream: Box<dyn StreamCipher + Send>,
    /// XORed with the hash to produce the tag.
    mask: [u8; BLOCK_BYTES],
    hash: GHash,
    /// Whether the tag was verified.
    authentic: bool,
}

impl Attempt {
    fn new(key: &Key, nonce: &[u8; NONCE_BYTES], extra: &[u8]) -> Option<Self> {
        let mut counter = [0; BLOCK_BYTES];
        let mut hash_key = ghash::Key::default();
        keystream(key.as_bytes(), counter)?.apply_keystream(&mut hash_key);
        // The first keystream block masks the tag, and the remaining blocks decrypt the text.
        counter[..NONCE_BYTES].copy_from_slice(nonce);
        counter[BLOCK_BYTES - 1] = 1;
        let mut stream = keystream(key.as_bytes(), counter)?;
        let mut mask = [0; BLOCK_BYTES];
        stream.apply_keystream(&mut mask);
        let mut hash = GHash::new(&hash_key);
        hash.update_padded(extra);
        Some(Self {
            stream,
            mask,
            hash,
            authentic: false,
        })
    }

    /// The expected tag.
    fn tag(&self, extra_bytes: usize, text_bytes: usize) -> [u8; TAG_BYTES] {
        let lengths = (extra_bytes as u128 * 8) << 64 | (text_bytes as u128 * 8);
        let mut hash = self.hash.clone();
        hash.update(&[lengths.to_be_bytes().into()]);
        let hash = u128::from_be_bytes(hash.finalize().into());
        (hash ^ u128::from_be_bytes(self.mask)).to_be_bytes()
    }
}

impl Decryption {
    /// Starts decrypting `payload`. `extra` is the associated data.
    pub(in crate::gossip) fn new(
        ciphers: &Ciphers,
        extra: Vec<u8>,
        payload: &[u8],
    ) -> Result<Self, DecryptError> {
        let keys = ciphers.order();
        let keys = keys.filter_map(|at| ciphers.ring.keys().get(at).cloned());
        let mut keys: Vec<Key> = keys.collect();
        keys.reverse();
        Ok(Self {
            payload: Payload::read(payload)?,
            extra,
            keys,
            attempt: None,
            at: 0,
        })
    }

    /// Processes up to `bytes_max` bytes, which must be whole blocks. `payload` must be the one passed to `new`, and is
    /// decrypted in place. Returns the position of the plaintext when it is complete.
    pub(in crate::gossip) fn step(
        &mut self,
        payload: &mut [u8],
        bytes_max: usize,
    ) -> Result<Option<Range<usize>>, DecryptError> {
        if self.attempt.is_none() {
            let key = self.keys.pop().ok_or(DecryptError::Keys)?;
            self.attempt = Attempt::new(&key, &self.payload.nonce, &self.extra);
        }
        let attempt = self.attempt.as_mut().ok_or(DecryptError::Keys)?;
        let range = self.payload.text();
        let text = payload.get_mut(range.clone()).unwrap_or_default();
        let end = text.len().min(self.at + bytes_max);
        let slice = text.get_mut(self.at..end).unwrap_or_default();
        if attempt.authentic {
            attempt.stream.apply_keystream(slice);
        } else {
            attempt.hash.update_padded(slice);
        }
        self.at = end;
        if end < text.len() {
            return Ok(None);
        }
        if attempt.authentic {
            let length = self.payload.unpad(text)?;
            return Ok(Some(range.start..range.start + length));
        }
        self.at = 0;
        let tag = attempt.tag(self.extra.len(), text.len());
        attempt.authentic = tag.ct_eq(&self.payload.tag).into();
        if !attempt.authentic {
            self.attempt = None;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    fn key(length: usize, byte: u8) -> Key {
        Key::new(&vec![byte; length]).unwrap()
    }

    fn ciphers(keys: &[Key]) -> Ciphers {
        let mut ring = Keyring::new(keys[0].clone());
        for key in keys {
            ring.install(key.clone()).unwrap();
        }
        Ciphers::new(ring)
    }

    fn encrypted(key: Key, version: EncryptionVersion, extra: &[u8], text: &[u8]) -> Vec<u8> {
        let mut payload = b"before".to_vec();
        let mut rng = StdRng::seed_from_u64(1);
        ciphers(&[key]).encrypt(version, extra, text, &mut rng, &mut payload);
        payload.split_off(6)
    }

    /// Decrypts incrementally. Also returns the number of steps.
    fn in_slices(
        ciphers: &Ciphers,
        extra: &[u8],
        payload: &[u8],
        bytes_max: usize,
    ) -> (Result<Vec<u8>, DecryptError>, usize) {
        let mut bytes = payload.to_vec();
        let mut decryption = match Decryption::new(ciphers, extra.to_vec(), payload) {
            Ok(decryption) => decryption,
            Err(error) => return (Err(error), 0),
        };
        for calls in 1.. {
            match decryption.step(&mut bytes, bytes_max) {
                Ok(None) => {}
                Ok(Some(range)) => return (Ok(bytes[range].to_vec()), calls),
                Err(error) => return (Err(error), calls),
            }
        }
        unreachable!("it ends")
    }

    proptest! {
        #[test]
        fn one_shot_and_incremental_decryption_agree(
            text in proptest::collection::vec(any::<u8>(), 0..300),
            extra in proptest::collection::vec(any::<u8>(), 0..40),
            length in prop_oneof![Just(16), Just(24), Just(32)],
            padded in any::<bool>(),
            place in 0usize..4,
            blocks in 1usize..20,
            damage in proptest::option::of((any::<prop::sample::Index>(), 0u8..8)),
        ) {
            let right = key(length, 1);
            let mut keys: Vec<Key> = (2..5).map(|byte| key(32, byte)).collect();
            let strangers = ciphers(&keys);
            keys.insert(place, right.clone());
            let version = if padded { EncryptionVersion::Padded } else { EncryptionVersion::Plain };
            let mut payload = encrypted(right, version, &extra, &text);
            prop_assert_eq!(payload.len(), version.encrypted_len(text.len()));
            prop_assert!(payload.len() <= text.len() + version.overhead());
            if let Some((at, bit)) = damage {
                // The tag does not cover the version, which comes first.
                let at = 1 + at.index(payload.len() - 1);
                payload[at] ^= 1 << bit;
            }
            let ciphers = ciphers(&keys);
            let mut out = b"left over".to_vec();
            let whole = ciphers.decrypt(&extra, &payload, &mut out).map(|()| out.clone());
            let (result, calls) = in_slices(&ciphers, &extra, &payload, 16 * blocks);
            prop_assert_eq!(&result, &whole);
            prop_assert!(calls <= 5 * (payload.len() / (16 * blocks) + 2) + 1);
            if damage.is_none() {
                prop_assert_eq!(result, Ok(text));
                let other = [&extra[..], b"x"].concat();
                prop_assert_eq!(ciphers.decrypt(&other, &payload, &mut out), Err(DecryptError::Keys));
                prop_assert_eq!(strangers.decrypt(&extra, &payload, &mut out), Err(DecryptError::Keys));
            } else {
                prop_assert!(result.is_err());
            }
            prop_assert!(whole.is_ok() || out.is_empty());
        }
    }

    #[test]
    fn decrypt_errors_are_distinguished() {
        let decrypt =
            |payload: &[u8]| ciphers(&[key(16, 1)]).decrypt(b"", payload, &mut Vec::new());
        assert_eq!(decrypt(b""), Err(DecryptError::Empty));
        assert_eq!(decrypt(&[2; 60]), Err(DecryptError::Version(2)));
        assert_eq!(decrypt(&[1; 28]), Err(DecryptError::TooSmall(28)));
        assert_eq!(decrypt(&[1; 29]), Err(DecryptError::Keys));
        assert_eq!(decrypt(&[0; 44]), Err(DecryptError::TooSmall(44)));
        assert_eq!(decrypt(&[0; 45]), Err(DecryptError::Keys));
    }

    #[test]
    fn last_successful_key_is_tried_second() {
        let keys = [1, 2, 3, 4].map(|byte| key(16, byte));
        let ciphers = ciphers(&keys);
        for (right, order) in [
            (0, [0, 1, 2, 3]),
            (3, [0, 3, 1, 2]),
            (0, [0, 3, 1, 2]),
            (2, [0, 2, 1, 3]),
        ] {
            let payload = encrypted(keys[right].clone(), EncryptionVersion::Plain, b"", b"text");
            let decrypted = ciphers.decrypt(b"", &payload, &mut Vec::new());
            assert_eq!(decrypted, Ok(()));
            assert!(ciphers.order().eq(order), "{right}");
        }
    }

    #[test]
    fn invalid_padding_is_rejected() {
        for last in [0, 17, 255] {
            let mut text = [7; 16];
            text[15] = last;
            let mut payload = encrypted(key(16, 1), EncryptionVersion::Plain, b"", &text);
            // The tag does not cover the version byte. Payloads of version 0 have at least two blocks here.
            payload[0] = 0;
            let result = ciphers(&[key(16, 1)]).decrypt(b"", &payload, &mut Vec::new());
            assert_eq!(result, Err(DecryptError::Padding), "{last}");
        }
    }

    #[test]
    fn keys_are_not_shown() {
        assert_eq!(format!("{:?}", ciphers(&[key(16, 1)])), "Ciphers(1)");
    }
}
