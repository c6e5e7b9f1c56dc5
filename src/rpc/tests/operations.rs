//! A response's shape depends only on its command, regardless of how the cluster completes the operation.

use super::*;
use crate::cluster::Output;
use crate::model::{
    ClusterError, JoinFailures, Member, Operation, OperationId, Outcome, QueryId, QueryRequest,
};
use crate::wire::rpc::Command;

/// A cluster that completes every operation with the same outcome. Without an outcome, it never completes operations or queries.
struct Ends {
    fleet: Fleet,
    outcome: Option<Outcome>,
}

impl Cluster for Ends {
    fn local(&self) -> &Member {
        self.fleet.local()
    }

    fn members_version(&self) -> u64 {
        self.fleet.members_version()
    }

    fn visit_members(&self, visit: &mut dyn FnMut(&Member)) {
        self.fleet.visit_members(visit);
    }

    fn member_count(&self) -> usize {
        self.fleet.member_count()
    }

    fn user_event(
        &mut self,
        now: Instant,
        name: &str,
        payload: &[u8],
        coalesce: bool,
    ) -> Result<(), ClusterError> {
        self.fleet.user_event(now, name, payload, coalesce)
    }

    fn query(&mut self, now: Instant, request: QueryRequest) -> Result<QueryId, ClusterError> {
        self.fleet.query(now, request)
    }

    fn respond(&mut self, now: Instant, id: QueryId, payload: &[u8]) -> Result<(), ClusterError> {
        self.fleet.respond(now, id, payload)
    }

    fn start(&mut self, now: Instant, operation: Operation) -> OperationId {
        self.fleet.start(now, operation)
    }

    fn poll_output(&mut self) -> Option<Output> {
        loop {
            match (self.fleet.poll_output()?, &self.outcome) {
                (Output::Completed { operation_id, .. }, Some(outcome)) => {
                    let outcome = outcome.clone();
                    return Some(Output::Completed {
                        operation_id,
                        outcome,
                    });
                }
                (Output::Completed { .. } | Output::QueryDone { .. }, None) => {}
                (output, _) => return Some(output),
            }
        }
    }
}

#[test]
fn response_shape_matches_command_for_every_outcome() {
    let error = || ClusterError::Other("no".to_owned());
    let keys = |error| Outcome::Keys {
        report: Default::default(),
        error,
    };
    let joined = |count| {
        let failures = Some(JoinFailures(vec!["nobody there".to_owned()]));
        Outcome::Joined { count, failures }
    };
    for (outcome, says) in [
        (Outcome::Done(Ok(())), ""),
        (Outcome::Done(Err(error())), "no"),
        (Outcome::Left, ""),
        (Outcome::LeftUnconfirmed { events: 3 }, ""),
        // One of two addresses responded.
        (joined(1), ""),
        (joined(0), "1 error occurred:\n\t* nobody there\n\n"),
        (keys(None), ""),
        (keys(Some(error())), "no"),
    ] {
        let fleet = Fleet::new("n1");
        let outcome = Some(outcome);
        let cluster = Ends { fleet, outcome };
        let mut scene = Scene::before(Instant::now(), Config::default(), cluster);
        let id = scene.client();
        let mut requests = every_request();
        requests.push(("leave", NONE));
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
                let (header, body) = scene.exchange(id, command, 1, body);
                assert_eq!(text(&header, "Error"), says, "{command}");
                assert_eq!(body.is_some(), has_body, "{command}");
            }
        }
    }
}

/// Returns a server whose cluster never completes anything, and a connected client.
fn forgetful() -> (Scene<Ends>, SessionId) {
    let fleet = Fleet::new("n1");
    let outcome = None;
    let cluster = Ends { fleet, outcome };
    let mut scene = Scene::before(Instant::now(), Config::default(), cluster);
    let id = scene.client();
    (scene, id)
}

#[test]
fn abandoned_operation_times_out() {
    let (mut scene, id) = forgetful();
    scene.send(
        id,
        &request("join", 1, json!({"Existing": ["a"], "Replay": false})),
    );
    scene.send(id, &request("stats", 2, NONE));
    scene.wait(Duration::from_secs(25));
    assert_eq!(scene.values(id), []);
    scene.wait(Duration::from_secs(10));
    let answers = scene.values(id);
    assert_eq!(
        text(&answers[0], "Error"),
        "timed out: the operation did not complete within 30s"
    );
    assert_eq!(
        (number(&answers[1], "Num"), number(&answers[2], "Seq")),
        (0, 2)
    );
    assert_eq!(scene.node.poll_timeout(), None, "no timers remain");
}

#[test]
fn abandoned_query_times_out() {
    for (timeout, lasts) in [(Duration::from_secs(3), 3), (Duration::ZERO, 30)] {
        let (mut scene, id) = forgetful();
        let body = json!({"Name": "load", "Timeout": timeout.as_nanos() as u64});
        assert_eq!(scene.ask(id, "query", 1, body), "");
        scene.wait(Duration::from_secs(lasts - 1));
        assert_eq!(scene.values(id), []);
        scene.wait(Duration::from_secs(4));
        let values = scene.values(id);
        let last = values.last().map(|record| text(record, "Type"));
        assert_eq!(last.as_deref(), Some("done"), "{values:?}");
    }
}

#[test]
fn internal_query_names_are_reserved_for_any_backend() {
    let (mut scene, id) = forgetful();
    let mut ask = |name: &str| scene.ask(id, "query", 1, json!({"Name": name}));
    let reserved = "Queries cannot contain the '_serf_' prefix";
    assert_eq!(ask("_serf_list-keys"), reserved);
    assert_eq!(ask("_serf_ping"), "");
}
