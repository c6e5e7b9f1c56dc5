//! Integration tests with real clusters of Serf and serfling agents.
//!
//! `docs/compatibility.md` lists the intended differences that concern users. A test with both
//! kinds of agents must also allow for these:
//!
//! | Topic | Serf | serfling |
//! |---|---|---|
//! | Reconnecting | Tries one failed member every `reconnect_interval`. | Starts within a second, and backs off exponentially to `reconnect_interval`. |
//! | `discover` | Queries once a minute, and tries to join each address once. | Backs off from one second to one minute, and retries addresses that are not members yet. In each round, it finds only one of two nodes whose names differ only in case. The other joins through its own queries. |
//! | The host has no routable address | Exits, or advertises a container bridge. | Advertises an IPv4 link-local address, or waits for an address. It advertises a bridge only until a private address appears. |
//! | `encrypt_key` with `keyring_file` | Is an error. | Initializes the file with that key. |
//! | The snapshot is deleted | It stays lost. | It is written again. |
//! | A member comes back at another address | Reports a name conflict until the old entry has left or expired. | Accepts the new address once the member responds there and no longer at the old one. |
//! | Two nodes have the same name | A few votes can decide which one stays. | Only members that have responded can vote, and a majority must agree. The loser keeps running if the winner is unreachable. Without voters, the newer node normally stops. Both keep running, and become ready, for as long as their pings to each other fail. |
//! | A pruned member joins again or restarts | Can stay out, while other members can also bring back one that has not. | Is readmitted. If its join has not heard of the prune, as across a partition, a node must first probe it. A running Serf agent refutes its prune with a message that looks like a join, so its joins are ignored for ten seconds. |
//! | The agent joins while members are down | Never lists those members. | Lists them, but runs no handlers for them. A member that is only suspect counts as alive. |
//! | A query is larger than a packet, and names only serfling members | Is never sent. | Goes only to those members, as a request. |
//! | A node without a key starts a key operation | Sends the key in plaintext. | Sends its query with an empty key. |

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

mod addresses;
mod broken_paths;
mod cluster;
#[path = "../common/mod.rs"]
mod common;
mod delivery;
mod diagnostics;
#[cfg(feature = "cli")]
mod discovery;
mod disk;
mod encryption;
mod events;
mod faults;
mod golden;
mod large_messages;
mod membership;
mod non_utf8;
mod protected_mode;
mod replay_attacks;
mod slow_disk;
mod storage;
mod upgrade;
