//! The backlog of events whose handlers have not all started.
//!
//! The queue is FIFO, except that it skips a handler that is busy. It keeps a cursor past the events that wait only
//! for busy handlers, so that the backlog of a hung handler is scanned once and not for every new event.

use std::collections::VecDeque;
use std::sync::Arc;

use super::EventHandler;
use crate::model::Event;
use crate::serf::UnhandledEvent;

/// Estimated memory that a member occupies in a queued event, excluding its name and tags.
const MEMBER_OVERHEAD_BYTES: usize = 256;

/// An event with handlers that have not started.
#[derive(Debug)]
struct QueuedEvent {
    /// Position in the order of arrival, across all queues.
    seq: u64,
    event: Arc<Event>,
    /// The commands still to start. They are looked up only when the scan first reaches the event (`None` until
    /// then), so that a reload also applies to queued events.
    scripts: Option<VecDeque<Arc<str>>>,
    /// The [IDs](script_id) of the commands that have started, in this run of the agent or in an earlier one.
    started_script_ids: Vec<u32>,
}

impl QueuedEvent {
    /// The commands that match the event and have not started.
    fn remaining_scripts(&mut self, handlers: &[EventHandler]) -> &VecDeque<Arc<str>> {
        self.scripts.get_or_insert_with(|| {
            let mut scripts = matching_scripts(handlers, &self.event);
            // A command that is configured twice runs twice, so each ID cancels only one entry.
            for id in &self.started_script_ids {
                if let Some(index) = scripts.iter().position(|other| script_id(other) == *id) {
                    scripts.remove(index);
                }
            }
            scripts
        })
    }
}

/// A command that could start now. It is valid until the queue changes.
#[derive(Debug)]
pub(super) struct ReadyScript {
    pub(super) seq: u64,
    pub(super) event: Arc<Event>,
    pub(super) script: Arc<str>,
    /// Index among the event's remaining commands.
    index: usize,
}

/// Events in order of arrival.
#[derive(Debug, Default)]
pub(super) struct HandlerQueue {
    entries: VecDeque<QueuedEvent>,
    memory_bytes: usize,
    /// The scan cursor: the number of events at the front whose remaining handlers are all busy.
    skipped_count: usize,
}

impl HandlerQueue {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// Approximate memory held by the events, in bytes.
    pub(super) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// The sequence number of the oldest event.
    pub(super) fn oldest_seq(&self) -> Option<u64> {
        self.entries.front().map(|queued| queued.seq)
    }

    /// Appends an event. If `scripts` is `None`, the matching commands are looked up when the event is first
    /// considered, and those in `started_script_ids` are left out.
    pub(super) fn push(
        &mut self,
        seq: u64,
        event: Event,
        scripts: Option<VecDeque<Arc<str>>>,
        started_script_ids: Vec<u32>,
    ) {
        self.memory_bytes += queued_event_bytes(&event);
        self.entries.push_back(QueuedEvent {
            seq,
            event: Arc::new(event),
            scripts,
            started_script_ids,
        });
    }

    /// Removes and returns all user events, oldest first.
    pub(super) fn take_user_events(&mut self) -> Vec<UnhandledEvent> {
        let mut user_events = Vec::new();
        self.entries.retain_mut(|queued| {
            let Event::User(event) = &*queued.event else {
                return true;
            };
            self.memory_bytes -= queued_event_bytes(&queued.event);
            user_events.push(UnhandledEvent {
                event: event.clone(),
                started_handlers: std::mem::take(&mut queued.started_script_ids),
            });
            false
        });
        self.reset_scan();
        user_events
    }

    /// Removes and returns the oldest event, whose remaining handlers will not run.
    pub(super) fn pop_oldest(&mut self) -> Option<Arc<Event>> {
        let event = Arc::clone(&self.entries.front()?.event);
        self.remove(0);
        self.skipped_count = self.skipped_count.saturating_sub(1);
        Some(event)
    }

    /// Reconsiders the skipped events, because a handler is no longer busy.
    pub(super) const fn reset_scan(&mut self) {
        self.skipped_count = 0;
    }

    /// Finds the first command for which `is_busy` is false, without removing it.
    ///
    /// As a side effect, this advances the cursor past events that wait only for busy handlers, and removes events
    /// that have no commands left.
    pub(super) fn find_ready(
        &mut self,
        handlers: &[EventHandler],
        is_busy: impl Fn(&str, &Event) -> bool,
    ) -> Option<ReadyScript> {
        while let Some(queued) = self.entries.get_mut(self.skipped_count) {
            let (seq, event) = (queued.seq, Arc::clone(&queued.event));
            let scripts = queued.remaining_scripts(handlers);
            if let Some(index) = scripts.iter().position(|script| !is_busy(script, &event)) {
                return Some(ReadyScript {
                    seq,
                    event,
                    script: Arc::clone(&scripts[index]),
                    index,
                });
            }
            if scripts.is_empty() {
                self.remove(self.skipped_count);
            } else {
                self.skipped_count += 1;
            }
        }
        None
    }

    /// Removes the command that [`find_ready`](Self::find_ready) has just returned.
    pub(super) fn mark_started(&mut self, candidate: &ReadyScript) {
        if let Some(queued) = self.entries.get_mut(self.skipped_count)
            && let Some(scripts) = &mut queued.scripts
        {
            scripts.remove(candidate.index);
            if scripts.is_empty() {
                self.remove(self.skipped_count);
            } else {
                queued.started_script_ids.push(script_id(&candidate.script));
            }
        }
    }

    fn remove(&mut self, index: usize) {
        if let Some(queued) = self.entries.remove(index) {
            self.memory_bytes -= queued_event_bytes(&queued.event);
        }
    }
}

/// Identifies a command across restarts, whatever its position in the configuration.
fn script_id(script: &str) -> u32 {
    crc32fast::hash(script.as_bytes())
}

/// The commands of the handlers that match `event`, in the order of the configuration.
pub(super) fn matching_scripts(handlers: &[EventHandler], event: &Event) -> VecDeque<Arc<str>> {
    let matching = handlers.iter().filter(|script| script.matches(event));
    matching.map(|script| Arc::clone(&script.script)).collect()
}

/// The approximate memory that an event holds while it is queued.
pub(super) fn queued_event_bytes(event: &Event) -> usize {
    let content_bytes = match event {
        Event::Member(event) => {
            let tag_bytes = |(key, value): (&str, &str)| key.len() + value.len();
            let members = event.members.iter();
            members
                .map(|member| {
                    MEMBER_OVERHEAD_BYTES
                        + member.name.len()
                        + member.tags.iter().map(tag_bytes).sum::<usize>()
                })
                .sum()
        }
        Event::User(event) => event.name.len() + event.payload.len(),
        Event::Query(event) => event.name.len() + event.payload.len(),
    };
    size_of::<QueuedEvent>() + size_of::<Event>() + content_bytes
}
