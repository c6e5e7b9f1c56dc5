//! Tests for the Prometheus metrics page.

use super::*;
use crate::model::{Member, MemberStatus};

#[test]
fn metrics_page_has_types_and_lists_failed_members_first() {
    // Only two members get their own series: the failed member first, then a live one.
    let config = Config {
        metrics_members_max: 2,
        ..Config::default()
    };
    let mut fixture = Fixture::with_config(config, standalone_config("n1"));
    fixture.connect_and_handshake();
    let now = fixture.now;
    fixture.node.with_cluster(now, |cluster| {
        for (name, status) in [
            ("n2", MemberStatus::Alive),
            ("n3", MemberStatus::Left),
            ("n4", MemberStatus::Failed),
        ] {
            let member = Member::alive(name, ([10, 0, 0, 1], 7946));
            cluster.put(member.with_status(status));
        }
    });
    let page = fixture
        .node
        .sessions()
        .render_prometheus_metrics(fixture.node.cluster());
    let lines: Vec<&str> = page.lines().collect();
    for expected_lines in [
        &[
            "# TYPE serfling_members gauge",
            "serfling_members{status=\"alive\"} 2",
            "serfling_members{status=\"leaving\"} 0",
            "serfling_members{status=\"left\"} 1",
            "serfling_members{status=\"failed\"} 1",
        ][..],
        &[
            "# TYPE serfling_member_up gauge",
            "serfling_member_up{member=\"n4\"} 0",
            "serfling_member_up{member=\"n1\"} 1",
            "# HELP serfling_member_round_trip_seconds Estimated round-trip time from this node to the member.",
        ],
        &[
            "# TYPE serfling_rpc_accepted_total counter",
            "serfling_rpc_accepted_total 1",
        ],
        &[
            "# TYPE serfling_rpc_clients gauge",
            "serfling_rpc_clients 1",
        ],
    ] {
        // The lines of each group must be consecutive on the page.
        let has_consecutive_lines = lines
            .windows(expected_lines.len())
            .any(|window| window == expected_lines);
        assert!(has_consecutive_lines, "{expected_lines:?} in {page}");
    }
}

#[test]
fn lost_events_are_a_problem_for_five_minutes() {
    let mut fixture = Fixture::new();
    let now = fixture.now;
    fixture.node.publish_events_lost(now, "web1".into(), 12);
    for (minutes, expected_count) in [(4, 1), (2, 0)] {
        fixture.advance_clock(Duration::from_secs(60 * minutes));
        let node = &fixture.node;
        let page = node.sessions().render_prometheus_metrics(node.cluster());
        let sample = format!("serfling_problems{{kind=\"events-lost\"}} {expected_count}\n");
        assert!(page.contains(&sample), "{page}");
    }
}
