//! The agent's HTTP API, for curl, dashboards and browsers.
//!
//! Paths, methods and field names follow Consul's agent API wherever there is an equivalent, so that existing clients and
//! knowledge carry over. Events and query responses are streamed as server-sent events. All other responses except pages are
//! JSON, and error messages suggest a fix. `dist/openapi.yaml` specifies the API.
//!
//! [`HttpServer`] is a sans-I/O protocol core that never reads the clock. Its clients are part of the shared [`Sessions`], which
//! accept connections, buffer output, and track operations and queries. [`HttpServer`] owns only HTTP-specific state, such as
//! partially received requests and recent events, and takes the cluster and the [`Sessions`] as arguments.
//!
//! Sources: RFC 9110 (HTTP semantics), RFC 9112 (HTTP/1.1), and the HTML (server-sent events) and Fetch living standards.
//!
//! Invariants:
//! - Each request gets exactly one response, in request order. A pending request blocks the client's later requests.
//! - All of a client's state is removed when it disconnects.
//! - Buffered output counts against [`rpc::Config::memory_bytes_max`](crate::rpc::Config). Beyond that limit, clients that are
//!   not reading are closed.

mod dispatch;
mod history;
mod lists;
mod queries;
mod request;
mod response;
mod router;
mod streams;
mod view;
mod waits;

use std::collections::HashMap;
use std::time::Instant;

use log::debug;
use serde_json::json;

use self::dispatch::response_to;
use self::history::{EventLog, History, push_event};
use self::lists::Parts;
use self::queries::QueryReplies;
use self::request::{Head, Parsed, Parser};
use self::response::{Response, ResponseOptions, push_stream_head};
use self::router::{Endpoint, Route, route};
use self::streams::{Stream, Streams};
use self::waits::{BlockingQueries, Wait};
use crate::cluster::{Cluster, Output};
use crate::model::{Event, InvalidField};
use crate::sessions::{Pause, QUICK_BYTES_MAX, SessionId, Sessions};

/// A comment line sent periodically on idle streams, so that proxies and routers do not drop the connection.
const SSE_HEARTBEAT: &[u8] = b":\n\n";

/// Configuration for the HTTP server.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Config {
    /// Hostnames that browsers may use for this server, in addition to IP addresses and `localhost`.
    pub host_names: Vec<String>,
    /// Hostnames under which a reverse proxy serves the status page, on any port.
    pub allowed_names: Vec<String>,
    /// A number that differs between runs of this node with high probability. It is included in event IDs.
    pub run: u32,
}

/// A request whose head has been parsed, but which has not been executed yet.
#[derive(Debug)]
struct Request {
    head: Head,
    route: Route,
    /// The parameters of a blocking query, if this is one.
    wait: Option<Wait>,
}

impl Request {
    /// Whether the request is expensive regardless of its body, because it uses regular expressions or scans all members.
    fn may_take_long(&self) -> bool {
        let parameters = &self.route.parameters;
        match self.route.endpoint {
            Endpoint::Query => parameters
                .get("tag")
                .or_else(|| parameters.get("outcomes"))
                .is_some(),
            Endpoint::List(listing) => listing.selects(parameters),
            Endpoint::Metrics | Endpoint::AgentMetrics | Endpoint::This | Endpoint::History => true,
            _ => self.head.target.len() > QUICK_BYTES_MAX,
        }
    }
}

/// The long-running response that a client is receiving, other than for an operation.
#[derive(Debug, Default)]
enum ActiveResponse {
    #[default]
    Nothing,
    Query(QueryReplies),
    List(Box<Parts>),
    Stream(Stream),
}

/// HTTP-specific state of a client.
#[derive(Debug, Default)]
struct HttpSession {
    parser: Parser,
    /// The request whose body is being received.
    request: Option<Box<Request>>,
    /// How to frame the response to the current request.
    form: ResponseOptions,
    doing: ActiveResponse,
}

/// A sans-I/O HTTP server.
pub struct HttpServer {
    config: Config,
    started: Instant,
    events: EventLog,
    history: History,
    conversations: HashMap<SessionId, HttpSession>,
    streams: Streams,
    waits: BlockingQueries,
}

impl HttpServer {
    /// Creates a server with no clients.
    ///
    /// # Errors
    /// Returns the offending field if the configuration is invalid.
    pub fn new(now: Instant, config: Config) -> Result<Self, InvalidField> {
        for (field, names) in [
            ("host_names", &config.host_names),
            ("allowed_names", &config.allowed_names),
        ] {
            if names.iter().any(String::is_empty) {
                return Err(InvalidField::new(field, "names must not be empty"));
            }
        }
        Ok(Self {
            events: EventLog::new(config.run),
            history: History::default(),
            config,
            started: now,
            conversations: HashMap::new(),
            streams: Streams::default(),
            waits: BlockingQueries::default(),
        })
    }

    /// Sends the next events if the client has a stream. Returns whether it has one, in which case no further requests are
    /// processed.
    pub(crate) fn feed(&mut self, sessions: &mut Sessions, id: SessionId) -> bool {
        if let Some(conversation) = self.conversations.get_mut(&id)
            && let ActiveResponse::Stream(stream) = &mut conversation.doing
        {
            self.streams.feed(&self.events, sessions, id, stream);
            return true;
        }
        false
    }

    /// Returns the memory used by a client's partially received request, in bytes.
    pub(crate) fn request_bytes(&self, id: SessionId) -> usize {
        let conversation = self.conversations.get(&id);
        conversation.map_or(0, |conversation| conversation.parser.body_bytes())
    }

    /// Removes the state of a disconnected client.
    pub fn handle_gone(&mut self, sessions: &mut Sessions, id: SessionId) {
        self.waits.remove(id);
        let conversation = self.conversations.remove(&id);
        match conversation.map(|conversation| conversation.doing) {
            Some(ActiveResponse::Query(answers)) => answers.clear(&mut sessions.connections),
            Some(ActiveResponse::Stream(_)) => self.streams.close(id),
            Some(ActiveResponse::Nothing | ActiveResponse::List(_)) | None => {}
        }
        if self.conversations.is_empty() {
            self.conversations = HashMap::new();
        }
    }

    /// Resumes blocking queries that have timed out, and periodically samples statistics. Call this whenever any timer fires.
    pub(crate) fn handle_timeout<C: Cluster>(
        &mut self,
        now: Instant,
        sessions: &mut Sessions,
        cluster: &C,
    ) {
        self.history.note(self.seconds_at(now), sessions, cluster);
        self.waits
            .wake(now, &mut sessions.connections, cluster.members_version());
    }

    /// When to call [`handle_timeout`](Self::handle_timeout) next.
    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.waits.poll_timeout()
    }

    /// Stores a cluster event for all streams.
    pub fn handle_event(&mut self, now: Instant, event: &Event) {
        self.events.add(self.seconds_at(now), event);
    }

    /// Stores a report of lost user events for all streams of user events.
    pub(crate) fn handle_loss(&mut self, now: Instant, sender: &str, count: u64) {
        self.events.add_loss(self.seconds_at(now), sender, count);
    }

    /// Whether any clients need to be [woken](Self::wake).
    pub(crate) fn has_news<C: Cluster>(&self, cluster: &C) -> bool {
        self.streams.has_news(&self.events) || self.waits.has_news(cluster.members_version())
    }

    /// Schedules the clients affected by events or membership changes since the last call. Call this once per event loop
    /// iteration.
    pub(crate) fn wake<C: Cluster>(&mut self, now: Instant, sessions: &mut Sessions, cluster: &C) {
        let version = cluster.members_version();
        if self.waits.has_news(version) {
            self.waits.wake(now, &mut sessions.connections, version);
        }
        if !self.streams.has_news(&self.events) {
            return;
        }
        let (first, clients) = self.streams.take_news(&self.events);
        for id in clients {
            if let Some(conversation) = self.conversations.get_mut(&id)
                && let ActiveResponse::Stream(stream) = &mut conversation.doing
                && stream.wake(first)
            {
                sessions.connections.set_has_more_output(id, true);
            }
        }
    }

    /// Forwards an operation's result or a query update to the client that is waiting for it.
    pub(crate) fn handle_reply(&mut self, sessions: &mut Sessions, id: SessionId, reply: &Output) {
        let conversation = self.conversations.get_mut(&id);
        let doing = conversation.map(|conversation| &mut conversation.doing);
        match (reply, doing) {
            (Output::QueryDone { .. }, Some(doing)) => {
                if let ActiveResponse::Query(answers) = std::mem::take(doing) {
                    match answers.finish(&mut sessions.connections, id) {
                        Some(response) => self.respond(sessions, id, &response),
                        None => sessions.connections.finish(id),
                    }
                }
            }
            (Output::Completed { outcome, .. }, _) => {
                self.respond(sessions, id, &response_to(outcome));
            }
            (reply, Some(ActiveResponse::Query(replies))) => {
                return replies.add(&mut sessions.connections, id, reply);
            }
            _ => return,
        }
        sessions.connections.resume(id);
    }

    /// Parses and handles the next piece of a request. Returns the number of bytes consumed, or `None` if more input is needed
    /// or the request is deferred.
    pub(crate) fn handle_part<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        id: SessionId,
        input: &[u8],
    ) -> Option<usize> {
        let seconds = self.seconds_at(sessions.now());
        let conversation = self.conversations.entry(id).or_default();
        if let Some(request) = &conversation.request
            && let (Endpoint::List(listing), Some(wait)) = (request.route.endpoint, request.wait)
        {
            let version = cluster.members_version();
            let index = waits::index(self.config.run, listing, version, seconds);
            let state = (version, index);
            let (now, connections) = (sessions.now(), &mut sessions.connections);
            if self
                .waits
                .must_wait(now, connections, id, (wait, listing), state)
            {
                return None;
            }
        }
        if let Some(request) = &conversation.request
            && let Endpoint::List(listing) = request.route.endpoint
            && sessions.must_wait_to_list(
                cluster,
                id,
                &lists::asked(&request.head.target, seconds),
                listing.selects(&request.route.parameters),
            )
        {
            return None;
        }
        if let Some(request) = &conversation.request
            && (request.may_take_long() || conversation.parser.is_long())
            && sessions.defer_to_slow_queue(id)
        {
            return None;
        }
        let (length, parsed) = match conversation.parser.advance(input) {
            Ok(advanced) => advanced,
            Err(refusal) => {
                self.respond_last(sessions, id, &refusal);
                return None;
            }
        };
        match parsed {
            Parsed::Incomplete if length == 0 => return None,
            Parsed::Incomplete => {}
            Parsed::Head(head) => self.handle_head(sessions, id, *head),
            Parsed::Body(body) => self.handle_body(sessions, cluster, id, body),
        }
        Some(length)
    }

    /// Handles a request head. Unauthorized requests are rejected before their body is read.
    fn handle_head(&mut self, sessions: &mut Sessions, id: SessionId, head: Head) {
        let Some(conversation) = self.conversations.get_mut(&id) else {
            return;
        };
        conversation.form = ResponseOptions {
            keep_alive: head.keep_alive,
            head_only: head.method == "HEAD",
        };
        let route = route(&head.method, &head.target).and_then(|route| {
            self.config.check(sessions, id, &head, &route)?;
            route.check_parameters()?;
            let wait = match route.endpoint {
                Endpoint::List(_) => Wait::of(sessions.now(), &route.parameters)?,
                _ => None,
            };
            Ok((route, wait))
        });
        let route = route.inspect_err(|refusal| {
            debug!(client = id.number(); "agent.http: Rejecting a request: {}", refusal.status);
        });
        match route {
            Ok((route, wait)) => {
                if head.expects_continue && head.has_body {
                    let go_on = b"HTTP/1.1 100 Continue\r\n\r\n";
                    sessions
                        .connections
                        .append(id, |out| out.extend_from_slice(go_on));
                }
                conversation.request = Some(Box::new(Request { head, route, wait }));
            }
            // Close the connection, because the body would otherwise be parsed as the next request, and draining it is not
            // worthwhile.
            Err(response) if head.has_body => self.respond_last(sessions, id, &response),
            Err(response) => self.respond(sessions, id, &response),
        }
    }

    /// Handles a request after its body has arrived.
    fn handle_body<C: Cluster>(
        &mut self,
        sessions: &mut Sessions,
        cluster: &mut C,
        id: SessionId,
        body: Vec<u8>,
    ) {
        let conversation = self.conversations.get_mut(&id);
        // There is no request if its head was rejected.
        let Some(request) = conversation.and_then(|conversation| conversation.request.take())
        else {
            return;
        };
        if let Some(allowed) = request.route.options {
            let response = Response::empty("204 No Content").with_header("Allow", allowed);
            return self.respond(sessions, id, &response);
        }
        match self.carry_out(sessions, cluster, id, *request, body) {
            Ok(Some(response)) | Err(response) => self.respond(sessions, id, &response),
            Ok(None) => {}
        }
    }

    /// Sends a response, and keeps the connection open unless the client asked to close it.
    fn respond(&mut self, sessions: &mut Sessions, id: SessionId, response: &Response) {
        let Some(conversation) = self.conversations.get(&id) else {
            return;
        };
        response.send(&mut sessions.connections, id, conversation.form);
    }

    /// Sends a response and closes the connection.
    fn respond_last(&mut self, sessions: &mut Sessions, id: SessionId, response: &Response) {
        if let Some(conversation) = self.conversations.get_mut(&id) {
            conversation.form.keep_alive = false;
        }
        self.respond(sessions, id, response);
    }

    /// Starts a stream with a `hello` event, from which the client can convert event timestamps to wall-clock time.
    fn open_stream(&mut self, sessions: &mut Sessions, id: SessionId, stream: Stream) {
        let at = self.seconds_at(sessions.now());
        let Some(conversation) = self.conversations.get_mut(&id) else {
            return;
        };
        self.streams.open(&self.events, id, &stream);
        conversation.doing = ActiveResponse::Stream(stream);
        let connections = &mut sessions.connections;
        connections.pause(id, Pause::Stream, SSE_HEARTBEAT);
        connections.append(id, |out| {
            push_stream_head(out);
            push_event(out, "hello", &json!({ "At": at }));
        });
        self.feed(sessions, id);
    }

    /// Returns the seconds since the server started, with millisecond precision.
    fn seconds_at(&self, now: Instant) -> f64 {
        let millis = now.saturating_duration_since(self.started).as_millis();
        millis as f64 / 1000.0
    }
}

#[cfg(test)]
mod tests;
