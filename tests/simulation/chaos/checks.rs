//! Invariants that are checked at every step, after all faults have stopped, and once the cluster is idle.

use std::net::SocketAddr;
use std::time::Duration;

use serfling::cluster::Output;
use serfling::model::{Event, Member, MemberEventKind, Outcome, RpcFigures};
use serfling::node::NodeEvent;

use super::{Chaos, Later, SECOND, Weather};
use crate::client::{Client, Subscription};
use crate::ledger::ProcessId;

/// Time limit for the cluster to recover.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(900);
/// Longer than any query, suspicion or stream.
const QUIET: Duration = Duration::from_secs(90);
/// Timers of an idle node: a probe with its two deadlines, push/pull, gossip, reap and reconnect.
const IDLE_TIMERS_MAX: usize = 8;
/// Maximum number of streams that a node uses to reconnect to absent members.
const RECONNECT_STREAMS_MAX: usize = 16;

/// More events than this at one instant are a burst or a catch-up.
const RECORDS_AT_ONCE_MAX: usize = 100;

/// Checks at every step.
impl Chaos {
    /// Checks the outputs of a node until there are no new ones.
    pub(super) fn observe(&mut self, node: usize) {
        if node >= self.world.strangers_from {
            return self.assert_apart();
        }
        loop {
            let written = self.pump_client_requests(node);
            self.world.settle(node);
            let quiet = !self.handle_all(node) && !written;
            let Some(process) = self.world.get_mut(node) else {
                return;
            };
            let id = (node, process.run);
            self.ledger
                .assert_clocks_monotonic(id, self.world.serf(node));
            let read = self.pump_client_responses(node);
            if quiet && !read {
                return;
            }
        }
    }

    /// Handles a node's reports so far. Returns whether there were any.
    pub(super) fn handle_all(&mut self, node: usize) -> bool {
        let Some(process) = self.world.get_mut(node) else {
            return false;
        };
        assert_eq!(process.hub.unmoved(), None, "n{node} sleeps on it");
        let id = (node, process.run);
        let mut told = std::mem::take(&mut process.told);
        told.extend(process.take_told());
        let any = !told.is_empty();
        if told.len() > RECORDS_AT_ONCE_MAX && process.hub.sessions().figures().dropped > 0 {
            // Simulated clients cannot read between the turns of one instant, so a long catch-up overflows their queues.
            let clients = self.clients.values_mut();
            for client in clients.filter(|client| client.node == node) {
                client.was_stalled = true;
            }
        }
        for event in told {
            self.hear(id, event);
        }
        any
    }

    fn hear(&mut self, id: ProcessId, event: NodeEvent) {
        let delays = self.world.stream_delays.get_or_insert_default();
        self.history.record_stream_delays(delays);
        self.history.observe(id, self.world.now, &event);
        match event {
            NodeEvent::Output(Output::EventsLost { sender, count }) => {
                self.trace(format_args!(
                    "n{} has lost {count} events of {sender}",
                    id.0
                ));
                // A failed key rotation isolates nodes, and its repair restarts them.
                let is_only_lossy = self.weather == Weather::Lossy && self.keys.is_none();
                assert!(
                    self.weather != Weather::Calm && !is_only_lossy,
                    "n{} has lost {count} events of {sender}, which a sync should have repaired",
                    id.0
                );
            }
            NodeEvent::Event(event) => {
                if let Event::Member(event) = &event {
                    self.assert_no_stranger(id.0, &event.members);
                    let names: Vec<_> = event.members.iter().map(|m| &*m.name).collect();
                    self.trace(format_args!(
                        "n{} tells {} {names:?}",
                        id.0,
                        event.kind.as_str()
                    ));
                }
                self.ledger.told(id, &event);
                if let Event::Member(event) = &event
                    && event.kind == MemberEventKind::Failed
                {
                    let names: Vec<_> = event.members.iter().map(|m| &*m.name).collect();
                    self.trace(format_args!("n{} takes {names:?} for failed", id.0));
                    // A node that has left may be reported as failed by nodes that missed the leave. The same applies to the old
                    // address of a node that has moved.
                    let runs = |member: &Member| {
                        let addr = SocketAddr::new(member.addr, member.port);
                        let number = member.name[1..].parse();
                        number.is_ok_and(|n| self.up(n) && self.world.address(n) == addr)
                    };
                    assert!(
                        self.weather != Weather::Calm || !event.members.iter().any(runs),
                        "n{} takes {names:?} for failed in calm weather",
                        id.0
                    );
                }
            }
            NodeEvent::Left => {
                self.trace(format_args!("n{} has left", id.0));
                self.after(SECOND, Later::Stop(id));
            }
            NodeEvent::Output(Output::Evicted { reason }) => {
                panic!("n{} is evicted: {reason}", id.0)
            }
            NodeEvent::Output(Output::Completed {
                operation_id,
                outcome,
            }) => {
                if let Outcome::Keys { report, error } = &outcome {
                    self.handle_key_report(id, operation_id, report, error.as_ref());
                }
                if self.leaves.remove(&(id, operation_id)) {
                    self.trace(format_args!("n{} has left", id.0));
                    self.after(SECOND, Later::Stop(id));
                }
                if self.joins.remove(&(id, operation_id))
                    && matches!(outcome, Outcome::Joined { count: 0, .. })
                {
                    self.after(5 * SECOND, Later::Join(id));
                }
            }
            // Responses to queries of disconnected clients, and events that need real sockets.
            _ => {}
        }
    }
}

/// Checks at the end.
impl Chaos {
    /// Stops all faults. All nodes must then converge, and every guarantee must have been met.
    pub(super) fn rest(&mut self) {
        self.resting = true;
        self.world.network.heal();
        self.calm_network();
        self.later
            .retain(|(_, later)| matches!(later, Later::Join(_) | Later::Look(_) | Later::Stop(_)));
        let nodes: Vec<_> = self.world.running().collect();
        for node in nodes {
            self.world.disks.entry(node).or_default().full = false;
            if self.world.node(node).paused {
                self.world.resume(node);
            }
            self.observe(node);
        }
        for client in self.clients.values_mut() {
            client.stalled = false;
        }
        // If all nodes died at once, too few may be left for a meaningful check.
        for node in 0..self.options.nodes / 2 {
            if self.world.get(node).is_none() {
                self.start(node);
            }
        }
        self.settle_keys();
        self.summary.rest = self.wait_for_recovery();
        let totals = self.history.totals;
        (self.summary.deliveries, self.summary.lost) = (totals.delivered, totals.reported);
    }

    /// Waits until the cluster has recovered. Returns how long that took.
    pub(super) fn wait_for_recovery(&mut self) -> Duration {
        let begin = self.world.now;
        while let Some(wrong) = self.unwell() {
            assert!(
                self.world.now - begin < RECOVERY_TIME_MAX,
                "the cluster did not recover: {wrong}"
            );
            self.pass(5 * SECOND);
        }
        self.world.now - begin
    }

    fn unwell(&mut self) -> Option<String> {
        let now = self.world.now;
        let stopping = |(_, later): &(_, Later)| matches!(later, Later::Stop(_));
        if self.later.iter().any(stopping) {
            return Some("a node has left and still runs".to_owned());
        }
        let late = |client: &Client| {
            let process = self.world.get(client.node);
            let dropped = process.map_or(0, |process| process.hub.sessions().figures().dropped);
            client
                .overdue(now - SECOND, dropped)
                .or_else(|| self.behind(client))
                .map(|what| format!("a client of n{}: {what}", client.node))
        };
        let wrong = self.clients.values().find_map(late);
        let wrong = wrong.or_else(|| self.world.disagreement());
        wrong.or_else(|| self.history.unreported_loss())
    }

    /// Describes a client's stream that lags behind its node's events, if any.
    fn behind(&self, client: &Client) -> Option<String> {
        if client.was_stalled {
            return None;
        }
        let told = self.ledger.processes[&(client.node, client.run)].told.len();
        client.subscriptions.values().find_map(|subscription| {
            let Subscription::Events(stream) = subscription else {
                return None;
            };
            let shown = stream.next.unwrap_or(stream.starts.1);
            (shown < told).then(|| format!("a stream shows {shown} events of {told}"))
        })
    }

    /// Closes all clients. The nodes must then free all state held for clients and peers.
    pub(super) fn go_quiet(&mut self) {
        let keys: Vec<_> = self.clients.keys().copied().collect();
        keys.into_iter().for_each(|key| self.vanish(key));
        self.pass(QUIET);
        // Wait for an instant at which no probe or push/pull is in flight.
        let begin = self.world.now;
        while let Some(wrong) = self.holding() {
            assert!(
                self.world.now - begin < 60 * SECOND,
                "it does not go: {wrong}"
            );
            self.pass(Duration::from_millis(130));
        }
    }

    fn holding(&self) -> Option<String> {
        self.world.running().find_map(|node| {
            let process = self.world.get(node)?;
            let held = process.hub.sessions().gauges();
            if held != RpcFigures::default() {
                return Some(format!("n{node} holds {held:?}"));
            }
            let held = process.hub.cluster().gauges();
            // Nodes keep trying to reconnect to absent members.
            let streams = held.gossip.streams + held.gossip.joins;
            let nothing = streams.saturating_sub(2 * RECONNECT_STREAMS_MAX)
                + held.gossip.relays
                + held.gossip.merges
                + held.gossip.broadcasts
                + held.gossip.held_bytes
                + held.held;
            let timers = held.gossip.timers;
            (nothing > 0 || timers > IDLE_TIMERS_MAX + streams)
                .then(|| format!("n{node} holds {held:?}"))
        })
    }
}
