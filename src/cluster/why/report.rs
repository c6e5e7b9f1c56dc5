//! The report that a member (the *reporter*) sends about the member in question (the *subject*),
//! encoded as MessagePack.
//!
//! A report must fit in one query response, so the encoder drops records that do not fit. Any host
//! with the cluster's encryption key can respond, so the decoder truncates the records to the
//! number that an honest member sends.
//!
//! Clocks are not synchronized, so every time is an age in milliseconds, relative to when the
//! report was built.

use serde::{Deserialize, Serialize};

use crate::cluster::gossip::diagnostics::observations::Observation;
use crate::model::MemberStatus;
use crate::util::duration::to_millis;

/// The format version, which is the first byte of a payload. The fields are positional to save
/// space, so any change to them needs a new version.
const VERSION: u8 = 4;
/// Space reserved for the version byte and an array header, in bytes.
const HEADER_BYTES: usize = 4;

/// One reporter's evidence about the subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report {
    /// The reporter's name. It is taken from the query response, so it is not encoded.
    #[serde(skip)]
    pub reporter: String,
    /// The subject's status in the reporter's member list, if it is listed.
    pub status: Option<MemberStatus>,
    /// The subject's failures. They are counted separately, because `records` may be truncated.
    pub failures: FailureHistory,
    /// Time since the reporter's agent started, in milliseconds.
    pub uptime: u64,
    /// Time since the reporter's host booted, in milliseconds, if known.
    pub host_uptime: Option<u64>,
    pub last_run: LastRun,
    /// The reporter's observations about the subject. The latest record of each kind comes
    /// first, so that truncation drops repetitions first.
    pub records: Vec<Record>,
}

/// How often the subject has failed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FailureHistory {
    pub count: u32,
    /// Age of the earliest failure, in milliseconds.
    pub first_age: u64,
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

/// An observation, with ages in place of timestamps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// Age of the first occurrence, in milliseconds.
    pub first_age: u64,
    /// Age of the latest occurrence, in milliseconds.
    pub last_age: u64,
    /// Number of occurrences.
    pub count: u32,
    pub observation: Observation,
}

impl Report {
    /// Iterates over the records, each paired with this report so that the caller can tell who
    /// reported it.
    pub(crate) fn paired_records(&self) -> impl Iterator<Item = (&Self, &Record)> {
        self.records.iter().map(move |record| (self, record))
    }

    /// Whether the reporter knows nothing about the subject.
    pub(crate) fn is_empty(&self) -> bool {
        self.status.is_none() && self.records.is_empty()
    }

    /// Encodes the report in at most `max_len` bytes, without the records that do not fit.
    pub(crate) fn encode(mut self, max_len: usize) -> Vec<u8> {
        let records = std::mem::take(&mut self.records);
        let mut remaining_bytes = max_len.saturating_sub(to_msgpack(&self).len() + HEADER_BYTES);
        for record in records {
            if let Some(bytes_left) = remaining_bytes.checked_sub(to_msgpack(&record).len()) {
                remaining_bytes = bytes_left;
                self.records.push(record);
            }
        }
        [vec![VERSION], to_msgpack(&self)].concat()
    }

    /// Decodes a response, or returns `None` if the payload is invalid or has another version.
    pub(crate) fn decode(reporter: &str, payload: &[u8]) -> Option<Self> {
        use crate::cluster::gossip::diagnostics::observations::ENTRIES_PER_MEMBER_MAX;
        use crate::util::msgpack::decode;

        let mut report: Self = decode(payload.strip_prefix(&[VERSION])?).ok()?;
        report.reporter = reporter.to_owned();
        report.records.truncate(ENTRIES_PER_MEMBER_MAX);
        Some(report)
    }

    /// Adds `elapsed` to every age, so that reports that arrived at different times are comparable.
    #[cfg(feature = "cli")]
    pub(crate) fn aged_by(mut self, elapsed: std::time::Duration) -> Self {
        let elapsed = to_millis(elapsed);
        let ages = self
            .records
            .iter_mut()
            .flat_map(|record| [&mut record.first_age, &mut record.last_age])
            .chain([&mut self.uptime, &mut self.failures.first_age])
            .chain(&mut self.host_uptime);
        for age in ages {
            *age = age.saturating_add(elapsed);
        }
        self
    }
}

fn to_msgpack(value: &impl Serialize) -> Vec<u8> {
    // Serializing plain data into a vector cannot fail.
    rmp_serde::to_vec(value).unwrap_or_default()
}
