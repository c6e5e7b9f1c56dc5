//! Wire formats shared by several modules.

#[cfg(any(feature = "dns", feature = "mdns"))]
pub(crate) mod dns;
#[cfg(feature = "reactor")]
pub(crate) mod encode;
// Public for tests, benches and fuzzing.
#[cfg(any(feature = "client", feature = "reactor"))]
pub mod rpc;
