//! Options whose defaults are derived from the profile or from the memory budget.
//!
//! The derived defaults form a layer of [`Settings`] below the user's, so the rest of the agent sees one effective value per option.

use super::memory::default_budget;
use super::profile::Profile;
use super::table::Settings;
use crate::model::MemoryBudget;
use crate::rpc;

/// The defaults for an agent with these settings. An invalid profile or budget is ignored here and reported when it is read.
pub(super) fn defaults_for(given: &Settings) -> Settings {
    let mut defaults = Settings::defaults();
    let profile = given.text("profile").and_then(|name| name.parse().ok());
    put_profile(&mut defaults, profile.unwrap_or_default());
    let bytes = given.text("memory_budget_bytes");
    let bytes = bytes.and_then(|bytes| bytes.parse().ok());
    let budget = bytes.map_or_else(default_budget, MemoryBudget::new);
    let rate = given.text("broadcast_rate");
    let rate = rate.and_then(|rate| rate.parse().ok());
    put_limits(&mut defaults, budget, rate.unwrap_or_default());
    defaults
}

fn put_profile(defaults: &mut Settings, profile: Profile) {
    let timing = profile.timing();
    for (option, time) in [
        ("probe_interval", timing.probe_interval),
        ("probe_timeout", timing.probe_timeout),
        ("gossip_interval", timing.gossip_interval),
        ("push_pull_interval", timing.push_pull_interval),
    ] {
        defaults.put(option, super::format_duration(time));
    }
    defaults.put("suspicion_mult", timing.suspicion_mult.to_string());
    defaults.put("retransmit_mult", timing.retransmit_mult.to_string());
    defaults.put("gossip_nodes", timing.gossip_nodes.to_string());
    defaults.put("broadcast_rate", timing.broadcast_rate.to_string());
    for (option, value) in profile.other_presets() {
        defaults.put(option, *value);
    }
}

fn put_limits(defaults: &mut Settings, budget: MemoryBudget, broadcast_rate: usize) {
    let ceilings = rpc::Config::default();
    let connections = budget.connections();
    for (option, value) in [
        ("memory_budget_bytes", budget.bytes()),
        ("received_queries_max", budget.received_queries()),
        (
            "event_history_bytes",
            budget.event_history_bytes_at(broadcast_rate),
        ),
        ("unverified_nodes_max", budget.unverified_nodes()),
        ("rpc_max_clients", connections.min(ceilings.clients_max)),
        (
            "rpc_max_handshakes",
            connections.min(ceilings.handshakes_max),
        ),
        ("rpc_filters_max", connections.min(ceilings.filters_max)),
        ("rpc_queue_bytes", budget.client_bytes() / 2),
        ("rpc_memory_bytes", budget.client_bytes()),
    ] {
        defaults.put(option, value.to_string());
    }
}
