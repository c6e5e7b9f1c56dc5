//! The TCP transport between nodes.
//!
//! `streams` tracks the open streams, with timeouts from `deadline` and offloaded encryption from
//! `crypto_tasks`. Two services build on it: `reliable` delivers user messages that cannot go over
//! UDP, and `delegate_requests` carries requests between the Serf layers of two serfling nodes.
//! `address_validation` decides where a stream may go.

pub(crate) mod address_validation;
mod crypto_tasks;
mod deadline;
mod delegate_requests;
pub(crate) mod reliable;
pub(crate) mod streams;
