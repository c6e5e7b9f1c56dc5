//! The client's event loop, which assigns each command to a connection.
//!
//! An agent executes the commands of one connection in order, so a broadcast at the rate limit, a
//! join or a leave delays everything behind it (head-of-line blocking). Commands are therefore
//! sorted into [lanes](Lane), and no two lanes use the same connection at the same time. A lane
//! takes over an idle connection before it opens a new one, so a program that makes one call at a
//! time has one connection. Idle connections close after a short time, except one.

use std::io::ErrorKind;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use mio::{Events, Poll, Token};

use super::connection::{Connection, reconnect_delay};
use super::pending::{PendingCommand, Reply};
use super::shared::Shared;
use super::socket::BlockingConnection;
use super::subscriptions::Subscription;
use super::{ClientError, Result};
use crate::util::log::warn;
use crate::wire::rpc::Command;

/// A connection has the lowest token that was free.
pub(super) const WAKER_TOKEN: Token = Token(usize::MAX);
/// Further streams share these lanes. With a small agent, the client uses fewer of them.
pub(super) const USER_EVENT_LANES: usize = 8;
/// Enough for the waker and for one connection per lane.
const EVENTS_PER_POLL_MAX: usize = 32;
const READ_CHUNK_BYTES: usize = 64 * 1024;
/// The number of inputs after which the sockets and the timers get their turn.
const INPUTS_PER_TURN_MAX: usize = 4096;
/// How long a client that has been dropped waits for the agent to accept its last answers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A spare connection closes if it has had no command between two checks that are this far apart.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A kind of work that must not wait behind the other kinds. The commands of one lane are sent in
/// order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    /// Reads and queries, to which the agent responds immediately.
    Immediate,
    /// Serf closes the connection on these commands, which must not affect others.
    Requests,
    Broadcasts,
    /// Changes that wait for their broadcast.
    Updates,
    /// Operations that wait for the responses of other members.
    Operations,
    Leave,
    /// Other event streams and the log. The agent closes this connection if it overflows.
    Events,
    /// Streams of user events, which stop reading while their buffer is full. There are
    /// [`USER_EVENT_LANES`].
    UserEvents(usize),
    Responders,
}

impl Lane {
    /// The lane of a command that opens no subscription.
    pub(super) const fn of(command: Command) -> Self {
        match command {
            Command::Request | Command::QueryTargets => Self::Requests,
            Command::Event => Self::Broadcasts,
            Command::Tags | Command::ForceLeave => Self::Updates,
            Command::Join
            | Command::InstallKey
            | Command::UseKey
            | Command::RemoveKey
            | Command::ListKeys => Self::Operations,
            Command::Leave => Self::Leave,
            Command::Handshake
            | Command::Auth
            | Command::Members
            | Command::MembersFiltered
            | Command::GetCoordinate
            | Command::Stats
            | Command::Versions
            | Command::Query
            | Command::Withdraw
            | Command::Respond
            | Command::Stream
            | Command::Monitor
            | Command::Stop => Self::Immediate,
        }
    }

    /// Whether queries or requests can arrive on the lane.
    const fn carries_answers(self) -> bool {
        matches!(self, Self::Events | Self::UserEvents(_) | Self::Responders)
    }
}

/// A message from the application's threads.
pub(super) enum Input {
    Submit {
        lane: Lane,
        seq: u64,
        command: PendingCommand,
        subscription: Option<Box<Subscription>>,
    },
    /// See [`Connection::cancel`].
    Cancel { lane: Lane, seq: u64, stop_seq: u64 },
    /// Replies once all earlier answers have a result, or at the deadline.
    Flush {
        deadline: Option<Instant>,
        reply: Reply<()>,
    },
    /// The last handle has been dropped.
    Close,
}

/// A call that waits for the answers whose sequence numbers are below `end`.
struct Flush {
    end: u64,
    deadline: Option<Instant>,
    reply: Reply<()>,
}

pub(super) struct IoThread {
    shared: Arc<Shared>,
    poll: Poll,
    inputs: mpsc::Receiver<Input>,
    connections: Vec<(Lane, Connection)>,
    flushes: Vec<Flush>,
    /// Set while more than one open connection is idle.
    idle_check_at: Option<Instant>,
    /// When the thread exits at the latest, once the client has been dropped.
    close_deadline: Option<Instant>,
}

impl IoThread {
    /// Connects, reports the result to `connected`, and then serves the client until it is dropped.
    pub(super) fn run(
        shared: Arc<Shared>,
        poll: Poll,
        inputs: mpsc::Receiver<Input>,
        connected: &Reply<()>,
    ) {
        let mut thread = Self {
            shared,
            poll,
            inputs,
            connections: Vec::new(),
            flushes: Vec::new(),
            idle_check_at: None,
            close_deadline: None,
        };
        let result = thread.connect();
        let is_connected = result.is_ok();
        let _ = connected.send(result);
        if is_connected && let Err(error) = thread.serve() {
            warn!("client: The client has stopped, because it cannot poll its sockets: {error}");
        }
    }

    fn connect(&mut self) -> Result<()> {
        let options = &self.shared.options;
        let mut failure_count = 0;
        let established = loop {
            match BlockingConnection::establish(options) {
                Err(error) if options.waits_for_agent && error.is_disconnected() => {
                    // The only possible input is that the application has given up.
                    if self
                        .inputs
                        .recv_timeout(reconnect_delay(failure_count))
                        .is_ok()
                    {
                        return Err(error);
                    }
                    failure_count = failure_count.saturating_add(1);
                }
                result => break result?,
            }
        };
        let mut connection = Connection::new(&self.shared, Token(0));
        connection.open(self.poll.registry(), established)?;
        self.connections.push((Lane::Immediate, connection));
        Ok(())
    }

    fn serve(&mut self) -> Result<()> {
        let mut events = Events::with_capacity(EVENTS_PER_POLL_MAX);
        let mut scratch = vec![0; READ_CHUNK_BYTES];
        while !self.is_finished() {
            let timeout = self
                .poll_timeout()
                .map(|deadline| deadline.saturating_duration_since(Instant::now()));
            match self.poll.poll(&mut events, timeout) {
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                result => result?,
            }
            for event in &events {
                let mut connections = self.connections.iter_mut();
                if let Some((_, connection)) =
                    connections.find(|(_, connection)| connection.token == event.token())
                {
                    connection.set_readable();
                }
            }
            self.handle_inputs();
            for (_, connection) in &mut self.connections {
                connection.run(self.poll.registry(), &mut scratch);
            }
            self.complete_flushes();
            self.close_spare_connections();
        }
        if self.has_answers_before(u64::MAX) {
            self.shared.report_respond_error(ClientError::TimedOut);
        }
        let mut connections = self.connections.iter();
        if connections.any(|(_, connection)| connection.has_unfinished_effects()) {
            warn!("client: Closing before the agent has completed all calls, so they may be lost");
        }
        Ok(())
    }

    fn poll_timeout(&self) -> Option<Instant> {
        let connections = self
            .connections
            .iter()
            .filter_map(|(_, connection)| connection.poll_timeout());
        let flushes = self.flushes.iter().filter_map(|flush| flush.deadline);
        let deadlines = connections.chain(flushes).chain(self.idle_check_at);
        deadlines.chain(self.close_deadline).min()
    }

    /// Whether the client has been dropped, and owes no answers or started calls. A responder can
    /// be assigned requests until it has stopped.
    fn is_finished(&self) -> bool {
        let Some(deadline) = self.close_deadline else {
            return false;
        };
        let mut connections = self.connections.iter();
        let is_busy = connections.any(|(lane, connection)| {
            let is_serving = *lane == Lane::Responders && !connection.is_idle();
            is_serving || connection.has_unfinished_effects()
        });
        if deadline <= Instant::now() {
            return true;
        }
        !is_busy && !self.has_answers_before(u64::MAX)
    }

    fn has_answers_before(&self, seq: u64) -> bool {
        let mut connections = self.connections.iter();
        connections
            .any(|(lane, connection)| lane.carries_answers() && connection.has_answers_before(seq))
    }

    fn handle_inputs(&mut self) {
        self.shared.rearm_waker();
        for _ in 0..INPUTS_PER_TURN_MAX {
            let Ok(input) = self.inputs.try_recv() else {
                return;
            };
            self.handle_input(input);
        }
        self.shared.wake();
    }

    fn handle_input(&mut self, input: Input) {
        match input {
            Input::Submit {
                lane,
                seq,
                command,
                subscription,
            } => match self.final_error() {
                Some(error) => command.reject(error),
                None => self
                    .assign(lane)
                    .submit(seq, command, subscription.map(|boxed| *boxed)),
            },
            Input::Cancel {
                lane,
                seq,
                stop_seq,
            } => {
                if let Some(index) = self.index_of(lane) {
                    self.connections[index].1.cancel(seq, stop_seq);
                }
            }
            Input::Flush { deadline, reply } => {
                for (_, connection) in &mut self.connections {
                    connection.queue_answers();
                }
                let end = self.shared.next_seq();
                self.flushes.push(Flush {
                    end,
                    deadline,
                    reply,
                });
            }
            Input::Close => self.close_deadline = Some(Instant::now() + CLOSE_TIMEOUT),
        }
    }

    /// How a client that does not reconnect has lost its agent. An agent that has rejected
    /// something is still there.
    fn final_error(&self) -> Option<&ClientError> {
        if self.shared.options.reconnects {
            return None;
        }
        let mut errors = self
            .connections
            .iter()
            .filter_map(|(_, connection)| connection.last_error());
        errors.find(|error| !matches!(error, ClientError::Agent { .. }))
    }

    fn index_of(&self, lane: Lane) -> Option<usize> {
        self.connections
            .iter()
            .position(|(owner, _)| *owner == lane)
    }

    /// Returns the connection of a lane, which gets an idle or a new connection if it has none.
    fn assign(&mut self, lane: Lane) -> &mut Connection {
        let spare = || {
            self.connections
                .iter()
                .position(|(_, connection)| connection.is_spare())
        };
        let index = match self.index_of(lane).or_else(spare) {
            Some(index) => index,
            None => {
                let connection = Connection::new(&self.shared, self.free_token());
                self.connections.push((lane, connection));
                self.connections.len() - 1
            }
        };
        let (owner, connection) = &mut self.connections[index];
        *owner = lane;
        connection
    }

    /// The lowest token that no connection has.
    fn free_token(&self) -> Token {
        let mut token = Token(0);
        while self
            .connections
            .iter()
            .any(|(_, connection)| connection.token == token)
        {
            token.0 += 1;
        }
        token
    }

    /// Gives the agent back the connections that have stayed spare, because a small agent has few.
    /// One remains for the next call, and to notice if the agent goes away.
    fn close_spare_connections(&mut self) {
        if self.idle_check_at.is_some_and(|at| at <= Instant::now()) {
            self.idle_check_at = None;
            let mut spare_count = self.count_open(Connection::is_spare);
            for (lane, mut connection) in std::mem::take(&mut self.connections) {
                let is_unused =
                    !connection.was_used && connection.is_open() && connection.is_spare();
                if is_unused && spare_count > 1 {
                    spare_count -= 1;
                } else {
                    connection.was_used = false;
                    self.connections.push((lane, connection));
                }
            }
        }
        // Nothing wakes this thread when the application drops a query, so checking continues
        // while an idle connection is owed an answer.
        if self.idle_check_at.is_none() && self.count_open(Connection::is_idle) > 1 {
            self.idle_check_at = Some(Instant::now() + IDLE_CHECK_INTERVAL);
        }
    }

    fn count_open(&self, is_counted: fn(&Connection) -> bool) -> usize {
        self.connections
            .iter()
            .filter(|(_, connection)| connection.is_open() && is_counted(connection))
            .count()
    }

    fn complete_flushes(&mut self) {
        for flush in std::mem::take(&mut self.flushes) {
            if !self.has_answers_before(flush.end) {
                let _ = flush.reply.send(Ok(()));
            } else if flush
                .deadline
                .is_some_and(|deadline| deadline <= Instant::now())
            {
                let _ = flush.reply.send(Err(ClientError::TimedOut));
            } else if !flush.reply.is_disconnected() {
                self.flushes.push(flush);
            }
        }
    }
}
