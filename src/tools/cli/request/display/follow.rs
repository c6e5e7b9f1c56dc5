//! `request -follow`: prints the output of handlers while they run.
//!
//! The command polls each member that is running the handler for the output after an offset, so the
//! cost depends on the size of the batch. Members with the same offset share one request. A member
//! that has more output is asked again immediately, and any other member twice a second.
//!
//! The lines go to standard error, which keeps the rows and the JSON parseable. Nothing is written
//! while that would block, and nothing is fetched while lines are waiting. A slow terminal thus
//! makes the command miss output, but holds up no handler, and a signal still gets its summary.
//!
//! Invariant: a member's outcome is handed back after the last line of its output.

mod feed;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io::Write as _;
use std::time::{Duration, Instant};

use self::feed::{Feed, Need, Subject};
use crate::model::QueryParams;
use crate::tools::cli::output::{pad_to_width, wait_until_writable, write_to_stderr};
use crate::tools::cli::printable::escape_line;
use crate::tools::cli::request::link::exchange::{Answer, Exchange};
use crate::tools::cli::request::link::inspect::{build_inspection, parse_inspection};

const POLL_PERIOD: Duration = Duration::from_millis(500);
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// While this many members are being asked, no further poll is sent. A poll may ask more.
const POLLED_NODES_MAX: usize = 64;
/// A writable pipe takes this much without blocking: the smallest `PIPE_BUF` that POSIX allows.
const WRITE_BYTES_MAX: usize = 512;

/// An outcome that was held back until its output had been printed.
pub(crate) struct Released {
    pub(crate) answer: Answer,
    /// Whether the member has delivered its output.
    pub(crate) is_followed: bool,
}

enum Item {
    /// The escaped lines from one poll, each with its line break.
    Lines(Vec<u8>),
    Released(Released),
}

struct Entry {
    feed: Feed,
    /// When the member is polled next, or `None` while a poll is open.
    due_at: Option<Instant>,
    /// The outcome of the member's request, once it has arrived.
    answer: Option<Answer>,
}

pub(crate) struct Follower<'a> {
    request: &'a QueryParams,
    name_width: usize,
    entries: HashMap<String, Entry>,
    schedule: BTreeSet<(Instant, String)>,
    polled_count: usize,
    /// The latest time for which idle members were scheduled.
    tick_at: Instant,
    items: VecDeque<Item>,
    /// How much of the first item has been written.
    written_len: usize,
}

impl<'a> Follower<'a> {
    pub(crate) fn new(request: &'a QueryParams, name_width: usize) -> Self {
        Self {
            request,
            name_width,
            entries: HashMap::new(),
            schedule: BTreeSet::new(),
            polled_count: 0,
            tick_at: Instant::now(),
            items: VecDeque::new(),
            written_len: 0,
        }
    }

    /// Follows the request that the agent `sender` has sent to a node, no earlier than `sent_at`.
    pub(crate) fn expect(&mut self, node: String, sender: &str, sent_at: Instant) {
        let subject = Subject::Sent {
            sender: sender.to_owned(),
            payload: self.request.payload.clone().unwrap_or_default(),
            sent_at,
        };
        let due_at = self.next_tick();
        self.insert(node, subject, due_at);
    }

    /// Follows a request that is running.
    pub(crate) fn attach(&mut self, node: String, run: u64, ticket: u64) {
        self.insert(node, Subject::Running { run, ticket }, self.tick_at);
    }

    fn insert(&mut self, node: String, subject: Subject, due_at: Instant) {
        let entry = Entry {
            feed: Feed::new(subject),
            due_at: Some(due_at),
            answer: None,
        };
        self.schedule.insert((due_at, node.clone()));
        self.entries.insert(node, entry);
    }

    /// Idle members are polled at the same time, so that they can share a request.
    fn next_tick(&mut self) -> Instant {
        let now = Instant::now();
        if self.tick_at <= now {
            self.tick_at = now + POLL_PERIOD;
        }
        self.tick_at
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.entries.is_empty() && self.items.is_empty()
    }

    /// Takes the outcome of a member's request, which comes back from
    /// [`poll_released`](Self::poll_released).
    pub(crate) fn hold(&mut self, answer: Answer) {
        let node = answer.node.clone();
        let Some(entry) = self.entries.get_mut(&node) else {
            let is_followed = false;
            let released = Released {
                answer,
                is_followed,
            };
            return self.items.push_back(Item::Released(released));
        };
        entry.feed.handle_outcome(&answer.outcome);
        entry.answer = Some(answer);
        if let Some(due_at) = entry.due_at.take() {
            self.schedule.remove(&(due_at, node.clone()));
            self.advance(node);
        } else if entry.feed.need() == Need::Nothing {
            self.advance(node);
        }
    }

    pub(crate) fn send_polls<P: Copy>(&mut self, exchange: &mut Exchange<P>, purpose: P) {
        if !self.items.is_empty() || self.polled_count >= POLLED_NODES_MAX {
            return;
        }
        let now = Instant::now();
        let mut nodes_by_offset = BTreeMap::<u64, Vec<String>>::new();
        while self
            .schedule
            .first()
            .is_some_and(|(due_at, _)| *due_at <= now)
            && nodes_by_offset.len() < POLLED_NODES_MAX
            && let Some((_, node)) = self.schedule.pop_first()
            && let Some(entry) = self.entries.get_mut(&node)
        {
            entry.due_at = None;
            self.polled_count += 1;
            let offset = entry.feed.start_poll();
            nodes_by_offset.entry(offset).or_default().push(node);
        }
        for (offset, nodes) in nodes_by_offset {
            let poll = build_inspection(self.request, Some(offset));
            exchange.push(purpose, &poll, nodes, now + POLL_TIMEOUT);
        }
    }

    pub(crate) fn handle_poll(&mut self, poll: Answer) {
        self.polled_count = self.polled_count.saturating_sub(1);
        if let Some(entry) = self.entries.get_mut(&poll.node) {
            let inspection = parse_inspection(poll.outcome);
            entry.feed.handle_poll(Instant::now(), inspection);
            self.advance(poll.node);
        }
    }

    /// Queues the new lines of a member that is not scheduled, and schedules or releases it.
    fn advance(&mut self, node: String) {
        let tick_at = self.next_tick();
        let Some(entry) = self.entries.get_mut(&node) else {
            return;
        };
        let name = pad_to_width(&escape_line(&node), self.name_width);
        let mut lines = Vec::new();
        for line in entry.feed.take_lines() {
            let _ = writeln!(lines, "{name} {line}");
        }
        if !lines.is_empty() {
            self.items.push_back(Item::Lines(lines));
        }
        let due_at = match entry.feed.need() {
            Need::PollNow => Instant::now(),
            Need::PollLater => tick_at,
            Need::Outcome => return,
            Need::Nothing => return self.release(&node),
        };
        entry.due_at = Some(due_at);
        self.schedule.insert((due_at, node));
    }

    fn release(&mut self, node: &str) {
        if let Some(Entry {
            feed,
            answer: Some(mut answer),
            ..
        }) = self.entries.remove(node)
        {
            let reason = &mut answer.outcome.reason;
            if let Some(obstacle) = feed.obstacle() {
                reason.push_str(if reason.is_empty() { "" } else { "; " });
                reason.push_str(obstacle);
            }
            let is_followed = feed.has_delivered_end();
            self.items.push_back(Item::Released(Released {
                answer,
                is_followed,
            }));
        }
    }

    /// Prints the lines up to the next outcome, as far as that does not block. `prepare` is called
    /// before each write that starts a line.
    pub(crate) fn print_lines(&mut self, prepare: impl Fn()) {
        while let Some(Item::Lines(lines)) = self.items.front()
            && wait_until_writable(&std::io::stderr(), Duration::ZERO)
        {
            let (written, unwritten) = lines.split_at(self.written_len);
            if written.last().is_none_or(|byte| *byte == b'\n') {
                prepare();
            }
            let chunk = first_chunk(unwritten);
            write_to_stderr(chunk);
            self.written_len += chunk.len();
            if self.written_len == lines.len() {
                self.written_len = 0;
                self.items.pop_front();
            }
        }
    }

    /// Returns the next outcome whose output has been printed.
    pub(crate) fn poll_released(&mut self) -> Option<Released> {
        match self.items.pop_front()? {
            Item::Released(released) => Some(released),
            lines => {
                self.items.push_front(lines);
                None
            }
        }
    }

    /// Gives up on the rest of the output, and returns all outcomes that are held.
    pub(crate) fn abort(&mut self) -> Vec<Answer> {
        let mut answers = Vec::new();
        for item in self.items.drain(..) {
            if let Item::Released(released) = item {
                answers.push(released.answer);
            }
        }
        answers.extend(self.entries.drain().filter_map(|(_, entry)| entry.answer));
        self.schedule.clear();
        self.written_len = 0;
        self.polled_count = 0;
        answers
    }

    /// Forgets the polls that are still open, because their members have been released.
    pub(crate) const fn forget_polls(&mut self) {
        self.polled_count = 0;
    }
}

/// As many whole lines as one write takes, or else the start of the first. A message that comes
/// between two writes thus splits no short line.
fn first_chunk(lines: &[u8]) -> &[u8] {
    let chunk = lines.get(..WRITE_BYTES_MAX).unwrap_or(lines);
    match chunk.iter().rposition(|byte| *byte == b'\n') {
        Some(last_break) => &chunk[..=last_break],
        None => chunk,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_takes_whole_lines_and_splits_only_a_long_one() {
        let lines = b"n1 | 1234\n".repeat(100);
        assert_eq!(first_chunk(&lines), &lines[..510]);
        assert_eq!(first_chunk(&lines[..30]), &lines[..30]);
        let long_line = [&[b'x'; 600][..], b"\n"].concat();
        assert_eq!(first_chunk(&long_line), [b'x'; WRITE_BYTES_MAX]);
    }
}
