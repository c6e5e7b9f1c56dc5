//! Anti-entropy: push/pulls, in which two nodes exchange their full state over TCP, repair what
//! dissemination missed.
//!
//! The [`scheduler`] compares [`digest`]s and decides when this node starts a push/pull,
//! [`push_pull`] serves the push/pulls that other nodes start, and [`merge`] applies the state that
//! arrives either way.

pub(crate) mod digest;
pub(crate) mod merge;
pub(crate) mod push_pull;
pub(crate) mod scheduler;
