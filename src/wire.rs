//! Wire formats that several modules share: DNS messages, and the MessagePack messages of Serf's RPC protocol.

#[cfg(any(feature = "dns", feature = "mdns"))]
pub mod dns;
#[cfg(any(feature = "client", feature = "node"))]
pub mod rpc;
