//! Anti-entropy: push/pull exchanges of the full state over TCP, which repair what dissemination missed.

mod flood;
mod joiners;
pub(crate) mod merge;
pub(crate) mod push_pull;
