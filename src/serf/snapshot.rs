//! The snapshot: the state that a node needs after a restart to rejoin its cluster and resume its events where it stopped.
//!
//! The file format is Serf's (`serf/snapshot.go`), so either agent can start from the other's file. It is an
//! append-only log with occasional compaction, in which later lines override earlier ones.
//!
//! ```text
//! alive: NAME IP:PORT      not-alive: NAME
//! clock: N                 event-clock: N      query-clock: N
//! #event-time: N           and #query-time: N, if the clock has passed more than the last one received
//! #cursor: ID N TIME NAME  the last event of an origin that was delivered, and when it was sent (Unix seconds)
//! #horizon: TIME           events from before this time are stale (Unix milliseconds)
//! #cursor-clock: N         the cursors are up to date with this event-clock; a higher one means that Serf has run since
//! leave                    the node has left; the lines before are void
//! #run and #end            startup and clean shutdown; a run without #end has crashed
//! # …                      ignored, as are `coordinate:` lines of old agents
//! ```
//!
//! Failed nodes are stored in comments (`#failed: NAME IP:PORT`), which Serf ignores: after an outage of the
//! whole cluster, they are the only nodes to contact.
//!
//! This module does no I/O. A [`Snapshot`] is created from the content of the file, which a crash or a power failure may have
//! damaged. It records changes and returns [`SnapshotCommand`]s, at most one write per flush interval.
//!
//! Invariant: after an unreadable line or a failed write, the file is replaced before anything is appended. Changes are batched
//! while a write is in progress, and a batch that would make the file too large triggers a compaction instead.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::model::{MemberEvent, MemberEventKind, NodeName};
use crate::util::lossless;
use crate::why::LastRun;

/// The default for the longest delay before new lines are appended.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the next attempt after a failed write.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The file is compacted when it is larger than this, and larger than twice its size after the last compaction.
pub const COMPACT_BYTES_MIN: u64 = 128 * 1024;
/// Longer lines are invalid: the longest name that fits into a gossip packet is far shorter.
const LINE_BYTES_MAX: usize = 4096;

/// An operation on the snapshot file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SnapshotCommand {
    /// Append these lines.
    Append(Vec<u8>),
    /// Replace the content with these lines, atomically.
    Replace(Vec<u8>),
    /// Sync the file to disk.
    Sync,
}

/// Marks a startup.
const RUN: &str = "#run";
/// Marks a clean shutdown.
const END: &str = "#end";

impl LastRun {
    /// Derives the result from the last marker in a file.
    fn of(content: &[u8]) -> Self {
        let mut lines = content.rsplit(|byte| *byte == b'\n');
        let mut last = lines.by_ref().skip_while(|line| line.is_empty());
        if last.next() == Some(END.as_bytes()) {
            return Self::Ended;
        }
        let marks = [RUN.as_bytes(), END.as_bytes()];
        let mut lines = content.rsplit(|byte| *byte == b'\n');
        match lines.find(|line| marks.contains(line)) {
            Some(mark) if mark == RUN.as_bytes() => Self::Killed,
            _ => Self::Unknown,
        }
    }
}

/// Whether a node that left joins its old cluster again when it restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterLeave {
    /// The node stays alone until it is told to join.
    StayAway,
    /// The node rejoins the members in its snapshot.
    Rejoin,
}

/// Lamport times in a snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Clocks {
    /// Last Lamport time of a join or leave.
    pub member: u64,
    /// Last time of a received user event.
    pub event: u64,
    /// Last time of a received query.
    pub query: u64,
    /// The highest event time that the node has witnessed, even if it never received that event.
    pub event_passed: u64,
    /// The last time that the query clock has passed, even if no query with that time was received.
    pub query_passed: u64,
}

impl Clocks {
    /// The times, each with the key of its line.
    fn by_key(&mut self) -> [(&'static str, &mut u64); 5] {
        [
            ("clock", &mut self.member),
            ("event-clock", &mut self.event),
            ("query-clock", &mut self.query),
            ("#event-time", &mut self.event_passed),
            ("#query-time", &mut self.query_passed),
        ]
    }
}

/// How far the events of one origin have been delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedCursor {
    /// The sequence number of the last event.
    pub seq: u64,
    /// When that event was sent, in seconds since the Unix epoch; 0 if that is unknown.
    pub unix_seconds: u64,
    /// The sender's name; empty if it is unknown.
    pub sender: NodeName,
}

/// The content of a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovered {
    /// Nodes that were alive, including the local node.
    pub alive: BTreeMap<NodeName, SocketAddr>,
    /// Nodes that had failed.
    pub failed: BTreeMap<NodeName, SocketAddr>,
    /// Last Lamport times.
    pub clocks: Clocks,
    /// The cursors, by origin.
    pub cursors: BTreeMap<u64, SavedCursor>,
    /// The time before which events are stale, in milliseconds since the Unix epoch.
    pub horizon: Option<u64>,
    /// The event clock with which `cursors` are up to date.
    cursor_clock: u64,
    /// Number of other nodes that were alive when this node left, unless this node has joined a cluster since.
    pub left_behind: usize,
}

impl Recovered {
    /// All nodes except `name`, with alive nodes first.
    pub(super) fn others(&self, name: &str) -> Vec<(NodeName, SocketAddr)> {
        let nodes = self.alive.iter().chain(&self.failed);
        let others = nodes.filter(|(other, _)| ***other != *name);
        others.map(|(name, addr)| (name.clone(), *addr)).collect()
    }

    /// Applies a line of a file. Returns whether it is valid.
    fn apply(&mut self, line: &str, after_leave: AfterLeave) -> bool {
        let (key, value) = line.split_once(": ").unwrap_or((line, ""));
        match key {
            "alive" | "#failed" => return self.apply_node(value, key == "alive"),
            "not-alive" => {
                self.alive.remove(value);
                self.failed.remove(value);
            }
            "leave" if after_leave == AfterLeave::StayAway => {
                let others = self.alive.len().saturating_sub(1);
                let left_behind = if others > 0 { others } else { self.left_behind };
                *self = Self {
                    left_behind,
                    ..Self::default()
                };
            }
            "leave" | "coordinate" => {}
            "#cursor" => return self.apply_cursor(value).is_some(),
            "#cursor-clock" => {
                let clock = value
                    .parse()
                    .map(|clock| self.cursor_clock = self.cursor_clock.max(clock));
                return clock.is_ok();
            }
            "#horizon" => return value.parse().map(|time| self.horizon = Some(time)).is_ok(),
            _ => {
                let mut clocks = self.clocks.by_key().into_iter();
                return match clocks.find(|(name, _)| *name == key) {
                    // Older lines can follow if the machine failed while the file was replaced in place.
                    Some((_, time)) => value
                        .parse()
                        .map(|value: u64| *time = value.max(*time))
                        .is_ok(),
                    None => line.starts_with('#'),
                };
            }
        }
        true
    }

    fn apply_cursor(&mut self, value: &str) -> Option<()> {
        let mut fields = value.splitn(4, ' ');
        let origin = u64::from_str_radix(fields.next()?, 16).ok()?;
        let cursor = SavedCursor {
            seq: fields.next()?.parse().ok()?,
            unix_seconds: fields.next()?.parse().ok()?,
            sender: fields.next()?.into(),
        };
        if self
            .cursors
            .get(&origin)
            .is_none_or(|known| known.seq <= cursor.seq)
        {
            self.cursors.insert(origin, cursor);
        }
        Some(())
    }

    /// Splits at the last space, because names can contain spaces but addresses cannot.
    fn apply_node(&mut self, value: &str, alive: bool) -> bool {
        let node = value.rsplit_once(' ');
        let node = node.filter(|(name, _)| !name.contains('\0'));
        let Some((name, Ok(addr))) = node.map(|(name, addr)| (name, addr.parse())) else {
            return false;
        };
        let (to, from) = if alive {
            (&mut self.alive, &mut self.failed)
        } else {
            (&mut self.failed, &mut self.alive)
        };
        from.remove(name);
        to.insert(name.into(), addr);
        true
    }
}

/// The content of the file, and changes that are not written yet.
#[derive(Debug)]
pub struct Snapshot {
    after_leave: AfterLeave,
    leaving: bool,
    last_run: LastRun,
    /// The latest marker of this run.
    mark: Option<&'static str>,
    known: Recovered,
    clocks_written: Clocks,
    /// Origins whose cursors have moved since they were last written.
    moved_cursors: BTreeSet<u64>,
    horizon_written: Option<u64>,
    /// Lines that are not appended yet.
    pending: String,
    flush_interval: Duration,
    flush_at: Option<Instant>,
    /// Whether the file must be replaced before lines can be appended.
    broken: bool,
    file_bytes: u64,
    compact_bytes: u64,
    /// Whether pending changes are due to be written.
    due: bool,
    /// Whether a sync follows the next write.
    sync: bool,
    /// Whether the last polled command replaces the file.
    replacing: bool,
}

impl Snapshot {
    /// Parses the content of an existing file, to which later changes are appended.
    pub fn new(now: Instant, content: &[u8], after_leave: AfterLeave) -> Self {
        let mut known = Recovered::default();
        let mut unreadable = 0;
        for line in content.split_inclusive(|byte| *byte == b'\n') {
            // After a power failure the file can contain megabytes of zeros.
            let zeros = line.iter().take_while(|byte| **byte == 0).count();
            let (_, line) = line.split_at(zeros);
            let understood = line.len() <= LINE_BYTES_MAX
                && line
                    .strip_suffix(b"\n")
                    .is_some_and(|line| known.apply(&lossless::from_bytes(line), after_leave));
            unreadable += usize::from(!understood || zeros > 0);
        }
        // One of the entries is the local node.
        if known.alive.len() > 1 {
            known.left_behind = 0;
        }
        // Serf keeps the comments when it appends, but has delivered events that the cursors do not cover.
        let has_cursors = known.horizon.is_some() || !known.cursors.is_empty();
        let is_outdated = has_cursors && known.clocks.event > known.cursor_clock;
        if is_outdated {
            (known.cursors, known.horizon) = (BTreeMap::new(), None);
        }
        if unreadable > 0 {
            log::warn!("serf: Ignoring {unreadable} malformed lines in the snapshot");
        }
        Self {
            after_leave,
            leaving: false,
            last_run: LastRun::of(content),
            mark: None,
            clocks_written: known.clocks,
            moved_cursors: BTreeSet::new(),
            horizon_written: known.horizon,
            known,
            pending: String::new(),
            flush_interval: FLUSH_INTERVAL,
            flush_at: (unreadable > 0).then_some(now),
            broken: unreadable > 0 || is_outdated,
            file_bytes: content.len() as u64,
            compact_bytes: COMPACT_BYTES_MIN,
            due: false,
            sync: false,
            replacing: false,
        }
    }

    /// The content of the file.
    pub const fn recovered(&self) -> &Recovered {
        &self.known
    }

    /// How the previous run ended.
    pub(crate) const fn last_run(&self) -> LastRun {
        self.last_run
    }

    /// Sets the longest delay before changes are appended. A write that is already scheduled keeps its time.
    pub const fn set_flush_interval(&mut self, interval: Duration) {
        self.flush_interval = interval;
    }

    /// Records that this node has started.
    pub fn start(&mut self, now: Instant) {
        self.record(now, |snapshot| snapshot.set_mark(RUN));
    }

    /// Records a clean shutdown, and flushes the file.
    pub fn end(&mut self, now: Instant) {
        self.set_mark(END);
        self.flush(now);
    }

    fn set_mark(&mut self, mark: &'static str) {
        self.mark = Some(mark);
        self.write_line(mark);
    }

    /// Records a member event. Nothing is recorded after a leave.
    pub fn handle_members(&mut self, now: Instant, event: &MemberEvent) {
        self.record(now, |snapshot| snapshot.record_members(event));
    }

    /// Removes a node that the snapshot lists, but that has not been a member during this run.
    pub fn forget(&mut self, now: Instant, name: &str) {
        self.record(now, |snapshot| {
            let known = &snapshot.known;
            if known.alive.contains_key(name) || known.failed.contains_key(name) {
                let line = format!("not-alive: {name}");
                snapshot.known.apply(&line, snapshot.after_leave);
                snapshot.write_line(&line);
            }
        });
    }

    /// Records the last Lamport times.
    pub fn handle_clocks(&mut self, now: Instant, mut clocks: Clocks) {
        self.record_progress(now, |snapshot| {
            let known = snapshot.known.clocks.by_key().into_iter();
            for ((_, known), (_, last)) in known.zip(clocks.by_key()) {
                *known = (*known).max(*last);
            }
        });
    }

    /// Records how far the events of an origin have been delivered.
    pub fn handle_cursor(&mut self, now: Instant, origin: u64, mut cursor: SavedCursor) {
        // A line break in a name could forge lines.
        if cursor.sender.contains(['\n', '\0']) {
            cursor.sender = NodeName::default();
        }
        self.record_progress(now, |snapshot| {
            snapshot.known.cursors.insert(origin, cursor);
            snapshot.moved_cursors.insert(origin);
        });
    }

    /// Leaves an origin's cursor out of the next compaction.
    pub fn forget_cursor(&mut self, origin: u64) {
        self.known.cursors.remove(&origin);
        self.moved_cursors.remove(&origin);
    }

    /// Records the horizon, in milliseconds since the Unix epoch.
    pub fn handle_horizon(&mut self, now: Instant, horizon: u64) {
        self.record_progress(now, |snapshot| snapshot.known.horizon = Some(horizon));
    }

    /// Applies a change and schedules a write, unless this node is leaving.
    fn record(&mut self, now: Instant, change: impl FnOnce(&mut Self)) {
        if !self.leaving {
            self.record_progress(now, change);
        }
    }

    /// Like [`record`](Self::record), but a node that will rejoin also records the events that it delivers while it leaves.
    fn record_progress(&mut self, now: Instant, change: impl FnOnce(&mut Self)) {
        if !self.leaving || self.after_leave == AfterLeave::Rejoin {
            change(self);
            if !self.due && self.flush_at.is_none() && self.has_news() {
                self.flush_at = Some(now + self.flush_interval);
            }
        }
    }

    fn has_news(&self) -> bool {
        !self.pending.is_empty()
            || self.known.clocks != self.clocks_written
            || !self.moved_cursors.is_empty()
            || self.known.horizon != self.horizon_written
            || self.broken
    }

    /// Records that this node leaves. The next start ignores everything before, unless the node is to rejoin.
    pub fn handle_leave(&mut self, now: Instant) {
        if self.leaving {
            return;
        }
        self.leaving = true;
        if self.after_leave == AfterLeave::StayAway {
            self.known.alive.clear();
            self.known.failed.clear();
        }
        self.write_clocks();
        self.write_line("leave");
        self.flush(now);
    }

    /// Brings the file up to date now, even if the last write has just failed. Call it before the process exits.
    pub fn flush(&mut self, now: Instant) {
        self.flush_at = Some(now);
        self.handle_timeout(now);
        self.sync = true;
    }

    /// Makes the pending changes due once the flush interval has passed.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.flush_at.take_if(|at| *at <= now).is_some() {
            self.due = self.has_news();
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub const fn poll_timeout(&self) -> Option<Instant> {
        self.flush_at
    }

    /// Returns the next file operation. Poll this after each `handle_…` method and after [`flush`](Self::flush).
    pub fn poll_command(&mut self) -> Option<SnapshotCommand> {
        let mut command = None;
        if std::mem::take(&mut self.due) {
            self.write_clocks();
            let grown = self.file_bytes + self.pending.len() as u64;
            if self.broken || grown > self.compact_bytes {
                command = Some(SnapshotCommand::Replace(self.compact()));
            } else if !self.pending.is_empty() {
                self.file_bytes = grown;
                command = Some(SnapshotCommand::Append(self.take_lines()));
            }
        }
        let command =
            command.or_else(|| std::mem::take(&mut self.sync).then_some(SnapshotCommand::Sync))?;
        self.replacing = matches!(command, SnapshotCommand::Replace(_));
        Some(command)
    }

    /// Whether [`poll_command`](Self::poll_command) would return a change.
    pub const fn has_command(&self) -> bool {
        self.due || self.sync
    }

    /// Handles a failure of the last polled command. Nothing is lost, because the whole file is rewritten. The rewrite is
    /// immediate, unless the failed command was itself a rewrite and no [`flush`](Self::flush) is pending.
    pub fn handle_write_error(&mut self, now: Instant) {
        self.due = std::mem::take(&mut self.sync) || !self.replacing;
        self.flush_at = (!self.due).then_some(now + RETRY_INTERVAL);
        self.pending = String::new();
        self.broken = true;
    }

    fn record_members(&mut self, event: &MemberEvent) {
        for member in &event.members {
            let name = &member.name;
            let addr = member.socket_addr();
            let alive = self.known.alive.get(name);
            let lines = match event.kind {
                // A line break in a name could forge lines.
                _ if name.contains(['\n', '\0']) => continue,
                MemberEventKind::Join if alive != Some(&addr) => format!("alive: {name} {addr}"),
                MemberEventKind::Failed => {
                    format!("not-alive: {name}\n#failed: {name} {addr}")
                }
                MemberEventKind::Leave | MemberEventKind::Reap
                    if alive.is_some() || self.known.failed.contains_key(name) =>
                {
                    format!("not-alive: {name}")
                }
                _ => continue,
            };
            for line in lines.split('\n') {
                self.known.apply(line, self.after_leave);
            }
            self.write_line(&lines);
        }
    }

    /// Adds a line to be appended, unless the file is to be replaced anyway.
    fn write_line(&mut self, line: &str) {
        if self.broken {
            return;
        }
        // Writing to a `String` cannot fail, here and below.
        let _ = writeln!(self.pending, "{line}");
        if self.pending.len() as u64 > self.compact_bytes {
            self.pending = String::new();
            self.broken = true;
        }
    }

    /// Writes the horizon and the cursors that have changed. They precede the clocks, so that a torn write never leaves an event
    /// clock that is ahead of them.
    fn write_cursors(&mut self) {
        let known = &self.known;
        if let Some(horizon) = known
            .horizon
            .filter(|_| known.horizon != self.horizon_written)
        {
            let _ = writeln!(self.pending, "#horizon: {horizon}");
        }
        self.horizon_written = known.horizon;
        let moved = std::mem::take(&mut self.moved_cursors);
        for (origin, cursor) in moved
            .iter()
            .filter_map(|origin| known.cursors.get_key_value(origin))
        {
            let SavedCursor {
                seq,
                unix_seconds,
                sender,
            } = cursor;
            let _ = writeln!(
                self.pending,
                "#cursor: {origin:016x} {seq} {unix_seconds} {sender}"
            );
        }
        let has_cursors = known.horizon.is_some() || !known.cursors.is_empty();
        if has_cursors && known.cursor_clock < known.clocks.event {
            let _ = writeln!(self.pending, "#cursor-clock: {}", known.clocks.event);
            self.known.cursor_clock = known.clocks.event;
        }
    }

    /// Writes the cursors and the clocks that have advanced since they were last written.
    fn write_clocks(&mut self) {
        self.write_cursors();
        let mut now = self.known.clocks;
        let mut before = self.clocks_written;
        before.event_passed = before.event_passed.max(now.event);
        before.query_passed = before.query_passed.max(now.query);
        for ((key, time), (_, written)) in now.by_key().into_iter().zip(before.by_key()) {
            if time > written {
                let _ = writeln!(self.pending, "{key}: {time}");
            }
        }
        self.clocks_written = self.known.clocks;
    }

    fn take_lines(&mut self) -> Vec<u8> {
        lossless::to_bytes(&std::mem::take(&mut self.pending)).into_owned()
    }

    /// Returns the compacted content of the file.
    fn compact(&mut self) -> Vec<u8> {
        self.pending.clear();
        for (what, nodes) in [
            ("alive", &self.known.alive),
            ("#failed", &self.known.failed),
        ] {
            for (name, addr) in nodes {
                let _ = writeln!(self.pending, "{what}: {name} {addr}");
            }
        }
        self.clocks_written = Clocks::default();
        self.moved_cursors = self.known.cursors.keys().copied().collect();
        (self.horizon_written, self.known.cursor_clock) = (None, 0);
        self.write_clocks();
        if self.leaving {
            self.pending.push_str("leave\n");
        }
        if let Some(mark) = self.mark {
            let _ = writeln!(self.pending, "{mark}");
        }
        self.broken = false;
        let lines = self.take_lines();
        self.file_bytes = lines.len() as u64;
        self.compact_bytes = COMPACT_BYTES_MIN.max(2 * self.file_bytes);
        lines
    }
}

#[cfg(test)]
mod tests;
