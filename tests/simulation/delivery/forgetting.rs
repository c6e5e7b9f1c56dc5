//! Tests guarantee 5 of `docs/guarantees.md` where a restart or a failure could erase what a node
//! knew: the node runs or reports every event that it is owed, and reports no other.

use serfling::internal::cluster::gossip::Timing;

use super::*;

/// Longer than a node waits before it skips a gap, unless a member is unreachable.
const SKIP_WAIT: Duration = Duration::from_secs(70);

impl Fixture {
    fn restart_and_rejoin(&mut self, node: usize) {
        self.stop_node(node);
        self.start_node(node);
        self.run(3 * SECOND);
    }

    fn crash_and_rejoin(&mut self, node: usize) {
        self.run(SECOND);
        self.kill_node(node, self.sim.now - SECOND);
        self.history.record_crash(node);
        self.start_node(node);
        self.run(3 * SECOND);
    }

    fn block_all_tcp(&mut self) {
        for node in Vec::from_iter(self.sim.running_nodes()) {
            self.sim.network.block_outbound_tcp(node);
        }
    }

    /// Sends an event that reaches no other node.
    fn send_lost_event(&mut self, node: usize) -> String {
        self.sim.network.split_off(node);
        let name = self.send_event(node);
        self.run(2 * SECOND);
        self.sim.network.reattach(node);
        name
    }

    fn run_until_gap_opens(&mut self, node: usize) {
        let deadline = self.sim.now + 10 * SECOND;
        while self.counter_value(node, "event_gaps") == 0 {
            assert!(self.sim.now < deadline, "n{node} has no gap");
            self.run(100 * MILLISECOND);
        }
    }

    /// Lets `node` rule out that `member` returns.
    fn force_leave(&mut self, node: usize, member: usize) {
        let operation = Operation::ForceLeave {
            node: format!("n{member}"),
            prune: false,
        };
        self.sim
            .with_serf(node, |serf, now| serf.start(now, operation));
    }

    fn lost_count(&self, node: usize) -> u64 {
        self.counter_value(node, "events_lost")
    }
}

/// Returns a cluster in which the nodes 1 and 2 hold the last event of node 0 behind a gap. TCP is
/// blocked.
fn cluster_with_held_event(earlier_event_count: usize) -> Fixture {
    let mut fixture = Fixture::new(60, 3);
    fixture.send_at_interval(&[0], earlier_event_count, SECOND);
    fixture.block_all_tcp();
    fixture.send_lost_event(0);
    fixture.send_at_interval(&[0], 1, 5 * MILLISECOND);
    fixture
}

#[test]
fn members_that_restart_with_a_gap_report_its_events() {
    for earlier_event_count in [0, 1] {
        for restart in [Fixture::restart_and_rejoin, Fixture::crash_and_rejoin] {
            let mut fixture = cluster_with_held_event(earlier_event_count);
            fixture.destroy_node(0);
            fixture.sim.network.heal();
            // Gossip must have ended, or it would bring the held event again.
            fixture.run(5 * SECOND);
            restart(&mut fixture, 1);
            restart(&mut fixture, 2);
            fixture.run(20 * SECOND);
            fixture.force_leave(1, 0);
            fixture.run(SKIP_WAIT);
            assert_eq!([1, 2].map(|node| fixture.lost_count(node)), [2, 2]);

            fixture.restart_and_rejoin(1);
            fixture.run(SKIP_WAIT);
            assert_eq!(fixture.lost_count(1), 0, "a second report");
        }
    }
}

/// Only the first event has the name of the sender, which failed before the restart.
#[test]
fn restored_gap_waits_for_a_failed_member() {
    for earlier_event_count in [0, 1] {
        let mut fixture = cluster_with_held_event(earlier_event_count);
        fixture.sim.network.heal();
        fixture.sim.network.split_off(0);
        fixture.run(20 * SECOND);
        fixture.restart_and_rejoin(1);
        fixture.run(2 * SKIP_WAIT);
        fixture.sim.network.heal();
        fixture.assert_all_delivered_after(SKIP_WAIT);
    }
}

#[test]
fn event_that_only_an_ack_has_revealed_is_reported() {
    for earlier_event_count in [0, 1] {
        let mut fixture = Fixture::new(61, 2);
        fixture.send_at_interval(&[0], earlier_event_count, SECOND);
        fixture.block_all_tcp();
        fixture.send_lost_event(0);
        fixture.run_until_gap_opens(1);
        fixture.destroy_node(0);
        fixture.sim.network.heal();
        fixture.run(20 * SECOND);
        fixture.force_leave(1, 0);
        fixture.run(SKIP_WAIT);
        assert_eq!(fixture.lost_count(1), 1);
        assert_eq!(fixture.counter_value(1, "event_gaps"), 0);
    }
}

/// The sender is gone, and node 3 keeps responding without the event. Node 1 has it.
#[test]
fn event_that_an_ack_has_revealed_waits_for_the_member_that_has_it() {
    let mut fixture = Fixture::new(62, 4);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.block_all_tcp();
    fixture.sim.network.split_off(1);
    fixture.send_lost_event(0);
    fixture.destroy_node(0);
    fixture.sim.network.reattach(1);
    fixture.run_until_gap_opens(2);
    fixture.sim.network.heal();
    fixture.sim.network.split_off(1);
    fixture.run(20 * SECOND);
    fixture.force_leave(2, 0);
    fixture.run(2 * SKIP_WAIT);
    fixture.sim.network.heal();
    fixture.assert_all_delivered_after(SKIP_WAIT);
    assert_eq!(fixture.history.delivered_count(2), 2);
}

/// Node 1 has run the event as a Serf agent, and its sender stops before a sync could show that.
#[test]
fn ack_with_an_event_below_the_floor_opens_no_gap() {
    let mut fixture = Fixture::new(63, 2);
    fixture.send_at_interval(&[0], 1, SECOND);
    restart_with_event_clock(&mut fixture, 1, 5);
    fixture.run(SECOND);
    fixture.block_all_tcp();
    fixture.run(3 * SECOND);
    assert!(fixture.sim.is_converged());
    assert_eq!(fixture.counter_value(1, "event_gaps"), 0);
}

#[test]
fn renamed_node_reports_the_saved_events_once() {
    let mut fixture = Fixture::new(64, 1);
    let snapshot = "#owner: old-name\n#unreported-loss: 3\n\
        #unhandled: 1 0  ZGVwbG95 \n#unhandled: 2 0  ZGVwbG95 \n";
    fixture.sim.disks.entry(1).or_default().snapshot = snapshot.into();
    fixture.start_node(1);
    fixture.run(SECOND);
    assert_eq!(fixture.lost_count(1), 5);
    assert_eq!(fixture.history.totals.reported_lost_count, 5);

    fixture.crash_and_rejoin(1);
    assert_eq!(fixture.lost_count(1), 0);
}

/// Replaces node 1 by a node with another name, which gets the events for that address until the
/// others detect the failure.
fn cluster_with_reused_address(earlier_event_count: usize) -> Fixture {
    let mut fixture = Fixture::new(65, 2);
    fixture.send_at_interval(&[0], earlier_event_count, SECOND);
    fixture.destroy_node(1);
    let addr = Simulation::initial_addr(1);
    fixture.configure = Box::new(move |config| {
        if config.name == "n1" {
            *config = SerfConfig::new("n9", addr);
        }
    });
    fixture.start_node(1);
    fixture.send_at_interval(&[0], 1, 300 * MILLISECOND);
    fixture
}

#[test]
fn new_node_at_the_address_of_a_dead_member_runs_no_event_from_before_its_join() {
    for earlier_event_count in [0, 1] {
        let mut fixture = cluster_with_reused_address(earlier_event_count);
        fixture.send_at_interval(&[0], 25, 2 * SECOND);
        assert_eq!(fixture.sim.serf(1).member_count(), 1);
        fixture.sim.join(1, 0);
        fixture.run(SECOND);
        fixture.send_at_interval(&[0], 1, SKIP_WAIT);
        assert_eq!(fixture.history.delivered_count(1), 1);
        assert_eq!(fixture.lost_count(1), 0);
    }
}

#[test]
fn new_seed_at_the_address_of_a_dead_member_drops_the_events_of_the_old_cluster() {
    for delay in [Duration::ZERO, 50 * SECOND] {
        let mut fixture = cluster_with_reused_address(20);
        fixture.destroy_node(0);
        fixture.run(delay);
        fixture.start_node(2);
        fixture.sim.join(2, 1);
        fixture.run(SKIP_WAIT);
        assert_eq!(fixture.history.delivered_count(1), 0);
        assert_eq!(fixture.lost_count(1), 0);
    }
}

/// The next probe would take half a minute to tell the seed that it is a member.
#[test]
fn seed_that_restarts_without_a_snapshot_runs_an_event_before_the_next_probe() {
    for earlier_event_count in [0, 1] {
        let configure = |config: &mut SerfConfig| config.gossip.timing = Timing::METERED;
        let mut fixture = Fixture::with_config(66, 2, configure);
        // Its gossip must have ended before the restart.
        fixture.send_at_interval(&[1], earlier_event_count, 30 * SECOND);
        fixture.destroy_node(0);
        fixture.run(SECOND);
        fixture.start_node(0);
        fixture.run(3 * SECOND);
        assert_eq!(fixture.sim.serf(0).member_count(), 1);
        fixture.send_at_interval(&[1], 1, SECOND);
        assert_eq!(fixture.history.delivered_count(0), 1);
    }
}

/// Joins node 2 to node 0, and blocks TCP before the first sync.
fn join_without_sync(fixture: &mut Fixture) {
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    while fixture.sim.status(2, 0).is_none() {
        let deadline = fixture.sim.now + SECOND;
        fixture.sim.step(deadline);
    }
    fixture.block_all_tcp();
    fixture.sim.network.split_off(2);
    fixture.run(SECOND);
    fixture.sim.network.reattach(2);
}

/// Node 1 sends behind a partition, and node 0 takes the clock past that event. Node 2 restarts.
fn restart_new_member_during_partition(fixture: &mut Fixture, restart: fn(&mut Fixture, usize)) {
    fixture.sim.network.split_off(1);
    let name = fixture.send_event(1);
    fixture.send_at_interval(&[0], 3, SECOND);
    fixture.run(SECOND);
    assert_eq!(fixture.history.delivered_count(2), 3);
    restart(fixture, 2);
    fixture.sim.network.heal();
    fixture.run(SKIP_WAIT);
    assert!(fixture.history.delivered_at(2, &name).is_some());
    assert_eq!(fixture.history.delivered_count(2), 4);
    assert_eq!(fixture.history.totals.reported_lost_count, 0);
}

#[test]
fn new_member_that_restarts_before_its_first_sync_gets_an_event_from_across_a_partition() {
    for restart in [Fixture::restart_and_rejoin, Fixture::crash_and_rejoin] {
        let mut fixture = Fixture::new(68, 2);
        fixture.send_at_interval(&[1], 1, 15 * SECOND);
        join_without_sync(&mut fixture);
        restart_new_member_during_partition(&mut fixture, restart);
    }
}

/// The clock of node 1 has fallen behind before the join, so only the age of its event tells that
/// node 2 is owed it.
#[test]
fn new_member_that_restarts_before_its_first_sync_gets_an_event_below_the_clock_of_its_join() {
    let mut fixture = Fixture::new(69, 2);
    fixture.sim.network.split_off(1);
    fixture.send_at_interval(&[0], 5, 3 * SECOND);
    join_without_sync(&mut fixture);
    fixture.run(2 * SECOND);
    let name = fixture.send_event(1);
    fixture.run(10 * SECOND);
    fixture.restart_and_rejoin(2);
    fixture.sim.network.heal();
    fixture.run(SKIP_WAIT);
    assert!(fixture.history.delivered_at(2, &name).is_some());
    assert_eq!(fixture.history.delivered_count(2), 1);
}

/// The partition lasts, so node 2 misses all ten events. Five of them are below its join floor.
#[test]
fn checker_excuses_only_events_below_the_join_floor_and_only_after_a_crash() {
    let restarts = [Fixture::restart_and_rejoin, Fixture::crash_and_rejoin];
    for (restart, owed_count) in restarts.into_iter().zip([10, 5]) {
        let mut fixture = Fixture::new(69, 2);
        fixture.send_at_interval(&[1], 1, SECOND);
        fixture.sim.network.split_off(1);
        fixture.send_at_interval(&[0], 5, 3 * SECOND);
        join_without_sync(&mut fixture);
        // Otherwise, the checker would describe what nodes 0 and 1 miss from each other.
        fixture.stop_node(0);
        fixture.send_at_interval(&[1], 10, MILLISECOND);
        restart(&mut fixture, 2);
        let loss = fixture.history.find_unreported_loss().unwrap();
        let expected = format!("lost: n2 is missing {owed_count} events from n1 ");
        assert!(loss.starts_with(&expected), "{loss}");
    }
}

#[test]
fn new_member_that_restarts_while_it_asks_for_past_runs_gets_an_event_from_across_a_partition() {
    for restart in [Fixture::restart_and_rejoin, Fixture::crash_and_rejoin] {
        let mut fixture = Fixture::new(70, 2);
        fixture.send_at_interval(&[1], 1, SECOND);
        for node in 0..2 {
            fixture.stop_node(node);
        }
        fixture.start_node(2);
        fixture.run(SECOND);
        for node in 0..2 {
            fixture.start_node(node);
            fixture.sim.join(node, 2);
        }
        fixture.run(2 * SECOND);
        assert_eq!(fixture.counter_value(2, "event_gaps"), 1);
        restart_new_member_during_partition(&mut fixture, restart);
    }
}

#[test]
fn new_seed_reports_an_event_that_a_rolling_restart_has_lost_only_if_it_was_running() {
    for restart in [Fixture::restart_and_rejoin, Fixture::crash_and_rejoin] {
        for (was_running, lost_count) in [(true, 1), (false, 0)] {
            let mut fixture = Fixture::new(71, 2);
            if was_running {
                fixture.start_node(2);
                fixture.run(2 * SECOND);
            }
            fixture.send_at_interval(&[0], 1, 2 * SECOND);
            if !was_running {
                fixture.start_node(2);
            }
            for node in [0, 1, 0, 1] {
                restart(&mut fixture, node);
            }
            fixture.sim.join(0, 2);
            fixture.run(SKIP_WAIT);
            assert_eq!(fixture.lost_count(2), lost_count);
        }
    }
}

/// No member keeps the ages in memory. The uptime dates the event only within one boot.
#[test]
fn new_seed_reports_an_event_that_a_restart_of_all_agents_has_lost_only_if_it_was_running() {
    for (was_running, next_boot_id, lost_count) in
        [(true, "a", 1), (false, "a", 0), (false, "b", 0)]
    {
        let mut fixture = Fixture::with_config(72, 2, |config| config.boot_id = Some("a".into()));
        if was_running {
            fixture.start_node(2);
            fixture.run(2 * SECOND);
        }
        fixture.send_at_interval(&[0], 1, 2 * SECOND);
        for node in 0..2 {
            fixture.stop_node(node);
        }
        fixture.run(SECOND);
        if !was_running {
            fixture.start_node(2);
        }
        fixture.run(60 * SECOND);
        fixture.configure = Box::new(move |config| config.boot_id = Some(next_boot_id.into()));
        for node in 0..2 {
            fixture.start_node(node);
        }
        fixture.sim.join(0, 2);
        fixture.run(SKIP_WAIT);
        assert_eq!(fixture.lost_count(2), lost_count);
    }
}

#[test]
fn new_member_with_replay_reports_no_past_run_after_an_early_restart() {
    let mut fixture = Fixture::new(73, 1);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.restart_and_rejoin(0);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.configure = Box::new(|config| config.replay = true);
    fixture.start_node(1);
    fixture.history.allow_replay(1);
    fixture.sim.join(1, 0);
    fixture.run(3 * SECOND);
    assert_eq!(fixture.counter_value(1, "event_gaps"), 1);
    fixture.restart_and_rejoin(1);
    fixture.run(SKIP_WAIT);
    assert_eq!(fixture.lost_count(1), 0);
}

/// Node 1 has seen no departure, and first hears of the event from node 2, which has joined since.
#[test]
fn member_that_was_paused_reports_an_event_that_a_new_member_takes_for_stale() {
    let mut fixture = Fixture::new(74, 2);
    fixture.sim.network.split_off(1);
    fixture.sim.pause(1);
    fixture.send_event(0);
    fixture.crash_and_rejoin(0);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    fixture.run(SECOND);
    fixture.sim.network.heal();
    fixture.sim.resume(1);
    fixture.run(SKIP_WAIT);
    assert_eq!([1, 2].map(|node| fixture.lost_count(node)), [1, 0]);
}

/// Node 2 gets a late rumor and an ack about events from before its join.
#[test]
fn new_member_that_restarts_before_its_first_sync_reports_no_stale_event() {
    let mut fixture = Fixture::new(75, 2);
    fixture.send_at_interval(&[1], 1, 3 * SECOND);
    fixture.sim.attacker_node = Some(0);
    fixture.send_at_interval(&[1], 1, 5 * MILLISECOND);
    fixture.sim.attacker_node = None;
    fixture.run(3 * SECOND);
    join_without_sync(&mut fixture);
    for (from, packet) in std::mem::take(&mut fixture.sim.captured_packets) {
        fixture
            .sim
            .inject_packet(2, Simulation::initial_addr(from), packet);
    }
    fixture.run(3 * SECOND);
    assert_eq!(fixture.counter_value(2, "event_gaps"), 1);
    fixture.restart_and_rejoin(2);
    fixture.sim.network.heal();
    fixture.assert_all_delivered_after(SKIP_WAIT);
    assert_eq!(fixture.history.delivered_count(2), 0);
}
