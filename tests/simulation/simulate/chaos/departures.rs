//! Checks that no leave is forgotten, and stages a departure that a paused member misses.

use rand::RngExt;
use rand::seq::SliceRandom;
use serfling::internal::model::Operation;

use super::{ChaosRun, FaultProfile, SECOND};

impl ChaosRun {
    pub(super) fn assert_no_leave_is_forgotten(&self) {
        for (id, violation) in &self.departures.violations {
            assert!(!self.is_running(*id), "{violation}");
        }
    }

    /// Lets a member leave, or crashes it and forces it to leave, while another member is paused.
    /// Random faults rarely keep a node away until the others have archived a departure.
    pub(super) fn remove_member_while_another_is_offline(&mut self) {
        if self.profile == FaultProfile::NoFaults {
            return;
        }
        let mut nodes = Vec::from_iter(self.sim.running_nodes());
        nodes.shuffle(&mut self.rng);
        let [offline_node, leaver, witness, ..] = nodes[..] else {
            return;
        };

        let duration = self.timing.gossip_to_the_dead * self.rng.random_range(1..=3);
        let resumes_at = self.sim.now + duration;
        self.pause_node(offline_node, duration);
        if self.rng.random() {
            self.start_leave(leaver);
        } else {
            self.kill_node(leaver);
            self.advance(SECOND);
            self.trace(format_args!("n{witness} force-leaves n{leaver}"));
            let node = format!("n{leaver}");
            let operation = Operation::ForceLeave { node, prune: false };
            self.sim
                .with_serf(witness, |serf, now| serf.start(now, operation));
        }
        while self.sim.now < resumes_at {
            self.advance(SECOND);
        }
        if self.rng.random() {
            self.sim.join(offline_node, witness);
        }
        self.wait_for_recovery();
        self.wait_for_agreement_on_departures();
        self.assert_no_leave_is_forgotten();
    }
}
