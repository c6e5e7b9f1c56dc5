//! Measures the latency from publishing an event on another thread, through a [`Handle`](serfling::node::Handle), to its
//! delivery to a subscriber of an idle server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serfling::client::{Client, Options};
use serfling::log_ring::LogRing;
use serfling::node::Server;
use serfling::rpc::Config;

use crate::common::lone::{lone_config, lone_node};

/// Number of events, which are published one at a time.
const EVENTS: usize = 1000;
/// Time between events, during which the event loop goes to sleep.
const PAUSE: Duration = Duration::from_millis(1);

/// Measures, and prints the median and the 99th percentile.
pub(crate) fn measure() {
    let cluster = lone_node(Instant::now(), lone_config("host"));
    let mut server = Server::new(Config::default(), cluster, Arc::new(LogRing::new())).unwrap();
    let address = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let handle = server.handle();
    let thread = std::thread::spawn(move || server.run().unwrap());
    let mut client = Client::connect(&Options::new(address)).unwrap();
    let stream = client.stream("user").unwrap();
    let mut times: Vec<f64> = (0..EVENTS)
        .map(|_| {
            std::thread::sleep(PAUSE);
            let begin = Instant::now();
            handle.user_event("tick", b"".as_slice(), false).unwrap();
            client.next(&stream, None).unwrap();
            begin.elapsed().as_secs_f64() * 1e6
        })
        .collect();
    handle.stop();
    thread.join().unwrap();
    times.sort_by(f64::total_cmp);
    println!(
        "\nPublished by another thread, to a subscriber of a server that slept: median {:.0} µs, 99 of 100 within {:.0} µs.",
        times[EVENTS / 2],
        times[EVENTS * 99 / 100]
    );
}
