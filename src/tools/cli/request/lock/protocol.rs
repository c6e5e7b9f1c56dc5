//! The reserved request of a rollout's [lock](super), and the responses to it. Commands of
//! different versions exchange both, so their format is frozen.

use std::time::Duration;

use crate::model::{QueryParams, ReservedName};

/// The response to an order to stop that names this rollout.
pub(crate) const STOPPING: &[u8] = b"stopping";

/// The response of a rollout to the reserved request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LockState {
    /// The rollout has not acquired the lock yet.
    Starting,
    Running {
        id: u32,
        age: Duration,
    },
}

impl LockState {
    pub(crate) fn encode(self) -> String {
        match self {
            Self::Starting => "starting".to_owned(),
            Self::Running { id, age } => format!("running {id:08x} {}", age.as_secs()),
        }
    }

    /// Returns `None` for an unknown response, which still shows that somebody holds the lock.
    pub(crate) fn decode(response: &[u8]) -> Option<Self> {
        let text = String::from_utf8_lossy(response);
        match Vec::from_iter(text.split(' '))[..] {
            ["starting"] => Some(Self::Starting),
            ["running", id, secs, ..] => Some(Self::Running {
                id: u32::from_str_radix(id, 16).ok()?,
                age: Duration::from_secs(secs.parse().ok()?),
            }),
            _ => None,
        }
    }
}

pub(crate) fn encode_stop_order(id: u32) -> Vec<u8> {
    format!("stop {id:08x}").into_bytes()
}

/// How long a request to all members waits for their responses. This is only a part of the
/// rollout's `timeout`, because a member that does not respond may not even be a target.
pub(crate) fn check_timeout(timeout: Duration) -> Duration {
    const CHECK_TIMEOUT_MAX: Duration = Duration::from_secs(3);
    CHECK_TIMEOUT_MAX.min(timeout / 4)
}

/// The request that asks all members whether a rollout with this name is running.
pub(crate) fn build_check(name: &str, timeout: Duration) -> QueryParams {
    // Replace commas, because a comma separates two names in the filter of a stream.
    let name = name.replace(',', "_");
    QueryParams {
        request_outcomes: true,
        timeout: Some(check_timeout(timeout)),
        ..QueryParams::new(ReservedName::RolloutLock(&name).to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_check_takes_a_quarter_of_the_timeout_up_to_a_limit() {
        for (timeout_secs, expected_millis) in [(1, 250), (300, 3000)] {
            let check = build_check("deploy", Duration::from_secs(timeout_secs));
            assert_eq!(check.timeout, Some(Duration::from_millis(expected_millis)));
        }
    }

    /// Rollouts of different versions must find each other.
    #[test]
    fn lock_matches_released_format() {
        let check = build_check("deploy,Web", Duration::ZERO);
        assert_eq!(check.name, "_serf_rollout:deploy_Web");
        let running = LockState::Running {
            id: 0x2a,
            age: Duration::from_secs(12),
        };
        for (state, response) in [
            (LockState::Starting, "starting"),
            (running, "running 0000002a 12"),
        ] {
            assert_eq!(state.encode(), response);
            assert_eq!(LockState::decode(response.as_bytes()), Some(state));
        }
        assert_eq!(encode_stop_order(0x2a), b"stop 0000002a");
        assert_eq!(STOPPING, b"stopping");
    }
}
