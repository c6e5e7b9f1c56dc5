//! Flow control: senders exceed the default rate limits while all members keep up, and no member or
//! consumer that gets every event at those limits loses one because of it.

mod consumers;
mod shared_rate;

use std::collections::HashMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serfling::internal::cluster::Output;
use serfling::internal::cluster::gossip::Timing;
use serfling::internal::cluster::serf::SerfConfig;
use serfling::internal::model::{
    ClusterEvent, MemberStatus, MemoryBudget, QueryKind, QueryParams, StatValue,
};
use serfling::internal::server::core::NodeEvent;

use super::SECOND;
use super::simulator::Simulation;

const MILLISECOND: Duration = Duration::from_millis(1);
const MIB: usize = 1024 * 1024;
const PAYLOAD_BYTES: usize = 400;
/// About how many such events per second the default limits allow in a cluster of up to five nodes,
/// for all senders together.
const FLOOR_RATE: u64 = 4200;
/// The simulator does not model CPU time, so this stands in for the speed of a sender's hardware.
const EVENTS_PER_MILLISECOND: usize = 40;

/// A cluster whose first nodes send numbered events as fast as they can. Panics if a node skips an
/// event.
struct Flood {
    sim: Simulation,
    /// Indexed by sender.
    sent_counts: Vec<u64>,
    /// The number of the next event, by receiver and sender.
    next_numbers: HashMap<(usize, usize), u64>,
    /// A node that has joined during the flood, until it delivers its first event.
    newcomer: Option<usize>,
}

impl Flood {
    fn new(seed: u64, node_count: usize, sender_count: usize) -> Self {
        Self::with_config(seed, node_count, sender_count, |_, _| {})
    }

    fn with_config(
        seed: u64,
        node_count: usize,
        sender_count: usize,
        configure: impl Fn(usize, &mut SerfConfig),
    ) -> Self {
        let mut sim = Simulation::new(seed);
        for node in 0..node_count {
            let now = sim.now;
            let mut config = sim.default_config(node);
            sim.disks
                .entry(node)
                .or_default()
                .load_into_config(now, &mut config);
            config.gossip.envelope.compress = false;
            configure(node, &mut config);
            sim.spawn_with_config(node, config);
            if node > 0 {
                sim.join(node, 0);
            }
        }
        sim.run(40 * SECOND);
        assert!(sim.is_converged());
        Self {
            sim,
            sent_counts: vec![0; sender_count],
            next_numbers: HashMap::new(),
            newcomer: None,
        }
    }

    /// Floods for `duration`, and returns the events per second of the slowest sender.
    fn run(&mut self, duration: Duration) -> u64 {
        self.run_with(duration, |_| {})
    }

    /// Like [`run`](Self::run), and calls `tick` every millisecond.
    fn run_with(&mut self, duration: Duration, mut tick: impl FnMut(&mut Simulation)) -> u64 {
        let counts_before = self.sent_counts.clone();
        for _ in 0..duration.as_millis() {
            self.offer(EVENTS_PER_MILLISECOND);
            tick(&mut self.sim);
            self.wait(MILLISECOND);
        }
        let counts = self.sent_counts.iter().zip(counts_before);
        let count_min = counts.map(|(count, before)| count - before).min().unwrap();
        count_min * 1000 / duration.as_millis() as u64
    }

    /// Lets each sender submit up to `count` events.
    fn offer(&mut self, count: usize) {
        for (sender, sent_count) in self.sent_counts.iter_mut().enumerate() {
            self.sim.with_serf(sender, |serf, now| {
                let mut payload = [b'a' + sender as u8; PAYLOAD_BYTES];
                for _ in 0..count {
                    payload[..8].copy_from_slice(&sent_count.to_be_bytes());
                    if serf.user_event(now, "flood", &payload, false).is_err() {
                        break;
                    }
                    *sent_count += 1;
                }
            });
        }
    }

    /// Runs without sending, and checks the deliveries.
    fn wait(&mut self, duration: Duration) {
        self.sim.run(duration);
        for node in Vec::from_iter(self.sim.running_nodes()) {
            let process = self.sim.process_mut(node);
            for event in process.app.events.drain(..) {
                match event {
                    NodeEvent::Event(ClusterEvent::User(event)) if event.name() == "flood" => {
                        let (number, rest) = event.payload().split_first_chunk().unwrap();
                        let number = u64::from_be_bytes(*number);
                        let sender = usize::from(rest[0] - b'a');
                        let next = self.next_numbers.entry((node, sender)).or_default();
                        // After a crash, a node repeats the events that its snapshot does not list.
                        let is_repeat = number < *next && process.run_number > 1;
                        // A newcomer may start with the events that were in transit when it joined.
                        if self.newcomer == Some(node) {
                            self.newcomer = None;
                            *next = number.min(*next);
                        }
                        assert!(
                            number == *next || is_repeat,
                            "n{node} got {number} instead of {next}"
                        );
                        *next = number + 1;
                    }
                    NodeEvent::Output(lost @ Output::EventsLost { .. }) => {
                        panic!("n{node}: {lost:?}")
                    }
                    _ => {}
                }
            }
        }
    }

    #[track_caller]
    fn assert_complete(&mut self) {
        self.wait(40 * SECOND);
        for node in self.sim.running_nodes() {
            for (sender, sent_count) in self.sent_counts.iter().enumerate() {
                assert_eq!(
                    self.next_numbers[&(node, sender)],
                    *sent_count,
                    "n{sender} to n{node}"
                );
            }
        }
    }

    fn stat(&self, node: usize, name: &str) -> u64 {
        let mut found = None;
        self.sim
            .serf(node)
            .visit_gossip_stats(&mut |key, value| match value {
                StatValue::Count(count) if key == name => found = Some(count),
                _ => {}
            });
        found.unwrap()
    }

    fn set_delay(&mut self, delay: Duration) {
        self.sim.network.delay_min = delay;
        self.sim.network.delay_max = delay;
    }
}

#[track_caller]
fn assert_fast(rate: u64) {
    assert!(rate > 3 * FLOOR_RATE, "{rate}");
}

#[track_caller]
fn assert_at_floor(rate: u64) {
    assert!(rate.abs_diff(FLOOR_RATE) < FLOOR_RATE / 20, "{rate}");
}

#[test]
#[ignore = "slow"]
fn senders_exceed_the_default_limits_while_all_members_keep_up() {
    for (node_count, sender_count) in [(2, 1), (12, 1), (4, 3)] {
        let mut flood = Flood::new(1, node_count, sender_count);
        flood.set_delay(MILLISECOND);
        flood.run(SECOND / 2);
        assert_fast(flood.run(SECOND / 4));
        flood.assert_complete();
        assert_eq!(flood.stat(0, "large_messages_failed"), 0);
    }
}

#[test]
#[ignore = "slow"]
fn events_below_the_limits_travel_in_packets_before_and_after_a_flood() {
    let mut flood = Flood::new(2, 3, 1);
    flood.set_delay(MILLISECOND);
    for _ in 0..2 {
        let bytes_before = flood.stat(0, "stream_bytes_out");
        for _ in 0..1000 {
            flood.offer(3);
            flood.wait(MILLISECOND);
        }
        let stream_bytes = flood.stat(0, "stream_bytes_out") - bytes_before;
        assert!(stream_bytes < 10_000, "{stream_bytes}");
        assert_fast(flood.run(SECOND / 2));
        flood.wait(SECOND / 2);
    }
}

/// At the default rate, the burst would take 90 ms.
#[test]
#[ignore = "slow"]
fn burst_is_streamed_as_soon_as_it_reaches_a_limit() {
    const EVENT_COUNT: u64 = 500;
    let mut flood = Flood::new(20, 6, 1);
    flood.set_delay(MILLISECOND / 4);
    for _ in 0..20 {
        flood.offer((EVENT_COUNT - flood.sent_counts[0]) as usize);
        flood.wait(MILLISECOND);
    }
    assert_eq!(flood.next_numbers[&(1, 0)], EVENT_COUNT);
}

/// Packets carry about 3,600 events per second to five members, and the load is 3,800.
#[test]
#[ignore = "slow"]
fn load_just_above_the_default_rate_does_not_wait_in_a_queue() {
    let mut flood = Flood::new(21, 6, 1);
    flood.set_delay(MILLISECOND / 4);
    for millis in 0..3000 {
        flood.offer(if millis % 5 == 0 { 3 } else { 4 });
        flood.wait(MILLISECOND);
        let waiting_count = flood.sent_counts[0] - flood.next_numbers[&(1, 0)];
        assert!(waiting_count < 70, "{waiting_count} after {millis} ms");
    }
    assert!(flood.stat(0, "stream_bytes_out") > 1_000_000);
}

/// Streaming would gain little, and leave the following events to TCP's slower repair of losses.
#[test]
#[ignore = "slow"]
fn burst_that_fits_into_the_queue_travels_in_packets() {
    let mut flood = Flood::new(22, 6, 1);
    flood.set_delay(MILLISECOND / 4);
    let bytes_before = flood.stat(0, "stream_bytes_out");
    for _ in 0..15 {
        flood.offer(10);
        flood.wait(MILLISECOND);
    }
    for _ in 0..100 {
        flood.offer(1);
        flood.wait(10 * MILLISECOND);
    }
    let stream_bytes = flood.stat(0, "stream_bytes_out") - bytes_before;
    assert!(stream_bytes < 10_000, "{stream_bytes}");
}

#[test]
#[ignore = "slow"]
fn configured_rate_on_any_member_is_a_ceiling() {
    for strict_node in [0, 2] {
        let mut flood = Flood::with_config(3, 3, 1, |node, config| {
            config.gossip.timing.is_broadcast_rate_strict = node == strict_node;
        });
        flood.run(SECOND);
        assert_at_floor(flood.run(SECOND));
        assert_eq!(flood.stat(0, "events_above_limits"), 0);
    }
}

#[test]
#[ignore = "slow"]
fn queries_keep_to_the_broadcast_rate_during_a_flood() {
    const RATE: usize = 200_000;
    let mut flood = Flood::with_config(4, 2, 1, |_, config| {
        config.gossip.timing.broadcast_rate = RATE
    });
    flood.run(SECOND);
    let mut query = QueryParams::new("load");
    query.payload = Some(vec![0; 800]);
    let mut query_bytes = 0;
    assert_fast(flood.run_with(SECOND, |sim| {
        let result = sim.with_serf(0, |serf, now| {
            serf.send(now, QueryKind::Query, query.clone())
        });
        if result.is_ok() {
            query_bytes += 800;
        }
    }));
    assert!((RATE / 2..RATE).contains(&query_bytes), "{query_bytes}");
}

#[test]
#[ignore = "slow"]
fn unresponsive_member_brings_the_sender_back_to_the_floor() {
    let mut flood = Flood::new(5, 3, 1);
    assert_fast(flood.run(SECOND));
    flood.sim.network.split_off(2);
    flood.run(SECOND / 10);
    assert_at_floor(flood.run(SECOND * 7 / 5));
    flood.sim.network.heal();
    flood.run(3 * SECOND);
    assert_fast(flood.run(SECOND / 2));
    flood.assert_complete();
}

#[test]
#[ignore = "slow"]
fn failed_member_holds_senders_at_the_floor_for_a_while() {
    let mut flood = Flood::new(6, 3, 1);
    flood.sim.kill(2);
    flood.sim.run_until(60 * SECOND, |sim| {
        sim.all_report_status(2, MemberStatus::Failed)
    });
    flood.run(SECOND / 2);
    assert_at_floor(flood.run(SECOND));
    flood.wait(Timing::LAN.gossip_to_the_dead);
    assert_fast(flood.run(SECOND));
}

#[test]
#[ignore = "slow"]
fn member_that_crashes_during_a_flood_catches_up() {
    // The crashes fall into different parts of the snapshot's flush interval.
    for flood_millis in [800, 950, 1100] {
        let mut flood = Flood::new(7, 3, 1);
        assert_fast(flood.run(flood_millis * MILLISECOND));
        flood.sim.kill(2);
        flood.run(SECOND);
        flood.sim.spawn_from_disk(2);
        flood.run(SECOND);
        flood.assert_complete();
    }
}

#[test]
#[ignore = "slow"]
fn member_that_joins_unnoticed_by_the_sender_misses_nothing() {
    let mut flood = Flood::new(8, 3, 1);
    assert_fast(flood.run(SECOND));
    flood.newcomer = Some(3);
    flood.next_numbers.insert((3, 0), flood.sent_counts[0]);
    flood.sim.network.block_link(3, 0);
    flood.sim.spawn(3);
    flood.sim.join(3, 1);
    flood.run(30 * MILLISECOND);
    assert_at_floor(flood.run(SECOND / 2));
    flood.sim.network.heal();
    flood.run(SECOND);
    flood.assert_complete();
}

#[test]
#[ignore = "slow"]
fn slow_distant_or_firewalled_members_lose_nothing() {
    let faults: [fn(&mut Flood); 5] = [
        |flood| flood.sim.network.limit_link(2, 5 * MIB, SECOND / 5),
        |flood| flood.set_delay(10 * MILLISECOND),
        |flood| flood.set_delay(80 * MILLISECOND),
        |flood| flood.sim.network.loss_rate = 0.01,
        |flood| {
            flood.sim.network.block_outbound_tcp(0);
            flood.sim.break_streams(0);
        },
    ];
    for (index, fault) in faults.into_iter().enumerate() {
        println!("fault {index}");
        let mut flood = Flood::new(9, 3, 2);
        flood.run(SECOND / 2);
        assert!(flood.stat(0, "events_above_limits") > 0);
        fault(&mut flood);
        let rate = flood.run(4 * SECOND);
        assert!(2 * rate > FLOOR_RATE * 19 / 20, "{rate}");
        flood.assert_complete();
    }
}

#[test]
#[ignore = "slow"]
fn flood_respects_a_long_snapshot_flush_interval() {
    let mut flood = Flood::with_config(10, 2, 1, |_, config| {
        config.snapshot_flush_interval = 600 * SECOND
    });
    let snapshot_lens = |flood: &Flood| [0, 1].map(|node| flood.sim.disks[&node].snapshot.len());
    let lens_before = snapshot_lens(&flood);
    assert_fast(flood.run(SECOND));
    assert_eq!(snapshot_lens(&flood), lens_before);
}

#[test]
#[ignore = "slow"]
fn syncs_under_packet_loss_carry_little_more_than_the_lost_events() {
    let mut flood = Flood::with_config(11, 3, 3, |_, config| {
        config.gossip.timing.is_broadcast_rate_strict = true
    });
    // The delay and the bandwidth stand in for a busy CPU, on which a larger sync takes longer.
    flood.set_delay(25 * MILLISECOND);
    for node in 0..3 {
        flood.sim.network.limit_link(node, 50 * MIB, SECOND);
    }
    flood.sim.network.loss_rate = 0.01;
    flood.run(3 * SECOND);
    flood.assert_complete();
    let sync_bytes: u64 = (0..3)
        .map(|node| flood.stat(node, "stream_bytes_out"))
        .sum();
    let event_bytes = 2 * flood.sent_counts.iter().sum::<u64>() * PAYLOAD_BYTES as u64;
    assert!(
        sync_bytes < event_bytes / 10,
        "{sync_bytes} of {event_bytes}"
    );
}

/// Floods from up to three senders, with random faults that the event history covers at the rate
/// limits. Returns the number of events above those limits.
fn flood_with_random_faults(seed: u64, is_strict: bool) -> u64 {
    const NODE_COUNT: usize = 5;
    let mut rng = StdRng::seed_from_u64(seed);
    let sender_count = rng.random_range(1..=3);
    let has_small_member = rng.random_bool(0.3);
    let mut flood = Flood::with_config(seed, NODE_COUNT, sender_count, |node, config| {
        config.gossip.timing.is_broadcast_rate_strict = is_strict;
        if has_small_member && node == NODE_COUNT - 1 {
            config.gossip.memory_budget = MemoryBudget::new(64 * MIB);
            config.event_history_bytes_max = config.gossip.memory_budget.event_history_bytes_max();
        }
    });
    for _ in 0..3 {
        flood.set_delay(rng.random_range(MILLISECOND / 5..5 * MILLISECOND));
        flood.run(rng.random_range(SECOND..2 * SECOND));
        let node = rng.random_range(sender_count..NODE_COUNT);
        let duration = rng.random_range(SECOND / 10..SECOND) / sender_count as u32;
        let sim = &mut flood.sim;
        let fault = rng.random_range(0..7);
        println!("seed {seed}, {sender_count} senders: fault {fault} at n{node} for {duration:?}");
        match fault {
            0 => sim.pause(node),
            1 => sim.kill(node),
            2 => sim.network.split_off(node),
            3 => sim.network.block_link(0, node),
            4 => sim.break_streams(node),
            5 => sim.network.loss_rate = 0.01,
            _ => sim.network.stream_reset_rate = 0.01,
        }
        flood.run(duration);
        let sim = &mut flood.sim;
        sim.network.heal();
        sim.network.loss_rate = 0.0;
        sim.network.stream_reset_rate = 0.0;
        match sim.find_process(node) {
            Some(_) => sim.resume(node),
            None => sim.spawn_from_disk(node),
        }
    }
    flood.run(SECOND);
    flood.assert_complete();
    flood.stat(0, "events_above_limits")
}

#[test]
#[ignore = "slow"]
fn floods_with_random_faults_lose_nothing() {
    for seed in 0..4 {
        assert!(flood_with_random_faults(seed, false) > 0);
    }
}

/// Compares more seeds with senders that keep to the rate limits. Run it with
/// `--ignored --nocapture`.
#[test]
#[ignore = "manual: takes minutes"]
fn measure_loss_against_rate_limited_senders() {
    let has_loss = |seed, is_strict| {
        std::panic::catch_unwind(|| flood_with_random_faults(seed, is_strict)).is_err()
    };
    let mut worse_seeds = Vec::new();
    for seed in 4..32 {
        if has_loss(seed, false) && !has_loss(seed, true) {
            worse_seeds.push(seed);
        }
    }
    assert!(worse_seeds.is_empty(), "{worse_seeds:?}");
}
