//! Fixture for a node's initial push/pull, the full state exchange with a peer. A node ignores its
//! peers' queries and events until it has completed one, so a fuzzer would otherwise never reach
//! that code.

use serfling::internal::cluster::gossip::internals::encode_push_pull;
use serfling::internal::cluster::serf::internals::PushPullMessage;
use serfling::internal::model::{NetworkEvent, StreamId};

/// Passes the network events of a push/pull from a peer with empty state to `deliver`.
pub(crate) fn complete_push_pull(mut deliver: impl FnMut(NetworkEvent<'_>)) {
    let mut serf_state = Vec::new();
    let mut bytes = Vec::new();
    PushPullMessage::default().encode(&mut serf_state);
    let is_join = false;
    encode_push_pull(is_join, [].into_iter(), &serf_state, &mut bytes);
    // The harnesses number their streams from 0, so this ID cannot collide.
    let stream = StreamId::inbound(u64::from(u32::MAX));
    let from = ([127, 0, 0, 1], 7946).into();
    let bytes = &bytes[..];
    let error = None;
    deliver(NetworkEvent::Accepted { stream, from });
    deliver(NetworkEvent::Received { stream, bytes });
    deliver(NetworkEvent::Closed { stream, error });
}
