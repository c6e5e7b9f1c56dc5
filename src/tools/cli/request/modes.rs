//! The flags with which `request` acts on earlier requests of a name, and sends no new one.
//!
//! [`status`] shows what the handlers are doing or did last, [`stop`] stops the running rollouts
//! but not their handlers, and [`cancel`] ends the running handlers.

pub(super) mod cancel;
pub(super) mod status;
pub(super) mod stop;
