//! Address validation: keeps a peer from making this node write chosen bytes to another TCP service
//! (request forgery).
//!
//! Peers choose the addresses of members, and also much of what this node sends to members: names,
//! tags, events and queries. In an unencrypted cluster, a peer could therefore list a service that
//! only this node can reach, such as a database on loopback, and have a command delivered to it.
//!
//! An address is *validated* once it has answered this node directly: with a response on a stream,
//! or with an ack for a ping whose nonce no other node has seen. An indirect ack does not count,
//! because the relay could have made it up. A stream with data from peers is opened only to a
//! validated address. For any other address, it waits for a TCP ping that names no receiver and so
//! contains nothing that a peer has chosen. Compare RFC 9000, sections 8 and 21.5.
//!
//! With encryption, no validation is needed, because a peer cannot choose the ciphertext.

use std::collections::HashSet;
use std::net::SocketAddr;

use crate::cluster::gossip::action::{NonceChallengeSubject, PushPullKind, StreamPurpose};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::join::nonce_challenge::new_challenge_purpose;
use crate::cluster::gossip::membership::state::Membership;
use crate::model::StreamId;

/// A cache of the addresses that are known to be gossip ports.
#[derive(Debug, Default)]
pub(crate) struct ValidatedAddrs(HashSet<SocketAddr>);

impl ValidatedAddrs {
    /// Records that `addr` has answered directly. A full cache starts over, which costs one more
    /// ping per address.
    pub(crate) fn insert(&mut self, cx: &GossipContext, addr: SocketAddr) {
        if is_encrypted(cx) || self.0.contains(&addr) {
            return;
        }
        if self.0.len() >= cx.memory_budget.index_entries_max() {
            self.0.clear();
        }
        self.0.insert(addr);
    }

    /// Returns the stream to open first: either the given one, or a TCP ping that validates `to`
    /// and holds the given stream until its ack arrives.
    pub(crate) fn guard(
        &self,
        cx: &mut GossipContext,
        members: &Membership,
        to: SocketAddr,
        (stream, purpose): (StreamId, StreamPurpose),
    ) -> (StreamId, StreamPurpose) {
        let is_exempt = matches!(
            purpose,
            // The operator chooses the target of a join, unless the target has just acked a ping.
            // The request of a first contact is empty.
            StreamPurpose::PushPull(PushPullKind::Join(_) | PushPullKind::FirstContact { .. })
        );
        if is_exempt || is_encrypted(cx) || self.0.contains(&to) {
            return (stream, purpose);
        }
        let subject = NonceChallengeSubject::Address(stream, Box::new(purpose));
        let ping = new_challenge_purpose(cx, members, "", subject);
        (cx.allocate_stream_id(), ping)
    }
}

fn is_encrypted(cx: &GossipContext) -> bool {
    cx.envelope.keyring().is_some() && cx.envelope.config.verify_outgoing
}
