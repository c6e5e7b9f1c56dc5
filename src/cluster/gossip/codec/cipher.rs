//! AES-GCM with 128-, 192- or 256-bit keys behind one interface. Also computes key fingerprints,
//! and wipes key material from the stack.

use std::sync::Arc;

use aes_gcm::aead::inout::InOutBuf;
use aes_gcm::aes::cipher::consts::{U12, U16};
use aes_gcm::aes::{Aes128, Aes192, Aes256};
use aes_gcm::{AeadInOut, AesGcm, KeyInit, Nonce, Tag};
use base64::Engine as _;
use zeroize::Zeroizing;

/// Size of the stack region that `wipe_stack` overwrites. It must cover the deepest stack frames of
/// a cipher.
const STACK_WIPE_BYTES: usize = 16 * 1024;
/// AES block size, to which encryption version 0 pads its plaintext.
pub(super) const BLOCK_BYTES: usize = 16;

/// An AES-GCM instance with an expanded key schedule. The trait erases the key size, so that one
/// keyring can hold keys of different sizes.
pub(super) trait Cipher: Send + Sync {
    /// Encrypts in place and returns the tag, which also covers the associated data `aad`. Returns
    /// `None` only if the buffer exceeds GCM's limit of 64 GiB.
    fn encrypt(&self, nonce: &Nonce<U12>, aad: &[u8], buffer: &mut [u8]) -> Option<Tag>;

    /// Decrypts in place if the tag is correct. Otherwise leaves the buffer unchanged and returns
    /// false.
    fn try_decrypt(&self, nonce: &Nonce<U12>, aad: &[u8], buffer: &mut [u8], tag: &Tag) -> bool;
}

impl<C: AeadInOut<NonceSize = U12, TagSize = U16> + Send + Sync> Cipher for C {
    fn encrypt(&self, nonce: &Nonce<U12>, aad: &[u8], buffer: &mut [u8]) -> Option<Tag> {
        let buffer = InOutBuf::from(buffer);
        self.encrypt_inout_detached(nonce, aad, buffer).ok()
    }

    fn try_decrypt(&self, nonce: &Nonce<U12>, aad: &[u8], buffer: &mut [u8], tag: &Tag) -> bool {
        let buffer = InOutBuf::from(buffer);
        self.decrypt_inout_detached(nonce, aad, buffer, tag).is_ok()
    }
}

/// Creates an AES-GCM instance. Returns `None` unless the key is 16, 24 or 32 bytes long.
pub(super) fn new_cipher(key: &[u8]) -> Option<Arc<dyn Cipher>> {
    Some(match key.len() {
        16 => Arc::new(AesGcm::<Aes128, U12>::new_from_slice(key).ok()?),
        24 => Arc::new(AesGcm::<Aes192, U12>::new_from_slice(key).ok()?),
        _ => Arc::new(AesGcm::<Aes256, U12>::new_from_slice(key).ok()?),
    })
}

/// Key fingerprint: the GCM tag of an empty message, which identifies the key without revealing it.
/// Returns `None` if the key length is invalid.
pub(super) fn fingerprint(key: &[u8]) -> Option<String> {
    // A fixed nonce is safe here: a message's random nonce equals the all-zero nonce with
    // probability 2^-96.
    let tag = new_cipher(key)?.encrypt(&Nonce::<U12>::default(), b"fingerprint", &mut []);
    wipe_stack();
    Some(base64::engine::general_purpose::STANDARD.encode(tag?))
}

/// Overwrites the stack region that a cipher has just used, because moves and register spills leave
/// copies of key material behind.
#[inline(never)]
pub(super) fn wipe_stack() {
    Zeroizing::new([0u8; STACK_WIPE_BYTES]);
}
