//! The filters with which event streams and handlers select their events.

use std::fmt;

use super::event::{ClusterEvent, MemberEventKind};
use super::query::RequestEvent;
use crate::util::lossless::Text;

/// Selects the events that an event stream or handler receives. Filters are usually written as a
/// list, such as `member-join,user:deploy,query`.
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

/// An error from parsing an unknown event filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid event filter '{0}': expected '*', 'user', 'user:NAME', 'query', 'query:NAME', 'member-join', \
     'member-leave', 'member-failed', 'member-update' or 'member-reap'"
)]
pub struct InvalidEventFilter(pub String);

impl fmt::Display for EventFilter {
    /// Formats the filter as in the `event_handlers` section of `stats`: the event type, a colon,
    /// and the name if there is one.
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
    /// Parses a single filter without trimming whitespace. As in Serf, an empty name after the
    /// colon matches any name.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidEventFilter`] if the filter is unknown.
    pub fn parse(filter: &str) -> Result<Self, InvalidEventFilter> {
        let (event_type, name) = filter.split_once(':').unwrap_or((filter, ""));
        let name = if name.is_empty() {
            None
        } else {
            Some(name.into())
        };
        let mut member_event_kinds = MemberEventKind::ALL.into_iter();
        match event_type {
            "user" => Ok(Self::User(name)),
            "query" => Ok(Self::Query(name)),
            _ if filter == "*" => Ok(Self::All),
            _ => member_event_kinds
                .find(|kind| kind.as_str() == filter)
                .map(Self::Member)
                .ok_or_else(|| InvalidEventFilter(filter.to_owned())),
        }
    }

    /// Parses a comma-separated list of filters. An empty list is equivalent to `*`.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidEventFilter`] for the first unknown filter.
    pub fn parse_list<'a>(
        filter_list: impl Into<Text<'a>>,
    ) -> Result<Vec<Self>, InvalidEventFilter> {
        let filter_list = filter_list.into();
        if filter_list.is_empty() {
            return Ok(vec![Self::All]);
        }
        filter_list.split(',').map(Self::parse).collect()
    }

    /// Whether the filter matches the event.
    pub fn matches(&self, event: &ClusterEvent) -> bool {
        match (self, event) {
            (Self::All, _) => true,
            (Self::Member(kind), ClusterEvent::Member(event)) => *kind == event.kind,
            (Self::User(name), ClusterEvent::User(event)) => {
                name.as_deref().is_none_or(|name| name == event.name)
            }
            (_, ClusterEvent::Query(query) | ClusterEvent::Request(RequestEvent { query, .. })) => {
                self.matches_query(&query.name)
            }
            _ => false,
        }
    }

    /// Whether the filter matches the queries and requests with this name.
    pub fn matches_query(&self, query_name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Query(name) => name.as_deref().is_none_or(|name| name == query_name),
            Self::Member(_) | Self::User(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::UserEvent;

    #[test]
    fn filter_list_parsing_matches_serf() {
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
        for invalid in [
            ",",
            "user,",
            " user",
            "member-joined",
            "bogus",
            "user,bogus",
        ] {
            assert!(EventFilter::parse_list(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn filters_match_by_kind_and_name() {
        let event = ClusterEvent::User(UserEvent {
            ltime: 1,
            name: "a".into(),
            payload: vec![],
            coalesce: false,
            sender: None,
            is_local: false,
        });
        let matches = |filter: &str| EventFilter::parse(filter).unwrap().matches(&event);
        assert!(matches("*") && matches("user") && matches("user:a"));
        assert!(!matches("user:b") && !matches("query:a") && !matches("member-join"));
    }
}
