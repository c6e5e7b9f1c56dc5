//! Lifeguard's local health multiplier: an unhealthy node waits longer before suspecting other
//! members.
//!
//! The score rises when the relays of a failed probe do not respond with a nack, when this node has
//! to refute a suspicion about itself, and when the event loop lags. Each successful probe lowers
//! the score. Source: hashicorp/memberlist, `awareness.go`.

use std::time::Duration;

/// The local health score, which memberlist calls "awareness": an estimate of how likely a failed
/// probe is this node's own fault.
#[derive(Debug, Clone)]
pub(crate) struct LocalHealth {
    /// Zero for a healthy node. Higher values indicate more local problems.
    pub(crate) score: u32,
    /// Exclusive upper bound of the score.
    score_limit: u32,
}

impl LocalHealth {
    /// Starts at a score of zero. The score always stays below `score_limit`.
    pub(crate) const fn new(score_limit: u32) -> Self {
        Self {
            score: 0,
            score_limit,
        }
    }

    /// Raises the score after a problem that is probably local.
    pub(crate) fn raise_score(&mut self, penalty: u32) {
        let score_max = self.score_limit.saturating_sub(1);
        self.score = self.score.saturating_add(penalty).min(score_max);
    }

    /// Lowers the score by one after a successful probe.
    pub(crate) const fn lower_score(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Lengthens a timeout in proportion to the score. A healthy node's timeout is unchanged.
    pub(crate) fn scale_timeout(&self, timeout: Duration) -> Duration {
        timeout * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn health_score_is_bounded_and_scales_timeouts() {
        let mut health = LocalHealth::new(8);
        health.lower_score();
        assert_eq!(health.score, 0);
        health.raise_score(3);
        assert_eq!(
            health.scale_timeout(Duration::from_secs(1)),
            Duration::from_secs(4)
        );
        health.raise_score(u32::MAX);
        assert_eq!(health.score, 7);
        health.lower_score();
        assert_eq!(health.score, 6);
    }
}
