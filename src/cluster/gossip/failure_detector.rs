//! SWIM's failure detector with the Lifeguard extensions: probes, suspicion timers and local
//! health.

pub(crate) mod local_health;
pub(crate) mod paths;
pub(crate) mod probe;
pub(crate) mod responder;
pub(crate) mod suspicion;
