//! Tests of join scheduling: no join can starve another.

use std::collections::BTreeSet;
use std::io::ErrorKind;

use proptest::prelude::*;

use super::*;
use crate::model::{JoinTarget, StreamId};

/// The limit on concurrent connection attempts of one join.
const ATTEMPTS_PER_JOIN_MAX: usize = 16;
/// The limit on concurrent connection attempts of all joins together.
const ATTEMPTS_MAX: usize = 256;

/// Generates `count` join targets in 10.`subnet`.0.0/16. No test responds to them.
fn unresponsive_targets(subnet: u8, count: usize) -> Vec<JoinTarget> {
    let hosts = (0..count).map(|host| format!("10.{subnet}.{}.{}", host / 250, host % 250 + 1));
    hosts.map(JoinTarget::from).collect()
}

/// Drains the network commands, and returns the request ID and hostname of each DNS lookup.
fn drain_lookups(fixture: &mut Fixture) -> Vec<(u64, String)> {
    let as_lookup = |command: NetworkCommand| match command {
        NetworkCommand::Resolve { request_id, host } => Some((request_id, host)),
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
        GossipEvent::JoinCompleted {
            join_id, failures, ..
        } => Some((join_id, failures.len())),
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
    let mut join_ids = Vec::new();
    for subnet in 1..=5 {
        join_ids.push(fixture.gossip.join(
            fixture.now,
            JoinInitiator::Client,
            &unresponsive_targets(subnet, 3_000),
        ));
        assert!(fixture.ack_pings_and_drain_connects().len() <= ATTEMPTS_PER_JOIN_MAX);
    }
    assert!(fixture.gossip.gauges().join_attempts <= 5 * ATTEMPTS_PER_JOIN_MAX);
    // Each large join has only a few attempts in progress, so another client's join and the node's
    // own join both start immediately.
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
    for join_id in join_ids {
        fixture.gossip.cancel_join(fixture.now, join_id);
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
    let hostnames = |subnet: u8| -> Vec<JoinTarget> {
        (0..100)
            .map(|index| format!("n{index}.net{subnet}.example").into())
            .collect()
    };
    let mut join_ids = Vec::new();
    for subnet in 1..=4 {
        join_ids.push(
            fixture
                .gossip
                .join(fixture.now, JoinInitiator::Client, &hostnames(subnet)),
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
    // A DNS lookup cannot be canceled, so it occupies its slot until it returns, even if its join
    // is canceled.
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
    // A lookup that never returns is abandoned after two minutes, which frees its slot.
    for join_id in &join_ids[1..3] {
        fixture.gossip.cancel_join(fixture.now, *join_id);
    }
    fixture.advance(Duration::from_secs(121));
    assert!(!drain_lookups(&mut fixture).is_empty());
}

/// One step of the model test. An `Index` picks among the pending joins, streams or lookups.
#[derive(Debug, Clone)]
enum ModelStep {
    Join {
        initiator: JoinInitiator,
        ip_count: usize,
        hostname_count: usize,
    },
    Cancel(prop::sample::Index),
    FailStream(prop::sample::Index),
    /// Completes a lookup with `ip_count` addresses.
    Resolve {
        lookup: prop::sample::Index,
        ip_count: usize,
    },
    Wait {
        millis: u64,
    },
}

fn any_step() -> impl Strategy<Value = ModelStep> {
    let initiator = prop_oneof![Just(JoinInitiator::Client), Just(JoinInitiator::Node)];
    prop_oneof![
        (initiator, 0..40usize, 0..4usize).prop_map(|(initiator, ip_count, hostname_count)| {
            ModelStep::Join {
                initiator,
                ip_count,
                hostname_count,
            }
        }),
        any::<prop::sample::Index>().prop_map(ModelStep::Cancel),
        any::<prop::sample::Index>().prop_map(ModelStep::FailStream),
        (any::<prop::sample::Index>(), 0..3usize)
            .prop_map(|(lookup, ip_count)| ModelStep::Resolve { lookup, ip_count }),
        (0..4_000u64).prop_map(|millis| ModelStep::Wait { millis }),
    ]
}

/// A node under test with a model of its pending connections and lookups, and of the joins that
/// must still complete.
struct JoinModel {
    fixture: Fixture,
    /// The indices of the outbound streams.
    streams: BTreeSet<u64>,
    /// The request IDs of the DNS lookups.
    lookups: BTreeSet<u64>,
    /// The IDs of the joins that have neither completed nor been canceled.
    joins: BTreeSet<u64>,
}

impl JoinModel {
    /// Updates the model from the node's commands and events, and then checks the node against the
    /// model.
    fn update_and_check(&mut self) -> Result<(), TestCaseError> {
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
                NetworkCommand::Resolve { request_id, .. } => {
                    self.lookups.insert(request_id);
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
        prop_assert!(gauges.join_attempts <= ATTEMPTS_MAX && gauges.streams <= ATTEMPTS_MAX);
        prop_assert_eq!(gauges.joins, self.joins.len());
        Ok(())
    }

    fn apply(&mut self, step: ModelStep) {
        let now = self.fixture.now;
        match step {
            ModelStep::Join {
                initiator,
                ip_count,
                hostname_count,
            } => {
                let hostnames = (0..hostname_count).map(|index| format!("n{index}.example").into());
                let targets: Vec<JoinTarget> = unresponsive_targets(1, ip_count)
                    .into_iter()
                    .chain(hostnames)
                    .collect();
                let join = self.fixture.gossip.join(now, initiator, &targets);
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
            ModelStep::Resolve { lookup, ip_count } => {
                if !self.lookups.is_empty() {
                    let request_id = *lookup.get(&self.lookups.iter().copied().collect::<Vec<_>>());
                    self.lookups.remove(&request_id);
                    let result = Ok((0..ip_count as u8)
                        .map(|host| addr(100 + host).ip())
                        .collect());
                    let resolved = NetworkEvent::Resolved { request_id, result };
                    self.fixture.handle_network(resolved);
                }
            }
            ModelStep::Wait { millis } => self.fixture.advance(Duration::from_millis(millis)),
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
            model.update_and_check()?;
        }
        // Wait long enough for every remaining connection and lookup to time out.
        for _ in 0..2000 {
            model.apply(ModelStep::Wait { millis: 10_000 });
            model.update_and_check()?;
        }
        prop_assert!(model.joins.is_empty(), "{:?}", model.joins);
        let gauges = model.fixture.gossip.gauges();
        prop_assert_eq!((gauges.join_attempts, gauges.streams, gauges.timers), (0, 0, 0));
    }
}

#[test]
fn srv_targets_are_joined_at_ports_of_their_records() {
    let mut fixture = Fixture::new();
    fixture.join(&["dnssrv+serf"]);
    let request_id = 0;
    let name = "serf".to_owned();
    let lookup = NetworkCommand::ResolveSrv { request_id, name };
    assert_eq!(fixture.drain_commands(), [lookup]);
    let targets = ["b.example.:2", "10.0.0.7:1"].map(|text| crate::HostPort::parse(text, 0));
    let result = Ok(targets.into_iter().flatten().collect());
    fixture.handle_network(NetworkEvent::ResolvedSrv { request_id, result });
    let connect = |index, host, port| NetworkCommand::Connect {
        stream: StreamId::outbound(index),
        to: SocketAddr::new(addr(host).ip(), port),
    };
    let request_id = 1;
    let host = "b.example.".to_owned();
    let lookup = NetworkCommand::Resolve { request_id, host };
    assert_eq!(fixture.drain_commands(), [lookup, connect(0, 7, 1)]);
    let result = Ok(vec![addr(8).ip()]);
    fixture.handle_network(NetworkEvent::Resolved { request_id, result });
    assert_eq!(fixture.drain_commands(), [connect(1, 8, 2)]);
}

#[test]
#[cfg(feature = "cli")]
fn long_output_of_command_is_sampled() {
    let mut fixture = Fixture::new();
    let command = crate::model::SeedCommand::from_agent_config("peers");
    let now = fixture.now;
    let targets = [JoinTarget::Command(command)];
    let join_id = fixture.gossip.join(now, JoinInitiator::Node, &targets);
    let [GossipEvent::SeedCommandRequested { request_id, .. }] = fixture.drain_events()[..] else {
        panic!("the command was not requested");
    };
    let addresses = unresponsive_targets(1, 3_000).into_iter();
    let output = String::from_iter(addresses.map(|address| format!("{address}\n")));
    let gossip = &mut fixture.gossip;
    gossip.handle_seed_command_output(now, request_id, Ok(&output));
    fixture.advance(Duration::from_secs(700));
    assert_eq!(drain_completed_joins(&mut fixture), [(join_id, 1024)]);
}

#[test]
#[cfg(feature = "cli")]
fn failed_lookup_omits_name_that_command_has_printed() {
    let mut fixture = Fixture::new();
    let command = crate::model::SeedCommand::from_agent_config("peers");
    let now = fixture.now;
    let targets = [JoinTarget::Command(command)];
    fixture.gossip.join(now, JoinInitiator::Node, &targets);
    let [GossipEvent::SeedCommandRequested { request_id, .. }] = fixture.drain_events()[..] else {
        panic!("the command was not requested");
    };
    let gossip = &mut fixture.gossip;
    gossip.handle_seed_command_output(now, request_id, Ok("hunter2"));
    let (request_id, host) = drain_lookups(&mut fixture).remove(0);
    let result = Err(crate::model::ResolveError::NoSuchHost(host));
    fixture.handle_network(NetworkEvent::Resolved { request_id, result });
    let [GossipEvent::JoinCompleted { failures, .. }] = &fixture.drain_events()[..] else {
        panic!("the join has not completed");
    };
    assert!(!failures[0].contains("hunter2"), "{failures:?}");
}
