//! Simple leader election on top of cluster membership: `cargo run --example embed_leader NAME ADDRESS [SEED]...`.
//!
//! The live member with the lowest name is the leader. A node abstains until it has joined its cluster, and while
//! its name may conflict with another node's, so that it does not wrongly elect itself. There is no quorum: during a
//! network partition, each side has its own leader.

use std::error::Error;
use std::io::Write;

use serfling::cluster::{Cluster, Output};
use serfling::model::MemberStatus;
use serfling::node::{NodeEvent, Server, TERMINATION_SIGNALS};
use serfling::serf::SerfConfig;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let name = args.next().unwrap_or_else(|| "first".into());
    let gossip_address = args.next().unwrap_or_else(|| "127.0.0.1:7946".into());
    run(
        &name,
        &gossip_address,
        args.collect(),
        &mut std::io::stdout(),
    )
}

/// Runs the node until it is stopped by a signal, and prints the leader's name to `out` whenever the leader changes.
pub(crate) fn run(
    name: &str,
    gossip_address: &str,
    seeds: Vec<String>,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let mut config = SerfConfig::new(name, gossip_address.parse()?);
    config.gossip.seeds = seeds;
    let mut server = Server::serf(config, Default::default())?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;
    let mut current_leader = None;
    while !server.is_stopped() {
        // Run one event loop iteration, which blocks until there is work to do.
        server.turn(None)?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Output(Output::SeedFailed { seed, reason }) => {
                    writeln!(out, "still looking for {seed}: {reason}")?;
                }
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
        let cluster = server.node().cluster();
        // Abstain until the node has joined and any conflict over its name is settled. The first node of a cluster has
        // no seeds, so it does not wait here.
        if !cluster.has_found_cluster() {
            continue;
        }
        let members = cluster.members();
        let alive_members = members
            .iter()
            .filter(|member| member.status == MemberStatus::Alive);
        let lowest_name = alive_members.map(|member| &member.name).min();
        if let Some(candidate) = lowest_name
            && current_leader.as_ref() != Some(candidate)
        {
            writeln!(out, "{candidate} leads")?;
            current_leader = Some(candidate.clone());
        }
    }
    Ok(())
}
