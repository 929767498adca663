//! The agent's per-connection logic: which batch to send next, how to apply acknowledgments, when to drop the
//! connection, and when to move to another node.
//!
//! Does no I/O except for reading spool files: the time and random numbers are passed in.

use std::{
    io,
    time::{Duration, Instant},
};

use metaflow_wire::{Batch, IngestAck};

use super::{Config, Servers, window::Window};
use crate::delivery::spool::{Destination, Spool};

/// How long an agent that is moving to another node waits for its sent batches to be committed. Otherwise
/// both nodes might store the same batch. Longer than even a slow ClickHouse takes.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum heartbeat interval that a node can request, so that a dead agent is detected within seconds.
const HEARTBEAT_MAX: Duration = Duration::from_secs(3);

/// Why a connection is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LinkTimeout {
    #[error("node sent nothing for {0:?}")]
    Silent(Duration),
    #[error("node did not acknowledge a batch within {0:?}")]
    Stuck(Duration),
}

impl LinkTimeout {
    /// Whether a connection ended because its node went silent.
    pub fn is_silence(error: &anyhow::Error) -> bool {
        matches!(error.downcast_ref(), Some(Self::Silent(_)))
    }
}

#[derive(Debug)]
pub struct Session {
    window: Window,
    /// The connection is dropped if the node is silent for this long.
    idle_timeout: Duration,
    /// How much the node has extended the configured heartbeat interval. The idle timeout is extended by the
    /// same amount.
    extra_interval: Duration,
    last_activity: Instant,
    /// When the agent moves to its assigned node.
    move_at: Option<Instant>,
    destination: Destination,
    region_failover: bool,
    /// The agent came to resend batches. New ones could get stuck in this node's shard, too.
    is_visit: bool,
}

impl Session {
    /// Creates the state for a connection that has received its Welcome.
    pub fn new(now: Instant, idle_timeout: Duration) -> Self {
        Self {
            window: Window::new(),
            idle_timeout,
            extra_interval: Duration::ZERO,
            last_activity: now,
            move_at: None,
            destination: Destination::default(),
            region_failover: false,
            is_visit: false,
        }
    }

    /// Sets the node's region, in a cluster that has regions.
    pub fn in_region(self, destination: Destination, config: &Config) -> Self {
        Self { destination, region_failover: config.region_failover, ..self }
    }

    /// Records that the node sent something.
    pub fn record_activity(&mut self, now: Instant) {
        self.last_activity = now;
    }

    /// Applies the heartbeat interval that the node requests, which grows with its number of agents.
    pub fn set_heartbeat_interval(&mut self, next_ms: u32, config: &Config) {
        let wanted = Duration::from_millis(next_ms.into()).min(HEARTBEAT_MAX);
        self.extra_interval = wanted.saturating_sub(config.heartbeat);
    }

    /// The current heartbeat interval.
    pub fn heartbeat(&self, config: &Config) -> Duration {
        config.heartbeat + self.extra_interval
    }

    /// When the connection times out unless the node sends something first.
    pub fn idle_deadline(&self) -> Instant {
        self.last_activity + self.idle_timeout + self.extra_interval
    }

    pub fn move_at(&self) -> Option<Instant> {
        self.move_at
    }

    /// Schedules a move if the agent is assigned to another node.
    pub fn plan_move(&mut self, servers: &Servers, now: Instant, config: &Config, random: u64) {
        let spread = u64::try_from(config.move_jitter.as_micros()).unwrap_or(u64::MAX).max(1);
        self.is_visit = servers.is_visit;
        self.move_at = servers.should_move(now).then(|| now + Duration::from_micros(random % spread));
    }

    /// Whether to move now: the scheduled time has come, and all batches sent on this connection are
    /// committed or the wait has timed out. On a visit or in another region, the agent waits for all batches
    /// that were ever sent there, because it would have to come back for them.
    pub fn is_ready_to_move(&self, spool: &Spool, now: Instant) -> bool {
        let Some(since) = self.move_at.filter(|moment| *moment <= now) else { return false };
        let is_open = |(seq, _)| self.is_away() || Some(seq) <= self.window.cursor;
        !spool.next_for(&self.destination, false, None).is_some_and(is_open)
            || now.saturating_duration_since(since) >= COMMIT_TIMEOUT
    }

    fn is_away(&self) -> bool {
        self.is_visit || self.destination.is_foreign
    }

    /// Returns an error if the connection has timed out.
    pub fn check(&self, now: Instant, config: &Config) -> Result<(), LinkTimeout> {
        if now > self.idle_deadline() {
            return Err(LinkTimeout::Silent(now.saturating_duration_since(self.last_activity)));
        }
        if self.window.is_stuck(now, config.receive_timeout) {
            return Err(LinkTimeout::Stuck(config.receive_timeout));
        }
        Ok(())
    }

    /// Returns the next batch to send, or `None` if the spool has none for this shard, the credit is
    /// exhausted, or the agent is about to move.
    pub fn next_batch(&mut self, spool: &mut Spool, now: Instant) -> io::Result<Option<Batch>> {
        if !self.is_away() && self.move_at.is_some_and(|moment| moment <= now) {
            return Ok(None);
        }
        let may_store = !self.destination.is_foreign || self.region_failover;
        // A planned move means that the agent's own node may be reachable.
        let include_unsent = !self.is_away() || (may_store && self.move_at.is_none());
        loop {
            let next = spool.next_for(&self.destination, include_unsent, self.window.cursor);
            let Some((seq, bytes)) = next else { return Ok(None) };
            if !self.window.allows(bytes as u64) {
                return Ok(None);
            }
            spool.pin(seq, &self.destination)?;
            // A corrupt batch has been removed from the spool.
            let Some(batch) = spool.read(seq)? else { continue };
            self.window.send(seq, bytes as u64, now);
            return Ok(Some(batch));
        }
    }

    pub fn apply_ack(&mut self, ack: IngestAck, spool: &mut Spool, now: Instant) {
        self.last_activity = now;
        let IngestAck { received, committed, rejected, credit_bytes } = ack;
        for range in received {
            self.window.receive(range.first, range.last);
            spool.receive(range.first, range.last);
        }
        for range in committed {
            self.window.receive(range.first, range.last);
            spool.commit(range.first, range.last);
        }
        for rejection in rejected {
            tracing::warn!(seq = rejection.seq, reason = rejection.reason, "node rejected a batch");
            self.window.receive(rejection.seq, rejection.seq);
            spool.reject(rejection.seq, &rejection.reason);
        }
        self.window.set_credit(credit_bytes);
    }
}
