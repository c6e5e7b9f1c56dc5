//! The table of [member records](super::record), and the *probe ring*: the order in which the
//! failure detector probes the members.
//!
//! Records are added, changed and removed only through this table, which keeps everything that
//! depends on them consistent: its indexes, its totals, its limits, and the member events. An event
//! is the difference between a record before and after a change, so the events cannot disagree with
//! the member list. Source for the ring: hashicorp/memberlist, `state.go` (`resetNodes`,
//! `aliveNode`) and `util.go` (`kRandomNodes`).
//!
//! A member is *verified* once it has answered a challenge or a push/pull of this node. A push/pull
//! verifies only the one member that responded, however many the response lists at that address.
//!
//! A host can also verify spoofed members by acking their pings, so the whole table is capped at
//! twice the limits for unverified members. A full table evicts an archived member, or else an
//! unverified one, which may be the newcomer.
//!
//! Invariants: the name index has all records, the ring has exactly the
//! [gossiped](Phase::is_gossiped) ones, and [`Totals`] is the sum over all records.

mod events;
mod selection;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use rand::RngExt;
use rand::rngs::StdRng;
use slab::Slab;

use super::record::{Contact, Implementation, LOCAL_ID, MemberRecord, MemberState, NodeId, Phase};
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::config::UnverifiedLimits;
use crate::cluster::gossip::event::{MemberChange, MemberChangeCause};
use crate::cluster::gossip::join::retry::RetrySchedule;
use crate::model::{Member, MemberEventKind, MemberStatus, NodeInfo, NodeName, Release};
use crate::util::queue;

/// The table holds at most this many times the limits for unverified members, because a host can
/// verify any number of spoofed members by acking their pings.
const TOTAL_LIMIT_FACTOR: usize = 2;
/// Lower bound of the capacity for archived members that were never verified, which are what
/// remains of a flood of spoofed members. The capacity is the larger of this value and twice the
/// number of verified members.
const UNVERIFIED_ARCHIVE_CAPACITY_MIN: usize = 512;
/// The digest covers this many departures, those with the latest intents. Nodes reap the oldest
/// members at slightly different times, so a digest of all departures would rarely be equal in a
/// cluster with steady churn.
const DIGEST_DEPARTURES_MAX: usize = 32;

/// Counts and sums over all records. The table maintains them incrementally, so that reading them
/// takes constant time.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) bytes: usize,
    pub(crate) unverified_count: usize,
    pub(crate) unverified_bytes: usize,
    archived_count: usize,
    unverified_archived_count: usize,
    /// Alive and suspect members, including the local node until it has left.
    pub(crate) live_count: usize,
    /// Live members that count as Serf agents.
    pub(crate) serf_agent_count: usize,
    /// Members with any status.
    pub(crate) listed_count: usize,
    pub(crate) failed_count: usize,
    pub(crate) left_count: usize,
    /// Pruned nodes that still have a record.
    pub(crate) tombstone_count: usize,
    /// The listed members by their version of serfling, if that is known. No count is zero.
    pub(crate) release_counts: BTreeMap<Release, usize>,
    /// Wrapping sum of [`MemberRecord::digest_hash`].
    pub(crate) members_hash: u32,
}

impl Totals {
    /// Adds a record's contribution.
    fn add(&mut self, record: &MemberRecord) {
        self.adjust_counts(record, |total, amount| *total += amount);
        self.members_hash = self.members_hash.wrapping_add(record.digest_hash());
    }

    /// Subtracts the contribution of a record, which must not have changed since it was added.
    fn subtract(&mut self, record: &MemberRecord) {
        self.adjust_counts(record, |total, amount| *total -= amount);
        self.members_hash = self.members_hash.wrapping_sub(record.digest_hash());
    }

    /// Calls `adjust` with each count that the record contributes to, and with the contribution.
    fn adjust_counts(&mut self, record: &MemberRecord, adjust: impl Fn(&mut usize, usize)) {
        let bytes = record.memory_bytes();
        adjust(&mut self.bytes, bytes);
        if !record.is_verified() {
            adjust(&mut self.unverified_count, 1);
            adjust(&mut self.unverified_bytes, bytes);
        }

        if is_archived(record) {
            adjust(&mut self.archived_count, 1);
            if !record.is_verified() {
                adjust(&mut self.unverified_archived_count, 1);
            }
        }

        if record.is_live() {
            adjust(&mut self.live_count, 1);
            if !record.implementation.is_serfling {
                adjust(&mut self.serf_agent_count, 1);
            }
        }

        if record.state.standing.is_pruned() {
            adjust(&mut self.tombstone_count, 1);
        }

        if let Some(status) = record.state.status() {
            adjust(&mut self.listed_count, 1);
            if status == MemberStatus::Failed {
                adjust(&mut self.failed_count, 1);
            } else if status == MemberStatus::Left {
                adjust(&mut self.left_count, 1);
            }

            if let Some(release) = record.implementation.version {
                let count = self.release_counts.entry(release).or_default();
                adjust(count, 1);
                if *count == 0 {
                    self.release_counts.remove(&release);
                }
            }
        }
    }
}

const fn is_archived(record: &MemberRecord) -> bool {
    matches!(record.state.phase, Phase::Archived(_))
}

fn is_unverified_and_archived(record: &MemberRecord) -> bool {
    is_archived(record) && !record.is_verified()
}

/// Capacity to add to a full list of `len` nodes. Doubling would leave up to half of the memory
/// unused.
const fn growth_increment(len: usize) -> usize {
    len / 8 + 16
}

/// The slab key of a node; `None` for the local node.
const fn slab_key(id: NodeId) -> Option<usize> {
    match id {
        LOCAL_ID => None,
        id => Some(id as usize - 1),
    }
}

/// The records of all members, including the local node.
///
/// Lookups, iteration and random picks cover the gossiped members, which are the nodes that
/// memberlist would know, unless a method's name says `record`.
#[derive(Debug)]
pub(crate) struct MemberTable {
    local: MemberRecord,
    remote_records: Slab<MemberRecord>,
    by_name: BTreeMap<NodeName, NodeId>,
    /// The gossiped members, in the order in which they are probed.
    probe_ring: Vec<NodeId>,
    /// Position in `probe_ring` of the next member to probe.
    ring_cursor: usize,
    /// The verified members of the ring, so that sampling them stays fast among many spoofed
    /// members.
    verified_ids: Vec<NodeId>,
    totals: Totals,
    /// The [shared departures](MemberRecord::shared_departure) of all records.
    departures: BTreeSet<(u64, u32)>,
    limits: UnverifiedLimits,
    /// Incremented by every change that clients can see.
    version: u64,
    changes: VecDeque<MemberChange>,
    /// The members whose [saved status](MemberState::saved_status) or address has changed.
    unsaved_names: VecDeque<NodeName>,
    /// The members that were evicted at a limit, with the IDs that they had.
    evictions: VecDeque<(NodeId, Arc<NodeInfo>)>,
}

/// Reading.
impl MemberTable {
    /// Creates a table that contains only this node.
    pub(crate) fn new(now: Instant, info: Arc<NodeInfo>, limits: UnverifiedLimits) -> Self {
        let mut local = MemberRecord::new(info, MemberState::new(now, Phase::Alive, 1));
        local.state.contact = Contact::Confirmed;
        local.implementation = Implementation::from_extensions(Extensions::VERSION);
        let mut totals = Totals::default();
        totals.add(&local);
        Self {
            by_name: BTreeMap::from([(local.info.name.clone(), LOCAL_ID)]),
            unsaved_names: VecDeque::from([local.info.name.clone()]),
            local,
            remote_records: Slab::new(),
            probe_ring: vec![LOCAL_ID],
            ring_cursor: 0,
            verified_ids: vec![LOCAL_ID],
            totals,
            departures: BTreeSet::new(),
            limits,
            version: 1,
            changes: VecDeque::new(),
            evictions: VecDeque::new(),
        }
    }

    pub(crate) const fn local(&self) -> &MemberRecord {
        &self.local
    }

    /// Number of gossiped members, which is the cluster size in memberlist's formulas.
    pub(crate) const fn len(&self) -> usize {
        self.probe_ring.len()
    }

    pub(crate) fn record_count(&self) -> usize {
        self.by_name.len()
    }

    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// The departed members' contribution to the
    /// [digest](crate::cluster::gossip::anti_entropy::digest).
    pub(crate) fn departures_hash(&self) -> u32 {
        let latest = self.departures.iter().rev().take(DIGEST_DEPARTURES_MAX);
        latest.fold(0, |sum, (_, hash)| sum.wrapping_add(*hash))
    }

    /// Whether the table can take a departed member from a peer's list, and still has room for
    /// members that join.
    pub(crate) fn has_archive_capacity(&self) -> bool {
        self.totals.unverified_archived_count < self.unverified_archive_capacity()
            && self.totals.unverified_count < self.limits.count_max / 2
            && self.totals.unverified_bytes < self.limits.bytes_max / 2
            && self.record_count() < self.limits.count_max
            && self.totals.bytes < self.limits.bytes_max
    }

    fn unverified_archive_capacity(&self) -> usize {
        let verified_count = self.record_count() - self.totals.unverified_count;
        UNVERIFIED_ARCHIVE_CAPACITY_MIN.max(2 * verified_count)
    }

    /// Whether a live member counts as a Serf agent.
    pub(crate) const fn may_have_serf_agents(&self) -> bool {
        self.totals.serf_agent_count > 0
    }

    /// The record with this ID, in any phase.
    pub(crate) fn get(&self, id: NodeId) -> Option<&MemberRecord> {
        match slab_key(id) {
            Some(key) => self.remote_records.get(key),
            None => Some(&self.local),
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<NodeId> {
        let (id, record) = self.find_record(name)?;
        record.state.phase.is_gossiped().then_some(id)
    }

    pub(crate) fn find_record(&self, name: &str) -> Option<(NodeId, &MemberRecord)> {
        let id = *self.by_name.get(name)?;
        Some((id, self.get(id)?))
    }

    /// The gossiped members, beginning with the local node.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &MemberRecord> {
        let remote_records = self.remote_records.iter().map(|(_, record)| record);
        let gossiped = remote_records.filter(|record| record.state.phase.is_gossiped());
        std::iter::once(&self.local).chain(gossiped)
    }

    /// All records, sorted by name.
    pub(crate) fn records(&self) -> impl Iterator<Item = &MemberRecord> {
        self.by_name.values().filter_map(|id| self.get(*id))
    }

    /// The remote records whose ID is at least `first_id`, in the order of their IDs.
    pub(crate) fn records_from(
        &self,
        first_id: NodeId,
    ) -> impl Iterator<Item = (NodeId, &MemberRecord)> {
        let ids = first_id.max(LOCAL_ID + 1)..=self.remote_records.capacity() as NodeId;
        ids.filter_map(|id| Some((id, self.get(id)?)))
    }
}

/// Changing records.
impl MemberTable {
    /// Adds a record whose name is not in the table. If that exceeds a limit, a member is evicted,
    /// which may be the new one.
    pub(crate) fn insert(&mut self, rng: &mut StdRng, record: MemberRecord) -> NodeId {
        if self.remote_records.len() == self.remote_records.capacity() {
            self.remote_records
                .reserve_exact(growth_increment(self.remote_records.len()));
        }
        let info = Arc::clone(&record.info);
        let state = record.state;
        self.totals.add(&record);
        self.departures.extend(record.shared_departure());
        self.unsaved_names.push_back(info.name.clone());

        // The cast cannot truncate, because the limits are reached long before IDs run out.
        let id = self.remote_records.insert(record) as NodeId + 1;
        self.by_name.insert(info.name.clone(), id);
        self.reindex(rng, id, None, Some(state));

        // A member from the snapshot had its events in the previous run, and one that is down has
        // none.
        if state.phase.is_live()
            && let Some(status) = state.status()
        {
            let member = Member::new(info, status);
            self.report(MemberEventKind::Join, member, MemberChangeCause::Observed);
        }

        self.version += 1;
        self.enforce_limits(rng);
        id
    }

    /// Changes a record. If that exceeds a limit, a member is evicted, which may be the changed
    /// one.
    pub(crate) fn update(
        &mut self,
        rng: &mut StdRng,
        id: NodeId,
        modify: impl FnOnce(&mut MemberRecord),
    ) {
        let record = match slab_key(id) {
            Some(key) => self.remote_records.get_mut(key),
            None => Some(&mut self.local),
        };
        let Some(record) = record else {
            return;
        };

        let old_info = Arc::clone(&record.info);
        let old = record.state;
        let old_archived_count = self.totals.unverified_archived_count;
        self.totals.subtract(record);
        if let Some(departure) = record.shared_departure() {
            self.departures.remove(&departure);
        }
        modify(record);
        self.totals.add(record);
        self.departures.extend(record.shared_departure());

        let info = Arc::clone(&record.info);
        let new = record.state;
        // A change of tags is not worth a write, because some applications change theirs every few
        // seconds.
        if old.saved_status() != new.saved_status() || old_info.socket_addr() != info.socket_addr()
        {
            self.unsaved_names.push_back(info.name.clone());
        }
        if !new.is_reconnect_target() {
            record.retry = None;
        }
        if new.phase.is_live() {
            record.reported_by = None;
        }

        self.reindex(rng, id, Some(old), Some(new));
        self.report_difference((old_info, old), (info, new));

        // Only the growth of the archive is limited, so that a large snapshot is not cut down
        // before this node has verified anyone.
        let capacity = self.unverified_archive_capacity();
        if old.phase.is_gossiped()
            && self.totals.unverified_archived_count > capacity.max(old_archived_count)
        {
            self.evict(rng, is_unverified_and_archived);
        }
        self.enforce_limits(rng);
    }

    /// Records which implementation a remote member runs.
    pub(crate) fn set_implementation(&mut self, id: NodeId, implementation: Implementation) {
        let record = slab_key(id).and_then(|key| self.remote_records.get_mut(key));
        // Most pings and acks confirm what is known, and updating the totals hashes the record
        // twice.
        if let Some(record) = record
            && record.implementation != implementation
        {
            self.totals.subtract(record);
            record.implementation = implementation;
            self.totals.add(record);
        }
    }

    /// The description, state and retry schedule of each member that this node tries to reconnect
    /// to.
    pub(crate) fn reconnect_targets_mut(
        &mut self,
    ) -> impl Iterator<Item = (&NodeInfo, MemberState, &mut Option<Box<RetrySchedule>>)> {
        let records = self.remote_records.iter_mut().map(|(_, record)| record);
        let targets = records.filter(|record| record.state.is_reconnect_target());
        targets.map(|record| (&*record.info, record.state, &mut record.retry))
    }

    /// Removes a remote record.
    pub(crate) fn remove(&mut self, rng: &mut StdRng, id: NodeId) -> Option<Arc<NodeInfo>> {
        let record = self.remote_records.try_remove(slab_key(id)?)?;
        self.by_name.remove(&record.info.name);
        self.totals.subtract(&record);
        self.reindex(rng, id, Some(record.state), None);
        if let Some(departure) = record.shared_departure() {
            self.departures.remove(&departure);
        }
        self.unsaved_names.push_back(record.info.name.clone());

        if record.state.status().is_some() {
            self.version += 1;
        }
        if self.reports_departure(&record.state, record.info.socket_addr()) {
            let info = Arc::clone(&record.info);
            self.report_removal(info, &record.state, MemberChangeCause::Observed);
        }
        Some(record.info)
    }

    /// Releases excess capacity, for example after a flood of spoofed members.
    pub(crate) fn shrink(&mut self) {
        if self.remote_records.len() < self.remote_records.capacity() / 2 {
            self.remote_records.shrink_to_fit();
            self.probe_ring.shrink_to_fit();
        }
    }

    /// Moves a member into or out of the ring and the list of verified members, as its change of
    /// state requires.
    fn reindex(
        &mut self,
        rng: &mut StdRng,
        id: NodeId,
        old: Option<MemberState>,
        new: Option<MemberState>,
    ) {
        let was_in_ring = old.is_some_and(|state| state.phase.is_gossiped());
        let is_in_ring = new.is_some_and(|state| state.phase.is_gossiped());
        if is_in_ring && !was_in_ring {
            self.insert_into_ring(rng, id);
        } else if was_in_ring && !is_in_ring {
            self.remove_from_ring(id);
        }

        let was_verified = was_in_ring && old.is_some_and(|state| state.contact != Contact::Never);
        let is_verified = is_in_ring && new.is_some_and(|state| state.contact != Contact::Never);
        if is_verified && !was_verified {
            self.verified_ids.push(id);
        } else if was_verified && !is_verified {
            self.verified_ids.retain(|listed_id| *listed_id != id);
        }
    }

    /// Adds a member at a random position of the ring.
    fn insert_into_ring(&mut self, rng: &mut StdRng, id: NodeId) {
        let last_index = self.probe_ring.len();
        let random_index = rng.random_range(0..=last_index);
        self.probe_ring.push(id);
        self.probe_ring.swap(random_index, last_index);
    }

    fn remove_from_ring(&mut self, id: NodeId) {
        let mut ring = self.probe_ring.iter();
        let Some(index) = ring.position(|listed_id| *listed_id == id) else {
            return;
        };

        self.probe_ring.remove(index);
        // Move the cursor back, so that the next member to probe stays the same.
        if index < self.ring_cursor {
            self.ring_cursor -= 1;
        }
    }

    /// Evicts random members until the table is within its limits. Live members that are verified
    /// always stay: every new member is unverified, so a full table loses the newcomer instead.
    fn enforce_limits(&mut self, rng: &mut StdRng) {
        let UnverifiedLimits {
            count_max,
            bytes_max,
        } = self.limits;
        let is_unverified = |record: &MemberRecord| !record.is_verified();
        loop {
            let totals = &self.totals;
            let is_full = self.remote_records.len() > count_max.saturating_mul(TOTAL_LIMIT_FACTOR)
                || totals.bytes > bytes_max.saturating_mul(TOTAL_LIMIT_FACTOR);
            let is_flooded =
                totals.unverified_count > count_max || totals.unverified_bytes > bytes_max;
            if is_full && !is_flooded && totals.archived_count > 0 {
                self.evict(rng, is_archived);
            } else if is_flooded && totals.unverified_archived_count > 0 {
                self.evict(rng, is_unverified_and_archived);
            } else if (is_full || is_flooded) && totals.unverified_count > 0 {
                self.evict(rng, is_unverified);
            } else {
                return;
            }
        }
    }

    /// Evicts the first remote member after a random position that satisfies `predicate`.
    fn evict(&mut self, rng: &mut StdRng, predicate: fn(&MemberRecord) -> bool) {
        let first_id = rng.random_range(0..=self.remote_records.capacity() as NodeId);
        let victim = self
            .records_from(first_id)
            .chain(self.records_from(0))
            .find(|(_, record)| predicate(record))
            .map(|(id, _)| id);
        if let Some(id) = victim
            && let Some(info) = self.remove(rng, id)
        {
            self.evictions.push_back((id, info));
        }
    }

    /// Returns the next evicted member and its former ID, for which other components may hold
    /// state.
    pub(crate) fn poll_eviction(&mut self) -> Option<(NodeId, Arc<NodeInfo>)> {
        queue::pop_and_shrink(&mut self.evictions)
    }

    /// Returns the name of the next member whose entry in the snapshot may be outdated.
    pub(crate) fn poll_unsaved_name(&mut self) -> Option<NodeName> {
        queue::pop_and_shrink(&mut self.unsaved_names)
    }
}

#[cfg(test)]
mod tests;
