//! Clusters on real networks that are partitioned, healed and renumbered. A cluster must always
//! recover and never merge with another.
//!
//! Every test needs network namespaces, so run them with `cargo test --test network_faults NAME --
//! --ignored`.

#![allow(
    clippy::expect_used,
    clippy::panic,
    clippy::unwrap_used,
    reason = "a test fails by panicking"
)]

/// Declares two tests for each scenario: one with serfling agents only, and one in which some of
/// the agents are Serf's. A scenario is a function whose argument selects the implementation of
/// those agents.
macro_rules! test_with_and_without_serf {
    ($($scenario:ident),+ $(,)?) => {$(
        mod $scenario {
            use crate::common::agent::AgentKind;

            #[test]
            #[ignore = "needs namespaces"]
            fn serfling_only() {
                super::$scenario(AgentKind::Serfling);
            }

            #[test]
            #[ignore = "needs namespaces, serf"]
            fn with_serf() {
                super::$scenario(AgentKind::GoSerf);
            }
        }
    )+};
}

mod address_changes;
mod address_reuse;
#[path = "../common/mod.rs"]
mod common;
mod conflicts;
mod discovery;
mod faults;
mod hub_and_spoke;
mod migration;
mod power_loss;
mod recovery;
mod testbed;
mod unsent_events;
mod why;
