//! Tests of incoming query limits: no sender can evict all queries of other senders.

use std::sync::LazyLock;

use super::*;
use crate::serf::queries::LIFETIME;

/// The longest timeout that can be encoded.
const CENTURIES: u64 = i64::MAX as u64;

/// Receives more queries than any limit allows, from any source but a single address.
fn flood(scene: &mut Scene, name: &str, source: impl Fn(u32) -> String) {
    for id in 0..12_000u32 {
        let source = source(id);
        let query = QueryMessage {
            id,
            ltime: 20 + u64::from(id) / 500,
            timeout: CENTURIES,
            source_node: (&*source).into(),
            flags: 2,
            ..query(name, b"", 0)
        };
        let mut message = Vec::new();
        query.encode(&mut message);
        scene
            .serf
            .at(scene.now)
            .handle_message(addr(99), &message, Duration::ZERO);
    }
}

/// A frozen clock, so that no time slice ever ends.
fn still() -> Instant {
    static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);
    *NOW
}

fn told_queries(scene: &mut Scene) -> Vec<QueryEvent> {
    let query = |output| match output {
        Output::Event(Event::Query(query)) => Some(query),
        _ => None,
    };
    scene.outputs().into_iter().filter_map(query).collect()
}

#[test]
#[ignore = "slow"]
fn query_flood_does_not_starve_other_senders() {
    let sources: [fn(u32) -> String; 2] = [|_| "loud".to_owned(), |id| format!("x{id}")];
    for source in sources {
        let mut scene = encrypted(false);
        scene.serf.set_clock(Clock::Real(still));
        scene.meet("n2", 2);
        flood(&mut scene, "load", source);
        flood(&mut scene, "_serf_ping", source);
        assert!(figure(&scene, "queries_received") <= 9 * 1024);
        told_queries(&mut scene);
        scene.sent();
        // Queries of clients are emitted and answered, and key queries work.
        let asked = QueryMessage {
            ltime: 90,
            ..query("deploy", b"", 0)
        };
        scene.hear_query(&asked);
        let told = told_queries(&mut scene);
        assert_eq!(told.len(), 1);
        flood(&mut scene, "more", |id| format!("y{id}"));
        assert_eq!(scene.serf.respond(scene.now, told[0].id, b"done"), Ok(()));
        let installed = key_answer(&mut scene, "install-key", key(3).as_bytes(), 70_000);
        assert!(installed.is_some_and(|answer| answer.result));
        scene.envelope.set_keyring(Keyring::new(key(3)));
        let used = key_answer(&mut scene, "use-key", key(3).as_bytes(), 70_001);
        assert!(used.is_some_and(|answer| answer.result));
        // No query is kept beyond the maximum lifetime, regardless of its timeout.
        scene.wait(LIFETIME);
        assert_eq!(figure(&scene, "queries_received"), 0);
    }
}

#[test]
fn query_deadline_is_capped_at_lifetime() {
    let mut scene = Scene::new();
    scene.meet("n2", 2);
    scene.outputs();
    let far = QueryMessage {
        timeout: CENTURIES,
        ..query("load", b"", 0)
    };
    scene.hear_query(&far);
    let deadline = scene.now + LIFETIME;
    let told = told_queries(&mut scene);
    assert!(told.iter().all(|query| query.deadline == deadline) && told.len() == 1);
}

#[test]
fn stats_report_open_and_evicted_queries() {
    let mut scene = Scene::with(|config| {
        config.received_queries_max = 4;
    });
    scene.meet("n2", 2);
    for id in 0..5 {
        scene.hear_query(&QueryMessage {
            id,
            ..query("load", b"", 0)
        });
    }
    let mut shown = Vec::new();
    let mut show = |name: &'static str, figure: StatValue<'_>| {
        if ["queries_received", "queries_evicted"].contains(&name) {
            shown.push((name, figure.to_string()));
        }
    };
    scene.serf.visit_stats(&mut show);
    scene.serf.visit_counters(&mut show);
    let expected = [("queries_evicted", "4"), ("queries_received", "1")];
    let expected = expected.map(|(name, value)| (name, value.to_owned()));
    assert_eq!(shown, expected);
}
