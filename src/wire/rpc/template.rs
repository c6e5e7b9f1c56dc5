//! Records that are encoded once, and completed with each subscriber's own fields as they are sent.

use super::encode::{push_success_header, push_uint, success_header_len, uint_len};

/// The per-subscriber fields of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SubscriberFields {
    /// `Seq` of the subscribing command.
    pub(crate) seq: u64,
    /// The ID that the client uses to respond to a query, or `None` for other records.
    pub(crate) query_id: Option<u64>,
    /// Whether the subscriber receives the `Position` field of events.
    pub(crate) is_resumable: bool,
}

impl SubscriberFields {
    /// Returns the bytes that this subscriber receives for `count` templates, whose bodies have
    /// `body_bytes` in total, including `position_bytes` of positions. `count` must be 1 for a
    /// query.
    pub(crate) fn encoded_len(
        self,
        count: usize,
        body_bytes: usize,
        position_bytes: usize,
    ) -> usize {
        let omitted_bytes = if self.is_resumable { 0 } else { position_bytes };
        // A query's ID replaces its one-byte placeholder.
        let id_bytes = self.query_id.map_or(0, |id| uint_len(id) - 1);
        count * success_header_len(self.seq) + body_bytes - omitted_bytes + id_bytes
    }
}

/// The part of a record's body that differs between subscribers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum VaryingField {
    None,
    /// A one-byte placeholder for a query's ID.
    QueryId {
        offset: u32,
    },
    /// The last `len` bytes are an event's `Position` field and its `Sender`, if it has one. They
    /// are cut off unless the subscriber is resumable.
    Position {
        len: u16,
        field_count: u8,
    },
}

impl VaryingField {
    /// Number of bytes that only resumable subscribers receive.
    pub(crate) const fn position_len(self) -> usize {
        match self {
            Self::Position { len, .. } => len as usize,
            Self::None | Self::QueryId { .. } => 0,
        }
    }
}

/// The body of a record, without the header and the fields that differ between subscribers.
#[derive(Debug)]
pub(crate) struct RecordTemplate {
    pub(crate) body: Vec<u8>,
    pub(crate) varying_field: VaryingField,
}

impl RecordTemplate {
    /// Returns the encoded length of the record for a subscriber, in bytes.
    pub(crate) fn encoded_len(&self, fields: SubscriberFields) -> usize {
        fields.encoded_len(1, self.body.len(), self.varying_field.position_len())
    }

    /// Appends the record as one subscriber receives it: a header with its `Seq`, then its form of
    /// the body.
    pub(crate) fn encode(&self, fields: SubscriberFields, out: &mut Vec<u8>) {
        push_success_header(out, fields.seq);
        match (fields.query_id, self.varying_field) {
            (Some(id), VaryingField::QueryId { offset }) => {
                let (before_id, from_placeholder) = self.body.split_at(offset as usize);
                out.extend_from_slice(before_id);
                push_uint(out, id);
                out.extend_from_slice(from_placeholder.get(1..).unwrap_or_default());
            }
            (_, VaryingField::Position { len, field_count }) if !fields.is_resumable => {
                // The first byte of the body counts its fields.
                out.push(self.body[0] - field_count);
                out.extend_from_slice(&self.body[1..self.body.len() - usize::from(len)]);
            }
            _ => out.extend_from_slice(&self.body),
        }
    }
}
