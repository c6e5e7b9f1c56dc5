//! The events of a cluster: member events, user events and queries.

use std::fmt;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::member::Member;

/// An event for streams and event handlers.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub enum Event {
    /// Members joined, left, failed or changed.
    Member(MemberEvent),
    /// A user event.
    User(UserEvent),
    /// A query that this node may answer.
    Query(QueryEvent),
}

impl fmt::Display for Event {
    /// The event's name in the agent's log (`serf/event.go`, the `String` methods).
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(event) => f.write_str(event.kind.as_str()),
            Self::User(event) => write!(f, "user-event: {}", event.name),
            Self::Query(event) => write!(f, "query: {}", event.name),
        }
    }
}

/// The change of the members in a [`MemberEvent`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
pub enum MemberEventKind {
    /// They joined, or came back.
    #[serde(rename = "member-join")]
    Join,
    /// They left gracefully.
    #[serde(rename = "member-leave")]
    Leave,
    /// They stopped answering.
    #[serde(rename = "member-failed")]
    Failed,
    /// Their tags or address changed.
    #[serde(rename = "member-update")]
    Update,
    /// They were removed from the list.
    #[serde(rename = "member-reap")]
    Reap,
}

impl MemberEventKind {
    /// Every kind, in the order of their numbers.
    pub const ALL: [Self; 5] = [
        Self::Join,
        Self::Leave,
        Self::Failed,
        Self::Update,
        Self::Reap,
    ];

    /// The name that clients and scripts see.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        const NAMES: [&str; 5] = [
            "member-join",
            "member-leave",
            "member-failed",
            "member-update",
            "member-reap",
        ];
        NAMES[self as usize]
    }
}

impl fmt::Display for MemberEventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Members joined, left, failed or changed.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct MemberEvent {
    /// The change.
    pub kind: MemberEventKind,
    /// The members in their new state.
    pub members: Vec<Member>,
}

/// A user event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct UserEvent {
    /// Lamport time of the event.
    pub ltime: u64,
    /// Its name.
    pub name: String,
    /// Its payload.
    pub payload: Vec<u8>,
    /// Whether newer events of this name may replace it.
    pub coalesce: bool,
}

/// Identifies a query in the whole cluster, on the wire too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
pub struct QueryId {
    /// Lamport time of the query.
    pub ltime: u64,
    /// A random number that distinguishes queries with the same Lamport time.
    pub id: u32,
}

/// A query that this node may answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct QueryEvent {
    /// Identifies the query.
    pub id: QueryId,
    /// Its name.
    pub name: String,
    /// Its payload.
    pub payload: Vec<u8>,
    /// The query accepts answers until this time.
    #[serde(skip)]
    pub deadline: Instant,
}

/// A query to send to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "internals"), non_exhaustive)]
pub struct QueryRequest {
    /// Its name.
    pub name: String,
    /// Its payload. Only for the internal ping, `None` differs from an empty one.
    pub payload: Option<Vec<u8>>,
    /// The nodes that may answer; all if it is empty.
    pub filter_nodes: Vec<String>,
    /// Regular expressions (not anchored) for tags. Only matching nodes answer.
    pub filter_tags: Vec<(String, String)>,
    /// Whether every matching node acknowledges the query.
    pub request_ack: bool,
    /// Whether to report a [`QueryOutcome`](super::QueryOutcome) for every matching node. The query is then retransmitted
    /// to nodes that do not reply, and completes as soon as all outcomes are known. A handler still runs at most once.
    pub request_outcomes: bool,
    /// Number of other nodes that relay each answer, in case a packet is lost.
    pub relay_factor: u8,
    /// The time limit for answers. If it is `None`, the cluster chooses one.
    pub timeout: Option<Duration>,
}

impl QueryRequest {
    /// A query without a payload that every node may answer, once.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            ..Self::default()
        }
    }

    /// Names with this prefix are for internal queries.
    pub const INTERNAL_PREFIX: &str = "_serf_";
    /// The only internal query that clients may ask, without the prefix.
    pub const PING: &str = "ping";

    /// Whether clients may not ask a query of this name, because nodes use it among themselves.
    pub fn has_reserved_name(&self) -> bool {
        let internal = self.name.strip_prefix(Self::INTERNAL_PREFIX);
        internal.is_some_and(|name| name != Self::PING)
    }
}

// The event filters of streams and event handlers: `member-join,user:deploy,query`.

/// One filter of a list.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum EventFilter {
    /// `*`: every event.
    All,
    /// `member-join` and the other member events.
    Member(MemberEventKind),
    /// `user`, or `user:NAME` for events with that name.
    User(Option<Box<str>>),
    /// `query`, or `query:NAME` for queries with that name.
    Query(Option<Box<str>>),
}

/// The text is not a known filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid event filter '{0}': expected '*', 'user', 'user:NAME', 'query', 'query:NAME', 'member-join', \
     'member-leave', 'member-failed', 'member-update' or 'member-reap'"
)]
pub struct InvalidFilter(pub String);

impl fmt::Display for EventFilter {
    /// The form in the section `event_handlers` of `stats`: event and name, with a colon even without a name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("*:"),
            Self::Member(kind) => write!(f, "{}:", kind.as_str()),
            Self::User(name) => write!(f, "user:{}", name.as_deref().unwrap_or_default()),
            Self::Query(name) => write!(f, "query:{}", name.as_deref().unwrap_or_default()),
        }
    }
}

impl EventFilter {
    /// Reads one filter. Spaces are not removed. An empty name after a colon matches any name, as in Serf.
    ///
    /// # Errors
    /// [`InvalidFilter`] with the unknown filter.
    pub fn parse(text: &str) -> Result<Self, InvalidFilter> {
        let (event, name) = text.split_once(':').unwrap_or((text, ""));
        let name = Some(name).filter(|name| !name.is_empty()).map(Into::into);
        let mut kinds = MemberEventKind::ALL.into_iter();
        match event {
            "user" => Ok(Self::User(name)),
            "query" => Ok(Self::Query(name)),
            _ if text == "*" => Ok(Self::All),
            _ => kinds
                .find(|kind| kind.as_str() == text)
                .map(Self::Member)
                .ok_or_else(|| InvalidFilter(text.to_owned())),
        }
    }

    /// Reads a comma-separated list. An empty one means `*`.
    ///
    /// # Errors
    /// [`InvalidFilter`] with the first unknown filter.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, InvalidFilter> {
        if text.is_empty() {
            return Ok(vec![Self::All]);
        }
        text.split(',').map(Self::parse).collect()
    }

    /// Whether the filter matches the event.
    pub fn matches(&self, event: &Event) -> bool {
        match (self, event) {
            (Self::All, _) => true,
            (Self::Member(kind), Event::Member(event)) => *kind == event.kind,
            (Self::User(name), Event::User(event)) => {
                name.as_deref().is_none_or(|name| name == event.name)
            }
            (Self::Query(name), Event::Query(event)) => {
                name.as_deref().is_none_or(|name| name == event.name)
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_as_the_reference_reads_them() {
        assert_eq!(EventFilter::parse_list("").unwrap(), [EventFilter::All]);
        assert_eq!(
            EventFilter::parse_list("member-failed,user:a,query,user:").unwrap(),
            [
                EventFilter::Member(MemberEventKind::Failed),
                EventFilter::User(Some("a".into())),
                EventFilter::Query(None),
                EventFilter::User(None),
            ]
        );
        for bad in [
            ",",
            "user,",
            " user",
            "member-joined",
            "bogus",
            "user,bogus",
        ] {
            assert!(EventFilter::parse_list(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn filters_match_by_kind_and_name() {
        let event = Event::User(UserEvent {
            ltime: 1,
            name: "a".into(),
            payload: vec![],
            coalesce: false,
        });
        let passes = |text: &str| EventFilter::parse(text).unwrap().matches(&event);
        assert!(passes("*") && passes("user") && passes("user:a"));
        assert!(!passes("user:b") && !passes("query:a") && !passes("member-join"));
    }
}
