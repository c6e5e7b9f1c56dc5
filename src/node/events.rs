//! The reading end of a node's event queue.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;

use super::event_queue::Entry;
use super::shared::Shared;
use crate::api::{Event, Events, Query};

/// Returns the receiver of a node's events. A node has at most one.
pub(super) fn receiver(shared: &Arc<Shared>) -> Events {
    Events(Box::pin(QueueReader(Arc::clone(shared))))
}

pub(super) fn to_event(entry: Entry, shared: &Arc<Shared>) -> Event {
    match entry {
        Entry::User(event) => Event::User(event),
        Entry::Query(query) => Event::Query(Query::new(*query, Arc::clone(shared))),
        Entry::Lost(lost) => Event::Lost(lost),
    }
}

struct QueueReader(Arc<Shared>);

impl Stream for QueueReader {
    type Item = Event;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        let entry = self.0.read_events(|events| events.poll_pop(cx.waker()));
        entry.map(|entry| entry.map(|entry| to_event(entry, &self.0)))
    }
}

impl Drop for QueueReader {
    fn drop(&mut self) {
        self.0.events().detach_consumer();
        self.0.schedule_run();
    }
}
