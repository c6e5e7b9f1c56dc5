//! Hosts of another cluster whose members take this node for the one that had its address before.
//!
//! Until they notice, they send it their news, which this node must not tell as its own cluster's. A ping with the name of
//! another node is the first sign of that, and no proof: any machine can record pings and send them again. So a ping changes nothing
//! by itself. This node asks its sender over a stream which nodes it knows. Only if that one knows another cluster, its members' hosts are
//! strangers for a while.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// How long others of that cluster may still send their news here: until they have noticed that the former owner of the address
/// is gone.
const STRANGE_FOR: Duration = Duration::from_secs(30);
/// Least time between two questions.
const ASKED_EVERY: Duration = Duration::from_secs(5);
/// Most hosts that are kept.
pub(crate) const HOSTS_MAX: usize = 16 * 1024;

/// The hosts of another cluster.
#[derive(Debug, Default)]
pub(crate) struct Strangers {
    hosts: HashSet<IpAddr>,
    until: Option<Instant>,
    asked: Option<Instant>,
}

impl Strangers {
    /// Whether to ask the sender of a ping for another node now.
    pub(crate) fn ask(&mut self, now: Instant) -> bool {
        let asks = self.asked.is_none_or(|asked| asked + ASKED_EVERY <= now);
        if asks {
            self.asked = Some(now);
        }
        asks
    }

    /// Handles the answer of a node of another cluster: the hosts that it knows.
    pub(crate) fn handle_hosts(&mut self, now: Instant, hosts: HashSet<IpAddr>) {
        self.forget_old(now);
        let room = HOSTS_MAX.saturating_sub(self.hosts.len());
        self.hosts.extend(hosts.into_iter().take(room));
        self.until = Some(now + STRANGE_FOR);
    }

    /// Whether another cluster has a member at this address.
    pub(crate) fn has(&mut self, now: Instant, host: IpAddr) -> bool {
        self.forget_old(now);
        self.hosts.contains(&host)
    }

    fn forget_old(&mut self, now: Instant) {
        if self.until.take_if(|until| *until < now).is_some() {
            self.hosts = HashSet::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hosts_in_an_answer_are_strange_and_not_for_long() {
        let now = Instant::now();
        let [one, other] = [1, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let mut strangers = Strangers::default();
        assert!(strangers.ask(now) && !strangers.ask(now));
        assert!(!strangers.has(now, one));
        strangers.handle_hosts(now, HashSet::from([one]));
        assert!(strangers.has(now + STRANGE_FOR, one));
        assert!(!strangers.has(now, other));
        assert!(!strangers.has(now + STRANGE_FOR + ASKED_EVERY, one));
        assert!(strangers.ask(now + ASKED_EVERY));
    }
}
