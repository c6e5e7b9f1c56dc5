//! A standalone node without a network, for tests and benchmarks.

use std::time::Instant;

use serfling::reactor::system_random;
use serfling::serf::{Serf, SerfConfig};

pub(crate) fn lone_config(name: &str) -> SerfConfig {
    SerfConfig::new(name, ([127, 0, 0, 1], 7946).into())
}

pub(crate) fn lone_node(now: Instant, config: SerfConfig) -> Serf {
    Serf::new(now, config, system_random()).expect("it starts")
}
