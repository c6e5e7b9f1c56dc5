//! Immutable copies of the member list, and the differences between them.

use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_core::Stream;
use serde::{Serialize, Serializer};

use super::receiver::{BoxStream, impl_receiver};
use crate::model::{Member, MemberStatus};

/// The member list at one moment, sorted by name. It is cheap to clone, and dereferences to a
/// slice.
///
/// The list includes the local node, and also the members that have failed or left, until they are
/// [reaped](crate::Config::reconnect_timeout). Most applications want only the
/// [`alive`](Self::alive) ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Members(pub(crate) Arc<[Member]>);

impl Members {
    pub(crate) fn new(mut members: Vec<Member>) -> Self {
        members.sort_unstable_by(|left, right| left.name().cmp(right.name()));
        Self(members.into())
    }

    /// Iterates over the members that are alive.
    pub fn alive(&self) -> impl Iterator<Item = &Member> {
        self.iter().filter(|member| member.is_alive())
    }

    /// Looks up a member of any status by name.
    pub fn get(&self, name: &str) -> Option<&Member> {
        self.0.get(self.index_of(name)?)
    }

    pub(crate) fn index_of(&self, name: &str) -> Option<usize> {
        self.binary_search_by(|member| member.name().cmp(name)).ok()
    }

    /// Lists what has changed since an earlier list, with at most one change per member. Compared
    /// with `Members::default()`, every alive member has joined.
    ///
    /// The result is the net change: a member that failed and recovered between the two lists is
    /// not included. Neither is one that has restarted with the same address and tags, because
    /// Serf's protocol does not reveal restarts. If that matters, put the start time in a
    /// [tag](crate::Config::tag), which makes a restart an update.
    ///
    /// ```no_run
    /// # async fn example(node: serfling::Node) {
    /// use serfling::{MemberChange, Members};
    ///
    /// let mut watch = node.watch_members();
    /// let mut previous = Members::default();
    /// while let Some(members) = watch.next().await {
    ///     for change in members.changes_since(&previous) {
    ///         match change {
    ///             MemberChange::Joined(member) => println!("connect to {}", member.name()),
    ///             MemberChange::Failed(member) | MemberChange::Left(member) => {
    ///                 println!("disconnect {}", member.name());
    ///             }
    ///             _ => {}
    ///         }
    ///     }
    ///     previous = members;
    /// }
    /// # }
    /// ```
    pub fn changes_since(&self, previous: &Self) -> impl Iterator<Item = MemberChange> {
        let listed = self
            .iter()
            .map(|member| (previous.get(member.name()), member.clone()));
        let removed = previous
            .iter()
            .filter(|member| self.get(member.name()).is_none())
            .map(|member| (Some(member), member.clone().with_status(MemberStatus::Left)));
        listed
            .chain(removed)
            .filter_map(|(before, after)| MemberChange::between(before, after))
    }
}

/// How a member differs between two lists; see [`Members::changes_since`]. Each variant holds the
/// member's new state.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemberChange {
    /// The member is alive, and was unknown, failed or left before.
    Joined(Member),
    /// The member is still alive, but its tags or its address have changed.
    Updated(Member),
    /// The member has stopped responding, and may return.
    Failed(Member),
    /// The member is leaving, has left, or is no longer listed. This also follows `Failed`, when
    /// that member is [removed](crate::Node::remove_member) or
    /// [reaped](crate::Config::reconnect_timeout).
    Left(Member),
}

impl MemberChange {
    fn between(before: Option<&Member>, after: Member) -> Option<Self> {
        use MemberStatus::{Alive, Failed, Leaving, Left};
        match (before.map_or(Left, Member::status), after.status) {
            (Alive, Alive) if before == Some(&after) => None,
            (Alive, Alive) => Some(Self::Updated(after)),
            (Failed, Failed) | (Leaving | Left, Leaving | Left) => None,
            (_, Alive) => Some(Self::Joined(after)),
            (_, Failed) => Some(Self::Failed(after)),
            (_, Leaving | Left) => Some(Self::Left(after)),
        }
    }

    /// The member that has changed.
    pub const fn member(&self) -> &Member {
        let (Self::Joined(member)
        | Self::Updated(member)
        | Self::Failed(member)
        | Self::Left(member)) = self;
        member
    }
}

impl Serialize for Members {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter())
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

/// Yields the current member list, and then the latest list after each change.
/// [`Node::watch_members`](crate::Node::watch_members) and `Client::watch_members` return this
/// receiver.
///
/// A node's watch does not keep the node running, and ends when the node has stopped.
pub struct MemberWatch(pub(crate) BoxStream<Members>);

impl_receiver!(MemberWatch, Members);

impl Stream for MemberWatch {
    type Item = Members;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Members>> {
        self.0.as_mut().poll_next(cx)
    }
}
