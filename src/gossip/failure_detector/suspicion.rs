//! Suspicions: how long a member has to refute that it has failed.
//!
//! The time starts at the maximum, so that a slow node can refute the suspicion. Each independent confirmation shortens it on
//! a logarithmic scale, down to the minimum. After this node has stalled, no suspicion ends until the members have had a chance to
//! refute. Source: hashicorp/memberlist, `suspicion.go`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::gossip::context::Context;
use crate::gossip::membership::table::NodeId;
use crate::gossip::timing::Timer;
use crate::util::timer_wheel::TimerKey;

/// The suspicion of one node.
#[derive(Debug)]
struct Suspicion {
    since: Instant,
    min: Duration,
    max: Duration,
    /// Number of confirmations that reduce the timeout from `max` to `min`.
    expected: u32,
    /// Names of the suspecting nodes, including the originator: at most `expected + 1`.
    from: Vec<Box<str>>,
    timer: TimerKey,
}

impl Suspicion {
    /// Number of independent confirmations.
    fn confirmations(&self) -> u32 {
        self.from.len().saturating_sub(1) as u32
    }

    /// When the node is declared dead.
    fn deadline(&self) -> Instant {
        if self.expected == 0 {
            return self.since + self.min;
        }
        let log = |nodes: u32| libm::log(f64::from(nodes + 1));
        let share = log(self.confirmations()) / log(self.expected);
        let span = self.max.saturating_sub(self.min).as_secs_f64();
        let seconds = self.max.as_secs_f64() - share * span;
        // Rounded to whole milliseconds, as in memberlist.
        self.since + Duration::from_millis((seconds * 1000.0) as u64).max(self.min)
    }
}

/// All active suspicions.
#[derive(Debug)]
pub(crate) struct Suspicions {
    entries: HashMap<NodeId, Suspicion>,
    /// No suspicion expires before this time.
    held_until: Instant,
}

impl Suspicions {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            entries: HashMap::new(),
            held_until: now,
        }
    }

    /// The suspected members, each with the names of the nodes that suspect it.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &[Box<str>])> {
        let entries = self.entries.iter();
        entries.map(|(id, suspicion)| (*id, &*suspicion.from))
    }

    /// Starts a suspicion raised by the node `from`. `nodes` is the cluster size.
    pub(crate) fn start(&mut self, cx: &mut Context, nodes: usize, id: NodeId, from: &str) {
        let min = cx.timing.suspicion_min(nodes);
        let max = cx.timing.suspicion_max(nodes);
        let expected = cx.timing.confirmations(nodes);
        // There are no confirmations yet.
        let timeout = if expected == 0 { min } else { max };
        let suspicion = Suspicion {
            since: cx.now,
            min,
            max,
            expected,
            from: vec![from.into()],
            timer: cx.timers.insert(cx.now + timeout, Timer::Suspicion(id)),
        };
        self.entries.insert(id, suspicion);
    }

    /// Adds a confirmation by the node `from`. Returns whether it shortens the timeout, and is therefore to be
    /// rebroadcast.
    pub(crate) fn confirm(&mut self, cx: &mut Context, id: NodeId, from: &str) -> bool {
        let Some(suspicion) = self.entries.get_mut(&id) else {
            return false;
        };
        let mut known = suspicion.from.iter();
        if suspicion.confirmations() >= suspicion.expected || known.any(|known| **known == *from) {
            return false;
        }
        suspicion.from.push(from.into());
        cx.timers.cancel(suspicion.timer);
        let deadline = suspicion.deadline();
        suspicion.timer = cx.timers.insert(deadline, Timer::Suspicion(id));
        true
    }

    /// Cancels a suspicion because the member refuted, failed, left or was evicted. Returns whether the member was suspected.
    pub(crate) fn end(&mut self, cx: &mut Context, id: NodeId) -> bool {
        let suspicion = self.entries.remove(&id);
        if let Some(suspicion) = &suspicion {
            cx.timers.cancel(suspicion.timer);
        }
        suspicion.is_some()
    }

    /// Delays the end of all suspicions until at least this time.
    pub(crate) fn extend(&mut self, until: Instant) {
        self.held_until = self.held_until.max(until);
    }

    /// Expires a suspicion, unless it has been extended. Returns the start time and the number of confirmations.
    pub(crate) fn handle_timeout(
        &mut self,
        cx: &mut Context,
        id: NodeId,
    ) -> Option<(Instant, u32)> {
        if cx.now < self.held_until {
            let suspicion = self.entries.get_mut(&id)?;
            suspicion.timer = cx.timers.insert(self.held_until, Timer::Suspicion(id));
            return None;
        }
        let suspicion = self.entries.remove(&id)?;
        Some((suspicion.since, suspicion.confirmations()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::timing::Timers;

    /// The test cases of memberlist's `TestSuspicion_Timer`.
    #[test]
    fn confirmations_reduce_timeout_logarithmically() {
        let (now, mut timers) = (Instant::now(), Timers::new(Instant::now()));
        for (expected, from, millis) in [
            (3, &["me"][..], 30_000),
            (3, &["me", "a"], 16_000),
            (3, &["me", "a", "b"], 7_810),
            (3, &["me", "a", "b", "c"], 2_000),
            (0, &["me"], 2_000),
        ] {
            let suspicion = Suspicion {
                since: now,
                min: Duration::from_secs(2),
                max: Duration::from_secs(30),
                expected,
                from: from.iter().copied().map(Into::into).collect(),
                timer: timers.insert(now, Timer::Probe),
            };
            assert_eq!((suspicion.deadline() - now).as_millis(), millis, "{from:?}");
        }
    }
}
