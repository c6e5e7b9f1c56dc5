//! A bounded history of failure detection, which `serfling why` collects from all members.
//!
//! The observations cover degraded probes (probes without a timely direct ack), suspicions,
//! failures, recoveries and address changes of members, as well as this node's own stalls and
//! periods of isolation. It stores the [`Observation`]s about each member in chronological order,
//! and has no protocol logic and no clock.
//!
//! Invariants:
//!
//! - A repeated observation is coalesced into the existing entry, but never across a membership
//!   change. While a member is down, entries of any age are coalesced, so the evidence of its
//!   failure is not pushed out.
//! - The number of entries per member and the total memory are bounded.
//! - Unverified members, which have never acked and may be spoofed, have a quarter of a full
//!   store. Beyond that share, they evict only each other's entries.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::model::NodeName;

/// Memory limit for all entries, in bytes.
const STORE_BYTES_MAX: usize = 64 * 1024;
/// The part of a full store that is for unverified members, in bytes.
const UNVERIFIED_SHARE_BYTES: usize = STORE_BYTES_MAX / 4;
/// Maximum number of entries about one member. A further entry evicts that member's oldest entry.
pub const ENTRIES_PER_MEMBER_MAX: usize = 48;
/// Minimum size of a packet whose loss may indicate an MTU problem, in bytes.
const LARGE_PACKET_BYTES: u32 = 400;
/// Repeated observations about a live member are coalesced if they are at most this far apart.
const COALESCE_WINDOW: Duration = Duration::from_secs(60);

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
    /// The one-byte code that represents each outcome in the extension records of gossip messages.
    const CODES: [(Self, u8); 7] = [
        (Self::Acked, b'a'),
        (Self::Refused, b'r'),
        (Self::ConnectFailed, b'c'),
        (Self::NoResponse, b'm'),
        (Self::Closed, b'e'),
        (Self::KeyMismatch, b'k'),
        (Self::Rejected, b'x'),
    ];

    /// Returns the wire code of this outcome, or `None` if no attempt was made.
    pub(crate) fn code(self) -> Option<u8> {
        let mut codes = Self::CODES.into_iter();
        let (_, code) = codes.find(|(outcome, _)| *outcome == self)?;
        Some(code)
    }

    /// The outcome with this code; [`NotAttempted`](Self::NotAttempted) if the code is unknown.
    pub(crate) fn from_code(code: u8) -> Self {
        let mut codes = Self::CODES.into_iter();
        match codes.find(|(_, known_code)| *known_code == code) {
            Some((outcome, _)) => outcome,
            None => Self::NotAttempted,
        }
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
    pub ack: AckPath,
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
        self.packet_bytes >= LARGE_PACKET_BYTES
    }
}

/// An observation about a member or about the local node.
///
/// Observations travel in query responses, whose size is limited, so each variant is serialized as
/// a single letter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Observation {
    /// A probe of the member received no direct UDP ack within the timeout.
    #[serde(rename = "p")]
    DegradedProbe(Box<DegradedProbe>),
    /// A probe was acked directly after a degraded probe or a failure.
    #[serde(rename = "d")]
    DirectAck,
    /// A push/pull with the member failed.
    #[serde(rename = "x")]
    PushPullFailed(TcpOutcome),
    /// The named node suspects the member. Also holds the outcome of that node's TCP ping.
    #[serde(rename = "s")]
    Suspected(Box<str>, TcpOutcome),
    /// The member refuted a suspicion.
    #[serde(rename = "f")]
    Refuted,
    /// The member was declared failed. Holds the name of the node that declared the failure, if
    /// known.
    #[serde(rename = "F")]
    Failed(Option<Box<str>>),
    /// The member left.
    #[serde(rename = "L")]
    Left,
    /// An operator removed the member with a command on any node of the cluster.
    #[serde(rename = "R")]
    Removed,
    /// An operator removed the member with a command on this node.
    #[serde(rename = "C")]
    RemovedLocally,
    /// The member is alive again after a failure, leave or removal.
    #[serde(rename = "B")]
    Recovered,
    /// A join intent (Serf's broadcast that a node is joining) arrived for a node that had already
    /// been a member for this many milliseconds. Either the node rejoined, or the message was
    /// delayed.
    #[serde(rename = "J")]
    JoinIntent(u64),
    /// The member moved from the first address to the second.
    #[serde(rename = "M")]
    AddressChanged(Box<(SocketAddr, SocketAddr)>),
    /// Two nodes, at these addresses, use the member's name.
    #[serde(rename = "N")]
    NameConflict(Box<(SocketAddr, SocketAddr)>),
    /// The member is suspect or failed, but has sent a ping from this address or has advertised
    /// this address as its new one.
    #[serde(rename = "h")]
    HeardFrom(SocketAddr),
    /// Pings for the member arrive at this node, which has taken over the address.
    #[serde(rename = "w")]
    MisdirectedPing,
    /// This node stalled for this many milliseconds.
    #[serde(rename = "l")]
    Stalled(u32),
    /// Neither the probe target nor any relay responded to this node. Holds whether pings arrived
    /// in the meantime.
    #[serde(rename = "q")]
    Isolated(bool),
    /// Traffic from the member's address had a different encryption key or label. The store does
    /// not store this observation: reports derive it from the
    /// [`RejectionTable`](super::rejections::RejectionTable).
    #[serde(rename = "k")]
    Undecryptable,
}

impl Observation {
    /// A ping that got no response over UDP, and then had this outcome over TCP. It counts as a
    /// probe without relays, because other versions cannot decode a new kind of observation.
    pub(crate) fn unanswered_ping(ping: &[u8], tcp: TcpOutcome) -> Self {
        Self::DegradedProbe(Box::new(DegradedProbe {
            ack: AckPath::None,
            tcp,
            relays: Vec::new(),
            packet_bytes: u32::try_from(ping.len()).unwrap_or(u32::MAX),
        }))
    }

    /// Whether the member failed, left or was removed.
    pub const fn is_departure(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::Left | Self::Removed)
    }

    /// Whether the member departed, rejoined or moved. Entries are never coalesced across such an
    /// observation.
    const fn is_membership_change(&self) -> bool {
        self.is_departure() || matches!(self, Self::Recovered | Self::AddressChanged(_))
    }

    /// Whether the observation shows that the member was hard or impossible to reach.
    const fn is_degraded(&self) -> bool {
        matches!(self, Self::DegradedProbe(_) | Self::Failed(_))
    }

    /// Merges a newer observation into this one if they are equivalent. Returns whether it did.
    fn try_coalesce(&mut self, newer: &Self) -> bool {
        match (self, newer) {
            (Self::DegradedProbe(probe), Self::DegradedProbe(newer))
                if probe.ack == newer.ack
                    && probe.tcp == newer.tcp
                    && probe.is_large() == newer.is_large() =>
            {
                probe.clone_from(newer);
            }
            (Self::Stalled(largest), Self::Stalled(newer)) => *largest = (*largest).max(*newer),
            (Self::JoinIntent(largest), Self::JoinIntent(newer)) => {
                *largest = (*largest).max(*newer)
            }
            (Self::Isolated(received_pings), Self::Isolated(newer)) => {
                if *newer {
                    *received_pings = true;
                }
            }
            // Keep only the latest address. Otherwise spoofed source addresses could each create an
            // entry.
            (Self::HeardFrom(source), Self::HeardFrom(newer)) => *source = *newer,
            (older, newer) => return !older.is_membership_change() && older == newer,
        }
        true
    }

    fn heap_bytes(&self) -> usize {
        match self {
            Self::DegradedProbe(probe) => {
                let relays = probe.relays.iter();
                let relay_bytes = relays.map(|name| size_of::<Box<str>>() + name.len());
                size_of::<DegradedProbe>() + relay_bytes.sum::<usize>()
            }
            Self::Suspected(name, _) | Self::Failed(Some(name)) => name.len(),
            Self::AddressChanged(_) | Self::NameConflict(_) => {
                size_of::<(SocketAddr, SocketAddr)>()
            }
            _ => 0,
        }
    }
}

/// An observation with its timestamps and repeat count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservationEntry {
    /// Time of the first occurrence.
    pub first_at: Instant,
    /// Time of the latest occurrence.
    pub last_at: Instant,
    /// Number of occurrences.
    pub count: u32,
    /// What was observed. Repetitions are merged into this value.
    pub observation: Observation,
}

impl ObservationEntry {
    /// The memory that this entry uses, including the name of `member` and its slot in the eviction
    /// queue.
    fn memory_bytes(&self, member: &str) -> usize {
        size_of::<Self>() + size_of::<NodeName>() + member.len() + self.observation.heap_bytes()
    }
}

/// The observations about one member.
#[derive(Debug)]
struct MemberHistory {
    /// Oldest first.
    entries: VecDeque<ObservationEntry>,
    /// Whether the member was verified at any of these observations.
    is_verified: bool,
}

/// Accounts for the entries of either the verified or the unverified members.
#[derive(Debug, Default)]
struct Share {
    /// Member names in eviction order, with one slot per entry. Popping a name evicts that member's
    /// oldest entry.
    eviction_queue: VecDeque<NodeName>,
    memory_bytes: usize,
}

/// The history of this node's observations, grouped by member.
#[derive(Debug, Default)]
pub struct Observations {
    members: HashMap<NodeName, MemberHistory>,
    verified: Share,
    unverified: Share,
}

impl Observations {
    /// Adds an observation. A full store evicts the oldest entries of the unverified members if
    /// those exceed their share, and otherwise the oldest entries of the verified members.
    pub(crate) fn record(
        &mut self,
        now: Instant,
        member: &NodeName,
        is_verified: bool,
        observation: Observation,
    ) {
        if is_verified {
            self.promote(member);
        }
        if !self.try_coalesce(now, member, &observation) {
            let entry = ObservationEntry {
                first_at: now,
                last_at: now,
                count: 1,
                observation,
            };
            self.push(member, is_verified, entry);
        }
        while self.memory_bytes() > STORE_BYTES_MAX {
            let share = if self.unverified.memory_bytes > UNVERIFIED_SHARE_BYTES {
                &mut self.unverified
            } else {
                &mut self.verified
            };
            let Some(evicted_member) = share.eviction_queue.pop_front() else {
                return;
            };
            self.evict_oldest(&evicted_member);
        }
    }

    const fn share_mut(&mut self, is_verified: bool) -> &mut Share {
        if is_verified {
            &mut self.verified
        } else {
            &mut self.unverified
        }
    }

    /// Moves a member's entries to the share of the verified members.
    fn promote(&mut self, member: &NodeName) {
        let Some(history) = self.members.get_mut(member) else {
            return;
        };
        if history.is_verified {
            return;
        }
        history.is_verified = true;
        self.unverified.eviction_queue.retain(|name| name != member);
        for entry in &history.entries {
            self.unverified.memory_bytes -= entry.memory_bytes(member);
            self.verified.memory_bytes += entry.memory_bytes(member);
            self.verified.eviction_queue.push_back(member.clone());
        }
    }

    /// Appends an entry, within the limit for one member.
    fn push(&mut self, member: &NodeName, is_verified: bool, entry: ObservationEntry) {
        let is_verified = is_verified
            || self
                .members
                .get(member)
                .is_some_and(|history| history.is_verified);
        self.share_mut(is_verified).memory_bytes += entry.memory_bytes(member);
        if self.entries(member).count() >= ENTRIES_PER_MEMBER_MAX {
            // The new entry inherits the slot in the eviction queue.
            self.evict_oldest(member);
        } else {
            self.share_mut(is_verified)
                .eviction_queue
                .push_back(member.clone());
        }
        let history = self
            .members
            .entry(member.clone())
            .or_insert_with(|| MemberHistory {
                // Most members have a single entry, and the default growth would allocate four.
                entries: VecDeque::with_capacity(1),
                is_verified,
            });
        history.entries.push_back(entry);
    }

    /// Merges the observation into an equivalent entry, if there is one. Returns whether it did.
    fn try_coalesce(&mut self, now: Instant, member: &NodeName, observation: &Observation) -> bool {
        let has_departed = self.has_departed(member);
        let Some(history) = self.members.get_mut(member) else {
            return false;
        };

        let is_verified = history.is_verified;
        for entry in history.entries.iter_mut().rev() {
            if entry.observation.is_membership_change() {
                break;
            }
            if !has_departed && now > entry.last_at + COALESCE_WINDOW {
                continue;
            }

            let heap_bytes_before = entry.observation.heap_bytes();
            if entry.observation.try_coalesce(observation) {
                entry.last_at = now;
                entry.count = entry.count.saturating_add(1);
                let heap_bytes = entry.observation.heap_bytes();
                let share = self.share_mut(is_verified);
                share.memory_bytes = share.memory_bytes - heap_bytes_before + heap_bytes;
                return true;
            }
        }
        false
    }

    /// Removes a member's oldest entry. The caller accounts for the entry's slot in
    /// `eviction_queue`.
    fn evict_oldest(&mut self, member: &NodeName) {
        let Some(history) = self.members.get_mut(member) else {
            return;
        };
        let Some(evicted) = history.entries.pop_front() else {
            return;
        };
        let is_verified = history.is_verified;
        if history.entries.is_empty() {
            self.members.remove(member);
        }
        self.share_mut(is_verified).memory_bytes -= evicted.memory_bytes(member);
    }

    /// The entries about a member, oldest first.
    pub fn entries(&self, member: &str) -> impl DoubleEndedIterator<Item = &ObservationEntry> {
        let history = self.members.get(member);
        history.into_iter().flat_map(|history| &history.entries)
    }

    /// Whether a member has had a degraded probe or a failure, and no [`Observation::DirectAck`]
    /// since.
    pub fn is_degraded(&self, member: &str) -> bool {
        let Some(degraded_at) = self.last_observed_at(member, Observation::is_degraded) else {
            return false;
        };
        let acked_at = self.last_observed_at(member, |observation| {
            matches!(observation, Observation::DirectAck)
        });
        acked_at.is_none_or(|acked_at| acked_at < degraded_at)
    }

    /// The time of a member's latest observation that matches `predicate`.
    fn last_observed_at(
        &self,
        member: &str,
        predicate: fn(&Observation) -> bool,
    ) -> Option<Instant> {
        self.entries(member)
            .filter(|entry| predicate(&entry.observation))
            .map(|entry| entry.last_at)
            .max()
    }

    /// Whether a member's latest membership change is a failure, leave or removal.
    pub fn has_departed(&self, member: &str) -> bool {
        self.entries(member)
            .rfind(|entry| entry.observation.is_membership_change())
            .is_some_and(|entry| entry.observation.is_departure())
    }

    /// The memory that the entries use, in bytes. Stays within the store's limit.
    pub const fn memory_bytes(&self) -> usize {
        self.verified.memory_bytes + self.unverified.memory_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERIFIED: bool = true;
    const UNVERIFIED: bool = false;

    fn degraded_probe(ack: AckPath, packet_bytes: u32) -> Observation {
        Observation::DegradedProbe(Box::new(DegradedProbe {
            ack,
            tcp: TcpOutcome::Refused,
            relays: vec!["n4".into()],
            packet_bytes,
        }))
    }

    /// The number of occurrences in each entry about a member, oldest first.
    fn repeat_counts(observations: &Observations, member: &str) -> Vec<u32> {
        observations
            .entries(member)
            .map(|entry| entry.count)
            .collect()
    }

    #[test]
    fn repeated_observations_are_coalesced_and_totals_stay_consistent() {
        let mut observations = Observations::default();
        let mut now = Instant::now();
        let n2: NodeName = "n2".into();
        let n3: NodeName = "n3".into();
        for packet_bytes in [90, 1200, 80] {
            now += Duration::from_secs(1);
            observations.record(
                now,
                &n3,
                VERIFIED,
                degraded_probe(AckPath::Relayed, packet_bytes),
            );
            observations.record(now, &n3, VERIFIED, Observation::DirectAck);
            observations.record(
                now,
                &n2,
                VERIFIED,
                degraded_probe(AckPath::None, packet_bytes),
            );
        }
        // Losses of large and small packets are recorded separately.
        assert_eq!(repeat_counts(&observations, "n3"), [2, 3, 1]);
        let recorded: Vec<_> = observations
            .entries("n3")
            .map(|entry| &entry.observation)
            .collect();
        let [small, large] =
            [80, 1200].map(|packet_bytes| degraded_probe(AckPath::Relayed, packet_bytes));
        assert_eq!(recorded, [&small, &Observation::DirectAck, &large]);
        assert!(observations.is_degraded("n2") && !observations.is_degraded("n3"));
        // After a membership change or the coalescing window, a repetition gets a new entry.
        observations.record(now, &n3, VERIFIED, Observation::Recovered);
        observations.record(now, &n3, VERIFIED, Observation::DirectAck);
        now += 2 * COALESCE_WINDOW;
        observations.record(now, &n3, VERIFIED, Observation::DirectAck);
        assert_eq!(repeat_counts(&observations, "n3"), [2, 3, 1, 1, 1, 1]);
        let entries = observations.entries("n2").chain(observations.entries("n3"));
        // Only the length of the member name matters, and both names have two characters.
        let total_bytes: usize = entries.map(|entry| entry.memory_bytes("nX")).sum();
        assert_eq!(observations.memory_bytes(), total_bytes);
    }

    #[test]
    fn evidence_of_failure_is_kept_while_member_is_down() {
        let mut observations = Observations::default();
        let mut now = Instant::now();
        let n3: NodeName = "n3".into();
        observations.record(now, &n3, VERIFIED, degraded_probe(AckPath::None, 80));
        observations.record(now, &n3, VERIFIED, Observation::Failed(None));
        for port in 0..1000 {
            now += 2 * COALESCE_WINDOW;
            let source = SocketAddr::from(([10, 0, 0, 3], port));
            observations.record(now, &n3, VERIFIED, Observation::HeardFrom(source));
        }
        assert_eq!(repeat_counts(&observations, "n3"), [1, 1, 1000]);
        observations.record(now, &n3, VERIFIED, Observation::Recovered);
        observations.record(now, &n3, VERIFIED, Observation::DirectAck);
        now += 2 * COALESCE_WINDOW;
        observations.record(now, &n3, VERIFIED, Observation::DirectAck);
        assert_eq!(repeat_counts(&observations, "n3"), [1, 1, 1000, 1, 1, 1]);
    }

    /// Records the leaves of more members than the store holds.
    fn fill(observations: &mut Observations, prefix: &str, is_verified: bool) {
        for index in 0..2000 {
            let member = format!("{prefix}{index}").into();
            observations.record(Instant::now(), &member, is_verified, Observation::Left);
        }
    }

    #[test]
    fn full_store_records_unverified_member() {
        for are_past_members_verified in [VERIFIED, UNVERIFIED] {
            let mut observations = Observations::default();
            fill(&mut observations, "past", are_past_members_verified);
            for observation in [degraded_probe(AckPath::None, 80), Observation::Failed(None)] {
                observations.record(Instant::now(), &"new".into(), UNVERIFIED, observation);
            }
            assert_eq!(repeat_counts(&observations, "new"), [1, 1]);
        }
    }

    #[test]
    fn spoofed_members_take_only_the_oldest_quarter_of_a_full_store() {
        let mut observations = Observations::default();
        fill(&mut observations, "past", VERIFIED);
        for is_verified in [UNVERIFIED, VERIFIED, UNVERIFIED] {
            observations.record(
                Instant::now(),
                &"late".into(),
                is_verified,
                Observation::Recovered,
            );
        }
        fill(&mut observations, "spoofed", UNVERIFIED);
        assert_eq!(repeat_counts(&observations, "late"), [1, 1, 1]);
        assert!(observations.verified.memory_bytes > STORE_BYTES_MAX * 74 / 100);
        assert!(observations.memory_bytes() <= STORE_BYTES_MAX);
    }

    #[test]
    fn flapping_and_spoofed_members_do_not_evict_a_quiet_member() {
        let mut observations = Observations::default();
        let now = Instant::now();
        observations.record(now, &"quiet".into(), VERIFIED, Observation::Left);
        for _ in 0..10_000 {
            observations.record(now, &"flapping".into(), VERIFIED, Observation::Recovered);
        }
        assert_eq!(
            repeat_counts(&observations, "flapping").len(),
            ENTRIES_PER_MEMBER_MAX
        );
        for index in 0..10_000 {
            let spoofed_member = format!("x{index}").into();
            observations.record(now, &spoofed_member, UNVERIFIED, Observation::Failed(None));
        }
        assert_eq!(repeat_counts(&observations, "quiet"), [1]);
        assert!((STORE_BYTES_MAX / 2..=STORE_BYTES_MAX).contains(&observations.memory_bytes()));
        for index in 0..10_000 {
            let verified_member = format!("r{index}").into();
            observations.record(now, &verified_member, VERIFIED, Observation::Failed(None));
        }
        assert!(repeat_counts(&observations, "quiet").is_empty());
        assert!(observations.memory_bytes() <= STORE_BYTES_MAX);
    }
}
