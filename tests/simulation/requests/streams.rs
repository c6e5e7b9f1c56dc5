//! Requests and events on persistent TCP connections: reuse, idle close, and recovery from
//! connections that die.

use serfling::internal::cluster::gossip::internals::{EncryptionKey, Keyring};
use serfling::internal::model::KeyOperation;

use super::*;

const LARGE_BYTES: usize = 4000;

fn raise_limits(config: &mut SerfConfig) {
    config.query_response_bytes_max = 8 * 1024;
    config.user_event_bytes_max = 8 * 1024;
}

/// A request for one node, which gets a response of the same size.
fn echo_request(node: usize, payload_len: usize, timeout: Duration) -> QueryParams {
    let mut request = query_for(&[node], Duration::ZERO, 0);
    request.payload = Some(vec![FULL_ECHO_BYTE; payload_len]);
    request.timeout = Some(timeout);
    request
}

/// Starts `count` calls from node 0 to node 1, one per `interval`, and asserts that all of them
/// succeed.
#[track_caller]
fn call_at_intervals(sim: &mut Simulation, payload_len: usize, count: usize, interval: Duration) {
    for _ in 0..count {
        send(sim, 0, echo_request(1, payload_len, 2 * SECOND));
        sim.run(interval);
    }
    run_until_done(sim, count);
    assert_all_ok(sim, count);
}

/// Makes one large call from node 0 to node 1, which must succeed, and returns how long it took.
#[track_caller]
fn time_call(sim: &mut Simulation) -> Duration {
    let started_at = sim.now;
    call_in_series(sim, 0, &echo_request(1, LARGE_BYTES, 30 * SECOND), 1);
    assert_all_ok(sim, 1);
    sim.now - started_at
}

fn total(sim: &Simulation, name: &str) -> u64 {
    sim.running_nodes().map(|node| stat(sim, node, name)).sum()
}

#[test]
fn busy_peers_keep_one_connection_each_until_they_are_idle() {
    for delay in [MILLISECOND, 30 * MILLISECOND] {
        let mut sim = cluster(1, 2, |config| {
            raise_limits(config);
            config.gossip.timing.push_pull_interval = 3600 * SECOND;
        });
        sim.network.delay_min = delay;
        sim.network.delay_max = delay;
        let accepted_before = sim.accepted_stream_count;
        call_at_intervals(&mut sim, LARGE_BYTES, 1200, SECOND / 600);
        call_at_intervals(&mut sim, LARGE_BYTES, 20, 3 * SECOND);
        assert_eq!(sim.accepted_stream_count - accepted_before, 2);
        sim.run(20 * SECOND);
        assert_eq!(
            (sim.stream_endpoint_count(), total(&sim, "streams_failed")),
            (0, 0)
        );
    }
}

#[test]
fn small_calls_share_a_connection_while_udp_is_blocked() {
    let mut sim = cluster(2, 2, |_| {});
    sim.network.block_udp(1);
    sim.run(15 * SECOND);
    let accepted_before = sim.accepted_stream_count;
    call_at_intervals(&mut sim, 100, 1800, SECOND / 600);
    // Each probe takes a connection too.
    assert!(sim.accepted_stream_count - accepted_before < 12);
}

#[test]
fn large_calls_succeed_despite_loss_and_resets() {
    let mut sim = cluster(3, 2, raise_limits);
    sim.network.loss_rate = 0.02;
    sim.network.stream_reset_rate = 0.005;
    for _ in 0..500 {
        send(&mut sim, 0, echo_request(1, LARGE_BYTES, 20 * SECOND));
        sim.run(10 * MILLISECOND);
    }
    run_until_done(&mut sim, 500);
    assert_all_ok(&mut sim, 500);
}

#[test]
fn no_message_is_lost_when_it_races_with_the_idle_close() {
    let mut sim = cluster(4, 2, raise_limits);
    for offset_millis in 0..30 {
        assert!(time_call(&mut sim) < 50 * MILLISECOND);
        sim.run(Timing::LAN.stream_timeout + (offset_millis * MILLISECOND) - 20 * MILLISECOND);
    }
    assert!(
        total(&sim, "streams_failed") > 0,
        "no write has crossed a close"
    );
}

#[test]
fn silently_dead_connections_delay_only_the_first_call() {
    let mut sim = cluster(5, 2, raise_limits);
    time_call(&mut sim);
    sim.break_streams(1);
    // The request and the response each wait for one user timeout.
    assert!(time_call(&mut sim) < 4100 * MILLISECOND);
    assert!(time_call(&mut sim) < 50 * MILLISECOND);
    sim.run(60 * SECOND);
    assert!(sim.shared.deliveries.is_empty());
    assert_eq!(sim.stream_endpoint_count(), 0);
}

#[test]
fn call_after_a_partition_waits_at_most_for_the_user_timeout() {
    for partition_secs in [1, 3, 30] {
        let mut sim = cluster(6, 2, raise_limits);
        time_call(&mut sim);
        for _ in 0..20 {
            send(&mut sim, 0, echo_request(1, LARGE_BYTES, SECOND));
            sim.run(MILLISECOND);
        }
        sim.network.split_off(1);
        sim.run(partition_secs * SECOND);
        sim.network.heal();
        let is_alive = |sim: &Simulation, node, name| {
            sim.serf(node).member(name).unwrap().status() == MemberStatus::Alive
        };
        while !is_alive(&sim, 0, "n1") || !is_alive(&sim, 1, "n0") {
            sim.run(10 * MILLISECOND);
        }
        sim.shared = Records::default();
        // The connections of a member that was declared failed are closed already.
        if partition_secs < 30 {
            assert!(time_call(&mut sim) < 2 * SECOND, "{partition_secs}");
        }
        assert!(time_call(&mut sim) < 50 * MILLISECOND, "{partition_secs}");
    }
}

#[test]
fn call_after_a_restart_does_not_wait_for_the_old_connection() {
    for is_power_loss in [false, true] {
        let mut sim = cluster(7, 2, raise_limits);
        time_call(&mut sim);
        sim.run(SECOND);
        if is_power_loss {
            sim.network.split_off(1);
        }
        sim.kill(1);
        sim.network.heal();
        spawn(&mut sim, 1, 0, raise_limits);
        sim.run(SECOND);
        assert!(time_call(&mut sim) < 50 * MILLISECOND, "{is_power_loss}");
    }
}

#[test]
fn connection_outlives_a_key_rotation() {
    let [old_key, new_key] = [1, 2].map(|byte| EncryptionKey::new(&[byte; 32]).unwrap());
    let mut sim = cluster(8, 2, |config| {
        raise_limits(config);
        config.gossip.envelope.keyring = Some(Keyring::new(old_key.clone()));
    });
    for operation in [
        KeyOperation::Install(new_key.to_base64()),
        KeyOperation::Use(new_key.to_base64()),
        KeyOperation::Remove(old_key.to_base64()),
    ] {
        sim.with_serf(0, |serf, now| serf.start(now, Operation::Key(operation)));
        call_at_intervals(&mut sim, LARGE_BYTES, 50, 20 * MILLISECOND);
    }
    let expected = Keyring::new(new_key);
    assert_eq!(sim.serf(1).gossip().keyring(), Some(&expected));
    assert_eq!(total(&sim, "streams_failed"), 0);
}

#[test]
fn more_busy_peers_than_inbound_streams_lose_nothing() {
    let budget = MemoryBudget::new(8 * MIB);
    let sender_count = budget.inbound_streams_max() + 8;
    let mut sim = cluster(9, sender_count + 1, |config| {
        if config.name == "n0" {
            config.gossip.memory_budget = budget;
        }
    });
    for sender in (1..=sender_count).cycle().take(5 * sender_count) {
        // The timeout leaves no time for a second copy of the request.
        let mut request = query_for(&[0], Duration::ZERO, LARGE_BYTES);
        request.timeout = Some(SECOND / 2);
        send(&mut sim, sender, request);
        sim.run(5 * MILLISECOND);
    }
    run_until_done(&mut sim, 5 * sender_count);
    assert_all_ok(&mut sim, 5 * sender_count);
    assert_eq!(stat(&sim, 0, "streams_refused"), 0);
    spawn(&mut sim, sender_count + 1, 0, |_| {});
    sim.run(SECOND / 10);
    assert_eq!(sim.serf(sender_count + 1).member_count(), sender_count + 2);
}

#[test]
fn stopping_node_waits_until_its_large_events_have_arrived() {
    let mut sim = cluster(10, 2, raise_limits);
    time_call(&mut sim);
    for _ in 0..20 {
        let payload = &[0; LARGE_BYTES];
        sim.with_serf(0, |serf, now| serf.user_event(now, "e", payload, false))
            .unwrap();
    }
    sim.with_serf(0, Serf::shutdown);
    let deadline = sim.now + SECOND;
    while sim.serf(0).has_queued_events() {
        sim.step(deadline).expect("the events were not flushed");
    }
    assert_eq!(stat(&sim, 1, "event_time"), stat(&sim, 0, "event_time"));
}

#[test]
fn busy_dead_connection_times_out_without_the_user_timeout() {
    let mut sim = cluster(11, 2, raise_limits);
    sim.network.supports_user_timeout = false;
    time_call(&mut sim);
    sim.break_streams(1);
    let mut request = query_for(&[1], Duration::ZERO, LARGE_BYTES);
    request.timeout = Some(15 * SECOND);
    for _ in 0..30 {
        send(&mut sim, 0, request.clone());
        sim.run(SECOND);
    }
    assert_all_ok(&mut sim, 30);
}

#[test]
fn large_requests_and_responses_cross_a_slow_link_once() {
    const CALL_COUNT: usize = 16;
    // Requests queue up on the link in the first case. In the second, all handlers respond at the
    // same time.
    for is_synchronized in [false, true] {
        let mut sim = cluster(12, 2, raise_limits);
        sim.network.limit_link(1, 16_000, SECOND);
        let bytes_before = total(&sim, "stream_bytes_out");
        for remaining_count in (0..CALL_COUNT).rev() {
            let mut request = echo_request(1, LARGE_BYTES, 12 * SECOND);
            if is_synchronized {
                request.name = (250 * remaining_count).to_string();
            }
            send(&mut sim, 0, request);
        }
        run_until_done(&mut sim, CALL_COUNT);
        assert_all_ok(&mut sim, CALL_COUNT);
        let sent_bytes = (total(&sim, "stream_bytes_out") - bytes_before) as usize;
        let payload_bytes = 2 * CALL_COUNT * LARGE_BYTES;
        assert!(sent_bytes < payload_bytes * 11 / 10, "{sent_bytes}");
    }
}

#[test]
fn dead_members_do_not_delay_calls_to_a_healthy_one() {
    let mut sim = cluster(13, 10, |config| {
        raise_limits(config);
        config.gossip.memory_budget = MemoryBudget::new(8 * MIB);
    });
    for node in 2..10 {
        sim.network.split_off(node);
    }
    for _ in 0..40 {
        let payload = &[0; LARGE_BYTES];
        sim.with_serf(0, |serf, now| serf.user_event(now, "e", payload, false))
            .unwrap();
        sim.run(200 * MILLISECOND);
        assert!(time_call(&mut sim) < 50 * MILLISECOND);
    }
}
