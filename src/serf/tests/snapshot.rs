//! Tests of reconnecting to the nodes in a snapshot.

use std::collections::BTreeSet;

use super::*;

#[test]
fn snapshot_nodes_are_retried_repeatedly() {
    let now = Instant::now();
    let file =
        b"alive: me 10.0.0.1:7946\nalive: a 10.0.0.7:1\n#failed: b 10.0.0.8:2\nevent-clock: 40\n";
    let mut scene = Scene::with(|config| {
        config.snapshot = Some(Snapshot::new(now, file, AfterLeave::StayAway));
    });
    assert_eq!(figure(&scene, "event_time"), 41);
    for _ in 0..2 {
        scene.wait(Duration::from_secs(30));
        let mut asked = BTreeSet::new();
        while let Some(command) = scene.serf.poll_network() {
            if let NetworkCommand::SendPacket { to, .. } = command {
                asked.insert(to.port());
            }
        }
        assert_eq!(asked, BTreeSet::from([1, 2]));
    }
}
