//! The `monitor` command, which streams this node's log to clients.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use super::Rpc;
use crate::sessions::{RequestId, SessionId, Sessions};
use crate::util::log_ring::{Level, Line, LogRing};
use crate::wire::rpc::{LogRecord, Text, push};

/// Number of pending log lines that triggers an early flush to monitors. Must be below the ring's capacity.
pub(super) const LINES_WAITING_MAX: u64 = 256;

impl Rpc {
    /// Records whether a client has a monitor, for statistics.
    pub(super) fn note_monitor(
        &mut self,
        sessions: &mut Sessions,
        id: SessionId,
        has_monitor: bool,
    ) {
        if let Some(session) = sessions.connections.get_mut(id) {
            session.has_monitor = has_monitor;
        }
        self.note_monitors(sessions);
    }

    pub(super) fn note_monitors(&mut self, sessions: &mut Sessions) {
        sessions.connections.counters.monitors = self.monitors.len() as u64;
    }

    /// Whether any log lines have yet to be sent to monitors.
    pub fn has_log(&self) -> bool {
        self.monitors.new_lines() > 0
    }

    /// Sends new log lines to monitors.
    pub fn handle_log(&mut self, sessions: &mut Sessions, now: Instant) {
        sessions.connections.now = now;
        self.show_log(sessions, 1);
    }

    /// Sends pending log lines to monitors if there are at least `least` of them.
    pub(super) fn show_log(&mut self, sessions: &mut Sessions, least: u64) {
        if self.monitors.new_lines() >= least {
            let lines = self.monitors.log.since(self.monitors.next);
            self.show_lines(sessions, &lines);
        }
    }

    /// Adds a monitor and replays the buffered log to it.
    pub(super) fn open_monitor(
        &mut self,
        sessions: &mut Sessions,
        subscriber: RequestId,
        level: Level,
    ) {
        let mut lines = self.monitors.log.since(0);
        // Replay only the lines that existing monitors have seen. The remaining lines go to all monitors below.
        lines.retain(|line| line.number < self.monitors.next);
        self.monitors.add(subscriber, level);
        self.note_monitor(sessions, subscriber.session, true);
        for line in lines {
            if line.level <= level && line.about != Some(subscriber.session.number()) {
                let log = Text::new(&line.text);
                self.publish(sessions, &[subscriber], |out| push(out, &LogRecord { log }));
            }
        }
        self.show_log(sessions, 1);
    }

    /// Sends lines to the matching monitors, batching consecutive lines that have the same audience.
    fn show_lines(&mut self, sessions: &mut Sessions, lines: &[Line]) {
        // Earlier events must be sent first.
        self.flush_burst(sessions, None);
        let (mut audience, mut receivers) = (None, Vec::new());
        for line in lines {
            self.monitors.next = line.number + 1;
            let next = Some(self.monitors.audience(line));
            if next != audience {
                self.deliver(sessions, &receivers, None);
                receivers = self.monitors.receivers(line);
                audience = next;
            }
            if !receivers.is_empty() {
                let log = Text::new(&line.text);
                self.body.clear();
                push(&mut self.body, &LogRecord { log });
                self.store(sessions, receivers.len(), None);
            }
        }
        self.deliver(sessions, &receivers, None);
    }
}

/// Clients that receive the log.
pub(super) struct Monitors {
    log: Arc<LogRing>,
    /// `Seq` and level of each monitor, keyed by the client number that log lines use.
    clients: HashMap<u64, (u64, Level)>,
    by_level: BTreeMap<Level, BTreeSet<RequestId>>,
    /// Sequence number of the next line to send.
    next: u64,
}

impl Monitors {
    pub(super) fn new(log: Arc<LogRing>) -> Self {
        Self {
            log,
            clients: HashMap::new(),
            by_level: BTreeMap::new(),
            next: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Seq of a client's monitor.
    pub(super) fn seq_of(&self, client: SessionId) -> Option<u64> {
        let monitor = self.clients.get(&client.number());
        monitor.map(|(seq, _)| *seq)
    }

    /// Adds a monitor. The client must not already have one.
    fn add(&mut self, subscriber: RequestId, level: Level) {
        let monitor = (subscriber.seq, level);
        self.clients.insert(subscriber.session.number(), monitor);
        self.by_level.entry(level).or_default().insert(subscriber);
        self.note_levels();
    }

    pub(super) fn remove_client(&mut self, session: SessionId) {
        let Some((seq, level)) = self.clients.remove(&session.number()) else {
            return;
        };
        if let Some(monitors) = self.by_level.get_mut(&level) {
            monitors.remove(&RequestId { session, seq });
            if monitors.is_empty() {
                self.by_level.remove(&level);
                self.note_levels();
            }
        }
        if self.clients.is_empty() {
            // Release the capacity left over from a large number of monitors.
            self.clients = HashMap::new();
        }
    }

    fn note_levels(&self) {
        let highest = self.by_level.keys().next_back();
        self.log.follow(highest.copied());
    }

    /// Number of lines that have yet to be sent to monitors.
    fn new_lines(&self) -> u64 {
        if self.clients.is_empty() {
            0
        } else {
            self.log.next_number() - self.next
        }
    }

    /// Returns a key that determines a line's receivers: the least verbose monitor level that includes the line, and the
    /// monitoring client that the line is about.
    fn audience(&self, line: &Line) -> (Option<Level>, Option<u64>) {
        let levels = self.by_level.range(line.level..).next();
        let about = line
            .about
            .filter(|client| self.clients.contains_key(client));
        (levels.map(|(level, _)| *level), about)
    }

    /// Returns the monitors that should receive a line.
    fn receivers(&self, line: &Line) -> Vec<RequestId> {
        let monitors = self.by_level.range(line.level..);
        let monitors = monitors.flat_map(|(_, monitors)| monitors).copied();
        // Avoid a feedback loop: sending a line to a client may log another line about that client.
        let monitors = monitors.filter(|monitor| line.about != Some(monitor.session.number()));
        monitors.collect()
    }
}
