//! Embeds a Serf node in an application, without RPC. The node prints cluster events and responds to every query.
//!
//! Run `cargo run --example embed_node NAME ADDRESS [MEMBER]`, where `MEMBER` is the address of a node in the
//! cluster to join.

use std::error::Error;
use std::io::Write;

use serfling::cluster::{Cluster, Output};
use serfling::model::Event;
use serfling::node::{NodeEvent, Server, TERMINATION_SIGNALS};
use serfling::serf::SerfConfig;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let name = args.next().unwrap_or_else(|| "embedded".into());
    let gossip_address = args.next().unwrap_or_else(|| "127.0.0.1:7946".into());
    run(&name, &gossip_address, args.next(), &mut std::io::stdout())
}

/// Runs the node until it is stopped by a signal, and prints its events to `out`.
pub(crate) fn run(
    name: &str,
    gossip_address: &str,
    seed: Option<String>,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let mut config = SerfConfig::new(name, gossip_address.parse()?);
    config.tags = [("role", "example")].into();
    // A seed is the address of an existing member. The node keeps trying to join until the seed responds.
    config.gossip.seeds.extend(seed);
    let mut server = Server::serf(config, Default::default())?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;
    while !server.is_stopped() {
        // Run one event loop iteration, which blocks until there is work to do.
        server.turn(None)?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Member(event)) => {
                    for member in event.members {
                        writeln!(out, "{} {}", event.kind, member.name)?;
                    }
                }
                NodeEvent::Event(Event::User(event)) => writeln!(out, "event {}", event.name)?,
                NodeEvent::Event(Event::Query(query)) => {
                    // Ignore the error, which means that the query's deadline has passed or that a response was
                    // already sent.
                    let _ = server.with_cluster(|serf, now| serf.respond(now, query.id, b"here"));
                }
                NodeEvent::Output(Output::SeedReached { seed }) => writeln!(out, "found {seed}")?,
                NodeEvent::Output(Output::SeedFailed { seed, reason }) => {
                    writeln!(out, "{seed} does not answer: {reason}")?;
                }
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
    }
    Ok(())
}
