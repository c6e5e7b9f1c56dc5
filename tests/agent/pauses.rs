//! Tests that input counts if it arrives while the agent is paused, as by a debugger or in a frozen
//! container, even though its deadline has passed when the agent resumes.

use std::io::Read;
use std::time::Duration;

use rustix::process::Signal;

use crate::common::agent::{Agent, AgentKind, reserve_port};
use crate::common::raw::{RawClient, map, str_field};
use crate::common::wait_for;

/// Every timeout in these tests.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Pauses the agent, runs `send_input`, and resumes the agent well after the timeouts.
fn pause_beyond_timeouts(agent: &Agent, send_input: impl FnOnce()) {
    agent.signal(Signal::STOP);
    let path = format!("/proc/{}/status", agent.child.id());
    wait_for("the agent to stop", || {
        std::fs::read_to_string(&path).unwrap().contains("stopped")
    });
    send_input();
    std::thread::sleep(TIMEOUT + Duration::from_secs(2));
    agent.signal(Signal::CONT);
}

#[test]
#[ignore = "slow"]
fn clients_that_have_sent_in_time_stay_connected() {
    let http_port = reserve_port();
    let args = [
        &format!("-http-addr=127.0.0.1:{http_port}"),
        &format!("-rpc-handshake-timeout={TIMEOUT:?}")[..],
    ];
    let config = r#"{"rpc_auth": "token"}"#;
    let agent = Agent::start_with_config(AgentKind::Serfling, &args, Some(config));
    let auth = Some(map([("AuthKey", "token".into())]));
    let mut observer = agent.raw_client();
    observer.call_ok("auth", auth.clone());

    // These are more clients than one time slice can read.
    let mut rpc_clients = [(); 200].map(|()| RawClient::connect(agent.rpc_port));
    let mut http_clients = [(); 50].map(|()| RawClient::connect(http_port));
    let mut silent_client = RawClient::connect(agent.rpc_port);
    wait_for("all connections to be accepted", || {
        observer.fetch_stat("rpc", "handshakes") == 251
    });
    pause_beyond_timeouts(&agent, || {
        for client in &mut rpc_clients {
            client.send("handshake", Some(map([("Version", 1.into())])));
        }
        for client in &mut http_clients {
            client.send_raw(b"GET /v1/agent/members HTTP/1.0\r\nX-Consul-Token: token\r\n\r\n");
        }
    });

    // This shows that the timers have fired.
    assert!(silent_client.wait_for_close());
    for client in &mut rpc_clients {
        client.read();
        client.send("auth", auth.clone());
    }
    for client in &mut rpc_clients {
        assert_eq!(str_field(&client.read().0, "Error"), "");
    }
    for client in &mut http_clients {
        let mut response = String::new();
        client.stream.read_to_string(&mut response).unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    }
}

/// Sends the request `job`, and returns the connection on which its response will arrive.
fn start_request(agent: &Agent, node: &str, timeout: Duration) -> RawClient {
    let mut caller = RawClient::connect(agent.rpc_port);
    let handshake = map([("Version", 1.into()), ("Extended", true.into())]);
    caller.call_ok("handshake", Some(handshake));
    let request = map([
        ("Node", node.into()),
        ("Name", "job".into()),
        ("Timeout", (timeout.as_nanos() as u64).into()),
    ]);
    caller.send("request", Some(request));
    caller
}

#[track_caller]
fn assert_request_succeeds(mut caller: RawClient) {
    let (header, _) = caller.read();
    let (response, _) = caller.read();
    assert_eq!(str_field(&response, "Status"), "ok", "{header} {response}");
}

#[test]
#[ignore = "slow"]
fn response_that_has_arrived_in_time_completes_its_request() {
    let agent = Agent::start(AgentKind::Serfling, &[]);
    let peer = Agent::join(AgentKind::Serfling, &agent, "peer");
    let mut worker = peer.raw_client();
    worker.call_ok("stream", Some(map([("Type", "query:job".into())])));
    let caller = start_request(&agent, "peer", TIMEOUT);
    worker.read();
    let (record, _) = worker.read();
    pause_beyond_timeouts(&agent, || {
        worker.call_ok("respond", Some(map([("ID", record["ID"].clone())])));
    });
    assert_request_succeeds(caller);
}

#[test]
#[ignore = "slow"]
fn handler_that_has_exited_in_time_has_not_timed_out() {
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("running");
    let script = format!("echo $$ >{marker:?}; while [ -e {marker:?} ]; do sleep 0.05; done");
    let args = [
        "-node=paused",
        &format!("-event-handler=query:job={script}"),
        &format!("-handler-timeout={TIMEOUT:?}"),
    ];
    let agent = Agent::start(AgentKind::Serfling, &args);
    let client = agent.connect();
    let caller = start_request(&agent, "paused", 20 * TIMEOUT);
    let read_marker = || std::fs::read_to_string(&marker).unwrap_or_default();
    wait_for("the handler to start", || read_marker().ends_with('\n'));
    // The script can run before the agent has its process ID, without which no exit is noticed.
    wait_for("the agent to know the handler's process", || {
        let stats = client.stats().wait().unwrap();
        stats["requests"]["job"].contains("process_group=")
    });
    // If the pause began just as the timer of this warning fired, the timeout would fire with it.
    // The header of `reactor/event_loop/timer_deferral.rs` states both limits.
    wait_for("the warning about a slow handler", || {
        agent.log().contains("slow, execution exceeding")
    });
    let path = format!("/proc/{}/status", read_marker().trim());
    pause_beyond_timeouts(&agent, || {
        std::fs::remove_file(&marker).unwrap();
        wait_for("the handler to exit", || {
            std::fs::read_to_string(&path).unwrap().contains("zombie")
        });
    });
    assert_request_succeeds(caller);
}

#[test]
#[ignore = "slow"]
fn response_of_a_local_worker_completes_its_request() {
    let agent = Agent::start(AgentKind::Serfling, &["-node=paused"]);
    let mut worker = agent.raw_client();
    worker.call_ok("stream", Some(map([("Type", "query:job".into())])));
    let caller = start_request(&agent, "paused", TIMEOUT);
    worker.read();
    let (record, _) = worker.read();
    pause_beyond_timeouts(&agent, || {
        worker.send("respond", Some(map([("ID", record["ID"].clone())])));
    });
    assert_request_succeeds(caller);
}
