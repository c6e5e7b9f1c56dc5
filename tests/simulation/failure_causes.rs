//! Checks that every node can report why a member failed, both a minute and hours after the failure.

use std::time::Duration;

use serfling::cluster::Cluster;

use super::simulator::Simulation;

const NODE_COUNT: usize = 4;
const MINUTE: Duration = Duration::from_secs(60);

const FAILED_NODE: usize = 3;

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn failure_cause_is_reported_by_all_members_for_hours() {
    type InjectFault = fn(&mut Simulation);
    // Each fault is paired with a phrase that the reported cause must contain.
    let cases: [(InjectFault, &str); 2] = [
        (|sim| sim.kill(FAILED_NODE), "refused connections"),
        (|sim| sim.network.split_off(FAILED_NODE), "both UDP and TCP"),
    ];
    for (inject_fault, expected_phrase) in cases {
        let mut sim = Simulation::new(7);
        sim.start_cluster_from_disks(NODE_COUNT);
        inject_fault(&mut sim);
        // The waits add up, so the checks happen 1 minute, 5 minutes and 3 hours after the fault.
        for extra_minutes in [1, 4, 175] {
            sim.run(extra_minutes * MINUTE);
            for node in (0..NODE_COUNT).filter(|node| *node != FAILED_NODE) {
                let status_change = sim
                    .serf(node)
                    .last_status_change(&format!("n{FAILED_NODE}"));
                let cause = status_change
                    .and_then(|change| change.reason)
                    .unwrap_or_default();
                assert!(
                    cause.contains(expected_phrase),
                    "n{node} after {extra_minutes} more minutes: {cause:?}"
                );
            }
        }
    }
}
