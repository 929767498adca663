//! The gossip interval and failure detector settings. Small clusters gossip more often to detect failures
//! sooner, while large ones save traffic.
//!
//! The failure detector compares a member's silence with the mean interval between its messages. The mean
//! combines a few samples with an expected value weighted as five samples, so a burst of messages does not
//! make a short silence look suspicious.

use std::time::Duration;

/// Member counts for switching to the large-cluster interval and back, with hysteresis.
const LARGE_FROM: usize = 100;
const SMALL_BELOW: usize = 80;
const SMALL_INTERVAL: Duration = Duration::from_millis(200);
const LARGE_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Timing {
    pub(super) interval: Duration,
    /// The expected interval between messages.
    pub(super) expected: Duration,
    /// Number of samples in the mean.
    pub(super) samples: usize,
    /// Longer intervals are not sampled.
    pub(super) sample_max: Duration,
}

impl Timing {
    pub(super) fn from_interval(interval: Duration) -> Self {
        Self { interval, expected: interval, samples: 5, sample_max: interval * 5 }
    }

    /// The timing for a cluster of this size. `current` is the current timing.
    pub(super) fn for_cluster_size(members: usize, current: Option<Self>) -> Self {
        let is_large = current.is_some_and(|timing| timing.interval == LARGE_INTERVAL);
        let large = members >= if is_large { SMALL_BELOW } else { LARGE_FROM };
        Self::from_interval(if large { LARGE_INTERVAL } else { SMALL_INTERVAL })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_follows_cluster_size_with_hysteresis() {
        let small = Timing::for_cluster_size(1, None);
        assert_eq!(small.interval, SMALL_INTERVAL);
        assert_eq!(Timing::for_cluster_size(99, Some(small)), small);
        let large = Timing::for_cluster_size(100, Some(small));
        assert_eq!(large.interval, LARGE_INTERVAL);
        assert_eq!(Timing::for_cluster_size(80, Some(large)), large);
        assert_eq!(Timing::for_cluster_size(79, Some(large)), small);
    }
}
