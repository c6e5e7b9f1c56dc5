//! The state digest: a ten-byte summary of a node's state, which lets two nodes detect divergence
//! without a push/pull.
//!
//! Acks to serfling nodes carry the digest, so every probe compares the state of two nodes. The
//! technique is the checksum comparison of Demers et al., "Epidemic Algorithms for Replicated
//! Database Maintenance" (1987), section 1.3. `docs/contributing/protocol.md` specifies the
//! encoding and the hash function.

use crate::cluster::gossip::codec::extension::{ExtensionType, Extensions, push_extension};

/// Number of other nodes' lists that [`MergedDepartures`] remembers.
const MERGED_LISTS_MAX: usize = 8;

/// A summary of the state that a push/pull would transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateDigest {
    /// Number of live members, including the node that computed the digest. Saturates at 65,535.
    pub(crate) member_count: u16,
    /// Wrapping sum of the
    /// [hashes](crate::cluster::gossip::membership::record::MemberRecord::digest_hash) of the live
    /// members, and of the [latest
    /// departures](crate::cluster::gossip::membership::table::MemberTable::departures_hash).
    pub(crate) members_hash: u32,
    /// A hash of the state of the delegate, which is the Serf layer above the gossip protocol.
    pub(crate) delegate_hash: u32,
}

impl StateDigest {
    /// Appends the digest to `out` as an extension record, which is a serfling-only field that Serf
    /// agents ignore. The value consists of the three fields in big-endian byte order.
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        let mut encoded = [0; 10];
        encoded[..2].copy_from_slice(&self.member_count.to_be_bytes());
        encoded[2..6].copy_from_slice(&self.members_hash.to_be_bytes());
        encoded[6..].copy_from_slice(&self.delegate_hash.to_be_bytes());
        push_extension(out, ExtensionType::StateDigest, &encoded);
    }

    /// Reads the digest among the extension records of an ack, if there is one.
    pub(crate) fn decode(extensions: Extensions<'_>) -> Option<Self> {
        let encoded = extensions.get(ExtensionType::StateDigest)?;
        let (member_count, hashes) = encoded.split_first_chunk()?;
        let (members_hash, remaining) = hashes.split_first_chunk()?;
        let (delegate_hash, _) = remaining.split_first_chunk()?;
        Some(Self {
            member_count: u16::from_be_bytes(*member_count),
            members_hash: u32::from_be_bytes(*members_hash),
            delegate_hash: u32::from_be_bytes(*delegate_hash),
        })
    }
}

/// The hashes of the lists of departed members that this node has merged since its own list last
/// changed.
///
/// Lists can differ for good, because nodes have different timeouts and memory budgets. Merging the
/// same list again would change nothing, so such a difference does not count as divergence.
#[derive(Debug, Default)]
pub(crate) struct MergedDepartures {
    local_hash: u32,
    remote_hashes: Vec<u32>,
}

impl MergedDepartures {
    /// Records a merge, after which the local list has the hash `local_hash`.
    pub(crate) fn insert(&mut self, local_hash: u32, remote_hash: u32) {
        if self.local_hash != local_hash {
            self.local_hash = local_hash;
            self.remote_hashes.clear();
        }
        self.remote_hashes.retain(|hash| *hash != remote_hash);
        self.remote_hashes.insert(0, remote_hash);
        self.remote_hashes.truncate(MERGED_LISTS_MAX);
    }

    /// Returns the remote digest without its difference from the local one, if a merged list
    /// explains that difference. `local_hash` is the current hash of the local list.
    pub(crate) fn discount(
        &self,
        local_hash: u32,
        local: StateDigest,
        mut remote: StateDigest,
    ) -> StateDigest {
        let live_hash = local.members_hash.wrapping_sub(local_hash);
        let remote_hash = remote.members_hash.wrapping_sub(live_hash);
        if self.local_hash == local_hash && self.remote_hashes.contains(&remote_hash) {
            remote.members_hash = local.members_hash;
        }
        remote
    }
}
