//! A node in a program with plain threads: `cargo run --example threaded NAME ADDRESS [SEED]...`.
//!
//! It prints membership changes and events, and responds to each query with its name, and serves
//! `echo` requests. Set `ENCRYPT_KEY` for an encrypted cluster. With `RPC_ADDR`, it is also a
//! minimal agent for platforms that lack `serfling agent`: try `serfling members`,
//! `serfling event`, `serfling query`, `serfling monitor` or `serfling leave`.
//!
//! Without `ENCRYPT_KEY`, the node rejoins a seed that returns under another name only if it has no
//! other peer.

use std::error::Error;
use std::{env, thread};

use serfling::{Config, Event, Members, Node};

fn main() -> Result<(), Box<dyn Error>> {
    run(&env::args().skip(1).collect::<Vec<_>>())
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let [name, address, seeds @ ..] = args else {
        return Err("usage: threaded NAME ADDRESS [SEED]...".into());
    };
    let mut config = Config::new(name).bind(address.parse()?).seeds(seeds);
    if let Ok(key) = env::var("ENCRYPT_KEY") {
        config = config.encryption_key(key);
    }
    if let Ok(rpc_addr) = env::var("RPC_ADDR") {
        config = config.rpc_addr(rpc_addr.parse()?);
    }
    let (node, mut events) = Node::start(config)?;
    log::set_boxed_logger(node.monitor_logger())?;
    log::set_max_level(log::LevelFilter::Info);

    #[cfg(unix)]
    {
        use signal_hook::consts::{SIGINT, SIGTERM};
        let mut signals = signal_hook::iterator::Signals::new([SIGINT, SIGTERM])?;
        let node = node.clone();
        thread::spawn(move || signals.forever().next().map(|_| node.leave().wait()));
    }

    let mut watch = node.watch_members();
    thread::spawn(move || {
        let mut previous = Members::default();
        for members in watch.iter() {
            for member in &members {
                if previous.get(member.name()) != Some(member) {
                    println!("{} is {}", member.name(), member.status());
                }
            }
            previous = members;
        }
    });

    // Requests have a receiver and a thread of their own, so a slow handler would not delay the
    // events.
    let mut requests = node.serve("echo").wait()?;
    thread::spawn(move || {
        for request in requests.iter() {
            _ = request.respond(request.payload());
        }
    });

    // The loop ends when the node has stopped.
    for event in events.iter() {
        match event {
            Event::User(event) => println!("event {}", event.name()),
            // Responding fails if the sender has stopped waiting, which is no reason to exit.
            Event::Query(query) => _ = query.respond(node.name()),
            Event::Lost(lost) => println!("{lost}"),
            _ => {}
        }
    }
    Ok(node.stopped().wait()?)
}
