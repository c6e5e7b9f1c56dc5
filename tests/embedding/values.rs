//! The value types that an application reads from a node and puts into its configuration.

use std::iter::from_fn;
use std::sync::Arc;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use serfling::cluster::{Cluster, Output};
use serfling::gossip::{Key, Keyring};
use serfling::model::{
    Event, KeyOperation, Member, MemberEvent, MemberEventKind, Operation, Outcome, Tags,
};
use serfling::node::{NodeEvent, Server, UNPOLLED_EVENTS_MAX};
use serfling::rpc::Config;
use serfling::serf::{Serf, SerfConfig};

use super::examples::embed_mio::fleet::Fleet;
use crate::common::PATIENCE;
use crate::common::lone::lone_config;

fn config() -> SerfConfig {
    SerfConfig::new("host", "127.0.0.1:0".parse().unwrap())
}

#[test]
fn members_can_be_looked_up_iterated_and_serialized() {
    let mut config = config();
    config.tags = [("role", "web")].into();
    let mut server = Server::serf(config, Config::default()).unwrap();
    let serf = server.node().cluster();
    let member: Member = serf.member("host").unwrap();
    assert_eq!(serf.member("nobody"), None);
    for each in serf.members() {
        assert_eq!(each, member);
    }
    assert_eq!(
        format!("{} {}", member.name.clone(), member.status),
        "host alive"
    );
    for (key, value) in &member.tags {
        assert_eq!((key, value), ("role", "web"));
    }
    let written = json!({
        "name": "host", "addr": "127.0.0.1", "port": member.port, "tags": {"role": "web"}, "status": "alive"
    });
    assert_eq!(serde_json::to_value(&member).unwrap(), written);
    let event = Event::Member(MemberEvent {
        kind: MemberEventKind::Join,
        members: vec![member.clone()],
    });
    let event = serde_json::to_value(&event).unwrap();
    let written = json!({"Member": {"kind": "member-join", "members": [written]}});
    assert_eq!(event, written);
    let handle = server.handle();
    let node = std::thread::spawn(move || server.run());
    let members = handle.call(|serf, _| serf.members()).unwrap();
    assert_eq!(members.wait().unwrap(), [member]);
    handle.stop();
    node.join().unwrap().unwrap();
}

/// Runs an operation to completion.
fn carry_out(server: &mut Server<Serf>, operation: Operation) -> Outcome {
    let begin = Instant::now();
    let started = server.with_cluster(|serf, now| serf.start(now, operation));
    while begin.elapsed() < PATIENCE {
        server.turn(None).unwrap();
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Output(Output::Completed {
                    operation_id,
                    outcome,
                }) if operation_id == started => return outcome,
                _ => {}
            }
        }
    }
    panic!("no end of the operation");
}

#[test]
fn keys_and_tags_round_trip_and_keys_are_never_printed() {
    let folder = tempfile::tempdir().unwrap();
    let (keyring_file, tags_file) = (folder.path().join("keyring"), folder.path().join("tags"));
    let [first, second] = [1, 2].map(|byte| Key::new(&[byte; 16]).unwrap());
    assert_eq!(first.to_base64().parse::<Key>().unwrap(), first);
    let mut config = config();
    config.gossip.envelope.keyring = Some(Keyring::new(first.clone()));
    config.keyring_file = Some(keyring_file.clone());
    config.tags_file = Some(tags_file.clone());
    let mut printed = format!("{config:?}");
    let mut server = Server::serf(config, Config::default()).unwrap();
    let tags = Tags::from([("role", "web")]);
    for operation in [
        Operation::Key(KeyOperation::Install(second.to_base64())),
        Operation::Key(KeyOperation::List),
        Operation::SetTags(tags.clone()),
    ] {
        printed += &format!("{operation:?}");
        printed += &format!("{:?}", carry_out(&mut server, operation));
    }
    let read = |path| std::fs::read_to_string(path).unwrap();
    let ring: Keyring = serde_json::from_str(&read(keyring_file)).unwrap();
    assert_eq!(ring.keys(), [first.clone(), second.clone()]);
    let kept: Tags = serde_json::from_str(&read(tags_file)).unwrap();
    assert_eq!(kept, tags);
    // A bare key instead of a list. The error must not echo the key.
    let wrong = format!("\"{}\"", first.to_base64());
    printed += &serde_json::from_str::<Keyring>(&wrong)
        .unwrap_err()
        .to_string();
    printed += &format!("{ring:?} {:?}", server.node().cluster());
    for key in [first, second] {
        for form in [key.to_base64(), format!("{:?}", key.as_bytes())] {
            assert!(!printed.contains(&form), "{printed}");
        }
    }
}

#[test]
fn node_debug_output_does_not_leak_rng_state() {
    let now = Instant::now();
    let [one, other] = [1, 2].map(|seed| {
        let random = StdRng::seed_from_u64(seed);
        format!("{:?}", Serf::new(now, lone_config("host"), random).unwrap())
    });
    assert_eq!(one, other);
}

#[test]
fn unpolled_outcomes_are_bounded_and_drops_are_reported() {
    let mut server = Server::new(Config::default(), Fleet::new("host"), Arc::default()).unwrap();
    for _ in 0..UNPOLLED_EVENTS_MAX + 5 {
        server.with_cluster(|fleet, now| fleet.start(now, Operation::SetTags(Tags::new())));
    }
    assert_eq!(server.poll_event(), Some(NodeEvent::Dropped(5)));
    assert_eq!(from_fn(|| server.poll_event()).count(), UNPOLLED_EVENTS_MAX);
}
