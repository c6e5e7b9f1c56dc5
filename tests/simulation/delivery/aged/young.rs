//! Tests that an old cluster tells a young sender from a forgotten one: it gets the events of the
//! former, and never runs those of the latter again.

use std::cell::Cell;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

/// What else happens while a young group merges into an old cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Complication {
    None,
    OldMemberIsDown,
    OldMembersRestart,
    YoungMemberRestartsBefore,
    YoungMemberRestartsAfter,
    SenderLeavesBefore,
}

impl Fixture {
    /// A restarted node has no cutoff, so it gets the past of a cluster that it merges with.
    fn restart_node(&mut self, node: usize) {
        self.stop_node(node);
        self.start_node(node);
        self.history.allow_replay(node);
    }

    fn sync_count(&self) -> u64 {
        let mut sync_count = 0;
        for node in self.sim.running_nodes() {
            sync_count += self.counter_value(node, "event_syncs");
        }
        sync_count
    }

    #[track_caller]
    fn assert_syncs_have_ended(&mut self) {
        let sync_count = self.sync_count();
        self.run(40 * SECOND);
        assert_eq!(self.sync_count(), sync_count, "endless syncs");
    }

    /// Starts the nodes 3 to `last_node`, which join each other and send events.
    fn start_young_group(&mut self, rng: &mut StdRng, last_node: usize) -> Vec<usize> {
        let mut young_nodes = vec![3];
        self.start_node(3);
        for node in 4..=last_node {
            self.start_node(node);
            self.sim.join(node, rng.random_range(3..node));
            young_nodes.push(node);
            self.send_at_interval(&young_nodes, rng.random_range(1..4), 50 * MILLISECOND);
        }
        young_nodes
    }
}

/// Returns three nodes with a floor: a low or a high one from Serf, or one from forgotten senders.
fn old_cluster(rng_seed: u64) -> Fixture {
    let mut fixture = Fixture::with_config(rng_seed, 3, move |config| {
        shrink_sender_table(config);
        if rng_seed % 2 == 1 {
            enable_encryption(config);
        }
    });
    if let Some(ltime) = [5, 5000].get(rng_seed as usize % 3) {
        for node in 0..3 {
            restart_with_event_clock(&mut fixture, node, *ltime);
        }
    } else {
        fixture.run_past_senders(SENDER_CAPACITY + 10, 1);
    }
    fixture.run(80 * SECOND);
    fixture
}

/// Lets a few new nodes meet and send events, and only then join an old cluster. The nodes restart
/// afterward, and forget those senders. Returns the number of events that were reported as lost.
fn merge_young_group(rng_seed: u64, complication: Complication) -> u64 {
    let mut rng = StdRng::seed_from_u64(rng_seed);
    let mut fixture = old_cluster(rng_seed);
    if rng.random() {
        fixture.sim.network.loss_rate = 0.05;
    }
    let down_nodes: &[usize] = match complication {
        Complication::OldMemberIsDown => &[2],
        Complication::OldMembersRestart => &[0, 1, 2],
        _ => &[],
    };
    for &node in down_nodes {
        fixture.stop_node(node);
    }
    let last_node = rng.random_range(4..7);
    let mut young_nodes = fixture.start_young_group(&mut rng, last_node);
    fixture.run(rng.random_range(3..30) * SECOND);
    match complication {
        Complication::OldMembersRestart => {
            for &node in down_nodes {
                fixture.start_node(node);
            }
        }
        Complication::YoungMemberRestartsBefore => fixture.restart_node(4),
        Complication::SenderLeavesBefore => {
            fixture.leave(4);
            fixture.destroy_node(4);
            young_nodes.retain(|node| *node != 4);
        }
        _ => {}
    }

    let young_node = young_nodes[rng.random_range(0..young_nodes.len())];
    let old_node = rng.random_range(0..2);
    if rng.random() {
        fixture.sim.join(young_node, old_node);
    } else {
        fixture.sim.join(old_node, young_node);
    }
    let mut busy_nodes = Vec::new();
    for node in young_nodes.into_iter().chain([0]) {
        if rng.random() {
            busy_nodes.push(node);
        }
    }
    fixture.send_at_interval(&busy_nodes, 20, rng.random_range(1..50) * MILLISECOND);
    if complication == Complication::YoungMemberRestartsAfter {
        let has_merged = |sim: &Simulation| sim.status(young_node, 0).is_some();
        fixture.sim.run_until(60 * SECOND, has_merged);
        fixture.restart_node(young_node);
    }
    fixture.run(30 * SECOND);
    if complication == Complication::OldMemberIsDown {
        fixture.start_node(2);
    }
    fixture.sim.network.loss_rate = 0.0;
    fixture.run(120 * SECOND);
    assert_eq!(fixture.history.find_unreported_loss(), None, "{rng_seed}");
    fixture.assert_syncs_have_ended();

    let lost_count = std::mem::take(&mut fixture.history.totals.reported_lost_count);
    fixture.restart_node(young_node);
    fixture.restart_node(1);
    fixture.run(5 * SECOND);
    fixture.run_past_senders(SENDER_CAPACITY + 10, 1);
    fixture.assert_all_delivered_after(40 * SECOND);
    fixture.assert_syncs_have_ended();
    lost_count
}

#[test]
#[ignore = "slow"]
fn old_cluster_gets_the_events_of_a_young_group() {
    for rng_seed in 0..24 {
        assert_eq!(merge_young_group(rng_seed, Complication::None), 0);
    }
}

#[test]
#[ignore = "slow"]
fn old_members_that_were_down_get_the_events_of_a_young_group() {
    for rng_seed in 0..2 {
        assert_eq!(
            merge_young_group(rng_seed, Complication::OldMemberIsDown),
            0
        );
        assert_eq!(
            merge_young_group(rng_seed, Complication::OldMembersRestart),
            0
        );
    }
}

#[test]
#[ignore = "slow"]
fn old_cluster_gets_or_reports_the_events_of_a_young_sender_that_has_stopped() {
    for rng_seed in 0..3 {
        merge_young_group(rng_seed, Complication::SenderLeavesBefore);
        merge_young_group(rng_seed, Complication::YoungMemberRestartsBefore);
        merge_young_group(rng_seed, Complication::YoungMemberRestartsAfter);
    }
}

/// Node 2 does not count its downtime, so its floor seems more recent than the events.
#[test]
#[ignore = "slow"]
fn restarted_member_that_meets_a_young_group_first_does_not_affect_the_others() {
    let mut fixture = Fixture::new(1, 3);
    for node in 0..3 {
        restart_with_event_clock(&mut fixture, node, 5000);
    }
    fixture.run(2 * SECOND);
    fixture.stop_node(2);
    fixture.start_young_group(&mut StdRng::seed_from_u64(1), 4);
    fixture.run(6 * SECOND);
    fixture.start_node(2);
    fixture.sim.join(3, 2);
    fixture.run(60 * SECOND);
    for node in 0..2 {
        assert_eq!(fixture.history.delivered_count(node), fixture.sent_count);
    }
    assert_eq!(fixture.history.find_unreported_loss(), None);
}

/// The nodes 3 and 4 have a low floor, and so record no start times.
#[test]
#[ignore = "slow"]
fn events_of_a_group_with_an_older_floor_are_reported_as_lost() {
    let mut fixture = Fixture::new(1, 3);
    for node in 3..5 {
        fixture.start_node(node);
    }
    fixture.sim.join(4, 3);
    fixture.run(3 * SECOND);
    for (node, ltime) in [(3, 5), (4, 5), (0, 5000), (1, 5000), (2, 5000)] {
        restart_with_event_clock(&mut fixture, node, ltime);
        fixture.run(3 * SECOND);
    }
    fixture.send_at_interval(&[3], 2, SECOND);
    fixture.sim.join(3, 0);
    fixture.run(60 * SECOND);
    for node in 0..3 {
        assert_eq!(fixture.history.reported_lost_count(node, 3), 2);
    }
}

/// Node 7 starts from the snapshot of a Serf agent that has seen all events.
#[test]
#[ignore = "slow"]
fn agent_that_is_upgraded_after_a_merge_reports_no_loss() {
    let mut fixture = Fixture::new(1, 3);
    for node in 0..3 {
        restart_with_event_clock(&mut fixture, node, 5000);
    }
    fixture.run(10 * SECOND);
    fixture.send_at_interval(&[0], 1, SECOND);
    fixture.start_young_group(&mut StdRng::seed_from_u64(1), 4);
    fixture.sim.join(3, 0);
    fixture.assert_all_delivered_after(10 * SECOND);

    let mut snapshot = "event-clock: 5001\n".to_owned();
    for node in [0, 7] {
        snapshot += &format!("alive: n{node} {}\n", Simulation::initial_addr(node));
    }
    fixture.sim.disks.entry(7).or_default().snapshot = snapshot.into_bytes();
    fixture.start_node(7);
    fixture.assert_all_delivered_after(90 * SECOND);
    assert!(fixture.sim.is_converged());
    assert_eq!(fixture.history.delivered_count(7), 0);
}

/// Node 2 has run the first five events as a Serf agent. Node 0 has restarted since, and so dates
/// them later than the upgrade.
#[test]
#[ignore = "slow"]
fn restored_cursor_does_not_look_young_to_an_upgraded_member() {
    let mut fixture = Fixture::new(1, 3);
    fixture.send_at_interval(&[1], 5, SECOND);
    restart_with_event_clock(&mut fixture, 2, 6);
    fixture.run(70 * SECOND);
    fixture.restart_node(0);
    fixture.run(2 * SECOND);
    fixture.stop_node(2);
    let name = fixture.send_event(1);
    fixture.run(15 * SECOND);
    fixture.restart_node(1);
    fixture.start_node(2);
    fixture.run(5 * SECOND);
    assert!(fixture.history.delivered_at(2, &name).is_some());
    fixture.assert_all_delivered_after(60 * SECOND);
}

/// The old members first hear of the event from node 4, which has only its restored cursor.
#[test]
#[ignore = "slow"]
fn restored_cursor_does_not_hide_the_event_of_a_young_sender_that_still_runs() {
    let mut fixture = old_cluster(0);
    fixture.start_node(3);
    fixture.start_node(4);
    fixture.sim.join(4, 3);
    fixture.run(3 * SECOND);
    let name = fixture.send_event(3);
    // These events take the group's clock past the floor.
    fixture.send_at_interval(&[4], 10, 100 * MILLISECOND);
    fixture.restart_node(4);
    fixture.run(3 * SECOND);
    fixture.send_at_interval(&[3], 1, 3 * SECOND);
    fixture.sim.network.split_off(3);
    fixture.sim.join(4, 0);
    fixture.run(100 * MILLISECOND);
    fixture.sim.network.heal();
    fixture.run(60 * SECOND);
    for node in 0..3 {
        assert!(
            fixture.history.delivered_at(node, &name).is_some(),
            "n{node}"
        );
    }
}

/// The nodes 3 and 4 cannot know that the event is old, but the others must not take their word.
#[test]
#[ignore = "slow"]
fn event_that_is_replayed_to_a_young_group_does_not_run_again_in_the_old_cluster() {
    let mut fixture = Fixture::with_config(12, 3, |config| {
        shrink_sender_table(config);
        enable_encryption(config);
    });
    fixture.sim.attacker_node = Some(1);
    fixture.send_at_interval(&[2], 1, 5 * MILLISECOND);
    fixture.sim.attacker_node = None;
    fixture.run(5 * SECOND);
    fixture.run_past_senders(SENDER_CAPACITY + 10, 1);
    for node in [3, 4] {
        fixture.start_node(node);
        fixture.history.allow_replay(node);
    }
    fixture.sim.join(4, 3);
    fixture.run(3 * SECOND);
    for (from, packet) in std::mem::take(&mut fixture.sim.captured_packets) {
        let from = Simulation::initial_addr(from);
        fixture.sim.inject_packet(3, from, packet);
    }
    fixture.run(SECOND);
    assert_eq!(fixture.history.delivered_count(3), 1);
    fixture.sim.join(3, 0);
    fixture.run(120 * SECOND);
    assert_eq!(fixture.history.delivered_count(0), SENDER_CAPACITY + 11);
    fixture.assert_syncs_have_ended();
}

thread_local! {
    /// How far the clock of node 2 has jumped ahead of the simulation's.
    static SENDER_LEAD: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// The same for all other nodes.
    static CLUSTER_LEAD: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Returns a new cluster in which node 2 has sent events, and has recorded its start time.
fn cluster_with_adjustable_clocks() -> Fixture {
    SENDER_LEAD.set(Duration::ZERO);
    CLUSTER_LEAD.set(Duration::ZERO);
    let mut fixture = Fixture::with_config(1, 3, |config| {
        shrink_sender_table(config);
        if config.name == "n2" {
            config.suspended_time = Some(|| SENDER_LEAD.get());
        } else {
            config.suspended_time = Some(|| CLUSTER_LEAD.get());
        }
    });
    fixture.send_at_interval(&[2], 3, SECOND);
    fixture
}

impl Fixture {
    /// Runs just enough senders that the nodes 0 and 1 forget node 2, whether it is up or not.
    pub(super) fn forget_first_sender(&mut self) {
        for _ in 0..SENDER_CAPACITY {
            self.start_node(JOB_NODE);
            self.sim.join(JOB_NODE, 0);
            self.send_burst(JOB_NODE, 1);
            self.run(10 * MILLISECOND);
            self.destroy_node(JOB_NODE);
        }
        self.run(15 * SECOND);
        for node in 0..2 {
            self.assert_has_forgotten(node, "n2");
        }
    }

    /// Asserts that a node's floor has taken the place of its cursor for `sender`.
    fn assert_has_forgotten(&self, node: usize, sender: &str) {
        let mut config = self.sim.default_config(node);
        self.sim.disks[&node].load_into_config(self.sim.now, &mut config);
        let snapshot = config.snapshot.unwrap();
        assert!(
            snapshot.state().event_floor > Some(0),
            "n{node} has no floor"
        );
        for (_, cursor) in snapshot.state().cursors() {
            assert_ne!(&*cursor.sender, sender, "n{node} has a cursor");
        }
    }

    /// Restarts the nodes 0 and 1, which drops their tombstones.
    fn restart_receivers(&mut self) {
        for node in 0..2 {
            self.restart_node(node);
        }
        self.run(5 * SECOND);
    }

    /// Lets node 2 rejoin. The history checker panics if that causes a duplicate.
    fn rejoin_first_sender(&mut self) {
        self.sim.network.heal();
        self.sim.join(2, 0);
        self.run(200 * SECOND);
        assert!(self.sim.is_converged());
        self.assert_syncs_have_ended();
    }
}

#[test]
#[ignore = "slow"]
fn sender_whose_clock_stands_still_while_it_is_forgotten_causes_no_duplicate() {
    let mut fixture = cluster_with_adjustable_clocks();
    fixture.sim.network.split_off(2);
    fixture.forget_first_sender();
    CLUSTER_LEAD.set(3600 * SECOND);
    fixture.rejoin_first_sender();
}

#[test]
#[ignore = "slow"]
fn sender_whose_clock_stands_still_after_it_was_forgotten_causes_no_duplicate() {
    let mut fixture = cluster_with_adjustable_clocks();
    fixture.forget_first_sender();
    fixture.run(30 * SECOND);
    fixture.restart_receivers();
    fixture.sim.network.split_off(2);
    CLUSTER_LEAD.set(3600 * SECOND);
    fixture.rejoin_first_sender();
}

#[test]
#[ignore = "slow"]
fn sender_that_is_suspended_for_a_day_with_a_slow_clock_causes_no_duplicate_and_no_report() {
    let mut fixture = cluster_with_adjustable_clocks();
    fixture.sim.network.split_off(2);
    fixture.forget_first_sender();
    fixture.restart_receivers();
    CLUSTER_LEAD.set(86_400 * SECOND);
    SENDER_LEAD.set(86_400 * SECOND * 99 / 100);
    fixture.rejoin_first_sender();
    assert_eq!(fixture.counter_value(0, "events_lost"), 0);
}

#[test]
#[ignore = "slow"]
fn sender_that_is_paused_while_it_is_forgotten_causes_no_duplicate_and_no_report() {
    let mut fixture = cluster_with_adjustable_clocks();
    fixture.sim.pause(2);
    fixture.forget_first_sender();
    fixture.restart_receivers();
    fixture.run(600 * SECOND);
    fixture.sim.resume(2);
    fixture.rejoin_first_sender();
    assert_eq!(fixture.counter_value(0, "events_lost"), 0);
}

/// Starts the nodes 3 and 4, which reach only each other, and lets node 3 send an event.
fn send_before_joining(fixture: &mut Fixture) {
    fixture.start_node(3);
    fixture.start_node(4);
    fixture.sim.join(4, 3);
    fixture.run(3 * SECOND);
    fixture.send_at_interval(&[3], 1, 3 * SECOND);
}

/// Merges the groups, and checks that each old member runs or reports the event once.
#[track_caller]
fn assert_merge_settles_young_event(fixture: &mut Fixture) {
    let name = format!("e{}", fixture.sent_count);
    fixture.sim.join(3, 0);
    fixture.run(120 * SECOND);
    for node in 0..3 {
        let run_count = u64::from(fixture.history.delivered_at(node, &name).is_some());
        let lost_count = fixture.history.reported_lost_count(node, 3);
        assert_eq!(run_count + lost_count, 1, "n{node}");
    }
    fixture.assert_syncs_have_ended();
}

/// The old members cannot count their downtime, so their floors seem more recent than the event.
#[test]
#[ignore = "slow"]
fn old_cluster_that_was_down_for_long_reports_the_event_of_a_young_sender() {
    for rng_seed in 0..6 {
        let mut fixture = old_cluster(rng_seed);
        for node in 0..3 {
            fixture.stop_node(node);
        }
        send_before_joining(&mut fixture);
        fixture.run(600 * SECOND);
        for node in 0..3 {
            fixture.start_node(node);
        }
        assert_merge_settles_young_event(&mut fixture);
    }
}

#[test]
#[ignore = "slow"]
fn old_cluster_reports_the_event_of_a_young_group_that_has_restarted() {
    for rng_seed in 0..6 {
        let mut fixture = old_cluster(rng_seed);
        send_before_joining(&mut fixture);
        for node in [3, 4, 3] {
            fixture.restart_node(node);
            fixture.run(3 * SECOND);
        }
        assert_merge_settles_young_event(&mut fixture);
    }
}

/// Node 2 has never seen a floor, like a young sender. It returns through node 5, which it has
/// never met, and which has adopted the floor.
#[test]
#[ignore = "slow"]
fn member_that_is_down_while_its_cluster_grows_old_causes_no_report() {
    let mut fixture = Fixture::with_config(13, 3, shrink_sender_table);
    fixture.send_at_interval(&[1], 1, 3 * SECOND);
    fixture.stop_node(2);
    // Node 1 stays active, so the first forgotten origin is one that node 2 does not know.
    fixture.run_past_senders(SENDER_CAPACITY / 2, 1);
    fixture.send_at_interval(&[1], 1, SECOND);
    fixture.run_past_senders(2 * SENDER_CAPACITY, 1);
    fixture.start_node(5);
    fixture.sim.join(5, 0);
    fixture.run(5 * SECOND);
    for node in [0, 1, 5] {
        fixture.restart_node(node);
        fixture.run(3 * SECOND);
    }
    fixture.sim.network.split_off(2);
    fixture.sim.network.make_bridge(5);
    fixture.start_node(2);
    fixture.sim.join(2, 5);
    fixture.run(3 * SECOND);
    fixture.sim.network.heal();
    fixture.run(120 * SECOND);
    assert_eq!(
        [0, 1, 5].map(|node| fixture.counter_value(node, "events_lost")),
        [0; 3]
    );
}

/// Node 0 has no floor, but has seen that of node 1, which came from Serf. Node 2 gets the cursors
/// of the past from node 0, and only then meets node 1.
#[test]
#[ignore = "slow"]
fn new_member_of_a_migrated_cluster_causes_no_report() {
    let mut fixture = Fixture::new(14, 2);
    fixture.send_at_interval(&[0], 3, SECOND);
    fixture.stop_node(1);
    // A snapshot of format 2 does not say that the node is young.
    fixture.stop_node(0);
    let disk = fixture.sim.disks.entry(0).or_default();
    let content = String::from_utf8(disk.snapshot.clone()).unwrap();
    disk.snapshot = content.replace("#lineage", "#unknown").into_bytes();
    fixture.start_node(0);
    let snapshot = format!(
        "event-clock: 5\nalive: n0 {}\nalive: n1 {}\n",
        Simulation::initial_addr(0),
        Simulation::initial_addr(1)
    );
    fixture.sim.disks.entry(1).or_default().snapshot = snapshot.into_bytes();
    fixture.start_node(1);
    fixture.run(40 * SECOND);
    fixture.sim.network.split_off(1);
    fixture.start_node(2);
    fixture.sim.join(2, 0);
    fixture.run(3 * SECOND);
    fixture.sim.network.heal();
    fixture.run(120 * SECOND);
    assert_eq!(fixture.counter_value(1, "events_lost"), 0);
}

/// The uptime of their hosts shows the old members that their floors are older than the event.
#[test]
#[ignore = "slow"]
fn old_cluster_that_was_down_without_a_reboot_gets_the_event_of_a_young_sender() {
    let mut fixture = Fixture::with_config(15, 3, |config| config.boot_id = Some("a".into()));
    for node in 0..3 {
        restart_with_event_clock(&mut fixture, node, 5000);
    }
    fixture.run(20 * SECOND);
    for node in 0..3 {
        fixture.stop_node(node);
    }
    send_before_joining(&mut fixture);
    fixture.run(600 * SECOND);
    for node in 0..3 {
        fixture.start_node(node);
    }
    assert_merge_settles_young_event(&mut fixture);
    assert_eq!(fixture.history.totals.reported_lost_count, 0);
}

/// The first events of node 1 stay below every floor, although its origin is not forgotten.
#[test]
#[ignore = "slow"]
fn members_that_forget_their_first_senders_stop_syncing() {
    let mut fixture = Fixture::with_config(16, 3, shrink_sender_table);
    for _ in 0..3 {
        fixture.send_at_interval(&[1], 1, SECOND);
        fixture.run_past_senders(SENDER_CAPACITY / 2, 1);
    }
    fixture.assert_syncs_have_ended();
}
