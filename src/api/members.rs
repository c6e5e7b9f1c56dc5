//! Immutable copies of the member list, and a watch that yields the latest copy.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flume::r#async::RecvStream;
use futures_core::Stream;

use super::receiver::impl_receiver;
use super::shared::Shared;
use crate::model::Member;

/// The member list at one moment, sorted by name. It is cheap to clone, and dereferences to a slice.
///
/// The list includes the local node, and also the members that have failed or left, until they are
/// [reaped](crate::Config::reconnect_timeout). Most applications want only the [`alive`](Self::alive) ones.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members(Arc<[Member]>);

impl Members {
    pub(super) fn new(mut members: Vec<Member>) -> Self {
        members.sort_unstable_by(|left, right| left.name().cmp(right.name()));
        Self(members.into())
    }

    /// Iterates over the members that are alive.
    pub fn alive(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| member.is_alive())
    }

    /// Looks up a member of any status by name.
    pub fn get(&self, name: &str) -> Option<&Member> {
        let index = self.binary_search_by(|member| member.name().cmp(name));
        self.0.get(index.ok()?)
    }
}

impl Deref for Members {
    type Target = [Member];

    fn deref(&self) -> &[Member] {
        &self.0
    }
}

impl<'a> IntoIterator for &'a Members {
    type Item = &'a Member;
    type IntoIter = std::slice::Iter<'a, Member>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// Yields the current member list, and then the latest list after each change. See
/// [`Node::watch_members`](crate::Node::watch_members).
///
/// A watch does not keep its node running, and ends when the node has stopped.
pub struct MemberWatch {
    shared: Arc<Shared>,
    changes: RecvStream<'static, ()>,
    /// The list that was returned last. A change can be signaled after its list has already been read.
    last: Option<Members>,
}

impl_receiver!(MemberWatch, Members);

pub(super) fn watch(shared: &Arc<Shared>) -> MemberWatch {
    let (sender, changes) = flume::bounded(1);
    let _ = sender.send(());
    let mut published = shared.published();
    if published.exit.is_none() {
        published.watches.retain(|watch| !watch.is_disconnected());
        published.watches.push(sender);
    }
    MemberWatch {
        shared: Arc::clone(shared),
        changes: changes.into_stream(),
        last: None,
    }
}

impl Stream for MemberWatch {
    type Item = Members;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Members>> {
        while ready!(Pin::new(&mut self.changes).poll_next(cx)).is_some() {
            let members = self.shared.published().members.clone();
            let last = self.last.replace(members.clone());
            if last.is_none_or(|last| !Arc::ptr_eq(&last.0, &members.0)) {
                return Poll::Ready(Some(members));
            }
        }
        Poll::Ready(None)
    }
}
