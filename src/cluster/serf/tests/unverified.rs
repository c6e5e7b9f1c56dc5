//! Tests of the limit on unverified members.
//!
//! A member is *unverified* until it has acked a ping. Such members may be spoofed, so their number
//! is limited, and the excess is evicted.

use super::*;

/// Drains the outputs, and returns how many members were reported as reaped, which is how evictions
/// appear.
fn drain_reaped_count(fixture: &mut Fixture) -> usize {
    let count_reaped = |output| match output {
        Output::Event(ClusterEvent::Member(event)) if event.kind == MemberEventKind::Reap => {
            event.members.len()
        }
        _ => 0,
    };
    fixture.drain_outputs().into_iter().map(count_reaped).sum()
}

#[test]
fn evicted_members_are_reported_and_can_rejoin() {
    let mut fixture = Fixture::with_config(|config| config.gossip.unverified_limits.count_max = 2);
    for last_octet in 2..6 {
        fixture.add_member(&format!("n{last_octet}"), last_octet);
    }
    // Two of the four peers exceed the limit. The other two remain, along with the local node.
    assert_eq!(drain_reaped_count(&mut fixture), 2);
    assert_eq!(read_stat(&fixture, "members"), 3);
    let evicted_octet =
        (2..6).find(|last_octet| fixture.member_status(&format!("n{last_octet}")).is_none());
    let evicted_octet = evicted_octet.expect("two members were evicted");
    // An evicted member can rejoin. That exceeds the limit again and causes a third eviction.
    fixture.add_member(&format!("n{evicted_octet}"), evicted_octet);
    assert_eq!(read_stat(&fixture, "members"), 3);
    let mut stats = Vec::new();
    let mut record_stat = |name: &'static str, value: StatValue<'_>| {
        if name.starts_with("unverified") {
            stats.push((name, value.to_string()));
        }
    };
    fixture.serf.visit_gossip_stats(&mut record_stat);
    let expected = [("unverified_evicted", "3"), ("unverified_nodes", "2")];
    assert_eq!(
        stats,
        expected.map(|(name, value)| (name, value.to_owned()))
    );
}
