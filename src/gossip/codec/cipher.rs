//! AES for a key of any of its three sizes: as GCM, as a keystream, and as the key's fingerprint.

use aes_gcm::aead::inout::InOutBuf;
use aes_gcm::aes::cipher::consts::{U12, U16};
use aes_gcm::aes::cipher::{KeyIvInit, StreamCipher};
use aes_gcm::aes::{Aes128, Aes192, Aes256};
use aes_gcm::{AeadInOut, AesGcm, KeyInit, Nonce, Tag};
use base64::Engine as _;
use ctr::Ctr32BE;
use zeroize::Zeroizing;

/// Size of a block of AES, in bytes.
pub(super) const BLOCK_BYTES: usize = 16;

/// A key with its precomputed schedule.
pub(super) trait Cipher {
    /// Encrypts in place and returns the tag. Fails only above 64 GiB.
    fn encrypt(&self, nonce: &Nonce<U12>, extra: &[u8], text: &mut [u8]) -> Option<Tag>;

    /// Decrypts in place if the tag is correct. Otherwise leaves the text unchanged.
    fn decrypt(&self, nonce: &Nonce<U12>, extra: &[u8], text: &mut [u8], tag: &Tag) -> bool;
}

impl<C: AeadInOut<NonceSize = U12, TagSize = U16>> Cipher for C {
    fn encrypt(&self, nonce: &Nonce<U12>, extra: &[u8], text: &mut [u8]) -> Option<Tag> {
        let text = InOutBuf::from(text);
        self.encrypt_inout_detached(nonce, extra, text).ok()
    }

    fn decrypt(&self, nonce: &Nonce<U12>, extra: &[u8], text: &mut [u8], tag: &Tag) -> bool {
        let text = InOutBuf::from(text);
        let result = self.decrypt_inout_detached(nonce, extra, text, tag);
        result.is_ok()
    }
}

/// `None` if the key does not have 16, 24 or 32 bytes, here and below.
pub(super) fn cipher(key: &[u8]) -> Option<Box<dyn Cipher + Send>> {
    Some(match key.len() {
        16 => Box::new(AesGcm::<Aes128, U12>::new_from_slice(key).ok()?),
        24 => Box::new(AesGcm::<Aes192, U12>::new_from_slice(key).ok()?),
        _ => Box::new(AesGcm::<Aes256, U12>::new_from_slice(key).ok()?),
    })
}

/// The keystream of a key from this counter on.
pub(super) fn keystream(
    key: &[u8],
    counter: [u8; BLOCK_BYTES],
) -> Option<Box<dyn StreamCipher + Send>> {
    Some(match key.len() {
        16 => Box::new(Ctr32BE::<Aes128>::new_from_slices(key, &counter).ok()?),
        24 => Box::new(Ctr32BE::<Aes192>::new_from_slices(key, &counter).ok()?),
        _ => Box::new(Ctr32BE::<Aes256>::new_from_slices(key, &counter).ok()?),
    })
}

/// Tells a key from others, and nothing about it: what a cipher makes of no text. `None` if there is no such cipher.
pub(super) fn fingerprint(key: &[u8]) -> Option<String> {
    // No message has this nonce but by a chance of one to 2^96.
    let tag = cipher(key)?.encrypt(&Nonce::<U12>::default(), b"fingerprint", &mut []);
    wipe_stack();
    Some(base64::engine::general_purpose::STANDARD.encode(tag?))
}

/// Overwrites the part of the stack where keys were expanded, since moving a value leaves a copy.
#[inline(never)]
pub(super) fn wipe_stack() {
    Zeroizing::new([0u8; 16 * 1024]);
}
