//! Applies the erasures of tag values that any node has recorded, to this node and to its shard.

use std::time::Duration;

use metaflow_actors::controller::Controller;
use metaflow_actors::metadata::dictionary::{Dictionary, erased_ids};
use metaflow_actors::store::{Store, erasure};
use tokio::time::{sleep, timeout};

/// A value is back for this long at most, after a restore or if an insert of it was under way.
const CHECK_INTERVAL: Duration = Duration::from_secs(300);
/// Settings can change many times a second.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs until aborted.
pub(crate) async fn follow(dictionary: Dictionary, controller: Controller, store: Store) {
    let mut settings = dictionary.records().settings();
    let mut deletions = erasure::watch_deletions(&store);
    loop {
        let ids = erased_ids(&settings.borrow_and_update());
        let apply = async {
            let (dictionary, own) = (dictionary.clone(), ids.clone());
            tokio::task::spawn_blocking(move || dictionary.forget(&own)).await??;
            controller.renew_erased_ids();
            anyhow::Ok(erasure::keep_erased(&store, &ids).await?)
        };
        if let Err(error) = apply.await {
            tracing::warn!(error = format!("{error:#}"), "failed to erase tag values, retrying");
        }
        let more = async {
            while settings.changed().await.is_ok() && erased_ids(&settings.borrow_and_update()) == ids {
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            _ = timeout(CHECK_INTERVAL, more) => {}
            Ok(()) = deletions.changed() => {}
        }
    }
}
