//! An event stream that reconnects automatically.

use std::thread;
use std::time::{Duration, Instant};

use super::{Client, ClientError, Options, Result, StreamEvent, Subscription};

/// Time between attempts to reconnect.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An update from a [`ReconnectingStream`].
#[derive(Debug)]
#[non_exhaustive]
pub enum StreamUpdate {
    /// The stream has connected or reconnected. Membership changes that happened while disconnected are not reported, so list
    /// the members again.
    Connected,
    /// The connection was lost. Subsequent calls try to reconnect.
    Disconnected(ClientError),
    /// User events may have been missed while disconnected. This affects events that match the filter and have a Lamport time
    /// between `after` and `before`.
    Missed {
        /// Lamport time of the last user event before the disconnect.
        after: u64,
        /// Lamport time of the next user event.
        before: u64,
    },
    /// An event from the stream.
    Event(StreamEvent),
}

/// An event stream that waits for its agent to start and reconnects after a restart or a connection failure. Gaps in the user
/// events are reported where they can be detected.
#[derive(Debug)]
pub struct ReconnectingStream {
    options: Options,
    filter: String,
    connection: Option<(Client, Subscription<StreamEvent>)>,
    /// The event to return after a `Missed` update.
    next: Option<StreamEvent>,
    /// Lamport time of the last user event.
    last: Option<u64>,
    /// Whether no user event has arrived on this connection yet.
    resumed: bool,
    /// Whether an agent has accepted the auth token and filter before. If so, later rejections are treated as transient.
    accepted: bool,
}

impl ReconnectingStream {
    /// Creates a stream without connecting, so the agent does not need to be running yet. `filter` is a comma-separated list of
    /// event filters, or empty for all events.
    pub fn new(options: &Options, filter: &str) -> Self {
        Self {
            options: options.clone(),
            filter: filter.to_owned(),
            connection: None,
            next: None,
            last: None,
            resumed: false,
            accepted: false,
        }
    }

    /// Returns the underlying client, or `None` while disconnected. Use it to make requests between events, or to poll its file
    /// descriptor.
    pub fn client(&mut self) -> Option<&mut Client> {
        self.connection.as_mut().map(|(client, _)| client)
    }

    /// Waits up to `timeout` for the next update, or indefinitely if `timeout` is `None`. Returns `None` on timeout. A
    /// connection attempt can overrun `timeout`, up to the timeouts in the options.
    ///
    /// # Errors
    /// Returns [`ClientError::Agent`] if the agent rejects the auth token or the filter, unless they were accepted on an earlier
    /// connection.
    pub fn next_update(&mut self, timeout: Option<Duration>) -> Result<Option<StreamUpdate>> {
        if let Some(event) = self.next.take() {
            return Ok(Some(StreamUpdate::Event(event)));
        }
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        loop {
            let left = deadline.map(|at| at.saturating_duration_since(Instant::now()));
            let Some((client, events)) = &mut self.connection else {
                if self.connect()? {
                    return Ok(Some(StreamUpdate::Connected));
                }
                let pause = left.map_or(RETRY_INTERVAL, |left| left.min(RETRY_INTERVAL));
                if pause.is_zero() {
                    return Ok(None);
                }
                thread::sleep(pause);
                continue;
            };
            match client.next(events, left) {
                Ok(Some(event)) => return Ok(Some(self.note(event))),
                Ok(None) if left == Some(Duration::ZERO) => return Ok(None),
                // The wait was interrupted by a signal or timed out.
                Ok(None) => {}
                Err(error) => {
                    self.connection = None;
                    return Ok(Some(StreamUpdate::Disconnected(error)));
                }
            }
        }
    }

    /// Returns the update for `event`, or first reports a gap if events may have been missed.
    fn note(&mut self, event: StreamEvent) -> StreamUpdate {
        let StreamEvent::User(user) = &event else {
            return StreamUpdate::Event(event);
        };
        let before = user.ltime;
        let is_first = std::mem::take(&mut self.resumed);
        match self.last.replace(before) {
            Some(after) if is_first && before > after + 1 => {
                self.next = Some(event);
                StreamUpdate::Missed { after, before }
            }
            _ => StreamUpdate::Event(event),
        }
    }

    /// Tries to connect once, and returns whether it succeeded.
    fn connect(&mut self) -> Result<bool> {
        let connected = Client::connect(&self.options).and_then(|mut client| {
            let events = client.stream(&self.filter)?;
            Ok((client, events))
        });
        match connected {
            Err(error @ ClientError::Agent(_)) if !self.accepted => return Err(error),
            connected => self.connection = connected.ok(),
        }
        self.resumed = true;
        self.accepted |= self.connection.is_some();
        Ok(self.connection.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::UserEvent;

    #[test]
    fn lamport_gap_is_reported_only_after_reconnect() {
        let mut stream = ReconnectingStream::new(
            &Options::new("127.0.0.1:7373".parse().unwrap()),
            "user:deploy",
        );
        let mut missed = Vec::new();
        // Events with other names also consume Lamport times.
        for (resumed, ltime) in [(true, 3), (false, 9), (true, 10), (false, 15), (true, 20)] {
            stream.resumed |= resumed;
            let event = StreamEvent::User(UserEvent {
                ltime,
                name: "deploy".to_owned(),
                payload: Vec::new(),
                coalesce: false,
            });
            if let StreamUpdate::Missed { after, before } = stream.note(event) {
                missed.push((after, before));
            }
        }
        assert_eq!(missed, [(15, 20)]);
    }
}
