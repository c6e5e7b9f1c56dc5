//! An event stream that reconnects automatically, and resumes from the position of its last record.

use std::thread;
use std::time::{Duration, Instant};

use super::connection::AgentMessage;
use super::{Client, ClientError, ClientOptions, Result, StreamEvent, Subscription, decode};
use crate::wire::rpc::{Command, ResumeFields, StreamRequest, Text};

/// Time between attempts to reconnect.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// An update from a [`ReconnectingStream`].
#[derive(Debug)]
#[non_exhaustive]
pub enum StreamUpdate {
    /// The stream has connected or reconnected.
    Connected,
    /// The connection was lost. Subsequent calls try to reconnect.
    Disconnected(ClientError),
    /// Events may have been missed at this point, so list the members again if you follow them. This comes after every
    /// restart of the agent, and after every reconnect to a Serf agent.
    #[non_exhaustive]
    EventsMissed {
        /// An upper bound that includes events which the filter excludes, or `None` if the number is unknown.
        count: Option<u64>,
    },
    /// An event from the stream.
    Event(StreamEvent),
}

/// A record of a resumable stream.
#[derive(Debug)]
struct Record {
    /// `None` for a record that only carries a position.
    update: Option<StreamUpdate>,
    position: Option<String>,
    /// For a replayed event, the time since the agent delivered it.
    age: Option<Duration>,
}

impl Record {
    fn decode(message: &AgentMessage) -> Result<Self> {
        let fields: ResumeFields<'_> = decode(&message.body)?;
        let update = match &*fields.event {
            "live" | "progress" => None,
            "gap" => Some(StreamUpdate::EventsMissed {
                count: fields.missed,
            }),
            _ => Some(StreamUpdate::Event(StreamEvent::decode(message)?)),
        };
        Ok(Self {
            update,
            position: fields.position.map(Text::into_owned),
            age: fields.age.map(Duration::from_nanos),
        })
    }
}

/// An event stream that waits for its agent to start, and resumes after a restart or a connection failure.
///
/// Every user event and member event after the first connection arrives once and in order, or
/// [`EventsMissed`](StreamUpdate::EventsMissed) takes its place. Only an agent that has crashed may repeat events.
/// Queries that arrive while the stream is disconnected are not replayed.
#[derive(Debug)]
pub struct ReconnectingStream {
    options: ClientOptions,
    /// Comma-separated event filters, sent again on each connection.
    filter: String,
    /// The client and its event subscription, or `None` while disconnected.
    connection: Option<(Client, Subscription<Record>)>,
    /// The position from which to resume, or empty if there is none.
    position: String,
    /// The age of the last event, if it was replayed.
    replayed_age: Option<Duration>,
    /// Whether the stream has reconnected without a position, and has yet to report that.
    has_unreported_gap: bool,
    /// Whether an earlier connection succeeded. If so, the auth token and filter are known to be valid, and later
    /// rejections are treated as transient.
    has_connected: bool,
}

impl ReconnectingStream {
    /// Creates a stream without connecting, so the agent does not need to be running yet. `filter` is a comma-separated
    /// list of event filters, or empty for all events.
    pub fn new(options: &ClientOptions, filter: &str) -> Self {
        Self {
            options: options.clone(),
            filter: filter.to_owned(),
            connection: None,
            position: String::new(),
            replayed_age: None,
            has_unreported_gap: false,
            has_connected: false,
        }
    }

    /// Returns the underlying client, or `None` while disconnected. Use it to make requests between events, or to poll
    /// its file descriptor.
    pub fn client(&mut self) -> Option<&mut Client> {
        self.connection.as_mut().map(|(client, _)| client)
    }

    /// Waits up to `timeout` for the next update, or indefinitely if `timeout` is `None`. Returns `None` on timeout. A
    /// connection attempt can overrun `timeout`, up to the timeouts in the options.
    ///
    /// # Errors
    /// Returns [`ClientError::Agent`] if the agent rejects the auth token or the filter, unless they were accepted on
    /// an earlier connection.
    pub fn next_update(&mut self, timeout: Option<Duration>) -> Result<Option<StreamUpdate>> {
        if std::mem::take(&mut self.has_unreported_gap) {
            return Ok(Some(StreamUpdate::EventsMissed { count: None }));
        }
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            let remaining =
                deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
            let Some((client, subscription)) = &mut self.connection else {
                if self.try_connect()? {
                    return Ok(Some(StreamUpdate::Connected));
                }
                let retry_delay = remaining.map_or(RECONNECT_INTERVAL, |remaining| {
                    remaining.min(RECONNECT_INTERVAL)
                });
                if retry_delay.is_zero() {
                    return Ok(None);
                }
                thread::sleep(retry_delay);
                continue;
            };
            match client.next(subscription, remaining) {
                Ok(Some(record)) => {
                    if let Some(position) = record.position {
                        self.position = position;
                    }
                    self.replayed_age = record.age;
                    if record.update.is_some() {
                        return Ok(record.update);
                    }
                }
                Ok(None) if remaining == Some(Duration::ZERO) => return Ok(None),
                // The wait timed out or was interrupted by a signal. The next iteration checks the deadline.
                Ok(None) => {}
                Err(error) => {
                    self.connection = None;
                    return Ok(Some(StreamUpdate::Disconnected(error)));
                }
            }
        }
    }

    /// Makes one attempt to connect and subscribe, and returns whether the attempt succeeded. Fails only if the agent
    /// rejects the auth token or the filter before any connection has succeeded, because retrying would not help.
    fn try_connect(&mut self) -> Result<bool> {
        match self.subscribe() {
            Ok(connection) => {
                self.connection = Some(connection);
                self.has_unreported_gap = self.has_connected && self.position.is_empty();
                self.has_connected = true;
                Ok(true)
            }
            Err(error @ ClientError::Agent(_)) if !self.has_connected => Err(error),
            Err(_) => Ok(false),
        }
    }

    fn subscribe(&mut self) -> Result<(Client, Subscription<Record>)> {
        let mut client = Client::connect(&self.options)?;
        // After a rollback to Serf, whose statistics lack this section, the agent would silently ignore the position.
        if !self.position.is_empty() && !client.stats()?.contains_key("rpc") {
            self.position.clear();
        }
        let request = StreamRequest {
            after: Some(Text::from_escaped(&self.position)),
            prefetch: None,
            r#type: Text::from_escaped(&self.filter),
        };
        let subscription = client.subscribe(Command::Stream, &request, Record::decode)?;
        // Serf acknowledges a subscription before it takes effect, but does not start the next request until then.
        if self.position.is_empty() {
            client.stats()?;
        }
        Ok((client, subscription))
    }
}

#[cfg(feature = "tools")]
impl ReconnectingStream {
    /// Makes a new stream start with all events in the agent's history, after a gap.
    pub(crate) fn with_history(mut self) -> Self {
        // No run of an agent issues this position.
        self.position = "0".to_owned();
        self
    }

    /// If the last event was replayed, returns how long before the replay the agent had delivered it.
    pub(crate) const fn replayed_age(&self) -> Option<Duration> {
        self.replayed_age
    }

    /// Closes the connection, so that the next update reconnects.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
    }
}
