//! Sends user messages over TCP. This is the fallback for messages that exceed a packet and for members that are
//! unreachable over UDP.
//!
//! Events and queries exceed a packet if an operator raises their size limits. memberlist never sends such a
//! message, but accepts it on a dedicated stream. IP fragmentation is not an alternative, because many networks drop
//! fragments. A connection costs far more than the bytes on it, so the messages that are waiting for a serfling node
//! share a stream. Later messages open their own, and therefore never wait for a lost SYN.
//!
//! Each receiver has its own FIFO queue, and the queues are served round-robin (fair queuing), so an unresponsive
//! receiver does not delay the others. When the memory limit is reached, the longest queue loses its oldest
//! messages; anti-entropy repairs lost events.
//!
//! Invariant: a receiver is in `scheduled_receivers`, exactly once, if and only if its `is_scheduled` flag is set.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use crate::cluster::gossip::action::StreamPurpose;
use crate::cluster::gossip::codec::packet::fit_compound;
use crate::cluster::gossip::codec::shared_message::{SharedMessage, UserMessage};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::dissemination::direct::BATCH_BYTES_MAX;
use crate::cluster::gossip::membership::record::MemberRecord;
use crate::model::StreamId;
use crate::util::log::debug;

/// Approximate size of a queue entry, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 64;
/// Maximum number of streams that are connecting at a time. A stream frees its slot once its messages are written.
const CONNECTING_STREAMS_MAX: usize = 32;
/// Maximum number of streams to one receiver, so that an unresponsive receiver cannot occupy all of them.
const STREAMS_PER_RECEIVER_MAX: usize = CONNECTING_STREAMS_MAX / 4;
/// Maximum number of connection attempts per message and receiver.
const CONNECT_ATTEMPTS_MAX: u8 = 3;

/// A message that has not been written to its receiver yet.
#[derive(Debug)]
struct PendingMessage {
    /// Only queue entries hold the outer `Arc`, so `release` can tell when the last entry is gone and the message no
    /// longer counts against the memory limit.
    message: Arc<UserMessage>,
    /// Number of streams that have been opened for this message and receiver.
    attempt_count: u8,
}

/// How an attempt to send messages on a stream has completed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AttemptOutcome {
    Written,
    Failed,
}

/// The messages for one receiver, oldest first.
#[derive(Debug, Default)]
struct ReceiverQueue {
    messages: VecDeque<PendingMessage>,
    /// Whether the receiver accepts several messages on one stream.
    is_serfling: bool,
    /// Number of streams to this receiver that are still connecting.
    connecting_count: usize,
    /// Whether the receiver is listed in `scheduled_receivers`.
    is_scheduled: bool,
}

/// Queues user messages, and sends them on TCP streams with bounded concurrency and retries.
#[derive(Debug, Default)]
pub(crate) struct ReliableSender {
    receivers: HashMap<SocketAddr, ReceiverQueue>,
    /// The receivers for which a stream can be opened, in the order in which they are served.
    scheduled_receivers: VecDeque<SocketAddr>,
    /// The receiver and messages of each stream that has not been written to yet.
    connecting: HashMap<StreamId, (SocketAddr, Vec<PendingMessage>)>,
    /// Memory used by all queue entries and their messages, in bytes. A shared message is counted once.
    buffered_bytes: usize,
}

impl ReliableSender {
    /// Queues the user messages among `messages`, which are listed oldest first, for these receivers. Evicts older
    /// messages if necessary, and opens as many streams as the limits allow.
    pub(crate) fn send<'a>(
        &mut self,
        cx: &mut GossipContext,
        messages: impl Iterator<Item = SharedMessage>,
        nodes: impl Iterator<Item = &'a MemberRecord> + Clone,
    ) {
        let receiver_count = nodes.clone().count();
        if receiver_count == 0 {
            return;
        }
        for message in messages.filter_map(SharedMessage::into_user_message) {
            let total_bytes = message.len() + receiver_count * ENTRY_OVERHEAD_BYTES;
            self.evict_to_fit(cx, total_bytes);
            self.buffered_bytes += total_bytes;
            let message = Arc::new(message);
            for node in nodes.clone() {
                let receiver_addr = node.info.socket_addr();
                let receiver = self.receivers.entry(receiver_addr).or_default();
                receiver.is_serfling = node.is_serfling();
                receiver.messages.push_back(PendingMessage {
                    message: Arc::clone(&message),
                    attempt_count: 0,
                });
                self.reschedule(receiver_addr);
            }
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

    /// Records that the messages on this stream have been written.
    pub(crate) fn handle_sent(&mut self, cx: &mut GossipContext, stream: StreamId) {
        self.finish_attempt(cx, stream, AttemptOutcome::Written);
    }

    /// Handles a stream that failed before its messages were written.
    pub(crate) fn handle_failed(&mut self, cx: &mut GossipContext, stream: StreamId, error: &str) {
        debug!("memberlist: Failed to send a message: {error}");
        self.finish_attempt(cx, stream, AttemptOutcome::Failed);
    }

    /// Frees a stream's slot. A failed message is requeued until it has used all of its attempts.
    fn finish_attempt(
        &mut self,
        cx: &mut GossipContext,
        stream: StreamId,
        outcome: AttemptOutcome,
    ) {
        let Some((receiver_addr, mut batch)) = self.connecting.remove(&stream) else {
            return;
        };
        if let Some(receiver) = self.receivers.get_mut(&receiver_addr) {
            receiver.connecting_count -= 1;
            if outcome == AttemptOutcome::Failed {
                cx.stats.large_messages_failed += batch.len() as u64;
                batch.reverse();
                let can_retry =
                    |pending: &mut PendingMessage| pending.attempt_count < CONNECT_ATTEMPTS_MAX;
                for pending in batch.extract_if(.., can_retry) {
                    receiver.messages.push_front(pending);
                }
            }
        }
        batch.into_iter().for_each(|pending| self.release(pending));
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
            let bytes_max = if receiver.is_serfling {
                BATCH_BYTES_MAX
            } else {
                0
            };
            let lens = receiver
                .messages
                .iter()
                .map(|pending| pending.message.encoded().len());
            if let (count @ 1.., _) = fit_compound(lens, bytes_max) {
                receiver.connecting_count += 1;
                let mut batch = Vec::from_iter(receiver.messages.drain(..count));
                let messages = batch.iter_mut().map(|pending| {
                    pending.attempt_count += 1;
                    UserMessage::clone(&pending.message)
                });
                let purpose = StreamPurpose::UserMessages(messages.collect());
                let stream = cx.open_stream(receiver_addr, purpose);
                self.connecting.insert(stream, (receiver_addr, batch));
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
