//! Sans-I/O node discovery using multicast DNS (RFC 6762) and DNS-SD (RFC 6763).
//!
//! Each node is an *instance* of its cluster's DNS-SD service. [`Mdns`] queries for the other
//! instances, and responds to queries for the local node. Discovery runs in *rounds*: a round sends
//! a query and collects the responses for one second. As in hashicorp/mdns, responses that arrive
//! outside a round are ignored. Rounds start immediately and back off exponentially to one per
//! minute. [`Mdns::poll_discovered`] returns the addresses of discovered nodes, including existing
//! members, and the caller decides which to join.
//!
//! Contrary to the RFC, but as in Serf, all responses are sent by unicast. A Serf agent joins every
//! instance that it overhears during a round, even an instance of another cluster.
//!
//! Any host on the network can send packets, so all work is bounded. A round sends at most two
//! queries, and responses are rate-limited. Excess packets, instances and records are ignored. Only
//! queries sent to the multicast group get a response.
//!
//! Sources: `cmd/serf/command/agent/mdns.go` in hashicorp/serf, and hashicorp/mdns.

mod message;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use domain::base::iana::Rtype;
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::message::{LocalService, MdnsMessage, Query};
use crate::util::backoff::{Backoff, BackoffPolicy};
use crate::wire::dns::{Name, Record};

use crate::util::log::{debug, warn};

/// The multicast DNS port.
pub const MDNS_PORT: u16 = 5353;
/// The IPv4 multicast group for multicast DNS.
pub const MDNS_GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
/// The IPv6 multicast group for multicast DNS.
pub const MDNS_GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// Steady-state interval between rounds (Serf's `mdnsPollInterval`).
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The interval between rounds doubles (RFC 6762, section 5.2). Each round also gives the caller a
/// chance to retry failed joins.
const ROUND_BACKOFF: BackoffPolicy = BackoffPolicy {
    multiplier: 2.0,
    jitter: 0.1,
};
/// How long responses are accepted after a query (`Timeout` in hashicorp/mdns). Halfway through, a
/// follow-up query requests any missing addresses.
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// The initial interval between rounds, before any backoff.
const ROUND_INTERVAL_MIN: Duration = ROUND_DURATION;
/// Discovered nodes are reported once no new node has been found for this long (Serf's
/// `mdnsQuietInterval`).
const REPORT_DEBOUNCE_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of instances tracked per round.
const INSTANCES_PER_ROUND_MAX: usize = 1024;
/// Maximum number of instances in a round's follow-up query.
const FOLLOW_UP_INSTANCES_MAX: usize = 16;
/// Maximum number of unicast responses per second.
const UNICAST_RESPONSES_PER_SECOND_MAX: u32 = 64;
/// The fixed window over which unicast responses are counted.
const UNICAST_RATE_WINDOW: Duration = Duration::from_secs(1);
/// Maximum packet size, in bytes (RFC 6762, section 17).
const PACKET_BYTES_MAX: usize = 9000;
/// Maximum number of queued outgoing packets.
const QUEUED_TRANSMITS_MAX: usize = 128;

/// An error from starting discovery.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MdnsError {
    /// The cluster name is not valid as a service name.
    #[error(
        "{0:?} is not a valid DNS service name: it must be 1 to 57 bytes long, without empty labels"
    )]
    InvalidServiceName(String),
}

/// The socket on which a packet arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SocketKind {
    /// The socket bound to the multicast group.
    Group,
    /// The socket from which this node sends queries.
    Query,
}

/// The destination of a packet, and the socket to send it from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// To the multicast group, from the query socket.
    MulticastQuery,
    /// By unicast to a querier, from the multicast DNS port.
    Unicast(SocketAddr),
}

/// A packet to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// Where to send the packet, and from which socket.
    pub to: Destination,
    /// The encoded DNS message.
    pub payload: Vec<u8>,
}

/// How much the current round has learned about another node's instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InstanceState {
    /// A response has listed the instance, but not its address.
    Unresolved,
    /// The address is known. Further addresses are ignored in this round.
    Resolved,
}

/// One round of discovery: a query, an optional follow-up query, and the responses collected so
/// far.
#[derive(Debug)]
struct QueryRound {
    /// Responses that arrive after this time are ignored.
    deadline: Instant,
    /// When to query again for instances whose address is still unknown. `None` once that has been
    /// done.
    follow_up_at: Option<Instant>,
    /// The instances seen so far.
    instances: HashMap<Name, InstanceState>,
    /// Discovered addresses that have not been queued for the caller yet.
    unreported_addrs: Vec<SocketAddr>,
    /// The addresses found so far, to skip duplicates.
    seen_addrs: HashSet<SocketAddr>,
    /// When to report `unreported_addrs`. Each newly resolved instance postpones this.
    report_deadline: Option<Instant>,
}

/// A multicast DNS querier and responder for one node.
///
/// The caller owns the sockets and the clock. It passes in packets and timeouts, and then drains
/// [`poll_transmit`](Self::poll_transmit) and [`poll_discovered`](Self::poll_discovered).
#[derive(Debug)]
pub struct Mdns {
    service: LocalService,
    rng: StdRng,
    next_round_at: Instant,
    backoff: Backoff,
    round: Option<QueryRound>,
    /// Start of the current one-second rate limiting window for unicast responses.
    unicast_window_started_at: Instant,
    /// Number of unicast responses sent in the current window.
    unicast_response_count: u32,
    transmits: VecDeque<Transmit>,
    /// Batches of discovered addresses that the caller has not polled yet.
    discovered_batches: VecDeque<Vec<SocketAddr>>,
}

impl Mdns {
    /// Advertises `node` at `addr` as a member of `cluster`, and starts discovering other nodes.
    /// `rng_seed` seeds the jitter of queries.
    ///
    /// # Errors
    /// Returns [`MdnsError::InvalidServiceName`] if `cluster` is not valid as a service name.
    pub fn new(
        now: Instant,
        cluster: &str,
        node: &str,
        addr: SocketAddr,
        rng_seed: [u8; 32],
    ) -> Result<Self, MdnsError> {
        Ok(Self {
            service: LocalService::new(cluster, node, addr)?,
            rng: StdRng::from_seed(rng_seed),
            next_round_at: now,
            backoff: Backoff::new(ROUND_INTERVAL_MIN),
            round: None,
            unicast_window_started_at: now,
            unicast_response_count: 0,
            transmits: VecDeque::new(),
            discovered_batches: VecDeque::new(),
        })
    }

    /// Handles a packet that arrived on `socket`. Oversized and malformed packets are ignored.
    pub fn handle_packet(
        &mut self,
        now: Instant,
        socket: SocketKind,
        from: SocketAddr,
        payload: &[u8],
    ) {
        if payload.len() > PACKET_BYTES_MAX {
            return;
        }
        match message::decode_message(payload) {
            Some(MdnsMessage::Response(records)) => self.handle_response(now, &records),
            Some(MdnsMessage::Query(query)) if socket == SocketKind::Group => {
                self.handle_query(now, from, &query)
            }
            Some(MdnsMessage::Query(_)) => {}
            None => debug!("agent.mdns: {from} sent an invalid packet"),
        }
    }

    /// Responds to a query for the local node's records.
    fn handle_query(&mut self, now: Instant, from: SocketAddr, query: &Query) {
        let records = self.service.requested_records(query);
        if records == 0 || !self.try_admit_unicast_response(now) {
            return;
        }
        // A query from any other port comes from a legacy resolver (RFC 6762, section 6.7).
        let legacy_query = if from.port() == MDNS_PORT {
            None
        } else {
            Some(query)
        };
        let payload = self.service.build_response(records, legacy_query);
        self.queue_transmit(Destination::Unicast(from), payload);
    }

    /// Counts a unicast response against the rate limit, and returns whether the response may be
    /// sent. Logs a warning if the limit is exceeded.
    fn try_admit_unicast_response(&mut self, now: Instant) -> bool {
        if now.saturating_duration_since(self.unicast_window_started_at) >= UNICAST_RATE_WINDOW {
            self.unicast_window_started_at = now;
            self.unicast_response_count = 0;
        }
        if self.unicast_response_count < UNICAST_RESPONSES_PER_SECOND_MAX {
            self.unicast_response_count += 1;
            return true;
        }
        warn!(
            "agent.mdns: More than {UNICAST_RESPONSES_PER_SECOND_MAX} queries per second; ignoring the excess"
        );
        false
    }

    /// Records the instances and addresses in a response, provided that a round is in progress.
    fn handle_response(&mut self, now: Instant, records: &[Record]) {
        let Some(round) = self.round.as_mut().filter(|round| now < round.deadline) else {
            return;
        };
        for (instance, addr) in self.service.extract_instances(records) {
            if round.instances.len() >= INSTANCES_PER_ROUND_MAX
                && !round.instances.contains_key(&instance)
            {
                continue;
            }
            let instance_state = round
                .instances
                .entry(instance)
                .or_insert(InstanceState::Unresolved);
            if let Some(addr) = addr
                && *instance_state == InstanceState::Unresolved
            {
                *instance_state = InstanceState::Resolved;

                // Several instances may share an address, which should be joined only once.
                if round.seen_addrs.insert(addr) {
                    round.unreported_addrs.push(addr);
                }
                round.report_deadline = Some(now + REPORT_DEBOUNCE_DELAY);
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let current_round = self.round.iter();
        let round_deadlines = current_round
            .flat_map(|round| [round.follow_up_at, round.report_deadline])
            .flatten();
        round_deadlines.chain([self.next_round_at]).min()
    }

    /// Performs the timed work that is due: the follow-up query, the report of discovered nodes,
    /// and the next round.
    pub fn handle_timeout(&mut self, now: Instant) {
        if let Some(round) = &mut self.round
            && round.follow_up_at.is_some_and(|deadline| deadline <= now)
        {
            round.follow_up_at = None;
            self.send_follow_up_query();
        }

        // Report discovered nodes after a quiet interval, or at the latest before the next round
        // replaces this one.
        if let Some(round) = &mut self.round
            && let Some(deadline) = round.report_deadline
            && (deadline <= now || self.next_round_at <= now)
        {
            round.report_deadline = None;
            self.discovered_batches
                .push_back(std::mem::take(&mut round.unreported_addrs));
        }

        if self.next_round_at <= now {
            self.start_round(now);
        }
    }

    /// Sends the query that starts a new round, and schedules the next round.
    fn start_round(&mut self, now: Instant) {
        self.queue_transmit(
            Destination::MulticastQuery,
            self.service.build_browse_query(),
        );
        self.round = Some(QueryRound {
            deadline: now + ROUND_DURATION,
            follow_up_at: Some(now + ROUND_DURATION / 2),
            instances: HashMap::new(),
            unreported_addrs: Vec::new(),
            seen_addrs: HashSet::new(),
            report_deadline: None,
        });
        let delay = self
            .backoff
            .next_delay(ROUND_BACKOFF, ROUND_INTERVAL_MAX, &mut self.rng);
        self.next_round_at = now + delay;
    }

    /// Queries for the records of instances that were listed without an address.
    fn send_follow_up_query(&mut self) {
        let Some(round) = &self.round else {
            return;
        };
        let unresolved = round
            .instances
            .iter()
            .filter(|(_, state)| **state == InstanceState::Unresolved);
        let mut unresolved = unresolved
            .map(|(name, _)| name)
            .take(FOLLOW_UP_INSTANCES_MAX)
            .peekable();
        if unresolved.peek().is_some() {
            let payload = message::build_query(unresolved, Rtype::ANY);
            self.queue_transmit(Destination::MulticastQuery, payload);
        }
    }

    /// Queues a packet, unless it is empty or the queue is full.
    fn queue_transmit(&mut self, to: Destination, payload: Vec<u8>) {
        if !payload.is_empty() && self.transmits.len() < QUEUED_TRANSMITS_MAX {
            self.transmits.push_back(Transmit { to, payload });
        }
    }

    /// Returns the next packet to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the next batch of discovered node addresses.
    pub fn poll_discovered(&mut self) -> Option<Vec<SocketAddr>> {
        self.discovered_batches.pop_front()
    }
}
