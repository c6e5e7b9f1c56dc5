//! The library's API: what an application sees of a node. The crate root re-exports everything in it.
//!
//! The thread that drives a node owns all protocol state. Applications hold only handles, which reach that thread
//! through the `Shared` state:
//!
//! ```text
//! Node ── Call ──> command queue ──> Dispatcher ──> protocol core
//!           ^──────── reply ────────────┤
//! Events <──────── event queue ─────────┤
//! MemberWatch <─── latest member list ──┘
//! ```
//!
//! The `Dispatcher` is sans-I/O, so the same handles work with each of its three owners: [`Driver`] on real sockets,
//! [`transport::Endpoint`] on the application's transport, and `test::Network` on a simulated one.
//!
//! Invariants: every call gets exactly one result, and a call that waits for capacity delays only calls of its own kind.

pub mod backend;
mod call;
mod config;
mod dispatcher;
mod driver;
mod error;
mod event_queue;
mod events;
mod members;
mod node;
mod open_queries;
mod query;
mod receiver;
mod request;
mod shared;
#[cfg(feature = "test-util")]
pub mod test;
pub mod transport;

pub use call::Call;
pub use config::Config;
pub use driver::Driver;
pub use error::{Error, StartError, StartErrorKind};
pub use events::{Event, Events, Lost};
pub use members::{MemberChange, MemberWatch, Members};
pub use node::Node;
pub use query::{Query, QueryBuilder, Response, Responses};
pub use receiver::{Next, TryNextError};
pub use request::RequestBuilder;
