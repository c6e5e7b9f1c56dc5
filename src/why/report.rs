//! The report that a member (the *reporter*) sends about the member being diagnosed (the *subject*), encoded as
//! MessagePack.
//!
//! A report must fit in one query response, so the encoder drops records that do not fit. Any host with the cluster's
//! encryption key can respond, so the decoder truncates the records to the number that an honest member sends.
//!
//! A *summary* packs shortened reports about several subjects into one response, for `why` without a node name. Clocks
//! are not synchronized, so every time is an age in milliseconds, relative to when the report was built.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::gossip::diagnostics::journal::Observation;
use crate::model::MemberStatus;

/// The format version, which is the first byte of a payload. The fields are positional to save space, so any
/// change to them needs a new version.
const VERSION: u8 = 2;
/// Space reserved for the version byte and an array header, in bytes.
const HEADER_BYTES: usize = 4;
/// Minimum number of records per subject in a summary, even if that crowds out other subjects.
const SUMMARY_RECORDS_MIN: usize = 4;
/// A member probes at most about this many peers during one incident, however large the cluster is.
const PROBED_PEERS_MAX: u32 = 10;

/// One reporter's evidence about the subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The reporter's name. It is taken from the query response, so it is not encoded.
    #[serde(skip)]
    pub reporter: String,
    /// The subject's name. It is encoded only in a summary, next to the report.
    #[serde(skip)]
    pub subject: String,
    /// The subject's status in the reporter's member list.
    pub status: MemberStatus,
    /// The subject's advertised address. If the subject is not in the member list, the address comes from the
    /// reporter's snapshot.
    pub addr: Option<SocketAddr>,
    /// Number of members other than the reporter and the subject, excluding those that have left.
    pub peer_count: u32,
    /// Number of those peers that the reporter had trouble reaching at the same time as the subject.
    pub degraded_peer_count: u32,
    /// Whether packets from the subject arrive. `None` unless packets to the subject are being lost.
    pub receives_from_subject: Option<bool>,
    /// The subject's failures. They are counted separately, because `records` may be truncated.
    pub failures: FailureHistory,
    pub agent: AgentState,
    /// The reporter's journal entries about the subject. The latest record of each kind comes first, so that
    /// truncation drops repetitions first.
    pub records: Vec<Record>,
}

/// How often the subject has failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailureHistory {
    pub count: u32,
    /// Age of the earliest failure, in milliseconds.
    pub first_age: u32,
}

/// What the reporter knows about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AgentState {
    /// Time since the agent started, in milliseconds.
    pub uptime: u32,
    /// Time since the host booted, in milliseconds, if known.
    pub host_uptime: Option<u32>,
    pub last_run: LastRun,
    /// Number of other members that are alive.
    pub live_count: u32,
    /// Number of members that have failed, or have not rejoined since the agent started.
    pub lost_count: u32,
    /// The latest [`Observation::Stalled`] that was long enough to make probes fail.
    pub stall: Option<Record>,
    /// Set while no member responds to the agent, if there are at least two other members.
    pub isolation: Option<Isolation>,
}

/// An ongoing period in which no member has responded to the reporter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Isolation {
    /// Time since the first unacked probe, in milliseconds.
    pub age: u32,
    /// Whether pings still arrive, which means that only outgoing packets are lost.
    pub receives_pings: bool,
}

/// How an agent's previous run ended, according to its snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LastRun {
    /// There is no snapshot, or a Serf agent wrote it.
    #[default]
    #[serde(rename = "u")]
    Unknown,
    /// The agent shut down cleanly.
    #[serde(rename = "e")]
    CleanShutdown,
    /// The agent crashed or was killed.
    #[serde(rename = "k")]
    Killed,
}

/// A journal entry, with ages in place of timestamps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Age of the first occurrence, in milliseconds.
    pub first_age: u32,
    /// Age of the latest occurrence, in milliseconds.
    pub last_age: u32,
    /// Number of occurrences.
    pub count: u32,
    pub observation: Observation,
}

impl Report {
    /// Whether the reporter had trouble with so many peers that it may be at fault itself.
    pub(super) fn has_widespread_trouble(&self) -> bool {
        self.degraded_peer_count > self.peer_count.min(PROBED_PEERS_MAX) / 2
    }

    /// Iterates over the records, each paired with this report so that the caller can tell who reported it.
    pub(crate) fn paired_records(&self) -> impl Iterator<Item = (&Self, &Record)> {
        self.records.iter().map(move |record| (self, record))
    }

    /// Whether the reporter knows nothing about the subject.
    pub(crate) fn is_empty(&self) -> bool {
        self.status == MemberStatus::None && self.addr.is_none() && self.records.is_empty()
    }

    /// Encodes the report in at most `max_len` bytes.
    pub(crate) fn encode(self, max_len: usize) -> Vec<u8> {
        [vec![VERSION], to_msgpack(&self.truncated(max_len, 0))].concat()
    }

    /// Encodes a summary of `reports`, which share `max_len` bytes. Trailing reports that do not fit are omitted.
    pub(crate) fn encode_summary(
        reports: impl ExactSizeIterator<Item = Self>,
        max_len: usize,
    ) -> Vec<u8> {
        let mut remaining_bytes = max_len.saturating_sub(HEADER_BYTES);
        let bytes_per_subject = remaining_bytes / reports.len().max(1);
        let summary = reports.map_while(|report| {
            let report_bytes =
                bytes_per_subject.saturating_sub(report.subject.len() + HEADER_BYTES);
            let entry = (report.subject.clone(), report.abridged(report_bytes));
            remaining_bytes = remaining_bytes.checked_sub(to_msgpack(&entry).len())?;
            Some(entry)
        });
        [vec![VERSION], to_msgpack(&Vec::from_iter(summary))].concat()
    }

    /// Drops the records that do not fit in `max_len` bytes, but always keeps the first `min_records`.
    fn truncated(mut self, max_len: usize, min_records: usize) -> Self {
        let optional_records = self.records.split_off(min_records.min(self.records.len()));
        let mut remaining_bytes = max_len.saturating_sub(to_msgpack(&self).len() + HEADER_BYTES);
        for record in optional_records {
            if let Some(bytes_left) = remaining_bytes.checked_sub(to_msgpack(&record).len()) {
                remaining_bytes = bytes_left;
                self.records.push(record);
            }
        }
        self
    }

    /// Shrinks the report to about `max_len` bytes. The names of relays and accusers are removed before any records,
    /// because a summary does not print the timeline in which the names appear.
    fn abridged(mut self, max_len: usize) -> Self {
        if to_msgpack(&self).len() <= max_len {
            return self;
        }
        for record in &mut self.records {
            match &mut record.observation {
                Observation::DegradedProbe(probe) => probe.relays.clear(),
                Observation::Suspected(accuser, _) => *accuser = "".into(),
                _ => {}
            }
        }
        self.truncated(max_len, SUMMARY_RECORDS_MIN)
    }
}

/// Decoding, which only the CLI needs.
#[cfg(any(test, feature = "cli"))]
impl Report {
    /// Decodes a response about `subject`, or a summary if there is no subject. A payload that is invalid or has
    /// another version yields no reports.
    pub(crate) fn decode(reporter: &str, subject: Option<&str>, payload: &[u8]) -> Vec<Self> {
        use crate::gossip::diagnostics::journal::ENTRIES_PER_MEMBER_MAX;
        use crate::util::msgpack::decode;

        let decoded = match (payload, subject) {
            ([VERSION, body @ ..], Some(name)) => decode(body).map(|one| vec![(name.into(), one)]),
            ([VERSION, body @ ..], None) => decode::<Vec<(String, Self)>>(body),
            _ => return Vec::new(),
        };
        let reports = decoded.into_iter().flatten().map(|(subject, mut report)| {
            (report.reporter, report.subject) = (reporter.to_owned(), subject);
            report.records.truncate(ENTRIES_PER_MEMBER_MAX);
            report
        });
        reports.collect()
    }

    /// Adds `elapsed` to every age, so that reports that arrived at different times are comparable.
    pub(crate) fn aged_by(mut self, elapsed: std::time::Duration) -> Self {
        let elapsed = u32::try_from(elapsed.as_millis()).unwrap_or(u32::MAX);
        let agent = &mut self.agent;
        let records = self.records.iter_mut().chain(&mut agent.stall);
        let ages = records
            .flat_map(|record| [&mut record.first_age, &mut record.last_age])
            .chain([&mut agent.uptime, &mut self.failures.first_age])
            .chain(&mut agent.host_uptime)
            .chain(agent.isolation.as_mut().map(|isolation| &mut isolation.age));
        for age in ages {
            *age = age.saturating_add(elapsed);
        }
        self
    }
}

/// Encodes `value` as MessagePack. `rmp_serde::to_vec` has its own writer type, which would duplicate every serializer
/// in the binary.
fn to_msgpack(value: &impl Serialize) -> Vec<u8> {
    let mut serializer = rmp_serde::Serializer::new(Vec::new());
    // Serializing plain data into a vector cannot fail.
    let _ = value.serialize(&mut serializer);
    serializer.into_inner()
}
