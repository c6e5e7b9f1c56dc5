//! Success and error cases for each command.

use super::*;
use crate::model::{Member, MemberStatus, NetworkCommand, NetworkEvent, StreamId};
use crate::node::NodeEvent;
use crate::reactor::system_random;
use crate::serf::{Serf, SerfConfig};

fn put(scene: &mut Scene<Fleet>, name: &str, status: MemberStatus, tags: &[(&str, &str)]) {
    let member = Member::alive(name, [10, 0, 0, 1].into(), 7946)
        .with_status(status)
        .with_tags(tags.iter().copied().collect());
    let now = scene.now;
    scene.node.with_cluster(now, |cluster| cluster.put(member));
}

fn names(body: &Value) -> Vec<String> {
    field(body, "Members")
        .as_array()
        .unwrap()
        .iter()
        .map(|member| text(member, "Name"))
        .collect()
}

fn filtered(scene: &mut Scene<Fleet>, id: SessionId, body: Json) -> Vec<String> {
    let (header, body) = scene.exchange(id, "members-filtered", 9, body);
    assert_eq!(text(&header, "Error"), "");
    names(&body.unwrap())
}

#[test]
fn members_filtered_by_name_status_and_tags() {
    let mut scene = Scene::with_others(Config::default());
    let id = scene.client();
    for (name, status, tags) in [
        (
            "web1",
            MemberStatus::Alive,
            &[("role", "web"), ("dc", "east")][..],
        ),
        (
            "web2",
            MemberStatus::Failed,
            &[("role", "webserver"), ("dc", "east")],
        ),
        ("api1", MemberStatus::Left, &[("role", "api")]),
    ] {
        put(&mut scene, name, status, tags);
    }
    for (request, found) in [
        (json!({}), &["n1", "api1", "web1", "web2"][..]),
        (json!({"Name": "web."}), &["web1", "web2"]),
        (json!({"Status": "failed|left"}), &["api1", "web2"]),
        (json!({"Tags": {"role": "web|api"}}), &["api1", "web1"]),
        (
            json!({"Tags": {"role": "web.*", "dc": "east"}}),
            &["web1", "web2"],
        ),
        (json!({"Name": "nobody"}), &[]),
    ] {
        assert_eq!(
            filtered(&mut scene, id, request.clone()),
            found,
            "{request}"
        );
    }
    // Repeating a request after a membership change must not return the stale cached response.
    put(&mut scene, "web3", MemberStatus::Alive, &[]);
    let again = filtered(&mut scene, id, json!({"Name": "web."}));
    assert_eq!(again, ["web1", "web2", "web3"]);
}

#[test]
fn members_filtered_invalid_regex_fails_with_a_message_and_an_empty_body() {
    let mut scene = Scene::new();
    let id = scene.client();
    for (bad, why) in [
        (json!({"Name": "[invalid"}), "missing closing ]: `[invalid`"),
        (json!({"Tags": {"a": "a)|(b"}}), "unexpected ): `a)|(b`"),
        (json!({"Status": "(?:"}), "unclosed group: `(?:`"),
    ] {
        let (header, body) = scene.exchange(id, "members-filtered", 3, bad);
        let expected = format!("Failed to compile regex: error parsing regexp: {why}");
        assert_eq!(text(&header, "Error"), expected);
        assert_eq!(names(&body.unwrap()), Vec::<String>::new());
    }
    assert!(!scene.is_ending(id));
}

#[test]
fn pending_join_blocks_only_its_own_client() {
    let now = Instant::now();
    let here = "127.0.0.1:7946".parse().unwrap();
    let serf = Serf::new(now, SerfConfig::new("n1", here), system_random()).unwrap();
    let mut scene = Scene::before(now, Config::default(), serf);
    let (joiner, other) = (scene.client(), scene.client());
    let existing = ["127.0.0.1:1"];
    scene.send(
        joiner,
        &request("join", 1, json!({"Existing": existing, "Replay": false})),
    );
    scene.send(joiner, &request("members", 2, NONE));
    assert!(scene.receive(joiner).is_empty());
    assert!(scene.exchange(other, "members", 1, NONE).1.is_some());
    assert_eq!(
        scene.node.poll_network(),
        Some(NetworkCommand::Connect {
            stream: StreamId::opened(0),
            to: "127.0.0.1:1".parse().unwrap()
        })
    );
    let event = NetworkEvent::Ended {
        stream: StreamId::opened(0),
        error: Some("connection refused".into()),
    };
    scene
        .node
        .with_cluster(now, |cluster| cluster.handle_network(now, event));
    while scene.node.has_ready() {
        scene.node.handle_ready(now);
    }
    let values = scene.values(joiner);
    assert_eq!(
        text(&values[0], "Error"),
        "1 error occurred:\n\t* Failed to join 127.0.0.1: dial tcp 127.0.0.1:1: connect: connection refused\n\n"
    );
    assert_eq!(values[1], value(&json!({"Num": 0})));
    assert_eq!(number(&values[2], "Seq"), 2);
    assert_eq!(values.len(), 4);
}

#[test]
fn pipelined_stats_requests_share_a_snapshot() {
    let mut scene = Scene::new();
    let id = scene.client();
    let event = json!({"Name": "e"});
    let mut requests = request("stats", 1, NONE).repeat(2);
    requests.extend(request("event", 2, event));
    requests.extend(request("stats", 3, NONE));
    scene.send(id, &requests);
    let answers = scene.values(id);
    let requests = |at: usize| text(field(&answers[at], "rpc"), "requests");
    let events = |at: usize| text(field(&answers[at], "rpc"), "events");
    assert_eq!([events(1), events(3), events(6)], ["1", "1", "2"]);
    assert_eq!(requests(1), requests(3));
    // A different time, so the cached response is not used.
    scene.wait(Duration::from_millis(1));
    let (_, body) = scene.exchange(id, "stats", 4, NONE);
    assert_eq!(text(field(&body.unwrap(), "rpc"), "requests"), "6");
}

#[test]
fn stats_include_serf_and_extension_sections() {
    let mut scene = Scene::new();
    let id = scene.client();
    let (_, body) = scene.exchange(id, "stats", 1, NONE);
    let body = body.unwrap();
    let sections = body.as_map().unwrap().iter();
    let expected = "agent event_handlers failed gossip handlers missing process refused rpc rpc_clients \
                    runtime serf tags";
    assert!(
        sections
            .map(|(key, _)| key.as_str().unwrap())
            .eq(expected.split(' ')),
        "{body}"
    );
    assert_eq!(text(field(&body, "agent"), "name"), "n1");
    assert_eq!(text(field(&body, "serf"), "members"), "1");
    assert_eq!(text(field(&body, "rpc"), "clients"), "1");
    // Old clients expect all values to be strings.
    for (_, section) in body.as_map().unwrap() {
        assert!(
            section
                .as_map()
                .unwrap()
                .iter()
                .all(|(key, value)| key.is_str() && value.is_str())
        );
    }
}

#[test]
fn leave_responds_then_emits_left_event() {
    let mut scene = Scene::new();
    let id = scene.client();
    assert_eq!(scene.ask(id, "leave", 1, NONE), "");
    assert_eq!(scene.node.poll_event(), Some(NodeEvent::Left));
    assert_eq!(scene.node.poll_event(), None);
}
