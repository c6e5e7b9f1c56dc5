//! The *ping request*: a packet with which a node without peers finds out whether it is a member.
//!
//! A node that gets a cluster's events without having joined is either a member that has restarted
//! without a snapshot, or the new owner of a dead member's address. The receiver of the request
//! pings the member that it lists at the sender's address. Only a node of that name accepts the
//! ping, and then [joins](super::reconnect::Reconnector::handle_ping_from_non_member).
//!
//! Like a [knock](super::knock), the request is an unsolicited ack, which Serf agents and earlier
//! versions ignore.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::cluster::gossip::codec::message::{Ack, GossipMessage};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::state::Membership;

const PAYLOAD: &[u8] = b"ping me";
/// Shortest time between two requests that a node sends, and between two that it handles. Handling
/// one scans the member list.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

pub(crate) fn is_ping_request(ack: &Ack<'_>) -> bool {
    ack.seq == 0 && ack.payload == PAYLOAD
}

/// Sends and handles ping requests, at a limited rate.
#[derive(Debug, Default)]
pub(crate) struct PingRequests {
    /// When this node last sent or handled a request. One time suffices, because a node sends
    /// requests only before its first peer, and has members to ping only afterward.
    last_request_at: Option<Instant>,
}

impl PingRequests {
    pub(crate) fn send(&mut self, cx: &mut GossipContext, addr: SocketAddr) {
        if self.try_acquire(cx.now) {
            let request = GossipMessage::Ack(Ack::new(0, PAYLOAD));
            cx.send_without_rumors(addr, &request.to_bytes());
        }
    }

    pub(crate) fn handle(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        from: SocketAddr,
    ) {
        if self.try_acquire(cx.now)
            && let Some(name) = members.live_member_name_at(from)
        {
            // No challenge waits for the ack. The receiver may belong to another cluster, so no
            // broadcasts are piggybacked.
            cx.send_without_rumors(from, &members.encode_ping(0, name));
        }
    }

    fn try_acquire(&mut self, now: Instant) -> bool {
        let is_allowed = self
            .last_request_at
            .is_none_or(|at| at + INTERVAL_MIN <= now);
        if is_allowed {
            self.last_request_at = Some(now);
        }
        is_allowed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters upgrade node by node, so this format is fixed.
    #[test]
    fn ping_request_matches_released_format() {
        assert!(is_ping_request(&Ack::new(0, b"ping me")));
        assert!(!is_ping_request(&Ack::new(1, b"ping me")));
    }
}
