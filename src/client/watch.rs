//! Follows an agent's member list, by fetching it again after each member event, loss or reconnect.
//!
//! The list is fetched on the connection of the subscription. A fetch therefore needs neither a
//! timeout nor a retry: if the connection fails, the subscription reports a reconnect, which starts
//! the next fetch.
//!
//! If the list has changed and changed back without an event, the agent restates the member to
//! extended streams (`Output::MembersRestated`).

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures_core::Stream;

use super::handle::{Handle, Subscriber};
use super::io_thread::Lane;
use super::pending::Body;
use super::subscriptions::Topic;
use super::{ClientError, Result, responses};
use crate::api::{Call, MemberWatch, Members};
use crate::util::log::warn;
use crate::wire::rpc::Command;

struct FetchedLists {
    changes: Subscriber,
    fetch: Option<Call<Members, ClientError>>,
    /// The list that was returned last.
    last: Option<Members>,
}

/// Subscribes before it fetches the first list, so that no change falls in between.
pub(super) async fn start(handle: Arc<Handle>, timeout: Duration) -> Result<MemberWatch> {
    let started_at = Instant::now();
    let changes = handle.subscribe(Topic::MemberChanges, timeout).await?;
    let first = fetch(handle, timeout.saturating_sub(started_at.elapsed())).await?;
    Ok(MemberWatch(Box::pin(FetchedLists {
        changes,
        fetch: Some(Call::new(ClientError::TimedOut, async { Ok(first) })),
        last: None,
    })))
}

async fn fetch(handle: Arc<Handle>, timeout: Duration) -> Result<Members> {
    let response = handle.call(Lane::Events, Command::Members, Body::NONE, timeout);
    responses::members(&response.await?)
}

impl Stream for FetchedLists {
    type Item = Members;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Members>> {
        loop {
            if let Some(fetch) = &mut self.fetch {
                let result = ready!(Pin::new(fetch).poll(cx));
                self.fetch = None;
                match result {
                    Ok(members) if self.last.as_ref() == Some(&members) => {}
                    Ok(members) => return Poll::Ready(Some(self.last.insert(members).clone())),
                    Err(error) => warn!("client: Cannot update the member list: {error}"),
                }
            }
            if ready!(self.changes.poll_item(cx)).is_none() {
                return Poll::Ready(None);
            }
            while let Poll::Ready(Some(_)) = self.changes.poll_item(cx) {}
            let fetch = fetch(Arc::clone(&self.changes.handle), Duration::MAX);
            self.fetch = Some(Call::new(ClientError::TimedOut, fetch));
        }
    }
}
