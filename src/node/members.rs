//! A watch that yields the latest copy of the member list.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use flume::r#async::RecvStream;
use futures_core::Stream;

use super::shared::Shared;
use crate::api::{MemberWatch, Members};

struct PublishedLists {
    shared: Arc<Shared>,
    changes: RecvStream<'static, ()>,
    /// The list that was returned last. A change can be signaled after its list has already been
    /// read.
    last: Option<Members>,
}

pub(super) fn watch(shared: &Arc<Shared>) -> MemberWatch {
    let (sender, changes) = flume::bounded(1);
    let _ = sender.send(());
    let mut published = shared.published();
    if published.exit.is_none() {
        published.watches.retain(|watch| !watch.is_disconnected());
        published.watches.push(sender);
    }
    MemberWatch(Box::pin(PublishedLists {
        shared: Arc::clone(shared),
        changes: changes.into_stream(),
        last: None,
    }))
}

impl Stream for PublishedLists {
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
