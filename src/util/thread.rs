//! Threads and channels with little generated code, for callers that are not performance-critical.
//!
//! The standard library's channel has three lock-free implementations, which add about 8 KB of code for every message
//! type, and its `spawn` is instantiated anew for every closure. This channel is a queue behind a mutex, and [`spawn`]
//! boxes its closure.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::Builder;
use std::time::Duration;

use super::log_ring::lock_ignoring_poison;

/// Runs `task` on a new, detached thread.
///
/// # Errors
///
/// Fails if the operating system cannot create the thread.
pub fn spawn(builder: Builder, task: impl FnOnce() + Send + 'static) -> io::Result<()> {
    #[inline(never)]
    fn spawn_boxed(builder: Builder, task: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        builder.spawn(task).map(drop)
    }
    spawn_boxed(builder, Box::new(task))
}

/// Creates an unbounded channel with any number of senders and one receiver.
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let shared = Arc::new(Channel {
        state: Mutex::new(ChannelState {
            messages: VecDeque::new(),
            sender_count: 1,
        }),
        state_changed: Condvar::new(),
    });
    (Sender(Arc::clone(&shared)), Receiver(shared))
}

/// The part of a channel that its senders and its receiver share.
struct Channel<T> {
    state: Mutex<ChannelState<T>>,
    /// Notified when a message is sent or a sender is dropped.
    state_changed: Condvar,
}

struct ChannelState<T> {
    messages: VecDeque<T>,
    sender_count: usize,
}

/// The sending half of a [`channel`].
pub struct Sender<T>(Arc<Channel<T>>);

impl<T> Sender<T> {
    /// Queues a message without blocking. If the receiver is gone, the message is freed with the last sender.
    pub fn send(&self, message: T) {
        lock_ignoring_poison(&self.0.state)
            .messages
            .push_back(message);
        self.0.state_changed.notify_one();
    }

    /// Whether the receiver has taken every message.
    pub fn is_empty(&self) -> bool {
        lock_ignoring_poison(&self.0.state).messages.is_empty()
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        lock_ignoring_poison(&self.0.state).sender_count += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        lock_ignoring_poison(&self.0.state).sender_count -= 1;
        self.0.state_changed.notify_one();
    }
}

/// The receiving half of a [`channel`].
pub struct Receiver<T>(Arc<Channel<T>>);

impl<T> Receiver<T> {
    /// Waits for the next message. Returns `None` once the channel is empty and all senders are gone.
    pub fn recv(&self) -> Option<T> {
        self.recv_timeout(Duration::MAX)
    }

    /// Like [`recv`](Self::recv), but also returns `None` after `timeout`. With a zero timeout, this does not block.
    pub fn recv_timeout(&self, timeout: Duration) -> Option<T> {
        let mut state = lock_ignoring_poison(&self.0.state);
        if !timeout.is_zero() {
            let should_wait =
                |state: &mut ChannelState<T>| state.messages.is_empty() && state.sender_count > 0;
            let wait_result = self
                .0
                .state_changed
                .wait_timeout_while(state, timeout, should_wait);
            (state, _) = wait_result.unwrap_or_else(PoisonError::into_inner);
        }
        state.messages.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recv_returns_messages_in_order_until_last_sender_is_dropped() {
        let (sender, receiver) = channel();
        let thread_sender = sender.clone();
        drop(sender);
        let send_all = move || (0..1000).for_each(|seq| thread_sender.send(seq));
        spawn(Builder::new(), send_all).unwrap();
        assert!(std::iter::from_fn(|| receiver.recv()).eq(0..1000));
    }

    #[test]
    fn recv_timeout_returns_none_while_channel_is_empty() {
        let (sender, receiver) = channel();
        assert_eq!(receiver.recv_timeout(Duration::from_millis(1)), None);
        sender.send(1);
        assert!(!sender.is_empty());
        assert_eq!(receiver.recv_timeout(Duration::ZERO), Some(1));
        assert!(sender.is_empty());
    }
}
