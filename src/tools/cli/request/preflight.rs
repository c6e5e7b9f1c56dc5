//! The steps between taking a rollout's lock and sending its first batch.
//!
//! [`predecessors`] waits for the handlers of the request's name that are still running, unless
//! `-force` is set. With `-wait-request`, [`survey`] then finds the members that are already
//! unhealthy. Either step can fail the rollout before it has updated any target.

pub(super) mod predecessors;
pub(super) mod survey;
