//! Which of one responder's requests an operator has canceled.
//!
//! A responder reads its requests in the order of their tickets, so three watermarks describe them
//! all, and a request needs no flag of its own. A cancellation is first *announced*, and later
//! *ordered*; see `server::core::cancel`.
//!
//! Invariant: a request that was unread at the latest announcement is never canceled. It may be the
//! rollback.

use std::sync::Mutex;

use crate::model::{CancelStep, Ticket};
use crate::util::mutex::lock_ignoring_poison;

/// The newest ticket in each stage.
#[derive(Default)]
struct Watermarks {
    read: Option<Ticket>,
    announced: Option<Ticket>,
    canceled: Option<Ticket>,
}

#[derive(Default)]
pub(crate) struct Cancellation(Mutex<Watermarks>);

impl Cancellation {
    pub(super) fn record_read(&self, ticket: Ticket) {
        lock_ignoring_poison(&self.0).read = Some(ticket);
    }

    pub(crate) fn apply(&self, step: CancelStep) {
        let mut marks = lock_ignoring_poison(&self.0);
        match step {
            CancelStep::Announce => marks.announced = marks.read,
            CancelStep::Order { newest } => {
                marks.canceled = marks.canceled.max(marks.announced.min(Some(newest)));
            }
        }
    }

    pub(super) fn covers(&self, ticket: Ticket) -> bool {
        Some(ticket) <= lock_ignoring_poison(&self.0).canceled
    }
}
