//! Embeds a Serf node in an application, without RPC: `cargo run --example embed_node NAME ADDRESS [MEMBER]`.

use std::error::Error;
use std::io::Write;

use serfling::cluster::{Cluster, Output};
use serfling::model::Event;
use serfling::node::{END_SIGNALS, NodeEvent, Server};
use serfling::serf::SerfConfig;

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let name = args.next().unwrap_or_else(|| "embedded".into());
    let address = args.next().unwrap_or_else(|| "127.0.0.1:7946".into());
    run(&name, &address, args.next(), &mut std::io::stdout())
}

pub(crate) fn run(
    name: &str,
    address: &str,
    member: Option<String>,
    out: &mut dyn Write,
) -> Result<(), Box<dyn Error>> {
    let mut config = SerfConfig::new(name, address.parse()?);
    config.tags = [("role", "example")].into();
    // Seeds are retried until they respond.
    config.gossip.seeds.extend(member);
    let mut server = Server::serf(config, Default::default())?;
    server.enable_events();
    server.watch_signals(&END_SIGNALS)?;
    while !server.is_stopped() {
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
                    // This fails if the query's deadline has passed or a response was already sent.
                    let _ = server.with_cluster(|serf, now| serf.respond(now, query.id, b"here"));
                }
                NodeEvent::Output(Output::SeedAnswered { seed }) => writeln!(out, "found {seed}")?,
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
