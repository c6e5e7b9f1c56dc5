//! Members that leave, fail or are pruned, as seen by the other members and across their restarts.

use std::time::Duration;

use serfling::internal::cluster::Cluster;
use serfling::internal::gossip::Timing;
use serfling::internal::model::{
    Event, MemberEventKind, MemberStatus, Operation, OperationOutcome, TagChange, Tags,
};
use serfling::internal::node::NodeEvent;

use super::simulator::Simulation;
use super::{Output, SECOND, converged_cluster};

/// The members that a node has reported with this kind of event since it started.
fn reported_names(sim: &Simulation, node: usize, kind: MemberEventKind) -> Vec<String> {
    let members = sim
        .process(node)
        .app
        .events
        .iter()
        .flat_map(|event| match event {
            NodeEvent::Event(Event::Member(event)) if event.kind == kind => &event.members[..],
            _ => &[],
        });
    members.map(|member| member.name().to_owned()).collect()
}

fn has_completed_leave(sim: &Simulation, node: usize) -> bool {
    sim.process(node).app.events.iter().any(|event| {
        matches!(
            event,
            NodeEvent::Left
                | NodeEvent::Output(Output::Completed {
                    outcome: OperationOutcome::Left,
                    ..
                })
        )
    })
}

/// The agent allows a leave three seconds, however slow gossip is and however many nodes leave.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn simultaneous_leaves_complete_and_reach_survivor() {
    for (rng_seed, timing) in [
        (1, Timing::LAN),
        (2, Timing::LAN),
        (3, Timing::WAN),
        (4, Timing::METERED),
    ] {
        let mut sim = Simulation::new(rng_seed);
        for node in 0..13 {
            let mut config = sim.default_config(node);
            config.gossip.timing = timing.clone();
            sim.spawn_with_config(node, config);
            sim.join(node, 0);
            sim.run(SECOND / 10);
        }
        sim.run_until(90 * SECOND, Simulation::is_converged);
        for node in 1..13 {
            sim.with_serf(node, |serf, now| serf.start(now, Operation::Leave));
        }
        sim.run_until(2 * SECOND, |sim| {
            (1..13).all(|node| has_completed_leave(sim, node))
        });
        assert!((1..13).all(|node| sim.status(0, node) == Some(MemberStatus::Left)));
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn prune_right_after_join_is_not_undone_by_join_intent() {
    for rng_seed in 0..8 {
        let mut sim = converged_cluster(rng_seed, 4);
        sim.run(5 * SECOND);
        sim.spawn(4);
        sim.join(4, 0);
        sim.run_until(SECOND, |sim| sim.all_report_status(4, MemberStatus::Alive));
        let (node, prune) = ("n4".to_owned(), true);
        sim.with_serf(1, |serf, now| {
            serf.start(now, Operation::ForceLeave { node, prune })
        });
        sim.run(60 * SECOND);
        assert!(
            (0..4).all(|node| sim.status(node, 4).is_none()),
            "seed {rng_seed}"
        );
    }
}

/// Stops a node cleanly, without leaving.
fn stop(sim: &mut Simulation, node: usize) {
    sim.with_serf(node, |serf, now| serf.queue_final_snapshot(now));
    sim.run(SECOND / 10);
    sim.kill(node);
}

/// Node 4 fails before node 0 stops, and node 3 while node 0 is down.
#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn members_that_are_down_are_failed_after_restart_and_reported_once() {
    let mut sim = Simulation::new(1);
    sim.start_cluster_from_disks(5);
    let tags = Tags::from([("role", "web")]);
    for node in [3, 4] {
        sim.with_serf(node, |serf, now| {
            serf.start(now, Operation::UpdateTags(TagChange::set(tags.clone())))
        });
    }
    sim.run(SECOND);
    sim.kill(4);
    sim.run_until(60 * SECOND, |sim| {
        sim.status(0, 4) == Some(MemberStatus::Failed)
    });
    stop(&mut sim, 0);
    sim.kill(3);
    sim.run(120 * SECOND);

    // While the network is down, nothing shows that the other members have failed.
    sim.network.split_off(0);
    sim.spawn_from_disk(0);
    let statuses = |sim: &Simulation| [1, 2, 3, 4].map(|node| sim.status(0, node));
    let (alive, failed) = (Some(MemberStatus::Alive), Some(MemberStatus::Failed));
    sim.run(20 * SECOND);
    assert_eq!(statuses(&sim), [None, None, None, failed]);
    sim.network.heal();
    sim.run_until(20 * SECOND, |sim| {
        statuses(sim) == [alive, alive, failed, failed]
    });
    assert_eq!(reported_names(&sim, 0, MemberEventKind::Failed), ["n3"]);
    for name in ["n3", "n4"] {
        assert_eq!(sim.serf(0).member(name).unwrap().tags(), &tags);
    }

    sim.spawn_from_disk(4);
    sim.run_until(5 * SECOND, Simulation::is_converged);
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn restarts_do_not_extend_reconnect_timeout() {
    let mut sim = Simulation::new(1);
    sim.start_cluster_from_disks(3);
    sim.kill(2);
    sim.run_until(60 * SECOND, |sim| {
        sim.status(0, 2) == Some(MemberStatus::Failed)
    });
    let statuses = [(); 3].map(|()| {
        stop(&mut sim, 0);
        let mut config = sim.default_config(0);
        sim.disks[&0].load_into_config(sim.now, &mut config);
        config.reconnect_timeout = Duration::from_secs(150);
        sim.spawn_with_config(0, config);
        sim.run(60 * SECOND);
        sim.status(0, 2)
    });
    assert_eq!(
        statuses,
        [Some(MemberStatus::Failed), Some(MemberStatus::Failed), None]
    );
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn member_that_left_during_restart_is_not_failed() {
    let mut sim = Simulation::new(1);
    sim.start_cluster_from_disks(3);
    stop(&mut sim, 0);
    sim.with_serf(2, |serf, now| serf.start(now, Operation::Leave));
    sim.run(3 * SECOND);
    sim.kill(2);
    sim.run(120 * SECOND);
    sim.spawn_from_disk(0);
    sim.run(120 * SECOND);
    assert_eq!(sim.status(0, 2), Some(MemberStatus::Left));
    assert!(reported_names(&sim, 0, MemberEventKind::Failed).is_empty());
}
