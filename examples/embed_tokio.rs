//! Serves Serf's RPC for a custom backend from a tokio task.
//!
//! Run `cargo run --example embed_tokio 127.0.0.1:7373`, then try `serfling members`, `serfling monitor` or
//! `serfling query load`.

#[path = "embed/custom_backend.rs"]
mod custom_backend;

use std::error::Error;
use std::os::fd::AsFd;
use std::time::Duration;

use serfling::address::RpcAddr;
use serfling::cluster::Cluster;
use serfling::model::{Event, Member};
use serfling::node::{NodeEvent, Server, TERMINATION_SIGNALS};
use serfling::rpc::Config;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use custom_backend::CustomBackend;

/// The response to every query. A real application would check the query's name, and report its actual load.
const LOAD_RESPONSE: &[u8] = b"0.5";

fn main() -> Result<(), Box<dyn Error>> {
    let rpc_address = std::env::args().nth(1);
    serve(&rpc_address.as_deref().unwrap_or("127.0.0.1:7373").parse()?)
}

/// Serves RPC on `rpc_addr` until a signal or a client's `leave` request stops the server.
#[tokio::main(flavor = "current_thread")]
pub(crate) async fn serve(rpc_addr: &RpcAddr) -> Result<(), Box<dyn Error>> {
    let mut server = Server::new(
        Config::default(),
        CustomBackend::new("host"),
        Default::default(),
    )?;
    server.listen(rpc_addr)?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;

    // A handle gives other tasks and threads access to the cluster. This task adds a member, and then publishes an
    // event every second until the server stops.
    let handle = server.handle();
    tokio::spawn(async move {
        let truck = Member::alive("truck-1", [10, 0, 0, 1].into(), 7946);
        let _ = handle.call(move |backend, _| backend.upsert_member(truck));
        while handle.user_event("tick", "", false).is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    });

    #[expect(
        deprecated,
        reason = "the replacement is unsafe; an owned file descriptor meets its requirement"
    )]
    let server_fd =
        AsyncFd::with_interest(server.as_fd().try_clone_to_owned()?, Interest::READABLE)?;
    while !server.is_stopped() {
        // Wait until the server has I/O to process or its next timer is due, then run one iteration without
        // blocking.
        let timeout = server.poll_timeout().unwrap_or(Duration::MAX);
        if let Ok(ready_guard) = tokio::time::timeout(timeout, server_fd.readable()).await {
            ready_guard?.clear_ready();
        }
        server.turn(Some(Duration::ZERO))?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Query(query)) => {
                    // Ignore the error, which means that the query's deadline has passed.
                    let _ = server
                        .with_cluster(|backend, now| backend.respond(now, query.id, LOAD_RESPONSE));
                }
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
    }
    Ok(())
}
