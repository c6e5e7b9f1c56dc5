//! Tests of join scheduling: no join can starve another.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use proptest::prelude::*;

use super::*;
use crate::model::StreamId;

/// Generates `count` unresponsive addresses.
fn unresponsive_addrs(subnet: u8, count: usize) -> Vec<String> {
    let hosts = (0..count).map(|host| format!("10.{subnet}.{}.{}", host / 250, host % 250 + 1));
    hosts.collect()
}

/// Drains the network commands, and returns the request ID and host name of each DNS lookup.
fn drain_lookups(fixture: &mut Fixture) -> Vec<(u64, String)> {
    let as_lookup = |command: NetworkCommand| match command {
        NetworkCommand::Resolve {
            request_id: request,
            host,
        } => Some((request, host)),
        _ => None,
    };
    fixture
        .drain_commands()
        .into_iter()
        .filter_map(as_lookup)
        .collect()
}

/// Drains the events, and returns the ID and error count of each completed join.
fn drain_completed_joins(fixture: &mut Fixture) -> Vec<(u64, usize)> {
    let as_completed_join = |event| match event {
        GossipEvent::JoinCompleted { join, failures, .. } => Some((join, failures.len())),
        _ => None,
    };
    fixture
        .drain_events()
        .into_iter()
        .filter_map(as_completed_join)
        .collect()
}

#[test]
fn large_joins_do_not_delay_others_and_release_resources_when_canceled() {
    let mut fixture = Fixture::new();
    let mut joins = Vec::new();
    for subnet in 1..=5 {
        joins.push(fixture.gossip.join(
            fixture.now,
            JoinInitiator::Client,
            &unresponsive_addrs(subnet, 3_000),
        ));
        assert!(fixture.ack_pings_and_drain_connects().len() <= 16);
    }
    assert!(fixture.gossip.gauges().join_attempts <= 80);
    // Each large join holds at most 16 attempts, so another client's join and the node's own join both start
    // immediately.
    fixture.join(&["10.0.0.8"]);
    let dialed: Vec<SocketAddr> = fixture
        .ack_pings_and_drain_connects()
        .into_iter()
        .map(|(_, to)| to)
        .collect();
    assert_eq!(dialed, [addr(8)]);
    fixture
        .gossip
        .join(fixture.now, JoinInitiator::Node, &["10.0.0.9".into()]);
    let dialed: Vec<SocketAddr> = fixture
        .ack_pings_and_drain_connects()
        .into_iter()
        .map(|(_, to)| to)
        .collect();
    assert_eq!(dialed, [addr(9)]);
    // Canceling a join releases all of its resources.
    for join in joins {
        fixture.gossip.cancel_join(fixture.now, join);
    }
    let gauges = fixture.gossip.gauges();
    assert_eq!(
        (gauges.joins, gauges.join_attempts, gauges.streams),
        (2, 2, 2)
    );
    fixture.advance(Duration::from_secs(11));
    assert_eq!(drain_completed_joins(&mut fixture).len(), 2);
    let gauges = fixture.gossip.gauges();
    assert_eq!((gauges.joins, gauges.streams, gauges.timers), (0, 0, 0));
}

#[test]
fn hanging_lookups_block_only_other_client_lookups() {
    let mut fixture = Fixture::new();
    let host_names = |subnet: u8| -> Vec<String> {
        (0..100)
            .map(|index| format!("n{index}.net{subnet}.example"))
            .collect()
    };
    let mut join_ids = Vec::new();
    for subnet in 1..=4 {
        join_ids.push(
            fixture
                .gossip
                .join(fixture.now, JoinInitiator::Client, &host_names(subnet)),
        );
    }
    // Clients may run three lookups at a time, so the fourth join has to wait.
    let lookups = drain_lookups(&mut fixture);
    let hosts: Vec<&str> = lookups.iter().map(|(_, host)| &**host).collect();
    assert_eq!(
        hosts,
        ["n0.net1.example", "n0.net2.example", "n0.net3.example"]
    );
    fixture
        .gossip
        .join(fixture.now, JoinInitiator::Node, &["seed.example".into()]);
    assert_eq!(drain_lookups(&mut fixture).len(), 1);
    // IP addresses need no lookup.
    fixture.join(&["10.0.0.8"]);
    assert_eq!(fixture.ack_pings_and_drain_connects().len(), 1);
    // `localhost` needs no lookup either.
    fixture.join(&["LocalHost:80"]);
    assert_eq!(
        fixture.ack_pings_and_drain_connects()[0].1,
        ([127, 0, 0, 1], 80).into()
    );
    // A DNS lookup cannot be canceled, so it occupies its slot until it returns, even if its join is canceled.
    fixture.gossip.cancel_join(fixture.now, join_ids[0]);
    assert_eq!(drain_lookups(&mut fixture), []);
    let result = Err(crate::model::ResolveError::TimedOut);
    let resolved = NetworkEvent::Resolved {
        request_id: lookups[0].0,
        result,
    };
    fixture.handle_network(resolved);
    let next_lookups = drain_lookups(&mut fixture);
    assert_eq!(next_lookups.len(), 1);
    assert_eq!(next_lookups[0].1, "n0.net4.example");
    // A lookup that never returns is abandoned after 60 seconds, which frees its slot.
    for join_id in &join_ids[1..3] {
        fixture.gossip.cancel_join(fixture.now, *join_id);
    }
    fixture.advance(Duration::from_secs(61));
    assert!(!drain_lookups(&mut fixture).is_empty());
}

/// One step of the model test. `Join` holds the numbers of IP addresses and host names, `Resolve` the number of
/// resulting addresses, and `Wait` a duration in milliseconds.
#[derive(Debug, Clone)]
enum ModelStep {
    Join(JoinInitiator, usize, usize),
    Cancel(prop::sample::Index),
    FailStream(prop::sample::Index),
    Resolve(prop::sample::Index, usize),
    Wait(u64),
}

fn any_step() -> impl Strategy<Value = ModelStep> {
    let origin = prop_oneof![Just(JoinInitiator::Client), Just(JoinInitiator::Node)];
    prop_oneof![
        (origin, 0..40usize, 0..4usize).prop_map(|(origin, ip_count, name_count)| ModelStep::Join(
            origin, ip_count, name_count
        )),
        any::<prop::sample::Index>().prop_map(ModelStep::Cancel),
        any::<prop::sample::Index>().prop_map(ModelStep::FailStream),
        (any::<prop::sample::Index>(), 0..3usize)
            .prop_map(|(index, ip_count)| ModelStep::Resolve(index, ip_count)),
        (0..4_000u64).prop_map(ModelStep::Wait),
    ]
}

/// A node under test with a model of its pending connections and lookups, and of the joins that must still complete.
struct JoinModel {
    fixture: Fixture,
    streams: BTreeSet<u64>,
    lookups: BTreeSet<u64>,
    joins: BTreeSet<u64>,
}

impl JoinModel {
    /// Updates the model from the node's commands and events, and then checks the node against the model.
    fn check_invariants(&mut self) -> Result<(), TestCaseError> {
        for command in self.fixture.drain_commands() {
            match command {
                NetworkCommand::Connect { stream, .. } => {
                    // A stream ID does not expose its index, so search for the index.
                    let stream_indices = 0..1_000_000;
                    let stream_index = stream_indices
                        .into_iter()
                        .find(|index| StreamId::outbound(*index) == stream);
                    self.streams.extend(stream_index);
                }
                NetworkCommand::Reset { stream } => {
                    self.streams
                        .retain(|stream_index| StreamId::outbound(*stream_index) != stream);
                }
                NetworkCommand::Resolve {
                    request_id: request,
                    ..
                } => {
                    self.lookups.insert(request);
                }
                _ => {}
            }
        }
        for (join, _) in drain_completed_joins(&mut self.fixture) {
            prop_assert!(
                self.joins.remove(&join),
                "join {join} completed twice, or after it was canceled"
            );
        }
        let gauges = self.fixture.gossip.gauges();
        prop_assert!(gauges.join_attempts <= 256 && gauges.streams <= 256);
        prop_assert_eq!(gauges.joins, self.joins.len());
        Ok(())
    }

    fn apply(&mut self, step: ModelStep) {
        let now = self.fixture.now;
        match step {
            ModelStep::Join(origin, ip_count, name_count) => {
                let host_names = (0..name_count).map(|index| format!("n{index}.example"));
                let addresses: Vec<String> = unresponsive_addrs(1, ip_count)
                    .into_iter()
                    .chain(host_names)
                    .collect();
                let join = self.fixture.gossip.join(now, origin, &addresses);
                self.joins.insert(join);
            }
            ModelStep::Cancel(index) => {
                if !self.joins.is_empty() {
                    let join = *index.get(&self.joins.iter().copied().collect::<Vec<_>>());
                    self.joins.remove(&join);
                    self.fixture.gossip.cancel_join(now, join);
                }
            }
            ModelStep::FailStream(index) => {
                if !self.streams.is_empty() {
                    let stream_index =
                        *index.get(&self.streams.iter().copied().collect::<Vec<_>>());
                    self.streams.remove(&stream_index);
                    let stream = StreamId::outbound(stream_index);
                    let error = Some(ErrorKind::ConnectionRefused.into());
                    let closed = NetworkEvent::Closed { stream, error };
                    self.fixture.handle_network(closed);
                }
            }
            ModelStep::Resolve(index, ip_count) => {
                if !self.lookups.is_empty() {
                    let request = *index.get(&self.lookups.iter().copied().collect::<Vec<_>>());
                    self.lookups.remove(&request);
                    let result = Ok((0..ip_count as u8)
                        .map(|host| addr(100 + host).ip())
                        .collect());
                    let resolved = NetworkEvent::Resolved {
                        request_id: request,
                        result,
                    };
                    self.fixture.handle_network(resolved);
                }
            }
            ModelStep::Wait(millis) => self.fixture.advance(Duration::from_millis(millis)),
        }
    }
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn every_join_completes_once_unless_canceled(steps in proptest::collection::vec(any_step(), 1..60)) {
        let (streams, lookups, joins) = Default::default();
        let mut model = JoinModel { fixture: Fixture::new(), streams, lookups, joins };
        for step in steps {
            model.apply(step);
            model.check_invariants()?;
        }
        // Wait long enough for every remaining connection and lookup to time out.
        for _ in 0..400 {
            model.apply(ModelStep::Wait(10_000));
            model.check_invariants()?;
        }
        prop_assert!(model.joins.is_empty(), "{:?}", model.joins);
        let gauges = model.fixture.gossip.gauges();
        prop_assert_eq!((gauges.join_attempts, gauges.streams, gauges.timers), (0, 0, 0));
    }
}
