//! The TCP transport between nodes.
//!
//! `streams` tracks the open streams, with timeouts from `deadline` and offloaded encryption from
//! `crypto_tasks`. Two services build on it: `reliable` delivers user messages, and `syncs` carries
//! the exchanges in which two serfling nodes repair missed events.
//! `address_validation` decides where a stream may go.

pub(crate) mod address_validation;
mod crypto_tasks;
mod deadline;
pub(crate) mod reliable;
pub(crate) mod streams;
mod syncs;
