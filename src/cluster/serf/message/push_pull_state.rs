//! Wire format of Serf's part of a push/pull, the anti-entropy exchange in which two nodes swap
//! their state over TCP.
//!
//! [`PushPullMessage`] encodes the local state. A peer's state is untrusted and may be megabytes
//! long, so [`PushPullReader`] decodes it incrementally, without stalling the event loop.
//!
//! On the wire, user events are grouped into *slots*: one map per Lamport time, which holds that
//! time and its events.

use std::borrow::Cow;
use std::collections::HashSet;
use std::hash::BuildHasher;
use std::time::Duration;

use rmp::Marker;
use rmp::decode::read_int;
use serde::Deserialize;

use super::{DecodeError, UserEventMessage, message_body};
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::codec::message::{META_BYTES_MAX, NODE_NAME_BYTES_MAX};
use crate::cluster::gossip::{DownState, DownStatus};
use crate::model::{NodeInfo, VersionRange, check_advertise_addr};
use crate::util::lossless;
use crate::util::msgpack;
use crate::util::msgpack::LegacyWriter;
use crate::util::msgpack::frame::{FrameScanner, parse_item_header, split_text};
use crate::util::msgpack::value::{Bytes, Text};

/// Maximum number of events that are read from a state. This equals the capacity of the
/// deduplication index, and further events are skipped.
const STATE_EVENTS_MAX: usize = 32 * 1024;
/// Maximum number of names across all lists of a state. A member that has left appears in two
/// lists, so a cluster of 100,000 members needs at most 200,000.
const STATE_NAMES_MAX: usize = 256 * 1024;
/// Maximum size of a name, an event or an unknown value, in bytes. A larger value makes the whole
/// state invalid. The limit is twice what any node sends, so that a moderately oversized item can
/// be skipped on its own.
const VALUE_BYTES_MAX: usize = 128 * 1024;

/// The offset of the top-level map, which follows the type byte.
const BODY_OFFSET: usize = 1;
/// Maximum number of fields in an event, which is the capacity of MessagePack's smallest map type.
const EVENT_FIELDS_MAX: usize = 15;

/// The three Lamport clocks of a node. Each holds the time of the node's next message of that kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LamportTimes {
    /// The clock of join and leave intents.
    pub member: u64,
    /// The user event clock.
    pub event: u64,
    /// The query clock.
    pub query: u64,
}

/// Serf's part of the state that a node sends in a push/pull.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PushPullMessage<'a> {
    /// The Lamport clock of join and leave intents.
    pub ltime: u64,
    /// Each member's name, with the Lamport time of its last join or leave intent.
    pub status_ltimes: Vec<(Cow<'a, str>, u64)>,
    /// Names of members that have left.
    pub left_members: Vec<Cow<'a, str>>,
    /// Lamport clock of user events.
    pub event_ltime: u64,
    /// Recent user events. Events with the same Lamport time are adjacent.
    pub events: Vec<UserEventMessage<'a>>,
    /// Lamport clock of queries.
    pub query_ltime: u64,
    /// Extension records. They are the first entry of the map, so that a receiver finds them in
    /// constant time.
    pub extensions: Extensions<'a>,
    /// The members that have failed, left or been pruned, if the receiver is a serfling node that
    /// needs them.
    pub departed: Option<Vec<(&'a NodeInfo, DownState)>>,
}

/// An entry of the list of departed members, as it is on the wire.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct DepartedEntry<'a> {
    #[serde(borrow)]
    addr: Text<'a>,
    /// In seconds.
    age: u32,
    #[serde(rename = "LTime")]
    ltime: u64,
    #[serde(borrow)]
    meta: Bytes<'a>,
    #[serde(borrow)]
    name: Text<'a>,
    status: u64,
}

impl DepartedEntry<'_> {
    fn write(writer: &mut LegacyWriter<'_>, info: &NodeInfo, down: DownState) {
        // Rounding up keeps a member from growing younger as its entry passes from node to node.
        let age_secs = down.age.as_secs().saturating_add(1).min(u32::MAX.into());
        let addr = info.socket_addr().to_string();
        writer.map(6).static_str("Addr").text(&addr);
        writer.static_str("Age").uint(age_secs);
        writer.static_str("LTime").uint(down.ltime);
        writer.static_str("Meta").bytes_or_nil(info.meta());
        writer.static_str("Name").text(&info.name);
        writer.static_str("Status").uint(down.status as u64);
    }

    /// Converts the entry, or returns `None` if it is invalid or has an unknown status.
    fn to_item(&self) -> Option<PushPullItem<'static>> {
        let statuses = [DownStatus::Failed, DownStatus::Left, DownStatus::Pruned];
        let status_index = usize::try_from(self.status).ok()?;
        let down = DownState {
            status: *statuses.get(status_index)?,
            ltime: self.ltime,
            age: Duration::from_secs(self.age.into()),
        };
        let addr = self.addr.parse().ok()?;
        let is_valid = check_advertise_addr("addr", addr).is_ok()
            && (1..=NODE_NAME_BYTES_MAX).contains(&lossless::decoded_len(&self.name))
            && self.meta.0.len() <= META_BYTES_MAX;
        if !is_valid {
            return None;
        }

        let name = self.name.as_str().into();
        let info = NodeInfo::new(
            name,
            addr,
            self.meta.0,
            VersionRange::MEMBERLIST,
            VersionRange::SERF,
        );
        Some(PushPullItem::Departed(info, down))
    }
}

impl PushPullMessage<'_> {
    /// The type byte.
    pub const TYPE: u8 = 2;

    /// Returns the extension records of an encoded message, which starts with its type byte,
    /// without decoding the remainder. The records are found only if they are the first entry of
    /// the map.
    pub fn peek_extensions(bytes: &[u8]) -> Extensions<'_> {
        let mut offset = BODY_OFFSET;
        if read_container_header(bytes, &mut offset).is_ok()
            && let Ok(b"X") = read_str(bytes, &mut offset)
            && let Ok(records) = read_str(bytes, &mut offset)
        {
            return Extensions::new(records);
        }
        Extensions::default()
    }

    /// Appends the encoded message, including its type byte.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(Self::TYPE);
        let mut writer = LegacyWriter(out);
        let field_count = if self.departed.is_some() { 7 } else { 6 };
        writer.map(field_count + self.extensions.map_entry_count());
        self.extensions.write(&mut writer);
        if let Some(departed) = &self.departed {
            writer.static_str("Departed").array(departed.len());
            for (info, down) in departed {
                DepartedEntry::write(&mut writer, info, *down);
            }
        }

        writer.static_str("EventLTime").uint(self.event_ltime);
        let slots = self
            .events
            .chunk_by(|event, next| event.ltime == next.ltime);
        let slots: Vec<_> = slots.collect();
        writer.static_str("Events").array(slots.len());
        for events in slots {
            writer.map(2).static_str("Events").array(events.len());
            for event in events {
                writer.map(2 + event.extensions.map_entry_count());
                writer.static_str("Name").text(&event.name);
                writer.static_str("Payload").bytes_or_nil(event.payload);
                event.extensions.write(&mut writer);
            }
            let ltime = events.first().map_or(0, |event| event.ltime);
            writer.static_str("LTime").uint(ltime);
        }

        writer.static_str("LTime").uint(self.ltime);
        writer
            .static_str("LeftMembers")
            .array(self.left_members.len());
        for name in &self.left_members {
            writer.text(name);
        }
        writer.static_str("QueryLTime").uint(self.query_ltime);
        writer
            .static_str("StatusLTimes")
            .map(self.status_ltimes.len());
        for (name, ltime) in &self.status_ltimes {
            writer.text(name).uint(*ltime);
        }
    }
}

/// An item of a peer's state.
#[derive(Debug, PartialEq, Eq)]
pub enum PushPullItem<'a> {
    /// A member that has failed, left or been pruned.
    Departed(NodeInfo, DownState),
    /// The status of a member.
    Status {
        /// The member's name.
        node: Cow<'a, str>,
        /// Lamport time of the status.
        ltime: u64,
        /// Whether the member has left.
        has_left: bool,
    },
    /// The peer's Lamport clocks, which precede the events.
    LamportTimes(LamportTimes),
    /// A user event. Events are returned in Lamport order.
    Event(UserEventMessage<'a>),
}

/// The kinds of MessagePack maps and arrays that the reader can be inside of.
#[derive(Debug, Clone, Copy)]
enum Container {
    /// The top-level map.
    Fields,
    /// The array of departed members.
    Departed,
    /// The array of the names of members that have left.
    LeftMembers,
    /// The map from member names to the Lamport times of their statuses.
    Statuses,
    /// The array of slots.
    Slots,
    /// A map with one Lamport time and the events of that time.
    Slot,
    /// The array of events within a slot.
    Events,
}

/// The slot that the reader is scanning.
#[derive(Debug, Default)]
struct CurrentSlot {
    /// The Lamport time of the slot's events, or 0 until it has been read.
    ltime: u64,
    /// The index in `PushPullReader::event_offsets` of the slot's first event.
    first_event_index: usize,
}

/// A pull parser for a peer's state, which does a small, bounded amount of work per call.
///
/// The list of left members must precede the statuses. Every agent satisfies this, because fields
/// are sorted.
#[derive(Debug)]
pub struct PushPullReader {
    bytes: Vec<u8>,
    offset: usize,
    /// The stack of open arrays and maps, each with the number of entries left to read.
    open_containers: Vec<(Container, usize)>,
    ltimes: LamportTimes,
    /// Total number of names declared by the lists opened so far.
    name_count: usize,
    has_departed_list: bool,
    /// Hashes of the names of members that have left.
    left_name_hashes: HashSet<u64>,
    /// The Lamport time and byte offset of each event. Events are decoded only after the whole
    /// state has been scanned, when this list is sorted in descending order and popped from the
    /// end.
    event_offsets: Vec<(u64, u64)>,
    current_slot: CurrentSlot,
}

impl PushPullReader {
    /// Starts reading a message, including its type byte.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the type byte does not match or the map header is missing.
    pub fn new(bytes: Vec<u8>) -> Result<Self, DecodeError> {
        message_body(&bytes, PushPullMessage::TYPE)?;
        let mut offset = BODY_OFFSET;
        let field_count = read_container_header(&bytes, &mut offset)? / 2;
        Ok(Self {
            bytes,
            offset,
            open_containers: vec![(Container::Fields, field_count)],
            ltimes: LamportTimes::default(),
            name_count: 0,
            has_departed_list: false,
            left_name_hashes: HashSet::new(),
            event_offsets: Vec::new(),
            current_slot: CurrentSlot::default(),
        })
    }

    /// Whether all items of the state have been returned.
    pub const fn is_done(&self) -> bool {
        self.open_containers.is_empty() && self.event_offsets.is_empty()
    }

    /// Whether the peer lists only itself. This is known from the list header, before the name is
    /// read.
    pub const fn lists_single_node(&self) -> bool {
        self.name_count == 1
    }

    /// Whether the reader has come across a list of departed members, which may be empty.
    pub const fn has_departed_list(&self) -> bool {
        self.has_departed_list
    }

    /// The extension records that a serfling peer has added to the state. Absent if the peer is a
    /// Serf agent.
    pub fn extensions(&self) -> Extensions<'_> {
        PushPullMessage::peek_extensions(&self.bytes)
    }

    /// Decodes the next small part of the state, and returns an item if that part completes one.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] if the state is malformed or exceeds a limit. The reader cannot
    /// continue after an error.
    pub fn step(&mut self) -> Result<Option<PushPullItem<'_>>, DecodeError> {
        let Self {
            bytes,
            offset,
            open_containers,
            ltimes,
            name_count,
            has_departed_list,
            left_name_hashes,
            event_offsets,
            current_slot,
        } = self;

        // With no container left open, the scan is complete. Return the events one by one.
        let Some((container, remaining_count)) = open_containers.last_mut() else {
            let Some((ltime, offset)) = event_offsets.pop() else {
                return Ok(None);
            };
            let event = read_value(bytes, &mut (offset as usize))?;
            return Ok(Some(PushPullItem::Event(UserEventMessage {
                ltime,
                ..event
            })));
        };
        let container = *container;

        // At the end of a container, close it. A slot's time follows its events on the wire, so it
        // is assigned to them only now.
        let Some(new_remaining_count) = remaining_count.checked_sub(1) else {
            open_containers.pop();
            if let Container::Slot = container {
                for (ltime, _) in event_offsets
                    .iter_mut()
                    .skip(current_slot.first_event_index)
                {
                    *ltime = current_slot.ltime;
                }
            }
            if open_containers.is_empty() {
                *left_name_hashes = HashSet::new();
                // Popping from the end then returns the events by time, and those with equal times
                // in their original order. The stable sort is linear for the one or two sorted runs
                // that Serf's ring buffer produces.
                event_offsets.sort();
                event_offsets.reverse();
                return Ok(Some(PushPullItem::LamportTimes(*ltimes)));
            }
            return Ok(None);
        };

        *remaining_count = new_remaining_count;
        match container {
            Container::Departed => {
                return Ok(read_value::<DepartedEntry<'_>>(bytes, offset)?.to_item());
            }
            Container::LeftMembers => {
                let name = read_str(bytes, offset)?;
                left_name_hashes.insert(left_name_hashes.hasher().hash_one(name));
            }
            Container::Statuses => {
                let name = read_str(bytes, offset)?;
                let ltime = read_uint(bytes, offset)?;
                let has_left = !left_name_hashes.is_empty()
                    && left_name_hashes.contains(&left_name_hashes.hasher().hash_one(name));
                let node = lossless::from_bytes(name);
                return Ok(Some(PushPullItem::Status {
                    node,
                    ltime,
                    has_left,
                }));
            }
            Container::Slots => {
                *current_slot = CurrentSlot {
                    ltime: 0,
                    first_event_index: event_offsets.len(),
                };
                let entry_count = read_container_header(bytes, offset)? / 2;
                open_containers.push((Container::Slot, entry_count));
            }
            Container::Events => {
                // Record only the event's offset, and decode it after the scan. Empty events (nil
                // or an empty map) are not recorded, because each would turn one byte of input into
                // a much larger entry.
                let start = *offset;
                let mut peek_offset = start;
                let entry_count = read_container_header(bytes, &mut peek_offset)? / 2;
                if entry_count > EVENT_FIELDS_MAX {
                    return Err(DecodeError::MalformedState);
                }
                skip_value(bytes, offset)?;
                if entry_count > 0 && event_offsets.len() < STATE_EVENTS_MAX {
                    event_offsets.push((0, start as u64));
                }
            }
            Container::Fields | Container::Slot => {
                let field_name = read_str(bytes, offset)?;
                match (container, field_name) {
                    (Container::Fields, b"Departed") => {
                        *has_departed_list = true;
                        let entry_count = read_container_header(bytes, offset)?;
                        if entry_count > STATE_NAMES_MAX {
                            return Err(DecodeError::MalformedState);
                        }
                        open_containers.push((Container::Departed, entry_count));
                    }
                    (Container::Fields, b"EventLTime") => ltimes.event = read_uint(bytes, offset)?,
                    (Container::Fields, b"LTime") => ltimes.member = read_uint(bytes, offset)?,
                    (Container::Fields, b"QueryLTime") => ltimes.query = read_uint(bytes, offset)?,
                    (Container::Fields, b"Events") => {
                        let slot_count = read_container_header(bytes, offset)?;
                        open_containers.push((Container::Slots, slot_count));
                    }
                    (Container::Fields, b"LeftMembers") => {
                        let entry_count = read_container_header(bytes, offset)?;
                        *name_count = name_count.saturating_add(entry_count);
                        open_containers.push((Container::LeftMembers, entry_count));
                    }
                    (Container::Fields, b"StatusLTimes") => {
                        let entry_count = read_container_header(bytes, offset)? / 2;
                        *name_count = name_count.saturating_add(entry_count);
                        open_containers.push((Container::Statuses, entry_count));
                    }
                    (_, b"LTime") => current_slot.ltime = read_uint(bytes, offset)?,
                    (Container::Slot, b"Events") => {
                        let event_count = read_container_header(bytes, offset)?;
                        open_containers.push((Container::Events, event_count));
                    }
                    _ => skip_value(bytes, offset)?,
                }
                if *name_count > STATE_NAMES_MAX {
                    return Err(DecodeError::MalformedState);
                }
            }
        }
        Ok(None)
    }
}

/// Consumes the header of an array, a map or nil. Returns the number of values that follow, which
/// is twice the number of entries for a map.
fn read_container_header(bytes: &[u8], offset: &mut usize) -> Result<usize, DecodeError> {
    let header = parse_item_header(bytes.get(*offset..).unwrap_or_default())
        .ok_or(DecodeError::MalformedState)?;
    *offset += header.len;
    Ok(header.child_count)
}

/// Consumes an unsigned integer, reading nil as 0.
fn read_uint(bytes: &[u8], offset: &mut usize) -> Result<u64, DecodeError> {
    let input = bytes.get(*offset..).unwrap_or_default();
    let (uint, unread) = match input.split_first() {
        Some((&marker, unread)) if Marker::from_u8(marker) == Marker::Null => (0, unread),
        _ => {
            let mut unread = input;
            let uint = read_int(&mut unread).map_err(|_| DecodeError::MalformedState)?;
            (uint, unread)
        }
    };
    *offset = bytes.len() - unread.len();
    Ok(uint)
}

/// Consumes a string.
fn read_str<'a>(bytes: &'a [u8], offset: &mut usize) -> Result<&'a [u8], DecodeError> {
    let input = bytes.get(*offset..).unwrap_or_default();
    let (string, unread) = split_text(input).ok_or(DecodeError::MalformedState)?;
    *offset = bytes.len() - unread.len();
    Ok(string)
}

/// Consumes and decodes a value.
fn read_value<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    offset: &mut usize,
) -> Result<T, DecodeError> {
    let start = *offset;
    skip_value(bytes, offset)?;
    let encoded = bytes.get(start..*offset).unwrap_or_default();
    Ok(msgpack::decode(encoded)?)
}

/// Skips a value without decoding it.
fn skip_value(bytes: &[u8], offset: &mut usize) -> Result<(), DecodeError> {
    let input = bytes.get(*offset..).unwrap_or_default();
    let Ok(Some(value_len)) = FrameScanner::new(VALUE_BYTES_MAX).scan(input) else {
        return Err(DecodeError::MalformedState);
    };
    *offset += value_len;
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Reads a whole state, and formats each item as a string.
    fn read_items(bytes: &[u8]) -> Result<Vec<String>, DecodeError> {
        let mut reader = PushPullReader::new(bytes.to_vec())?;
        let mut items = Vec::new();
        while !reader.is_done() {
            items.extend(reader.step()?.map(|item| match item {
                PushPullItem::Departed(info, down) => {
                    format!("{} {} {down:?}", info.name, info.socket_addr())
                }
                PushPullItem::Status {
                    node,
                    ltime,
                    has_left,
                } => format!("{node} {ltime} {has_left}"),
                PushPullItem::LamportTimes(LamportTimes {
                    member,
                    event,
                    query,
                }) => format!("{member} {event} {query}"),
                PushPullItem::Event(event) => format!("{} {}", event.ltime, event.name),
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

    fn encoded_state() -> Vec<u8> {
        let mut state = Vec::new();
        PushPullMessage {
            ltime: 9,
            event_ltime: 8,
            query_ltime: 7,
            status_ltimes: vec![("a".into(), 3), ("b".into(), 4)],
            left_members: vec!["b".into()],
            events: vec![event(7, "x"), event(5, "y"), event(5, "z")],
            extensions: Extensions::new(b"\xfa\x00"),
            departed: None,
        }
        .encode(&mut state);
        state
    }

    #[test]
    fn reader_yields_statuses_clocks_and_sorted_events() {
        // Statuses as "name ltime has_left", then the three clocks, then events as "ltime name".
        let expected = ["a 3 false", "b 4 true", "9 8 7", "5 y", "5 z", "7 x"];
        assert_eq!(read_items(&encoded_state()).unwrap(), expected);
    }

    #[test]
    fn departed_members_are_read_unless_invalid() {
        let down = DownState {
            status: DownStatus::Pruned,
            ltime: 4,
            age: Duration::from_millis(1500),
        };
        let infos = [("", 7946), ("no-port", 0), ("b", 7946)].map(|(name, port)| {
            crate::model::Member::alive(name, ([10, 0, 0, 2], port)).into_node_info()
        });
        let mut state = Vec::new();
        PushPullMessage {
            departed: Some(infos.iter().map(|info| (&**info, down)).collect()),
            ..PushPullMessage::default()
        }
        .encode(&mut state);
        let entry = "b 10.0.0.2:7946 DownState { status: Pruned, ltime: 4, age: 2s }";
        assert_eq!(read_items(&state).unwrap(), [entry, "0 0 0"]);
    }

    #[test]
    fn empty_slots_and_unknown_fields_are_skipped() {
        // Four slots, of which only the third has a real event, followed by the unknown field
        // "new".
        let mut bytes = b"\x02\x83\xa6Events\x94\xc0\x80".to_vec();
        bytes.extend(b"\x82\xa6Events\x93\xc0\x80\x81\xa4Name\xa1x\xa5LTime\x07");
        bytes.extend(b"\x82\xa6Events\xc0\xa5LTime\x08\xa3new\x91\x91\x05\xabLeftMembers\xc0");
        assert_eq!(read_items(&bytes).unwrap(), ["0 0 0", "7 x"]);
    }

    #[test]
    fn empty_events_do_not_allocate() {
        // One slot with 2^21 events, each of which is an empty map (0x80).
        let mut bytes = b"\x02\x81\xa6Events\x91\x81\xa6Events\xdd\x00\x20\x00\x00".to_vec();
        bytes.extend(std::iter::repeat_n(0x80, 1 << 21));
        let mut reader = PushPullReader::new(bytes).unwrap();
        let mut step_count = 0;
        while !reader.is_done() {
            reader.step().unwrap();
            step_count += 1;
        }
        assert!(step_count > 1 << 21 && reader.event_offsets.capacity() == 0);
    }

    #[test]
    fn too_many_names_are_rejected_before_allocating() {
        for list_header in [&b"\xabLeftMembers\xdd"[..], b"\xacStatusLTimes\xdf"] {
            let name_count = STATE_NAMES_MAX as u32 + 1;
            let mut bytes = [b"\x02\x81", list_header, &name_count.to_be_bytes()].concat();
            bytes.resize(bytes.len() + 2 * name_count as usize, 0xa0);
            let mut reader = PushPullReader::new(bytes).unwrap();
            assert!(reader.step().is_err());
            assert_eq!(reader.left_name_hashes.capacity(), 0);
        }
    }

    #[test]
    fn truncated_or_malformed_state_is_rejected() {
        let complete = encoded_state();
        for len in 1..complete.len() {
            assert!(read_items(&complete[..len]).is_err(), "{len}");
        }
        // An array in place of a member name, an array in place of an event name, and an event with
        // 16 fields.
        for malformed in [
            &b"\x02\x81\xabLeftMembers\x91\x91\x05"[..],
            b"\x02\x81\xa6Events\x91\x81\xa6Events\x91\x81\xa4Name\x91\x91\x05",
            b"\x02\x81\xa6Events\x91\x81\xa6Events\x91\xde\x00\x10\xa4Name\x05",
        ] {
            assert!(read_items(malformed).is_err(), "{malformed:x?}");
        }
    }

    proptest! {
        #[test]
        fn state_reader_never_panics_on_arbitrary_input(bytes in proptest::collection::vec(any::<u8>(), 0..300), in_events: bool) {
            let mut state = if in_events {
                b"\x02\x82\xa6Events\x91\x82\xa6Events\x92".to_vec()
            } else {
                b"\x02\x83\xabLeftMembers\x92".to_vec()
            };
            state.extend(bytes);
            let _ = read_items(&state);
        }
    }
}
