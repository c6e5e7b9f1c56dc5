//! Checks the delivery guarantee where the application reads: `tests/task consumers [WORD...]`.
//!
//! Real agents flood one consumer at a time with numbered events, in a private network namespace.
//! One [checker](history) judges every history, and a table lists the rates and the losses. The
//! words select the rows that contain all of them, as in `tests/task consumers python lossy`.
//!
//! Run this on an idle machine. A starved CPU can leave too little time to repair a lost packet.
//! See "Flow control" in `docs/guarantee-limits.md`.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a check fails by panicking"
)]

#[path = "../../tests/common/mod.rs"]
mod common;
mod consumer;
mod history;
mod network;

use std::io::Read;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{env, thread};

use common::agent::{Agent, AgentKind::Serfling};
use common::namespace::Namespace;
use common::raw::{encode, encode_command, map};
use consumer::{CONSUMERS, Consumer};
use history::{History, Record};

const FLOOD_DURATION: Duration = Duration::from_secs(2);
/// When a consumer pauses or is disconnected. Flow control has reached its full speed by then.
const FAULT_DELAY: Duration = Duration::from_millis(700);
/// How long such a fault lasts with one sender. Senders share the buffers, so it is divided by
/// their number.
const FAULT_DURATION: Duration = Duration::from_millis(600);
/// The events per second and sender that a slow consumer takes. The default limits allow about
/// 12,000 for all senders together.
const SLOW_RATE: u32 = 16_000;
/// An incomplete history ends after this long without a record.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const EVENTS_PER_WRITE: u64 = 200;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Behavior {
    Fast,
    Slow,
    Paused,
    Disconnected,
}

#[derive(Clone, Copy)]
struct Scenario {
    consumer: Consumer,
    behavior: Behavior,
    sender_count: u32,
    is_lossy: bool,
}

fn main() -> ExitCode {
    let arguments = Vec::from_iter(env::args());
    if env::var_os("IN_NAMESPACE").is_none() {
        let namespace = Namespace::new();
        let mut command = namespace.command(&["env", "IN_NAMESPACE=1"]);
        let status = command.args(arguments).status().unwrap();
        if status.success() {
            return ExitCode::SUCCESS;
        }
        return ExitCode::FAILURE;
    }
    let words = Vec::from_iter(arguments[1..].iter().filter(|word| *word != "--bench"));
    println!(
        "{:<18}{:<14}{:<9}{:<8}{:>9}{:>9}{:>6}  verdict",
        "consumer", "behavior", "senders", "network", "events/s", "missing", "gaps"
    );
    let mut verdicts = Vec::new();
    for (sender_count, is_lossy) in [(1, false), (3, false), (1, true), (3, true)] {
        for (name, consumer) in CONSUMERS {
            use Behavior::{Disconnected, Fast, Paused, Slow};
            for behavior in [Fast, Slow, Paused, Disconnected] {
                let behavior_name = format!("{behavior:?}").to_lowercase();
                let network = if is_lossy { "lossy" } else { "clean" };
                let row = format!("{name:<18}{behavior_name:<14}{sender_count:<9}{network:<8}");
                let has_cell = |word: &&String| row.split(' ').any(|cell| cell == *word);
                if words.iter().all(has_cell) {
                    print!("{row}");
                    verdicts.push(run(Scenario {
                        consumer,
                        behavior,
                        sender_count,
                        is_lossy,
                    }));
                }
            }
        }
    }
    let failed_count = verdicts.iter().filter(|has_passed| !**has_passed).count();
    println!("{failed_count} of {} failed", verdicts.len());
    if failed_count > 0 || verdicts.is_empty() {
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs a scenario on a new cluster, prints the rest of its row, and returns whether it has passed.
fn run(scenario: Scenario) -> bool {
    network::reset();
    let mut senders = vec![Agent::start(Serfling, &["-node=sender0"])];
    for index in 1..scenario.sender_count {
        senders.push(Agent::join(
            Serfling,
            &senders[0],
            &format!("sender{index}"),
        ));
    }
    let (host, records) = consumer::start(scenario, &senders[0]);
    for sender in &senders {
        let mut client = sender.raw_client();
        common::wait_for("the cluster has formed", || {
            client.fetch_stat("serf", "members") > u64::from(scenario.sender_count)
        });
    }
    // A join holds senders at the default rate for a second.
    thread::sleep(Duration::from_secs(1));
    if scenario.is_lossy {
        let ports = senders.iter().map(|sender| sender.gossip_port);
        network::drop_one_percent(ports.chain([host.gossip_port]));
    }

    let history = Arc::new(Mutex::new(History::default()));
    let started_at = Instant::now();
    let readers_history = Arc::clone(&history);
    thread::spawn(move || read(scenario, records, &readers_history));
    // No script takes the default rate, so a handler gets bursts that fit into its queue. The
    // second meets the fault.
    let interval = match scenario.consumer {
        Consumer::Handler => FAULT_DELAY + FAULT_DURATION / 6,
        _ => Duration::ZERO,
    };
    let sent_counts = thread::scope(|scope| {
        let mut floods = Vec::new();
        for (index, agent) in senders.iter().enumerate() {
            floods.push(scope.spawn(move || flood(agent, index, interval)));
        }
        if scenario.behavior == Behavior::Disconnected {
            thread::sleep(FAULT_DELAY);
            host.disconnect(FAULT_DURATION / scenario.sender_count);
        }
        let mut sent_counts = Vec::new();
        for flood in floods {
            sent_counts.push(flood.join().unwrap());
        }
        sent_counts
    });
    common::wait_for("the history has ended", || {
        let history = history.lock().unwrap();
        history.has_ended(&sent_counts)
            || history.last_record_at.unwrap_or(started_at).elapsed() > IDLE_TIMEOUT
    });

    let history = history.lock().unwrap();
    let verdict = history.judge(&sent_counts, scenario.behavior != Behavior::Disconnected);
    let duration = history.last_record_at.unwrap_or_else(Instant::now) - started_at;
    let rate = history.event_count as f64 / duration.as_secs_f64();
    let sent_count: u64 = sent_counts.iter().sum();
    let missing_count = sent_count.saturating_sub(history.event_count);
    let verdict_text = verdict.err().unwrap_or("ok");
    println!(
        "{rate:>9.0}{missing_count:>9}{:>6}  {verdict_text}",
        history.gap_count
    );
    verdict.is_ok()
}

/// Acts as the application, which takes records at the pace of its scenario.
fn read(scenario: Scenario, records: impl Iterator<Item = Record>, history: &Mutex<History>) {
    let started_at = Instant::now();
    let mut has_paused = false;
    for (count, record) in (0..).zip(records) {
        history.lock().unwrap().push(record);
        let elapsed = started_at.elapsed();
        match scenario.behavior {
            Behavior::Slow if count % 100 == 0 && elapsed < FLOOD_DURATION => {
                let due = Duration::from_secs(count) / (SLOW_RATE * scenario.sender_count);
                thread::sleep(due.saturating_sub(elapsed));
            }
            Behavior::Paused if !has_paused && elapsed > FAULT_DELAY => {
                has_paused = true;
                thread::sleep(FAULT_DURATION / scenario.sender_count);
            }
            _ => {}
        }
    }
    history.lock().unwrap().close();
}

/// Sends numbered events with `interval` between two writes, and returns their number.
fn flood(agent: &Agent, sender: usize, interval: Duration) -> u64 {
    let mut client = agent.raw_client();
    let body = map([
        ("Name", "flood".into()),
        ("Payload", history::payload(sender, 0).into()),
    ]);
    let command = encode_command("event", 1, Some(&body));
    let head = &command[..command.len() - history::PAYLOAD_BYTES];
    let successes =
        encode(&map([("Error", "".into()), ("Seq", 1.into())])).repeat(EVENTS_PER_WRITE as usize);
    let mut socket = client.stream.try_clone().unwrap();
    let mut await_responses = || {
        let mut responses = vec![0; successes.len()];
        socket.read_exact(&mut responses).unwrap();
        assert!(responses == successes, "{}", responses.escape_ascii());
    };
    let started_at = Instant::now();
    let mut count = 0;
    while started_at.elapsed() < FLOOD_DURATION {
        let mut commands = Vec::new();
        for number in count..count + EVENTS_PER_WRITE {
            commands.extend(head);
            commands.extend(history::payload(sender, number).as_bytes());
        }
        client.send_raw(&commands);
        // One write stays in flight, so that the agent never waits for this thread.
        if count > 0 {
            await_responses();
        }
        count += EVENTS_PER_WRITE;
        thread::sleep(interval);
    }
    await_responses();
    count
}
