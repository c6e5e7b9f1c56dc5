//! Detects that this node is the hub of a hub-and-spoke network, such as a VPN without routes
//! between its sites.
//!
//! Spokes cannot probe each other directly, so they ask the hub for an indirect probe. The hub
//! therefore relays a ping to each spoke about once per probe interval. Random packet loss causes
//! relayed pings too, but far less often. A leaky bucket per member separates the two rates.
//!
//! Rumors would take many rounds to reach every spoke, and queries have no repair. While its send
//! queue has room, a hub therefore direct-sends the broadcasts that it forwards.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::record::NodeId;
use crate::cluster::gossip::membership::state::Membership;

/// A member is a spoke once its bucket holds this many relayed pings.
const SPOKE_PING_THRESHOLD: u32 = 3;
/// Capacity of a bucket, in pings. This bounds how long a member still counts as a spoke after the
/// relayed pings have stopped.
const BUCKET_PINGS_MAX: u32 = 12;
/// Upper bound of the time in which one ping leaks from a bucket, in probe intervals.
const LEAK_PROBE_INTERVALS_MAX: u32 = 3;

/// A leaky bucket of the pings that were relayed to one member. The fill level is stored as the
/// time at which the bucket will be empty.
#[derive(Debug)]
struct RelayBucket {
    empty_at: Instant,
    /// Set when the bucket reaches [`SPOKE_PING_THRESHOLD`], and kept until the bucket is empty.
    is_spoke: bool,
}

/// Tracks the spokes: members that other members can reach only through this node.
#[derive(Debug, Default)]
pub(super) struct HubDetector {
    /// The buckets, by `NodeId`.
    buckets: BTreeMap<u64, RelayBucket>,
}

impl HubDetector {
    /// Records that a member has acked a ping that this node relayed.
    pub(super) fn record_relayed_ack(
        &mut self,
        cx: &GossipContext,
        members: &Membership,
        id: NodeId,
    ) {
        let now = cx.now;
        self.buckets.retain(|_, bucket| bucket.empty_at > now);
        // Each ping in a bucket postpones `empty_at` by this much.
        let time_per_ping = leak_interval(cx, members);
        let bucket = self
            .buckets
            .entry(id.into())
            .or_insert_with(|| RelayBucket {
                empty_at: now,
                is_spoke: false,
            });
        let empty_at_max = now + time_per_ping * BUCKET_PINGS_MAX;
        bucket.empty_at = (bucket.empty_at + time_per_ping).min(empty_at_max);

        // The bucket leaks continuously, so any level above `SPOKE_PING_THRESHOLD - 1` rounds up to
        // the threshold.
        if bucket.empty_at >= now + time_per_ping * (SPOKE_PING_THRESHOLD - 1) {
            bucket.is_spoke = true;
        }
    }

    /// Whether this node has at least two spokes. A single spoke is more likely a lossy link.
    pub(super) fn is_hub(&self, now: Instant) -> bool {
        let is_spoke = |bucket: &&RelayBucket| bucket.is_spoke && bucket.empty_at > now;
        self.buckets.values().filter(is_spoke).nth(1).is_some()
    }
}

/// The time in which one ping leaks from a bucket.
///
/// Each member is probed about once per probe interval, and a prober that gets no ack picks
/// `indirect_checks` relays among all other members. If every direct ping to a member were lost,
/// this node would therefore relay one ping to that member per `total_loss_interval`. The leak
/// interval is a third longer, so a spoke's bucket fills faster than it drains, while the
/// occasional relayed ping caused by packet loss drains away.
fn leak_interval(cx: &GossipContext, members: &Membership) -> Duration {
    let probe_interval = cx.timing.probe_interval;
    let peer_count = u32::try_from(members.live_peer_count()).unwrap_or(u32::MAX);
    let relay_count = u32::try_from(cx.timing.indirect_checks).unwrap_or(u32::MAX);
    let total_loss_interval =
        probe_interval.saturating_mul(peer_count.saturating_sub(1)) / relay_count.max(1);
    (total_loss_interval.saturating_mul(4) / 3)
        .clamp(probe_interval, probe_interval * LEAK_PROBE_INTERVALS_MAX)
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;
    use crate::cluster::gossip::codec::message::{MembershipUpdate, ProtocolVersions};
    use crate::cluster::gossip::membership::transition::UpdateTrust;

    /// Creates the state of a node that has `peer_count` other members, whose IDs start at 1.
    fn cluster_with_peers(peer_count: u16) -> (GossipContext, Membership) {
        let mut cx = GossipContext::for_tests();
        let mut members = Membership::for_tests();
        for index in 0..peer_count {
            let [high, low] = index.to_be_bytes();
            let alive = MembershipUpdate {
                incarnation: 1,
                node: format!("x{index}").into(),
                addr: Some([10, 1, high, low].into()),
                port: 7946,
                versions: Some(ProtocolVersions::CURRENT),
                ..MembershipUpdate::default()
            };
            members.apply(cx.now, &mut cx.rng, &alive, UpdateTrust::ThirdParty);
        }
        (cx, members)
    }

    #[test]
    fn node_is_hub_while_relaying_to_two_members_every_interval() {
        for peer_count in [5, 7, 20] {
            let (mut cx, members) = cluster_with_peers(peer_count);
            let mut detector = HubDetector::default();
            let mut interval_count = 0;
            while !detector.is_hub(cx.now) {
                cx.now += cx.timing.probe_interval;
                detector.record_relayed_ack(&cx, &members, 1);
                detector.record_relayed_ack(&cx, &members, 2);
                interval_count += 1;
                assert!(interval_count < 8, "{peer_count} members");
            }
            assert!(
                interval_count >= SPOKE_PING_THRESHOLD,
                "{peer_count} members"
            );
            cx.now += cx.timing.probe_interval * LEAK_PROBE_INTERVALS_MAX * BUCKET_PINGS_MAX;
            assert!(!detector.is_hub(cx.now));
        }
    }

    /// With 10% packet loss, 19% of the probes lose their ping or their ack. Each of these probes
    /// picks three relays.
    #[test]
    fn packet_loss_is_rarely_mistaken_for_hub() {
        const SIMULATED_INTERVALS: usize = 20_000;
        for peer_count in [7, 20] {
            let (mut cx, members) = cluster_with_peers(peer_count);
            let mut detector = HubDetector::default();
            let relay_probability = 0.19 * 3.0 / f64::from(peer_count - 1);
            let mut intervals_as_hub = 0;
            for _ in 0..SIMULATED_INTERVALS {
                cx.now += cx.timing.probe_interval;
                for id in 1..=peer_count.into() {
                    if cx.rng.random_bool(relay_probability) {
                        detector.record_relayed_ack(&cx, &members, id);
                    }
                }
                if detector.is_hub(cx.now) {
                    intervals_as_hub += 1;
                }
            }
            assert!(
                intervals_as_hub < SIMULATED_INTERVALS / 100,
                "{peer_count} members: {intervals_as_hub}"
            );
        }
    }
}
