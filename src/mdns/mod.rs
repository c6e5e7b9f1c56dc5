//! Sans-I/O node discovery using multicast DNS (RFC 6762) and DNS-SD (RFC 6763).
//!
//! [`Mdns`] queries for other instances of its cluster's service, and responds to queries for the local node. It queries at
//! startup and then with exponential backoff, up to once per minute. As in hashicorp/mdns, only responses that arrive during a
//! query round are accepted. [`Mdns::poll_found`] returns the addresses of discovered nodes, including existing members, and the
//! caller decides which to join.
//!
//! Any host on the network can send packets, so all work is bounded. A round sends at most two queries. Unicast responses are
//! rate-limited, and multicast responses are limited to one per second. Excess packets, instances and records are ignored. Only
//! queries sent to the multicast group get a response, so hosts outside the local network cannot make this node send anything.
//!
//! Sources: `cmd/serf/command/agent/mdns.go` in hashicorp/serf, and hashicorp/mdns.

mod message;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use domain::base::iana::Rtype;
use log::{debug, warn};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::message::{Asked, Packet, Query, Records, Service};
use crate::util::backoff::{Backoff, BackoffPolicy};
use crate::wire::dns::{Name, Record};

/// The multicast DNS port.
pub const PORT: u16 = 5353;
/// The IPv4 multicast group for multicast DNS.
pub const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
/// The IPv6 multicast group for multicast DNS.
pub const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
/// Steady-state interval between rounds (Serf's `mdnsPollInterval`).
const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The time between rounds doubles (RFC 6762, 5.2). Each round also retries the joins that failed.
const BACKOFF: BackoffPolicy = BackoffPolicy {
    multiplier: 2.0,
    jitter: 0.1,
};
/// How long responses are accepted after a query (`Timeout` in hashicorp/mdns). Halfway through, a follow-up query requests any
/// missing addresses. This is also the initial interval between rounds, which doubles after each round.
const ROUND: Duration = Duration::from_secs(1);
/// Discovered nodes are reported once no new node has been found for this long (Serf's `mdnsQuietInterval`).
const QUIET: Duration = Duration::from_millis(100);
/// Maximum number of instances tracked per round.
const INSTANCES_MAX: usize = 1024;
/// Maximum number of instances in a round's follow-up query.
const ASKED_MAX: usize = 16;
/// Maximum number of unicast responses per second.
const ANSWERS_PER_SECOND: u32 = 64;
/// Minimum interval between multicast responses (RFC 6762, section 6).
const MULTICAST_RESPONSE_INTERVAL: Duration = Duration::from_secs(1);
/// Range of the random delay before a multicast response, in milliseconds. The delay avoids collisions between responders (RFC
/// 6762, section 6).
const MULTICAST_RESPONSE_DELAY_MS: std::ops::Range<u64> = 20..120;
/// Maximum packet size, in bytes (RFC 6762, section 17).
const PACKET_BYTES_MAX: usize = 9000;
/// Maximum number of queued outgoing packets.
const TRANSMITS_MAX: usize = 128;

/// An error from starting discovery.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MdnsError {
    /// The cluster name is not valid as a service name.
    #[error(
        "{0:?} is not a valid DNS service name: it must be 1 to 57 bytes long, without empty labels"
    )]
    Name(String),
}

/// Checks whether a cluster name can be used for discovery.
///
/// # Errors
/// Returns [`MdnsError::Name`] if the name is not valid as a service name.
pub fn check_name(cluster: &str) -> Result<(), MdnsError> {
    message::service_name(cluster).map(drop)
}

/// The socket on which a packet arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Via {
    /// The socket bound to the multicast group.
    Group,
    /// The socket from which this node sends queries.
    Own,
}

/// The destination of a packet, and the socket to send it from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Destination {
    /// To the multicast group, from the query socket.
    Ask,
    /// To the multicast group, from the multicast DNS port.
    Group,
    /// By unicast to a querier, from the multicast DNS port.
    One(SocketAddr),
}

/// A packet to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The destination.
    pub to: Destination,
    /// The packet.
    pub payload: Vec<u8>,
}

/// The state of a query round.
#[derive(Debug)]
struct Round {
    until: Instant,
    ask_again: Option<Instant>,
    /// The instances seen so far, and whether each instance's address is known.
    instances: HashMap<Name, bool>,
    found: Vec<SocketAddr>,
    /// The addresses found so far, to skip duplicates.
    places: HashSet<SocketAddr>,
    quiet: Option<Instant>,
}

/// A delayed multicast response.
#[derive(Debug, Default)]
struct Pending {
    records: Records,
    due: Option<Instant>,
    sent: Option<Instant>,
}

/// A multicast DNS querier and responder for one node.
#[derive(Debug)]
pub struct Mdns {
    service: Service,
    rng: StdRng,
    next_round: Instant,
    backoff: Backoff,
    round: Option<Round>,
    everybody: Pending,
    /// Start of the current rate limiting window. `answers` counts the unicast responses within the window.
    second: Instant,
    answers: u32,
    transmits: VecDeque<Transmit>,
    found: VecDeque<Vec<SocketAddr>>,
}

impl Mdns {
    /// Advertises `node` at `addr` as a member of `cluster`, and starts discovering other nodes.
    ///
    /// # Errors
    /// Returns [`MdnsError::Name`] if `cluster` is not valid as a service name.
    pub fn new(
        now: Instant,
        cluster: &str,
        node: &str,
        addr: SocketAddr,
        seed: [u8; 32],
    ) -> Result<Self, MdnsError> {
        Ok(Self {
            service: Service::new(cluster, node, addr)?,
            rng: StdRng::from_seed(seed),
            next_round: now,
            backoff: Backoff::new(ROUND),
            round: None,
            everybody: Pending::default(),
            second: now,
            answers: 0,
            transmits: VecDeque::new(),
            found: VecDeque::new(),
        })
    }

    /// Handles a received packet.
    pub fn handle_packet(&mut self, now: Instant, via: Via, from: SocketAddr, payload: &[u8]) {
        if payload.len() > PACKET_BYTES_MAX {
            return;
        }
        match message::parse(payload) {
            Some(Packet::Response(records)) => self.handle_response(now, &records),
            Some(Packet::Query(query)) if via == Via::Group => self.handle_query(now, from, &query),
            Some(Packet::Query(_)) => {}
            None => debug!("agent.mdns: {from} sent an invalid packet"),
        }
    }

    fn handle_query(&mut self, now: Instant, from: SocketAddr, query: &Query) {
        let Asked {
            mut alone,
            mut everybody,
        } = self.service.asked(query);
        let legacy = from.port() != PORT;
        if legacy {
            alone |= std::mem::take(&mut everybody);
        }
        if alone != 0 && self.may_answer(now) {
            let payload = self.service.answer(alone, legacy.then_some(query));
            self.send(Destination::One(from), payload);
        }
        if everybody != 0 {
            self.everybody.records |= everybody;
            let delay = Duration::from_millis(self.rng.random_range(MULTICAST_RESPONSE_DELAY_MS));
            let earliest = self
                .everybody
                .sent
                .map(|sent| sent + MULTICAST_RESPONSE_INTERVAL);
            let due = earliest.map_or(now + delay, |earliest| earliest.max(now + delay));
            self.everybody.due.get_or_insert(due);
        }
    }

    /// Applies the rate limit to a unicast response. Returns whether the response may be sent.
    fn may_answer(&mut self, now: Instant) -> bool {
        if now.saturating_duration_since(self.second) >= Duration::from_secs(1) {
            (self.second, self.answers) = (now, 0);
        }
        if self.answers < ANSWERS_PER_SECOND {
            self.answers += 1;
            return true;
        }
        warn!("agent.mdns: More than {ANSWERS_PER_SECOND} queries per second; ignoring the excess");
        false
    }

    fn handle_response(&mut self, now: Instant, response: &[Record]) {
        let Some(round) = self.round.as_mut().filter(|round| now < round.until) else {
            return;
        };
        for (instance, addr) in self.service.hear(response) {
            if round.instances.len() >= INSTANCES_MAX && !round.instances.contains_key(&instance) {
                continue;
            }
            let is_found = round.instances.entry(instance).or_default();
            if let Some(addr) = addr
                && !std::mem::replace(is_found, true)
            {
                // Several instances may share an address, which should be joined only once.
                if round.places.insert(addr) {
                    round.found.push(addr);
                }
                round.quiet = Some(now + QUIET);
            }
        }
    }

    /// When to call [`handle_timeout`](Self::handle_timeout).
    pub fn poll_timeout(&self) -> Option<Instant> {
        let round = self.round.iter();
        let round = round
            .flat_map(|round| [round.ask_again, round.quiet])
            .flatten();
        round
            .chain(self.everybody.due)
            .chain([self.next_round])
            .min()
    }

    /// Fires the timers that are due.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.everybody.due.is_some_and(|due| due <= now) {
            let records = std::mem::take(&mut self.everybody.records);
            (self.everybody.due, self.everybody.sent) = (None, Some(now));
            self.send(Destination::Group, self.service.answer(records, None));
        }
        let round = self.round.as_mut();
        if let Some(round) = round.filter(|round| round.ask_again.is_some_and(|at| at <= now)) {
            round.ask_again = None;
            self.ask_again();
        }
        // Report discovered nodes before the next round starts, even if more keep arriving.
        let next = self.next_round;
        let is_quiet = |at: Instant| at <= now || next <= now;
        let round = self.round.as_mut();
        if let Some(round) = round.filter(|round| round.quiet.is_some_and(is_quiet)) {
            round.quiet = None;
            self.found.push_back(std::mem::take(&mut round.found));
        }
        if self.next_round <= now {
            self.begin_round(now);
        }
    }

    fn begin_round(&mut self, now: Instant) {
        self.send(Destination::Ask, self.service.question());
        self.round = Some(Round {
            until: now + ROUND,
            ask_again: Some(now + ROUND / 2),
            instances: HashMap::new(),
            found: Vec::new(),
            places: HashSet::new(),
            quiet: None,
        });
        self.next_round = now
            + self
                .backoff
                .next_delay(BACKOFF, POLL_INTERVAL, &mut self.rng);
    }

    fn ask_again(&mut self) {
        let Some(round) = &self.round else {
            return;
        };
        let unknown = round.instances.iter().filter(|(_, found)| !**found);
        let mut unknown = unknown.map(|(name, _)| name).take(ASKED_MAX).peekable();
        if unknown.peek().is_some() {
            let payload = message::questions(unknown, Rtype::ANY);
            self.send(Destination::Ask, payload);
        }
    }

    fn send(&mut self, to: Destination, payload: Vec<u8>) {
        if !payload.is_empty() && self.transmits.len() < TRANSMITS_MAX {
            self.transmits.push_back(Transmit { to, payload });
        }
    }

    /// Whether [`poll_transmit`](Self::poll_transmit) or [`poll_found`](Self::poll_found) would return something.
    pub fn is_pending(&self) -> bool {
        !self.transmits.is_empty() || !self.found.is_empty()
    }

    /// Returns the next packet to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the next batch of discovered node addresses.
    pub fn poll_found(&mut self) -> Option<Vec<SocketAddr>> {
        self.found.pop_front()
    }
}
