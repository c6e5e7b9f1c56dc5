//! What this node remembers of its members' troubles: probes that needed help, suspicions, failures and returns, other
//! addresses, and of its own: delays, and times when nobody answered it. `serfling why` collects it from all members.
//!
//! The [`Journal`] owns the notes, by member and in the order of time, within a limit in bytes. The code that sees something adds a [`Note`]; the
//! journal knows no protocol and reads no clock.
//!
//! Invariants: a note that repeats a recent one about the same member only counts, and while the member is gone, one that repeats any
//! since then, so a failure stays known until the next one; no member has more than its share of notes; members that never answered this
//! node, which any machine can invent, push out no other notes.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::model::NodeName;

/// Most memory for notes, in bytes.
const BYTES_MAX: usize = 64 * 1024;
/// Most notes about one member.
pub const NOTES_PER_MEMBER: usize = 48;
/// Packets of at least this size may be lost for their size, in bytes.
pub const LARGE_BYTES: u32 = 400;
/// A note that repeats one about the same member only counts if that is not older than this, or if the member is gone.
const REPEATED_WITHIN: Duration = Duration::from_secs(60);
/// Troubles that are no further apart belong together.
pub const TOGETHER: Duration = Duration::from_secs(30);

/// How far an attempt to reach a node over TCP came.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Tcp {
    /// There was none, or it has not ended.
    #[default]
    #[serde(rename = "n")]
    Untried,
    /// The node answered.
    #[serde(rename = "a")]
    Answered,
    /// The machine refused the connection: no program listens there.
    #[serde(rename = "r")]
    Refused,
    /// There was no connection.
    #[serde(rename = "c")]
    NoConnection,
    /// The machine accepted the connection, but nothing came.
    #[serde(rename = "m")]
    Mute,
    /// The other side closed the connection without an answer.
    #[serde(rename = "e")]
    Closed,
    /// The answer can't be read, because its key or label is another.
    #[serde(rename = "k")]
    OtherKey,
    /// The node answered that it refuses this one.
    #[serde(rename = "x")]
    Refuses,
}

impl Tcp {
    /// The codes in extension records.
    const CODES: [(Self, u8); 7] = [
        (Self::Answered, b'a'),
        (Self::Refused, b'r'),
        (Self::NoConnection, b'c'),
        (Self::Mute, b'm'),
        (Self::Closed, b'e'),
        (Self::OtherKey, b'k'),
        (Self::Refuses, b'x'),
    ];

    /// The code in extension records; `None` without an attempt.
    pub(crate) fn code(self) -> Option<u8> {
        let mut codes = Self::CODES.into_iter();
        codes.find_map(|(outcome, code)| (outcome == self).then_some(code))
    }

    /// The outcome with this code; [`Untried`](Self::Untried) if the code is unknown.
    pub(crate) fn from_code(code: u8) -> Self {
        let found = Self::CODES.into_iter().find(|(_, known)| *known == code);
        found.map_or(Self::Untried, |(outcome, _)| outcome)
    }
}

/// How a probe was answered in the end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// Not at all.
    #[serde(rename = "n")]
    None,
    /// By packet, but late.
    #[serde(rename = "l")]
    Late,
    /// By packet, through another member.
    #[serde(rename = "r")]
    Relayed,
    /// Over TCP only.
    #[serde(rename = "t")]
    Tcp,
}

/// A probe that was not answered in time by packet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HardProbe {
    /// How it was answered.
    pub answer: Answer,
    /// How far the ping over TCP came.
    pub tcp: Tcp,
    /// The members that were asked to ping the node too.
    pub relays: Vec<Box<str>>,
    /// Size of the packet with the ping, in bytes; 0 if it could not be sent.
    pub packet_bytes: u32,
}

impl HardProbe {
    /// Whether the packet may have been lost for its size.
    pub const fn is_large(&self) -> bool {
        self.packet_bytes >= LARGE_BYTES
    }
}

/// Something that this node has seen of a member, or of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// This node's probe of it was hard.
    #[serde(rename = "p")]
    Probed(Box<HardProbe>),
    /// A probe was answered directly again. The packet with the ping had this size in bytes.
    #[serde(rename = "d")]
    Direct(u32),
    /// A push/pull with it, or a look whether it is back, failed.
    #[serde(rename = "x")]
    Stream(Tcp),
    /// The named node suspects it, and its ping over TCP came so far.
    #[serde(rename = "s")]
    Suspected(Box<str>, Tcp),
    /// It has refuted that.
    #[serde(rename = "f")]
    Refuted,
    /// It failed, as the named node says.
    #[serde(rename = "F")]
    Failed(Option<Box<str>>),
    /// It left.
    #[serde(rename = "L")]
    Left,
    /// It was removed by a command at some member.
    #[serde(rename = "R")]
    Removed,
    /// A command at this node removed it.
    #[serde(rename = "C")]
    RemovedHere,
    /// It is back.
    #[serde(rename = "B")]
    Returned,
    /// It said that it has joined, when it had been a member for so many milliseconds: it joined anew, or the message took long.
    #[serde(rename = "J")]
    Joined(u32),
    /// It has moved from the first address to the second.
    #[serde(rename = "M")]
    Moved(Box<(SocketAddr, SocketAddr)>),
    /// Nodes at both addresses claim its name.
    #[serde(rename = "N")]
    Claimed(Box<(SocketAddr, SocketAddr)>),
    /// It does not answer, but pings this node from this address.
    #[serde(rename = "h")]
    Heard(IpAddr),
    /// Pings for it arrive at this node, which has its address.
    #[serde(rename = "w")]
    Mistaken,
    /// This node was held up for so many milliseconds.
    #[serde(rename = "l")]
    Late(u32),
    /// Nobody answered this node, neither the member that it probed nor those that were to help. Tells whether pings arrived
    /// meanwhile.
    #[serde(rename = "q")]
    Unanswered(bool),
}

impl Note {
    /// Whether the node has joined, left or moved. What was noted before belongs to another story.
    pub const fn is_change(&self) -> bool {
        matches!(
            self,
            Self::Failed(_) | Self::Left | Self::Removed | Self::Returned | Self::Moved(_)
        )
    }

    /// Whether the member is gone since.
    const fn is_end(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Left | Self::Removed)
    }

    /// Whether this node, or another one, got no proper answer from the member.
    const fn is_hard(&self) -> bool {
        matches!(self, Self::Probed(_) | Self::Failed(_))
    }

    /// Whether something was wrong. All other notes tell that it was well again.
    pub const fn is_trouble(&self) -> bool {
        !matches!(
            self,
            Self::Direct(_) | Self::Returned | Self::Joined(_) | Self::Refuted
        )
    }

    /// Takes in a newer note that says the same. Returns whether it does.
    fn absorb(&mut self, newer: &Self) -> bool {
        match (self, newer) {
            (Self::Probed(probe), Self::Probed(newer))
                if (probe.answer, probe.tcp) == (newer.answer, newer.tcp)
                    && probe.is_large() == newer.is_large() =>
            {
                probe.clone_from(newer);
                true
            }
            (Self::Direct(most), Self::Direct(newer))
            | (Self::Late(most), Self::Late(newer))
            | (Self::Joined(most), Self::Joined(newer)) => {
                *most = (*most).max(*newer);
                true
            }
            (Self::Unanswered(heard), Self::Unanswered(newer)) => {
                *heard |= newer;
                true
            }
            (note, newer) => !note.is_change() && note == newer,
        }
    }

    /// Memory besides the note itself, in bytes.
    fn held(&self) -> usize {
        match self {
            Self::Probed(probe) => {
                let names = probe.relays.iter();
                let names = names.map(|name| size_of::<Box<str>>() + name.len());
                size_of::<HardProbe>() + names.sum::<usize>()
            }
            Self::Suspected(name, _) | Self::Failed(Some(name)) => name.len(),
            Self::Moved(_) | Self::Claimed(_) => size_of::<(SocketAddr, SocketAddr)>(),
            _ => 0,
        }
    }
}

/// A note, and when it was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The member that it is about.
    pub about: NodeName,
    /// When it was seen first.
    pub first: Instant,
    /// When it was seen last.
    pub last: Instant,
    /// How often it was seen.
    pub count: u32,
    /// What was seen.
    pub note: Note,
}

impl Entry {
    fn held(&self) -> usize {
        size_of::<Self>() + self.about.len() + self.note.held()
    }
}

/// The notes of a node.
#[derive(Debug, Default)]
pub struct Journal {
    /// The notes about each member, the oldest first.
    entries: HashMap<NodeName, VecDeque<Entry>>,
    /// Whose oldest note goes next when there is no room. A member is here once for each of its notes.
    turns: VecDeque<NodeName>,
    /// When each member was last in trouble, in order.
    hard: VecDeque<Instant>,
    /// Memory of all entries, in bytes.
    held: usize,
}

impl Journal {
    /// Adds a note. If there is no room, it replaces the oldest notes, but only if the member `is_verified`: it has answered
    /// this node before.
    pub(crate) fn add(&mut self, now: Instant, about: &NodeName, is_verified: bool, note: Note) {
        let hard_before = self.latest_hard(about);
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
            self.note_hard(about, hard_before);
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
            // The new note gets its turn.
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
        let hard_before = self.latest_hard(about);
        // Most members have a single note, and an empty list would get room for four.
        let entries = self.entries.entry(about.clone());
        let entries = entries.or_insert_with(|| VecDeque::with_capacity(1));
        entries.push_back(entry);
        self.note_hard(about, hard_before);
    }

    fn remove_oldest(&mut self, about: &NodeName) {
        let hard_before = self.latest_hard(about);
        let Some(entries) = self.entries.get_mut(about) else {
            return;
        };
        self.held -= entries.pop_front().map_or(0, |entry| entry.held());
        if entries.is_empty() {
            self.entries.remove(about);
        }
        self.note_hard(about, hard_before);
    }

    /// When a member was last in trouble: it did not answer a probe as it should, or failed.
    pub fn latest_hard(&self, about: &str) -> Option<Instant> {
        let hard = self.about(about).filter(|entry| entry.note.is_hard());
        hard.map(|entry| entry.last).max()
    }

    /// Notes when a member was last in trouble, after its notes have changed.
    fn note_hard(&mut self, about: &str, before: Option<Instant>) {
        let after = self.latest_hard(about);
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

    /// Whether a member is gone, as far as this node remembers.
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

    /// Number of other members that were last in trouble at about this time.
    pub fn others_hard(&self, name: &str, at: Instant) -> usize {
        let until = at + TOGETHER;
        let is_before = |other: Instant| other + TOGETHER < at;
        let end = self.hard.partition_point(|other| *other <= until);
        let count = end - self.hard.partition_point(|other| is_before(*other));
        let own = self.latest_hard(name);
        let is_counted = own.is_some_and(|own| own <= until && !is_before(own));
        count - usize::from(is_counted)
    }

    /// Memory in bytes.
    pub const fn held(&self) -> usize {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn probed(answer: Answer, packet_bytes: u32) -> Note {
        Note::Probed(Box::new(HardProbe {
            answer,
            tcp: Tcp::Refused,
            relays: vec!["n4".into()],
            packet_bytes,
        }))
    }

    fn counts(journal: &Journal, name: &str) -> Vec<u32> {
        journal.about(name).map(|entry| entry.count).collect()
    }

    #[test]
    fn repeated_notes_only_count() {
        let (mut journal, mut now) = (Journal::default(), Instant::now());
        let [n2, n3]: [NodeName; 2] = ["n2".into(), "n3".into()];
        for bytes in [90, 1200, 80] {
            now += Duration::from_secs(1);
            journal.add(now, &n3, true, probed(Answer::Relayed, bytes));
            journal.add(now, &n3, true, Note::Direct(bytes));
            journal.add(now, &n2, true, probed(Answer::None, bytes));
        }
        // A large packet that gets lost says nothing about small ones.
        assert_eq!(counts(&journal, "n3"), [2, 3, 1]);
        let notes: Vec<_> = journal.about("n3").map(|entry| &entry.note).collect();
        let [small, large] = [80, 1200].map(|bytes| probed(Answer::Relayed, bytes));
        assert_eq!(notes, [&small, &Note::Direct(1200), &large]);
        assert_eq!(journal.others_hard("n3", now), 1);
        for far in [now + 2 * TOGETHER, now.checked_sub(2 * TOGETHER).unwrap()] {
            assert_eq!(journal.others_hard("n3", far), 0);
        }
        // After a change, and after some time, the same is news.
        journal.add(now, &n3, true, Note::Returned);
        journal.add(now, &n3, true, Note::Direct(1));
        journal.add(now + 2 * REPEATED_WITHIN, &n3, true, Note::Direct(1));
        assert_eq!(counts(&journal, "n3"), [2, 3, 1, 1, 1, 1]);
        let held = journal.entries.values().flatten().map(Entry::held);
        assert_eq!(journal.held(), held.sum::<usize>());
    }

    #[test]
    fn a_failure_is_remembered_until_the_next() {
        let (mut journal, mut now) = (Journal::default(), Instant::now());
        let n3: NodeName = "n3".into();
        journal.add(now, &n3, true, probed(Answer::None, 80));
        journal.add(now, &n3, true, Note::Failed(None));
        for _ in 0..1000 {
            now += 2 * REPEATED_WITHIN;
            journal.add(now, &n3, true, Note::Stream(Tcp::NoConnection));
        }
        assert_eq!(counts(&journal, "n3"), [1, 1, 1000]);
        journal.add(now, &n3, true, Note::Returned);
        journal.add(now, &n3, true, Note::Direct(1));
        journal.add(now + 2 * REPEATED_WITHIN, &n3, true, Note::Direct(1));
        assert_eq!(counts(&journal, "n3"), [1, 1, 1000, 1, 1, 1]);
    }

    #[test]
    fn no_member_takes_the_room_of_all_and_invented_ones_take_none() {
        let (mut journal, now) = (Journal::default(), Instant::now());
        let quiet: NodeName = "quiet".into();
        journal.add(now, &quiet, true, Note::Left);
        for _ in 0..10_000 {
            journal.add(now, &"flaps".into(), true, Note::Returned);
        }
        assert_eq!(counts(&journal, "flaps").len(), NOTES_PER_MEMBER);
        for number in 0..10_000 {
            let invented = format!("x{number}").into();
            journal.add(now, &invented, false, Note::Failed(None));
        }
        assert_eq!(counts(&journal, "quiet"), [1]);
        assert!(journal.held() <= BYTES_MAX && journal.held() > BYTES_MAX / 2);
        for number in 0..10_000 {
            let real = format!("r{number}").into();
            journal.add(now, &real, true, Note::Failed(None));
        }
        assert_eq!(counts(&journal, "quiet"), [0; 0]);
        assert!(journal.held() <= BYTES_MAX);
    }
}
