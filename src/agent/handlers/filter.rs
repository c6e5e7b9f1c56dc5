//! The filters of event handlers: those of Serf, and `request:NAME`.
//!
//! A request matches only a filter that names it. Otherwise, a script that logs all events would
//! make any request succeed. `query:NAME` matches both queries and requests, whereas `request:NAME`
//! keeps a mistyped `query` from running a deployment on all nodes concurrently, and is reserved
//! for privileged clients.

use std::fmt;

use crate::model::{ClusterEvent, EventFilter};
use crate::util::lossless::Text;

/// Selects the events for which a handler runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandlerFilter {
    /// One of Serf's filters, which event streams accept too.
    Event(EventFilter),
    /// `request:NAME`: requests with that name, but no queries.
    Request(Box<str>),
}

/// An error from parsing an unknown handler filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid event filter '{0}': expected '*', 'user', 'user:NAME', 'query', 'query:NAME', 'request:NAME', \
     'member-join', 'member-leave', 'member-failed', 'member-update' or 'member-reap'"
)]
pub(super) struct InvalidHandlerFilter(String);

impl HandlerFilter {
    /// The filter `*`.
    pub(super) const ALL: Self = Self::Event(EventFilter::All);

    /// Parses a comma-separated list of filters. An empty list is equivalent to `*`.
    pub(super) fn parse_list(list: &str) -> Result<Vec<Self>, InvalidHandlerFilter> {
        if list.is_empty() {
            return Ok(vec![Self::ALL]);
        }
        Text::from(list).split(',').map(Self::parse).collect()
    }

    fn parse(filter: &str) -> Result<Self, InvalidHandlerFilter> {
        if let Some(name) = filter.strip_prefix("request:")
            && !name.is_empty()
        {
            return Ok(Self::Request(name.into()));
        }
        match EventFilter::parse(filter) {
            Ok(filter) => Ok(Self::Event(filter)),
            Err(_) => Err(InvalidHandlerFilter(filter.to_owned())),
        }
    }

    /// Whether the filter matches the event.
    pub(super) fn matches(&self, event: &ClusterEvent) -> bool {
        if let ClusterEvent::Request(request) = event {
            return self.request_name() == Some(&request.query.name);
        }
        match self {
            Self::Event(filter) => filter.matches(event),
            Self::Request(_) => false,
        }
    }

    /// Whether the name is `*`, which looks like a wildcard, but matches only itself.
    pub(in crate::agent) fn has_wildcard_name(&self) -> bool {
        match self {
            Self::Request(name)
            | Self::Event(EventFilter::User(Some(name)) | EventFilter::Query(Some(name))) => {
                &**name == "*"
            }
            Self::Event(_) => false,
        }
    }

    /// The name of the requests that the filter matches, if any.
    pub(super) fn request_name(&self) -> Option<&str> {
        match self {
            Self::Request(name) | Self::Event(EventFilter::Query(Some(name))) => Some(name),
            Self::Event(_) => None,
        }
    }
}

impl fmt::Display for HandlerFilter {
    /// Formats the filter as in the `event_handlers` section of `stats`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Event(filter) => filter.fmt(f),
            Self::Request(name) => write!(f, "request:{name}"),
        }
    }
}
