//! Tests of `request` against a scripted agent, which decides what happens between any two
//! commands.

use std::sync::Mutex;
use std::time::Instant;

use rmpv::Value as Msgpack;

use super::*;
use crate::common::mock_server::spawn_server_with_bodies;
use crate::common::raw::{field, u64_field};

/// A request that the command has sent, other than those before the first batch.
#[derive(Debug, Clone)]
struct Piece {
    nodes: Vec<String>,
    timeout: Duration,
    received_at: Instant,
}

#[derive(Default)]
struct Received {
    pieces: Vec<Piece>,
    list_count: usize,
}

/// The node that is down for the latest piece, or the error with which the agent rejects it.
type Verdict = Result<Option<&'static str>, &'static str>;

/// Starts an agent with `member_count` members. `decide` gets the pieces so far.
fn spawn_agent(
    member_count: usize,
    decide: impl Fn(&[Piece]) -> Verdict + Send + Sync + 'static,
) -> (u16, Arc<Mutex<Received>>) {
    let names = Vec::from_iter((0..member_count).map(|number| format!("n{number:03}")));
    let received = Arc::<Mutex<Received>>::default();
    let shared = Arc::clone(&received);
    let port = spawn_server_with_bodies(move |command, seq, body, stream| {
        let mut received = shared.lock().unwrap();
        let response = match command {
            "stats" => map([("gossip", map([])), ("agent", map([("name", "ci".into())]))]),
            "query-targets" => map([("Targets", Msgpack::from_iter(names.clone()))]),
            "members" => {
                received.list_count += 1;
                let members = names.iter().map(|name| encode_member(name, &[]));
                map([("Members", Msgpack::Array(members.collect()))])
            }
            "query" if is_preparation(&str_field(body, "Name")) => {
                return send_outcomes(stream, seq, &[], None);
            }
            "query" => {
                let nodes = field(body, "FilterNodes").unwrap().as_array().unwrap();
                let nodes = Vec::from_iter(nodes.iter().map(|node| node.as_str().unwrap().into()));
                received.pieces.push(Piece {
                    nodes: nodes.clone(),
                    timeout: Duration::from_nanos(u64_field(body, "Timeout")),
                    received_at: Instant::now(),
                });
                return match decide(&received.pieces) {
                    Ok(down) => send_outcomes(stream, seq, &nodes, down),
                    Err(error) => send_response(stream, seq, error, None),
                };
            }
            _ => return send_response(stream, seq, "", None),
        };
        send_response(stream, seq, "", Some(&response));
    });
    (port, received)
}

/// Whether a request looks for other rollouts or their handlers.
fn is_preparation(name: &str) -> bool {
    name.starts_with("_serf_rollout:") || name.starts_with("_serf_status:")
}

fn send_outcomes(stream: &mut std::net::TcpStream, seq: u64, nodes: &[String], down: Option<&str>) {
    send_response(stream, seq, "", None);
    for node in nodes {
        let status = if down == Some(node) { "down" } else { "ok" };
        let record = map([
            ("Type", "outcome".into()),
            ("From", node.as_str().into()),
            (
                "Outcome",
                map([("Status", status.into()), ("Ran", "yes".into())]),
            ),
        ]);
        send_response(stream, seq, "", Some(&record));
    }
    send_response(stream, seq, "", Some(&map([("Type", "done".into())])));
}

fn run_against(port: u16, arguments: &[&str]) -> (String, Option<i32>) {
    stdout_and_code(&run(
        AgentKind::Serfling,
        port,
        &[&["request"], arguments].concat(),
    ))
}

/// The member accepts the first ping after its update, as one that is still draining does.
#[test]
fn member_that_stops_after_its_first_check_fails_the_first_and_the_last_batch() {
    for (broken, summary) in [
        ("n000", "1 down (n000), 2 skipped"),
        ("n002", "2 ok, 1 down (n002)"),
    ] {
        let (port, _) = spawn_agent(3, move |pieces| {
            let is_for_broken = |piece: &&Piece| piece.nodes.iter().any(|node| node == broken);
            // The update and one ping succeed.
            Ok((pieces.iter().filter(is_for_broken).count() > 2).then_some(broken))
        });
        let (stdout, exit_code) = run_against(port, &["-batch=1", "-timeout=5s", "deploy"]);
        assert!(stdout.contains(summary), "{stdout}");
        assert_eq!(exit_code, Some(2));
    }
}

#[test]
fn member_that_stops_long_after_its_batch_fails_the_rollout() {
    let (port, _) = spawn_agent(20, |pieces| {
        let mut nodes = pieces.iter().flat_map(|piece| &piece.nodes);
        Ok(nodes.any(|node| node == "n018").then_some("n000"))
    });
    let arguments = ["-batch=1", "-batch-wait=0s", "-timeout=5s", "deploy"];
    let (stdout, exit_code) = run_against(port, &arguments);
    assert!(stdout.contains("19 ok, 1 down (n000)"), "{stdout}");
    assert_eq!(exit_code, Some(2));
}

#[test]
fn member_whose_gate_was_not_awaited_is_not_ok() {
    let (port, _) = spawn_agent(2, |_| Ok(Some("n001")));
    let arguments = ["-wait-tag=version=v2", "-max-failures=0", "deploy"];
    let (stdout, exit_code) = run_against(port, &arguments);
    assert!(
        stdout.contains("1 down (n001), 1 unfinished (n000)"),
        "{stdout}"
    );
    assert_eq!(exit_code, Some(2));
}

const TOO_LARGE: &str = "the request exceeds the limit of 1024 bytes";
const RATE_LIMITED: &str = "query rate limit reached";

/// Two pieces fit within the rate limit, and the rest never do.
fn decide_as_for_serf_members(pieces: &[Piece]) -> Verdict {
    let is_small = |piece: &&Piece| piece.nodes.len() <= 5;
    match pieces.iter().filter(is_small).count() {
        _ if !is_small(&pieces.last().unwrap()) => Err(TOO_LARGE),
        ..=2 => Ok(None),
        _ => Err(RATE_LIMITED),
    }
}

#[test]
fn pieces_of_a_batch_share_one_deadline() {
    let (port, received) = spawn_agent(20, decide_as_for_serf_members);
    let payload = "p".repeat(600);
    let (stdout, exit_code) = run_against(port, &["-timeout=8s", "deploy", &payload]);
    assert!(
        stdout.contains("20 nodes, 10 ok, 10 unreachable"),
        "{stdout}"
    );
    assert!(stdout.contains(RETRY_HEADING), "{stdout}");
    assert_eq!(exit_code, Some(2));

    // The command computes a timeout after it has had the response to the previous piece.
    let pieces = &received.lock().unwrap().pieces;
    let deadline = pieces[0].received_at + pieces[0].timeout;
    for pair in pieces.windows(2) {
        assert!(
            pair[0].received_at + pair[1].timeout <= deadline,
            "{pair:?}"
        );
    }
}

#[test]
fn outcomes_are_printed_if_a_signal_arrives_while_pieces_wait() {
    static COMMAND_PID: OnceLock<Pid> = OnceLock::new();
    let (port, _) = spawn_agent(20, |pieces| {
        decide_as_for_serf_members(pieces).inspect_err(|error| {
            if *error == RATE_LIMITED {
                kill_process(*COMMAND_PID.wait(), Signal::TERM).unwrap();
            }
        })
    });
    let command = new_command(AgentKind::Serfling.binary())
        .args(["request", &format!("-rpc-addr=127.0.0.1:{port}"), "deploy"])
        .arg("p".repeat(600))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    COMMAND_PID.set(Pid::from_child(&command)).unwrap();
    let output = command.wait_with_output().unwrap();
    let (stdout, _) = stdout_and_code(&output);
    assert!(stdout.contains("20 nodes, 10 ok, 10 skipped"), "{stdout}");
    assert_eq!(output.status.signal(), Some(Signal::TERM.as_raw()));
}
