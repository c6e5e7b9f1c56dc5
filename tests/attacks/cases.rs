//! Attack cases, grouped by the port that they target and by the attacker's access.

pub(crate) mod dns;
pub(crate) mod encrypted;
pub(crate) mod http;
pub(crate) mod members;
pub(crate) mod plaintext;
pub(crate) mod rpc;
pub(crate) mod simultaneous;
