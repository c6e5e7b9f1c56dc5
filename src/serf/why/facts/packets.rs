//! How connections to a member ended, and how packets fared.

use super::{Fact, Facts, SAME_ATTEMPT, SAME_TIME, SEVERAL, is_life, is_silence};
use crate::gossip::diagnostics::journal::{Answer, HardProbe, LARGE_BYTES, Note, Tcp};
use crate::serf::why::{Account, Remark};

/// The same as [`SEVERAL`] for the probes of all members, of which each member gets one in every interval.
const STEADY_OF_ALL: u32 = 6;

/// How far an attempt over TCP came, if the note tells of one.
fn attempt(note: &Note) -> Option<Tcp> {
    let tcp = match note {
        Note::Probed(probe) => probe.tcp,
        Note::Stream(tcp) | Note::Suspected(_, tcp) => *tcp,
        _ => return None,
    };
    (!matches!(tcp, Tcp::Untried | Tcp::Answered)).then_some(tcp)
}

impl<'a> Facts<'a> {
    /// How connections to it ended: for a member that is gone, the latest ones, and otherwise the first.
    pub(super) fn note_connections(&mut self) {
        if self.has(Fact::Present) {
            // It was started again before anybody declared it failed.
            let is_refused = |it: &HardProbe| (it.answer, it.tcp) == (Answer::None, Tcp::Refused);
            let is_refused = self.hard_probes().any(|(_, probe, _)| is_refused(probe));
            return self.note(Fact::Refused, is_refused);
        }
        let is_back = self.has(Fact::Back);
        let attempts = self.remarks().filter_map(|(_, remark)| {
            let tcp = attempt(&remark.note)?;
            Some((if is_back { remark.first } else { remark.last }, tcp))
        });
        let attempts: Vec<(u32, Tcp)> = attempts.collect();
        let ages = attempts.iter().map(|(age, _)| *age);
        let decisive = if is_back { ages.max() } else { ages.min() };
        let Some(decisive) = decisive else { return };
        let same = attempts
            .iter()
            .filter(|(age, _)| age.abs_diff(decisive) <= SAME_ATTEMPT);
        let ends = same.filter_map(|(_, tcp)| {
            Some(match tcp {
                Tcp::Untried | Tcp::Answered => return None,
                Tcp::NoConnection => (0, Fact::Unconnected),
                Tcp::Mute => (1, Fact::Mute),
                Tcp::Closed => (2, Fact::Closed),
                Tcp::OtherKey => (3, Fact::OtherKey),
                Tcp::Refuses => (4, Fact::Refuses),
                Tcp::Refused => (5, Fact::Refused),
            })
        });
        let ends: Vec<(u32, Fact)> = ends.collect();
        if let Some((rank, end)) = ends.iter().max_by_key(|(rank, _)| *rank) {
            self.note(*end, true);
            // Packets that get lost end connections in several ways.
            let is_mixed = *end == Fact::Mute && ends.iter().any(|(other, _)| other < rank);
            self.note(Fact::Unconnected, is_mixed);
        }
    }

    fn hard_probes(&self) -> impl Iterator<Item = (&'a Account, &'a HardProbe, u32)> + use<'a> {
        self.remarks()
            .filter_map(|(by, remark)| match &remark.note {
                Note::Probed(probe) => Some((by, &**probe, remark.count)),
                _ => None,
            })
    }

    /// How packets fared.
    pub(super) fn note_packets(&mut self) {
        let answers = |wanted: Answer| {
            self.count(|_, it| matches!(&it.note, Note::Probed(probe) if probe.answer == wanted))
        };
        let (none, late) = (answers(Answer::None), answers(Answer::Late));
        let (relayed, tcp) = (answers(Answer::Relayed), answers(Answer::Tcp));
        let lost = self.hard_probes();
        let lost = lost.filter(|(_, probe, _)| probe.answer != Answer::Late);
        let (mut small_lost, mut largest_lost) = (0u32, 0);
        for (_, probe, count) in lost {
            let lost = if probe.is_large() { 0 } else { count };
            small_lost = lost.saturating_add(small_lost);
            largest_lost = probe.packet_bytes.max(largest_lost);
        }
        let direct = self.remarks().filter_map(|(_, remark)| match remark.note {
            Note::Direct(bytes) => Some((remark.count, bytes)),
            _ => None,
        });
        let (direct, largest) = direct.fold((0u32, 0), |(count, largest), (more, bytes)| {
            (more.saturating_add(count), bytes.max(largest))
        });
        // A late answer comes after its probe has ended without one.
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
        let mute = self.count(|_, it| it.note == Note::Stream(Tcp::Mute));
        let is_large = largest_lost >= LARGE_BYTES && direct >= SEVERAL || mute > 0;
        self.note(Fact::LargeLost, is_present && is_large);
        self.note(Fact::Stuck, mute > 1 && none == 0 && no_streams == 0);
        self.note(Fact::NoStreams, is_present && no_streams > 0);
        self.note(Fact::Late, late > 0 && late >= none);
        let failures = small_lost.saturating_add(no_streams);
        let is_content = |own: &Account| own.others_hard == 0 && own.run.unanswered.is_none();
        let is_content = self.own().is_some_and(is_content);
        self.note(Fact::Content, is_content && failures >= SEVERAL);
        let detour = !self.detour().is_empty() && none.max(late).max(tcp) == 0;
        self.note(Fact::Relayed, detour);
        // On a busy machine, some answers over TCP are too late.
        let is_tcp_only = tcp >= STEADY_OF_ALL.max(none.saturating_mul(2));
        self.note(Fact::TcpOnly, is_tcp_only && late.max(relayed) == 0);
    }

    /// Whether a remark tells that connections don't get through. A machine also refuses them if its agent has just ended: so that counts
    /// only if the agent says that it ran then, or if it goes on for longer than probes need to miss an agent.
    fn is_blocked_stream(&self, remark: &Remark) -> bool {
        match remark.note {
            Note::Stream(Tcp::NoConnection) => true,
            Note::Stream(Tcp::Refused) => match self.own() {
                Some(own) => own.run.started > remark.last,
                None => remark.first.saturating_sub(remark.last) >= SAME_TIME,
            },
            _ => false,
        }
    }

    /// Whether it answered between its first silence and its failure.
    fn lived_between(&self) -> bool {
        let silent = self.remarks().filter(|(_, it)| is_silence(&it.note));
        let begin = silent.map(|(_, remark)| remark.first).max();
        let between = self.failed.unwrap_or_default()..begin.unwrap_or_default();
        let mut lives = self.remarks().filter(|(_, it)| is_life(&it.note));
        lives.any(|(_, it)| between.contains(&it.last))
    }

    /// The members whose packets take the way through others.
    pub(in crate::serf::why) fn detour(&self) -> Vec<String> {
        self.tellers(|account| {
            let is_relayed = |by: &Account, it: &Remark| {
                let is_it = |probe: &HardProbe| probe.answer == Answer::Relayed;
                by.from == account.from && matches!(&it.note, Note::Probed(probe) if is_it(probe))
            };
            // Where a third of the packets get lost each way, four in a row are no rare chance.
            self.count(is_relayed) >= 2 * SEVERAL
        })
    }

    /// Whether packets from it arrive where packets to it get lost, if all agree.
    pub(in crate::serf::why) fn hears(&self) -> Option<bool> {
        let mut hears = self.accounts.iter().filter_map(|it| it.hears_it);
        let first = hears.next()?;
        hears.all(|other| other == first).then_some(first)
    }
}
