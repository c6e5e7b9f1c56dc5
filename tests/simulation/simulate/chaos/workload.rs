//! The client workload of a chaos run: clients connect, send requests, subscribe, stall and
//! disconnect.

use std::time::Duration;

use rand::RngExt;
use rmpv::Value;
use serfling::internal::model::{ClusterError, MemberStatus};
use serfling::internal::server::connections::{ClientAddr, Service};
use serfling::internal::wire::rpc::Command;

use super::{ChaosRun, ClientId};
use crate::client::{SimClient, msgpack_map};
use crate::history::ProcessId;
use crate::simulator::HANDLED_QUERY_PREFIX;

/// User events whose name has this prefix may be coalesced.
pub(super) const COALESCED_EVENT_PREFIX: &str = "c";
/// A node's own handler must respond within this time, regardless of network faults.
pub(super) const HANDLER_TIME_MAX: Duration = Duration::from_secs(5);
/// Maximum number of RPC clients that each node is configured to accept.
pub(super) const CLIENTS_PER_NODE_MAX: usize = 8;

impl ChaosRun {
    /// Connects a new client to a random node. Half of the clients subscribe to events, and one in
    /// eight monitors the log.
    pub(super) fn connect_client(&mut self) {
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        let now = self.sim.now;
        self.last_client_number += 1;
        let client_addr = ClientAddr::Unix(self.last_client_number);
        let process = self.sim.process_mut(node);
        let process_id = ProcessId {
            node,
            run: process.run_number,
        };
        let connection_id = process.core.accept(now, client_addr, Service::Rpc);
        let client_count = self
            .clients
            .keys()
            .filter(|client_id| client_id.node == node)
            .count();
        if client_count >= CLIENTS_PER_NODE_MAX {
            // The node is at its client limit, so the new client is rejected.
            self.sim
                .process_mut(node)
                .core
                .handle_disconnect(now, connection_id);
            return;
        }
        let mut client = SimClient::new(process_id);
        if let Some(token) = &self.auth_token {
            client.send_request(
                Command::Auth,
                Some(msgpack_map([("AuthKey", token.as_str().into())])),
            );
        }
        let delivered_count = self.ledger.delivered_count(process_id);
        if self.rng.random() {
            client.subscribe(delivered_count);
        }
        if self.rng.random_range(0..8) == 0 {
            client.start_monitor();
        }
        self.clients.insert(
            ClientId {
                node,
                connection_id,
            },
            client,
        );
        self.pump_and_check(node);
    }

    /// Sends a burst of user events from a random node, stopping early if the node applies
    /// backpressure. A burst can exceed the 512 Lamport times for which Serf buffers events, so
    /// delivery must not depend on that buffer.
    pub(super) fn send_burst(&mut self) {
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        let burst_len = self.rng.random_range(1..700);
        self.trace(format_args!("n{node} sends up to {burst_len} events"));
        for _ in 0..burst_len {
            if !self.sim.serf(node).has_event_capacity() {
                break;
            }
            let name = format!("b{}", self.next_name_id);
            self.next_name_id += 1;
            let send_result = self
                .sim
                .with_serf(node, |serf, now| serf.user_event(now, &name, b"", false));
            assert!(matches!(send_result, Ok(()) | Err(ClusterError::Leaving)));
        }
        self.pump_and_check(node);
    }

    /// Lets a random client, if any is connected, perform one random action.
    pub(super) fn step_random_client(&mut self) {
        let client_count = self.clients.len();
        if client_count > 0 {
            let index = self.rng.random_range(0..client_count);
            let client_id = *self
                .clients
                .keys()
                .nth(index)
                .expect("the index is in range");
            self.step_client(client_id);
        }
    }

    /// Makes a client perform one random action. The width of each match arm is the action's
    /// probability in percent.
    fn step_client(&mut self, client_id: ClientId) {
        let now = self.sim.now;
        let ClientId {
            node,
            connection_id,
        } = client_id;
        let action_roll = self.rng.random_range(0..100);
        // Besides making names unique, this counter varies the sizes and flags of requests.
        let name_id = self.next_name_id;
        self.next_name_id += 1;
        let target = self.rng.random_range(0..self.options.node_count);
        let is_responsive = self.is_responsive(node);
        let Some(client) = self.clients.get_mut(&client_id) else {
            return;
        };
        let process_id = client.process_id;
        match action_roll {
            0..=24 => {
                let coalesce = action_roll < 5;
                let prefix = if coalesce {
                    COALESCED_EVENT_PREFIX
                } else {
                    "e"
                };
                let name = format!("{prefix}{name_id}");
                let body = msgpack_map([
                    ("Name", name.as_str().into()),
                    (
                        "Payload",
                        Value::Binary(vec![b'x'; (name_id % 300) as usize]),
                    ),
                    ("Coalesce", coalesce.into()),
                ]);
                let seq = client.send_request(Command::Event, Some(body));
                self.pending_events.insert((client_id, seq), name);
            }
            25..=36 => {
                let timeout = Duration::from_millis(self.rng.random_range(50..15_000));
                // Event handlers respond to half of the queries, and clients to the other half.
                let prefix = if name_id.is_multiple_of(2) {
                    "q"
                } else {
                    HANDLED_QUERY_PREFIX
                };
                let relay_factor = (name_id % 3) as u8;
                client.send_query(timeout, &format!("{prefix}{name_id}"), relay_factor);
            }
            37..=42 => {
                client.send_request(Command::Members, None);
            }
            43..=46 => {
                client.send_request(Command::Stats, None);
            }
            47..=52 => {
                let tag_value = "v".repeat((name_id % 60) as usize);
                let tags = Value::Map(vec![("role".into(), tag_value.into())]);
                let no_deletions = Value::Array(Vec::new());
                client.send_request(
                    Command::Tags,
                    Some(msgpack_map([("Tags", tags), ("DeleteTags", no_deletions)])),
                );
            }
            53..=56 => {
                let body = msgpack_map([("Node", format!("n{target}").into())]);
                client.send_request(Command::GetCoordinate, Some(body));
            }
            57..=60 => {
                client.send_request(Command::ListKeys, None);
            }
            61..=64 => {
                let body = msgpack_map([
                    ("Name", "n1.*".into()),
                    ("Status", "alive".into()),
                    ("Tags", Value::Map(Vec::new())),
                ]);
                client.send_request(Command::MembersFiltered, Some(body));
            }
            65..=66 => {
                let replay = name_id.is_multiple_of(2);
                client.send_join(self.sim.current_addr(target), replay);
                if replay {
                    self.history.allow_replay(node);
                }
            }
            // Force-leave a stopped node only if the request executes immediately. If it were
            // delayed, the target might be running again by then and would have to rejoin.
            69..=70
                if is_responsive
                    && client.pending_request_count() == 0
                    && self.sim.find_process(target).is_none() =>
            {
                // A prune of a member that seems alive outranks a restart on the other side of a
                // partition, until the member joins again. See `docs/compatibility.md`.
                let may_outrank_restart = self.is_partitioned
                    && self.sim.status(node, target) == Some(MemberStatus::Alive);
                let prune = name_id.is_multiple_of(2) && !may_outrank_restart;
                let body = msgpack_map([
                    ("Node", format!("n{target}").into()),
                    ("Prune", prune.into()),
                ]);
                client.send_request(Command::ForceLeave, Some(body));
                let prune_suffix = if prune { " with prune" } else { "" };
                self.trace(format_args!("n{node} force-leaves n{target}{prune_suffix}"));
            }
            71..=75 => {
                let delivered_count = self.ledger.delivered_count(process_id);
                client.subscribe(delivered_count);
            }
            76..=79 => client.stop_stream(),
            // Stop or resume reading from the connection.
            80..=86 => {
                client.is_stalled = !client.is_stalled;
                client.has_ever_stalled = true;
            }
            87..=90 => self.disconnect_client(client_id),
            91..=92 => {
                client.is_stalled = false;
                self.sim
                    .process_mut(node)
                    .core
                    .handle_eof(now, connection_id);
                // Remove the client right after its half-close, without reading the outstanding
                // responses.
                self.clients.remove(&client_id);
                self.sim
                    .process_mut(node)
                    .core
                    .handle_disconnect(now, connection_id);
            }
            // Leave only while more than two thirds of the cluster is running.
            93 if self.sim.running_count() > self.options.node_count * 2 / 3 => {
                client.send_request(Command::Leave, None);
                self.disrupted_processes.insert(process_id);
            }
            _ => {}
        }
        self.sim.execute_pending_commands(node);
        self.pump_and_check(node);
    }

    /// Closes a client's connection abruptly, and stops waiting for the responses to its event
    /// requests.
    pub(super) fn disconnect_client(&mut self, client_id: ClientId) {
        let now = self.sim.now;
        self.clients.remove(&client_id);
        if let Some(process) = self.sim.find_process_mut(client_id.node) {
            process.core.handle_disconnect(now, client_id.connection_id);
        }
        self.pending_events
            .retain(|(sender_id, _), _| *sender_id != client_id);
    }
}
