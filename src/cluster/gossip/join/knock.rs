//! The *knock*: a packet that asks a [seed](super::seed) that has never responded to join the
//! sender's cluster, if it is looking for that cluster too.
//!
//! A knock lists addresses at which the sender's cluster has members. It is an unsolicited ack,
//! which Serf agents and earlier versions ignore. A ping would be unsafe: a Serf agent attaches its
//! cluster's events to the ack, and a node that is alone joins the sender of a ping.

use std::fmt::Write as _;
use std::net::SocketAddr;

use crate::cluster::gossip::codec::message::{Ack, GossipMessage};

/// The start of the payload. Each address follows after a space.
const PREFIX: &str = "knock";
/// Maximum number of addresses, with which a knock fits into the smallest packet.
const ADDRS_MAX: usize = 8;

pub(super) fn encode(addrs: impl Iterator<Item = SocketAddr>) -> Vec<u8> {
    let mut payload = PREFIX.to_owned();
    for addr in addrs.take(ADDRS_MAX) {
        // Writing to a `String` cannot fail.
        _ = write!(payload, " {addr}");
    }
    GossipMessage::Ack(Ack::new(0, payload.as_bytes())).to_bytes()
}

/// Returns the addresses, if `ack` is a knock.
pub(crate) fn decode<'a>(ack: &Ack<'a>) -> Option<impl Iterator<Item = SocketAddr> + use<'a>> {
    if ack.seq != 0 {
        return None;
    }
    let list = ack.payload.strip_prefix(PREFIX.as_bytes())?;
    let words = str::from_utf8(list).ok()?.split_whitespace();
    Some(words.take(ADDRS_MAX).filter_map(|word| word.parse().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters upgrade node by node, so this format is fixed.
    #[test]
    fn knock_matches_released_format() {
        let addrs: [SocketAddr; 2] =
            ["10.0.0.1:7946", "[fd00::1]:1"].map(|addr| addr.parse().unwrap());
        let ack = Ack::new(0, b"knock 10.0.0.1:7946 [fd00::1]:1");
        assert!(decode(&ack).unwrap().eq(addrs));
        assert_eq!(
            encode(addrs.into_iter()),
            GossipMessage::Ack(ack).to_bytes()
        );
        assert!(decode(&Ack::new(1, b"knock")).is_none());
    }
}
