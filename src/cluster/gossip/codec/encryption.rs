//! AES-GCM encryption of packets and streams with the keys of a [`Keyring`].
//!
//! An encrypted payload consists of a version byte, a nonce, the ciphertext and a tag. Current
//! nodes use encryption version 1. Nodes that speak memberlist protocol version 1 use encryption
//! version 0, which is padded. The caller supplies the associated data.
//!
//! AES-GCM processes a payload in one call that cannot be interrupted. For the 20 MiB that Serf
//! accepts on a stream, that call takes over a second on a CPU without AES instructions, and an
//! unauthenticated peer can trigger it once per installed key. Large payloads are therefore
//! encrypted and decrypted in place by a [`ComputeTask`], which the I/O driver runs on a worker
//! thread.
//!
//! Source: hashicorp/memberlist, `security.go`.

use std::cell::Cell;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use aes_gcm::aes::cipher::consts::U12;
use aes_gcm::{Nonce, Tag};
use rand::CryptoRng;

use super::cipher::{BLOCK_BYTES, Cipher, new_cipher, wipe_stack};
use super::keyring::{EncryptionKey, Keyring};
use crate::model::ComputeTask;

const VERSION_BYTES: usize = 1;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;

/// The format of an encrypted payload. The discriminant is the payload's first byte.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(u8)]
#[non_exhaustive]
pub enum EncryptionVersion {
    /// The plaintext is padded to whole blocks (PKCS #7).
    Padded = 0,
    /// The plaintext is not padded.
    #[default]
    Unpadded = 1,
}

impl EncryptionVersion {
    /// Length of the encrypted payload for a plaintext of `plaintext_len` bytes.
    pub(in crate::cluster::gossip) const fn encrypted_len(self, plaintext_len: usize) -> usize {
        let len_without_padding = VERSION_BYTES + NONCE_BYTES + TAG_BYTES + plaintext_len;
        match self {
            Self::Padded => len_without_padding + padding_len(plaintext_len),
            Self::Unpadded => len_without_padding,
        }
    }

    /// Maximum number of bytes that encryption adds to a payload.
    pub(in crate::cluster::gossip) const fn overhead_bytes_max(self) -> usize {
        self.encrypted_len(0)
    }
}

/// Number of padding bytes. A plaintext of whole blocks gets a full block of padding.
const fn padding_len(plaintext_len: usize) -> usize {
    BLOCK_BYTES - plaintext_len % BLOCK_BYTES
}

/// Why a payload could not be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// The payload is empty.
    #[error("Cannot decrypt empty payload")]
    Empty,
    /// The first byte is not a known version. The payload is probably not encrypted.
    #[error("Unsupported encryption version {0}")]
    UnsupportedVersion(u8),
    /// The payload is shorter than the shortest valid one.
    #[error("Payload is too small to decrypt: {0}")]
    TooShort(usize),
    /// The payload is corrupt, or was encrypted with a different key or label.
    #[error("No installed keys could decrypt the message")]
    NoMatchingKey,
    /// The padding is invalid.
    #[error("the message has invalid padding")]
    InvalidPadding,
}

/// The fields of an encrypted payload that surround the ciphertext.
#[derive(Debug, Clone, Copy)]
struct PayloadFraming {
    version: EncryptionVersion,
    nonce: [u8; NONCE_BYTES],
    tag: [u8; TAG_BYTES],
    /// Length of the whole payload in bytes.
    payload_len: usize,
}

impl PayloadFraming {
    fn decode(payload: &[u8]) -> Result<Self, DecryptError> {
        let (&version, after_version) = payload.split_first().ok_or(DecryptError::Empty)?;
        let version = match version {
            0 => EncryptionVersion::Padded,
            1 => EncryptionVersion::Unpadded,
            unknown => return Err(DecryptError::UnsupportedVersion(unknown)),
        };
        let too_short = DecryptError::TooShort(payload.len());
        if payload.len() < version.encrypted_len(0) {
            return Err(too_short);
        }

        Ok(Self {
            version,
            nonce: *after_version.first_chunk().ok_or(too_short)?,
            tag: *after_version.last_chunk().ok_or(too_short)?,
            payload_len: payload.len(),
        })
    }

    /// Position of the ciphertext in the payload, and of the plaintext after decryption in place.
    const fn ciphertext_range(&self) -> Range<usize> {
        VERSION_BYTES + NONCE_BYTES..self.payload_len - TAG_BYTES
    }

    /// Length of the plaintext without its padding. In PKCS #7, each padding byte holds the length
    /// of the padding.
    fn unpadded_len(&self, plaintext: &[u8]) -> Result<usize, DecryptError> {
        if self.version == EncryptionVersion::Unpadded {
            return Ok(plaintext.len());
        }
        let padding_bytes = plaintext
            .last()
            .map_or(0, |&last_byte| usize::from(last_byte));
        if padding_bytes == 0 || padding_bytes > BLOCK_BYTES.min(plaintext.len()) {
            return Err(DecryptError::InvalidPadding);
        }
        Ok(plaintext.len() - padding_bytes)
    }
}

/// Encrypts and decrypts with the keys of a keyring. Each AES key schedule is expanded once, rather
/// than per message.
pub(in crate::cluster::gossip) struct KeyringCiphers {
    keyring: Keyring,
    /// One cipher per key, in keyring order.
    ciphers: Vec<Arc<dyn Cipher>>,
    /// Index of the secondary key that most recently decrypted a payload. During a key rotation,
    /// that key is likely to be needed again.
    last_secondary_index: Cell<usize>,
}

impl fmt::Debug for KeyringCiphers {
    /// Prints only the number of keys, so that key material cannot reach a log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ciphers({})", self.ciphers.len())
    }
}

impl KeyringCiphers {
    pub(in crate::cluster::gossip) fn new(keyring: Keyring) -> Self {
        let ciphers = keyring
            .keys()
            .iter()
            .map(EncryptionKey::as_bytes)
            .filter_map(new_cipher)
            .collect();
        // Expanding the key schedules has left key material on the stack.
        wipe_stack();
        Self {
            keyring,
            ciphers,
            // Index 0 is the primary key, so start with the first secondary key.
            last_secondary_index: Cell::new(1),
        }
    }

    pub(in crate::cluster::gossip) const fn keyring(&self) -> &Keyring {
        &self.keyring
    }

    /// Appends `plaintext`, encrypted with the primary key. `aad` is the associated data.
    ///
    /// `rng` must be cryptographically secure, because nonce reuse reveals GCM's authentication
    /// key.
    pub(in crate::cluster::gossip) fn encrypt<R: CryptoRng + ?Sized>(
        &self,
        version: EncryptionVersion,
        aad: &[u8],
        plaintext: &[u8],
        rng: &mut R,
        out: &mut Vec<u8>,
    ) {
        let payload = UnencryptedPayload::append(version, plaintext, rng, out);
        payload.encrypt(self.ciphers.first(), aad, out);
    }

    /// Like [`encrypt`](Self::encrypt), but defers the encryption to a task. The task's output is
    /// `out` with the payload appended.
    pub(in crate::cluster::gossip) fn encryption_task<R: CryptoRng + ?Sized>(
        &self,
        version: EncryptionVersion,
        aad: Vec<u8>,
        plaintext: &[u8],
        rng: &mut R,
        mut out: Vec<u8>,
    ) -> ComputeTask {
        let payload = UnencryptedPayload::append(version, plaintext, rng, &mut out);
        let primary_cipher = self.ciphers.first().cloned();
        ComputeTask::new(out, move |out| {
            payload.encrypt(primary_cipher.as_ref(), &aad, out);
            wipe_stack();
            true
        })
    }

    /// Decrypts into `out`, which is cleared first, trying each installed key until one matches.
    pub(in crate::cluster::gossip) fn decrypt(
        &self,
        aad: &[u8],
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<(), DecryptError> {
        out.clear();
        let layout = PayloadFraming::decode(payload)?;
        let nonce = Nonce::<U12>::from(layout.nonce);
        let tag = Tag::from(layout.tag);
        out.extend_from_slice(payload.get(layout.ciphertext_range()).unwrap_or_default());

        let Some(key_index) = self.decrypt_with_any_key(&nonce, aad, out, &tag) else {
            out.clear();
            return Err(DecryptError::NoMatchingKey);
        };
        if key_index > 0 {
            self.last_secondary_index.set(key_index);
        }

        match layout.unpadded_len(out) {
            Ok(plaintext_len) => {
                out.truncate(plaintext_len);
                Ok(())
            }
            Err(error) => {
                out.clear();
                Err(error)
            }
        }
    }

    /// Decrypts `buffer` in place, and returns the index of the key that matched.
    fn decrypt_with_any_key(
        &self,
        nonce: &Nonce<U12>,
        aad: &[u8],
        buffer: &mut [u8],
        tag: &Tag,
    ) -> Option<usize> {
        for index in self.trial_order() {
            if let Some(cipher) = self.ciphers.get(index)
                && cipher.try_decrypt(nonce, aad, buffer, tag)
            {
                return Some(index);
            }
        }
        None
    }

    /// Key indices in trial order: the primary key, the most recently successful secondary key,
    /// then the rest.
    fn trial_order(&self) -> impl Iterator<Item = usize> + use<> {
        let last_secondary_index = self.last_secondary_index.get();
        let key_count = self.ciphers.len();
        let remaining = (1..key_count).filter(move |index| *index != last_secondary_index);
        let preferred = [0, last_secondary_index]
            .into_iter()
            .filter(move |index| *index < key_count);
        preferred.chain(remaining)
    }
}

/// A payload that has been appended to a buffer as plaintext, and still has to be encrypted in
/// place.
struct UnencryptedPayload {
    nonce: Nonce<U12>,
    /// Offset of the plaintext in the buffer.
    plaintext_start: usize,
}

impl UnencryptedPayload {
    /// Appends the version, a random nonce and the plaintext with any padding, and reserves space
    /// for the tag.
    fn append<R: CryptoRng + ?Sized>(
        version: EncryptionVersion,
        plaintext: &[u8],
        rng: &mut R,
        out: &mut Vec<u8>,
    ) -> Self {
        let mut nonce = Nonce::<U12>::default();
        rng.fill_bytes(&mut nonce);
        out.reserve(version.encrypted_len(plaintext.len()));
        out.push(version as u8);
        out.extend_from_slice(&nonce);
        let plaintext_start = out.len();
        out.extend_from_slice(plaintext);
        if version == EncryptionVersion::Padded {
            let padding_bytes = padding_len(plaintext.len());
            out.resize(out.len() + padding_bytes, padding_bytes as u8);
        }
        Self {
            nonce,
            plaintext_start,
        }
    }

    /// Encrypts the plaintext in place and appends the tag.
    fn encrypt(&self, cipher: Option<&Arc<dyn Cipher>>, aad: &[u8], out: &mut Vec<u8>) {
        let plaintext = out.get_mut(self.plaintext_start..).unwrap_or_default();
        match cipher.and_then(|cipher| cipher.encrypt(&self.nonce, aad, plaintext)) {
            Some(tag) => out.extend_from_slice(&tag),
            // Encryption failed, so remove the plaintext, which must never be sent.
            None => out.truncate(self.plaintext_start),
        }
    }
}

/// Trial decryption of a payload in place, one key at a time, so that the caller can yield or give
/// up between keys.
pub(in crate::cluster::gossip) struct TrialDecryption {
    layout: PayloadFraming,
    /// Position of the ciphertext in the caller's buffer. Decryption leaves the plaintext at the
    /// same position.
    ciphertext_range: Range<usize>,
    aad: Vec<u8>,
    /// In reverse trial order, so the last element is tried next.
    untried_ciphers: Vec<Arc<dyn Cipher>>,
}

impl TrialDecryption {
    /// Prepares to decrypt `payload`, which starts at offset `payload_start` of the caller's
    /// buffer. `aad` is the associated data.
    pub(in crate::cluster::gossip) fn new(
        ciphers: &KeyringCiphers,
        aad: Vec<u8>,
        payload: &[u8],
        payload_start: usize,
    ) -> Result<Self, DecryptError> {
        let layout = PayloadFraming::decode(payload)?;
        let untried_ciphers = ciphers
            .trial_order()
            .filter_map(|index| ciphers.ciphers.get(index));
        let mut untried_ciphers: Vec<_> = untried_ciphers.cloned().collect();
        untried_ciphers.reverse();

        let ciphertext = layout.ciphertext_range();
        Ok(Self {
            layout,
            ciphertext_range: payload_start + ciphertext.start..payload_start + ciphertext.end,
            aad,
            untried_ciphers,
        })
    }

    /// Returns a function that tries the next key on the buffer. If the tag is correct, the
    /// function decrypts the payload and returns true. Otherwise the buffer stays unchanged. Pass
    /// the result to [`record_attempt`](Self::record_attempt).
    pub(in crate::cluster::gossip) fn next_attempt(
        &self,
    ) -> impl Fn(&mut [u8]) -> bool + Send + Sync + use<> {
        let cipher = self.untried_ciphers.last().cloned();
        let nonce = self.layout.nonce.into();
        let tag = self.layout.tag.into();
        let ciphertext_range = self.ciphertext_range.clone();
        let aad = self.aad.clone();
        move |buffer| match (&cipher, buffer.get_mut(ciphertext_range.clone())) {
            (Some(cipher), Some(ciphertext)) => cipher.try_decrypt(&nonce, &aad, ciphertext, &tag),
            _ => false,
        }
    }

    /// Wraps the next [attempt](Self::next_attempt) in a task that owns the buffer.
    pub(in crate::cluster::gossip) fn next_attempt_task(&self, buffer: Vec<u8>) -> ComputeTask {
        let attempt = self.next_attempt();
        ComputeTask::new(buffer, move |buffer| {
            let is_authentic = attempt(buffer);
            wipe_stack();
            is_authentic
        })
    }

    /// Records the result of an attempt. Returns the position of the plaintext in `buffer`, or
    /// `None` if there is another key to try.
    pub(in crate::cluster::gossip) fn record_attempt(
        &mut self,
        is_authentic: bool,
        buffer: &[u8],
    ) -> Result<Option<Range<usize>>, DecryptError> {
        if is_authentic {
            let plaintext = buffer
                .get(self.ciphertext_range.clone())
                .unwrap_or_default();
            let plaintext_len = self.layout.unpadded_len(plaintext)?;
            let start = self.ciphertext_range.start;
            return Ok(Some(start..start + plaintext_len));
        }
        self.untried_ciphers.pop();
        if self.untried_ciphers.is_empty() {
            return Err(DecryptError::NoMatchingKey);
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

    /// A key that consists of one repeated byte.
    fn key(key_len: usize, byte: u8) -> EncryptionKey {
        EncryptionKey::new(&vec![byte; key_len]).unwrap()
    }

    /// Builds the ciphers of a keyring whose primary key is `keys[0]`.
    fn build_ciphers(keys: &[EncryptionKey]) -> KeyringCiphers {
        let mut keyring = Keyring::new(keys[0].clone());
        for key in keys {
            keyring.install(key.clone()).unwrap();
        }
        KeyringCiphers::new(keyring)
    }

    /// Encrypts into a buffer that already holds a prefix, and returns only the payload.
    fn encrypt_with(
        key: EncryptionKey,
        version: EncryptionVersion,
        aad: &[u8],
        plaintext: &[u8],
    ) -> Vec<u8> {
        let mut payload = b"before".to_vec();
        let mut rng = StdRng::seed_from_u64(1);
        build_ciphers(&[key]).encrypt(version, aad, plaintext, &mut rng, &mut payload);
        payload.split_off(b"before".len())
    }

    /// Decrypts with one task per key.
    fn decrypt_in_tasks(
        ciphers: &KeyringCiphers,
        aad: &[u8],
        payload: &[u8],
    ) -> Result<Vec<u8>, DecryptError> {
        let mut buffer = [b"before", payload].concat();
        let mut decryption = TrialDecryption::new(ciphers, aad.to_vec(), payload, b"before".len())?;
        loop {
            let output = decryption.next_attempt_task(buffer).run();
            buffer = output.bytes;
            if let Some(plaintext_range) = decryption.record_attempt(output.succeeded, &buffer)? {
                return Ok(buffer[plaintext_range].to_vec());
            }
        }
    }

    proptest! {
        #[test]
        fn tasks_agree_with_direct_encryption_and_decryption(
            plaintext in proptest::collection::vec(any::<u8>(), 0..300),
            aad in proptest::collection::vec(any::<u8>(), 0..40),
            key_len in prop_oneof![Just(16), Just(24), Just(32)],
            is_padded in any::<bool>(),
            key_position in 0usize..4,
            corruption in proptest::option::of((any::<prop::sample::Index>(), 0u8..8)),
        ) {
            let matching_key = key(key_len, 1);
            let mut keys: Vec<EncryptionKey> = (2..5).map(|byte| key(32, byte)).collect();
            let unrelated_ciphers = build_ciphers(&keys);
            keys.insert(key_position, matching_key.clone());
            let version = if is_padded { EncryptionVersion::Padded } else { EncryptionVersion::Unpadded };
            let mut payload = encrypt_with(matching_key.clone(), version, &aad, &plaintext);
            let mut rng = StdRng::seed_from_u64(1);
            let task = build_ciphers(&[matching_key]).encryption_task(version, aad.clone(), &plaintext, &mut rng, b"before".to_vec());
            prop_assert_eq!(task.run().bytes, [b"before", &payload[..]].concat());
            prop_assert_eq!(payload.len(), version.encrypted_len(plaintext.len()));
            prop_assert!(payload.len() <= plaintext.len() + version.overhead_bytes_max());
            if let Some((index, bit)) = corruption {
                // Never corrupt the first byte, the version, because the tag does not cover it.
                let index = 1 + index.index(payload.len() - 1);
                payload[index] ^= 1 << bit;
            }
            let ciphers = build_ciphers(&keys);
            let mut out = b"left over".to_vec();
            let direct_plaintext = ciphers.decrypt(&aad, &payload, &mut out).map(|()| out.clone());
            let task_plaintext = decrypt_in_tasks(&ciphers, &aad, &payload);
            prop_assert_eq!(&task_plaintext, &direct_plaintext);
            if corruption.is_none() {
                prop_assert_eq!(task_plaintext, Ok(plaintext));
                let wrong_aad = [&aad[..], b"x"].concat();
                prop_assert_eq!(ciphers.decrypt(&wrong_aad, &payload, &mut out), Err(DecryptError::NoMatchingKey));
                prop_assert_eq!(unrelated_ciphers.decrypt(&aad, &payload, &mut out), Err(DecryptError::NoMatchingKey));
            } else {
                prop_assert!(task_plaintext.is_err());
            }
            prop_assert!(direct_plaintext.is_ok() || out.is_empty());
        }
    }

    #[test]
    fn decrypt_errors_are_distinguished() {
        let decrypt =
            |payload: &[u8]| build_ciphers(&[key(16, 1)]).decrypt(b"", payload, &mut Vec::new());
        assert_eq!(decrypt(b""), Err(DecryptError::Empty));
        assert_eq!(decrypt(&[2; 60]), Err(DecryptError::UnsupportedVersion(2)));
        // The shortest payload has 29 bytes (version, nonce and tag), or 45 with the padding block
        // of version 0.
        assert_eq!(decrypt(&[1; 28]), Err(DecryptError::TooShort(28)));
        assert_eq!(decrypt(&[1; 29]), Err(DecryptError::NoMatchingKey));
        assert_eq!(decrypt(&[0; 44]), Err(DecryptError::TooShort(44)));
        assert_eq!(decrypt(&[0; 45]), Err(DecryptError::NoMatchingKey));
    }

    #[test]
    fn last_successful_key_is_tried_second() {
        let keys = [1, 2, 3, 4].map(|byte| key(16, byte));
        let ciphers = build_ciphers(&keys);
        for (matching_index, expected_order) in [
            (0, [0, 1, 2, 3]),
            (3, [0, 3, 1, 2]),
            (0, [0, 3, 1, 2]),
            (2, [0, 2, 1, 3]),
        ] {
            let payload = encrypt_with(
                keys[matching_index].clone(),
                EncryptionVersion::Unpadded,
                b"",
                b"text",
            );
            let decrypted = ciphers.decrypt(b"", &payload, &mut Vec::new());
            assert_eq!(decrypted, Ok(()));
            assert!(ciphers.trial_order().eq(expected_order), "{matching_index}");
        }
    }

    #[test]
    fn invalid_padding_is_rejected() {
        for padding_byte in [0, 17, 255] {
            let mut plaintext = [7; 16];
            plaintext[15] = padding_byte;
            let mut payload =
                encrypt_with(key(16, 1), EncryptionVersion::Unpadded, b"", &plaintext);
            // The tag does not cover the version byte, so changing it makes the last plaintext byte
            // the padding length.
            payload[0] = 0;
            let decrypted = build_ciphers(&[key(16, 1)]).decrypt(b"", &payload, &mut Vec::new());
            assert_eq!(
                decrypted,
                Err(DecryptError::InvalidPadding),
                "{padding_byte}"
            );
        }
    }

    #[test]
    fn debug_output_omits_keys() {
        assert_eq!(format!("{:?}", build_ciphers(&[key(16, 1)])), "Ciphers(1)");
    }
}
