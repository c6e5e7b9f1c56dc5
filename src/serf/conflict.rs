//! Name conflicts: when another node uses this node's name, the cluster votes on which of the two keeps it.
//!
//! The node that the majority knows stays; the other one leaves. Source: hashicorp/serf, `serf/serf.go`
//! (`handleNodeConflict`, `resolveNodeConflict`) and `serf/internal_query.go` (`handleConflict`).
//!
//! A few forged packets could evict a node from a cluster of Serf. Four rules prevent that here:
//! - Only active members that have answered this node before can vote, once each, from their own address.
//! - A member only votes for a node that has answered it at the address it has for it, and asks it first if necessary.
//! - A node leaves only if more than half of all possible voters know the other one. A node that has just started does not count
//!   members from which no packets arrive: in a star, the one in the middle decides.
//! - The loser leaves only once the winner has answered. A node that has restarted at another address loses to its former self.
//!
//! A node that looks for its cluster is told that it has found it only once its name is undisputed: programs decide then, by their
//! names among other things.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use log::{debug, error, info, warn};

use super::context::{Action, Asker, Context};
use super::member_list::MemberList;
use super::members::Members;
use super::message::ConflictResponse;
use super::queries::INTERNAL_PREFIX;
use crate::cluster::Output;
use crate::model::{ClusterError, MemberStatus, NodeName, QueryId, QueryRequest};
use crate::util::lossless;

/// Nodes that have run for longer than this have not just started, and are equally old in a name conflict.
const AGE_MAX: Duration = Duration::from_secs(30);
/// Longer than it takes to learn that the other node has gone.
const LOWER_WAITS: Duration = Duration::from_secs(3);
/// Most votes about one conflict.
const VOTES_MAX: u8 = 5;
/// Most votes of this node that wait for an answer.
const OWED_MAX: usize = 16;

/// Whether this node has found its cluster.
#[derive(Debug, Default, PartialEq, Eq)]
enum Search {
    /// It has, or has looked for none.
    #[default]
    Over,
    Looking,
    /// It has the state of another member. A seed that answers is told of first.
    Met,
    /// This seed or member has answered, but another node may own this one's name.
    Disputed(NodeName),
}

/// The answers in a vote.
#[derive(Debug, Default, Clone, Copy)]
struct Tally {
    answers: u32,
    /// How many of them are for this node.
    ours: u32,
}

impl Tally {
    /// Whether a node has lost this vote, in which `voters` members could have answered.
    const fn is_lost(self, voters: u32) -> bool {
        !self.is_won() && self.answers - self.ours > voters / 2
    }

    const fn is_won(self) -> bool {
        self.ours > self.answers / 2
    }
}

/// How far a vote has come.
#[derive(Debug, Default)]
enum Vote {
    #[default]
    None,
    /// Answers are counted, and so are the other addresses that they name.
    Open(Tally, BTreeMap<SocketAddr, u32>),
    /// The winner is asked whether it is there.
    Lost(Tally),
}

/// The vote on this node's name.
#[derive(Debug, Default)]
pub(super) struct NameConflict {
    search: Search,
    vote: Vote,
    /// Number of votes about the current conflict.
    votes: u8,
    /// The latest other node with this node's name.
    rival: Option<SocketAddr>,
    /// Conflict queries of others that are answered once the node of this name has answered.
    owed: Vec<(NodeName, QueryId)>,
}

/// The search for the cluster.
impl NameConflict {
    /// `looks`: the node has seeds, or knows others from before.
    pub(super) fn new(looks: bool) -> Self {
        let search = if looks { Search::Looking } else { Search::Over };
        Self {
            search,
            ..Self::default()
        }
    }

    /// Whether the node knows its cluster and owns its name there.
    pub(super) fn has_found_cluster(&self) -> bool {
        self.search == Search::Over
    }

    /// Handles that a seed has answered. It is reported once, and not before the conflict about this node's name has ended.
    pub(super) fn handle_found(&mut self, cx: &mut Context, members: &Members, seed: NodeName) {
        if !matches!(self.search, Search::Looking | Search::Met) {
            return;
        }
        self.search = Search::Disputed(seed);
        if self.rival.is_some() {
            // There may have been no voters until now.
            self.settle(cx, members);
        } else {
            self.end_search(cx);
        }
    }

    /// Handles that the state of another node is merged: with a snapshot there need not be a seed, and others may find this
    /// node before it finds them.
    pub(super) fn handle_merged(&mut self) {
        if self.search == Search::Looking {
            self.search = Search::Met;
        }
    }

    /// Handles that a node whose state is merged is a member. Call this after all events of gossip.
    pub(super) fn handle_members(&mut self, cx: &mut Context, members: &Members) {
        if self.search == Search::Met
            && let Some(member) = members.list.company()
        {
            let name = member.name.clone();
            self.handle_found(cx, members, name);
        }
    }

    /// Reports the seed that has answered, as the name is undisputed now.
    fn end_search(&mut self, cx: &mut Context) {
        self.rival = None;
        if let Search::Disputed(seed) = &mut self.search {
            let seed = seed.clone();
            cx.outputs.push(Output::SeedAnswered { seed });
            self.search = Search::Over;
        }
    }
}

/// This node's own name.
impl NameConflict {
    /// Handles two nodes with the same name.
    pub(super) fn handle_conflict(
        &mut self,
        cx: &mut Context,
        members: &Members,
        name: &str,
        (existing, other): (SocketAddr, SocketAddr),
    ) {
        if name != cx.config.name {
            warn!("serf: Name conflict for '{name}' both {existing} and {other} are claiming");
            return;
        }
        let resolve = cx.config.resolve_conflicts;
        error!(
            "serf: Node name conflicts with another node at {other}. Names must be unique! (Resolution enabled: {resolve})"
        );
        if resolve {
            self.rival = Some(other);
            self.settle(cx, members);
        }
    }

    /// Has the members vote on this node's name. If there are none, the one of the two stays that has run for longer: each
    /// asks after as long as it has run whether the other is still there. If both have just started, the one with the
    /// higher address asks first.
    fn settle(&mut self, cx: &mut Context, members: &Members) {
        let Some(rival) = self.rival else {
            return;
        };
        if !members.list.has_company() {
            let age = cx.age();
            let lower = cx.gossip.advertise() < rival;
            let wait = age.min(AGE_MAX) + if lower { LOWER_WAITS } else { Duration::ZERO };
            cx.gossip.challenge(cx.now + wait, rival);
        } else if matches!(self.vote, Vote::None) {
            self.votes = 0;
            have_them_vote(cx);
        }
    }

    /// Handles that the other node with this node's name has answered. This one goes if it has lost the vote, or if nobody can vote.
    pub(super) fn handle_outranked(
        &mut self,
        cx: &mut Context,
        members: &Members,
        rival: SocketAddr,
    ) {
        let name = &cx.config.name;
        let reason = if let Vote::Lost(Tally { answers, ours }) = self.vote {
            warn!("serf: minority in name conflict resolution, quiting [{ours} / {answers}]");
            format!(
                "another node at {rival} has the name '{name}' ({ours} of {answers} votes were for this node)"
            )
        } else if members.list.has_company() {
            self.rival = Some(rival);
            return self.settle(cx, members);
        } else {
            format!("another node at {rival} has the name '{name}' and was there first")
        };
        cx.outputs.push(Output::Evicted { reason });
    }

    /// Handles that the other node with this node's name does not answer. Packets may have been lost, so another vote follows.
    pub(super) fn handle_unrivalled(&mut self, cx: &mut Context) {
        if matches!(self.vote, Vote::Lost(_)) {
            info!(
                "serf: The winner of the name conflict resolution is not responding; keeping the name"
            );
            self.vote = Vote::None;
            self.vote_again(cx);
        }
    }

    /// Handles that the members were asked, or why they were not.
    pub(super) fn handle_asked(&mut self, cx: &mut Context, asked: Result<(), ClusterError>) {
        match asked {
            Ok(()) => {
                self.vote = Vote::Open(Tally::default(), BTreeMap::new());
                self.votes += 1;
            }
            Err(error) => {
                error!("serf: Failed to start name resolution query: {error}");
                self.end_search(cx);
            }
        }
    }

    pub(super) fn handle_vote(&mut self, cx: &Context, payload: &[u8]) {
        match ConflictResponse::decode(payload) {
            Ok(response) => {
                if let Vote::Open(tally, others) = &mut self.vote {
                    tally.answers += 1;
                    match response.addr {
                        Some(addr) if addr == cx.gossip.advertise() => tally.ours += 1,
                        Some(addr) => *others.entry(addr).or_default() += 1,
                        None => {}
                    }
                }
            }
            Err(error) => error!("serf: Failed to decode conflict query response: {error}"),
        }
    }

    /// Handles the end of the vote on this node's name.
    pub(super) fn handle_end(&mut self, cx: &mut Context, members: &MemberList) {
        let Vote::Open(tally, others) = std::mem::take(&mut self.vote) else {
            return;
        };
        let winner = others.into_iter().max_by_key(|(_, votes)| *votes);
        let winner = winner.map(|(addr, _)| addr).or(self.rival);
        let is_new = cx.age() < AGE_MAX;
        let voters = members.iter().filter(|member| {
            // Failed ones count as well, because a forged message may have declared them dead.
            member.status != MemberStatus::Left
                && *member.name != *cx.config.name
                && cx.gossip.has_answered(&member.name)
                && !(is_new && cx.gossip.hears(member.socket_addr()) == Some(false))
        });
        let voters = voters.count() as u32;
        if let Some(winner) = winner.filter(|_| tally.is_lost(voters)) {
            self.vote = Vote::Lost(tally);
            return cx.gossip.challenge(cx.now, winner);
        }
        let Tally { answers, ours } = tally;
        info!(
            "serf: {ours} of {answers} votes in name conflict resolution are for this node ({voters} eligible voters); keeping the name"
        );
        if tally.is_won() {
            self.end_search(cx);
        } else {
            // A new node does not know all voters yet.
            self.vote_again(cx);
        }
    }

    /// Follows a vote that has decided nothing with another one, a few times.
    fn vote_again(&mut self, cx: &mut Context) {
        if self.votes < VOTES_MAX {
            have_them_vote(cx);
        } else {
            self.end_search(cx);
        }
    }
}

/// Asks all members which address they know for this node's name.
fn have_them_vote(cx: &mut Context) {
    let request = QueryRequest {
        name: format!("{INTERNAL_PREFIX}conflict"),
        payload: Some(lossless::to_bytes(&cx.config.name).into_owned()),
        ..QueryRequest::default()
    };
    cx.act(Action::Ask(request, Asker::Conflict));
}

/// The names of others.
impl NameConflict {
    /// Answers with the node that this one knows by a name, unless the name is its own. Returns whether it does, perhaps later.
    pub(super) fn answer(
        &mut self,
        cx: &mut Context,
        members: &MemberList,
        query: QueryId,
        payload: &[u8],
    ) -> bool {
        let name = &*lossless::from_bytes(payload);
        if name == cx.config.name {
            return false;
        }
        debug!("serf: Got conflict resolution query for '{name}'");
        if cx.gossip.has_answered(name) {
            vote(cx, members, query, name);
        } else if cx.gossip.living(name).is_some() {
            // It may be invented. It gets the vote once it has answered.
            if self.owed.len() == OWED_MAX {
                let (_, oldest) = self.owed.remove(0);
                cx.act(Action::Drop(oldest));
            }
            self.owed.push((name.into(), query));
            cx.gossip.verify(cx.now, name);
        } else {
            return false;
        }
        true
    }

    /// Answers the conflict queries that waited for an answer of this node.
    pub(super) fn cast_votes(&mut self, cx: &mut Context, members: &MemberList, name: &str) {
        let due = self.owed.extract_if(.., |(other, _)| **other == *name);
        for (_, query) in due {
            vote(cx, members, query, name);
        }
    }
}

fn vote(cx: &mut Context, members: &MemberList, query: QueryId, name: &str) {
    let mut response = Vec::new();
    ConflictResponse::encode(members.get(name), &mut response);
    cx.act(Action::Answer(query, response.into()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_than_half_of_all_voters_have_a_node_go() {
        let tally = |answers, ours| Tally { answers, ours };
        assert!(tally(4, 1).is_lost(5));
        // A few of many voters are for the other node.
        assert!(!tally(4, 1).is_lost(6));
        assert!(!tally(4, 3).is_lost(4));
    }
}
