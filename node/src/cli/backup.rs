//! `metaflow ctl backup` and `restore`.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context as _;
use clap::Args;
use metaflow_api::{admin::BackupRequest, endpoints as v1};
use metaflow_cli::{Client, Failure, aligned, print, print_local_result};

use crate::backup::archive::{self, Manifest};
use crate::config::{self, Size};
use crate::server::restore::{self, Restored};

#[derive(Debug, Args)]
pub(super) struct Backup {
    /// The file to write, such as metaflow.tar.zst. It is replaced only by a complete backup.
    file: PathBuf,
    /// Include only settings and tag values, for a ClickHouse server that has its own backups.
    #[arg(long)]
    without_rows: bool,
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// A file that `metaflow ctl backup` wrote.
    file: PathBuf,
    /// The node's configuration file, which names the data directory and the store. Both must be empty.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for the node's state. Overrides the configuration file.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Restore only cluster settings, tokens and the audit log, and leave the store as it is.
    #[arg(long)]
    settings_only: bool,
}

pub(super) async fn backup(client: &Client, Backup { file, without_rows }: Backup) -> Result<(), Failure> {
    if file.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(Failure::Usage(format!("{} is not a regular file", file.display())));
    }
    let partial = file.with_added_extension("partial");
    let failed = |error| Failure::Usage(format!("failed to write {}: {error}", partial.display()));
    // An earlier run may have been killed. Creating a new file never follows a symbolic link.
    fs::remove_file(&partial).ok();
    let mut out = File::options().write(true).create_new(true).mode(0o600).open(&partial).map_err(failed)?;
    let request = serde_json::to_string(&BackupRequest { without_rows }).expect("a flag serializes to JSON");
    let download = client.download(v1::BACKUP.path, request, |part| out.write_all(part).map_err(failed));
    let result = download.await.and_then(|()| {
        commit(&out, &partial, &file).map_err(|error| Failure::Degraded(format!("{error:#}")))
    });
    if result.is_err() {
        fs::remove_file(&partial).ok();
    }
    print(&result?)
}

/// Verifies a downloaded backup and gives it its name.
fn commit(out: &File, partial: &Path, file: &Path) -> anyhow::Result<String> {
    out.sync_all().with_context(|| format!("failed to write {}", partial.display()))?;
    let manifest = archive::read(File::open(partial)?, |_| Ok(()))?;
    fs::rename(partial, file).with_context(|| format!("failed to replace {}", file.display()))?;
    let directory = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(directory.unwrap_or_else(|| Path::new(".")))?.sync_all()?;
    let size = Size(out.metadata()?.len()).rounded();
    Ok(format!("wrote and verified {} ({size}): {}\n", file.display(), describe(&manifest)))
}

pub(super) async fn restore(arguments: Restore) -> Result<(), Failure> {
    let Restore { file, config, data_dir, settings_only } = arguments;
    let work = async {
        let config = config::load(config.as_deref(), data_dir)?;
        let Restored { manifest, tables } = restore::restore(&config, &file, settings_only).await?;
        let rows: Vec<_> = tables.into_iter().map(|(name, rows)| vec![name, rows.to_string()]).collect();
        let tables = if rows.is_empty() { String::new() } else { aligned(&["TABLE", "ROWS"], &rows) };
        let what = if settings_only { "the settings in the backup" } else { "the backup" };
        Ok(format!("{tables}restored {what} of {} to {}\n", describe(&manifest), config.data_dir.display()))
    };
    print_local_result(Box::pin(work).await)
}

fn describe(manifest: &Manifest) -> String {
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(manifest.created.into()));
    format!("node {} at {time}", manifest.node_id)
}
