//! Protected mode keeps non-members on the internet out of a node that has no encryption key, and
//! that has chosen a private address by itself. The name and the idea come from Redis.
//!
//! Such a node listens on all of its addresses, but its operator expects only the private one to be
//! used. A public source address is therefore *untrusted*, unless it belongs to:
//!
//! - the subnets of the interface with the advertised address;
//! - the seeds, and any other address that this node has joined;
//! - a member record or an outstanding ping with that address, both of which stem from accepted
//!   peers;
//! - an earlier join from that address, whose sender has proved to be on the private network.
//!
//! Packets from an untrusted address are dropped, and its streams are refused, except for a join.
//! The join waits while this node pings the joiner at its advertised address, which must be
//! private. The joiner must not have the name of a live member, who would ack in its place.
//!
//! Outbound traffic is not restricted. This is no defense against a spoofed private source address.

use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};

use super::action::GossipAction;
use super::challenge::{Challenge, ChallengePurpose, PingSchedule};
use super::codec::message::NodeState;
use super::codec::stream::RemoteState;
use super::context::GossipContext;
use super::diagnostics::rejections::RejectionReason;
use super::join::reconnect::Reconnector;
use super::membership::state::Membership;
use crate::model::{Cidr, NodeName, StreamId};

/// Why an address is refused. The message goes to the log, and to the peer of a stream.
pub(crate) const REFUSAL: &str = "the agent has no encryption key and advertises a private \
    address, so it refuses unknown public addresses; give the cluster an encrypt_key, or set that \
    agent's advertise or gossip_allowed_cidrs";

/// Maximum number of addresses that are trusted after a join. A further one evicts the oldest.
const JOINED_IPS_MAX: usize = 1024;
/// How many bytes at the start of a state are searched for the joiner. This covers about 100 nodes.
const JOINER_SEARCH_BYTES_MAX: usize = 16 * 1024;

/// Recognizes untrusted addresses, and holds their joins until the ping has a result.
#[derive(Default)]
pub(super) struct ProtectedMode {
    is_enabled: bool,
    /// The subnets of the interface with the advertised address.
    pub(super) on_link_networks: Vec<Cidr>,
    /// The public addresses that this node has joined, or from which it has admitted a join.
    joined_ips: VecDeque<IpAddr>,
    held_joins: BTreeMap<StreamId, (SocketAddr, RemoteState)>,
}

impl ProtectedMode {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self {
            is_enabled,
            ..Self::default()
        }
    }

    /// Whether traffic from `ip` is refused.
    pub(super) fn is_untrusted(
        &self,
        cx: &GossipContext,
        members: &Membership,
        reconnector: &Reconnector,
        ip: IpAddr,
    ) -> bool {
        let ip = ip.to_canonical();
        // Like Serf, a node may choose an address in 2001::/16, which is in fact public.
        if !self.is_enabled || is_private(ip) || !is_private(members.advertise_addr.ip()) {
            return false;
        }
        let is_known = self
            .on_link_networks
            .iter()
            .any(|network| network.contains(ip))
            || self.joined_ips.contains(&ip)
            || reconnector.has_unreached_seed_at(ip)
            || members
                .nodes
                .records()
                .any(|record| record.info.addr.to_canonical() == ip)
            || cx.challenges.has_receiver_at(ip);
        !is_known
    }

    /// Records a completed join with `ip`, in either direction.
    pub(super) fn record_join(&mut self, ip: IpAddr) {
        let ip = ip.to_canonical();
        if self.is_enabled && !is_private(ip) && !self.joined_ips.contains(&ip) {
            if self.joined_ips.len() == JOINED_IPS_MAX {
                self.joined_ips.pop_front();
            }
            self.joined_ips.push_back(ip);
        }
    }

    /// Bytes of the states that wait for a ping.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.held_joins
            .values()
            .map(|(_, state)| state.buffered_bytes())
            .sum()
    }

    /// Pings the sender of an untrusted join, or refuses the join if it names no private node.
    pub(super) fn hold_join(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        (stream, from): (StreamId, SocketAddr),
        state: RemoteState,
    ) {
        // Untrusted joins must leave memory for the members' streams.
        let bytes_max = cx.memory_budget.received_stream_bytes_max() / 4;
        if self.buffered_bytes() + state.buffered_bytes() <= bytes_max
            && let Some((name, addr)) = find_private_joiner(members, &state)
        {
            let purpose = ChallengePurpose::Joiner(stream);
            let schedule = PingSchedule::Retried { start: cx.now };
            if cx
                .register_challenge(
                    Challenge {
                        purpose,
                        name,
                        addr,
                    },
                    schedule,
                )
                .is_some()
            {
                self.held_joins.insert(stream, (from, state));
                return;
            }
        }
        self.refuse_join(cx, stream);
    }

    /// Returns the join whose sender has acked the ping, and accepts its address from now on.
    pub(super) fn admit_join(&mut self, stream: StreamId) -> Option<(SocketAddr, RemoteState)> {
        let (from, state) = self.held_joins.remove(&stream)?;
        self.record_join(from.ip());
        Some((from, state))
    }

    pub(super) fn refuse_join(&mut self, cx: &mut GossipContext, stream: StreamId) {
        self.held_joins.remove(&stream);
        cx.queue_action(GossipAction::RejectStream(
            stream,
            RejectionReason::NotAllowed,
            REFUSAL,
        ));
    }
}

/// The first alive node in `state` that has a private address and is not a live member. A serfling
/// node lists itself first. A Serf agent may list another node of its group first, whose ack shows
/// just as well that the group is on the private network.
fn find_private_joiner(
    members: &Membership,
    state: &RemoteState,
) -> Option<(NodeName, SocketAddr)> {
    for update in state.nodes_within(JOINER_SEARCH_BYTES_MAX).flatten() {
        // Any node acks a ping without a name.
        if update.state == NodeState::Alive
            && !update.node.is_empty()
            && members.live_member(&update.node).is_none()
            && let Some(addr) = update.socket_addr()
            && is_private(addr.ip())
        {
            return Some((NodeName::from(&*update.node), addr));
        }
    }
    None
}

/// Whether `ip` is in a range that the internet does not route. That includes 100.64.0.0/10, which
/// VPNs use, and 198.18.0.0/15, which an agent may choose to advertise.
fn is_private(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            ip.is_private()
                || ip.is_loopback()
                || ip.is_link_local()
                || matches!(ip.octets(), [100, 64..=127, ..] | [198, 18 | 19, ..])
        }
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unrouted_ranges_are_private() {
        for ip in [
            "10.1.2.3",
            "100.127.0.1",
            "169.254.0.1",
            "::ffff:192.168.0.1",
            "fd00::1",
            "fe80::1",
        ] {
            assert!(is_private(ip.parse().unwrap()), "{ip}");
        }
        for ip in [
            "100.128.0.1",
            "203.0.113.1",
            "::ffff:11.0.0.1",
            "2001:470::1",
            "2002::1",
        ] {
            assert!(!is_private(ip.parse().unwrap()), "{ip}");
        }
    }
}
