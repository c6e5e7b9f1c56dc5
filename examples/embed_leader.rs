//! Simple leader election on top of cluster membership: `cargo run --example embed_leader NAME ADDRESS [SEED]...`.
//!
//! The live member with the lowest name is the leader. A node abstains while it is still looking for its cluster, or while
//! another node may own its name, so that it does not wrongly elect itself. During a network partition, each side has its own
//! leader.

use std::error::Error;
use std::io::Write;

use serfling::cluster::{Cluster, Output};
use serfling::model::MemberStatus;
use serfling::node::{END_SIGNALS, NodeEvent, Server};
use serfling::serf::SerfConfig;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let name = args.next().unwrap_or_else(|| "first".into());
    let address = args.next().unwrap_or_else(|| "127.0.0.1:7946".into());
    run(&name, &address, args.collect(), &mut std::io::stdout())
}

pub(crate) fn run(
    name: &str,
    address: &str,
    seeds: Vec<String>,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let mut config = SerfConfig::new(name, address.parse()?);
    config.gossip.seeds = seeds;
    let mut server = Server::serf(config, Default::default())?;
    server.enable_events();
    server.watch_signals(&END_SIGNALS)?;
    let mut leader = None;
    while !server.is_stopped() {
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
        // The first node of a cluster has no seeds, so it does not wait here.
        if !cluster.has_found_cluster() {
            continue;
        }
        let members = cluster.members();
        let living = members
            .iter()
            .filter(|member| member.status == MemberStatus::Alive);
        let lowest = living.map(|member| &member.name).min();
        if let Some(next) = lowest
            && leader.as_ref() != Some(next)
        {
            writeln!(out, "{next} leads")?;
            leader = Some(next.clone());
        }
    }
    Ok(())
}
