//! The snapshot: the state that a node needs after a restart to rejoin its cluster and resume its events where it stopped.
//!
//! The file is an append-only log with occasional compaction, in [Serf's format](mod@format).
//!
//! This module does no I/O. A [`Snapshot`] is created from the content of the file, which a crash or a power failure may have
//! damaged. It records changes and returns [`SnapshotCommand`]s, at most one write per flush interval.
//!
//! Invariant: after an unreadable line or a failed write, the file is replaced before anything is appended. Changes are batched
//! while a write is in progress, and a batch that would make the file too large triggers a compaction instead.

mod format;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::{Duration, Instant};

pub use self::format::{AfterLeave, Clocks, Recovered, SavedCursor, UnhandledEvent};
use self::format::{END, RUN};
use crate::model::{MemberEvent, MemberEventKind, NodeName};
use crate::util::lossless;
use crate::why::LastRun;

/// The default for the longest delay before new lines are appended.
pub const FLUSH_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the next attempt after a failed write.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The file is compacted when it is larger than this, and larger than twice its size after the last compaction.
pub const COMPACT_BYTES_MIN: u64 = 128 * 1024;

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
        let (known, needs_rewrite) = Recovered::parse(content, after_leave);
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
            flush_at: needs_rewrite.then_some(now),
            broken: needs_rewrite,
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

    /// Whether the next run will use what is recorded now. A leave voids the file, unless the node is to rejoin.
    pub fn is_resumable(&self) -> bool {
        !self.leaving || self.after_leave == AfterLeave::Rejoin
    }

    /// Saves events for the next run. The next write replaces the file, so that a crash cannot leave a partial list.
    pub fn save_unhandled(&mut self, now: Instant, events: Vec<UnhandledEvent>) {
        self.record_progress(now, |snapshot| {
            snapshot.broken |= !events.is_empty();
            snapshot.known.unhandled.extend(events);
        });
    }

    /// Returns the events that the previous run has saved, and removes them from the file immediately.
    pub fn take_unhandled(&mut self, now: Instant) -> Vec<UnhandledEvent> {
        if !self.known.unhandled.is_empty() {
            self.broken = true;
            self.flush_at = Some(now);
        }
        std::mem::take(&mut self.known.unhandled)
    }

    /// Applies a change and schedules a write, unless this node is leaving.
    fn record(&mut self, now: Instant, change: impl FnOnce(&mut Self)) {
        if !self.leaving {
            self.record_progress(now, change);
        }
    }

    /// Like [`record`](Self::record), but a node that will rejoin also records the events that it delivers while it leaves.
    fn record_progress(&mut self, now: Instant, change: impl FnOnce(&mut Self)) {
        if self.is_resumable() {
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
        if known.has_delivery_state() && known.cursor_clock < known.clocks.event {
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
        for event in &self.known.unhandled {
            event.write(&mut self.pending);
        }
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
