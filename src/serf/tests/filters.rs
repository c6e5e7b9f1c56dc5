//! Tests of queries with expensive filters: their cost is bounded, and they are rebroadcast.

use super::*;
use crate::serf::message::encode_tag_filter;
use crate::util::work::late;

/// Upper bound on the steps for a query's filters, including the last charge.
const STEPS_MAX: u64 = 2 * 1024 * 1024;

/// A node with the tag `role=web`, and four others, so that all transmissions of a query are in one round.
fn web() -> Scene {
    let mut scene = Scene::with(|config| config.tags = [("role", "web")].into_iter().collect());
    (2..6).for_each(|last| scene.meet(&format!("n{last}"), last));
    scene
}

/// Receives a query with the same filter `count` times. Returns whether it is emitted and whether it is rebroadcast.
fn hear(scene: &mut Scene, ltime: u64, filter: &[u8], count: usize) -> (bool, bool) {
    let mut message = Vec::new();
    QueryMessage {
        filters: vec![filter; count],
        ltime,
        ..query("load", b"", 0)
    }
    .encode(&mut message);
    scene.hear(|out| out.extend_from_slice(&message));
    let mut outputs = scene.outputs().into_iter();
    let told = outputs.any(|output| matches!(output, Output::Event(Event::Query(_))));
    // Keep the wait short, so that the other nodes are not declared dead before the test ends.
    scene.wait(Duration::from_millis(500));
    let passed_on = scene.sent().iter().any(|(_, sent)| *sent == message);
    (told, passed_on)
}

#[test]
fn expensive_filters_are_bounded_and_still_rebroadcast() {
    let mut scene = web();
    // The first filter rejects this node, so the others are not evaluated.
    let filter = encode_tag_filter("role", r"\w{500}");
    assert_eq!(hear(&mut scene, 1, &filter, 33), (false, true));
    let one = figure(&scene, "query_filter_steps");
    assert!(one < STEPS_MAX / 8, "{one}");
    assert_eq!(figure(&scene, "queries_refused"), 0);
    // The node would pass all filters, if all were evaluated.
    let filter = encode_tag_filter("role", r"\w{500}|w");
    assert_eq!(hear(&mut scene, 2, &filter, 5), (true, true));
    let before = figure(&scene, "query_filter_steps");
    assert_eq!(hear(&mut scene, 3, &filter, 33), (false, true));
    let steps = figure(&scene, "query_filter_steps") - before;
    assert!(steps <= STEPS_MAX, "{steps}");
    assert_eq!(figure(&scene, "queries_refused"), 1);
    // Later queries are answered.
    let filter = encode_tag_filter("role", "^w");
    assert_eq!(hear(&mut scene, 4, &filter, 1), (true, true));
}

#[test]
fn query_with_invalid_regex_is_rebroadcast_but_ignored() {
    let mut scene = web();
    for (at, expression) in ["(", r"\pX", "a**"].into_iter().enumerate() {
        let ltime = 1 + u64::try_from(at).unwrap();
        let filter = encode_tag_filter("role", expression);
        assert_eq!(hear(&mut scene, ltime, &filter, 1), (false, true));
        assert_eq!(figure(&scene, "queries_refused"), ltime);
    }
    // An invalid filter makes the query invalid, so it is dropped.
    assert_eq!(hear(&mut scene, 9, &[], 1), (false, false));
    assert_eq!(figure(&scene, "queries_refused"), 3);
}

/// A node with `early_done` and `others` other nodes.
fn early(others: u8) -> Scene {
    let mut scene = Scene::with(|config| config.early_done = true);
    for last in 0..others {
        scene.meet(&format!("n{last}"), 2 + last);
    }
    scene.outputs();
    scene
}

fn ask(scene: &mut Scene, expression: &str, filters: usize) -> QueryId {
    let tags = (0..filters).map(|at| (format!("{at}"), expression.to_owned()));
    let request = QueryRequest {
        filter_tags: tags.collect(),
        ..request("load")
    };
    scene.serf.query(scene.now, request).unwrap()
}

#[test]
fn filters_are_compiled_once_however_many_members_are_counted() {
    let steps = |others| {
        let mut scene = early(others);
        ask(&mut scene, r"\w{100}|", 30);
        figure(&scene, "query_filter_steps")
    };
    let (few, many) = (steps(1), steps(31));
    // Checking thirty more members costs less than compiling again.
    assert!(many < few + few / 2, "{few}, {many}");
}

#[test]
fn over_budget_filters_disable_early_done() {
    let mut scene = early(3);
    let query = ask(&mut scene, r"\w{99}|", 30);
    for from in ["me", "n0", "n1", "n2"] {
        scene.hear(answer(from, query, b"1", 0));
    }
    let done = Output::QueryDone { query };
    assert!(
        scene.outputs().contains(&done),
        "the filters are within the budget"
    );

    let mut scene = early(3);
    let query = ask(&mut scene, r"\w{999}|", 30);
    for from in ["me", "n0", "n1", "n2"] {
        scene.hear(answer(from, query, b"1", 0));
    }
    let done = Output::QueryDone { query };
    assert!(!scene.outputs().contains(&done));
    scene.wait(Duration::from_secs(1));
    assert!(scene.outputs().contains(&done));
}

#[test]
fn queries_are_rebroadcast_immediately_but_processed_in_slices() {
    let mut scene = web();
    scene.serf.set_clock(Clock::Real(late));
    let filter = encode_tag_filter("role", "^web$");
    let queries = (1..=3).map(|ltime| {
        let mut message = Vec::new();
        QueryMessage {
            filters: vec![&filter],
            ltime,
            ..query("load", b"", 0)
        }
        .encode(&mut message);
        Message::User(&message).to_bytes()
    });
    let queries: Vec<_> = queries.collect();
    scene.handle_together(addr(99), &queries);
    let told = |scene: &mut Scene| {
        let outputs = scene.outputs().into_iter();
        let told = outputs.filter(|output| matches!(output, Output::Event(Event::Query(_))));
        told.count()
    };
    assert_eq!(told(&mut scene), 1);
    assert_eq!(figure(&scene, "query_queue"), 3);
    // Another packet does not grant a new time slice.
    scene.meet("n7", 7);
    assert_eq!(told(&mut scene), 0);
    for _ in 0..2 {
        assert_eq!(
            scene.serf.poll_timeout(),
            Some(scene.now),
            "deferred queries remain"
        );
        scene.serf.handle_timeout(scene.now);
        assert_eq!(told(&mut scene), 1);
    }
    assert!(scene.serf.poll_timeout() > Some(scene.now));
}
