//! Checks that `serfling bench` reports the truth about a fake agent with known faults.
//!
//! The machine may be busy, so latencies are only compared with lower bounds that the fault guarantees.

use std::io::{BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rmpv::Value as Msgpack;
use serde_json::Value;

use super::{bench, count};

/// How the fake agent treats an `event` request.
#[derive(Clone, Copy)]
enum Behavior {
    /// Accept the event, and deliver it this many times.
    Deliver(usize),
    /// Accept the event, and deliver it after the next one.
    Reorder,
    /// Accept and deliver the event after a delay, which also holds up the requests behind it.
    Delay(Duration),
    Reject,
    /// Never respond.
    Ignore,
}

const NORMAL: Behavior = Behavior::Deliver(1);

#[derive(Default)]
struct State {
    events: u64,
    /// Sockets with a stream, and its `Seq`.
    subscribers: Vec<(TcpStream, Msgpack)>,
    held_back: Vec<Msgpack>,
}

/// Starts an agent that chooses a behavior from the number of each event, and returns its address.
fn fake_agent(behavior: fn(u64) -> Behavior) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let state = Arc::new(Mutex::new(State::default()));
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let state = Arc::clone(&state);
            std::thread::spawn(move || serve(&socket, &state, behavior));
        }
    });
    address
}

/// Serves one connection until it closes. Every command that the tests send has a body.
fn serve(socket: &TcpStream, state: &Mutex<State>, behavior: fn(u64) -> Behavior) {
    socket.set_nodelay(true).unwrap();
    let mut reader = BufReader::new(socket);
    let mut read = || rmpv::decode::read_value(&mut reader).ok();
    while let (Some(header), Some(body)) = (read(), read()) {
        let (seq, mut state) = (&header["Seq"], state.lock().unwrap());
        let mut error = "";
        match header["Command"].as_str().unwrap() {
            "stream" => (state.subscribers).push((socket.try_clone().unwrap(), seq.clone())),
            "event" => {
                let behavior = behavior(state.events);
                state.events += 1;
                let payload = body["Payload"].clone();
                match behavior {
                    Behavior::Deliver(copies) => state.deliver(vec![payload; copies]),
                    Behavior::Reorder => state.held_back.push(payload),
                    Behavior::Delay(delay) => {
                        std::thread::sleep(delay);
                        state.deliver(vec![payload]);
                    }
                    Behavior::Reject => error = "out of luck",
                    Behavior::Ignore => continue,
                }
            }
            _ => {}
        }
        send(socket, seq, error, None);
    }
}

impl State {
    fn deliver(&mut self, payloads: Vec<Msgpack>) {
        for payload in payloads.into_iter().chain(self.held_back.drain(..)) {
            let fields = [("Event", "user".into()), ("Payload", payload)];
            let record = Msgpack::Map(fields.map(|(key, value)| (key.into(), value)).to_vec());
            for (socket, seq) in &self.subscribers {
                send(socket, seq, "", Some(&record));
            }
        }
    }
}

fn send(mut socket: &TcpStream, seq: &Msgpack, error: &str, body: Option<&Msgpack>) {
    let header = vec![("Error".into(), error.into()), ("Seq".into(), seq.clone())];
    let mut bytes = Vec::new();
    for value in [&Msgpack::Map(header)].into_iter().chain(body) {
        rmpv::encode::write_value(&mut bytes, value).unwrap();
    }
    // The run may have ended.
    let _ = socket.write_all(&bytes);
}

/// Runs one client against a fake agent. Returns the exit status, the JSON report and standard error.
fn run(behavior: fn(u64) -> Behavior, arguments: &str) -> (i32, Value, String) {
    let arguments = format!("-format=json -clients=1 {arguments}");
    let arguments: Vec<_> = arguments.split(' ').collect();
    let Output {
        status,
        stdout,
        stderr,
    } = bench(&fake_agent(behavior), &arguments);
    let stderr = String::from_utf8(stderr).unwrap();
    let report = serde_json::from_slice(&stdout).unwrap_or_else(|_| panic!("no report: {stderr}"));
    (status.code().unwrap(), report, stderr)
}

fn millis(report: &Value, statistic: &str) -> f64 {
    report["response"][statistic].as_f64().unwrap() / 1e3
}

#[test]
fn requests_that_are_due_during_a_final_stall_are_measured() {
    let stall = |number| match number {
        200 => Behavior::Delay(Duration::from_secs(2)),
        _ => NORMAL,
    };
    let (status, report, _) = run(stall, "-rate=300 -duration=1s -timeout=60s event");
    assert_eq!((status, count(&report, "answered")), (0, 300), "{report}");
    assert!(millis(&report, "p90") > 1500.0, "{report}");
}

#[test]
fn requests_to_an_agent_that_stays_silent_are_unanswered() {
    let silence = |number| match number {
        ..20 => NORMAL,
        _ => Behavior::Ignore,
    };
    let (status, report, stderr) = run(silence, "-rate=250 -duration=1s -timeout=3s event");
    let unanswered = count(&report, "unanswered");
    assert_eq!(count(&report, "answered") + unanswered, 250, "{report}");
    assert!(unanswered >= 230, "{report}");
    assert!(millis(&report, "p50") > 3000.0, "{report}");
    assert_eq!(status, 1);
    assert!(stderr.contains("requests had no response"), "{stderr}");
}

#[test]
fn missed_rate_causes_a_warning() {
    let slow = |_| Behavior::Delay(Duration::from_millis(5));
    let (status, report, stderr) = run(slow, "-rate=1000 -duration=100ms -timeout=60s event");
    assert_eq!(status, 0, "{stderr}");
    let warning = "the requested rate was not reached";
    assert!(stderr.contains(warning), "{stderr}");
    assert!(report["warnings"].to_string().contains(warning), "{report}");
}

#[test]
#[ignore = "slow"]
fn lost_duplicate_and_reordered_events_are_counted_separately() {
    let faulty = |number| match number % 10 {
        1 | 9 => Behavior::Deliver(0),
        2 | 3 => Behavior::Deliver(2),
        5 => Behavior::Reorder,
        _ => NORMAL,
    };
    let load = "-requests=100 -duration=60s -timeout=5s -subscribers=3 -threads=2";
    let (status, report, stderr) = run(faulty, &format!("{load} -threshold=lost==0 fan-out"));
    let counts = ["delivered", "lost", "duplicates", "reordered"].map(|name| count(&report, name));
    assert_eq!(counts, [240, 60, 60, 30], "{report}");
    assert_eq!(status, 99);
    let violation = "Threshold not met: lost==0 (lost was 60)";
    assert!(stderr.contains(violation), "{stderr}");
}

#[test]
fn rejected_request_is_reported_and_is_not_a_loss() {
    let one_error = |number| match number {
        0 => Behavior::Reject,
        _ => NORMAL,
    };
    let load = "-requests=50 -duration=60s -subscribers=2 fan-out";
    let (status, report, stderr) = run(one_error, load);
    let counts = ["answered", "errors", "delivered", "lost"].map(|name| count(&report, name));
    assert_eq!((status, counts), (1, [49, 1, 98, 0]), "{report}");
    let message = "rejected 1 of 50 requests. The first error was: out of luck";
    assert!(stderr.contains(message), "{stderr}");
}

#[test]
fn intervals_cover_the_whole_run() {
    let load = "-rate=200 -duration=1s -interval=250ms -timeout=60s -clients=4 -threads=2";
    let thresholds = "-threshold=answered>=200 -threshold=max<1m";
    let (status, report, stderr) = run(|_| NORMAL, &format!("{load} {thresholds} event"));
    assert_eq!(status, 0, "{stderr}");
    let intervals = report["intervals"].as_array().unwrap();
    assert_eq!(intervals.len(), 4, "{report}");
    let answered = intervals.iter().map(|interval| count(interval, "answered"));
    assert_eq!(answered.sum::<u64>(), 200, "{report}");
}

#[test]
#[ignore = "slow"]
fn sweep_stays_below_the_capacity_of_the_agent() {
    let slow = |_| Behavior::Delay(Duration::from_millis(10));
    let directory = tempfile::tempdir().unwrap();
    let plot = directory.path().join("sweep.svg");
    let load = "-sweep=10s -rate=40 -duration=500ms -timeout=60s";
    let (status, sweep, stderr) = run(slow, &format!("{load} -plot={} event", plot.display()));
    // The agent completes at most 100 requests per second, and on a starved machine none of the rates is sustained.
    let highest = sweep["highest_sustained_rate"].as_u64();
    assert!(highest.is_none_or(|rate| rate < 115), "{sweep}");
    assert_eq!(status, if highest.is_some() { 0 } else { 99 }, "{stderr}");
    let steps = sweep["steps"].as_array().unwrap();
    assert!(steps.len() >= 3, "{sweep}");
    assert_eq!(steps.last().unwrap()["sustained"], false, "{sweep}");
    let svg = std::fs::read_to_string(plot).unwrap();
    assert_eq!(svg.matches("<circle").count(), 2 * steps.len(), "{svg}");
}
