//! Nodes that never answered this one: which of them get its events and queries.
//!
//! Any machine can invent nodes, so they don't get everything. But a real one has answered nobody when it has just joined, and what
//! is sent now concerns it too. So each gets what is announced in a few **periods**, from the second on with a ping. The ack makes
//! it known, and it gets everything from then on. A period is as long as an answer may take: in a burst, hundreds of packets leave
//! before the first ack is back.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use crate::gossip::action::Action;
use crate::gossip::context::Context;
use crate::gossip::membership::state::Members;
use crate::gossip::membership::table::{Node, NodeId};
use crate::model::NodeInfo;

/// Periods in which a node that never answers gets events and queries. It may be invented, or its answers were lost.
const PERIODS_MAX: u8 = 3;

/// The current period.
#[derive(Debug, Default)]
pub(crate) struct Greetings {
    /// From 1, and from 0 again after 255.
    number: u8,
    end: Option<Instant>,
    /// Nodes that were asked for an ack in this period, by its sequence number.
    asked: HashMap<u32, Arc<NodeInfo>>,
}

impl Greetings {
    /// Begins the next period if the last one is over.
    pub(crate) fn begin(&mut self, cx: &Context) {
        if self.end.is_none_or(|end| end <= cx.now) {
            self.number = self.number.wrapping_add(1);
            self.end = Some(cx.now + cx.timing.probe_timeout);
            self.asked.clear();
        }
    }

    /// Whether a node that never answered gets what is announced now.
    pub(crate) const fn include(&self, node: &Node) -> bool {
        node.greeted.periods < PERIODS_MAX || self.is_greeted(node)
    }

    const fn is_greeted(&self, node: &Node) -> bool {
        node.greeted.periods > 0 && node.greeted.latest == self.number
    }

    /// Notes that these nodes get an announcement. Returns those that get a ping with it, and adds the others to `plain`.
    ///
    /// In their first period, they get none: most nodes have nothing to announce until their probes have reached the others, and
    /// in a large cluster, that many acks would delay the news.
    pub(crate) fn greet(
        &mut self,
        cx: &mut Context,
        members: &mut Members,
        strangers: Vec<NodeId>,
        plain: &mut Vec<NodeId>,
    ) -> Vec<(NodeId, Vec<u8>)> {
        let mut pings = Vec::new();
        for id in strangers {
            let Some(node) = members.nodes.get_mut(id) else {
                continue;
            };
            let is_greeted = self.is_greeted(node);
            if !is_greeted {
                node.greeted.periods += 1;
                node.greeted.latest = self.number;
            }
            if is_greeted || node.greeted.periods == 1 {
                plain.push(id);
                continue;
            }
            let info = Arc::clone(&node.info);
            let sequence = cx.unguessable();
            pings.push((id, members.ping(sequence, &info.name)));
            self.asked.insert(sequence, info);
        }
        pings
    }

    /// Handles an ack. Returns whether it answers a ping of this period.
    pub(crate) fn handle_ack(&mut self, cx: &mut Context, members: &Members, seq: u32) -> bool {
        // Usually there are none, and nothing to look up.
        if self.asked.is_empty() {
            return false;
        }
        let Some(asked) = self.asked.remove(&seq) else {
            return false;
        };
        let member = members.named(&asked.name);
        // It may have another address by now.
        if member.is_some_and(|member| Arc::ptr_eq(&member.info, &asked)) {
            cx.act(Action::Verify(asked.name.clone()));
        }
        true
    }
}
