//! A short run of the fuzz targets on the stored seeds and random mutations of them.

#[path = "../../fuzz/cost_harness.rs"]
mod cost_harness;
#[path = "../../fuzz/decode_harness.rs"]
mod decode_harness;
#[cfg(feature = "dns")]
#[path = "../../fuzz/dns_harness.rs"]
mod dns_harness;
#[path = "../../fuzz/expression_harness.rs"]
mod expression_harness;
#[path = "../../fuzz/gossip_harness.rs"]
mod gossip_harness;
#[path = "../../fuzz/harness.rs"]
mod harness;
#[cfg(feature = "http")]
#[path = "../../fuzz/http_harness.rs"]
mod http_harness;
#[cfg(feature = "mdns")]
#[path = "../../fuzz/mdns_harness.rs"]
mod mdns_harness;
#[path = "../../fuzz/node_harness.rs"]
mod node_harness;

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

fn seeds(target: &str) -> Vec<Vec<u8>> {
    let folder = format!("{}/fuzz/seeds/{target}", env!("CARGO_MANIFEST_DIR"));
    let mut paths: Vec<_> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty());
    paths
        .into_iter()
        .map(|path| std::fs::read(path).unwrap())
        .collect()
}

/// Runs the target with every seed, and with seeds whose bytes are changed, removed, duplicated and combined.
fn run(target: &str, harness: fn(&[u8]), cases: u32) {
    let seeds = seeds(target);
    seeds.iter().for_each(|seed| harness(seed));
    let change = (any::<prop::sample::Index>(), any::<u8>(), 0..4u8);
    let strategy = (
        prop::collection::vec(any::<prop::sample::Index>(), 1..4),
        prop::collection::vec(change, 0..8),
    );
    let config = Config {
        failure_persistence: None,
        ..Config::with_cases(cases)
    };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    TestRunner::new_with_rng(config, rng)
        .run(&strategy, |(parts, changes)| {
            let mut data: Vec<u8> = parts
                .iter()
                .flat_map(|part| part.get(&seeds).clone())
                .collect();
            for (at, byte, kind) in changes {
                if data.is_empty() {
                    break;
                }
                let at = at.index(data.len());
                match kind {
                    0 => data[at] = byte,
                    1 => drop(data.remove(at)),
                    2 => data.insert(at, byte),
                    _ => data.truncate(at),
                }
            }
            harness(&data);
            Ok(())
        })
        .unwrap();
}

#[test]
fn frames() {
    run("frame", harness::frame, 20_000);
}

#[test]
#[ignore = "slow"]
fn sessions() {
    run("session", harness::session, 3_000);
}

#[cfg(feature = "http")]
#[test]
#[ignore = "slow"]
fn http() {
    run("http", http_harness::http, 1_000);
}

#[cfg(feature = "dns")]
#[test]
#[ignore = "slow"]
fn dns() {
    run("dns", dns_harness::dns, 3_000);
}

#[test]
#[ignore = "slow"]
fn gossip() {
    run("gossip", gossip_harness::gossip, 1_000);
}

#[test]
#[ignore = "slow"]
fn event_syncs() {
    run("sync", gossip_harness::sync, 500);
}

#[test]
fn snapshots() {
    run("snapshot", gossip_harness::snapshot, 10_000);
}

#[test]
fn keyrings() {
    run("keyring", gossip_harness::keyring, 10_000);
}

#[cfg(feature = "mdns")]
#[test]
#[ignore = "slow"]
fn multicast_dns() {
    run("mdns", mdns_harness::mdns, 10_000);
}

#[test]
fn requests() {
    run("request", decode_harness::request, 5000);
}

#[test]
fn packets() {
    run("packet", decode_harness::packet, 3000);
}

#[test]
fn streams() {
    run("stream", decode_harness::stream, 2000);
}

#[test]
fn serf_messages() {
    run("serf_message", decode_harness::serf_message, 5000);
}

#[test]
#[ignore = "slow"]
fn configs() {
    run("config", decode_harness::config, 2000);
}

#[test]
fn texts() {
    run("text", decode_harness::text, 5000);
}

#[test]
#[ignore = "slow"]
fn nodes() {
    run("node", node_harness::node, 300);
}

#[test]
#[ignore = "slow"]
fn expressions() {
    run("expression", expression_harness::expression, 1000);
}

/// Time to search for the most expensive input, in seconds. If unset, a fixed number of attempts is made.
const SECONDS_VARIABLE: &str = "SERFLING_FUZZ_SECONDS";
/// Maximum CPU time of a single call during an hour-long search in a release build.
const TIME_MAX: Duration = Duration::from_millis(50);

/// Mutates conversations at random and keeps the most expensive ones, like a fuzzer that is guided by cost instead of coverage.
#[test]
#[ignore = "slow"]
fn costs() {
    let seconds = std::env::var(SECONDS_VARIABLE).ok();
    let seconds: Option<u64> = seconds.map(|text| text.parse().expect("a number of seconds"));
    let seed = seconds.map_or(1, |_| RandomState::new().hash_one(0));
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let mut known: Vec<(Duration, Vec<u8>)> = seeds("cost")
        .into_iter()
        .map(|seed| (cost_harness::cost(&seed), seed))
        .collect();
    let (began, mut tries, mut slowest) = (Instant::now(), 0u64, Duration::ZERO);
    while seconds.map_or(tries < 300, |seconds| {
        began.elapsed() < Duration::from_secs(seconds)
    }) {
        tries += 1;
        let mut data = known[rng.random_range(0..known.len())].1.clone();
        for _ in 0..rng.random_range(1..6) {
            change(&mut rng, &mut data, &known);
        }
        let time = cost_harness::cost(&data);
        if time > slowest {
            slowest = time;
            println!("{tries} tries: {time:?} with {data:?}");
            if seconds.is_some() && !cfg!(debug_assertions) {
                assert!(time <= TIME_MAX, "{time:?} with {data:?}");
            }
        }
        keep(&mut known, time, data);
    }
    println!("{tries} conversations, at most {slowest:?} in one call");
}

/// Adds a conversation to the corpus. If the corpus is full, it replaces the cheapest entry, provided that it is more expensive.
fn keep(known: &mut Vec<(Duration, Vec<u8>)>, time: Duration, data: Vec<u8>) {
    const KEPT_MAX: usize = 64;
    if known.len() >= KEPT_MAX {
        let quickest = known.iter().enumerate().min_by_key(|(_, (time, _))| *time);
        match quickest {
            Some((at, (least, _))) if *least < time => drop(known.swap_remove(at)),
            _ => return,
        }
    }
    known.push((time, data));
}

fn change(rng: &mut StdRng, data: &mut Vec<u8>, known: &[(Duration, Vec<u8>)]) {
    const BYTES_MAX: usize = 4096;
    let at = rng.random_range(0..=data.len());
    match rng.random_range(0..5) {
        0 => data.insert(at, rng.random()),
        1 if at < data.len() => drop(data.remove(at)),
        2 if at < data.len() => data[at] = rng.random(),
        3 if at < data.len() => data[at] = data[at].wrapping_add(1),
        _ => data.extend_from_slice(&known[rng.random_range(0..known.len())].1),
    }
    data.truncate(BYTES_MAX);
}
