//! Floods of requests with default settings, where only the congestion window paces them.

use super::*;

/// 10 Mbit/s.
const LINK_BYTES_PER_SECOND: usize = 1_250_000;

/// Keeps `count` calls from node 0 open for `duration`, spread over the other nodes. Returns how many have succeeded.
fn flood(sim: &mut Simulation, count: usize, payload_len: usize, duration: Duration) -> usize {
    let (ends_at, target_count) = (sim.now + duration, sim.running_count() - 1);
    let mut sent_count = 0;
    while sim.now < ends_at {
        let numbers = sent_count..sim.shared.done_count + count;
        sent_count = numbers.end;
        sim.with_serf(0, |serf, now| {
            for number in numbers {
                let request = query_for(&[1 + number % target_count], Duration::ZERO, payload_len);
                serf.request(now, request).unwrap();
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
    const DURATION: Duration = Duration::from_millis(50);
    let mut sim = cluster(20, 2, |_| {});
    let bytes = flood(&mut sim, 256, 900, DURATION) * 900;
    let rate = bytes as f64 / DURATION.as_secs_f64();
    assert!(rate > 2.0 * Timing::LAN.broadcast_rate as f64, "{rate}");
}

#[test]
fn experiment() {
    let env =
        |name: &str, default: usize| std::env::var(name).map_or(default, |v| v.parse().unwrap());
    let (targets, buffer, len, secs) = (env("T", 1), env("B", 50), env("L", 900), env("S", 8));
    let mut sim = cluster(21, targets + 1, |_| {});
    sim.network
        .limit_link(0, LINK_BYTES_PER_SECOND, buffer as u32 * MILLISECOND);
    (0..=targets).for_each(|node| sim.network.block_outbound_tcp(node));
    let bytes = sim.bytes_sent;
    let ok = flood(&mut sim, env("N", 2000), len, secs as u32 * SECOND);
    let link = (secs * LINK_BYTES_PER_SECOND) as f64;
    println!(
        "RESULT T={targets} B={buffer} L={len} goodput={:.2} offered={:.2} ok={ok} bad={} failures={} refuted={}",
        (ok * len) as f64 / link,
        (sim.bytes_sent - bytes) as f64 / link,
        sim.shared.done_count - ok,
        sim.shared.failure_count,
        (0..=targets).map(|n| stat(&sim, n, "refuted")).sum::<u64>()
    );
}
