//! The agent's half of the *journal*, the part of the snapshot that lists the user events whose
//! handlers have yet to start. The journal lets the next run continue with those events after a
//! crash, without repeating a handler. `cluster/serf/snapshot/journal.rs` is the other half, and
//! decides what each write contains.
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | *waiting* event | A user event with a handler that has yet to start. |
//! | *backlog* | All waiting events. |
//! | *saved* event | A waiting event that the snapshot lists with its payload. |
//! | *counted* event | A waiting event that is not saved. The snapshot has only the number of these. |
//! | *write budget* | The bytes of events that the snapshot may still save. Further events are counted. |
//! | *restored* event | A waiting event that the previous run has saved. |
//! | *script* | The command line of a handler. The scheduler's code says "script" for what it starts. |
//! | *claim* | A handler that the journal records as started, but whose process does not run yet. |
//! | *hold* | The time around a start or a stop in which no handler starts for a user event, and the write budget is unlimited. |
//! | *cursor* | The last event that the node has delivered from one sender. A restarted node fetches only later events from its peers. |
//!
//! # The life of an event
//!
//! 1. **Arrival.** The node delivers the event, which moves the sender's cursor, and the scheduler
//!    queues it. Neither step causes a write of its own.
//! 2. **Write.** The next write of the snapshot records the cursor, and saves or counts the event.
//!    The file never has the cursor of a waiting event without saving or counting that event.
//! 3. **Claim.** When the turn of one of the event's handlers comes, [`claim`] tells the journal
//!    that this handler has started. The claim of the last handler ends the event's wait.
//! 4. **Start.** [`write_ahead`] starts the handler's process once the file can no longer bring the
//!    handler back: the file has the event's cursor, and either records the claim or has never
//!    listed the event. That normally takes one write per handler.
//! 5. **Stop.** [`backlog`] begins a hold, and the snapshot saves all waiting events.
//! 6. **Next run.** [`backlog`] holds the restored events until the node has rejoined. They then
//!    continue at step 3, with the handlers that have not been claimed.
//!
//! # After a crash
//!
//! | The last write has recorded | The next run |
//! |---|---|
//! | nothing about the event | fetches the event again, like any event that it has missed while it was down. No handler had started. |
//! | the event as saved | restores the event, and runs the handlers that were not claimed. |
//! | the event as counted | reports the event as lost, even if its handlers have run since that write. |
//! | the claim of a handler | does not start that handler again, even if its process never ran. It logs a handler that may have been interrupted. |
//!
//! A handler therefore runs at most once, with two exceptions. The write of step 4 is not synced,
//! so a power failure can undo it. And if the disk fails or hangs, handlers start without that
//! write, because a broken disk must not stop them. Only restored events are discarded instead,
//! with a report, if the write for the first of them fails: they would otherwise run at every
//! start.
//!
//! Queries are not saved, but their handlers also wait for a write, so that the next run rejects
//! the query as a duplicate. Member events and requests do not involve the journal.

mod backlog;
mod claim;
mod write_ahead;

pub(in crate::agent) use self::backlog::Backlog;
pub(super) use self::claim::Claim;
pub(in crate::agent) use self::write_ahead::WriteAhead;
