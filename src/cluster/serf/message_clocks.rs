//! Deduplicates queries and anonymous events (events without an ID) as Serf does, and owns the
//! Lamport clocks of both kinds.
//!
//! Each kind also has a *minimum Lamport time*, below which messages are rejected. The minimums
//! keep a node that has just started from acting on old messages:
//!
//! - The first peer that this node contacts sets both minimums. Until then, messages wait in the
//!   [`StartupBuffer`].
//! - A node that replays past events, because it has a snapshot or joins with replay, keeps its
//!   minimum for events. Past queries are never replayed.
//! - Joining another cluster without replay raises the minimum for events, as in Serf. Joining
//!   oneself, or a cluster that already lists this node, does not, because the node has missed the
//!   intervening events and should still receive them.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use super::challenge_payload::{MinLamportTimes, QuerySample};
use super::lamport::{DedupIndex, LamportClock, Novelty, PUSH_PULL_WINDOW_LTIMES};
use super::message::{LamportTimes, QueryMessage, SerfMessage, UserEventMessage};
use super::snapshot::SavedClocks;
use super::startup::{HOLD_DURATION_MAX, StartupBuffer};
use crate::cluster::gossip::codec::packet::PACKET_BYTES_MAX;
use crate::model::MemoryBudget;
use crate::util::log::warn;

/// Minimum time between two entries of `MessageClocks::recent_query_samples`.
const QUERY_SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// How trustworthy the source of the minimum Lamport times is. The variants are ordered from least
/// to most trusted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MinLtimeTrust {
    /// No other node has reported its clocks yet.
    None,
    /// An unsolicited push/pull in an encrypted cluster, which may be a replay.
    Unverified,
    /// A node that has responded to a nonce challenge, or any node if encryption is disabled.
    Verified,
}

/// The events and queries that this node has seen, and the minimum Lamport times below which it
/// rejects them.
#[derive(Debug)]
pub(super) struct MessageClocks {
    /// When this node started.
    started_at: Instant,
    events: DedupIndex,
    queries: DedupIndex,
    /// The arrival time and Lamport time of a sample of the queries from the last
    /// [`HOLD_DURATION_MAX`], oldest first. Used to compute the recommended minimum for queries.
    recent_query_samples: VecDeque<(Instant, u64)>,
    /// Holds received messages until the minimums are known.
    pub(super) startup_buffer: StartupBuffer,
    /// The most trusted source from which the minimums have been adopted.
    trust: MinLtimeTrust,
    /// Whether the node delivers events from before its start, regardless of its joins.
    always_replays: bool,
    /// Whether a join requests those events.
    is_replay_requested: bool,
}

impl MessageClocks {
    pub(super) fn new(
        now: Instant,
        always_replays: bool,
        startup_buffer: StartupBuffer,
        budget: MemoryBudget,
    ) -> Self {
        Self {
            started_at: now,
            events: DedupIndex::new(budget.dedup_entries_max()),
            queries: DedupIndex::new(budget.dedup_entries_max()),
            recent_query_samples: VecDeque::new(),
            startup_buffer,
            trust: MinLtimeTrust::None,
            always_replays,
            is_replay_requested: false,
        }
    }

    /// Restores the clocks and minimums from a snapshot.
    pub(super) fn restore_from_snapshot(&mut self, clocks: SavedClocks) {
        let events = &mut self.events;
        events.clock.adopt(clocks.event.max(clocks.event_witnessed));
        events.raise_min_ltime(clocks.event.saturating_add(1));

        let queries = &mut self.queries;
        queries
            .clock
            .adopt(clocks.query.max(clocks.query_witnessed));
        queries.raise_min_ltime(clocks.query.saturating_add(1));
    }

    /// Returns the clock values to store in a snapshot.
    pub(super) fn snapshot_clocks(&self, member_clock: &LamportClock) -> SavedClocks {
        SavedClocks {
            member: member_clock.last_ltime(),
            // Events below the minimum were skipped on purpose, and must stay skipped after a
            // restart.
            event: self
                .events
                .latest_ltime()
                .max(self.events.min_ltime().saturating_sub(1)),
            query: self.queries.latest_ltime(),
            event_witnessed: self.events.clock.last_ltime(),
            query_witnessed: self.queries.clock.last_ltime(),
        }
    }

    /// Returns the Lamport times of the next intent, event and query.
    pub(super) const fn next_ltimes(&self, member_clock: &LamportClock) -> LamportTimes {
        LamportTimes {
            member: member_clock.time(),
            event: self.events.clock.time(),
            query: self.queries.clock.time(),
        }
    }

    /// The Lamport time of the next event.
    pub(super) const fn next_event_ltime(&self) -> u64 {
        self.events.clock.time()
    }

    pub(super) const fn set_replay_requested(&mut self, is_requested: bool) {
        self.is_replay_requested = is_requested;
    }

    /// Whether past user events are accepted, in which case events bypass the startup buffer.
    pub(super) const fn replays_events(&self) -> bool {
        self.always_replays || self.is_replay_requested
    }

    /// Whether the minimums come from a verified source.
    pub(super) fn has_verified_min_ltimes(&self) -> bool {
        self.trust == MinLtimeTrust::Verified
    }

    /// Whether the event clock has reached `ltime`.
    pub(super) const fn has_witnessed(&self, ltime: u64) -> bool {
        ltime <= self.events.clock.time()
    }

    pub(super) const fn min_event_ltime(&self) -> u64 {
        self.events.min_ltime()
    }

    /// The lowest Lamport time of the events that a push/pull carries.
    pub(super) const fn push_pull_window_start(&self) -> u64 {
        self.events
            .clock
            .time()
            .saturating_sub(PUSH_PULL_WINDOW_LTIMES as u64)
    }

    /// Whether the minimum for events is known, and an event with this Lamport time reaches it.
    pub(super) fn is_event_owed(&self, ltime: u64) -> bool {
        (self.replays_events() || self.startup_buffer.is_released())
            && ltime >= self.events.min_ltime()
    }

    /// Whether an anonymous event with this Lamport time would be accepted now, provided that it is
    /// not a duplicate.
    pub(super) fn accepts_event_at(&self, ltime: u64) -> bool {
        self.is_event_owed(ltime) && ltime >= self.events.oldest_accepted_ltime()
    }

    /// Whether an event with this Lamport time could be [witnessed](Self::witness_event).
    pub(super) fn is_plausible_event_ltime(&self, ltime: u64) -> bool {
        self.events.clock.is_plausible(ltime)
    }

    /// Advances the event clock past a received event. Returns `false`, and leaves the clock
    /// unchanged, if the event is oversized or its time is implausible.
    pub(super) fn witness_event(&mut self, event: &UserEventMessage<'_>) -> bool {
        let is_valid =
            event.content_len() <= PACKET_BYTES_MAX && self.events.clock.is_plausible(event.ltime);
        if is_valid {
            self.events.clock.witness(event.ltime);
        }
        is_valid
    }

    /// Deduplicates an event without an ID by its Lamport time, name and payload.
    pub(super) fn record_anonymous_event(&mut self, event: &UserEventMessage<'_>) -> Novelty {
        let description = format_args!("event {}", event.name);
        self.events
            .record_anonymous(description, event.ltime, (&event.name, event.payload))
    }

    /// Records an event that has an ID, and that the caller has already deduplicated by that ID.
    /// The event is still stale if it was delivered before without its ID, as happens when a Serf
    /// agent relays it.
    pub(super) fn record_identified_event(&mut self, event: &UserEventMessage<'_>) -> Novelty {
        self.events
            .record_identified(event.ltime, (&event.name, event.payload))
    }

    /// Deduplicates a query by its Lamport time and ID, and updates the data behind
    /// `recommended_min_ltimes`.
    pub(super) fn record_query(&mut self, now: Instant, query: &QueryMessage<'_>) -> Novelty {
        // Concurrent queries can share a Lamport time, so a minimum that admits this query must
        // still exclude all earlier arrivals.
        let min_ltime = self.queries.clock.time().max(query.ltime);
        let description = format_args!("query {}", query.name);
        let novelty = self
            .queries
            .record_anonymous(description, query.ltime, query.id);

        let samples = &mut self.recent_query_samples;
        let is_sample_due = samples
            .back()
            .is_none_or(|(arrived_at, _)| *arrived_at + QUERY_SAMPLE_INTERVAL <= now);
        if novelty == Novelty::New && is_sample_due {
            let expired_count =
                samples.partition_point(|(arrived_at, _)| *arrived_at + HOLD_DURATION_MAX < now);
            samples.drain(..expired_count);
            samples.push_back((now, min_ltime));
        }
        novelty
    }

    /// The minimum Lamport times that this node recommends to a node that has just started.
    ///
    /// The minimum for queries excludes all queries so far, but the new node may be holding recent
    /// queries in its startup buffer. The result therefore includes samples of recent queries, from
    /// which the new node derives the minimum at the time of its start.
    pub(super) fn recommended_min_ltimes(&self, now: Instant) -> MinLamportTimes {
        let samples = self.recent_query_samples.iter();
        let samples = samples.filter(|(arrived_at, _)| *arrived_at + HOLD_DURATION_MAX >= now);
        let samples = samples.map(|(arrived_at, ltime)| QuerySample {
            age_millis: now.saturating_duration_since(*arrived_at).as_millis() as u64,
            ltime: *ltime,
        });
        MinLamportTimes {
            event: self.events.clock.time(),
            query: self.queries.clock.time(),
            recent_queries: samples.collect(),
        }
    }

    /// Adopts a peer's minimum Lamport times, unless an equally or more trusted source has already
    /// set them. Returns whether they were adopted.
    pub(super) fn adopt_min_ltimes(
        &mut self,
        now: Instant,
        peer_min_ltimes: &MinLamportTimes,
        trust: MinLtimeTrust,
    ) -> bool {
        if trust <= self.trust {
            return false;
        }
        if self.trust == MinLtimeTrust::Unverified && !self.replays_events() {
            self.warn_of_skipped_events(peer_min_ltimes.event);
        }
        self.trust = trust;

        self.adopt_clocks(peer_min_ltimes.event, peer_min_ltimes.query);
        let uptime = now.saturating_duration_since(self.started_at);
        self.queries
            .raise_min_ltime(peer_min_ltimes.min_query_ltime(uptime));
        if !self.replays_events() {
            self.events.raise_min_ltime(peer_min_ltimes.event);
        }

        match trust {
            MinLtimeTrust::Verified => self.startup_buffer.release(),
            MinLtimeTrust::None | MinLtimeTrust::Unverified => {
                self.startup_buffer.arm_deadline(now)
            }
        }
        true
    }

    /// Logs the held events that the unverified minimum admits, and the verified `min_ltime` does
    /// not. They are new unless the unverified state was a replay, which this node cannot tell.
    fn warn_of_skipped_events(&self, min_ltime: u64) {
        let skipped_ltimes = self.events.min_ltime()..min_ltime;
        // Gossip delivers several copies of an event.
        let mut skipped = BTreeSet::new();
        for held in self.startup_buffer.iter() {
            if let Ok(SerfMessage::UserEvent(event)) = SerfMessage::decode(&held.message)
                && skipped_ltimes.contains(&event.ltime)
            {
                skipped.insert((event.ltime, event.name, event.payload));
            }
        }
        let count = skipped.len();
        if count > 0 {
            warn!(
                "serf: Dropped {count} user events that arrived before this node had verified the cluster's Lamport clocks, because they cannot be told from replays"
            );
        }
    }

    /// Advances the event and query clocks to at least those of another node. The arguments are the
    /// times of that node's next messages, so the times just before them are witnessed.
    pub(super) fn adopt_clocks(&mut self, next_event_ltime: u64, next_query_ltime: u64) {
        self.events.clock.adopt(next_event_ltime.saturating_sub(1));
        self.queries.clock.adopt(next_query_ltime.saturating_sub(1));
    }

    /// Skips the events before `ltime`, the event clock of a cluster that this node joins without
    /// replay.
    pub(super) fn skip_events_before(&mut self, ltime: u64) {
        self.events.raise_min_ltime(ltime);
    }
}
