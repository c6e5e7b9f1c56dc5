//! Extracts facts about a member's most recent incident from the collected reports.
//!
//! [`Facts`] first determines whether the member is down, has recovered, or never failed, and which remarks belong to the
//! incident. It then records each observed [`Fact`]. Drawing conclusions is left to [`causes`](super::causes).

mod packets;

use std::net::IpAddr;

use super::{NodeReport, Record};
use crate::gossip::diagnostics::journal::{AckPath, Observation};
use crate::model::MemberStatus;
use crate::why::LastRun;

/// Observations up to this long before the latest problem belong to the same incident, in milliseconds.
pub(crate) const INCIDENT_WINDOW: u32 = 60_000;
/// TCP attempts within this interval saw the host in the same state, in milliseconds. Later, the host may have booted.
const SAME_ATTEMPT: u32 = 20_000;
/// Maximum spread between members' observations of the same event, in milliseconds.
pub(crate) const SAME_TIME: u32 = 10_000;
/// A member that can receive packets shows a sign of life within this time of sending its first packet, in milliseconds.
const SHOWN_WITHIN: u32 = 2000;
/// Tolerance for comparing ages from different reports, which arrive with different latencies, in milliseconds.
const TOLD_WITHIN: u32 = 1000;
/// A stall of at least this length explains anything that other members observed, in milliseconds.
const LONG_PAUSE: u32 = 2000;
/// Number of failed or degraded probes that rules out random packet loss.
const SEVERAL: u32 = 4;

/// An observation about the incident of the subject, the member being diagnosed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fact {
    /// The subject does not respond.
    Gone,
    /// The subject failed, and responds again.
    Back,
    /// The subject has not failed, as far as any reporter remembers.
    Present,

    // Dominant facts: the cause must require the first of these that was observed.
    /// All reporters are isolated.
    TellersAlone,
    /// The subject knows no other members.
    NobodyElse,
    /// An agent at the subject's address uses a different encryption key or label.
    OtherKey,
    /// The subject left gracefully.
    Left,
    /// The subject was removed by a command.
    Removed,
    /// Agents at two addresses use the subject's name.
    Claimed,
    /// The subject changed its address.
    Moved,
    /// Another member receives the subject's packets.
    Mistaken,
    /// The subject has shown signs of life since its packets began to be misdelivered.
    Alternates,
    /// The subject's packets come from an address other than the advertised address.
    Elsewhere,
    /// Only members that stalled, or had trouble with most other members too, had trouble with the subject.
    Accused,
    /// The subject reports that its host has rebooted since the incident began.
    Rebooted,
    /// The subject reports that it has restarted since the incident began.
    Restarted,
    /// The subject reports a long stall.
    HeldUp,

    // TCP outcomes. Of several attempts, the most informative counts.
    /// The host refused the connections.
    Refused,
    /// The connections were closed without a response.
    Closed,
    /// The agent rejects other members.
    Refuses,
    /// The connections were accepted, but no data arrived.
    Mute,
    /// No connection could be established.
    Unconnected,

    // Facts from the subject's own report.
    /// The subject was running throughout.
    Ran,
    /// The subject received no responses at the time.
    Unanswered,
    /// The subject stalled at least briefly.
    Delayed,
    /// The subject has no trouble reaching any member, although several attempts to reach the subject failed.
    Content,

    // Facts about packet delivery.
    /// The subject sends packets but receives none.
    Heard,
    /// The subject has only just resumed sending packets, and may be recovering.
    Waking,
    /// The subject has not been declared failed yet, and there have been too few probes.
    Early,
    /// The subject has been silent for too long to be explained by chance.
    LongGone,
    /// Small packets were lost.
    SmallLost,
    /// Too many small packets were lost to be explained by chance.
    Often,
    /// Small packets arrived before or after the losses.
    SmallArrive,
    /// Large packets were lost while small packets arrived, or a stream stalled after connecting.
    LargeLost,
    /// Several streams stalled after connecting, although every probe was eventually acked.
    Stuck,
    /// A probe was never acked.
    Silent,
    /// Packets as large as the lost packets arrived.
    LargeArrive,
    /// All degraded probes were acked through other members.
    Relayed,
    /// No packets arrived, although TCP worked.
    TcpOnly,
    /// Streams could not be opened.
    NoStreams,
    /// Acks arrived late.
    Late,
    /// The members that could not reach the subject could reach almost no other members.
    TellersCutOff,
    /// Every reporter, including the subject, considers most members failed.
    MostGone,
}

/// The dominant facts, in descending order of precedence.
const DOMINANT_FACTS: [Fact; 14] = [
    Fact::TellersAlone,
    Fact::NobodyElse,
    Fact::OtherKey,
    Fact::Left,
    Fact::Removed,
    Fact::Claimed,
    Fact::Moved,
    Fact::Mistaken,
    Fact::Elsewhere,
    Fact::Accused,
    Fact::MostGone,
    Fact::Rebooted,
    Fact::Restarted,
    Fact::HeldUp,
];

/// The facts about a member's most recent incident. Times are ages in milliseconds.
pub(super) struct Facts<'a> {
    pub(super) name: &'a str,
    pub(super) accounts: &'a [NodeReport],
    seen: u64,
    /// When the subject last failed.
    failed: Option<u32>,
    /// When the subject returned after that failure.
    returned: Option<u32>,
    /// The time window of the incident, as the newest and the oldest age.
    phase: (u32, u32),
}

/// Whether at least half of the reporters consider a member down. A member that sent a report itself is not down.
pub(crate) fn is_gone(name: &str, accounts: &[NodeReport]) -> bool {
    let sees = |account: &&NodeReport| {
        matches!(account.status, MemberStatus::Alive | MemberStatus::Leaving)
    };
    let alive = accounts.iter().filter(sees).count();
    !accounts.iter().any(|account| account.from == name) && 2 * alive <= accounts.len()
}

/// Whether a member is currently unresponsive, but not yet considered down.
pub(crate) fn is_silent(name: &str, accounts: &[NodeReport]) -> bool {
    !is_gone(name, accounts) && Facts::new(name, accounts).has(Fact::Gone)
}

const fn bit(fact: Fact) -> u64 {
    1 << fact as u32
}

const fn is_life(note: &Observation) -> bool {
    match note {
        Observation::DegradedProbe(probe) => !matches!(probe.answer, AckPath::None),
        Observation::DirectAck(_) | Observation::Refuted | Observation::Recovered => true,
        _ => false,
    }
}

fn is_silence(note: &Observation) -> bool {
    matches!(note, Observation::DegradedProbe(probe) if probe.answer == AckPath::None)
}

impl<'a> Facts<'a> {
    pub(super) fn new(name: &'a str, accounts: &'a [NodeReport]) -> Self {
        let mut facts = Self {
            name,
            accounts,
            seen: 0,
            failed: None,
            returned: None,
            phase: (0, u32::MAX),
        };
        facts.find_phase();
        facts.note_reporters();
        facts.note_places();
        facts.note_self_report();
        facts.note_connections();
        facts.note_packets();
        facts
    }

    /// Whether a fact was observed.
    pub(super) const fn has(&self, fact: Fact) -> bool {
        self.seen & bit(fact) != 0
    }

    fn note(&mut self, fact: Fact, is_seen: bool) {
        self.seen |= if is_seen { bit(fact) } else { 0 };
    }

    /// The highest-ranking dominant fact that was observed.
    pub(super) fn weightiest(&self) -> Option<Fact> {
        DOMINANT_FACTS.into_iter().find(|fact| self.has(*fact))
    }

    /// The subject's own report.
    pub(super) fn own(&self) -> Option<&'a NodeReport> {
        self.accounts.iter().find(|it| it.from == self.name)
    }

    fn all_remarks(&self) -> impl Iterator<Item = (&'a NodeReport, &'a Record)> + use<'a> {
        let accounts = self.accounts.iter();
        accounts.flat_map(|account| account.remarks.iter().map(move |remark| (account, remark)))
    }

    /// The remarks that belong to the incident, each with the report that contains it.
    pub(super) fn remarks(&self) -> impl Iterator<Item = (&'a NodeReport, &'a Record)> + use<'a> {
        let (newest, oldest) = self.phase;
        self.all_remarks()
            .filter(move |(_, remark)| (newest..=oldest).contains(&remark.last))
    }

    /// The age of the latest matching note.
    fn latest(&self, is_it: impl Fn(&Observation) -> bool) -> Option<u32> {
        let remarks = self.all_remarks().map(|(_, remark)| remark);
        let remarks = remarks.filter(|remark| is_it(&remark.note));
        remarks.map(|remark| remark.last).min()
    }

    fn count(&self, is_it: impl Fn(&NodeReport, &Record) -> bool) -> u32 {
        let remarks = self.remarks().filter(|(by, remark)| is_it(by, remark));
        remarks.fold(0, |sum: u32, (_, remark)| sum.saturating_add(remark.count))
    }

    /// Determines whether the subject is down, has recovered or never failed, and sets the time window of the incident.
    fn find_phase(&mut self) {
        let failed = self.latest(|note| matches!(note, Observation::Failed(_)));
        let lived = self.latest(is_life).unwrap_or(u32::MAX);
        let moved = self.latest(|note| matches!(note, Observation::AddressChanged(_)));
        let moved = moved.map_or(u32::MAX, |age| age.saturating_sub(SAME_TIME));
        let is_unanswered = self
            .all_remarks()
            .any(|(_, remark)| is_silence(&remark.note) && remark.last < lived.min(moved));
        let is_gone = is_gone(self.name, self.accounts);
        if is_gone || self.own().is_none() && is_unanswered {
            let silences = self.all_remarks().map(|(_, remark)| remark);
            let silences = silences.filter(|it| is_silence(&it.note) && it.last < lived);
            let silences = silences.fold(0, |sum: u32, remark| sum.saturating_add(remark.count));
            self.note(Fact::Early, !is_gone && silences < SEVERAL);
            let end = |note: &Observation| {
                matches!(
                    note,
                    Observation::Failed(_) | Observation::Left | Observation::Removed
                )
            };
            let ended = self.latest(end).unwrap_or_default();
            self.phase = (0, ended.saturating_add(INCIDENT_WINDOW));
            self.failed = failed;
            let is_long = failed.is_some_and(|failed| failed.min(lived) > INCIDENT_WINDOW);
            self.note(Fact::LongGone, is_long);
            return self.note(Fact::Gone, true);
        }
        let trouble = self.latest(Observation::is_trouble).unwrap_or(u32::MAX);
        self.phase = (0, trouble.saturating_add(INCIDENT_WINDOW));
        let returned = self.all_remarks().map(|(_, remark)| remark);
        let returned =
            returned.filter(|it| it.note == Observation::Recovered && Some(it.last) < failed);
        let returned = returned.map(|remark| remark.last).max();
        if let Some((failed, returned)) = failed.zip(returned) {
            let since = |_: &NodeReport, it: &Record| {
                it.last < returned.saturating_sub(SAME_TIME)
                    && matches!(it.note, Observation::DegradedProbe(_))
            };
            if self.count(since) < SEVERAL {
                (self.failed, self.returned) = (Some(failed), Some(returned));
                let newest = returned.saturating_sub(SAME_TIME);
                self.phase = (newest, failed.saturating_add(INCIDENT_WINDOW));
                return self.note(Fact::Back, true);
            }
        }
        self.note(Fact::Present, true);
    }

    /// The age of the first failed probe, suspicion or failure in the incident.
    fn begin(&self) -> Option<u32> {
        let remarks = self.remarks().map(|(_, remark)| remark);
        let trouble = remarks.filter(|it| {
            is_silence(&it.note)
                || matches!(it.note, Observation::Suspected(..) | Observation::Failed(_))
        });
        trouble.map(|remark| remark.first).max()
    }

    /// The names of the matching reporters, excluding the subject.
    pub(super) fn tellers(&self, is_it: impl Fn(&NodeReport) -> bool) -> Vec<String> {
        let others = self.accounts.iter().filter(|it| it.from != self.name);
        let others = others.filter(|account| is_it(account));
        others.map(|account| account.from.clone()).collect()
    }

    /// Whether a reporter recorded a degraded probe or a failed stream to the subject.
    pub(super) fn is_witness(&self, account: &NodeReport) -> bool {
        let mut remarks = self.remarks();
        remarks.any(|(by, it)| {
            by.from == account.from
                && matches!(
                    it.note,
                    Observation::DegradedProbe(_) | Observation::PushPullFailed(_)
                )
        })
    }

    /// Records the facts that suggest that the reporters are at fault.
    fn note_reporters(&mut self) {
        let is_alone = |account: &NodeReport| account.is_alone_since().is_some();
        let all_alone = !self.accounts.is_empty() && self.accounts.iter().all(is_alone);
        self.note(Fact::TellersAlone, all_alone);
        let knows_nobody = matches!(self.accounts, [it] if it.from == self.name && it.others == 0);
        self.note(Fact::NobodyElse, knows_nobody);
        let witnesses = self.tellers(|it| self.is_witness(it));
        let troubled = self.tellers(|it| self.is_witness(it) && it.is_troubled());
        let content = self.tellers(|it| !self.is_witness(it) && !it.is_troubled());
        let is_theirs = witnesses == troubled && !content.is_empty();
        let held_up = self.tellers(|it| self.is_witness(it) && it.run.held_up >= LONG_PAUSE);
        let is_accused = !witnesses.is_empty() && !self.has(Fact::Gone);
        self.note(
            Fact::Accused,
            is_accused && (is_theirs || witnesses == held_up),
        );
        let cut_off = self.tellers(|it| self.is_witness(it) && it.is_cut_off());
        let are_cut_off = !witnesses.is_empty() && witnesses == cut_off;
        self.note(Fact::TellersCutOff, are_cut_off);
        let most_gone = self.own().is_some() && self.accounts.iter().all(NodeReport::has_lost_most);
        self.note(Fact::MostGone, most_gone);
    }

    /// Records the facts about departures, address changes, and name or address conflicts.
    fn note_places(&mut self) {
        let is_gone = self.has(Fact::Gone);
        let failed = self.latest(|note| matches!(note, Observation::Failed(_)));
        let left = self.latest(|note| matches!(note, Observation::Left | Observation::Removed));
        if let Some(left) = left.filter(|left| is_gone && failed.is_none_or(|it| it >= *left)) {
            let here = self
                .remarks()
                .any(|(_, it)| it.note == Observation::RemovedLocally);
            let is_removed =
                here || self.latest(|note| *note == Observation::Removed) == Some(left);
            self.note(
                Fact::OtherKey,
                self.accounts.iter().any(|it| it.refused > 0),
            );
            self.note(
                if is_removed {
                    Fact::Removed
                } else {
                    Fact::Left
                },
                true,
            );
            return;
        }
        let moved = self.latest(|note| matches!(note, Observation::AddressChanged(_)));
        // Stale claims circulate for a few seconds after a move.
        let claimed = self.remarks().any(|(_, it)| {
            matches!(it.note, Observation::NameConflict(_))
                && moved.is_none_or(|moved| moved > it.last.saturating_add(SAME_TIME))
        });
        self.note(Fact::Claimed, claimed);
        // Other members notice a move by probing the old address.
        let hard = self.latest(|note| {
            matches!(
                note,
                Observation::DegradedProbe(_) | Observation::PushPullFailed(_)
            )
        });
        let is_latest = |moved| hard.is_none_or(|age| age.saturating_add(SAME_TIME) >= moved);
        self.note(Fact::Moved, !is_gone && moved.is_some_and(is_latest));
        let mistaken = self.remarks().filter(|(by, it)| {
            it.note == Observation::MisdirectedPing
                && by.from != self.name
                && !self.has(Fact::Moved)
        });
        if let Some(first) = mistaken.map(|(_, remark)| remark.first).max() {
            self.note(Fact::Mistaken, true);
            let lived = self.latest(is_life).unwrap_or(u32::MAX);
            let lives = self.own().is_some() || lived.saturating_add(SHOWN_WITHIN) < first;
            self.note(Fact::Alternates, lives);
        }
        if let Some((_, fact)) = self.heard().filter(|_| is_gone) {
            self.note(fact, true);
        }
    }

    /// The source address of the subject's packets while the subject does not ack, and the fact that follows.
    pub(super) fn heard(&self) -> Option<(IpAddr, Fact)> {
        let lived = self.latest(is_life).unwrap_or(u32::MAX);
        self.remarks().find_map(|(account, remark)| {
            let Observation::PingFrom(ip) = remark.note else {
                return None;
            };
            let announced = account.addr.map(|addr| addr.ip());
            let is_there = announced.is_none_or(|announced| announced == ip);
            let fact = if !is_there {
                Fact::Elsewhere
            } else if remark.first.min(lived) < SHOWN_WITHIN {
                Fact::Waking
            } else if lived < remark.last.saturating_add(SHOWN_WITHIN) {
                // The subject went silent afterwards, so it is unknown whether it received packets.
                return None;
            } else {
                Fact::Heard
            };
            (remark.last < lived).then_some((ip, fact))
        })
    }

    /// Facts from the subject's own report.
    fn note_self_report(&mut self) {
        let Some(own) = self.own() else { return };
        let run = &own.run;
        let begin = self.begin();
        let is_close = |age: u32| age.abs_diff(run.started) <= SAME_TIME;
        // The subject's clock stops while its host is suspended, so its uptime alone can be shorter than its membership.
        let is_restart = match (begin, self.returned) {
            (Some(begin), Some(returned)) => {
                run.started < begin && returned.abs_diff(run.started) <= INCIDENT_WINDOW
            }
            (Some(begin), None) => {
                let trouble = self.latest(Observation::is_trouble).unwrap_or(begin);
                run.started < begin && trouble <= run.started.saturating_add(SAME_TIME)
            }
            // A fast restart may go undetected. Other members have then known the subject for longer than its uptime.
            (None, _) => self.all_remarks().any(|(_, it)| {
                matches!(it.note, Observation::JoinIntent(before) if is_close(it.last)
                    && it.last.saturating_add(before) > run.started.saturating_add(TOLD_WITHIN))
            }),
        };
        let before = begin.unwrap_or_else(|| run.started.saturating_add(INCIDENT_WINDOW));
        let is_reboot = is_restart && run.booted.is_some_and(|booted| booted < before);
        self.note(Fact::Rebooted, is_reboot);
        self.note(Fact::Restarted, is_restart && !is_reboot);
        self.note(Fact::Ran, begin.is_some_and(|begin| run.started >= begin));
        let delay = self.delay().unwrap_or_default();
        self.note(Fact::HeldUp, delay >= LONG_PAUSE);
        self.note(Fact::Delayed, delay > 0);
        let is_unanswered =
            |(_, it): (&NodeReport, &Record)| matches!(it.note, Observation::Isolated(_));
        self.note(Fact::Unanswered, self.remarks().any(is_unanswered));
    }

    /// The length of the subject's longest stall, in milliseconds.
    pub(super) fn delay(&self) -> Option<u32> {
        let delays = self.remarks().filter_map(|(_, remark)| match remark.note {
            Observation::Stalled(millis) => Some(millis),
            _ => None,
        });
        delays.max()
    }

    /// How the subject's previous run ended, according to its own report.
    pub(super) fn last_run(&self) -> LastRun {
        self.own().map_or(LastRun::Unknown, |own| own.run.last)
    }
}
