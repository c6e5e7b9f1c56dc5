//! Cluster membership, failure detection, and cluster-wide events and queries, compatible with
//! [HashiCorp Serf](https://github.com/hashicorp/serf). A node runs on a single thread, without an async runtime.
//!
//! ```no_run
//! use serfling::node::{NodeEvent, Server};
//! use serfling::serf::SerfConfig;
//!
//! let mut config = SerfConfig::new("web-1", "0.0.0.0:7946".parse()?);
//! config.gossip.seeds = vec!["10.0.0.1".into()];
//! let mut server = Server::serf(config, Default::default())?;
//! server.enable_events();
//! while !server.is_stopped() {
//!     server.turn(None)?;
//!     while let Some(event) = server.poll_event() {
//!         println!("{event:?}");
//!     }
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! | To | Use | Features |
//! |---|---|---|
//! | Talk to a running agent | `client::Client` | `client` |
//! | Run a cluster node | `node::Server::serf` | `serf`, `reactor` |
//! | Serve Serf's RPC from a custom backend | `node::Server::new`, `cluster::Cluster` | `reactor` |
//! | Add the HTTP API | `http` | `http` |
//! | Add the DNS server | `dns` | `dns`, `reactor` |
//! | Supply your own sockets and clock | `node::Node` | `rpc` |
//! | Use a sans-I/O protocol core directly | `gossip`, `serf`, `mdns` | `gossip`, `serf`, `mdns` |
//!
//! The default features build the complete agent, so set `default-features = false`. See `docs/embedding.md` for a guide.
//!
//! # Architecture
//!
//! ```text
//! cli  bench                commands; a load generator
//! agent                     what makes it a daemon: configuration, handlers, joins, files, log, signals
//! node                      the glue of the loop: a cluster, its clients and their protocols, the program around
//! reactor                   the only code that touches sockets, processes, signals and the clock
//! rpc  http  dns            the protocols of clients, without I/O
//! client                    a blocking client of RPC
//! sessions                  what all protocols need for their clients
//! serf                      a node of a Serf cluster, on gossip
//! gossip      mdns          memberlist without I/O; multicast DNS without I/O
//! cluster     wire          the trait; messages that several modules read or write
//! model       util          words shared by all; tools that know no cluster
//! ```
//!
//! A module imports only those below it; `tests/repository/rooms.rs` checks this.
//!
//! - `rpc`, `http`, `dns`, `gossip`, `serf` and `mdns` are protocol cores. They do no I/O and read no clock: `now` is an argument,
//!   randomness comes from a generator they are given. Every core speaks the same verbs: `handle_…` pushes input in,
//!   `poll_…` pulls output out until it returns `None`, `poll_timeout` says when to call `handle_timeout`. Polling too
//!   often is harmless.
//! - `cluster::Cluster` is the interface that clients need. `serf::Serf` is the real implementation;
//!   an embedder may bring another.
//! - `node::Node` owns the cluster and its clients, and passes on what each says; `node::Server` drives it over the sockets of
//!   `reactor`: one mio `Poll`, one thread. The simulator among the tests drives the same node over a simulated
//!   network.
//!
//! To embed a node, start with `node::Server`; to understand the code, with `node::Node`; to talk to an agent, with
//! `client::Client`.

// Lower modules serve all features, so a part of them is unused if some features are off.
#![cfg_attr(
    not(all(feature = "cli", feature = "internals")),
    allow(
        dead_code,
        unused_imports,
        unused_macros,
        unused_mut,
        unused_variables,
        unreachable_pub
    )
)]

#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "client")]
pub mod client;
#[cfg(any(feature = "rpc", feature = "serf"))]
pub mod cluster;
#[cfg(feature = "dns")]
pub mod dns;
#[cfg(feature = "gossip")]
pub mod gossip;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "mdns")]
pub mod mdns;
pub mod model;
#[cfg(feature = "gossip")]
mod name_map;
#[cfg(feature = "rpc")]
pub mod node;
#[cfg(feature = "reactor")]
pub mod reactor;
#[cfg(feature = "rpc")]
pub mod rpc;
#[cfg(feature = "serf")]
pub mod serf;
#[cfg(any(feature = "client", feature = "rpc"))]
pub use util::secret;
pub use util::{address, log_ring};

// The lower modules. Tests, benches and fuzz targets reach them with the feature `internals`, which may change at any
// time. It also lets them write configurations as literals, which are `#[non_exhaustive]` for other crates.
#[cfg(all(feature = "agent", feature = "internals"))]
pub mod agent;
#[cfg(all(feature = "agent", not(feature = "internals")))]
mod agent;
#[cfg(all(feature = "bench", feature = "internals"))]
pub mod bench;
#[cfg(all(feature = "bench", not(feature = "internals")))]
mod bench;
#[cfg(all(feature = "rpc", feature = "internals"))]
pub mod sessions;
#[cfg(all(feature = "rpc", not(feature = "internals")))]
mod sessions;
#[cfg(feature = "internals")]
pub mod util;
#[cfg(not(feature = "internals"))]
mod util;
#[cfg(feature = "internals")]
pub mod wire;
#[cfg(not(feature = "internals"))]
mod wire;

// What tests share with those of other crates calls this crate by its name.
#[cfg(test)]
extern crate self as serfling;
#[cfg(test)]
#[path = "../examples/embed/fleet.rs"]
mod fleet;
#[cfg(test)]
#[path = "../tests/common/lone.rs"]
mod lone;

/// Compiles and runs the examples of the documentation.
#[cfg(doctest)]
#[doc = include_str!("../docs/embedding.md")]
struct Embedding;
