//! Cluster membership, failure detection, and cluster-wide events and queries, compatible with [HashiCorp
//! Serf](https://github.com/hashicorp/serf). A node runs on a single thread, without an async runtime.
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
//! | Add the DNS server | `dns` | `dns` |
//! | Supply your own sockets and clock | `node::Node` | `reactor` |
//! | Discover peers by multicast DNS | `mdns` | `mdns` |
//! | Use a sans-I/O protocol core directly | `gossip`, `serf` | `serf` |
//!
//! The default features build the complete agent, so set `default-features = false`. See `docs/embedding.md` for a
//! guide.
//!
//! # Architecture
//!
//! ```text
//! cli  bench                command-line interface; load generator
//! agent                     the daemon: configuration, event handlers, joins, files, logging, signals
//! node                      the event loop, which connects a cluster to its clients and the application
//! reactor                   non-blocking sockets, child processes and signals for the event loop
//! rpc  http  dns            sans-I/O client protocols
//! client                    blocking RPC client
//! sessions                  protocol-independent client handling
//! serf                      the Serf protocol, layered on gossip
//! why                       failure diagnosis: finds causes in the observations of gossip
//! gossip      mdns          sans-I/O memberlist; sans-I/O multicast DNS
//! cluster     wire          the backend trait; shared wire formats
//! model       util          shared data types; general-purpose utilities
//! ```
//!
//! A module imports only the modules below it, which `tests/repository/layers.rs` enforces.
//!
//! - `rpc`, `http`, `dns`, `gossip`, `serf` and `mdns` are sans-I/O protocol cores. They never read the clock: `now` is an
//!   argument, and randomness comes from a generator supplied by the caller. All cores follow the same conventions: `handle_…`
//!   methods take input, `poll_…` methods return output until they yield `None`, and `poll_timeout` returns when to call
//!   `handle_timeout`. Spurious polls are harmless.
//! - `cluster::Cluster` is the backend interface that the client protocols use. `serf::Serf` is the standard implementation, and
//!   applications can supply their own.
//! - `node::Node` owns the cluster and its client sessions, and routes messages between them. `node::Server` drives a node over
//!   the sockets in `reactor`, using one mio `Poll` on one thread. The test simulator drives the same node over a simulated
//!   network.
//!
//! To embed a node, start with `node::Server`. To understand the code, start with `node::Node`. To talk to an agent,
//! use `client::Client`.

#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "client")]
pub mod client;
#[cfg(any(feature = "reactor", feature = "serf"))]
pub mod cluster;
#[cfg(feature = "dns")]
pub mod dns;
#[cfg(feature = "serf")]
pub mod gossip;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "mdns")]
pub mod mdns;
pub mod model;
#[cfg(feature = "reactor")]
pub mod node;
#[cfg(feature = "reactor")]
pub mod reactor;
#[cfg(feature = "reactor")]
pub mod rpc;
#[cfg(feature = "serf")]
pub mod serf;
#[cfg(feature = "serf")]
mod why;
#[cfg(any(feature = "client", feature = "reactor"))]
pub use util::secret;
pub use util::{address, log_ring};

// Internal modules, which are public only for tests, benchmarks and fuzz targets. They can change without notice.
// Their documentation is for maintainers, and may link to private items.
#[cfg(feature = "cli")]
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod agent;
#[cfg(feature = "bench")]
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod bench;
#[cfg(feature = "reactor")]
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod sessions;
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod util;
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod wire;

/// Runs the examples in the embedding guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../docs/embedding.md")]
struct EmbeddingGuideDoctests;
