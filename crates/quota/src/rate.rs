//! A rate limit for each principal, by the generic cell rate algorithm.
//!
//! Work is charged after it is done, because the cost of a compressed request is not known before. So a
//! request of any size succeeds in the end, and the next one waits for it to be paid off.

use std::{
    collections::HashMap,
    num::NonZeroU64,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use crate::Principal;

#[derive(Debug)]
pub struct RateLimiter {
    per_second: NonZeroU64,
    burst: Duration,
    /// When each principal's usage is paid off.
    paid_at: Mutex<HashMap<Principal, Instant>>,
}

impl RateLimiter {
    /// A principal may be ahead of the rate by `burst`.
    pub fn new(per_second: NonZeroU64, burst: Duration) -> Self {
        Self { per_second, burst, paid_at: Mutex::default() }
    }

    /// The error is the time until the principal is within its limit again.
    pub fn check(&self, principal: &Principal, now: Instant) -> Result<(), Duration> {
        let paid_at = self.lock().get(principal).copied().unwrap_or(now);
        paid_at.checked_duration_since(now + self.burst).map_or(Ok(()), Err)
    }

    pub fn charge(&self, principal: &Principal, units: u32, now: Instant) {
        let mut all = self.lock();
        if all.len() == all.capacity() {
            all.retain(|_, paid_at| *paid_at > now);
        }
        let paid_at = all.entry(principal.clone()).or_insert(now);
        *paid_at =
            now.max(*paid_at) + Duration::from_nanos(u64::from(units) * 1_000_000_000 / self.per_second);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Principal, Instant>> {
        self.paid_at.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_request_delays_only_its_own_principal_and_idle_time_is_not_saved_up() {
        let (seconds, start) = (Duration::from_secs, Instant::now());
        let limiter = RateLimiter::new(100.try_into().unwrap(), seconds(10));
        let [one, other] = ["one", "other"].map(Principal::token);
        for now in [start, start + seconds(3_600)] {
            limiter.charge(&one, 900, now);
            assert_eq!(limiter.check(&one, now), Ok(()));
            limiter.charge(&one, 600, now);
            assert_eq!([&one, &other].map(|it| limiter.check(it, now)), [Err(seconds(5)), Ok(())]);
            assert_eq!(limiter.check(&one, now + seconds(6)), Ok(()));
        }
    }
}
