//! Exponential backoff for restarts and retries that never give up.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// Delays that double up to a maximum. They have no jitter, so that simulations are deterministic.
#[derive(Debug)]
pub struct Backoff(ExponentialBackoff);

impl Default for Backoff {
    fn default() -> Self {
        Self::new(Duration::from_millis(100), Duration::from_secs(5))
    }
}

impl Backoff {
    pub fn new(min: Duration, max: Duration) -> Self {
        Self(ExponentialBuilder::new().with_min_delay(min).with_max_delay(max).without_max_times().build())
    }

    pub fn next_delay(&mut self) -> Duration {
        let delay = self.0.next().expect("the number of attempts is unlimited");
        // `backon` multiplies in `f32`, and a timer would round 200.000003 ms up to the next millisecond.
        Duration::from_millis((delay.as_secs_f64() * 1e3).round() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_exactly_up_to_the_maximum() {
        let mut backoff = Backoff::default();
        for expected in [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000] {
            assert_eq!(backoff.next_delay(), Duration::from_millis(expected));
        }
    }
}
