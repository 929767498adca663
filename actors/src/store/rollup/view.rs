//! Reads the [`StoreView`], and reads it again when it has changed.
//!
//! This process knows of its own changes. [`follow_view`] looks for those of other nodes.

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

use super::{late, open, session::Session};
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

/// See [`Store::known_view`].
pub(in crate::store) fn known_view(store: &Store) -> StoreView {
    let (view, topology) = (store.shared.rollups.view.view.borrow().clone(), store.topology());
    StoreView {
        rollups: view.rollups.map(|progress| Progress { late_since: late::late_since(store), ..progress }),
        is_one_region: topology.region_shards() == topology.shards(),
        ..view
    }
}

/// See [`Store::current_view`].
pub(in crate::store) async fn current_view(store: &Store, until: u32) -> StoreView {
    open::decide_for_reader(store, until).await;
    updated_view(store).await
}

/// See [`Store::refresh_view`].
pub(in crate::store) async fn refresh_view(store: &Store) -> StoreView {
    outdate_view(store);
    updated_view(store).await
}

/// See [`Store::rollup_progress`].
pub(in crate::store) async fn rollup_progress(store: &Store) -> Option<Progress> {
    match timeout(TIMEOUT, progress::read(&Session::reading(store))).await {
        Ok(Ok(progress)) => progress.map(|read| Progress { late_since: late::late_since(store), ..read }),
        // Regions that have just met again may disagree.
        _ => known_view(store).rollups.filter(|_| !store.is_distributed()),
    }
}

/// Keeps the view up to date, until dropped.
pub async fn follow_view(store: &Store) -> Infallible {
    let mut known = None;
    loop {
        if !store.is_embedded() {
            let read = timeout(TIMEOUT, marks(&Session::reading(store))).await.ok().and_then(Result::ok);
            if read.is_none() || read != known {
                outdate_view(store);
            }
            known = read;
        }
        let result = timeout(UPDATE_TIMEOUT, update_view(store)).await;
        if !matches!(result, Ok(Ok(()))) {
            tracing::debug!(?result, "failed to read the state of the rollups");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

pub(super) fn outdate_view(store: &Store) {
    store.shared.rollups.view.changes.fetch_add(1, Ordering::AcqRel);
}

async fn updated_view(store: &Store) -> StoreView {
    let is_updated = matches!(timeout(TIMEOUT, update_view(store)).await, Ok(Ok(())));
    let view = known_view(store);
    if is_updated || view.rollups.is_some() && !store.is_distributed() {
        return view;
    }
    // Regions that have just met again may disagree. Raw rows cover less time than rollups, so a result
    // that must do without them needs the warning.
    StoreView { rollups: Some(Progress::default()), ..view }
}

async fn update_view(store: &Store) -> anyhow::Result<()> {
    let shared = &store.shared.rollups.view;
    let mut reading = shared.reading.lock().await;
    let as_of = Some((shared.changes.load(Ordering::Acquire), store.topology().missing_shards()));
    if reading.as_of != as_of {
        shared.view.send_replace(reading.reader.read(&Session::reading(store)).await?);
        reading.as_of = as_of;
    }
    Ok(())
}
