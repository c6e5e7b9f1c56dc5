//! Tests of closing connections, which take no new work, and stay while their clients read.

use super::requests::{connect_extended, drain_request_ids, drain_results};
use super::*;
use crate::model::MemberStatus;
use crate::server::connections::PauseReason;
use crate::server::sessions::member_lists::tests::member;

/// Returns a server and its resumable subscriber.
fn fixture_with_subscriber(filter: &str) -> (Fixture, ConnectionId) {
    let config = Config {
        outbox_bytes_max: 16 * 1024,
        ..Config::default()
    };
    let mut fixture = Fixture::with_config(config, standalone_config("n1"));
    fixture.node.enable_history(7);
    let id = fixture.resume(filter, "");
    fixture.read_records(id);
    (fixture, id)
}

/// Delivers events until one is dropped. Returns how many were queued.
fn overflow(fixture: &mut Fixture) -> usize {
    let mut event_count = 0;
    while fixture.node.sessions().rpc_stats().dropped == 0 {
        fixture.deliver("e", 400);
        event_count += 1;
    }
    event_count - 1
}

/// Like the event loop, reports an empty outbox before the server can produce more output.
fn read_to_end(fixture: &mut Fixture, id: ConnectionId) -> Vec<Value> {
    let mut received = Vec::new();
    let mut gather_buffer = GatherBuffer::default();
    loop {
        let connections = fixture.node.connections_mut();
        assert_ne!(connections.sendable_bytes(id), 0, "the client hangs");
        while connections.sendable_bytes(id) > 0 {
            let bytes = connections.next_write_bytes(id, &mut gather_buffer);
            let len = bytes.len();
            received.extend_from_slice(bytes);
            connections.handle_sent(id, len);
        }
        if fixture.closes_after_flush(id) {
            return decode_values(&received);
        }
        fixture.run_pending_work();
    }
}

#[test]
fn connection_stays_until_its_client_stops_reading() {
    let (mut fixture, id) = fixture_with_subscriber("user");
    overflow(&mut fixture);
    for _ in 0..5 {
        fixture.advance_clock(Duration::from_secs(50));
        assert_eq!(fixture.drain_closed(), []);
        fixture.node.connections_mut().handle_sent(id, 1000);
    }
    fixture.advance_clock(Duration::from_secs(80));
    assert_eq!(fixture.drain_closed(), [id]);
}

#[test]
fn overflow_does_not_cut_member_list() {
    let (mut fixture, id) = fixture_with_subscriber("user");
    fixture.node.with_cluster(fixture.now, |cluster| {
        for index in 0..600 {
            // Live members would subject the events to a rate limit.
            let member = member(index).with_status(MemberStatus::Left);
            cluster.put(member.with_tags([("t", "x".repeat(450))].into()));
        }
    });
    fixture.read_records(id);
    fixture.send(id, &encode_command("members", 2, NO_BODY));
    overflow(&mut fixture);
    let values = read_to_end(&mut fixture, id);
    assert_eq!(field(&values[1], "Members").as_array().unwrap().len(), 601);
}

#[test]
fn overflow_does_not_cut_replay_or_the_records_behind_it() {
    let (mut fixture, _) = fixture_with_subscriber("member-join");
    fixture.deliver("e", 400);
    let id = fixture.resume("user", "7-0");
    let queued_count = overflow(&mut fixture);
    let mut values = read_to_end(&mut fixture, id);
    values.retain(|value| value["Event"].as_str() == Some("user"));
    assert_eq!(values.len(), 1 + queued_count);
}

#[test]
fn connection_times_out_after_it_has_finished_a_response() {
    let (mut fixture, _) = fixture_with_subscriber("member-join");
    let id = fixture.resume("user", "");
    overflow(&mut fixture);
    fixture.drain_bytes(id);
    assert_ne!(fixture.node.connections().sendable_bytes(id), 0);
    fixture.advance_clock(Duration::from_secs(80));
    assert_eq!(fixture.drain_closed(), [id]);
}

/// The records may still be in the socket, where a reset would discard them.
#[test]
fn socket_stays_open_and_unwritten_while_subscriber_reads_its_last_records() {
    let (mut fixture, id) = fixture_with_subscriber("user");
    let worker = connect_extended(&mut fixture);
    fixture.call_ok(worker, "stream", 1, json!({"Type": "query:job"}));
    let request = json!({"Node": "n1", "Name": "job", "Timeout": 1_000_000_000});
    fixture.send(id, &encode_command("request", 2, request));
    overflow(&mut fixture);
    read_to_end(&mut fixture, id);

    fixture.advance_clock(Duration::from_secs(50));
    assert_eq!(fixture.drain_closed(), []);
    assert_eq!(fixture.drain_values(id), []);
    fixture.advance_clock(Duration::from_secs(11));
    assert_eq!(fixture.drain_closed(), [id]);
}

#[test]
fn half_closed_subscriber_gets_no_new_records() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    fixture.call_ok(id, "stream", 1, json!({"Type": "user"}));
    fixture.deliver("before", 1);
    fixture.node.handle_eof(fixture.now, id);
    fixture.deliver("after", 1);
    assert_eq!(read_to_end(&mut fixture, id).len(), 2);
}

#[test]
fn half_closed_client_stays_while_its_second_list_waits_for_memory() {
    let mut fixture = Fixture::new();
    let id = fixture.connect_and_handshake();
    let connections = fixture.node.connections_mut();
    connections.pause(id, PauseReason::MultipartResponse);
    connections.wait_for_memory(id);
    connections.complete_response(id);
    connections.wait_for_memory(id);
    fixture.node.handle_eof(fixture.now, id);
    assert!(!fixture.closes_after_flush(id));
}

fn encode_job(seq: u64) -> Vec<u8> {
    let body = json!({"Node": "n1", "Name": "job", "Payload": "x".repeat(800)});
    encode_command("request", seq, body)
}

#[test]
fn closing_worker_loses_its_requests_and_gets_no_more() {
    let (mut fixture, _) = fixture_with_subscriber("user,query:job");
    let caller = connect_extended(&mut fixture);
    fixture.send(caller, &encode_job(1));
    let healthy = connect_extended(&mut fixture);
    fixture.call_ok(healthy, "stream", 1, json!({"Type": "query:job"}));
    overflow(&mut fixture);
    for seq in 2..8 {
        fixture.send(caller, &encode_job(seq));
    }
    assert_eq!(drain_request_ids(&mut fixture, healthy).len(), 6);
    let results = drain_results(&mut fixture, caller);
    assert!(
        matches!(&results[..], [(1, _, status)] if status == "lost"),
        "{results:?}"
    );
}

#[test]
fn request_that_overflows_its_worker_is_rejected() {
    let (mut fixture, worker) = fixture_with_subscriber("user,query:job");
    // Unlike user events, queries fill the headroom too.
    let asker = connect_extended(&mut fixture);
    let query = json!({"Name": "job", "Payload": "x".repeat(400)});
    while fixture.node.connections().sendable_bytes(worker) < 17 * 1024 - 800 {
        fixture.send(asker, &encode_command("query", 1, query.clone()));
    }
    let caller = connect_extended(&mut fixture);
    fixture.send(caller, &encode_job(1));
    let results = drain_results(&mut fixture, caller);
    assert!(
        matches!(&results[..], [(1, _, status)] if status == "rejected"),
        "{results:?}"
    );
}
