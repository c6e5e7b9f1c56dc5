//! Tests of the value types that an application reads from a node or puts into its configuration:
//! members, tags and keys. They must be convenient to use and serialize, and their debug output
//! must not reveal secrets.

use std::collections::HashSet;
use std::error::Error as _;
use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::json;
use serfling::client::Client;
use serfling::internal::cluster::gossip::{EncryptionKey, Keyring};
use serfling::internal::cluster::serf::Serf;
use serfling::internal::model::KeyOperation;
use serfling::{HttpAddr, Member, Node, Profile, RpcAddr};

use super::node::{config, connect, next_user_event, with_rpc};
use crate::common::standalone::standalone_config;

#[test]
fn members_can_be_looked_up_iterated_and_serialized() {
    let (node, _) = Node::start(config("host").tag("role", "web")).unwrap();
    let members = node.members();
    let member = node.local_member();
    assert_eq!(
        (members.get("host"), members.get("nobody")),
        (Some(&member), None)
    );
    assert_eq!(Vec::from_iter(members.alive()), [&member]);
    assert_eq!(Vec::from_iter(member.tags()), [("role", "web")]);
    let expected_json = json!({
        "name": "host", "addr": "127.0.0.1", "port": node.addr().port(), "tags": {"role": "web"}, "status": "alive"
    });
    assert_eq!(serde_json::to_value(&member).unwrap(), expected_json);
    assert_eq!(
        serde_json::to_value(&members).unwrap(),
        json!([expected_json])
    );
    assert!(HashSet::<&Member>::from_iter(&members).contains(&member));
}

#[test]
fn serialized_event_has_its_sender() {
    let (node, mut events) = Node::start(config("host")).unwrap();
    node.broadcast("deploy", "").wait().unwrap();
    let event = serde_json::to_value(next_user_event(&mut events)).unwrap();
    assert_eq!(event["sender"], "host");
}

#[test]
fn profile_has_the_same_name_in_text_and_in_serde() {
    for name in ["lan", "wan", "local", "metered", "fast"] {
        let profile: Profile = serde_json::from_value(json!(name)).unwrap();
        assert_eq!(name.parse(), Ok(profile));
        assert_eq!(json!(profile), profile.to_string());
    }
}

#[test]
fn address_without_a_port_gets_the_port_of_its_protocol() {
    let rpc: RpcAddr = "127.0.0.1".parse().unwrap();
    assert_eq!(rpc.to_string(), "127.0.0.1:7373");
    let http: HttpAddr = "127.0.0.1".parse().unwrap();
    assert_eq!(http.to_string(), "127.0.0.1:7374");
}

/// Reporters such as `anyhow` print the source after the message.
#[test]
fn connect_error_has_its_cause_only_as_the_source() {
    let error = Client::connect("127.0.0.1:1").wait().unwrap_err();
    let cause = error.source().unwrap().to_string();
    assert!(cause.contains("refused"), "{cause}");
    assert_eq!(
        error.to_string(),
        "cannot connect to the agent at 127.0.0.1:1"
    );
}

#[test]
fn debug_output_omits_keys() {
    let key = EncryptionKey::new(&[1; 16]).unwrap();
    let config = with_rpc(config("host")).encryption_key(key.to_base64());
    // Collect everything that an application might log, to search it for the key at the end.
    let mut debug_output = format!("{config:?} {:?}", Keyring::new(key.clone()));
    let (node, _) = Node::start(config).unwrap();
    for operation in [KeyOperation::Install(key.to_base64()), KeyOperation::List] {
        let response = connect(&node).rpc().keys(&operation).wait().unwrap();
        debug_output += &format!("{node:?} {operation:?} {response:?}");
    }
    for encoding in [key.to_base64(), format!("{:?}", key.as_bytes())] {
        assert!(!debug_output.contains(&encoding), "{debug_output}");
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
