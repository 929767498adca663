//! Tracks which batches are being labeled, buffered or inserted, so that operators can locate a batch.
//!
//! Each entry lives as long as its batch, so the memory budget bounds the number of entries. Outcomes are not
//! recorded.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use metaflow_schema::Table;

use crate::runtime::rows::BatchId;

/// A batch's current processing stage.
#[derive(Debug, Clone, Copy)]
pub enum Stage {
    /// Its tags are being filled in.
    Labeling,
    /// Buffered until more batches fill a block for its table.
    Collecting(&'static Table),
    /// Its block is being inserted or is waiting for ClickHouse to accept it.
    Inserting(&'static Table),
}

/// The batches currently held by one component.
#[derive(Debug, Default)]
pub struct StageTracker(Mutex<HashMap<BatchId, Stage>>);

impl StageTracker {
    /// Records that a batch entered a new stage.
    pub(crate) fn enter(&self, id: BatchId, stage: Stage) {
        self.lock().insert(id, stage);
    }

    /// Records that a batch left this component.
    pub(crate) fn leave(&self, id: BatchId) {
        self.lock().remove(&id);
    }

    /// Removes all entries after the component restarts.
    pub(crate) fn clear(&self) {
        self.lock().clear();
    }

    /// The batch's stage, or `None` if this component does not hold it.
    pub fn stage(&self, id: BatchId) -> Option<Stage> {
        self.lock().get(&id).copied()
    }

    pub fn len(&self) -> usize {
        self.lock().len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<BatchId, Stage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
