//! Tests that a restarted node reconnects to the peers that its snapshot file lists from the
//! previous run.

use std::collections::BTreeSet;

use super::*;

#[test]
fn restarted_node_resumes_clock_and_keeps_contacting_saved_peers() {
    let now = Instant::now();
    // The snapshot lists the live peer `a` on port 1 and the failed peer `b` on port 2. Neither
    // ever responds.
    let snapshot_contents =
        b"alive: me 10.0.0.1:7946\nalive: a 10.0.0.7:1\n#failed: b 10.0.0.8:2\nevent-clock: 40\n";
    let mut fixture = Fixture::with_config(|config| {
        config.snapshot = Some(Snapshot::new(
            now,
            snapshot_contents,
            RejoinPolicy::DoNotRejoin,
        ));
    });
    // The event clock resumes after the saved time.
    assert_eq!(read_stat(&fixture, "event_time"), 41);
    // Both peers are contacted in each of two periods, so the node does not give up after one
    // attempt.
    for _ in 0..2 {
        fixture.advance(Duration::from_secs(30));
        let mut contacted_ports = BTreeSet::new();
        while let Some(command) = fixture.serf.poll_network() {
            if let NetworkCommand::SendPacket { to, .. } = command {
                contacted_ports.insert(to.port());
            }
        }
        assert_eq!(contacted_ports, BTreeSet::from([1, 2]));
    }
}
