//! Simulated processes: how they start, pause and exit, receive their inputs, and sleep.
//!
//! A process sleeps exactly until its `poll_timeout` unless an input arrives earlier. On each
//! wakeup, the simulator checks that the process did not go to sleep with work pending, and did not
//! oversleep a deadline.

use std::io::ErrorKind;
use std::time::Instant;

use super::{Application, Input, ScheduledEvent, Simulation};
use crate::model::NetworkEvent;
use crate::server::connections::ConnectionId;
use crate::server::core::NodeCore;

/// Capacity of the socket receive buffer of a paused process, in packets.
const BUFFERED_PACKETS_MAX: usize = 1000;
/// Maximum number of event loop iterations at one instant. Exceeding it indicates a livelock.
const ITERATIONS_PER_INSTANT_MAX: usize = 100_000;

/// One run of a node: its state, plus what the simulator tracks about its scheduling.
pub struct Process<A> {
    /// The sans-I/O core: the cluster protocol and the client sessions.
    pub core: NodeCore,
    pub app: A,
    /// How many times the node has been started, including this process.
    pub run_number: u32,
    /// Whether the process is suspended, so that it receives no input and its timers do not fire.
    pub is_paused: bool,
    /// Whether the whole host is suspended, so that packets and new connections are lost.
    is_host_suspended: bool,
    /// Inputs that arrived while the process was paused. They are delivered when it resumes.
    buffered_inputs: Vec<Input>,
    /// All inbound and outbound messages are delayed until this time. Timers keep firing.
    delayed_until: Option<Instant>,
    /// The time of the next scheduled event loop iteration.
    wakeup_at: Option<Instant>,
    /// The earliest deadline that was pending when the process went to sleep, and the name of the
    /// component that set it.
    sleep_deadline: Option<(Instant, &'static str)>,
    /// Client sessions that the node has asked to close. The test must disconnect them.
    pub closed_connections: Vec<ConnectionId>,
    /// Whether the process was suspended since its last iteration, in which case it is allowed to
    /// have missed deadlines.
    was_paused: bool,
}

impl<A: Application> Process<A> {
    /// Returns the earliest deadline and the name of the component that set it. Each component is
    /// polled directly, as a cross-check of the production code that combines their deadlines.
    fn earliest_deadline(&self, now: Instant) -> Option<(Instant, &'static str)> {
        let sessions = self.core.sessions();
        let rpc = self.core.rpc();
        let queued_requests_deadline = sessions.has_queued_commands().then_some(now);
        let components = [
            (self.core.cluster().poll_timeout(), "cluster"),
            (sessions.poll_timeout(), "sessions"),
            (rpc.poll_timeout(), "RPC"),
            (queued_requests_deadline, "queued requests"),
            (self.app.poll_timeout(now, &self.core), "application"),
        ];
        let deadlines = components
            .into_iter()
            .filter_map(|(deadline, component)| Some((deadline?.max(now), component)));
        deadlines.min()
    }

    /// Whether the event loop has pending work or an expired timer.
    fn is_due(&self, now: Instant) -> bool {
        self.core.has_pending_work()
            || self
                .poll_timeout(now)
                .is_some_and(|deadline| deadline <= now)
    }

    fn poll_timeout(&self, now: Instant) -> Option<Instant> {
        let node_timeout = self.core.poll_timeout().into_iter();
        node_timeout
            .chain(self.app.poll_timeout(now, &self.core))
            .min()
    }
}

impl<A: Application> Simulation<A> {
    /// Starts a new run of a node.
    pub fn start(&mut self, node: usize, core: NodeCore, app: A) {
        let run_count = self.run_counts.entry(node).or_default();
        *run_count += 1;
        let process = Process {
            core,
            app,
            run_number: *run_count,
            is_paused: false,
            is_host_suspended: false,
            buffered_inputs: Vec::new(),
            delayed_until: None,
            wakeup_at: None,
            sleep_deadline: None,
            closed_connections: Vec::new(),
            was_paused: false,
        };
        if self.processes.len() <= node {
            self.processes.resize_with(node + 1, || None);
        }
        self.processes[node] = Some(Box::new(process));
        self.execute_pending_commands(node);
    }

    /// Kills a node's process and resets its streams.
    pub fn kill(&mut self, node: usize) {
        self.processes[node] = None;
        self.reset_all_streams(node);
    }

    /// Suspends a node's process until it is resumed.
    pub fn pause(&mut self, node: usize) {
        self.process_mut(node).is_paused = true;
    }

    /// Like [`pause`](Self::pause), but no kernel buffers packets or accepts connections meanwhile.
    pub fn suspend_host(&mut self, node: usize) {
        self.pause(node);
        self.process_mut(node).is_host_suspended = true;
    }

    /// Resumes a paused process and delivers the inputs that were buffered in the meantime.
    pub fn resume(&mut self, node: usize) {
        let process = self.process_mut(node);
        process.is_paused = false;
        process.is_host_suspended = false;
        process.was_paused = true;
        let buffered_inputs = std::mem::take(&mut process.buffered_inputs);
        for input in buffered_inputs {
            self.receive(node, input);
        }
        self.schedule_wakeup(node);
    }

    /// Delays all messages from and to a node until `until`.
    pub fn delay_messages(&mut self, node: usize, until: Instant) {
        self.process_mut(node).delayed_until = Some(until);
    }

    /// The end of the node's message delay, if one is in effect.
    pub(super) fn delayed_until(&self, node: usize) -> Option<Instant> {
        let until = self.find_process(node)?.delayed_until?;
        (until > self.now).then_some(until)
    }

    /// Runs the event loop of a node that has due timers or pending work.
    pub(super) fn run_event_loop(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.find_process_mut(node) else {
            return;
        };
        // Wakeups are never removed from the queue, so ignore those that have been superseded.
        if process.wakeup_at.is_none_or(|wakeup_at| wakeup_at > now) {
            return;
        }
        process.wakeup_at = None;
        if process.is_paused {
            return;
        }
        self.assert_no_missed_deadline(node);
        let mut iteration_count = 0;
        while let Some(process) = self.find_process_mut(node)
            && process.is_due(now)
        {
            process.core.handle_timeout(now);
            process.app.handle_timeout(now, &mut process.core);
            process.core.handle_deferred_commands(now);
            self.execute_pending_commands(node);
            iteration_count += 1;
            assert!(
                iteration_count < ITERATIONS_PER_INSTANT_MAX,
                "timers of n{node} are livelocked"
            );
        }
        self.schedule_wakeup(node);
    }

    /// Checks that a waking process did not go to sleep with work pending, and did not oversleep a
    /// deadline.
    fn assert_no_missed_deadline(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.find_process_mut(node) else {
            return;
        };
        let was_paused = std::mem::take(&mut process.was_paused);
        let core = &mut process.core;
        assert_eq!(
            core.find_unpolled_output(),
            None,
            "n{node} slept on pending work"
        );
        assert!(
            !core.cluster().has_pending_file_write(),
            "n{node} slept on a pending file write"
        );
        let deadline = process.sleep_deadline.take();
        if !was_paused && let Some((at, component)) = deadline {
            let overdue = now.saturating_duration_since(at);
            assert!(
                overdue.is_zero(),
                "n{node} slept {overdue:?} past a deadline ({component})"
            );
        }
    }

    /// Schedules a node's next wakeup, unless an earlier one is already scheduled.
    pub(super) fn schedule_wakeup(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = self.find_process_mut(node) else {
            return;
        };
        if process.is_paused {
            return;
        }
        process.sleep_deadline = process.earliest_deadline(now);
        let wakeup_at = if process.core.has_pending_work() {
            Some(now)
        } else {
            process.poll_timeout(now).map(|deadline| deadline.max(now))
        };
        if let Some(wakeup_at) = wakeup_at
            && process
                .wakeup_at
                .is_none_or(|scheduled| scheduled > wakeup_at || scheduled < now)
        {
            process.wakeup_at = Some(wakeup_at);
            self.queue
                .schedule(wakeup_at, ScheduledEvent::Wakeup { node });
        }
    }

    /// Delivers an input to a node. The input is postponed if the node is paused or its messages
    /// are delayed, and is dropped if the node is stopped.
    pub(super) fn receive(&mut self, node: usize, input: Input) {
        if let Some(until) = self.delayed_until(node) {
            self.deliver_at(node, until, input);
            return;
        }
        // A later run uses the same stream IDs for other connections.
        if let Input::IncomingConnection { from, run, .. } = input
            && run != self.current_run(from)
        {
            return;
        }
        let now = self.now;
        let Some(process) = self.processes.get_mut(node).and_then(Option::as_deref_mut) else {
            if let Input::IncomingConnection { from, stream, .. } = input {
                self.refuse_connection(from, stream);
            }
            return;
        };
        if process.is_host_suspended
            && matches!(
                input,
                Input::Packet { .. } | Input::IncomingConnection { .. }
            )
        {
            return;
        }
        if process.is_paused {
            // The kernel buffers a limited number of packets.
            let is_packet = matches!(input, Input::Packet { .. });
            if !is_packet || process.buffered_inputs.len() < BUFFERED_PACKETS_MAX {
                process.buffered_inputs.push(input);
            }
            return;
        }
        self.assert_no_missed_deadline(node);
        let process = self.process_mut(node);
        let mut notify = |event: NetworkEvent<'_>| process.core.handle_network(now, event);
        match input {
            Input::Packet { from, payload } => {
                let payload = &payload;
                notify(NetworkEvent::Packet { from, payload });
            }
            Input::Unreachable(to) => {
                let error = ErrorKind::ConnectionRefused.into();
                notify(NetworkEvent::PacketFailed { to, error });
            }
            Input::IncomingConnection { from, stream, .. } => self.accept(node, from, stream),
            Input::Connected(stream) => notify(NetworkEvent::Connected { stream }),
            Input::Received(stream, bytes) => {
                let bytes = &bytes;
                notify(NetworkEvent::Received { stream, bytes });
            }
            Input::Closed(stream, error) => {
                notify(NetworkEvent::Closed { stream, error });
                self.endpoints.remove(&(node, stream));
            }
            Input::Refused(stream) => {
                notify(NetworkEvent::Refused { stream });
                self.endpoints.remove(&(node, stream));
            }
            Input::ConnectTimeout(stream) => self.fail_if_connecting(node, stream),
            Input::Resolved(request_id, result) => {
                notify(NetworkEvent::Resolved { request_id, result })
            }
            Input::Computed(output) => notify(NetworkEvent::Computed(output)),
            Input::FileWritten(result) => process
                .core
                .with_cluster(now, |serf| serf.handle_file_written(now, result)),
            Input::Application(event) => process.app.handle_event(now, event, &mut process.core),
        }
        self.execute_pending_commands(node);
    }
}
