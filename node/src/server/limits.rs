//! Warns of settings that the machine is too small for. Lowering a default is not logged.

use metaflow_actors::{
    local_state::Disk,
    store::{PING_TIMEOUT, Store, space},
};
use tokio::time::timeout;

use crate::config::{Config, Retention, Wal};

pub(super) async fn warn_of_lowered_settings(config: &Config, disk: &Disk, store: &Store) {
    if let Some(body_bytes_max) = config.lowered_body_bytes_max() {
        tracing::warn!(
            body_bytes_max,
            "receivers.decoders lowers the size limits of requests; raise memory.budget to keep them"
        );
    }
    let wal = config.wal.keep_free.0;
    if wal > Wal::default().keep_free.0
        && let Some(bytes) = disk.keep_free_max().filter(|max| wal > *max)
    {
        tracing::warn!(bytes, "wal.keep_free is lowered to a sixteenth of the disk");
    }
    let retention = config.retention.keep_free.0;
    // A store that is down is reported elsewhere.
    if retention > Retention::default().keep_free.0
        && let Ok(Ok(bytes)) = timeout(PING_TIMEOUT, space::keep_free_max(store)).await
        && retention > bytes
    {
        tracing::warn!(bytes, "retention.keep_free is lowered to an eighth of the disk");
    }
}
