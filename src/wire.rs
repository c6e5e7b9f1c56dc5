//! Wire formats that several modules share: DNS messages, and the MessagePack messages of Serf's
//! RPC protocol.

#[cfg(feature = "node")]
pub mod dns;
#[cfg(any(feature = "client", feature = "node"))]
pub mod rpc;
