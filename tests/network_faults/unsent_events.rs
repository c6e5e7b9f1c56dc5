//! After a stop, a leave or a drop, every accepted event has reached a peer, or the node has
//! reported that events may be lost. The simulator cannot test this, because its sockets never
//! block or fail.

use std::io::{BufRead, BufReader, Read, Write};
use std::process::Stdio;

use rustix::process::Signal;
use serfling::Config;
use serfling::client::Client;

use crate::common::ChildGuard;
use crate::common::agent::AgentKind::{self, Serfling};
use crate::testbed::{Host, Network, Node, TEST_TIMEOUT, wait_for_cluster, wait_until};

/// Several times as much as the send buffer holds, if there are three peers.
const EVENT_COUNT: usize = 150;
const PAYLOAD: [u8; 400] = [b'x'; 400];
/// Every warning about events that were not sent or confirmed ends like this.
const LOSS_WARNING: &str = "may be lost";
/// Tells [`embedding_application`] how to end its node.
const ENDING_VARIABLE: &str = "TEST_NODE_ENDING";

/// What happens to the link of the sender, which is at 10.0.0.1.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Packets wait in the socket's queue, which drains within a second.
    SlowLink,
    /// Packets wait in the socket's queue for longer than a stop takes.
    VerySlowLink,
    /// Sending fails.
    LinkDown,
}

impl Fault {
    const ALL: [Self; 3] = [Self::SlowLink, Self::VerySlowLink, Self::LinkDown];

    fn inject(self, host: &Host) {
        let rate = match self {
            Self::SlowLink => "2mbit",
            Self::VerySlowLink => "200kbit",
            Self::LinkDown => {
                host.namespace.ip("link set eth0 down");
                return;
            }
        };
        // The limit is far above the burst, so the link itself drops nothing.
        let command = format!("tc qdisc add dev eth0 root tbf rate {rate} burst 4k limit 8m");
        host.namespace.run(&Vec::from_iter(command.split(' ')));
    }
}

/// Starts three peers, of which the first is at 10.0.0.2.
fn start_peers(host: &Host, kind: AgentKind) -> [Node<'_>; 3] {
    let peers = [0, 1, 2].map(|index| {
        let bind = format!("-bind=10.0.0.2:{}", 7946 + index);
        let rpc_addr = format!("-rpc-addr=127.0.0.1:{}", 7373 + index);
        let flags = format!("{bind} {rpc_addr} -join=10.0.0.2:7946");
        host.start(kind, &format!("peer{index}"), &flags)
    });
    wait_for_cluster(TEST_TIMEOUT, &peers.each_ref());
    peers
}

fn received_count(peer: &Node<'_>) -> usize {
    peer.agent.log().matches("user-event: burst").count()
}

/// Checks the property, once the sender has exited and written `sender_log`.
fn assert_delivered_or_reported(case: &str, sender_log: &str, peers: &[Node<'_>; 3]) {
    if !sender_log.contains(LOSS_WARNING) {
        let description = format!("a peer has all events ({case})\n{sender_log}");
        wait_until(&description, TEST_TIMEOUT, &[], || {
            peers.iter().any(|peer| received_count(peer) == EVENT_COUNT)
        });
    }
}

/// Starts an agent at 10.0.0.1 that has joined 10.0.0.2, and connects to it.
fn start_sender<'a>(net: &Network, host: &'a Host) -> (Node<'a>, Client) {
    let rpc_addr = format!("unix:{}", net.snapshot_path("rpc.sock"));
    let flags = format!("-bind=10.0.0.1 -join=10.0.0.2 -rpc-addr={rpc_addr}");
    let sender = host.start(Serfling, "sender", &flags);
    sender.wait_for_log("EventMemberJoin: peer0");
    (sender, Client::connect(rpc_addr).wait().unwrap())
}

fn broadcast(client: &Client, count: usize) {
    let calls = Vec::from_iter((0..count).map(|_| client.broadcast("burst", PAYLOAD)));
    for call in calls {
        call.wait().unwrap();
    }
}

/// Sends a signal to an agent, and returns its log once it has exited.
fn stop(node: &Node<'_>, signal: Signal) -> String {
    node.agent.signal(signal);
    wait_until("the agent has exited", TEST_TIMEOUT, &[node], || {
        !node.is_running()
    });
    node.agent.log()
}

fn agent_delivers_or_reports_its_events(kind: AgentKind) {
    for fault in Fault::ALL {
        for signal in [Signal::TERM, Signal::INT] {
            let net = Network::new();
            let [sender_host, peer_host] = net.hosts();
            let peers = start_peers(&peer_host, kind);
            let (sender, client) = start_sender(&net, &sender_host);
            fault.inject(&sender_host);
            broadcast(&client, EVENT_COUNT);
            let log = stop(&sender, signal);
            assert_delivered_or_reported(&format!("{fault:?}, {signal:?}"), &log, &peers);
        }
    }
}

fn library_delivers_or_reports_its_events(kind: AgentKind) {
    let test_binary = std::env::current_exe().unwrap();
    let argv = [
        test_binary.to_str().unwrap(),
        "unsent_events::embedding_application",
        "--exact",
        "--ignored",
        "--nocapture",
    ];
    for fault in Fault::ALL {
        for ending in ["stop", "leave", "drop"] {
            let net = Network::new();
            let [sender_host, peer_host] = net.hosts();
            let peers = start_peers(&peer_host, kind);
            let mut command = sender_host.namespace.command(&argv);
            command.env(ENDING_VARIABLE, ending);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut application = ChildGuard(command.spawn().unwrap());
            let mut output = BufReader::new(application.stdout.take().unwrap());
            let mut log = String::new();
            while !log.ends_with("joined\n") {
                assert_ne!(output.read_line(&mut log).unwrap(), 0, "{log}");
            }

            fault.inject(&sender_host);
            writeln!(application.stdin.take().unwrap()).unwrap();
            output.read_to_string(&mut log).unwrap();
            assert!(application.wait().unwrap().success(), "{log}");
            assert_delivered_or_reported(&format!("{fault:?}, {ending}"), &log, &peers);
        }
    }
}

test_with_and_without_serf!(
    agent_delivers_or_reports_its_events,
    library_delivers_or_reports_its_events,
    unreachable_member_causes_no_warning,
    leave_overtakes_events_that_wait_for_arp,
);

struct StdoutLogger;

impl log::Log for StdoutLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        println!("{}", record.args());
    }

    fn flush(&self) {}
}

/// The process that [`library_delivers_or_reports_its_events`] runs in the sender's namespace. It
/// joins, waits for a line of input, broadcasts, and ends its node.
#[test]
#[ignore = "manual: another test starts it"]
fn embedding_application() {
    let Ok(ending) = std::env::var(ENDING_VARIABLE) else {
        return;
    };
    log::set_logger(&StdoutLogger).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let config = Config::new("sender")
        .bind(([10, 0, 0, 1], 7946).into())
        .seeds(["10.0.0.2"]);
    let (node, _) = serfling::Node::start(config).unwrap();
    node.joined().wait().unwrap();
    println!("joined");
    std::io::stdin().read_line(&mut String::new()).unwrap();

    for _ in 0..EVENT_COUNT {
        node.broadcast("burst", PAYLOAD).wait().unwrap();
    }
    match &*ending {
        "stop" => node.stop().wait().unwrap(),
        "leave" => println!("{:?}", node.leave().wait()),
        _ => drop(node),
    }
}

fn unreachable_member_causes_no_warning(kind: AgentKind) {
    for signal in [Signal::TERM, Signal::INT] {
        let net = Network::new();
        let [sender_host, peer_host, unreachable_host] = net.hosts();
        let peer = peer_host.start(kind, "peer0", "-bind=10.0.0.2");
        let unreachable = unreachable_host.start(kind, "peer1", "-bind=10.0.0.3 -join=10.0.0.2");
        wait_for_cluster(TEST_TIMEOUT, &[&peer, &unreachable]);
        let (sender, client) = start_sender(&net, &sender_host);
        sender_host.namespace.ip("route add unreachable 10.0.0.3");
        broadcast(&client, 3);
        wait_until("the events have arrived", TEST_TIMEOUT, &[&peer], || {
            received_count(&peer) == 3
        });
        let log = stop(&sender, signal);
        assert!(log.contains("Failed to send a packet"), "{log}");
        assert!(!log.contains(LOSS_WARNING), "{log}");
    }
}

fn leave_overtakes_events_that_wait_for_arp(kind: AgentKind) {
    let net = Network::new();
    let [sender_host, peer_host, first_host, second_host] = net.hosts();
    // With this profile, the lost hosts stay members while the buffer fills.
    let peer = peer_host.start(kind, "peer0", "-profile=wan -bind=10.0.0.2");
    let flags = "-profile=wan -join=10.0.0.2";
    let first = first_host.start(Serfling, "first", flags);
    let second = second_host.start(Serfling, "second", flags);
    wait_for_cluster(TEST_TIMEOUT, &[&peer, &first, &second]);
    let (sender, client) = start_sender(&net, &sender_host);
    peer.wait_for_log("EventMemberJoin: sender");

    net.partition(&[&first_host, &second_host]);
    let namespace = &sender_host.namespace;
    // By default, ARP gives up and frees the buffer every three seconds.
    namespace.ip("ntable change name arp_cache dev eth0 retrans 600000");
    namespace.ip("neighbor flush dev eth0");
    broadcast(&client, 2 * EVENT_COUNT);
    // The peer must not learn of the leave from a push/pull instead.
    namespace.ip("rule add to 10.0.0.2 ipproto 6 prohibit");
    let log = stop(&sender, Signal::INT);
    assert!(log.contains("EventMemberLeave: sender"), "{log}");
    peer.wait_for_log("EventMemberLeave: sender");
}
