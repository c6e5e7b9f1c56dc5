//! The path on which answers return to the agent.
//!
//! The ID of a query or a request is valid only on the socket on which it has arrived, and after a
//! restart, the agent uses the same IDs for other requests. Each socket therefore has a channel of
//! its own for answers, which closes with it.

use std::sync::Arc;
use std::time::Instant;

use super::ClientError;
use super::pending::Body;
use super::shared::Shared;
use crate::api::{Cancellation, UNREAD_REASON};
use crate::model::Ran;
use crate::wire::rpc::{OBSERVED_ID, Payload, REQUEST_ID_BASE, RespondRequest, Text};

#[derive(Clone)]
pub(super) struct Link {
    shared: Arc<Shared>,
    /// The channel is unbounded, because each answer belongs to a query that the agent has sent.
    answers: flume::Sender<Body>,
}

impl Link {
    /// Returns a link, and the receiver of the bodies of its `respond` commands.
    pub(super) fn new(shared: &Arc<Shared>) -> (Self, flume::Receiver<Body>) {
        let (answers, receiver) = flume::unbounded();
        let shared = Arc::clone(shared);
        (Self { shared, answers }, receiver)
    }

    pub(super) fn return_address(
        &self,
        id: u64,
        deadline: Instant,
        cancellation: Arc<Cancellation>,
    ) -> ReturnAddress {
        ReturnAddress {
            link: self.clone(),
            id,
            deadline,
            cancellation,
            is_read: false,
        }
    }
}

/// Where the answer to one query or request goes. A request that is dropped before it was read is
/// rejected as not run.
pub(super) struct ReturnAddress {
    link: Link,
    pub(super) id: u64,
    pub(super) deadline: Instant,
    pub(super) cancellation: Arc<Cancellation>,
    is_read: bool,
}

impl ReturnAddress {
    /// Whether the agent has assigned a request to this client, as opposed to sending a query to
    /// all its subscribers.
    pub(super) const fn is_request(&self) -> bool {
        self.id >= REQUEST_ID_BASE
    }

    /// Whether this is only a copy of a request, which is assigned to another responder or to none.
    pub(super) const fn is_observed(&self) -> bool {
        self.id == OBSERVED_ID
    }

    pub(super) fn is_connected(&self) -> bool {
        !self.link.answers.is_disconnected()
    }

    /// Whether an answer can still reach the sender.
    pub(super) fn is_valid(&self) -> bool {
        self.is_connected() && Instant::now() < self.deadline
    }

    pub(super) const fn mark_read(&mut self) {
        self.is_read = true;
    }

    pub(super) fn respond(&self, payload: &[u8]) {
        self.send(&RespondRequest {
            id: self.id,
            payload: Payload::nil_if_empty(payload),
            ..RespondRequest::default()
        });
    }

    /// Reports a failure, unless the request has already ended.
    pub(super) fn fail(&self, reason: &str, ran: Ran) {
        /// The agent forwards even less.
        const REASON_BYTES_MAX: usize = 1024;
        let reason = &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)];
        if self.is_valid() {
            self.send(&RespondRequest {
                // An empty error would mean success.
                error: Text::from(match (reason, ran) {
                    ("", Ran::No) => "rejected",
                    ("", _) => "failed",
                    _ => reason,
                }),
                id: self.id,
                ran: Text::from(ran.as_str()),
                ..RespondRequest::default()
            });
        }
    }

    fn send(&self, answer: &RespondRequest<'_>) {
        let Link { shared, answers } = &self.link;
        match answers.send(Body::new(answer)) {
            Ok(()) => shared.wake(),
            Err(_) => shared.report_respond_error(ClientError::Closed.not_sent()),
        }
    }
}

impl Drop for ReturnAddress {
    fn drop(&mut self) {
        if self.is_request() && !self.is_read {
            self.fail(UNREAD_REASON, Ran::No);
        }
    }
}
