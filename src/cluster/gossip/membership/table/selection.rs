//! Chooses members: the next one in the probe ring, and random ones, such as the targets of a
//! gossip round or the relays of an indirect probe.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::MemberTable;
use crate::cluster::gossip::membership::record::{LOCAL_ID, MemberRecord, NodeId};

/// Candidates are shuffled rather than sampled if there are at most this many per requested node.
const SHUFFLE_CANDIDATES_PER_PICK_MAX: usize = 3;
/// Number of random samples drawn per requested node, before a pick falls back to a scan.
const SAMPLES_PER_PICK: usize = 4;

impl MemberTable {
    /// Advances the ring to the next live remote member, and returns that member. The ring is
    /// shuffled after each pass.
    pub(crate) fn next_to_probe(&mut self, rng: &mut StdRng) -> Option<NodeId> {
        // Look at no more than the rest of this pass and all of the next pass.
        for _ in 0..2 * self.probe_ring.len() {
            if self.ring_cursor >= self.probe_ring.len() {
                self.probe_ring.shuffle(rng);
                self.ring_cursor = 0;
            }
            let id = *self.probe_ring.get(self.ring_cursor)?;
            self.ring_cursor += 1;
            if id != LOCAL_ID && self.get(id).is_some_and(MemberRecord::is_live) {
                return Some(id);
            }
        }
        None
    }

    /// Picks up to `count` distinct random nodes that satisfy `predicate`.
    pub(crate) fn pick(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut predicate: impl FnMut(NodeId, &MemberRecord) -> bool,
    ) -> Vec<NodeId> {
        self.pick_from(&self.probe_ring, rng, count, &mut predicate)
    }

    /// Like [`pick`](Self::pick), among verified nodes only.
    pub(crate) fn pick_verified(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut predicate: impl FnMut(NodeId, &MemberRecord) -> bool,
    ) -> Vec<NodeId> {
        self.pick_from(&self.verified_ids, rng, count, &mut predicate)
    }

    /// Like [`pick`](Self::pick), but verified nodes come first.
    pub(crate) fn pick_verified_first(
        &self,
        rng: &mut StdRng,
        count: usize,
        mut predicate: impl FnMut(NodeId, &MemberRecord) -> bool,
    ) -> Vec<NodeId> {
        let mut picked = self.pick_verified(rng, count, &mut predicate);
        let remaining_count = count - picked.len();
        if remaining_count > 0 {
            let unverified = self.pick(rng, remaining_count, |id, node| {
                !node.is_verified() && predicate(id, node)
            });
            picked.extend(unverified);
        }
        picked
    }

    /// Picks up to `count` distinct random nodes among `ids` that satisfy `predicate`.
    fn pick_from(
        &self,
        ids: &[NodeId],
        rng: &mut StdRng,
        count: usize,
        predicate: &mut dyn FnMut(NodeId, &MemberRecord) -> bool,
    ) -> Vec<NodeId> {
        let mut is_eligible = |id: NodeId| self.get(id).is_some_and(|node| predicate(id, node));
        // Random sampling misses too many matches in a small set, so shuffle the whole set.
        if ids.len() <= count * SHUFFLE_CANDIDATES_PER_PICK_MAX {
            let mut ids = ids.to_vec();
            ids.shuffle(rng);
            ids.retain(|&id| is_eligible(id));
            ids.truncate(count);
            return ids;
        }

        let mut picked = Vec::with_capacity(count);
        let sample_count = count * SAMPLES_PER_PICK;
        let mut random_ids = Vec::with_capacity(sample_count);
        for _ in 0..sample_count {
            random_ids.push(ids[rng.random_range(0..ids.len())]);
        }

        // Try the random samples first. If too few of them match, fall back to one scan from a
        // random position.
        let (before, after) = ids.split_at(rng.random_range(0..ids.len()));
        for &id in random_ids.iter().chain(after).chain(before) {
            if picked.len() >= count {
                break;
            }
            if !picked.contains(&id) && is_eligible(id) {
                picked.push(id);
            }
        }
        picked
    }
}
