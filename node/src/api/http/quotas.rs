//! What the clients of the HTTP API share besides the querier and the receivers.

use std::{
    num::NonZeroU64,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use metaflow_actors::labeler::tap;
use metaflow_api::OptStatus;
use metaflow_quota::{Lease, Pool, Principal, RateLimiter};

use super::{api, caller};
use crate::monitoring::offenses::Offenses;

/// Enough for a few of the largest responses.
pub(super) const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Each tail runs a query or two per poll.
const TAILS_MAX: usize = 20;
/// Each parses all rules, silences and alerts.
const ALERT_LISTS_MAX: usize = 4;
const LOGINS_MAX: usize = 32;
/// Five small entries a second after a burst of 1,000, which is well below what journald drops by default.
const AUDIT_ENTRY_BYTES: usize = 32 << 10;
const AUDIT_BYTES_PER_SECOND: NonZeroU64 = NonZeroU64::new(160 << 10).expect("it is not 0");
const AUDIT_BURST: Duration = Duration::from_secs(200);
const RETRY_AFTER_SECONDS: u32 = 5;

#[derive(Clone)]
pub(crate) struct Quotas {
    pub(super) requests: Quota,
    pub(super) response_bytes: Quota,
    pub(super) tails: Quota,
    pub(super) live_streams: Quota,
    pub(super) logins: Quota,
    /// Its queue is bounded by `requests`.
    pub(super) alert_lists: Pool,
    audit: Arc<RateLimiter>,
    offenses: Offenses,
}

/// A pool whose refusals `doctor` reports.
#[derive(Clone)]
pub(crate) struct Quota {
    resource: &'static str,
    pool: Pool,
    offenses: Offenses,
}

#[derive(Debug, thiserror::Error)]
#[error("{principal} is at its limit of {resource}; retry later")]
pub(super) struct OverQuota {
    pub(super) principal: Principal,
    pub(super) resource: &'static str,
}

impl Quotas {
    pub(crate) fn new(connections_max: usize, offenses: &Offenses) -> Self {
        let quota = |resource, capacity| Quota::new(resource, capacity, offenses.clone());
        Self {
            requests: quota("concurrent requests", connections_max),
            response_bytes: quota("unread responses", RESPONSE_BYTES_MAX),
            tails: quota("log tails", TAILS_MAX),
            live_streams: quota("streams of live requests", tap::OBSERVERS_MAX),
            logins: quota("concurrent logins", LOGINS_MAX),
            alert_lists: Pool::new(ALERT_LISTS_MAX).with_queue(usize::MAX),
            audit: Arc::new(RateLimiter::new(AUDIT_BYTES_PER_SECOND, AUDIT_BURST)),
            offenses: offenses.clone(),
        }
    }

    /// Admits a change or a login. A flood of them could hide others from the audit output.
    pub(super) fn charge_audit(&self, principal: &Principal, bytes: usize) -> Result<(), OverQuota> {
        let (now, resource) = (Instant::now(), "changes and logins per second");
        if self.audit.check(principal, now).is_err() {
            self.offenses.record(principal, resource);
            return Err(OverQuota { principal: principal.clone(), resource });
        }
        self.audit.charge(principal, (AUDIT_ENTRY_BYTES + bytes).try_into().unwrap_or(u32::MAX), now);
        Ok(())
    }
}

impl Quota {
    pub(super) fn new(resource: &'static str, capacity: usize, offenses: Offenses) -> Self {
        Self { resource, pool: Pool::new(capacity), offenses }
    }

    /// Charges the current caller.
    pub(super) fn acquire(&self, units: usize) -> Result<Lease, OverQuota> {
        let principal = caller::principal();
        self.pool.try_acquire(&principal, units).ok_or_else(|| {
            self.offenses.record(&principal, self.resource);
            OverQuota { principal, resource: self.resource }
        })
    }
}

impl IntoResponse for OverQuota {
    fn into_response(self) -> Response {
        retryable(api::failure(StatusCode::TOO_MANY_REQUESTS, OptStatus::ServerError, &self.to_string()))
    }
}

pub(super) fn retryable(mut response: Response) -> Response {
    response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER_SECONDS.into());
    response
}
