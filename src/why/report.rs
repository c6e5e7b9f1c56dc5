//! The diagnostic report that a member returns about another member or about itself, encoded as MessagePack.
//!
//! The *reporter* writes the report, and the *subject* is the member being diagnosed. Any host with the cluster's encryption key
//! can respond, so an oversized [`NodeReport`] is truncated.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::gossip::diagnostics::journal::{NOTES_PER_MEMBER, Observation};
use crate::model::MemberStatus;
use crate::util::msgpack;

/// First byte of a payload. The fields are positional to save space, so any change to them needs a new version.
const VERSION: u8 = 1;
/// Space reserved for the version byte and an array header, in bytes.
const LIST_BYTES: usize = 4;
/// Minimum number of remarks per subject in a combined report, even if that crowds out other subjects.
const BRIEF_REMARKS: usize = 4;
/// Maximum number of relay names in one remark.
const RELAYS_MAX: usize = 4;
/// Upper bound on the number of degraded probes that a member makes during one incident.
const PROBED_MAX: u32 = 10;

/// A reporter's evidence about one subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The reporter's name.
    #[serde(skip)]
    pub from: String,
    /// The subject's status, as the reporter sees it.
    pub status: MemberStatus,
    /// The subject's address, if known. An address without a status means that the subject is in the reporter's snapshot but has
    /// not rejoined.
    pub addr: Option<SocketAddr>,
    /// Number of other members that have not left.
    pub others: u32,
    /// Number of those members that the reporter had trouble reaching at the same time.
    pub others_degraded: u32,
    /// Whether packets from the subject arrive; `None` unless packets to the subject are being lost.
    pub hears_it: Option<bool>,
    /// If the subject has left: the number of packets and streams from its address with a different encryption key or label.
    pub refused: u32,
    /// The number of the subject's failures, and the age of the first failure in milliseconds.
    pub failures: (u32, u32),
    /// The reporter's own condition.
    pub run: Run,
    /// The observations, starting with the latest of each kind.
    pub remarks: Vec<Record>,
}

/// What an agent knows about itself. Times are ages in milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    /// When the agent started.
    pub started: u32,
    /// When the host booted, if known.
    pub booted: Option<u32>,
    /// How the previous run ended.
    pub last: LastRun,
    /// How long the agent stalled around the time of its trouble with the subject.
    pub held_up: u32,
    /// Number of members that the agent currently considers failed.
    pub failed: u32,
    /// Since when the agent has been isolated, and whether pings still arrive. Set only if there are at least two other members.
    pub unanswered: Option<(u32, bool)>,
}

/// How a node's last run ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LastRun {
    /// There is no snapshot, or a Serf agent has written it.
    #[default]
    #[serde(rename = "u")]
    Unknown,
    /// The node shut down cleanly.
    #[serde(rename = "e")]
    Ended,
    /// The node crashed or was killed.
    #[serde(rename = "k")]
    Killed,
}

/// A [`Observation`] with its age.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Age of the first occurrence, in milliseconds.
    pub first: u32,
    /// Age of the latest occurrence, in milliseconds.
    pub last: u32,
    /// Number of occurrences.
    pub count: u32,
    /// The observation.
    pub note: Observation,
}

impl NodeReport {
    /// Whether the reporter had trouble reaching most other members.
    pub(crate) const fn is_cut_off(&self) -> bool {
        self.others_degraded > self.others / 2
    }

    /// Whether the reporter had trouble with so many members that it may be at fault itself.
    pub(crate) fn is_troubled(&self) -> bool {
        self.others_degraded > self.others.min(PROBED_MAX) / 2
    }

    /// Since when the reporter has been isolated, if it has at least two peers.
    pub(crate) fn is_alone_since(&self) -> Option<u32> {
        self.run.unanswered.map(|(since, _)| since)
    }

    /// Whether the reporter considers most other members failed.
    pub(crate) const fn has_lost_most(&self) -> bool {
        self.run.failed > self.others / 2
    }

    /// Whether the reporter knows nothing about the subject.
    pub(crate) fn is_empty(&self) -> bool {
        self.status == MemberStatus::None
            && self.remarks.is_empty()
            && !self.subject_has_not_rejoined()
    }

    /// Whether the subject is in the reporter's snapshot but has not rejoined.
    pub(crate) fn subject_has_not_rejoined(&self) -> bool {
        self.status == MemberStatus::None && self.addr.is_some()
    }

    /// Adds `by` to every age in the report.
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

    /// Encodes the report in at most `room` bytes.
    pub(crate) fn encode(self, room: usize) -> Vec<u8> {
        payload(&self.cut(room, 0))
    }

    /// Drops the remarks that do not fit in `room` bytes, but always keeps the first `least` remarks.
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

    /// Shrinks the report to about `room` bytes by dropping the names in probes and suspicions, and then some remarks. No kind
    /// of remark is dropped categorically: a later sign of life, for example, shows that earlier problems are over.
    fn brief(mut self, room: usize) -> Self {
        if encoded(&self).len() <= room {
            return self;
        }
        for remark in &mut self.remarks {
            match &mut remark.note {
                Observation::DegradedProbe(probe) => probe.relays.clear(),
                Observation::Suspected(by, _) => *by = "".into(),
                _ => {}
            }
        }
        self.cut(room, BRIEF_REMARKS)
    }

    /// Encodes reports about `count` subjects, which share `room` bytes. Trailing reports that do not fit are omitted.
    pub(crate) fn encode_all(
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

    /// Decodes a combined report from the member `from`. An invalid payload yields an empty list.
    pub(crate) fn decode_all(from: &str, payload: &[u8]) -> Vec<(String, Self)> {
        let mut all: Vec<(String, Self)> = decoded(payload).unwrap_or_default();
        for (_, account) in &mut all {
            from.clone_into(&mut account.from);
            account.limit();
        }
        all
    }

    /// Truncates lists to the sizes that an honest member sends.
    fn limit(&mut self) {
        self.remarks.truncate(NOTES_PER_MEMBER);
        for remark in &mut self.remarks {
            if let Observation::DegradedProbe(probe) = &mut remark.note {
                probe.relays.truncate(RELAYS_MAX);
            }
        }
    }

    /// Decodes a report from the member `from`. Returns `None` if the payload is invalid.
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

/// Encodes plain data as MessagePack, which cannot fail.
fn encoded(data: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(data).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troubled_threshold_is_capped_in_large_clusters() {
        for (others, hard, expected) in
            [(4, 2, false), (4, 3, true), (100, 5, false), (100, 6, true)]
        {
            let account = NodeReport {
                others,
                others_degraded: hard,
                ..NodeReport::default()
            };
            assert_eq!(account.is_troubled(), expected, "{hard} of {others}");
        }
    }
}
