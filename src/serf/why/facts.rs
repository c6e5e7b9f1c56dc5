//! The facts about a member's last trouble, made once from what members tell.
//!
//! [`Facts`] first finds out whether the member is gone, is back, or was never gone, and which remarks belong to that. Then it notes
//! each [`Fact`] that was seen. It draws no conclusions: [`causes`](super::causes) does that.

mod packets;

use std::net::IpAddr;

use super::{Account, Remark};
use crate::gossip::diagnostics::journal::{Answer, Note};
use crate::model::MemberStatus;
use crate::serf::snapshot::LastRun;

/// What was seen so long before the latest trouble belongs to it, in milliseconds.
pub(crate) const SAME_TROUBLE: u32 = 60_000;
/// Attempts over TCP that are no further apart met the same machine, in milliseconds. Later it may have started.
const SAME_ATTEMPT: u32 = 20_000;
/// Members see the same event so much apart, in milliseconds.
pub(crate) const SAME_TIME: u32 = 10_000;
/// A member that gets packets shows within this time after its first one that it is alive, in milliseconds.
const SHOWN_WITHIN: u32 = 2000;
/// What members say of the same time differs by less, in milliseconds, since their answers take different ways.
const TOLD_WITHIN: u32 = 1000;
/// A pause of at least this length explains whatever others saw, in milliseconds.
const LONG_PAUSE: u32 = 2000;
/// So many probes in a row without an answer, after a return, or that take another way are no chance.
const SEVERAL: u32 = 4;

/// Something that was seen of a member's trouble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fact {
    /// It does not answer.
    Gone,
    /// It had failed, and answers again.
    Back,
    /// It has not failed, as far as anybody remembers.
    Present,

    // What outweighs all that follows: the first one that was seen must belong to the cause.
    /// Nobody answers those that tell.
    TellersAlone,
    /// It knows nobody else.
    NobodyElse,
    /// An agent at its address has another key or label.
    OtherKey,
    /// It left by itself.
    Left,
    /// It was removed by a command.
    Removed,
    /// Agents at two addresses have its name.
    Claimed,
    /// It has another address.
    Moved,
    /// Another member gets its packets.
    Mistaken,
    /// It lives since that began.
    Alternates,
    /// Its packets come from another address than its own.
    Elsewhere,
    /// Only members that had trouble with most others too had any with it.
    Accused,
    /// It says that its machine has booted since.
    Rebooted,
    /// It says that it has started since.
    Restarted,
    /// It says that it was held up for long.
    HeldUp,

    // How connections to it ended, where several did: how far the best one came.
    /// Its machine refused them.
    Refused,
    /// Something closed them without an answer.
    Closed,
    /// Its agent refuses other members.
    Refuses,
    /// They were accepted, and nothing came.
    Mute,
    /// There were none.
    Unconnected,

    // What it says of itself.
    /// It has run all the time.
    Ran,
    /// Nobody answered it then.
    Unanswered,
    /// It was held up for a moment.
    Delayed,
    /// It has no trouble with anybody, while several attempts to reach it fail.
    Content,

    // How packets fared.
    /// It sends packets, but gets none.
    Heard,
    /// It sends packets, but only since a moment ago: it may be coming back.
    Waking,
    /// It is not declared failed yet, and too few probes have tried.
    Early,
    /// It has been silent for so long that no chance explains it.
    LongGone,
    /// Small ones got lost.
    SmallLost,
    /// So many that it was no chance.
    Often,
    /// Small ones arrived before or after.
    SmallArrive,
    /// Large ones got lost while small ones arrived, or a stream stopped after its small beginning.
    LargeLost,
    /// Several streams stopped so, and all probes were answered in some way.
    Stuck,
    /// A probe was not answered at all.
    Silent,
    /// Others that are as large arrived.
    LargeArrive,
    /// All took the way through other members.
    Relayed,
    /// None arrived, while TCP worked.
    TcpOnly,
    /// Streams could not be opened.
    NoStreams,
    /// Answers came late.
    Late,
    /// Those that did not reach it reached hardly anybody.
    TellersCutOff,
    /// Most members are gone for all that tell, itself included.
    MostGone,
}

/// The facts that outweigh others, the weightiest first.
const WEIGHTY: [Fact; 14] = [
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

/// What is known of a member's last trouble. Times are ages in milliseconds.
pub(super) struct Facts<'a> {
    pub(super) name: &'a str,
    pub(super) accounts: &'a [Account],
    seen: u64,
    /// When it failed the last time.
    failed: Option<u32>,
    /// When it was back after that.
    returned: Option<u32>,
    /// What belongs to the trouble: from the newest to the oldest age.
    phase: (u32, u32),
}

/// Whether a member is gone, as far as these accounts tell. One that gives an account itself is there.
pub(crate) fn is_gone(name: &str, accounts: &[Account]) -> bool {
    let sees =
        |account: &&Account| matches!(account.status, MemberStatus::Alive | MemberStatus::Leaving);
    let alive = accounts.iter().filter(sees).count();
    !accounts.iter().any(|account| account.from == name) && 2 * alive <= accounts.len()
}

/// Whether a member that is not gone does not answer now.
pub(crate) fn is_silent(name: &str, accounts: &[Account]) -> bool {
    !is_gone(name, accounts) && Facts::new(name, accounts).has(Fact::Gone)
}

const fn bit(fact: Fact) -> u64 {
    1 << fact as u32
}

const fn is_life(note: &Note) -> bool {
    match note {
        Note::Probed(probe) => !matches!(probe.answer, Answer::None),
        Note::Direct(_) | Note::Refuted | Note::Returned => true,
        _ => false,
    }
}

fn is_silence(note: &Note) -> bool {
    matches!(note, Note::Probed(probe) if probe.answer == Answer::None)
}

impl<'a> Facts<'a> {
    pub(super) fn new(name: &'a str, accounts: &'a [Account]) -> Self {
        let mut facts = Self {
            name,
            accounts,
            seen: 0,
            failed: None,
            returned: None,
            phase: (0, u32::MAX),
        };
        facts.find_phase();
        facts.note_tellers();
        facts.note_places();
        facts.note_own_word();
        facts.note_connections();
        facts.note_packets();
        facts
    }

    /// Whether this was seen.
    pub(super) const fn has(&self, fact: Fact) -> bool {
        self.seen & bit(fact) != 0
    }

    fn note(&mut self, fact: Fact, is_seen: bool) {
        self.seen |= if is_seen { bit(fact) } else { 0 };
    }

    /// The fact that outweighs the others.
    pub(super) fn weightiest(&self) -> Option<Fact> {
        WEIGHTY.into_iter().find(|fact| self.has(*fact))
    }

    /// The member's own account.
    pub(super) fn own(&self) -> Option<&'a Account> {
        self.accounts.iter().find(|it| it.from == self.name)
    }

    fn all_remarks(&self) -> impl Iterator<Item = (&'a Account, &'a Remark)> + use<'a> {
        let accounts = self.accounts.iter();
        accounts.flat_map(|account| account.remarks.iter().map(move |remark| (account, remark)))
    }

    /// What was said of the trouble, with the member that says it.
    pub(super) fn remarks(&self) -> impl Iterator<Item = (&'a Account, &'a Remark)> + use<'a> {
        let (newest, oldest) = self.phase;
        self.all_remarks()
            .filter(move |(_, remark)| (newest..=oldest).contains(&remark.last))
    }

    /// The age of the latest such note.
    fn latest(&self, is_it: impl Fn(&Note) -> bool) -> Option<u32> {
        let remarks = self.all_remarks().map(|(_, remark)| remark);
        let remarks = remarks.filter(|remark| is_it(&remark.note));
        remarks.map(|remark| remark.last).min()
    }

    fn count(&self, is_it: impl Fn(&Account, &Remark) -> bool) -> u32 {
        let remarks = self.remarks().filter(|(by, remark)| is_it(by, remark));
        remarks.fold(0, |sum: u32, (_, remark)| sum.saturating_add(remark.count))
    }

    /// Finds out whether the member is gone, is back or was never gone, and which remarks belong to that.
    fn find_phase(&mut self) {
        let failed = self.latest(|note| matches!(note, Note::Failed(_)));
        let lived = self.latest(is_life).unwrap_or(u32::MAX);
        let moved = self.latest(|note| matches!(note, Note::Moved(_)));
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
            let end = |note: &Note| matches!(note, Note::Failed(_) | Note::Left | Note::Removed);
            let ended = self.latest(end).unwrap_or_default();
            self.phase = (0, ended.saturating_add(SAME_TROUBLE));
            self.failed = failed;
            let is_long = failed.is_some_and(|failed| failed.min(lived) > SAME_TROUBLE);
            self.note(Fact::LongGone, is_long);
            return self.note(Fact::Gone, true);
        }
        let trouble = self.latest(Note::is_trouble).unwrap_or(u32::MAX);
        self.phase = (0, trouble.saturating_add(SAME_TROUBLE));
        let returned = self.all_remarks().map(|(_, remark)| remark);
        let returned = returned.filter(|it| it.note == Note::Returned && Some(it.last) < failed);
        let returned = returned.map(|remark| remark.last).max();
        if let Some((failed, returned)) = failed.zip(returned) {
            let since = |_: &Account, it: &Remark| {
                it.last < returned.saturating_sub(SAME_TIME) && matches!(it.note, Note::Probed(_))
            };
            if self.count(since) < SEVERAL {
                (self.failed, self.returned) = (Some(failed), Some(returned));
                let newest = returned.saturating_sub(SAME_TIME);
                self.phase = (newest, failed.saturating_add(SAME_TROUBLE));
                return self.note(Fact::Back, true);
            }
        }
        self.note(Fact::Present, true);
    }

    /// When it was first silent, or in any other trouble.
    fn begin(&self) -> Option<u32> {
        let remarks = self.remarks().map(|(_, remark)| remark);
        let trouble = remarks.filter(|it| {
            is_silence(&it.note) || matches!(it.note, Note::Suspected(..) | Note::Failed(_))
        });
        trouble.map(|remark| remark.first).max()
    }

    /// The names of the other members for which this holds.
    pub(super) fn tellers(&self, is_it: impl Fn(&Account) -> bool) -> Vec<String> {
        let others = self.accounts.iter().filter(|it| it.from != self.name);
        let others = others.filter(|account| is_it(account));
        others.map(|account| account.from.clone()).collect()
    }

    /// Whether this member tried to reach it, and got no proper answer.
    pub(super) fn is_witness(&self, account: &Account) -> bool {
        let mut remarks = self.remarks();
        remarks.any(|(by, it)| {
            by.from == account.from && matches!(it.note, Note::Probed(_) | Note::Stream(_))
        })
    }

    /// Whose trouble it may be.
    fn note_tellers(&mut self) {
        let is_alone = |account: &Account| account.is_alone_since().is_some();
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
        let most_gone = self.own().is_some() && self.accounts.iter().all(Account::has_lost_most);
        self.note(Fact::MostGone, most_gone);
    }

    /// Where it is, and who else has its name or address.
    fn note_places(&mut self) {
        let is_gone = self.has(Fact::Gone);
        let failed = self.latest(|note| matches!(note, Note::Failed(_)));
        let left = self.latest(|note| matches!(note, Note::Left | Note::Removed));
        if let Some(left) = left.filter(|left| is_gone && failed.is_none_or(|it| it >= *left)) {
            let here = self.remarks().any(|(_, it)| it.note == Note::RemovedHere);
            let is_removed = here || self.latest(|note| *note == Note::Removed) == Some(left);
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
        let moved = self.latest(|note| matches!(note, Note::Moved(_)));
        // Old news goes around for some seconds after a move.
        let claimed = self.remarks().any(|(_, it)| {
            matches!(it.note, Note::Claimed(_))
                && moved.is_none_or(|moved| moved > it.last.saturating_add(SAME_TIME))
        });
        self.note(Fact::Claimed, claimed);
        // Others notice a move by probes of the old address.
        let hard = self.latest(|note| matches!(note, Note::Probed(_) | Note::Stream(_)));
        let is_latest = |moved| hard.is_none_or(|age| age.saturating_add(SAME_TIME) >= moved);
        self.note(Fact::Moved, !is_gone && moved.is_some_and(is_latest));
        let mistaken = self.remarks().filter(|(by, it)| {
            it.note == Note::Mistaken && by.from != self.name && !self.has(Fact::Moved)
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

    /// Where its packets come from while it does not answer, and what that means.
    pub(super) fn heard(&self) -> Option<(IpAddr, Fact)> {
        let lived = self.latest(is_life).unwrap_or(u32::MAX);
        self.remarks().find_map(|(account, remark)| {
            let Note::Heard(ip) = remark.note else {
                return None;
            };
            let announced = account.addr.map(|addr| addr.ip());
            let is_there = announced.is_none_or(|announced| announced == ip);
            let fact = if !is_there {
                Fact::Elsewhere
            } else if remark.first.min(lived) < SHOWN_WITHIN {
                Fact::Waking
            } else if lived < remark.last.saturating_add(SHOWN_WITHIN) {
                // It was silent from then on, so nobody knows whether it got any.
                return None;
            } else {
                Fact::Heard
            };
            (remark.last < lived).then_some((ip, fact))
        })
    }

    /// What it says of itself.
    fn note_own_word(&mut self) {
        let Some(own) = self.own() else { return };
        let run = &own.run;
        let begin = self.begin();
        let is_close = |age: u32| age.abs_diff(run.started) <= SAME_TIME;
        // Its clock stands still while its machine is paused, so it may seem to run for less long than others know it.
        let is_restart = match (begin, self.returned) {
            (Some(begin), Some(returned)) => {
                run.started < begin && returned.abs_diff(run.started) <= SAME_TROUBLE
            }
            (Some(begin), None) => {
                let trouble = self.latest(Note::is_trouble).unwrap_or(begin);
                run.started < begin && trouble <= run.started.saturating_add(SAME_TIME)
            }
            // It may have been so quick that nobody missed it. Then others know it for longer than it runs.
            (None, _) => self.all_remarks().any(|(_, it)| {
                matches!(it.note, Note::Joined(before) if is_close(it.last)
                    && it.last.saturating_add(before) > run.started.saturating_add(TOLD_WITHIN))
            }),
        };
        let before = begin.unwrap_or_else(|| run.started.saturating_add(SAME_TROUBLE));
        let is_reboot = is_restart && run.booted.is_some_and(|booted| booted < before);
        self.note(Fact::Rebooted, is_reboot);
        self.note(Fact::Restarted, is_restart && !is_reboot);
        self.note(Fact::Ran, begin.is_some_and(|begin| run.started >= begin));
        let delay = self.delay().unwrap_or_default();
        self.note(Fact::HeldUp, delay >= LONG_PAUSE);
        self.note(Fact::Delayed, delay > 0);
        let is_unanswered = |(_, it): (&Account, &Remark)| matches!(it.note, Note::Unanswered(_));
        self.note(Fact::Unanswered, self.remarks().any(is_unanswered));
    }

    /// For how long it was held up, in milliseconds.
    pub(super) fn delay(&self) -> Option<u32> {
        let delays = self.remarks().filter_map(|(_, remark)| match remark.note {
            Note::Late(millis) => Some(millis),
            _ => None,
        });
        delays.max()
    }

    /// How its last run ended, as it says itself.
    pub(super) fn last_run(&self) -> LastRun {
        self.own().map_or(LastRun::Unknown, |own| own.run.last)
    }
}
