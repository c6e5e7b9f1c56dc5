//! Senders share the event history, and so share the rate at which they may fill it. A sender that
//! takes little of that rate must not pay for the others.

use super::*;

/// Returns a cluster in which no sender gets credit.
fn flood_without_credit(node_count: usize, sender_count: usize) -> Flood {
    Flood::with_config(30, node_count, sender_count, |_, config| {
        config.gossip.timing.is_broadcast_rate_strict = true;
    })
}

impl Flood {
    /// Sends up to `count` events that are not part of the flood. Returns how many were accepted.
    fn offer_other(&mut self, node: usize, count: usize) -> usize {
        self.sim.with_serf(node, |serf, now| {
            for accepted_count in 0..count {
                let result = serf.user_event(now, "other", &[0; PAYLOAD_BYTES], false);
                if result.is_err() {
                    return accepted_count;
                }
            }
            count
        })
    }

    /// Sends `count` other events while the flood continues. Returns how long they have waited.
    fn time_other(&mut self, node: usize, count: usize) -> Duration {
        let started_at = self.sim.now;
        let mut accepted_count = self.offer_other(node, count);
        while accepted_count < count {
            self.run(MILLISECOND);
            accepted_count += self.offer_other(node, count - accepted_count);
        }
        self.sim.now - started_at
    }

    /// Fills the event history with the events of past runs of a node that is not a sender.
    fn fill_history_from(&mut self, node: usize) {
        for _ in 0..20 {
            for _ in 0..5 {
                assert_eq!(self.offer_other(node, 100), 100);
                self.wait(SECOND / 5);
            }
            self.wait(SECOND);
            self.sim.kill(node);
            self.sim.spawn_from_disk(node);
            self.wait(3 * SECOND);
        }
    }
}

#[test]
#[ignore = "slow"]
fn senders_without_credit_get_equal_parts_of_the_rate() {
    for sender_count in [1, 2, 3, 5, 12] {
        let mut flood = flood_without_credit(sender_count.max(2), sender_count);
        flood.run(SECOND);
        assert_at_floor(flood.run(SECOND) * sender_count as u64);
    }
}

#[test]
#[ignore = "slow"]
fn sender_that_starts_during_a_flood_gets_half_of_the_rate() {
    let mut flood = flood_without_credit(3, 1);
    flood.run(SECOND);
    flood.sent_counts.push(0);
    flood.run(SECOND);
    assert_at_floor(flood.run(SECOND) * 2);
}

/// Real TCP cannot carry a flood over a distant and lossy path. Whatever is still in a connection
/// when its sender returns to packets must be fetched before it leaves the history.
#[test]
#[ignore = "slow"]
fn several_senders_leave_a_stalled_connection_as_soon_as_one_sender() {
    for sender_count in [1, 4] {
        let mut flood = Flood::new(33, 5, sender_count);
        flood.set_delay(MILLISECOND);
        flood.run(SECOND / 2);
        assert!(flood.stat(0, "events_above_limits") > 0);
        flood.sim.network.split_off(4);
        flood.run(300 * MILLISECOND);
        let bytes_before = flood.stat(0, "stream_bytes_out");
        flood.run(100 * MILLISECOND);
        let stream_bytes = flood.stat(0, "stream_bytes_out") - bytes_before;
        assert!(stream_bytes < 10_000, "{sender_count}: {stream_bytes}");
    }
}

/// Five senders with a full history are at the boundary that "Flow control" in
/// `docs/guarantee-limits.md` describes, and lose a few events with about one seed in 30.
#[test]
#[ignore = "slow"]
fn distant_senders_lose_nothing_at_one_percent_of_packet_loss() {
    for (sender_count, has_past) in [(3, false), (3, true), (5, false)] {
        let mut flood = Flood::new(31, sender_count + 1, sender_count);
        if has_past {
            flood.fill_history_from(sender_count);
        }
        flood.set_delay(15 * MILLISECOND);
        flood.sim.network.loss_rate = 0.01;
        flood.run(5 * SECOND);
        flood.assert_complete();
    }
}

#[test]
#[ignore = "slow"]
fn burst_does_not_pay_for_a_past_flood_or_for_light_senders() {
    let mut flood = flood_without_credit(5, 3);
    flood.run(SECOND);
    for _ in 0..20 {
        flood.offer(1);
        flood.wait(SECOND / 20);
    }
    // This is almost an eighth of the history, at a pace that `broadcast_rate` allows.
    assert_eq!(flood.offer_other(4, 200), 200);
    for _ in 0..8 {
        flood.wait(25 * MILLISECOND);
        assert_eq!(flood.offer_other(4, 100), 100);
    }
    assert_eq!(flood.stat(4, "throttled_by_event_history"), 0);
}

#[test]
#[ignore = "slow"]
fn quiet_sender_does_not_wait_beside_a_flood() {
    const QUIET_NODE: usize = 4;
    // The nodes from this index on have the smallest memory budget.
    for (node_count, first_small_node) in [(5, 0), (5, QUIET_NODE), (100, 0), (100, QUIET_NODE)] {
        let mut flood = Flood::with_config(32, node_count, 3, |node, config| {
            // A small node refuses some of the concurrent joins, and a seed is tried again.
            config.gossip.seeds = vec!["host-0:7946".into()];
            if node >= first_small_node {
                config.gossip.memory_budget = MemoryBudget::MIN;
                config.event_history_bytes_max = MemoryBudget::MIN.event_history_bytes_max();
            }
        });
        flood.set_delay(MILLISECOND);
        for _ in 0..8 {
            flood.run(SECOND / 4);
            let wait = flood.time_other(QUIET_NODE, 5);
            assert_eq!(wait, Duration::ZERO, "{node_count} nodes");
        }
    }
}
