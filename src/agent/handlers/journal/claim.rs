//! Passes the changes to the queue of user events on to the [journal](super), and claims handlers.
//!
//! The queue collects its changes, and the agent passes them on before the next write. The script
//! of a user event starts in two steps. It is first *claimed*, which marks it as started in the
//! queue and in the journal. Its process runs only after `write_ahead` has seen that a crash cannot
//! repeat the script.
//!
//! Invariants: while a script is claimed, no other script starts for an event or a query. If a
//! hold, a reload or a [shortage](crate::agent::handlers::shortage) of processes comes between the
//! two steps, the claim is revoked and the script returns to the queue. A slow write therefore
//! never starts a script that should now wait, or that the reload has removed.

use std::time::Instant;

use crate::agent::handlers::HandlerScheduler;
use crate::agent::handlers::ordering::Turn;
use crate::agent::handlers::queue::{QueuedEvent, ReadyScript, queued_event_bytes};
use crate::cluster::serf::{JournalChange, Serf};

/// A script that is marked as started, and whose process waits for the snapshot to record that.
#[derive(Debug)]
pub(in crate::agent::handlers) struct Claim {
    pub(in crate::agent::handlers) script: ReadyScript,
    turn: Turn,
    /// The queue's entry from before the claim, which a revoked claim puts back.
    queued: QueuedEvent,
    /// The claim's own sequence number. Only a write with a higher `end_seq` includes the claim.
    seq: u64,
}

impl HandlerScheduler {
    /// Makes the scripts for user events and queries wait for the snapshot of `serf`, and queues
    /// the restored events. The caller must hold the restored events until they may run.
    pub(in crate::agent) fn open_journal(&mut self, now: Instant, serf: &mut Serf) {
        let bytes_max = self.memory_budget.handler_queue_bytes_max();
        for waiting in serf.open_journal(bytes_max, queued_event_bytes) {
            self.next_seq = waiting.number + 1;
            let started_ids = waiting.started_handlers;
            self.user_events
                .push(waiting.number, waiting.event, now, None, started_ids);
        }
        self.restored_end_seq = self.next_seq;
        self.user_events.collect_changes();
        self.first_unrecorded_seq = Some(0);
    }

    /// Whether [`update_journal`](Self::update_journal) has anything to do.
    pub(in crate::agent) fn has_journal_changes(&self) -> bool {
        self.user_events.has_changes()
    }

    /// Passes the changes to the queue on to the snapshot.
    pub(in crate::agent) fn update_journal(&mut self, now: Instant, serf: &mut Serf) {
        while let Some(change) = self.user_events.poll_change() {
            serf.record_in_journal(now, change);
        }
    }

    /// Marks `script` as started, without running it. `script` must be the queue's next ready one.
    pub(in crate::agent::handlers) fn claim_script(&mut self, script: ReadyScript, turn: Turn) {
        let Some(queued) = self.user_events.event_of(&script).cloned() else {
            return;
        };
        self.user_events.mark_started(&script);
        self.claim = Some(Claim {
            script,
            turn,
            queued,
            seq: self.next_seq,
        });
        self.next_seq += 1;
    }

    /// The journal's number for the event whose script is claimed.
    pub(in crate::agent) fn claimed_number(&self) -> Option<u64> {
        self.claim.as_ref().map(|claim| claim.script.seq)
    }

    /// Whether the claimed script is for a restored event, and no write has yet recorded the claim
    /// of any restored event.
    pub(in crate::agent) fn is_claim_restored(&self) -> bool {
        self.claimed_number()
            .is_some_and(|number| number < self.restored_end_seq)
    }

    /// Treats the restored events like new ones from now on, because a write has succeeded.
    pub(in crate::agent) const fn confirm_restored_events(&mut self) {
        self.restored_end_seq = 0;
    }

    /// Removes the restored events, including a claimed one, and returns how many there were.
    pub(in crate::agent) fn discard_restored_events(&mut self) -> usize {
        self.revoke_claim();
        let seqs = Vec::from_iter(self.restored_seqs());
        self.user_events.remove_all(&seqs).len()
    }

    pub(in crate::agent::handlers) fn restored_seqs(&self) -> impl Iterator<Item = u64> {
        let seqs = self.user_events.iter().map(|(seq, _)| seq);
        seqs.take_while(|seq| *seq < self.restored_end_seq)
    }

    /// Runs the claimed script, if there is one, and then the scripts that the claim has delayed.
    pub(in crate::agent) fn start_claimed_script(&mut self, now: Instant) {
        if let Some(claim) = self.claim.take() {
            self.start_script(now, claim.script, claim.turn, Some(claim.queued));
        }
        self.start_ready_scripts(now);
    }

    /// Returns the claimed script to the queue, if there is one.
    pub(in crate::agent::handlers) fn revoke_claim(&mut self) {
        if let Some(claim) = self.claim.take() {
            self.user_events.put_back(claim.queued);
        }
    }

    /// Records that the script for a user event has exited.
    pub(in crate::agent::handlers) fn record_finished(&mut self) {
        self.user_events.record(|| JournalChange::Finished);
    }

    /// The `end_seq` for a write that is requested now: that write records all queries and claims
    /// with lower sequence numbers. `None` if no script waits for a write.
    pub(in crate::agent) const fn unrecorded_end_seq(&self) -> Option<u64> {
        if self.is_query_awaiting_write || self.claim.is_some() {
            Some(self.next_seq)
        } else {
            None
        }
    }

    /// Lets the scripts start whose query or claim precedes `end_seq`.
    pub(in crate::agent) fn handle_recorded(&mut self, now: Instant, end_seq: u64) {
        self.first_unrecorded_seq = Some(end_seq);
        if self.claim.as_ref().is_some_and(|claim| claim.seq < end_seq) {
            self.start_claimed_script(now);
        } else {
            self.start_ready_scripts(now);
        }
    }
}
