//! Lists with an index, as Consul's have it: a client that knows an index waits until the list has another one.
//!
//! A request with `index` and `wait` stays where it is, before its answer has begun. It is looked at again when members have
//! changed and when its time is over, and then either is answered or waits on.
//!
//! Invariants: an index differs from that of any earlier state of the list, also from those of earlier runs; a client that is
//! gone waits for nothing.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use super::queries::duration;
use super::request::Fields;
use super::response::{Response, bad};
use super::router::Listing;
use crate::sessions::{Connections, Pause, SessionId};

/// How long a request waits that does not say it.
const WAIT: Duration = Duration::from_secs(5 * 60);
/// Coordinates change with every probe, so those that wait for them are answered after this time, in seconds.
const COORDINATES_EVERY: f64 = 5.0;
/// An index begins with the number of the run. So many bits are for the changes: the whole is exact in JavaScript.
const CHANGES_BITS: u32 = 20;

/// What a request waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Wait {
    /// The index that the client knows.
    known: u64,
    /// When it is answered in any case.
    until: Instant,
}

impl Wait {
    /// What a request for a list says of it; `None` if it is to be answered at once.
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

/// The index of a list, `seconds` after the start of this run, if members have changed so often.
pub(super) fn index(run: u32, listing: Listing, version: u64, seconds: f64) -> u64 {
    let times = match listing {
        Listing::Coordinates => (seconds / COORDINATES_EVERY) as u64,
        Listing::Members | Listing::Targets => 0,
    };
    let changes = version.saturating_add(times).saturating_add(1);
    (u64::from(run) << CHANGES_BITS).saturating_add(changes)
}

/// The clients that wait for changes.
#[derive(Debug, Default)]
pub(super) struct Waits {
    /// When to look at each again.
    due: BTreeSet<(Instant, SessionId)>,
    by_client: HashMap<SessionId, Instant>,
    /// The version of the member list that all have seen.
    version: u64,
}

impl Waits {
    /// Makes a client wait, if the list still has the index that it knows.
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

    /// Forgets a client that is gone.
    pub(super) fn remove(&mut self, id: SessionId) {
        if let Some(due) = self.by_client.remove(&id) {
            self.due.remove(&(due, id));
        }
    }

    /// Whether members have changed since all clients have looked.
    pub(super) fn has_news(&self, version: u64) -> bool {
        self.version != version && !self.due.is_empty()
    }

    /// When the next client is to be answered in any case.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// Schedules the clients that are to look again.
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
