//! Serves Serf's RPC for a custom backend from the application's own mio event loop.
//!
//! Run `cargo run --example embed_mio 127.0.0.1:7373`, then try `serfling members`, `serfling monitor` or `serfling query load`.

#[path = "embed/custom_backend.rs"]
pub(crate) mod custom_backend;

use std::error::Error;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use serfling::address::RpcAddr;
use serfling::cluster::Cluster;
use serfling::model::{Event, Member};
use serfling::node::{NodeEvent, Server, TERMINATION_SIGNALS};
use serfling::rpc::Config;

use custom_backend::CustomBackend;

/// The response to every query. A real application would check the query's name, and report its actual load.
const LOAD_RESPONSE: &[u8] = b"0.5";
const SERVER_TOKEN: Token = Token(0);

fn main() -> Result<(), Box<dyn Error>> {
    let rpc_address = std::env::args().nth(1);
    serve(&rpc_address.as_deref().unwrap_or("127.0.0.1:7373").parse()?)
}

/// Serves RPC on `rpc_addr` until a signal or a client's `leave` request stops the server.
pub(crate) fn serve(rpc_addr: &RpcAddr) -> Result<(), Box<dyn Error>> {
    let mut server = Server::new(
        Config::default(),
        CustomBackend::new("host"),
        Default::default(),
    )?;
    server.listen(rpc_addr)?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;

    // A handle gives other threads access to the cluster. This thread adds a member, and then publishes an event
    // every second until the server stops.
    let handle = server.handle();
    std::thread::spawn(move || {
        let truck = Member::alive("truck-1", [10, 0, 0, 1].into(), 7946);
        let _ = handle.call(move |backend, _| backend.upsert_member(truck));
        while handle.user_event("tick", "", false).is_ok() {
            std::thread::sleep(Duration::from_secs(1));
        }
    });

    // Register the server as one event source of the application's loop.
    let mut poll = Poll::new()?;
    let server_fd = server.as_raw_fd();
    let mut server_source = SourceFd(&server_fd);
    poll.registry()
        .register(&mut server_source, SERVER_TOKEN, Interest::READABLE)?;
    let mut readiness_events = Events::with_capacity(64);
    while !server.is_stopped() {
        match poll.poll(&mut readiness_events, server.poll_timeout()) {
            // A signal interrupted the wait. The call to `turn` below reports it as an event.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            poll_result => poll_result?,
        }
        // The application's loop has already waited, so run one server iteration without blocking.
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
