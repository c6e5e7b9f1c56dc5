//! A bounded history of failure detection, which `serfling why` collects from all members.
//!
//! The journal records degraded probes, suspicions, failures, returns and address changes of members, as well as this node's own
//! stalls and periods of isolation. Components add a [`Observation`] for each observation. The [`Journal`] stores the notes per member
//! in chronological order, and has no protocol logic and no clock.
//!
//! Invariants:
//!
//! - A duplicate of a recent note only increments a counter. While a member has failed or left, this applies to notes of any
//!   age, so the cause of a failure is kept until the next failure.
//! - The number of notes per member is bounded.
//! - Notes about unverified members, which may be spoofed, never evict other notes.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::model::NodeName;

/// Memory limit for all notes, in bytes.
const BYTES_MAX: usize = 64 * 1024;
/// Maximum number of notes per member.
pub const NOTES_PER_MEMBER: usize = 48;
/// Size in bytes from which packet loss may be caused by an MTU problem.
pub const LARGE_BYTES: u32 = 400;
/// The window in which duplicate notes are coalesced. There is no limit for a member that has failed or left.
const REPEATED_WITHIN: Duration = Duration::from_secs(60);
/// Problems within this interval of each other are considered correlated.
pub const TOGETHER: Duration = Duration::from_secs(30);

/// The outcome of an attempt to reach a node over TCP.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TcpOutcome {
    /// No attempt was made, or the attempt is still in progress.
    #[default]
    #[serde(rename = "n")]
    NotAttempted,
    /// The node responded.
    #[serde(rename = "a")]
    Acked,
    /// The host refused the connection, so no process is listening.
    #[serde(rename = "r")]
    Refused,
    /// The connection could not be established.
    #[serde(rename = "c")]
    ConnectFailed,
    /// The host accepted the connection but sent no data.
    #[serde(rename = "m")]
    NoResponse,
    /// The peer closed the connection without responding.
    #[serde(rename = "e")]
    Closed,
    /// The response uses a different encryption key or label.
    #[serde(rename = "k")]
    KeyMismatch,
    /// The node responded with an error.
    #[serde(rename = "x")]
    Rejected,
}

impl TcpOutcome {
    /// The codes in extension records.
    const CODES: [(Self, u8); 7] = [
        (Self::Acked, b'a'),
        (Self::Refused, b'r'),
        (Self::ConnectFailed, b'c'),
        (Self::NoResponse, b'm'),
        (Self::Closed, b'e'),
        (Self::KeyMismatch, b'k'),
        (Self::Rejected, b'x'),
    ];

    /// The code in extension records; `None` without an attempt.
    pub(crate) fn code(self) -> Option<u8> {
        let mut codes = Self::CODES.into_iter();
        codes.find_map(|(outcome, code)| (outcome == self).then_some(code))
    }

    /// The outcome with this code; [`NotAttempted`](Self::NotAttempted) if the code is unknown.
    pub(crate) fn from_code(code: u8) -> Self {
        let found = Self::CODES.into_iter().find(|(_, known)| *known == code);
        found.map_or(Self::NotAttempted, |(outcome, _)| outcome)
    }
}

/// How a probe was eventually acked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AckPath {
    /// No ack arrived.
    #[serde(rename = "n")]
    None,
    /// Over UDP, after the timeout.
    #[serde(rename = "l")]
    Late,
    /// Over UDP, through an indirect probe.
    #[serde(rename = "r")]
    Relayed,
    /// Over TCP only.
    #[serde(rename = "t")]
    Tcp,
}

/// A probe that received no direct UDP ack within the timeout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DegradedProbe {
    /// How the probe was eventually acked.
    pub answer: AckPath,
    /// The outcome of the TCP ping.
    pub tcp: TcpOutcome,
    /// The members that were asked for an indirect probe.
    pub relays: Vec<Box<str>>,
    /// Size of the packet that carried the ping, in bytes; 0 if sending failed.
    pub packet_bytes: u32,
}

impl DegradedProbe {
    /// Whether the packet is large enough for an MTU problem to explain the loss.
    pub const fn is_large(&self) -> bool {
        self.packet_bytes >= LARGE_BYTES
    }
}

/// An observation about a member or about the local node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// A probe of the member needed the fallback.
    #[serde(rename = "p")]
    DegradedProbe(Box<DegradedProbe>),
    /// A probe was acked directly again. Holds the size of the ping's packet in bytes.
    #[serde(rename = "d")]
    DirectAck(u32),
    /// A push/pull with the member failed.
    #[serde(rename = "x")]
    PushPullFailed(TcpOutcome),
    /// The named node suspects the member. Also holds the outcome of that node's TCP ping.
    #[serde(rename = "s")]
    Suspected(Box<str>, TcpOutcome),
    /// The member refuted a suspicion.
    #[serde(rename = "f")]
    Refuted,
    /// The member failed, according to the named node.
    #[serde(rename = "F")]
    Failed(Option<Box<str>>),
    /// The member left.
    #[serde(rename = "L")]
    Left,
    /// The member was removed by a command on some node.
    #[serde(rename = "R")]
    Removed,
    /// The member was removed by a command on this node.
    #[serde(rename = "C")]
    RemovedLocally,
    /// The member returned.
    #[serde(rename = "B")]
    Recovered,
    /// A join intent arrived after the node had been a member for this many milliseconds: the node rejoined, or the message was
    /// delayed.
    #[serde(rename = "J")]
    JoinIntent(u32),
    /// The member moved from the first address to the second.
    #[serde(rename = "M")]
    AddressChanged(Box<(SocketAddr, SocketAddr)>),
    /// Nodes at both addresses claim the member's name.
    #[serde(rename = "N")]
    NameConflict(Box<(SocketAddr, SocketAddr)>),
    /// The member does not ack, but pings this node from this address.
    #[serde(rename = "h")]
    PingFrom(IpAddr),
    /// Pings for the member arrive at this node, which has taken over the address.
    #[serde(rename = "w")]
    MisdirectedPing,
    /// This node stalled for this many milliseconds.
    #[serde(rename = "l")]
    Stalled(u32),
    /// Neither the probe target nor any relay responded to this node. Holds whether pings arrived in the meantime.
    #[serde(rename = "q")]
    Isolated(bool),
}

impl Observation {
    /// Whether the note is a membership change. Earlier notes belong to a different incident.
    pub const fn is_change(&self) -> bool {
        matches!(
            self,
            Self::Failed(_)
                | Self::Left
                | Self::Removed
                | Self::Recovered
                | Self::AddressChanged(_)
        )
    }

    /// Whether the note records a failure, leave or removal.
    const fn is_end(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Left | Self::Removed)
    }

    /// Whether the note records a degraded probe or a failure.
    const fn is_degraded(&self) -> bool {
        matches!(self, Self::DegradedProbe(_) | Self::Failed(_))
    }

    /// Whether the note records a problem rather than a recovery.
    pub const fn is_trouble(&self) -> bool {
        !matches!(
            self,
            Self::DirectAck(_) | Self::Recovered | Self::JoinIntent(_) | Self::Refuted
        )
    }

    /// Merges a newer note into this note if they are equivalent. Returns whether the notes were merged.
    fn absorb(&mut self, newer: &Self) -> bool {
        match (self, newer) {
            (Self::DegradedProbe(probe), Self::DegradedProbe(newer))
                if (probe.answer, probe.tcp) == (newer.answer, newer.tcp)
                    && probe.is_large() == newer.is_large() =>
            {
                probe.clone_from(newer);
                true
            }
            (Self::DirectAck(most), Self::DirectAck(newer))
            | (Self::Stalled(most), Self::Stalled(newer))
            | (Self::JoinIntent(most), Self::JoinIntent(newer)) => {
                *most = (*most).max(*newer);
                true
            }
            (Self::Isolated(heard), Self::Isolated(newer)) => {
                *heard |= newer;
                true
            }
            (note, newer) => !note.is_change() && note == newer,
        }
    }

    /// Heap usage in bytes.
    fn held(&self) -> usize {
        match self {
            Self::DegradedProbe(probe) => {
                let names = probe.relays.iter();
                let names = names.map(|name| size_of::<Box<str>>() + name.len());
                size_of::<DegradedProbe>() + names.sum::<usize>()
            }
            Self::Suspected(name, _) | Self::Failed(Some(name)) => name.len(),
            Self::AddressChanged(_) | Self::NameConflict(_) => {
                size_of::<(SocketAddr, SocketAddr)>()
            }
            _ => 0,
        }
    }
}

/// A note with its timestamps and repeat count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The member that the note describes.
    pub about: NodeName,
    /// Time of the first occurrence.
    pub first: Instant,
    /// Time of the latest occurrence.
    pub last: Instant,
    /// Number of occurrences.
    pub count: u32,
    /// The observation.
    pub note: Observation,
}

impl Entry {
    fn held(&self) -> usize {
        size_of::<Self>() + self.about.len() + self.note.held()
    }
}

/// The notes that this node has recorded.
#[derive(Debug, Default)]
pub struct Journal {
    /// The notes about each member, the oldest first.
    entries: HashMap<NodeName, VecDeque<Entry>>,
    /// The eviction queue. A member appears once per note, and loses its oldest note on reaching the front.
    turns: VecDeque<NodeName>,
    /// The time of each member's latest degraded probe or failure, sorted.
    hard: VecDeque<Instant>,
    /// Memory of all entries, in bytes.
    held: usize,
}

impl Journal {
    /// Adds a note. If the journal is full, a note about a verified member evicts the oldest notes, and any other note is
    /// dropped.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        about: &NodeName,
        is_verified: bool,
        note: Observation,
    ) {
        let hard_before = self.latest_degraded(about);
        let is_gone = self.is_gone(about);
        let known = self.entries.get_mut(about).into_iter().flatten().rev();
        let mut known = known.take_while(|entry| !entry.note.is_change());
        let is_recent = |entry: &&mut Entry| is_gone || now <= entry.last + REPEATED_WITHIN;
        let repeated = known.find_map(|entry| {
            let before = entry.held();
            let repeats = is_recent(&entry) && entry.note.absorb(&note);
            repeats.then_some((before, entry))
        });
        if let Some((before, entry)) = repeated {
            (entry.last, entry.count) = (now, entry.count.saturating_add(1));
            self.held = self.held - before + entry.held();
            self.update_degraded(about, hard_before);
            return;
        }
        let entry = Entry {
            about: about.clone(),
            first: now,
            last: now,
            count: 1,
            note,
        };
        let room = BYTES_MAX.saturating_sub(entry.held());
        if self.held > room && !is_verified {
            return;
        }
        let is_full = |entries: &VecDeque<Entry>| entries.len() >= NOTES_PER_MEMBER;
        if self.entries.get(about).is_some_and(is_full) {
            // The new note inherits the slot in the eviction queue.
            self.remove_oldest(about);
        } else {
            self.turns.push_back(about.clone());
        }
        while self.held > room
            && let Some(next) = self.turns.pop_front()
        {
            self.remove_oldest(&next);
        }
        self.held += entry.held();
        let hard_before = self.latest_degraded(about);
        // Most members have a single note, and the default growth would allocate four.
        let entries = self.entries.entry(about.clone());
        let entries = entries.or_insert_with(|| VecDeque::with_capacity(1));
        entries.push_back(entry);
        self.update_degraded(about, hard_before);
    }

    fn remove_oldest(&mut self, about: &NodeName) {
        let hard_before = self.latest_degraded(about);
        let Some(entries) = self.entries.get_mut(about) else {
            return;
        };
        self.held -= entries.pop_front().map_or(0, |entry| entry.held());
        if entries.is_empty() {
            self.entries.remove(about);
        }
        self.update_degraded(about, hard_before);
    }

    /// The time of a member's latest degraded probe or failure.
    pub fn latest_degraded(&self, about: &str) -> Option<Instant> {
        let hard = self.about(about).filter(|entry| entry.note.is_degraded());
        hard.map(|entry| entry.last).max()
    }

    /// Updates `hard` after a member's notes have changed.
    fn update_degraded(&mut self, about: &str, before: Option<Instant>) {
        let after = self.latest_degraded(about);
        if before == after {
            return;
        }
        if let Some(at) = before
            && let Ok(place) = self.hard.binary_search(&at)
        {
            self.hard.remove(place);
        }
        if let Some(at) = after {
            let place = self.hard.partition_point(|other| *other <= at);
            self.hard.insert(place, at);
        }
    }

    /// Whether the latest recorded change of a member is a failure, leave or removal.
    pub fn is_gone(&self, name: &str) -> bool {
        let mut changes = self
            .about(name)
            .rev()
            .filter(|entry| entry.note.is_change());
        changes.next().is_some_and(|entry| entry.note.is_end())
    }

    /// The notes about a member, the oldest first.
    pub fn about(&self, name: &str) -> impl DoubleEndedIterator<Item = &Entry> {
        self.entries.get(name).into_iter().flatten()
    }

    /// Number of other members whose latest degraded probe or failure was close to `at`.
    pub fn others_degraded(&self, name: &str, at: Instant) -> usize {
        let until = at + TOGETHER;
        let is_before = |other: Instant| other + TOGETHER < at;
        let end = self.hard.partition_point(|other| *other <= until);
        let count = end - self.hard.partition_point(|other| is_before(*other));
        let own = self.latest_degraded(name);
        let is_counted = own.is_some_and(|own| own <= until && !is_before(own));
        count - usize::from(is_counted)
    }

    /// Memory usage in bytes.
    pub const fn held(&self) -> usize {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(answer: AckPath, packet_bytes: u32) -> Observation {
        Observation::DegradedProbe(Box::new(DegradedProbe {
            answer,
            tcp: TcpOutcome::Refused,
            relays: vec!["n4".into()],
            packet_bytes,
        }))
    }

    fn counts(journal: &Journal, name: &str) -> Vec<u32> {
        journal.about(name).map(|entry| entry.count).collect()
    }

    #[test]
    fn duplicate_notes_are_coalesced() {
        let (mut journal, mut now) = (Journal::default(), Instant::now());
        let [n2, n3]: [NodeName; 2] = ["n2".into(), "n3".into()];
        for bytes in [90, 1200, 80] {
            now += Duration::from_secs(1);
            journal.add(now, &n3, true, probed(AckPath::Relayed, bytes));
            journal.add(now, &n3, true, Observation::DirectAck(bytes));
            journal.add(now, &n2, true, probed(AckPath::None, bytes));
        }
        // Losses of large and small packets are recorded separately.
        assert_eq!(counts(&journal, "n3"), [2, 3, 1]);
        let notes: Vec<_> = journal.about("n3").map(|entry| &entry.note).collect();
        let [small, large] = [80, 1200].map(|bytes| probed(AckPath::Relayed, bytes));
        assert_eq!(notes, [&small, &Observation::DirectAck(1200), &large]);
        assert_eq!(journal.others_degraded("n3", now), 1);
        for far in [now + 2 * TOGETHER, now.checked_sub(2 * TOGETHER).unwrap()] {
            assert_eq!(journal.others_degraded("n3", far), 0);
        }
        // After a membership change or the coalescing window, a duplicate gets a new entry.
        journal.add(now, &n3, true, Observation::Recovered);
        journal.add(now, &n3, true, Observation::DirectAck(1));
        journal.add(
            now + 2 * REPEATED_WITHIN,
            &n3,
            true,
            Observation::DirectAck(1),
        );
        assert_eq!(counts(&journal, "n3"), [2, 3, 1, 1, 1, 1]);
        let held = journal.entries.values().flatten().map(Entry::held);
        assert_eq!(journal.held(), held.sum::<usize>());
    }

    #[test]
    fn failure_is_kept_until_next_failure() {
        let (mut journal, mut now) = (Journal::default(), Instant::now());
        let n3: NodeName = "n3".into();
        journal.add(now, &n3, true, probed(AckPath::None, 80));
        journal.add(now, &n3, true, Observation::Failed(None));
        for _ in 0..1000 {
            now += 2 * REPEATED_WITHIN;
            journal.add(
                now,
                &n3,
                true,
                Observation::PushPullFailed(TcpOutcome::ConnectFailed),
            );
        }
        assert_eq!(counts(&journal, "n3"), [1, 1, 1000]);
        journal.add(now, &n3, true, Observation::Recovered);
        journal.add(now, &n3, true, Observation::DirectAck(1));
        journal.add(
            now + 2 * REPEATED_WITHIN,
            &n3,
            true,
            Observation::DirectAck(1),
        );
        assert_eq!(counts(&journal, "n3"), [1, 1, 1000, 1, 1, 1]);
    }

    #[test]
    fn flapping_and_spoofed_members_evict_no_other_notes() {
        let (mut journal, now) = (Journal::default(), Instant::now());
        let quiet: NodeName = "quiet".into();
        journal.add(now, &quiet, true, Observation::Left);
        for _ in 0..10_000 {
            journal.add(now, &"flaps".into(), true, Observation::Recovered);
        }
        assert_eq!(counts(&journal, "flaps").len(), NOTES_PER_MEMBER);
        for number in 0..10_000 {
            let invented = format!("x{number}").into();
            journal.add(now, &invented, false, Observation::Failed(None));
        }
        assert_eq!(counts(&journal, "quiet"), [1]);
        assert!(journal.held() <= BYTES_MAX && journal.held() > BYTES_MAX / 2);
        for number in 0..10_000 {
            let real = format!("r{number}").into();
            journal.add(now, &real, true, Observation::Failed(None));
        }
        assert_eq!(counts(&journal, "quiet"), [0; 0]);
        assert!(journal.held() <= BYTES_MAX);
    }
}
