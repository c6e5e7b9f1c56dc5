//! Runs the fuzz harnesses from `fuzz/` as ordinary tests, on the stored seeds and on deterministic
//! mutations of them.
//!
//! This is a short regression run that needs no fuzzing toolchain.

#[path = "../../fuzz/decode_harness.rs"]
mod decode_harness;
#[path = "../../fuzz/dns_harness.rs"]
mod dns_harness;
#[path = "../../fuzz/gossip_harness.rs"]
mod gossip_harness;
#[path = "../../fuzz/http_harness.rs"]
mod http_harness;
#[cfg(feature = "cli")]
#[path = "../../fuzz/mdns_harness.rs"]
mod mdns_harness;
#[path = "../../fuzz/node_harness.rs"]
mod node_harness;
#[path = "../../fuzz/regex_harness.rs"]
mod regex_harness;
#[path = "../../fuzz/session_harness.rs"]
mod session_harness;

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

/// Reads the stored inputs of a fuzz target, in a fixed order.
fn load_seeds(target: &str) -> Vec<Vec<u8>> {
    let dir = format!("{}/fuzz/seeds/{target}", env!("CARGO_MANIFEST_DIR"));
    let mut paths: Vec<_> = std::fs::read_dir(dir)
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

/// Runs the harness on every seed, and then on concatenations of seeds with bytes overwritten,
/// removed, inserted or truncated.
fn run_harness(target: &str, harness: fn(&[u8]), case_count: u32) {
    let seeds = load_seeds(target);
    for seed in &seeds {
        harness(seed);
    }
    let mutation = (any::<prop::sample::Index>(), any::<u8>(), 0..4u8);
    let strategy = (
        prop::collection::vec(any::<prop::sample::Index>(), 1..4),
        prop::collection::vec(mutation, 0..8),
    );
    let config = Config {
        failure_persistence: None,
        ..Config::with_cases(case_count)
    };
    let rng = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
    TestRunner::new_with_rng(config, rng)
        .run(&strategy, |(seed_indices, mutations)| {
            let mut input: Vec<u8> = seed_indices
                .iter()
                .flat_map(|seed_index| seed_index.get(&seeds).clone())
                .collect();
            for (index, byte, mutation_kind) in mutations {
                if input.is_empty() {
                    break;
                }
                let index = index.index(input.len());
                match mutation_kind {
                    0 => input[index] = byte,
                    1 => drop(input.remove(index)),
                    2 => input.insert(index, byte),
                    _ => input.truncate(index),
                }
            }
            harness(&input);
            Ok(())
        })
        .unwrap();
}

#[test]
fn fuzz_rpc_frames() {
    run_harness("frame", session_harness::frame, 20_000);
}

#[test]
#[ignore = "slow"]
fn fuzz_rpc_sessions() {
    run_harness("session", session_harness::session, 3_000);
}

#[test]
#[ignore = "slow"]
fn fuzz_http() {
    run_harness("http", http_harness::http, 1_000);
}

#[test]
#[ignore = "slow"]
fn fuzz_dns() {
    run_harness("dns", dns_harness::dns, 3_000);
}

#[test]
#[ignore = "slow"]
fn fuzz_batches() {
    run_harness("batches", gossip_harness::batches, 1_000);
}

#[test]
#[ignore = "slow"]
fn fuzz_gossip() {
    run_harness("gossip", gossip_harness::gossip, 1_000);
}

#[test]
#[ignore = "slow"]
fn fuzz_event_syncs() {
    run_harness("sync", gossip_harness::sync, 500);
}

#[test]
fn fuzz_snapshots() {
    run_harness("snapshot", gossip_harness::snapshot, 10_000);
}

#[test]
fn fuzz_keyrings() {
    run_harness("keyring", gossip_harness::keyring, 10_000);
}

#[cfg(feature = "cli")]
#[test]
#[ignore = "slow"]
fn fuzz_mdns() {
    run_harness("mdns", mdns_harness::mdns, 10_000);
}

#[test]
fn fuzz_rpc_requests() {
    run_harness("request", decode_harness::request, 5000);
}

#[test]
fn fuzz_packets() {
    run_harness("packet", decode_harness::packet, 3000);
}

#[test]
fn fuzz_streams() {
    run_harness("stream", decode_harness::stream, 2000);
}

#[test]
fn fuzz_serf_messages() {
    run_harness("serf_message", decode_harness::serf_message, 5000);
}

#[test]
#[ignore = "slow"]
fn fuzz_configs() {
    run_harness("config", decode_harness::config, 2000);
}

#[test]
fn fuzz_text_parsers() {
    run_harness("text", decode_harness::text, 5000);
}

#[test]
#[ignore = "slow"]
fn fuzz_node() {
    run_harness("node", node_harness::node, 300);
}

#[test]
#[ignore = "slow"]
fn fuzz_regexes() {
    run_harness("regex", regex_harness::regex, 1000);
}
