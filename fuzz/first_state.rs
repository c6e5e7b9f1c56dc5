//! A node's first push/pull. Until it has completed one, a node ignores its peers' queries and events.

use serfling::gossip::internals::encode_push_pull;
use serfling::model::{NetworkEvent, StreamId};
use serfling::serf::internals::PushPullMessage;

/// Feeds a push/pull from a peer with empty state to `tell`.
pub(crate) fn compare(mut tell: impl FnMut(NetworkEvent<'_>)) {
    let (mut state, mut bytes) = (Vec::new(), Vec::new());
    PushPullMessage::default().encode(&mut state);
    encode_push_pull(false, [].into_iter(), &state, &mut bytes);
    // No other stream uses this ID.
    let stream = StreamId::accepted(u64::from(u32::MAX));
    let from = ([127, 0, 0, 1], 7946).into();
    let (bytes, error) = (&bytes[..], None);
    tell(NetworkEvent::Accepted { stream, from });
    tell(NetworkEvent::Received { stream, bytes });
    tell(NetworkEvent::Ended { stream, error });
}
