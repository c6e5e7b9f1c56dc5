//! Remembers the latest request of each name that has started a script, for `serfling request
//! -status` and `-follow`.
//!
//! A record has the output of all the request's scripts, from both streams, in the order of
//! arrival. It outlasts the scripts, because a follower may be behind when they exit. Whether they
//! still run is not recorded: the scheduler's invocations say that.
//!
//! Invariants: only a name that a handler's filter has spelled out has a record. The output of all
//! records stays within its share of the memory budget, except for a short tail of each.

use std::collections::BTreeMap;
use std::time::Instant;

use super::HandlerScheduler;
use super::invocations::{ActiveInvocation, OutputTail, REQUEST_OUTPUT_BYTES_MAX};
use crate::model::{
    ClusterEvent, HandledRequest, HandlerState, OutcomeStatus, QueryEvent, QueryOutcome,
    RequestEvent, RequestStatus, Ticket,
};
use crate::util::duration::to_millis;

/// How much of the last line a summary has. A record keeps this much even if memory is short.
const LAST_LINE_BYTES_MAX: usize = 200;
/// Bounds the work for one poll, if the limit on responses is high.
const CHUNK_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug)]
struct Record {
    ticket: Ticket,
    sender: String,
    /// Whether a privileged client has sent the request. Like the log, its output is then hidden
    /// from the others.
    is_private: bool,
    payload_start: Vec<u8>,
    payload_len: usize,
    started_at: Instant,
    deadline: Instant,
    /// When a script last exited.
    exited_at: Option<Instant>,
    /// How many scripts have no result yet.
    unfinished_count: usize,
    /// Why the first script that failed did so.
    failure: Option<String>,
    output: OutputTail,
}

impl Record {
    /// The position of the last line that is not blank, and its start.
    fn last_line(&self) -> (u64, Vec<u8>) {
        let bytes = &self.output.bytes;
        let last = bytes.iter().rposition(|byte| !byte.is_ascii_whitespace());
        let end = last.map_or(0, |last| last + 1);
        // A progress bar redraws its line after a carriage return.
        let separator = bytes.range(..end).rposition(|byte| b"\r\n".contains(byte));
        let start = separator.map_or(0, |separator| separator + 1);
        let line = bytes.range(start..end).take(LAST_LINE_BYTES_MAX);
        (self.output.start() + start as u64, line.copied().collect())
    }

    /// The output from `offset` on, or from the oldest byte that is kept, with its position.
    fn chunk(&self, offset: u64) -> (u64, Vec<u8>) {
        let offset = offset.clamp(self.output.start(), self.output.total_bytes);
        let index = (offset - self.output.start()) as usize;
        let chunk = self.output.bytes.range(index..).take(CHUNK_BYTES_MAX);
        (offset, chunk.copied().collect())
    }
}

#[derive(Debug, Default)]
pub(super) struct RequestHistory {
    records: BTreeMap<String, Record>,
}

impl RequestHistory {
    /// Replaces the record of the request's name.
    pub(super) fn start(&mut self, now: Instant, request: &RequestEvent, script_count: usize) {
        let query = &request.query;
        let payload = query.payload.iter().take(HandledRequest::PAYLOAD_BYTES_MAX);
        let record = Record {
            ticket: request.ticket,
            sender: query.sender_name().to_owned(),
            is_private: !query.is_unprivileged,
            payload_start: payload.copied().collect(),
            payload_len: query.payload.len(),
            started_at: now,
            deadline: query.deadline,
            exited_at: None,
            unfinished_count: script_count,
            failure: None,
            output: OutputTail::default(),
        };
        self.records.insert(query.name.clone(), record);
    }

    /// The record to which an invocation contributes. Background processes do not, once its result
    /// is known.
    fn record_mut(&mut self, active: &ActiveInvocation) -> Option<&mut Record> {
        let ClusterEvent::Request(request) = &*active.event else {
            return None;
        };
        let record = self.records.get_mut(&request.query.name)?;
        (record.ticket == request.ticket && !active.is_outcome_recorded).then_some(record)
    }

    /// Adds output, and then discards that of the oldest records beyond `bytes_max` in total.
    pub(super) fn append(&mut self, active: &ActiveInvocation, bytes: &[u8], bytes_max: usize) {
        let Some(record) = self.record_mut(active) else {
            return;
        };
        record.output.extend(bytes, REQUEST_OUTPUT_BYTES_MAX);

        let outputs = self.records.values().map(|record| &record.output.bytes);
        let total_bytes: usize = outputs.map(|output| output.capacity()).sum();
        if total_bytes <= bytes_max {
            return;
        }
        let mut records = Vec::from_iter(self.records.values_mut());
        records.sort_by_key(|record| (record.unfinished_count > 0, record.started_at));
        let mut free_bytes = bytes_max;
        for record in records.into_iter().rev() {
            record.output.shrink(free_bytes.max(LAST_LINE_BYTES_MAX));
            free_bytes = free_bytes.saturating_sub(record.output.bytes.capacity());
        }
    }

    pub(super) fn record_exit(&mut self, now: Instant, active: &ActiveInvocation) {
        if let Some(record) = self.record_mut(active) {
            record.exited_at = Some(now);
        }
    }

    pub(super) fn record_result(&mut self, active: &ActiveInvocation, outcome: &QueryOutcome) {
        if let Some(record) = self.record_mut(active) {
            record.unfinished_count -= 1;
            if outcome.status != OutcomeStatus::Ok {
                record.failure.get_or_insert_with(|| outcome.reason.clone());
            }
        }
    }
}

impl HandlerScheduler {
    /// Like [`describe_request`](Self::describe_request), for the reserved request `inspection`.
    /// An unprivileged client sees neither the payload nor the output of a privileged one's
    /// request.
    pub(in crate::agent) fn inspect_request(
        &self,
        now: Instant,
        name: &str,
        inspection: &QueryEvent,
    ) -> Option<HandledRequest> {
        let offset = RequestStatus::decode_offset(&inspection.payload);
        let request = self.describe_request(now, name, offset)?;
        if inspection.is_unprivileged && self.history.records.get(name)?.is_private {
            return Some(request.withhold());
        }
        Some(request)
    }

    /// Reports on the latest request with this name that has started a script. The output is that
    /// from `offset` on, or else the last line.
    fn describe_request(
        &self,
        now: Instant,
        name: &str,
        offset: Option<u64>,
    ) -> Option<HandledRequest> {
        let record = self.history.records.get(name)?;
        let (state, reason) = self.state_of(now, record);
        let ended_at = if state.is_running() {
            None
        } else {
            record.exited_at
        };
        let (offset, output) = match offset {
            Some(offset) => record.chunk(offset),
            None => record.last_line(),
        };
        Some(HandledRequest {
            ticket: record.ticket.0,
            sender: record.sender.clone(),
            state,
            reason: reason.to_owned(),
            age: to_millis(now - record.started_at),
            took: to_millis(ended_at.unwrap_or(now) - record.started_at),
            withheld: false,
            payload: record.payload_start.clone(),
            payload_len: record.payload_len,
            offset,
            output,
            output_len: record.output.total_bytes,
        })
    }

    fn state_of<'a>(&self, now: Instant, record: &'a Record) -> (HandlerState, &'a str) {
        let mut requests = self.requests.iter();
        let mut is_running = requests.any(|assigned| assigned.request.ticket == record.ticket);
        let invocations = self.invocations.values();
        for active in invocations.filter_map(|invocation| invocation.active.as_ref()) {
            if let ClusterEvent::Request(request) = &*active.event
                && request.ticket == record.ticket
                && !active.is_outcome_recorded
            {
                if active.termination.is_some() {
                    return (HandlerState::Canceled, "");
                }
                is_running = true;
            }
        }

        match &record.failure {
            _ if is_running && record.deadline <= now => (HandlerState::Overdue, ""),
            _ if is_running => (HandlerState::Running, ""),
            Some(reason) => (HandlerState::Failed, reason),
            None if record.unfinished_count > 0 => {
                (HandlerState::Failed, "its further handlers did not start")
            }
            None => (HandlerState::Ok, ""),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::agent::handlers::HandlerCommand;
    use crate::model::{MemoryBudget, QueryId};
    use crate::reactor::{ChildError, ChildEvent};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn new_scheduler(handlers: &[String]) -> HandlerScheduler {
        let handlers = Vec::from_iter(handlers.iter().map(|text| text.parse().unwrap()));
        HandlerScheduler::new(&handlers, TIMEOUT, None).with_memory_budget(MemoryBudget::MIN)
    }

    fn send(scheduler: &mut HandlerScheduler, now: Instant, name: &str, id: u32) {
        let query = QueryEvent {
            id: QueryId { ltime: 1, id },
            ltime: 1,
            name: name.to_owned(),
            payload: vec![b'p'; 100],
            sender: Some("ci".into()),
            deadline: now + TIMEOUT,
            requests_outcome: true,
            is_unprivileged: false,
        };
        let ticket = Ticket(id.into());
        scheduler.handle_request(
            now,
            RequestEvent {
                ticket,
                is_group_request: false,
                query,
            },
        );
    }

    /// Runs the script that has been started last.
    fn run_script(
        scheduler: &mut HandlerScheduler,
        now: Instant,
        output: &[u8],
        result: Result<(), ChildError>,
    ) {
        let started = std::iter::from_fn(|| scheduler.poll_command()).filter_map(|command| {
            let HandlerCommand::Start { invocation_id, .. } = command else {
                return None;
            };
            Some(invocation_id)
        });
        let id = started.last().unwrap();
        let output = ChildEvent::Stdout(output.to_vec());
        for event in [output, ChildEvent::Exited(result), ChildEvent::Closed] {
            scheduler.handle_child_event(now, id, event);
        }
    }

    #[test]
    fn record_covers_all_scripts_of_a_request() {
        let now = Instant::now();
        let scheduler = &mut new_scheduler(&["request:a=one".into(), "request:a=two".into()]);
        assert_eq!(scheduler.describe_request(now, "a", None), None);
        send(scheduler, now, "a", 1);
        run_script(scheduler, now, b"first\n", Err(ChildError::NonZeroExit(3)));
        let state_at = |at| scheduler.describe_request(at, "a", None).unwrap().state;
        assert_eq!(state_at(now), HandlerState::Running);
        assert_eq!(state_at(now + TIMEOUT), HandlerState::Overdue);

        run_script(scheduler, now, b"5%\r100%\n\n", Ok(()));
        let summary = scheduler
            .describe_request(now + TIMEOUT, "a", None)
            .unwrap();
        assert_eq!(
            (summary.state, &*summary.reason),
            (HandlerState::Failed, "exit status 3")
        );
        assert_eq!((summary.age, summary.took), (60_000, 0));
        assert_eq!((summary.payload.len(), summary.payload_len), (64, 100));
        assert_eq!(summary.output, b"100%");
        let output_from = |offset| {
            scheduler
                .describe_request(now, "a", Some(offset))
                .unwrap()
                .output
        };
        assert_eq!(output_from(4), b"t\n5%\r100%\n\n");
        assert_eq!(output_from(u64::MAX), b"");
    }

    #[test]
    fn request_whose_further_script_never_starts_is_not_ok() {
        let now = Instant::now();
        let scheduler = &mut new_scheduler(&["request:a=one".into(), "request:a=two".into()]);
        send(scheduler, now, "a", 1);
        run_script(scheduler, now + TIMEOUT, b"", Ok(()));
        let summary = scheduler
            .describe_request(now + TIMEOUT, "a", None)
            .unwrap();
        assert_eq!(summary.state, HandlerState::Failed);
    }

    #[test]
    fn output_of_old_records_makes_room_within_the_budget() {
        let mut now = Instant::now();
        let handlers = Vec::from_iter((0..20).map(|name| format!("request:{name}=script")));
        let scheduler = &mut new_scheduler(&handlers);
        let output = [&[b'.'; 100_000][..], b"\nlast\n"].concat();
        for id in 0..20 {
            now += Duration::from_secs(1);
            send(scheduler, now, &id.to_string(), id);
            run_script(scheduler, now, &output, Ok(()));
        }

        let records = scheduler.history.records.values();
        let total_bytes: usize = records.map(|record| record.output.bytes.capacity()).sum();
        let bytes_max = MemoryBudget::MIN.request_history_bytes_max();
        assert!(
            total_bytes <= bytes_max + 20 * LAST_LINE_BYTES_MAX,
            "{total_bytes}"
        );
        let describe = |name, offset| scheduler.describe_request(now, name, offset).unwrap();
        assert_eq!(describe("0", None).output, b"last");
        let kept_len = output.len() - describe("19", Some(0)).offset as usize;
        assert_eq!(kept_len, REQUEST_OUTPUT_BYTES_MAX);
    }
}
