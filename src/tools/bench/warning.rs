//! The warnings of a run, and their messages.

use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::model::ClusterError;

/// A condition that may distort the results of a run.
#[derive(Debug, Clone, PartialEq)]
pub enum RunWarning {
    /// Flow control kept the agent near its rate limits, for the reason that the agent reports.
    HeldBack(String),
    /// The agent slowed down its clients, because it had reached one of its rate limits.
    Throttled {
        /// Describes the limit, with the name of its option if there is one.
        limit: &'static str,
        /// How often the limit was reached.
        count: u64,
    },
    /// The agent rejected queries, because too many were open.
    TooManyOpenQueries(OpenQueryLimit),
    /// The agent completed fewer commands than were scheduled.
    RateNotReached {
        /// The planned commands per second.
        requested: u64,
        /// The completed commands per second.
        achieved: f64,
        /// Whether `-depth` applies to the workload.
        can_pipeline: bool,
    },
    /// The rate was close to the most that the commands in flight allow.
    TooFewInFlight {
        /// The maximum number of commands in flight, for all clients together.
        slot_count: usize,
        /// The shortest round trip of the run.
        round_trip: Duration,
        /// Whether `-depth` applies to the workload.
        can_pipeline: bool,
    },
    /// Most deliveries were late, and the last one arrived this long after the load had ended.
    ListenersFellBehind(Duration),
    /// A worker was busy for this fraction of the time.
    GeneratorSaturated(f64),
    /// A worker waited for a CPU for this fraction of the time.
    GeneratorDescheduled(f64),
}

/// A limit on the number of queries that have not reached their timeout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenQueryLimit {
    /// The number of queries that were open.
    pub count: usize,
    /// Whether one client had all of these queries, so that further clients may get more.
    pub is_per_client: bool,
    /// Whether a larger memory budget would allow more.
    pub is_set_by_budget: bool,
}

impl OpenQueryLimit {
    /// Returns the limit that an error response reports, if any. The rejected client has
    /// `own_count` open queries.
    pub(super) fn from_error(message: &str, own_count: usize) -> Option<Self> {
        let (count, is_set_by_budget) = match ClusterError::from_message(message)? {
            ClusterError::TooManyQueries(count) => (count, false),
            ClusterError::QueriesOverBudget(count) => (count, true),
            _ => return None,
        };
        Some(Self {
            count,
            is_per_client: own_count >= count,
            is_set_by_budget,
        })
    }
}

impl fmt::Display for OpenQueryLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = self.count;
        match (self.is_set_by_budget, self.is_per_client) {
            (false, false) => write!(
                f,
                "the agent allows only {count} open queries. Lower -rate or -query-timeout"
            ),
            (false, true) => write!(
                f,
                "the agent allows only {count} open queries per client. Raise -clients, or lower -query-timeout"
            ),
            (true, false) => write!(
                f,
                "the agent's memory budget allows only {count} open queries. Raise memory_budget_bytes, or lower \
                 -rate or -query-timeout"
            ),
            (true, true) => write!(
                f,
                "the agent's memory budget allows only {count} open queries per client. Raise -clients or \
                 memory_budget_bytes, or lower -query-timeout"
            ),
        }
    }
}

impl RunWarning {
    /// Whether two warnings differ only in their figures.
    pub fn has_same_cause(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Throttled { limit, .. }, Self::Throttled { limit: other, .. }) => limit == other,
            _ => std::mem::discriminant(self) == std::mem::discriminant(other),
        }
    }
}

impl fmt::Display for RunWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::HeldBack(ref cause) => {
                write!(f, "the agent was held back by {cause}")
            }
            Self::Throttled { limit, count } => {
                write!(f, "the agent reached {limit} ({count} times)")
            }
            Self::TooManyOpenQueries(limit) => limit.fmt(f),
            Self::RateNotReached {
                requested,
                achieved,
                can_pipeline,
            } => write!(
                f,
                "the requested rate was not reached: {achieved:.0} of {requested} commands per second. \
                 The agent is throttled or overloaded, or too few commands are in flight. Try a higher {}",
                in_flight_flags(can_pipeline)
            ),
            Self::TooFewInFlight {
                slot_count,
                round_trip,
                can_pipeline,
            } => write!(
                f,
                "with {slot_count} in flight and a round trip of {round_trip:.1?}, the load generator cannot exceed \
                 {:.0} commands per second, so the agent may be faster than reported. Raise {}",
                slot_count as f64 / round_trip.as_secs_f64(),
                in_flight_flags(can_pipeline)
            ),
            Self::ListenersFellBehind(lag) => write!(
                f,
                "the listeners fell {:.1} s behind, so the cluster cannot sustain this load. Lower -rate, or use -sweep",
                lag.as_secs_f64()
            ),
            Self::GeneratorSaturated(fraction) => write!(
                f,
                "the load generator was saturated ({:.0}% busy), so the agent may be faster than reported. \
                 Use more -threads, or give the generator its own CPU",
                fraction * 100.0
            ),
            Self::GeneratorDescheduled(fraction) => write!(
                f,
                "the load generator waited for a CPU for {:.0}% of the run, so the agent may be faster than reported. \
                 Stop other programs, or give the generator its own CPU",
                fraction * 100.0
            ),
        }
    }
}

/// The flags that raise the number of commands in flight.
const fn in_flight_flags(can_pipeline: bool) -> &'static str {
    if can_pipeline {
        "-depth or -clients"
    } else {
        "-clients"
    }
}

impl Serialize for RunWarning {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}
