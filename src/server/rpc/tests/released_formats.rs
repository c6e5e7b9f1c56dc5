//! Frozen fields, names, positions and error messages that serfling adds to Serf's RPC protocol.
//!
//! Released clients depend on these values, so never change them to make a test pass. See "Changing
//! a format" in `docs/contributing/protocol.md`.

use super::requests::connect_extended;
use super::*;
use crate::cluster::gossip::diagnostics::rejections::RejectionReason;
use crate::model::agent_error::*;
use crate::model::{ClusterError, Member, MemberStatus, OutcomeStatus, ProblemKind, Ran};
use crate::wire::rpc::{self, Bytes};

/// Converts a decoded value to JSON, with the bytes `x` as the string `bin:x`.
fn to_json(value: &Value) -> Json {
    match value {
        Value::Nil => Json::Null,
        Value::Binary(bytes) => json!(format!("bin:{}", bytes.escape_ascii())),
        Value::Map(entries) => {
            let mut object = json!({});
            for (key, value) in entries {
                object[key.as_str().unwrap()] = to_json(value);
            }
            object
        }
        // The other types are displayed as in JSON.
        _ => value.to_string().parse().unwrap(),
    }
}

/// Checks the encoding of a message whose decoder is derived from the same declaration.
#[track_caller]
fn assert_fields(message: &impl serde::Serialize, expected: &Json) {
    let mut encoded = Vec::new();
    rpc::push_value(&mut encoded, message);
    assert_eq!(to_json(&decode_values(&encoded)[0]), *expected);
}

/// Drains a client's messages, and returns them without their headers.
fn drain_bodies(fixture: &mut Fixture, id: ConnectionId) -> Vec<Json> {
    let mut values = fixture.drain_values(id);
    while fixture.node.connections().sendable_bytes(id) > 0 {
        values.extend(fixture.drain_values(id));
    }
    values.retain(|value| value["Seq"].is_nil());
    values.iter().map(to_json).collect()
}

#[test]
fn request_and_its_rejection_keep_their_fields() {
    let mut fixture = Fixture::new();
    let caller = connect_extended(&mut fixture);
    let handler = connect_extended(&mut fixture);
    fixture.call_ok(
        handler,
        "stream",
        1,
        json!({"Type": "query:get", "Prefetch": 1}),
    );
    let request = json!({"Node": "n1", "Name": "get", "Payload": "x", "Timeout": 2_000_000_000});
    fixture.send(caller, &encode_command("request", 1, request.clone()));
    fixture.send(caller, &encode_command("request", 2, request));

    // Clients tell a request from a query by an ID of at least 2^48.
    let id = (1_u64 << 48) + 1;
    let record = json!({
        "Event": "query", "ID": id, "LTime": 1, "Name": "get", "Payload": "bin:x",
        "Sender": "n1", "Timeout": 1_998_000_000,
    });
    assert_eq!(drain_bodies(&mut fixture, handler), [record]);
    assert_eq!(rpc::OBSERVED_ID, 0);

    let rejection = json!({"ID": id, "Error": "busy", "Ran": "no"});
    fixture.send(handler, &encode_command("respond", 2, rejection));
    let response = json!({"Payload": null, "Ran": "no", "Reason": "busy", "Status": "rejected"});
    assert_eq!(drain_bodies(&mut fixture, caller), [response]);
}

#[test]
fn query_with_outcomes_keeps_its_record_types() {
    let mut fixture = Fixture::new();
    let id = connect_extended(&mut fixture);
    let query = json!({"Name": "get", "FilterNodes": ["n9"], "Outcomes": true});
    fixture.send(id, &encode_command("query-targets", 1, query.clone()));
    assert_eq!(drain_bodies(&mut fixture, id), [json!({"Targets": ["n9"]})]);

    fixture.send(id, &encode_command("query", 2, query));
    let records = drain_bodies(&mut fixture, id);
    let types = Vec::from_iter(records.iter().map(|record| &record["Type"]));
    assert_eq!(types, ["targets", "outcome", "done"]);
}

#[test]
fn query_record_keeps_its_fields() {
    let outcome = rpc::OutcomeInfo {
        exit_code: Some(2),
        ran: "yes".into(),
        reason: "full".into(),
        status: "failed".into(),
        truncated: true,
    };
    let record = rpc::QueryRecord {
        from: "n2".into(),
        outcome: Some(outcome),
        payload: Bytes(b"x"),
        targets: vec!["n3".into()],
        r#type: "outcome".into(),
    };
    let expected = json!({
        "From": "n2", "Payload": "bin:x", "Targets": ["n3"], "Type": "outcome",
        "Outcome": {
            "ExitCode": 2, "Ran": "yes", "Reason": "full", "Status": "failed", "Truncated": true,
        },
    });
    assert_fields(&record, &expected);
}

#[test]
fn key_and_leave_responses_keep_their_fields() {
    let rings = rpc::KeyringsInfo {
        primary: [("key".into(), 3)].into(),
        persisted: 2,
        not_persisted: vec!["n3".into()],
    };
    let response = rpc::KeyResponse {
        rings: Some(rings),
        ..rpc::KeyResponse::default()
    };
    let expected = json!({
        "Keys": null, "Messages": {}, "NumErr": 0, "NumNodes": 0, "NumResp": 0,
        "Rings": {"Primary": {"key": 3}, "Persisted": 2, "NotPersisted": ["n3"]},
    });
    assert_fields(&response, &expected);

    let header = rpc::LeaveResponseHeader {
        error: "".into(),
        seq: 1,
        unconfirmed_events: 2,
    };
    assert_fields(
        &header,
        &json!({"Error": "", "Seq": 1, "UnconfirmedEvents": 2}),
    );
}

#[test]
fn position_is_run_and_sequence_number_in_decimal() {
    let mut fixture = Fixture::new();
    fixture.node.enable_history(4_000_000_000);
    for count in 101..=112 {
        fixture
            .node
            .publish_events_lost(fixture.now, "n2".into(), count);
    }
    let id = connect_extended(&mut fixture);
    let body = json!({"Type": "user", "After": "4000000000-11"});
    fixture.send(id, &encode_command("stream", 1, body));
    let position = "4000000000-12";
    let expected = [
        json!({
            "Event": "events-lost", "Sender": "n2", "Count": 112, "Age": 0, "Position": position,
        }),
        json!({"Event": "live", "Position": position}),
    ];
    assert_eq!(drain_bodies(&mut fixture, id), expected);
}

#[test]
fn replay_from_unknown_position_has_gap_and_age_in_nanoseconds() {
    let mut fixture = Fixture::new();
    fixture.node.enable_history(7);
    fixture
        .node
        .publish_events_lost(fixture.now, "n2".into(), 1);
    fixture.now += Duration::from_secs(2);
    let id = connect_extended(&mut fixture);
    let body = json!({"Type": "user", "After": "0"});
    fixture.send(id, &encode_command("stream", 1, body));
    let records = drain_bodies(&mut fixture, id);
    assert_eq!(
        records[0],
        json!({"Event": "gap", "Missed": null, "Position": "7-0"})
    );
    assert_eq!(records[1]["Age"], 2_000_000_000);
}

/// The CLI parses these sections, and clients recognize a serfling agent by `gossip`.
#[test]
fn stats_keep_the_sections_that_clients_parse() {
    let mut fixture = Fixture::new();
    let alive = Member::alive("n2", ([10, 0, 0, 2], 7946));
    let failed = Member::alive("n3", ([10, 0, 0, 3], 7946)).with_status(MemberStatus::Failed);
    for member in [alive, failed] {
        fixture
            .node
            .with_cluster(fixture.now, |cluster| cluster.put(member));
    }
    fixture.now += Duration::from_secs(12);
    let id = connect_extended(&mut fixture);
    fixture.send(id, &encode_command("stats", 1, NO_BODY));
    let stats = drain_bodies(&mut fixture, id).remove(0);

    for section in [
        "failed",
        "flow_control",
        "gossip",
        "handlers",
        "problem_members",
        "problems",
        "process",
        "refused",
        "requests",
        "rpc",
        "rpc_clients",
        "serf_agents",
        "suspects",
    ] {
        assert!(stats[section].is_object(), "{section} is not in {stats}");
    }
    assert_eq!(
        stats["serf_agents"],
        json!({"n2": "10.0.0.2:7946"}),
        "{stats}"
    );
    assert_eq!(stats["flow_control"]["enabled"], "true");
    let failure = stats["failed"]["n3"].as_str().unwrap();
    assert!(failure.starts_with("seconds=12 from="), "{failure}");
    let problem = stats["problems"]["member-failed"].as_str().unwrap();
    assert!(problem.contains(". Hint: "), "{problem}");
}

/// Scripts and alerts select problems by these names.
#[test]
fn problem_kinds_keep_their_names() {
    for kind in ProblemKind::ALL {
        let name = match kind {
            ProblemKind::EventsDropped => "events-dropped",
            ProblemKind::EventsHeld => "events-held",
            ProblemKind::EventsLost => "events-lost",
            ProblemKind::HandlerFailed => "handler-failed",
            ProblemKind::HandlerOverdue => "handler-overdue",
            ProblemKind::IndirectOnly => "indirect-only",
            ProblemKind::KeyMismatch => "key-mismatch",
            ProblemKind::MemberFailed => "member-failed",
            ProblemKind::NotJoined => "not-joined",
            ProblemKind::ReloadFailed => "reload-failed",
            ProblemKind::RestartRequired => "restart-required",
            ProblemKind::SeedOutsideCluster => "seed-outside-cluster",
            ProblemKind::TcpOnly => "tcp-only",
            ProblemKind::WriteFailed => "write-failed",
        };
        assert_eq!(kind.as_str(), name);
    }
}

#[test]
fn outcomes_keep_their_names() {
    for &status in OutcomeStatus::ALL {
        let name = match status {
            OutcomeStatus::Ok => "ok",
            OutcomeStatus::Failed => "failed",
            OutcomeStatus::NoHandler => "no-handler",
            OutcomeStatus::Rejected => "rejected",
            OutcomeStatus::Skipped => "skipped",
            OutcomeStatus::TimedOut => "timed-out",
            OutcomeStatus::Unreachable => "unreachable",
            OutcomeStatus::Lost => "lost",
            OutcomeStatus::Down => "down",
            OutcomeStatus::Left => "left",
            OutcomeStatus::Unknown => "unknown",
            OutcomeStatus::Invalid => "invalid",
        };
        assert_eq!(status.as_str(), name);
        #[cfg(feature = "client")]
        assert_eq!(OutcomeStatus::from_name(name), status);
    }
    for (ran, name) in [(Ran::No, "no"), (Ran::Maybe, "maybe"), (Ran::Yes, "yes")] {
        assert_eq!(ran.as_str(), name);
        #[cfg(feature = "client")]
        assert_eq!(Ran::from_name(name), ran);
    }
}

/// `serfling why` reads these names in the `refused` section of `stats`.
#[test]
fn rejection_reasons_keep_their_names() {
    for (reason, name) in [
        (RejectionReason::NotAllowed, "not_allowed"),
        (RejectionReason::LabelMismatch, "label"),
        (RejectionReason::DecryptionFailed, "decrypt"),
    ] {
        assert_eq!(reason.name(), name);
        assert_eq!(RejectionReason::from_name(name), Some(reason));
    }
}

/// RPC has no error codes, so a client derives the type of an error from its message.
#[test]
fn errors_that_clients_parse_keep_their_messages() {
    use ClusterError::*;
    for (error, message) in [
        (
            ReservedRequestName,
            "the name of a request cannot have the '_serf_' prefix",
        ),
        (TooManyFilters(12), "there can be at most 12 filters"),
        (InvalidFilter("x".to_owned()), "invalid filter: x"),
        (
            TimeoutTooLong,
            "the timeout of a request can be at most 24 hours",
        ),
        (
            RequestTooLarge(12),
            "the request exceeds the limit of 12 bytes",
        ),
        (TooManyEvents, "event rate limit reached: try again shortly"),
        (
            JoinInProgress,
            "a join is in progress: send the event again when the join has completed",
        ),
        (
            Leaving,
            "this node is leaving the cluster: send the event through another node",
        ),
        (
            QueryRateExceeded,
            "query rate limit reached: try again shortly",
        ),
        (
            TooManyQueries(12),
            "12 queries and requests are still open; wait for some to complete, or use a shorter \
             timeout",
        ),
        (
            QueriesOverBudget(12),
            "12 queries and requests are still open, and the memory budget allows no more; wait \
             for some to complete, use a shorter timeout, or raise memory_budget_bytes",
        ),
    ] {
        assert_eq!(error.to_string(), message);
        #[cfg(feature = "client")]
        assert_eq!(ClusterError::from_message(message), Some(error));
    }
}

#[test]
fn errors_that_clients_classify_keep_their_prefixes_and_suffixes() {
    use AgentErrorKind::*;
    for (kind, constant, text) in [
        (
            PermissionDenied,
            PERMISSION_DENIED_PREFIX,
            "Permission denied",
        ),
        (TooManyClients, TOO_MANY_CLIENTS_PREFIX, "Too many clients"),
        (
            NotReady,
            NOT_READY_PREFIX,
            "this node has not joined its cluster yet",
        ),
        (
            NoMatchingMember,
            NO_MATCHING_MEMBER_MESSAGE,
            "no member matches the filters of the request",
        ),
        (
            NetworkNotAllowed,
            NETWORK_NOT_ALLOWED_SUFFIX,
            "is not in an allowed network",
        ),
        (
            KeyMismatch,
            KEY_MISMATCH_SUFFIX,
            "both nodes need the same encryption key",
        ),
    ] {
        assert_eq!(constant, text);
        let message = match kind {
            NetworkNotAllowed | KeyMismatch => {
                format!("1 error occurred:\n\t* Failed to join 10.0.0.1: {text}\n\n")
            }
            _ => text.to_owned(),
        };
        assert_eq!(AgentErrorKind::classify(&message), Some(kind));
    }
}
