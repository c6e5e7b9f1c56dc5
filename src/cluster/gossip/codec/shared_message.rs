//! Lets layers, queues, packets and streams share one encoded message without copying it.

use std::iter::repeat_n;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;

use zeroize::zeroize_bytes;

use super::message::MessageType;

/// A reference-counted encoded message, type byte included.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedMessage {
    bytes: Arc<[u8]>,
    /// Whether the message may contain an encryption key, in which case the last owner zeroizes it.
    may_be_secret: bool,
    /// Set if the message is one of this node's own events, which `OwnEvents` tracks.
    event_number: Option<NonZeroU64>,
}

impl SharedMessage {
    /// Marks the message as this node's own event with this number, which is at least 1.
    pub(crate) const fn numbered(mut self, event_number: u64) -> Self {
        self.event_number = NonZeroU64::new(event_number);
        self
    }

    pub(crate) fn event_number(&self) -> Option<u64> {
        self.event_number.map(NonZeroU64::get)
    }

    /// The body of a user message, or `None` for a message of any other type.
    pub(crate) fn user_body(&self) -> Option<&[u8]> {
        self.strip_prefix(&[MessageType::User as u8])
    }
}

impl Drop for SharedMessage {
    fn drop(&mut self) {
        if self.may_be_secret
            && let Some(bytes) = Arc::get_mut(&mut self.bytes)
        {
            zeroize_bytes(bytes);
        }
    }
}

impl From<&[u8]> for SharedMessage {
    /// Copies a message of the gossip layer itself, which contains no secret.
    fn from(message: &[u8]) -> Self {
        Self {
            bytes: message.into(),
            may_be_secret: false,
            event_number: None,
        }
    }
}

impl Deref for SharedMessage {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsRef<[u8]> for SharedMessage {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// A message of the delegate. It dereferences to the body, which follows memberlist's type byte.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UserMessage(SharedMessage);

impl UserMessage {
    /// Copies `body`. If it may contain an encryption key, the last owner zeroizes the copy.
    pub(crate) fn new(body: &[u8], may_be_secret: bool) -> Self {
        // Collecting an iterator of known length needs only one allocation. Filling it and then
        // overwriting the body takes two block operations, whereas a chained iterator would copy
        // byte by byte.
        let mut bytes: Arc<[u8]> = repeat_n(MessageType::User as u8, 1 + body.len()).collect();
        Arc::make_mut(&mut bytes)[1..].copy_from_slice(body);
        Self(SharedMessage {
            bytes,
            may_be_secret,
            event_number: None,
        })
    }
}

impl From<UserMessage> for SharedMessage {
    fn from(message: UserMessage) -> Self {
        message.0
    }
}

impl Deref for UserMessage {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0[1..]
    }
}
