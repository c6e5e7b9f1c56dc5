//! Tests that a method means the same on a `Node` and on a `Client`. Each test makes the same calls
//! through a node, and through a client of that node.

use std::time::Duration;

use serfling::client::Client;
use serfling::{Error, MemberStatus, Node, OutcomeStatus, Ran};

use crate::common::agent::{Agent, AgentKind};
use crate::common::{TEST_TIMEOUT, wait_for};
use crate::node::{KEYS, config, connect, start_and_join, with_rpc};

/// Waits for the same call on a node and on its client, and returns their common result.
macro_rules! on_both {
    ($node:expr, $client:expr, $($call:tt)+) => {{
        let through_node = $node.$($call)+.wait();
        let through_client = $client.$($call)+.wait();
        assert_eq!(through_node, through_client);
        through_client
    }};
}

/// Like `on_both`, for a call that must fail.
macro_rules! error_on_both {
    ($node:expr, $client:expr, $($call:tt)+) => {{
        let through_node = $node.$($call)+.wait().unwrap_err();
        let through_client = $client.$($call)+.wait().unwrap_err();
        assert_eq!(through_node, through_client);
        assert_eq!(through_client.ran(), Ran::No);
        through_client
    }};
}

fn start_with_client() -> (Node, Client) {
    let (node, _) = Node::start(with_rpc(config("host"))).unwrap();
    let client = connect(&node);
    (node, client)
}

#[test]
fn oversized_input_fails_with_the_limit() {
    let (node, client) = start_with_client();
    // The first size exceeds the limit only once it is encoded.
    for len in [508, 600] {
        let text = "x".repeat(len);
        let error = error_on_both!(node, client, broadcast("big", &text));
        assert!(matches!(error, Error::EventTooLarge { limit: 512, .. }));
        let error = error_on_both!(node, client, set_tag("big", &text));
        assert!(matches!(error, Error::TagsTooLarge { limit: 512, .. }));
    }
    // The client can tell only that a tag is too large by itself.
    node.set_tag("first", "x".repeat(300)).wait().unwrap();
    let error = error_on_both!(node, client, set_tag("second", "x".repeat(300)));
    assert!(matches!(error, Error::TagsTooLarge { limit: 512, .. }));
    let error = error_on_both!(node, client, query("big").payload([0; 2000]));
    assert!(matches!(error, Error::MessageTooLarge { limit: 1024, .. }));
    let error = error_on_both!(node, client, request("host", "big", [0; 1000]));
    assert_eq!(
        error.reason(),
        "the message exceeds 1024 bytes; raise query_size_limit"
    );

    // The client does not even send these.
    let text = "x".repeat(200_000);
    let result = client.broadcast("big", &text).wait();
    assert!(matches!(result, Err(Error::EventTooLarge { .. })));
    let result = client.set_tag("big", &text).wait();
    assert!(matches!(
        result,
        Err(Error::TagsTooLarge { limit: 512, .. })
    ));
    let result = client.query("big").payload(&text).wait();
    assert!(matches!(result, Err(Error::MessageTooLarge { .. })));
}

#[test]
fn invalid_names_and_timeouts_are_rejected() {
    let (node, client) = start_with_client();
    let too_long = Duration::from_secs(25 * 60 * 60);
    for error in [
        error_on_both!(node, client, serve("")),
        error_on_both!(node, client, serve("a,b")),
        error_on_both!(node, client, query("_serf_secret")),
        error_on_both!(node, client, query("load").timeout(too_long)),
    ] {
        assert!(matches!(error, Error::InvalidInput { .. }), "{error:?}");
    }
    let error = error_on_both!(node, client, request("host", "load", "").timeout(too_long));
    assert_eq!(error.status(), OutcomeStatus::Invalid);

    let result = client.subscribe("bogus").wait();
    assert!(matches!(result, Err(Error::InvalidInput { .. })));

    // An unlimited call timeout is not an invalid timeout of a query.
    let patient = client.with_timeout(Duration::MAX);
    assert!(patient.query("load").wait().is_ok());
}

#[test]
fn request_without_responder_does_not_advise_an_event_handler() {
    let (node, client) = start_with_client();
    let error = error_on_both!(node, client, request("host", "load", ""));
    assert_eq!(
        error.to_string(),
        r#""load" on member "host": no-handler: the member does not serve this name (ran: no)"#
    );
}

#[test]
fn event_has_its_sender() {
    let (node, mut node_events) = Node::start(with_rpc(config("host"))).unwrap();
    let options = serfling::client::ClientOptions::new(node.rpc_addr().unwrap().clone());
    let client = options.connect().wait().unwrap();
    let mut client_events = client.subscribe("user").wait().unwrap();
    node.broadcast("deploy", "").wait().unwrap();
    for events in [&mut node_events, &mut client_events] {
        let Some(serfling::Event::User(event)) = crate::common::next_event(events, TEST_TIMEOUT)
        else {
            panic!("expected a user event");
        };
        assert_eq!(event.sender(), Some("host"));
    }
}

#[test]
fn only_a_member_that_is_down_can_be_removed() {
    let (node, client) = start_with_client();
    let (peer, _) = start_and_join(config("peer"), &node);
    let error = error_on_both!(node, client, remove_member("peer"));
    assert!(matches!(error, Error::MemberAlive { .. }));
    let error = error_on_both!(node, client, remove_member("nobody"));
    assert!(matches!(error, Error::UnknownMember { .. }));

    peer.leave().wait().unwrap();
    wait_for("the peer has left", || {
        node.members().get("peer").unwrap().status() == MemberStatus::Left
    });
    client.remove_member("peer").wait().unwrap();
    wait_for("the peer is removed", || node.members().len() == 1);
}

#[test]
fn join_returns_the_count_or_the_failures() {
    let (node, client) = start_with_client();
    let (peer, _) = Node::start(config("peer")).unwrap();
    let closed = "127.0.0.1:1".to_owned();
    let addresses = [peer.addr().to_string(), closed.clone()];
    assert_eq!(on_both!(node, client, join(&addresses)), Ok(1));
    for addresses in [&[closed][..], &[]] {
        let result = on_both!(node, client, join(addresses));
        assert!(matches!(result, Err(Error::JoinFailed { failures, .. }) if failures.len() == 1));
    }
}

#[test]
fn keys_rotate_through_a_client() {
    let (node, _) = Node::start(with_rpc(config("host")).encryption_key(KEYS[0])).unwrap();
    let client = connect(&node);
    let result = on_both!(node, client, use_key(KEYS[1]));
    assert!(matches!(result, Err(Error::KeyChangeFailed { .. })));
    client.install_key(KEYS[1]).wait().unwrap();
    client.use_key(KEYS[1]).wait().unwrap();
    client.remove_key(KEYS[0]).wait().unwrap();
    let keys = on_both!(node, client, list_keys()).unwrap();
    assert_eq!(keys.len(), 1);
    assert_eq!(keys[0].base64(), KEYS[1]);

    let (unencrypted, client) = start_with_client();
    let error = error_on_both!(unencrypted, client, list_keys());
    assert!(matches!(error, Error::KeysNotListed { .. }));
}

#[test]
fn rtt_is_zero_for_the_local_member_and_unknown_for_a_non_member() {
    let (node, client) = start_with_client();
    let (_peer, _) = start_and_join(config("peer"), &node);
    for (name, expected) in [("host", Some(Duration::ZERO)), ("nobody", None)] {
        assert_eq!(node.rtt(name), expected);
        assert_eq!(client.rtt(name).wait(), Ok(expected));
    }
    wait_for("the node has probed its peer", || {
        node.rtt("peer").is_some()
    });
    assert!(client.rtt("peer").wait().unwrap() > Some(Duration::ZERO));
}

#[test]
fn name_that_is_not_utf8_can_be_sent_again() {
    let (node, mut events) = Node::start(with_rpc(config("host"))).unwrap();
    let client = connect(&node);
    // This is how the API represents the byte 0xff.
    let name = "\u{10feff}";
    on_both!(node, client, broadcast(name, "")).unwrap();
    for _ in 0..2 {
        assert_eq!(crate::node::next_user_event(&mut events).name(), name);
    }
}

#[test]
#[ignore = "needs serf"]
fn errors_of_a_serf_agent_have_the_same_variants() {
    let agent = Agent::start(AgentKind::GoSerf, &[]);
    let client = agent.connect().with_timeout(TEST_TIMEOUT);
    for len in [508, 600] {
        let text = "x".repeat(len);
        let result = client.broadcast("big", &text).wait();
        assert!(
            matches!(result, Err(Error::EventTooLarge { limit: 512, .. })),
            "{result:?}"
        );
        let result = client.set_tag("big", &text).wait();
        assert!(
            matches!(result, Err(Error::TagsTooLarge { limit: 512, .. })),
            "{result:?}"
        );
    }
    let result = client.query("big").payload([0; 2000]).wait();
    assert!(
        matches!(result, Err(Error::MessageTooLarge { limit: 1024, .. })),
        "{result:?}"
    );
    let result = client.join(["127.0.0.1:1"]).wait();
    assert!(
        matches!(result, Err(Error::JoinFailed { .. })),
        "{result:?}"
    );
    let result = client.list_keys().wait();
    assert!(
        matches!(result, Err(Error::KeysNotListed { .. })),
        "{result:?}"
    );
}

#[test]
fn reason_of_a_failed_handler_is_only_data() {
    let (node, client) = start_with_client();
    let mut requests = node.serve("pull").wait().unwrap();
    std::thread::spawn(move || {
        for request in requests.iter() {
            let reason = String::from_utf8(request.payload().to_vec()).unwrap();
            request.fail(reason);
        }
    });
    for text in [
        "Handshake required",
        "Authentication required",
        "Unsupported command",
    ] {
        for reason in [text.to_owned(), format!("failures:\n\t* {text}")] {
            let error = client.request("host", "pull", &reason).wait().unwrap_err();
            assert_eq!(error.status(), OutcomeStatus::Failed, "{reason}");
            assert_eq!(error.ran(), Ran::Yes, "{reason}");
        }
    }
}

/// Serf's RPC protocol cannot carry both filters, and either one alone selects too many members.
#[test]
fn client_rejects_two_filters_for_one_tag() {
    let (_node, client) = start_with_client();
    let query = || client.query("restart").tag("role", "web").tag("dc", "east");
    let error = query().tag_matches("role", ".*").wait().unwrap_err();
    assert!(matches!(error, Error::InvalidInput { .. }), "{error}");
    query().tag("role", "web").wait().unwrap();
}
