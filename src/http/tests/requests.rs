//! The behavior of each endpoint.

use serde_json::json;

use super::*;
use crate::gossip::{Key, Keyring};

#[test]
fn members_include_consul_fields() {
    let mut scene = Scene::new();
    let answer = scene.request("GET /v1/agent/members", "", "");
    assert_eq!(answer.status, 200);
    assert!(answer.headers.contains("Content-Type: application/json"));
    let members = answer.json();
    assert_eq!(members[0]["Name"], "n1");
    assert_eq!(members[0]["Status"], 1);
    let fields =
        "Addr Port Tags ProtocolMin ProtocolMax ProtocolCur DelegateMin DelegateMax DelegateCur";
    for field in fields.split(' ') {
        assert!(!members[0][field].is_null(), "{field}");
    }
    let this = scene.request("GET /v1/agent/self", "", "").json();
    assert_eq!(this["Member"], members[0]);
    assert_eq!(this["Stats"]["agent"]["name"], "n1");
    // Consul's clients need these.
    assert_eq!(this["Config"]["NodeName"], "n1");
    let coordinates = scene.request("GET /v1/coordinate/nodes", "", "");
    assert!(coordinates.headers.contains("\r\nX-Consul-Index: "));
}

#[test]
fn fired_event_reaches_matching_stream() {
    let mut scene = Scene::new();
    let stream = scene.begin("GET /v1/event/stream?event=user:a%20b", "", "");
    scene.receive(stream);
    let fired = scene.request("PUT /v1/event/fire/a%20b?coalesce", "", "hello");
    let expected = json!({"Name": "a b", "Payload": "aGVsbG8=", "Text": "hello", "Coalesce": true});
    assert_eq!((fired.status, fired.json()), (200, expected));
    scene.request("PUT /v1/event/fire/other", "", "");
    let told = scene.receive(stream);
    assert!(told.contains("event: user\ndata: {"), "{told}");
    assert!(
        told.contains("\"Name\":\"a b\"") && !told.contains("other"),
        "{told}"
    );
    let alone = scene.request("PUT /v1/event/fire/a?coalesce=false", "", "");
    assert_eq!(
        (alone.status, &alone.json()["Coalesce"]),
        (200, &json!(false))
    );
    for wrong in ["node=x", "coalesce=maybe"] {
        let refused = scene.request(&format!("PUT /v1/event/fire/a?{wrong}"), "", "");
        assert_eq!(refused.status, 400, "{wrong}");
    }
    let large = scene.request("PUT /v1/event/fire/a", "", &"x".repeat(10_000));
    assert_eq!(large.status, 413);
    assert!(
        large.json()["Error"]
            .as_str()
            .unwrap()
            .contains("limit of 512 bytes")
    );
}

#[test]
fn tags_are_set_and_removed() {
    let mut scene = Scene::new();
    let set = scene.request("PUT /v1/agent/tags", "", r#"{"role":"web","dc":"east"}"#);
    assert_eq!((set.status, &*set.body), (200, ""));
    scene.request("PUT /v1/agent/tags", "", r#"{"dc":null,"x":"1"}"#);
    let tags = scene.request("GET /v1/agent/members", "", "").json()[0]["Tags"].clone();
    assert_eq!(tags, json!({"role": "web", "x": "1"}));
    for body in ["", "[]", "{\"a\":1}", "null"] {
        let refused = scene.request("PUT /v1/agent/tags", "", body);
        assert_eq!(refused.status, 400, "{body}");
    }
}

#[test]
fn prometheus_gets_members_as_targets() {
    let mut scene = Scene::new();
    scene.request("PUT /v1/agent/tags", "", r#"{"a-b":"c","port":"80"}"#);
    let address = scene.request("GET /v1/agent/members", "", "").json()[0]["Addr"].clone();
    let address = address.as_str().unwrap();
    let mut targets = |parameters: &str| {
        let answer = scene.request(&format!("GET /v1/sd/prometheus{parameters}"), "", "");
        (answer.status, answer.json())
    };
    let labels = json!({
        "__meta_serf_name": "n1", "__meta_serf_status": "alive", "__meta_serf_tag_a_b": "c", "__meta_serf_tag_port": "80"
    });
    let target = |port| json!([{"targets": [format!("{address}:{port}")], "labels": labels}]);
    assert_eq!(targets(""), (200, target(80)));
    assert_eq!(
        targets("?port=9100&name=n.*&tag=a-b=c"),
        (200, target(9100))
    );
    for none in ["?port=other", "?port=a-b", "?tag=a-b=d", "?status=left"] {
        assert_eq!(targets(none), (200, json!([])), "{none}");
    }
    assert_eq!(targets("?name=(").0, 400);
    assert_eq!(targets("?tag=x").0, 400);
}

#[test]
fn query_responses_are_collected_or_streamed() {
    let mut scene = Scene::new();
    let waiting = scene.begin("PUT /v1/query/uptime?timeout=2s", "", "q");
    assert_eq!(scene.receive(waiting), "");
    let told = scene.connect();
    let accept = "Accept: text/event-stream\r\n";
    scene.send(
        told,
        request("PUT /v1/query/uptime?timeout=2s", accept, "q").as_bytes(),
    );
    let begin = scene.receive(told);
    assert!(
        begin.contains("event: ack\ndata: {\"Node\":\"n1\"}\n\n"),
        "{begin}"
    );
    scene.wait(Duration::from_secs(3));
    let gathered = answers(&scene.receive(waiting));
    assert_eq!(gathered[0].json()["Acks"], json!([{"Node": "n1"}]));
    assert_eq!(
        scene.receive(told),
        "event: done\ndata: {\"Dropped\":0}\n\n"
    );
    assert!(scene.is_ending(told) && !scene.is_ending(waiting));
    for wrong in [
        "timeout=0",
        "timeout=x",
        "timeout=1h",
        "tag=role",
        "relay-factor=300",
    ] {
        let refused = scene.request(&format!("PUT /v1/query/x?{wrong}"), "", "");
        assert_eq!(refused.status, 400, "{wrong}");
    }
    assert_eq!(
        scene.request("PUT /v1/query/_serf_ping", "", "").status,
        400
    );
}

#[test]
fn history_covers_time_since_startup() {
    let mut scene = Scene::new();
    scene.wait(Duration::from_secs(60));
    let past = scene.request("GET /v1/agent/history", "", "").json();
    let members = past["Keys"].as_array().unwrap();
    let members = members.iter().position(|key| key == "members").unwrap();
    assert_eq!(past["Samples"][0][0], 0.0);
    assert_eq!(past["Now"][0], 60.0);
    assert_eq!(past["Now"][1][members], 1);
}

#[test]
fn keyring_shows_only_key_prefixes() {
    let mut config = lone_config("n1");
    config.gossip.envelope.keyring = Some(Keyring::new(Key::new(&[7; 16]).unwrap()));
    let mut scene = Scene::around(rpc::Config::default(), lone_node(Instant::now(), config));
    let id = scene.begin("GET /v1/operator/keyring", "", "");
    scene.wait(Duration::from_secs(60));
    let shown = answers(&scene.receive(id))[0].json();
    let keys = json!({"BwcH…": 1});
    assert_eq!(
        shown,
        json!([{"Keys": keys, "PrimaryKeys": keys, "NumNodes": 1}])
    );
}

#[test]
fn keyring_reports_nodes_that_fail_to_list_their_keys() {
    let response = Scene::new().request("GET /v1/operator/keyring", "", "");
    assert_eq!(response.status, 502);
    let error = "1/1 nodes reported failure; n1: Keyring is empty (encryption not enabled)";
    assert_eq!(response.json(), json!({ "Error": error }));
}

#[test]
fn unknown_paths_and_methods_return_hints() {
    let mut scene = Scene::new();
    for path in ["/v1", "/v1/agent/members/", "/v1/agent/join/", "/ui/x", "*"] {
        let answer = scene.request(&format!("GET {path}"), "", "");
        assert_eq!(answer.status, 404, "{path}");
        assert!(answer.json()["Error"].is_string());
    }
    let answer = scene.request("DELETE /v1/agent/leave", "", "");
    assert_eq!(answer.status, 405);
    assert!(answer.headers.contains("\r\nAllow: PUT, POST, OPTIONS\r\n"));
    let options = scene.request("OPTIONS /v1/agent/members", "", "");
    assert_eq!((options.status, &*options.body), (204, ""));
    assert!(options.headers.contains("\r\nAllow: GET, HEAD, OPTIONS"));
    let moved = scene.request("GET /", "", "");
    assert!(moved.status == 302 && moved.headers.contains("Location: ui/\r\n"));
    let id = scene.begin("HEAD /v1/agent/members", "", "");
    let head = scene.receive(id);
    assert!(
        head.ends_with("\r\n\r\n") && head.contains("Content-Length: "),
        "{head}"
    );
}

/// Proxies serve the page under a path prefix, and differ in how much of the path they forward.
#[test]
fn ui_redirect_honors_forwarded_prefix() {
    let mut scene = Scene::new();
    for (path, prefix, location) in [
        ("/", "", "ui/"),
        ("//", "", "ui/"),
        ("/", "/serf", "/serf/ui/"),
        ("/ui", "/ops/serf/", "/ops/serf/ui/"),
        ("/", "/", "/ui/"),
        ("/", "//example.com", "ui/"),
        ("/", "/\\example.com", "ui/"),
        ("/", "serf", "ui/"),
    ] {
        let prefix = format!("X-Forwarded-Prefix: {prefix}\r\n");
        let moved = scene.request(&format!("GET {path}"), &prefix, "");
        let location = format!("\r\nLocation: {location}\r\n");
        assert!(
            moved.headers.contains(&location),
            "{path} {prefix}: {}",
            moved.headers
        );
    }
    for path in ["//ui/", "//v1/agent/members?x"] {
        assert_eq!(scene.request(&format!("GET {path}"), "", "").status, 200);
    }
}

/// Returns the `X-Consul-Index` of a response.
fn index(answer: &HttpResponse) -> u64 {
    let index = answer.headers.split("\r\nX-Consul-Index: ").nth(1);
    let index = index.and_then(|rest| rest.split("\r\n").next());
    index.unwrap().parse().unwrap()
}

#[test]
fn blocking_query_returns_when_index_changes() {
    let mut scene = Scene::new();
    for path in ["/v1/agent/members", "/v1/sd/prometheus?port=1"] {
        let known = index(&scene.request(&format!("GET {path}"), "", ""));
        assert!(known > 0 && known < 1 << 53, "{known}");
        assert_eq!(index(&scene.request(&format!("GET {path}"), "", "")), known);
        let sign = if path.contains('?') { '&' } else { '?' };
        let ask = |wait: &str| format!("GET {path}{sign}index={known}{wait}");
        let (short, long) = (
            scene.begin(&ask("&wait=10s"), "", ""),
            scene.begin(&ask(""), "", ""),
        );
        scene.wait(Duration::from_secs(9));
        assert_eq!(
            (scene.receive(short), scene.receive(long)),
            Default::default()
        );
        scene.wait(Duration::from_secs(1));
        let same = answers(&scene.receive(short)).remove(0);
        assert_eq!(
            (same.status, index(&same)),
            (200, known),
            "nothing has changed"
        );
        assert_eq!(scene.receive(long), "");
        let tags = json!({ "for": path }).to_string();
        assert_eq!(scene.request("PUT /v1/agent/tags", "", &tags).status, 200);
        let changed = answers(&scene.receive(long)).remove(0);
        assert!(changed.body.contains(path), "{changed:?}");
        assert!(index(&changed) > known);
        // An index from another run does not block.
        let other = format!("GET {path}{sign}index={}", known + (1 << 20));
        assert_eq!(scene.request(&other, "", "").status, 200);
    }
    for wrong in ["index=x", "index=1&wait=x", "index=1&wait=1h"] {
        let refused = scene.request(&format!("GET /v1/agent/members?{wrong}"), "", "");
        assert_eq!(refused.status, 400, "{wrong}");
    }
}

#[test]
fn eof_cancels_blocking_query() {
    let mut scene = Scene::new();
    let known = index(&scene.request("GET /v1/coordinate/nodes", "", ""));
    let line = format!("GET /v1/coordinate/nodes?index={known}");
    let (first, gone) = (scene.begin(&line, "", ""), scene.begin(&line, "", ""));
    scene.node.handle_eof(scene.now, gone);
    assert_eq!(scene.node.connections_mut().poll_close(), Some(gone));
    scene.node.handle_gone(scene.now, gone);
    // Coordinates change continuously.
    scene.wait(Duration::from_secs(5));
    assert!(index(&answers(&scene.receive(first)).remove(0)) > known);
}

#[test]
fn query_outcomes_are_collected_or_streamed_without_waiting_for_the_timeout() {
    let mut scene = Scene::new();
    let row = json!({"Node": "n1", "Status": "no-handler", "ExitCode": null, "Reason": "", "Output": "", "Truncated": false});
    let collected = scene.request("PUT /v1/query/deploy?outcomes&timeout=5m", "", "v2");
    assert_eq!(collected.json()["Outcomes"], json!([row]));

    let accept = "Accept: text/event-stream\r\n";
    let stream = scene.begin("PUT /v1/query/deploy?outcomes", accept, "v2");
    let text = scene.receive(stream);
    let events: Vec<_> = text
        .lines()
        .filter_map(|line| line.strip_prefix("event: "))
        .collect();
    assert_eq!(events, ["targets", "ack", "outcome", "done"]);
    assert!(text.contains(r#"data: {"Nodes":["n1"]}"#) && text.contains(&row.to_string()));

    let nobody = scene.request("PUT /v1/query/deploy?outcomes&tag=role=web", "", "");
    assert_eq!(nobody.status, 404);
}

#[test]
fn mistyped_parameter_is_rejected_before_anything_changes() {
    let mut scene = Scene::new();
    scene.request("PUT /v1/agent/tags", "", r#"{"dc":"east"}"#);
    let stream = scene.begin("GET /v1/event/stream?event=user,query", "", "");
    scene.receive(stream);
    for (target, culprit) in [
        ("query/deploy?tags=role=web", "'tags'"),
        ("query/deploy?Node=n2", "'Node'"),
        ("query/deploy?role=web", "'role'"),
        ("query/deploy?filter=role==web", "'filter'"),
        ("query/deploy?tag=role=", "'role'"),
        ("query/deploy?tag==web", "tag="),
        ("query/deploy?dc=west", "tag=dc=west"),
        ("event/fire/deploy?tags=role=web", "'tags'"),
        ("agent/leave?node=n2", "'node'"),
        ("agent/force-leave/n2?purge", "'purge'"),
        ("agent/join/10.0.0.2?reply", "'reply'"),
        ("agent/tags?role=web", "'role'"),
    ] {
        let response = scene.request(&format!("PUT /v1/{target}"), "", "");
        assert_eq!(response.status, 400, "{target}");
        assert!(response.body.contains(culprit), "{response:?}");
    }
    assert_eq!(scene.receive(stream), "");
    let consul = "PUT /v1/event/fire/deploy?dc=dc1&token=&ns=default&partition=default";
    assert_eq!(scene.request(consul, "", "").status, 200);
}

#[test]
fn members_are_filtered_by_status_name_and_tag() {
    let mut scene = Scene::new();
    scene.request("PUT /v1/agent/tags", "", r#"{"role":"web"}"#);
    for (filter, count) in [
        ("status=alive", 1),
        ("status=failed", 0),
        ("name=n2", 0),
        ("tag=role=web", 1),
        ("tag=role=we", 0),
    ] {
        let members = scene.request(&format!("GET /v1/agent/members?{filter}"), "", "");
        assert_eq!(members.json().as_array().unwrap().len(), count, "{filter}");
    }
    assert_eq!(
        scene
            .request("GET /v1/agent/members?status=(", "", "")
            .status,
        400
    );
}
