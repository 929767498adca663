//! `metaflow requests`: lists stored requests, with the IDs that `metaflow trace` takes.

use std::time::Duration;

use clap::Args;

use super::{
    filter::{Filter, Scope},
    query,
};
use crate::{
    Client, Failure,
    arguments::{TimeRange, View},
};

const SINCE_DEFAULT: Duration = Duration::from_secs(900);
const COLUMNS: &str = "start_time, auto_service_0 AS client, auto_service_1 AS server, \
                       request_type AS method, endpoint, response_status_str AS status, \
                       response_code AS code, response_duration AS duration, other_duration, \
                       other_status, _id AS id";

#[derive(Debug, Args)]
pub struct Arguments {
    /// Only matching requests, e.g. "server=cart code=5xx duration>1s". See docs/filters.md.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    filter: String,
    #[command(flatten)]
    range: TimeRange,
    /// Number of requests to list.
    #[arg(short = 'n', long, default_value_t = 20, value_name = "N")]
    limit: usize,
    /// List the slowest requests instead of the latest.
    #[arg(long)]
    slowest: bool,
    #[command(flatten)]
    view: View,
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { filter, range, limit, slowest, view } = arguments;
    let mut terms = vec![range.condition(SINCE_DEFAULT)?];
    let filter = Filter::parse(&filter, Scope::Requests)?;
    terms.extend(filter.sql());
    let order = if slowest { "duration" } else { "start_time" };
    let filter_sql = terms.join(" AND ");
    let sql =
        format!("SELECT {COLUMNS} FROM requests WHERE {filter_sql} ORDER BY {order} DESC LIMIT {limit}");
    query::list(client, sql, &view, &empty_note(&filter, range)).await.map_err(without_position)
}

/// An empty list must not read as "no errors" when the filter has a typo.
fn empty_note(filter: &Filter, range: TimeRange) -> String {
    let hint = match filter.free_text().join(" ") {
        words if words.is_empty() => "`metaflow top` lists the services and protocols".to_owned(),
        words => format!("searched as free text, not as tag=value: {words}"),
    };
    format!("no matching requests {}; {hint}", range.describe(SINCE_DEFAULT))
}

/// Removes the position from a query error, because it refers to SQL that the user did not write.
fn without_position(failure: Failure) -> Failure {
    if let Failure::Usage(text) = &failure
        && let Some((message, rest)) = text.split_once(" (line ")
        && let Some((_, hint)) = rest.split_once(')')
    {
        return Failure::Usage(format!("--filter: {message}{hint}"));
    }
    failure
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

    #[test]
    fn errors_have_no_position_in_the_generated_sql() {
        let failure = Failure::Usage("no tag sever (line 1, column 250); a hint".to_owned());
        assert_eq!(without_position(failure).to_string(), "--filter: no tag sever; a hint");
    }
}
