//! General-purpose utilities with no knowledge of clusters.

#[cfg(any(feature = "gossip", feature = "mdns"))]
pub(crate) mod backoff;
#[cfg(any(feature = "client", feature = "reactor"))]
pub(crate) mod keepalive;
pub(crate) mod printable;
pub(crate) mod queue;
pub(crate) mod sort;
#[cfg(feature = "gossip")]
pub(crate) mod token_bucket;

// Re-exported from the crate root for embedding applications.
pub mod address;
pub mod log_ring;
#[cfg(any(feature = "client", feature = "rpc"))]
pub mod secret;

// Public for tests, benches and fuzzing.
#[cfg(any(feature = "rpc", feature = "serf"))]
pub mod expression;
pub mod lossless;
pub mod msgpack;
#[cfg(any(feature = "rpc", feature = "gossip"))]
pub mod timer_wheel;
pub mod work;
