//! Sends user messages over TCP. This is the fallback for messages that exceed a packet and for members that are
//! unreachable over UDP.
//!
//! Events and queries exceed a packet if an operator raises their size limits. memberlist never sends such a
//! message, but accepts it on a dedicated stream. IP fragmentation is not an alternative, because many networks drop
//! fragments.
//!
//! Each receiver has its own FIFO queue, and the queues are served round-robin (fair queuing), so an unresponsive
//! receiver does not delay the others. When the memory limit is reached, the longest queue loses its oldest
//! messages; anti-entropy repairs lost events.
//!
//! Invariant: a receiver is in `scheduled_receivers`, exactly once, if and only if its `is_scheduled` flag is set.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use zeroize::Zeroizing;

use crate::gossip::action::StreamPurpose;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::codec::stream::encode_user_message;
use crate::gossip::context::GossipContext;
use crate::model::StreamId;
use crate::util::log::debug;

/// Upper bound for the size of a user message's stream header, in bytes.
const HEADER_BYTES_MAX: usize = 32;
/// Approximate size of a queue entry, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of streams that are connecting at a time. A stream frees its slot once its message is written.
const CONNECTING_STREAMS_MAX: usize = 32;
/// Maximum number of streams to one receiver, so that an unresponsive receiver cannot occupy all of them.
const STREAMS_PER_RECEIVER_MAX: usize = CONNECTING_STREAMS_MAX / 4;
/// Maximum number of connection attempts per message and receiver.
const CONNECT_ATTEMPTS_MAX: u8 = 3;

/// A message that has not been written to its receiver yet.
#[derive(Debug)]
struct PendingMessage {
    /// The encoded message. Only queue entries hold the outer `Arc`, so `release` can tell when the last entry is
    /// gone and the message no longer counts against the memory limit.
    message: Arc<SharedMessage>,
    /// Number of streams that have been opened for this message and receiver.
    attempt_count: u8,
}

/// How an attempt to send a message on its own stream has completed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AttemptOutcome {
    Written,
    Failed,
}

/// The messages for one receiver, oldest first.
#[derive(Debug, Default)]
struct ReceiverQueue {
    messages: VecDeque<PendingMessage>,
    /// Number of streams to this receiver that are still connecting.
    connecting_count: usize,
    /// Whether the receiver is listed in `scheduled_receivers`.
    is_scheduled: bool,
}

/// Queues user messages, and sends each on its own TCP stream with bounded concurrency and retries.
#[derive(Debug, Default)]
pub(crate) struct ReliableSender {
    receivers: HashMap<SocketAddr, ReceiverQueue>,
    /// The receivers for which a stream can be opened, in the order in which they are served.
    scheduled_receivers: VecDeque<SocketAddr>,
    /// The receiver and message of each stream that has not been written to yet.
    connecting: HashMap<StreamId, (SocketAddr, PendingMessage)>,
    /// Memory used by all queue entries and their messages, in bytes. A shared message is counted once.
    buffered_bytes: usize,
}

impl ReliableSender {
    /// Queues a message for these receivers, evicting older messages if necessary, and opens as many streams as the
    /// limits allow.
    pub(crate) fn send(
        &mut self,
        cx: &mut GossipContext,
        message: &[u8],
        receiver_addrs: &[SocketAddr],
    ) {
        if receiver_addrs.is_empty() {
            return;
        }
        // Reserve capacity for the header, because reallocation would leave a copy of the message in freed memory.
        let mut encoded = Zeroizing::new(Vec::with_capacity(message.len() + HEADER_BYTES_MAX));
        encode_user_message(message, &mut encoded);
        let total_bytes = encoded.len() + receiver_addrs.len() * ENTRY_OVERHEAD_BYTES;
        self.evict_to_fit(cx, total_bytes);
        self.buffered_bytes += total_bytes;
        let message = Arc::new(SharedMessage::from(&encoded[..]));
        for &receiver_addr in receiver_addrs {
            let messages = &mut self.receivers.entry(receiver_addr).or_default().messages;
            messages.push_back(PendingMessage {
                message: Arc::clone(&message),
                attempt_count: 0,
            });
            self.reschedule(receiver_addr);
        }
        self.open_streams(cx);
    }

    /// Whether every message has been written or given up on.
    pub(crate) const fn is_idle(&self) -> bool {
        self.buffered_bytes == 0
    }

    /// Drops the messages that are queued for a member that has failed or left.
    pub(crate) fn remove_receiver(&mut self, receiver_addr: SocketAddr) {
        let receiver = self.receivers.get_mut(&receiver_addr);
        let messages = receiver.map(|receiver| std::mem::take(&mut receiver.messages));
        for pending in messages.into_iter().flatten() {
            self.release(pending);
        }
        self.reschedule(receiver_addr);
    }

    /// Records that the message on this stream has been written.
    pub(crate) fn handle_sent(&mut self, cx: &mut GossipContext, stream: StreamId) {
        self.finish_attempt(cx, stream, AttemptOutcome::Written);
    }

    /// Handles a stream that failed before its message was written.
    pub(crate) fn handle_failed(&mut self, cx: &mut GossipContext, stream: StreamId, error: &str) {
        debug!("memberlist: Failed to send a message: {error}");
        cx.stats.large_messages_failed += 1;
        self.finish_attempt(cx, stream, AttemptOutcome::Failed);
    }

    /// Frees a stream's slot. A failed message is requeued until it has used all of its attempts.
    fn finish_attempt(
        &mut self,
        cx: &mut GossipContext,
        stream: StreamId,
        outcome: AttemptOutcome,
    ) {
        let Some((receiver_addr, pending)) = self.connecting.remove(&stream) else {
            return;
        };
        if let Some(receiver) = self.receivers.get_mut(&receiver_addr) {
            receiver.connecting_count -= 1;
            if outcome == AttemptOutcome::Failed && pending.attempt_count < CONNECT_ATTEMPTS_MAX {
                receiver.messages.push_front(pending);
            } else {
                self.release(pending);
            }
        }
        self.reschedule(receiver_addr);
        self.open_streams(cx);
    }

    /// Opens one stream per scheduled receiver in turn, until the stream limit is reached.
    fn open_streams(&mut self, cx: &mut GossipContext) {
        while self.connecting.len() < CONNECTING_STREAMS_MAX
            && let Some(receiver_addr) = self.scheduled_receivers.pop_front()
            && let Some(receiver) = self.receivers.get_mut(&receiver_addr)
        {
            receiver.is_scheduled = false;
            if let Some(mut pending) = receiver.messages.pop_front() {
                receiver.connecting_count += 1;
                pending.attempt_count += 1;
                let stream = cx.open_stream(
                    receiver_addr,
                    StreamPurpose::UserMessage(SharedMessage::clone(&pending.message)),
                );
                self.connecting.insert(stream, (receiver_addr, pending));
            }
            self.reschedule(receiver_addr);
        }
    }

    /// Adds a receiver to the round-robin order if it can open another stream, or removes the receiver if it is
    /// idle.
    fn reschedule(&mut self, receiver_addr: SocketAddr) {
        let Some(receiver) = self
            .receivers
            .get_mut(&receiver_addr)
            .filter(|receiver| !receiver.is_scheduled)
        else {
            return;
        };
        if receiver.messages.is_empty() {
            if receiver.connecting_count == 0 {
                self.receivers.remove(&receiver_addr);
                if self.receivers.is_empty() {
                    // Release the capacity left over from a large number of receivers.
                    self.receivers = HashMap::new();
                }
            }
        } else if receiver.connecting_count < STREAMS_PER_RECEIVER_MAX {
            receiver.is_scheduled = true;
            self.scheduled_receivers.push_back(receiver_addr);
        }
    }

    /// Drops the oldest messages of the longest queues until `additional_bytes` fit, or nothing is queued.
    fn evict_to_fit(&mut self, cx: &mut GossipContext, additional_bytes: usize) {
        while self.buffered_bytes + additional_bytes > cx.memory_budget.large_message_bytes_max() {
            // The address breaks ties, so that the choice does not depend on the order of the hash table.
            let receivers = self.receivers.iter_mut();
            let longest_queue =
                receivers.max_by_key(|(addr, receiver)| (receiver.messages.len(), **addr));
            let Some(oldest_message) =
                longest_queue.and_then(|(_, receiver)| receiver.messages.pop_front())
            else {
                return;
            };
            cx.stats.large_messages_failed += 1;
            self.release(oldest_message);
        }
    }

    /// Drops a queue entry and subtracts its size from `buffered_bytes`. The message itself is subtracted with its
    /// last entry.
    fn release(&mut self, pending: PendingMessage) {
        let message = Arc::into_inner(pending.message);
        self.buffered_bytes -= ENTRY_OVERHEAD_BYTES + message.map_or(0, |message| message.len());
    }
}
