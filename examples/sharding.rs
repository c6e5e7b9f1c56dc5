//! Counters that are sharded over the members with a tag: `cargo test --example sharding`.
//!
//! Rendezvous hashing gives each key to one member, and moves only the keys of a member that comes
//! or goes. Any member takes a call, and forwards it to the owner as a request. Members can briefly
//! disagree about the owner, so a member rejects the keys that it does not own by its own list. The
//! caller then knows that nothing has run, and tries again.
//!
//! This divides the load, but is not consensus: both sides of a partition own every key. A key that
//! moves also starts again at zero, where a real service would load it from its storage.

#![cfg(test)]

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use serfling::test::Network;
use serfling::{Config, Node, Ran, RequestError, Requests};

/// The value of the tag `role` on the members that keep counters.
const ROLE: &str = "counter";
const ATTEMPTS_MAX: usize = 50;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// All members must compute the same weight in every build, which the standard library's hashers do
/// not promise. This is FNV-1a, followed by a step that mixes its last bytes into the high bits.
fn weight(member: &str, key: &[u8]) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in member.bytes().chain([0]).chain(key.iter().copied()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// The live member with the highest weight for the key. Members without the role, such as an
/// operator's agent, own no keys.
fn owner(node: &Node, key: &[u8]) -> String {
    let members = node.members();
    let owner = members
        .alive()
        .filter(|member| member.tag("role") == Some(ROLE))
        .max_by_key(|member| weight(member.name(), key));
    owner
        .map_or_else(|| node.name(), |member| member.name())
        .to_owned()
}

/// Keeps the counters of this member's shard.
async fn serve_shard(node: Node, mut requests: Requests) {
    let mut counters = HashMap::<Vec<u8>, u64>::new();
    while let Some(request) = requests.next().await {
        let owner = owner(&node, request.payload());
        if owner == node.name() {
            let counter = counters.entry(request.payload().to_vec()).or_default();
            *counter += 1;
            _ = request.respond(counter.to_string());
        } else {
            request.reject(format!("the key has moved to {owner}"));
        }
    }
}

/// Increments a counter at most once, and returns its new value. `sleep` is the runtime's.
async fn increment(
    node: &Node,
    key: &str,
    sleep: impl AsyncFn(Duration),
) -> Result<String, RequestError> {
    let mut attempt_count = 1;
    loop {
        match node
            .request(owner(node, key.as_bytes()), "increment", key)
            .await
        {
            Ok(response) => return Ok(String::from_utf8_lossy(response.payload()).into_owned()),
            // After any other error, the owner may have counted the call.
            Err(error) if error.ran() == Ran::No && attempt_count < ATTEMPTS_MAX => {}
            Err(error) => return Err(error),
        }
        attempt_count += 1;
        sleep(RETRY_DELAY).await;
    }
}

#[test]
fn calls_follow_a_key_to_its_new_owner() -> Result<(), Box<dyn Error>> {
    let network = Network::new(7);
    let sleep = async |duration| network.sleep(duration).await;
    let start = async |name: &str| -> Result<Node, Box<dyn Error>> {
        let (node, _) = network.start(Config::new(name).tag("role", ROLE).seeds(["a"]))?;
        network.spawn(serve_shard(node.clone(), node.serve("increment").await?));
        Ok(node)
    };
    let keys = Vec::from_iter((0..30).map(|number| format!("user:{number}")));

    network.block_on(async {
        let nodes = [start("a").await?, start("b").await?, start("c").await?];
        let _operator = network.start(Config::new("operator").seeds(["a"]))?;
        let has_size = |node: &Node, count| node.members().alive().count() == count;
        network
            .until(|| nodes.iter().all(|node| has_size(node, 4)))
            .await;
        for key in &keys {
            for (node, expected) in nodes.iter().zip(["1", "2", "3"]) {
                assert_eq!(increment(node, key, sleep).await?, expected);
            }
        }

        // A caller that has not heard of the new member yet would ask the former owner.
        let former_owners = Vec::from_iter(keys.iter().map(|key| owner(&nodes[0], key.as_bytes())));
        let newcomer = start("d").await?;
        network
            .until(|| {
                nodes
                    .iter()
                    .chain([&newcomer])
                    .all(|node| has_size(node, 5))
            })
            .await;
        let mut moved_count = 0;
        for (key, former_owner) in keys.iter().zip(former_owners) {
            if owner(&newcomer, key.as_bytes()) == "d" {
                moved_count += 1;
                let result = nodes[1].request(former_owner, "increment", key).await;
                assert!(result.is_err_and(|error| error.ran() == Ran::No));
                assert_eq!(increment(&nodes[1], key, sleep).await?, "1");
            } else {
                assert_eq!(increment(&nodes[1], key, sleep).await?, "4");
            }
        }
        assert!((3..15).contains(&moved_count), "{moved_count}");

        // Calls during a leave are retried until the members agree again.
        network.spawn(async move { _ = newcomer.leave().await });
        for key in &keys {
            increment(&nodes[2], key, sleep).await?;
        }
        Ok(())
    })
}
