//! Coalesces (debounces) bursts of events, so that event streams and handlers see each change once.
//!
//! Member events are coalesced by member, and user events by name if their coalesce flag is set.
//! Each of the two kinds is collected in its own *window*, which opens with the first event. A
//! window closes when no event has arrived for the quiescent period, or when the full period has
//! elapsed. Its events are then emitted, user events in Lamport order. All other events pass
//! through without delay, but a user event first releases the earlier ones of its name.
//!
//! Both windows also close early when either has used up its share of the memory budget.
//!
//! Coalescing never hides one kind of member event behind another: a member that joins and changes
//! its tags within a window causes `member-join` and then `member-update`. Only a change that is
//! undone within the window is suppressed, such as a one-second failure. The member list has shown
//! that change, so the member's final state is [restated](Output::MembersRestated). The table in
//! the tests covers every pair of events.
//!
//! Events about different addresses of one member are never merged. A join at a new address first
//! flushes the window, so that handlers see the departure from the old address before the join. So
//! does a join at an address that another member has just vacated.
//!
//! Source: hashicorp/serf, `serf/coalesce*.go`. Unlike this module, Serf emits only the latest
//! event of each member.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::cluster::Output;
use crate::model::{
    ClusterEvent, InvalidField, Member, MemberEvent, MemberEventKind, MemberStatus, MemoryBudget,
    NodeName, UserEvent, check_duration_or_zero,
};
use crate::util::deadline::earliest;

/// Both windows close early once this many members have pending changes.
const PENDING_MEMBERS_MAX: usize = 1024;
/// Memory that a pending event or member uses in addition to its content, in bytes. This covers its
/// place in the map, and in the queues that it passes through when its window closes.
const ENTRY_OVERHEAD_BYTES: usize = 512;

fn user_event_bytes(event: &UserEvent) -> usize {
    // The name is also the key in the map.
    ENTRY_OVERHEAD_BYTES + 2 * event.name.len() + event.payload.len()
}

/// The memory that only the coalescer holds once the member has been removed from the member list.
fn member_bytes(member: &Member) -> usize {
    let tag_bytes = |(name, value): (&str, &str)| name.len() + value.len();
    ENTRY_OVERHEAD_BYTES
        + member.info.name.len()
        + member.info.tags.iter().map(tag_bytes).sum::<usize>()
}

/// The deadlines of an open window, which closes at the earlier of the two.
#[derive(Debug, Clone, Copy)]
struct WindowDeadlines {
    period_ends_at: Instant,
    quiescence_ends_at: Instant,
}

/// The timing of the window for one kind of event.
#[derive(Debug, Clone, Copy)]
struct CoalescingWindow {
    /// The longest time that the window stays open.
    period: Duration,
    /// The time without new events after which the window closes early.
    quiescent_period: Duration,
    /// `None` while the window is closed.
    deadlines: Option<WindowDeadlines>,
}

impl CoalescingWindow {
    const fn is_enabled(&self) -> bool {
        !self.period.is_zero() && !self.quiescent_period.is_zero()
    }

    /// Opens the window if it is closed, and restarts the quiescent period.
    fn extend(&mut self, now: Instant) {
        let period_ends_at = self
            .deadlines
            .map_or(now + self.period, |deadlines| deadlines.period_ends_at);
        self.deadlines = Some(WindowDeadlines {
            period_ends_at,
            quiescence_ends_at: now + self.quiescent_period,
        });
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadlines
            .map(|deadlines| deadlines.period_ends_at.min(deadlines.quiescence_ends_at))
    }

    /// Makes the window expire at `now`, regardless of its deadlines.
    const fn expire(&mut self, now: Instant) {
        self.deadlines = Some(WindowDeadlines {
            period_ends_at: now,
            quiescence_ends_at: now,
        });
    }

    /// Closes the window if it has expired. Returns whether the window was closed.
    fn close_if_expired(&mut self, now: Instant) -> bool {
        let is_expired = self.deadline().is_some_and(|deadline| deadline <= now);
        if is_expired {
            self.deadlines = None;
        }
        is_expired
    }
}

/// The order in which a member's events are emitted.
const EMIT_ORDER: [MemberEventKind; MemberEventKind::ALL.len()] = [
    MemberEventKind::Join,
    MemberEventKind::Update,
    MemberEventKind::Failed,
    MemberEventKind::Leave,
    MemberEventKind::Reap,
];

/// What happened to a member while the window was open.
#[derive(Debug)]
struct MemberChanges {
    /// The member as of its first event.
    first: Member,
    /// The member as of its latest event.
    latest: Member,
    has_joined: bool,
    was_updated: bool,
    /// Whether the member has failed since its latest join. Like `has_left` and `was_reaped`, this
    /// flag is cleared by a join.
    has_failed: bool,
    has_left: bool,
    was_reaped: bool,
}

impl MemberChanges {
    fn new(first: Member) -> Self {
        Self {
            latest: first.clone(),
            first,
            has_joined: false,
            was_updated: false,
            has_failed: false,
            has_left: false,
            was_reaped: false,
        }
    }

    fn record(&mut self, kind: MemberEventKind, member: Member) {
        self.latest = member;
        match kind {
            MemberEventKind::Join => {
                self.has_failed = false;
                self.has_left = false;
                self.was_reaped = false;
                self.has_joined = true;
            }
            MemberEventKind::Update => self.was_updated = true,
            MemberEventKind::Failed => self.has_failed = true,
            MemberEventKind::Leave => self.has_left = true,
            MemberEventKind::Reap => self.was_reaped = true,
        }
    }

    /// The member's final state in the window: `Join` if it is present, or the kind of its
    /// departure.
    const fn final_state(&self) -> MemberEventKind {
        match self {
            Self {
                was_reaped: true, ..
            } => MemberEventKind::Reap,
            Self { has_left: true, .. } => MemberEventKind::Leave,
            Self {
                has_failed: true, ..
            } => MemberEventKind::Failed,
            _ => MemberEventKind::Join,
        }
    }

    /// Returns the member as an event of this kind should show it. For example, a join shows the
    /// member as alive even if the member failed later in the same window.
    fn member_for_event(&self, kind: MemberEventKind) -> Member {
        let member = self.latest.clone();
        match kind {
            _ if kind == self.final_state() => member,
            MemberEventKind::Join | MemberEventKind::Update => {
                member.with_status(MemberStatus::Alive)
            }
            MemberEventKind::Failed => member.with_status(MemberStatus::Failed),
            MemberEventKind::Leave | MemberEventKind::Reap => {
                member.with_status(MemberStatus::Left)
            }
        }
    }

    /// Whether to emit an event of this kind for the member. `reported_state` is the state in which
    /// consumers last saw the member (see `final_state`), or `None` if they do not know the member.
    fn should_emit(&self, kind: MemberEventKind, reported_state: Option<MemberEventKind>) -> bool {
        use MemberEventKind::{Failed, Join, Leave, Reap, Update};

        let is_present = self.final_state() == Join;
        let was_present = reported_state == Some(Join);
        // The member joined and was reaped before any event about it was emitted.
        if reported_state.is_none() && self.has_joined && self.was_reaped {
            return false;
        }

        // A join is emitted in two cases: consumers do not know the member yet, or they know it as
        // departed and it is present at the end of the window.
        let emits_join =
            self.has_joined && !was_present && (is_present || reported_state.is_none());
        match kind {
            Join => emits_join,
            // A rejoin is suppressed, but still counts as an update if the member came back with
            // different tags.
            Update => {
                let differs_after_rejoin = self.has_joined && self.first.info != self.latest.info;
                let has_changed = self.was_updated || differs_after_rejoin;
                (has_changed && was_present) || (self.was_updated && emits_join)
            }
            Failed => self.has_failed && reported_state != Some(Failed),
            Leave => self.has_left && reported_state != Some(Leave),
            Reap => self.was_reaped,
        }
    }
}

/// Buffers member events and user events briefly, and merges each burst into fewer events.
#[derive(Debug)]
pub struct Coalescer {
    member_event_window: CoalescingWindow,
    /// What happened to each member since the window opened.
    pending_members: BTreeMap<NodeName, MemberChanges>,
    /// Each member's state as last reported to consumers: `Join` if present, or the kind of its
    /// departure.
    reported_states: BTreeMap<NodeName, MemberEventKind>,
    user_event_window: CoalescingWindow,
    /// For each event name, the events with the highest Lamport time.
    pending_user_events: BTreeMap<String, Vec<UserEvent>>,
    /// Number of events in `pending_user_events`.
    pub(super) user_event_count: usize,
    /// Memory used by `pending_user_events`, in bytes.
    user_event_bytes: usize,
    /// Memory used by `pending_members`, in bytes.
    member_bytes: usize,
    /// The limit for each of the two.
    pending_bytes_max: usize,
    ready_events: VecDeque<Output>,
}

impl Default for Coalescer {
    /// Creates a coalescer with the Serf agent's default periods.
    fn default() -> Self {
        Self::new(Duration::from_secs(3), Duration::from_secs(1))
    }
}

impl Coalescer {
    /// Creates a coalescer whose windows close after `period`, or once no event has arrived for
    /// `quiescent_period`. If either duration is zero, events are neither merged nor reordered.
    pub fn new(period: Duration, quiescent_period: Duration) -> Self {
        let window = CoalescingWindow {
            period,
            quiescent_period,
            deadlines: None,
        };
        Self {
            member_event_window: window,
            pending_members: BTreeMap::new(),
            reported_states: BTreeMap::new(),
            user_event_window: window,
            pending_user_events: BTreeMap::new(),
            user_event_count: 0,
            user_event_bytes: 0,
            member_bytes: 0,
            pending_bytes_max: MemoryBudget::UNLIMITED.coalesced_bytes_max(),
            ready_events: VecDeque::new(),
        }
    }

    /// Sets separate periods for user events.
    #[must_use]
    pub const fn with_user_periods(mut self, period: Duration, quiescent_period: Duration) -> Self {
        self.user_event_window.period = period;
        self.user_event_window.quiescent_period = quiescent_period;
        self
    }

    pub(super) fn with_memory_budget(mut self, budget: MemoryBudget) -> Self {
        self.pending_bytes_max = budget.coalesced_bytes_max();
        self
    }

    /// Checks that no period can overflow an `Instant`.
    pub(crate) fn validate(&self) -> Result<(), InvalidField> {
        for window in [self.member_event_window, self.user_event_window] {
            check_duration_or_zero("coalescer.period", window.period)?;
            check_duration_or_zero("coalescer.quiescent", window.quiescent_period)?;
        }
        Ok(())
    }

    /// Adds an event to its window, or makes it available from `poll_event` immediately if it
    /// cannot be coalesced.
    pub fn handle_event(&mut self, now: Instant, event: ClusterEvent) {
        // A window that has already expired must not include this event.
        self.handle_timeout(now);
        match event {
            ClusterEvent::Member(event) => {
                self.member_event_window.extend(now);
                for member in event.members {
                    self.add_member_change(event.kind, member);
                }
            }
            ClusterEvent::User(event) if event.coalesce && self.user_event_window.is_enabled() => {
                self.user_event_window.extend(now);
                self.add_user_event(event);
            }
            uncoalesced_event => {
                if let ClusterEvent::User(event) = &uncoalesced_event {
                    self.release_predecessors(event);
                }
                self.ready_events
                    .push_back(Output::Event(uncoalesced_event));
            }
        }

        if self.pending_members.len() >= PENDING_MEMBERS_MAX
            || self.user_event_bytes.max(self.member_bytes) >= self.pending_bytes_max
        {
            self.flush(now);
        }
    }

    /// Merges a member's event into its pending changes, or first emits the pending changes if they
    /// must precede the event.
    fn add_member_change(&mut self, kind: MemberEventKind, member: Member) {
        // Events about different addresses of one member must not be merged.
        let earlier_changes = self.pending_members.get(member.name());
        let has_moved =
            earlier_changes.is_some_and(|changes| changes.latest.addr() != member.addr());
        // Joins are emitted first, but must follow the departure of the address's previous owner.
        let is_previous_owner = |changes: &MemberChanges| {
            changes.latest.addr() == member.addr()
                && changes.latest.name() != member.name()
                && changes.final_state() != MemberEventKind::Join
        };
        let is_join = kind == MemberEventKind::Join;
        if has_moved || (is_join && self.pending_members.values().any(is_previous_owner)) {
            self.flush_members();
        }

        let changes = match self.pending_members.entry(member.info.name.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                self.member_bytes += member_bytes(&member);
                entry.insert(MemberChanges::new(member.clone()))
            }
        };
        self.member_bytes += member_bytes(&member).saturating_sub(member_bytes(&changes.latest));
        changes.record(kind, member);
    }

    /// Adds a user event, which supersedes older ones with the same name. Concurrent events are all
    /// kept.
    fn add_user_event(&mut self, event: UserEvent) {
        let newest_events = self
            .pending_user_events
            .entry(event.name.clone())
            .or_default();
        let newest_ltime = newest_events.first().map_or(0, |newest| newest.ltime);
        if event.ltime < newest_ltime {
            return;
        }
        if event.ltime > newest_ltime {
            self.user_event_bytes -= newest_events.iter().map(user_event_bytes).sum::<usize>();
            self.user_event_count -= newest_events.len();
            *newest_events = Vec::with_capacity(1);
        }
        self.user_event_bytes += user_event_bytes(&event);
        self.user_event_count += 1;
        newest_events.push(event);
    }

    /// Emits the pending events with the name of `event`, unless they are newer. Handlers would
    /// otherwise end on the older payload.
    fn release_predecessors(&mut self, event: &UserEvent) {
        let pending_events = self.pending_user_events.get(&event.name);
        let is_newer = |pending: &UserEvent| pending.ltime > event.ltime;
        if pending_events.is_none_or(|events| events.iter().any(is_newer)) {
            return;
        }
        for predecessor in self
            .pending_user_events
            .remove(&event.name)
            .unwrap_or_default()
        {
            self.user_event_bytes -= user_event_bytes(&predecessor);
            self.user_event_count -= 1;
            let predecessor = ClusterEvent::User(predecessor);
            self.ready_events.push_back(Output::Event(predecessor));
        }
    }

    /// Closes both windows immediately.
    pub fn flush(&mut self, now: Instant) {
        self.member_event_window.expire(now);
        self.user_event_window.expire(now);
        self.handle_timeout(now);
    }

    /// Closes the window of user events immediately.
    pub(crate) fn flush_user_window(&mut self, now: Instant) {
        self.user_event_window.expire(now);
        self.handle_timeout(now);
    }

    /// Closes the windows that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.member_event_window.close_if_expired(now) {
            self.flush_members();
        }
        if self.user_event_window.close_if_expired(now) {
            self.user_event_count = 0;
            self.user_event_bytes = 0;
            let events_by_name = std::mem::take(&mut self.pending_user_events);
            let mut events: Vec<UserEvent> = events_by_name.into_values().flatten().collect();
            events.sort_by_key(|event| event.ltime);
            for event in events {
                let event = ClusterEvent::User(event);
                self.ready_events.push_back(Output::Event(event));
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        earliest([
            self.member_event_window.deadline(),
            self.user_event_window.deadline(),
        ])
    }

    /// Returns the next event to emit.
    pub fn poll_event(&mut self) -> Option<Output> {
        crate::util::queue::pop_and_shrink(&mut self.ready_events)
    }

    /// Emits one event per kind, with all members that it applies to.
    fn flush_members(&mut self) {
        self.member_bytes = 0;
        let mut members_by_kind = EMIT_ORDER.map(|kind| (kind, Vec::new()));
        let mut restated_by_kind = members_by_kind.clone();
        for (name, changes) in std::mem::take(&mut self.pending_members) {
            let reported_state = match changes.final_state() {
                MemberEventKind::Reap => self.reported_states.remove(&name),
                final_state => self.reported_states.insert(name, final_state),
            };
            for ((kind, members), (_, restated)) in
                members_by_kind.iter_mut().zip(&mut restated_by_kind)
            {
                if changes.should_emit(*kind, reported_state) {
                    members.push(changes.member_for_event(*kind));
                } else if changes.has_joined && *kind == changes.final_state() {
                    restated.push(changes.latest.clone());
                }
            }
        }

        for (kind, members) in members_by_kind {
            if !members.is_empty() {
                let event = ClusterEvent::Member(MemberEvent { kind, members });
                self.ready_events.push_back(Output::Event(event));
            }
        }
        for (kind, members) in restated_by_kind {
            if !members.is_empty() {
                let event = MemberEvent { kind, members };
                self.ready_events.push_back(Output::MembersRestated(event));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const PERIOD: Duration = Duration::from_secs(3);
    const QUIESCENT_PERIOD: Duration = Duration::from_secs(1);

    fn member_event(kind: MemberEventKind, name: &str) -> ClusterEvent {
        // Members named `a`, `b` and so on have the ports 1, 2 and so on.
        let port = u16::from(name.as_bytes()[0] % 32);
        let members = vec![Member::alive(name, (Ipv4Addr::LOCALHOST, port))];
        ClusterEvent::Member(MemberEvent { kind, members })
    }

    fn user_event(ltime: u64, name: &str, coalesce: bool) -> ClusterEvent {
        ClusterEvent::User(UserEvent {
            ltime,
            name: name.into(),
            payload: vec![ltime as u8],
            coalesce,
            sender: None,
            is_local: false,
        })
    }

    /// Drains the ready events, each formatted as "kind members" or "name ltime".
    fn drain_event_labels(coalescer: &mut Coalescer) -> Vec<String> {
        let format_event = |event: ClusterEvent| match event {
            ClusterEvent::Member(event) => {
                let names: Vec<_> = event
                    .members
                    .iter()
                    .map(|member| &*member.info.name)
                    .collect();
                format!("{} {}", event.kind.as_str(), names.join(","))
            }
            ClusterEvent::User(event) => format!("{} {}", event.name, event.ltime),
            ClusterEvent::Query(event) => event.name,
            ClusterEvent::Request(request) => request.query.name,
        };
        std::iter::from_fn(|| coalescer.poll_event())
            .filter_map(|output| match output {
                Output::Event(event) => Some(format_event(event)),
                _ => None,
            })
            .collect()
    }

    #[test]
    fn windows_close_early_at_size_limits() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for index in 0..PENDING_MEMBERS_MAX {
            let join_event = member_event(MemberEventKind::Join, &index.to_string());
            coalescer.handle_event(start, join_event);
        }
        let emitted = std::iter::from_fn(|| coalescer.poll_event());
        let member_counts = emitted.map(|event| match event {
            Output::Event(ClusterEvent::Member(event)) => event.members.len(),
            unexpected => panic!("{unexpected:?}"),
        });
        assert_eq!(member_counts.collect::<Vec<_>>(), [PENDING_MEMBERS_MAX]);
        for index in 0..PENDING_MEMBERS_MAX {
            let reap_event = member_event(MemberEventKind::Reap, &index.to_string());
            coalescer.handle_event(start, reap_event);
        }
        assert!(coalescer.reported_states.is_empty());
        coalescer.poll_event();
        for index in 0..1000u32 {
            let mut event = user_event(7, "large", true);
            if let ClusterEvent::User(event) = &mut event {
                event.payload = vec![0; 10_000];
                event.payload[..4].copy_from_slice(&index.to_be_bytes());
            }
            coalescer.handle_event(start, event);
            assert!(coalescer.user_event_bytes < coalescer.pending_bytes_max);
        }
        // A window holds about 400 of these events, so all but the last window have been flushed.
        assert!(std::iter::from_fn(|| coalescer.poll_event()).count() > 700);
    }

    #[test]
    fn only_retained_user_events_count_against_budget() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default().with_memory_budget(MemoryBudget::MIN);
        for ltime in 1..=10_000 {
            coalescer.handle_event(start, user_event(ltime, "same", true));
        }
        assert!(coalescer.poll_event().is_none());
        for ltime in 1..=10_000 {
            coalescer.handle_event(start, user_event(ltime, &ltime.to_string(), true));
            assert!(coalescer.pending_user_events.len() < 128);
        }
        coalescer.flush(start);
        assert_eq!(drain_event_labels(&mut coalescer).len(), 10_001);
    }

    /// Checks the output for every pair of events in one window, given the member's previous state.
    #[test]
    fn no_member_event_hides_another() {
        use MemberEventKind::{Failed, Join, Leave, Reap, Update};
        let start = Instant::now();
        for (previous_state, events, expected) in [
            // Previously unknown.
            (None, [Join, Join], &[Join][..]),
            (None, [Join, Update], &[Join, Update]),
            (None, [Join, Failed], &[Join, Failed]),
            (None, [Join, Leave], &[Join, Leave]),
            (None, [Join, Reap], &[]),
            // Previously alive.
            (Some(Join), [Update, Update], &[Update]),
            (Some(Join), [Update, Failed], &[Update, Failed]),
            (Some(Join), [Update, Leave], &[Update, Leave]),
            (Some(Join), [Update, Reap], &[Update, Reap]),
            (Some(Join), [Failed, Join], &[]),
            (Some(Join), [Failed, Leave], &[Failed, Leave]),
            (Some(Join), [Failed, Reap], &[Failed, Reap]),
            (Some(Join), [Leave, Join], &[]),
            (Some(Join), [Leave, Reap], &[Leave, Reap]),
            (Some(Join), [Reap, Join], &[]),
            // Previously failed.
            (Some(Failed), [Join, Update], &[Join, Update]),
            (Some(Failed), [Join, Failed], &[]),
            (Some(Failed), [Join, Leave], &[Leave]),
            (Some(Failed), [Join, Reap], &[Reap]),
            (Some(Failed), [Leave, Join], &[Join]),
            (Some(Failed), [Leave, Reap], &[Leave, Reap]),
            (Some(Failed), [Reap, Join], &[Join]),
            // Previously left.
            (Some(Leave), [Join, Update], &[Join, Update]),
            (Some(Leave), [Join, Failed], &[Failed]),
            (Some(Leave), [Join, Leave], &[]),
            (Some(Leave), [Join, Reap], &[Reap]),
            (Some(Leave), [Reap, Join], &[Join]),
        ] {
            let mut coalescer = Coalescer::default();
            // Bring the member into its previous state, with one window per event.
            for kind in previous_state
                .map(|previous_state| [Join, previous_state])
                .into_iter()
                .flatten()
            {
                coalescer.handle_event(start, member_event(kind, "a"));
                coalescer.flush(start);
            }
            drain_event_labels(&mut coalescer);
            for kind in events {
                coalescer.handle_event(start, member_event(kind, "a"));
            }
            coalescer.flush(start);
            let restated = coalescer
                .ready_events
                .iter()
                .filter_map(|output| match output {
                    Output::MembersRestated(event) => Some(event.kind),
                    _ => None,
                });
            let hidden = expected.is_empty().then_some(events[1]);
            assert_eq!(
                Vec::from_iter(restated),
                hidden.as_slice(),
                "{previous_state:?}, then {events:?}"
            );
            let expected: Vec<_> = expected.iter().map(|kind| format!("{kind} a")).collect();
            assert_eq!(
                drain_event_labels(&mut coalescer),
                expected,
                "{previous_state:?}, then {events:?}"
            );
        }
    }

    #[test]
    fn rejoin_with_different_tags_emits_update() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        coalescer.handle_event(start, member_event(MemberEventKind::Join, "a"));
        coalescer.flush(start);
        assert_eq!(drain_event_labels(&mut coalescer), ["member-join a"]);
        coalescer.handle_event(start, member_event(MemberEventKind::Failed, "a"));
        let tags = [("role", "db")].into_iter().collect();
        let rejoined = Member::alive("a", (Ipv4Addr::LOCALHOST, 1)).with_tags(tags);
        coalescer.handle_event(
            start,
            ClusterEvent::Member(MemberEvent {
                kind: MemberEventKind::Join,
                members: vec![rejoined],
            }),
        );
        coalescer.flush(start);
        assert_eq!(drain_event_labels(&mut coalescer), ["member-update a"]);
    }

    #[test]
    fn departure_from_old_address_precedes_join_at_new_address() {
        use MemberEventKind::{Failed, Join, Leave, Reap};
        let start = Instant::now();
        let event = |kind, port| {
            let members = vec![Member::alive("a", (Ipv4Addr::LOCALHOST, port))];
            ClusterEvent::Member(MemberEvent { kind, members })
        };
        for departure in [&[Failed][..], &[Leave], &[Leave, Reap]] {
            // The member joins on port 1, departs, and joins again on port 2.
            let mut expected = vec![(Join, 1)];
            expected.extend(departure.iter().map(|kind| (*kind, 1)));
            expected.push((Join, 2));
            let mut coalescer = Coalescer::default();
            for (kind, port) in &expected {
                coalescer.handle_event(start, event(*kind, *port));
                if *kind == Join {
                    coalescer.flush(start);
                }
            }
            let emitted = std::iter::from_fn(|| coalescer.poll_event()).map(|event| match event {
                Output::Event(ClusterEvent::Member(event)) => {
                    (event.kind, event.members[0].info.port)
                }
                unexpected => panic!("{unexpected:?}"),
            });
            assert_eq!(emitted.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn departure_precedes_join_of_another_member_at_its_address() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        coalescer.handle_event(start, member_event(MemberEventKind::Leave, "a-old"));
        coalescer.handle_event(start, member_event(MemberEventKind::Reap, "a-old"));
        coalescer.handle_event(start, member_event(MemberEventKind::Join, "a-new"));
        coalescer.flush(start);
        assert_eq!(
            drain_event_labels(&mut coalescer),
            [
                "member-leave a-old",
                "member-reap a-old",
                "member-join a-new"
            ]
        );
    }

    #[test]
    fn burst_emits_one_member_event_per_kind() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for (kind, name) in [
            (MemberEventKind::Join, "a"),
            (MemberEventKind::Join, "b"),
            (MemberEventKind::Failed, "a"),
            (MemberEventKind::Join, "c"),
        ] {
            coalescer.handle_event(start, member_event(kind, name));
        }
        assert_eq!(drain_event_labels(&mut coalescer), Vec::<String>::new());
        assert_eq!(coalescer.poll_timeout(), Some(start + QUIESCENT_PERIOD));
        coalescer.handle_timeout(start + QUIESCENT_PERIOD);
        assert_eq!(
            drain_event_labels(&mut coalescer),
            ["member-join a,b,c", "member-failed a"]
        );
        assert_eq!(coalescer.poll_timeout(), None);
    }

    #[test]
    fn undone_failure_is_suppressed_but_repeated_updates_are_not() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        coalescer.handle_event(start, member_event(MemberEventKind::Join, "a"));
        coalescer.handle_timeout(start + PERIOD);
        assert_eq!(drain_event_labels(&mut coalescer), ["member-join a"]);
        coalescer.handle_event(start + PERIOD, member_event(MemberEventKind::Failed, "a"));
        coalescer.handle_event(start + PERIOD, member_event(MemberEventKind::Join, "a"));
        coalescer.handle_timeout(start + PERIOD * 2);
        assert_eq!(drain_event_labels(&mut coalescer), Vec::<String>::new());
        // Updates are emitted every time, and once each.
        for round in 2..4 {
            coalescer.handle_event(
                start + PERIOD * round,
                member_event(MemberEventKind::Update, "a"),
            );
            coalescer.handle_timeout(start + PERIOD * (round + 1));
            assert_eq!(drain_event_labels(&mut coalescer), ["member-update a"]);
        }
    }

    #[test]
    fn coalescable_user_events_keep_only_newest() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for event in [
            user_event(1, "x", true),
            user_event(3, "x", true),
            user_event(2, "x", true),
            user_event(3, "x", true),
            user_event(4, "stop", true),
            user_event(5, "start", true),
            user_event(9, "y", false),
        ] {
            coalescer.handle_event(start, event);
        }
        assert_eq!(drain_event_labels(&mut coalescer), ["y 9"]);
        coalescer.handle_timeout(start + QUIESCENT_PERIOD);
        let expected = ["x 3", "x 3", "stop 4", "start 5"];
        assert_eq!(drain_event_labels(&mut coalescer), expected);
    }

    #[test]
    fn uncoalesced_event_releases_only_earlier_events_of_its_name() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for event in [
            user_event(1, "other", true),
            user_event(2, "deploy", true),
            user_event(3, "deploy", false),
            user_event(5, "deploy", true),
            user_event(4, "deploy", false),
        ] {
            coalescer.handle_event(start, event);
        }
        let expected = ["deploy 2", "deploy 3", "deploy 4"];
        assert_eq!(drain_event_labels(&mut coalescer), expected);
        coalescer.handle_timeout(start + QUIESCENT_PERIOD);
        assert_eq!(drain_event_labels(&mut coalescer), ["other 1", "deploy 5"]);
    }

    #[test]
    fn window_closes_after_period_despite_new_events() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for tick in 0..30 {
            let now = start + Duration::from_millis(tick * 100);
            coalescer.handle_event(now, user_event(tick, "x", true));
            coalescer.handle_timeout(now);
        }
        assert_eq!(drain_event_labels(&mut coalescer), Vec::<String>::new());
        coalescer.handle_timeout(start + PERIOD);
        assert_eq!(drain_event_labels(&mut coalescer), ["x 29"]);
    }
}
