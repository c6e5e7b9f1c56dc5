//! The record log: a shared, reference-counted log of the messages sent to subscribers.
//!
//! A record is a stream event, a monitor's log line, or a query response for the client that issued the query. Each record is
//! encoded once and appended to the log. A subscriber's [outbox](super::outbox) holds [`Run`]s, which reference consecutive
//! records and supply the per-subscriber `Seq` and query IDs. A delivery therefore costs at most one reference, and consecutive
//! records share a reference. A client that never reads uses a few hundred bytes of its own, however much is queued for it.
//!
//! A record is dropped along with its last reference. Under memory pressure the oldest records are evicted first, and clients
//! that have not reached them lose them ([`RecordLog::oldest_kept`]).
//!
//! New records are *fresh* while they are being fanned out. Records with the same subscribers are delivered as a batch, so a
//! burst costs each subscriber a single reference.
//!
//! Invariants:
//! - A record's `holders` is the number of outboxes whose runs reference it, plus one while it is fresh. No run references a
//!   dropped record.
//! - The runs in an outbox are sorted by record number and do not overlap.

use std::collections::VecDeque;

use super::spares::BufferPool;
use crate::wire::encode::{header_bytes, push_header, push_uint, uint_bytes};

/// Record buffers larger than this many bytes are freed instead of pooled.
const SPARE_BYTES_EACH_MAX: usize = 1024;
/// Maximum capacity retained by an empty log, in records.
const RECORDS_KEPT: usize = 1024;

/// The per-subscriber fields of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// `Seq` of the subscribing request.
    pub(super) seq: u64,
    /// The ID that the client uses to respond to a query, or `None` for other records.
    pub(super) query: Option<u64>,
}

/// A range of consecutive records for one subscription. Query IDs within a run are consecutive too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Run {
    /// Sequence number of the first record.
    pub(super) first: u64,
    pub(super) count: u32,
    /// Stamp of the first record.
    pub(super) stamp: Stamp,
    /// Total length of the records, in bytes.
    pub(super) bytes: usize,
}

impl Run {
    /// Appends `next` if it directly continues this run. Returns whether the runs were merged.
    pub(super) fn extend(&mut self, next: &Self) -> bool {
        let count = u64::from(self.count);
        let follows = next.first == self.first + count
            && next.stamp.seq == self.stamp.seq
            && next.stamp.query == self.stamp.query.map(|id| id + count);
        if follows {
            self.count += next.count;
            self.bytes += next.bytes;
        }
        follows
    }

    /// Removes the first record, which is `bytes` long.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.first += 1;
        self.count -= 1;
        self.bytes -= bytes;
        self.stamp.query = self.stamp.query.map(|id| id + 1);
    }
}

#[derive(Debug)]
struct Record {
    body: Vec<u8>,
    /// Offset of the one-byte placeholder for a query's ID in the body.
    query_id_at: Option<u32>,
    holders: u32,
}

impl Record {
    /// Returns the encoded length of the record for a subscriber, in bytes.
    fn length(&self, stamp: Stamp) -> usize {
        let bytes = header_bytes(stamp.seq) + self.body.len();
        stamp.query.map_or(bytes, |id| bytes - 1 + uint_bytes(id))
    }

    fn push(&self, stamp: Stamp, out: &mut Vec<u8>) {
        push_header(out, stamp.seq);
        match (stamp.query, self.query_id_at) {
            (Some(id), Some(at)) => {
                let (before, after) = self.body.split_at(at as usize);
                out.extend_from_slice(before);
                push_uint(out, id);
                out.extend_from_slice(after.get(1..).unwrap_or_default());
            }
            _ => out.extend_from_slice(&self.body),
        }
    }
}

/// The batch of new records that is currently being fanned out.
#[derive(Debug, Clone, Copy, Default)]
struct Fresh {
    count: u32,
    /// Total length of the record bodies, in bytes.
    bytes: usize,
    /// Number of outboxes that reference the entire batch.
    holders: u32,
}

/// The shared log of records.
#[derive(Debug, Default)]
pub(super) struct RecordLog {
    records: VecDeque<Record>,
    /// Sequence number of the first record in `records`.
    first: u64,
    fresh: Fresh,
    /// Total capacity of all record bodies, in bytes.
    bytes: usize,
    /// Number of records that are still referenced.
    held: usize,
    /// Pool of buffers from dropped records.
    pub(super) spares: BufferPool<Vec<u8>>,
}

impl RecordLog {
    /// Memory used, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.bytes + self.records.len() * size_of::<Record>()
    }

    /// Sequence number of the oldest record.
    pub(super) const fn oldest(&self) -> u64 {
        self.first
    }

    /// Number of records waiting to be sent.
    pub(super) const fn held(&self) -> usize {
        self.held
    }

    /// Number of fresh records.
    pub(super) const fn fresh(&self) -> u32 {
        self.fresh.count
    }

    /// Appends a fresh record.
    pub(super) fn add(&mut self, body: &[u8], query_id_at: Option<usize>) {
        let mut kept = self.spares.take();
        kept.extend_from_slice(body);
        self.bytes += kept.capacity();
        self.records.push_back(Record {
            body: kept,
            // Bodies derive from network messages, which are far smaller than 4 GiB.
            query_id_at: query_id_at.map(|at| at as u32),
            holders: 1,
        });
        self.held += 1;
        self.fresh.count += 1;
        self.fresh.bytes += body.len();
    }

    /// References as many fresh records as fit in `room` bytes on behalf of an outbox.
    pub(super) fn hold(&mut self, stamp: Stamp, room: usize) -> Run {
        let Fresh { count, bytes, .. } = self.fresh;
        let from = self.records.len() - count as usize;
        let mut run = Run {
            first: self.first + from as u64,
            count,
            stamp,
            bytes: count as usize * header_bytes(stamp.seq) + bytes,
        };
        // A query is never batched with other records.
        run.bytes += stamp.query.map_or(0, |id| uint_bytes(id) - 1);
        if run.bytes <= room {
            self.fresh.holders += 1;
            return run;
        }
        (run.count, run.bytes) = (0, 0);
        for record in self.records.range_mut(from..) {
            let bytes = record.length(stamp);
            if run.bytes + bytes > room {
                break;
            }
            record.holders += 1;
            run.count += 1;
            run.bytes += bytes;
        }
        run
    }

    /// Completes the fan-out of the fresh records, dropping any that have no holders.
    pub(super) fn finish_fan_out(&mut self) {
        let Fresh { count, holders, .. } = std::mem::take(&mut self.fresh);
        let from = self.records.len() - count as usize;
        for record in self.records.range_mut(from..) {
            record.holders += holders;
        }
        self.release(self.first + from as u64, count);
        // Records without subscribers were never referenced, so their numbers can be used again.
        for _ in 0..count {
            if self.records.back().is_some_and(|last| last.holders == 0) {
                self.records.pop_back();
            }
        }
    }

    fn at(&self, number: u64) -> usize {
        (number - self.first) as usize
    }

    /// Releases one outbox's reference to each of `count` records, starting at `first`.
    pub(super) fn release(&mut self, first: u64, count: u32) {
        let from = self.at(first);
        for record in self.records.range_mut(from..from + count as usize) {
            record.holders -= 1;
            if record.holders == 0 {
                let mut body = std::mem::take(&mut record.body);
                let bytes = body.capacity();
                body.clear();
                self.held -= 1;
                self.bytes -= bytes;
                if bytes <= SPARE_BYTES_EACH_MAX {
                    self.spares.give(body, bytes);
                }
            }
        }
        while self.records.front().is_some_and(|first| first.holders == 0) {
            self.records.pop_front();
            self.first += 1;
        }
        if self.records.is_empty() && self.records.capacity() > RECORDS_KEPT {
            self.records = VecDeque::new();
        }
    }

    /// Appends the records of a run until `out` has at least `most` bytes.
    pub(super) fn gather(&self, run: &Run, most: usize, out: &mut Vec<u8>) {
        let (from, mut stamp) = (self.at(run.first), run.stamp);
        for record in self.records.range(from..from + run.count as usize) {
            if out.len() >= most {
                return;
            }
            record.push(stamp, out);
            stamp.query = stamp.query.map(|id| id + 1);
        }
    }

    /// Length of the first record of a run, in bytes.
    pub(super) fn first_length(&self, run: &Run) -> usize {
        let record = self.records.get(self.at(run.first));
        record.map_or(0, |record| record.length(run.stamp))
    }

    /// Returns the oldest record that can be kept while freeing `bytes`. Each dropped reference frees another `reference_bytes`.
    /// The newest record is always kept.
    pub(super) fn oldest_kept(&self, bytes: usize, reference_bytes: usize) -> u64 {
        let (mut kept, mut freed) = (self.first, 0);
        let newest = self.records.len().saturating_sub(1);
        for record in self.records.iter().take(newest) {
            if freed >= bytes {
                break;
            }
            freed += size_of::<Record>() + record.body.capacity();
            freed += record.holders as usize * reference_bytes;
            kept += 1;
        }
        kept
    }
}
