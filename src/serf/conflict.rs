//! Name conflict resolution: when two nodes use the same name, the cluster votes on which node keeps it.
//!
//! The node that the majority knows stays, and the other node leaves. Source: hashicorp/serf, `serf/serf.go`
//! (`handleNodeConflict`, `resolveNodeConflict`) and `serf/internal_query.go` (`handleConflict`).
//!
//! In Serf, a few spoofed packets can evict a node. Four rules prevent that here:
//!
//! - Only live, verified members can vote, once each, and only from their own address.
//! - A member votes only for a node that it has verified at the known address, and pings the node first if necessary.
//! - A node leaves only if a majority of all eligible voters knows the rival. A node that has just started does not count
//!   members from which no packets arrive, so in a hub-and-spoke network the hub decides.
//! - The loser leaves only after the winner has acked a ping. Otherwise a node that restarts at a new address would lose to its
//!   previous run.
//!
//! A joining node reports that it has found its cluster only once its name is undisputed, because applications then make
//! decisions based on member names.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use log::{debug, error, info, warn};

use super::context::{Action, Context, QueryOrigin};
use super::member_list::MemberList;
use super::members::Members;
use super::message::ConflictResponse;
use super::queries::INTERNAL_PREFIX;
use crate::cluster::Output;
use crate::model::{ClusterError, MemberStatus, NodeName, QueryId, QueryRequest};
use crate::util::lossless;

/// Nodes older than this no longer count as just started, and are considered equally old in a name conflict.
const AGE_MAX: Duration = Duration::from_secs(30);
/// Extra delay for the node with the lower address. Exceeds the time needed to notice that the rival has exited.
const LOWER_ADDRESS_DELAY: Duration = Duration::from_secs(3);
/// Maximum number of voting rounds per conflict.
const VOTES_MAX: u8 = 5;
/// Maximum number of votes that this node defers until the candidate is verified.
const DEFERRED_VOTES_MAX: usize = 16;

/// Progress of the search for the cluster.
#[derive(Debug, Default, PartialEq, Eq)]
enum Search {
    /// The cluster was found, or there was none to look for.
    #[default]
    Over,
    Looking,
    /// A peer's state has been merged. A responding seed takes precedence in the report.
    Met,
    /// This seed or member has responded, but another node may own the local name.
    Disputed(NodeName),
}

/// The responses in a voting round.
#[derive(Debug, Default, Clone, Copy)]
struct Tally {
    answers: u32,
    /// Number of votes for the local node.
    ours: u32,
}

impl Tally {
    /// Whether the local node has lost, given the number of eligible `voters`.
    const fn is_lost(self, voters: u32) -> bool {
        !self.is_won() && self.answers - self.ours > voters / 2
    }

    const fn is_won(self) -> bool {
        self.ours > self.answers / 2
    }
}

/// The state of the current voting round.
#[derive(Debug, Default)]
enum Vote {
    #[default]
    None,
    /// Responses are being counted, along with the votes for each other address.
    Open(Tally, BTreeMap<SocketAddr, u32>),
    /// The vote is lost, and the winner is being challenged.
    Lost(Tally),
}

/// Resolves conflicts over the local node's name.
#[derive(Debug, Default)]
pub(super) struct NameConflict {
    search: Search,
    vote: Vote,
    /// Number of voting rounds in the current conflict.
    votes: u8,
    /// Address of the latest node seen with the local node's name.
    rival: Option<SocketAddr>,
    /// Conflict queries whose responses are deferred until the named node is verified.
    owed: Vec<(NodeName, QueryId)>,
}

/// The search for the cluster.
impl NameConflict {
    /// `looks` is set if the node has seeds, or members from a snapshot.
    pub(super) fn new(looks: bool) -> Self {
        let search = if looks { Search::Looking } else { Search::Over };
        Self {
            search,
            ..Self::default()
        }
    }

    /// Whether the node has found its cluster and its name is undisputed.
    pub(super) fn has_found_cluster(&self) -> bool {
        self.search == Search::Over
    }

    /// Handles a response from a seed. The seed is reported once, and only after any conflict over the local name is resolved.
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

    /// Records that a peer's state has been merged. A node with a snapshot may have no seeds, and peers may contact this node
    /// first.
    pub(super) fn handle_merged(&mut self) {
        if self.search == Search::Looking {
            self.search = Search::Met;
        }
    }

    /// Advances the search once a merged state has produced a live member. Call this after handling all gossip events.
    pub(super) fn handle_members(&mut self, cx: &mut Context, members: &Members) {
        if self.search == Search::Met
            && let Some(member) = members.list.company()
        {
            let name = member.name.clone();
            self.handle_found(cx, members, name);
        }
    }

    /// Reports the seed that responded, now that the name is undisputed.
    fn end_search(&mut self, cx: &mut Context) {
        self.rival = None;
        if let Search::Disputed(seed) = &mut self.search {
            let seed = seed.clone();
            cx.outputs.push(Output::SeedAnswered { seed });
            self.search = Search::Over;
        }
    }
}

/// Conflicts over the local name.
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

    /// Starts a vote on the local name.
    ///
    /// Without voters, the older node wins: each node waits for as long as it has been running, and then challenges the rival.
    /// If both have just started, the node with the higher address challenges first.
    fn settle(&mut self, cx: &mut Context, members: &Members) {
        let Some(rival) = self.rival else {
            return;
        };
        if !members.list.has_company() {
            let age = cx.age();
            let lower = cx.gossip.advertise() < rival;
            let wait = age.min(AGE_MAX)
                + if lower {
                    LOWER_ADDRESS_DELAY
                } else {
                    Duration::ZERO
                };
            cx.gossip.challenge(cx.now + wait, rival);
        } else if matches!(self.vote, Vote::None) {
            self.votes = 0;
            start_vote(cx);
        }
    }

    /// Handles an ack from the rival. This node is evicted if it has lost the vote, or if there are no voters.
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

    /// Handles a rival that does not ack. The cause may be packet loss, so another vote follows.
    pub(super) fn handle_unrivalled(&mut self, cx: &mut Context) {
        if matches!(self.vote, Vote::Lost(_)) {
            info!(
                "serf: The winner of the name conflict resolution is not responding; keeping the name"
            );
            self.vote = Vote::None;
            self.vote_again(cx);
        }
    }

    /// Handles the result of sending the conflict query.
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
            // Failed members count too, because a forged message may have declared them dead.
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

    /// Repeats an inconclusive vote, up to `VOTES_MAX` rounds.
    fn vote_again(&mut self, cx: &mut Context) {
        if self.votes < VOTES_MAX {
            start_vote(cx);
        } else {
            self.end_search(cx);
        }
    }
}

/// Asks all members which address they know for this node's name.
fn start_vote(cx: &mut Context) {
    let request = QueryRequest {
        name: format!("{INTERNAL_PREFIX}conflict"),
        payload: Some(lossless::to_bytes(&cx.config.name).into_owned()),
        ..QueryRequest::default()
    };
    cx.act(Action::Ask(request, QueryOrigin::Conflict));
}

/// Votes on the names of other nodes.
impl NameConflict {
    /// Responds to a conflict query with the member known under the queried name, unless that is the local name. Returns whether
    /// a response is sent, now or later.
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
            // The node may be spoofed, so the vote waits until the node is verified.
            if self.owed.len() == DEFERRED_VOTES_MAX {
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

    /// Responds to the conflict queries that were waiting for `name` to be verified.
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
    cx.act(Action::Respond(query, response.into()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eviction_requires_majority_of_eligible_voters() {
        let tally = |answers, ours| Tally { answers, ours };
        assert!(tally(4, 1).is_lost(5));
        // The rival has most of the responses, but no majority of the eligible voters.
        assert!(!tally(4, 1).is_lost(6));
        assert!(!tally(4, 3).is_lost(4));
    }
}
