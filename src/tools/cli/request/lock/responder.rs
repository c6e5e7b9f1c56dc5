//! Responds to the lock's reserved request on a thread of its own, so that a rollout can be found
//! and stopped while its terminal blocks the command.
//!
//! The thread only records an order to stop, and the command then winds down as after a signal. If
//! the command does not react, the thread withdraws its requests and releases the lock in its
//! place.
//!
//! Invariant: the command looks for an order before each request that it sends, so it sends nothing
//! once its terminal lets it continue.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use futures_core::Stream;
use rand::RngExt;

use super::protocol::{LockState, STOPPING, encode_stop_order};
use crate::api::{Request, Requests};
use crate::client::RpcClient;
use crate::reactor::system_random;
use crate::tools::cli::error::CommandError;
use crate::tools::cli::rpc::poll_briefly;
use crate::tools::cli::{Result, fail};

/// How long a stopped command has to release its lock, before it counts as blocked.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(1);

struct StopOrder {
    /// The agent through which the operator has sent it.
    sender: String,
    received_at: Instant,
}

/// What the command shares with its responders. It outlasts a reconnection.
pub(super) struct RolloutState {
    id: u32,
    created_at: Instant,
    is_running: AtomicBool,
    stop_order: OnceLock<StopOrder>,
}

impl RolloutState {
    pub(super) fn new(is_running: bool) -> Self {
        Self {
            id: system_random().random(),
            created_at: Instant::now(),
            is_running: AtomicBool::new(is_running),
            stop_order: OnceLock::new(),
        }
    }

    /// Whether the lock was ever acquired, or is forced. A running rollout has priority over a
    /// rollout that is still starting.
    pub(super) fn is_running(&self) -> bool {
        self.is_running.load(Ordering::SeqCst)
    }

    pub(super) fn mark_running(&self) {
        self.is_running.store(true, Ordering::SeqCst);
    }

    pub(super) fn check_not_stopped(&self) -> Result {
        match self.stop_order.get() {
            Some(order) => fail(CommandError::RolloutStopped(order.sender.clone())),
            None => Ok(()),
        }
    }

    fn is_blocked(&self) -> bool {
        let order = self.stop_order.get();
        order.is_some_and(|order| order.received_at.elapsed() > BLOCKED_TIMEOUT)
    }

    fn handle_request(&self, request: &Request) -> Vec<u8> {
        if request.payload() == encode_stop_order(self.id) {
            self.stop_order.get_or_init(|| StopOrder {
                sender: request.sender().unwrap_or_default().to_owned(),
                received_at: Instant::now(),
            });
            return STOPPING.to_vec();
        }
        if !self.is_running() {
            return LockState::Starting.encode().into_bytes();
        }
        let state = LockState::Running {
            id: self.id,
            age: self.created_at.elapsed(),
        };
        state.encode().into_bytes()
    }
}

/// The thread that has the subscription on one connection. Dropping it ends the subscription, even
/// if the command has only given up on that connection.
pub(super) struct Responder {
    thread: Option<JoinHandle<()>>,
    quit: flume::Sender<()>,
}

impl Responder {
    pub(super) fn spawn(
        requests: Requests,
        client: RpcClient,
        state: Arc<RolloutState>,
    ) -> Result<Self> {
        let (quit, quit_receiver) = flume::unbounded();
        let thread = thread::Builder::new()
            .name("serfling-lock".to_owned())
            .spawn(move || respond(requests, &client, &state, &quit_receiver))
            .map_err(CommandError::LockThread)?;
        Ok(Self {
            thread: Some(thread),
            quit,
        })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.thread.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        // Both fail only if the thread has already ended.
        let _ = self.quit.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Responds until it is told to quit, the agent is gone, or the command ignores an order to stop.
fn respond(
    mut requests: Requests,
    client: &RpcClient,
    state: &RolloutState,
    quit: &flume::Receiver<()>,
) {
    let mut quit = quit.recv_async();
    while !state.is_blocked() {
        let next = poll_briefly(|cx| match Pin::new(&mut quit).poll(cx) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => Pin::new(&mut requests).poll_next(cx),
        });
        match next {
            Some(Some(request)) => {
                let response = state.handle_request(&request);
                // The rival may have stopped waiting.
                let _ = request.respond(response);
            }
            Some(None) => return,
            None => {}
        }
    }
    // The command is blocked, so withdraw its requests here. Dropping `requests` then releases the
    // lock, whether or not the agent confirms the withdrawal.
    let _ = client.with_timeout(BLOCKED_TIMEOUT).withdraw().wait();
}
