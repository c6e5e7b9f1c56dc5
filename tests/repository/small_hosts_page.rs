//! Compares the tables of profiles and memory limits in `docs/small-hosts.md` and `mechanisms.md`
//! with the values in the code.

use serfling::internal::agent::config::format_duration;
use serfling::internal::cluster::gossip::Timing;
use serfling::internal::model::MemoryBudget;
use serfling::internal::server;

const GUIDE: &str = include_str!("../../docs/small-hosts.md");
const MECHANISMS: &str = include_str!("../../docs/contributing/mechanisms.md");

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// Returns the cells that follow the label, in the first table row whose label starts with `label`.
fn row_cells(page: &'static str, label: &str) -> impl Iterator<Item = &'static str> {
    let prefix = format!("| {label}");
    let mut lines = page.lines();
    let row = lines.find(|line| line.starts_with(&prefix)).expect(label);
    row.split('|').skip(2).map(str::trim)
}

/// The part of `mechanisms.md` that starts with the table of all memory limits.
fn shares_section() -> &'static str {
    MECHANISMS.split_once("### Shares of the budget").unwrap().1
}

/// Parses a cell such as `1,365`, `717 KiB` or `3.1 MiB`, as a count or as bytes.
fn parse_quantity(cell: &str) -> f64 {
    let (number, unit) = cell.split_once(' ').unwrap_or((cell, ""));
    let factor = match unit {
        "KiB" => KIB,
        "MiB" => MIB,
        _ => 1,
    };
    number.replace(',', "").parse::<f64>().expect(cell) * factor as f64
}

#[test]
fn profile_table_matches_timings() {
    let profiles = [
        Timing::LAN,
        Timing::WAN,
        Timing::LOCAL,
        Timing::METERED,
        Timing::FAST,
    ];
    for (column, timing) in profiles.into_iter().enumerate() {
        for (option, value) in [
            ("probe_interval", format_duration(timing.probe_interval)),
            ("probe_timeout", format_duration(timing.probe_timeout)),
            ("suspicion_mult", timing.suspicion_mult.to_string()),
            ("gossip_interval", format_duration(timing.gossip_interval)),
            ("gossip_nodes", timing.gossip_nodes.to_string()),
            ("retransmit_mult", timing.retransmit_mult.to_string()),
            (
                "push_pull_interval",
                format_duration(timing.push_pull_interval),
            ),
            ("direct_only_events", timing.direct_only_events.to_string()),
        ] {
            let cell = row_cells(GUIDE, &format!("`{option}`")).nth(column);
            assert_eq!(cell, Some(&*value), "{option}");
        }
    }
}

#[test]
fn limit_table_matches_memory_budget() {
    for (column, mebibytes) in [8, 32, 128].into_iter().enumerate() {
        let budget = MemoryBudget::new(mebibytes * MIB);
        for (label, limit) in [
            ("Unverified nodes", budget.unverified_nodes_max()),
            ("Clients", budget.clients_max()),
            ("Data queued for clients", budget.client_bytes_max()),
            ("Events waiting for", budget.handler_queue_bytes_max()),
            ("Events waiting to be", budget.coalesced_bytes_max()),
            ("Past events", budget.event_history_bytes_max()),
            ("Open queries", budget.received_queries_max()),
            ("Open requests", budget.reply_cache_bytes_max(KIB)),
            ("Requests waiting", budget.waiting_request_bytes_max()),
            ("Inbound gossip streams", budget.inbound_streams_max()),
            ("Data received", budget.received_stream_bytes_max()),
            ("Data that peers", budget.unsent_stream_bytes_max()),
            ("Another node's state", budget.stream_message_bytes_max()),
            ("Each gossip queue", budget.queued_broadcast_bytes_max()),
            ("Addresses in pending", budget.index_entries_max()),
        ] {
            let cell = row_cells(shares_section(), label).nth(column).unwrap();
            // The page rounds sizes to as few as two digits.
            let error = (parse_quantity(cell) / limit as f64 - 1.0).abs();
            assert!(error < 0.04, "{label}: {cell} instead of {limit}");
        }
    }
}

#[test]
fn guide_states_the_limit_on_open_queries() {
    let cells = row_cells(GUIDE, "Open queries of one client");
    for (cell, mebibytes) in cells.zip([8, 32, 128]) {
        let config = server::Config::for_budget(MemoryBudget::new(mebibytes * MIB));
        assert_eq!(parse_quantity(cell), config.queries_max as f64);
    }
}

#[test]
fn guide_quotes_limit_table() {
    for (guide_label, table_label) in [
        ("Largest cluster", "Unverified nodes"),
        ("Clients", "Clients"),
        ("Events waiting for", "Events waiting for"),
        ("Past events", "Past events"),
    ] {
        let quoted: Vec<_> = row_cells(GUIDE, guide_label).take(3).collect();
        let limits: Vec<_> = row_cells(shares_section(), table_label).take(3).collect();
        assert_eq!(quoted, limits, "{guide_label}");
    }
}
