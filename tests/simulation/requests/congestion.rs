//! Floods of requests with default settings, where only the congestion window paces them.

use super::*;

/// 10 Mbit/s.
const LINK_BYTES_PER_SECOND: usize = 1_250_000;

/// Keeps `count` calls from node 0 open for `duration`, spread over the other nodes. Returns how
/// many have succeeded.
fn flood(sim: &mut Simulation, count: usize, payload_len: usize, duration: Duration) -> usize {
    let ends_at = sim.now + duration;
    let target_count = sim.running_count() - 1;
    let mut sent_count = 0;
    while sim.now < ends_at {
        let numbers = sent_count..sim.shared.done_count + count;
        sent_count = numbers.end;
        sim.with_serf(0, |serf, now| {
            for number in numbers {
                let request = query_for(&[1 + number % target_count], Duration::ZERO, payload_len);
                serf.send(now, QueryKind::Request, request).unwrap();
            }
        });
        sim.run(MILLISECOND);
    }
    let results = sim.shared.results.values().flatten();
    results
        .filter(|(_, status)| *status == OutcomeStatus::Ok)
        .count()
}

#[test]
fn default_broadcast_rate_does_not_limit_requests() {
    const DURATION: Duration = Duration::from_millis(80);
    let mut sim = cluster(20, 2, |_| {});
    let bytes = flood(&mut sim, 256, 900, DURATION) * 900;
    let rate = bytes as f64 / DURATION.as_secs_f64();
    assert!(rate > 2.0 * Timing::LAN.broadcast_rate as f64, "{rate}");
}

/// Floods `target_count` members over a slow link whose queue holds `buffer`. TCP is blocked, so
/// that the failure detector cannot bypass the link. Returns how often a member was suspected.
fn flood_slow_link(target_count: usize, buffer: Duration) -> u64 {
    const SECONDS: usize = 15;
    let mut sim = cluster(21, 1 + target_count, |_| {});
    sim.network.limit_link(0, LINK_BYTES_PER_SECOND, buffer);
    for node in 0..=target_count {
        sim.network.block_outbound_tcp(node);
    }
    let payload_bytes = 900 * flood(&mut sim, 2000, 900, SECONDS as u32 * SECOND);
    let share = payload_bytes as f64 / (SECONDS * LINK_BYTES_PER_SECOND) as f64;
    sim.run(5 * SECOND);
    let suspicion_count: u64 = (0..=target_count)
        .map(|node| stat(&sim, node, "refuted"))
        .sum();
    println!(
        "{target_count} targets, {buffer:?}: {share:.2} of the link, {suspicion_count} suspicions"
    );
    assert!(share >= 0.75, "{share}");
    assert_eq!(sim.shared.failure_count, 0);
    suspicion_count
}

#[test]
#[ignore = "slow"]
fn flood_fills_a_slow_link_with_a_small_buffer() {
    flood_slow_link(1, 20 * MILLISECOND);
    flood_slow_link(8, 50 * MILLISECOND);
}

#[test]
#[ignore = "slow"]
fn flood_fills_a_slow_link_with_a_bloated_buffer() {
    for target_count in [1, 8] {
        assert_eq!(flood_slow_link(target_count, 1200 * MILLISECOND), 0);
    }
}

#[test]
fn slow_handlers_on_a_long_path_get_a_large_window() {
    const CALL_COUNT: usize = 200;
    let mut sim = cluster(22, 2, |_| {});
    sim.network.delay_min = 140 * MILLISECOND;
    sim.network.delay_max = 150 * MILLISECOND;
    let mut request = query_for(&[1], SECOND, 64);
    request.timeout = Some(60 * SECOND);
    for round_time_max in [4 * SECOND, 3 * SECOND, 2 * SECOND] {
        let started_at = sim.now;
        for _ in 0..CALL_COUNT {
            send(&mut sim, 0, request.clone());
        }
        run_until_done(&mut sim, CALL_COUNT);
        assert_all_ok(&mut sim, CALL_COUNT);
        assert!(
            sim.now - started_at < round_time_max,
            "{:?}",
            sim.now - started_at
        );
    }
}
