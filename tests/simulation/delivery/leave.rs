//! Tests guarantee 1 of `docs/guarantees.md`: a graceful leave waits until another member has all accepted events, or
//! reports the events that may be lost.

use super::*;

/// Node 2 cannot send packets and its peers cannot open connections, so the events survive only if node 2 itself
/// transfers them over TCP.
#[test]
fn leaving_node_hands_over_events_that_no_packet_has_delivered() {
    let mut scenario = Scenario::new(14, 3);
    scenario.sim.network.block_udp(2);
    scenario.sim.network.block_outbound_tcp(0);
    scenario.sim.network.block_outbound_tcp(1);
    scenario.send_at_interval(&[2], 600, Duration::ZERO);
    scenario
        .sim
        .with_serf(2, |serf, now| serf.start(now, Operation::Leave));
    scenario.run(SECOND);
    scenario.destroy_node(2);
    scenario.sim.network.heal();
    scenario.run(5 * SECOND);
    assert_eq!(
        [0, 1].map(|node| scenario.history.delivered_count(node)),
        [600; 2]
    );
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn leave_during_a_partition_reports_the_events_since_the_partition() {
    // The leaving node either still lists its peers as alive, and times out, or knows that it is isolated.
    for partitioned_for in [Duration::ZERO, 60 * SECOND] {
        // Peers confirm the first five events in their probe acks. An ack lists the peer's position in the sequence
        // of each recently active sender, and covers idle senders with a digest. The two idle times exercise both
        // forms.
        for idle_for in [3 * SECOND, 30 * SECOND] {
            let mut scenario = Scenario::new(25, 3);
            scenario.send_at_interval(&[2], 5, MILLISECOND);
            scenario.run(idle_for);
            scenario.sim.network.set_partition_mask(2, 2);
            scenario.run(partitioned_for);
            scenario.send_at_interval(&[2], 3, MILLISECOND);
            assert_eq!(
                scenario.leave(2),
                OperationOutcome::LeftUnconfirmed { event_count: 3 }
            );
        }
    }
}

#[test]
fn leave_after_a_restart_during_a_partition_reports_all_events() {
    let mut scenario = Scenario::new(29, 3);
    scenario.stop_node(2);
    scenario.sim.network.set_partition_mask(2, 2);
    scenario.start_node(2);
    scenario.run(15 * SECOND);
    scenario.send_at_interval(&[2], 3, MILLISECOND);
    assert_eq!(
        scenario.leave(2),
        OperationOutcome::LeftUnconfirmed { event_count: 3 }
    );
}

#[test]
fn leave_waits_for_a_short_partition_to_heal() {
    let mut scenario = Scenario::new(26, 3);
    scenario
        .sim
        .delay_messages(2, scenario.sim.now + 3 * SECOND);
    scenario.sim.network.block_udp(2);
    scenario.send_at_interval(&[2], 3, MILLISECOND);
    assert_eq!(scenario.leave(2), OperationOutcome::Left);
    scenario.destroy_node(2);
    scenario.run(5 * SECOND);
    assert_eq!(
        [0, 1].map(|node| scenario.history.delivered_count(node)),
        [3; 2]
    );
}

#[test]
fn member_that_joined_after_the_events_passes_them_on() {
    let mut scenario = Scenario::new(30, 3);
    scenario.sim.network.set_partition_mask(2, 2);
    scenario.send_at_interval(&[2], 3, MILLISECOND);
    // Wait until the events are no longer gossiped.
    scenario.run(15 * SECOND);
    scenario.start_node(3);
    scenario.sim.network.set_partition_mask(3, 2);
    scenario.sim.join(3, 2);
    scenario.run(3 * SECOND);
    assert_eq!(scenario.leave(2), OperationOutcome::Left);
    scenario.destroy_node(2);
    scenario.sim.network.heal();
    scenario.sim.join(3, 0);
    scenario.run(10 * SECOND);
    assert_eq!(
        [0, 1, 3].map(|node| scenario.history.delivered_count(node)),
        [3, 3, 0]
    );
}

#[test]
fn leave_reports_nothing_if_no_member_lacks_events() {
    let mut scenario = Scenario::new(27, 3);
    scenario.send_at_interval(&[0, 1], 5, SECOND);
    scenario.run(3 * SECOND);
    // Node 0 is isolated when it leaves, but its peers have already confirmed all of its events.
    scenario.sim.network.set_partition_mask(0, 2);
    scenario.run(60 * SECOND);
    assert_eq!(scenario.leave(0), OperationOutcome::Left);

    // A node without peers has no member that could lack its events.
    let mut single_node = Scenario::new(28, 1);
    single_node.send_event(0);
    assert_eq!(single_node.leave(0), OperationOutcome::Left);
}
