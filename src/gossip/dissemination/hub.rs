//! Members that others reach only through this node, as in the middle of a star.
//!
//! A node that gets no answer to a ping has a few others ping for it, and from then on those to which its packets arrive. In a star,
//! only the one in the middle is such a node, so it pings each of the outer ones for others about once an interval. Where packets
//! only get lost now and then, each node is asked by chance, which is far less often.
//!
//! News that an outer node sends reaches nobody but the one in the middle. So [dissemination](crate::gossip::dissemination) gives news to the
//! dependents first, and often enough for all of them. What a dependent has missed before, it gets by a push/pull as soon as it is known.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::NodeId;

/// So many relayed pings more than chance explains show that a member depends on this node. If that is wrong of a few members, they
/// only hear the news first.
const PINGS: u32 = 3;
/// A member is no dependent any more after so many times the time between two of them.
const PINGS_MAX: u32 = 12;
/// By chance, a node relays pings to a member less often than once in so many probe intervals.
const INTERVALS: u32 = 3;

#[derive(Debug)]
struct Dependent {
    /// Each relayed ping moves this on. It is in the future while there are more of them than chance explains.
    until: Instant,
    is_certain: bool,
}

/// The members to which this node has relayed pings lately.
#[derive(Debug, Default)]
pub(crate) struct Dependents {
    members: BTreeMap<NodeId, Dependent>,
    /// When the last one was found. Anybody can have this node relay pings, and it compares states with each that is found, so there is
    /// one in a gossip interval.
    found: Option<Instant>,
}

impl Dependents {
    /// Handles that a member has answered a ping that this node has relayed. Returns whether that shows for the first time that the
    /// member depends on this node.
    pub(crate) fn handle_relayed(&mut self, cx: &Context, members: &Members, id: NodeId) -> bool {
        let now = cx.now;
        self.members.retain(|_, dependent| dependent.until > now);
        let apart = by_chance(cx, members);
        let dependent = self.members.entry(id).or_insert(Dependent {
            until: now,
            is_certain: false,
        });
        dependent.until = (dependent.until + apart).min(now + apart * PINGS_MAX);
        let is_found = !dependent.is_certain
            && dependent.until >= now + apart * (PINGS - 1)
            && self
                .found
                .is_none_or(|last| last + cx.timing.gossip_interval <= now);
        if is_found {
            dependent.is_certain = true;
            self.found = Some(now);
        }
        is_found
    }

    /// The members that depend on this node.
    pub(crate) fn iter(&self, now: Instant) -> impl Iterator<Item = NodeId> {
        let certain = move |dependent: &Dependent| dependent.is_certain && dependent.until > now;
        let all = self.members.iter();
        all.filter_map(move |(id, dependent)| certain(dependent).then_some(*id))
    }
}

/// The least time between two pings that this node relays to the same member by chance, with some reserve: each member is probed about
/// once an interval, and a prober without an answer chooses some of all the others.
fn by_chance(cx: &Context, members: &Members) -> Duration {
    let interval = cx.timing.probe_interval;
    let others = u32::try_from(members.peers_active).unwrap_or(u32::MAX);
    let helpers = u32::try_from(cx.timing.indirect_checks).unwrap_or(u32::MAX);
    let all_lost = interval.saturating_mul(others.saturating_sub(1)) / helpers.max(1);
    (all_lost.saturating_mul(4) / 3).clamp(interval, interval * INTERVALS)
}

#[cfg(test)]
mod tests {
    use rand::RngExt;

    use super::*;
    use crate::gossip::codec::message::{Claim, Versions};
    use crate::gossip::membership::state::Trust;

    /// A node among so many others, and the first of them.
    fn among(others: u16) -> (Context, Members, NodeId) {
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
        let first = members.nodes.find("x0").unwrap();
        (cx, members, first)
    }

    #[test]
    fn in_the_middle_of_a_star_the_outer_ones_depend_on_this_node() {
        for others in [5, 7, 20] {
            let (mut cx, members, id) = among(others);
            let mut dependents = Dependents::default();
            let mut intervals = 1;
            while !dependents.handle_relayed(&cx, &members, id) {
                assert_eq!(dependents.iter(cx.now).next(), None);
                cx.now += cx.timing.probe_interval;
                intervals += 1;
            }
            assert!((PINGS..8).contains(&intervals), "{others}: {intervals}");
            assert_eq!(dependents.iter(cx.now).collect::<Vec<_>>(), [id]);
            assert!(!dependents.handle_relayed(&cx, &members, id));
            cx.now += cx.timing.probe_interval * INTERVALS * PINGS_MAX;
            assert_eq!(dependents.iter(cx.now).next(), None);
        }
    }

    #[test]
    fn pings_for_all_members_at_once_find_one() {
        let (cx, members, _) = among(20);
        let mut dependents = Dependents::default();
        let mut found = 0;
        for number in 0..20 {
            let id = members.nodes.find(&format!("x{number}")).unwrap();
            for _ in 0..10 {
                found += u32::from(dependents.handle_relayed(&cx, &members, id));
            }
        }
        assert_eq!((found, dependents.iter(cx.now).count()), (1, 1));
    }

    /// One packet of ten is lost, so one ping of five needs help.
    #[test]
    fn where_packets_get_lost_nobody_depends_on_this_node() {
        for others in [7, 20, 999] {
            let (mut cx, members, id) = among(others);
            let mut dependents = Dependents::default();
            let share = 0.19 * 3.0 / f64::from(others - 1);
            let mut dependent = 0;
            for _ in 0..100_000 {
                cx.now += cx.timing.probe_interval;
                if cx.rng.random::<f64>() < share {
                    dependents.handle_relayed(&cx, &members, id);
                }
                dependent += dependents.iter(cx.now).count();
            }
            // No packets follow unless that is so of more members than a broadcast has transmissions.
            assert!(dependent < 1000, "{others}: {dependent}");
        }
    }
}
