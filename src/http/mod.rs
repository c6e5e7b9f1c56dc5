//! The agent over HTTP, for curl, dashboards and browsers.
//!
//! Paths, methods and names of fields follow Consul's agent where it has an equivalent, so that existing clients and
//! habits work. Events and answers to queries are server-sent events. All answers except pages are JSON, and errors say
//! what to do. `dist/openapi.yaml` describes the API.
//!
//! [`HttpServer`] is the whole server without its sockets. Like every protocol core it does no I/O and reads no clock. Its
//! clients are among the [`Sessions`], which accept them, hold what waits for them, and know their operations and queries.
//! [`HttpServer`] owns what is HTTP's: requests that are arriving, and recent events. It gets the cluster and the
//! [`Sessions`] as arguments.
//!
//! Sources: RFC 9110 (semantics), RFC 9112 (the wire), the living standards of HTML (server-sent events) and Fetch.
//!
//! Invariants:
//! - Each request of a client gets one answer, in the order of the requests. While one takes time, later ones wait.
//! - A client that is gone leaves no state behind.
//! - What waits for clients counts against [`rpc::Config::memory_bytes_max`](crate::rpc::Config). Beyond it, clients that
//!   don't read are closed.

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
use self::response::{Form, Response, push_stream_head};
use self::router::{Endpoint, Route, route};
use self::streams::{Stream, Streams};
use self::waits::{Wait, Waits};
use crate::cluster::{Cluster, Output};
use crate::model::{Event, InvalidField};
use crate::sessions::{Pause, QUICK_BYTES_MAX, SessionId, Sessions};

/// What a quiet stream is sent now and then, so that no proxy or router between takes it for dead.
const SIGN_OF_LIFE: &[u8] = b":\n\n";

/// Settings of the server.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Config {
    /// Names under which browsers may address this server, besides its IP addresses and `localhost`.
    pub host_names: Vec<String>,
    /// Names under which a proxy serves the status page, at any port.
    pub allowed_names: Vec<String>,
    /// A number that differs between runs of this node, with high probability. It is part of the event IDs.
    pub run: u32,
}

/// A request whose body has not arrived completely.
#[derive(Debug)]
struct Request {
    head: Head,
    route: Route,
    /// The change for which it waits.
    wait: Option<Wait>,
}

impl Request {
    /// Whether the answer may take long, apart from the body: it needs expressions, or a look at all members.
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

/// What a client waits for besides operations.
#[derive(Debug, Default)]
enum Doing {
    #[default]
    Nothing,
    Query(QueryReplies),
    List(Box<Parts>),
    Stream(Stream),
}

/// What is HTTP's about a client.
#[derive(Debug, Default)]
struct Conversation {
    parser: Parser,
    /// The request whose body is arriving.
    request: Option<Box<Request>>,
    /// The form of the answer to the current request.
    form: Form,
    doing: Doing,
}

/// The HTTP server without its sockets.
pub struct HttpServer {
    config: Config,
    started: Instant,
    events: EventLog,
    history: History,
    conversations: HashMap<SessionId, Conversation>,
    streams: Streams,
    waits: Waits,
}

impl HttpServer {
    /// A server without clients.
    ///
    /// # Errors
    /// The field of the configuration with which it cannot work.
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
            waits: Waits::default(),
        })
    }

    /// Sends a client the next events, if it has a stream. Returns whether it has one: then it has no more requests.
    pub(crate) fn feed(&mut self, sessions: &mut Sessions, id: SessionId) -> bool {
        if let Some(conversation) = self.conversations.get_mut(&id)
            && let Doing::Stream(stream) = &mut conversation.doing
        {
            self.streams.feed(&self.events, sessions, id, stream);
            return true;
        }
        false
    }

    /// Memory of a client's request that is arriving, in bytes.
    pub(crate) fn request_bytes(&self, id: SessionId) -> usize {
        let conversation = self.conversations.get(&id);
        conversation.map_or(0, |conversation| conversation.parser.body_bytes())
    }

    /// Forgets a client that is gone.
    pub fn handle_gone(&mut self, sessions: &mut Sessions, id: SessionId) {
        self.waits.remove(id);
        let conversation = self.conversations.remove(&id);
        match conversation.map(|conversation| conversation.doing) {
            Some(Doing::Query(answers)) => answers.clear(&mut sessions.connections),
            Some(Doing::Stream(_)) => self.streams.close(id),
            Some(Doing::Nothing | Doing::List(_)) | None => {}
        }
        if self.conversations.is_empty() {
            self.conversations = HashMap::new();
        }
    }

    /// Answers clients that have waited long enough, and notes the present figures now and then. Call this whenever a timer has
    /// fired.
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

    /// Stores an event of the cluster for all streams.
    pub fn handle_event(&mut self, now: Instant, event: &Event) {
        self.events.add(self.seconds_at(now), event);
    }

    /// Stores a report of lost user events for all streams of user events.
    pub(crate) fn handle_loss(&mut self, now: Instant, sender: &str, count: u64) {
        self.events.add_loss(self.seconds_at(now), sender, count);
    }

    /// Whether clients are to be [woken](Self::wake).
    pub(crate) fn has_news<C: Cluster>(&self, cluster: &C) -> bool {
        self.streams.has_news(&self.events) || self.waits.has_news(cluster.members_version())
    }

    /// Schedules the clients that want events or changes of members which came since the last call. Call this once per turn.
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
                && let Doing::Stream(stream) = &mut conversation.doing
                && stream.wake(first)
            {
                sessions.connections.set_feeds(id, true);
            }
        }
    }

    /// Handles what the cluster has for a client that waits for it.
    pub(crate) fn handle_reply(&mut self, sessions: &mut Sessions, id: SessionId, reply: &Output) {
        let conversation = self.conversations.get_mut(&id);
        let doing = conversation.map(|conversation| &mut conversation.doing);
        match (reply, doing) {
            (Output::QueryDone { .. }, Some(doing)) => {
                if let Doing::Query(answers) = std::mem::take(doing) {
                    match answers.finish(&mut sessions.connections, id) {
                        Some(response) => self.respond(sessions, id, &response),
                        None => sessions.connections.finish(id),
                    }
                }
            }
            (Output::Completed { outcome, .. }, _) => {
                self.respond(sessions, id, &response_to(outcome));
            }
            (reply, Some(Doing::Query(replies))) => {
                return replies.add(&mut sessions.connections, id, reply);
            }
            _ => return,
        }
        sessions.connections.resume(id);
    }

    /// Handles the first part of a request in `input`. Returns its length, or `None` if more bytes are needed.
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
            && sessions.lets_quick_ones_pass(id)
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

    /// Handles a request's head. A request without permission is refused before its body arrives.
    fn handle_head(&mut self, sessions: &mut Sessions, id: SessionId, head: Head) {
        let Some(conversation) = self.conversations.get_mut(&id) else {
            return;
        };
        conversation.form = Form {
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
            // Close the connection: the body would be read as the next request, and reading it to the end is not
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
        // There is no request if it was refused after its head.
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

    /// Answers a request. Unless the client wants to close, its next request may follow.
    fn respond(&mut self, sessions: &mut Sessions, id: SessionId, response: &Response) {
        let Some(conversation) = self.conversations.get(&id) else {
            return;
        };
        response.send(&mut sessions.connections, id, conversation.form);
    }

    /// Answers a request and closes the connection.
    fn respond_last(&mut self, sessions: &mut Sessions, id: SessionId, response: &Response) {
        if let Some(conversation) = self.conversations.get_mut(&id) {
            conversation.form.keep_alive = false;
        }
        self.respond(sessions, id, response);
    }

    /// Begins a stream with the data that a client needs to compute the time of events.
    fn open_stream(&mut self, sessions: &mut Sessions, id: SessionId, stream: Stream) {
        let at = self.seconds_at(sessions.now());
        let Some(conversation) = self.conversations.get_mut(&id) else {
            return;
        };
        self.streams.open(&self.events, id, &stream);
        conversation.doing = Doing::Stream(stream);
        let connections = &mut sessions.connections;
        connections.pause(id, Pause::Stream, SIGN_OF_LIFE);
        connections.append(id, |out| {
            push_stream_head(out);
            push_event(out, "hello", &json!({ "At": at }));
        });
        self.feed(sessions, id);
    }

    /// Seconds since the server's start, with three decimals.
    fn seconds_at(&self, now: Instant) -> f64 {
        let millis = now.saturating_duration_since(self.started).as_millis();
        millis as f64 / 1000.0
    }
}

#[cfg(test)]
mod tests;
