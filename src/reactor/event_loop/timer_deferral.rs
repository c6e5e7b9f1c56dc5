//! Limits how long the event loop defers due timers in favor of unread packets.

use std::time::{Duration, Instant};

/// Without this limit, a packet flood would keep timers from ever firing.
const TIMER_DEFERRAL_MAX: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct TimerDeferral {
    /// The node reports pending work with the current time as its deadline. Every packet moves that
    /// deadline, so the limit must count from the first one.
    due_since: Option<Instant>,
}

impl TimerDeferral {
    /// Whether to fire the node's timers now. Call this once per event loop iteration.
    pub(super) fn should_fire(
        &mut self,
        now: Instant,
        deadline: Option<Instant>,
        has_packets: bool,
    ) -> bool {
        let due_at = deadline.filter(|deadline| *deadline <= now);
        self.due_since = due_at.map(|due_at| due_at.min(self.due_since.unwrap_or(due_at)));
        self.due_since
            .take_if(|since| !has_packets || *since + TIMER_DEFERRAL_MAX <= now)
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_work_does_not_hide_timers_during_a_packet_flood() {
        let start = Instant::now();
        let mut deferral = TimerDeferral::default();
        let mut fired_at = Vec::new();
        for millis in 0..120 {
            let now = start + Duration::from_millis(millis);
            if deferral.should_fire(now, Some(now), true) {
                fired_at.push(millis);
            }
        }
        assert_eq!(fired_at, [50, 101]);
    }

    #[test]
    fn timers_fire_when_due_if_no_packets_wait() {
        let now = Instant::now();
        let mut deferral = TimerDeferral::default();
        assert!(!deferral.should_fire(now, Some(now + TIMER_DEFERRAL_MAX), false));
        assert!(deferral.should_fire(now, Some(now), false));
    }
}
