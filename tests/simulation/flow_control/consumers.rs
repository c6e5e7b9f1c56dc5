//! Each kind of consumer feeds its node's receive window, on a receiver and on the sender itself.

use serde_json::json;
use serfling::internal::server;
use serfling::internal::server::connections::{ClientAddr, ConnectionId, GatherBuffer, Service};
use serfling::internal::server::http::HttpServer;
use serfling::test::Network;
use serfling::{Config, Event};

use super::*;
use crate::simulator::AgentDriver;

/// A client that reads about twice as fast as the rate limits require.
struct Subscriber {
    node: usize,
    id: ConnectionId,
    received: Vec<u8>,
}

impl Subscriber {
    fn connect(sim: &mut Simulation, node: usize, service: Service, input: &[u8]) -> Self {
        let now = sim.now;
        let core = &mut sim.process_mut(node).core;
        core.enable_history(1);
        let id = core.accept(now, ClientAddr::Unix(0), service);
        core.handle_client_bytes(now, id, input);
        sim.execute_pending_commands(node);
        sim.run(MILLISECOND);
        Self {
            node,
            id,
            received: Vec::new(),
        }
    }

    fn over_rpc(sim: &mut Simulation, node: usize, stream: serde_json::Value) -> Self {
        Self::with_handshake(sim, node, json!({"Version": 1, "Extended": true}), stream)
    }

    fn over_http(sim: &mut Simulation, node: usize, parameters: &str) -> Self {
        let http = HttpServer::new(sim.now, Default::default()).unwrap();
        sim.process_mut(node).core.set_http(http);
        let request =
            format!("GET /v1/event/stream?{parameters} HTTP/1.1\r\nHost: localhost\r\n\r\n");
        Self::connect(sim, node, Service::Http, request.as_bytes())
    }

    fn with_handshake(
        sim: &mut Simulation,
        node: usize,
        handshake: serde_json::Value,
        stream: serde_json::Value,
    ) -> Self {
        let objects = [
            json!({"Command": "handshake", "Seq": 0}),
            handshake,
            json!({"Command": "stream", "Seq": 1}),
            stream,
        ];
        let input = objects.map(|object| rmp_serde::to_vec(&object).unwrap());
        Self::connect(sim, node, Service::Rpc, &input.concat())
    }

    /// Reads one millisecond's worth of output.
    fn read(&mut self, sim: &mut Simulation) {
        let connections = sim.process_mut(self.node).core.connections_mut();
        let mut buffer = GatherBuffer::default();
        let output = connections.next_write_bytes(self.id, &mut buffer);
        let len = output.len().min(5000);
        self.received.extend(&output[..len]);
        connections.handle_sent(self.id, len);
        sim.execute_pending_commands(self.node);
    }

    #[track_caller]
    fn assert_complete(&mut self, flood: &mut Flood) {
        for _ in 0..2000 {
            self.read(&mut flood.sim);
            flood.wait(MILLISECOND);
        }
        let names = self.received.windows(5).filter(|bytes| bytes == b"flood");
        assert_eq!(names.count() as u64, flood.sent_counts.iter().sum::<u64>());
    }
}

#[test]
#[ignore = "slow"]
fn slow_rpc_subscriber_sets_the_pace_and_can_still_stall() {
    for (node, sender_count) in [(0, 1), (2, 1), (2, 2)] {
        let mut flood = Flood::new(20, 3, sender_count);
        let mut client = Subscriber::over_rpc(&mut flood.sim, node, json!({"Type": "user"}));
        flood.run_with(2 * SECOND, |sim| client.read(sim));
        assert!(flood.stat(0, "events_above_limits") > 0);
        assert_at_floor(flood.run(2 * SECOND) * sender_count as u64);
        client.assert_complete(&mut flood);
    }
}

#[test]
#[ignore = "slow"]
fn slow_resumable_streams_set_the_pace() {
    let subscribers: [fn(&mut Simulation) -> Subscriber; 2] = [
        |sim| Subscriber::over_rpc(sim, 1, json!({"Type": "user", "After": ""})),
        |sim| Subscriber::over_http(sim, 1, "event=user"),
    ];
    for subscribe in subscribers {
        let mut flood = Flood::new(21, 2, 1);
        let mut client = subscribe(&mut flood.sim);
        flood.run_with(3 * SECOND, |sim| client.read(sim));
        assert!(flood.stat(0, "events_above_limits") > 0);
        flood.run(SECOND / 2);
        client.assert_complete(&mut flood);
    }
}

#[test]
#[ignore = "slow"]
fn serf_client_holds_senders_at_the_floor_while_it_gets_user_events() {
    for node in [0, 1] {
        let mut flood = Flood::new(22, 2, 1);
        let mut client = Subscriber::with_handshake(
            &mut flood.sim,
            node,
            json!({"Version": 1}),
            json!({"Type": "*"}),
        );
        flood.run_with(2 * SECOND, |sim| client.read(sim));
        assert_eq!(flood.stat(0, "events_above_limits"), 0);
        let now = flood.sim.now;
        flood
            .sim
            .process_mut(node)
            .core
            .handle_disconnect(now, client.id);
        flood.run(SECOND);
        assert_fast(flood.run(SECOND / 2));
    }
}

#[test]
#[ignore = "slow"]
fn stalled_streams_without_user_events_slow_no_sender() {
    let mut flood = Flood::new(25, 2, 1);
    let sim = &mut flood.sim;
    Subscriber::over_rpc(sim, 1, json!({"Type": "member-join", "After": ""}));
    Subscriber::with_handshake(sim, 1, json!({"Version": 1}), json!({"Type": "user:other"}));
    Subscriber::over_http(sim, 1, "event=user:other").read(sim);
    // The records of this client follow those of the stalled ones in the record log.
    let mut client = Subscriber::over_rpc(sim, 1, json!({"Type": "user"}));
    let rate = flood.run_with(2 * SECOND, |sim| {
        for _ in 0..4 {
            client.read(sim);
        }
    });
    assert_fast(rate);
}

#[test]
#[ignore = "slow"]
fn only_a_handler_with_a_backlog_holds_senders_at_the_floor() {
    for (handler, is_busy) in [("user:flood=run.sh", true), ("user:other=run.sh", false)] {
        let mut flood = Flood::new(23, 1, 1);
        let config = flood.sim.default_config(1);
        let mut agent_config = AgentDriver::default_config();
        agent_config.event_handlers = vec![handler.parse().unwrap()];
        flood
            .sim
            .spawn_with(1, config, server::Config::default(), agent_config);
        flood.sim.join(1, 0);
        flood.wait(5 * SECOND);
        flood.run(SECOND);
        assert_eq!(flood.stat(0, "events_above_limits") == 0, is_busy);
    }
}

#[test]
#[ignore = "slow"]
fn slow_application_sets_the_pace() {
    let network = Network::new(24);
    let start = |name| {
        let config = Config::new(name).seeds(["sender"]);
        network.start(config.event_buffer_bytes(4 * MIB)).unwrap()
    };
    // The sender's own events are never read, which must not hold it back for long.
    let (sender, _unread_events) = start("sender");
    let (_receiver, mut events) = start("receiver");
    network.run_for(5 * SECOND);
    network
        .spawn(async move { while sender.broadcast("flood", [0; PAYLOAD_BYTES]).await.is_ok() {} });
    let mut count = 0;
    for _ in 0..4000 {
        network.run_for(MILLISECOND);
        for _ in 0..10 {
            let Ok(event) = events.try_next() else {
                break;
            };
            assert!(matches!(event, Event::User(_)), "{event:?}");
            count += 1;
        }
    }
    assert!(count > 6 * FLOOR_RATE, "{count}");
}
