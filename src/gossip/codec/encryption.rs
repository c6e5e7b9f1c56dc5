//! AES-GCM encryption of packets and streams with the keys of a [`Keyring`].
//!
//! An encrypted payload consists of a version byte, a nonce, the ciphertext and a tag. Current nodes use version 1; nodes of
//! protocol version 1 send the padded version 0. The caller supplies the associated data.
//!
//! AES-GCM processes a payload in one call that cannot be interrupted. For the 20 MiB that Serf accepts on a stream, that call
//! takes over a second on a CPU without AES instructions, and an unauthenticated peer can trigger it once per installed key.
//! Large payloads are therefore encrypted and decrypted in place by a [`Task`], which the driver runs on a helper thread.
//!
//! Source: hashicorp/memberlist, `security.go`.

use std::cell::Cell;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use aes_gcm::aes::cipher::consts::U12;
use aes_gcm::{Nonce, Tag};
use rand::CryptoRng;

use super::cipher::{BLOCK_BYTES, Cipher, cipher, wipe_stack};
use super::keyring::{Key, Keyring};
use crate::model::Task;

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
    ciphers: Vec<Arc<dyn Cipher>>,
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
        let plaintext = Plaintext::append(version, text, rng, out);
        plaintext.encrypt(self.ciphers.first(), extra, out);
    }

    /// Like [`encrypt`](Self::encrypt), but defers the encryption to a task. The task's output is `out` with the payload appended.
    pub(in crate::gossip) fn encryption_task<R: CryptoRng + ?Sized>(
        &self,
        version: EncryptionVersion,
        extra: Vec<u8>,
        text: &[u8],
        rng: &mut R,
        mut out: Vec<u8>,
    ) -> Task {
        let plaintext = Plaintext::append(version, text, rng, &mut out);
        let primary = self.ciphers.first().cloned();
        Task::new(out, move |out| {
            plaintext.encrypt(primary.as_ref(), &extra, out);
            wipe_stack();
            true
        })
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

/// A payload at the end of a buffer that is not encrypted yet, and so has no tag.
struct Plaintext {
    nonce: Nonce<U12>,
    /// Offset of the text in the buffer.
    start: usize,
}

impl Plaintext {
    /// Appends the version, a random nonce and the padded text, and reserves space for the tag.
    fn append<R: CryptoRng + ?Sized>(
        version: EncryptionVersion,
        text: &[u8],
        rng: &mut R,
        out: &mut Vec<u8>,
    ) -> Self {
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
        Self { nonce, start }
    }

    /// Encrypts the text in place and appends the tag.
    fn encrypt(&self, cipher: Option<&Arc<dyn Cipher>>, extra: &[u8], out: &mut Vec<u8>) {
        let text = out.get_mut(self.start..).unwrap_or_default();
        match cipher.and_then(|cipher| cipher.encrypt(&self.nonce, extra, text)) {
            Some(tag) => out.extend_from_slice(&tag),
            // The plaintext must never be sent.
            None => out.truncate(self.start),
        }
    }
}

/// Trial decryption of a payload in place, one key at a time, so that the caller can yield or give up between keys.
pub(in crate::gossip) struct Decryption {
    payload: Payload,
    /// Position of the ciphertext in the caller's buffer.
    text: Range<usize>,
    extra: Vec<u8>,
    /// The keys that have not failed yet, in reverse trial order.
    candidates: Vec<Arc<dyn Cipher>>,
}

impl Decryption {
    /// Prepares to decrypt `payload`, which starts at offset `start` of the caller's buffer. `extra` is the associated data.
    pub(in crate::gossip) fn new(
        ciphers: &Ciphers,
        extra: Vec<u8>,
        payload: &[u8],
        start: usize,
    ) -> Result<Self, DecryptError> {
        let payload = Payload::read(payload)?;
        let candidates = ciphers.order().filter_map(|at| ciphers.ciphers.get(at));
        let mut candidates: Vec<_> = candidates.cloned().collect();
        candidates.reverse();
        Ok(Self {
            payload,
            text: start + payload.text().start..start + payload.text().end,
            extra,
            candidates,
        })
    }

    /// Returns a function that tries the next key on the buffer. If the tag is correct, the function decrypts the payload and
    /// returns true. Otherwise the buffer stays unchanged. Pass the result to [`conclude`](Self::conclude).
    pub(in crate::gossip) fn attempt(&self) -> impl Fn(&mut [u8]) -> bool + Send + Sync + use<> {
        let cipher = self.candidates.last().cloned();
        let (nonce, tag) = (self.payload.nonce.into(), self.payload.tag.into());
        let (text, extra) = (self.text.clone(), self.extra.clone());
        move |buffer| match (&cipher, buffer.get_mut(text.clone())) {
            (Some(cipher), Some(text)) => cipher.decrypt(&nonce, &extra, text, &tag),
            _ => false,
        }
    }

    /// Wraps the next [attempt](Self::attempt) in a task that owns the buffer.
    pub(in crate::gossip) fn task(&self, buffer: Vec<u8>) -> Task {
        let attempt = self.attempt();
        Task::new(buffer, move |buffer| {
            let is_authentic = attempt(buffer);
            wipe_stack();
            is_authentic
        })
    }

    /// Records the result of an attempt. Returns the position of the plaintext in `buffer`, or `None` if there is another key to try.
    pub(in crate::gossip) fn conclude(
        &mut self,
        is_authentic: bool,
        buffer: &[u8],
    ) -> Result<Option<Range<usize>>, DecryptError> {
        if is_authentic {
            let text = buffer.get(self.text.clone()).unwrap_or_default();
            let length = self.payload.unpad(text)?;
            return Ok(Some(self.text.start..self.text.start + length));
        }
        self.candidates.pop();
        if self.candidates.is_empty() {
            return Err(DecryptError::Keys);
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

    /// Decrypts with one task per key.
    fn decrypt_in_tasks(
        ciphers: &Ciphers,
        extra: &[u8],
        payload: &[u8],
    ) -> Result<Vec<u8>, DecryptError> {
        let mut buffer = [b"before", payload].concat();
        let mut decryption = Decryption::new(ciphers, extra.to_vec(), payload, 6)?;
        loop {
            let output = decryption.task(buffer).run();
            buffer = output.bytes;
            if let Some(text) = decryption.conclude(output.succeeded, &buffer)? {
                return Ok(buffer[text].to_vec());
            }
        }
    }

    proptest! {
        #[test]
        fn tasks_agree_with_direct_encryption_and_decryption(
            text in proptest::collection::vec(any::<u8>(), 0..300),
            extra in proptest::collection::vec(any::<u8>(), 0..40),
            length in prop_oneof![Just(16), Just(24), Just(32)],
            padded in any::<bool>(),
            place in 0usize..4,
            damage in proptest::option::of((any::<prop::sample::Index>(), 0u8..8)),
        ) {
            let right = key(length, 1);
            let mut keys: Vec<Key> = (2..5).map(|byte| key(32, byte)).collect();
            let strangers = ciphers(&keys);
            keys.insert(place, right.clone());
            let version = if padded { EncryptionVersion::Padded } else { EncryptionVersion::Plain };
            let mut payload = encrypted(right.clone(), version, &extra, &text);
            let mut rng = StdRng::seed_from_u64(1);
            let task = ciphers(&[right]).encryption_task(version, extra.clone(), &text, &mut rng, b"before".to_vec());
            prop_assert_eq!(task.run().bytes, [b"before", &payload[..]].concat());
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
            let result = decrypt_in_tasks(&ciphers, &extra, &payload);
            prop_assert_eq!(&result, &whole);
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
