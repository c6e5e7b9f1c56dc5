//! Lifeguard's dynamic suspicion timeout: how long a suspected member has to refute before it is
//! declared dead.
//!
//! The timeout starts at the maximum, so that a slow node can refute. With `c` independent
//! confirmations out of `k` expected, the timeout shrinks to
//! `max - (max - min) * ln(c + 1) / ln(k + 1)`. After this node has stalled, no suspicion expires
//! until the members have had a chance to refute. Source: hashicorp/memberlist, `suspicion.go`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::record::NodeId;
use crate::cluster::gossip::timing::GossipTimer;
use crate::util::timer_wheel::TimerKey;

/// The suspicion of one node.
#[derive(Debug)]
struct Suspicion {
    started_at: Instant,
    timeout_min: Duration,
    timeout_max: Duration,
    /// Number of confirmations that reduce the timeout to its minimum.
    expected_confirmations: u32,
    /// Names of the suspecting nodes: the originator, and at most `expected_confirmations` others.
    accusers: Vec<Box<str>>,
    timer: TimerKey,
}

impl Suspicion {
    /// Number of independent confirmations.
    fn confirmation_count(&self) -> u32 {
        self.accusers.len().saturating_sub(1) as u32
    }

    /// When the node is declared dead.
    fn deadline(&self) -> Instant {
        if self.expected_confirmations == 0 {
            return self.started_at + self.timeout_min;
        }
        let ln_1p = |count: u32| libm::log(f64::from(count + 1));
        let fraction = ln_1p(self.confirmation_count()) / ln_1p(self.expected_confirmations);
        let range_secs = self
            .timeout_max
            .saturating_sub(self.timeout_min)
            .as_secs_f64();
        let timeout_secs = self.timeout_max.as_secs_f64() - fraction * range_secs;
        // Truncated to whole milliseconds, as in memberlist.
        let timeout = Duration::from_millis((timeout_secs * 1000.0) as u64);
        self.started_at + timeout.max(self.timeout_min)
    }
}

/// A suspicion that the member did not refute in time.
pub(crate) struct ExpiredSuspicion {
    pub(crate) started_at: Instant,
    pub(crate) confirmation_count: u32,
}

/// All active suspicions, each with its timer.
#[derive(Debug)]
pub(crate) struct SuspicionTable {
    entries: HashMap<NodeId, Suspicion>,
    /// No suspicion expires before this time.
    extended_until: Instant,
}

impl SuspicionTable {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            entries: HashMap::new(),
            extended_until: now,
        }
    }

    /// The suspected members, each with the names of the nodes that suspect it.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &[Box<str>])> {
        let entries = self.entries.iter();
        entries.map(|(id, suspicion)| (*id, &*suspicion.accusers))
    }

    /// Starts a suspicion raised by `accuser`.
    pub(crate) fn start(
        &mut self,
        cx: &mut GossipContext,
        cluster_size: usize,
        id: NodeId,
        accuser: &str,
    ) {
        let timeout_min = cx.timing.suspicion_timeout_min(cluster_size);
        let timeout_max = cx.timing.suspicion_timeout_max(cluster_size);
        let expected_confirmations = cx.timing.expected_confirmations(cluster_size);
        // Without confirmations, the timeout starts at the maximum, unless the cluster is too small
        // to provide any.
        let timeout = if expected_confirmations == 0 {
            timeout_min
        } else {
            timeout_max
        };
        let suspicion = Suspicion {
            started_at: cx.now,
            timeout_min,
            timeout_max,
            expected_confirmations,
            accusers: vec![accuser.into()],
            timer: cx
                .timers
                .insert(cx.now + timeout, GossipTimer::Suspicion(id)),
        };
        self.entries.insert(id, suspicion);
    }

    /// Adds a confirmation by `accuser`. Returns whether the confirmation shortens the timeout and
    /// should therefore be rebroadcast.
    pub(crate) fn try_confirm(
        &mut self,
        cx: &mut GossipContext,
        id: NodeId,
        accuser: &str,
    ) -> bool {
        let Some(suspicion) = self.entries.get_mut(&id) else {
            return false;
        };
        let mut known_accusers = suspicion.accusers.iter();
        if suspicion.confirmation_count() >= suspicion.expected_confirmations
            || known_accusers.any(|known| **known == *accuser)
        {
            return false;
        }

        suspicion.accusers.push(accuser.into());
        cx.timers.cancel(suspicion.timer);
        // The shorter timeout may have passed already, and an overdue timer would count as a stall.
        let deadline = suspicion.deadline().max(cx.now);
        suspicion.timer = cx.timers.insert(deadline, GossipTimer::Suspicion(id));
        true
    }

    /// Cancels a suspicion because the member refuted, failed, left or was evicted. Returns whether
    /// the member was suspected.
    pub(crate) fn cancel(&mut self, cx: &mut GossipContext, id: NodeId) -> bool {
        let Some(suspicion) = self.entries.remove(&id) else {
            return false;
        };
        cx.timers.cancel(suspicion.timer);
        true
    }

    /// Delays the expiry of all suspicions until at least this time.
    pub(crate) fn extend_all(&mut self, until: Instant) {
        self.extended_until = self.extended_until.max(until);
    }

    /// Handles a suspicion's timer. Returns `None` if the suspicion has been extended or canceled.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut GossipContext,
        id: NodeId,
    ) -> Option<ExpiredSuspicion> {
        if cx.now < self.extended_until {
            let suspicion = self.entries.get_mut(&id)?;
            suspicion.timer = cx
                .timers
                .insert(self.extended_until, GossipTimer::Suspicion(id));
            return None;
        }
        let suspicion = self.entries.remove(&id)?;
        Some(ExpiredSuspicion {
            started_at: suspicion.started_at,
            confirmation_count: suspicion.confirmation_count(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::gossip::timing::GossipTimers;

    /// The test cases of memberlist's `TestSuspicion_Timer`.
    #[test]
    fn confirmations_reduce_timeout_logarithmically() {
        let now = Instant::now();
        let mut timers = GossipTimers::new(Instant::now());
        for (expected_confirmations, accusers, expected_millis) in [
            (3, &["me"][..], 30_000),
            (3, &["me", "a"], 16_000),
            (3, &["me", "a", "b"], 7_810),
            (3, &["me", "a", "b", "c"], 2_000),
            (0, &["me"], 2_000),
        ] {
            let suspicion = Suspicion {
                started_at: now,
                timeout_min: Duration::from_secs(2),
                timeout_max: Duration::from_secs(30),
                expected_confirmations,
                accusers: accusers.iter().copied().map(Into::into).collect(),
                timer: timers.insert(now, GossipTimer::Probe),
            };
            assert_eq!(
                (suspicion.deadline() - now).as_millis(),
                expected_millis,
                "{accusers:?}"
            );
        }
    }
}
