//! `metaflow ctl backup` and `restore`.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use metaflow_api::{
    admin::{self, BackupRequest, BackupState},
    endpoints as v1,
};
use metaflow_cli::{Client, Failure, aligned, print, print_local_result};
use metaflow_schema::retention::Signal;
use reqwest::Method;

use crate::{
    backup::{Name, revocations::Withheld},
    clock,
    config::{self, Config, Size},
    server::restore::{self, Restored},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Backup {
    /// Copy everything, instead of what the previous backup lacks.
    #[arg(long)]
    full: bool,
    /// Include only settings and tag values, for a ClickHouse server that has its own backups.
    #[arg(long)]
    without_rows: bool,
}

#[derive(Debug, Args)]
pub(super) struct Restore {
    /// The name that `metaflow ctl backup` printed, which is its path within the backup location.
    name: Name,
    /// The node's configuration file, which names the data directory and the store.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for the node's state. Overrides the configuration file.
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Restore only cluster settings, tokens and the audit log, and leave the store as it is.
    #[arg(long)]
    settings_only: bool,
    /// Restore the tokens even if the backup location does not show which were revoked after the backup.
    #[arg(long)]
    keep_tokens: bool,
}

pub(super) async fn backup(client: &Client, Backup { full, without_rows }: Backup) -> Result<(), Failure> {
    let request = BackupRequest { without_rows, full };
    let mut backup: admin::Backup = client.send(Method::POST, v1::START_BACKUP.path, Some(&request)).await?;
    let name = backup.name.clone();
    while backup.state == BackupState::Running && backup.name == name {
        tokio::time::sleep(POLL_INTERVAL).await;
        backup = client.get(v1::BACKUP.path).await?;
    }
    let [written, total] = [backup.written_bytes, backup.total_bytes].map(|bytes| Size(bytes).rounded());
    match (backup.name == name, backup.error, backup.base) {
        (false, ..) => Err(Failure::Degraded(format!(
            "another backup has begun: the node's log has the result of {name}"
        ))),
        (_, Some(error), _) => Err(Failure::Degraded(format!("the backup {name} failed: {error}"))),
        (.., Some(_)) => print(&format!("{name} is an incremental backup: wrote {written} of {total}\n")),
        (.., None) => print(&format!("{name} is a full backup: wrote {written}\n")),
    }
}

pub(super) async fn restore(arguments: Restore) -> Result<(), Failure> {
    let Restore { name, config, data_dir, settings_only, keep_tokens } = arguments;
    let work = async {
        let config = config::load(config.as_deref(), data_dir)?;
        let restored = restore::restore(&config, &name, settings_only, keep_tokens).await?;
        let tokens = report_tokens(&restored.withheld);
        if settings_only {
            return Ok(format!("restored the settings in {name} to {}\n{tokens}", config.data_dir.display()));
        }
        Ok(report(&config, &name, restored) + &tokens)
    };
    print_local_result(Box::pin(work).await)
}

fn report_tokens(Withheld { revoked, unverified }: &Withheld) -> String {
    let mut text = String::new();
    if !revoked.is_empty() {
        text += &format!("these tokens were revoked after the backup, and stay so: {}\n", revoked.join(", "));
    }
    if !unverified.is_empty() {
        text += &format!(
            "these tokens were not restored, because the backup location does not show whether they were \
             revoked: {}; create them again, or restore again with --keep-tokens\n",
            unverified.join(", ")
        );
    }
    text
}

fn report(
    config: &Config,
    name: &Name,
    Restored { manifest, tables, has_kept_state, .. }: Restored,
) -> String {
    let rows: Vec<_> = tables.into_iter().map(|(name, rows)| vec![name, rows.to_string()]).collect();
    let mut lines = vec![match (has_kept_state, manifest.pages) {
        (true, _) => format!("restored {name}, and kept this node's settings and WAL"),
        (false, 0) => format!("restored {name}; this node gets its settings from the other shards' nodes"),
        (false, _) => format!("restored {name}, with the settings of node {}", manifest.node_id),
    }];
    let others = manifest.shards.iter().filter(|it| **it != config.shard().number).map(u32::to_string);
    if manifest.shards.len() > 1 {
        let others = Vec::from_iter(others).join(" and shard ");
        lines.push(format!(
            "this was shard {}; the backup also has shard {others}, which only its own nodes restore",
            config.shard().number
        ));
    }
    let age_days = clock::seconds().saturating_sub(manifest.created) / 86_400;
    let expires = |signal: &Signal| {
        let before = manifest.days(*signal);
        manifest.has_rows && config.retention.days.days(*signal) < before + age_days
    };
    let expiring: Vec<_> = Signal::ALL.into_iter().filter(expires).map(Signal::name).collect();
    if !expiring.is_empty() {
        lines.push(format!(
            "rows that have outlived their retention since the backup expire now: to read them, add \
             {age_days}d to the retention of {}, and restore again",
            expiring.join(", ")
        ));
    }
    aligned(&["TABLE", "ROWS"], &rows) + &lines.join("\n") + "\n"
}
