//! Tests guarantee 6 of `docs/guarantees.md`: a node delivers no events from before its *horizon*, which is the time
//! of its start or its first join.

use super::*;

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn new_node_delivers_no_old_events_whichever_node_it_meets_first() {
    // The new node 3 first joins a cluster member (0), itself (3), or another new node (4).
    for first_target in [0, 3, 4] {
        let mut scenario = Scenario::new(15, 3);
        scenario.send_at_interval(&[0, 1], 5, 20 * MILLISECOND);
        scenario.run(5 * SECOND);
        scenario.start_node(3);
        scenario.start_node(4);
        scenario.sim.join(3, first_target);
        scenario.run(SECOND);
        scenario.sim.join(
            if first_target == 4 { 0 } else { 3 },
            if first_target == 4 { 3 } else { 0 },
        );
        scenario.run(SECOND);
        scenario.send_event(0);
        scenario.assert_complete_after(60 * SECOND);
        assert_eq!(
            scenario.history.delivered_count(3),
            1,
            "first joined node {first_target}"
        );
    }
}

#[test]
fn node_that_joins_a_paused_member_gets_none_of_the_events_in_its_socket_buffer() {
    let mut scenario = Scenario::new(21, 3);
    scenario.send_at_interval(&[0], 1, SECOND);
    scenario.sim.pause(1);
    scenario.send_at_interval(&[0], 3, 100 * MILLISECOND);
    scenario.run(15 * SECOND);
    scenario.start_node(3);
    scenario.sim.join(3, 1);
    scenario.run(SECOND);
    scenario.sim.resume(1);
    scenario.run(10 * SECOND);
    scenario.send_event(0);
    scenario.assert_complete_after(5 * SECOND);
    assert_eq!(scenario.history.delivered_count(3), 1);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn node_that_joins_amid_events_delivers_later_ones_without_gaps() {
    let mut scenario = Scenario::new(16, 3);
    scenario.send_at_interval(&[0], 500, MILLISECOND);
    scenario.start_node(3);
    scenario.sim.join(3, 1);
    scenario.send_at_interval(&[0], 500, MILLISECOND);
    scenario.assert_complete_after(5 * SECOND);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn restart_soon_after_a_join_delivers_no_old_events() {
    for delay_millis in [10, 100, 700] {
        let mut scenario = Scenario::new(17, 2);
        scenario.send_at_interval(&[0], 5, 4 * SECOND);
        scenario.start_node(2);
        scenario.sim.join(2, 0);
        scenario.run(delay_millis * MILLISECOND);
        scenario.stop_node(2);
        scenario.start_node(2);
        scenario.sim.join(2, 0);
        scenario.assert_complete_after(60 * SECOND);
        assert_eq!(
            scenario.history.delivered_count(2),
            0,
            "after {delay_millis} ms"
        );
    }
}

/// Node 2 joins through node 1, which has missed events, so its position in the sender's sequence (its cursor) starts
/// too early. The events after that position still precede its horizon.
#[test]
fn cursor_from_a_lagging_member_brings_no_stale_events_after_a_restart() {
    let mut scenario = Scenario::new(23, 2);
    scenario.send_at_interval(&[0], 1, SECOND);
    scenario.sim.network.set_partition_mask(1, 2);
    scenario.send_at_interval(&[0], 3, 5 * SECOND);
    scenario.sim.network.set_partition_mask(2, 2);
    scenario.start_node(2);
    scenario.sim.join(2, 1);
    scenario.run(2 * SECOND);
    scenario.stop_node(2);
    scenario.sim.network.heal();
    scenario.start_node(2);
    scenario
        .sim
        .run_until(60 * SECOND, Simulation::is_converged);
    scenario.assert_complete_after(10 * SECOND);
    assert_eq!(scenario.history.delivered_count(2), 0);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn replay_fetches_old_events_even_through_a_member_that_lacks_them() {
    let mut scenario = Scenario::new(18, 2);
    scenario.send_at_interval(&[0], 600, 10 * MILLISECOND);
    scenario.run(15 * SECOND);
    scenario.start_node(2);
    scenario.sim.join(2, 0);
    scenario.run(5 * SECOND);
    scenario.start_node(3);
    scenario.history.allow_replay(3);
    let (addresses, replay) = (vec![Simulation::initial_addr(2).to_string()], true);
    scenario.sim.with_serf(3, |serf, now| {
        serf.start(now, Operation::Join { addresses, replay })
    });
    scenario.assert_complete_after(5 * SECOND);
    assert_eq!(
        [2, 3].map(|node| scenario.history.delivered_count(node)),
        [0, 600]
    );
}

/// The restart is quick enough that gossip still carries the event and the query that the previous run has handled.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn quick_restart_without_a_snapshot_repeats_no_event_and_no_query() {
    for seed in 0..12 {
        let configure: fn(&mut SerfConfig) = if seed % 2 == 0 {
            enable_encryption
        } else {
            |_| {}
        };
        let mut scenario = Scenario::with_config(seed, 5, configure);
        // A sender's first event creates a cursor at each receiver, and later events only advance it. Runs with a
        // random seed of 6 or more send an earlier event first, so that both cases are covered.
        scenario.send_at_interval(&[1], seed as usize / 6, 5 * SECOND);
        scenario.send_event(1);
        scenario.send_query(1);
        scenario.run(30 * MILLISECOND);
        scenario.destroy_node(4);
        scenario.start_node(4);
        if seed % 3 > 0 {
            scenario.sim.join(4, 0);
        }
        scenario.run(10 * SECOND);
        assert_eq!(scenario.history.delivered_count(4), 0, "seed {seed}");
        let queries = scenario.query_receivers.iter().filter(|node| **node == 4);
        assert_eq!(queries.count(), 1, "seed {seed}");
    }
}

/// A new node estimates when an event was sent from the age that the sync response reports. A delayed response
/// therefore makes old events look newer than they are.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn slow_first_sync_delivers_no_old_events() {
    for delay_start_millis in 0..30 {
        let mut scenario = Scenario::new(24, 1);
        scenario.send_at_interval(&[0], 5, 100 * MILLISECOND);
        scenario.start_node(1);
        scenario.sim.join(1, 0);
        scenario.run(delay_start_millis * MILLISECOND);
        scenario.sim.delay_messages(1, scenario.sim.now + SECOND);
        scenario.run(5 * SECOND);
        scenario.send_event(0);
        scenario.assert_complete_after(5 * SECOND);
        assert_eq!(
            scenario.history.delivered_count(1),
            1,
            "after {delay_start_millis} ms"
        );
    }
}

/// Each new node replaces an earlier one and joins through the previous new node. Estimates of when events were sent
/// thus pass through many nodes, and their errors could add up.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn new_nodes_on_a_lossy_network_deliver_no_stale_events() {
    for (seed, loss) in [(29, 0.0), (30, 0.01), (31, 0.01), (32, 0.1)] {
        let mut scenario = Scenario::new(seed, 6);
        scenario.sim.network.loss_rate = loss;
        for round in 0..40 {
            let node = 2 + round % 4;
            scenario.send_at_interval(&[0], 20, 50 * MILLISECOND);
            scenario.destroy_node(node);
            scenario.start_node(node);
            scenario.sim.join(node, 2 + (round + 3) % 4);
        }
        scenario.sim.network.loss_rate = 0.0;
        scenario.assert_complete_after(40 * SECOND);
    }
}
