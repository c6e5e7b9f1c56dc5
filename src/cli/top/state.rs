//! The state of the view: the cluster as the agent tells it, the user's choices, and the connection.
//!
//! Data from the agent ([`State::live`]) and keys ([`State::handle_key`]) change it; it reads no clock. While the view
//! is paused it shows a copy, and new data still arrive in the original.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use jiff::civil::DateTime;
use ratatui::crossterm::event::KeyCode;

use super::past::PastEvent;
use crate::cli::members;
use crate::cli::output::some_names;
use crate::client::{Stats, StreamEvent};
use crate::model::{Coordinate, Member, MemberEventKind, MemberStatus, NodeName};
use crate::util::sort;

/// Number of lines that the log keeps.
const LOG_LINES_MAX: usize = 1000;
/// Rates are averaged over the time between this many answers, which come every second.
const RATE_ANSWERS: usize = 11;
/// The part of a payload that is kept for display, in bytes.
const PAYLOAD_BYTES_MAX: usize = 256;
/// Number of lines that a page key scrolls.
const PAGE: isize = 10;
/// The longest filter, in characters.
const FILTER_CHARS_MAX: usize = 64;

type Compare = fn(&Row, &Row) -> Ordering;

/// Orders of members: their names, and how two members compare. Equal ones are ordered by name.
const ORDERS: [(&str, Compare); 3] = [
    // Members that may need attention come first.
    ("status", |a, b| rank(a).cmp(&rank(b))),
    ("name", |_, _| Ordering::Equal),
    // Nearest members come first, those with unknown distance last.
    ("rtt", |a, b| {
        (a.rtt.is_none(), a.rtt).cmp(&(b.rtt.is_none(), b.rtt))
    }),
];

fn rank(row: &Row) -> usize {
    use MemberStatus::{Alive, Failed, Leaving, Left, None};
    let ranks = [Failed, Leaving, None, Alive, Left];
    let rank = ranks.iter().position(|status| *status == row.member.status);
    rank.unwrap_or_default()
}

/// The state of the view.
#[derive(Default)]
pub(super) struct State {
    /// The agent's address.
    pub(super) address: String,
    /// Why the connection to the agent is lost, if it is.
    pub(super) lost: Option<String>,
    /// The cluster as it is now.
    pub(super) live: ClusterView,
    /// The cluster at the time when the view was paused.
    frozen: Option<Box<ClusterView>>,
    /// Position in [`ORDERS`].
    order: usize,
    pub(super) is_reversed: bool,
    pub(super) filter: String,
    /// Whether the user is typing the filter.
    pub(super) is_typing: bool,
    pub(super) shows_help: bool,
    /// Whether the details of the selected member replace the log.
    pub(super) shows_details: bool,
    /// Whether the arrow keys move in the log instead of the members.
    pub(super) is_in_log: bool,
    /// The selected member. If it is not in the list, the first member is selected.
    selected: Option<NodeName>,
    /// The number of the selected line of the log; `None` for the newest, whichever that is.
    line: Option<u64>,
}

impl State {
    pub(super) fn new(now: Instant, address: &str) -> Self {
        Self {
            address: address.to_owned(),
            live: ClusterView::new(now),
            ..Self::default()
        }
    }

    /// The cluster as the view shows it.
    pub(super) fn shown(&self) -> &ClusterView {
        self.frozen.as_deref().unwrap_or(&self.live)
    }

    /// Number of events since the view was paused; `None` if it is not.
    pub(super) fn missed(&self) -> Option<u64> {
        let frozen = self.frozen.as_ref()?;
        Some(self.live.lines_ever.saturating_sub(frozen.lines_ever))
    }

    /// The name of the members' order.
    pub(super) fn order(&self) -> &'static str {
        ORDERS.get(self.order).map_or("", |(name, _)| name)
    }

    /// The members that match the filter, in order, and the position of the selected one.
    pub(super) fn members(&self) -> (Vec<&Row>, usize) {
        let rows = self.shown().members.values();
        let is_match = |row: &&Row| self.lets_through(&members::row(&row.member, false).join(" "));
        let mut rows: Vec<&Row> = rows.filter(is_match).collect();
        if let Some((_, compare)) = ORDERS.get(self.order) {
            sort::by(&mut rows, |a, b| compare(a, b));
        }
        if self.is_reversed {
            rows.reverse();
        }
        let mut names = rows.iter().map(|row| &row.member.name);
        let selected = names.position(|name| Some(name) == self.selected.as_ref());
        (rows, selected.unwrap_or_default())
    }

    /// The log lines that match the filter, oldest first, and the position of the selected one.
    pub(super) fn log(&self) -> (Vec<&LogLine>, usize) {
        let lines = self.shown().log.iter();
        let is_match = |line: &&LogLine| self.lets_through(&format!("{} {}", line.kind, line.text));
        let lines: Vec<&LogLine> = lines.filter(is_match).collect();
        let newest = lines.len().saturating_sub(1);
        let selected = |number| lines.iter().position(|line| line.number >= number);
        let at = self.line.and_then(selected).unwrap_or(newest);
        (lines, at)
    }

    /// Whether the text contains the filter, ignoring case.
    fn lets_through(&self, text: &str) -> bool {
        self.filter.is_empty() || text.to_lowercase().contains(&self.filter.to_lowercase())
    }

    /// Handles a pressed key. Returns whether the view continues.
    pub(super) fn handle_key(&mut self, key: KeyCode) -> bool {
        if self.is_typing {
            self.type_filter(key);
            return true;
        }
        if std::mem::take(&mut self.shows_help) && key != KeyCode::Char('q') {
            return true;
        }
        match key {
            KeyCode::Char('q') => return false,
            KeyCode::Char('?' | 'h') => self.shows_help = true,
            KeyCode::Char('s') => self.order = (self.order + 1) % ORDERS.len(),
            KeyCode::Char('r') => self.is_reversed = !self.is_reversed,
            KeyCode::Char('/') => self.is_typing = true,
            KeyCode::Enter => self.shows_details = !self.shows_details,
            KeyCode::Esc if self.shows_details => self.shows_details = false,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Char('p' | ' ') => {
                self.frozen = match self.frozen.take() {
                    Some(_) => None,
                    None => Some(Box::new(self.live.clone())),
                };
            }
            KeyCode::Tab => {
                self.shows_details = false;
                self.is_in_log = !self.is_in_log;
            }
            KeyCode::Up | KeyCode::Char('k') => self.scroll(-1),
            KeyCode::Down | KeyCode::Char('j') => self.scroll(1),
            KeyCode::PageUp => self.scroll(-PAGE),
            KeyCode::PageDown => self.scroll(PAGE),
            KeyCode::Home | KeyCode::Char('g') => self.scroll(-isize::MAX),
            KeyCode::End | KeyCode::Char('G') => self.scroll(isize::MAX),
            _ => {}
        }
        true
    }

    fn type_filter(&mut self, key: KeyCode) {
        match key {
            KeyCode::Enter => self.is_typing = false,
            KeyCode::Esc => {
                self.is_typing = false;
                self.filter.clear();
            }
            KeyCode::Backspace => drop(self.filter.pop()),
            KeyCode::Char(char) if self.filter.chars().count() < FILTER_CHARS_MAX => {
                self.filter.push(char);
            }
            _ => {}
        }
    }

    /// Moves the selection down by this many lines, or up.
    fn scroll(&mut self, lines: isize) {
        if self.is_in_log {
            let (log, at) = self.log();
            let line = at.saturating_add_signed(lines);
            // The newest line stays selected when others come.
            let older = log.get(line).filter(|_| line + 1 < log.len());
            self.line = older.map(|line| line.number);
        } else {
            let (members, at) = self.members();
            let row = members.get(at.saturating_add_signed(lines));
            let row = row.or_else(|| members.last());
            self.selected = row.map(|row| row.member.name.clone());
        }
    }
}

/// A member, and its distance.
#[derive(Debug, Clone)]
pub(super) struct Row {
    pub(super) member: Member,
    /// Estimated round-trip time from the agent's node, by their coordinates.
    pub(super) rtt: Option<Duration>,
}

/// An event in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogLine {
    /// Number of lines before it, ever.
    number: u64,
    pub(super) at: DateTime,
    pub(super) heard_at: Instant,
    /// The name of the event in the agent's stream.
    pub(super) kind: &'static str,
    pub(super) text: String,
}

/// The knowledge of the cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterView {
    pub(super) members: BTreeMap<NodeName, Row>,
    /// The agent's last answer to `stats`. Serf's agent has fewer values.
    pub(super) stats: Stats,
    /// The counters of [`rates`](Self::rates) at the last answers, and when these came.
    counters: VecDeque<(Instant, [Option<u64>; 4])>,
    /// Number of queries that the log ever had.
    queries_ever: u64,
    pub(super) log: VecDeque<LogLine>,
    /// Number of lines that the log ever had, including those that it has dropped.
    pub(super) lines_ever: u64,
    own_coordinate: Option<Coordinate>,
    /// When the agent last answered.
    pub(super) heard_at: Option<Instant>,
}

impl ClusterView {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            heard_at: Some(now),
            ..Self::default()
        }
    }

    /// Handles a record of the agent's stream.
    pub(super) fn apply_event(&mut self, now: Instant, at: DateTime, event: &StreamEvent) {
        self.heard_at = Some(now);
        let (kind, text) = match event {
            StreamEvent::Member(event) => {
                for member in &event.members {
                    let before = self.members.remove(&*member.name);
                    if event.kind != MemberEventKind::Reap {
                        self.put(member.clone(), before);
                    }
                }
                let names = event.members.iter().map(|member| &*member.name);
                (event.kind.as_str(), some_names(names))
            }
            StreamEvent::User(event) => ("user", name_and_payload(&event.name, &event.payload)),
            StreamEvent::Query { name, payload, .. } => {
                self.queries_ever += 1;
                ("query", name_and_payload(name, payload))
            }
            StreamEvent::Lost { sender, count } => {
                let sender = some_names([sender.as_str()].into_iter());
                ("events-lost", format!("up to {count} from {sender}"))
            }
            StreamEvent::Dropped { count } => {
                ("events-dropped", format!("{count}: this view was too slow"))
            }
        };
        self.add_line(at, now, kind, text);
    }

    /// Adds events from before the view was opened, which is `now` and has this time of day.
    pub(super) fn apply_past(&mut self, now: Instant, time: DateTime, events: Vec<PastEvent>) {
        for PastEvent { at, kind, text } in events {
            let age = Duration::try_from(time.duration_since(at)).unwrap_or_default();
            let heard_at = now.checked_sub(age).unwrap_or(now);
            self.add_line(at, heard_at, kind, text);
        }
    }

    fn add_line(&mut self, at: DateTime, heard_at: Instant, kind: &'static str, text: String) {
        if self.log.len() == LOG_LINES_MAX {
            self.log.pop_front();
        }
        self.log.push_back(LogLine {
            number: self.lines_ever,
            at,
            heard_at,
            kind,
            text,
        });
        self.lines_ever += 1;
    }

    /// Handles the list of all members.
    pub(super) fn apply_list(&mut self, members: Vec<Member>) {
        let mut before = std::mem::take(&mut self.members);
        for member in members {
            let before = before.remove(&*member.name);
            self.put(member, before);
        }
    }

    /// Adds a member, which stays as far away as it was before.
    fn put(&mut self, member: Member, before: Option<Row>) {
        let rtt = before.and_then(|row| row.rtt);
        self.members
            .insert(member.name.clone(), Row { member, rtt });
    }

    /// Handles the answer to `stats`.
    pub(super) fn apply_stats(&mut self, now: Instant, stats: Stats) {
        let count = |key| stats.get("gossip")?.get(key)?.parse().ok();
        let events = self.lines_ever - self.queries_ever;
        let counters = [
            Some(events),
            Some(self.queries_ever),
            count("packets_in"),
            count("packets_out"),
        ];
        self.counters.push_back((now, counters));
        if self.counters.len() > RATE_ANSWERS {
            self.counters.pop_front();
        }
        (self.stats, self.heard_at) = (stats, Some(now));
    }

    /// Events, queries, packets received and packets sent per second; `None` if the agent does not tell.
    pub(super) fn rates(&self) -> [Option<f64>; 4] {
        let (Some((start, old)), Some((end, new))) = (self.counters.front(), self.counters.back())
        else {
            return [None; 4];
        };
        let seconds = (*end - *start).as_secs_f64().max(1.0);
        std::array::from_fn(|at| {
            // A restarted agent counts from zero.
            let grown = new[at]?.saturating_sub(old[at]?);
            Some(grown as f64 / seconds)
        })
    }

    /// A value of `stats`, if the agent has it.
    pub(super) fn stat(&self, section: &str, key: &str) -> Option<&str> {
        self.stats.get(section)?.get(key).map(String::as_str)
    }

    /// The name of the agent's node.
    pub(super) fn own_name(&self) -> Option<&str> {
        self.stat("agent", "name")
    }

    /// Handles a node's coordinate. The agent's own must come first, as distances are measured from there.
    pub(super) fn apply_coordinate(&mut self, node: &str, coordinate: Option<Coordinate>) {
        if self.own_name() == Some(node) {
            self.own_coordinate = coordinate;
        } else if let Some(row) = self.members.get_mut(node) {
            row.rtt = self
                .own_coordinate
                .as_ref()
                .zip(coordinate)
                .and_then(|(own, other)| own.distance_to(&other));
        }
    }

    /// At most `count` live members other than the agent's own node, starting after `node` and wrapping around.
    pub(super) fn others_after(&self, node: Option<&str>, count: usize) -> Vec<NodeName> {
        let is_wanted = |row: &&Row| {
            row.member.status == MemberStatus::Alive && Some(&*row.member.name) != self.own_name()
        };
        let mut live: Vec<&Row> = self.members.values().filter(is_wanted).collect();
        // Those up to `node` come last. The others stay in order.
        sort::by_key(&mut live, |row| {
            node.is_some_and(|node| *row.member.name <= *node)
        });
        let live = live.into_iter().take(count);
        live.map(|row| row.member.name.clone()).collect()
    }

    /// Number of members with this status.
    pub(super) fn count(&self, status: MemberStatus) -> usize {
        let members = self.members.values();
        members.filter(|row| row.member.status == status).count()
    }
}

fn name_and_payload(name: &str, payload: &[u8]) -> String {
    if payload.is_empty() {
        return name.to_owned();
    }
    let shown = payload.get(..PAYLOAD_BYTES_MAX).unwrap_or(payload);
    let is_cut = shown.len() < payload.len();
    let more = if is_cut { "…" } else { "" };
    format!("{name} {}{more}", String::from_utf8_lossy(shown))
}

/// The agent's client with the longest queue or, if all queues are empty, the one that lost the most records: its address, the
/// queue's size in bytes, and the lost records.
pub(super) fn slowest(stats: &Stats) -> Option<(&str, u64, u64)> {
    let clients = stats.get("rpc_clients")?.iter();
    let clients = clients.map(|(peer, line)| {
        let figure = |key: &str| {
            let mut words = line.split(' ');
            let value = words.find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
            value.and_then(|value| value.parse().ok()).unwrap_or(0)
        };
        (peer.as_str(), figure("queue_bytes"), figure("dropped"))
    });
    clients
        .filter(|(_, queued, dropped)| queued + dropped > 0)
        .max_by_key(|(_, queued, dropped)| (*queued, *dropped))
}
