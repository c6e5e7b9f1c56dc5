//! Backpressure under overload and around joins and leaves: every event that a node accepts is delivered.

use std::time::Duration;

use serde_json::json;
use serfling::cluster::{Cluster, Output};
use serfling::model::{ClusterError, Event, Operation, QueryRequest};
use serfling::node::NodeEvent;
use serfling::rpc::{Peer, Service};

use super::world::World;
use super::{SECOND, cluster, heard};

const MILLISECOND: Duration = Duration::from_millis(1);

/// A cluster in which all members have identified each other.
fn settled(seed: u64, count: usize) -> World {
    let mut world = cluster(seed, count);
    world.run(2 * count as u32 * SECOND);
    world
}

fn send(world: &mut World, node: usize, name: &str) -> Result<(), ClusterError> {
    world.with(node, |serf, now| {
        serf.user_event(now, name, &[0; 64], false)
    })
}

/// Sends events until the node pushes back. Returns how many it accepted.
fn saturate(world: &mut World, node: usize, name: &str) -> usize {
    let mut accepted = 0;
    while world.serf(node).has_room_for_event() {
        send(world, node, name).unwrap();
        accepted += 1;
    }
    assert_eq!(send(world, node, name), Err(ClusterError::TooManyEvents));
    accepted
}

/// Connects an RPC client that pipelines `count` events.
fn pipeline(world: &mut World, node: usize, name: &str, count: usize) {
    let handshake = [
        json!({"Command": "handshake", "Seq": 0}),
        json!({"Version": 1}),
    ];
    let event = |seq| {
        [
            json!({"Command": "event", "Seq": seq}),
            json!({"Name": name}),
        ]
    };
    let objects = handshake.into_iter().chain((1..=count).flat_map(event));
    let requests: Vec<u8> = objects
        .flat_map(|object| rmp_serde::to_vec(&object).unwrap())
        .collect();
    let (now, peer) = (world.now, Peer::Unix(0));
    let hub = &mut world.node(node).hub;
    let id = hub.accept(now, peer, Service::Rpc);
    hub.handle_bytes(now, id, &requests);
    // This schedules the node's next iteration.
    world.with(node, |_, _| {});
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn saturated_sender_reaches_the_ceiling_and_loses_no_events_of_any_sender() {
    for (seed, count, ceiling) in [(1, 5, 10_000), (2, 20, 2_000)] {
        let mut world = settled(seed, count);
        let mut accepted = 0;
        for millisecond in 0..1000 {
            accepted += saturate(&mut world, 0, "busy");
            if millisecond % 50 == 0 {
                send(&mut world, 1, "quiet").unwrap();
            }
            world.run(MILLISECOND);
        }
        assert!((ceiling..3 * ceiling).contains(&accepted), "{accepted}");
        world.run(200 * MILLISECOND);
        assert_eq!(heard(&mut world, "busy"), vec![accepted; count]);
        assert_eq!(heard(&mut world, "quiet"), vec![20; count]);
    }
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn graceful_leave_delivers_all_accepted_events() {
    let mut world = settled(3, 5);
    let accepted = saturate(&mut world, 0, "last");
    assert!(accepted >= 600, "{accepted}");
    world.with(0, |serf, now| serf.start(now, Operation::Leave));
    assert_eq!(send(&mut world, 0, "late"), Err(ClusterError::Leaving));
    let has_left = |world: &World| world.get(0).is_none_or(|node| node.hub.has_ended());
    world.run_until(10 * SECOND, has_left);
    world.kill(0);
    assert_eq!(heard(&mut world, "last"), [accepted; 4]);
}

#[test]
fn event_waits_for_a_pending_join_and_is_then_delivered() {
    let mut world = settled(4, 3);
    for _ in 0..5 {
        send(&mut world, 0, "old").unwrap();
    }
    world.run(SECOND);
    world.spawn(3);
    world.hold(3, world.now + SECOND);
    world.join(3, 0);
    assert_eq!(send(&mut world, 3, "no"), Err(ClusterError::JoinInProgress));
    pipeline(&mut world, 3, "early", 1);
    world.run(SECOND / 2);
    assert_eq!(heard(&mut world, "early"), [0; 4]);
    world.run(2 * SECOND);
    assert_eq!(heard(&mut world, "early"), [1; 4]);
}

#[test]
fn event_stops_waiting_when_the_join_fails() {
    let mut world = World::new(5);
    world.spawn(0);
    world.join(0, 1);
    pipeline(&mut world, 0, "alone", 1);
    world.run(15 * SECOND);
    assert_eq!(heard(&mut world, "alone"), [1]);
}

#[test]
fn member_sends_events_while_it_joins_a_further_address() {
    let mut world = settled(6, 2);
    world.join(0, 9);
    assert_eq!(send(&mut world, 0, "deploy"), Ok(()));
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn pipelining_clients_do_not_starve_another_client() {
    let mut world = settled(7, 20);
    pipeline(&mut world, 0, "first", 8000);
    pipeline(&mut world, 0, "second", 8000);
    world.run(200 * MILLISECOND);
    pipeline(&mut world, 0, "single", 1);
    world.run(100 * MILLISECOND);
    assert_eq!(heard(&mut world, "single"), [1; 20]);
    let [first, second] = ["first", "second"].map(|name| heard(&mut world, name)[0]);
    assert!(first + second < 8000, "the node must still be saturated");
    assert!(first.min(second) > (first + second) / 4, "{first} {second}");
}

#[test]
#[cfg_attr(not(optimized), ignore = "slow")]
fn query_overload_is_rejected_and_every_accepted_query_is_acknowledged() {
    // Five nodes sustain 1,500 queries per second; twenty do not.
    for (seed, count, expected) in [(8, 5, 1500..=1500), (9, 20, 1000..=1200)] {
        let mut world = settled(seed, count);
        let mut request = QueryRequest::default();
        request.name = "load".into();
        request.request_ack = true;
        request.timeout = Some(SECOND / 2);
        let mut accepted = [0; 4];
        for accepted in &mut accepted {
            for _ in 0..1500 {
                match world.with(0, |serf, now| serf.query(now, request.clone())) {
                    Ok(_) => *accepted += 1,
                    Err(error) => assert_eq!(error, ClusterError::QueryRateExceeded),
                }
                world.run(SECOND / 1500);
            }
        }
        world.run(SECOND);
        assert!(expected.contains(&accepted[3]), "{accepted:?}");
        let is_ack = |told: &&_| matches!(told, NodeEvent::Output(Output::QueryAck { .. }));
        let acks = world.node(0).told.iter().filter(is_ack).count();
        assert_eq!(acks, accepted.iter().sum::<usize>() * count);
    }
}

#[test]
fn query_is_not_gossiped_after_its_timeout() {
    let mut world = settled(10, 5);
    world.network.put(1, 2);
    let mut request = QueryRequest::default();
    request.name = "load".into();
    request.timeout = Some(10 * MILLISECOND);
    world.with(0, |serf, now| serf.query(now, request)).unwrap();
    world.run(50 * MILLISECOND);
    world.network.heal();
    world.run(5 * SECOND);
    let is_query = |told: &NodeEvent| matches!(told, NodeEvent::Event(Event::Query(_)));
    let received = [1, 2].map(|node| world.node(node).told.iter().any(is_query));
    assert_eq!(received, [false, true]);
}

#[test]
fn query_that_expires_while_a_node_is_paused_is_not_delivered_there() {
    let mut world = settled(11, 5);
    world.pause(1);
    for (name, seconds) in [("expired", 1), ("valid", 30)] {
        let mut request = QueryRequest::default();
        request.name = name.into();
        request.timeout = Some(seconds * SECOND);
        world.with(0, |serf, now| serf.query(now, request)).unwrap();
    }
    world.run(3 * SECOND);
    world.resume(1);
    world.run(SECOND);
    let received = world.node(1).told.iter().filter_map(|told| match told {
        NodeEvent::Event(Event::Query(query)) => Some(query.name.as_str()),
        _ => None,
    });
    assert_eq!(Vec::from_iter(received), ["valid"]);
}
