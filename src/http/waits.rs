//! Consul-style blocking queries: a client passes the index it last saw, and the request returns when the index changes.
//!
//! A blocking request is parked before its response starts. It is reevaluated whenever the members change and when its timer
//! fires, and then either completes or keeps waiting.
//!
//! Invariants:
//! - A list's index differs from that of every earlier state, including states from earlier runs.
//! - A disconnected client has no pending wait.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::queries::duration;
use super::request::Fields;
use super::response::{Response, bad};
use super::router::Listing;
use crate::sessions::{Connections, Pause, SessionId};

/// Default wait time for a blocking query.
const WAIT: Duration = Duration::from_secs(5 * 60);
/// Interval at which the index of the coordinate list advances, in seconds. Coordinates change with every probe, so their index
/// is based on time.
const COORDINATES_EVERY: f64 = 5.0;
/// Number of low index bits that count changes. The run number fills the high bits, and the result is still exactly
/// representable in JavaScript.
const CHANGES_BITS: u32 = 20;

/// The parameters of a blocking query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wait {
    /// The index that the client last saw.
    known: u64,
    /// When the request times out and returns regardless of the index.
    until: Instant,
}

impl Wait {
    /// Parses the blocking query parameters. Returns `None` if the request should not block.
    pub(super) fn of(now: Instant, parameters: &Fields) -> Result<Option<Self>, Response> {
        let wait = parameters.get("wait").filter(|wait| !wait.is_empty());
        let wait = wait.map_or(Ok(WAIT), |wait| duration("wait", wait))?;
        let Some(known) = parameters.get("index").filter(|index| !index.is_empty()) else {
            return Ok(None);
        };
        let known: u64 = known
            .parse()
            .map_err(|_| bad("index must be the X-Consul-Index value of an earlier response"))?;
        let until = now + wait;
        Ok((known > 0).then_some(Self { known, until }))
    }
}

/// Computes a list's index from the run number, the member list version and the seconds since startup.
pub(super) fn index(run: u32, listing: Listing, version: u64, seconds: f64) -> u64 {
    let times = match listing {
        Listing::Coordinates => (seconds / COORDINATES_EVERY) as u64,
        Listing::Members | Listing::Targets => 0,
    };
    let changes = version.saturating_add(times).saturating_add(1);
    (u64::from(run) << CHANGES_BITS).saturating_add(changes)
}

/// The clients with parked blocking queries.
#[derive(Debug, Default)]
pub(super) struct BlockingQueries {
    /// When to reevaluate each client's request.
    due: BTreeSet<(Instant, SessionId)>,
    by_client: HashMap<SessionId, Instant>,
    /// The member list version that all parked clients have seen.
    version: u64,
}

impl BlockingQueries {
    /// Parks a client if the list's index is unchanged and the request has not timed out. Returns whether the client was parked.
    pub(super) fn must_wait(
        &mut self,
        now: Instant,
        connections: &mut Connections,
        id: SessionId,
        (wait, listing): (Wait, Listing),
        (version, index): (u64, u64),
    ) -> bool {
        if wait.known != index || wait.until <= now {
            return false;
        }
        let due = match listing {
            Listing::Coordinates => wait
                .until
                .min(now + Duration::from_secs_f64(COORDINATES_EVERY)),
            Listing::Members | Listing::Targets => wait.until,
        };
        if self.due.is_empty() {
            self.version = version;
        }
        self.due.insert((due, id));
        self.by_client.insert(id, due);
        connections.pause(id, Pause::Change, b"");
        true
    }

    /// Removes a client's pending wait.
    pub(super) fn remove(&mut self, id: SessionId) {
        if let Some(due) = self.by_client.remove(&id) {
            self.due.remove(&(due, id));
        }
    }

    /// Whether the members have changed since the parked requests were last evaluated.
    pub(super) fn has_news(&self, version: u64) -> bool {
        self.version != version && !self.due.is_empty()
    }

    /// Returns when the next parked request is due for reevaluation.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Schedules the clients whose requests need to be reevaluated.
    pub(super) fn wake(&mut self, now: Instant, connections: &mut Connections, version: u64) {
        let is_new = self.has_news(version);
        self.version = version;
        let woken = self.due.iter().take_while(|(due, _)| is_new || *due <= now);
        let woken: Vec<SessionId> = woken.map(|(_, id)| *id).collect();
        for id in woken {
            self.remove(id);
            connections.resume(id);
            connections.mark_ready(id);
        }
    }
}
