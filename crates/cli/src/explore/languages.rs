//! Runs PromQL, LogQL and TraceQL for `metaflow query`, and returns their results as rows.

use std::{collections::BTreeMap, time::Duration};

use clap::ValueEnum;
use metaflow_api::query::{ColumnSchema, LabelType};
use metaflow_api::tabular::{Layout, Table};

use crate::{Client, Failure, QueryResult, arguments::TimeRange, client::query_string};

const SINCE_DEFAULT: Duration = Duration::from_secs(3_600);
const LIMIT_DEFAULT: usize = 100;
/// Samples per series without `--step`.
const STEPS: u32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Language {
    Sql,
    Promql,
    Logql,
    Traceql,
}

/// The options that SQL has in its text.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    range: TimeRange,
    /// The interval between the samples of a range. Default: a 60th of the range.
    #[arg(long, value_name = "DURATION", value_parser = crate::parse_duration)]
    step: Option<Duration>,
    /// Maximum number of log lines or traces. Default: 100.
    #[arg(short = 'n', long, value_name = "N")]
    limit: Option<usize>,
}

impl Options {
    /// Reads the local times of the range in this zone.
    pub(crate) fn in_zone(self, timezone: &str) -> Self {
        let [since, until] = [self.range.since, self.range.until].map(|it| Some(it?.in_zone(timezone)));
        Self { range: TimeRange { since, until }, ..self }
    }

    pub(crate) fn is_set(&self) -> bool {
        self.range.since.is_some()
            || self.range.until.is_some()
            || self.step.is_some()
            || self.limit.is_some()
    }
}

pub(crate) async fn run(
    client: &Client,
    language: Language,
    query: &str,
    Options { range, step, limit }: &Options,
) -> Result<QueryResult, Failure> {
    let (start, end) = range.seconds(SINCE_DEFAULT)?;
    let step = step.map_or_else(|| (end - start).div_ceil(STEPS).into(), |step| step.as_secs()).max(1);
    let limit = limit.unwrap_or(LIMIT_DEFAULT);
    let (path, name) = match language {
        Language::Logql => ("/loki/api/v1/query_range", "query"),
        Language::Traceql if has_metrics_function(query) => ("/tempo/api/metrics/query_range", "q"),
        Language::Traceql => ("/tempo/api/search", "q"),
        _ if range.since.is_some() => ("/prometheus/api/v1/query_range", "query"),
        _ => ("/prometheus/api/v1/query", "query"),
    };
    let mut parameters = BTreeMap::from([(name, query.to_owned())]);
    parameters.extend(
        [("start", start.into()), ("end", end.into()), ("time", end.into()), ("step", step)]
            .map(|(name, value): (_, u64)| (name, value.to_string())),
    );
    // In Prometheus' API, it would limit the series.
    if language != Language::Promql {
        parameters.insert("limit", limit.to_string());
    }
    let response = client.get_foreign(&format!("{path}{}", query_string(&parameters))).await?;
    let Table { labels: _, columns, values, mut notes } = Table::new(&response, Layout::Long);
    if values.len() == limit && columns.last().is_some_and(|last| last != "value") {
        notes.push(format!("these are the latest {limit}; there may be more (--limit)"));
    }
    let schemas = vec![ColumnSchema { label_type: LabelType::Time, ..ColumnSchema::default() }];
    Ok(QueryResult { columns, values, schemas, note: notes.join("; "), ..QueryResult::default() })
}

/// Tempo's API has another endpoint for these queries.
fn has_metrics_function(query: &str) -> bool {
    let mut stages = query.split('"').step_by(2).flat_map(|code| code.split('|').skip(1));
    stages.any(|stage| {
        let name = stage.split_once('(').map_or("", |(name, _)| name.trim());
        matches!(name, "rate" | "compare") || name.ends_with("_over_time")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_queries_are_told_from_searches() {
        assert!(has_metrics_function("{ a || b } | quantile_over_time (duration, .5)"));
        assert!(has_metrics_function("({ status = error } | rate()) / ({} | rate())"));
        assert!(!has_metrics_function(r#"{ name = "x | rate()" } | count() > 2"#));
    }
}
