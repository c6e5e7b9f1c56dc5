//! User messages over TCP: those that exceed a packet, and those for members that packets do not reach.
//!
//! Events and queries exceed a packet if an operator raises their size limits. memberlist never
//! sends such a message, but accepts it on a stream of its own. A fragmented datagram is no
//! alternative, because many networks drop fragments.
//!
//! Each receiver has its own FIFO queue, and the queues are served round robin (fair queuing), so
//! an unresponsive receiver delays no other. When the memory limit is reached, the longest queue
//! loses its oldest messages; anti-entropy repairs the events among them.
//!
//! Invariant: `ready` holds each receiver that has `is_ready` set exactly once.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use log::debug;
use zeroize::Zeroizing;

use crate::gossip::action::Purpose;
use crate::gossip::codec::shared_message::SharedMessage;
use crate::gossip::codec::stream::encode_user;
use crate::gossip::context::Context;
use crate::model::StreamId;

/// Approximate size of a queue entry, in bytes.
const ENTRY_BYTES: usize = 64;
/// Maximum number of streams that are open for user messages.
const STREAMS_MAX: usize = 32;
const STREAMS_PER_RECEIVER: usize = STREAMS_MAX / 4;
/// Number of attempts per message and receiver.
const ATTEMPTS_MAX: u8 = 3;

/// A message on its way to one receiver.
#[derive(Debug)]
struct Entry {
    /// Only entries hold this `Arc`, so the last entry of a message releases its bytes.
    message: Arc<SharedMessage>,
    attempts: u8,
}

#[derive(Debug, Default)]
struct Receiver {
    queue: VecDeque<Entry>,
    /// Number of open streams.
    streams: usize,
    is_ready: bool,
}

/// User messages that wait for a stream, or for their stream to connect.
#[derive(Debug, Default)]
pub(crate) struct StreamedMessages {
    receivers: BTreeMap<SocketAddr, Receiver>,
    /// The receivers for which a stream can be opened, in the order in which they are served.
    ready: VecDeque<SocketAddr>,
    connecting: HashMap<StreamId, (SocketAddr, Entry)>,
    /// The memory of all entries and messages.
    bytes: usize,
}

impl StreamedMessages {
    /// Queues a message for these receivers.
    pub(crate) fn send(&mut self, cx: &mut Context, message: &[u8], targets: &[SocketAddr]) {
        if targets.is_empty() {
            return;
        }
        // Leave room for the header: a buffer that grows leaves a copy in freed memory.
        let mut encoded = Zeroizing::new(Vec::with_capacity(message.len() + 32));
        encode_user(message, &mut encoded);
        let bytes = encoded.len() + targets.len() * ENTRY_BYTES;
        self.make_room(cx, bytes);
        self.bytes += bytes;
        let message = Arc::new(SharedMessage::from(&encoded[..]));
        for &to in targets {
            let queue = &mut self.receivers.entry(to).or_default().queue;
            queue.push_back(Entry {
                message: Arc::clone(&message),
                attempts: 0,
            });
            self.update(to);
        }
        self.open_streams(cx);
    }

    /// Drops the messages that are queued for a member that has failed or left.
    pub(crate) fn forget(&mut self, to: SocketAddr) {
        let receiver = self.receivers.get_mut(&to);
        let queue = receiver.map(|receiver| std::mem::take(&mut receiver.queue));
        for entry in queue.into_iter().flatten() {
            self.release(entry);
        }
        self.update(to);
    }

    /// Handles that the message on this stream has been written.
    pub(crate) fn handle_sent(&mut self, cx: &mut Context, stream: StreamId) {
        self.end_attempt(cx, stream, false);
    }

    /// Handles a stream that failed before its message was written.
    pub(crate) fn handle_failed(&mut self, cx: &mut Context, stream: StreamId, error: &str) {
        debug!("memberlist: Failed to send a message: {error}");
        cx.counters.large_messages_failed += 1;
        self.end_attempt(cx, stream, true);
    }

    fn end_attempt(&mut self, cx: &mut Context, stream: StreamId, has_failed: bool) {
        let Some((to, entry)) = self.connecting.remove(&stream) else {
            return;
        };
        if let Some(receiver) = self.receivers.get_mut(&to) {
            receiver.streams -= 1;
            if has_failed && entry.attempts < ATTEMPTS_MAX {
                receiver.queue.push_front(entry);
            } else {
                self.release(entry);
            }
        }
        self.update(to);
        self.open_streams(cx);
    }

    fn open_streams(&mut self, cx: &mut Context) {
        while self.connecting.len() < STREAMS_MAX
            && let Some(to) = self.ready.pop_front()
            && let Some(receiver) = self.receivers.get_mut(&to)
        {
            receiver.is_ready = false;
            if let Some(mut entry) = receiver.queue.pop_front() {
                receiver.streams += 1;
                entry.attempts += 1;
                let stream = cx.open(to, Purpose::User(SharedMessage::clone(&entry.message)));
                self.connecting.insert(stream, (to, entry));
            }
            self.update(to);
        }
    }

    /// Schedules a receiver that can open a stream, and removes one that is idle.
    fn update(&mut self, to: SocketAddr) {
        let Some(receiver) = self.receivers.get_mut(&to).filter(|it| !it.is_ready) else {
            return;
        };
        if receiver.queue.is_empty() {
            if receiver.streams == 0 {
                self.receivers.remove(&to);
            }
        } else if receiver.streams < STREAMS_PER_RECEIVER {
            receiver.is_ready = true;
            self.ready.push_back(to);
        }
    }

    /// Drops the oldest messages of the longest queues until `bytes` more fit, or nothing is queued.
    fn make_room(&mut self, cx: &mut Context, bytes: usize) {
        while self.bytes + bytes > cx.memory.large_message_bytes() {
            let receivers = self.receivers.values_mut();
            let longest = receivers.max_by_key(|receiver| receiver.queue.len());
            let Some(oldest) = longest.and_then(|receiver| receiver.queue.pop_front()) else {
                return;
            };
            cx.counters.large_messages_failed += 1;
            self.release(oldest);
        }
    }

    fn release(&mut self, entry: Entry) {
        let message = Arc::into_inner(entry.message);
        self.bytes -= ENTRY_BYTES + message.map_or(0, |message| message.len());
    }
}
