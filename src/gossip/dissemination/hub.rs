//! Detects that this node is the hub of a hub-and-spoke network, such as a VPN without routes
//! between its sites.
//!
//! Spokes cannot probe each other directly, so they ask the hub for an indirect probe. The hub
//! therefore relays a ping to each spoke about once per probe interval. Random packet loss causes
//! relayed pings too, but far less often. A leaky bucket per member separates the two rates.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::NodeId;

/// A member is a spoke once its bucket holds this many relayed pings.
const PINGS: u32 = 3;
/// Capacity of a bucket, in pings. It bounds how long a member remains a spoke.
const PINGS_MAX: u32 = 12;
/// Upper bound of the time in which one ping leaks from a bucket, in probe intervals.
const INTERVALS: u32 = 3;

/// A leaky bucket of the pings that were relayed to one member.
#[derive(Debug)]
struct Relayed {
    empty_at: Instant,
    /// Set when the bucket reaches [`PINGS`], and kept until the bucket is empty.
    is_spoke: bool,
}

/// The members that other members reach only through this node.
#[derive(Debug, Default)]
pub(super) struct Spokes {
    members: BTreeMap<NodeId, Relayed>,
}

impl Spokes {
    /// Records that a member has answered a ping that this node relayed.
    pub(super) fn handle_relayed(&mut self, cx: &Context, members: &Members, id: NodeId) {
        let now = cx.now;
        self.members.retain(|_, relayed| relayed.empty_at > now);
        let leak = leak_interval(cx, members);
        let relayed = self.members.entry(id).or_insert(Relayed {
            empty_at: now,
            is_spoke: false,
        });
        relayed.empty_at = (relayed.empty_at + leak).min(now + leak * PINGS_MAX);
        relayed.is_spoke |= relayed.empty_at >= now + leak * (PINGS - 1);
    }

    /// Whether this node has at least two spokes. A single one is more likely a lossy link.
    pub(super) fn is_hub(&self, now: Instant) -> bool {
        let is_spoke = |relayed: &&Relayed| relayed.is_spoke && relayed.empty_at > now;
        self.members.values().filter(is_spoke).nth(1).is_some()
    }
}

/// The shortest interval between relayed pings to one member that packet loss explains, plus a
/// margin. Each member is probed about once per probe interval, and a prober that gets no ack
/// picks `indirect_checks` relays among all other members.
fn leak_interval(cx: &Context, members: &Members) -> Duration {
    let interval = cx.timing.probe_interval;
    let others = u32::try_from(members.peers_active).unwrap_or(u32::MAX);
    let relays = u32::try_from(cx.timing.indirect_checks).unwrap_or(u32::MAX);
    let all_lost = interval.saturating_mul(others.saturating_sub(1)) / relays.max(1);
    (all_lost.saturating_mul(4) / 3).clamp(interval, interval * INTERVALS)
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;
    use crate::gossip::codec::message::{Claim, Versions};
    use crate::gossip::membership::state::Trust;

    /// A node with this many other members, whose ids start at 1.
    fn among(others: u16) -> (Context, Members) {
        let (mut cx, mut members) = (Context::for_tests(), Members::for_tests());
        for number in 0..others {
            let [high, low] = number.to_be_bytes();
            let alive = Claim {
                incarnation: 1,
                node: format!("x{number}").into(),
                addr: Some([10, 1, high, low].into()),
                port: 7946,
                versions: Some(Versions::CURRENT),
                ..Claim::default()
            };
            members.apply(cx.now, &mut cx.rng, &alive, Trust::Hearsay);
        }
        (cx, members)
    }

    #[test]
    fn node_that_relays_to_two_members_in_every_interval_is_a_hub() {
        for others in [5, 7, 20] {
            let (mut cx, members) = among(others);
            let mut spokes = Spokes::default();
            let mut intervals = 0;
            while !spokes.is_hub(cx.now) {
                cx.now += cx.timing.probe_interval;
                spokes.handle_relayed(&cx, &members, 1);
                spokes.handle_relayed(&cx, &members, 2);
                intervals += 1;
                assert!(intervals < 8, "{others} members");
            }
            assert!(intervals >= PINGS, "{others} members");
            cx.now += cx.timing.probe_interval * INTERVALS * PINGS_MAX;
            assert!(!spokes.is_hub(cx.now));
        }
    }

    /// With 10 % packet loss, 19 % of the probes need a relay.
    #[test]
    fn packet_loss_rarely_makes_a_node_a_hub() {
        const INTERVALS: usize = 20_000;
        for others in [7, 20] {
            let (mut cx, members) = among(others);
            let mut spokes = Spokes::default();
            let probability = 0.19 * 3.0 / f64::from(others - 1);
            let mut as_hub = 0;
            for _ in 0..INTERVALS {
                cx.now += cx.timing.probe_interval;
                let lost = (1..=others.into()).filter(|_| cx.rng.random_bool(probability));
                for id in lost.collect::<Vec<_>>() {
                    spokes.handle_relayed(&cx, &members, id);
                }
                as_hub += usize::from(spokes.is_hub(cx.now));
            }
            assert!(as_hub < INTERVALS / 100, "{others} members: {as_hub}");
        }
    }
}
