//! A node inside the application's own mio event loop, for the lowest latency:
//! `cargo run --example own_loop NAME ADDRESS RPC-ADDRESS [SEED]...`.
//!
//! It answers each `ping` event with a `pong` event, and each query with its payload, without
//! involving another thread. Try `serfling members`, `serfling event ping` or
//! `serfling query echo hello`.
//!
//! Like an agent with default settings, the node has neither a label nor an encryption key, so it
//! rejoins a seed that returns under another name only if it has no other peer.

use std::error::Error;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Interest, Poll, Token};
use serfling::{Config, Event, Node};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook_mio::v1_0::Signals;

const NODE: Token = Token(0);
const SIGNALS: Token = Token(1);

fn main() -> Result<(), Box<dyn Error>> {
    run(&std::env::args().skip(1).collect::<Vec<_>>())
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [name, address, rpc_address, seeds @ ..] = args else {
        return Err("usage: own_loop NAME ADDRESS RPC-ADDRESS [SEED]...".into());
    };
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    let config = Config::new(name).bind(address.parse()?).seeds(seeds);
    let (node, mut driver) = Node::new(config.rpc_addr(rpc_address.parse()?))?;

    // The node is one more event source, beside the application's own.
    let mut poll = Poll::new()?;
    let mut ready = mio::Events::with_capacity(64);
    let registry = poll.registry();
    registry.register(&mut SourceFd(&driver.as_raw_fd()), NODE, Interest::READABLE)?;
    registry.register(&mut signals, SIGNALS, Interest::READABLE)?;

    while !driver.is_stopped() {
        match poll.poll(&mut ready, driver.poll_timeout()) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => result?,
        }
        if signals.pending().next().is_some() {
            driver.block_on(node.leave())?;
        }
        // The application's loop has already waited, so the node must not.
        driver.turn(Some(Duration::ZERO))?;
        while let Some(event) = driver.poll_event() {
            let result = match event {
                Event::User(event) if event.name() == "ping" => {
                    driver.try_broadcast("pong", event.payload())
                }
                Event::Query(query) => driver.respond(&query, query.payload()),
                _ => Ok(()),
            };
            if let Err(error) = result {
                eprintln!("not answered: {error}");
            }
        }
    }
    Ok(())
}
