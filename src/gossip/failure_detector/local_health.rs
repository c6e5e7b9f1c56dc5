//! This node's health score: a node with problems of its own waits longer before it suspects others.
//!
//! The score rises with failed probes without nacks, with claims that this node had to refute, and when the event loop is late.
//! It falls with each answered probe. Source: hashicorp/memberlist, `awareness.go`.

use std::time::Duration;

/// The score.
#[derive(Debug, Clone)]
pub(crate) struct Awareness {
    /// 0 for a healthy node.
    pub(crate) score: u32,
    /// The score stays below this.
    limit: u32,
}

impl Awareness {
    /// Creates a score of 0 that stays below `limit`.
    pub(crate) const fn new(limit: u32) -> Self {
        Self { score: 0, limit }
    }

    /// Raises the score by `by`, because of a problem that is probably this node's own.
    pub(crate) fn worsen(&mut self, by: u32) {
        let highest = self.limit.saturating_sub(1);
        self.score = self.score.saturating_add(by).min(highest);
    }

    /// Lowers the score by one.
    pub(crate) const fn improve(&mut self) {
        self.score = self.score.saturating_sub(1);
    }

    /// Multiplies a timeout by the score plus one.
    pub(crate) fn scale(&self, time: Duration) -> Duration {
        time * (self.score + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_score_stays_within_its_bounds_and_stretches_times() {
        let mut awareness = Awareness::new(8);
        awareness.improve();
        assert_eq!(awareness.score, 0);
        awareness.worsen(3);
        assert_eq!(
            awareness.scale(Duration::from_secs(1)),
            Duration::from_secs(4)
        );
        awareness.worsen(u32::MAX);
        assert_eq!(awareness.score, 7);
        awareness.improve();
        assert_eq!(awareness.score, 6);
    }
}
