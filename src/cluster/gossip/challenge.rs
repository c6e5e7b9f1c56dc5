//! The table of outstanding challenges: every UDP ping of this node that still awaits its ack.
//!
//! A *challenge* is a ping that names its receiver and uses a random nonce as its sequence number.
//! An ack with that nonce proves that a node of that name received the ping at that address. The
//! table corresponds to memberlist's `ackHandlers`, and the technique to QUIC's path validation
//! (RFC 9000, section 8.2). As in QUIC, the ack may come from any address, because it may be
//! relayed or pass through NAT.
//!
//! The table applies the same rules to every [`ChallengePurpose`]:
//!
//! - **Nonces** come from the operating system, through
//!   [`GossipContext::register_challenge`](super::context::GossipContext::register_challenge).
//! - **Retries.** If a missing ack leads to a decision, the ping is
//!   [retried](PingSchedule::Retried). Otherwise the ping is sent [once](PingSchedule::Once), and
//!   the component that sent it tries again on its own schedule.
//! - **Capacity.** Each purpose has [`CHALLENGES_PER_PURPOSE_MAX`] slots, so a flood of one kind of
//!   message cannot starve the other purposes.
//! - **Stalls.** An ack that waited in the socket while this node was suspended does not prove who
//!   owns the address now. After a stall, [all nonces are
//!   invalidated](ChallengeTable::drain_retried), and retried challenges start over.
//!
//! A retried ping is sent five times, the third time also through other members. The third ping to
//! a returning member also goes over TCP, as in a probe, unless eight TCP pings are open. A stall
//! voids the nonces if it lasts two probe intervals.
//!
//! Invariant: `deadlines` and `purpose_counts` are indexes over `entries`, and change together with
//! it.

use std::collections::{BTreeMap, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::model::{NodeName, StreamId};

/// Maximum number of outstanding challenges with the same purpose.
pub(crate) const CHALLENGES_PER_PURPOSE_MAX: usize = 256;
/// Maximum number of pings in a retried challenge. At 20% packet loss, one in 200 live nodes acks
/// none of them.
pub(crate) const PING_ATTEMPTS_MAX: u32 = 5;
/// The attempt, counting from 1, whose ping is also relayed through other members, as in an
/// indirect probe.
const INDIRECT_PING_ATTEMPT: u32 = 3;
/// Number of pings that a retried challenge sends per `probe_timeout`.
const PINGS_PER_PROBE_TIMEOUT: u32 = 3;

/// Why a challenge was sent, that is, what its ack would establish. The purpose determines which
/// component handles the result.
#[derive(Debug)]
pub(crate) enum ChallengePurpose {
    /// Whether a member is alive, for the [failure detector](super::failure_detector::probe).
    Probe,
    /// Whether a member is alive, on behalf of another node (an indirect probe).
    Relay(RelayRequester),
    /// Whether a member has received the [join announcement](super::join::announcement).
    JoinAnnouncement,
    /// Whether a departed member can be [joined again](super::join::reconnect).
    Reconnect,
    /// Whether the sender of the join on this stream is on the private network, for
    /// [protected mode](super::protected_mode).
    Joiner(StreamId),
    /// Whether a member that other nodes report as alive really exists.
    VerifyMember,
    /// Whether a member that has left, or failed without ever acking, has really rejoined, as an
    /// alive message reports.
    Rejoin(PendingUpdate),
    /// Whether a member that has reportedly moved still acks at its known address.
    OldAddress(PendingUpdate),
    /// Whether a member that is unresponsive at its known address acks at the reported new address.
    NewAddress(PendingUpdate),
    /// Whether a member is still at its address, before a push/pull with that member.
    PushPull,
    /// Whether another node really uses this node's name.
    NameConflict,
    /// Whether direct UDP works on a [doubtful path](super::failure_detector::paths).
    PathRecheck,
}

/// The node that requested an indirect probe.
#[derive(Debug)]
pub(crate) struct RelayRequester {
    pub(crate) addr: SocketAddr,
    /// The sequence number that the requester expects in the ack or nack.
    pub(crate) seq: u32,
    /// Whether the requester expects a nack if the target does not ack.
    pub(crate) wants_nack: bool,
    /// Whether the requester is a serfling member, which gets this node's digest with the ack.
    pub(crate) wants_digest: bool,
}

/// An alive message that is applied only if a challenge confirms it.
#[derive(Debug)]
pub(crate) struct PendingUpdate {
    pub(crate) incarnation: u32,
    /// The address in the message.
    pub(crate) addr: SocketAddr,
    /// The encoded message.
    pub(crate) message: Vec<u8>,
}

/// A check that the node with this name is reachable at this address.
#[derive(Debug)]
pub(crate) struct Challenge {
    pub(crate) purpose: ChallengePurpose,
    pub(crate) name: NodeName,
    pub(crate) addr: SocketAddr,
}

/// When the pings of a challenge are sent.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PingSchedule {
    /// The caller sends one ping now. The challenge expires at `expiry`.
    Once { expiry: Instant },
    /// The table requests up to [`PING_ATTEMPTS_MAX`] pings, the first at `start`.
    Retried { start: Instant },
}

/// What the caller of [`ChallengeTable::poll_event`] has to do at a deadline.
#[derive(Debug)]
pub(crate) enum ChallengeEvent {
    /// Send a ping with this nonce, and through other members too if `is_indirect` is set.
    Ping {
        nonce: u32,
        name: NodeName,
        addr: SocketAddr,
        is_indirect: bool,
    },
    /// Handle a challenge that timed out without an ack.
    Expired(Challenge),
}

/// An outstanding challenge and its schedule.
#[derive(Debug)]
struct ChallengeEntry {
    nonce: u32,
    challenge: Challenge,
    /// When the next ping is due, or when the challenge expires.
    deadline: Instant,
    /// Number of pings so far; `None` if the challenge is not retried.
    attempt_count: Option<u32>,
    /// Whether other nodes have been asked to relay the ping, and so know the nonce.
    is_relayed: bool,
}

/// The outstanding challenges, by nonce.
///
/// The table only schedules: it sends nothing itself. The caller [removes](Self::remove) a
/// challenge when its ack arrives, and [polls](Self::poll_event) for the pings and expiries that
/// are due.
#[derive(Debug, Default)]
pub(crate) struct ChallengeTable {
    entries: BTreeMap<u64, ChallengeEntry>,
    /// The deadline and nonce of each entry, earliest first. A sorted queue suffices, because the
    /// table is bounded and most deadlines are added near the back and removed near the front.
    deadlines: VecDeque<(Instant, u32)>,
    /// Number of entries for each variant of `ChallengePurpose`.
    purpose_counts: Vec<(Discriminant<ChallengePurpose>, usize)>,
}

impl ChallengeTable {
    /// Adds a challenge under `nonce_hint` or, if that nonce is in use, under the next free value.
    /// Returns the nonce, or `None` if the purpose has no free slot.
    pub(crate) fn insert(
        &mut self,
        nonce_hint: u32,
        challenge: Challenge,
        schedule: PingSchedule,
    ) -> Option<u32> {
        let count = self.purpose_count_mut(&challenge.purpose);
        if *count >= CHALLENGES_PER_PURPOSE_MAX {
            return None;
        }
        *count += 1;

        let mut nonce = nonce_hint;
        while self.entries.contains_key(&nonce.into()) {
            nonce = nonce.wrapping_add(1);
        }

        let (deadline, attempt_count) = match schedule {
            PingSchedule::Once { expiry } => (expiry, None),
            PingSchedule::Retried { start } => (start, Some(0)),
        };

        self.insert_deadline(deadline, nonce);
        let entry = ChallengeEntry {
            nonce,
            challenge,
            deadline,
            attempt_count,
            is_relayed: false,
        };
        self.entries.insert(nonce.into(), entry);
        Some(nonce)
    }

    /// The challenge with this nonce.
    pub(crate) fn get(&self, nonce: u32) -> Option<&Challenge> {
        self.entries
            .get(&nonce.into())
            .map(|entry| &entry.challenge)
    }

    /// Whether a challenge awaits an ack from this host.
    pub(crate) fn has_receiver_at(&self, ip: IpAddr) -> bool {
        let mut entries = self.entries.values();
        entries.any(|entry| entry.challenge.addr.ip() == ip)
    }

    /// Records that other nodes have been asked to relay the ping with this nonce.
    pub(crate) fn mark_relayed(&mut self, nonce: u32) {
        if let Some(entry) = self.entries.get_mut(&nonce.into()) {
            entry.is_relayed = true;
        }
    }

    /// The address that an ack with this nonce must have come from. `None` if a relay could have
    /// sent the ack.
    pub(crate) fn sole_receiver(&self, nonce: u32) -> Option<SocketAddr> {
        let entry = self.entries.get(&nonce.into())?;
        if entry.is_relayed {
            return None;
        }
        Some(entry.challenge.addr)
    }

    /// Removes and returns the challenge with this nonce.
    pub(crate) fn remove(&mut self, nonce: u32) -> Option<Challenge> {
        let entry = self.entries.remove(&nonce.into())?;
        if let Ok(index) = self.deadlines.binary_search(&(entry.deadline, nonce)) {
            self.deadlines.remove(index);
        }
        *self.purpose_count_mut(&entry.challenge.purpose) -= 1;
        Some(entry.challenge)
    }

    /// Finds a challenge to the node `name` whose purpose is the same variant as `purpose`.
    pub(crate) fn find_mut(
        &mut self,
        purpose: &ChallengePurpose,
        name: &str,
    ) -> Option<&mut Challenge> {
        let mut challenges = self.entries.values_mut().map(|entry| &mut entry.challenge);
        challenges.find(|challenge| {
            discriminant(&challenge.purpose) == discriminant(purpose) && *challenge.name == *name
        })
    }

    /// Cancels the challenges that match `predicate`. The predicate receives the purpose and, if
    /// the first ping has not been sent yet, the scheduled start time.
    pub(crate) fn cancel_matching(
        &mut self,
        predicate: impl Fn(&ChallengePurpose, Option<Instant>) -> bool,
    ) {
        let mut nonces = Vec::new();
        for entry in self.entries.values() {
            let is_unsent = entry.attempt_count == Some(0);
            let start_at = is_unsent.then_some(entry.deadline);
            if predicate(&entry.challenge.purpose, start_at) {
                nonces.push(entry.nonce);
            }
        }

        for nonce in nonces {
            self.remove(nonce);
        }
    }

    /// Empties the table after a stall. Returns the retried challenges with their next deadlines,
    /// to be issued with new nonces.
    pub(crate) fn drain_retried(&mut self) -> impl Iterator<Item = (Challenge, Instant)> + use<> {
        std::mem::take(self)
            .entries
            .into_values()
            .filter(|entry| entry.attempt_count.is_some())
            .map(|entry| (entry.challenge, entry.deadline))
    }

    /// Number of indirect probes that this node is running for other nodes.
    pub(crate) fn relay_count(&self) -> usize {
        let is_relay =
            |entry: &&ChallengeEntry| matches!(entry.challenge.purpose, ChallengePurpose::Relay(_));
        self.entries.values().filter(is_relay).count()
    }

    /// Number of outstanding challenges whose purpose is the same variant as `purpose`.
    pub(crate) fn count_with_purpose(&self, purpose: &ChallengePurpose) -> usize {
        let mut purpose_counts = self.purpose_counts.iter();
        purpose_counts
            .find(|(variant, _)| *variant == discriminant(purpose))
            .map_or(0, |(_, count)| *count)
    }

    fn insert_deadline(&mut self, deadline: Instant, nonce: u32) {
        let (Ok(index) | Err(index)) = self.deadlines.binary_search(&(deadline, nonce));
        self.deadlines.insert(index, (deadline, nonce));
    }

    /// The counter for the variant of `purpose`, which is created on first use.
    fn purpose_count_mut(&mut self, purpose: &ChallengePurpose) -> &mut usize {
        let variant = discriminant(purpose);
        let position = self
            .purpose_counts
            .iter()
            .position(|(counted_variant, _)| *counted_variant == variant);
        let index = match position {
            Some(index) => index,
            None => {
                self.purpose_counts.push((variant, 0));
                self.purpose_counts.len() - 1
            }
        };
        &mut self.purpose_counts[index].1
    }

    /// When to call [`poll_event`](Self::poll_event) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.front().map(|(deadline, _)| *deadline)
    }

    /// Returns the next ping or expiry that is due.
    pub(crate) fn poll_event(
        &mut self,
        now: Instant,
        probe_timeout: Duration,
    ) -> Option<ChallengeEvent> {
        let &(due_at, nonce) = self.deadlines.front()?;
        if due_at > now {
            return None;
        }

        let attempt = match self.entries.get(&nonce.into())?.attempt_count {
            Some(sent_count) if sent_count < PING_ATTEMPTS_MAX => sent_count + 1,
            // A challenge expires if it is not retried, or has used up its attempts.
            _ => return self.remove(nonce).map(ChallengeEvent::Expired),
        };

        let entry = self.entries.get_mut(&nonce.into())?;
        entry.attempt_count = Some(attempt);
        let deadline = now + probe_timeout / PINGS_PER_PROBE_TIMEOUT;
        entry.deadline = deadline;

        // A relayed ack says nothing about the direct path, which a push/pull needs too.
        let must_be_direct = matches!(
            entry.challenge.purpose,
            ChallengePurpose::PushPull | ChallengePurpose::PathRecheck
        );
        let ping = ChallengeEvent::Ping {
            nonce,
            name: entry.challenge.name.clone(),
            addr: entry.challenge.addr,
            is_indirect: attempt == INDIRECT_PING_ATTEMPT && !must_be_direct,
        };
        self.deadlines.pop_front();
        self.insert_deadline(deadline, nonce);
        Some(ping)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const PROBE_TIMEOUT: Duration = Duration::from_millis(600);
    const NONCE_HINT: u32 = 7;

    fn new_challenge(purpose: ChallengePurpose) -> Challenge {
        let name = "n2".into();
        let addr = ([10, 0, 0, 2], 7946).into();
        Challenge {
            purpose,
            name,
            addr,
        }
    }

    /// Advances time until the table is empty. Returns each event with the milliseconds since
    /// `start`.
    fn run_until_empty(table: &mut ChallengeTable, start: Instant) -> Vec<(u128, &'static str)> {
        let mut events = Vec::new();
        while let Some(now) = table.poll_timeout() {
            let event_name = match table.poll_event(now, PROBE_TIMEOUT).unwrap() {
                ChallengeEvent::Ping {
                    is_indirect: true, ..
                } => "indirect",
                ChallengeEvent::Ping { .. } => "ping",
                ChallengeEvent::Expired(_) => "expired",
            };
            events.push(((now - start).as_millis(), event_name));
        }
        events
    }

    #[test]
    fn retried_challenge_pings_five_times_then_expires() {
        let now = Instant::now();
        let mut table = ChallengeTable::default();
        table.insert(
            NONCE_HINT,
            new_challenge(ChallengePurpose::VerifyMember),
            PingSchedule::Retried { start: now },
        );
        let expected = [
            (0, "ping"),
            (200, "ping"),
            (400, "indirect"),
            (600, "ping"),
            (800, "ping"),
            (1000, "expired"),
        ];
        assert_eq!(run_until_empty(&mut table, now), expected);
        assert_eq!(table.count_with_purpose(&ChallengePurpose::VerifyMember), 0);
    }

    #[test]
    fn purpose_at_capacity_does_not_block_other_purposes() {
        let now = Instant::now();
        let mut table = ChallengeTable::default();
        let once = PingSchedule::Once { expiry: now };
        // Every insertion passes the same hint, so the table has to resolve the collisions.
        let nonces = (0..1000).filter_map(|_| {
            table.insert(NONCE_HINT, new_challenge(ChallengePurpose::Reconnect), once)
        });
        assert_eq!(
            nonces.collect::<BTreeSet<_>>().len(),
            CHALLENGES_PER_PURPOSE_MAX
        );
        let nonce = table
            .insert(NONCE_HINT, new_challenge(ChallengePurpose::Probe), once)
            .unwrap();
        assert!(matches!(
            table.remove(nonce).unwrap().purpose,
            ChallengePurpose::Probe
        ));
        assert!(table.remove(nonce).is_none());
    }

    #[test]
    fn stall_invalidates_all_nonces_and_returns_retried_challenges() {
        let now = Instant::now();
        let mut table = ChallengeTable::default();
        let probe_nonce = 1;
        let conflict_nonce = 2;
        table.insert(
            probe_nonce,
            new_challenge(ChallengePurpose::Probe),
            PingSchedule::Once { expiry: now },
        );
        table.insert(
            conflict_nonce,
            new_challenge(ChallengePurpose::NameConflict),
            PingSchedule::Retried { start: now },
        );
        let purposes: Vec<_> = table
            .drain_retried()
            .map(|(challenge, _)| challenge.purpose)
            .collect();
        assert!(matches!(purposes[..], [ChallengePurpose::NameConflict]));
        assert!(table.get(probe_nonce).is_none() && table.poll_timeout().is_none());
    }
}
