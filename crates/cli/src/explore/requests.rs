//! `metaflow requests`: lists stored requests, with the IDs that `metaflow trace` takes.

use std::time::Duration;

use clap::Args;
use metaflow_api::{
    endpoints,
    explore::{Explored, ListRequest, ListedRow, RowSelection},
    query::ColumnSchema,
};
use metaflow_query::{
    ResultColumn,
    filter::{Filter, Scope},
};

use super::query;
use crate::{
    Client, Failure, QueryResult,
    arguments::{TimeRange, View},
    client::warn_if_partial,
};

const SINCE_DEFAULT: Duration = Duration::from_secs(900);
const FIELDS: [&str; 9] = [
    "client",
    "server",
    "method",
    "endpoint",
    "status",
    "code",
    "duration",
    "other_duration",
    "other_status",
];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Only matching requests, e.g. "server=cart code=5xx duration>1s". See docs/filters.md.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    filter: String,
    #[command(flatten)]
    range: TimeRange,
    /// Number of requests to list.
    #[arg(short = 'n', long, default_value_t = 20, value_name = "N")]
    limit: u64,
    /// List the slowest requests instead of the latest.
    #[arg(long)]
    slowest: bool,
    #[command(flatten)]
    view: View,
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { filter, range, limit, slowest, view } = arguments;
    let empty_note = empty_note(&Filter::parse(&filter, Scope::Requests)?, range);
    let timezone = query::local_timezone().unwrap_or_default();
    view.run(async |format| {
        let page = range.page(SINCE_DEFAULT, filter.clone())?;
        let request = ListRequest {
            selection: RowSelection { page, ..RowSelection::default() },
            fields: FIELDS.map(str::to_owned).into(),
            order: if slowest { "-duration" } else { "-time" }.to_owned(),
            limit: Some(limit),
            ..ListRequest::default()
        };
        let Explored { result, caveats } = client.post(&endpoints::EXPLORE_ROWS, &request).await?;
        warn_if_partial(caveats.partial.as_ref());
        if result.rows.is_empty() {
            metaflow_terminal::eprintln(&format_args!("note: {empty_note}"));
        }
        let note = caveats.notes.join("; ");
        query::show(QueryResult { note, partial: caveats.partial, ..table(result.rows) }, &timezone, format)
    })
    .await
}

fn table(rows: Vec<ListedRow>) -> QueryResult {
    let names = [&["start_time"][..], &FIELDS, &["id"]].concat();
    let schema = |name: &&str| {
        let unit = match *name {
            "start_time" => ResultColumn::UNIX_MICROS,
            "duration" | "other_duration" => "us",
            _ => "",
        };
        ColumnSchema { unit: unit.to_owned(), ..ColumnSchema::default() }
    };
    let cells = |row: ListedRow| [vec![row.time.into()], row.values, vec![row.trace.into()]].concat();
    QueryResult {
        columns: names.iter().map(ToString::to_string).collect(),
        schemas: names.iter().map(schema).collect(),
        values: rows.into_iter().map(cells).collect(),
        ..QueryResult::default()
    }
}

/// An empty list must not read as "no errors" when the filter has a typo.
fn empty_note(filter: &Filter, range: TimeRange) -> String {
    let free_text = filter.terms.iter().filter(|term| term.is_free_text).map(|term| term.text.as_str());
    let hint = match Vec::from_iter(free_text).join(" ") {
        words if words.is_empty() => "`metaflow top` lists the services and protocols".to_owned(),
        words => format!("searched as free text, not as tag=value: {words}"),
    };
    format!("no matching requests {}; {hint}", range.describe(SINCE_DEFAULT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_list_names_the_free_text() {
        let note = |text: &str| {
            empty_note(&Filter::parse(text, Scope::Requests).unwrap(), TimeRange { since: None, until: None })
        };
        assert!(note("server=billing").starts_with("no matching requests in the last 15m; `metaflow top`"));
        assert!(note("server:cart -code=200 slow").ends_with("tag=value: server:cart slow"));
    }
}
