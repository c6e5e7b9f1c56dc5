//! The table of causes and facts, and the [`Verdict`] by elimination.
//!
//! Each [`Row`] names a cause, the facts that must have been seen for it, and those that contradict it. All other facts may be. A fact
//! that outweighs others (`WEIGHTY`) also contradicts every cause that does not require it.

use std::net::{IpAddr, SocketAddr};

use super::Account;
use super::facts::Fact::{self, *};
use super::facts::Facts;
use crate::gossip::diagnostics::journal::Note;
use crate::serf::snapshot::LastRun;

/// Why a member is or was in trouble.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// No member remembers any trouble.
    Fine,
    /// It left by itself.
    Left,
    /// It was removed by a command, at this member if that is known.
    Removed(Option<String>),
    /// It has another address.
    Moved(SocketAddr, SocketAddr),
    /// Nodes at both addresses have its name.
    NameShared(SocketAddr, SocketAddr),
    /// This member has its address.
    AddressTaken(String),
    /// This member has its address too, and packets reach now one, now the other.
    AddressShared(String),
    /// It lives, but its packets come from this address instead of the one that it announces.
    Elsewhere(IpAddr),
    /// Its packets arrive, but it gets none.
    Deaf,
    /// Its key or label is another.
    OtherKey,
    /// Its agent refuses the other members.
    Refuses,
    /// Its machine runs, but no program listens.
    Ended,
    /// Its agent has started anew, as it says, and its last run ended so.
    Restarted(LastRun),
    /// Its machine has booted, as it says, and the agent's last run ended so.
    Rebooted(LastRun),
    /// Something else answers at its address.
    Stranger,
    /// Its machine accepts connections, and its agent does not answer.
    Hangs,
    /// Its machine or its network is down.
    Unreachable {
        /// So many other members were silent at the same time.
        together: u32,
        /// What it says itself.
        own: Witness,
    },
    /// It knows no other member.
    Alone,
    /// These members reached hardly any other.
    CutOff(Vec<String>),
    /// Nobody answers these members. Tells whether pings reach them.
    Unanswered(Vec<String>, bool),
    /// These members had trouble with most others too, or were held up if that is set. No other member had any with this one.
    Accuser(Vec<String>, bool),
    /// Its agent was held up for so many milliseconds.
    HeldUp(u32),
    /// Only answers reach it.
    AnswersOnly,
    /// Only TCP gets through. `Some` tells whether packets from it arrive.
    NoUdp(Option<bool>),
    /// Only UDP gets through.
    NoTcp,
    /// Only small packets get through.
    SmallOnly,
    /// Some packets get lost.
    Lossy,
    /// It answers late.
    Slow,
    /// Packets between it and these members get lost. `Some` tells whether those from it arrive.
    Detour(Vec<String>, Option<bool>),
    /// Only this member said so, and can't tell why.
    Hearsay(String),
    /// One of these.
    Either(Vec<Self>),
    /// Some packets got lost, and it is too early to say which.
    Early,
    /// Its agent ran, but connections to it were refused.
    Rejected,
    /// It had trouble with most others, and no other member had any with it.
    Others,
    /// The evidence fits no cause.
    Unclear,
}

/// What a member that was silent says itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Witness {
    /// Nothing.
    Silent,
    /// It ran all the time.
    Ran,
    /// It ran, and nobody answered it.
    Unanswered,
    /// Nothing, and the only other member can't tell whose network it is.
    OneOfTwo,
    /// Nothing, and others were silent at the same time.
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
    //  cause                must have been seen                  can't have been seen
    // Whoever tells has the trouble.
    row(tellers_alone,       &[TellersAlone],                     &[]),
    row(|_| Verdict::Alone,  &[NobodyElse],                       &[]),
    row(accusers,            &[Accused],                          &[]),
    row(most_gone,           &[MostGone],                         &[]),
    // Somebody did it, or somebody else is there.
    row(|_| Verdict::OtherKey, &[OtherKey],                       &[]),
    row(|_| Verdict::Left,   &[Left],                             &[]),
    row(removed,             &[Removed],                          &[]),
    row(name_shared,         &[Claimed],                          &[]),
    row(moved,               &[Moved],                            &[]),
    row(address_taken,       &[Mistaken],                         &[Alternates]),
    row(address_shared,      &[Mistaken, Alternates],             &[]),
    row(elsewhere,           &[Elsewhere],                        &[]),
    // It says so itself.
    row(rebooted,            &[Rebooted],                         &[]),
    row(restarted,           &[Restarted],                        &[]),
    row(held_up,             &[HeldUp],                           &[]),
    // It was silent.
    row(|_| Verdict::Deaf,   &[Heard],                            &[]),
    row(|_| Verdict::Unclear, &[Waking],                          &[]),
    row(|_| Verdict::Ended,  &[Refused],                          &[Heard, Waking, Ran]),
    row(|_| Verdict::Rejected, &[Refused, Ran],                   &[Waking]),
    row(|_| Verdict::Stranger, &[Closed],                         &[Heard]),
    row(|_| Verdict::Refuses, &[Refuses],                         &[]),
    row(|_| Verdict::Hangs,  &[Mute],                             &[Heard, Waking, Unconnected, SmallArrive]),
    row(|_| Verdict::Hangs,  &[Mute, LongGone],                   &[Heard, Waking, Unconnected]),
    row(unreachable,         &[Unconnected],                      &[Heard, Waking, Mute, TellersCutOff, Early, SmallArrive]),
    row(unreachable,         &[Unconnected, LongGone],            &[Heard, Waking, Mute, TellersCutOff]),
    row(cut_off,             &[Unconnected, TellersCutOff],       &[Heard, Waking, Early]),
    row(|_| Verdict::Lossy,  &[Back, SmallLost, SmallArrive],     &[Refused]),
    row(|_| Verdict::Lossy,  &[Gone, SmallLost, SmallArrive],     &[Refused, Heard, LongGone]),
    row(|_| Verdict::Lossy,  &[Mute, Unconnected],                &[SmallArrive, Heard]),
    // It answers, but not as it should.
    row(|_| Verdict::AnswersOnly, &[Present, Often, NoStreams, Content], &[]),
    row(no_udp,              &[Present, TcpOnly],                 &[SmallArrive]),
    row(detour,              &[Present, Relayed],                 &[SmallArrive, Content]),
    row(|_| Verdict::SmallOnly, &[Present, LargeLost],            &[Silent, LargeArrive]),
    row(|_| Verdict::NoTcp,  &[Present, NoStreams],               &[SmallLost, LargeLost]),
    row(|_| Verdict::Lossy,  &[Present, Often, SmallArrive],      &[Stuck, Delayed, Content]),
    row(|_| Verdict::Early,  &[Present, SmallLost],               &[Often, NoStreams, LargeLost, Refused, Delayed]),
    row(|_| Verdict::Early,  &[Present, Often],                   &[SmallArrive, TcpOnly, Relayed, Delayed]),
    row(|_| Verdict::Early,  &[Gone, Early, Unconnected],         &[Heard, Waking]),
    row(|_| Verdict::Lossy,  &[Present, SmallLost, SmallArrive, LargeLost], &[Stuck, Delayed]),
    row(|_| Verdict::Slow,   &[Present, Late],                    &[SmallLost, Delayed, LargeLost, NoStreams, Refused]),
    row(held_up,             &[Present, Delayed],                 &[TcpOnly, Relayed, LargeLost, NoStreams]),
];

/// Why the member of this name is in trouble, or was the last time.
pub(crate) fn judge(name: &str, accounts: &[Account]) -> Verdict {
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
    Verdict::Unanswered(who, unanswered.any(|(_, is_heard)| is_heard))
}

fn accusers(facts: &Facts<'_>) -> Verdict {
    let who = facts.tellers(|it| facts.is_witness(it));
    let held_up = facts
        .accounts
        .iter()
        .any(|it| it.run.held_up > 0 && who.contains(&it.from));
    Verdict::Accuser(who, held_up)
}

fn removed(facts: &Facts<'_>) -> Verdict {
    let mut here = facts.remarks().filter(|it| it.1.note == Note::RemovedHere);
    Verdict::Removed(here.next().map(|(account, _)| account.from.clone()))
}

/// The verdict on the first remark for which there is one.
fn by_remark(facts: &Facts<'_>, verdict: impl Fn(&Account, &Note) -> Option<Verdict>) -> Verdict {
    let mut remarks = facts.remarks();
    let found = remarks.find_map(|(account, remark)| verdict(account, &remark.note));
    found.unwrap_or(Verdict::Unclear)
}

fn name_shared(facts: &Facts<'_>) -> Verdict {
    by_remark(facts, |_, note| match note {
        Note::Claimed(both) => Some(Verdict::NameShared(both.0, both.1)),
        _ => None,
    })
}

fn moved(facts: &Facts<'_>) -> Verdict {
    by_remark(facts, |_, note| match note {
        Note::Moved(both) => Some(Verdict::Moved(both.0, both.1)),
        _ => None,
    })
}

fn address_taken(facts: &Facts<'_>) -> Verdict {
    by_remark(facts, |account, note| {
        let is_it = *note == Note::Mistaken && account.from != facts.name;
        is_it.then(|| Verdict::AddressTaken(account.from.clone()))
    })
}

fn address_shared(facts: &Facts<'_>) -> Verdict {
    match address_taken(facts) {
        Verdict::AddressTaken(by) => Verdict::AddressShared(by),
        other => other,
    }
}

fn elsewhere(facts: &Facts<'_>) -> Verdict {
    let heard = facts.heard();
    heard.map_or(Verdict::Unclear, |(ip, _)| Verdict::Elsewhere(ip))
}

fn rebooted(facts: &Facts<'_>) -> Verdict {
    Verdict::Rebooted(facts.last_run())
}

fn restarted(facts: &Facts<'_>) -> Verdict {
    Verdict::Restarted(facts.last_run())
}

fn held_up(facts: &Facts<'_>) -> Verdict {
    Verdict::HeldUp(facts.delay().unwrap_or_default())
}

fn unreachable(facts: &Facts<'_>) -> Verdict {
    let together = facts.accounts.iter().filter(|it| it.from != facts.name);
    let together = together.map(|account| account.others_hard).max();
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
    Verdict::CutOff(facts.tellers(|it| facts.is_witness(it)))
}

fn most_gone(facts: &Facts<'_>) -> Verdict {
    let who = facts.accounts.iter().map(|it| it.from.clone());
    Verdict::CutOff(who.collect())
}

fn no_udp(facts: &Facts<'_>) -> Verdict {
    Verdict::NoUdp(facts.hears())
}

fn detour(facts: &Facts<'_>) -> Verdict {
    Verdict::Detour(facts.detour(), facts.hears())
}

fn no_cause(facts: &Facts<'_>) -> Verdict {
    let said_by = facts.remarks().find_map(|(_, remark)| match &remark.note {
        Note::Suspected(from, _) | Note::Failed(Some(from)) => Some(from.to_string()),
        _ => None,
    });
    let has_witness = !facts.tellers(|it| facts.is_witness(it)).is_empty();
    match said_by {
        Some(from) if !has_witness => Verdict::Hearsay(from),
        _ if facts.has(Gone) || has_witness => Verdict::Unclear,
        _ if facts.own().is_some_and(Account::is_troubled) => Verdict::Others,
        _ => Verdict::Fine,
    }
}

#[cfg(test)]
mod tests;
