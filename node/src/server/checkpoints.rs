//! Keeps the store's last checkpoints in the data directory, so that a server with an older disk is also
//! noticed if this node has restarted with it.

use std::{fs, io};

use anyhow::Context as _;
use metaflow_actors::store::{Store, checkpoints};
use tokio::task::spawn_blocking;

use super::data_dir::DataDir;

/// Must precede the first request to the store. Returns the work that records and saves further ones.
pub(super) fn load(dir: &DataDir, store: &Store) -> anyhow::Result<impl Future<Output = ()> + use<>> {
    let (file, store) = (dir.store_checkpoints(), store.clone());
    match fs::read_to_string(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        text => {
            let text = text.with_context(|| format!("failed to read {}", file.display()))?;
            checkpoints::load_checkpoints(&store, &text)
                .with_context(|| format!("{} is damaged: delete it", file.display()))?;
        }
    }
    let save = move |text: String| {
        let file = file.clone();
        async move {
            let written =
                spawn_blocking(move || metaflow_files::replace(&file, text, metaflow_files::PRIVATE));
            if let Err(error) = written.await.unwrap_or_else(|error| Err(error.into())) {
                tracing::warn!(%error, "failed to save the store's checkpoints");
            }
        }
    };
    Ok(async move { checkpoints::keep_checkpoints(&store, save).await })
}
