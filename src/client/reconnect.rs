//! An event stream that reconnects automatically.

use std::thread;
use std::time::{Duration, Instant};

use super::{Client, ClientError, ClientOptions, Result, StreamEvent, Subscription};

/// Time between attempts to reconnect.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// An update from a [`ReconnectingStream`].
#[derive(Debug)]
#[non_exhaustive]
pub enum StreamUpdate {
    /// The stream has connected or reconnected. Membership changes that happened while disconnected are not reported,
    /// so list the members again.
    Connected,
    /// The connection was lost. Subsequent calls try to reconnect.
    Disconnected(ClientError),
    /// User events may have been missed while disconnected. Any missed event has a Lamport time strictly between
    /// `after_ltime` and `before_ltime`. The gap may also consist only of events that the filter excludes.
    EventsMissed {
        /// Lamport time of the last user event before the disconnect.
        after_ltime: u64,
        /// Lamport time of the first user event after reconnecting.
        before_ltime: u64,
    },
    /// An event from the stream.
    Event(StreamEvent),
}

/// An event stream that waits for its agent to start and reconnects after a restart or a connection failure. Gaps in
/// the user events are reported where they can be detected.
#[derive(Debug)]
pub struct ReconnectingStream {
    options: ClientOptions,
    /// Comma-separated event filters, sent again on each connection.
    filter: String,
    /// The client and its event subscription, or `None` while disconnected.
    connection: Option<(Client, Subscription<StreamEvent>)>,
    /// The event that revealed a gap. The event is held back so that the `EventsMissed` update is returned first.
    deferred_event: Option<StreamEvent>,
    /// Lamport time of the last user event.
    last_event_ltime: Option<u64>,
    /// Whether no user event has arrived on this connection yet.
    awaits_first_user_event: bool,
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
            deferred_event: None,
            last_event_ltime: None,
            awaits_first_user_event: false,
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
        if let Some(event) = self.deferred_event.take() {
            return Ok(Some(StreamUpdate::Event(event)));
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
                Ok(Some(event)) => return Ok(Some(self.handle_event(event))),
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

    /// Records the Lamport time of a user event, and returns the update to deliver for `event`. If the first user event
    /// after a reconnect skips Lamport times, returns `EventsMissed` instead and defers the event to the next call.
    fn handle_event(&mut self, event: StreamEvent) -> StreamUpdate {
        let StreamEvent::User(user_event) = &event else {
            return StreamUpdate::Event(event);
        };
        let before_ltime = user_event.ltime;
        let is_first_on_connection = std::mem::take(&mut self.awaits_first_user_event);
        match self.last_event_ltime.replace(before_ltime) {
            Some(after_ltime)
                if is_first_on_connection && before_ltime > after_ltime.saturating_add(1) =>
            {
                self.deferred_event = Some(event);
                StreamUpdate::EventsMissed {
                    after_ltime,
                    before_ltime,
                }
            }
            _ => StreamUpdate::Event(event),
        }
    }

    /// Makes one attempt to connect and subscribe, and returns whether the attempt succeeded. Fails only if the agent
    /// rejects the auth token or the filter before any connection has succeeded, because retrying would not help.
    fn try_connect(&mut self) -> Result<bool> {
        let attempt = Client::connect(&self.options).and_then(|mut client| {
            let subscription = client.stream(&self.filter)?;
            Ok((client, subscription))
        });
        match attempt {
            Err(error @ ClientError::Agent(_)) if !self.has_connected => return Err(error),
            attempt => self.connection = attempt.ok(),
        }
        self.awaits_first_user_event = true;
        self.has_connected |= self.connection.is_some();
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
            &ClientOptions::new("127.0.0.1:7373".parse().unwrap()),
            "user:deploy",
        );
        let mut gaps = Vec::new();
        // Gaps within one connection are normal, because events that the filter excludes also consume Lamport times.
        for (has_reconnected, ltime) in [(true, 3), (false, 9), (true, 10), (false, 15), (true, 20)]
        {
            stream.awaits_first_user_event |= has_reconnected;
            let event = StreamEvent::User(UserEvent {
                ltime,
                name: "deploy".to_owned(),
                payload: Vec::new(),
                coalesce: false,
                sender: None,
                is_local: false,
            });
            if let StreamUpdate::EventsMissed {
                after_ltime,
                before_ltime,
            } = stream.handle_event(event)
            {
                gaps.push((after_ltime, before_ltime));
            }
        }
        assert_eq!(gaps, [(15, 20)]);
    }
}
