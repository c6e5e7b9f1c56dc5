//! The part of the snapshot that lets a restarted node resume event delivery: what it has seen of
//! each *origin* (one run of a sender), and of the origins that it does not list.
//!
//! Only the latest value of each line is written, so a burst of events costs one line per origin.
//! [`format`](mod@super::format) lists the lines.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Instant;

use super::{Snapshot, is_safe_in_line};
use crate::model::NodeName;

/// The last user event that this node has delivered from one *origin* (one run of a sender).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedCursor {
    /// The sequence number of the last event.
    pub seq: u64,
    /// The Lamport time of the last event.
    pub ltime: u64,
    /// The sender's name; empty if it is unknown.
    pub sender: NodeName,
}

/// Parses the value of a `#cursor` line into an origin ID and its cursor.
pub(super) fn parse_cursor(value: &str) -> Option<(u64, SavedCursor)> {
    let mut fields = value.splitn(4, ' ');
    let origin = u64::from_str_radix(fields.next()?, 16).ok()?;
    let cursor = SavedCursor {
        seq: fields.next()?.parse().ok()?,
        ltime: fields.next()?.parse().ok()?,
        sender: fields.next()?.into(),
    };
    Some((origin, cursor))
}

/// The events of one origin that are known to exist, but that this node has neither delivered nor
/// reported as lost.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SavedGap {
    /// The highest sequence number that is known to exist.
    pub last_seq: u64,
    /// The sequence number of the last event that had arrived behind the gap, or 0.
    pub held_seq: u64,
    /// The Lamport time of the event `held_seq`.
    pub held_ltime: u64,
    /// The sender's name; empty if it is unknown.
    pub sender: NodeName,
}

impl SavedGap {
    /// Whether events are still missing, given the origin's cursor.
    pub(super) fn is_open(&self, cursor: Option<&SavedCursor>) -> bool {
        self.last_seq > cursor.map_or(0, |cursor| cursor.seq)
    }

    /// Parses the value of a `#gap` line into an origin ID and its gap.
    pub(super) fn parse(value: &str) -> Option<(u64, Self)> {
        let mut fields = value.splitn(5, ' ');
        let origin = u64::from_str_radix(fields.next()?, 16).ok()?;
        let gap = Self {
            last_seq: fields.next()?.parse().ok()?,
            held_seq: fields.next()?.parse().ok()?,
            held_ltime: fields.next()?.parse().ok()?,
            sender: fields.next()?.into(),
        };
        Some((origin, gap))
    }

    fn write(&self, origin: u64, out: &mut String) {
        let Self {
            last_seq,
            held_seq,
            held_ltime,
            sender,
        } = self;
        // Writing to a `String` cannot fail, here and below.
        let _ = writeln!(
            out,
            "#gap: {origin:016x} {last_seq} {held_seq} {held_ltime} {sender}"
        );
    }
}

/// The cluster's event clock when this node first joined. The node must deliver every later event,
/// or report it as lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JoinFloor {
    /// The Lamport time of the first event after the join.
    pub ltime: u64,
    /// A lower bound on the time since the join.
    pub age_secs: u64,
}

/// The facts with which a node tells whether a peer's floor belongs to another cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SavedLineage {
    /// The first origin of this node's cluster, if known.
    pub founder: Option<u64>,
    /// Whether this node has met no floor and no Serf agent.
    pub is_young: bool,
}

impl SavedLineage {
    /// Parses the value of a `#lineage` line.
    pub(super) fn parse(value: &str) -> Option<Self> {
        let (founder, is_young) = value.split_once(' ')?;
        let founder = u64::from_str_radix(founder, 16).ok()?;
        Some(Self {
            founder: (founder > 0).then_some(founder),
            is_young: is_young == "1",
        })
    }

    /// The lineage as the parser reads it when a `#run` line follows the `#lineage` line.
    pub(super) const fn without_youth(self) -> Self {
        Self {
            is_young: false,
            ..self
        }
    }
}

/// When a run has stopped, by a clock that keeps running until the host reboots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedStop {
    /// Identifies the boot of the host.
    pub boot_id: String,
    /// The host's uptime, in milliseconds.
    pub uptime_millis: u64,
    /// The ages of the events at the cursors, in milliseconds, by origin and sequence number.
    pub ages: BTreeMap<(u64, u64), u64>,
}

impl SavedStop {
    /// Parses the value of a `#stop` line.
    pub(super) fn parse(value: &str) -> Option<Self> {
        let (uptime_millis, boot_id) = value.split_once(' ')?;
        Some(Self {
            boot_id: boot_id.to_owned(),
            uptime_millis: uptime_millis.parse().ok()?,
            ages: BTreeMap::new(),
        })
    }

    /// Adds the value of an `#age` line.
    pub(super) fn parse_age(&mut self, value: &str) -> Option<()> {
        let mut fields = value.split(' ');
        let origin = u64::from_str_radix(fields.next()?, 16).ok()?;
        let seq = fields.next()?.parse().ok()?;
        self.ages
            .insert((origin, seq), fields.next()?.parse().ok()?);
        Some(())
    }

    pub(super) fn write(&self, out: &mut String) {
        let _ = writeln!(out, "#stop: {} {}", self.uptime_millis, self.boot_id);
        for ((origin, seq), age_millis) in &self.ages {
            let _ = writeln!(out, "#age: {origin:016x} {seq} {age_millis}");
        }
    }
}

impl Snapshot {
    /// Records the *cursor* of an origin (one run of a sender): the last of its user events that
    /// this node has delivered.
    pub fn record_cursor(&mut self, now: Instant, origin: u64, mut cursor: SavedCursor) {
        if !is_safe_in_line(&cursor.sender) {
            cursor.sender = NodeName::default();
        }
        self.modify_if_resumable(now, |snapshot| {
            snapshot.state.cursors.insert(origin, cursor);
            snapshot.dirty_origins.insert(origin);
        });
    }

    /// Records the gap of an origin, so that the next run fetches or reports its events. `None`
    /// closes the gap.
    pub fn record_gap(&mut self, now: Instant, origin: u64, gap: Option<SavedGap>) {
        self.modify_if_resumable(now, |snapshot| match gap {
            Some(mut gap) => {
                if !is_safe_in_line(&gap.sender) {
                    gap.sender = NodeName::default();
                }
                snapshot.state.gaps.insert(origin, gap);
            }
            None => {
                snapshot.state.gaps.remove(&origin);
            }
        });
    }

    /// Records the Lamport time below which the events of origins without a cursor count as seen.
    /// The cursors below it are removed, although their lines stay in the file until the next
    /// compaction. The floor's age is rounded down to a power of two, so that an idle node rarely
    /// has to write it.
    pub fn record_event_floor(&mut self, now: Instant, ltime: u64, age_secs: u64) {
        let age_secs = match age_secs.checked_ilog2() {
            Some(exponent) => 1 << exponent,
            None => 0,
        };
        if self.state.event_floor < Some(ltime) || self.state.event_floor_age_secs != age_secs {
            self.modify_if_resumable(now, |snapshot| {
                snapshot.last_written_floor = None;
                snapshot.state.event_floor_age_secs = age_secs;
                snapshot.state.event_floor = snapshot.state.event_floor.max(Some(ltime));
                snapshot.state.remove_cursors_below_floor();
                let cursors = &snapshot.state.cursors;
                snapshot
                    .dirty_origins
                    .retain(|origin| cursors.contains_key(origin));
            });
        }
    }

    /// Records the floor for the next run while the cursors do not account for the cluster's past,
    /// and `None` afterward. A change of its age alone is written only at shutdown.
    pub fn record_join_floor(&mut self, now: Instant, floor: Option<JoinFloor>) {
        if floor != self.state.join_floor {
            self.modify_if_resumable(now, |snapshot| snapshot.state.join_floor = floor);
        }
    }

    /// Records what this node knows of its cluster's beginning.
    pub fn record_lineage(&mut self, now: Instant, lineage: SavedLineage) {
        if self.state.lineage != Some(lineage) {
            self.modify_if_resumable(now, |snapshot| snapshot.state.lineage = Some(lineage));
        }
    }

    /// Adds a line for the lineage, unless the file has its present value.
    pub(super) fn queue_lineage_line(&mut self) {
        if let Some(lineage) = self.state.lineage
            && self.last_written_lineage != Some(lineage)
        {
            self.last_written_lineage = Some(lineage);
            let founder = lineage.founder.unwrap_or(0);
            let is_young = u8::from(lineage.is_young);
            let _ = writeln!(self.unwritten_lines, "#lineage: {founder:016x} {is_young}");
        }
    }

    /// Records the times at which this run ends. Call it before
    /// [`record_shutdown`](Self::record_shutdown).
    pub fn record_stop(&mut self, now: Instant, stop: SavedStop) {
        self.modify_if_resumable(now, |snapshot| {
            stop.write(&mut snapshot.unwritten_lines);
            snapshot.final_stop = Some(stop);
        });
    }

    pub(super) fn has_join_floor_moved(&self) -> bool {
        let ltime = |floor: Option<JoinFloor>| floor.map(|floor| floor.ltime);
        ltime(self.state.join_floor) != ltime(self.last_written_join_floor)
    }

    /// Adds a line for the join floor, unless the file has its present value and age.
    pub(super) fn queue_join_floor_line(&mut self) {
        if self.last_written_join_floor != self.state.join_floor {
            self.last_written_join_floor = self.state.join_floor;
            let JoinFloor { ltime, age_secs } = self.state.join_floor.unwrap_or_default();
            let _ = writeln!(self.unwritten_lines, "#join-floor: {ltime} {age_secs}");
        }
    }

    /// Adds lines for the cursors, the gaps and the floors that have changed. A floor follows the
    /// cursors and precedes the clocks, so that a torn write never leaves a floor or an event clock
    /// without the cursors that go with it.
    pub(super) fn queue_cursor_lines(&mut self) {
        self.queue_lineage_line();
        let state = &self.state;
        for origin in std::mem::take(&mut self.dirty_origins) {
            let Some(SavedCursor { seq, ltime, sender }) = state.cursors.get(&origin) else {
                continue;
            };
            let _ = writeln!(
                self.unwritten_lines,
                "#cursor: {origin:016x} {seq} {ltime} {sender}"
            );
        }
        self.queue_gap_lines();
        let state = &self.state;
        if let Some(floor) = state.event_floor
            && self.last_written_floor != Some(floor)
        {
            self.last_written_floor = Some(floor);
            let age_secs = state.event_floor_age_secs;
            let _ = writeln!(self.unwritten_lines, "#event-floor: {floor} {age_secs}");
        }
        if self.has_join_floor_moved() {
            self.queue_join_floor_line();
        }
        let state = &self.state;
        let has_delivery_state = state.has_delivery_state() || !self.journal.is_empty();
        if has_delivery_state && state.cursor_clock < state.clocks.event {
            let _ = writeln!(
                self.unwritten_lines,
                "#cursor-clock: {}",
                state.clocks.event
            );
            self.state.cursor_clock = state.clocks.event;
        }
    }

    /// Adds lines for the gaps that have changed. Most gaps close between two writes, and get none.
    fn queue_gap_lines(&mut self) {
        let state = &self.state;
        for (origin, gap) in &state.gaps {
            if self.last_written_gaps.remove(origin).as_ref() != Some(gap) {
                gap.write(*origin, &mut self.unwritten_lines);
            }
        }
        for (origin, closed_gap) in &self.last_written_gaps {
            if closed_gap.is_open(state.cursors.get(origin)) {
                SavedGap::default().write(*origin, &mut self.unwritten_lines);
            }
        }
        self.last_written_gaps.clone_from(&state.gaps);
    }
}
