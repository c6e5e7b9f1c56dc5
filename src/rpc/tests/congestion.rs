//! Slow subscribers: limits, dropped records and backpressure.

use super::*;
use crate::sessions::{GatherBuffer, Overflow};

fn scene(outbox_bytes_max: usize, overflow: Overflow) -> Scene {
    let config = Config {
        outbox_bytes_max,
        overflow,
        ..Config::default()
    };
    Scene::with(config, lone_config("n1"))
}

fn subscriber(scene: &mut Scene) -> SessionId {
    let id = scene.client();
    assert_eq!(scene.ask(id, "stream", 1, json!({"Type": "user"})), "");
    id
}

fn event(seq: u64) -> Vec<u8> {
    let body = json!({"Name": "e", "Payload": vec![0; 400], "Coalesce": false});
    request("event", seq, body)
}

#[test]
#[ignore = "slow"]
fn stalled_subscriber_delays_others_only_briefly() {
    let mut scene = scene(256 * 1024, Overflow::Drop);
    let (stalled, reader, publisher) = (
        subscriber(&mut scene),
        subscriber(&mut scene),
        scene.client(),
    );
    let mut received = 0;
    let mut waited = Duration::ZERO;
    for seq in 0..2_500 {
        scene.send(publisher, &event(seq));
        received += scene.values(reader).len() / 2;
        while scene.values(publisher).is_empty() {
            // The publisher waits until the subscriber counts as stalled.
            scene.wait(Duration::from_millis(50));
            waited += Duration::from_millis(50);
            received += scene.values(reader).len() / 2;
        }
    }
    received += scene.values(reader).len() / 2;
    assert_eq!(received, 2_500, "the active reader loses nothing");
    assert!(waited <= Duration::from_secs(1), "{waited:?}");
    assert!(scene.node.connections().pending_bytes(stalled) <= 256 * 1024);
    let counters = scene.node.sessions().figures();
    let kept = scene.values(stalled).len() as u64 / 2;
    assert_eq!(kept + counters.dropped, 2_500, "every drop is counted");
}

#[test]
#[ignore = "slow"]
fn a_subscriber_that_keeps_reading_loses_nothing() {
    let mut scene = scene(128 * 1024, Overflow::Drop);
    let (slow, publisher) = (subscriber(&mut scene), scene.client());
    let burst: Vec<u8> = (0..5_000).flat_map(event).collect();
    let mut sent = &burst[..];
    let (mut received, mut answered) = (Vec::new(), 0);
    let (mut rounds, mut gathered) = (0, GatherBuffer::default());
    while answered < 5_000 {
        rounds += 1;
        assert!(rounds < 25_000);
        if scene.node.connections().wants_read(publisher) && !sent.is_empty() {
            let (chunk, rest) = sent.split_at(sent.len().min(16 * 1024));
            scene.send(publisher, chunk);
            sent = rest;
        }
        answered += scene.values(publisher).len();
        // The slow subscriber reads a little at a time.
        let pending = scene.node.connections().pending(slow, &mut gathered);
        let take = pending.len().min(8 * 1024);
        received.extend_from_slice(&pending[..take]);
        scene.node.connections_mut().handle_sent(slow, take);
        scene.wait(Duration::from_millis(1));
    }
    received.extend(scene.receive(slow));
    let mut rest = &received[..];
    let mut times = Vec::new();
    while !rest.is_empty() {
        rmpv::decode::read_value(&mut rest).unwrap();
        times.push(number(
            &rmpv::decode::read_value(&mut rest).unwrap(),
            "LTime",
        ));
    }
    assert_eq!(times, (1..=5_000).collect::<Vec<u64>>());
    assert_eq!(scene.node.sessions().figures().dropped, 0);
}

#[test]
fn large_fan_out_spans_several_iterations() {
    const SUBSCRIBERS: usize = 100;
    const EVENTS: u64 = 500;
    let mut scene = scene(1024 * 1024, Overflow::Drop);
    let subscribers: Vec<SessionId> = (0..SUBSCRIBERS).map(|_| subscriber(&mut scene)).collect();
    let [one, two, other] = [0; 3].map(|_| scene.client());
    let burst: Vec<u8> = (0..EVENTS / 2).flat_map(event).collect();
    let mut received = 0;
    let mut turns = 0;
    for publisher in [one, two] {
        scene.node.handle_bytes(scene.now, publisher, &burst);
    }
    loop {
        let queued: usize = subscribers
            .iter()
            .map(|id| scene.node.connections().pending_bytes(*id))
            .sum();
        // Newly received and deferred requests each have a fan-out quota, and an event is never split.
        assert!(queued < 9 * 1024 * 1024, "{queued}");
        for id in &subscribers {
            let bytes = scene.node.connections().pending_bytes(*id);
            received += bytes;
            scene.node.connections_mut().handle_sent(*id, bytes);
        }
        if !scene.node.has_ready() {
            break;
        }
        turns += 1;
        // Other clients are served in between.
        scene
            .node
            .handle_bytes(scene.now, other, &request("members", turns, NONE));
        scene.node.handle_ready(scene.now);
        assert!(scene.node.connections().pending_bytes(other) > 0);
        let bytes = scene.node.connections().pending_bytes(other);
        scene.node.connections_mut().handle_sent(other, bytes);
    }
    assert!((3..50).contains(&turns), "{turns}");
    let counters = scene.node.sessions().figures();
    assert_eq!(counters.records, EVENTS * SUBSCRIBERS as u64);
    assert_eq!(counters.dropped, 0);
    assert!(received > 400 * EVENTS as usize * SUBSCRIBERS);
    for publisher in [one, two] {
        assert_eq!(scene.values(publisher).len() as u64, EVENTS / 2);
    }
}

#[test]
fn responses_are_never_dropped() {
    let mut scene = scene(1, Overflow::Drop);
    let (id, publisher) = (subscriber(&mut scene), scene.client());
    scene.send(publisher, &event(1));
    assert_eq!(scene.node.sessions().figures().dropped, 1);
    assert!(scene.exchange(id, "members", 2, NONE).1.is_some());
}

#[test]
fn disconnect_policy_closes_overflowing_subscriber() {
    let mut scene = scene(1000, Overflow::Disconnect);
    let (full, publisher) = (subscriber(&mut scene), scene.client());
    publish(&mut scene, publisher, 10);
    assert_eq!(scene.node.connections_mut().poll_close(), Some(full));
    assert_eq!(scene.node.connections_mut().poll_close(), None);
}

#[test]
fn drops_are_shown_in_stats_by_client() {
    let mut scene = scene(1000, Overflow::Drop);
    let (full, publisher) = (subscriber(&mut scene), scene.client());
    publish(&mut scene, publisher, 10);
    let (_, body) = scene.exchange(publisher, "stats", 1, NONE);
    let body = body.unwrap();
    assert_eq!(text(field(&body, "rpc"), "dropped"), "8");
    assert_eq!(text(field(&body, "rpc"), "dropped_events"), "8");
    assert_eq!(text(field(&body, "rpc"), "dropped_lines"), "0");
    let clients = field(&body, "rpc_clients").as_map().unwrap();
    let shown = clients[0].1.as_str().unwrap();
    assert!(
        shown.contains("dropped=8 streams=1") && !shown.contains("queue_bytes=0"),
        "{shown}"
    );
    assert!(scene.node.connections().pending_bytes(full) <= 1000);
}

/// Publishes events as fast as backpressure allows.
fn publish(scene: &mut Scene, publisher: SessionId, count: u64) {
    for seq in 0..count {
        scene.send(publisher, &event(seq));
        while scene.values(publisher).is_empty() {
            scene.wait(Duration::from_millis(50));
        }
    }
}

/// Returns a value from the `rpc` section of `stats`.
fn figure(scene: &mut Scene, id: SessionId, name: &str) -> u64 {
    // Advance the clock to bypass the cached `stats` response.
    scene.wait(Duration::from_secs(1));
    let (_, body) = scene.exchange(id, "stats", 1, NONE);
    text(field(&body.unwrap(), "rpc"), name).parse().unwrap()
}

fn with_memory(memory_bytes_max: usize) -> Scene {
    let config = Config {
        memory_bytes_max,
        ..Config::default()
    };
    Scene::with(config, lone_config("n1"))
}

#[test]
fn responses_count_toward_memory_until_sent() {
    let mut scene = Scene::new();
    let [reader, other, asker] = [0; 3].map(|_| scene.client());
    for id in [reader, other] {
        scene.send(id, &request("members", 1, NONE).repeat(100));
    }
    let waiting = scene.node.connections().pending_bytes(reader) as u64;
    assert!(figure(&mut scene, asker, "response_bytes") >= 2 * waiting);
    scene.receive(reader);
    let left = figure(&mut scene, asker, "response_bytes");
    assert!((waiting..2 * waiting).contains(&left), "{left}, {waiting}");
    scene.node.handle_gone(scene.now, other);
    assert!(figure(&mut scene, asker, "response_bytes") < waiting);
}

#[test]
fn pooled_buffers_are_freed_before_records() {
    let mut scene = with_memory(1_200_000);
    let (stalled, publisher) = (subscriber(&mut scene), scene.client());
    let greedy = [scene.client(), scene.client()];
    for id in greedy {
        scene.send(id, &request("members", 1, NONE).repeat(3000));
    }
    for id in greedy {
        while !scene.receive(id).is_empty() {}
    }
    publish(&mut scene, publisher, 800);
    assert_eq!(scene.values(stalled).len(), 2 * 800);
}

#[test]
#[ignore = "slow"]
fn the_oldest_records_are_dropped_when_memory_runs_out() {
    let most = 1_000_000;
    let mut scene = with_memory(most);
    let (stalled, publisher) = (subscriber(&mut scene), scene.client());
    publish(&mut scene, publisher, 4000);
    let memory = figure(&mut scene, publisher, "memory_bytes") as usize;
    assert!((3 * most / 4..=most).contains(&memory), "{memory}");
    let dropped = figure(&mut scene, publisher, "dropped_events");
    assert_eq!(
        times(&mut scene, stalled),
        Vec::from_iter(dropped + 1..=4000)
    );
}

#[test]
fn the_newest_record_is_always_kept() {
    let mut scene = with_memory(1000);
    let (stalled, publisher) = (subscriber(&mut scene), scene.client());
    publish(&mut scene, publisher, 3);
    assert_eq!(times(&mut scene, stalled), [3]);
}

/// Returns the Lamport times of the events queued for a client.
fn times(scene: &mut Scene, id: SessionId) -> Vec<u64> {
    let records = scene.values(id).into_iter().skip(1).step_by(2);
    records.map(|record| number(&record, "LTime")).collect()
}

#[test]
fn unread_responses_of_all_clients_are_bounded() {
    let most = 1_000_000;
    let mut scene = with_memory(most);
    for _ in 0..20 {
        let id = scene.client();
        scene.send(id, &request("members", 1, NONE).repeat(3000));
    }
    let asker = scene.client();
    let held = figure(&mut scene, asker, "response_bytes");
    assert!(held < most as u64, "{held}");
}

#[test]
fn short_backlog_or_trickling_reader_does_not_block_publishers() {
    let mut scene = scene(1024 * 1024, Overflow::Drop);
    let (slow, publisher) = (subscriber(&mut scene), scene.client());
    let burst: Vec<u8> = (0..500).flat_map(event).collect();
    scene.send(publisher, &burst);
    assert_eq!(scene.values(publisher).len(), 500);
    scene.send(publisher, &burst.repeat(3));
    let mut answered = scene.values(publisher).len();
    assert!(answered < 1500, "the publisher waits for the subscriber");
    for _ in 0..10 {
        scene.wait(Duration::from_millis(100));
        scene.node.connections_mut().handle_sent(slow, 4096);
        answered += scene.values(publisher).len();
    }
    assert_eq!(answered, 1500);
}

#[test]
fn incomplete_requests_have_bounded_memory() {
    let most = 1 << 20;
    let mut scene = with_memory(most);
    let body = json!({"Name": "e", "Payload": vec![0; 300_000]});
    let request = request("event", 1, body);
    let ids = [0; 50].map(|_| scene.client());
    for id in ids {
        for piece in request[..250_000].chunks(64 * 1024) {
            scene.send(id, piece);
            scene.now += Duration::from_millis(1);
            let held = scene.node.sessions().figures().memory_bytes as usize;
            assert!(held < 3 * most, "{held}");
        }
    }
    scene.wait(Duration::from_secs(1));
    scene.client();
    assert!(scene.node.sessions().figures().memory_bytes as usize <= most);
    let (last, rest) = (ids[49], &request[250_000..]);
    assert!(scene.node.connections().wants_read(last));
    scene.send(last, rest);
    assert_eq!(scene.values(last).len(), 1);
}

/// Cheap requests are served first, regardless of how many expensive requests are queued.
#[test]
fn cheap_requests_run_before_expensive_requests() {
    let mut scene = Scene::new();
    let now = scene.now;
    let long = [
        request("members-filtered", 1, json!({"Name": "n."})),
        request(
            "query",
            1,
            json!({"Name": "a", "FilterTags": {"role": "w"}}),
        ),
        request("event", 1, json!({"Name": "e".repeat(2000)})),
    ];
    let long = long.map(|bytes| (scene.client(), bytes));
    let quick = scene.client();
    for (id, bytes) in &long {
        scene.node.handle_bytes(now, *id, bytes);
    }
    let asked = request("query", 1, json!({"Name": "b"}));
    scene.node.handle_bytes(now, quick, &asked);
    let answered = |scene: &Scene, id| scene.node.connections().pending_bytes(id) > 0;
    assert!(answered(&scene, quick));
    assert!(!long.iter().any(|(id, _)| answered(&scene, *id)));
    assert!(
        scene.node.has_work(),
        "deferred requests count as pending work"
    );
    scene.node.handle_ready(now);
    assert!(long.iter().all(|(id, _)| answered(&scene, *id)));
}

#[test]
fn extended_subscriber_is_told_how_many_events_were_dropped() {
    let mut scene = scene(128 * 1024, Overflow::Drop);
    let (plain, extended) = (subscriber(&mut scene), scene.connect());
    let handshake = json!({"Version": 1, "Extended": true});
    assert_eq!(scene.ask(extended, "handshake", 0, handshake), "");
    assert_eq!(
        scene.ask(extended, "stream", 1, json!({"Type": "user"})),
        ""
    );
    let now = scene.now;
    for _ in 0..1000 {
        let send = |cluster: &mut Serf| cluster.user_event(now, "e", &[0; 400], false);
        scene.node.with_cluster(now, send).unwrap();
    }
    let kept = scene.values(extended).len() as u64 / 2;
    let report = json!({"Count": 1000 - kept, "Event": "events-dropped", "Sender": ""});
    assert_eq!(scene.values(extended).last(), Some(&value(&report)));
    assert_eq!(scene.values(plain).len() as u64 / 2, kept);
    assert_eq!(scene.values(plain), []);
}
