//! Reads the [`StoreView`], and reads it again when it has changed.
//!
//! This process knows of its own changes. [`Store::follow_view`] looks for those of other nodes.

use std::{
    convert::Infallible,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use metaflow_counting::{
    job::{
        progress,
        view::{Reader, marks},
    },
    view::{Progress, StoreView},
};
use tokio::{
    sync::{Mutex, watch},
    time::{sleep, timeout},
};

use super::session::Session;
use crate::store::Store;

/// Enough to find out that a region is unreachable.
const TIMEOUT: Duration = Duration::from_secs(5);
/// A busy store may take longer than a reader waits.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct SharedView {
    view: watch::Sender<StoreView>,
    /// How many changes of the store this process has noticed.
    changes: AtomicU64,
    /// Locked while the view is read.
    reading: Mutex<Reading>,
}

/// What the view was last read from.
#[derive(Debug, Default)]
struct Reading {
    /// The number of changes until then, and the shards that were missing.
    as_of: Option<(u64, Vec<String>)>,
    reader: Reader,
}

impl Store {
    /// The view as it was last read, without a request. It has the default retention.
    pub fn known_view(&self) -> StoreView {
        let (view, topology) = (self.shared.rollups.view.view.borrow().clone(), self.topology());
        StoreView {
            rollups: view.rollups.map(|progress| Progress { late_since: self.late_since(), ..progress }),
            is_one_region: topology.region_shards() == topology.shards(),
            ..view
        }
    }

    /// The view for counting the rows before a Unix second. It needs no request unless something has changed.
    pub async fn current_view(&self, until: u32) -> StoreView {
        self.decide_for_reader(until).await;
        self.updated_view().await
    }

    /// Reads the view now, whether or not a change has been noticed.
    pub async fn refresh_view(&self) -> StoreView {
        self.outdate_view();
        self.updated_view().await
    }

    /// How far the rollups reach, or `None` if the job has never run in one of the regions. If the store does
    /// not respond, this is the last known value.
    pub async fn rollup_progress(&self) -> Option<Progress> {
        match timeout(TIMEOUT, progress::read(&Session::reading(self))).await {
            Ok(Ok(progress)) => progress.map(|read| Progress { late_since: self.late_since(), ..read }),
            // Regions that have just met again may disagree.
            _ => self.known_view().rollups.filter(|_| !self.is_distributed()),
        }
    }

    /// Keeps the view up to date, until dropped.
    pub async fn follow_view(&self) -> Infallible {
        let mut known = None;
        loop {
            if !self.is_embedded() {
                let read = timeout(TIMEOUT, marks(&Session::reading(self))).await.ok().and_then(Result::ok);
                if read.is_none() || read != known {
                    self.outdate_view();
                }
                known = read;
            }
            let result = timeout(UPDATE_TIMEOUT, self.update_view()).await;
            if !matches!(result, Ok(Ok(()))) {
                tracing::debug!(?result, "failed to read the state of the rollups");
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(super) fn outdate_view(&self) {
        self.shared.rollups.view.changes.fetch_add(1, Ordering::AcqRel);
    }

    async fn updated_view(&self) -> StoreView {
        let is_updated = matches!(timeout(TIMEOUT, self.update_view()).await, Ok(Ok(())));
        let view = self.known_view();
        if is_updated || view.rollups.is_some() && !self.is_distributed() {
            return view;
        }
        // Regions that have just met again may disagree. Raw rows cover less time than rollups, so a result
        // that must do without them needs the warning.
        StoreView { rollups: Some(Progress::default()), ..view }
    }

    async fn update_view(&self) -> anyhow::Result<()> {
        let shared = &self.shared.rollups.view;
        let mut reading = shared.reading.lock().await;
        let as_of = Some((shared.changes.load(Ordering::Acquire), self.topology().missing_shards()));
        if reading.as_of != as_of {
            shared.view.send_replace(reading.reader.read(&Session::reading(self)).await?);
            reading.as_of = as_of;
        }
        Ok(())
    }
}
