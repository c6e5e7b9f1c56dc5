//! The state digest: a ten-byte summary of a node's state, which lets two nodes detect divergence without a push/pull.
//!
//! Acks to serfling members carry the digest, so every probe compares the state of two nodes. The technique is the
//! checksum comparison of Demers et al., "Epidemic Algorithms for Replicated Database Maintenance" (1987), section
//! 1.3. `docs/protocol.md` specifies the encoding and the hash function.

use crate::gossip::codec::extension::{ExtensionType, Extensions, push_extension};

/// A summary of the state that a push/pull would transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StateDigest {
    /// Number of live members, including the node that computed the digest. Saturates at 65,535.
    pub(crate) member_count: u16,
    /// Wrapping sum of the [hashes](crate::gossip::membership::record::MemberRecord::digest_hash) of the live members.
    pub(crate) members_hash: u32,
    /// A hash of the state of the delegate, which is the Serf layer above the gossip protocol.
    pub(crate) delegate_hash: u32,
}

impl StateDigest {
    /// Appends the digest to `out` as an extension record, which is a serfling-only field that Serf agents
    /// ignore. The value consists of the three fields in big-endian byte order.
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
