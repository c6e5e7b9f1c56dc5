//! Pauses the handlers of user and member events during a *shortage*: while the host lacks the
//! tasks, the memory or the file descriptors to start a process.
//!
//! An event whose script could not be started returns to its queue. It then waits like any other
//! event: the journal saves it if the snapshot can be written, and a stop or a full queue reports
//! its loss. Queries and requests still fail immediately, because their senders can try again.
//!
//! The pause works like a circuit breaker. A *probe*, an empty script, tests whether a shell can
//! start again. A real script would be a bad probe: its shell would take the first free task, and
//! fail halfway for lack of a second one. For that reason, the pause also outlasts the first
//! successful probe by [`RECOVERY_DELAY`]. If the shortage returns before the waiting events have
//! all started, the next pause has no delay. The burst after a pause can itself use up the tasks,
//! and the delays would then keep the queue growing.

use std::time::{Duration, Instant};

use log::warn;

use super::{HandlerCommand, HandlerScheduler};
use crate::reactor::ChildError;

/// Time between two probes.
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a shortage may take to ease once a shell can start.
pub(super) const RECOVERY_DELAY: Duration = Duration::from_secs(5);

/// The phases of a pause.
#[derive(Debug, Clone, Copy)]
pub(super) enum Shortage {
    Waiting { probe_at: Instant },
    Probing { invocation_id: u64 },
    Recovering { resume_at: Instant },
}

impl Shortage {
    pub(super) const fn deadline(self) -> Option<Instant> {
        match self {
            Self::Waiting { probe_at } => Some(probe_at),
            Self::Probing { .. } => None,
            Self::Recovering { resume_at } => Some(resume_at),
        }
    }
}

impl HandlerScheduler {
    /// Begins or advances the pause, if the process that has ended is a probe, or is the script of
    /// an event and could not be started.
    pub(super) fn detect_shortage(
        &mut self,
        now: Instant,
        invocation_id: u64,
        exit_result: &Result<(), ChildError>,
    ) {
        let is_shortage = matches!(exit_result, Err(ChildError::Shortage(_)));
        let waiting = Shortage::Waiting {
            probe_at: now + PROBE_INTERVAL,
        };
        if matches!(self.shortage, Some(Shortage::Probing { invocation_id: id }) if id == invocation_id)
        {
            let resume_at = if self.is_resuming {
                now
            } else {
                now + RECOVERY_DELAY
            };
            let recovering = Shortage::Recovering { resume_at };
            self.shortage = Some(if is_shortage { waiting } else { recovering });
        } else if is_shortage
            && let Some(invocation) = self.invocations.get_mut(&invocation_id)
            && let Some(active) = &mut invocation.active
            && let Some(queued) = active.queued.take()
        {
            self.queue_for(queued.event()).put_back(queued);
            self.revoke_claim();
            if self.shortage.replace(waiting).is_none() {
                warn!(
                    "agent: Failed to start a handler; events wait until the host has enough tasks, memory and file descriptors"
                );
            }
        }
    }

    /// Whether user and member events wait for a shortage to end.
    pub(in crate::agent) const fn is_paused(&self) -> bool {
        self.shortage.is_some()
    }

    /// Starts a probe or ends the pause, if that is due.
    pub(super) fn advance_shortage(&mut self, now: Instant) {
        match self.shortage {
            Some(Shortage::Waiting { probe_at }) if probe_at <= now => {
                let invocation_id = self.next_invocation_id;
                self.next_invocation_id += 1;
                self.shortage = Some(Shortage::Probing { invocation_id });
                self.commands
                    .push_back(HandlerCommand::Probe { invocation_id });
            }
            Some(Shortage::Recovering { resume_at }) if resume_at <= now => {
                self.shortage = None;
                self.is_resuming = true;
                self.must_retry_write = true;
            }
            _ => {}
        }
    }
}
