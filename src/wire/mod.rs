//! Wire formats that several modules share: DNS messages, and the MessagePack messages of Serf's RPC protocol.

#[cfg(any(feature = "dns", feature = "mdns"))]
pub mod dns;
#[cfg(feature = "reactor")]
pub(crate) mod encode;
#[cfg(any(feature = "client", feature = "reactor"))]
pub mod rpc;
