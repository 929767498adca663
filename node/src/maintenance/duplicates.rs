//! Removes the retries that two shards have both stored.

use std::time::Duration;

use metaflow_actors::store::duplicates::remove_duplicates;
use tokio::time::sleep;

use super::{Maintenance, Step};

/// A check that finds nothing due makes no request.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

impl Maintenance {
    /// Runs until aborted.
    pub(super) async fn remove_duplicates(&self) {
        loop {
            let result = Box::pin(remove_duplicates(&self.store)).await;
            if let Ok(rows @ 1..) = result {
                tracing::info!(rows, "deleted retried rows that another shard has");
            }
            let pause = if result.is_ok() { CHECK_INTERVAL } else { RETRY_INTERVAL };
            self.record(Step::Duplicates, result.map(drop));
            sleep(pause).await;
        }
    }
}
