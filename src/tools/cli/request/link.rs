//! The connection of a request to its agent, which survives a restart of that agent.
//!
//! A rollout may upgrade the agent through which it runs. Between batches, every step is
//! idempotent, so it is repeated on a new connection. The connection also holds the rollout's
//! [`Lock`]. The client does not reconnect by itself, because a rival may have taken the lock in
//! the meantime.
//!
//! [`exchange`] sends requests over the connection and collects their outcomes, [`open_queries`]
//! multiplexes the replies for it, [`inspect`] asks members about their handlers, and [`roster`]
//! caches the member list.

pub(super) mod exchange;
pub(super) mod inspect;
mod open_queries;
pub(super) mod roster;

use std::time::{Duration, Instant};

use super::interrupt::Interrupt;
use super::lock::Lock;
use crate::client::{AgentErrorKind, ClientError, ClientOptions, QueryParams, RpcClient};
use crate::tools::cli::commands::RpcArgs;
use crate::tools::cli::error::CommandError;
use crate::tools::cli::rpc::{POLL_INTERVAL, client_options, connect};
use crate::tools::cli::{CliError, Result, fail};

/// Whether the agent has disconnected, or has rejected a request for a temporary reason.
pub(super) fn is_transient(error: &ClientError) -> bool {
    let is_busy = matches!(
        error.agent_error_kind(),
        Some(AgentErrorKind::TooManyQueries | AgentErrorKind::NotReady)
    );
    is_busy || error.is_disconnected()
}

pub(super) struct AgentLink {
    pub(super) client: RpcClient,
    options: ClientOptions,
    /// Whether `client` must be replaced before its next use.
    pub(super) is_lost: bool,
    pub(super) interrupt: Interrupt,
    lock: Option<Lock>,
}

impl AgentLink {
    /// Connects to a serfling agent. A Serf agent would run a request as a plain query, so it is
    /// rejected first.
    pub(super) fn open(arguments: &RpcArgs) -> Result<Self> {
        let client = connect(arguments)?;
        // Only serfling agents include a `gossip` section in their stats.
        let stats = client.stats().wait()?;
        if !stats.contains_key("gossip") {
            return fail(CommandError::RequestsUnsupported);
        }
        Ok(Self {
            client,
            options: client_options(arguments)?,
            is_lost: false,
            interrupt: Interrupt::register()?,
            lock: None,
        })
    }

    /// Acquires `lock`, now and after every reconnection.
    pub(super) fn acquire(&mut self, lock: Lock, deadline: Instant) -> Result {
        self.lock = Some(lock);
        self.retry(deadline, |_| Ok(()))
    }

    /// Waits until the agent accepts requests. A request that is lost with the connection cannot be
    /// repeated, so this method first probes with a read-only command whether the agent is about to
    /// stop.
    pub(super) fn wait_until_ready(&mut self, deadline: Instant) -> Result {
        let request = QueryParams {
            // Naming a node, even one that does not exist, keeps the response small.
            filter_nodes: vec![String::new()],
            ..QueryParams::default()
        };
        self.retry(deadline, |link| {
            link.client.query_targets(&request).wait()?;
            Ok(())
        })
    }

    /// Withdraws the open requests. Returns whether the agent has confirmed that within `timeout`.
    pub(super) fn withdraw(&self, timeout: Duration) -> bool {
        self.client.with_timeout(timeout).withdraw().wait().is_ok()
    }

    /// Fails once the command has to stop.
    pub(super) fn check(&self) -> Result {
        self.interrupt.check()?;
        self.lock.as_ref().map_or(Ok(()), Lock::check_not_stopped)
    }

    /// Calls [`Lock::release`], if there is a lock.
    pub(super) fn release_lock(&mut self) -> Result {
        self.lock.take().map_or(Ok(()), Lock::release)
    }

    /// See [`Lock::responsive_members`].
    pub(super) fn responsive_members(&self) -> Vec<String> {
        self.lock
            .as_ref()
            .map(Lock::responsive_members)
            .unwrap_or_default()
            .to_vec()
    }

    /// Waits for at least `duration`, unless the command has to stop.
    pub(super) fn pause(&self, duration: Duration) -> Result {
        let until = Instant::now() + duration;
        while Instant::now() < until {
            std::thread::sleep(POLL_INTERVAL);
            self.check()?;
        }
        Ok(())
    }

    /// Calls [`Lock::defend`], if there is a lock.
    pub(super) fn defend_lock(&mut self) -> Result {
        match &mut self.lock {
            Some(lock) => lock.defend(&self.client),
            None => Ok(()),
        }
    }

    /// Runs an idempotent step. While the agent is gone or busy, reconnects and repeats the step
    /// until `deadline`.
    pub(super) fn retry<T>(
        &mut self,
        deadline: Instant,
        mut step: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        loop {
            self.check()?;
            let result = self.restore().and_then(|()| step(self));
            if Instant::now() >= deadline {
                return result;
            }
            match result {
                Err(CliError::Client(error)) if is_transient(&error) => {
                    self.is_lost |= error.is_disconnected()
                }
                result => return result,
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Replaces a lost connection, and the lock that has ended with it.
    fn restore(&mut self) -> Result {
        if self.is_lost {
            self.client = RpcClient::connect(&self.options).wait()?;
            self.is_lost = false;
            if let Some(lock) = &mut self.lock {
                lock.handle_disconnect();
            }
        }
        match &mut self.lock {
            Some(lock) => lock.acquire(&self.client, &self.interrupt),
            None => Ok(()),
        }
    }
}
