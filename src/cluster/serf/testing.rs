//! A standalone node without a network, for the unit tests of the layers above.

use std::time::Instant;

use rand::SeedableRng;
use rand::rngs::StdRng;

use super::{Serf, SerfConfig};

/// The default configuration for a node at 127.0.0.1:7946. No socket is bound.
pub(crate) fn standalone_config(name: &str) -> SerfConfig {
    SerfConfig::new(name, ([127, 0, 0, 1], 7946).into())
}

/// Creates a node with a fixed random seed, so that tests are deterministic.
pub(crate) fn standalone_node(now: Instant, config: SerfConfig) -> Serf {
    Serf::new(now, config, StdRng::seed_from_u64(1)).expect("the configuration is valid")
}

/// Creates a standalone node with the default configuration.
pub(crate) fn default_node(name: &str) -> Serf {
    standalone_node(Instant::now(), standalone_config(name))
}
