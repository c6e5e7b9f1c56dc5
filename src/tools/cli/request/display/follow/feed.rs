//! Turns the polls of one member into lines of output, without I/O.
//!
//! A line of the handler starts with `|`, and a note of the command with `!`, so that a handler
//! cannot forge a note.
//!
//! Invariant: each byte of the output is either in exactly one line, or covered by a note, unless a
//! carriage return overwrites it.

#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

use std::time::{Duration, Instant};

use crate::model::{HandledRequest, OutcomeStatus, QueryOutcome, Ran, RequestStatus};
use crate::tools::cli::printable::{escape_bytes, escape_line};
use crate::tools::cli::request::link::inspect::Inspection;
use crate::util::duration::to_millis;

/// A line without its end is shown after this time, as a handler's progress message should be.
const PARTIAL_LINE_TIMEOUT: Duration = Duration::from_millis(400);
/// A longer line is broken.
const LINE_BYTES_MAX: usize = 64 * 1024;
const RUNS_SERF: &str = "not followed, because the member runs Serf";

/// The request whose output is wanted.
pub(super) enum Subject {
    /// The request that this command has sent. Only the member knows its ticket, so the request is
    /// recognized by these fields: the member may still report an earlier request.
    Sent {
        sender: String,
        payload: Vec<u8>,
        sent_at: Instant,
    },
    Running {
        run: u64,
        ticket: u64,
    },
}

/// What a feed waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    PollNow,
    PollLater,
    /// No more output will come.
    Outcome,
    Nothing,
}

pub(super) struct Feed {
    subject: Subject,
    /// The member's run and the request's ticket, once the request has been seen.
    identity: Option<(u64, u64)>,
    offset: u64,
    /// The size of the output at the latest poll.
    known_len: u64,
    /// Where the feed ends. A handler that has outlived its request may print forever.
    end: Option<u64>,
    has_outcome: bool,
    /// Whether the outcome says that the handler has run.
    has_run: bool,
    /// Whether the latest poll was sent after the outcome had arrived.
    is_final_poll: bool,
    is_closed: bool,
    obstacle: Option<&'static str>,
    partial_line: Vec<u8>,
    partial_since: Option<Instant>,
    lines: Vec<String>,
}

impl Feed {
    pub(super) const fn new(subject: Subject) -> Self {
        let identity = match subject {
            Subject::Sent { .. } => None,
            Subject::Running { run, ticket } => Some((run, ticket)),
        };
        Self {
            subject,
            identity,
            offset: 0,
            known_len: 0,
            end: None,
            has_outcome: false,
            has_run: false,
            is_final_poll: false,
            is_closed: false,
            obstacle: None,
            partial_line: Vec::new(),
            partial_since: None,
            lines: Vec::new(),
        }
    }

    pub(super) const fn need(&self) -> Need {
        let awaits_outcome = matches!(self.subject, Subject::Sent { .. }) && !self.has_outcome;
        match self.is_closed {
            true if awaits_outcome => Need::Outcome,
            true => Need::Nothing,
            false if self.has_outcome || self.offset < self.known_len => Need::PollNow,
            false => Need::PollLater,
        }
    }

    /// Why the member cannot be followed at all, for its row.
    pub(super) const fn obstacle(&self) -> Option<&'static str> {
        self.obstacle
    }

    pub(super) fn has_delivered_end(&self) -> bool {
        self.end.is_some_and(|end| self.offset >= end)
    }

    pub(super) fn take_lines(&mut self) -> Vec<String> {
        std::mem::take(&mut self.lines)
    }

    pub(super) fn handle_outcome(&mut self, outcome: &QueryOutcome) {
        self.has_outcome = true;
        self.has_run = outcome.ran == Ran::Yes;
        let is_gone = matches!(
            outcome.status,
            OutcomeStatus::Unreachable | OutcomeStatus::Down | OutcomeStatus::Left
        );
        if outcome.ran == Ran::No || is_gone {
            self.give_up(&outcome.reason);
        }
    }

    /// Returns the offset to ask for.
    pub(super) const fn start_poll(&mut self) -> u64 {
        self.is_final_poll = self.has_outcome;
        self.offset
    }

    pub(super) fn handle_poll(&mut self, now: Instant, inspection: Inspection) {
        match inspection {
            _ if self.is_closed => {}
            Ok(status) => self.handle_status(now, status),
            Err(outcome) if outcome.status == OutcomeStatus::NoHandler => {
                self.obstacle = Some(RUNS_SERF);
                self.close();
            }
            Err(outcome) => {
                let is_gone = matches!(outcome.status, OutcomeStatus::Down | OutcomeStatus::Left);
                let is_attached = matches!(self.subject, Subject::Running { .. });
                if self.is_final_poll || (is_gone && is_attached) {
                    self.give_up(&outcome.reason);
                }
                // Forget the known length, so that the retry waits for the next poll period.
                self.known_len = self.offset;
            }
        }
    }

    fn handle_status(&mut self, now: Instant, status: RequestStatus) {
        let run = status.run;
        // Skip the age check once the outcome says that a script has run the request. The member's
        // record then cannot be that of an earlier request.
        let is_recent = self.is_final_poll && self.has_run && status.responders.is_none();
        let is_subject = |request: &HandledRequest| self.is_subject(now, run, request, is_recent);
        let Some(request) = status.request.filter(is_subject) else {
            match self.identity {
                Some((known_run, _)) if known_run != run => self.give_up("the agent has restarted"),
                Some(_) => self.give_up("a later request has replaced it"),
                None if is_recent => self.give_up("a later request or a restart has replaced it"),
                None if self.is_final_poll => self.close(),
                None => {}
            }
            return;
        };
        self.identity = Some((run, request.ticket));
        if request.withheld {
            return self.give_up("it is reserved for root");
        }

        if request.offset > self.offset {
            let missed_len = request.offset - self.offset;
            self.note(&format!("missed {missed_len} bytes of output"));
            self.offset = request.offset;
        } else if request.output.is_empty() && self.offset < request.output_len {
            return self.give_up("the member's query_response_size_limit leaves no room for it");
        }
        self.append(now, &request.output);
        self.known_len = request.output_len;
        if self.is_final_poll || !request.state.is_running() {
            self.end.get_or_insert(request.output_len);
        }

        if self.has_delivered_end() {
            self.close();
        } else if self.offset >= self.known_len
            && self
                .partial_since
                .is_some_and(|since| now >= since + PARTIAL_LINE_TIMEOUT)
        {
            self.flush_partial_line();
        }
    }

    fn is_subject(
        &self,
        now: Instant,
        run: u64,
        request: &HandledRequest,
        is_recent: bool,
    ) -> bool {
        match (&self.subject, self.identity) {
            (_, Some(identity)) => identity == (run, request.ticket),
            (
                Subject::Sent {
                    sender,
                    payload,
                    sent_at,
                },
                None,
            ) => {
                // Allow 0.1% more, because the member's clock may run at a slightly different rate.
                let age_max = to_millis(now - *sent_at);
                (is_recent || request.age <= age_max + age_max / 1000)
                    && request.sender == *sender
                    && (request.withheld || request.payload_len == payload.len())
                    && payload.starts_with(&request.payload)
            }
            (Subject::Running { .. }, None) => false,
        }
    }

    fn append(&mut self, now: Instant, output: &[u8]) {
        self.offset = self.offset.saturating_add(output.len() as u64);
        for part in output.split_inclusive(|byte| *byte == b'\n') {
            self.partial_line.extend_from_slice(part);
            self.partial_since.get_or_insert(now);
            if part.ends_with(b"\n") || self.partial_line.len() >= LINE_BYTES_MAX {
                self.flush_partial_line();
            }
        }
    }

    fn flush_partial_line(&mut self) {
        if self.partial_since.take().is_some() {
            let line = std::mem::take(&mut self.partial_line);
            let line = line.strip_suffix(b"\n").unwrap_or(&line);
            // A progress bar redraws itself after each carriage return.
            let mut parts = line.rsplit(|byte| *byte == b'\r');
            let line = parts.find(|part| !part.is_empty()).unwrap_or_default();
            self.lines.push(format!("| {}", escape_bytes(line)));
        }
    }

    fn note(&mut self, text: &str) {
        self.flush_partial_line();
        self.lines.push(format!("! {text}"));
    }

    /// Closes the feed, with a note if its request has started.
    fn give_up(&mut self, reason: &str) {
        if !self.is_closed && (self.identity.is_some() || self.has_run) {
            let reason = escape_line(reason);
            self.note(&format!("missed any further output: {reason}"));
        }
        self.close();
    }

    fn close(&mut self) {
        self.flush_partial_line();
        self.is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::HandlerState;

    fn request(offset: u64, output: &str, output_len: u64) -> HandledRequest {
        HandledRequest {
            ticket: 7,
            sender: "ci".to_owned(),
            state: HandlerState::Running,
            payload: b"v2".to_vec(),
            payload_len: 2,
            offset,
            output: output.into(),
            output_len,
            ..HandledRequest::default()
        }
    }

    fn new_feed(sent_at: Instant) -> Feed {
        Feed::new(Subject::Sent {
            sender: "ci".to_owned(),
            payload: b"v2".to_vec(),
            sent_at,
        })
    }

    fn poll(feed: &mut Feed, now: Instant, request: HandledRequest) -> Vec<String> {
        feed.start_poll();
        let status = RequestStatus {
            request: Some(request),
            ..RequestStatus::default()
        };
        feed.handle_poll(now, Ok(status));
        feed.take_lines()
    }

    #[test]
    fn lines_are_joined_across_polls_and_gaps_are_marked() {
        let now = Instant::now();
        let feed = &mut new_feed(now);
        assert_eq!(poll(feed, now, request(0, "a\r\n\nb", 9)), ["| a", "| "]);
        assert_eq!(feed.need(), Need::PollNow);
        assert_eq!(poll(feed, now, request(5, "c\nd\x1b", 9)), ["| bc"]);
        assert_eq!(feed.need(), Need::PollLater);
        let expected = ["| d\\x1b", "! missed 91 bytes of output"];
        assert_eq!(poll(feed, now, request(100, "e", 101)), expected);
        let later = now + PARTIAL_LINE_TIMEOUT;
        assert_eq!(poll(feed, later, request(101, "", 101)), ["| e"]);
    }

    #[test]
    fn progress_bar_shows_only_its_last_state() {
        let now = Instant::now();
        for (output, expected) in [
            ("\r10%\r50%\r100%\n", "| 100%"),
            ("10%\r100%\r\r\n", "| 100%"),
            ("10%\r\x1b[Kdone\n", "| \\x1b[Kdone"),
            ("\r\r\n", "| "),
        ] {
            let request = request(0, output, output.len() as u64);
            assert_eq!(poll(&mut new_feed(now), now, request), [expected]);
        }
    }

    #[test]
    fn output_of_other_requests_is_not_shown() {
        let now = Instant::now();
        let feed = &mut new_feed(now);
        let changes: [fn(&mut HandledRequest); 3] = [
            |request| request.age = 50,
            |request| request.sender = "other".to_owned(),
            |request| request.payload = b"v1".to_vec(),
        ];
        for change in changes {
            let mut other = request(0, "other\n", 6);
            change(&mut other);
            assert!(poll(feed, now, other).is_empty());
        }
        assert_eq!(poll(feed, now, request(0, "own\n", 4)), ["| own"]);
        let mut later = request(4, "later\n", 10);
        later.ticket += 1;
        let note = "! missed any further output: a later request has replaced it";
        assert_eq!(poll(feed, now, later), [note]);
        assert_eq!(feed.need(), Need::Outcome);
    }

    #[test]
    fn handler_that_outlives_its_request_does_not_hold_the_outcome() {
        let now = Instant::now();
        let feed = &mut new_feed(now);
        feed.handle_outcome(&QueryOutcome::new(OutcomeStatus::TimedOut, ""));
        assert_eq!(poll(feed, now, request(0, "a\n", 4)), ["| a"]);
        assert_eq!(poll(feed, now, request(2, "b\n", 99)), ["| b"]);
        assert_eq!(feed.need(), Need::Nothing);
    }
}
