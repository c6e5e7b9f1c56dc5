//! The steps between taking a rollout's lock and sending its first batch.
//!
//! [`predecessors`] waits until no member runs an earlier request of the same name. [`survey`] then
//! finds the members that are already unhealthy.

pub(super) mod predecessors;
pub(super) mod survey;
