//! Measures the latency from publishing an event on another thread, through a [`Handle`](serfling::node::Handle), to its
//! delivery to a subscriber of an idle server.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serfling::client::{Client, ClientOptions};
use serfling::log_ring::LogRing;
use serfling::node::Server;
use serfling::rpc::Config;

use crate::common::standalone::{standalone_config, standalone_node};

/// Number of events, which are published one at a time.
const EVENT_COUNT: usize = 1000;
/// Time between events, during which the event loop goes to sleep.
const EVENT_INTERVAL: Duration = Duration::from_millis(1);

/// Runs the benchmark and prints the median and 99th percentile latency.
pub(crate) fn measure_publish_latency() {
    let cluster = standalone_node(Instant::now(), standalone_config("host"));
    let mut server = Server::new(Config::default(), cluster, Arc::new(LogRing::new())).unwrap();
    let rpc_addr = server.listen(&"127.0.0.1:0".parse().unwrap()).unwrap();
    let handle = server.handle();
    let server_thread = std::thread::spawn(move || server.run().unwrap());
    let mut client = Client::connect(&ClientOptions::new(rpc_addr)).unwrap();
    let subscription = client.stream("user").unwrap();
    let mut latencies_micros: Vec<f64> = (0..EVENT_COUNT)
        .map(|_| {
            std::thread::sleep(EVENT_INTERVAL);
            let published_at = Instant::now();
            handle.user_event("tick", b"".as_slice(), false).unwrap();
            client.next(&subscription, None).unwrap();
            published_at.elapsed().as_secs_f64() * 1e6
        })
        .collect();
    handle.stop();
    server_thread.join().unwrap();
    latencies_micros.sort_by(f64::total_cmp);
    println!(
        "\nLatency from another thread to a subscriber of an idle server: median {:.0} µs, p99 {:.0} µs.",
        latencies_micros[EVENT_COUNT / 2],
        latencies_micros[EVENT_COUNT * 99 / 100]
    );
}
