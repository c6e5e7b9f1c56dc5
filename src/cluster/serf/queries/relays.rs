//! Identifies the member that has relayed a request or a reply, so that both ends of a call use the
//! same relay.
//!
//! A relay forwards a message unchanged, so only the source address shows who it is. A hub between
//! two networks sends from another address than it advertises, however. The sender of a probe
//! therefore names the relay in the probe's sequence number, which the target's refusal echoes.
//! Both ends then know the relay behind that source address.
//!
//! A forged probe can only make a node send its replies through another live member.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::cluster::serf::context::SerfContext;
use crate::model::{MemberStatus, NodeInfo, NodeName};

/// The sequence number of a relayed probe is this plus the CRC-32 of the relay's name. No call
/// reaches it.
pub(super) const RELAYED_PROBE_SEQ_MIN: u64 = 1 << 62;
/// Maximum number of remembered source addresses. A further one evicts the oldest.
const SOURCES_MAX: usize = 16;

pub(super) fn relayed_probe_seq(relay_name: &str) -> u64 {
    RELAYED_PROBE_SEQ_MIN + u64::from(crc32fast::hash(relay_name.as_bytes()))
}

/// The source addresses from which relays have forwarded probes, or their refusals.
#[derive(Debug, Default)]
pub(super) struct RelaySources(VecDeque<(SocketAddr, NodeName)>);

impl RelaySources {
    /// Records the relay of a message from `from`, if `seq` is that of a relayed probe.
    pub(super) fn record(&mut self, cx: &SerfContext, from: SocketAddr, seq: u64) {
        if seq < RELAYED_PROBE_SEQ_MIN {
            return;
        }
        let mut members = cx.gossip.members().iter_with_status(MemberStatus::Alive);
        let Some(relay) = members.find(|member| relayed_probe_seq(&member.info.name) == seq) else {
            return;
        };
        self.0.retain(|(addr, _)| *addr != from);
        if self.0.len() == SOURCES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((from, relay.info.name.clone()));
    }

    /// The live member that sends from this address. Takes linear time.
    pub(super) fn find(&self, cx: &SerfContext, from: SocketAddr) -> Option<Arc<NodeInfo>> {
        let members = cx.gossip.members();
        if let Some(member) = members.live_member_at(from) {
            return Some(member);
        }
        let (_, name) = self.0.iter().find(|(addr, _)| *addr == from)?;
        members.live_member(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clusters upgrade node by node, so this format is fixed.
    #[test]
    fn relayed_probe_matches_released_format() {
        assert_eq!(relayed_probe_seq("hub"), 0x4000_0000_4871_ce4d);
    }
}
