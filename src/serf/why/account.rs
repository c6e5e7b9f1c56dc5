//! What a member tells of another one, or of itself, when it is asked: the payload of its answer, in MsgPack.
//!
//! Any machine with the cluster's key can answer, so an [`Account`] that is too long, or that says too much, is cut.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::gossip::diagnostics::journal::{NOTES_PER_MEMBER, Note};
use crate::model::MemberStatus;
use crate::serf::snapshot::LastRun;
use crate::util::msgpack;

/// First byte of a payload. The fields are positional to save space, so any change to them needs a new version.
const VERSION: u8 = 1;
/// Room for the version and the head of a list, in bytes.
const LIST_BYTES: usize = 4;
/// So many remarks about each of several members are told, even if there is no room for others then.
const BRIEF_REMARKS: usize = 4;
/// Most names in one remark.
const RELAYS_MAX: usize = 4;
/// A member makes no more hard probes than this while another one is in trouble.
const PROBED_MAX: u32 = 10;

/// What a member remembers of another one, or of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Account {
    /// The member that tells it.
    #[serde(skip)]
    pub from: String,
    /// The status of the member in question, for this one.
    pub status: MemberStatus,
    /// Its address; `None` if it is not known. One without a status has been no member since this one started, but was before.
    pub addr: Option<SocketAddr>,
    /// Number of other members that have not left.
    pub others: u32,
    /// How many of these this member had trouble with at the same time.
    pub others_hard: u32,
    /// Whether packets from it arrive, if packets to it get lost.
    pub hears_it: Option<bool>,
    /// If it has left: the number of packets and streams from its address that had another key or label.
    pub refused: u32,
    /// How often it has failed, and how long ago that began, in milliseconds.
    pub failures: (u32, u32),
    /// The teller's own run.
    pub run: Run,
    /// What happened. The latest of each kind comes first.
    pub remarks: Vec<Remark>,
}

/// What an agent knows of itself. Times are ages in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// When it started.
    pub started: u32,
    /// When its machine booted, if the agent was told.
    pub booted: Option<u32>,
    /// How its last run ended.
    pub last: LastRun,
    /// For how long it was held up when it had its trouble with the member in question.
    pub held_up: u32,
    /// Number of members that are failed for it now.
    pub failed: u32,
    /// Since when nobody answers it, if there are at least two others, and whether pings arrive meanwhile.
    pub unanswered: Option<(u32, bool)>,
}

/// A [`Note`] with its age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remark {
    /// How long ago it was seen first, in milliseconds.
    pub first: u32,
    /// How long ago it was seen last, in milliseconds.
    pub last: u32,
    /// How often it was seen.
    pub count: u32,
    /// What was seen.
    pub note: Note,
}

impl Account {
    /// Whether this member reached hardly any other.
    pub(crate) const fn is_cut_off(&self) -> bool {
        self.others_hard > self.others / 2
    }

    /// Whether this member had trouble with so many others that the cause may be its own.
    pub(crate) fn is_troubled(&self) -> bool {
        self.others_hard > self.others.min(PROBED_MAX) / 2
    }

    /// Since when this member reaches nobody, if there are several whom it could reach.
    pub(crate) fn is_alone_since(&self) -> Option<u32> {
        self.run.unanswered.map(|(since, _)| since)
    }

    /// Whether most other members have failed for this one.
    pub(crate) const fn has_lost_most(&self) -> bool {
        self.run.failed > self.others / 2
    }

    /// Whether this member knows nothing.
    pub(super) fn is_empty(&self) -> bool {
        self.status == MemberStatus::None && self.remarks.is_empty() && !self.misses_it()
    }

    /// Whether the member in question was here before this one started, and has not come back.
    pub(crate) fn misses_it(&self) -> bool {
        self.status == MemberStatus::None && self.addr.is_some()
    }

    /// The same, told so long after it was said.
    pub(crate) fn aged(mut self, by: Duration) -> Self {
        let by = u32::try_from(by.as_millis()).unwrap_or(u32::MAX);
        let run = &mut self.run;
        let own = [&mut run.started, &mut self.failures.1].into_iter();
        let own = own.chain(&mut run.booted);
        let own = own.chain(run.unanswered.as_mut().map(|(since, _)| since));
        let remarks = self.remarks.iter_mut();
        let remarks = remarks.flat_map(|remark| [&mut remark.first, &mut remark.last]);
        for age in own.chain(remarks) {
            *age = age.saturating_add(by);
        }
        self
    }

    /// The payload, of at most `room` bytes.
    pub(super) fn encode(self, room: usize) -> Vec<u8> {
        payload(&self.cut(room, 0))
    }

    /// The same without the remarks that do not fit into `room` bytes, but with the first `least` ones.
    fn cut(mut self, room: usize, least: usize) -> Self {
        let more = self.remarks.split_off(least.min(self.remarks.len()));
        let mut left = room.saturating_sub(encoded(&self).len() + LIST_BYTES);
        for remark in more {
            if let Some(rest) = left.checked_sub(encoded(&remark).len()) {
                left = rest;
                self.remarks.push(remark);
            }
        }
        self
    }

    /// The same in about `room` bytes: without the names in probes and suspicions, and with fewer remarks. No kind is left out as such:
    /// a later sign of life, for example, tells that the remarks before it are over.
    fn brief(mut self, room: usize) -> Self {
        if encoded(&self).len() <= room {
            return self;
        }
        for remark in &mut self.remarks {
            match &mut remark.note {
                Note::Probed(probe) => probe.relays.clear(),
                Note::Suspected(by, _) => *by = "".into(),
                _ => {}
            }
        }
        self.cut(room, BRIEF_REMARKS)
    }

    /// The payload for accounts of `count` members, of at most `room` bytes, which they share. The last ones are left out.
    pub(super) fn encode_all(
        all: impl Iterator<Item = (String, Self)>,
        count: usize,
        room: usize,
    ) -> Vec<u8> {
        let (mut list, mut left) = (Vec::new(), room.saturating_sub(LIST_BYTES));
        let share = left / count.max(1);
        for (name, account) in all {
            let account = account.brief(share.saturating_sub(name.len() + LIST_BYTES));
            let item = (name, account);
            let Some(rest) = left.checked_sub(encoded(&item).len()) else {
                break;
            };
            left = rest;
            list.push(item);
        }
        payload(&list)
    }

    /// Reads the payload of this member's answer about several; none if it is invalid.
    pub(crate) fn decode_all(from: &str, payload: &[u8]) -> Vec<(String, Self)> {
        let mut all: Vec<(String, Self)> = decoded(payload).unwrap_or_default();
        for (_, account) in &mut all {
            from.clone_into(&mut account.from);
            account.limit();
        }
        all
    }

    /// Cuts what no honest member tells.
    fn limit(&mut self) {
        self.remarks.truncate(NOTES_PER_MEMBER);
        for remark in &mut self.remarks {
            if let Note::Probed(probe) = &mut remark.note {
                probe.relays.truncate(RELAYS_MAX);
            }
        }
    }

    /// Reads the payload of this member's answer; `None` if it is invalid.
    pub(crate) fn decode(from: String, payload: &[u8]) -> Option<Self> {
        let mut account: Self = decoded(payload)?;
        account.limit();
        Some(Self { from, ..account })
    }
}

fn payload(data: &impl Serialize) -> Vec<u8> {
    [&[VERSION][..], &encoded(data)].concat()
}

fn decoded<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Option<T> {
    msgpack::decode(payload.strip_prefix(&[VERSION])?).ok()
}

/// Plain data in MsgPack, which can't fail.
fn encoded(data: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(data).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trouble_with_a_few_others_counts_in_a_large_cluster_too() {
        for (others, hard, expected) in
            [(4, 2, false), (4, 3, true), (100, 5, false), (100, 6, true)]
        {
            let account = Account {
                others,
                others_hard: hard,
                ..Account::default()
            };
            assert_eq!(account.is_troubled(), expected, "{hard} of {others}");
        }
    }
}
