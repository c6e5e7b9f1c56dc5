//! Multiplexes the replies to several open queries.

use std::task::{Context, Poll};

use super::AgentLink;
use crate::client::{ClientError, QueryReply, RpcRecords};
use crate::tools::cli::Result;
use crate::tools::cli::rpc::{poll_briefly, poll_next};

/// The queries whose replies are still being read, each with its owner's state `T`.
pub(crate) struct OpenQueries<T> {
    queries: Vec<(RpcRecords<QueryReply>, T)>,
    /// The index of the query that has had the latest reply, and is likely to have more.
    latest_index: usize,
    /// An error among the replies to one query, which waits until the others have been read.
    error: Option<ClientError>,
}

impl<T> OpenQueries<T> {
    pub(crate) const fn new() -> Self {
        Self {
            queries: Vec::new(),
            latest_index: 0,
            error: None,
        }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.queries.is_empty()
    }

    pub(crate) fn push(&mut self, replies: RpcRecords<QueryReply>, state: T) {
        self.queries.push((replies, state));
    }

    pub(crate) fn state_mut(&mut self, index: usize) -> &mut T {
        &mut self.queries[index].1
    }

    /// Closes a query. This changes the indices of the others.
    pub(crate) fn remove(&mut self, index: usize) -> T {
        self.queries.swap_remove(index).1
    }

    /// Waits briefly for a reply, and returns it with the index of its query. Fails on a
    /// disconnect, but only after the replies that have already arrived.
    pub(crate) fn next_reply(
        &mut self,
        link: &mut AgentLink,
    ) -> Result<Option<(usize, QueryReply)>> {
        let next = poll_briefly(|cx| self.poll(cx));
        if next.is_none() {
            if let Some(error) = self.error.take() {
                return Err(error.into());
            }
            link.defend_lock()?;
        }
        Ok(next)
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<(usize, QueryReply)> {
        for offset in 0..self.queries.len() {
            let index = (self.latest_index + offset) % self.queries.len();
            match poll_next(&mut self.queries[index].0, cx) {
                Poll::Ready(Ok(reply)) => {
                    self.latest_index = index;
                    return Poll::Ready((index, reply));
                }
                Poll::Ready(Err(error)) => self.error = Some(error),
                Poll::Pending => {}
            }
        }
        Poll::Pending
    }
}
