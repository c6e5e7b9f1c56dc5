//! Event streams and the reporting of missed events.

use super::*;
use crate::cluster::Cluster as _;

fn fire(scene: &mut Scene, name: &str, bytes: usize) {
    let (now, payload) = (scene.now, vec![b'x'; bytes]);
    scene.node.with_cluster(now, |cluster| {
        cluster.user_event(now, name, &payload, false).unwrap();
    });
}

/// Extracts the user event names from a stream. A gap yields the number of missed events.
fn told(text: &str) -> Vec<String> {
    let data = text.lines().filter_map(|line| line.strip_prefix("data: "));
    let values = data.map(|data| serde_json::from_str::<serde_json::Value>(data).unwrap());
    values
        .filter_map(|value| match (&value["Name"], &value["Missed"]) {
            (serde_json::Value::String(name), _) => Some(name.clone()),
            (_, missed) if value.get("Missed").is_some() => Some(format!("gap {missed}")),
            _ => None,
        })
        .collect()
}

fn last_id(text: &str) -> String {
    let mut ids = text.lines().filter_map(|line| line.strip_prefix("id: "));
    ids.next_back().unwrap().to_owned()
}

#[test]
fn stream_resumes_from_last_event_id() {
    let mut scene = Scene::new();
    let id = scene.begin("GET /v1/event/stream", "", "");
    fire(&mut scene, "a", 1);
    let first = scene.receive(id);
    assert_eq!(told(&first), ["a"]);
    fire(&mut scene, "b", 1);
    let last = format!("Last-Event-ID: {}\r\n", last_id(&first));
    let id = scene.begin("GET /v1/event/stream", &last, "");
    fire(&mut scene, "c", 1);
    assert_eq!(told(&scene.receive(id)), ["b", "c"]);
    let id = scene.begin("GET /v1/event/stream?replay&event=user", "", "");
    assert_eq!(told(&scene.receive(id)), ["a", "b", "c"]);
    // For an ID from another run, the number of missed events is unknown.
    for last in ["8-1", "7", "x-y", ""] {
        let last = format!("Last-Event-ID: {last}\r\n");
        let id = scene.begin("GET /v1/event/stream?event=user", &last, "");
        assert_eq!(
            told(&scene.receive(id)),
            ["gap null", "a", "b", "c"],
            "{last}"
        );
    }
    // An ID from the future replays nothing.
    let id = scene.begin("GET /v1/event/stream", "Last-Event-ID: 7-99\r\n", "");
    fire(&mut scene, "d", 1);
    assert_eq!(told(&scene.receive(id)), ["d"]);
}

#[test]
fn once_stream_closes_after_catching_up() {
    let mut scene = Scene::new();
    // More than fits in one batch.
    for _ in 0..50 {
        fire(&mut scene, "a", 400);
    }
    let id = scene.begin("GET /v1/event/stream?replay&once", "", "");
    let all = scene.receive(id);
    assert_eq!(told(&all).len(), 50);
    assert!(scene.is_ending(id));
    let last = format!("Last-Event-ID: {}\r\n", last_id(&all));
    let id = scene.begin("GET /v1/event/stream?once", &last, "");
    assert_eq!(told(&scene.receive(id)), Vec::<String>::new());
    assert!(scene.is_ending(id));
}

#[test]
fn stalled_stream_stays_small_and_reports_gap() {
    let mut scene = Scene::new();
    let id = scene.begin("GET /v1/event/stream", "", "");
    let events = 5000;
    for _ in 0..events {
        fire(&mut scene, "e", 400);
    }
    scene.go_on();
    let waiting = scene.node.connections().pending_bytes(id);
    assert!(waiting < 10_000, "{waiting}");
    let told = told(&scene.receive(id));
    let gaps: Vec<_> = told
        .iter()
        .filter_map(|told| told.strip_prefix("gap "))
        .collect();
    assert_eq!(gaps.len(), 1);
    let missed: usize = gaps[0].parse().unwrap();
    assert_eq!(told.len() - 1 + missed, events);
}

#[test]
fn a_stream_has_a_bounded_number_of_filters() {
    let mut scene = Scene::new();
    for (count, status) in [(64, 200), (65, 400)] {
        let filters = "event=user:x&".repeat(count);
        let stream = scene.begin(&format!("GET /v1/event/stream?{filters}"), "", "");
        let answer = scene.receive(stream);
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
    }
}

#[test]
fn idle_stream_sends_heartbeat() {
    let mut scene = Scene::new();
    let id = scene.begin("GET /v1/event/stream?event=user:x,query", "", "");
    scene.receive(id);
    scene.wait(Duration::from_secs(16));
    assert_eq!(scene.receive(id), ":\n\n");
    let refused = scene.request("GET /v1/event/stream?event=bogus", "", "");
    assert_eq!(refused.status, 400);
    assert!(refused.body.contains("member-join"), "{refused:?}");
    let now = scene.now;
    scene.node.handle_eof(now, id);
    assert_eq!(scene.closed(), [id]);
}

#[test]
fn streams_wake_once_per_iteration_for_matching_events() {
    let mut scene = Scene::new();
    let mut open = |filter: &str| {
        let ids = [0; 50].map(|_| scene.begin(&format!("GET /v1/event/stream?{filter}"), "", ""));
        for id in ids {
            scene.receive(id);
        }
        ids
    };
    let (rare, all) = (open("event=user:rare"), open("event=user"));
    let ready = |scene: &Scene| scene.node.connections().ready_len();
    for _ in 0..20 {
        fire(&mut scene, "e", 400);
        assert_eq!(ready(&scene), 0, "no stream is woken for a single event");
    }
    scene.node.handle_ready(scene.now);
    assert_eq!(ready(&scene), 0);
    for (rare, all) in rare.into_iter().zip(all) {
        assert_eq!(scene.node.connections().pending_bytes(rare), 0);
        assert!(scene.node.connections().pending_bytes(all) > 8 * 1024);
    }
    // All streams share the same batch.
    scene.node.handle_timeout(scene.now);
    let held = scene.node.sessions().figures().memory_bytes;
    assert!(held < 40 * 1024, "{held}");
    assert_eq!(told(&scene.receive(all[0])).len(), 20);

    // Streams with other filters see no gap.
    for _ in 0..5000 {
        fire(&mut scene, "e", 400);
        scene.node.handle_ready(scene.now);
    }
    fire(&mut scene, "rare", 1);
    assert_eq!(told(&scene.receive(rare[0])), ["rare"]);
}

#[test]
fn loss_report_reaches_every_stream_of_user_events() {
    let mut scene = Scene::new();
    let streams = ["user:deploy", "query"].map(|filter| {
        let id = scene.begin(&format!("GET /v1/event/stream?event={filter}"), "", "");
        scene.receive(id);
        id
    });
    scene.node.publish_loss(scene.now, "web1".into(), 12);
    let [user, query] = streams.map(|id| scene.receive(id));
    assert!(
        user.contains("event: events-lost\n") && user.contains(r#""Count":12"#),
        "{user}"
    );
    assert_eq!(query, "");
}
