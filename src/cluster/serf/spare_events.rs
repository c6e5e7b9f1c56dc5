//! A free list of user events, so that events which the driver only publishes need no allocation.
//!
//! The driver returns each event that it has published and does not pass on. A driver that keeps
//! its events returns none, and so gets new ones without a further copy.
//!
//! Invariant: `bytes` is the capacity of the listed events, and at most `bytes_max`.

use super::message::UserEventMessage;
use crate::model::{NodeName, UserEvent};

/// An event's slot in a half-full list, and the allocator's bookkeeping for its name and payload.
const OVERHEAD_BYTES: usize = 2 * size_of::<UserEvent>() + 32;

#[derive(Debug)]
pub(super) struct SpareEvents {
    events: Vec<UserEvent>,
    bytes: usize,
    bytes_max: usize,
}

const fn memory_bytes(event: &UserEvent) -> usize {
    OVERHEAD_BYTES + event.name.capacity() + event.payload.capacity()
}

impl SpareEvents {
    pub(super) const fn new(bytes_max: usize) -> Self {
        Self {
            events: Vec::new(),
            bytes: 0,
            bytes_max,
        }
    }

    /// Converts a message to an event, in the buffers of a spare one if there is any.
    #[inline]
    pub(super) fn build(
        &mut self,
        message: &UserEventMessage<'_>,
        sender: Option<&NodeName>,
        is_local: bool,
    ) -> UserEvent {
        let Some(mut event) = self.events.pop() else {
            return UserEvent {
                sender: sender.cloned(),
                is_local,
                ..message.into()
            };
        };
        self.bytes -= memory_bytes(&event);
        event.ltime = message.ltime;
        event.coalesce = message.coalesce;
        event.is_local = is_local;
        (*message.name).clone_into(&mut event.name);
        message.payload.clone_into(&mut event.payload);
        // Counting references takes atomic operations, which wait for all earlier cache misses.
        if sender.map(NodeName::as_ptr) != event.sender.as_ref().map(NodeName::as_ptr) {
            event.sender = sender.cloned();
        }
        event
    }

    #[inline]
    pub(super) fn recycle(&mut self, event: UserEvent) {
        let bytes = self.bytes + memory_bytes(&event);
        if bytes <= self.bytes_max {
            self.bytes = bytes;
            self.events.push(event);
        }
    }

    /// Frees what a burst has left.
    pub(super) fn release(&mut self) {
        *self = Self::new(self.bytes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::gossip::codec::extension::Extensions;

    fn message<'a>(name: &'a str, payload: &'a [u8]) -> UserEventMessage<'a> {
        UserEventMessage {
            coalesce: name.len() > 1,
            ltime: payload.len() as u64,
            name: name.into(),
            payload,
            extensions: Extensions::default(),
        }
    }

    #[test]
    fn reused_event_keeps_nothing_of_its_predecessor() {
        let mut spares = SpareEvents::new(4096);
        let first = spares.build(&message("first", b"long payload"), Some(&"n1".into()), true);
        spares.recycle(first);
        let second = message("x", b"y");
        assert_eq!(spares.build(&second, None, false), (&second).into());
    }

    #[test]
    fn capacity_counts_against_the_limit() {
        let mut spares = SpareEvents::new(4096);
        for _ in 0..3 {
            let mut event = UserEvent::from(&message("x", b"y"));
            event.payload.reserve_exact(1500);
            spares.recycle(event);
        }
        assert_eq!(spares.events.len(), 2);
    }
}
