//! The table of outstanding challenges: every UDP ping of this node that still awaits its ack.
//!
//! A *challenge* is a ping that names its receiver and uses a random nonce as its sequence number. An ack with that nonce proves that
//! a node of that name received the ping at that address. The table corresponds to memberlist's `ackHandlers`, and the technique to
//! QUIC's path validation (RFC 9000, section 8.2). As in QUIC, the ack may come from any address, because it may be relayed or pass
//! through NAT.
//!
//! The table applies the same rules to every [`Goal`]:
//!
//! - **Nonces** come from the operating system, through [`Context::challenge`](super::context::Context::challenge).
//! - **Retries.** If silence leads to a decision, the ping is [retried](Schedule::Retried). Otherwise it is sent
//!   [once](Schedule::Once), and the component that sent it tries again on its own schedule.
//! - **Capacity.** Each goal has [`CHALLENGES_PER_GOAL`] slots, so a flood of one kind of message cannot block the others.
//! - **Stalls.** An ack that waited in the socket while this node was suspended does not prove who owns the address now. After a
//!   stall, [all nonces are void](Challenges::take_all), and retried challenges start over.
//!
//! Invariant: `deadlines` and `counts` describe exactly the entries of `entries`.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::model::NodeName;

/// Maximum number of outstanding challenges with the same goal.
pub(crate) const CHALLENGES_PER_GOAL: usize = 256;
/// Pings of a retried challenge. At 20% packet loss, one in 200 live nodes answers none of them.
pub(crate) const ATTEMPTS: u32 = 5;
/// The attempt that is also sent through other members, as an indirect probe is.
const INDIRECT_ATTEMPT: u32 = 3;
/// Number of attempts within one `probe_timeout`.
const ATTEMPTS_PER_TIMEOUT: u32 = 3;

/// What a challenge is meant to find out. The goal determines which component handles the result.
#[derive(Debug)]
pub(crate) enum Goal {
    /// Whether a member is alive, for the [failure detector](super::failure_detector::probe).
    Probe,
    /// Whether a member is alive, on behalf of another node (an indirect probe).
    Relay(Requester),
    /// Which implementation a member runs. The ping carries a [greeting](super::join::greeting).
    Greeting,
    /// Whether a departed member can be [joined again](super::join::reconnect).
    Reconnect,
    /// Whether a member is alive, regardless of what other nodes claim.
    Liveness,
    /// Whether a member that failed without ever answering is really back.
    Return(PendingClaim),
    /// Whether a member still answers at its known address, although it is claimed to have moved.
    OldAddress(PendingClaim),
    /// Whether a member that is silent at its known address answers at the claimed one.
    NewAddress(PendingClaim),
    /// Whether a member is still at its address, before a push/pull with that member.
    PushPull,
    /// Whether another node really uses this node's name.
    Rival,
}

/// The node that asked for an indirect probe.
#[derive(Debug)]
pub(crate) struct Requester {
    pub(crate) addr: SocketAddr,
    /// The sequence number that the requester expects in the ack or nack.
    pub(crate) sequence: u32,
    /// Whether the requester expects a nack if the target does not answer.
    pub(crate) wants_nack: bool,
    /// Whether the requester is a serfling member, which gets this node's digest with the ack.
    pub(crate) wants_digest: bool,
}

/// An alive message that is applied only if a challenge confirms it.
#[derive(Debug)]
pub(crate) struct PendingClaim {
    pub(crate) incarnation: u32,
    /// The address in the message.
    pub(crate) addr: SocketAddr,
    /// The encoded message.
    pub(crate) message: Vec<u8>,
}

/// A question to the node with this name at this address.
#[derive(Debug)]
pub(crate) struct Challenge {
    pub(crate) goal: Goal,
    pub(crate) name: NodeName,
    pub(crate) addr: SocketAddr,
}

/// When the pings of a challenge are sent.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Schedule {
    /// The caller sends one ping now. The challenge expires at `until`.
    Once { until: Instant },
    /// The table requests up to [`ATTEMPTS`] pings, starting at `from`.
    Retried { from: Instant },
}

/// What the owner of the table has to do at a deadline.
#[derive(Debug)]
pub(crate) enum Due {
    /// Send a ping with this nonce, and through other members too if `indirect` is set.
    Ping {
        nonce: u32,
        name: NodeName,
        addr: SocketAddr,
        indirect: bool,
    },
    /// Handle a challenge that was not answered.
    Expired(Challenge),
}

#[derive(Debug)]
struct Entry {
    challenge: Challenge,
    deadline: Instant,
    /// Number of pings so far; `None` if the challenge is not retried.
    attempts: Option<u32>,
}

/// The outstanding challenges, by nonce.
#[derive(Debug, Default)]
pub(crate) struct Challenges {
    entries: BTreeMap<u32, Entry>,
    deadlines: BTreeSet<(Instant, u32)>,
    counts: Vec<(Discriminant<Goal>, usize)>,
}

impl Challenges {
    /// Adds a challenge under the nonce `random`, or under the next free one. Returns the nonce, or `None` if the goal has no free slot.
    pub(crate) fn insert(
        &mut self,
        random: u32,
        challenge: Challenge,
        schedule: Schedule,
    ) -> Option<u32> {
        let count = self.count_mut(&challenge.goal);
        if *count >= CHALLENGES_PER_GOAL {
            return None;
        }
        *count += 1;
        let mut nonce = random;
        while self.entries.contains_key(&nonce) {
            nonce = nonce.wrapping_add(1);
        }
        let (deadline, attempts) = match schedule {
            Schedule::Once { until } => (until, None),
            Schedule::Retried { from } => (from, Some(0)),
        };
        self.deadlines.insert((deadline, nonce));
        let entry = Entry {
            challenge,
            deadline,
            attempts,
        };
        self.entries.insert(nonce, entry);
        Some(nonce)
    }

    /// The challenge with this nonce.
    pub(crate) fn get(&self, nonce: u32) -> Option<&Challenge> {
        self.entries.get(&nonce).map(|entry| &entry.challenge)
    }

    /// Removes and returns the challenge with this nonce.
    pub(crate) fn take(&mut self, nonce: u32) -> Option<Challenge> {
        let entry = self.entries.remove(&nonce)?;
        self.deadlines.remove(&(entry.deadline, nonce));
        *self.count_mut(&entry.challenge.goal) -= 1;
        Some(entry.challenge)
    }

    /// Finds a challenge with the same kind of goal to the node of this name.
    pub(crate) fn find_mut(&mut self, goal: &Goal, name: &str) -> Option<&mut Challenge> {
        let mut challenges = self.entries.values_mut().map(|entry| &mut entry.challenge);
        challenges
            .find(|other| discriminant(&other.goal) == discriminant(goal) && *other.name == *name)
    }

    /// Cancels the challenges that match. `matches` also gets the start time of a challenge whose first ping is still to be sent.
    pub(crate) fn cancel(&mut self, matches: impl Fn(&Goal, Option<Instant>) -> bool) {
        let start = |entry: &Entry| (entry.attempts == Some(0)).then_some(entry.deadline);
        let entries = self.entries.iter();
        let matching = entries.filter(|(_, entry)| matches(&entry.challenge.goal, start(entry)));
        for nonce in matching.map(|(nonce, _)| *nonce).collect::<Vec<_>>() {
            self.take(nonce);
        }
    }

    /// Empties the table after a stall. Returns the retried challenges with their next deadlines, to be issued with new nonces.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = (Challenge, Instant)> + use<> {
        let entries = std::mem::take(self).entries.into_values();
        entries.filter_map(|entry| entry.attempts.map(|_| (entry.challenge, entry.deadline)))
    }

    /// Number of indirect probes that this node is running for other nodes.
    pub(crate) fn relays(&self) -> usize {
        let is_relay = |entry: &&Entry| matches!(entry.challenge.goal, Goal::Relay(_));
        self.entries.values().filter(is_relay).count()
    }

    /// Number of outstanding challenges with the same kind of goal.
    pub(crate) fn count(&self, goal: &Goal) -> usize {
        let mut counts = self.counts.iter();
        let found = counts.find(|(kind, _)| *kind == discriminant(goal));
        found.map_or(0, |(_, count)| *count)
    }

    fn count_mut(&mut self, goal: &Goal) -> &mut usize {
        let kind = discriminant(goal);
        let found = self.counts.iter().position(|(other, _)| *other == kind);
        let index = found.unwrap_or_else(|| {
            self.counts.push((kind, 0));
            self.counts.len() - 1
        });
        &mut self.counts[index].1
    }

    /// When to call [`poll_due`](Self::poll_due) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the next ping or expiry that is due.
    pub(crate) fn poll_due(&mut self, now: Instant, probe_timeout: Duration) -> Option<Due> {
        let &(_, nonce) = self.deadlines.first().filter(|(at, _)| *at <= now)?;
        let attempt = self.entries.get(&nonce)?.attempts.map(|sent| sent + 1);
        let Some(attempt) = attempt.filter(|attempt| *attempt <= ATTEMPTS) else {
            return self.take(nonce).map(Due::Expired);
        };
        let entry = self.entries.get_mut(&nonce)?;
        entry.attempts = Some(attempt);
        entry.deadline = now + probe_timeout / ATTEMPTS_PER_TIMEOUT;
        self.deadlines.pop_first();
        self.deadlines.insert((entry.deadline, nonce));
        // A relayed ack does not show that this node can open a stream to the target.
        let needs_stream = matches!(entry.challenge.goal, Goal::PushPull);
        Some(Due::Ping {
            nonce,
            name: entry.challenge.name.clone(),
            addr: entry.challenge.addr,
            indirect: attempt == INDIRECT_ATTEMPT && !needs_stream,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(600);

    fn challenge(goal: Goal) -> Challenge {
        let (name, addr) = ("n2".into(), ([10, 0, 0, 2], 7946).into());
        Challenge { goal, name, addr }
    }

    /// Runs the table until it is empty. Returns what was due, with the milliseconds since `start`.
    fn run(table: &mut Challenges, start: Instant) -> Vec<(u128, &'static str)> {
        let mut steps = Vec::new();
        while let Some(now) = table.poll_timeout() {
            let step = match table.poll_due(now, TIMEOUT).unwrap() {
                Due::Ping { indirect: true, .. } => "indirect",
                Due::Ping { .. } => "ping",
                Due::Expired(_) => "expired",
            };
            steps.push(((now - start).as_millis(), step));
        }
        steps
    }

    #[test]
    fn retried_challenge_pings_five_times_then_expires() {
        let (now, mut table) = (Instant::now(), Challenges::default());
        table.insert(
            7,
            challenge(Goal::Liveness),
            Schedule::Retried { from: now },
        );
        let expected = [
            (0, "ping"),
            (200, "ping"),
            (400, "indirect"),
            (600, "ping"),
            (800, "ping"),
            (1000, "expired"),
        ];
        assert_eq!(run(&mut table, now), expected);
        assert_eq!(table.count(&Goal::Liveness), 0);
    }

    #[test]
    fn full_goal_leaves_room_for_other_goals() {
        let (now, mut table) = (Instant::now(), Challenges::default());
        let once = Schedule::Once { until: now };
        let nonces = (0..1000).filter_map(|_| table.insert(7, challenge(Goal::Reconnect), once));
        assert_eq!(nonces.collect::<BTreeSet<_>>().len(), CHALLENGES_PER_GOAL);
        let nonce = table.insert(7, challenge(Goal::Probe), once).unwrap();
        assert!(matches!(table.take(nonce).unwrap().goal, Goal::Probe));
        assert!(table.take(nonce).is_none());
    }

    #[test]
    fn stall_voids_all_nonces_and_returns_retried_challenges() {
        let (now, mut table) = (Instant::now(), Challenges::default());
        table.insert(1, challenge(Goal::Probe), Schedule::Once { until: now });
        table.insert(2, challenge(Goal::Rival), Schedule::Retried { from: now });
        let goals: Vec<_> = table.take_all().map(|(it, _)| it.goal).collect();
        assert!(matches!(goals[..], [Goal::Rival]));
        assert!(table.get(1).is_none() && table.poll_timeout().is_none());
    }
}
