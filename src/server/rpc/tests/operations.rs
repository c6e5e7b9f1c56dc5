//! Tests for operations and queries with a custom cluster backend: a response's shape depends only on its command.

use super::*;

/// Returns a server whose cluster never completes anything, and a connected client.
fn unresponsive_fixture() -> (Fixture, SessionId) {
    let mut fixture = Fixture::with_config(Config::default(), standalone_config("n1"));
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
