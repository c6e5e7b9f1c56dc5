//! Extracts the facts about TCP outcomes and packet delivery.

use super::{Fact, Facts, SAME_ATTEMPT, SAME_TIME, SEVERAL, is_life, is_silence};
use crate::gossip::diagnostics::journal::{
    AckPath, DegradedProbe, LARGE_BYTES, Observation, TcpOutcome,
};
use crate::why::{NodeReport, Record};

/// The equivalent of [`SEVERAL`] for the probes of all members combined. A member is probed about once per interval.
const STEADY_OF_ALL: u32 = 6;

/// The outcome of the failed TCP attempt that a note records, if any.
fn attempt(note: &Observation) -> Option<TcpOutcome> {
    let tcp = match note {
        Observation::DegradedProbe(probe) => probe.tcp,
        Observation::PushPullFailed(tcp) | Observation::Suspected(_, tcp) => *tcp,
        _ => return None,
    };
    (!matches!(tcp, TcpOutcome::NotAttempted | TcpOutcome::Acked)).then_some(tcp)
}

impl<'a> Facts<'a> {
    /// Records the TCP outcome, using the latest attempts for a member that is down and the earliest attempts otherwise.
    pub(super) fn note_connections(&mut self) {
        if self.has(Fact::Present) {
            // The agent was restarted before any member declared it failed.
            let is_refused =
                |it: &DegradedProbe| (it.answer, it.tcp) == (AckPath::None, TcpOutcome::Refused);
            let is_refused = self.hard_probes().any(|(_, probe, _)| is_refused(probe));
            return self.note(Fact::Refused, is_refused);
        }
        let is_back = self.has(Fact::Back);
        let attempts = self.remarks().filter_map(|(_, remark)| {
            let tcp = attempt(&remark.note)?;
            Some((if is_back { remark.first } else { remark.last }, tcp))
        });
        let attempts: Vec<(u32, TcpOutcome)> = attempts.collect();
        let ages = attempts.iter().map(|(age, _)| *age);
        let decisive = if is_back { ages.max() } else { ages.min() };
        let Some(decisive) = decisive else { return };
        let same = attempts
            .iter()
            .filter(|(age, _)| age.abs_diff(decisive) <= SAME_ATTEMPT);
        let ends = same.filter_map(|(_, tcp)| {
            Some(match tcp {
                TcpOutcome::NotAttempted | TcpOutcome::Acked => return None,
                TcpOutcome::ConnectFailed => (0, Fact::Unconnected),
                TcpOutcome::NoResponse => (1, Fact::Mute),
                TcpOutcome::Closed => (2, Fact::Closed),
                TcpOutcome::KeyMismatch => (3, Fact::OtherKey),
                TcpOutcome::Rejected => (4, Fact::Refuses),
                TcpOutcome::Refused => (5, Fact::Refused),
            })
        });
        let ends: Vec<(u32, Fact)> = ends.collect();
        if let Some((rank, end)) = ends.iter().max_by_key(|(rank, _)| *rank) {
            self.note(*end, true);
            // Packet loss produces a mix of TCP outcomes.
            let is_mixed = *end == Fact::Mute && ends.iter().any(|(other, _)| other < rank);
            self.note(Fact::Unconnected, is_mixed);
        }
    }

    fn hard_probes(
        &self,
    ) -> impl Iterator<Item = (&'a NodeReport, &'a DegradedProbe, u32)> + use<'a> {
        self.remarks()
            .filter_map(|(by, remark)| match &remark.note {
                Observation::DegradedProbe(probe) => Some((by, &**probe, remark.count)),
                _ => None,
            })
    }

    /// Records the facts about packet delivery.
    pub(super) fn note_packets(&mut self) {
        let answers = |wanted: AckPath| {
            self.count(|_, it| matches!(&it.note, Observation::DegradedProbe(probe) if probe.answer == wanted))
        };
        let (none, late) = (answers(AckPath::None), answers(AckPath::Late));
        let (relayed, tcp) = (answers(AckPath::Relayed), answers(AckPath::Tcp));
        let lost = self.hard_probes();
        let lost = lost.filter(|(_, probe, _)| probe.answer != AckPath::Late);
        let (mut small_lost, mut largest_lost) = (0u32, 0);
        for (_, probe, count) in lost {
            let lost = if probe.is_large() { 0 } else { count };
            small_lost = lost.saturating_add(small_lost);
            largest_lost = probe.packet_bytes.max(largest_lost);
        }
        let direct = self.remarks().filter_map(|(_, remark)| match remark.note {
            Observation::DirectAck(bytes) => Some((remark.count, bytes)),
            _ => None,
        });
        let (direct, largest) = direct.fold((0u32, 0), |(count, largest), (more, bytes)| {
            (more.saturating_add(count), bytes.max(largest))
        });
        // A late ack arrives after its probe has already been counted as lost.
        let small_lost = small_lost.saturating_sub(late);
        let is_present = self.has(Fact::Present);
        self.note(Fact::SmallLost, small_lost > 0);
        self.note(Fact::Often, small_lost >= SEVERAL);
        let arrive = if is_present {
            direct.max(late) > 0 || relayed > 0 && none.max(tcp) > 0
        } else {
            self.lived_between()
        };
        self.note(Fact::SmallArrive, arrive);
        self.note(Fact::LargeArrive, largest >= largest_lost.max(LARGE_BYTES));
        self.note(Fact::Silent, none > late);
        let no_streams = self.count(|_, it| self.is_blocked_stream(it));
        let mute =
            self.count(|_, it| it.note == Observation::PushPullFailed(TcpOutcome::NoResponse));
        let is_large = largest_lost >= LARGE_BYTES && direct >= SEVERAL || mute > 0;
        self.note(Fact::LargeLost, is_present && is_large);
        self.note(Fact::Stuck, mute > 1 && none == 0 && no_streams == 0);
        self.note(Fact::NoStreams, is_present && no_streams > 0);
        self.note(Fact::Late, late > 0 && late >= none);
        let failures = small_lost.saturating_add(no_streams);
        let is_content =
            |own: &NodeReport| own.others_degraded == 0 && own.run.unanswered.is_none();
        let is_content = self.own().is_some_and(is_content);
        self.note(Fact::Content, is_content && failures >= SEVERAL);
        let detour = !self.detour().is_empty() && none.max(late).max(tcp) == 0;
        self.note(Fact::Relayed, detour);
        // On a busy host, some TCP acks arrive too late.
        let is_tcp_only = tcp >= STEADY_OF_ALL.max(none.saturating_mul(2));
        // Under a steady stream of events every ping is large, and an MTU problem alone can lose them all.
        let is_tcp_only = is_tcp_only && small_lost > 0;
        self.note(Fact::TcpOnly, is_tcp_only && late.max(relayed) == 0);
    }

    /// Whether a remark shows that TCP is blocked. A host also refuses connections just after its agent exits. A refusal
    /// therefore counts only if the agent reports that it was running, or if refusals continue for longer than failure detection
    /// takes.
    fn is_blocked_stream(&self, remark: &Record) -> bool {
        match remark.note {
            Observation::PushPullFailed(TcpOutcome::ConnectFailed) => true,
            Observation::PushPullFailed(TcpOutcome::Refused) => match self.own() {
                Some(own) => own.run.started > remark.last,
                None => remark.first.saturating_sub(remark.last) >= SAME_TIME,
            },
            _ => false,
        }
    }

    /// Whether the subject showed a sign of life between its first failed probe and its failure.
    fn lived_between(&self) -> bool {
        let silent = self.remarks().filter(|(_, it)| is_silence(&it.note));
        let begin = silent.map(|(_, remark)| remark.first).max();
        let between = self.failed.unwrap_or_default()..begin.unwrap_or_default();
        let mut lives = self.remarks().filter(|(_, it)| is_life(&it.note));
        lives.any(|(_, it)| between.contains(&it.last))
    }

    /// The reporters that reach the subject only through indirect probes.
    pub(in crate::why) fn detour(&self) -> Vec<String> {
        self.tellers(|account| {
            let is_relayed = |by: &NodeReport, it: &Record| {
                let is_it = |probe: &DegradedProbe| probe.answer == AckPath::Relayed;
                by.from == account.from
                    && matches!(&it.note, Observation::DegradedProbe(probe) if is_it(probe))
            };
            // With one-third packet loss in each direction, four consecutive indirect acks are not unusual.
            self.count(is_relayed) >= 2 * SEVERAL
        })
    }

    /// Whether packets from the subject reach the reporters whose own packets are lost. `None` unless those reporters agree.
    pub(in crate::why) fn hears(&self) -> Option<bool> {
        let mut hears = self.accounts.iter().filter_map(|it| it.hears_it);
        let first = hears.next()?;
        hears.all(|other| other == first).then_some(first)
    }
}
