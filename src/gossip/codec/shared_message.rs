//! Lets several packets or streams share one encoded message without copying it.

use std::iter::repeat_n;
use std::ops::Deref;
use std::sync::Arc;

use zeroize::zeroize_bytes;

use super::message::MessageType;

/// A reference-counted encoded message. The last owner zeroizes the bytes, which may contain an encryption key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedMessage(Arc<[u8]>);

impl SharedMessage {
    /// Encodes `body` as a user message.
    pub(crate) fn from_user_body(body: &[u8]) -> Self {
        // Collecting an iterator of known length needs only one allocation. Filling it and then overwriting the body
        // takes two block operations, whereas a chained iterator would copy byte by byte.
        let mut message: Arc<[u8]> = repeat_n(MessageType::User as u8, 1 + body.len()).collect();
        Arc::make_mut(&mut message)[1..].copy_from_slice(body);
        Self(message)
    }

    /// The body of a user message, or `None` for a message of any other type.
    pub(crate) fn user_body(&self) -> Option<&[u8]> {
        self.strip_prefix(&[MessageType::User as u8])
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        if let Some(bytes) = Arc::get_mut(&mut self.0) {
            zeroize_bytes(bytes);
        }
    }
}

impl From<&[u8]> for SharedMessage {
    fn from(message: &[u8]) -> Self {
        Self(message.into())
    }
}

impl Deref for SharedMessage {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for SharedMessage {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
