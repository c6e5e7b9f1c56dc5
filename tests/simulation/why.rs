//! Every node can report why a member failed, both a minute and hours later.

use std::time::Duration;

use serfling::cluster::Cluster;

use super::world::World;

const COUNT: usize = 4;
const MINUTE: Duration = Duration::from_secs(60);

/// The node that fails.
const FAILED: usize = 3;

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn failure_cause_is_reported_by_all_members_for_hours() {
    type InjectFault = fn(&mut World);
    let cases: [(InjectFault, &str); 2] = [
        (|world| world.kill(FAILED), "refused connections"),
        (|world| world.network.put(FAILED, 2), "both UDP and TCP"),
    ];
    for (inject_fault, expected) in cases {
        let mut world = World::new(7);
        world.start_from_disks(COUNT);
        inject_fault(&mut world);
        for minutes in [1, 4, 175] {
            world.run(minutes * MINUTE);
            for node in (0..COUNT).filter(|node| *node != FAILED) {
                let status = world.serf(node).status_since(&format!("n{FAILED}"));
                let why = status.and_then(|status| status.why).unwrap_or_default();
                assert!(
                    why.contains(expected),
                    "n{node} after {minutes} more minutes: {why:?}"
                );
            }
        }
    }
}
