//! Stops an [`EventLoop`]: the listeners close first, then the clients read their remaining output,
//! and finally the connections close and the files are flushed.

use std::time::{Duration, Instant};

use super::EventLoop;

/// How long to wait for a client that requested a leave to close its connection. Serf's CLI can
/// miss the response if the connection closes immediately after it.
const SHUTDOWN_LINGER_TIMEOUT: Duration = Duration::from_millis(50);

/// The stages of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShutdownState {
    Serving,
    /// No longer accepting clients, and flushing output to the connected clients until the node's
    /// flush deadline.
    Flushing,
    /// All output has been sent. The remaining clients have until the deadline to close their
    /// connections.
    Lingering {
        deadline: Instant,
    },
    Stopped,
}

impl EventLoop {
    /// Starts shutting down: the loop stops accepting clients, flushes pending output, and then
    /// closes all connections. This is idempotent. The loop never stops by itself, so that its
    /// owner can finish its own work after a leave or a lost name conflict.
    pub fn stop(&mut self) {
        if self.shutdown_state == ShutdownState::Serving {
            self.listeners.clear();
            self.node.begin_stop(Instant::now());
            self.shutdown_state = ShutdownState::Flushing;
        }
    }

    /// Whether the loop has stopped, after which [`turn`](Self::turn) does nothing.
    pub fn is_stopped(&self) -> bool {
        self.shutdown_state == ShutdownState::Stopped
    }

    /// Whether responses to clients, or events for other members, are still unsent. While this
    /// holds, [`is_flushing`](Self::is_flushing) must too, up to the deadline.
    pub(super) fn has_unsent_output(&self) -> bool {
        self.node.connections().has_queued_output() || self.node.cluster().has_queued_events()
    }

    /// Whether there is output left, for anyone, and time to deliver it.
    fn is_flushing(&self, now: Instant) -> bool {
        let is_in_time = self
            .node
            .flush_deadline()
            .is_some_and(|deadline| now < deadline);
        let has_local_output =
            self.node.connections().has_queued_output() || self.node.has_new_app_events();
        !self.node.is_flushed(now) || (has_local_output && is_in_time)
    }

    /// Advances shutdown. The loop stops once all client output and application events have been
    /// delivered, or the deadline has passed.
    pub(super) fn advance_shutdown(&mut self, now: Instant) {
        let has_clients = self.node.connections().client_count() > 0;
        match self.shutdown_state {
            ShutdownState::Serving | ShutdownState::Stopped => return,
            ShutdownState::Flushing if self.is_flushing(now) => return,
            ShutdownState::Flushing if self.node.leave_requested_by_client && has_clients => {
                // Let the client that requested the leave close first, so that it does not miss the
                // response.
                let deadline = now + SHUTDOWN_LINGER_TIMEOUT;
                self.shutdown_state = ShutdownState::Lingering { deadline };
                return;
            }
            ShutdownState::Lingering { deadline } if has_clients && now < deadline => return,
            ShutdownState::Flushing | ShutdownState::Lingering { .. } => {}
        }
        self.client_sockets.close_all(self.node.connections_mut());
        self.node.finish_stop();
        // Release the files and the gossip port now, so that a successor can start before this loop
        // is dropped.
        #[cfg(unix)]
        if let Some(mut files) = self.files.take() {
            files.flush_blocking(now, &mut self.node.cluster);
        }
        self.node.process_pending(now);
        self.shutdown_state = ShutdownState::Stopped;
        self.network.close();
    }
}
