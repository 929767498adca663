//! The memory budget, which limits the bytes of row data in the process.
//!
//! ractor mailboxes are unbounded, so every message with data carries a [`Permit`], which is released when
//! the data is dropped.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Bytes per semaphore permit. A semaphore counts to 2^61, but one acquisition takes a u32, so 64-byte units
/// allow up to 256 GiB.
const UNIT: usize = 64;

/// A shared byte budget.
#[derive(Debug, Clone)]
pub struct Budget {
    semaphore: Arc<Semaphore>,
    capacity: usize,
}

/// The budget for all row data, split in two so that rows waiting for ClickHouse never keep new batches out
/// of the WAL.
#[derive(Debug, Clone)]
pub struct Memory {
    /// From the socket to the WAL, plus the bookkeeping for each batch in the WAL.
    pub intake: Budget,
    /// From the WAL to ClickHouse.
    pub pipeline: Budget,
}

/// Bytes acquired from a budget, released on drop.
#[derive(Debug, Default)]
pub struct Permit {
    held: Option<OwnedSemaphorePermit>,
}

/// Intake gets 1/N of the budget. A batch is about ten times larger in the pipeline than on intake, but only
/// briefly.
const INTAKE_DIVISOR: usize = 4;

impl Memory {
    pub fn new(bytes: usize) -> Self {
        let intake = Budget::new(bytes / INTAKE_DIVISOR);
        Self { pipeline: Budget::new(bytes - intake.capacity()), intake }
    }

    pub fn used(&self) -> usize {
        self.capacity() - self.intake.available() - self.pipeline.available()
    }

    pub fn capacity(&self) -> usize {
        self.intake.capacity() + self.pipeline.capacity()
    }
}

impl Budget {
    pub fn new(bytes: usize) -> Self {
        let units = bytes / UNIT;
        Self { semaphore: Arc::new(Semaphore::new(units)), capacity: units * UNIT }
    }

    /// Waits for capacity. A request larger than the budget waits for the whole budget.
    pub async fn acquire(&self, bytes: usize) -> Permit {
        let units = self.units(bytes);
        let held = Arc::clone(&self.semaphore).acquire_many_owned(units).await;
        Permit { held: Some(held.expect("the semaphore is never closed")) }
    }

    /// Acquires the bytes if they are available now.
    pub fn try_acquire(&self, bytes: usize) -> Option<Permit> {
        let held = Arc::clone(&self.semaphore).try_acquire_many_owned(self.units(bytes)).ok()?;
        Some(Permit { held: Some(held) })
    }

    /// Bytes currently available.
    pub fn available(&self) -> usize {
        self.semaphore.available_permits() * UNIT
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    fn units(&self, bytes: usize) -> u32 {
        let units = bytes.div_ceil(UNIT).min(self.capacity / UNIT);
        u32::try_from(units).unwrap_or(u32::MAX)
    }
}

impl Permit {
    /// Bytes held.
    pub fn bytes(&self) -> usize {
        self.held.as_ref().map_or(0, |held| held.num_permits() * UNIT)
    }

    /// Splits off up to `bytes` into a new permit.
    pub fn split(&mut self, bytes: usize) -> Self {
        let Some(held) = &mut self.held else { return Self::default() };
        let units = bytes.div_ceil(UNIT);
        if units >= held.num_permits() {
            return std::mem::take(self);
        }
        Self { held: held.split(units) }
    }

    /// Merges another permit from the same budget into this one.
    pub fn merge(&mut self, mut other: Self) {
        match (&mut self.held, other.held.take()) {
            (Some(held), Some(more)) => held.merge(more),
            (held @ None, more) => *held = more,
            (Some(_), None) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_budget_refuses_until_a_permit_is_dropped() {
        let budget = Budget::new(1024);
        let first = budget.acquire(1000).await;
        assert_eq!(first.bytes(), 1024);
        assert!(budget.try_acquire(1).is_none());
        drop(first);
        assert_eq!(budget.available(), 1024);
        let mut all = budget.acquire(1024).await;
        let part = all.split(100);
        assert_eq!((part.bytes(), all.bytes()), (128, 896));
        assert_eq!(all.split(4096).bytes(), 896);
        assert_eq!((all.bytes(), all.split(1).bytes(), budget.available()), (0, 0, 896));
        drop(part);
        assert_eq!(budget.acquire(1 << 30).await.bytes(), 1024);
    }
}
