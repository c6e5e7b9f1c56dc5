//! Responses that list thousands of members, including to clients that do not read them.

use super::*;
use crate::rpc::OUTBOX_HIGH_WATER_BYTES;
use crate::sessions::lists::tests::{cluster, member};

/// Enough members for a 2 MB list.
const MEMBERS: usize = 10_000;

fn changed(at: usize) -> crate::model::Member {
    member(at).with_tags([("changed", "yes")].into())
}

fn scene(members: usize, memory_bytes_max: usize) -> Scene<Fleet> {
    let config = Config {
        memory_bytes_max,
        ..Config::default()
    };
    Scene::before(Instant::now(), config, cluster(members))
}

/// Reads until the server has nothing more to send.
fn read_on(scene: &mut Scene<Fleet>, id: SessionId) -> Vec<Value> {
    let mut bytes = Vec::new();
    loop {
        let more = scene.receive(id);
        if more.is_empty() {
            break;
        }
        bytes.extend(more);
    }
    values(&bytes)
}

fn names(body: &Value) -> Vec<String> {
    let members = field(body, "Members").as_array().unwrap();
    members.iter().map(|member| text(member, "Name")).collect()
}

#[test]
fn other_clients_are_served_during_large_response() {
    let mut scene = scene(MEMBERS, 8 << 20);
    let (large, other) = (scene.client(), scene.client());
    let filter = json!({"Name": r"node-\d+", "Status": "", "Tags": null});
    let requests = [
        request("members-filtered", 1, filter),
        request("members", 2, NONE),
    ];
    scene
        .node
        .handle_bytes(scene.now, large, &requests.concat());
    let (mut turns, mut received) = (0, Vec::new());
    let mut gathered = GatherBuffer::default();
    loop {
        let coordinate = request("get-coordinate", turns, json!({"Node": "n1"}));
        scene.node.handle_bytes(scene.now, other, &coordinate);
        assert_eq!(
            scene.receive_now(other).len(),
            2,
            "the other client is served immediately"
        );
        let pending = scene.node.connections().pending_bytes(large);
        assert!(pending < 2 * OUTBOX_HIGH_WATER_BYTES, "{pending}");
        if pending == 0 && !scene.node.has_ready() {
            break;
        }
        let taken = scene
            .node
            .connections()
            .pending(large, &mut gathered)
            .to_vec();
        scene.node.connections_mut().handle_sent(large, taken.len());
        received.extend(taken);
        turns += 1;
        scene.node.handle_ready(scene.now);
    }
    assert!(turns > 20, "{turns}");
    let mut rest = &received[..];
    for (seq, count) in [(1, MEMBERS), (2, MEMBERS + 1)] {
        let header = rmpv::decode::read_value(&mut rest).unwrap();
        assert_eq!(
            (text(&header, "Error"), number(&header, "Seq")),
            (String::new(), seq)
        );
        let body = rmpv::decode::read_value(&mut rest).unwrap();
        assert_eq!(names(&body).len(), count);
    }
    assert!(rest.is_empty());
}

#[test]
fn events_do_not_interleave_with_large_response() {
    let mut scene = scene(MEMBERS, 8 << 20);
    let (id, publisher) = (scene.client(), scene.client());
    assert_eq!(scene.ask(id, "stream", 1, json!({"Type": "*"})), "");
    scene
        .node
        .handle_bytes(scene.now, id, &request("members", 2, NONE));
    let now = scene.now;
    for at in 0..10 {
        scene
            .node
            .with_cluster(now, |cluster| cluster.put(changed(at)));
        scene.send(
            publisher,
            &request("event", at as u64, json!({"Name": "e"})),
        );
    }
    let values = read_on(&mut scene, id);
    assert_eq!(names(&values[1]).len(), MEMBERS + 1);
    let events = values[2..]
        .chunks(2)
        .map(|record| text(&record[1], "Event"));
    assert_eq!(
        events.collect::<Vec<_>>(),
        ["member-update", "user"].repeat(10)
    );
}

#[test]
fn stalled_clients_share_one_response() {
    let mut scene = scene(MEMBERS, 8 << 20);
    for _ in 0..200 {
        let id = scene.client();
        scene.send(id, &request("members", 1, NONE));
        assert!(scene.node.connections().pending_bytes(id) > 100_000);
    }
    let held = scene.node.sessions().figures().memory_bytes;
    assert!(held < 1 << 20, "{held}");
}

/// Each client gets a different snapshot of the members, so no parts are shared.
#[test]
fn stalled_clients_are_evicted_when_responses_need_memory() {
    let most = 1 << 20;
    let mut scene = scene(MEMBERS, most);
    let mut clients = Vec::new();
    for at in 0..30 {
        let now = scene.now;
        scene
            .node
            .with_cluster(now, |cluster| cluster.put(changed(at)));
        let id = scene.client();
        scene.send(id, &request("members", 1, NONE));
        clients.push(id);
        scene.offer();
        let held = scene.node.sessions().figures().memory_bytes as usize;
        assert!(held <= most, "{held}");
    }
    let last = clients.pop().unwrap();
    assert_eq!(
        scene.node.connections().pending_bytes(last),
        0,
        "the last client waits for memory"
    );
    let small = scene.client();
    assert!(scene.exchange(small, "stats", 1, NONE).1.is_some());
    // The first client reads, although slowly.
    let reader = clients[0];
    let mut gathered = GatherBuffer::default();
    let (mut closed, mut received) = (Vec::new(), Vec::new());
    for _ in 0..100 {
        scene.wait(Duration::from_millis(100));
        scene.offer();
        let some = scene
            .node
            .connections()
            .pending(reader, &mut gathered)
            .len();
        let some = some.min(10_000);
        scene.node.connections_mut().handle_sent(reader, some);
        received.extend(scene.receive(last));
        while let Some(id) = scene.node.connections_mut().poll_close() {
            scene.node.handle_gone(scene.now, id);
            closed.push(id);
        }
    }
    assert!(!closed.is_empty() && !closed.contains(&reader) && !closed.contains(&last));
    assert_eq!(names(&values(&received)[1]).len(), MEMBERS + 1);
}

#[test]
fn client_stalled_on_large_response_times_out() {
    let mut scene = scene(MEMBERS, 8 << 20);
    let (stalled, idle, done) = (scene.client(), scene.client(), scene.client());
    scene.send(stalled, &request("members", 1, NONE));
    scene.send(done, &request("members", 1, NONE));
    read_on(&mut scene, done);
    scene.wait(Duration::from_secs(55));
    assert_eq!(scene.node.connections_mut().poll_close(), None);
    scene.wait(Duration::from_secs(20));
    assert_eq!(scene.node.connections_mut().poll_close(), Some(stalled));
    assert_eq!(
        scene.node.connections_mut().poll_close(),
        None,
        "{idle:?}, {done:?}"
    );
    for id in [stalled, idle, done] {
        scene.node.handle_gone(scene.now, id);
    }
    assert_eq!(scene.node.sessions().gauges(), Default::default());
}

#[test]
fn disconnect_during_large_response_leaks_nothing() {
    let mut scene = scene(MEMBERS, 1 << 20);
    for _ in 0..3 {
        let ids = [0; 20].map(|_| scene.client());
        for (at, id) in ids.into_iter().enumerate() {
            let now = scene.now;
            scene
                .node
                .with_cluster(now, |cluster| cluster.put(changed(at)));
            let filter = json!({"Name": format!("n.*|{at}")});
            scene
                .node
                .handle_bytes(now, id, &request("members-filtered", 1, filter));
            scene.node.handle_ready(now);
        }
        for id in ids {
            scene.node.handle_gone(scene.now, id);
        }
        assert_eq!(scene.node.sessions().gauges(), Default::default());
        assert!(!scene.node.has_ready());
    }
    scene.wait(Duration::from_secs(11));
    assert_eq!(scene.node.sessions().figures().memory_bytes, 0);
}
