//! Tests guarantee 6 of `docs/guarantees.md`: a node delivers no events from before its *delivery
//! cutoff*, which is the time of its start or its first join.

use std::cell::Cell;

use serfling::internal::cluster::gossip::Timing;

use super::*;

#[test]
#[ignore = "slow"]
fn new_node_skips_old_events_regardless_of_first_join_target() {
    // The new node 3 first joins a cluster member (0), itself (3), or another new node (4).
    for first_target in [0, 3, 4] {
        let mut fixture = Fixture::new(15, 3);
        fixture.send_at_interval(&[0, 1], 5, 20 * MILLISECOND);
        fixture.run(5 * SECOND);
        fixture.start_node(3);
        fixture.start_node(4);
        fixture.sim.join(3, first_target);
        fixture.run(SECOND);
        // Connect node 3 to the cluster. If it has only met node 4, the cluster joins it instead.
        let (joiner, target) = if first_target == 4 { (0, 3) } else { (3, 0) };
        fixture.sim.join(joiner, target);
        fixture.run(SECOND);
        fixture.send_event(0);
        fixture.assert_all_delivered_after(60 * SECOND);
        assert_eq!(
            fixture.history.delivered_count(3),
            1,
            "first joined node {first_target}"
        );
    }
}

/// Node 2 restarts without a snapshot while it can receive but not send, and learns of node 0 from
/// gossip. It is a member from then on, so a later join must not move its cutoff.
#[test]
fn join_does_not_skip_events_since_gossip_has_revealed_members() {
    let mut fixture = Fixture::new(44, 3);
    fixture.destroy_node(2);
    fixture.sim.network.block_link(2, 0);
    fixture.sim.network.block_link(2, 1);
    fixture.start_node(2);
    // The update about a tag change travels with the next ping to node 2.
    let mut version = 0;
    while fixture.sim.status(2, 0).is_none() {
        version += 1;
        assert!(version < 50, "no gossip has reached node 2");
        fixture.sim.with_serf(0, |serf, now| {
            serf.set_tag(now, "version", Some(&version.to_string()))
        });
        fixture.run(100 * MILLISECOND);
    }
    fixture.sim.network.split_off(2);
    fixture.send_at_interval(&[0], 5, SECOND);
    fixture.run(10 * SECOND);
    fixture.sim.network.heal();
    fixture.sim.join(2, 0);
    fixture.assert_all_delivered_after(10 * SECOND);
    assert_eq!(fixture.history.delivered_count(2), 5);
}

/// Node 0 reaches nodes 1 and 2 only over TCP, and is paused with an event in those queues. The
/// event is still in transit when node 3 joins, so node 1 forwards it like a new one.
#[test]
fn joiner_may_get_event_that_a_paused_sender_had_queued() {
    let mut fixture = Fixture::new(47, 3);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.sim.network.block_udp(0);
    fixture.run(15 * SECOND);
    fixture.sim.network.split_off(0);
    fixture.send_at_interval(&[0], 1, SECOND);
    let now = fixture.sim.now;
    fixture.history.record_pause(0, now..now + 14 * SECOND);
    fixture.sim.pause(0);
    fixture.run(10 * SECOND);
    fixture.start_node(3);
    fixture.sim.join(3, 1);
    fixture.run(4 * SECOND);
    // Node 2 stays behind, so the event is still spreading when node 3 gets it.
    fixture.sim.network.heal();
    fixture.sim.network.split_off(2);
    fixture.sim.resume(0);
    fixture.run(SECOND);
    assert_eq!(fixture.history.delivered_count(3), 1);
}

/// Node 1 misses the direct send, and is paused when gossip repeats the event. The only member that
/// knows the event's true age is gone when node 2 joins.
#[test]
fn joiner_may_get_old_event_that_only_a_paused_member_has() {
    let mut fixture = Fixture::new(48, 2);
    fixture.sim.network.block_link(0, 1);
    fixture.send_at_interval(&[0], 1, 50 * MILLISECOND);
    let now = fixture.sim.now;
    fixture.history.record_pause(1, now..now + 30 * SECOND);
    fixture.sim.pause(1);
    fixture.sim.network.heal();
    fixture.run(SECOND);
    fixture.destroy_node(0);
    fixture.run(28 * SECOND);
    fixture.start_node(2);
    fixture.sim.join(2, 1);
    fixture.run(SECOND);
    fixture.sim.resume(1);
    fixture.run(60 * SECOND);
    assert_eq!(fixture.history.delivered_count(2), 1);
}

/// Node 1 is paused with an event in its TCP queue for node 2. It sends the event to the next run
/// of node 2, and restarts before that run asks how old the event is.
#[test]
fn new_node_may_get_old_event_from_paused_member_that_has_restarted_since() {
    let mut fixture = Fixture::new(49, 3);
    fixture.sim.network.block_udp(2);
    fixture.run(15 * SECOND);
    fixture.sim.suspend_host(2);
    fixture.send_at_interval(&[0], 1, SECOND);
    let now = fixture.sim.now;
    fixture.history.record_pause(1, now..now + 30 * SECOND);
    fixture.sim.pause(1);
    fixture.destroy_node(0);
    fixture.destroy_node(2);
    fixture.run(30 * SECOND);

    fixture.sim.network.heal();
    fixture.start_node(2);
    // Without a peer, node 2 would drop the event as a stray.
    fixture.start_node(3);
    fixture.sim.join(3, 2);
    fixture.run(20 * MILLISECOND);
    fixture.sim.resume(1);
    fixture.run(50 * MILLISECOND);
    fixture.stop_node(1);
    fixture.start_node(1);
    fixture.run(700 * SECOND);
    assert_eq!(fixture.history.delivered_count(2), 1);
}

/// With the `metered` profile, node 1 misses no deadline in half a minute. It does not know that
/// the event has waited, and so does not leave the joiner to node 0, which knows the true age.
#[test]
fn joiner_may_get_old_event_from_member_that_has_not_noticed_its_pause() {
    let mut fixture = Fixture::with_config(50, 2, |config| config.gossip.timing = Timing::METERED);
    fixture.history.timing = Timing::METERED;
    fixture.sim.network.block_link(0, 1);
    fixture.send_at_interval(&[0], 1, 50 * MILLISECOND);
    let now = fixture.sim.now;
    fixture.history.record_pause(1, now..now + 30 * SECOND);
    fixture.sim.pause(1);
    fixture.sim.network.heal();
    fixture.run(29 * SECOND);

    fixture.sim.network.block_link(0, 2);
    fixture.start_node(2);
    fixture.history.record_join(2, 1);
    fixture.sim.join(2, 1);
    fixture.run(SECOND);
    fixture.sim.resume(1);
    fixture.run(60 * SECOND);
    assert_eq!(fixture.history.delivered_count(2), 1);
}

/// The sender's second event is lost. The third is still being gossiped when node 1 starts, and
/// waits there until the node has skipped the second.
#[test]
#[ignore = "slow"]
fn new_node_may_get_event_in_transit_after_it_has_skipped_a_gap() {
    let mut fixture = Fixture::new(51, 3);
    fixture.send_at_interval(&[0], 1, 2 * SECOND);
    for node in 0..3 {
        fixture.sim.network.block_outbound_tcp(node);
    }
    fixture.sim.network.loss_rate = 1.0;
    fixture.send_at_interval(&[0], 1, 2 * SECOND);
    fixture.sim.network.loss_rate = 0.0;
    fixture.destroy_node(1);
    fixture.send_at_interval(&[0], 1, 50 * MILLISECOND);
    fixture.destroy_node(0);
    fixture.sim.network.heal();
    fixture.start_node(1);
    fixture.sim.join(1, 2);
    fixture.run(SECOND);

    // No other member keeps the event, or could tell its age.
    fixture.stop_node(2);
    fixture.run(15 * SECOND);
    fixture.start_node(2);
    fixture.run(700 * SECOND);
    assert_eq!(fixture.history.delivered_count(1), 1);
}

/// Node 1 cannot exchange its state with a member, so nothing tells it that the events are stale.
#[test]
fn new_node_that_has_met_no_member_runs_no_event_in_transit() {
    let mut fixture = Fixture::with_config(52, 2, |config| {
        // Gossip repeats an event for longer than that, as it does under load.
        config.gossip.timing.retransmit_mult = 30;
        config.user_event_bytes_max = 9216;
    });
    fixture.sim.network.block_outbound_tcp(0);
    fixture.sim.network.block_outbound_tcp(1);
    fixture.destroy_node(1);
    fixture.send_event(0);
    // This event exceeds a packet, so only a sync can bring it.
    fixture.send_event_of_size(0, 2000);
    fixture.run(50 * MILLISECOND);
    fixture.start_node(1);
    fixture.run(10 * SECOND);
    assert_eq!(fixture.history.delivered_count(1), 0);

    fixture.sim.network.heal();
    fixture.sim.join(1, 0);
    fixture.run(10 * SECOND);
    assert_eq!(fixture.history.delivered_count(1), 0);
}

#[test]
fn joiner_skips_old_events_buffered_by_paused_member() {
    let mut fixture = Fixture::new(21, 3);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.sim.pause(1);
    fixture.send_at_interval(&[0], 3, 100 * MILLISECOND);
    fixture.run(15 * SECOND);
    fixture.start_node(3);
    fixture.sim.join(3, 1);
    fixture.run(SECOND);
    fixture.sim.resume(1);
    fixture.run(10 * SECOND);
    fixture.send_event(0);
    fixture.assert_all_delivered_after(5 * SECOND);
    assert_eq!(fixture.history.delivered_count(3), 1);
}

#[test]
#[ignore = "slow"]
fn join_during_burst_leaves_no_gaps() {
    let mut fixture = Fixture::new(16, 3);
    fixture.send_at_interval(&[0], 500, MILLISECOND);
    fixture.start_node(3);
    fixture.sim.join(3, 1);
    fixture.send_at_interval(&[0], 500, MILLISECOND);
    fixture.assert_all_delivered_after(5 * SECOND);
}

#[test]
#[ignore = "slow"]
fn restart_soon_after_join_delivers_no_old_events() {
    for delay_millis in [10, 100, 700] {
        let mut fixture = Fixture::new(17, 2);
        fixture.send_at_interval(&[0], 5, 4 * SECOND);
        fixture.start_node(2);
        fixture.sim.join(2, 0);
        fixture.run(delay_millis * MILLISECOND);
        fixture.stop_node(2);
        fixture.start_node(2);
        fixture.sim.join(2, 0);
        fixture.assert_all_delivered_after(60 * SECOND);
        assert_eq!(
            fixture.history.delivered_count(2),
            0,
            "after {delay_millis} ms"
        );
    }
}

/// Node 2 concludes that an event which node 0 knows only from its snapshot precedes its own
/// cutoff. That says nothing about the earlier cutoff of node 1.
#[test]
fn new_member_does_not_hide_an_event_that_an_older_member_has_missed() {
    let mut fixture = Fixture::new(29, 2);
    fixture.sim.network.split_off(1);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.stop_node(0);
    fixture.start_node(0);
    fixture.run(SECOND);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    // Node 2 skips the event once no member has supplied it for 30 seconds.
    fixture.run(35 * SECOND);
    fixture.stop_node(0);
    fixture.sim.network.reattach(1);
    fixture.sim.join(1, 2);
    fixture.run(700 * SECOND);
    assert_eq!(fixture.history.reported_lost_count(1, 0), 1);
    assert_eq!(fixture.history.reported_lost_count(2, 0), 0);
}

/// Nodes 2 and 3 are a cluster of their own while node 0 sends. They first meet node 0, which has
/// restarted and cannot tell how old its events are, and then node 1, which still has the events.
#[test]
fn merging_nodes_get_events_that_their_first_contact_has_lost_in_a_restart() {
    let mut fixture = Fixture::new(45, 2);
    fixture.start_node(2);
    fixture.start_node(3);
    fixture.sim.join(3, 2);
    fixture.run(SECOND);
    fixture.send_at_interval(&[0], 5, 3 * SECOND);
    fixture.stop_node(0);
    fixture.sim.network.split_off(1);
    fixture.start_node(0);
    fixture.sim.join(0, 2);
    fixture.run(2 * SECOND);
    fixture.sim.network.heal();
    fixture.assert_all_delivered_after(20 * SECOND);
    assert_eq!(fixture.history.delivered_count(2), 5);
}

/// Node 2 joins through node 1, which has missed events, so its cursor (the last sequence number
/// that counts as delivered) starts too low. The events after the cursor precede its cutoff, which
/// only its first run knows.
#[test]
fn cursor_from_lagging_member_brings_stale_events_only_after_restart() {
    for restarts in [false, true] {
        let mut fixture = Fixture::new(23, 2);
        fixture.send_at_interval(&[0], 1, SECOND);
        fixture.sim.network.split_off(1);
        fixture.send_at_interval(&[0], 3, 5 * SECOND);
        fixture.sim.network.split_off(2);
        fixture.start_node(2);
        fixture.sim.join(2, 1);
        fixture.run(2 * SECOND);
        if restarts {
            fixture.stop_node(2);
            fixture.start_node(2);
            fixture.history.allow_replay(2);
        }
        fixture.sim.network.heal();
        fixture.sim.run_until(60 * SECOND, Simulation::is_converged);
        fixture.assert_all_delivered_after(10 * SECOND);
        assert_eq!(
            fixture.history.delivered_count(2),
            if restarts { 3 } else { 0 }
        );
    }
}

#[test]
#[ignore = "slow"]
fn member_that_was_paused_during_join_supplies_later_events() {
    let mut fixture = Fixture::new(33, 1);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    fixture.run(3 * SECOND);
    fixture.sim.pause(0);
    fixture.run(SECOND);
    fixture.start_node(1);
    fixture.sim.join(1, 0);
    fixture.run(3 * SECOND);
    fixture.sim.resume(0);
    fixture.run(5 * SECOND);
    fixture.sim.network.split_off(1);
    fixture.send_at_interval(&[2], 3, SECOND);
    fixture.destroy_node(2);
    fixture.run(12 * SECOND);
    fixture.sim.network.heal();
    fixture.assert_all_delivered_after(30 * SECOND);
    assert_eq!(fixture.history.delivered_count(1), 3);
}

/// The monotonic clock of node 0 does not count a suspend, during which node 1 starts.
#[test]
fn age_of_event_includes_suspend() {
    thread_local!(static SUSPENDED_DURATION: Cell<Duration> = const { Cell::new(Duration::ZERO) });
    for (suspended_duration, delivered_count) in [(Duration::ZERO, 1), (3600 * SECOND, 0)] {
        let mut fixture = Fixture::with_config(34, 1, |config| {
            if config.name == "n0" {
                config.suspended_time = Some(|| SUSPENDED_DURATION.get());
            }
        });
        fixture.start_node(1);
        fixture.run(SECOND);
        fixture.send_at_interval(&[0], 1, SECOND);
        SUSPENDED_DURATION.set(suspended_duration);
        fixture.sim.join(0, 1);
        fixture.run(5 * SECOND);
        assert_eq!(fixture.history.delivered_count(1), delivered_count);
    }
}

#[test]
#[ignore = "slow"]
fn replay_fetches_old_events_missing_at_join_target() {
    let mut fixture = Fixture::new(18, 2);
    fixture.send_at_interval(&[0], 600, 10 * MILLISECOND);
    fixture.run(15 * SECOND);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    fixture.run(5 * SECOND);
    fixture.start_node(3);
    fixture.history.allow_replay(3);
    let addresses = vec![Simulation::initial_addr(2).to_string()];
    let replay = true;
    fixture.sim.with_serf(3, |serf, now| {
        serf.start(now, Operation::Join { addresses, replay })
    });
    fixture.assert_all_delivered_after(5 * SECOND);
    assert_eq!(
        [2, 3].map(|node| fixture.history.delivered_count(node)),
        [0, 600]
    );
}

/// The restart is quick enough that gossip still carries the event and the query that the previous
/// run has handled.
#[test]
#[ignore = "slow"]
fn quick_restart_without_snapshot_repeats_only_a_query_and_only_if_found_late() {
    for rng_seed in 0..12 {
        let configure: fn(&mut SerfConfig) = if rng_seed % 2 == 0 {
            enable_encryption
        } else {
            |_| {}
        };
        let mut fixture = Fixture::with_config(rng_seed, 5, configure);
        // A sender's first event creates a cursor at each receiver, and later events only advance
        // it. Runs with a random seed of 6 or more send an earlier event first, so that both cases
        // are covered.
        let earlier_event_count = if rng_seed >= 6 { 1 } else { 0 };
        fixture.send_at_interval(&[1], earlier_event_count, 5 * SECOND);
        fixture.send_event(1);
        fixture.send_query(1);
        fixture.run(30 * MILLISECOND);
        fixture.destroy_node(4);
        fixture.start_node(4);
        // In every third run, the node waits for its peers to find it.
        if rng_seed % 3 > 0 {
            fixture.sim.join(4, 0);
        }
        fixture.run(2 * SECOND);
        // A node without seeds holds a query for two seconds, and then runs it as Serf would.
        let is_found_late = rng_seed % 3 == 0 && fixture.sim.serf(4).member_count() == 1;
        fixture.run(8 * SECOND);
        assert_eq!(fixture.history.delivered_count(4), 0, "seed {rng_seed}");
        let queries = fixture.query_receivers.iter().filter(|node| **node == 4);
        let expected_counts = if is_found_late { 1..=2 } else { 1..=1 };
        let count = queries.count();
        assert!(expected_counts.contains(&count), "seed {rng_seed}: {count}");
    }
}

/// A new node estimates when an event was sent from the age that a peer reports when it supplies
/// missed events (a *sync*). A delayed response therefore makes old events look newer than they
/// are.
#[test]
#[ignore = "slow"]
fn slow_first_sync_delivers_no_old_events() {
    for delay_start_millis in 0..30 {
        let mut fixture = Fixture::new(24, 1);
        fixture.send_at_interval(&[0], 5, 100 * MILLISECOND);
        fixture.start_node(1);
        fixture.sim.join(1, 0);
        fixture.run(delay_start_millis * MILLISECOND);
        fixture.sim.delay_messages(1, fixture.sim.now + SECOND);
        fixture.run(5 * SECOND);
        fixture.send_event(0);
        fixture.assert_all_delivered_after(5 * SECOND);
        assert_eq!(
            fixture.history.delivered_count(1),
            1,
            "after {delay_start_millis} ms"
        );
    }
}

/// Each new node replaces an earlier one and joins through the previous new node. Estimates of when
/// events were sent thus pass through many nodes, and their errors could add up.
#[test]
#[ignore = "slow"]
fn new_nodes_on_lossy_network_deliver_no_stale_events() {
    for (rng_seed, loss_rate) in [(29, 0.0), (30, 0.01), (31, 0.01), (32, 0.1)] {
        let mut fixture = Fixture::new(rng_seed, 6);
        fixture.sim.network.loss_rate = loss_rate;
        for round in 0..40 {
            // Replace nodes 2 to 5 in turn.
            let node = 2 + round % 4;
            fixture.send_at_interval(&[0], 20, 50 * MILLISECOND);
            fixture.destroy_node(node);
            fixture.start_node(node);
            let previous_node = 2 + (round + 3) % 4;
            fixture.sim.join(node, previous_node);
        }
        fixture.sim.network.loss_rate = 0.0;
        fixture.assert_all_delivered_after(40 * SECOND);
    }
}

#[test]
fn join_with_replay_that_reaches_no_peer_has_no_lasting_effect() {
    // Node 2 joins the absent node 3, or itself.
    for (target, is_canceled) in [(3, false), (3, true), (2, false)] {
        let mut fixture = Fixture::new(18, 2);
        fixture.send_at_interval(&[0], 1, SECOND);
        fixture.run(5 * SECOND);
        fixture.start_node(2);
        let addresses = vec![Simulation::initial_addr(target).to_string()];
        let replay = true;
        fixture.sim.with_serf(2, |serf, now| {
            let operation_id = serf.start(now, Operation::Join { addresses, replay });
            if is_canceled {
                serf.cancel(now, operation_id);
            }
        });
        fixture.run(15 * SECOND);
        fixture.sim.join(0, 2);
        fixture.run(SECOND);
        fixture.send_event(0);
        fixture.assert_all_delivered_after(5 * SECOND);
        assert_eq!(fixture.history.delivered_count(2), 1);
    }
}
