//! Builds a single `Serf` node that is not connected to any network, for tests and benchmarks that
//! need no peers.

use std::time::Instant;

use serfling::internal::cluster::serf::{Serf, SerfConfig};
use serfling::internal::reactor::system_random;

/// Returns the default configuration for a node with a loopback address. No socket is bound to the
/// address.
pub(crate) fn standalone_config(name: &str) -> SerfConfig {
    SerfConfig::new(name, ([127, 0, 0, 1], 7946).into())
}

/// Creates a node from `config` with a random number generator seeded by the operating system.
pub(crate) fn standalone_node(now: Instant, config: SerfConfig) -> Serf {
    Serf::new(now, config, system_random()).expect("failed to create the node")
}
