//! Simulated operator actions: starting agents, issuing joins and leaves, and changing addresses.

use std::time::Duration;

use rand::RngExt;
use serfling::agent::config::{Config, EventScript};
use serfling::cluster::Cluster;
use serfling::model::EventFilter;
use serfling::model::{MemberStatus, Operation};
use serfling::rpc;
use serfling::serf::SerfConfig;
use serfling::serf::internals::{Coalescer, FLUSH_INTERVAL};

use super::{Chaos, Later, SECOND, Weather};
use crate::ledger::ProcessId;
use crate::world::Owner;

impl Chaos {
    pub(super) fn start(&mut self, node: usize) {
        let now = self.world.now;
        let mut config = self.world.config(node);
        self.choose(node, &mut config);
        self.provision_keyring(node);
        let disk = self.world.disks.entry(node).or_default();
        disk.full = false;
        disk.configure(now, &mut config);
        // This seed joins nobody and must be found by its peers. Node 0 always keeps its seed list.
        let sought = node == 1 && self.chance(0.5);
        let alone = !sought && node != 0 && self.can_return_alone(node) && self.chance(0.5);
        if alone || sought {
            config.gossip.seeds.clear();
        }
        let mut rpc = rpc::Config::default();
        rpc.auth_key = self.auth_key.as_deref().map(Into::into);
        rpc.outbox_bytes_max = 128 * 1024;
        rpc.clients_max = 8;
        let joins_itself = !alone && !sought && self.chance(0.4);
        let agent = self.agent(node, joins_itself);
        let snapshot = config.snapshot.as_ref().expect("every node has a snapshot");
        let recovered = snapshot.recovered().clone();
        self.world.spawn_with(node, config, rpc, agent);
        let id = self.id(node).expect("it runs");
        self.slow_disk(id);
        self.trace(format_args!("n{node} starts, run {}", id.1));
        self.ledger.processes.insert(id, Default::default());
        self.history.start(id, now, &recovered);
        self.observe(node);
        if sought {
            self.trace(format_args!("n{node} is to be found"));
        } else if alone {
            self.trace(format_args!("n{node} is to find the others by itself"));
            self.alone.insert(id);
            self.summary.returns += 1;
            self.after(120 * SECOND, Later::Look(id));
        } else if joins_itself {
            self.trace(format_args!("n{node} joins by itself"));
        } else {
            self.operator_joins(id);
        }
    }

    /// Builds the agent's configuration: a query handler and, optionally, `retry_join`.
    fn agent(&mut self, node: usize, joins_itself: bool) -> Config {
        let mut config = Owner::config();
        config.event_handlers = vec![EventScript {
            filters: vec![EventFilter::Query(None)],
            script: "answer".into(),
        }];
        if joins_itself {
            // Some of these nodes will eventually be running, possibly at new addresses.
            let others = (0..4).filter(|other| *other != node);
            config.retry_join = others.map(|other| format!("host-{other}")).collect();
            config.retry_interval = self.seconds(1, 10);
        }
        config
    }

    /// Randomly slows down a node's disk, so that changes made shortly before a crash may be lost.
    fn slow_disk(&mut self, id: ProcessId) {
        let slow = if self.chance(0.25) {
            Duration::from_millis(self.rng.random_range(1..500))
        } else {
            Duration::ZERO
        };
        self.world.disks.entry(id.0).or_default().slow = slow;
        if !slow.is_zero() {
            self.unsound.insert(id);
        }
    }

    /// Gives nodes different settings.
    pub(super) fn choose(&self, node: usize, config: &mut SerfConfig) {
        if let Some(keys) = &self.keys {
            config.gossip.envelope.keyring = Some(keys.ring().clone());
        }
        config.gossip.envelope.compress = node.is_multiple_of(3);
        config.coalescer = node.is_multiple_of(2).then(Coalescer::default);
        config.early_done = node.is_multiple_of(5);
        if self.weather == Weather::Stormy && self.options.seed % 8 == 7 {
            // Events are evicted before every node has them, and must be reported.
            config.event_history_bytes_max = 32 * 1024 * (1 + node % 3);
        }
        if let Some(retention) = self.retention {
            (config.reconnect_timeout, config.tombstone_timeout) = (retention, retention);
        }
        config.gossip.seeds = vec!["host-0:7946".to_owned(), "host-1:7946".to_owned()];
    }

    /// Whether any node in the snapshot is running.
    fn can_return_alone(&self, node: usize) -> bool {
        let disk = &self.world.disks[&node];
        let name = format!("n{node}");
        disk.others(&name)
            .into_iter()
            .any(|addr| self.world.runs_at(addr))
    }

    /// Joins a node that has failed to rejoin unaided, because the members in its snapshot may have departed or moved.
    pub(super) fn look_for(&mut self, id: ProcessId) {
        let mut alive = 0;
        self.world.serf(id.0).visit_members(&mut |member| {
            alive += usize::from(member.status == MemberStatus::Alive);
        });
        if alive < self.world.count() {
            self.operator_joins(id);
        }
    }

    /// Joins a started agent to a random running node, retrying until the join succeeds.
    pub(super) fn operator_joins(&mut self, id: ProcessId) {
        let (node, now) = (id.0, self.world.now);
        let others: Vec<_> = self
            .world
            .running()
            .filter(|other| *other != node)
            .collect();
        if others.is_empty() {
            self.after(5 * SECOND, Later::Join(id));
            return;
        }
        let other = others[self.rng.random_range(0..others.len())];
        let addr = self.world.address(other);
        let addresses = vec![match self.rng.random_range(0..3) {
            0 => addr.to_string(),
            1 => format!("host-{other}"),
            _ => format!("n{other}/{addr}"),
        }];
        self.trace(format_args!("n{node} joins {addresses:?}"));
        let replay = false;
        let operation_id = self.world.with(node, |serf, _| {
            serf.start(now, Operation::Join { addresses, replay })
        });
        self.joins.insert((id, operation_id));
        self.observe(node);
    }

    /// An operator makes a node leave.
    pub(super) fn operator_leaves(&mut self, node: usize) {
        let Some(id) = self.id(node) else { return };
        self.trace(format_args!("n{node} leaves"));
        self.unsound.insert(id);
        let operation_id = self
            .world
            .with(node, |serf, now| serf.start(now, Operation::Leave));
        self.leaves.insert((id, operation_id));
        self.observe(node);
    }

    pub(super) fn kill(&mut self, node: usize) {
        let Some(id) = self.id(node) else { return };
        self.trace(format_args!("n{node} dies"));
        let sound = !self.unsound.remove(&id) && self.up(node);
        self.world.kill(node);
        self.ledger.processes.remove(&id);
        let saved_until = self.world.now - FLUSH_INTERVAL - SECOND / 10;
        self.history.end(node, sound.then_some(saved_until));
        self.alone.remove(&id);
        self.joins.retain(|(of, _)| *of != id);
        self.leaves.retain(|(of, _)| *of != id);
        self.clients.retain(|(of, _), _| *of != node);
        self.sending.retain(|(of, ..), _| *of != node);
    }

    /// Gives the machine of a stopped node another address.
    pub(super) fn readdress(&mut self, node: usize) {
        let left = self.world.address(node);
        self.world.readdress(node);
        self.summary.moves += 1;
        self.offer(node, left);
        let addr = self.world.address(node);
        self.trace(format_args!("n{node} moves to {addr}"));
    }
}
