//! A buffer for messages that rarely contain a secret, and so must be cheap to zeroize.

use std::ops::{Deref, DerefMut};

use zeroize::zeroize_bytes;

/// Bytes that are zeroized on drop, in one block operation. `Zeroizing<Vec<u8>>` clears one byte at
/// a time, which costs more than encoding a message. Only the current contents are wiped: growing
/// beyond the capacity leaves a copy behind, and truncating leaves the tail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WipedBuffer(pub(crate) Vec<u8>);

impl Drop for WipedBuffer {
    fn drop(&mut self) {
        wipe(&mut self.0);
    }
}

/// Zeroizes a buffer that is usually empty. An empty `Vec` points to unmapped memory, on which even
/// a `memset` of no bytes takes longer than decoding a message if it uses AVX-512's masked stores.
pub(crate) fn wipe(bytes: &mut [u8]) {
    if !bytes.is_empty() {
        zeroize_bytes(bytes);
    }
}

impl Deref for WipedBuffer {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for WipedBuffer {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}
