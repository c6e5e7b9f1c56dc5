//! Serves Serf's RPC for a custom backend from a tokio task.
//!
//! Run `cargo run --example embed_tokio 127.0.0.1:7373`, then try `serfling members`, `serfling monitor` or `serfling query
//! load`.

#[path = "embed/fleet.rs"]
mod fleet;

use std::error::Error;
use std::os::fd::AsFd;
use std::time::Duration;

use serfling::address::RpcAddr;
use serfling::cluster::Cluster;
use serfling::model::{Event, Member};
use serfling::node::{END_SIGNALS, NodeEvent, Server};
use serfling::rpc::Config;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use fleet::Fleet;

fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1);
    serve(&address.as_deref().unwrap_or("127.0.0.1:7373").parse()?)
}

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn serve(address: &RpcAddr) -> Result<(), Box<dyn Error>> {
    let mut server = Server::new(Config::default(), Fleet::new("host"), Default::default())?;
    server.listen(address)?;
    server.enable_events();
    server.watch_signals(&END_SIGNALS)?;

    // A handle gives other tasks and threads access to the cluster.
    let handle = server.handle();
    tokio::spawn(async move {
        let truck = Member::alive("truck-1", [10, 0, 0, 1].into(), 7946);
        let _ = handle.call(move |fleet, _| fleet.put(truck));
        while handle.user_event("tick", "", false).is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });

    #[expect(
        deprecated,
        reason = "the replacement is unsafe; an owned file descriptor meets its requirement"
    )]
    let readiness =
        AsyncFd::with_interest(server.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
    while !server.is_stopped() {
        let timeout = server.poll_timeout().unwrap_or(Duration::MAX);
        if let Ok(ready) = tokio::time::timeout(timeout, readiness.readable()).await {
            ready?.clear_ready();
        }
        server.turn(Some(Duration::ZERO))?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Query(query)) => {
                    // This fails if the query's deadline has passed.
                    let _ = server.with_cluster(|fleet, now| fleet.respond(now, query.id, b"0.5"));
                }
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
    }
    Ok(())
}
