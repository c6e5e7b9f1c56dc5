//! Coalesces bursts of events, so that streams and handlers get each change once.
//!
//! Member events are coalesced by member, and user events by name if they allow it. A window closes when no event has
//! come for the quiescent period, or when the full period is over; then its events are emitted, user events in Lamport
//! order. Other events pass without delay.
//!
//! No member event hides another: a member that joins and changes its tags within a window causes `member-join` and then
//! `member-update`. Only a change that is undone within the window is suppressed, such as a one-second failure. The table in
//! the tests has every pair. Events about different addresses of one member are never merged: a join at a new address first
//! flushes the window, so handlers see the departure from the old address before the arrival.
//!
//! Source: hashicorp/serf, `serf/coalesce*.go`. Serf emits only the latest event of each member.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::model::{
    Event, InvalidField, Member, MemberEvent, MemberEventKind, MemberStatus, NodeName, UserEvent,
    check_delay,
};
use crate::name_map::NameMap;
use crate::util::sort;

/// Both windows close early once this many members have pending changes.
const MEMBERS_MAX: usize = 1024;
/// Both windows close early once this many bytes of user events have arrived.
const USERS_BYTES_MAX: usize = 1024 * 1024;

/// The deadlines of a coalescing window.
#[derive(Debug, Clone, Copy)]
struct Window {
    period: Duration,
    quiescent: Duration,
    /// The end of the full period, and the end of the quiescent period.
    ends: Option<(Instant, Instant)>,
}

impl Window {
    fn extend(&mut self, now: Instant) {
        let latest = self.ends.map_or(now + self.period, |(latest, _)| latest);
        self.ends = Some((latest, now + self.quiescent));
    }

    fn end(&self) -> Option<Instant> {
        self.ends.map(|(latest, quiet)| latest.min(quiet))
    }

    /// Closes the window regardless of the time.
    const fn end_now(&mut self, now: Instant) {
        self.ends = Some((now, now));
    }

    /// Closes the window if it has expired. Returns whether the window was closed.
    fn close(&mut self, now: Instant) -> bool {
        let over = self.end().is_some_and(|end| end <= now);
        if over {
            self.ends = None;
        }
        over
    }
}

/// The order in which a member's events are emitted.
const ORDER: [MemberEventKind; MemberEventKind::ALL.len()] = [
    MemberEventKind::Join,
    MemberEventKind::Update,
    MemberEventKind::Failed,
    MemberEventKind::Leave,
    MemberEventKind::Reap,
];

/// What happened to a member while the window was open.
#[derive(Debug)]
struct Changes {
    /// The member as of its first event.
    first: Member,
    /// The member as of its latest event.
    latest: Member,
    joined: bool,
    updated: bool,
    /// This flag and the next two cover only the events since the latest join.
    failed: bool,
    left: bool,
    reaped: bool,
}

impl Changes {
    fn new(first: Member) -> Self {
        Self {
            latest: first.clone(),
            first,
            joined: false,
            updated: false,
            failed: false,
            left: false,
            reaped: false,
        }
    }

    fn add(&mut self, kind: MemberEventKind, member: Member) {
        self.latest = member;
        match kind {
            MemberEventKind::Join => {
                (self.failed, self.left, self.reaped) = (false, false, false);
                self.joined = true;
            }
            MemberEventKind::Update => self.updated = true,
            MemberEventKind::Failed => self.failed = true,
            MemberEventKind::Leave => self.left = true,
            MemberEventKind::Reap => self.reaped = true,
        }
    }

    /// The member's final state in the window: `Join` if it is present, or the kind of its departure.
    const fn result(&self) -> MemberEventKind {
        match self {
            Self { reaped: true, .. } => MemberEventKind::Reap,
            Self { left: true, .. } => MemberEventKind::Leave,
            Self { failed: true, .. } => MemberEventKind::Failed,
            _ => MemberEventKind::Join,
        }
    }

    /// The member, with the status that matches an event of this kind.
    fn member_at(&self, kind: MemberEventKind) -> Member {
        let member = self.latest.clone();
        match kind {
            _ if kind == self.result() => member,
            MemberEventKind::Join | MemberEventKind::Update => {
                member.with_status(MemberStatus::Alive)
            }
            MemberEventKind::Failed => member.with_status(MemberStatus::Failed),
            MemberEventKind::Leave | MemberEventKind::Reap => {
                member.with_status(MemberStatus::Left)
            }
        }
    }

    /// Whether to emit an event of this kind, if `reported` is the [result](Self::result) so far.
    fn should_emit(&self, kind: MemberEventKind, reported: Option<MemberEventKind>) -> bool {
        use MemberEventKind::{Failed, Join, Leave, Reap, Update};

        let (is_present, was_present) = (self.result() == Join, reported == Some(Join));
        // The member joined and was removed before any client heard of it.
        if reported.is_none() && self.reaped {
            return false;
        }
        let joins = self.joined && !was_present && (is_present || reported.is_none());
        match kind {
            Join => joins,
            // A member may rejoin with different tags.
            Update => {
                let is_changed = self.updated || self.joined && *self.first != *self.latest;
                is_changed && was_present || self.updated && joins
            }
            Failed => self.failed && reported != Some(Failed),
            Leave => self.left && reported != Some(Leave),
            Reap => self.reaped,
        }
    }
}

/// Coalesces bursts of events.
#[derive(Debug)]
pub struct Coalescer {
    member_window: Window,
    /// What happened to each member since the window opened.
    members: BTreeMap<NodeName, Changes>,
    /// The kind of the last emitted event for each member, not counting updates.
    reported: NameMap<MemberEventKind>,
    user_window: Window,
    /// The latest events by name: all that share the highest Lamport time.
    users: BTreeMap<String, Vec<UserEvent>>,
    /// Bytes received since the window of user events opened.
    users_bytes: usize,
    ready: VecDeque<Event>,
}

impl Default for Coalescer {
    /// Creates a coalescer with the Serf agent's default periods.
    fn default() -> Self {
        Self::new(Duration::from_secs(3), Duration::from_secs(1))
    }
}

impl Coalescer {
    /// Creates a coalescer whose windows close after `period`, or once no event has arrived for `quiescent`. If either duration
    /// is zero, every event is emitted immediately.
    pub fn new(period: Duration, quiescent: Duration) -> Self {
        let window = Window {
            period,
            quiescent,
            ends: None,
        };
        Self {
            member_window: window,
            members: BTreeMap::new(),
            reported: NameMap::default(),
            user_window: window,
            users: BTreeMap::new(),
            users_bytes: 0,
            ready: VecDeque::new(),
        }
    }

    /// Sets separate periods for user events.
    #[must_use]
    pub const fn with_user_periods(mut self, period: Duration, quiescent: Duration) -> Self {
        self.user_window.period = period;
        self.user_window.quiescent = quiescent;
        self
    }

    /// Checks that no period can overflow an `Instant`.
    pub(crate) fn check(&self) -> Result<(), InvalidField> {
        for window in [self.member_window, self.user_window] {
            check_delay("coalescer.period", window.period)?;
            check_delay("coalescer.quiescent", window.quiescent)?;
        }
        Ok(())
    }

    /// Adds an event.
    pub fn handle_event(&mut self, now: Instant, event: Event) {
        // A window that has already expired must not include this event.
        self.handle_timeout(now);
        match event {
            Event::Member(event) => {
                self.member_window.extend(now);
                for member in event.members {
                    let pending = self.members.get(&member.name);
                    if pending.is_some_and(|it| it.latest.socket_addr() != member.socket_addr()) {
                        self.emit_members();
                    }
                    let changes = self.members.entry(member.name.clone());
                    let changes = changes.or_insert_with(|| Changes::new(member.clone()));
                    changes.add(event.kind, member);
                }
            }
            Event::User(event) if event.coalesce => {
                self.user_window.extend(now);
                self.users_bytes += size_of::<UserEvent>() + event.name.len() + event.payload.len();
                let newest = self.users.entry(event.name.clone()).or_default();
                match newest.first().map_or(0, |have| have.ltime) {
                    ltime if ltime < event.ltime => *newest = vec![event],
                    ltime if ltime == event.ltime => newest.push(event),
                    _ => {}
                }
            }
            other => self.ready.push_back(other),
        }
        if self.members.len() >= MEMBERS_MAX || self.users_bytes >= USERS_BYTES_MAX {
            self.end_now(now);
        }
    }

    /// Closes all windows regardless of the time.
    pub fn end_now(&mut self, now: Instant) {
        self.member_window.end_now(now);
        self.user_window.end_now(now);
        self.handle_timeout(now);
    }

    /// Closes the windows that have expired.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.member_window.close(now) {
            self.emit_members();
        }
        if self.user_window.close(now) {
            self.users_bytes = 0;
            let events = std::mem::take(&mut self.users).into_values().flatten();
            let mut events: Vec<UserEvent> = events.collect();
            sort::by_key(&mut events, |event| event.ltime);
            self.ready.extend(events.into_iter().map(Event::User));
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub fn poll_timeout(&self) -> Option<Instant> {
        [self.member_window.end(), self.user_window.end()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Returns the next event to emit.
    pub fn poll(&mut self) -> Option<Event> {
        self.ready.pop_front()
    }

    /// Emits one event per kind, with all members that it applies to.
    fn emit_members(&mut self) {
        let mut by_kind = ORDER.map(|kind| (kind, Vec::new()));
        for (name, changes) in std::mem::take(&mut self.members) {
            let reported = match changes.result() {
                MemberEventKind::Reap => self.reported.remove(&name),
                result => self.reported.insert(&name, result),
            };
            for (kind, members) in &mut by_kind {
                if changes.should_emit(*kind, reported) {
                    members.push(changes.member_at(*kind));
                }
            }
        }
        for (kind, members) in by_kind {
            if !members.is_empty() {
                self.ready
                    .push_back(Event::Member(MemberEvent { kind, members }));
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

    fn member(kind: MemberEventKind, name: &str) -> Event {
        let members = vec![Member::alive(name, Ipv4Addr::LOCALHOST.into(), 1)];
        Event::Member(MemberEvent { kind, members })
    }

    fn user(ltime: u64, name: &str, coalesce: bool) -> Event {
        Event::User(UserEvent {
            ltime,
            name: name.into(),
            payload: vec![ltime as u8],
            coalesce,
        })
    }

    fn told(coalescer: &mut Coalescer) -> Vec<String> {
        let names = |event: Event| match event {
            Event::Member(event) => {
                let names: Vec<_> = event.members.iter().map(|member| &*member.name).collect();
                format!("{} {}", event.kind.as_str(), names.join(","))
            }
            Event::User(event) => format!("{} {}", event.name, event.ltime),
            Event::Query(event) => event.name,
        };
        std::iter::from_fn(|| coalescer.poll()).map(names).collect()
    }

    #[test]
    fn coalesced_events_are_bounded() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for number in 0..MEMBERS_MAX {
            let joined = member(MemberEventKind::Join, &number.to_string());
            coalescer.handle_event(start, joined);
        }
        let told = std::iter::from_fn(|| coalescer.poll());
        let members = told.map(|event| match event {
            Event::Member(event) => event.members.len(),
            other => panic!("{other:?}"),
        });
        assert_eq!(members.collect::<Vec<_>>(), [MEMBERS_MAX]);
        for number in 0..MEMBERS_MAX {
            let reaped = member(MemberEventKind::Reap, &number.to_string());
            coalescer.handle_event(start, reaped);
        }
        assert!(coalescer.reported.is_empty());
        coalescer.poll();
        for number in 0..1000u32 {
            let mut event = user(7, "large", true);
            if let Event::User(event) = &mut event {
                event.payload = vec![0; 10_000];
                event.payload[..4].copy_from_slice(&number.to_be_bytes());
            }
            coalescer.handle_event(start, event);
            assert!(coalescer.users_bytes < USERS_BYTES_MAX);
        }
        assert!(std::iter::from_fn(|| coalescer.poll()).count() > 800);
    }

    /// Checks the output for every pair of events in one window, given the member's previous state.
    #[test]
    fn no_member_event_hides_another() {
        use MemberEventKind::{Failed, Join, Leave, Reap, Update};
        let start = Instant::now();
        for (known, events, expected) in [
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
            for kind in known.map(|known| [Join, known]).into_iter().flatten() {
                coalescer.handle_event(start, member(kind, "a"));
                coalescer.end_now(start);
            }
            told(&mut coalescer);
            for kind in events {
                coalescer.handle_event(start, member(kind, "a"));
            }
            coalescer.end_now(start);
            let expected: Vec<_> = expected.iter().map(|kind| format!("{kind} a")).collect();
            assert_eq!(told(&mut coalescer), expected, "{known:?}, then {events:?}");
        }
    }

    #[test]
    fn rejoin_with_different_tags_emits_update() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        coalescer.handle_event(start, member(MemberEventKind::Join, "a"));
        coalescer.end_now(start);
        assert_eq!(told(&mut coalescer), ["member-join a"]);
        coalescer.handle_event(start, member(MemberEventKind::Failed, "a"));
        let tags = [("role", "db")].into_iter().collect();
        let back = Member::alive("a", Ipv4Addr::LOCALHOST.into(), 1).with_tags(tags);
        coalescer.handle_event(
            start,
            Event::Member(MemberEvent {
                kind: MemberEventKind::Join,
                members: vec![back],
            }),
        );
        coalescer.end_now(start);
        assert_eq!(told(&mut coalescer), ["member-update a"]);
    }

    #[test]
    fn departure_from_an_old_address_precedes_the_join_at_a_new_one() {
        use MemberEventKind::{Failed, Join, Leave, Reap};
        let start = Instant::now();
        let event = |kind, port| {
            let members = vec![Member::alive("a", Ipv4Addr::LOCALHOST.into(), port)];
            Event::Member(MemberEvent { kind, members })
        };
        for departure in [&[Failed][..], &[Leave], &[Leave, Reap]] {
            let mut expected = vec![(Join, 1)];
            expected.extend(departure.iter().map(|kind| (*kind, 1)));
            expected.push((Join, 2));
            let mut coalescer = Coalescer::default();
            for (kind, port) in &expected {
                coalescer.handle_event(start, event(*kind, *port));
                if *kind == Join {
                    coalescer.end_now(start);
                }
            }
            let emitted = std::iter::from_fn(|| coalescer.poll()).map(|event| match event {
                Event::Member(event) => (event.kind, event.members[0].port),
                other => panic!("{other:?}"),
            });
            assert_eq!(emitted.collect::<Vec<_>>(), expected);
        }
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
            coalescer.handle_event(start, member(kind, name));
        }
        assert_eq!(told(&mut coalescer), Vec::<String>::new());
        assert_eq!(coalescer.poll_timeout(), Some(start + QUIESCENT_PERIOD));
        coalescer.handle_timeout(start + QUIESCENT_PERIOD);
        assert_eq!(
            told(&mut coalescer),
            ["member-join a,b,c", "member-failed a"]
        );
        assert_eq!(coalescer.poll_timeout(), None);
    }

    #[test]
    fn failure_and_rejoin_in_one_window_emit_nothing() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        coalescer.handle_event(start, member(MemberEventKind::Join, "a"));
        coalescer.handle_timeout(start + PERIOD);
        assert_eq!(told(&mut coalescer), ["member-join a"]);
        coalescer.handle_event(start + PERIOD, member(MemberEventKind::Failed, "a"));
        coalescer.handle_event(start + PERIOD, member(MemberEventKind::Join, "a"));
        coalescer.handle_timeout(start + PERIOD * 2);
        assert_eq!(told(&mut coalescer), Vec::<String>::new());
        // Updates are emitted every time, and once each.
        for round in 2..4 {
            coalescer.handle_event(start + PERIOD * round, member(MemberEventKind::Update, "a"));
            coalescer.handle_timeout(start + PERIOD * (round + 1));
            assert_eq!(told(&mut coalescer), ["member-update a"]);
        }
    }

    #[test]
    fn coalescable_user_events_keep_only_newest() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for event in [
            user(1, "x", true),
            user(3, "x", true),
            user(2, "x", true),
            user(3, "x", true),
            user(4, "stop", true),
            user(5, "start", true),
            user(9, "y", false),
        ] {
            coalescer.handle_event(start, event);
        }
        assert_eq!(told(&mut coalescer), ["y 9"]);
        coalescer.handle_timeout(start + QUIESCENT_PERIOD);
        let expected = ["x 3", "x 3", "stop 4", "start 5"];
        assert_eq!(told(&mut coalescer), expected);
    }

    #[test]
    fn window_closes_after_period_despite_new_events() {
        let start = Instant::now();
        let mut coalescer = Coalescer::default();
        for tenth in 0..30 {
            let now = start + Duration::from_millis(tenth * 100);
            coalescer.handle_event(now, user(tenth, "x", true));
            coalescer.handle_timeout(now);
        }
        assert_eq!(told(&mut coalescer), Vec::<String>::new());
        coalescer.handle_timeout(start + PERIOD);
        assert_eq!(told(&mut coalescer), ["x 29"]);
    }
}
