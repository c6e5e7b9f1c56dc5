//! Tests for operations and queries with a custom cluster backend: a response's shape depends only on its command.

use super::*;
use crate::model::{ClusterError, JoinFailures, OperationOutcome};
use crate::wire::rpc::Command;

#[test]
fn response_shape_matches_command_for_every_outcome() {
    let backend_error = || ClusterError::Other("backend error".to_owned());
    let keys_outcome = |error| OperationOutcome::Keys {
        report: Default::default(),
        error,
    };
    let join_outcome = |joined_count| {
        let failures = Some(JoinFailures(vec!["connection refused".to_owned()]));
        OperationOutcome::Joined {
            joined_count,
            failures,
        }
    };
    for (outcome, expected_error) in [
        (OperationOutcome::Done(Ok(())), ""),
        (
            OperationOutcome::Done(Err(backend_error())),
            "backend error",
        ),
        (OperationOutcome::Left, ""),
        (OperationOutcome::LeftUnconfirmed { event_count: 3 }, ""),
        // A join that reaches at least one address is reported as a success.
        (join_outcome(1), ""),
        (
            join_outcome(0),
            "1 error occurred:\n\t* connection refused\n\n",
        ),
        (keys_outcome(None), ""),
        (keys_outcome(Some(backend_error())), "backend error"),
    ] {
        let mut cluster = FakeCluster::new("n1");
        cluster.operation_outcome = Some(outcome);
        let mut fixture = Fixture::with_cluster(Instant::now(), Config::default(), cluster);
        let id = fixture.connect_and_handshake();
        let mut requests = sample_requests();
        requests.push(("leave", NO_BODY));
        for (command, body) in requests {
            let is_operation = [
                "join",
                "force-leave",
                "install-key",
                "use-key",
                "remove-key",
                "list-keys",
                "tags",
                "leave",
            ]
            .contains(&command);
            if is_operation {
                let has_body = Command::from_name(command).unwrap().response_has_body();
                let (header, body) = fixture.call(id, command, 1, body);
                assert_eq!(str_field(&header, "Error"), expected_error, "{command}");
                assert_eq!(body.is_some(), has_body, "{command}");
            }
        }
    }
}

/// Returns a server whose cluster never completes anything, and a connected client.
fn unresponsive_fixture() -> (Fixture<FakeCluster>, SessionId) {
    let mut fixture = Fixture::with_fake_cluster(Config::default());
    let id = fixture.connect_and_handshake();
    (fixture, id)
}

#[test]
fn internal_query_names_are_reserved_for_any_backend() {
    let (mut fixture, id) = unresponsive_fixture();
    let mut send_query = |name: &str| fixture.call_for_error(id, "query", 1, json!({"Name": name}));
    let reserved_error = "Queries cannot contain the '_serf_' prefix";
    assert_eq!(send_query("_serf_list-keys"), reserved_error);
    // The internal ping query is the exception that clients may send.
    assert_eq!(send_query("_serf_ping"), "");
}
