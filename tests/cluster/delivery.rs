//! The delivery guarantees between real agents, Serf's among them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serfling::client::{StreamEvent, Subscription};
use serfling::cluster::Cluster;
use serfling::node::{Exit, Server};
use serfling::serf::SerfConfig;

use crate::cluster::{Node, wait_for_agreement, wait_until};
use crate::common::agent::Kind::{Reference, Serfling};
use crate::common::agent::free_port;
use crate::common::wait_for;

const PATIENCE: Duration = Duration::from_secs(40);

fn send(node: &mut Node, numbers: std::ops::Range<usize>) {
    for number in numbers {
        let name = format!("e{number}");
        node.client.user_event(&name, &[0; 64], false).unwrap();
    }
}

fn next(node: &mut Node, stream: &Subscription<StreamEvent>) -> StreamEvent {
    let record = node.client.next(stream, Some(PATIENCE)).unwrap();
    record.unwrap_or_else(|| panic!("{} got no event:\n{}", node.name, node.agent.log()))
}

/// The numbers of the events that an agent has logged, in order.
fn logged(node: &Node) -> Vec<usize> {
    let log = node.agent.log();
    let names = log.split("Received event: user-event: e").skip(1);
    let numbers = names.filter_map(|rest| rest.lines().next()?.trim().parse().ok());
    numbers.collect()
}

fn terminate(node: &mut Node) {
    node.agent.signal(Signal::TERM);
    node.agent.wait_exit();
}

#[test]
#[ignore = "needs serf"]
fn serf_agent_gets_new_events_in_order_and_ignores_the_extensions() {
    let first = Node::start(Serfling, "first", &[]);
    let second = Node::joining(Serfling, "second", &first, &[]);
    let mut nodes = vec![first, second];
    wait_for_agreement(&mut nodes, 2);
    send(&mut nodes[0], 0..20);
    wait_until("the old events have spread", &mut nodes, |nodes| {
        logged(&nodes[1]).len() == 20
    });

    let serf = Node::joining(Reference, "serf", &nodes[0], &[]);
    nodes.push(serf);
    wait_for_agreement(&mut nodes, 3);
    wait_until("the join is complete", &mut nodes, |nodes| {
        nodes[2].agent.log().contains("Join completed")
    });
    // Serf reorders what queues up inside it, so each event waits for the one before.
    let stream = nodes[2].stream("user");
    for number in 20..60 {
        send(&mut nodes[0], number..number + 1);
        next(&mut nodes[2], &stream);
    }
    // Push/pulls in both directions carry the events again, with and without their IDs.
    for (from, to) in [(2, 0), (0, 2), (1, 2)] {
        let address = nodes[to].gossip_addr();
        assert_eq!(nodes[from].join(&[address]), (1, None));
    }
    send(&mut nodes[2], 60..61);
    wait_until("all have the last event", &mut nodes, |nodes| {
        nodes.iter().all(|node| logged(node).contains(&60))
    });
    assert_eq!(logged(&nodes[1]), Vec::from_iter(0..61));
    assert_eq!(logged(&nodes[2]), Vec::from_iter(20..61));
    let log = nodes[2].agent.log();
    for complaint in ["ecod", "unknown type", "nvalid msgType", "not supported"] {
        assert!(!log.contains(complaint), "{log}");
    }
}

#[test]
#[ignore = "slow"]
fn agent_with_a_snapshot_catches_up_and_reports_what_was_evicted() {
    for (history, is_complete) in [(4 << 20, true), (64 << 10, false)] {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("sender.json");
        std::fs::write(&config, format!(r#"{{"event_history_bytes": {history}}}"#)).unwrap();
        let sender = Node::start(
            Serfling,
            "sender",
            &[&format!("-config-file={}", config.display())],
        );
        let snapshot = format!("-snapshot={}", directory.path().join("snapshot").display());
        let retry_join = format!("-retry-join={}", sender.gossip_addr());
        let ports = (free_port(), free_port());
        let start = || Node::start_at(Serfling, "receiver", ports, &[&snapshot, &retry_join]);
        let mut nodes = vec![sender, start()];
        wait_for_agreement(&mut nodes, 2);
        send(&mut nodes[0], 0..10);
        wait_until("the first events arrive", &mut nodes, |nodes| {
            logged(&nodes[1]).len() == 10
        });
        terminate(&mut nodes[1]);
        send(&mut nodes[0], 10..710);
        // Otherwise, queued broadcasts would reach the receiver.
        wait_until("the gossip has ended", &mut nodes[..1], |nodes| {
            nodes[0].stat("serf", "failed") == 1
        });

        // The sender is frozen until the receiver's stream is open.
        nodes[0].agent.signal(Signal::STOP);
        nodes[1] = start();
        let stream = nodes[1].stream("user");
        nodes[0].agent.signal(Signal::CONT);
        let (mut expected, mut lost) = (10, 0);
        while expected < 710 {
            match next(&mut nodes[1], &stream) {
                StreamEvent::User(event) => {
                    assert_eq!(event.name, format!("e{expected}"));
                    expected += 1;
                }
                StreamEvent::Lost { sender, count } => {
                    assert_eq!(sender, "sender");
                    (expected, lost) = (expected + count, lost + count);
                }
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(lost == 0, is_complete);
        assert_eq!(nodes[1].stat("gossip", "events_lost"), lost);
        assert_eq!(
            nodes[1].agent.log().contains("user events from sender"),
            !is_complete
        );
    }
}

#[test]
fn shutdown_runs_the_handlers_of_queued_and_coalesced_events() {
    let directory = tempfile::tempdir().unwrap();
    let handled = directory.path().join("handled");
    let handler = format!(
        "-event-handler=user=sleep 0.1; echo $SERF_USER_EVENT >> {}",
        handled.display()
    );
    let mut node = Node::start(Serfling, "n1", &[&handler]);
    send(&mut node, 0..2);
    node.client.user_event("coalesced", b"", true).unwrap();
    terminate(&mut node);
    let handled = std::fs::read_to_string(handled).unwrap_or_default();
    assert_eq!(handled, "e0\ne1\ncoalesced\n", "{}", node.agent.log());
}

#[test]
fn shutdown_reports_the_events_whose_handlers_never_ran() {
    let mut node = Node::start(Serfling, "n1", &["-event-handler=user=sleep 10"]);
    send(&mut node, 0..5);
    terminate(&mut node);
    let log = node.agent.log();
    assert!(log.contains("Lost 4 events"), "{log}");
}

/// A handler that appends the event's name to the file `name`, and then waits until the file `gate` exists.
fn gated_handler(directory: &Path, name: &str) -> String {
    let directory = directory.display();
    format!(
        "-event-handler=user=cd {directory} || exit; echo $SERF_USER_EVENT $(cat) >> {name}; \
         while [ -e {name} ] && [ ! -e gate ]; do sleep 0.1; done"
    )
}

#[test]
#[ignore = "needs serf"]
fn restart_with_a_snapshot_runs_each_queued_handler_once() {
    for signal in [Signal::TERM, Signal::INT] {
        let directory = tempfile::tempdir().unwrap();
        let read = |name| std::fs::read_to_string(directory.path().join(name)).unwrap_or_default();
        let snapshot = format!("-snapshot={}", directory.path().join("snapshot").display());
        let handlers = ["first", "second"].map(|name| gated_handler(directory.path(), name));
        let arguments = [&*snapshot, "-rejoin", &handlers[0], &handlers[1]];
        let ports = (free_port(), free_port());
        let start = || Node::start_at(Serfling, "receiver", ports, &arguments);
        let mut nodes = vec![start()];
        for (kind, name) in [(Serfling, "serfling"), (Reference, "serf")] {
            nodes.push(Node::joining(kind, name, &nodes[0], &[]));
        }
        wait_for_agreement(&mut nodes, 3);
        let mut expected = String::new();
        for (number, sender) in [1, 0, 2, 1].into_iter().enumerate() {
            let name = format!("e{number}");
            nodes[sender]
                .client
                .user_event(&name, b"v1", false)
                .unwrap();
            wait_until("the event arrives", &mut nodes, |nodes| {
                logged(&nodes[0]).contains(&number)
            });
            expected += &format!("{name} v1\n");
        }
        nodes[0].client.user_event("coalesced", b"", true).unwrap();
        nodes[0].agent.signal(signal);
        nodes[0].agent.wait_exit();
        assert_eq!(read("first"), "e0 v1\n");
        assert!(
            !nodes[0].agent.log().contains("Lost"),
            "{}",
            nodes[0].agent.log()
        );

        // No other member is needed. The second restart must find nothing left to run.
        nodes.clear();
        std::fs::write(directory.path().join("gate"), "").unwrap();
        expected += "coalesced\n";
        for marker in ["restarted", "restarted-again"] {
            let mut node = start();
            node.client.user_event(marker, b"", false).unwrap();
            expected += &format!("{marker}\n");
            wait_for("the last handler", || {
                read("second").ends_with(&format!("{marker}\n"))
            });
            terminate(&mut node);
            assert_eq!([read("first"), read("second")], [&*expected; 2]);
        }
    }
}

#[test]
#[ignore = "slow"]
fn leave_that_voids_the_snapshot_reports_the_queued_events_as_lost() {
    let directory = tempfile::tempdir().unwrap();
    let snapshot = directory.path().join("snapshot");
    let handler = gated_handler(directory.path(), "handled");
    let mut node = Node::start(
        Serfling,
        "n1",
        &[&format!("-snapshot={}", snapshot.display()), &handler],
    );
    send(&mut node, 0..5);
    node.client.leave().unwrap();
    node.agent.wait_exit();
    assert!(
        node.agent.log().contains("Lost 4 events"),
        "{}",
        node.agent.log()
    );
    assert!(
        !std::fs::read_to_string(snapshot)
            .unwrap()
            .contains("#unhandled")
    );
}

#[test]
fn shutdown_without_a_leave_sends_all_accepted_events() {
    // At this rate, the last event is still in the send queue when the agent acknowledges it.
    let config = tempfile::Builder::new().suffix(".json").tempfile().unwrap();
    std::fs::write(&config, r#"{"broadcast_rate": 16384}"#).unwrap();
    let sender = Node::start(
        Serfling,
        "sender",
        &[&format!("-config-file={}", config.path().display())],
    );
    let receiver = Node::joining(Serfling, "receiver", &sender, &[]);
    let mut nodes = vec![sender, receiver];
    wait_for_agreement(&mut nodes, 2);
    send(&mut nodes[0], 0..100);
    terminate(&mut nodes[0]);
    wait_until("all events arrive", &mut nodes[1..], |nodes| {
        logged(&nodes[0]).len() == 100
    });
}

#[test]
#[ignore = "needs serf"]
fn leave_command_warns_of_unconfirmed_events_and_succeeds() {
    for program in [Serfling, Reference] {
        let leaver = Node::start(Serfling, "leaver", &[]);
        let peer = Node::joining(Serfling, "peer", &leaver, &[]);
        let mut nodes = vec![leaver, peer];
        wait_for_agreement(&mut nodes, 2);
        terminate(&mut nodes[1]);
        send(&mut nodes[0], 0..3);
        let address = format!("-rpc-addr=127.0.0.1:{}", nodes[0].agent.rpc_port);
        let output = Command::new(program.program())
            .args(["leave", &address])
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(output.stdout, b"Graceful leave complete\n");
        let warning = "has confirmed the last 3 user events";
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(stderr.contains(warning), program == Serfling, "{stderr}");
        nodes[0].agent.wait_exit();
        assert_eq!(nodes[0].agent.log().matches(warning).count(), 1);
    }
}

#[cfg(feature = "http")]
#[test]
#[ignore = "slow"]
fn leave_over_http_returns_the_unconfirmed_events() {
    let address = format!("127.0.0.1:{}", free_port());
    let leaver = Node::start(Serfling, "leaver", &[&format!("-http-addr={address}")]);
    let peer = Node::joining(Serfling, "peer", &leaver, &[]);
    let mut nodes = vec![leaver, peer];
    wait_for_agreement(&mut nodes, 2);
    terminate(&mut nodes[1]);
    send(&mut nodes[0], 0..3);
    let mut stream = TcpStream::connect(&address).unwrap();
    let request = format!("PUT /v1/agent/leave HTTP/1.1\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(
        response.contains(r#"{"UnconfirmedEvents":3}"#),
        "{response}"
    );
}

#[test]
fn embedded_server_returns_the_unconfirmed_events_of_its_leave() {
    let mut peer = Node::start(Serfling, "peer", &[]);
    let mut config = SerfConfig::new("leaver", "127.0.0.1:0".parse().unwrap());
    config.gossip.seeds = vec![peer.gossip_addr()];
    config.broadcast_timeout = Duration::from_millis(500);
    let mut server = Server::serf(config, Default::default()).unwrap();
    while !server.node().cluster().has_found_cluster() {
        server.turn(None).unwrap();
    }
    terminate(&mut peer);
    let sent = server.with_cluster(|serf, now| serf.user_event(now, "deploy", b"", false));
    sent.unwrap();
    server.leave();
    assert_eq!(server.run().unwrap(), Exit::LeftUnconfirmed { events: 1 });
}

/// Serf promises no order: it handles waiting messages last in, first out, so a stall of the Serf agent reverses a few packets.
/// A burst that is retried until it arrives in order shows that serfling's packets do not cause any reordering themselves.
#[test]
#[ignore = "needs serf"]
fn burst_reaches_a_serf_agent_completely_and_in_order() {
    const BURST: usize = 50;
    let sender = Node::start(Serfling, "sender", &[]);
    let serf = Node::joining(Reference, "serf", &sender, &[]);
    let mut nodes = vec![sender, serf];
    wait_for_agreement(&mut nodes, 2);
    wait_until("the join is complete", &mut nodes, |nodes| {
        nodes[1].agent.log().contains("Join completed")
    });
    let is_ordered = (0..20).any(|round| {
        let numbers = round * BURST..(round + 1) * BURST;
        send(&mut nodes[0], numbers.clone());
        wait_until("the burst arrives", &mut nodes, |nodes| {
            logged(&nodes[1]).len() == numbers.end
        });
        logged(&nodes[1])[numbers.start..] == Vec::from_iter(numbers)
    });
    assert!(is_ordered, "{:?}", logged(&nodes[1]));
}
