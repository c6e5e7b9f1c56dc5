//! The state that the application's threads share with the I/O thread.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{ClientError, ClientOptions, Result};
use crate::util::log::warn;
use crate::util::mutex::lock_ignoring_poison;

/// Lower sequence numbers belong to the `handshake` and `auth` commands of each connection.
const FIRST_SEQ: u64 = 2;

pub(super) struct Shared {
    pub(super) options: ClientOptions,
    /// One counter serves all connections, so a subscription keeps its number when it moves to a
    /// new connection. It needs a mutex because 32-bit MIPS has no 64-bit atomics.
    next_seq: Mutex<u64>,
    waker: mio::Waker,
    /// Whether a wakeup is on its way, so that a burst of calls costs one system call.
    is_woken: AtomicBool,
    /// The first failure of a `respond` command since the last flush.
    respond_error: Mutex<Option<ClientError>>,
}

impl Shared {
    pub(super) const fn new(options: ClientOptions, waker: mio::Waker) -> Self {
        Self {
            options,
            next_seq: Mutex::new(FIRST_SEQ),
            waker,
            is_woken: AtomicBool::new(false),
            respond_error: Mutex::new(None),
        }
    }

    pub(super) fn next_seq(&self) -> u64 {
        let mut next_seq = lock_ignoring_poison(&self.next_seq);
        let seq = *next_seq;
        *next_seq += 1;
        seq
    }

    /// Makes the I/O thread read its queues. Call it after adding to one of them.
    pub(super) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::AcqRel)
            && let Err(error) = self.waker.wake()
        {
            warn!("client: Cannot wake the I/O thread: {error}");
        }
    }

    /// Announces that the I/O thread is about to read its queues.
    pub(super) fn rearm_waker(&self) {
        // Unlike a store, a swap makes the input of the threads that have skipped the system call
        // visible.
        self.is_woken.swap(false, Ordering::AcqRel);
    }

    pub(super) fn report_respond_error(&self, error: ClientError) {
        warn!("client: The agent has not accepted a response: {error}");
        lock_ignoring_poison(&self.respond_error).get_or_insert(error);
    }

    pub(super) fn take_respond_error(&self) -> Result<()> {
        match lock_ignoring_poison(&self.respond_error).take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}
