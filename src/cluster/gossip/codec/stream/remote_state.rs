//! The state that a peer sent in a push/pull.
//!
//! A [`RemoteState`] keeps the raw bytes and decodes nodes lazily, so a large state can be merged
//! over as many event loop iterations as necessary.

use std::ops::Range;

use super::{NODE_BYTES_MAX, scan_object};
use crate::cluster::gossip::codec::extension::Extensions;
use crate::cluster::gossip::codec::message::{
    MembershipUpdate, MessageDecodeError, PushPullHeader,
};
use crate::util::lossless;
use crate::util::msgpack::frame::{FrameScanner, split_text};

/// The full state that a peer sent in a push/pull: its list of nodes, and its delegate's state.
///
/// The reader has checked only the framing, so an individual node may still turn out to be
/// malformed.
#[derive(Debug, Default)]
pub struct RemoteState {
    /// The encoded header, nodes and delegate's state, which memberlist calls the *user state*.
    pub(super) bytes: Vec<u8>,
    is_join: bool,
    /// The encoded extension records of the header, or `None` if the peer is a Serf agent.
    extensions: Option<Vec<u8>>,
    /// Offset of the first node.
    nodes_start: usize,
    node_count: u64,
    /// Number of nodes that `next_node` has not returned yet.
    remaining_node_count: u64,
    /// Offset of the node that `next_node` returns next.
    next_node_offset: usize,
    /// Offset of the delegate's state, which is also the end of the nodes.
    pub(super) user_state_start: usize,
    /// The length that the header declares. The reader checks it against its limit.
    pub(super) user_state_len: u64,
}

impl RemoteState {
    /// Creates an empty state whose nodes start at offset `nodes_start`. The reader adds the bytes
    /// once the message is complete.
    pub(super) fn new(header: &PushPullHeader<'_>, nodes_start: usize) -> Self {
        Self {
            bytes: Vec::new(),
            is_join: header.join,
            extensions: header.extensions.to_records(),
            nodes_start,
            node_count: header.nodes,
            remaining_node_count: header.nodes,
            next_node_offset: nodes_start,
            user_state_start: nodes_start,
            user_state_len: header.user_state_len,
        }
    }

    /// Whether the push/pull is part of a join rather than periodic anti-entropy.
    pub const fn is_join(&self) -> bool {
        self.is_join
    }

    /// The extension records of the header, which only serfling nodes send.
    pub fn extensions(&self) -> Extensions<'_> {
        let encoded = self.extensions.as_deref();
        encoded.map(Extensions::new).unwrap_or_default()
    }

    /// The entry of the node that has sent the state. `None` for a Serf agent, because only
    /// serfling nodes list themselves first.
    pub(crate) fn sender(&self) -> Option<MembershipUpdate<'_>> {
        if !self.extensions().is_present() {
            return None;
        }
        let (node, _) = decode_node_at(&self.bytes, self.nodes_start..self.user_state_start)?;
        node.ok()
    }

    /// Number of nodes that [`Self::next_node`] has not returned yet.
    pub const fn remaining_node_count(&self) -> u64 {
        self.remaining_node_count
    }

    /// Length of the buffered message.
    pub fn buffered_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the next node. A malformed node does not affect the following nodes.
    pub fn next_node(&mut self) -> Option<Result<MembershipUpdate<'_>, MessageDecodeError>> {
        self.remaining_node_count = self.remaining_node_count.checked_sub(1)?;
        let remaining_nodes = self.next_node_offset..self.user_state_start;
        let (node, node_end) = decode_node_at(&self.bytes, remaining_nodes)?;
        self.next_node_offset = node_end;
        Some(node)
    }

    /// Whether [`Self::next_node`] returns the first node next.
    pub const fn is_at_start(&self) -> bool {
        self.remaining_node_count == self.node_count
    }

    /// Resets [`Self::next_node`] to the first node.
    pub const fn rewind(&mut self) {
        self.next_node_offset = self.nodes_start;
        self.remaining_node_count = self.node_count;
    }

    /// Iterates over the remaining nodes without consuming them.
    #[cfg(feature = "internal")]
    pub fn nodes(&self) -> impl Iterator<Item = Result<MembershipUpdate<'_>, MessageDecodeError>> {
        self.nodes_within(usize::MAX)
    }

    /// Iterates over the nodes within the next `bytes_max` bytes without consuming them.
    pub fn nodes_within(
        &self,
        bytes_max: usize,
    ) -> impl Iterator<Item = Result<MembershipUpdate<'_>, MessageDecodeError>> {
        let mut offset = self.next_node_offset;
        let end = self.user_state_start.min(offset.saturating_add(bytes_max));
        (0..self.remaining_node_count).map_while(move |_| {
            let (node, node_end) = decode_node_at(&self.bytes, offset..end)?;
            offset = node_end;
            Some(node)
        })
    }

    /// Whether one of the remaining nodes has this name. Searches the raw bytes for the `Name`
    /// field, because decoding thousands of nodes is slow. A tag that is also called `Name` and has
    /// this value causes a false positive.
    pub fn may_contain_node(&self, name: &str) -> bool {
        // The string "Name" in MessagePack.
        const NAME_KEY: &[u8] = b"\xa4Name";
        let name = lossless::to_bytes(name);
        let encoded_nodes = self.bytes.get(self.next_node_offset..self.user_state_start);
        let encoded_nodes = encoded_nodes.unwrap_or_default();
        let key_candidates = encoded_nodes.windows(NAME_KEY.len()).enumerate();
        key_candidates
            .filter(|(_, window)| *window == NAME_KEY)
            .filter_map(|(offset, _)| split_text(encoded_nodes.get(offset + NAME_KEY.len()..)?))
            .any(|(listed_name, _)| *listed_name == *name)
    }

    /// The state of the delegate (the Serf layer), which memberlist calls the user state.
    pub fn user_state(&self) -> &[u8] {
        self.bytes.get(self.user_state_start..).unwrap_or_default()
    }

    /// Extracts the delegate's state, reusing the allocation.
    #[must_use]
    pub fn into_user_state(mut self) -> Vec<u8> {
        self.bytes.drain(..self.user_state_start);
        self.bytes
    }

    /// Total size of the encoded nodes, in bytes.
    pub const fn encoded_nodes_len(&self) -> usize {
        self.user_state_start - self.nodes_start
    }
}

/// Decodes the first node in `range`, and also returns its end offset.
fn decode_node_at(
    bytes: &[u8],
    range: Range<usize>,
) -> Option<(Result<MembershipUpdate<'_>, MessageDecodeError>, usize)> {
    let start = range.start;
    // The decoder does not report where the node ends, so scan for the end first.
    let mut scanner = FrameScanner::new(NODE_BYTES_MAX);
    let Ok(Some(node_end)) = scan_object(bytes, range, &mut scanner) else {
        return None;
    };
    let node = MembershipUpdate::decode_push_pull_node(bytes.get(start..node_end)?);
    Some((node, node_end))
}
