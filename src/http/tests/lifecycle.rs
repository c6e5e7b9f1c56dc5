//! Client limits, timeouts and disconnects.

use super::*;
use crate::cluster::testing::Fleet;
use crate::http::queries::QueryReplies;
use crate::http::response::ResponseOptions;
use crate::model::{Member, RpcFigures};

const MEMBERS: &str = "GET /v1/agent/members HTTP/1.1\r\nHost: ::1\r\n\r\n";
/// A small memory budget for client buffers, in bytes.
const MEMORY: usize = 300 * 1024;

/// Returns the total size of all client buffers, in bytes.
fn memory(sessions: &Sessions) -> usize {
    sessions.figures().memory_bytes as usize
}

#[test]
fn slow_requests_and_idle_connections_time_out() {
    let mut scene = Scene::new();
    let (slow, idle, silent) = (scene.connect(), scene.connect(), scene.connect());
    scene.send(slow, b"GET /v1/agent/mem");
    scene.send(idle, MEMBERS.as_bytes());
    scene.receive(idle);
    for _ in 0..9 {
        scene.wait(Duration::from_secs(1));
        scene.send(slow, b"b");
        assert_eq!(scene.closed(), []);
    }
    scene.wait(Duration::from_secs(2));
    let mut closed = scene.closed();
    closed.sort();
    assert_eq!(closed, [slow, silent]);
    scene.wait(Duration::from_secs(40));
    assert_eq!(scene.closed(), []);
    scene.wait(Duration::from_secs(20));
    assert_eq!(scene.closed(), [idle]);
}

#[test]
fn a_client_that_does_not_read_is_closed() {
    let mut scene = Scene::new();
    let id = scene.connect();
    scene.send(id, MEMBERS.as_bytes());
    scene.wait(Duration::from_secs(59));
    scene.node.connections_mut().handle_sent(id, 1);
    scene.wait(Duration::from_secs(50));
    assert_eq!(scene.closed(), []);
    scene.wait(Duration::from_secs(25));
    assert_eq!(scene.closed(), [id]);
}

#[test]
fn metrics_clients_have_separate_connection_limit() {
    let mut scene = Scene::new();
    let page = b"GET /metrics HTTP/1.1\r\nHost: ::1\r\n\r\n";
    let other = scene.connect();
    let collectors: Vec<_> = (0..100)
        .map(|_| {
            let id = scene.connect_to(Service::Metrics);
            scene.send(id, page);
            assert_eq!(answers(&scene.receive(id))[0].status, 200);
            id
        })
        .collect();
    let closed = scene.closed();
    assert_eq!(
        closed,
        collectors[..closed.len()]
            .iter()
            .rev()
            .copied()
            .collect::<Vec<_>>()
    );
    assert!(closed.len() > 50 && !closed.contains(&other));
}

/// Uses responses that are not shared between clients.
#[test]
fn total_buffered_output_is_bounded() {
    let mut scene = Scene::with(rpc::Config {
        memory_bytes_max: MEMORY,
        ..rpc::Config::default()
    });
    let metrics = "GET /metrics HTTP/1.1\r\nHost: ::1\r\n\r\n";
    let page = scene.request("GET /metrics", "", "").body.len();
    let mut most = 0;
    for _ in 0..200 {
        let id = scene.connect();
        scene.send(id, metrics.repeat(100).as_bytes());
        // The sockets accept no data.
        while scene.node.connections_mut().poll_dirty().is_some() {}
        most = most.max(memory(scene.node.sessions()));
        scene.now += Duration::from_millis(1);
    }
    assert!(
        page > 5000 && most < 2 * MEMORY + 3 * page,
        "{most}, {page}"
    );
    assert!(scene.closed().len() > 80);
}

#[test]
fn large_list_is_chunked_and_shared_between_clients() {
    let mut cluster = Fleet::new("n1");
    for at in 0..3000 {
        cluster.put(Member::alive(format!("m{at}"), [10, 0, 0, 1].into(), 1));
    }
    let most = 1 << 20;
    let config = rpc::Config {
        memory_bytes_max: most,
        ..rpc::Config::default()
    };
    let mut scene = Scene::around(config, cluster);
    let expected: Vec<String> = scene
        .node
        .cluster()
        .members()
        .iter()
        .map(|member| member.name.to_string())
        .collect();
    let ids = [0; 100].map(|_| scene.connect());
    for id in ids {
        scene.send(id, MEMBERS.as_bytes());
        assert!(scene.node.connections().pending_bytes(id) > 0);
        assert!(memory(scene.node.sessions()) < most);
    }
    let targets =
        "GET /v1/sd/prometheus?port=9100 HTTP/1.1\r\nHost: ::1\r\nConnection: close\r\n\r\n";
    for (request, is_kept) in [(MEMBERS, true), (targets, false)] {
        let id = scene.connect();
        scene.send(id, request.as_bytes());
        let answer = scene.receive(id);
        let (head, mut rest) = answer.split_once("\r\n\r\n").unwrap();
        assert!(!head.contains("Content-Length"));
        let mut body = String::new();
        if is_kept {
            assert!(head.contains("Transfer-Encoding: chunked"));
            while let Some((size, after)) = rest.split_once("\r\n") {
                let size = usize::from_str_radix(size, 16).unwrap();
                body += &after[..size];
                rest = after[size..].strip_prefix("\r\n").unwrap();
            }
        } else {
            assert!(head.contains("Connection: close"));
            body += rest;
        }
        assert_eq!(scene.is_ending(id), !is_kept);
        let list: serde_json::Value = serde_json::from_str(&body).unwrap();
        let name = |item: &serde_json::Value| {
            let name = item
                .get("Name")
                .unwrap_or_else(|| &item["labels"]["__meta_serf_name"]);
            name.as_str().unwrap().to_owned()
        };
        let listed: Vec<String> = list.as_array().unwrap().iter().map(name).collect();
        assert_eq!(listed, expected);
    }
}

/// Covers both streamed responses that the client does not read and responses that are collected for it.
#[test]
fn query_responses_are_bounded_and_drops_counted() {
    for as_they_come in [true, false] {
        let now = Instant::now();
        let config = rpc::Config {
            memory_bytes_max: MEMORY,
            ..rpc::Config::default()
        };
        let mut sessions = Sessions::new(now, config, Arc::default()).unwrap();
        let id = sessions
            .connections
            .accept(now, Peer::Unix(1), Service::Http);
        let mut answers = QueryReplies::new(as_they_come, false);
        let response = crate::cluster::Output::QueryResponse {
            query: crate::model::QueryId { ltime: 1, id: 1 },
            from: "n2".to_owned(),
            payload: vec![7; 1000],
        };
        for _ in 0..1000 {
            answers.add(&mut sessions.connections, id, &response);
        }
        let most = memory(&sessions);
        assert!(most > MEMORY / 2 && most <= 2 * MEMORY, "{most}");
        let response = answers.finish(&mut sessions.connections, id);
        let mut told = sessions
            .connections
            .pending(id, &mut GatherBuffer::default())
            .to_vec();
        if let Some(response) = response {
            assert!(told.is_empty() && memory(&sessions) < most / 2);
            response.push(&mut told, ResponseOptions::default());
        }
        let told = String::from_utf8(told).unwrap();
        let (_, dropped) = told.rsplit_once("\"Dropped\":").unwrap();
        let dropped: usize = dropped.split('}').next().unwrap().parse().unwrap();
        assert!(dropped > 500, "{dropped}");
        assert_eq!(told.matches("\"Node\":\"n2\"").count() + dropped, 1000);
    }
}

#[test]
fn http_disconnects_leave_no_state() {
    let mut scene = Scene::new();
    for line in [
        "GET /v1/event/stream",
        "PUT /v1/query/x?timeout=5s",
        "GET /v1/agent/members",
    ] {
        let id = scene.begin(line, "", "");
        scene.node.handle_gone(scene.now, id);
    }
    assert_eq!(scene.node.sessions().gauges(), RpcFigures::default());
    assert!(!scene.node.connections().has_waiting());
    scene.wait(Duration::from_secs(6));
}
