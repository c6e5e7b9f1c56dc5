//! Anti-entropy: push/pull exchanges of the full state over TCP, which repair what dissemination missed.
//!
//! The [`scheduler`] compares [`digest`]s and decides when this node starts an exchange, [`push_pull`] serves the
//! exchanges that other nodes start, and [`merge`] applies the state that arrives either way.

pub(crate) mod digest;
pub(crate) mod merge;
pub(crate) mod push_pull;
pub(crate) mod scheduler;
