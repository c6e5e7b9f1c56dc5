//! User messages over streams: those that are too long for a packet, and those for nodes that packets do not reach.
//!
//! Events and queries get too long if an operator raises their limits. memberlist queues such messages forever and never
//! sends them, but accepts them from streams. A large UDP packet would be fragmented, and many networks drop fragments.
//! The node that broadcasts such a message therefore sends it to all others itself, a few at a time, and retries streams
//! that fail. Receivers forward it to a few nodes, in case the first node does not reach all.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;

use log::debug;
use zeroize::Zeroizing;

use crate::gossip::action::Purpose;
use crate::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::codec::stream::encode_user;
use crate::gossip::context::Context;
use crate::model::StreamId;

/// Approximate size of an entry of the queue, in bytes.
const TARGET_BYTES: usize = 64;
/// Most streams open at once for this purpose. A quarter of them can be to one node.
const STREAMS_MAX: usize = 32;
/// Number of attempts per node.
const TRIES_MAX: u8 = 3;

/// Why a large message can't be broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LargeError {
    /// No node would accept it.
    #[error("a message of {size} bytes exceeds the limit of {PACKET_BYTES_MAX}")]
    TooLarge {
        /// Length of the message in bytes.
        size: usize,
    },
    /// Too many others are waiting.
    #[error(
        "{waiting} bytes of large messages are queued, which is the limit: retry this message of {size} bytes later"
    )]
    TooMany {
        /// Length of the message in bytes.
        size: usize,
        /// Number of bytes that are waiting.
        waiting: usize,
    },
}

/// A message on its way to one node.
#[derive(Debug)]
struct UserSend {
    /// Encoded for streams.
    message: SharedMessage,
    to: SocketAddr,
    tries: u8,
    /// What it counts for while it waits.
    bytes: usize,
}

/// User messages that wait for a stream, or for one to open.
#[derive(Debug, Default)]
pub(crate) struct StreamedMessages {
    queue: VecDeque<UserSend>,
    /// Bytes in the queue. Each message counts once, and so does each remaining address.
    waiting: usize,
    opening: HashMap<StreamId, UserSend>,
}

impl StreamedMessages {
    /// Whether a message of `size` bytes can be sent to `targets` nodes now. If nothing waits, no cluster is too large.
    fn has_room(&self, cx: &Context, size: usize, targets: usize) -> bool {
        let bytes = self.waiting + size + targets * TARGET_BYTES;
        self.waiting == 0 || bytes <= cx.memory.large_message_bytes()
    }

    fn push(&mut self, send: UserSend) {
        self.waiting += send.bytes;
        self.queue.push_back(send);
    }

    /// Drops what waits for a node that has failed or left.
    pub(crate) fn forget(&mut self, addr: SocketAddr) {
        self.queue.retain(|send| send.to != addr);
        self.waiting = self.queue.iter().map(|send| send.bytes).sum();
    }

    /// Checks whether a user message can be broadcast to this many nodes now.
    pub(crate) fn check_room(
        &self,
        cx: &Context,
        message: &[u8],
        targets: usize,
    ) -> Result<(), LargeError> {
        let size = message.len();
        let waiting = self.waiting;
        if size > PACKET_BYTES_MAX {
            Err(LargeError::TooLarge { size })
        } else if cx.is_large(message) && !self.has_room(cx, size, targets) {
            Err(LargeError::TooMany { size, waiting })
        } else {
            Ok(())
        }
    }

    /// Sends a message to these nodes. Returns whether there was room for it.
    pub(crate) fn send(
        &mut self,
        cx: &mut Context,
        message: &[u8],
        targets: &[SocketAddr],
    ) -> bool {
        if !self.has_room(cx, message.len(), targets.len()) {
            cx.counters.large_messages_failed += 1;
            return false;
        }
        // There is room for the header too: a buffer that grows leaves a copy in freed memory.
        let mut encoded = Zeroizing::new(Vec::with_capacity(message.len() + 32));
        encode_user(message, &mut encoded);
        let encoded: SharedMessage = encoded[..].into();
        for (at, &to) in targets.iter().enumerate() {
            // The message counts until the last of them is sent.
            let is_last = at + 1 == targets.len();
            let size = if is_last { encoded.len() } else { 0 };
            self.push(UserSend {
                message: encoded.clone(),
                to,
                tries: 1,
                bytes: size + TARGET_BYTES,
            });
        }
        self.open(cx);
        true
    }

    /// Opens streams, as many as are allowed at once.
    fn open(&mut self, cx: &mut Context) {
        // A node that does not answer must not hold up the others: what it has to wait for goes behind them.
        for _ in 0..self.queue.len().min(STREAMS_MAX) {
            if self.opening.len() >= STREAMS_MAX {
                return;
            }
            let Some(send) = self.queue.pop_front() else {
                return;
            };
            let others = self.opening.values().filter(|other| other.to == send.to);
            if others.count() < STREAMS_MAX / 4 {
                self.waiting -= send.bytes;
                let stream = cx.open(send.to, Purpose::User(send.message.clone()));
                self.opening.insert(stream, send);
            } else {
                self.queue.push_back(send);
            }
        }
    }

    /// Handles that the message on this stream is written.
    pub(crate) fn handle_sent(&mut self, cx: &mut Context, stream: StreamId) {
        self.opening.remove(&stream);
        self.open(cx);
    }

    /// Handles a stream that failed before its message was written. It is retried.
    pub(crate) fn handle_failed(&mut self, cx: &mut Context, stream: StreamId, error: &str) {
        debug!("memberlist: Failed to send a message: {error}");
        cx.counters.large_messages_failed += 1;
        if let Some(mut send) = self.opening.remove(&stream) {
            send.bytes = send.message.len() + TARGET_BYTES;
            send.tries += 1;
            if send.tries <= TRIES_MAX && self.has_room(cx, send.message.len(), 1) {
                self.push(send);
            }
        }
        self.open(cx);
    }
}
