//! Gives a cluster a past before the faults begin, because old entries in a full table can displace
//! new ones.
//!
//! Every member sends an event, and then short-lived *jobs* run until the event history and the
//! table of senders are full. The members have then forgotten each other as senders, and list the
//! jobs as departed. Both capacities are small, so that a few dozen runs fill them.

use std::time::Duration;

use serfling::internal::cluster::serf::SerfConfig;
use serfling::internal::model::ClusterError;
use serfling::internal::sim::network::LAN_DELAY_MAX;

use super::{ChaosRun, SECOND, TICK};

const SENDER_CAPACITY: usize = 48;
/// Half of this history holds all events that a minute of chaos produces.
const HISTORY_BYTES_PER_MINUTE: usize = 768 * 1024;
const JOB_NODE_COUNT: usize = 3;
const RUNS_PER_JOB_NODE: usize = 20;
const JOB_PAYLOAD_BYTES: usize = 9000;
/// How long a job runs with the LAN profile: one tick to join, and one to send.
const LAN_JOB_DURATION: Duration = TICK.saturating_mul(2);

impl ChaosRun {
    fn history_bytes(&self) -> usize {
        let minutes = self.options.duration.as_secs().max(60) / 60;
        HISTORY_BYTES_PER_MINUTE * minutes as usize
    }

    /// Sets the capacities that the past fills.
    pub(super) fn configure_for_past(&self, config: &mut SerfConfig) {
        config.event_senders_min = SENDER_CAPACITY;
        config.event_history_bytes_max = self.history_bytes();
        config.user_event_bytes_max = 9216;
    }

    /// Fills the tables of the running cluster.
    pub(super) fn run_past(&mut self) {
        self.wait_for_recovery();
        for node in 0..self.options.node_count {
            self.send_event(node, &[]);
        }
        self.advance(SECOND);
        // A job can be killed before its last event has reached every member, and only a probe
        // reveals that. The tables must therefore last for as many probes with every profile, or
        // the members forget the job first, which is a documented limit.
        let job_interval = self.scale_timeout(LAN_JOB_DURATION);
        let pause = job_interval.saturating_sub(LAN_JOB_DURATION);
        for _ in 0..JOB_NODE_COUNT {
            let node = self.created_node_count;
            self.created_node_count += 1;
            for _ in 0..RUNS_PER_JOB_NODE {
                self.kill_node(node);
                if !pause.is_zero() {
                    self.advance(pause);
                }
                self.run_job(node);
            }
            self.retire(node);
        }
        self.advance(10 * SECOND);
        self.wait_for_recovery();
        self.trace(format_args!("the past ends"));
    }

    /// Starts a new node, which sends at least one sender's share of the history.
    fn run_job(&mut self, node: usize) {
        self.sim.disks.remove(&node);
        self.start_node(node);
        while self.sim.serf(node).member_count() == 1 {
            self.advance(TICK);
        }
        let share_bytes = self.history_bytes() / SENDER_CAPACITY;
        for _ in 0..share_bytes.div_ceil(JOB_PAYLOAD_BYTES) {
            while !self.sim.serf(node).has_event_capacity() {
                self.advance(TICK);
            }
            self.send_event(node, &[b'x'; JOB_PAYLOAD_BYTES]);
        }
        self.advance(TICK);
    }

    fn send_event(&mut self, node: usize, payload: &[u8]) {
        let name = format!("p{}", self.next_name_id);
        self.next_name_id += 1;
        let send_result = self.sim.with_serf(node, |serf, now| {
            serf.user_event(now, &name, payload, false)
        });
        assert!(matches!(send_result, Ok(()) | Err(ClusterError::Leaving)));
        self.pump_and_check(node);
    }

    /// Lets a random member send an event, and restarts it without its snapshot before any other
    /// member can ask it about that event.
    pub(super) fn redeploy_random_node(&mut self) {
        let Some(node) = self.pick_responsive_node() else {
            return;
        };
        self.send_event(node, &[]);
        self.advance(LAN_DELAY_MAX + Duration::from_millis(1));
        self.kill_node(node);
        self.sim.disks.entry(node).or_default().wipe();
        self.start_node(node);
    }
}
