//! Tests the latency and the cost of events and queries on lossy, broken and metered links.

use serfling::internal::cluster::gossip::Timing;

use super::*;

/// Starts a cluster with the given timing, and runs it until every node has probed every other.
fn cluster_with_timing(rng_seed: u64, node_count: usize, timing: Timing) -> Fixture {
    let probe_cycle = timing.probe_interval * node_count as u32;
    let mut fixture = Fixture::with_config(rng_seed, node_count, move |config| {
        config.gossip.timing = timing.clone();
    });
    fixture.run(2 * probe_cycle);
    fixture
}

/// Sends events from node 1, and returns the latency of each delivery at another node in ascending
/// order. Panics if an event is still missing after `drain_period`.
fn measure_latencies(
    fixture: &mut Fixture,
    event_count: usize,
    interval: Duration,
    drain_period: Duration,
) -> Vec<Duration> {
    let mut names = Vec::new();
    for _ in 0..event_count {
        names.push(fixture.send_event(1));
        fixture.run(interval);
    }
    fixture.assert_all_delivered_after(drain_period);
    let mut latencies = Vec::new();
    for node in fixture.sim.running_nodes().filter(|node| *node != 1) {
        for name in &names {
            let sent_at = fixture.history.delivered_at(1, name).unwrap();
            let delivered_at = fixture.history.delivered_at(node, name).unwrap();
            latencies.push(delivered_at - sent_at);
        }
    }
    latencies.sort();
    latencies
}

fn p99(latencies: &[Duration]) -> Duration {
    latencies[latencies.len() * 99 / 100]
}

/// The simulator repeats a lost SYN after a second, and other segments after 200 ms.
#[test]
#[ignore = "slow"]
fn lost_packets_of_sync_do_not_delay_events() {
    let mut fixture = cluster_with_timing(1, 5, Timing::LAN);
    fixture.sim.network.loss_rate = 0.01;
    let latencies = measure_latencies(&mut fixture, 10_000, MILLISECOND, 5 * SECOND);
    println!("p99 is {:?}", p99(&latencies));
    assert!(p99(&latencies) < 50 * MILLISECOND, "{:?}", p99(&latencies));
}

/// Makes node 0 the hub, and blocks the links between all other nodes.
fn block_links_between_spokes(fixture: &mut Fixture) {
    let node_count = fixture.sim.running_count();
    for spoke in 1..node_count {
        for other in 1..node_count {
            fixture.sim.network.block_link(spoke, other);
        }
    }
}

#[test]
#[ignore = "slow"]
fn events_arrive_when_mesh_becomes_hub_and_spoke() {
    for timing in [Timing::WAN, Timing::METERED] {
        let drain_period = 20 * timing.probe_interval;
        let mut fixture = cluster_with_timing(2, 8, timing);
        block_links_between_spokes(&mut fixture);
        let latencies = measure_latencies(&mut fixture, 240, SECOND / 2, drain_period);
        println!("the longest delay is {:?}", latencies.last());
    }
}

#[test]
#[ignore = "slow"]
fn direct_only_event_is_sent_once_and_last_one_survives_short_outage() {
    let mut fixture = cluster_with_timing(3, 5, Timing::METERED);
    let packets_before = fixture.sim.packets_sent;
    fixture.send_at_interval(&[1], 19, 100 * MILLISECOND);
    fixture.sim.network.split_off(4);
    fixture.send_at_interval(&[1], 1, SECOND);
    fixture.sim.network.heal();
    fixture.assert_all_delivered_after(2 * SECOND);
    // 20 events and two tail loss probes for each of four receivers, and at most one ping with its
    // ack per node.
    let packet_count = fixture.sim.packets_sent - packets_before;
    assert!((88..=98).contains(&packet_count), "{packet_count}");
}

#[test]
#[ignore = "slow"]
fn gossip_resumes_once_broken_path_is_known() {
    let mut fixture = cluster_with_timing(4, 5, Timing::METERED);
    fixture.sim.network.block_link(1, 2);
    fixture.run(10 * Timing::METERED.probe_interval);
    let latencies = measure_latencies(&mut fixture, 10, 10 * SECOND, 5 * SECOND);
    assert!(p99(&latencies) < 2 * SECOND, "{:?}", p99(&latencies));
}

/// Prints the price of `direct_only_events` that `benches/README.md` quotes. Run it with
/// `--ignored --nocapture`.
#[test]
#[ignore = "manual: prints measurements"]
fn measure_price_of_direct_only_events() {
    for (mut timing, direct_only_events) in [
        (Timing::WAN, false),
        (Timing::WAN, true),
        (Timing::METERED, false),
        (Timing::METERED, true),
    ] {
        timing.direct_only_events = direct_only_events;
        let mut after_break = Vec::new();
        let mut under_loss = Vec::new();
        for rng_seed in 0..10 {
            let mut fixture = cluster_with_timing(rng_seed, 5, timing.clone());
            fixture.sim.network.block_link(1, 2);
            after_break.extend(measure_latencies(&mut fixture, 1, SECOND, 600 * SECOND).pop());
            let mut fixture = cluster_with_timing(rng_seed, 5, timing.clone());
            fixture.sim.network.loss_rate = 0.1;
            under_loss.extend(measure_latencies(
                &mut fixture,
                100,
                5 * SECOND,
                600 * SECOND,
            ));
        }
        after_break.sort();
        under_loss.sort();
        println!(
            "probe interval {:?}, direct only: {direct_only_events}; after a path breaks: median {:?}, maximum {:?}; under 10% loss: p99 {:?}",
            timing.probe_interval,
            after_break[5],
            after_break[9],
            p99(&under_loss)
        );
    }
}

#[test]
fn large_query_goes_once_and_only_to_named_members() {
    const PAYLOAD_BYTES: usize = 60_000;
    let mut fixture = Fixture::with_config(5, 5, |config| {
        config.query_bytes_max = 2 * PAYLOAD_BYTES;
        config.gossip.envelope.compress = false;
    });
    for (names, expected_receivers) in [(&["n3"][..], &[3][..]), (&[], &[0, 1, 2, 3, 4])] {
        let mut request = QueryParams::new("config");
        request.payload = Some(vec![0; PAYLOAD_BYTES]);
        request.filter_nodes = names.iter().map(|name| (*name).to_owned()).collect();
        let bytes_before = fixture.sim.bytes_sent;
        fixture.sim.with_serf(0, |serf, now| {
            serf.send(now, QueryKind::Query, request).unwrap()
        });
        fixture.run(3 * SECOND);
        let mut receivers = std::mem::take(&mut fixture.query_receivers);
        receivers.sort_unstable();
        assert_eq!(receivers, expected_receivers);
        let copy_count = (fixture.sim.bytes_sent - bytes_before) as usize / PAYLOAD_BYTES;
        assert_eq!(
            copy_count,
            receivers.iter().filter(|node| **node != 0).count()
        );
    }
}

/// Syncs are compressed only if `broadcast_rate` says that the link is slow.
#[test]
#[ignore = "manual: prints measurements"]
fn measure_catch_up_on_slow_link() {
    const EVENT_COUNT: u64 = 3000;
    for kbit_per_second in [2000, 256] {
        for broadcast_rate in [Timing::LAN.broadcast_rate, Timing::WAN.broadcast_rate] {
            let mut sim = Simulation::new(1);
            for node in 0..2 {
                let mut config = sim.default_config(node);
                config.gossip.timing.broadcast_rate = broadcast_rate;
                config.gossip.envelope.compress = true;
                sim.spawn_with_config(node, config);
            }
            sim.join(1, 0);
            sim.run(10 * SECOND);
            sim.network.split_off(1);
            for id in 0..EVENT_COUNT {
                let random = id.wrapping_mul(0x9e37_79b9_7f4a_7c15);
                let payload = format!(
                    r#"{{"id":{id},"service":"web","host":"node-{}.example.com","status":"healthy","trace":"{random:016x}","metrics":{{"cpu":{},"memory":{},"latency":{}}},"region":"eu-west-1"}}"#,
                    random % 50,
                    random % 101,
                    random % 9973,
                    random % 997
                );
                sim.with_serf(0, |serf, now| {
                    serf.user_event(now, "e", payload.as_bytes(), false)
                })
                .unwrap();
                sim.run(MILLISECOND);
            }
            sim.run(60 * SECOND);
            sim.network.heal();
            sim.network.limit_link(1, kbit_per_second * 125, SECOND / 5);
            let delivered_count = |sim: &Simulation| {
                let events = sim.process(1).app.events.iter();
                events
                    .filter(|event| matches!(event, NodeEvent::Event(ClusterEvent::User(_))))
                    .count() as u64
            };
            sim.run_until(600 * SECOND, Simulation::is_converged);
            let reconnected_at = sim.now;
            sim.run_until(600 * SECOND, |sim| delivered_count(sim) == EVENT_COUNT);
            let elapsed = sim.now - reconnected_at;
            println!("{kbit_per_second} kbit/s, broadcast_rate {broadcast_rate}: {elapsed:.1?}");
        }
    }
}
