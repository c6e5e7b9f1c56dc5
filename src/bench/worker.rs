//! One thread of the load generator: a mio loop that sends the requests that are due and records what arrives.
//!
//! A worker shares no measurements with other threads. It sends [`Update`]s to the coordinator, and obeys two flags.
//! All times are in nanoseconds since the start of the run.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};
use rand::distr::weighted::WeightedIndex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use rustix::net::sockopt::set_socket_linger;

use super::BenchError;
use super::connection::{ClientState, Connection, InFlight, OpenQuery, Role};
use super::messages::{
    Header, Request, Stamp, WorkloadCodec, object_length, parse_event, parse_header,
};
use super::plan::{Plan, PlanError, Workload};
use super::report::{Recorder, Sample, Samples};
use super::schedule::Schedule;
use super::sequence::Arrival;
use crate::client::{Client, ClientError, Result, decode, is_error_without_body};
use crate::wire::rpc::{QueryEventRecord, QueryRecord};

/// Time between status updates, and so the longest wait.
const STATUS_PERIOD: u64 = 20_000_000;
/// The operating system ends a sleep up to this late even on an idle machine. That delay is not charged to the agent.
const TIMER_SLACK: u64 = 1_000_000;
/// If the agent rejects this many requests before it accepts any, the plan is at fault and the run is aborted.
const INITIAL_ERRORS_MAX: u64 = 100;
/// The `Seq` of all `respond` requests.
const RESPOND_SEQ: u32 = 0;
const READ_BYTES: usize = 256 * 1024;

/// What all workers of a run share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) plan: Plan,
    /// The value of [`Stamp::run`].
    pub(super) run: u32,
    /// Schedule no more requests, and drain.
    pub(super) interrupted: AtomicBool,
    /// Return now.
    pub(super) stopped: AtomicBool,
}

/// The progress of a worker.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Status {
    pub(super) answered: u64,
    pub(super) delivered: u64,
    pub(super) accepted_events: u64,
    /// Whether all requests of this worker have been sent and have completed.
    pub(super) is_drained: bool,
    /// The time from which no more requests are due; 0 for a worker without clients.
    pub(super) load_end: u64,
}

/// A message from a worker to the coordinator.
#[derive(Debug)]
pub(super) enum Update {
    Status(usize, Status),
    /// The samples of the interval with this index.
    Interval(usize, Samples),
}

pub(super) struct Worker<'a> {
    shared: &'a Shared,
    index: usize,
    start: Instant,
    poll: Poll,
    /// Indexed by token.
    pub(super) connections: Vec<Connection>,
    codecs: Vec<WorkloadCodec>,
    /// The position in the mix of the workload whose events are stamped.
    delivered_workload: Option<usize>,
    weights: WeightedIndex<u32>,
    rng: StdRng,
    schedule: Schedule,
    /// One entry for each further request that a connection may have in flight.
    free_slots: VecDeque<usize>,
    total_slots: usize,
    /// Connections with new bytes in their write buffer.
    unflushed: Vec<usize>,
    /// The end of the last sleep during which a request could have been sent.
    woke_at: u64,
    idle_nanos: u64,
    late_nanos: u64,
    accepted_events: u64,
    /// The index of the interval that is being recorded.
    pub(super) interval_index: usize,
    response_payload: Vec<u8>,
    pub(super) recorder: Recorder,
}

impl<'a> Worker<'a> {
    pub(super) fn new(
        shared: &'a Shared,
        index: usize,
        schedule: Schedule,
        mut connections: Vec<Connection>,
    ) -> Result<Self, BenchError> {
        let plan = &shared.plan;
        let poll = Poll::new().map_err(ClientError::Io)?;
        let mut clients = Vec::new();
        for (token, connection) in connections.iter_mut().enumerate() {
            if let Some(socket) = &mut connection.socket {
                let registered = socket.register(poll.registry(), Token(token));
                registered.map_err(ClientError::Io)?;
            }
            if matches!(connection.role, Role::Client(_)) {
                clients.push(token);
            }
        }
        let weights = WeightedIndex::new(plan.mix.iter().map(|(_, weight)| *weight));
        let codecs = plan.mix.iter();
        let codecs = codecs.map(|(workload, _)| WorkloadCodec::new(plan, *workload));
        Ok(Self {
            shared,
            index,
            start: Instant::now(),
            poll,
            connections,
            codecs: codecs.collect(),
            delivered_workload: plan.delivered_workload(),
            weights: weights.map_err(|_| PlanError::Weights)?,
            rng: StdRng::seed_from_u64(index as u64),
            schedule,
            free_slots: clients.repeat(plan.depth).into(),
            total_slots: clients.len() * plan.depth,
            unflushed: Vec::new(),
            woke_at: 0,
            idle_nanos: 0,
            late_nanos: 0,
            accepted_events: 0,
            interval_index: 0,
            response_payload: vec![b'x'; plan.payload_bytes],
            recorder: Recorder::new(plan),
        })
    }

    fn now(&self) -> u64 {
        nanos(self.start.elapsed())
    }

    /// Runs until the coordinator stops the run or a connection fails. The recorder is complete in both cases.
    pub(super) fn run(&mut self, start: Instant, updates: &Sender<Update>) -> Result<()> {
        self.start = start;
        let result = self.event_loop(updates);
        self.record_unanswered();
        result
    }

    fn event_loop(&mut self, updates: &Sender<Update>) -> Result<()> {
        let mut events = Events::with_capacity(1024);
        let mut scratch = vec![0; READ_BYTES];
        for token in 0..self.connections.len() {
            self.handle_bytes(token, &[])?;
        }
        let mut next_status = 0;
        while !self.shared.stopped.load(Ordering::Relaxed) {
            let now = self.now();
            if now >= next_status {
                next_status = now + STATUS_PERIOD;
                if self.shared.interrupted.load(Ordering::Relaxed) {
                    self.schedule.end_at(now);
                }
                // The coordinator outlives its workers, here and below.
                let _ = updates.send(Update::Status(self.index, self.status(now)));
            }
            while self.interval_end().is_some_and(|end| end <= now) {
                let samples = self.recorder.interval.replace(Samples::default());
                let update = Update::Interval(self.interval_index, samples.unwrap_or_default());
                let _ = updates.send(update);
                self.interval_index += 1;
            }
            self.send_due(now)?;
            match self.poll.poll(&mut events, Some(Duration::ZERO)) {
                Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error)?,
                _ if events.is_empty() => self.wait(next_status)?,
                _ => {}
            }
            for event in &events {
                self.handle_ready(event.token().0, &mut scratch)?;
            }
        }
        Ok(())
    }

    /// When the current interval ends; `None` for the last one, which includes the drain.
    fn interval_end(&self) -> Option<u64> {
        let plan = &self.shared.plan;
        let end = nanos(plan.interval?).checked_mul(self.interval_index as u64 + 1)?;
        (end < nanos(plan.duration)).then_some(end)
    }

    fn status(&self, now: u64) -> Status {
        let load_end = self.load_end();
        let is_sending =
            now < load_end || self.total_slots > 0 && self.schedule.peek(now).is_some();
        Status {
            answered: self.recorder.total.answered,
            delivered: self.recorder.total.delivered,
            accepted_events: self.accepted_events,
            is_drained: !is_sending && self.free_slots.len() == self.total_slots,
            load_end,
        }
    }

    /// The time from which no more requests are due.
    pub(super) const fn load_end(&self) -> u64 {
        self.schedule.end()
    }

    /// Whether a request could be sent now. A backlog is sent only during the first half of the timeout, so that the last
    /// requests still have time to complete.
    fn can_send(&self, now: u64) -> bool {
        let grace = nanos(self.shared.plan.timeout) / 2;
        !self.free_slots.is_empty() && now < self.schedule.end().saturating_add(grace)
    }

    /// Sleeps until a socket is ready, the next request is due, or `deadline`.
    fn wait(&mut self, deadline: u64) -> Result<()> {
        let before = self.now();
        let next_due = self.schedule.peek(before).filter(|_| self.can_send(before));
        let deadlines = [next_due, self.interval_end()].into_iter().flatten();
        let deadline = deadlines.fold(deadline, u64::min);
        if deadline <= before {
            return Ok(());
        }
        // mio rounds timeouts up to milliseconds, which would force the loop to spin. `poll(2)` on mio's descriptor takes
        // nanoseconds where the system supports them.
        let timeout = Timespec::try_from(Duration::from_nanos(deadline - before)).ok();
        let mut descriptors = [PollFd::new(self.poll.registry(), PollFlags::IN)];
        match rustix::event::poll(&mut descriptors, timeout.as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(io::Error::from(error).into()),
        }
        let after = self.now();
        let woke_at = after.min(deadline + TIMER_SLACK);
        self.idle_nanos += after - before;
        if next_due.is_some() {
            self.woke_at = woke_at;
            self.late_nanos += after - woke_at;
        }
        Ok(())
    }

    /// Sends the requests that are due, as far as clients have free slots.
    fn send_due(&mut self, now: u64) -> Result<()> {
        while self.can_send(now)
            && let Some(due) = self.schedule.pop_due(now)
            && let Some(token) = self.free_slots.pop_front()
        {
            self.send(token, due.max(self.woke_at), now)?;
        }
        while let Some(token) = self.unflushed.pop() {
            self.connections[token].flush()?;
        }
        Ok(())
    }

    /// Queues one request.
    fn send(&mut self, token: usize, due: u64, now: u64) -> Result<()> {
        let plan = &self.shared.plan;
        // A fixed rotation could give each client the same workload every time.
        let workload = match self.codecs.len() {
            1 => 0,
            _ => self.rng.sample(&self.weights),
        };
        let (connection, codec) = (&mut self.connections[token], &self.codecs[workload]);
        if codec.workload == Workload::Connect
            && let Role::Client(client) = &connection.role
        {
            let socket = connection.attach(Client::open(plan.sender(client.index))?)?;
            socket.register(self.poll.registry(), Token(token))?;
        }
        let (Role::Client(client), buffer) = (&mut connection.role, &mut connection.write_buffer)
        else {
            return Ok(());
        };
        if buffer.is_empty() {
            self.unflushed.push(token);
        }
        let seq = client.next_seq;
        client.next_seq = seq.wrapping_add(1);
        codec.request.push(seq, buffer);
        client.in_flight.push_back(InFlight {
            seq,
            due,
            sent: now,
            workload,
        });
        if self.delivered_workload == Some(workload) {
            let stamp = Stamp {
                run: self.shared.run,
                client: client.index as u32,
                number: client.events.count,
                due,
            };
            client.events.count += 1;
            // The payload is the last field of the request.
            let payload_at = buffer.len() - plan.payload_bytes;
            stamp.write(&mut buffer[payload_at..]);
        }
        self.recorder.totals.sent += 1;
        Ok(())
    }

    /// Reads everything that a connection has received, and sends the requests that this makes room for.
    fn handle_ready(&mut self, token: usize, scratch: &mut [u8]) -> Result<()> {
        loop {
            let count = match self.connections[token].read(scratch) {
                Err(_) if self.shared.plan.has(Workload::Idle) => {
                    self.connections[token].socket = None;
                    self.recorder.totals.lost += 1;
                    return Ok(());
                }
                result => result?,
            };
            self.recorder.totals.received_bytes += count as u64;
            let now = self.handle_bytes(token, &scratch[..count])?;
            self.send_due(now)?;
            self.connections[token].flush()?;
            // A short read has emptied the socket.
            if count < scratch.len() {
                return Ok(());
            }
        }
    }

    /// Handles all complete messages and buffers the rest. Returns the time of their arrival.
    fn handle_bytes(&mut self, token: usize, bytes: &[u8]) -> Result<u64> {
        let now = self.now();
        let mut buffered = std::mem::take(&mut self.connections[token].read_buffer);
        if buffered.is_empty() {
            let used = self.handle_messages(now, token, bytes)?;
            buffered.extend_from_slice(&bytes[used..]);
        } else {
            buffered.extend_from_slice(bytes);
            let used = self.handle_messages(now, token, &buffered)?;
            buffered.drain(..used);
        }
        self.connections[token].read_buffer = buffered;
        Ok(now)
    }

    /// Handles the complete messages at the start of `bytes`, and returns their total length.
    fn handle_messages(&mut self, now: u64, token: usize, bytes: &[u8]) -> Result<usize> {
        let mut rest = bytes;
        while !rest.is_empty()
            && let Some(header) = parse_header(rest)?
        {
            let body = rest.get(header.length..).unwrap_or_default();
            let length = match self.connections[token].role {
                Role::Client(_) => self.handle_response(now, token, header, body)?,
                Role::Subscriber(_) => self.handle_event(now, token, body)?,
                // A response that is too late fails, and is counted as lost by the client that sent the query.
                Role::Responder if header.seq == u64::from(RESPOND_SEQ) => Some(0),
                Role::Responder => self.handle_query(token, body)?,
                Role::Monitor => {
                    let length = object_length(body)?;
                    self.recorder.totals.log_lines += u64::from(length.is_some());
                    length
                }
                Role::Idle => object_length(body)?,
            };
            let Some(length) = length else { break };
            rest = body.get(length..).unwrap_or_default();
        }
        Ok(bytes.len() - rest.len())
    }

    /// Handles the response to a client's oldest request, or a record of one of its queries.
    ///
    /// Like the other message handlers, it returns the length of the body, or `None` without any effect if that is incomplete.
    fn handle_response(
        &mut self,
        now: u64,
        token: usize,
        header: Header,
        body: &[u8],
    ) -> Result<Option<usize>> {
        let connection = &mut self.connections[token];
        let Role::Client(client) = &mut connection.role else {
            return Ok(None);
        };
        let oldest = client.in_flight.front().copied();
        let Some(request) = oldest.filter(|request| u64::from(request.seq) == header.seq) else {
            return self.handle_query_record(now, token, header.seq, body);
        };
        let codec = &mut self.codecs[request.workload];
        let is_meant_to_fail = codec.workload == Workload::Join && self.shared.plan.join.is_none();
        let error = match header.error {
            Some(error) if is_error_without_body(&error) => {
                return Err(ClientError::Agent(error));
            }
            error => error.filter(|_| !is_meant_to_fail),
        };
        let Some(length) = codec.body_length(body)? else {
            return Ok(None);
        };
        client.in_flight.pop_front();
        let is_stamped = self.delivered_workload == Some(request.workload);
        if is_stamped {
            acknowledge_event(client, error.is_some());
        }
        if codec.workload == Workload::Connect
            && let Some(socket) = connection.socket.take()
        {
            // A reset frees the port immediately, instead of leaving it in TIME_WAIT.
            let _ = set_socket_linger(&socket, Some(Duration::ZERO));
        }
        if let Some(error) = error {
            self.handle_error(token, error)?;
        } else if codec.workload == Workload::Query {
            let responders = Vec::new();
            let query = OpenQuery {
                request,
                responders,
            };
            client.queries.insert(header.seq, query);
        } else if is_stamped {
            // The latency of an event is measured at its subscribers.
            self.accepted_events += 1;
            self.recorder
                .record(now, request.workload, Sample::Answered, None, 1);
            self.free_slots.push_back(token);
        } else {
            self.complete(now, token, request);
        }
        Ok(Some(length))
    }

    fn handle_error(&mut self, token: usize, error: String) -> Result<()> {
        let recorder = &mut self.recorder;
        recorder.totals.errors += 1;
        let first_error = recorder.first_error.get_or_insert(error);
        if recorder.total.answered == 0 && recorder.totals.errors >= INITIAL_ERRORS_MAX {
            return Err(ClientError::Agent(first_error.clone()));
        }
        self.free_slots.push_back(token);
        Ok(())
    }

    /// Records a successful request and frees its slot.
    fn complete(&mut self, now: u64, token: usize, request: InFlight) {
        let recorder = &mut self.recorder;
        let due = Some(request.due);
        recorder.record(now, request.workload, Sample::Answered, due, 1);
        recorder.record_service(now.saturating_sub(request.sent));
        self.free_slots.push_back(token);
    }

    /// Handles a response to a query, or the end of a query.
    fn handle_query_record(
        &mut self,
        now: u64,
        token: usize,
        seq: u64,
        body: &[u8],
    ) -> Result<Option<usize>> {
        let expected = self.shared.plan.listening_agents().len();
        let Role::Client(client) = &mut self.connections[token].role else {
            return Ok(None);
        };
        if !self.shared.plan.has(Workload::Query) {
            let text = format!("a response with Seq {seq}, which is not the oldest open request");
            return Err(ClientError::Protocol(text));
        }
        let Some(length) = object_length(body)? else {
            return Ok(None);
        };
        let record: QueryRecord<'_> = decode(body)?;
        let Some(query) = client.queries.get_mut(&seq) else {
            return Ok(Some(length));
        };
        match &*record.r#type {
            "response" if query.responders.iter().any(|name| *name == *record.from) => {
                self.recorder.totals.duplicates += 1;
            }
            "response" => {
                query.responders.push(record.from.into_owned());
                if query.responders.len() == expected {
                    let request = query.request;
                    self.complete(now, token, request);
                }
            }
            "done" => {
                let missing = expected.saturating_sub(query.responders.len());
                client.queries.remove(&seq);
                if missing > 0 {
                    self.recorder.totals.lost += missing as u64;
                    self.free_slots.push_back(token);
                }
            }
            _ => {}
        }
        Ok(Some(length))
    }

    /// Responds to a query.
    fn handle_query(&mut self, token: usize, body: &[u8]) -> Result<Option<usize>> {
        let length = object_length(body)?;
        if length.is_some() {
            let QueryEventRecord { id, .. } = decode(body)?;
            let buffer = &mut self.connections[token].write_buffer;
            Request::respond(id, &self.response_payload).push(RESPOND_SEQ, buffer);
        }
        Ok(length)
    }

    /// Handles a record that has reached a subscriber. Events of other runs are ignored.
    fn handle_event(&mut self, now: u64, token: usize, body: &[u8]) -> Result<Option<usize>> {
        let Some((length, stamp)) = parse_event(body)? else {
            return Ok(None);
        };
        if let Some(stamp) = stamp.filter(|stamp| stamp.run == self.shared.run)
            && let Role::Subscriber(trackers) = &mut self.connections[token].role
            && let Some(tracker) = trackers.get_mut(stamp.client as usize)
            && let Some(workload) = self.delivered_workload
        {
            let (arrival, recorder) = (tracker.receive(stamp.number), &mut self.recorder);
            recorder.totals.reordered += u64::from(arrival == Arrival::Reordered);
            if arrival == Arrival::Duplicate {
                recorder.totals.duplicates += 1;
            } else {
                recorder.record(now, workload, Sample::Delivered, Some(stamp.due), 1);
            }
        }
        Ok(Some(length))
    }

    /// Records the requests that are still in flight or were never sent, with the time that they have waited so far.
    fn record_unanswered(&mut self) {
        let now = self.now();
        self.schedule.end_at(now);
        let expected = self.shared.plan.listening_agents().len();
        let load_end = self.load_end();
        let recorder = &mut self.recorder;
        for connection in &self.connections {
            let Role::Client(client) = &connection.role else {
                continue;
            };
            let queries = client.queries.values();
            let queries = queries.filter(|query| query.responders.len() < expected);
            for request in queries.map(|query| &query.request).chain(&client.in_flight) {
                let due = Some(request.due);
                recorder.record(now, request.workload, Sample::Unanswered, due, 1);
            }
        }
        if self.total_slots > 0 {
            for (due, count) in self.schedule.take_backlog() {
                let workload = self.rng.sample(&self.weights);
                recorder.record(now, workload, Sample::Unanswered, Some(due), count);
            }
        }
        recorder.end = recorder.end.max(load_end);
        // The drain would dilute the load on the generator, so only the time until the last sample counts.
        let (busy, active) = (now.saturating_sub(self.idle_nanos), recorder.end.max(1));
        recorder.utilization = (busy as f64 / active as f64).min(1.0);
        recorder.lateness = self.late_nanos as f64 / active as f64;
    }
}

fn acknowledge_event(client: &mut ClientState, is_rejected: bool) {
    let events = &mut client.events;
    if is_rejected {
        events.rejected.push(events.acknowledged);
    }
    events.acknowledged += 1;
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
