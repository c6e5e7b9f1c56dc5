//! Decides when this node starts a push/pull.
//!
//! The peer is always a member that has just acked a probe, because the address of an unresponsive
//! member may have passed to a node of another cluster. On each such ack, the scheduler compares
//! the two [digests](super::digest):
//!
//! | finding | result |
//! |---|---|
//! | a hash differed at the previous ack too, and the local hash has not changed since | *repair*: push/pull now |
//! | the member counts differ by more than one eighth | repair |
//! | the digests are equal | skip the periodic push/pull, at most [`CONSECUTIVE_SKIPS_MAX`] times in a row |
//! | anything else, or no digest | only the periodic push/pull, as in memberlist |
//!
//! A changing local hash means that gossip is still arriving and will probably remove the
//! difference, so the repair waits. During a join storm the hash never settles, which is why a
//! large difference in member counts triggers a repair immediately.
//!
//! A token bucket limits repairs to a burst of [`REPAIR_BURST_TOKENS`], plus one per push/pull
//! interval. Regardless of the digests, a node therefore starts at most twice as many push/pulls as
//! memberlist in the long run.
//!
//! If the peer sends no digest, a dropped alive message counts as a difference. Skipping has a
//! cost: in an idle cluster, a firewall that starts to block only TCP can take up to ten times as
//! long to notice.

use super::digest::StateDigest;
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::state::Membership;
use crate::cluster::gossip::timing::GossipTimer;

/// Capacity of the token bucket for repairs.
const REPAIR_BURST_TOKENS: u32 = 4;
/// Maximum number of periodic push/pulls skipped in a row. Some are still needed because the digest
/// does not cover old departures, for example.
const CONSECUTIVE_SKIPS_MAX: u32 = 9;
/// A repair starts immediately if the member counts differ by more than the larger count divided by
/// this value.
const MEMBER_COUNT_TOLERANCE_DIVISOR: u16 = 8;

/// The local hashes that differed from a peer's at one ack. A hash that matched is `None`.
#[derive(Debug, Clone, Copy, Default)]
struct MismatchedHashes {
    members_hash: Option<u32>,
    delegate_hash: Option<u32>,
}

/// The schedule of the push/pulls that this node starts.
#[derive(Debug, Default)]
pub(crate) struct PushPullScheduler {
    /// Whether [`GossipTimer::PushPull`] is running.
    is_timer_running: bool,
    /// Whether the periodic timer has fired, and the push/pull waits for the next ack.
    is_periodic_due: bool,
    /// Number of periodic push/pulls that were skipped since the last push/pull.
    consecutive_skip_count: u32,
    /// Number of repair tokens that have been spent and not refilled yet.
    repair_tokens_spent: u32,
    /// The mismatches at the previous ack, so that the next ack can tell whether one of them
    /// persists.
    previous_mismatches: MismatchedHashes,
    /// Whether this node has dropped an update that may have been valid.
    has_dropped_update: bool,
}

impl PushPullScheduler {
    /// Starts the periodic timer, with a random phase, if it is not running.
    pub(crate) fn start_timer(&mut self, cx: &mut GossipContext) {
        if !self.is_timer_running {
            self.is_timer_running = true;
            let deadline = cx.now + cx.random_fraction_of(cx.timing.push_pull_interval);
            cx.timers.insert(deadline, GossipTimer::PushPull);
        }
    }

    /// Marks the periodic push/pull as due and returns one repair token to the bucket. The timer
    /// stops while this node is alone or has left.
    pub(crate) fn handle_timeout(&mut self, cx: &mut GossipContext, members: &Membership) {
        self.repair_tokens_spent = self.repair_tokens_spent.saturating_sub(1);
        self.is_timer_running = !members.has_left && members.live_peer_count() > 0;
        self.is_periodic_due = self.is_timer_running;
        if self.is_timer_running {
            let interval = cx.timing.push_pull_interval(members.nodes.len());
            cx.timers.insert(cx.now + interval, GossipTimer::PushPull);
        }
    }

    /// Records that this node has dropped an update that may have been valid. If the next ack
    /// carries a digest, the comparison shows whether anything is missing. Serf agents send no
    /// digest, so after such an ack the scheduler assumes the worst and starts a repair.
    pub(crate) const fn record_dropped_update(&mut self) {
        self.has_dropped_update = true;
    }

    /// Decides whether to start a push/pull with a member that has just acked. If the result is
    /// true, the caller must start one, because this call has consumed either the pending periodic
    /// push/pull or a repair token.
    ///
    /// `may_skip` is false if the cluster depends on periodic push/pulls for state that the digest
    /// does not cover.
    pub(crate) fn try_start(
        &mut self,
        local: StateDigest,
        remote: Option<StateDigest>,
        may_skip: bool,
    ) -> bool {
        let has_dropped_update = std::mem::take(&mut self.has_dropped_update);
        let has_diverged = match remote {
            Some(remote) => self.detect_divergence(local, remote),
            None => has_dropped_update,
        };

        if self.is_periodic_due
            && may_skip
            && remote == Some(local)
            && self.consecutive_skip_count < CONSECUTIVE_SKIPS_MAX
        {
            self.is_periodic_due = false;
            self.consecutive_skip_count += 1;
        }

        if !self.is_periodic_due {
            if !has_diverged || self.repair_tokens_spent == REPAIR_BURST_TOKENS {
                return false;
            }
            self.repair_tokens_spent += 1;
        }

        self.is_periodic_due = false;
        self.consecutive_skip_count = 0;
        self.previous_mismatches = MismatchedHashes::default();
        true
    }

    /// Records which hashes mismatch, for comparison at the next ack. Returns whether the two
    /// states differ in a way that gossip is unlikely to repair.
    fn detect_divergence(&mut self, local: StateDigest, remote: StateDigest) -> bool {
        let mut current = MismatchedHashes::default();
        if local.members_hash != remote.members_hash {
            current.members_hash = Some(local.members_hash);
        }
        if local.delegate_hash != remote.delegate_hash {
            current.delegate_hash = Some(local.delegate_hash);
        }
        let previous = std::mem::replace(&mut self.previous_mismatches, current);

        let members_still_differ =
            current.members_hash.is_some() && current.members_hash == previous.members_hash;
        let delegates_still_differ =
            current.delegate_hash.is_some() && current.delegate_hash == previous.delegate_hash;
        let mismatch_persists = members_still_differ || delegates_still_differ;

        let tolerance =
            local.member_count.max(remote.member_count) / MEMBER_COUNT_TOLERANCE_DIVISOR;
        mismatch_persists || local.member_count.abs_diff(remote.member_count) > tolerance
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn digest(member_count: u16, members_hash: u32, delegate_hash: u32) -> StateDigest {
        StateDigest {
            member_count,
            members_hash,
            delegate_hash,
        }
    }

    const LOCAL_DIGEST: StateDigest = digest(80, 1, 1);
    const MAY_SKIP: bool = true;

    fn fire_periodic_timer(scheduler: &mut PushPullScheduler) {
        scheduler.handle_timeout(&mut GossipContext::for_tests(), &Membership::with_peers(1));
    }

    #[test]
    fn mismatch_is_repaired_once_local_hash_is_stable() {
        for remote in [digest(80, 9, 1), digest(80, 1, 9)] {
            let mut scheduler = PushPullScheduler::default();
            let started = [digest(80, 2, 2), LOCAL_DIGEST, LOCAL_DIGEST]
                .map(|local| scheduler.try_start(local, Some(remote), MAY_SKIP));
            assert_eq!(started, [false, false, true]);
        }
    }

    #[test]
    fn changing_delegate_hash_does_not_hide_member_mismatch() {
        let mut scheduler = PushPullScheduler::default();
        let started = [digest(80, 1, 2), digest(80, 1, 3)]
            .map(|local| scheduler.try_start(local, Some(digest(80, 9, 9)), MAY_SKIP));
        assert_eq!(started, [false, true]);
    }

    #[test]
    fn large_count_difference_is_repaired_immediately() {
        // The local digest counts 80 members, and the tolerance is an eighth of the larger count.
        for (member_count, expected) in [(70, false), (69, true), (91, false), (92, true)] {
            let remote = Some(digest(member_count, 9, 1));
            let started = PushPullScheduler::default().try_start(LOCAL_DIGEST, remote, MAY_SKIP);
            assert_eq!(started, expected, "{member_count}");
        }
    }

    #[test]
    fn permanent_mismatch_is_rate_limited() {
        let mut scheduler = PushPullScheduler::default();
        let count_starts = |scheduler: &mut PushPullScheduler| {
            let remote = Some(digest(1, 9, 9));
            let mut start_count = 0;
            for _ in 0..30 {
                if scheduler.try_start(LOCAL_DIGEST, remote, MAY_SKIP) {
                    start_count += 1;
                }
            }
            start_count
        };
        assert_eq!(count_starts(&mut scheduler), REPAIR_BURST_TOKENS as usize);
        fire_periodic_timer(&mut scheduler);
        // The periodic push/pull, and one repair with the refilled token.
        assert_eq!(count_starts(&mut scheduler), 2);
    }

    #[test]
    fn equal_digests_skip_nine_of_ten_periodic_push_pulls() {
        for (remote, may_skip, expected_count) in [
            (Some(LOCAL_DIGEST), true, 2),
            (Some(LOCAL_DIGEST), false, 20),
            (None, true, 20),
        ] {
            let mut scheduler = PushPullScheduler::default();
            let mut start_count = 0;
            for _ in 0..20 {
                fire_periodic_timer(&mut scheduler);
                if scheduler.try_start(LOCAL_DIGEST, remote, may_skip) {
                    start_count += 1;
                }
            }
            assert_eq!(start_count, expected_count);
        }
    }

    #[test]
    fn dropped_update_is_repaired_once_if_peer_sends_no_digest() {
        for (remote, expected) in [(None, true), (Some(LOCAL_DIGEST), false)] {
            let mut scheduler = PushPullScheduler::default();
            scheduler.record_dropped_update();
            assert_eq!(
                scheduler.try_start(LOCAL_DIGEST, remote, MAY_SKIP),
                expected
            );
            assert!(!scheduler.try_start(LOCAL_DIGEST, None, MAY_SKIP));
        }
    }
}
