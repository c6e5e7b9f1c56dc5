//! Turns the results of DNS lookups and seed commands into the next steps of a join attempt.
//!
//! The output of a command may repeat a credential. It is quoted only in the log, because the
//! read-only token can read the failures of an attempt.

use std::fmt::Display;
use std::net::IpAddr;

use rand::seq::SliceRandom;

use super::{JoinAttempt, JoinStep, JoinTable};
use crate::cluster::gossip::context::GossipContext;
use crate::cluster::gossip::membership::state::Membership;
use crate::model::{AddressSource, JoinAddress, JoinTarget, ResolveError};
use crate::util::address::HostPort;
use crate::util::log::warn;

/// Maximum number of addresses that are used from the SRV records or the command of one target. A
/// longer list is sampled, so that a retry can reach the others.
const ADDRESSES_PER_TARGET_MAX: usize = 1024;
/// Maximum number of characters of an invalid address from a command that are quoted in the log.
const QUOTED_CHARS_MAX: usize = 64;

impl JoinTable {
    /// Handles the result of a hostname lookup.
    pub(crate) fn handle_resolved(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
        resolved: Result<Vec<IpAddr>, ResolveError>,
    ) {
        let attempt = self.running_attempts.get(&attempt_id);
        let steps = match (resolved, attempt.map(|attempt| &attempt.step)) {
            (Ok(ips), Some(JoinStep::Expand(AddressSource::Host(address)))) => {
                Ok(JoinStep::dial_all(ips, address.port))
            }
            (Ok(_), _) => Ok(Vec::new()),
            (Err(error), _) => Err(error),
        };
        self.finish_lookup(cx, members, attempt_id, steps);
    }

    /// Handles the result of an SRV lookup.
    pub(crate) fn handle_srv_resolved(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
        resolved: Result<Vec<HostPort>, ResolveError>,
    ) {
        let steps = resolved.map(|targets| {
            let to_address = |HostPort { host, port }| JoinAddress {
                name: None,
                host,
                port,
            };
            self.plan_steps(cx, targets.into_iter().map(to_address).collect())
        });
        self.finish_lookup(cx, members, attempt_id, steps);
    }

    /// Handles the standard output of a seed's command, or its failure. Invalid addresses are
    /// skipped and reported.
    pub(crate) fn handle_command_output(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
        output: Result<&str, &dyn Display>,
    ) {
        let mut addresses = Vec::new();
        let mut first_invalid_word = None;
        for word in words_outside_comments(output.unwrap_or_default()) {
            match JoinAddress::parse(word, members.default_port) {
                Ok(address) => addresses.push(address),
                Err(_) => first_invalid_word = first_invalid_word.or(Some(word)),
            }
        }
        if let Err(error) = output {
            self.record_failure(attempt_id, error);
        } else if let Some(word) = first_invalid_word {
            warn!(
                "memberlist: A seed command printed \"{word:.QUOTED_CHARS_MAX$}\", which is not an address"
            );
            self.record_failure(
                attempt_id,
                &"the command printed an invalid address; see the log",
            );
        } else if addresses.is_empty() {
            self.record_failure(attempt_id, &"the command printed no addresses");
        }
        let steps = self.plan_steps(cx, addresses);
        self.continue_attempt(attempt_id, steps);
        self.resume(cx, members);
    }

    /// Returns the steps that join a list of addresses, or a random sample if the list is too long.
    fn plan_steps(&self, cx: &mut GossipContext, mut addresses: Vec<JoinAddress>) -> Vec<JoinStep> {
        let count_max = self.remaining_capacity(cx).min(ADDRESSES_PER_TARGET_MAX);
        if addresses.len() > count_max {
            let count = addresses.len();
            warn!("memberlist: Trying a random {count_max} of {count} seed addresses");
            addresses.shuffle(&mut cx.rng);
            addresses.truncate(count_max);
        }
        let sources = addresses.into_iter().map(AddressSource::Host);
        sources.flat_map(JoinStep::for_source).collect()
    }

    /// Handles the timer of a DNS lookup.
    pub(crate) fn handle_lookup_timeout(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
    ) {
        self.finish_lookup(cx, members, attempt_id, Err(ResolveError::TimedOut));
    }

    /// Frees the slot of a lookup, and continues the attempt that waits for it, if any.
    fn finish_lookup(
        &mut self,
        cx: &mut GossipContext,
        members: &Membership,
        attempt_id: u64,
        resolved: Result<Vec<JoinStep>, ResolveError>,
    ) {
        if let Some((_, timer)) = self.lookups.remove(&attempt_id) {
            cx.timers.cancel(timer);
            let attempt = self.running_attempts.get(&attempt_id);
            if let Some(join) = attempt.and_then(|attempt| self.joins.get_mut(&attempt.join_id)) {
                join.is_resolving = false;
            }
            if let Err(error) = &resolved {
                self.record_lookup_failure(attempt_id, error);
            }
            self.continue_attempt(attempt_id, resolved.unwrap_or_default());
        }
        self.resume(cx, members);
    }

    /// Records that a lookup has failed. Any word that a command prints may pass for a hostname.
    fn record_lookup_failure(&mut self, attempt_id: u64, error: &ResolveError) {
        if let Some(attempt) = self.running_attempts.get(&attempt_id)
            && let JoinTarget::Command(command) = &attempt.target
        {
            warn!("memberlist: Failed to resolve a name from {command}: {error}");
            self.record_failure(
                attempt_id,
                &"the command printed a name that does not resolve; see the log",
            );
        } else {
            self.record_failure(attempt_id, error);
        }
    }

    /// Continues an attempt whose addresses have arrived. The attempt dials the first IP address
    /// itself, and each other step becomes a new attempt.
    fn continue_attempt(&mut self, attempt_id: u64, steps: Vec<JoinStep>) {
        let Some(attempt) = self.running_attempts.get_mut(&attempt_id) else {
            return;
        };
        let (lookups, dials): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(JoinStep::is_dns_lookup);
        let mut dials = dials.into_iter();
        attempt.step = dials.next().unwrap_or(JoinStep::Finish);
        if let Some(join) = self.joins.get_mut(&attempt.join_id) {
            let new_attempt = |step| {
                JoinAttempt::new(
                    attempt.join_id,
                    attempt.target_index,
                    attempt.target.clone(),
                    step,
                )
            };
            for step in dials.rev() {
                join.pending_attempts.push_front(new_attempt(step));
            }
            join.pending_attempts
                .extend(lookups.into_iter().map(new_attempt));
        }
        self.ready_attempts.push_back(attempt_id);
    }
}

/// Splits the output of a seed's command, which may be a list that a person maintains. Each file
/// that the command prints can begin with a byte order mark.
fn words_outside_comments(output: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for line in output.split(['\n', '\r']) {
        for word in line.split_whitespace() {
            let word = word.trim_start_matches('\u{feff}');
            if word.starts_with(['#', ';']) || word.starts_with("//") {
                break;
            }
            // In `NAME/ADDRESS`, the name can have any character.
            let address_start = word.find('/').unwrap_or(0);
            let mut marks = word.match_indices('#').map(|(offset, _)| offset);
            if let Some(comment_start) = marks.find(|offset| *offset > address_start) {
                words.extend(word.get(..comment_start));
                break;
            }
            if !word.is_empty() {
                words.push(word);
            }
        }
    }
    words
}
