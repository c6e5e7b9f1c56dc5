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

fn main() -> Result<(), Box<dyn Error>> {
    let address = std::env::args().nth(1);
    serve(&address.as_deref().unwrap_or("127.0.0.1:7373").parse()?)
}

/// Serves RPC on `address` until a signal or a client's `leave` request stops the server.
pub(crate) fn serve(address: &RpcAddr) -> Result<(), Box<dyn Error>> {
    let mut server = Server::new(
        Config::default(),
        CustomBackend::new("host"),
        Default::default(),
    )?;
    server.listen(address)?;
    server.enable_events();
    server.watch_signals(&TERMINATION_SIGNALS)?;

    // A handle gives other threads access to the cluster. This thread adds a member, and then publishes an event
    // every second until the server stops.
    let handle = server.handle();
    std::thread::spawn(move || {
        let truck = Member::alive("truck-1", [10, 0, 0, 1].into(), 7946);
        let _ = handle.call(move |backend, _| backend.put(truck));
        while handle.user_event("tick", "", false).is_ok() {
            std::thread::sleep(Duration::from_secs(1));
        }
    });

    // Register the server as one event source of the application's loop.
    let mut poll = Poll::new()?;
    let server_fd = server.as_raw_fd();
    let mut source = SourceFd(&server_fd);
    poll.registry()
        .register(&mut source, Token(0), Interest::READABLE)?;
    let mut events = Events::with_capacity(64);
    while !server.is_stopped() {
        match poll.poll(&mut events, server.poll_timeout()) {
            // A signal interrupted the wait. The call to `turn` below reports it as an event.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => result?,
        }
        // The application's loop has already waited, so run one server iteration without blocking.
        server.turn(Some(Duration::ZERO))?;
        while let Some(event) = server.poll_event() {
            match event {
                NodeEvent::Event(Event::Query(query)) => {
                    // Ignore the error, which means that the query's deadline has passed.
                    let _ =
                        server.with_cluster(|backend, now| backend.respond(now, query.id, b"0.5"));
                }
                NodeEvent::Signal(_) => server.leave(),
                _ => {}
            }
        }
    }
    Ok(())
}
