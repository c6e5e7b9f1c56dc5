//! Tests a replicated counter on a simulated network: `cargo test --example partition_test`.

#![cfg(test)]

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serfling::test::Network;
use serfling::{Config, Event, Events};

/// The application's code, which is the same in production: counts the `visit` events of the whole
/// cluster.
async fn count_visits(mut events: Events, count: Arc<AtomicU64>) {
    while let Some(event) = events.next().await {
        if matches!(event, Event::User(event) if event.name() == "visit") {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[test]
fn counters_agree_after_a_partition() -> Result<(), Box<dyn Error>> {
    let network = Network::new(7);
    let mut nodes = Vec::new();
    let mut counters = Vec::new();
    for name in ["a", "b", "c"] {
        let (node, events) = network.start(Config::new(name).seeds(["a"]))?;
        let counter = Arc::default();
        network.spawn(count_visits(events, Arc::clone(&counter)));
        nodes.push(node);
        counters.push(counter);
    }
    let counts = || Vec::from_iter(counters.iter().map(|count| count.load(Ordering::Relaxed)));
    let alive_counts = || Vec::from_iter(nodes.iter().map(|node| node.members().alive().count()));

    network.block_on(async {
        network.until(|| alive_counts() == [3, 3, 3]).await;

        network.partition(["c"]);
        for node in &nodes {
            node.broadcast("visit", "").await?;
        }
        network.sleep(Duration::from_secs(60)).await;
        assert_eq!(alive_counts(), [2, 2, 1]);
        assert_eq!(counts(), [2, 2, 1]);

        network.heal();
        network.sleep(Duration::from_secs(60)).await;
        assert_eq!(alive_counts(), [3, 3, 3]);
        assert_eq!(counts(), [3, 3, 3]);
        Ok(())
    })
}
