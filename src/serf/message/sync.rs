//! Encoding of Serf's part of a push/pull. Another node's state is untrusted and may be large, so it is decoded incrementally.

use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::BuildHasher;

use rmp::decode::read_int;
use serde::Deserialize;

use super::{DecodeError, UserEventMessage, body};
use crate::gossip::codec::extension::Extensions;
use crate::util::lossless;
use crate::util::msgpack;
use crate::util::msgpack::RawWriter;
use crate::util::msgpack::frame::{Scanner, item_head, split_text};

/// Maximum number of events read from a state, which equals the number of events that a node remembers.
const EVENTS_MAX: usize = 32 * 1024;
/// Maximum number of names across all lists of a state. A cluster of 100,000 nodes lists 200,000 if half of the nodes have left.
const NAMES_MAX: usize = 256 * 1024;
/// Maximum size of a name, an event or an unknown value, in bytes. This is twice what any node sends, so that one oversized item
/// does not invalidate the other items.
const VALUE_BYTES_MAX: usize = 128 * 1024;

/// MessagePack's nil.
const NIL: u8 = 0xc0;

/// The Lamport clocks of a node. Each holds the time of the next message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Times {
    /// The member clock.
    pub member: u64,
    /// The user event clock.
    pub event: u64,
    /// The query clock.
    pub query: u64,
}

/// Serf's part of a push/pull.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushPullMessage<'a> {
    /// Lamport clock of members.
    pub ltime: u64,
    /// Lamport time of each member's status.
    pub status_ltimes: Vec<(Cow<'a, str>, u64)>,
    /// Names of members that have left.
    pub left_members: Vec<Cow<'a, str>>,
    /// Lamport clock of user events.
    pub event_ltime: u64,
    /// Recent user events. Events with the same Lamport time are adjacent.
    pub events: Vec<UserEventMessage<'a>>,
    /// Lamport clock of queries.
    pub query_ltime: u64,
    /// Extension records. They are the first entry of the map, so that a receiver finds them in constant time.
    pub extensions: Extensions<'a>,
}

impl PushPullMessage<'_> {
    /// The type byte.
    pub const TYPE: u8 = 2;

    /// The extension records of an encoded message, type byte included.
    pub fn extensions_of(bytes: &[u8]) -> Extensions<'_> {
        let first_entry = || {
            let mut at = 1;
            entries(bytes, &mut at).ok()?;
            (text(bytes, &mut at).ok()? == b"X").then(|| text(bytes, &mut at).ok())?
        };
        first_entry().map(Extensions::new).unwrap_or_default()
    }

    /// Appends the message.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let mut writer = RawWriter(out);
        writer.map(6 + self.extensions.map_entries());
        self.extensions.write(&mut writer);
        writer.word("EventLTime").uint(self.event_ltime);
        let slots = self.events.chunk_by(|a, b| a.ltime == b.ltime);
        let slots: Vec<_> = slots.collect();
        writer.word("Events").array(slots.len());
        for events in slots {
            writer.map(2).word("Events").array(events.len());
            for event in events {
                writer.map(2 + event.extensions.map_entries());
                writer.word("Name").text(&event.name);
                writer.word("Payload").bytes_or_nil(event.payload);
                event.extensions.write(&mut writer);
            }
            let ltime = events.first().map_or(0, |event| event.ltime);
            writer.word("LTime").uint(ltime);
        }
        writer.word("LTime").uint(self.ltime);
        writer.word("LeftMembers").array(self.left_members.len());
        for name in &self.left_members {
            writer.text(name);
        }
        writer.word("QueryLTime").uint(self.query_ltime);
        writer.word("StatusLTimes").map(self.status_ltimes.len());
        for (name, ltime) in &self.status_ltimes {
            writer.text(name).uint(*ltime);
        }
    }
}

/// An item of a peer's state.
#[derive(Debug, PartialEq, Eq)]
pub enum StateItem<'a> {
    /// The status of a member.
    Status {
        /// The member's name.
        node: Cow<'a, str>,
        /// Lamport time of the status.
        ltime: u64,
        /// Whether the member has left.
        left: bool,
    },
    /// The peer's Lamport clocks, which precede the events.
    Times(Times),
    /// A user event. Events are returned in Lamport order.
    Event(UserEventMessage<'a>),
}

/// The kind of container that the reader is in.
#[derive(Debug, Clone, Copy)]
enum Level {
    Fields,
    Left,
    Statuses,
    Slots,
    /// The map that holds the events of one Lamport time.
    Slot,
    Events,
}

/// A pull parser for a peer's state, which does a small, bounded amount of work per call.
///
/// The list of left members must precede the statuses. Every agent satisfies this, because fields are sorted.
#[derive(Debug)]
pub struct StateReader {
    bytes: Vec<u8>,
    at: usize,
    /// The open lists and maps, and the number of entries left in each.
    open: Vec<(Level, usize)>,
    times: Times,
    /// Total number of names declared by the lists opened so far.
    names: usize,
    /// Hashes of the names of members that have left.
    left: HashSet<u64>,
    /// Lamport time and offset of each event. Sorted in descending order once parsing is complete.
    events: Vec<(u64, usize)>,
    /// The Lamport time of the current slot, and the index of its first event.
    slot: (u64, usize),
}

impl StateReader {
    /// Starts reading a message, including its type byte.
    ///
    /// # Errors
    /// [`DecodeError`].
    pub fn new(bytes: Vec<u8>) -> Result<Self, DecodeError> {
        body(&bytes, PushPullMessage::TYPE)?;
        let mut at = 1;
        let fields = entries(&bytes, &mut at)? / 2;
        Ok(Self {
            bytes,
            at,
            open: vec![(Level::Fields, fields)],
            times: Times::default(),
            names: 0,
            left: HashSet::new(),
            events: Vec::new(),
            slot: (0, 0),
        })
    }

    /// Whether everything has been read.
    pub const fn is_done(&self) -> bool {
        self.open.is_empty() && self.events.is_empty()
    }

    /// Whether the peer lists only itself. This is known before the name is read.
    pub const fn is_of_one(&self) -> bool {
        self.names == 1
    }

    /// The extension records of the state.
    pub fn extensions(&self) -> Extensions<'_> {
        PushPullMessage::extensions_of(&self.bytes)
    }

    /// Number of bytes that were read.
    pub const fn position(&self) -> usize {
        self.at
    }

    /// Decodes the next small part, and returns an item if that part is one.
    ///
    /// # Errors [`DecodeError`], after which the rest can't be read.
    pub fn step(&mut self) -> Result<Option<StateItem<'_>>, DecodeError> {
        let Self {
            bytes,
            at,
            open,
            times,
            names,
            left,
            events,
            slot,
        } = self;
        let Some((level, entries_left)) = open.last_mut() else {
            let Some((ltime, mut at)) = events.pop() else {
                return Ok(None);
            };
            let event = value(bytes, &mut at)?;
            return Ok(Some(StateItem::Event(UserEventMessage { ltime, ..event })));
        };
        let level = *level;
        let Some(rest) = entries_left.checked_sub(1) else {
            open.pop();
            if let Level::Slot = level {
                for (ltime, _) in events.iter_mut().skip(slot.1) {
                    *ltime = slot.0;
                }
            }
            if open.is_empty() {
                *left = HashSet::new();
                // Stable, so that events with the same time keep their order.
                events.reverse();
                events.sort_by_key(|(ltime, _)| std::cmp::Reverse(*ltime));
                return Ok(Some(StateItem::Times(*times)));
            }
            return Ok(None);
        };
        *entries_left = rest;
        match level {
            Level::Left => {
                let name = text(bytes, at)?;
                left.insert(left.hasher().hash_one(name));
            }
            Level::Statuses => {
                let name = text(bytes, at)?;
                let ltime = number(bytes, at)?;
                let left = !left.is_empty() && left.contains(&left.hasher().hash_one(name));
                let node = lossless::from_bytes(name);
                return Ok(Some(StateItem::Status { node, ltime, left }));
            }
            Level::Slots => {
                *slot = (0, events.len());
                open.push((Level::Slot, entries(bytes, at)? / 2));
            }
            Level::Events => {
                // Expect nil or a small map. An empty entry takes only one byte of input, so it must not allocate.
                let start = *at;
                let count = entries(bytes, &mut start.clone())? / 2;
                if count > 15 {
                    return Err(DecodeError::State);
                }
                skip(bytes, at)?;
                if count > 0 && events.len() < EVENTS_MAX {
                    events.push((0, start));
                }
            }
            Level::Fields | Level::Slot => {
                let key = text(bytes, at)?;
                match (level, key) {
                    (Level::Fields, b"EventLTime") => times.event = number(bytes, at)?,
                    (Level::Fields, b"LTime") => times.member = number(bytes, at)?,
                    (Level::Fields, b"QueryLTime") => times.query = number(bytes, at)?,
                    (Level::Fields, b"Events") => open.push((Level::Slots, entries(bytes, at)?)),
                    (Level::Fields, b"LeftMembers") => {
                        let count = entries(bytes, at)?;
                        *names = names.saturating_add(count);
                        open.push((Level::Left, count));
                    }
                    (Level::Fields, b"StatusLTimes") => {
                        let count = entries(bytes, at)? / 2;
                        *names = names.saturating_add(count);
                        open.push((Level::Statuses, count));
                    }
                    (_, b"LTime") => slot.0 = number(bytes, at)?,
                    (Level::Slot, b"Events") => open.push((Level::Events, entries(bytes, at)?)),
                    _ => skip(bytes, at)?,
                }
                if *names > NAMES_MAX {
                    return Err(DecodeError::State);
                }
            }
        }
        Ok(None)
    }
}

/// Consumes the header of an array, a map or nil. Returns the number of values that follow.
fn entries(bytes: &[u8], at: &mut usize) -> Result<usize, DecodeError> {
    let head = item_head(bytes.get(*at..).unwrap_or_default()).ok_or(DecodeError::State)?;
    *at += head.skip;
    Ok(head.items)
}

/// Consumes an unsigned integer, reading nil as 0.
fn number(bytes: &[u8], at: &mut usize) -> Result<u64, DecodeError> {
    let value = bytes.get(*at..).unwrap_or_default();
    let (number, rest) = match value.split_first() {
        Some((&NIL, rest)) => (0, rest),
        _ => {
            let mut rest = value;
            let number = read_int(&mut rest).map_err(|_| DecodeError::State)?;
            (number, rest)
        }
    };
    *at = bytes.len() - rest.len();
    Ok(number)
}

/// Consumes a string.
fn text<'a>(bytes: &'a [u8], at: &mut usize) -> Result<&'a [u8], DecodeError> {
    let value = bytes.get(*at..).unwrap_or_default();
    let (text, rest) = split_text(value).ok_or(DecodeError::State)?;
    *at = bytes.len() - rest.len();
    Ok(text)
}

/// Consumes and decodes a value.
fn value<'a, T: Deserialize<'a>>(bytes: &'a [u8], at: &mut usize) -> Result<T, DecodeError> {
    let start = *at;
    skip(bytes, at)?;
    Ok(msgpack::decode(bytes.get(start..*at).unwrap_or_default())?)
}

/// Skips a value without decoding it.
fn skip(bytes: &[u8], at: &mut usize) -> Result<(), DecodeError> {
    let rest = bytes.get(*at..).unwrap_or_default();
    let Ok(Some(length)) = Scanner::new(VALUE_BYTES_MAX).scan(rest) else {
        return Err(DecodeError::State);
    };
    *at += length;
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Formats all items of a state.
    fn read(bytes: &[u8]) -> Result<Vec<String>, DecodeError> {
        let mut reader = StateReader::new(bytes.to_vec())?;
        let mut items = Vec::new();
        while !reader.is_done() {
            items.extend(reader.step()?.map(|item| match item {
                StateItem::Status { node, ltime, left } => format!("{node} {ltime} {left}"),
                StateItem::Times(Times {
                    member,
                    event,
                    query,
                }) => format!("{member} {event} {query}"),
                StateItem::Event(event) => format!("{} {}", event.ltime, event.name),
            }));
        }
        Ok(items)
    }

    fn event(ltime: u64, name: &str) -> UserEventMessage<'_> {
        UserEventMessage {
            ltime,
            name: name.into(),
            ..UserEventMessage::default()
        }
    }

    fn state() -> Vec<u8> {
        let mut state = Vec::new();
        PushPullMessage {
            ltime: 9,
            event_ltime: 8,
            query_ltime: 7,
            status_ltimes: vec![("a".into(), 3), ("b".into(), 4)],
            left_members: vec!["b".into()],
            events: vec![event(7, "x"), event(5, "y"), event(5, "z")],
            extensions: Extensions::new(b"\xfa\x00"),
        }
        .encode(&mut state);
        state
    }

    #[test]
    fn reader_yields_statuses_clocks_and_sorted_events() {
        let expected = ["a 3 false", "b 4 true", "9 8 7", "5 y", "5 z", "7 x"];
        assert_eq!(read(&state()).unwrap(), expected);
    }

    #[test]
    fn empty_slots_and_unknown_fields_are_skipped() {
        let mut bytes = b"\x02\x83\xa6Events\x94\xc0\x80".to_vec();
        bytes.extend(b"\x82\xa6Events\x93\xc0\x80\x81\xa4Name\xa1x\xa5LTime\x07");
        bytes.extend(b"\x82\xa6Events\xc0\xa5LTime\x08\xa3new\x91\x91\x05\xabLeftMembers\xc0");
        assert_eq!(read(&bytes).unwrap(), ["0 0 0", "7 x"]);
    }

    #[test]
    fn empty_events_do_not_allocate() {
        let mut bytes = b"\x02\x81\xa6Events\x91\x81\xa6Events\xdd\x00\x20\x00\x00".to_vec();
        bytes.extend(std::iter::repeat_n(0x80, 1 << 21));
        let mut reader = StateReader::new(bytes).unwrap();
        let mut steps = 0;
        while !reader.is_done() {
            reader.step().unwrap();
            steps += 1;
        }
        assert!(steps > 1 << 21 && reader.events.capacity() == 0);
    }

    #[test]
    fn too_many_names_are_rejected_before_allocating() {
        for list in [&b"\xabLeftMembers\xdd"[..], b"\xacStatusLTimes\xdf"] {
            let count = NAMES_MAX as u32 + 1;
            let mut bytes = [b"\x02\x81", list, &count.to_be_bytes()].concat();
            bytes.resize(bytes.len() + 2 * count as usize, 0xa0);
            let mut reader = StateReader::new(bytes).unwrap();
            assert!(reader.step().is_err());
            assert_eq!(reader.left.capacity(), 0);
        }
    }

    #[test]
    fn truncated_or_nested_states_are_errors() {
        let whole = state();
        for length in 1..whole.len() {
            assert!(read(&whole[..length]).is_err(), "{length}");
        }
        for nested in [
            &b"\x02\x81\xabLeftMembers\x91\x91\x05"[..],
            b"\x02\x81\xa6Events\x91\x81\xa6Events\x91\x81\xa4Name\x91\x91\x05",
            b"\x02\x81\xa6Events\x91\x81\xa6Events\x91\xde\x00\x10\xa4Name\x05",
        ] {
            assert!(read(nested).is_err(), "{nested:x?}");
        }
    }

    proptest! {
        #[test]
        fn state_reader_survives_arbitrary_input(bytes in proptest::collection::vec(any::<u8>(), 0..300), in_events: bool) {
            let mut state = if in_events {
                b"\x02\x82\xa6Events\x91\x82\xa6Events\x92".to_vec()
            } else {
                b"\x02\x83\xabLeftMembers\x92".to_vec()
            };
            state.extend(bytes);
            let _ = read(&state);
        }
    }
}
