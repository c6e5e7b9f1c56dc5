//! Holds a caller's queries until the node has capacity for them, or until they time out.
//!
//! Each [`Flow`] has a queue of its own, and the queues are served round robin, so a slow member
//! delays no other. A flow's entries start in order, except for those that are
//! [overtaken](overtaking_deadline) and never start. The owner bounds the number of entries.
//!
//! Invariant: `deadlines` lists exactly the entries that have a deadline.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;
use std::time::Instant;

use super::queries::{Flow, overtaking_deadline};
use crate::cluster::serf::Serf;

/// A query that has not started yet. `T` is whatever its owner needs to start it.
#[derive(Debug)]
pub(crate) struct Waiting<T> {
    /// The time from the submission to the deadline, or `None` if the timeout does not run while
    /// the query waits.
    pub(crate) lifetime: Option<Range<Instant>>,
    pub(crate) query: T,
}

impl<T> Waiting<T> {
    fn deadline(&self) -> Option<Instant> {
        self.lifetime.as_ref().map(|lifetime| lifetime.end)
    }
}

/// Why an entry stops waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dequeued {
    /// The node has capacity for the entry's flow.
    Ready,
    Expired,
    Overtaken,
}

#[derive(Debug)]
pub(crate) struct WaitingQueries<T> {
    /// The entries by flow and sequence number.
    entries: BTreeMap<(Flow, u64), Waiting<T>>,
    /// The flow of each entry, by deadline and sequence number.
    deadlines: BTreeMap<(Instant, u64), Flow>,
    last_seq: u64,
    last_served: Flow,
    /// Set while the overtaken entries of `last_served` are being removed.
    overtaking_deadline: Option<Instant>,
}

impl<T> Default for WaitingQueries<T> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            deadlines: BTreeMap::new(),
            last_seq: 0,
            last_served: Flow::default(),
            overtaking_deadline: None,
        }
    }
}

/// The keys of a flow's entries.
const fn keys_of(flow: Flow) -> Range<(Flow, u64)> {
    (flow, 0)..(flow, u64::MAX)
}

impl<T> WaitingQueries<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a new query must wait, because the node has no capacity for it or others of its flow
    /// are waiting.
    pub(crate) fn must_wait(&self, serf: &Serf, flow: Flow) -> bool {
        self.entries.range(keys_of(flow)).next().is_some() || !serf.has_query_capacity(flow)
    }

    pub(crate) fn push(&mut self, flow: Flow, waiting: Waiting<T>) {
        self.last_seq += 1;
        if let Some(deadline) = waiting.deadline() {
            self.deadlines.insert((deadline, self.last_seq), flow);
        }
        self.entries.insert((flow, self.last_seq), waiting);
    }

    /// When the next entry expires.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.keys().next().map(|(deadline, _)| *deadline)
    }

    /// Whether the node has capacity for an entry.
    pub(crate) fn can_start(&self, serf: &Serf) -> bool {
        self.ready_flow(serf).is_some()
    }

    /// Takes an entry that has expired, or else the oldest of a flow for which the node has
    /// capacity.
    pub(crate) fn pop(
        &mut self,
        now: Instant,
        serf: &Serf,
    ) -> Option<(Flow, Waiting<T>, Dequeued)> {
        let ((flow, seq), reason) = match self.deadlines.first_key_value() {
            Some((&(deadline, seq), &flow)) if deadline <= now => ((flow, seq), Dequeued::Expired),
            _ => self.select(now, serf)?,
        };
        let waiting = self.entries.remove(&(flow, seq))?;
        if let Some(deadline) = waiting.deadline() {
            self.deadlines.remove(&(deadline, seq));
        }
        Some((flow, waiting, reason))
    }

    /// Selects the next entry while none has expired. A flow keeps its turn until its overtaken
    /// entries are gone.
    fn select(&mut self, now: Instant, serf: &Serf) -> Option<((Flow, u64), Dequeued)> {
        if let Some(key) = self.first_overtaken() {
            return Some((key, Dequeued::Overtaken));
        }
        self.overtaking_deadline = None;
        self.last_served = self.ready_flow(serf)?;

        let mut queue = self.entries.range(keys_of(self.last_served));
        let (&key, oldest) = queue.next()?;
        let newest = queue.next_back().map_or(oldest, |(_, waiting)| waiting);
        if let (Some(oldest), Some(newest_deadline)) = (&oldest.lifetime, newest.deadline()) {
            self.overtaking_deadline =
                overtaking_deadline(now, oldest.end, oldest.end - oldest.start, newest_deadline);
        }
        match self.overtaking_deadline {
            Some(_) => Some((key, Dequeued::Overtaken)),
            None => Some((key, Dequeued::Ready)),
        }
    }

    fn first_overtaken(&self) -> Option<(Flow, u64)> {
        let overtaking_deadline = self.overtaking_deadline?;
        let (&key, oldest) = self.entries.range(keys_of(self.last_served)).next()?;
        let is_overtaken = oldest.deadline()? < overtaking_deadline;
        is_overtaken.then_some(key)
    }

    /// Removes and returns the entries that are no longer wanted. Takes linear time.
    pub(crate) fn cancel(&mut self, is_canceled: impl Fn(&T) -> bool) -> Vec<(Flow, T)> {
        let removed = self
            .entries
            .extract_if(.., |_, waiting| is_canceled(&waiting.query));
        let mut canceled = Vec::new();
        for ((flow, seq), waiting) in removed {
            if let Some(deadline) = waiting.deadline() {
                self.deadlines.remove(&(deadline, seq));
            }
            canceled.push((flow, waiting.query));
        }
        canceled
    }

    /// The next flow in round-robin order for which the node has capacity.
    fn ready_flow(&self, serf: &Serf) -> Option<Flow> {
        if self.is_empty() || !serf.has_query_capacity(Flow::default()) {
            return None;
        }
        self.find_ready(serf, (self.last_served, u64::MAX))
            .or_else(|| self.find_ready(serf, (Flow::default(), 0)))
    }

    /// The first flow after the key `after` for which the node has capacity.
    fn find_ready(&self, serf: &Serf, mut after: (Flow, u64)) -> Option<Flow> {
        loop {
            let (&(flow, _), _) = self.entries.range((Excluded(after), Unbounded)).next()?;
            if serf.has_query_capacity(flow) {
                return Some(flow);
            }
            // Skip a member whose share is used up in one step, however many names wait for it.
            let may_have_ready_name = serf.has_query_capacity(flow.without_name());
            let last_skipped = if may_have_ready_name {
                flow
            } else {
                flow.with_last_name()
            };
            after = (last_skipped, u64::MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cluster::serf::testing::default_node;
    use crate::model::QueryParams;

    /// Queues one request to each of `targets`, and returns their indices in the order in which
    /// they start.
    fn start_order(targets: &[&str]) -> Vec<usize> {
        let now = Instant::now();
        let serf = default_node("n1");
        let mut queries = WaitingQueries::default();
        for (query, target) in targets.iter().enumerate() {
            let mut request = QueryParams::new("get");
            request.filter_nodes = vec![(*target).to_owned()];
            let flow = Flow::new(&request, false);
            // The node has capacity, so only an earlier request to the same target makes this one
            // wait.
            let is_repeated = targets[..query].contains(target);
            assert_eq!(queries.must_wait(&serf, flow), is_repeated);
            let lifetime = Some(now..now + Duration::from_secs(10));
            queries.push(flow, Waiting { lifetime, query });
        }
        let started = std::iter::from_fn(|| queries.pop(now, &serf));
        started.map(|(_, waiting, _)| waiting.query).collect()
    }

    #[test]
    fn entries_leave_in_order_and_only_a_fresh_one_overtakes() {
        use Dequeued::{Overtaken, Ready};

        let start = Instant::now();
        let serf = default_node("n1");
        let at = |secs| start + Duration::from_secs(secs);
        for (lifetimes, expected) in [
            ([2..12, 3..13, 6..16], [Ready; 3]),
            ([0..10, 3..13, 6..16], [Overtaken, Overtaken, Ready]),
            // A burst that an outage has delayed.
            ([0..10, 0..10, 0..10], [Ready; 3]),
            // One impatient caller does not displace the others.
            ([0..10, 3..63, 6..66], [Overtaken, Ready, Ready]),
        ] {
            let mut queries = WaitingQueries::default();
            for (query, secs) in lifetimes.into_iter().enumerate() {
                let lifetime = Some(at(secs.start)..at(secs.end));
                queries.push(Flow::default(), Waiting { lifetime, query });
            }
            for expected in expected.into_iter().enumerate() {
                let (_, waiting, reason) = queries.pop(at(6), &serf).unwrap();
                assert_eq!((waiting.query, reason), expected);
            }
        }
    }

    #[test]
    fn flows_take_turns() {
        let order = start_order(&["a", "a", "b", "b"]);
        assert!(order == [0, 2, 1, 3] || order == [2, 0, 3, 1], "{order:?}");
    }
}
