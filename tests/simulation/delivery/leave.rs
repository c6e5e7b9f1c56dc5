//! Tests guarantee 1 of `docs/guarantees.md`: a graceful leave waits until another member has all
//! accepted events, or reports the events that may be lost. This step of the leave is called the
//! *handover*.

use super::*;

/// Node 2 cannot send packets and its peers cannot open connections, so the events survive only if
/// node 2 itself transfers them over TCP.
#[test]
fn leaving_node_hands_over_events_that_no_packet_has_delivered() {
    let mut fixture = Fixture::new(14, 3);
    fixture.sim.network.block_udp(2);
    fixture.sim.network.block_outbound_tcp(0);
    fixture.sim.network.block_outbound_tcp(1);
    fixture.send_at_interval(&[2], 600, Duration::ZERO);
    fixture
        .sim
        .with_serf(2, |serf, now| serf.start(now, Operation::Leave));
    fixture.run(SECOND);
    fixture.destroy_node(2);
    fixture.sim.network.heal();
    fixture.run(5 * SECOND);
    assert_eq!(
        [0, 1].map(|node| fixture.history.delivered_count(node)),
        [600; 2]
    );
}

#[test]
#[ignore = "slow"]
fn partitioned_leave_reports_only_unconfirmed_events() {
    // The leaving node either still lists its peers as alive, and times out, or knows that it is
    // isolated.
    for partition_duration in [Duration::ZERO, 60 * SECOND] {
        // Peers confirm the first five events in their probe acks. An ack lists the last sequence
        // number that the peer has delivered from each recently active sender, and covers idle
        // senders with a digest. The two idle durations exercise both forms.
        for idle_duration in [3 * SECOND, 30 * SECOND] {
            let mut fixture = Fixture::new(25, 3);
            fixture.send_at_interval(&[2], 5, MILLISECOND);
            fixture.run(idle_duration);
            fixture.sim.network.split_off(2);
            fixture.run(partition_duration);
            fixture.send_at_interval(&[2], 3, MILLISECOND);
            assert_eq!(
                fixture.leave(2),
                OperationOutcome::Left {
                    unconfirmed_count: 3
                }
            );
        }
    }
}

#[test]
fn leave_after_restart_during_partition_reports_all_events() {
    let mut fixture = Fixture::new(29, 3);
    fixture.stop_node(2);
    fixture.sim.network.split_off(2);
    fixture.start_node(2);
    fixture.run(15 * SECOND);
    fixture.send_at_interval(&[2], 3, MILLISECOND);
    assert_eq!(
        fixture.leave(2),
        OperationOutcome::Left {
            unconfirmed_count: 3
        }
    );
}

#[test]
fn leave_waits_for_short_partition_to_heal() {
    let mut fixture = Fixture::new(26, 3);
    fixture.sim.delay_messages(2, fixture.sim.now + 3 * SECOND);
    fixture.sim.network.block_udp(2);
    fixture.send_at_interval(&[2], 3, MILLISECOND);
    assert_eq!(
        fixture.leave(2),
        OperationOutcome::Left {
            unconfirmed_count: 0
        }
    );
    fixture.destroy_node(2);
    fixture.run(5 * SECOND);
    assert_eq!(
        [0, 1].map(|node| fixture.history.delivered_count(node)),
        [3; 2]
    );
}

#[test]
fn leave_reports_nothing_if_no_member_lacks_events() {
    let mut fixture = Fixture::new(27, 3);
    fixture.send_at_interval(&[0, 1], 5, SECOND);
    fixture.run(3 * SECOND);
    // Node 0 is isolated when it leaves, but its peers have already confirmed all of its events.
    fixture.sim.network.split_off(0);
    fixture.run(60 * SECOND);
    assert_eq!(
        fixture.leave(0),
        OperationOutcome::Left {
            unconfirmed_count: 0
        }
    );

    // A node without peers has no member that could lack its events.
    let mut single_node = Fixture::new(28, 1);
    single_node.send_event(0);
    assert_eq!(
        single_node.leave(0),
        OperationOutcome::Left {
            unconfirmed_count: 0
        }
    );
}

/// The members have a later event of node 0, but not the one before it, when a partition cuts node
/// 0 off for good.
#[test]
#[ignore = "slow"]
fn events_that_leave_with_their_sender_are_reported_on_both_sides() {
    let mut fixture = Fixture::new(30, 3);
    fixture.send_at_interval(&[0], 1, 3 * SECOND);
    for node in 0..3 {
        fixture.sim.network.block_outbound_tcp(node);
    }
    fixture.sim.network.split_off(0);
    fixture.send_at_interval(&[0], 1, 2 * SECOND);
    fixture.sim.network.reattach(0);
    fixture.send_at_interval(&[0], 1, 5 * MILLISECOND);
    fixture.sim.network.split_off(0);
    assert_eq!(
        fixture.leave(0),
        OperationOutcome::Left {
            unconfirmed_count: 2
        }
    );
    fixture.destroy_node(0);
    fixture.sim.network.heal();
    fixture.run(700 * SECOND);
    for node in [1, 2] {
        assert_eq!(fixture.history.reported_lost_count(node, 0), 1);
        assert_eq!(fixture.history.delivered_count(node), 2);
    }
}

/// Node 2 joins after more events were sent than are handed over, and so stores only the last 128.
/// Node 1 is partitioned until the sender has left, and learns from node 2 what it has missed.
#[test]
#[ignore = "slow"]
fn older_member_reports_events_that_only_a_new_member_has_confirmed() {
    let mut fixture = Fixture::new(31, 2);
    fixture.sim.network.split_off(1);
    fixture.send_at_interval(&[0], 3 + 128, Duration::ZERO);
    fixture.run(15 * SECOND);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    fixture.run(3 * SECOND);
    assert_eq!(
        fixture.leave(0),
        OperationOutcome::Left {
            unconfirmed_count: 0
        }
    );
    fixture.destroy_node(0);
    fixture.sim.network.heal();
    fixture.sim.join(1, 2);
    fixture.run(700 * SECOND);
    assert_eq!(fixture.history.reported_lost_count(1, 0), 3);
    assert_eq!(fixture.history.delivered_count(1), 128);
    assert_eq!(fixture.history.reported_lost_count(2, 0), 0);
}

/// Node 0 is replaced by node 2 while node 1 reboots, so only node 2 can pass the events on.
#[test]
fn new_member_keeps_the_events_that_it_confirms_without_delivering_them() {
    let mut fixture = Fixture::new(15, 2);
    fixture.stop_node(1);
    fixture.send_at_interval(&[0], 3, Duration::ZERO);
    fixture.run(10 * SECOND);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    fixture.run(3 * SECOND);
    let outcome = fixture.leave(0);
    assert_eq!(
        outcome,
        OperationOutcome::Left {
            unconfirmed_count: 0
        }
    );
    fixture.destroy_node(0);

    fixture.start_node(1);
    fixture.sim.join(1, 2);
    fixture.assert_all_delivered_after(30 * SECOND);
    let counts = [1, 2].map(|node| fixture.history.delivered_count(node));
    assert_eq!(counts, [3, 0]);
}
