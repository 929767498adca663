//! `metaflow ctl delete`: deletes rows from every store server.

use std::time::Duration;

use metaflow_alerts::timestamp;
use metaflow_api::endpoints as v1;
use metaflow_api::stores::{DeleteRows, Deleted};

use crate::{Client, Failure, arguments::TimeRange, print, time::Moment};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// requests, flows, spans, logs, samples, profiles, file-events, process-events or devices.
    signal: String,
    /// A SQL condition, such as "auto_service = 'cart' AND body LIKE '%password%'".
    #[arg(long = "where", value_name = "CONDITION", required_unless_present = "all")]
    filter: Option<String>,
    /// Delete all rows in the time range.
    #[arg(long, conflicts_with = "filter")]
    all: bool,
    /// The start of the range: a duration such as 2h, or a time such as 2026-03-01T14:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = Moment::parse)]
    since: Moment,
    /// Its end, in the same form.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = Moment::parse)]
    until: Moment,
    /// Only count what matches.
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { signal, filter, all: _, since, until, dry_run } = arguments;
    let (start, end) = TimeRange { since: Some(since), until: Some(until) }.seconds(Duration::ZERO)?;
    let request = DeleteRows { signal, filter, start, end, dry_run };
    let Deleted { matches, unit, note } = client.post(&v1::DELETE_ROWS, &request).await?;
    let what =
        if unit == "rows" { format!("{matches} rows") } else { format!("the samples of {matches} {unit}") };
    let verb = if dry_run { "would delete" } else { "deleted" };
    print(&format!("{verb} {what} from {} to {}; {note}\n", timestamp(start), timestamp(end)))
}
