//! Cluster membership, failure detection, and cluster-wide events and queries, without a broker. Nodes are compatible with
//! [HashiCorp Serf](https://github.com/hashicorp/serf), and work with any async runtime or with none.
//!
//! ```no_run
//! use serfling::{Config, Event, Node};
//!
//! #[tokio::main(flavor = "current_thread")]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let config = Config::new("web-1").seeds(["cache.internal"]).tag("role", "web");
//!     let (node, mut events) = Node::start(config)?;
//!     node.joined().await?;
//!     for member in node.members().alive() {
//!         println!("{} is at {}", member.name(), member.socket_addr());
//!     }
//!
//!     node.broadcast("invalidate", "user:42").await?;
//!     while let Some(event) = events.next().await {
//!         match event {
//!             Event::User(event) if event.name() == "quit" => break,
//!             Event::User(event) => println!("{} from {:?}", event.name(), event.sender()),
//!             Event::Query(query) => _ = query.respond("pong"),
//!             Event::Lost(lost) => println!("{lost}"),
//!             _ => {}
//!         }
//!     }
//!     Ok(node.leave().await?)
//! }
//! ```
//!
//! The default features build the complete agent, so an application should select only what it needs:
//!
//! ```toml
//! [dependencies]
//! serfling = { version = "0.1", default-features = false, features = ["node"] }
//!
//! [dev-dependencies]
//! serfling = { version = "0.1", default-features = false, features = ["test-util"] }
//! ```
//!
//! Start with [`Config`] and [`Node`], or read the [guide](guide). Without an async runtime, replace each `.await` with
//! `.wait()`.
//!
//! | To | Use | Feature |
//! |---|---|---|
//! | Run a node on its own thread | [`Node::start`] | `node` |
//! | Run a node in your own event loop | [`Node::new`] and [`Driver`] | `node` |
//! | Test with virtual time and partitions | `test::Network` | `test-util` |
//! | Serve the HTTP API and the status page | `Config::http_addr` | `http` |
//! | Carry the traffic over your own transport | [`transport`] | `node` |
//! | Serve Serf's RPC for another system | [`backend`] | `node` |
//! | Talk to a running agent | `client::Client` | `client` |
//!
//! Nodes log through the [`log`] crate.

// The links above refer to the feature `node`. The layers of the crate are described in `docs/internals.md`.
#![cfg_attr(not(feature = "node"), allow(rustdoc::broken_intra_doc_links))]

#[cfg(feature = "node")]
mod api;
#[cfg(feature = "cli")]
pub mod cli;
#[cfg(feature = "client")]
pub mod client;
#[cfg(feature = "node")]
pub mod cluster;
#[cfg(feature = "dns")]
pub mod dns;
#[cfg(feature = "node")]
pub mod gossip;
#[cfg(feature = "http")]
pub mod http;
#[cfg(feature = "mdns")]
pub mod mdns;
pub mod model;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
pub mod reactor;
#[cfg(feature = "node")]
pub mod rpc;
#[cfg(feature = "node")]
pub mod serf;
#[cfg(feature = "test-util")]
#[doc(hidden)]
pub mod sim;
#[cfg(feature = "node")]
mod why;
#[cfg(any(feature = "client", feature = "node"))]
pub use util::secret;
pub use util::{address, log_ring};

#[cfg(feature = "test-util")]
pub use api::test;
#[cfg(feature = "node")]
pub use api::{
    Call, Config, Driver, Error, Event, Events, Lost, MemberWatch, Members, Next, Node, Query,
    QueryBuilder, Receiver, Response, Responses, StartError, StartErrorKind, backend, transport,
};
pub use model::{Member, MemberStatus, Tags, Text, UserEvent};
#[cfg(feature = "node")]
pub use node::{Profile, UnknownProfile};
pub use util::address::{AddrError, HostPort, RpcAddr};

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
#[cfg(feature = "node")]
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod sessions;
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod util;
#[doc(hidden)]
#[allow(rustdoc::private_intra_doc_links)]
pub mod wire;

#[cfg(all(any(doc, doctest), feature = "node"))]
#[doc = include_str!("../docs/embedding.md")]
pub mod guide {}

/// Compiles the example in the README as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct ReadmeDoctests;
