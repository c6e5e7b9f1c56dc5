//! What the `metered` and `fast` profiles promise, in encrypted clusters.
//!
//! `cargo test --profile simulation --test simulation profiles -- --ignored --nocapture` prints the figures of
//! `docs/small-hosts.md`.

use std::time::Duration;

use serfling::cluster::Cluster;
use serfling::gossip::{Key, Keyring, Timing};
use serfling::model::{Event, MemberEventKind, MemberStatus};
use serfling::node::NodeEvent;
use serfling::rpc;

use crate::world::{Owner, World};
use crate::{SECOND, heard};

const HOUR: Duration = Duration::from_secs(3600);
/// IPv4 and UDP headers.
const PACKET_OVERHEAD: u64 = 28;
/// The headers of a short TCP connection: twelve segments of 52 bytes, and the options of the handshake.
const STREAM_OVERHEAD: u64 = 640;

fn cluster(seed: u64, count: usize, timing: &Timing) -> World {
    let mut world = World::new(seed);
    world.network.encrypted = true;
    for node in 0..count {
        let mut config = world.config(node);
        config.gossip.timing = timing.clone();
        config.gossip.envelope.keyring = Some(Keyring::new(Key::new(&[1; 32]).unwrap()));
        config.coordinates = *timing != Timing::METERED;
        world.spawn_with(node, config, rpc::Config::default(), Owner::config());
        if node > 0 {
            world.join(node, 0);
        }
        world.run(SECOND / 10);
    }
    world.run_until(120 * SECOND, World::converged);
    world.run(30 * SECOND);
    world
}

/// Megabytes that each node sends and receives in 30 days, including IP headers, extrapolated from `time`.
fn monthly_megabytes(world: &mut World, time: Duration) -> f64 {
    let sent = |world: &World| {
        world.bytes + PACKET_OVERHEAD * world.packets + STREAM_OVERHEAD * world.accepted
    };
    let before = sent(world);
    world.run(time);
    let per_node = 2.0 * (sent(world) - before) as f64 / world.count() as f64;
    per_node * (720 * HOUR).div_duration_f64(time) / 1e6
}

fn send_events(world: &mut World, count: usize) {
    for number in 0..count {
        world.with(0, |serf, now| {
            let payload = format!("{number:0100}");
            serf.user_event(now, "deploy", payload.as_bytes(), false)
                .unwrap();
        });
        world.run(SECOND / 10);
    }
    world.run(60 * SECOND);
}

/// The time from the crash of a node until all others have declared it failed.
fn detection_time(seed: u64, count: usize, timing: &Timing) -> Duration {
    let mut world = cluster(seed, count, timing);
    world.run(timing.probe_interval.mul_f64(seed as f64 * 0.37 % 5.0));
    world.kill(1);
    world.run_until(HOUR, |world| world.all_believe(1, MemberStatus::Failed))
}

/// How many failures of live members node 0 reports during `time`.
fn false_failures(count: usize, timing: &Timing, loss: f64, time: Duration) -> usize {
    let mut world = cluster(1, count, timing);
    world.network.loss = loss;
    world.run(time);
    let failed = world.node(0).told.iter().map(|told| match told {
        NodeEvent::Event(Event::Member(event)) if event.kind == MemberEventKind::Failed => {
            event.members.len()
        }
        _ => 0,
    });
    failed.sum()
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn metered_cluster_stays_below_50_mb_a_month_after_events() {
    for count in [5, 20] {
        let mut world = cluster(1, count, &Timing::METERED);
        send_events(&mut world, 512);
        let megabytes = monthly_megabytes(&mut world, 6 * HOUR);
        assert!(megabytes < 50.0, "{count} nodes: {megabytes} MB");
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn metered_cluster_delivers_events_immediately() {
    let mut world = cluster(1, 20, &Timing::METERED);
    world.with(3, |serf, now| {
        serf.user_event(now, "deploy", b"", false).unwrap()
    });
    world.run(SECOND / 20);
    assert_eq!(heard(&mut world, "deploy"), [1; 20]);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn crash_is_detected_within_the_time_of_the_profile() {
    for (timing, limit) in [(Timing::METERED, 240 * SECOND), (Timing::FAST, SECOND)] {
        for (seed, count) in [(1, 2), (2, 5), (3, 5), (4, 20)] {
            let time = detection_time(seed, count, &timing);
            assert!(time < limit, "{count} nodes: {time:?}");
        }
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn fast_cluster_reports_no_failure_at_5_percent_loss() {
    assert_eq!(false_failures(5, &Timing::FAST, 0.05, 120 * SECOND), 0);
}

#[test]
#[ignore = "manual: prints measurements"]
fn traffic_and_detection_figures() {
    for (name, timing) in [
        ("lan", Timing::LAN),
        ("wan", Timing::WAN),
        ("metered", Timing::METERED),
        ("fast", Timing::FAST),
    ] {
        for count in [5, 20] {
            let mut world = cluster(1, count, &timing);
            let time = 20 * timing.push_pull_interval;
            let idle = monthly_megabytes(&mut world, time);
            send_events(&mut world, 512);
            let later = monthly_megabytes(&mut world, time);
            let mut times: Vec<_> = (0..50)
                .map(|seed| detection_time(seed, count, &timing))
                .collect();
            times.sort();
            println!(
                "{name}, {count} nodes: {idle:.0} MB a month, {later:.0} MB after 512 events; crash detected after {:.2?} (median), {:.2?} (worst of 50)",
                times[25], times[49]
            );
        }
    }
}

#[test]
#[ignore = "manual: prints measurements"]
fn false_positive_figures() {
    for loss in [0.05, 0.1, 0.2, 0.3] {
        let counts = [Timing::FAST, Timing::LAN, Timing::METERED]
            .map(|timing| false_failures(10, &timing, loss, HOUR / 6));
        println!(
            "10 nodes, loss {loss}: false failures in ten minutes for fast, lan and metered: {counts:?}"
        );
    }
}
