//! A pool of threads that serves the request `shout` through one shared RPC client:
//! `cargo run --example worker_pool 127.0.0.1:7373`. Call it with `serfling request shout hello`.
//!
//! The workers wait for the agent to start, and register again after it has restarted. On SIGINT or
//! SIGTERM, they finish the requests that they hold.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serfling::Requests;
use serfling::client::ClientOptions;
use signal_hook::consts::{SIGINT, SIGTERM};

const WORKER_COUNT: usize = 4;
const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

fn main() -> Result<(), Box<dyn Error>> {
    run(&Vec::from_iter(std::env::args().skip(1)))
}

pub(crate) fn run(args: &[String]) -> Result<(), Box<dyn Error>> {
    let address = args.first().map_or("127.0.0.1:7373", String::as_str);
    println!("connecting");
    let options = ClientOptions::new(address.parse()?).wait_for_agent(true);
    let client = options.connect().wait()?;
    // Catch signals only now, so that they can end the wait for the agent.
    let should_stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&should_stop))?;
    }
    // With a prefetch of 1, no request waits behind a busy worker.
    let receivers = (0..WORKER_COUNT).map(|_| client.serve("shout").prefetch(1).wait());
    let receivers = receivers.collect::<Result<Vec<_>, _>>()?;
    println!("serving");
    thread::scope(|scope| {
        for requests in receivers {
            scope.spawn(|| work(requests, &should_stop));
        }
    });
    if let Err(error) = client.flush().wait() {
        eprintln!("the agent has not accepted every response: {error}");
    }
    Ok(())
}

/// Answers requests until the worker has retired. This works just as well with the receiver of an
/// embedded node.
fn work(mut requests: Requests, should_stop: &AtomicBool) {
    loop {
        if should_stop.load(Ordering::Relaxed) {
            requests.stop();
        }
        let Ok(next) = requests.next().wait_timeout(SIGNAL_CHECK_INTERVAL) else {
            continue;
        };
        let Some(request) = next else { return };
        if request.payload().is_empty() {
            request.fail("there is nothing to shout");
        } else if let Err(error) = request.respond(request.payload().to_ascii_uppercase()) {
            let sender = request.sender().unwrap_or("an unknown member");
            eprintln!("cannot respond to {sender}: {error}");
        }
    }
}
