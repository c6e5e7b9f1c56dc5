//! Tests of the value types that an application reads from a node or puts into its configuration: members, tags and
//! keys. They must be convenient to use and serialize, and their debug output must not reveal secrets.

use std::iter::from_fn;
use std::sync::Arc;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use serfling::cluster::{Cluster, Output};
use serfling::gossip::{EncryptionKey, Keyring};
use serfling::model::{
    Event, KeyOperation, Member, MemberEvent, MemberEventKind, Operation, OperationOutcome,
    TagChange, Tags,
};
use serfling::node::{NodeEvent, Server, UNPOLLED_EVENTS_MAX};
use serfling::rpc::Config;
use serfling::serf::{Serf, SerfConfig};

use super::examples::embed_mio::custom_backend::CustomBackend;
use crate::common::TEST_TIMEOUT;
use crate::common::standalone::standalone_config;

fn host_config() -> SerfConfig {
    SerfConfig::new("host", "127.0.0.1:0".parse().unwrap())
}

#[test]
fn members_can_be_looked_up_iterated_and_serialized() {
    let mut config = host_config();
    config.tags = [("role", "web")].into();
    let mut server = Server::serf(config, Config::default()).unwrap();
    let serf = server.node().cluster();
    let member: Member = serf.member("host").unwrap();
    assert_eq!(serf.member("nobody"), None);
    for listed_member in serf.members() {
        assert_eq!(listed_member, member);
    }
    assert_eq!(
        format!("{} {}", member.name.clone(), member.status),
        "host alive"
    );
    for (tag_name, value) in &member.tags {
        assert_eq!((tag_name, value), ("role", "web"));
    }
    let expected_member_json = json!({
        "name": "host", "addr": "127.0.0.1", "port": member.port, "tags": {"role": "web"}, "status": "alive"
    });
    assert_eq!(serde_json::to_value(&member).unwrap(), expected_member_json);
    let event = Event::Member(MemberEvent {
        kind: MemberEventKind::Join,
        members: vec![member.clone()],
    });
    let event_json = serde_json::to_value(&event).unwrap();
    let expected_event_json =
        json!({"Member": {"kind": "member-join", "members": [expected_member_json]}});
    assert_eq!(event_json, expected_event_json);
    let handle = server.handle();
    let server_thread = std::thread::spawn(move || server.run());
    let members_reply = handle.call(|serf, _| serf.members()).unwrap();
    assert_eq!(members_reply.wait().unwrap(), [member]);
    handle.stop();
    server_thread.join().unwrap().unwrap();
}

/// Starts an operation and drives the event loop until it completes. Returns its outcome.
fn run_operation(server: &mut Server<Serf>, operation: Operation) -> OperationOutcome {
    let started_at = Instant::now();
    let started_id = server.with_cluster(|serf, now| serf.start(now, operation));
    while started_at.elapsed() < TEST_TIMEOUT {
        server.turn(None).unwrap();
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Output(Output::Completed {
                    operation_id,
                    outcome,
                }) if operation_id == started_id => return outcome,
                _ => {}
            }
        }
    }
    panic!("the operation did not complete");
}

#[test]
fn keys_and_tags_round_trip_and_keys_are_never_printed() {
    let dir = tempfile::tempdir().unwrap();
    let (keyring_file, tags_file) = (dir.path().join("keyring"), dir.path().join("tags"));
    let [initial_key, installed_key] = [1, 2].map(|byte| EncryptionKey::new(&[byte; 16]).unwrap());
    assert_eq!(
        initial_key.to_base64().parse::<EncryptionKey>().unwrap(),
        initial_key
    );
    let mut config = host_config();
    config.gossip.envelope.keyring = Some(Keyring::new(initial_key.clone()));
    config.keyring_file = Some(keyring_file.clone());
    config.tags_file = Some(tags_file.clone());
    // Collect everything that an application might log, to search it for the keys at the end.
    let mut debug_output = format!("{config:?}");
    let mut server = Server::serf(config, Config::default()).unwrap();
    let tags = Tags::from([("role", "web")]);
    for operation in [
        Operation::Key(KeyOperation::Install(installed_key.to_base64())),
        Operation::Key(KeyOperation::List),
        Operation::UpdateTags(TagChange::set(tags.clone())),
    ] {
        debug_output += &format!("{operation:?}");
        debug_output += &format!("{:?}", run_operation(&mut server, operation));
    }
    let read_file = |path| std::fs::read_to_string(path).unwrap();
    let keyring: Keyring = serde_json::from_str(&read_file(keyring_file)).unwrap();
    assert_eq!(keyring.keys(), [initial_key.clone(), installed_key.clone()]);
    let stored_tags: Tags = serde_json::from_str(&read_file(tags_file)).unwrap();
    assert_eq!(stored_tags, tags);
    // Parse a bare key where a list is expected. The error message must not echo the key.
    let invalid_json = format!("\"{}\"", initial_key.to_base64());
    debug_output += &serde_json::from_str::<Keyring>(&invalid_json)
        .unwrap_err()
        .to_string();
    debug_output += &format!("{keyring:?} {:?}", server.node().cluster());
    for key in [initial_key, installed_key] {
        for encoding in [key.to_base64(), format!("{:?}", key.as_bytes())] {
            assert!(!debug_output.contains(&encoding), "{debug_output}");
        }
    }
}

/// Two nodes that differ only in their random seed must have the same debug output.
#[test]
fn node_debug_output_does_not_leak_rng_state() {
    let now = Instant::now();
    let [first_output, second_output] = [1, 2].map(|seed| {
        let rng = StdRng::seed_from_u64(seed);
        format!(
            "{:?}",
            Serf::new(now, standalone_config("host"), rng).unwrap()
        )
    });
    assert_eq!(first_output, second_output);
}

#[test]
fn unpolled_outcomes_are_bounded_and_drops_are_reported() {
    const EXCESS_COUNT: usize = 5;
    let mut server = Server::new(
        Config::default(),
        CustomBackend::new("host"),
        Arc::default(),
    )
    .unwrap();
    // The backend completes each operation immediately, which queues one event for the application.
    for _ in 0..UNPOLLED_EVENTS_MAX + EXCESS_COUNT {
        server.with_cluster(|backend, now| backend.set_tag(now, "role", None));
    }
    assert_eq!(
        server.poll_event(),
        Some(NodeEvent::Dropped(EXCESS_COUNT as u64))
    );
    assert_eq!(from_fn(|| server.poll_event()).count(), UNPOLLED_EVENTS_MAX);
}
