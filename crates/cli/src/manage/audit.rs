//! `metaflow ctl audit`: shows who made administrative changes.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use metaflow_api::admin::{AuditEntry, AuditFilter};
use metaflow_api::endpoints as v1;

use crate::{
    Client, Failure,
    arguments::View,
    output::{Column, Object, column, list, object},
};

const COLUMNS: [Column; 8] = [
    column("TIME", "time"),
    column("WHO", "who"),
    column("ADDRESS", "address").wide(),
    column("NODE", "node_id").wide(),
    column("FORWARDED TO", "forwarded_to").wide(),
    column("STATUS", "status"),
    column("REQUEST", "request"),
    column("BODY", "body"),
];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Number of entries, counted from the newest.
    #[arg(long, default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    view: View,
}

pub(crate) async fn run(client: &Client, Arguments { limit, view }: Arguments) -> Result<(), Failure> {
    view.run(async |format| {
        let entries = client.call(&v1::AUDIT, &AuditFilter { limit: Some(limit) }).await?;
        list(&entries.iter().map(row).collect::<Vec<_>>(), &COLUMNS, format)
    })
    .await
}

fn row(entry: &AuditEntry) -> Object {
    let seconds = Duration::from_secs((entry.time_ms / 1_000).min(u32::MAX.into()));
    let mut row = object(entry);
    row.insert("time".to_owned(), humantime::format_rfc3339_seconds(UNIX_EPOCH + seconds).to_string().into());
    row
}
