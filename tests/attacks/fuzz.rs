//! Runs the fuzz harnesses from `fuzz/` as ordinary tests, on the stored seeds and on deterministic mutations of
//! them.
//!
//! This is a short regression run that needs no fuzzing toolchain. The last test searches for slow inputs instead of
//! crashes.

#[path = "../../fuzz/cost_harness.rs"]
mod cost_harness;
#[path = "../../fuzz/decode_harness.rs"]
mod decode_harness;
#[cfg(feature = "dns")]
#[path = "../../fuzz/dns_harness.rs"]
mod dns_harness;
#[path = "../../fuzz/gossip_harness.rs"]
mod gossip_harness;
#[cfg(feature = "http")]
#[path = "../../fuzz/http_harness.rs"]
mod http_harness;
#[cfg(feature = "mdns")]
#[path = "../../fuzz/mdns_harness.rs"]
mod mdns_harness;
#[path = "../../fuzz/node_harness.rs"]
mod node_harness;
#[path = "../../fuzz/regex_harness.rs"]
mod regex_harness;
#[path = "../../fuzz/session_harness.rs"]
mod session_harness;

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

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

/// Runs the harness on every seed, and then on concatenations of seeds with bytes overwritten, removed, inserted or
/// truncated.
fn run_harness(target: &str, harness: fn(&[u8]), case_count: u32) {
    let seeds = load_seeds(target);
    seeds.iter().for_each(|seed| harness(seed));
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

#[cfg(feature = "http")]
#[test]
#[ignore = "slow"]
fn fuzz_http() {
    run_harness("http", http_harness::http, 1_000);
}

#[cfg(feature = "dns")]
#[test]
#[ignore = "slow"]
fn fuzz_dns() {
    run_harness("dns", dns_harness::dns, 3_000);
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

#[cfg(feature = "mdns")]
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

/// The environment variable that sets how many seconds to search for the most expensive input. If it is unset, the
/// search makes `DEFAULT_ATTEMPT_COUNT` attempts with a fixed seed.
const FUZZ_SECONDS_ENV: &str = "SERFLING_FUZZ_SECONDS";
const DEFAULT_ATTEMPT_COUNT: u64 = 300;
/// Maximum CPU time of a single call into the agent. It is enforced only during a timed search in a release build.
const CALL_CPU_TIME_MAX: Duration = Duration::from_millis(50);

/// An input that the search keeps for further mutation.
struct CorpusEntry {
    cost: Duration,
    input: Vec<u8>,
}

/// Mutates inputs at random and keeps the most expensive ones, like a fuzzer that is guided by cost instead of
/// coverage. The cost of an input is the duration of the slowest single call that it causes.
#[test]
#[ignore = "slow"]
fn mutated_inputs_have_bounded_cost() {
    let search_duration = std::env::var(FUZZ_SECONDS_ENV)
        .ok()
        .map(|secs| Duration::from_secs(secs.parse().expect("a number of seconds")));
    let rng_seed = search_duration.map_or(1, |_| RandomState::new().hash_one(0));
    println!("seed {rng_seed}");
    let mut rng = StdRng::seed_from_u64(rng_seed);
    let mut corpus: Vec<CorpusEntry> = load_seeds("cost")
        .into_iter()
        .map(|seed| CorpusEntry {
            cost: cost_harness::measure_longest_call(&seed),
            input: seed,
        })
        .collect();
    let (started_at, mut attempt_count, mut highest_cost) = (Instant::now(), 0u64, Duration::ZERO);
    while search_duration.map_or(attempt_count < DEFAULT_ATTEMPT_COUNT, |duration| {
        started_at.elapsed() < duration
    }) {
        attempt_count += 1;
        let mut input = corpus[rng.random_range(0..corpus.len())].input.clone();
        for _ in 0..rng.random_range(1..6) {
            mutate(&mut rng, &mut input, &corpus);
        }
        let cost = cost_harness::measure_longest_call(&input);
        if cost > highest_cost {
            highest_cost = cost;
            println!("attempt {attempt_count}: {cost:?} with {input:?}");
            if search_duration.is_some() && !cfg!(debug_assertions) {
                assert!(cost <= CALL_CPU_TIME_MAX, "{cost:?} with {input:?}");
            }
        }
        add_to_corpus(&mut corpus, cost, input);
    }
    println!("{attempt_count} inputs, slowest call: {highest_cost:?}");
}

/// Adds an input to the corpus. If the corpus is full, the input replaces the cheapest entry, provided that it costs
/// more.
fn add_to_corpus(corpus: &mut Vec<CorpusEntry>, cost: Duration, input: Vec<u8>) {
    const CORPUS_LEN_MAX: usize = 64;
    if corpus.len() >= CORPUS_LEN_MAX {
        let cheapest = corpus
            .iter()
            .enumerate()
            .min_by_key(|(_, entry)| entry.cost);
        match cheapest {
            Some((index, entry)) if entry.cost < cost => drop(corpus.swap_remove(index)),
            _ => return,
        }
    }
    corpus.push(CorpusEntry { cost, input });
}

/// Applies one random mutation: inserts, removes, replaces or increments a byte, or appends another input from the
/// corpus.
fn mutate(rng: &mut StdRng, input: &mut Vec<u8>, corpus: &[CorpusEntry]) {
    const INPUT_BYTES_MAX: usize = 4096;
    let index = rng.random_range(0..=input.len());
    match rng.random_range(0..5) {
        0 => input.insert(index, rng.random()),
        1 if index < input.len() => drop(input.remove(index)),
        2 if index < input.len() => input[index] = rng.random(),
        3 if index < input.len() => input[index] = input[index].wrapping_add(1),
        _ => input.extend_from_slice(&corpus[rng.random_range(0..corpus.len())].input),
    }
    input.truncate(INPUT_BYTES_MAX);
}
