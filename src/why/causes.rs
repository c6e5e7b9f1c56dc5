//! The decision table that derives a [`Verdict`] from facts by elimination.
//!
//! Each [`Row`] lists a cause, the facts that the cause requires, and the facts that contradict it. All other facts are
//! irrelevant to the row. In addition, the highest-ranking dominant fact (`DOMINANT_FACTS`) rules out every cause that does not require
//! it.

use std::net::{IpAddr, SocketAddr};

use super::NodeReport;
use super::facts::Fact::{self, *};
use super::facts::Facts;
use crate::gossip::diagnostics::journal::Observation;
use crate::why::LastRun;

/// The diagnosed cause of a member's current or most recent problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No member has recorded a problem.
    Healthy,
    /// The node left gracefully.
    Left,
    /// The node was removed with `force-leave`, on the given member if known.
    Removed(Option<String>),
    /// The node moved from the first address to the second.
    AddressChanged(SocketAddr, SocketAddr),
    /// Agents at both addresses use the node's name.
    NameConflict(SocketAddr, SocketAddr),
    /// The given member has taken over the node's address.
    AddressReused(String),
    /// The given member uses the node's address at the same time.
    AddressConflict(String),
    /// The node is alive, but its packets come from this address instead of the advertised one.
    AddressMismatch(IpAddr),
    /// The node sends packets but receives none.
    InboundBlocked,
    /// The node uses a different encryption key or label.
    KeyMismatch,
    /// The node's agent rejects the other members.
    RejectsPeers,
    /// The host is up, but nothing listens on the port.
    AgentStopped,
    /// The agent reports that it restarted, and how its previous run ended.
    Restarted(LastRun),
    /// The agent reports that its host rebooted, and how its previous run ended.
    Rebooted(LastRun),
    /// Something other than the node responds at its address.
    ForeignService,
    /// The host accepts connections, but the agent does not respond.
    Unresponsive,
    /// The host or its network is down.
    Unreachable {
        /// Number of other members that were unreachable at the same time.
        together: u32,
        /// What the node itself reports.
        own: Witness,
    },
    /// The node knows no other members.
    NoPeers,
    /// These members could reach almost no others.
    MostlyIsolated(Vec<String>),
    /// These members get no responses at all. The flag is set if they still receive pings.
    Isolated(Vec<String>, bool),
    /// Only these members had trouble reaching the node. They had trouble with most others too or, if the flag is set, stalled.
    FaultyObserver(Vec<String>, bool),
    /// The agent stalled for this many milliseconds.
    Stalled(u32),
    /// The node receives only replies to its own traffic.
    RepliesOnly,
    /// Only TCP works. Holds whether the node's own packets arrive, if known.
    UdpBlocked(Option<bool>),
    /// Only UDP works.
    TcpBlocked,
    /// Only small packets arrive.
    LargePacketsDropped,
    /// Some packets are lost.
    PacketLoss,
    /// The node responds late.
    HighLatency,
    /// Packets between the node and these members are lost. Holds whether the node's own packets arrive, if known.
    BrokenPath(Vec<String>, Option<bool>),
    /// The given member reported the failure, and no member has evidence of the cause.
    Unconfirmed(String),
    /// The evidence fits several causes.
    Either(Vec<Self>),
    /// Some packets were lost, but too few to identify a pattern.
    TooEarly,
    /// The agent was running, but connections to it were refused.
    ConnectionsRefused,
    /// The node had trouble reaching most members, but no member had trouble reaching the node.
    PeersFailing,
    /// The evidence fits no cause.
    Inconclusive,
}

/// What an unreachable node reports about itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Witness {
    /// No report.
    Silent,
    /// The agent was running the whole time.
    Ran,
    /// The agent was running and received no responses.
    Unanswered,
    /// No report, and the only other member cannot tell whose network failed.
    OneOfTwo,
    /// No report, and other members were unreachable at the same time.
    OneOfSeveral,
}

/// A cause, and the facts for and against it.
struct Row {
    cause: fn(&Facts<'_>) -> Verdict,
    must: &'static [Fact],
    cant: &'static [Fact],
}

impl Row {
    /// Whether all facts allow this cause.
    fn fits(&self, facts: &Facts<'_>) -> bool {
        let outweighed = facts
            .weightiest()
            .is_some_and(|it| !self.must.contains(&it));
        let is_seen = |fact: &Fact| facts.has(*fact);
        !outweighed && self.must.iter().all(is_seen) && !self.cant.iter().any(is_seen)
    }
}

const fn row(
    cause: fn(&Facts<'_>) -> Verdict,
    must: &'static [Fact],
    cant: &'static [Fact],
) -> Row {
    Row { cause, must, cant }
}

/// All causes.
#[rustfmt::skip]
const TABLE: &[Row] = &[
    //  cause                             required facts                         contradicting facts
    // The reporting members are the ones with the problem.
    row(tellers_alone,                    &[TellersAlone],                       &[]),
    row(|_| Verdict::NoPeers,             &[NobodyElse],                         &[]),
    row(accusers,                         &[Accused],                            &[]),
    row(most_gone,                        &[MostGone],                           &[]),
    // An operator action, or a different node at the address.
    row(|_| Verdict::KeyMismatch,         &[OtherKey],                           &[]),
    row(|_| Verdict::Left,                &[Left],                               &[]),
    row(removed,                          &[Removed],                            &[]),
    row(name_shared,                      &[Claimed],                            &[]),
    row(moved,                            &[Moved],                              &[]),
    row(address_taken,                    &[Mistaken],                           &[Alternates]),
    row(address_shared,                   &[Mistaken, Alternates],               &[]),
    row(elsewhere,                        &[Elsewhere],                          &[]),
    // The node reports the cause itself.
    row(rebooted,                         &[Rebooted],                           &[]),
    row(restarted,                        &[Restarted],                          &[]),
    row(held_up,                          &[HeldUp],                             &[]),
    // The node did not respond.
    row(|_| Verdict::InboundBlocked,      &[Heard],                              &[]),
    row(|_| Verdict::Inconclusive,        &[Waking],                             &[]),
    row(|_| Verdict::AgentStopped,        &[Refused],                            &[Heard, Waking, Ran]),
    row(|_| Verdict::ConnectionsRefused,  &[Refused, Ran],                       &[Waking]),
    row(|_| Verdict::ForeignService,      &[Closed],                             &[Heard]),
    row(|_| Verdict::RejectsPeers,        &[Refuses],                            &[]),
    row(|_| Verdict::Unresponsive,        &[Mute],                               &[Heard, Waking, Unconnected, SmallArrive]),
    row(|_| Verdict::Unresponsive,        &[Mute, LongGone],                     &[Heard, Waking, Unconnected]),
    row(unreachable,                      &[Unconnected],                        &[Heard, Waking, Mute, TellersCutOff, Early, SmallArrive]),
    row(unreachable,                      &[Unconnected, LongGone],              &[Heard, Waking, Mute, TellersCutOff]),
    row(cut_off,                          &[Unconnected, TellersCutOff],         &[Heard, Waking, Early]),
    row(|_| Verdict::PacketLoss,          &[Back, SmallLost, SmallArrive],       &[Refused]),
    row(|_| Verdict::PacketLoss,          &[Gone, SmallLost, SmallArrive],       &[Refused, Heard, LongGone]),
    row(|_| Verdict::PacketLoss,          &[Mute, Unconnected],                  &[SmallArrive, Heard]),
    // The node responds, but connectivity is degraded.
    row(|_| Verdict::RepliesOnly,         &[Present, Often, NoStreams, Content], &[]),
    row(no_udp,                           &[Present, TcpOnly],                   &[SmallArrive]),
    row(detour,                           &[Present, Relayed],                   &[SmallArrive, Content]),
    row(|_| Verdict::LargePacketsDropped, &[Present, LargeLost],                 &[Silent, LargeArrive]),
    row(|_| Verdict::TcpBlocked,          &[Present, NoStreams],                 &[SmallLost, LargeLost]),
    row(|_| Verdict::PacketLoss,          &[Present, Often, SmallArrive],        &[Stuck, Delayed, Content]),
    row(|_| Verdict::TooEarly,            &[Present, SmallLost],                 &[Often, NoStreams, LargeLost, Refused, Delayed]),
    row(|_| Verdict::TooEarly,            &[Present, Often],                     &[SmallArrive, TcpOnly, Relayed, Delayed]),
    row(|_| Verdict::TooEarly,            &[Gone, Early, Unconnected],           &[Heard, Waking]),
    row(|_| Verdict::PacketLoss,          &[Present, SmallLost, SmallArrive, LargeLost], &[Stuck, Delayed]),
    row(|_| Verdict::HighLatency,         &[Present, Late],                      &[SmallLost, Delayed, LargeLost, NoStreams, Refused]),
    row(held_up,                          &[Present, Delayed],                   &[TcpOnly, Relayed, LargeLost, NoStreams]),
];

/// Diagnoses the current or most recent problem of the named member.
pub(crate) fn judge(name: &str, accounts: &[NodeReport]) -> Verdict {
    let facts = Facts::new(name, accounts);
    let mut left: Vec<Verdict> = Vec::new();
    for row in TABLE.iter().filter(|row| row.fits(&facts)) {
        let verdict = (row.cause)(&facts);
        if !left.contains(&verdict) {
            left.push(verdict);
        }
    }
    match left.pop() {
        None => no_cause(&facts),
        Some(one) if left.is_empty() => one,
        Some(last) => {
            left.push(last);
            Verdict::Either(left)
        }
    }
}

fn tellers_alone(facts: &Facts<'_>) -> Verdict {
    let who = facts.accounts.iter().map(|it| it.from.clone()).collect();
    let mut unanswered = facts.accounts.iter().filter_map(|it| it.run.unanswered);
    Verdict::Isolated(who, unanswered.any(|(_, is_heard)| is_heard))
}

fn accusers(facts: &Facts<'_>) -> Verdict {
    let who = facts.tellers(|it| facts.is_witness(it));
    let held_up = facts
        .accounts
        .iter()
        .any(|it| it.run.held_up > 0 && who.contains(&it.from));
    Verdict::FaultyObserver(who, held_up)
}

fn removed(facts: &Facts<'_>) -> Verdict {
    let mut here = facts
        .remarks()
        .filter(|it| it.1.note == Observation::RemovedLocally);
    Verdict::Removed(here.next().map(|(account, _)| account.from.clone()))
}

/// Returns the verdict for the first remark that yields one.
fn by_remark(
    facts: &Facts<'_>,
    verdict: impl Fn(&NodeReport, &Observation) -> Option<Verdict>,
) -> Verdict {
    let mut remarks = facts.remarks();
    let found = remarks.find_map(|(account, remark)| verdict(account, &remark.note));
    found.unwrap_or(Verdict::Inconclusive)
}

fn name_shared(facts: &Facts<'_>) -> Verdict {
    by_remark(facts, |_, note| match note {
        Observation::NameConflict(both) => Some(Verdict::NameConflict(both.0, both.1)),
        _ => None,
    })
}

fn moved(facts: &Facts<'_>) -> Verdict {
    by_remark(facts, |_, note| match note {
        Observation::AddressChanged(both) => Some(Verdict::AddressChanged(both.0, both.1)),
        _ => None,
    })
}

fn address_taken(facts: &Facts<'_>) -> Verdict {
    by_remark(facts, |account, note| {
        let is_it = *note == Observation::MisdirectedPing && account.from != facts.name;
        is_it.then(|| Verdict::AddressReused(account.from.clone()))
    })
}

fn address_shared(facts: &Facts<'_>) -> Verdict {
    match address_taken(facts) {
        Verdict::AddressReused(by) => Verdict::AddressConflict(by),
        other => other,
    }
}

fn elsewhere(facts: &Facts<'_>) -> Verdict {
    let heard = facts.heard();
    heard.map_or(Verdict::Inconclusive, |(ip, _)| {
        Verdict::AddressMismatch(ip)
    })
}

fn rebooted(facts: &Facts<'_>) -> Verdict {
    Verdict::Rebooted(facts.last_run())
}

fn restarted(facts: &Facts<'_>) -> Verdict {
    Verdict::Restarted(facts.last_run())
}

fn held_up(facts: &Facts<'_>) -> Verdict {
    Verdict::Stalled(facts.delay().unwrap_or_default())
}

fn unreachable(facts: &Facts<'_>) -> Verdict {
    let together = facts.accounts.iter().filter(|it| it.from != facts.name);
    let together = together.map(|account| account.others_degraded).max();
    let together = together.unwrap_or_default();
    Verdict::Unreachable {
        together,
        own: match (facts.has(Ran), facts.has(Unanswered)) {
            _ if is_one_of_two(facts) => Witness::OneOfTwo,
            (false, _) if together > 0 => Witness::OneOfSeveral,
            (false, _) => Witness::Silent,
            (true, false) => Witness::Ran,
            (true, true) => Witness::Unanswered,
        },
    }
}

fn is_one_of_two(facts: &Facts<'_>) -> bool {
    matches!(facts.accounts, [it] if it.from != facts.name && it.others == 0)
}

fn cut_off(facts: &Facts<'_>) -> Verdict {
    Verdict::MostlyIsolated(facts.tellers(|it| facts.is_witness(it)))
}

fn most_gone(facts: &Facts<'_>) -> Verdict {
    let who = facts.accounts.iter().map(|it| it.from.clone());
    Verdict::MostlyIsolated(who.collect())
}

fn no_udp(facts: &Facts<'_>) -> Verdict {
    Verdict::UdpBlocked(facts.hears())
}

fn detour(facts: &Facts<'_>) -> Verdict {
    Verdict::BrokenPath(facts.detour(), facts.hears())
}

fn no_cause(facts: &Facts<'_>) -> Verdict {
    let said_by = facts.remarks().find_map(|(_, remark)| match &remark.note {
        Observation::Suspected(from, _) | Observation::Failed(Some(from)) => Some(from.to_string()),
        _ => None,
    });
    let has_witness = !facts.tellers(|it| facts.is_witness(it)).is_empty();
    match said_by {
        Some(from) if !has_witness => Verdict::Unconfirmed(from),
        _ if facts.has(Gone) || has_witness => Verdict::Inconclusive,
        _ if facts.own().is_some_and(NodeReport::is_troubled) => Verdict::PeersFailing,
        _ => Verdict::Healthy,
    }
}

#[cfg(test)]
mod tests;
