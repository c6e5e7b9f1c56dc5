//! The application's end of the I/O thread.
//!
//! Every client, call, receiver and unanswered request holds the [`Handle`], and the I/O thread
//! holds none, so the thread runs for exactly as long as the application can use it.

use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::buffer::{BufferReader, Item, buffer};
use super::decoder::Message;
use super::io_thread::{Input, IoThread, Lane, USER_EVENT_LANES, WAKER_TOKEN};
use super::pending::{Body, PendingCommand, Purpose};
use super::responses::{self, AgentTraits};
use super::shared::Shared;
use super::subscriptions::{Backpressure, Subscription, Topic};
use super::{ClientError, ClientOptions, Result};
use crate::util::mutex::lock_ignoring_poison;
use crate::wire::rpc::Command;

/// The buffer of a responder or a query. The prefetch limit and the size of the cluster normally
/// keep it far smaller.
const FIXED_BUFFER_BYTES: usize = 64 * 1024 * 1024;
/// Subscriptions to user events get one lane for this many connections that the agent accepts, so
/// that a few programs cannot fill a small agent.
const AGENT_CLIENTS_PER_LANE: usize = 16;

pub(super) struct Handle {
    /// Each subscriber holds a reference to its lane, so the reference counts show how busy the
    /// lanes are.
    user_event_lanes: Mutex<[Arc<()>; USER_EVENT_LANES]>,
    agent_traits: OnceLock<AgentTraits>,
    shared: Arc<Shared>,
    /// The queue is unbounded, because the I/O thread always reads it. Unlike flume, the standard
    /// channel drops its queued inputs with the receiver, which completes their calls.
    inputs: mpsc::Sender<Input>,
    /// `None` while the thread is still connecting, for which a drop does not wait.
    thread: Option<JoinHandle<()>>,
}

impl Handle {
    pub(super) async fn connect(options: ClientOptions) -> Result<Arc<Self>> {
        let poll = mio::Poll::new()?;
        let waker = mio::Waker::new(poll.registry(), WAKER_TOKEN)?;
        let shared = Arc::new(Shared::new(options, waker));
        let (inputs, input_receiver) = mpsc::channel();
        let (reply, connected) = flume::bounded(1);
        let mut handle = Self {
            user_event_lanes: Mutex::default(),
            agent_traits: OnceLock::new(),
            shared: Arc::clone(&shared),
            inputs,
            thread: None,
        };
        let run = move || IoThread::run(shared, poll, input_receiver, &reply);
        let thread = thread::Builder::new()
            .name("serfling-client".into())
            .spawn(run)?;
        receive(connected).await?;
        handle.thread = Some(thread);
        Ok(Arc::new(handle))
    }

    pub(super) fn options(&self) -> &ClientOptions {
        &self.shared.options
    }

    fn send(&self, input: Input) {
        if self.inputs.send(input).is_ok() {
            self.shared.wake();
        }
    }

    /// Sends a command, and returns its response, which may carry an error.
    pub(super) async fn call(
        self: &Arc<Self>,
        lane: Lane,
        command: Command,
        body: Body,
        timeout: Duration,
    ) -> Result<Message> {
        let mut guard = CommandGuard::new(self, lane);
        let response = guard.submit(command, body, timeout, None).await;
        guard.is_finished = true;
        response
    }

    /// Asks the agent the first time. Only a client that reconnects can meet another agent later.
    async fn agent_traits(self: &Arc<Self>, timeout: Duration) -> Result<AgentTraits> {
        if let Some(traits) = self.agent_traits.get() {
            return Ok(*traits);
        }
        let response = self.call(Lane::Immediate, Command::Stats, Body::NONE, timeout);
        let traits = responses::agent_traits(&response.await?)?;
        Ok(*self.agent_traits.get_or_init(|| traits))
    }

    /// Opens a subscription, and returns once it is in effect.
    pub(super) async fn subscribe(
        self: &Arc<Self>,
        mut topic: Topic,
        timeout: Duration,
    ) -> Result<Subscriber> {
        let started_at = Instant::now();
        let time_left = || timeout.saturating_sub(started_at.elapsed());
        if let Topic::Events {
            position: None,
            backpressure,
            ..
        } = &mut topic
            && *backpressure != Backpressure::Off
            && !self.agent_traits(timeout).await?.reports_drops
        {
            *backpressure = Backpressure::Off;
        }
        let mut lane_use = None;
        let (lane, buffer_bytes) = match topic {
            Topic::Events {
                backpressure: Backpressure::Isolated,
                ..
            } => {
                // Serf needs no isolation, because no stream pauses for it.
                let clients_max = self.agent_traits(time_left()).await?.clients_max;
                let lane_count = clients_max
                    .map_or(1, |count| count / AGENT_CLIENTS_PER_LANE)
                    .clamp(1, USER_EVENT_LANES);
                let lanes = lock_ignoring_poison(&self.user_event_lanes);
                let least_used =
                    (0..lane_count).min_by_key(|&index| Arc::strong_count(&lanes[index]));
                let index = least_used.unwrap_or_default();
                lane_use = Some(Arc::clone(&lanes[index]));
                (Lane::UserEvents(index), self.options().event_buffer_bytes)
            }
            Topic::Events { .. } | Topic::Log { .. } => {
                (Lane::Events, self.options().event_buffer_bytes)
            }
            // One item is enough to show that the list has changed.
            Topic::MemberChanges => (Lane::Events, 0),
            Topic::Requests { .. } => (Lane::Responders, FIXED_BUFFER_BYTES),
            Topic::Replies { .. } => (Lane::Immediate, FIXED_BUFFER_BYTES),
        };
        let (writer, reader) = buffer(buffer_bytes);
        let (command, body) = topic.command(false);
        let subscription = Box::new(Subscription::new(topic, writer));
        let subscriber = Subscriber {
            guard: CommandGuard::new(self, lane),
            reader,
            _lane_use: lane_use,
            handle: Arc::clone(self),
        };
        subscriber
            .guard
            .submit(command, body, time_left(), Some(subscription))
            .await?
            .check()?;
        if command == Command::Stream {
            // The agent has accepted the stream, so from here on, it is the receiver that reports a
            // disconnect.
            let _ = self
                .call(lane, Command::Stop, Body::barrier(), time_left())
                .await;
        }
        Ok(subscriber)
    }

    pub(super) async fn flush(&self, timeout: Duration) -> Result<()> {
        let (reply, flushed) = flume::bounded(1);
        let deadline = Instant::now().checked_add(timeout);
        self.send(Input::Flush { deadline, reply });
        receive(flushed).await?;
        self.shared.take_respond_error()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.send(Input::Close);
        // Wait, because the process may exit next. A waker can drop the last handle on the I/O
        // thread.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            let _ = thread.join();
        }
    }
}

/// Waits for a result from the I/O thread, which replies unless it has failed.
async fn receive<T>(result: flume::Receiver<Result<T>>) -> Result<T> {
    result
        .recv_async()
        .await
        .unwrap_or(Err(ClientError::Closed))
}

/// Identifies a command, and cancels it and its subscription when dropped.
struct CommandGuard {
    handle: Arc<Handle>,
    lane: Lane,
    seq: u64,
    is_finished: bool,
}

impl CommandGuard {
    fn new(handle: &Arc<Handle>, lane: Lane) -> Self {
        Self {
            handle: Arc::clone(handle),
            lane,
            seq: handle.shared.next_seq(),
            is_finished: false,
        }
    }

    async fn submit(
        &self,
        command: Command,
        body: Body,
        timeout: Duration,
        subscription: Option<Box<Subscription>>,
    ) -> Result<Message> {
        body.check_size()?;
        let (reply, response) = flume::bounded(1);
        self.handle.send(Input::Submit {
            lane: self.lane,
            seq: self.seq,
            command: PendingCommand::new(command, body, timeout, Purpose::Call(reply)),
            subscription,
        });
        receive(response).await
    }

    fn cancel(&self) {
        self.handle.send(Input::Cancel {
            lane: self.lane,
            seq: self.seq,
            stop_seq: self.handle.shared.next_seq(),
        });
    }
}

impl Drop for CommandGuard {
    fn drop(&mut self) {
        if !self.is_finished {
            self.cancel();
        }
    }
}

/// The application's end of a subscription.
///
/// The fields drop in order: the subscription stops, its unread requests are rejected, and only
/// then may the client close.
pub(super) struct Subscriber {
    guard: CommandGuard,
    reader: BufferReader,
    _lane_use: Option<Arc<()>>,
    pub(super) handle: Arc<Handle>,
}

impl Subscriber {
    pub(super) fn poll_item(&self, cx: &Context<'_>) -> Poll<Option<Item>> {
        self.reader.poll_pop(cx, || self.handle.shared.wake())
    }

    /// Ends the subscription after the records that the agent has sent by the time it learns of
    /// that.
    pub(super) fn stop(&self) {
        self.guard.cancel();
    }
}
