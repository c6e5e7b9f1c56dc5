//! Nonce challenges, which protect an encrypted cluster against replay attacks.
//!
//! A replayed message decrypts just as a fresh message does. To establish freshness, this node
//! sends the peer a TCP ping with a random sequence number. The ack echoes the number, and a
//! serfling node adds a payload from its delegate, the Serf layer above.
//!
//! A nonce challenge is sent before:
//!
//! - Every join, and the first push/pull of a node that has just started. The response supplies the
//!   current minimum Lamport times, below which events and queries are rejected as old.
//! - A key operation that another node requests, so that a replayed request cannot change the
//!   keyring.
//!
//! Without encryption there are no nonce challenges, because an attacker could simply forge
//! messages instead of replaying them.

use std::net::SocketAddr;

use crate::cluster::gossip::action::{NonceChallengeSubject, PushPullKind, StreamPurpose};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::event::GossipEvent;
use crate::cluster::gossip::membership::state::Membership;

/// Makes a push/pull start with a nonce challenge if the cluster is encrypted. Other purposes are
/// returned unchanged.
pub(crate) fn wrap_in_nonce_challenge(
    cx: &mut GossipContext,
    members: &Membership,
    purpose: StreamPurpose,
) -> StreamPurpose {
    let peer_name = match &purpose {
        StreamPurpose::PushPull(
            PushPullKind::AntiEntropy(name) | PushPullKind::FirstContact { name, .. },
        ) => name.clone(),
        // A joining node does not know the peer's name yet. Any node acks a ping with an empty
        // name.
        StreamPurpose::PushPull(PushPullKind::Join(_)) => "".into(),
        _ => return purpose,
    };
    match purpose {
        StreamPurpose::PushPull(kind) if cx.envelope.keyring().is_some() => new_challenge_purpose(
            cx,
            members,
            &peer_name,
            NonceChallengeSubject::PushPull(kind),
        ),
        purpose => purpose,
    }
}

/// Sends a nonce challenge to the apparent sender of a message that may be a replay. The result is
/// reported to the delegate under `challenge_id`. It fails outside the allowed networks.
pub(crate) fn challenge_sender(
    cx: &mut GossipContext,
    members: &Membership,
    (name, addr): (&str, SocketAddr),
    challenge_id: u32,
) {
    if members.admission.check_ip(addr.ip()).is_err() {
        let id = Some(challenge_id);
        cx.emit(GossipEvent::NonceChallengeCompleted { id, payload: None });
        return;
    }
    let purpose = new_challenge_purpose(
        cx,
        members,
        name,
        NonceChallengeSubject::Message(challenge_id),
    );
    cx.open_stream(addr, purpose);
}

/// Builds the stream purpose for a nonce challenge: a ping for `name` with a fresh nonce.
pub(crate) fn new_challenge_purpose(
    cx: &mut GossipContext,
    members: &Membership,
    name: &str,
    subject: NonceChallengeSubject,
) -> StreamPurpose {
    let nonce = cx.random_nonce();
    let ping = members.encode_ping(nonce, name);
    StreamPurpose::NonceChallenge {
        seq: nonce,
        ping,
        subject,
    }
}
