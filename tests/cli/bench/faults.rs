//! Checks that `serfling bench` reports accurately, by running it against a fake agent with
//! injected faults: stalls, errors, and lost, duplicated or reordered events.
//!
//! The machine may be busy, so latencies are only compared with lower bounds that the fault
//! guarantees.

use std::io::{BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rmpv::Value as Msgpack;
use serde_json::Value;

use super::periods::assert_consistent_periods;
use super::{read_counter, run_bench};
use crate::common::raw::map;
use crate::common::{mock_server, wait_for};

/// How the fake agent treats an `event` command. A `request` or `tags` can only be delayed.
#[derive(Clone, Copy)]
enum EventBehavior {
    /// Accept the event, and deliver it this many times.
    Deliver(usize),
    /// Accept the event, and deliver it after the next one.
    Reorder,
    /// Accept and deliver the event after a delay, which also holds up the commands behind it.
    Delay(Duration),
    /// Accept the event immediately, and deliver it after a delay.
    Straggle(Duration),
    /// Respond with an error, and do not deliver the event.
    Reject,
    /// Never respond.
    Ignore,
}

/// The exit code with which `serfling bench` reports that a threshold was not met or no rate was
/// sustained.
const THRESHOLD_EXIT_CODE: i32 = 99;

/// The behavior of a correct agent.
const DELIVER_ONCE: EventBehavior = EventBehavior::Deliver(1);

/// The state that all connections of a fake agent share.
#[derive(Default)]
struct FakeAgentState {
    /// Number of events, requests and tag changes received, which is the index of the next one.
    event_count: u64,
    /// Each subscribed socket, with the `Seq` of its stream.
    subscribers: Vec<(TcpStream, Msgpack)>,
    /// Payloads to deliver after the next event.
    withheld_payloads: Vec<Msgpack>,
}

/// Starts a fake agent and returns its RPC address. The callback chooses how to treat each event,
/// given its zero-based index.
fn start_fake_agent(choose_behavior: fn(u64) -> EventBehavior) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let agent_state = Arc::new(Mutex::new(FakeAgentState::default()));
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let agent_state = Arc::clone(&agent_state);
            std::thread::spawn(move || serve_connection(&socket, &agent_state, choose_behavior));
        }
    });
    address
}

/// Serves one connection until it closes.
fn serve_connection(
    socket: &TcpStream,
    agent_state: &Mutex<FakeAgentState>,
    choose_behavior: fn(u64) -> EventBehavior,
) {
    socket.set_nodelay(true).unwrap();
    let mut reader = BufReader::new(socket);
    let mut read_object = || rmpv::decode::read_value(&mut reader).ok();
    while let Some(header) = read_object() {
        // All other commands that the tests send have a body.
        if header["Command"].as_str() == Some("stats") {
            send_response(socket, &header["Seq"], "", Some(&Msgpack::Map(Vec::new())));
            continue;
        }
        let Some(body) = read_object() else { return };
        let seq = &header["Seq"];
        let mut agent_state = agent_state.lock().unwrap();
        let mut error = "";
        match header["Command"].as_str().unwrap() {
            "stream" => agent_state
                .subscribers
                .push((socket.try_clone().unwrap(), seq.clone())),
            command @ ("request" | "tags") => {
                if let EventBehavior::Delay(delay) = choose_behavior(agent_state.event_count) {
                    std::thread::sleep(delay);
                }
                agent_state.event_count += 1;
                let body = (command == "request").then(|| Msgpack::Map(Vec::new()));
                send_response(socket, seq, "", body.as_ref());
                continue;
            }
            "event" => {
                let behavior = choose_behavior(agent_state.event_count);
                agent_state.event_count += 1;
                let payload = body["Payload"].clone();
                match behavior {
                    EventBehavior::Deliver(copies) => agent_state.deliver(vec![payload; copies]),
                    EventBehavior::Reorder => agent_state.withheld_payloads.push(payload),
                    EventBehavior::Delay(delay) => {
                        std::thread::sleep(delay);
                        agent_state.deliver(vec![payload]);
                    }
                    EventBehavior::Straggle(delay) => {
                        send_response(socket, seq, "", None);
                        std::thread::sleep(delay);
                        agent_state.deliver(vec![payload]);
                        continue;
                    }
                    EventBehavior::Reject => error = "injected failure",
                    EventBehavior::Ignore => continue,
                }
            }
            _ => {}
        }
        send_response(socket, seq, error, None);
    }
}

impl FakeAgentState {
    /// Sends `payloads` to every subscriber, followed by any payloads that were held back.
    fn deliver(&mut self, payloads: Vec<Msgpack>) {
        for payload in payloads.into_iter().chain(self.withheld_payloads.drain(..)) {
            let fields = [("Event", "user".into()), ("Payload", payload)];
            let record = Msgpack::Map(fields.map(|(key, value)| (key.into(), value)).to_vec());
            for (socket, seq) in &self.subscribers {
                send_response(socket, seq, "", Some(&record));
            }
        }
    }
}

fn send_response(mut socket: &TcpStream, seq: &Msgpack, error: &str, body: Option<&Msgpack>) {
    let header = vec![("Error".into(), error.into()), ("Seq".into(), seq.clone())];
    let mut bytes = Vec::new();
    for object in [&Msgpack::Map(header)].into_iter().chain(body) {
        rmpv::encode::write_value(&mut bytes, object).unwrap();
    }
    // The benchmark may already have disconnected.
    let _ = socket.write_all(&bytes);
}

/// Runs the benchmark with one client against a fake agent. Returns the exit code, the JSON report
/// and standard error.
fn run_against_fake_agent(
    choose_behavior: fn(u64) -> EventBehavior,
    arguments: &str,
) -> (i32, Value, String) {
    let arguments = format!("-format=json -clients=1 {arguments}");
    let arguments: Vec<_> = arguments.split(' ').collect();
    let Output {
        status,
        stdout,
        stderr,
    } = run_bench(&start_fake_agent(choose_behavior), &arguments);
    let stderr = String::from_utf8(stderr).unwrap();
    let report: Value =
        serde_json::from_slice(&stdout).unwrap_or_else(|_| panic!("no report: {stderr}"));
    let is_sweep = report["steps"].is_array();
    if !is_sweep {
        assert_consistent_periods(&report);
    }
    (status.code().unwrap(), report, stderr)
}

/// A response time statistic from the report, converted from microseconds to milliseconds.
fn response_millis(report: &Value, statistic: &str) -> f64 {
    report["response"][statistic].as_f64().unwrap() / 1e3
}

#[test]
fn commands_scheduled_during_final_stall_are_measured() {
    let stall_once = |event_index| match event_index {
        200 => EventBehavior::Delay(Duration::from_secs(2)),
        _ => DELIVER_ONCE,
    };
    let (exit_code, report, _) =
        run_against_fake_agent(stall_once, "-rate=300 -duration=1s -timeout=60s event");
    assert_eq!(exit_code, 0, "{report}");
    assert_eq!(read_counter(&report, "answered"), 300, "{report}");
    // The last third of the commands is scheduled during the stall. Omitting them would leave the
    // 90th percentile low.
    assert!(response_millis(&report, "p90") > 1500.0, "{report}");
}

#[test]
fn late_delivery_raises_latency_but_does_not_lower_throughput() {
    let straggle_last = |event_index| match event_index {
        9 => EventBehavior::Straggle(Duration::from_secs(2)),
        _ => DELIVER_ONCE,
    };
    let arguments = "-rate=100 -duration=100ms -interval=50ms -timeout=60s -subscribers=1 fan-out";
    let (_, report, _) = run_against_fake_agent(straggle_last, arguments);
    assert!(response_millis(&report, "max") >= 2000.0, "{report}");
    // However busy the machine is, the agent has accepted the last event about two seconds before
    // the run ends.
    let load_secs_max = report["until_seconds"].as_f64().unwrap() - 1.0;
    let throughput = report["answered_per_second"].as_f64().unwrap();
    assert!(throughput > 10.0 / load_secs_max, "{report}");
}

#[test]
fn one_late_request_does_not_count_as_a_missed_rate() {
    assert_late_last_response_keeps_rate("-node=n1 request");
}

#[test]
fn broadcast_of_the_last_tag_change_does_not_count_as_a_missed_rate() {
    assert_late_last_response_keeps_rate("tags");
}

#[test]
fn queue_of_tag_changes_counts_as_a_missed_rate() {
    let delay_all = |_| EventBehavior::Delay(Duration::from_millis(300));
    let arguments = "-rate=20 -depth=256 -duration=300ms -timeout=60s tags";
    let (_, report, _) = run_against_fake_agent(delay_all, arguments);
    let warnings = report["warnings"].to_string();
    assert!(warnings.contains("was not reached"), "{report}");
}

fn assert_late_last_response_keeps_rate(workload: &str) {
    let delay_last = |command_index| match command_index {
        4 => EventBehavior::Delay(Duration::from_secs(1)),
        _ => DELIVER_ONCE,
    };
    let arguments = &format!("-rate=10 -duration=500ms -timeout=60s {workload}");
    // On a busy machine, the generator itself can fall behind.
    wait_for("a run reaches its rate", || {
        let (_, report, _) = run_against_fake_agent(delay_last, arguments);
        assert!(response_millis(&report, "max") >= 1000.0, "{report}");
        !report["warnings"].to_string().contains("was not reached")
    });
}

#[test]
fn intervals_include_late_deliveries_but_not_the_wait_for_lost_ones() {
    let lose_and_straggle = |event_index| match event_index {
        0 => EventBehavior::Deliver(0),
        _ => EventBehavior::Straggle(Duration::from_millis(200)),
    };
    let arguments = "-commands=2 -interval=50ms -timeout=1s -subscribers=1 fan-out";
    let (_, report, _) = run_against_fake_agent(lose_and_straggle, arguments);
    assert!(read_counter(&report, "lost") > 0, "{report}");
}

#[test]
fn run_fails_if_no_event_is_delivered() {
    let arguments = "-commands=2 -timeout=1s -subscribers=1 fan-out";
    // On a busy machine, the responses can miss the timeout, which is another failure.
    wait_for("a run reports that nothing arrived", || {
        let (exit_code, report, stderr) =
            run_against_fake_agent(|_| EventBehavior::Deliver(0), arguments);
        assert_eq!(exit_code, 1, "{report}");
        stderr.contains("Error: nothing arrived")
    });
}

#[test]
fn commands_to_silent_agent_count_as_unanswered() {
    let fall_silent = |event_index| match event_index {
        ..20 => DELIVER_ONCE,
        _ => EventBehavior::Ignore,
    };
    let (exit_code, report, stderr) = run_against_fake_agent(
        fall_silent,
        "-rate=250 -duration=1s -interval=250ms -timeout=3s event",
    );
    let unanswered_count = read_counter(&report, "unanswered");
    assert_eq!(
        read_counter(&report, "answered") + unanswered_count,
        250,
        "{report}"
    );
    // Only the first 20 of the 250 commands can get a response.
    assert!(unanswered_count >= 230, "{report}");
    assert!(response_millis(&report, "p50") > 3000.0, "{report}");
    assert_eq!(exit_code, 1);
    assert!(stderr.contains("commands had no response"), "{stderr}");
}

#[test]
fn missed_rate_causes_warning() {
    let delay_all = |_| EventBehavior::Delay(Duration::from_millis(5));
    let (exit_code, report, stderr) =
        run_against_fake_agent(delay_all, "-rate=1000 -duration=100ms -timeout=60s event");
    assert_eq!(exit_code, 0, "{stderr}");
    let warning = "the requested rate was not reached";
    assert!(stderr.contains(warning), "{stderr}");
    assert!(report["warnings"].to_string().contains(warning), "{report}");
}

#[test]
#[ignore = "slow"]
fn lost_duplicate_and_reordered_events_are_counted_separately() {
    let inject_faults = |event_index| match event_index % 10 {
        1 | 9 => EventBehavior::Deliver(0),
        2 | 3 => EventBehavior::Deliver(2),
        5 => EventBehavior::Reorder,
        _ => DELIVER_ONCE,
    };
    let load_flags = "-commands=100 -duration=60s -timeout=5s -subscribers=3 -threads=2";
    let (exit_code, report, stderr) = run_against_fake_agent(
        inject_faults,
        &format!("{load_flags} -threshold=lost==0 fan-out"),
    );
    let counts =
        ["delivered", "lost", "duplicates", "reordered"].map(|name| read_counter(&report, name));
    // Of 100 events, 20 are lost, 20 duplicated and 10 reordered, for each of 3 subscribers.
    assert_eq!(counts, [240, 60, 60, 30], "{report}");
    assert_eq!(exit_code, THRESHOLD_EXIT_CODE);
    let violation = "Threshold not met: lost==0 (lost was 60)";
    assert!(stderr.contains(violation), "{stderr}");
}

#[test]
fn rejected_command_counts_as_error_not_loss() {
    let reject_first = |event_index| match event_index {
        0 => EventBehavior::Reject,
        _ => DELIVER_ONCE,
    };
    let arguments = "-commands=50 -duration=60s -subscribers=2 fan-out";
    let (exit_code, report, stderr) = run_against_fake_agent(reject_first, arguments);
    let counts =
        ["answered", "errors", "delivered", "lost"].map(|name| read_counter(&report, name));
    // Each of the 49 accepted events reaches both subscribers.
    assert_eq!(counts, [49, 1, 98, 0], "{report}");
    assert_eq!(exit_code, 1, "{report}");
    let expected_error = "rejected 1 of 50 commands. The first error was: injected failure";
    assert!(stderr.contains(expected_error), "{stderr}");
}

#[test]
fn intervals_cover_whole_run() {
    let load_flags = "-rate=200 -duration=1s -interval=250ms -timeout=60s -clients=4 -threads=2";
    let thresholds = "-threshold=answered>=200 -threshold=max<1m";
    let (exit_code, report, stderr) = run_against_fake_agent(
        |_| DELIVER_ONCE,
        &format!("{load_flags} {thresholds} event"),
    );
    assert_eq!(exit_code, 0, "{stderr}");
    let intervals = report["intervals"].as_array().unwrap();
    assert_eq!(intervals.len(), 4, "{report}");
    let response_counts = intervals
        .iter()
        .map(|interval| read_counter(interval, "answered"));
    assert_eq!(response_counts.sum::<u64>(), 200, "{report}");
}

#[test]
#[ignore = "slow"]
fn sweep_stays_below_agent_capacity_and_plots_each_step() {
    let delay_all = |_| EventBehavior::Delay(Duration::from_millis(10));
    let dir = tempfile::tempdir().unwrap();
    let plot_path = dir.path().join("sweep.svg");
    let load_flags = "-sweep=10s -rate=40 -duration=500ms -timeout=60s";
    let (exit_code, report, stderr) = run_against_fake_agent(
        delay_all,
        &format!("{load_flags} -plot={} event", plot_path.display()),
    );
    // At 10 ms per command, the agent completes at most 100 commands per second. On a starved
    // machine, no rate may be sustained at all.
    let highest_rate = report["highest_sustained_rate"].as_u64();
    assert!(highest_rate.is_none_or(|rate| rate < 115), "{report}");
    let expected_code = match highest_rate {
        Some(_) => 0,
        None => THRESHOLD_EXIT_CODE,
    };
    assert_eq!(exit_code, expected_code, "{stderr}");
    let steps = report["steps"].as_array().unwrap();
    assert!(steps.len() >= 3, "{report}");
    assert_eq!(steps.last().unwrap()["sustained"], false, "{report}");
    let svg = std::fs::read_to_string(plot_path).unwrap();
    let final_runs = steps.iter().filter(|step| step["repeated"] != true);
    assert_eq!(
        svg.matches("<circle").count(),
        2 * final_runs.count(),
        "{svg}"
    );
}

/// Lists the rate of each run of a sweep, and whether it was sustained.
fn sweep_verdicts(report: &Value) -> Vec<(u64, bool)> {
    let steps = report["steps"].as_array().unwrap().iter();
    Vec::from_iter(steps.map(|step| (read_counter(step, "rate"), step["sustained"] == true)))
}

#[test]
#[ignore = "slow"]
fn sweep_repeats_a_step_that_one_pause_has_failed() {
    // Each run at the first rate sends one event, which therefore cannot fall behind. Later runs
    // get errors, which ends the sweep.
    let pause_once = |event_index| match event_index {
        0 => EventBehavior::Delay(Duration::from_secs(3)),
        1 => DELIVER_ONCE,
        _ if event_index % 2 == 0 => DELIVER_ONCE,
        _ => EventBehavior::Reject,
    };
    for bound in ["-sweep=2s", "-sweep=1m -threshold=max<2s"] {
        let flags = format!("{bound} -rate=1 -duration=1s -timeout=1m event");
        let (exit_code, report, _) = run_against_fake_agent(pause_once, &flags);
        assert_eq!(sweep_verdicts(&report), [(1, false), (1, true), (2, false)]);
        assert_eq!(report["steps"][0]["repeated"], true, "{report}");
        assert_eq!(report["limited_by"][0], "commands were rejected");
        assert_eq!(exit_code, 0, "{report}");
    }
}

#[test]
fn sweep_repeats_a_slow_step_only_once_and_excuses_no_fault() {
    let assert_run_count = |choose_behavior, load: &str, run_count| {
        // No agent meets this bound, and no sweep searches below this rate.
        let flags = format!("-sweep=1ns -rate=19 -duration=200ms {load}");
        let (exit_code, report, _) = run_against_fake_agent(choose_behavior, &flags);
        assert_eq!(
            sweep_verdicts(&report),
            vec![(19, false); run_count],
            "{report}"
        );
        assert_eq!(exit_code, THRESHOLD_EXIT_CODE);
    };
    assert_run_count(|_| DELIVER_ONCE, "-timeout=1m event", 2);
    assert_run_count(|_| DELIVER_ONCE, "-timeout=1m -threshold=sent==0 event", 1);
    assert_run_count(|_| EventBehavior::Deliver(2), "-timeout=1m fan-out", 1);
    assert_run_count(
        |index| EventBehavior::Deliver(index.min(1) as usize),
        "-timeout=1s fan-out",
        1,
    );
    assert_run_count(
        |index| {
            if index == 0 {
                EventBehavior::Reject
            } else {
                DELIVER_ONCE
            }
        },
        "-timeout=1m event",
        1,
    );
}

#[test]
#[ignore = "slow"]
fn minimum_rate_judges_only_the_best_step_of_a_sweep() {
    // The other threshold ends the sweep at two events per second.
    let flags = "-sweep=1m -rate=1 -duration=1s -timeout=1m -threshold=sent<3";
    for (operator, minimum) in [(">", 1.5), (">=", 3.0)] {
        let flags = format!("{flags} -threshold=answered_per_second{operator}{minimum} event");
        let (exit_code, report, stderr) = run_against_fake_agent(|_| DELIVER_ONCE, &flags);
        assert_eq!(sweep_verdicts(&report)[0], (1, true), "{report}");
        // Only a starved machine misses the lower minimum.
        let mut steps = report["steps"].as_array().unwrap().iter();
        let best_step = steps.rfind(|step| step["sustained"] == true).unwrap();
        let is_met = best_step["answered_per_second"].as_f64().unwrap() > minimum;
        let expected_code = if is_met { 0 } else { THRESHOLD_EXIT_CODE };
        assert_eq!(exit_code, expected_code, "{stderr}");
        assert_eq!(
            stderr.contains("Threshold not met: answered_per_second"),
            exit_code != 0
        );
    }
}

#[test]
#[ignore = "slow"]
fn comparison_states_no_ratio_if_the_rounds_disagree() {
    // Each run sends one event. The main agent loses the first round and wins the second.
    let main_address = start_fake_agent(|event_index| match event_index {
        0 => EventBehavior::Delay(Duration::from_secs(2)),
        _ => DELIVER_ONCE,
    });
    let baseline_address = start_fake_agent(|event_index| match event_index {
        0 => DELIVER_ONCE,
        _ => EventBehavior::Delay(Duration::from_secs(1)),
    });
    let compare_flag = format!("-compare={baseline_address}");
    let arguments = [
        &compare_flag,
        "-repeat=2",
        "-clients=1",
        "-commands=1",
        "event",
    ];
    let output = run_bench(&main_address, &arguments);
    let report = String::from_utf8(output.stdout).unwrap();
    let headline = report.lines().next().unwrap();
    assert!(!headline.contains(" times "), "{report}");
    assert!(report.contains(" times lower to "), "{report}");
}

#[test]
fn closed_handshake_points_to_the_limit_of_unauthenticated_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            // Close only after the client has sent something, so that its connect has succeeded.
            let _ = rmpv::decode::read_value(&mut socket);
        }
    });
    let output = run_bench(&address, &["-clients=1", "connect"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(stderr.contains("unauthenticated connections"), "{stderr}");
}

/// Serf responds to `stream` before the subscription takes effect, and executes the connection's
/// next command only afterward.
#[test]
fn load_starts_after_subscriptions_are_confirmed() {
    let stream_state = Mutex::new("stream is pending");
    let port = mock_server::spawn_server(move |command, seq, stream| {
        let mut error = "";
        let mut body = None;
        match command {
            "stats" => body = Some(Msgpack::Map(Vec::new())),
            "stop" => *stream_state.lock().unwrap() = "stream is active",
            // The error ends the run, and shows the state in which the event arrived.
            "event" => error = *stream_state.lock().unwrap(),
            _ => {}
        }
        mock_server::send_response(stream, seq, error, body.as_ref());
    });
    let arguments = ["-clients=1", "-subscribers=1", "-commands=1", "fan-out"];
    let output = run_bench(&format!("127.0.0.1:{port}"), &arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("stream is active"), "{output:?}");
}

#[test]
fn response_of_another_member_does_not_complete_a_query() {
    let port = mock_server::spawn_server(|command, seq, stream| {
        let stats = map([("agent", map([("name", "n1".into())]))]);
        mock_server::send_response(stream, seq, "", (command == "stats").then_some(&stats));
        if command == "query" {
            for record_type in ["response", "done"] {
                let record = map([("From", "n2".into()), ("Type", record_type.into())]);
                mock_server::send_response(stream, seq, "", Some(&record));
            }
        }
    });
    let arguments = ["-commands=1", "-timeout=1m", "-threshold=lost==0", "query"];
    let output = run_bench(&format!("127.0.0.1:{port}"), &arguments);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("lost==0 (lost was 1)"), "{output:?}");
    assert!(stderr.contains("Error: nothing arrived"), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
}
