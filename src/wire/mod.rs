//! Wire formats shared by several modules.

#[cfg(any(feature = "dns", feature = "mdns"))]
pub mod dns;
#[cfg(feature = "reactor")]
pub(crate) mod encode;
#[cfg(any(feature = "client", feature = "reactor"))]
pub mod rpc;
