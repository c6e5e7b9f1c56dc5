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

use log::debug;
use zeroize::Zeroizing;

use crate::gossip::action::StreamPurpose;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::codec::stream::encode_user_message;
use crate::gossip::context::GossipContext;
use crate::model::StreamId;

/// Upper bound for the size of a user message's stream header, in bytes.
const HEADER_BYTES_MAX: usize = 32;
/// Approximate size of a queue entry, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of streams that are open for user messages.
const RELIABLE_STREAMS_MAX: usize = 32;
/// Maximum number of streams to one receiver, so that an unresponsive receiver cannot occupy all of them.
const STREAMS_PER_RECEIVER_MAX: usize = RELIABLE_STREAMS_MAX / 4;
/// Maximum number of connection attempts per message and receiver.
const CONNECT_ATTEMPTS_MAX: u8 = 3;

/// A message that has not been written to its receiver yet.
#[derive(Debug)]
struct PendingMessage {
    /// The encoded message. Only queue entries hold the outer `Arc`, so `release` can tell when the last entry is
    /// gone and the message no longer counts against the memory limit.
    message: Arc<SharedMessage>,
    attempt_count: u8,
}

/// The messages for one receiver, oldest first.
#[derive(Debug, Default)]
struct ReceiverQueue {
    queue: VecDeque<PendingMessage>,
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
    /// Queues a message for these receivers.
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
        for &to in receiver_addrs {
            let queue = &mut self.receivers.entry(to).or_default().queue;
            queue.push_back(PendingMessage {
                message: Arc::clone(&message),
                attempt_count: 0,
            });
            self.reschedule(to);
        }
        self.open_streams(cx);
    }

    /// Drops the messages that are queued for a member that has failed or left.
    pub(crate) fn remove_receiver(&mut self, to: SocketAddr) {
        let receiver = self.receivers.get_mut(&to);
        let queue = receiver.map(|receiver| std::mem::take(&mut receiver.queue));
        for entry in queue.into_iter().flatten() {
            self.release(entry);
        }
        self.reschedule(to);
    }

    /// Records that the message on this stream has been written.
    pub(crate) fn handle_sent(&mut self, cx: &mut GossipContext, stream: StreamId) {
        self.finish_attempt(cx, stream, false);
    }

    /// Handles a stream that failed before its message was written.
    pub(crate) fn handle_failed(&mut self, cx: &mut GossipContext, stream: StreamId, error: &str) {
        debug!("memberlist: Failed to send a message: {error}");
        cx.stats.large_messages_failed += 1;
        self.finish_attempt(cx, stream, true);
    }

    /// Frees a stream's slot. A failed message is requeued until it has used all of its attempts.
    fn finish_attempt(&mut self, cx: &mut GossipContext, stream: StreamId, has_failed: bool) {
        let Some((to, entry)) = self.connecting.remove(&stream) else {
            return;
        };
        if let Some(receiver) = self.receivers.get_mut(&to) {
            receiver.connecting_count -= 1;
            if has_failed && entry.attempt_count < CONNECT_ATTEMPTS_MAX {
                receiver.queue.push_front(entry);
            } else {
                self.release(entry);
            }
        }
        self.reschedule(to);
        self.open_streams(cx);
    }

    /// Opens one stream per ready receiver in turn, until the stream limit is reached.
    fn open_streams(&mut self, cx: &mut GossipContext) {
        while self.connecting.len() < RELIABLE_STREAMS_MAX
            && let Some(to) = self.scheduled_receivers.pop_front()
            && let Some(receiver) = self.receivers.get_mut(&to)
        {
            receiver.is_scheduled = false;
            if let Some(mut entry) = receiver.queue.pop_front() {
                receiver.connecting_count += 1;
                entry.attempt_count += 1;
                let stream = cx.open_stream(
                    to,
                    StreamPurpose::UserMessage(SharedMessage::clone(&entry.message)),
                );
                self.connecting.insert(stream, (to, entry));
            }
            self.reschedule(to);
        }
    }

    /// Adds a receiver to the round-robin order if it can open another stream, or removes the receiver if it is
    /// idle.
    fn reschedule(&mut self, to: SocketAddr) {
        let Some(receiver) = self
            .receivers
            .get_mut(&to)
            .filter(|receiver| !receiver.is_scheduled)
        else {
            return;
        };
        if receiver.queue.is_empty() {
            if receiver.connecting_count == 0 {
                self.receivers.remove(&to);
                if self.receivers.is_empty() {
                    // Release the capacity left over from a large number of receivers.
                    self.receivers = HashMap::new();
                }
            }
        } else if receiver.connecting_count < STREAMS_PER_RECEIVER_MAX {
            receiver.is_scheduled = true;
            self.scheduled_receivers.push_back(to);
        }
    }

    /// Drops the oldest messages of the longest queues until `additional_bytes` bytes fit, or nothing is queued.
    fn evict_to_fit(&mut self, cx: &mut GossipContext, additional_bytes: usize) {
        while self.buffered_bytes + additional_bytes > cx.memory_budget.large_message_bytes_max() {
            // The address breaks ties, so that the choice does not depend on the order of the hash table.
            let receivers = self.receivers.iter_mut();
            let longest = receivers.max_by_key(|(addr, receiver)| (receiver.queue.len(), **addr));
            let Some(oldest) = longest.and_then(|(_, receiver)| receiver.queue.pop_front()) else {
                return;
            };
            cx.stats.large_messages_failed += 1;
            self.release(oldest);
        }
    }

    /// Drops a queue entry and subtracts its size from `buffered_bytes`. The message itself is subtracted with its
    /// last entry.
    fn release(&mut self, entry: PendingMessage) {
        let message = Arc::into_inner(entry.message);
        self.buffered_bytes -= ENTRY_OVERHEAD_BYTES + message.map_or(0, |message| message.len());
    }
}
