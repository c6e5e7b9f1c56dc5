//! Tells nodes that have joined by this one who came after them.
//!
//! Where hundreds start together, most join the same node. Each gets the list of those before it, and gossip misses some of the others.
//! If only random nodes compared their lists then, a thousand would need half a minute until all know all. But the node by which they
//! have joined knows them at once. So when no more come, it compares its state with each of them, a few at a time.
//!
//! Anybody can join and name any address, so a node is told only at the host from which it came. Nor can a host take the room of others,
//! or their names.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::gossip::anti_entropy::flood::FLOOD_NEWS;
use crate::model::NodeName;

/// No more nodes come if none has for so long.
const QUIET: Duration = Duration::from_secs(1);
/// Those that came before such a pause know the others.
const APART: Duration = Duration::from_secs(60);
/// Most nodes that are told at once.
const TOLD_AT_ONCE: usize = 4;
/// Most bytes for the nodes that are told at all: some 16,000 with usual names. The others compare their states with these, which
/// takes minutes.
const BYTES_MAX: usize = 1536 * 1024;
/// Approximate size of a node in the list, without its name, in bytes.
const JOINER_BYTES: usize = 80;
/// After all were told, they are not told again for this multiple of the time that it took, up to [`APART`]: nodes may come for hours.
const REST: u32 = 3;

/// The nodes that have joined by this one, and which of them are told.
#[derive(Debug, Default)]
pub(crate) struct Joiners {
    all: Vec<(NodeName, SocketAddr)>,
    /// How many of them were told since the last one came.
    told: usize,
    /// Those that are told now.
    open: Vec<NodeName>,
    latest: Option<Instant>,
    /// When the first or the next ones are told.
    due: Option<Instant>,
    /// When the first of them was told.
    begun: Option<Instant>,
    /// Nobody is told before this.
    not_before: Option<Instant>,
}

impl Joiners {
    /// Handles that a node has joined by this one from the host `from`, and says that it is at this address.
    pub(crate) fn add(
        &mut self,
        now: Instant,
        (name, at): (NodeName, SocketAddr),
        from: SocketAddr,
    ) {
        let is_local = at.ip().is_loopback() && from.ip().is_loopback();
        if at.ip() != from.ip() && !is_local {
            return;
        }
        let is_telling = self.due.is_some() || !self.open.is_empty();
        if !is_telling && self.latest.is_some_and(|latest| latest + APART <= now) {
            self.all.clear();
        }
        // Those that were not told yet come first, or a node that comes now and then would keep them waiting for ever.
        let told = self.told.min(self.all.len());
        self.all.rotate_left(told);
        self.all
            .retain(|(known, of)| *known != name || of.ip() != at.ip());
        self.all.push((name, at));
        self.make_room();
        self.latest = Some(now);
        (self.told, self.begun) = (0, None);
        if self.all.len() >= FLOOD_NEWS {
            let quiet = now + QUIET;
            let due = self.not_before.map_or(quiet, |rest| rest.max(quiet));
            self.due = Some(due);
        }
    }

    /// If the list is too large, removes the latest nodes of the host that takes most of it. No other host loses a node.
    fn make_room(&mut self) {
        let bytes = |name: &NodeName| JOINER_BYTES + name.len();
        let held: usize = self.all.iter().map(|(name, _)| bytes(name)).sum();
        let Some(excess) = held.checked_sub(BYTES_MAX) else {
            return;
        };
        let mut hosts: HashMap<IpAddr, usize> = HashMap::new();
        for (name, at) in &self.all {
            *hosts.entry(at.ip()).or_default() += bytes(name);
        }
        let largest = hosts.into_iter().map(|(host, bytes)| (bytes, host)).max();
        let Some((of_host, host)) = largest else {
            return;
        };
        let (room, mut seen) = (of_host.saturating_sub(excess), 0);
        self.all.retain(|(name, at)| {
            if at.ip() != host {
                return true;
            }
            seen += bytes(name);
            seen <= room
        });
    }

    /// When to call [`next`](Self::next).
    pub(crate) const fn poll_timeout(&self) -> Option<Instant> {
        self.due
    }

    /// Returns the next node to compare states with, if one is due. Call it until there is none.
    pub(crate) fn next(&mut self, now: Instant) -> Option<(NodeName, SocketAddr)> {
        self.due.filter(|due| *due <= now)?;
        let next = self.all.get(self.told);
        let Some((name, at)) = next.filter(|_| self.open.len() < TOLD_AT_ONCE) else {
            self.due = None;
            return None;
        };
        self.begun.get_or_insert(now);
        self.told += 1;
        self.open.push(name.clone());
        Some((name.clone(), *at))
    }

    /// Handles that this node has compared its state with that of another one, or that this has failed.
    pub(crate) fn handle_compared(&mut self, now: Instant, name: &NodeName) {
        let Some(place) = self.open.iter().position(|open| open == name) else {
            return;
        };
        self.open.swap_remove(place);
        if let Some(begun) = self.begun {
            self.due = Some(now);
            self.not_before = Some(now + APART.min((now - begun) * REST));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addr(last: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, last], 7946))
    }

    /// So many nodes join in a row.
    fn joined(now: Instant, count: u8) -> Joiners {
        let mut joiners = Joiners::default();
        for last in 0..count {
            joiners.add(now, (format!("n{last}").into(), addr(last)), addr(last));
        }
        joiners
    }

    fn told(joiners: &mut Joiners, now: Instant) -> Vec<String> {
        let next = std::iter::from_fn(|| joiners.next(now));
        next.map(|(name, _)| name.to_string()).collect()
    }

    #[test]
    fn once_no_more_come_a_few_are_told_at_a_time() {
        let now = Instant::now();
        let mut joiners = joined(now, 9);
        assert!(told(&mut joiners, now).is_empty());
        let now = now + QUIET;
        assert_eq!(joiners.poll_timeout(), Some(now));
        assert_eq!(told(&mut joiners, now), ["n0", "n1", "n2", "n3"]);
        assert_eq!(joiners.poll_timeout(), None);
        joiners.handle_compared(now, &"n2".into());
        assert_eq!(told(&mut joiners, now), ["n4"]);
        // Those that were told know nothing of this one, but the others know less.
        joiners.add(now, ("n9".into(), addr(9)), addr(9));
        joiners.handle_compared(now, &"n1".into());
        assert!(told(&mut joiners, now).is_empty());
        assert_eq!(told(&mut joiners, now + QUIET), ["n5"]);
    }

    #[test]
    fn all_are_told_once_and_then_there_is_a_pause() {
        let start = Instant::now();
        let mut joiners = joined(start, 100);
        let (mut now, mut count) = (start + QUIET, 0);
        loop {
            let names = told(&mut joiners, now);
            if names.is_empty() && joiners.open.is_empty() {
                break;
            }
            count += names.len();
            now += Duration::from_millis(100);
            for name in std::mem::take(&mut joiners.open) {
                joiners.open.push(name.clone());
                joiners.handle_compared(now, &name);
            }
        }
        assert_eq!(count, 100);
        let took = now - (start + QUIET);
        joiners.add(now, ("late".into(), addr(200)), addr(200));
        assert_eq!(joiners.poll_timeout(), Some(now + took * REST));
    }

    #[test]
    fn a_late_node_leaves_nobody_untold() {
        let now = Instant::now();
        let mut joiners = joined(now, 20);
        let first = told(&mut joiners, now + QUIET);
        let now = now + 2 * APART;
        joiners.add(now, ("late".into(), addr(200)), addr(200));
        for name in first {
            joiners.handle_compared(now, &name.into());
        }
        assert_eq!(told(&mut joiners, now + QUIET), ["n4", "n5", "n6", "n7"]);
    }

    #[test]
    fn thousands_are_told() {
        let now = Instant::now();
        let mut joiners = Joiners::default();
        for number in 0..3000 {
            joiners.add(now, (format!("n{number}").into(), addr(1)), addr(1));
        }
        let mut count = 0;
        while let Some((name, _)) = joiners.next(now + QUIET) {
            joiners.handle_compared(now + QUIET, &name);
            count += 1;
        }
        assert_eq!(count, 3000);
    }

    #[test]
    fn few_hear_of_each_other_by_gossip_and_nobody_is_told_at_the_address_of_another() {
        let now = Instant::now();
        let mut joiners = joined(now, FLOOD_NEWS as u8 - 1);
        assert_eq!(joiners.poll_timeout(), None);
        joiners.add(now, ("x".into(), addr(8)), addr(9));
        assert_eq!(joiners.poll_timeout(), None);
        joiners.add(now, ("n8".into(), addr(8)), addr(8));
        assert!(joiners.poll_timeout().is_some());
    }

    #[test]
    fn a_host_takes_neither_the_room_nor_the_names_of_others() {
        let now = Instant::now();
        let mut joiners = joined(now, 9);
        const NAME_BYTES: usize = 1400;
        let fit = BYTES_MAX / (JOINER_BYTES + NAME_BYTES);
        for number in 0..2 * fit {
            let name = format!("{number:x<NAME_BYTES$}");
            joiners.add(now, (name.into(), addr(100)), addr(100));
        }
        joiners.add(now, ("n9".into(), addr(9)), addr(9));
        joiners.add(now, ("n5".into(), addr(100)), addr(100));
        assert!((fit..fit + 12).contains(&joiners.all.len()));
        let mut told = Vec::new();
        while let Some((name, at)) = joiners.next(now + QUIET) {
            joiners.handle_compared(now, &name);
            told.push((name.to_string(), at));
        }
        for last in 0..10 {
            assert!(told.contains(&(format!("n{last}"), addr(last))), "n{last}");
        }
    }
}
