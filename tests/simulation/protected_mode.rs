//! Joins through public addresses, at a seed without a key that advertises a private address.
//!
//! A simulated node has only one address. A host with two is therefore played by two nodes of the
//! same name: one joins from the public address, and the other acks pings at the private one.

use std::net::SocketAddr;

use serfling::internal::cluster::serf::SerfConfig;
use serfling::internal::model::{MemoryBudget, ProblemKind};

use super::SECOND;
use super::simulator::Simulation;

const SEED: usize = 0;
/// The private address of node N is that of the node with this much higher an index.
const PRIVATE_SIDE_OFFSET: usize = 100;

fn start_seed(sim: &mut Simulation, configure: impl FnOnce(&mut SerfConfig)) {
    let mut config = sim.default_config(SEED);
    config.gossip.is_protected = true;
    configure(&mut config);
    sim.spawn_with_config(SEED, config);
}

fn assign_public_address(sim: &mut Simulation, node: usize) {
    let ip = [203, 0, 113, u8::try_from(node).unwrap()];
    sim.assign_address(node, SocketAddr::from((ip, 7946)));
}

/// The configuration of `node` under this name, with its private address.
fn private_config(node: usize, name: &str) -> SerfConfig {
    let addr = Simulation::initial_addr(PRIVATE_SIDE_OFFSET + node);
    SerfConfig::new(name.to_owned(), addr)
}

/// The problem `not-joined` of a node, with its advice.
fn not_joined_problem(sim: &Simulation, node: usize) -> String {
    let mut problems = sim.serf(node).problems(sim.now).into_iter();
    let problem = problems.find(|problem| problem.kind == ProblemKind::NotJoined);
    problem.expect("the node has joined").to_string()
}

#[test]
fn clone_of_the_seed_or_of_a_member_stays_unready_and_says_why() {
    const CLONE: usize = 2;
    for (name, reason) in [
        ("n0", "refuses unknown public addresses"),
        ("n1", "a live member with this node's name"),
    ] {
        let mut sim = Simulation::new(1);
        start_seed(&mut sim, |_| {});
        sim.spawn(1);
        sim.join(1, SEED);
        sim.run_until(10 * SECOND, Simulation::is_converged);

        assign_public_address(&mut sim, CLONE);
        let mut config = private_config(CLONE, name);
        config.gossip.seeds = vec!["host-0".into()];
        sim.spawn_with_config(CLONE, config);
        sim.run(10 * SECOND);
        assert!(!sim.serf(CLONE).is_ready(), "{name}");
        let problem = not_joined_problem(&sim, CLONE);
        assert!(problem.contains(reason), "{problem}");
    }
}

#[test]
fn small_seed_admits_workers_that_join_together_while_an_outsider_keeps_trying() {
    const OUTSIDER: usize = 50;
    for outsider_join_count in [0, 12] {
        let mut sim = Simulation::new(1);
        sim.network.delay_min = SECOND / 10;
        sim.network.delay_max = SECOND / 10;
        start_seed(&mut sim, |config| {
            config.gossip.memory_budget = MemoryBudget::new(16 << 20);
        });
        let workers = 1..=12;
        for node in workers.clone() {
            let name = format!("n{node}");
            sim.spawn_with_config(PRIVATE_SIDE_OFFSET + node, private_config(node, &name));
            assign_public_address(&mut sim, node);
            sim.spawn_with_config(node, private_config(node, &name));
            sim.join(node, SEED);
        }

        // These joins arrive while those of the workers wait, and nothing acks their pings.
        sim.run(SECOND / 20);
        assign_public_address(&mut sim, OUTSIDER);
        sim.spawn_with_config(OUTSIDER, private_config(OUTSIDER, "n50"));
        for _ in 0..outsider_join_count {
            sim.join(OUTSIDER, SEED);
        }

        sim.run(5 * SECOND);
        let refused = Vec::from_iter(workers.filter(|node| sim.status(*node, SEED).is_none()));
        assert!(refused.is_empty(), "{outsider_join_count}: {refused:?}");
        assert_eq!(sim.status(SEED, OUTSIDER), None);
    }
}

#[test]
fn late_seed_that_refuses_the_knocks_of_its_cluster_names_the_remedy() {
    const FIRST_SEED: usize = 1;
    const WORKER: usize = 2;
    let mut sim = Simulation::new(1);
    let seeds = || vec!["host-0".into(), "host-1".into()];
    for node in [FIRST_SEED, WORKER] {
        assign_public_address(&mut sim, node);
        let mut config = sim.default_config(node);
        config.gossip.seeds = seeds();
        sim.spawn_with_config(node, config);
    }
    sim.run(10 * SECOND);
    sim.kill(FIRST_SEED);
    sim.run_until(60 * SECOND, Simulation::is_converged);

    start_seed(&mut sim, |config| config.gossip.seeds = seeds());
    sim.run(60 * SECOND);
    let problem = not_joined_problem(&sim, SEED);
    assert!(problem.contains("network: 203.0.113.2."), "{problem}");
    assert!(problem.contains("run `serfling join` here"), "{problem}");

    sim.join(SEED, WORKER);
    sim.run_until(10 * SECOND, Simulation::is_converged);
    assert!(sim.serf(SEED).is_ready());
}
