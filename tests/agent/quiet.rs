//! Lost wakeup tests: an idle agent must react promptly when the work itself is its only wakeup.
//!
//! Each agent is alone, so neither peers nor probes wake it, and the test never polls it. Effects are observed from outside: on
//! connections that were opened earlier and stay silent, through a pipe that event handlers write to, or by the agent's exit.
//! Once the handlers have run for the agent's own join, about a second after startup, the next timer is more than [`NEXT_TIMER`]
//! away. An agent that sleeps on pending work is therefore late by many seconds, which leaves [`PROMPT`] enough slack for a busy
//! machine. Tests in which a timer is closer say so.

#[cfg(feature = "mdns")]
mod responder;

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use crate::common::agent::{Agent, Kind, free_port};
use crate::common::fifo::Fifo;
use crate::common::raw::{encode, map};
use crate::common::{PATIENCE, tempdir_in_memory, wait_for};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rmpv::Value;
use rustix::process::Signal;
use serfling::client::{Client, Options, QueryReply};
use serfling::model::{KeyOperation, QueryRequest};

/// A lone agent has no timer for this long after startup. Its reap timer fires every 15 s.
const NEXT_TIMER: Duration = Duration::from_secs(8);
/// A few milliseconds of work complete within this time even on a busy machine.
const PROMPT: Duration = Duration::from_secs(2);
/// A test passes after this many prompt reactions, and fails after this many late reactions.
const TIMES: usize = 3;
/// Maximum number of mDNS questions to respond to. Responses to the second question of a round arrive too late.
#[cfg(feature = "mdns")]
const DISCOVERIES_MAX: usize = 6;
/// The minimum interval between join attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The quiescent period for coalescing member events.
const TOGETHER: Duration = Duration::from_secs(1);

/// A lone, idle agent with a pipe for its event handlers.
struct Quiet {
    agent: Agent,
    fifo: Fifo,
}

impl Quiet {
    /// Starts an agent and waits until its handlers have run for its own join.
    fn start(arguments: &[&str], config: Option<&str>, fifo: Fifo) -> Self {
        let up = fifo.handler("member-join", "up");
        let mut all = vec![&*up, "-log-level=debug"];
        all.extend(arguments);
        let agent = Agent::start_with(Kind::Serfling, &all, config);
        fifo.wait("up", PATIENCE).expect("the handler runs");
        let quiet = Self { agent, fifo };
        quiet.wait_handlers();
        quiet
    }

    /// Waits until all handler processes have exited, because their exit wakes the agent.
    fn wait_handlers(&self) {
        let path = format!("/proc/{0}/task/{0}/children", self.agent.child.id());
        wait_for("its handlers have ended", || {
            std::fs::read_to_string(&path).unwrap().trim().is_empty()
        });
    }

    /// Opens a connection. After the handshake, the agent has finished all work for it.
    fn connect(&self) -> Client {
        let mut options = Options::new(
            format!("127.0.0.1:{}", self.agent.rpc_port)
                .parse()
                .unwrap(),
        );
        // Long enough for a timer to wake an agent that sleeps on a pending response.
        options.request_timeout = 2 * PATIENCE;
        Client::connect(&options).unwrap()
    }
}

/// Starts an agent with this name.
fn start_quiet(name: &str) -> Quiet {
    Quiet::start(&[name], None, Fifo::new())
}

/// Number of voluntary context switches of the agent's threads, or `None` if any thread is awake.
fn sleeps(agent: &Agent) -> Option<u64> {
    let tasks = std::fs::read_dir(format!("/proc/{}/task", agent.child.id())).unwrap();
    tasks
        .map(|task| {
            let status = std::fs::read_to_string(task.unwrap().path().join("status")).unwrap();
            let value = |key: &str| {
                let value = status.lines().find_map(|line| line.strip_prefix(key));
                value.expect("the key").trim()
            };
            let count = value("voluntary_ctxt_switches:").parse::<u64>();
            value("State:").starts_with('S').then_some(count.unwrap())
        })
        .sum()
}

/// Repeats an action until it has completed within `bound` [`TIMES`] times. Fails if it exceeds the bound that many times first.
fn promptly_within(bound: Duration, what: &str, mut attempt: impl FnMut() -> Duration) {
    let mut times = Vec::new();
    loop {
        times.push(attempt());
        let late = times.iter().filter(|took| **took > bound).count();
        assert!(
            late < TIMES,
            "{what} takes longer than {bound:?}: {times:?}"
        );
        if times.len() - late == TIMES {
            println!("{what}: {times:?}");
            return;
        }
    }
}

fn promptly(what: &str, attempt: impl FnMut() -> Duration) {
    promptly_within(PROMPT, what, attempt);
}

/// A key of 16 equal bytes.
fn key(number: u8) -> String {
    STANDARD.encode([number; 16])
}

/// Measures the time until the handler has exited and the client has the response.
#[test]
fn handler_response_reaches_client_promptly() {
    let quiet = Quiet::start(&["-event-handler=query:x=echo hi"], None, Fifo::new());
    let mut client = quiet.connect();
    promptly("an answer", || {
        let mut request = QueryRequest::default();
        request.name = "x".into();
        // The deadline is too far away to provide the wakeup.
        request.timeout = Some(Duration::from_secs(60));
        let begin = Instant::now();
        let query = client.query(&request).unwrap();
        let reply = client.next(&query, Some(2 * PATIENCE)).unwrap();
        assert!(
            matches!(reply, Some(QueryReply::Response { .. })),
            "{reply:?}"
        );
        begin.elapsed()
    });
}

/// Measures the time until the handler has exited and the querying node has the response packet.
#[test]
fn handler_response_reaches_remote_node_promptly() {
    /// memberlist's message type for application messages.
    const USER_MESSAGE: u8 = 8;
    const QUERY: u8 = 4;
    /// The query flag that suppresses rebroadcasting.
    const NO_BROADCAST: u8 = 2;
    let quiet = Quiet::start(&["-event-handler=query:x=echo hi"], None, Fifo::new());
    send_state(quiet.agent.gossip_port);
    let asker = UdpSocket::bind("127.0.0.1:0").unwrap();
    asker.set_read_timeout(Some(2 * PATIENCE)).unwrap();
    let port = asker.local_addr().unwrap().port();
    let mut ltime = 1;
    promptly("an answer to a node", || {
        ltime += 1;
        let query = map([
            ("Addr", Value::Binary(vec![127, 0, 0, 1])),
            ("Filters", Value::Nil),
            ("Flags", NO_BROADCAST.into()),
            ("ID", ltime.into()),
            ("LTime", ltime.into()),
            ("Name", "x".into()),
            ("Payload", Value::Nil),
            ("Port", port.into()),
            ("RelayFactor", 0.into()),
            ("SourceNode", "asker".into()),
            ("Timeout", 60_000_000_000_u64.into()),
        ]);
        let packet = [vec![USER_MESSAGE, QUERY], encode(&query)].concat();
        let begin = Instant::now();
        asker
            .send_to(&packet, ("127.0.0.1", quiet.agent.gossip_port))
            .unwrap();
        let mut buffer = [0; 2000];
        let length = asker.recv(&mut buffer).expect("an answer");
        let took = begin.elapsed();
        assert!(buffer[..length].windows(3).any(|part| part == b"hi\n"));
        took
    });
}

/// Sends a push/pull with no members. An agent accepts no queries before its first push/pull.
fn send_state(gossip_port: u16) {
    /// The message types of a push/pull and of its Serf payload.
    const PUSH_PULL: u8 = 6;
    const STATE: u8 = 2;
    let times = ["EventLTime", "LTime", "QueryLTime"].map(|field| (field.into(), 1.into()));
    let state = [vec![STATE], encode(&Value::Map(times.into()))].concat();
    let head = map([
        ("Join", false.into()),
        ("Nodes", 0.into()),
        ("UserStateLen", state.len().into()),
    ]);
    let mut stream = TcpStream::connect(("127.0.0.1", gossip_port)).unwrap();
    let push_pull = [vec![PUSH_PULL], encode(&head), state].concat();
    stream.write_all(&push_pull).unwrap();
    // The agent responds with its own state and merges the received state.
    stream.read_to_end(&mut Vec::new()).unwrap();
}

/// A client's event starts the first handler run, and each run's exit must start the next.
#[test]
fn queued_handlers_start_promptly() {
    let fifo = Fifo::new();
    let handler = fifo.handler("user:x", "$SERF_USER_LTIME");
    let quiet = Quiet::start(&[&handler], None, fifo);
    let mut client = quiet.connect();
    let mut ltime = 0;
    promptly("three runs of a handler", || {
        let begin = Instant::now();
        for _ in 0..3 {
            client.user_event("x", b"", false).unwrap();
        }
        ltime += 3;
        let end = quiet.fifo.wait(&ltime.to_string(), 2 * PATIENCE);
        end.expect("the handler runs") - begin
    });
}

/// The response is sent after the file has been replaced.
#[test]
fn tags_response_follows_file_write_promptly() {
    let folder = tempdir_in_memory();
    let path = folder.path().join("tags");
    let file = format!("-tags-file={}", path.display());
    let fifo = Fifo::new();
    let updated = fifo.handler("member-update", "updated");
    let quiet = Quiet::start(&[&file, &updated], None, fifo);
    let mut client = quiet.connect();
    client.update_tags(&[("role", "web")], &[]).unwrap();
    quiet
        .fifo
        .wait("updated", PATIENCE)
        .expect("the handler runs");
    quiet.wait_handlers();
    promptly("an answer to tags", || {
        // The tags stay the same, so no member event follows a second later, which would wake the agent.
        std::fs::remove_file(&path).unwrap();
        let begin = Instant::now();
        client.update_tags(&[("role", "web")], &[]).unwrap();
        let took = begin.elapsed();
        assert!(std::fs::read_to_string(&path).unwrap().contains("web"));
        took
    });
}

/// The response is sent after the file has been replaced.
#[test]
fn key_response_follows_file_write_promptly() {
    let folder = tempdir_in_memory();
    let path = folder.path().join("keys");
    std::fs::write(&path, format!(r#"["{}"]"#, key(0))).unwrap();
    let file = format!("-keyring-file={}", path.display());
    let quiet = Quiet::start(&[&file], None, Fifo::new());
    let mut client = quiet.connect();
    let mut number = 0;
    promptly(
        "answers to a key's installation, use and its predecessor's removal",
        || {
            let old = key(number);
            number += 1;
            let new = key(number);
            let begin = Instant::now();
            let answers = [
                client.keys(&KeyOperation::Install(new.clone())).unwrap(),
                client.keys(&KeyOperation::Use(new.clone())).unwrap(),
                client.keys(&KeyOperation::Remove(old.clone())).unwrap(),
            ];
            let took = begin.elapsed();
            assert!(
                answers.iter().all(|(_, error)| error.is_none()),
                "{answers:?}"
            );
            let keys: Vec<String> =
                serde_json::from_str(&std::fs::read_to_string(&path).unwrap()).unwrap();
            assert_eq!(keys, [new]);
            took
        },
    );
}

/// Measures two retry intervals.
#[test]
#[ignore = "slow"]
fn join_is_retried_on_time() {
    // The port stays reserved for the seed.
    let seed = TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let address = seed.local_addr().unwrap();
    let join = format!("-retry-join={address}");
    let (sender, tries) = channel();
    let sends_away = std::thread::spawn(move || {
        // Drop connections until enough attempts have been seen.
        while seed
            .accept()
            .is_ok_and(|_| sender.send(Instant::now()).is_ok())
        {}
    });
    let arguments = ["-node=late", &join, "-retry-interval=1s"];
    let _waiting = Quiet::start(&arguments, None, Fifo::new());
    promptly_within(
        2 * RETRY_INTERVAL + PROMPT,
        "two more tries to join",
        || {
            // Earlier attempts do not count.
            let begin = Instant::now();
            let mut seen = 0;
            while seen < 2 {
                let at = tries.recv_timeout(4 * PATIENCE).expect("a try");
                seen += usize::from(at > begin);
            }
            begin.elapsed()
        },
    );
    drop(tries);
    sends_away.join().unwrap();
    // The seed is running, so the next attempt succeeds.
    let fifo = Fifo::new();
    let handler = format!(
        "-event-handler=member-join=cut -f1 > {}",
        fifo.path().display()
    );
    let ports = (free_port(), address.port());
    let _seed = Agent::start_at(Kind::Serfling, &[&handler], ports);
    fifo.wait("late", PATIENCE).expect("it has joined");
}

/// Three attempts take two retry intervals.
#[test]
#[ignore = "slow"]
fn exhausted_join_retries_exit_promptly() {
    promptly_within(2 * RETRY_INTERVAL + PROMPT, "giving up to join", || {
        let join = format!("-retry-join=127.0.0.1:{}", free_port());
        let arguments = [&*join, "-retry-interval=1s", "-retry-max=2"];
        let ports = (free_port(), free_port());
        let begin = Instant::now();
        let mut agent = Agent::spawn_at(Kind::Serfling, &arguments, ports);
        let status = agent.wait_exit();
        assert_eq!(status.code(), Some(1), "{}", agent.log());
        begin.elapsed()
    });
}

/// Covers the resolver and both agents: one agent joins the other and responds to the client.
#[test]
#[ignore = "slow"]
fn rpc_join_completes_promptly() {
    promptly("an answer to join", || {
        let pair = [start_quiet("-node=n1"), start_quiet("-node=n2")];
        let mut client = pair[0].connect();
        // An address in this form goes through the resolver.
        let address = format!("127.1:{}", pair[1].agent.gossip_port);
        let begin = Instant::now();
        let joined = client.join(&[address], false).unwrap();
        let took = begin.elapsed();
        assert!(joined.count > 0, "{joined:?}");
        took
    });
}

/// The bound includes the seed's one-second coalescing period.
#[test]
#[ignore = "slow"]
fn startup_join_runs_promptly() {
    promptly_within(TOGETHER + PROMPT, "a join at the start", || {
        let seed = start_quiet("-node=n1");
        let join = format!("-join=127.0.0.1:{}", seed.agent.gossip_port);
        let arguments = ["-node=n2", &*join];
        let ports = (free_port(), free_port());
        let begin = Instant::now();
        let _joins = Agent::spawn_at(Kind::Serfling, &arguments, ports);
        let end = seed.fifo.wait("up", 2 * PATIENCE);
        end.expect("the seed's handler runs") - begin
    });
}

/// The agent discovers a node late in a round, and joins once no further node has appeared for 100 ms.
#[cfg(feature = "mdns")]
#[test]
fn discovered_node_is_joined_promptly() {
    let cluster = format!("quiet{}", std::process::id());
    let responder = responder::Responder::new(&cluster);
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = other.local_addr().unwrap().port();
    let (sender, joined) = channel();
    std::thread::spawn(move || {
        while other
            .accept()
            .is_ok_and(|_| sender.send(Instant::now()).is_ok())
        {}
    });
    let discover = format!("-discover={cluster}");
    let arguments = [&*discover, "-mdns-iface=lo"];
    let ports = (free_port(), free_port());
    let _agent = Agent::spawn_at(Kind::Serfling, &arguments, ports);
    // The next round begins after 1, 2, 4 or 8 s. It would wake the agent, but too late to be prompt.
    for _ in 0..2 {
        responder.wait_question();
    }
    let mut tries = Vec::new();
    while tries.len() < DISCOVERIES_MAX && !tries.iter().any(Option::is_some) {
        let asker = responder.wait_question();
        // A round sends a second question after half a second, which also wakes the agent. Responses are ignored after one
        // second.
        std::thread::sleep(Duration::from_millis(600));
        let begin = Instant::now();
        responder.answer(asker, port);
        // Ignore a late join from the previous attempt.
        let at = std::iter::from_fn(|| joined.recv_timeout(PROMPT).ok()).find(|at| *at > begin);
        tries.push(at.map(|at| at - begin));
    }
    println!("joins of a discovered node: {tries:?}");
    assert!(
        tries.iter().any(Option::is_some),
        "none is prompt: {tries:?}"
    );
}

/// The bound includes the one-second coalescing period.
#[test]
fn sighup_applies_tags_promptly() {
    let configuration = |change| format!(r#"{{"tags": {{"change": "{change}"}}}}"#);
    let fifo = Fifo::new();
    let handler = fifo.handler("member-update", "$SERF_TAG_CHANGE");
    let quiet = Quiet::start(&[&handler], Some(&configuration(0)), fifo);
    let mut change = 0;
    promptly_within(TOGETHER + PROMPT, "new tags", || {
        change += 1;
        let path = quiet.agent.folder().join("config.json");
        std::fs::write(path, configuration(change)).unwrap();
        let begin = Instant::now();
        quiet.agent.signal(Signal::HUP);
        let end = quiet.fifo.wait(&change.to_string(), 2 * PATIENCE);
        end.expect("the handler runs") - begin
    });
}

/// The leave is immediate, because there is no other node to notify.
#[test]
#[ignore = "slow"]
fn leave_exits_promptly() {
    for by_signal in [false, true] {
        promptly("leaving", || {
            let mut quiet = start_quiet("-node=n1");
            let mut client = quiet.connect();
            let begin = Instant::now();
            if by_signal {
                quiet.agent.signal(Signal::INT);
            } else {
                client.leave().unwrap();
            }
            let status = quiet.agent.wait_exit();
            // A leave that takes too long after a signal has another exit code.
            assert_eq!(status.code(), Some(0), "{}", quiet.agent.log());
            begin.elapsed()
        });
    }
}

/// The agent waits up to a second for clients at shutdown, but there are none here.
#[test]
fn sigterm_exits_promptly() {
    promptly_within(Duration::from_millis(700), "the end", || {
        let mut quiet = start_quiet("-node=n1");
        let begin = Instant::now();
        quiet.agent.signal(Signal::TERM);
        quiet.agent.wait_exit();
        begin.elapsed()
    });
}

/// The other tests rely on nothing waking a lone agent.
#[test]
#[ignore = "slow"]
fn lone_idle_agent_does_not_wake() {
    let begin = Instant::now();
    let quiet = start_quiet("-node=n1");
    let _client = quiet.connect();
    quiet.wait_handlers();
    let (mut before, mut since) = (None, begin);
    // Log lines may be batched for a tenth of a second.
    wait_for("it sleeps", || {
        let now = sleeps(&quiet.agent);
        if now.is_none() || now != before {
            (before, since) = (now, Instant::now());
        }
        since.elapsed() > Duration::from_millis(500)
    });
    let rest = begin + NEXT_TIMER + 2 * TOGETHER;
    std::thread::sleep(rest.saturating_duration_since(Instant::now()));
    assert_eq!(sleeps(&quiet.agent), before);
}
