//! Builds the timeline of evidence for `why`. Matching observations from several members are merged into one line.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use jiff::ZonedDateTime;
use serde::Serialize;

use crate::gossip::diagnostics::journal::{AckPath, DegradedProbe, Observation, TcpOutcome};
use crate::util::sort;
use crate::why::facts::SAME_TIME;
use crate::why::messages::{NAMES_MAX, list};
use crate::why::{NodeReport, Record};

/// Maximum number of timeline entries.
const EVENTS_MAX: usize = 40;
/// Resolution of the timeline, in milliseconds. Within this interval, entries are ordered by rank.
const MOMENT: u32 = 200;

/// A timeline entry.
#[derive(Debug, Serialize)]
pub(super) struct Event {
    pub(super) time: String,
    seconds_ago: u32,
    pub(super) text: String,
}

/// Formats the time `age` milliseconds ago, including the date if it is not today.
pub(super) fn time(now: &ZonedDateTime, age: u32) -> String {
    let at = now - Duration::from_millis(age.into());
    let format = if at.date() == now.date() {
        "%H:%M:%S"
    } else {
        "%Y-%m-%d %H:%M:%S"
    };
    at.strftime(format).to_string()
}

/// An observation by one or more members.
#[derive(Default)]
struct Seen {
    /// The observers. Empty if the subject is the diagnosed node itself.
    who: BTreeSet<String>,
    what: String,
    /// The members asked to probe indirectly.
    relays: BTreeSet<String>,
    /// The rest of the sentence, after the relays.
    then: String,
    /// Orders simultaneous observations so that causes precede effects.
    rank: u8,
    first: u32,
    last: u32,
    count: u32,
}

impl Seen {
    fn new(from: &str, remark: &Record) -> Self {
        let mut seen = Self {
            first: remark.first,
            last: remark.last,
            count: remark.count,
            ..words(from, &remark.note)
        };
        if let Observation::DegradedProbe(probe) = &remark.note
            && probe.answer == AckPath::None
        {
            seen.relays = probe.relays.iter().map(|relay| relay.to_string()).collect();
        }
        seen
    }

    /// Merges `other` into this observation if both describe the same occurrence. Returns whether it did.
    fn absorb(&mut self, other: &Self) -> bool {
        let is_same = self.what == other.what
            && self.then == other.then
            && self.who.is_empty() == other.who.is_empty()
            && self.first.abs_diff(other.first) <= SAME_TIME;
        if is_same {
            self.who.extend(other.who.iter().cloned());
            self.relays.extend(other.relays.iter().cloned());
            self.first = self.first.max(other.first);
            self.last = self.last.min(other.last);
            self.count = self.count.max(other.count);
        }
        is_same
    }

    fn text(&self, now: &ZonedDateTime) -> String {
        let names =
            |names: &mut dyn Iterator<Item = &String>| -> Vec<String> { names.cloned().collect() };
        let mut text = self.what.clone();
        if !self.who.is_empty() {
            let who = names(&mut self.who.iter());
            text = format!("{} {text}", list(&who, NAMES_MAX));
        }
        if !self.relays.is_empty() {
            let relays = names(&mut self.relays.difference(&self.who));
            let relays = if relays.is_empty() {
                "each other".to_owned()
            } else {
                list(&relays, NAMES_MAX)
            };
            text.push_str(&format!(
                ", no response to indirect probes through {relays}"
            ));
        }
        text.push_str(&self.then);
        if self.count > 1 {
            let (count, until) = (self.count, time(now, self.last));
            text.push_str(&format!(" ({count} times until {until})"));
        }
        text
    }
}

/// Returns the timeline, oldest entry first.
pub(super) fn evidence(accounts: &[NodeReport], now: &ZonedDateTime) -> Vec<Event> {
    let mut all: Vec<Seen> = Vec::new();
    for account in accounts {
        for remark in &account.remarks {
            let seen = Seen::new(&account.from, remark);
            if !all.iter_mut().any(|known| known.absorb(&seen)) {
                all.push(seen);
            }
        }
    }
    sort::by_key(&mut all, |seen| (Reverse(seen.first / MOMENT), seen.rank));
    // Keep the most recent entries.
    let events = all.iter().skip(all.len().saturating_sub(EVENTS_MAX));
    let events = events.map(|seen| Event {
        time: time(now, seen.first),
        seconds_ago: seen.first / 1000,
        text: seen.text(now),
    });
    events.collect()
}

/// Describes a note from the journal of member `from`.
fn words(from: &str, note: &Observation) -> Seen {
    let by = |who: &str, rank, what: &str| Seen {
        who: BTreeSet::from([who.to_owned()]),
        what: what.to_owned(),
        rank,
        ..Seen::default()
    };
    let itself = |rank, what: String| Seen {
        what,
        rank,
        ..Seen::default()
    };
    match note {
        Observation::Stalled(millis) => {
            let seconds = f64::from(*millis) / 1000.0;
            by(from, 0, &format!("stalled for {seconds:.1} s"))
        }
        Observation::DegradedProbe(probe) => Seen {
            then: match probe.answer {
                AckPath::None if probe.tcp != TcpOutcome::NotAttempted => {
                    format!(", {}", over_tcp(probe.tcp))
                }
                _ => String::new(),
            },
            ..by(from, 1, probed(probe))
        },
        Observation::DirectAck(_) => by(from, 1, "probed the node: direct probes work again"),
        Observation::PushPullFailed(tcp) => by(
            from,
            1,
            &format!("attempted a push/pull sync: {}", over_tcp(*tcp)),
        ),
        Observation::PingFrom(ip) => by(
            from,
            1,
            &format!("received pings from the node, sent from {ip}"),
        ),
        Observation::MisdirectedPing => by(
            from,
            1,
            "received pings addressed to the node, so both use the same address",
        ),
        Observation::NameConflict(both) => itself(
            1,
            format!(
                "agents at {} and {} claimed the node's name",
                both.0, both.1
            ),
        ),
        Observation::Suspected(by_whom, _) => by(by_whom, 2, "marked the node as suspect"),
        Observation::Isolated(is_heard) => {
            let what = if *is_heard {
                "received pings, but no responses from any member"
            } else {
                "received no responses from any member"
            };
            by(from, 1, what)
        }
        Observation::Refuted => itself(3, "the node refuted the suspicion".to_owned()),
        Observation::AddressChanged(both) => itself(
            3,
            format!("the node's address changed from {} to {}", both.0, both.1),
        ),
        Observation::Failed(Some(by_whom)) => by(by_whom, 4, "declared the node failed"),
        Observation::Failed(None) => itself(4, "the node failed".to_owned()),
        Observation::Left => itself(4, "the node left".to_owned()),
        Observation::RemovedLocally => by(from, 4, "ran force-leave for the node"),
        Observation::Removed => itself(5, "the node was removed".to_owned()),
        Observation::JoinIntent(_) => itself(6, "the node announced that it had joined".to_owned()),
        Observation::Recovered => itself(6, "the node recovered".to_owned()),
    }
}

const fn probed(probe: &DegradedProbe) -> &'static str {
    match probe.answer {
        _ if probe.packet_bytes == 0 => "probed the node: the packet could not be sent",
        AckPath::None => "probed the node: no direct response",
        AckPath::Late => "probed the node: late response",
        AckPath::Relayed => "probed the node: response to an indirect probe only",
        AckPath::Tcp => "probed the node: response over TCP only",
    }
}

const fn over_tcp(tcp: TcpOutcome) -> &'static str {
    match tcp {
        TcpOutcome::NotAttempted => "TCP not attempted",
        TcpOutcome::Acked => "response over TCP",
        TcpOutcome::Refused => "TCP connection refused",
        TcpOutcome::ConnectFailed => "TCP connection failed",
        TcpOutcome::NoResponse => "TCP connected but no response",
        TcpOutcome::Closed => "TCP connection closed without a response",
        TcpOutcome::KeyMismatch => "TCP response with a different encryption key or label",
        TcpOutcome::Rejected => "rejected by the agent over TCP",
    }
}
