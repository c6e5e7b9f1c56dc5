//! Opens the connections of a run before the load starts.
//!
//! A connection takes up to five round trips: the connect, the handshake, authentication and two
//! for a subscription. One event loop sets up many connections concurrently, so that the time does
//! not add up if the agent is far away.

use std::io;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};
use serde::Serialize;
use slab::Slab;

use super::BenchError;
use super::connection::{AgentConnection, ConnectionRole};
use super::endpoint::{Endpoint, Endpoints, connect_error};
use super::messages::BENCH_NAME;
use super::plan::{BenchPlan, Workload};
use super::sequence::SequenceTracker;
use crate::client::{ClientError, Decoder, Result};
use crate::wire::rpc::{
    AuthRequest, Command, Flag, HandshakeRequest, MonitorRequest, PROTOCOL_VERSION, StopRequest,
    StreamRequest, Text, push_command,
};

/// The number of connections that are set up concurrently. An agent with little memory starts to
/// close connections if more than 64 are in their handshake.
const CONCURRENT_SETUPS_MAX: usize = 60;
/// How often the setup reports its progress and checks its timeouts if no socket is ready.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The responses during the setup of a connection are only headers.
const READ_CHUNK_BYTES: usize = 1024;

/// Returns the connections of each worker. `on_progress` receives the number of open connections,
/// and can interrupt the setup.
pub(super) fn open_connections(
    plan: &BenchPlan,
    endpoints: &Endpoints,
    mut on_progress: impl FnMut(usize) -> ControlFlow<()>,
) -> Result<Vec<Vec<AgentConnection>>, BenchError> {
    let mut connections_by_worker = Vec::new();
    let mut planned_connections = Vec::new();
    for worker_index in 0..plan.thread_count {
        let mut connections = Vec::new();
        for planned in plan_connections(plan, endpoints, worker_index) {
            // The clients of `connect` open a socket for each command.
            if plan.has_workload(Workload::Connect)
                && matches!(planned.role, ConnectionRole::Client(_))
            {
                connections.push(AgentConnection::new(planned.role));
            } else {
                planned_connections.push(planned);
            }
        }
        connections_by_worker.push(connections);
    }

    let total_count = planned_connections.len();
    let mut waiting = planned_connections.into_iter();
    let mut setup_loop = SetupLoop::new()?;
    let mut open_count = 0;
    while open_count < total_count {
        while setup_loop.has_capacity()
            && let Some(planned) = waiting.next()
        {
            setup_loop.start(planned)?;
        }
        for finished in setup_loop.turn()? {
            connections_by_worker[finished.worker_index].push(finished.connection);
            open_count += 1;
        }
        if on_progress(open_count).is_break() {
            return Err(BenchError::Interrupted);
        }
    }
    Ok(connections_by_worker)
}

/// A connection that has yet to be opened.
struct PlannedConnection<'a> {
    worker_index: usize,
    endpoint: &'a Endpoint,
    role: ConnectionRole,
    /// The events to subscribe to.
    stream_filter: Option<String>,
}

/// Lists a worker's portion of each kind of connection.
fn plan_connections<'a>(
    plan: &BenchPlan,
    endpoints: &'a Endpoints,
    worker_index: usize,
) -> Vec<PlannedConnection<'a>> {
    let mut connections = Vec::new();
    let mut add = |endpoint, role, stream_filter| {
        connections.push(PlannedConnection {
            worker_index,
            endpoint,
            role,
            stream_filter,
        });
    };
    let listeners = &endpoints.listeners;
    for client_index in plan.worker_range(worker_index, plan.client_count) {
        let role = if plan.has_workload(Workload::Idle) {
            ConnectionRole::Idle
        } else {
            ConnectionRole::client(client_index)
        };
        add(endpoints.for_client(client_index), role, None);
    }
    for subscriber_index in plan.worker_range(worker_index, plan.total_subscriber_count()) {
        let endpoint = &listeners[subscriber_index % listeners.len()];
        let role = ConnectionRole::Subscriber(vec![SequenceTracker::default(); plan.client_count]);
        add(endpoint, role, Some(format!("user:{BENCH_NAME}")));
    }
    if plan.needs_responders() {
        for endpoint in &listeners[plan.worker_range(worker_index, listeners.len())] {
            let filter = format!("query:{BENCH_NAME}");
            add(endpoint, ConnectionRole::Responder, Some(filter));
        }
    }
    for _ in plan.worker_range(worker_index, plan.monitor_count) {
        add(endpoints.main_agent(), ConnectionRole::Monitor, None);
    }
    for idle_index in plan.worker_range(worker_index, plan.idle_count) {
        // No event has this name, so the subscription stays idle.
        let has_stream = idle_index < plan.idle_stream_count;
        let filter = has_stream.then(|| format!("user:{BENCH_NAME}-nothing"));
        add(endpoints.main_agent(), ConnectionRole::Idle, filter);
    }
    connections
}

/// The event loop that drives the connections during their setup.
struct SetupLoop<'a> {
    poll: Poll,
    events: Events,
    /// Indexed by mio token.
    setups: Slab<ConnectionSetup<'a>>,
}

impl<'a> SetupLoop<'a> {
    fn new() -> Result<Self> {
        Ok(Self {
            poll: Poll::new()?,
            events: Events::with_capacity(CONCURRENT_SETUPS_MAX),
            setups: Slab::new(),
        })
    }

    fn has_capacity(&self) -> bool {
        self.setups.len() < CONCURRENT_SETUPS_MAX
    }

    fn start(&mut self, planned: PlannedConnection<'a>) -> Result<()> {
        let mut setup = ConnectionSetup::new(planned);
        let token = Token(self.setups.vacant_key());
        let registry = self.poll.registry();
        setup
            .connection
            .start_connect(setup.endpoint, registry, token)?;
        self.setups.insert(setup);
        Ok(())
    }

    /// Waits for sockets to become ready, and returns the setups that have finished.
    fn turn(&mut self) -> Result<Vec<ConnectionSetup<'a>>> {
        match self.poll.poll(&mut self.events, Some(POLL_TIMEOUT)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(Vec::new()),
            Err(error) => return Err(error.into()),
        }
        let mut finished = Vec::new();
        for event in &self.events {
            let Token(key) = event.token();
            let Some(setup) = self.setups.get_mut(key) else {
                continue;
            };
            setup.handle_ready()?;
            if setup.is_finished() {
                // A worker registers the socket with its own event loop.
                setup.connection.deregister(self.poll.registry())?;
                finished.push(self.setups.remove(key));
            }
        }
        for (_, setup) in &self.setups {
            setup.check_timeout()?;
        }
        Ok(finished)
    }
}

/// A connection during its setup, which runs one command at a time.
struct ConnectionSetup<'a> {
    worker_index: usize,
    endpoint: &'a Endpoint,
    connection: AgentConnection,
    decoder: Decoder,
    /// The commands with their encodings. The index of each is its sequence number.
    commands: Vec<(Command, Vec<u8>)>,
    completed_count: usize,
    /// When the connect or the current command started.
    step_started_at: Instant,
}

impl<'a> ConnectionSetup<'a> {
    fn new(planned: PlannedConnection<'a>) -> Self {
        let mut setup = Self {
            worker_index: planned.worker_index,
            endpoint: planned.endpoint,
            connection: AgentConnection::new(planned.role),
            decoder: Decoder::new(),
            commands: Vec::new(),
            completed_count: 0,
            step_started_at: Instant::now(),
        };
        let handshake = HandshakeRequest {
            version: PROTOCOL_VERSION,
            extended: Flag(true),
        };
        setup.add_command(Command::Handshake, &handshake);
        if let Some(token) = &planned.endpoint.options.auth_token {
            let auth_token = Text::from(token.as_str());
            setup.add_command(Command::Auth, &AuthRequest { auth_token });
        }
        if let Some(filter) = &planned.stream_filter {
            let stream = StreamRequest {
                r#type: Text::from_escaped(filter),
                ..StreamRequest::default()
            };
            setup.add_command(Command::Stream, &stream);
            // Serf responds before the subscription takes effect, but executes the next command
            // only afterward. This one does nothing, because no stream has the handshake's `Seq`.
            setup.add_command(Command::Stop, &StopRequest { stop: 0 });
        }
        if matches!(setup.connection.role, ConnectionRole::Monitor) {
            let log_level = Text::from("DEBUG");
            setup.add_command(Command::Monitor, &MonitorRequest { log_level });
        }
        setup
    }

    fn add_command(&mut self, command: Command, body: &impl Serialize) {
        let mut encoded = Vec::new();
        push_command(
            &mut encoded,
            command,
            self.commands.len() as u64,
            Some(body),
        );
        self.commands.push((command, encoded));
    }

    const fn is_finished(&self) -> bool {
        self.completed_count == self.commands.len()
    }

    /// Makes as much progress as is possible without blocking.
    fn handle_ready(&mut self) -> Result<()> {
        if self.connection.is_connecting() {
            self.connection.check_connect(self.endpoint)?;
            if self.connection.is_connecting() {
                return Ok(());
            }
            self.queue_next_command();
        }
        let mut chunk = [0; READ_CHUNK_BYTES];
        while !self.is_finished() {
            self.connection.flush()?;
            let len = self.connection.read(&mut chunk)?;
            if len == 0 {
                return Ok(());
            }
            self.decoder.push(&chunk[..len]);
            self.handle_responses()?;
        }
        // The first records of a subscription may have arrived with the last response.
        self.connection.read_buffer = self.decoder.undecoded().to_vec();
        Ok(())
    }

    fn handle_responses(&mut self) -> Result<()> {
        while let Some(&(command, _)) = self.commands.get(self.completed_count) {
            let awaited_seq = self.completed_count as u64;
            let awaiting = |seq| (seq == awaited_seq).then_some(command);
            let Some(response) = self.decoder.pop(awaiting)? else {
                break;
            };
            if response.seq == awaited_seq {
                response.check()?;
                if command == Command::Handshake {
                    self.connection.handshake_time = Some(self.step_started_at.elapsed());
                }
                self.completed_count += 1;
                self.queue_next_command();
            }
        }
        Ok(())
    }

    fn queue_next_command(&mut self) {
        if let Some((_, encoded)) = self.commands.get(self.completed_count) {
            self.connection.write_buffer.extend_from_slice(encoded);
            self.step_started_at = Instant::now();
        }
    }

    fn check_timeout(&self) -> Result<()> {
        let options = &self.endpoint.options;
        let elapsed = self.step_started_at.elapsed();
        if self.connection.is_connecting() {
            if elapsed >= options.connect_timeout {
                return Err(connect_error(options, io::ErrorKind::TimedOut.into()));
            }
        } else if elapsed >= options.call_timeout {
            return Err(ClientError::TimedOut);
        }
        Ok(())
    }
}
