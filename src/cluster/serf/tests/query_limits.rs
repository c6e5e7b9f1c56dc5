//! Tests of the limits on received queries. A flood from one sender must neither exhaust memory nor
//! evict the queries of other senders.

use std::sync::LazyLock;

use super::*;
use crate::cluster::serf::message::FLAG_NO_BROADCAST;
use crate::cluster::serf::queries::QUERY_LIFETIME_MAX;

/// The longest timeout that can be encoded.
const TIMEOUT_NANOS_MAX: u64 = i64::MAX as u64;

/// Receives more queries than any limit allows, all from one address and flagged as not to be
/// rebroadcast. `source_name_for` maps a query ID to the name of its source node.
fn receive_query_flood(
    fixture: &mut Fixture,
    query_name: &str,
    source_name_for: impl Fn(u32) -> String,
) {
    for id in 0..12_000u32 {
        let source_name = source_name_for(id);
        let query = QueryMessage {
            id,
            // Spread the queries over several Lamport times, as a real flood would be.
            ltime: 20 + u64::from(id) / 500,
            timeout: TIMEOUT_NANOS_MAX,
            source_node: (&*source_name).into(),
            flags: FLAG_NO_BROADCAST,
            ..query_message(query_name, b"", 0)
        };
        let mut message = Vec::new();
        query.encode(&mut message);
        fixture.serf.set_now(fixture.now);
        fixture
            .serf
            .handle_message(addr(99), &message, Duration::ZERO);
    }
}

/// A frozen clock, which keeps the event loop's time slice from expiring, so that no query is
/// deferred.
fn frozen_now() -> Instant {
    static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);
    *NOW
}

fn drain_delivered_queries(fixture: &mut Fixture) -> Vec<QueryEvent> {
    let as_query_event = |output| match output {
        Output::Event(ClusterEvent::Query(event)) => Some(event),
        _ => None,
    };
    fixture
        .drain_outputs()
        .into_iter()
        .filter_map(as_query_event)
        .collect()
}

#[test]
#[ignore = "slow"]
fn query_flood_does_not_starve_other_senders() {
    // The flood either names one source node, or spoofs a new name for every query.
    let source_name_generators: [fn(u32) -> String; 2] =
        [|_| "flooder".to_owned(), |id| format!("x{id}")];
    for source_name_for in source_name_generators {
        let mut fixture = encrypted_fixture(false);
        fixture.serf.set_clock(Clock::Real(frozen_now));
        fixture.add_member("n2", 2);
        receive_query_flood(&mut fixture, "load", source_name_for);
        receive_query_flood(&mut fixture, "_serf_ping", source_name_for);
        // The table holds at most 8192 user queries and 1024 internal queries.
        assert!(read_stat(&fixture, "queries_received") <= 9 * 1024);
        drain_delivered_queries(&mut fixture);
        fixture.drain_sent_messages();
        // Client queries from another sender are still delivered and can be responded to, and key
        // queries still work.
        let deploy_query = QueryMessage {
            ltime: 90,
            ..query_message("deploy", b"", 0)
        };
        fixture.receive_query(&deploy_query);
        let delivered = drain_delivered_queries(&mut fixture);
        assert_eq!(delivered.len(), 1);
        receive_query_flood(&mut fixture, "more", |id| format!("y{id}"));
        assert_eq!(
            fixture.serf.respond(fixture.now, delivered[0].id, b"done"),
            Ok(())
        );
        let install_response =
            run_key_query(&mut fixture, "install-key", test_key(3).as_bytes(), 70_000);
        assert!(install_response.is_some_and(|response| response.result));
        fixture.envelope.set_keyring(Keyring::new(test_key(3)));
        let use_response = run_key_query(&mut fixture, "use-key", test_key(3).as_bytes(), 70_001);
        assert!(use_response.is_some_and(|response| response.result));
        // No query is kept beyond the maximum lifetime, regardless of its timeout.
        fixture.advance(QUERY_LIFETIME_MAX);
        assert_eq!(read_stat(&fixture, "queries_received"), 0);
    }
}

#[test]
fn query_deadline_is_capped_at_lifetime() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    fixture.drain_outputs();
    let long_lived_query = QueryMessage {
        timeout: TIMEOUT_NANOS_MAX,
        ..query_message("load", b"", 0)
    };
    fixture.receive_query(&long_lived_query);
    let deadline = fixture.now + QUERY_LIFETIME_MAX;
    let delivered = drain_delivered_queries(&mut fixture);
    assert!(delivered.iter().all(|query| query.deadline == deadline) && delivered.len() == 1);
}

#[test]
fn stats_report_open_and_evicted_queries() {
    let mut fixture = Fixture::with_config(|config| {
        config.received_queries_max = 4;
    });
    fixture.add_member("n2", 2);
    for id in 0..5 {
        fixture.receive_query(&QueryMessage {
            id,
            ..query_message("load", b"", 0)
        });
    }
    let mut stats = Vec::new();
    let mut record_stat = |name: &'static str, value: StatValue<'_>| {
        if ["queries_received", "queries_evicted"].contains(&name) {
            stats.push((name, value.to_string()));
        }
    };
    fixture.serf.visit_stats(&mut record_stat);
    fixture.serf.visit_gossip_stats(&mut record_stat);
    // One source node may use a quarter of the capacity of 4, so each query evicts the previous
    // one.
    let expected = [("queries_evicted", "4"), ("queries_received", "1")];
    let expected = expected.map(|(name, value)| (name, value.to_owned()));
    assert_eq!(stats, expected);
}
