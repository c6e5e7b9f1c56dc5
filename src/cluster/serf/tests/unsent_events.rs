//! Tests of what a stop and a leave report about events whose packets have failed or are waiting.
//! The peer is a Serf agent, which confirms nothing, unless a test says otherwise.

use super::delivery::{receive_event, receive_summary, send_event};
use super::warnings::capture_warnings;
use super::*;
use crate::model::SendReport;

const SECOND: Duration = Duration::from_secs(1);
/// Long enough for a direct send.
const STEP: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Up,
    Down,
}

fn fixture_with_peer() -> Fixture {
    let mut fixture = Fixture::with_config(|config| config.user_event_bytes_max = 9000);
    fixture.serf.expect_send_reports();
    fixture.add_member("n2", 2);
    fixture
}

impl Fixture {
    pub(super) fn would_abandon_events(&self) -> bool {
        self.serf.delivery.would_abandon_events(&self.serf.cx)
    }
}

fn report(fixture: &mut Fixture, report: SendReport) {
    fixture.serf.handle_send_report(fixture.now, report);
}

/// Advances the time, and acts as the driver.
fn run(fixture: &mut Fixture, duration: Duration, link: Link) {
    let deadline = fixture.now + duration;
    while fixture.now < deadline {
        fixture.advance(STEP);
        while let Some(command) = fixture.serf.poll_network() {
            if let NetworkCommand::SendPacket { event_numbers, .. } = command
                && link == Link::Up
            {
                report(fixture, SendReport::Sent(event_numbers));
            }
        }
    }
}

fn send_events(fixture: &mut Fixture, count: usize, link: Link) {
    for _ in 0..count {
        send_event(fixture);
        run(fixture, STEP, link);
    }
}

/// Leaves, and returns the number of events that may be lost.
fn leave(fixture: &mut Fixture, link: Link) -> u64 {
    let operation_id = fixture.start(Operation::Leave);
    run(fixture, 3 * SECOND, link);
    match fixture.drain_outcome(operation_id) {
        Some(OperationOutcome::Left { unconfirmed_count }) => unconfirmed_count,
        unexpected => panic!("{unexpected:?}"),
    }
}

#[test]
fn leave_counts_only_the_events_since_the_first_failure() {
    let mut fixture = fixture_with_peer();
    send_events(&mut fixture, 3, Link::Up);
    assert!(!fixture.would_abandon_events());
    send_events(&mut fixture, 2, Link::Down);
    assert!(fixture.would_abandon_events());
    assert!(!fixture.serf.has_queued_events(), "a stop need not wait");
    assert_eq!(leave(&mut fixture, Link::Down), 2);
    assert!(!fixture.would_abandon_events(), "already reported");
}

#[test]
fn failed_event_is_forgotten_once_gossip_has_sent_it() {
    let mut fixture = fixture_with_peer();
    send_events(&mut fixture, 2, Link::Down);
    run(&mut fixture, SECOND, Link::Up);
    assert!(!fixture.would_abandon_events());
    assert_eq!(leave(&mut fixture, Link::Up), 0);
}

#[test]
fn failed_events_are_forgotten_although_gossip_sends_them_out_of_order() {
    let mut fixture = fixture_with_peer();
    for len in [10, 440, 440, 440].repeat(2) {
        let now = fixture.now;
        let serf = &mut fixture.serf;
        serf.user_event(now, "mixed", &vec![7; len], false).unwrap();
    }
    run(&mut fixture, 5 * STEP, Link::Down);
    assert!(fixture.would_abandon_events());
    run(&mut fixture, 3 * SECOND, Link::Up);
    assert!(!fixture.would_abandon_events());
}

#[test]
fn failed_event_outlasts_later_ones_until_a_push_pull_has_carried_it() {
    let mut fixture = fixture_with_peer();
    send_event(&mut fixture);
    // The rumor uses up its transmissions meanwhile.
    run(&mut fixture, 2 * SECOND, Link::Down);
    send_events(&mut fixture, 1, Link::Up);
    assert!(fixture.would_abandon_events());
    fixture.receive_encoded_state(false, &empty_state());
    run(&mut fixture, STEP, Link::Up);
    assert!(!fixture.would_abandon_events());
}

#[test]
fn failed_event_is_reported_by_a_push_pull_that_is_too_late_to_carry_it() {
    for (later_count, is_reported) in [(500, false), (520, true)] {
        let mut fixture = fixture_with_peer();
        send_event(&mut fixture);
        run(&mut fixture, 2 * SECOND, Link::Down);
        send_events(&mut fixture, later_count, Link::Up);
        let warnings = capture_warnings(|| {
            fixture.receive_encoded_state(false, &empty_state());
            run(&mut fixture, STEP, Link::Up);
        });
        let is_loss = |warning: &String| warning.contains("Up to 9 user events");
        assert_eq!(warnings.iter().any(is_loss), is_reported, "{warnings:?}");
        assert_eq!(leave(&mut fixture, Link::Up), 0);
    }
}

/// The agent may have restarted with its snapshot, and then runs the events that it has missed.
#[test]
fn failed_event_is_forgotten_once_the_join_of_a_serf_agent_has_fetched_it() {
    let mut fixture = fixture_with_peer();
    send_event(&mut fixture);
    run(&mut fixture, 2 * SECOND, Link::Down);
    fixture.receive_encoded_state(true, &empty_state());
    run(&mut fixture, STEP, Link::Up);
    assert!(!fixture.would_abandon_events());
}

#[test]
fn event_for_a_removed_member_is_reported_at_the_next_join_and_not_at_the_leave() {
    let mut fixture = fixture_with_peer();
    fixture.receive_dead("n2");
    send_events(&mut fixture, 1, Link::Up);
    fixture.start(Operation::ForceLeave {
        node: "n2".to_owned(),
        prune: false,
    });
    send_events(&mut fixture, 520, Link::Up);
    let warnings = capture_warnings(|| {
        fixture.receive_encoded_state(true, &empty_state());
    });
    let is_loss = |warning: &String| warning.contains("Up to 9 user events");
    assert!(warnings.iter().any(is_loss), "{warnings:?}");
    fixture.add_member("n3", 3);
    send_events(&mut fixture, 5, Link::Up);
    assert_eq!(leave(&mut fixture, Link::Up), 0);
}

#[test]
fn failed_event_is_forgotten_once_a_serfling_node_has_confirmed_it() {
    let mut fixture = fixture_with_peer();
    let event_id = send_event(&mut fixture);
    run(&mut fixture, 2 * SECOND, Link::Down);
    // A later event that no member has confirmed yet is no reason for a warning.
    send_events(&mut fixture, 1, Link::Up);
    assert!(fixture.would_abandon_events());
    let mut peer = Fixture::new();
    receive_event(&mut peer, event_id, 1);
    receive_summary(&mut fixture, &peer);
    assert!(!fixture.would_abandon_events());
}

#[test]
fn event_that_goes_over_tcp_needs_no_report() {
    let mut fixture = fixture_with_peer();
    let now = fixture.now;
    let payload = [7; 4000];
    let serf = &mut fixture.serf;
    serf.user_event(now, "large", &payload, false).unwrap();
    assert_eq!(leave(&mut fixture, Link::Up), 0);
}

#[test]
fn driver_without_reports_has_sent_what_it_has_polled() {
    let mut fixture = Fixture::new();
    fixture.add_member("n2", 2);
    send_events(&mut fixture, 2, Link::Down);
    assert!(!fixture.would_abandon_events());
    assert_eq!(leave(&mut fixture, Link::Down), 0);
}

#[test]
fn leave_waits_up_to_a_second_for_the_send_queue() {
    for does_drain in [true, false] {
        let mut fixture = fixture_with_peer();
        send_events(&mut fixture, 5, Link::Up);
        report(&mut fixture, SendReport::FirstWaiting(Some(4)));
        assert!(fixture.serf.has_queued_events());
        let operation_id = fixture.start(Operation::Leave);
        run(&mut fixture, SECOND / 2, Link::Up);
        assert_eq!(fixture.member_status("me"), Some(MemberStatus::Alive));

        let expected = if does_drain {
            report(&mut fixture, SendReport::FirstWaiting(None));
            OperationOutcome::Left {
                unconfirmed_count: 0,
            }
        } else {
            run(&mut fixture, SECOND / 2 + STEP, Link::Up);
            OperationOutcome::Left {
                unconfirmed_count: 2,
            }
        };
        assert_eq!(fixture.member_status("me"), Some(MemberStatus::Leaving));
        run(&mut fixture, 2 * SECOND, Link::Up);
        assert_eq!(fixture.drain_outcome(operation_id), Some(expected));
    }
}

#[test]
fn stop_reports_once_the_events_since_the_last_serf_agent_has_failed() {
    for (event_count, warning_count) in [(0, 0), (2, 1)] {
        let mut fixture = fixture_with_peer();
        send_events(&mut fixture, 3, Link::Up);
        fixture.receive_dead("n2");
        send_events(&mut fixture, event_count, Link::Up);
        let warnings = capture_warnings(|| {
            fixture.serf.shutdown(fixture.now);
            fixture.serf.warn_if_events_are_unsent();
        });
        assert_eq!(warnings.len(), warning_count, "{warnings:?}");
        let is_expected = |warning: &String| warning.contains("the last 2 user events");
        assert!(warnings.iter().all(is_expected), "{warnings:?}");
    }
}

#[test]
fn node_without_other_members_reports_nothing() {
    let mut fixture = Fixture::new();
    fixture.serf.expect_send_reports();
    send_events(&mut fixture, 2, Link::Down);
    assert!(!fixture.would_abandon_events());
    assert_eq!(leave(&mut fixture, Link::Down), 0);
}
