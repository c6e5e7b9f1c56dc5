//! A minimal agent without event handlers or files, for platforms that lack `serfling agent`, such as Windows. It prints cluster
//! events and responds to each query with its node name.
//!
//! Run `cargo run --example embed_agent NAME ADDRESS RPC-ADDRESS [MEMBER]...`, then try `serf members -rpc-addr=RPC-ADDRESS`,
//! `serf monitor`, `serf query` or `serf leave`. For an encrypted cluster, set `ENCRYPT_KEY` to the encryption key.

use std::error::Error;
use std::io::Write;

use serfling::cluster::Cluster;
use serfling::gossip::Keyring;
use serfling::model::Event;
use serfling::node::{NodeEvent, Server, TERMINATION_SIGNALS};
use serfling::serf::SerfConfig;

fn main() -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [node_name, gossip_address, rpc_address, seeds @ ..] = &*args else {
        return Err("usage: embed_agent NAME ADDRESS RPC-ADDRESS [MEMBER]...".into());
    };
    let mut config = SerfConfig::new(node_name, gossip_address.parse()?);
    config.gossip.seeds = seeds.to_vec();
    if let Ok(base64_key) = std::env::var("ENCRYPT_KEY") {
        config.gossip.envelope.keyring = Some(Keyring::new(base64_key.parse()?));
    }
    let mut server = Server::serf(config, Default::default())?;
    // Send log records to the server's log ring, from which `serf monitor` streams them.
    log::set_boxed_logger(Box::new(server.log_ring()))?;
    log::set_max_level(log::LevelFilter::Debug);
    server.listen(&rpc_address.parse()?)?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;
    let mut stdout = std::io::stdout();
    while !server.is_stopped() {
        // Run one event loop iteration, which blocks until there is work to do.
        server.turn(None)?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Member(event)) => {
                    for member in event.members {
                        writeln!(stdout, "{} {}", event.kind, member.name)?;
                    }
                }
                NodeEvent::Event(Event::User(event)) => writeln!(stdout, "event {}", event.name)?,
                NodeEvent::Event(Event::Query(query)) => {
                    // Ignore the error, which means that the query's deadline has passed.
                    let _ = server.with_cluster(|serf, now| {
                        serf.respond(now, query.id, node_name.as_bytes())
                    });
                }
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
    }
    Ok(())
}
