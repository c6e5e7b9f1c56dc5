//! The backlog of events whose handlers have not all started.
//!
//! A scan of the queue skips a script that is *busy*, meaning that it must wait for a running
//! invocation. The queue remembers how many events at the front wait only for busy scripts, so that
//! the backlog of a hung script is scanned once and not for every new event.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use super::EventHandler;
use crate::cluster::serf::{JournalChange, WaitingEvent};
use crate::model::{ClusterEvent, RequestEvent};
use crate::util::queue::pop_and_shrink;

/// Estimated memory that a member occupies in a queued event, excluding its name and tags.
const MEMBER_OVERHEAD_BYTES: usize = 256;
/// What the allocator adds for an event, its name and its payload, and either its list of scripts
/// or its place in the journal, in bytes.
const ALLOCATION_OVERHEAD_BYTES: usize = 160;
/// The memory of a queued event besides its content. The queue grows by doubling, so an event may
/// have two slots.
const EVENT_OVERHEAD_BYTES: usize =
    2 * size_of::<QueuedEvent>() + size_of::<ClusterEvent>() + ALLOCATION_OVERHEAD_BYTES;

/// An event with handlers that have not started.
#[derive(Debug, Clone)]
pub(super) struct QueuedEvent {
    /// Position in the order of arrival, across all queues.
    seq: u64,
    event: Arc<ClusterEvent>,
    /// The scripts still to start. `None` until the scan reaches the event, and again after a
    /// reload.
    scripts: Option<Vec<Arc<str>>>,
    /// The [IDs](script_id) of the scripts that have started, in this run of the agent or in an
    /// earlier one.
    started_script_ids: Box<[u32]>,
    /// When the event stops waiting for the scripts of other kinds.
    overdue_at: Instant,
    /// For a query: when it stops waiting for all other handlers.
    start_by: Option<Instant>,
}

impl QueuedEvent {
    pub(super) fn event(&self) -> &ClusterEvent {
        &self.event
    }

    fn to_waiting_event(&self) -> WaitingEvent {
        WaitingEvent {
            number: self.seq,
            event: Arc::clone(&self.event),
            started_handlers: self.started_script_ids.clone(),
            queue_bytes: queued_event_bytes(&self.event),
        }
    }

    /// Returns the scripts that match the event and have not started, looking them up on the first
    /// call.
    fn resolve_remaining_scripts(&mut self, handlers: &[EventHandler]) -> &[Arc<str>] {
        self.scripts.get_or_insert_with(|| {
            let mut scripts = Vec::from(matching_scripts(handlers, &self.event));
            // A script that is configured twice runs twice, so each ID cancels only one entry.
            for started_id in &self.started_script_ids {
                if let Some(script_index) = scripts
                    .iter()
                    .position(|script| script_id(script) == *started_id)
                {
                    scripts.remove(script_index);
                }
            }
            scripts
        })
    }
}

/// A script that could start now. It is valid until the queue changes.
#[derive(Debug)]
pub(super) struct ReadyScript {
    pub(super) seq: u64,
    pub(super) event: Arc<ClusterEvent>,
    pub(super) script: Arc<str>,
    /// When the event stops waiting for the scripts of other kinds.
    pub(super) overdue_at: Instant,
    /// For a query: when it stops waiting for all other handlers.
    pub(super) start_by: Option<Instant>,
    /// The index of the event in its queue.
    event_index: usize,
    /// Index among the event's remaining scripts.
    script_index: usize,
}

/// Events in order of arrival, each with the scripts that have yet to start for it.
#[derive(Debug, Default)]
pub(super) struct HandlerQueue {
    events: VecDeque<QueuedEvent>,
    memory_bytes: usize,
    /// The number of events at the front whose remaining scripts are all busy. The next scan starts
    /// after them.
    skipped_count: usize,
    /// The changes that the journal has yet to get. `None` if the queue has no journal.
    changes: Option<VecDeque<JournalChange>>,
}

impl HandlerQueue {
    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    /// Approximate memory held by the events, in bytes.
    pub(super) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// The events with their sequence numbers, oldest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, &ClusterEvent)> {
        self.events
            .iter()
            .map(|queued| (queued.seq, &*queued.event))
    }

    /// The sequence number of the oldest event.
    pub(super) fn oldest_seq(&self) -> Option<u64> {
        self.events.front().map(|queued| queued.seq)
    }

    pub(super) fn oldest_event(&self) -> Option<&ClusterEvent> {
        self.events.front().map(|queued| &*queued.event)
    }

    /// Appends an event. If `scripts` is `None`, the matching scripts are looked up when the event
    /// is first considered, and those in `started_script_ids` are left out.
    pub(super) fn push(
        &mut self,
        seq: u64,
        event: Arc<ClusterEvent>,
        overdue_at: Instant,
        scripts: Option<Vec<Arc<str>>>,
        started_script_ids: Box<[u32]>,
    ) {
        self.memory_bytes += queued_event_bytes(&event);
        let queued = QueuedEvent {
            seq,
            event,
            scripts,
            started_script_ids,
            overdue_at,
            start_by: None,
        };
        self.record(|| JournalChange::Queued(queued.to_waiting_event()));
        self.events.push_back(queued);
    }

    /// Undoes [`mark_started`](Self::mark_started) for the oldest event, which was `queued` before.
    pub(super) fn put_back(&mut self, queued: QueuedEvent) {
        if self.oldest_seq() == Some(queued.seq) {
            self.remove(0);
        }
        self.memory_bytes += queued_event_bytes(&queued.event);
        self.record(|| JournalChange::Returned(queued.to_waiting_event()));
        self.events.push_front(queued);
        self.reset_scan();
    }

    /// Collects the changes to the queue from now on.
    pub(super) fn collect_changes(&mut self) {
        self.changes = Some(VecDeque::new());
    }

    /// Adds a change, if they are collected.
    pub(super) fn record(&mut self, change: impl FnOnce() -> JournalChange) {
        if let Some(changes) = &mut self.changes {
            changes.push_back(change());
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        self.changes
            .as_ref()
            .is_some_and(|changes| !changes.is_empty())
    }

    pub(super) fn poll_change(&mut self) -> Option<JournalChange> {
        pop_and_shrink(self.changes.as_mut()?)
    }

    /// Sets the time by which the newest query must start. Queries start in order, so the earlier
    /// ones must start by then too (priority inheritance).
    pub(super) fn start_all_by(&mut self, start_by: Instant) {
        for queued in self.events.iter_mut().rev() {
            if queued.start_by.is_some_and(|earlier| earlier <= start_by) {
                break;
            }
            queued.start_by = Some(start_by);
        }
    }

    /// Makes the queued events go to the handlers of a reloaded configuration. As in Serf, the
    /// event that is being handled keeps its scripts.
    pub(super) fn forget_scripts(&mut self) {
        for (index, queued) in self.events.iter_mut().enumerate() {
            if index > 0 || queued.started_script_ids.is_empty() {
                queued.scripts = None;
            }
        }
        self.reset_scan();
    }

    /// Removes all events, and returns them with the IDs of their started scripts, oldest first.
    pub(super) fn take_all(
        &mut self,
    ) -> impl Iterator<Item = (Arc<ClusterEvent>, Box<[u32]>)> + use<> {
        let events = std::mem::take(&mut self.events);
        self.record(|| JournalChange::Dropped(events.iter().map(|queued| queued.seq).collect()));
        self.memory_bytes = 0;
        self.reset_scan();
        events
            .into_iter()
            .map(|queued| (queued.event, queued.started_script_ids))
    }

    /// Removes and returns the events whose sequence numbers are in the sorted list `seqs`. Their
    /// remaining handlers will not run.
    pub(super) fn remove_all(&mut self, seqs: &[u64]) -> Vec<Arc<ClusterEvent>> {
        let mut removed = Vec::new();
        self.events.retain(|queued| {
            let is_kept = seqs.binary_search(&queued.seq).is_err();
            if !is_kept {
                self.memory_bytes -= queued_event_bytes(&queued.event);
                removed.push(Arc::clone(&queued.event));
            }
            is_kept
        });
        self.record(|| JournalChange::Dropped(seqs.to_vec()));
        self.reset_scan();
        removed
    }

    /// Reconsiders the skipped events, because a handler is no longer busy.
    pub(super) const fn reset_scan(&mut self) {
        self.skipped_count = 0;
    }

    /// Finds the first script for which `is_busy` is false, without removing it.
    ///
    /// As a side effect, this skips past events that wait only for busy scripts, and removes events
    /// that have no scripts left.
    pub(super) fn scan_for_ready(
        &mut self,
        handlers: &[EventHandler],
        is_busy: impl Fn(&str, &ClusterEvent) -> bool,
    ) -> Option<ReadyScript> {
        while let Some(queued) = self.events.get_mut(self.skipped_count) {
            let seq = queued.seq;
            let event = Arc::clone(&queued.event);
            let scripts = queued.resolve_remaining_scripts(handlers);
            if let Some(script_index) = scripts.iter().position(|script| !is_busy(script, &event)) {
                return self.script_at(self.skipped_count, script_index);
            }
            if scripts.is_empty() {
                self.remove(self.skipped_count);
                self.record(|| JournalChange::Dropped(vec![seq]));
            } else {
                self.skipped_count += 1;
            }
        }
        None
    }

    /// Like [`scan_for_ready`](Self::scan_for_ready), for events whose scripts must not overtake
    /// each other: returns the first script, even a busy one, unless all scripts are busy.
    pub(super) fn scan_for_ready_in_order(
        &mut self,
        handlers: &[EventHandler],
        is_busy: impl Fn(&str, &ClusterEvent) -> bool,
    ) -> Option<ReadyScript> {
        self.scan_for_ready(handlers, is_busy)?;
        self.script_at(0, 0)
    }

    /// A script of an event that the scan has reached.
    fn script_at(&self, event_index: usize, script_index: usize) -> Option<ReadyScript> {
        let queued = self.events.get(event_index)?;
        Some(ReadyScript {
            seq: queued.seq,
            event: Arc::clone(&queued.event),
            script: Arc::clone(queued.scripts.as_ref()?.get(script_index)?),
            overdue_at: queued.overdue_at,
            start_by: queued.start_by,
            event_index,
            script_index,
        })
    }

    /// The event of a script that a scan has just returned.
    pub(super) fn event_of(&self, ready_script: &ReadyScript) -> Option<&QueuedEvent> {
        self.events.get(ready_script.event_index)
    }

    /// Removes a script that a scan has just returned.
    pub(super) fn mark_started(&mut self, ready_script: &ReadyScript) {
        if let Some(queued) = self.events.get_mut(ready_script.event_index)
            && let Some(scripts) = &mut queued.scripts
        {
            scripts.remove(ready_script.script_index);
            let is_last = scripts.is_empty();
            let id = script_id(&ready_script.script);
            if is_last {
                self.remove(ready_script.event_index);
            } else {
                queued.started_script_ids = [&*queued.started_script_ids, &[id]].concat().into();
            }
            self.record(|| JournalChange::Starting {
                number: ready_script.seq,
                handler: id,
                is_last,
            });
        }
    }

    fn remove(&mut self, index: usize) {
        if let Some(queued) = self.events.remove(index) {
            self.memory_bytes -= queued_event_bytes(&queued.event);
            if index < self.skipped_count {
                self.skipped_count -= 1;
            }
        }
    }
}

/// Identifies a script across restarts, whatever its position in the configuration.
fn script_id(script: &str) -> u32 {
    crc32fast::hash(script.as_bytes())
}

/// The scripts of the handlers that match `event`, in the order of the configuration.
pub(super) fn matching_scripts(
    handlers: &[EventHandler],
    event: &ClusterEvent,
) -> VecDeque<Arc<str>> {
    let matching = handlers.iter().filter(|handler| handler.matches(event));
    matching
        .map(|handler| Arc::clone(&handler.script))
        .collect()
}

/// The approximate memory that an event holds while it is queued.
pub(super) fn queued_event_bytes(event: &ClusterEvent) -> usize {
    let content_bytes = match event {
        ClusterEvent::Member(event) => {
            let tag_bytes = |(name, value): (&str, &str)| name.len() + value.len();
            let members = event.members.iter();
            members
                .map(|member| {
                    MEMBER_OVERHEAD_BYTES
                        + member.info.name.len()
                        + member.info.tags.iter().map(tag_bytes).sum::<usize>()
                })
                .sum()
        }
        ClusterEvent::User(event) => event.name.len() + event.payload.len(),
        ClusterEvent::Query(query) | ClusterEvent::Request(RequestEvent { query, .. }) => {
            query.name.len() + query.payload.len()
        }
    };
    EVENT_OVERHEAD_BYTES + content_bytes
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::model::UserEvent;

    #[test]
    fn repeated_scans_look_at_a_busy_script_once() {
        let event = Arc::new(ClusterEvent::User(UserEvent {
            ltime: 1,
            name: "deploy".into(),
            payload: Vec::new(),
            coalesce: false,
            sender: None,
            is_local: false,
        }));
        let mut queue = HandlerQueue::default();
        for (seq, script) in (0..).zip(["busy", "busy", "free"]) {
            let scripts = Some(vec![script.into()]);
            let event = Arc::clone(&event);
            queue.push(seq, event, Instant::now(), scripts, Box::default());
        }
        let busy_count = Cell::new(0);
        let is_busy = |script: &str, _: &ClusterEvent| {
            busy_count.set(busy_count.get() + usize::from(script == "busy"));
            script == "busy"
        };
        for seq in 0..3 {
            let script = queue.scan_for_ready_in_order(&[], is_busy).unwrap();
            assert_eq!(script.seq, seq);
            queue.mark_started(&script);
        }
        assert_eq!((queue.len(), busy_count.get()), (0, 2));
    }

    /// Snapshots contain these IDs.
    #[test]
    fn script_id_matches_released_format() {
        assert_eq!(script_id("./Deploy.sh --now"), 0xfbc5_6810);
    }
}
