//! Decides when this node starts a push/pull.
//!
//! The partner is always a member that has just answered a probe, because the address of a silent member may have passed to a node of
//! another cluster. At each such answer, the scheduler compares the two [digests](super::digest):
//!
//! | finding | result |
//! |---|---|
//! | a hash differed at the last answer too, and this node's own hash has not changed since | *repair*: push/pull now |
//! | the member counts differ by more than one eighth | repair |
//! | the digests are equal | skip the periodic push/pull, at most [`SKIPS_MAX`] times in a row |
//! | anything else, or no digest | only the periodic push/pull, as in memberlist |
//!
//! While this node's own hash is changing, rumors are still arriving and will probably remove the difference. The count rule
//! overrides that patience when many nodes join at once.
//!
//! A token bucket limits repairs to a burst of [`REPAIR_BURST`], plus one per push/pull interval. Whatever the digests say, a node
//! therefore starts at most twice as many push/pulls as memberlist in the long run.

use super::digest::Digest;
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::timing::Timer;

/// Capacity of the token bucket for repairs.
const REPAIR_BURST: u32 = 4;
/// Most consecutive periodic push/pulls that are skipped. The digest does not cover departed members, for example.
const SKIPS_MAX: u32 = 9;
/// Member counts that differ by more than this fraction of the larger one trigger a repair immediately.
const COUNT_TOLERANCE_DIVISOR: u16 = 8;

/// The schedule of the push/pulls that this node starts.
#[derive(Debug, Default)]
pub(crate) struct Scheduler {
    /// Whether [`Timer::PushPull`] is running.
    is_armed: bool,
    periodic_due: bool,
    skipped: u32,
    /// Tokens missing from the bucket.
    repairs_spent: u32,
    /// This node's own member and delegate hashes at the last answer, each only if it differed from the peer's.
    mismatches: [Option<u32>; 2],
    /// Whether this node has dropped an update that may have been valid.
    has_dropped_update: bool,
}

impl Scheduler {
    /// Starts the periodic timer, with a random phase, if it is not running.
    pub(crate) fn arm(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.is_armed, true) {
            let at = cx.now + cx.stagger(cx.timing.push_pull_interval);
            cx.timers.insert(at, Timer::PushPull);
        }
    }

    /// Handles the periodic timer, which stops while this node is alone.
    pub(crate) fn handle_timeout(&mut self, cx: &mut Context, members: &Members) {
        self.repairs_spent = self.repairs_spent.saturating_sub(1);
        self.is_armed = !members.left && members.peers_active > 0;
        self.periodic_due = self.is_armed;
        if self.is_armed {
            let interval = cx.timing.push_pull_interval(members.nodes.len());
            cx.timers.insert(cx.now + interval, Timer::PushPull);
        }
    }

    /// Records that this node has dropped an update that may have been valid. A digest would reveal the loss; if the next partner
    /// sends none, this counts as a mismatch.
    pub(crate) const fn handle_dropped_update(&mut self) {
        self.has_dropped_update = true;
    }

    /// Decides whether to start a push/pull with a member that has just answered.
    ///
    /// `may_skip` is false if the cluster depends on periodic push/pulls for state that the digest does not cover.
    pub(crate) fn should_start(
        &mut self,
        local: Digest,
        remote: Option<Digest>,
        may_skip: bool,
    ) -> bool {
        let has_dropped_update = std::mem::take(&mut self.has_dropped_update);
        let has_diverged = remote.map_or(has_dropped_update, |remote| self.compare(local, remote));
        if self.periodic_due && may_skip && remote == Some(local) && self.skipped < SKIPS_MAX {
            self.periodic_due = false;
            self.skipped += 1;
        }
        if !self.periodic_due {
            if !has_diverged || self.repairs_spent == REPAIR_BURST {
                return false;
            }
            self.repairs_spent += 1;
        }
        self.periodic_due = false;
        (self.skipped, self.mismatches) = (0, [None; 2]);
        true
    }

    /// Whether the two states differ in a way that rumors are unlikely to repair.
    fn compare(&mut self, local: Digest, remote: Digest) -> bool {
        let mismatches = [
            (local.members != remote.members).then_some(local.members),
            (local.delegate != remote.delegate).then_some(local.delegate),
        ];
        let previous = std::mem::replace(&mut self.mismatches, mismatches);
        let mut pairs = previous.into_iter().zip(mismatches);
        let persists = pairs.any(|(before, now)| now.is_some() && before == now);
        let tolerance = local.count.max(remote.count) / COUNT_TOLERANCE_DIVISOR;
        persists || local.count.abs_diff(remote.count) > tolerance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn digest(count: u16, members: u32, delegate: u32) -> Digest {
        Digest {
            count,
            members,
            delegate,
        }
    }

    const LOCAL: Digest = digest(80, 1, 1);

    /// Fires the periodic timer.
    fn tick(scheduler: &mut Scheduler) {
        scheduler.handle_timeout(&mut Context::for_tests(), &Members::among(1));
    }

    #[test]
    fn mismatch_is_repaired_once_the_local_hash_is_stable() {
        for remote in [digest(80, 9, 1), digest(80, 1, 9)] {
            let mut scheduler = Scheduler::default();
            let started = [digest(80, 2, 2), LOCAL, LOCAL]
                .map(|local| scheduler.should_start(local, Some(remote), true));
            assert_eq!(started, [false, false, true]);
        }
    }

    #[test]
    fn changing_delegate_state_does_not_hide_a_member_mismatch() {
        let mut scheduler = Scheduler::default();
        let started = [digest(80, 1, 2), digest(80, 1, 3)]
            .map(|local| scheduler.should_start(local, Some(digest(80, 9, 9)), true));
        assert_eq!(started, [false, true]);
    }

    #[test]
    fn large_count_difference_is_repaired_immediately() {
        for (count, starts) in [(70, false), (69, true), (91, false), (92, true)] {
            let remote = Some(digest(count, 9, 1));
            let started = Scheduler::default().should_start(LOCAL, remote, true);
            assert_eq!(started, starts, "{count}");
        }
    }

    #[test]
    fn permanent_mismatch_is_rate_limited() {
        let mut scheduler = Scheduler::default();
        let starts = |scheduler: &mut Scheduler| {
            let remote = Some(digest(1, 9, 9));
            let started = (0..30).filter(|_| scheduler.should_start(LOCAL, remote, true));
            started.count()
        };
        assert_eq!(starts(&mut scheduler), 4);
        tick(&mut scheduler);
        assert_eq!(starts(&mut scheduler), 2);
    }

    #[test]
    fn equal_digests_skip_nine_of_ten_periodic_push_pulls() {
        for (remote, may_skip, expected) in [
            (Some(LOCAL), true, 2),
            (Some(LOCAL), false, 20),
            (None, true, 20),
        ] {
            let mut scheduler = Scheduler::default();
            let started = (0..20).filter(|_| {
                tick(&mut scheduler);
                scheduler.should_start(LOCAL, remote, may_skip)
            });
            assert_eq!(started.count(), expected);
        }
    }

    #[test]
    fn dropped_update_is_repaired_if_the_partner_sends_no_digest() {
        for (remote, starts) in [(None, true), (Some(LOCAL), false)] {
            let mut scheduler = Scheduler::default();
            scheduler.handle_dropped_update();
            assert_eq!(scheduler.should_start(LOCAL, remote, true), starts);
            assert!(!scheduler.should_start(LOCAL, None, true));
        }
    }
}
