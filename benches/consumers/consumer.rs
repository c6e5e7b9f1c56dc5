//! Every kind of consumer, as an iterator over the records that its application gets.

use std::fs::File;
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::iter::from_fn;
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use serfling::client::ClientOptions;
use serfling::{Config, Event, Events, Node};

use crate::common::agent::{Agent, AgentKind::Serfling};
use crate::common::ports::reserve_port;
use crate::common::raw::{field, map};
use crate::common::{ChildGuard, prerequisites, wait_for};
use crate::history::{LABEL_BYTES, Record};
use crate::{Scenario, network};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Consumer {
    Handler,
    Library,
    Rust { reconnects: bool },
    Python,
    Http,
    Monitor,
    SerfClient,
}

pub(crate) const CONSUMERS: [(&str, Consumer); 8] = [
    ("handler", Consumer::Handler),
    ("library", Consumer::Library),
    ("rust", Consumer::Rust { reconnects: true }),
    ("rust-no-reconnect", Consumer::Rust { reconnects: false }),
    ("python", Consumer::Python),
    ("http", Consumer::Http),
    ("monitor", Consumer::Monitor),
    ("serf-client", Consumer::SerfClient),
];

/// The size of the channel that an application hands to Serf's client. It holds a second at the
/// default rate.
const SERF_CHANNEL_EVENTS_PER_SENDER: usize = 12_500;

/// Senders stop after a multiple of 100 events, so the last one is flushed.
const PYTHON_APPLICATION: &str = r#"
import logging, serfling, sys
logging.disable()
for event in serfling.Client(sys.argv[1]).stream("user"):
    sys.stdout.buffer.write(b"gap\n" if event.kind == "gap" else event.payload + b"\n")
    if event.kind == "gap" or event.payload[8:10] == b"99":
        sys.stdout.flush()
"#;

type Records = Box<dyn Iterator<Item = Record> + Send>;

/// The consumer's node and processes, which stop on drop.
pub(crate) struct Host {
    pub(crate) gossip_port: u16,
    /// The port through which the consumer gets its events.
    feed_port: u16,
    _processes: Box<dyn Send>,
}

impl Host {
    pub(crate) fn disconnect(&self, duration: Duration) {
        network::interrupt(self.feed_port, duration);
    }
}

/// Starts a node that joins `seed`, and returns once its consumer has subscribed.
pub(crate) fn start(scenario: Scenario, seed: &Agent) -> (Host, Records) {
    let start_agent = |flags: &[&str]| Agent::join_with(Serfling, seed, "consumer", flags);
    let host = |feed_port, agent: Agent, others: Box<dyn Send>| Host {
        gossip_port: agent.gossip_port,
        feed_port,
        _processes: Box::new((others, agent)),
    };
    match scenario.consumer {
        Consumer::Library => {
            let gossip_port = reserve_port();
            let config = Config::new("consumer").bind(address(gossip_port).parse().unwrap());
            let (node, events) = Node::start(config.seeds([address(seed.gossip_port)])).unwrap();
            let host = Host {
                gossip_port,
                feed_port: gossip_port,
                _processes: Box::new(node),
            };
            (host, read_events(events))
        }
        Consumer::Handler => {
            let path = seed.dir().join("fifo");
            crate::common::fifo::make_fifo(&path);
            // This writer keeps the FIFO open between two handlers.
            let writer = File::options().read(true).write(true).open(&path).unwrap();
            let agent = start_agent(&[&format!("-event-handler=user=cat >{}", path.display())]);
            let records = read_lines(File::open(path).unwrap(), parse_line);
            (host(agent.gossip_port, agent, Box::new(writer)), records)
        }
        Consumer::Rust { reconnects } => {
            let agent = start_agent(&[]);
            let options = ClientOptions::new(address(agent.rpc_port).parse().unwrap());
            let options = if reconnects {
                options
            } else {
                options.reconnect(false)
            };
            let events = options
                .connect()
                .wait()
                .unwrap()
                .subscribe("user")
                .wait()
                .unwrap();
            (
                host(agent.rpc_port, agent, Box::new(())),
                read_events(events),
            )
        }
        Consumer::Python => {
            let agent = start_agent(&[]);
            let mut python = prerequisites::command(&[
                "python-clients",
                "-Bc",
                PYTHON_APPLICATION,
                &address(agent.rpc_port),
            ]);
            python.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/python"));
            let (child, records) =
                spawn_subscriber(&agent, python.env_remove("PYTHONUNBUFFERED"), parse_line);
            (host(agent.rpc_port, agent, Box::new(child)), records)
        }
        Consumer::Monitor => {
            let agent = start_agent(&[]);
            let mut monitor = Command::new(Serfling.binary());
            monitor
                .args(["monitor", "-rpc-addr", &address(agent.rpc_port)])
                .stderr(Stdio::null());
            let (child, records) = spawn_subscriber(&agent, &mut monitor, parse_monitor_line);
            (host(agent.rpc_port, agent, Box::new(child)), records)
        }
        Consumer::Http => {
            let port = reserve_port();
            let agent = start_agent(&["-http-addr", &address(port)]);
            (
                host(port, agent, Box::new(())),
                read_server_sent_events(port),
            )
        }
        Consumer::SerfClient => {
            let agent = start_agent(&[]);
            let records = read_and_discard(
                &agent,
                scenario.sender_count as usize * SERF_CHANNEL_EVENTS_PER_SENDER,
            );
            (host(agent.rpc_port, agent, Box::new(())), records)
        }
    }
}

fn address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

fn read_events(mut events: Events) -> Records {
    Box::new(
        from_fn(move || events.next().wait()).filter_map(|event| match event {
            Event::User(event) => Record::find_event(event.payload()),
            Event::Lost(_) => Some(Record::Gap),
            _ => None,
        }),
    )
}

fn read_lines(source: impl Read + Send + 'static, parse: fn(&str) -> Option<Record>) -> Records {
    let lines = BufReader::new(source).lines().map_while(Result::ok);
    Box::new(lines.filter_map(move |line| parse(&line)))
}

fn spawn_subscriber(
    agent: &Agent,
    command: &mut Command,
    parse: fn(&str) -> Option<Record>,
) -> (ChildGuard, Records) {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let records = read_lines(child.stdout.take().unwrap(), parse);
    let child = ChildGuard(child);
    let mut client = agent.raw_client();
    wait_for("the subscription", || {
        client.fetch_stat("rpc", "streams") > 0
    });
    (child, records)
}

fn parse_line(line: &str) -> Option<Record> {
    match line {
        "gap" | "event: gap" | "event: events-lost" => Some(Record::Gap),
        _ => Record::find_event(line.as_bytes()),
    }
}

fn parse_monitor_line(line: &str) -> Option<Record> {
    if line.starts_with("\tEvent: \"events-") {
        return Some(Record::Gap);
    }
    let hex_bytes = line.strip_prefix("\tPayload: []byte{0x")?;
    let mut label = Vec::new();
    for hex in hex_bytes.split(", 0x").take(LABEL_BYTES) {
        label.push(u8::from_str_radix(hex, 16).unwrap());
    }
    Record::find_event(&label)
}

/// Acts as a browser's `EventSource`, which reconnects with the ID of its last complete event.
fn read_server_sent_events(port: u16) -> Records {
    let mut lines = open_event_stream(port, "").unwrap();
    let mut last_id = String::new();
    Box::new(from_fn(move || {
        let mut id = None;
        let mut record = None;
        loop {
            let Some(Ok(line)) = lines.next() else {
                lines = open_event_stream(port, &last_id)?;
                id = None;
                record = None;
                continue;
            };
            if let Some(new_id) = line.strip_prefix("id: ") {
                id = Some(new_id.to_owned());
            } else if !line.is_empty() {
                if record.is_none() {
                    record = parse_line(&line);
                }
            } else if let Some(id) = id.take() {
                last_id = id;
                if record.is_some() {
                    return record;
                }
            }
        }
    }))
}

/// Requests the events after `last_id`, and returns once the response has begun.
fn open_event_stream(port: u16, last_id: &str) -> Option<Lines<BufReader<TcpStream>>> {
    let mut socket = connect_with_retries(port)?;
    let request = format!(
        "GET /v1/event/stream?event=user&lastEventId={last_id} HTTP/1.1\r\nHost: localhost\r\n\r\n"
    );
    socket.write_all(request.as_bytes()).ok()?;
    socket.peek(&mut [0]).ok()?;
    Some(BufReader::new(socket).lines())
}

fn connect_with_retries(port: u16) -> Option<TcpStream> {
    for _ in 0..100 {
        thread::sleep(Duration::from_millis(30));
        if let Ok(socket) = TcpStream::connect(address(port)) {
            return Some(socket);
        }
    }
    None
}

/// Acts as Serf's Go client, which always reads its socket, and discards an event if the
/// application's channel is full.
fn read_and_discard(agent: &Agent, channel_len: usize) -> Records {
    let mut client = agent.raw_client();
    client.call_ok("stream", Some(map([("Type", "user".into())])));
    let (sender, channel) = mpsc::sync_channel(channel_len);
    let mut socket = BufReader::new(client.stream);
    thread::spawn(move || {
        while let Ok(object) = rmpv::decode::read_value(&mut socket) {
            let payload = field(&object, "Payload").and_then(|payload| payload.as_slice());
            if let Some(record) = payload.and_then(Record::find_event) {
                let _ = sender.try_send(record);
            }
        }
    });
    Box::new(channel.into_iter())
}
