//! `metaflow logs`: shows the latest log records and optionally follows new ones.
//!
//! Following polls by the time at which records were received, so it also shows those that a sender delayed.

use std::{
    collections::HashMap,
    time::{Duration, UNIX_EPOCH},
};

use clap::Args;
use metaflow_api::query::QueryRequest;
use metaflow_schema::enums::LogLevel;
use metaflow_terminal::escape_line;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::filter::{Filter, Scope, quoted};
use crate::{
    Client, Failure,
    arguments::TimeRange,
    output::{Format, csv_line, document},
    print, print_error,
};

const SINCE_DEFAULT: Duration = Duration::from_secs(3_600);
const CSV_FIELDS: [&str; 7] = ["time_us", "service", "host", "level", "body", "trace_id", "span_id"];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How much later than a record of another batch or node an older one may be stored.
const OVERLAP_MICROS: u64 = 10_000_000;
/// Maximum records per poll.
const POLL_RECORDS_MAX: usize = 20_000;
/// The columns of a [`Record`].
const COLUMNS: &str = "end_time, auto_service, host, level_str, body, trace_id, span_id, label, attribute, \
                       observed_time, agent_id, batch_seq, position";

#[derive(Debug, Args)]
pub struct Arguments {
    /// Service name, as observed or as given by the sender. Default: all services.
    service: Option<String>,
    /// Keep printing new records until interrupted.
    #[arg(short, long, conflicts_with = "until")]
    follow: bool,
    /// Number of records to show at first.
    #[arg(short = 'n', long, default_value_t = 100, value_name = "N")]
    limit: usize,
    #[command(flatten)]
    range: TimeRange,
    /// Only records of this level or higher: trace, debug, info, warn, error or fatal.
    #[arg(long, value_parser = level)]
    level: Option<LogLevel>,
    /// Only records that contain this text, in the same case. Text in --filter matches any case.
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    /// Only matching records, e.g. "host=web-1,web-2 level>=warn -health". See docs/filters.md.
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    filter: String,
    /// An additional SQL condition, e.g. "pod_ns = 'shop' AND attribute.user = '7'".
    #[arg(long = "where", value_name = "CONDITION")]
    sql: Option<String>,
    /// Output format. wide adds the host. json prints one object per line, with labels and attributes.
    #[arg(short = 'o', long = "output", value_enum, default_value = "table", value_name = "FORMAT")]
    format: Format,
}

#[derive(Debug, Deserialize, Serialize)]
struct Record {
    time_us: u64,
    service: String,
    host: String,
    level: String,
    body: String,
    trace_id: String,
    span_id: String,
    #[serde(serialize_with = "object")]
    labels: String,
    #[serde(serialize_with = "object")]
    attributes: String,
    #[serde(skip_serializing)]
    observed_us: u64,
    #[serde(skip_serializing)]
    agent_id: u32,
    #[serde(skip_serializing)]
    batch_seq: u64,
    #[serde(skip_serializing)]
    position: u32,
}

/// Which records have been printed, or skipped at the start.
#[derive(Debug, Default)]
struct Cursor {
    /// All records that were received up to this time are done.
    done_us: u64,
    /// When the later ones were received.
    printed: HashMap<(u32, u64, u32), u64>,
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let (condition, format) = (condition(&arguments)?, arguments.format);
    let mut cursor = Cursor::default();
    let mut first = condition.clone();
    if arguments.follow {
        // Everything received after this is left to the polls, so that nothing falls between the two.
        let latest = query(client, format!("SELECT Max(observed_time) FROM logs WHERE {condition}")).await?;
        cursor.done_us = latest.first().and_then(|row| row.first()?.as_u64()).unwrap_or(0);
        first = format!("{condition} AND observed_time <= {}", cursor.done_us);
    }
    let records = fetch(client, &first, "end_time DESC, ", arguments.limit).await?;
    if format == Format::Csv {
        print(&csv_line(CSV_FIELDS.map(str::to_owned).into_iter()))?;
    }
    print(&render(&records, format)?)?;
    if records.is_empty() && arguments.limit > 0 {
        metaflow_terminal::eprintln(&format_args!(
            "note: no matching log records {}; `metaflow query \"SHOW TAG auto_service VALUES FROM logs\"` \
             lists the services",
            arguments.range.describe(SINCE_DEFAULT)
        ));
    }
    if !arguments.follow {
        return Ok(());
    }
    tokio::select! {
        failure = follow(client, &condition, cursor, format) => failure,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

async fn follow(client: &Client, condition: &str, mut cursor: Cursor, format: Format) -> Result<(), Failure> {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let condition = format!("{condition} AND observed_time > {}", cursor.done_us);
        let records = match fetch(client, &condition, "", POLL_RECORDS_MAX).await {
            Ok(records) => records,
            // The node may just be restarting.
            Err(failure @ (Failure::Unreachable(_) | Failure::Degraded(_))) => {
                print_error(&failure);
                continue;
            }
            Err(failure) => return Err(failure),
        };
        let new = cursor.advance(records);
        if new.len() == POLL_RECORDS_MAX {
            print_error(&"too many records to follow, some were skipped: narrow the filter");
        }
        print(&render(&new, format)?)?;
    }
}

impl Cursor {
    /// Returns the records that have not been printed.
    fn advance(&mut self, mut records: Vec<Record>) -> Vec<Record> {
        records.retain(|it| {
            self.printed.insert((it.agent_id, it.batch_seq, it.position), it.observed_us).is_none()
        });
        let latest = records.iter().map(|record| record.observed_us).max().unwrap_or(0);
        self.done_us = self.done_us.max(latest.saturating_sub(OVERLAP_MICROS));
        self.printed.retain(|_, observed_us| *observed_us > self.done_us);
        records
    }
}

fn condition(
    Arguments { service, range, level, grep, filter, sql, .. }: &Arguments,
) -> Result<String, Failure> {
    let mut terms = vec![range.condition(SINCE_DEFAULT)?];
    terms.extend(
        service.as_deref().map(quoted).map(|name| format!("(auto_service = {name} OR app_service = {name})")),
    );
    terms.extend(level.map(|level| format!("level >= {}", level as u8)));
    terms.extend(grep.as_ref().map(|text| {
        let text = text.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_");
        format!("body LIKE {}", quoted(&format!("%{text}%")))
    }));
    terms.extend(Filter::parse(filter, Scope::Logs)?.sql());
    terms.extend(sql.as_ref().map(|sql| format!("({sql})")));
    Ok(terms.join(" AND "))
}

/// The last records by `order` and then by arrival, oldest first.
async fn fetch(client: &Client, condition: &str, order: &str, limit: usize) -> Result<Vec<Record>, Failure> {
    let order = format!("{order}observed_time DESC, position DESC");
    let rows =
        query(client, format!("SELECT {COLUMNS} FROM logs WHERE {condition} ORDER BY {order} LIMIT {limit}"));
    let records = rows.await?.into_iter().rev().map(|row| serde_json::from_value(row.into()));
    let records: Result<_, _> = records.collect();
    records.map_err(|error| Failure::Degraded(format!("the node returned an unexpected log record: {error}")))
}

async fn query(client: &Client, sql: String) -> Result<Vec<Vec<Value>>, Failure> {
    Ok(client.query(&QueryRequest { sql, ..QueryRequest::default() }).await?.values)
}

fn render(records: &[Record], format: Format) -> Result<String, Failure> {
    let line = |record: &Record| match format {
        Format::Json => Ok(serde_json::to_string(record).expect("a record serializes to JSON") + "\n"),
        Format::Yaml => document(record, format),
        Format::Csv => {
            let Record { time_us, service, host, level, body, trace_id, span_id, .. } = record;
            Ok(csv_line(
                [&time_us.to_string(), service, host, level, body, trace_id, span_id].into_iter().cloned(),
            ))
        }
        Format::Table | Format::Wide => {
            let time = humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_micros(record.time_us));
            let level = if record.level == LogLevel::Unknown.name() { "-" } else { &record.level };
            // Further lines are indented, so that a body cannot imitate a record.
            let body: Vec<_> = record.body.lines().map(escape_line).collect();
            let service = if record.service.is_empty() { "-" } else { &record.service };
            let source = if format == Format::Wide {
                format!("{} {service}", record.host)
            } else {
                service.to_owned()
            };
            Ok(format!("{time} {level:5} {} {}\n", escape_line(&source), body.join("\n    ")))
        }
    };
    records.iter().map(line).collect()
}

/// Serializes a map that a query returned as JSON text.
fn object<S: serde::Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serde_json::from_str::<serde_json::Map<_, _>>(text).unwrap_or_default().serialize(serializer)
}

fn level(name: &str) -> Result<LogLevel, &'static str> {
    let level = LogLevel::ALL.iter().find(|level| level.name().eq_ignore_ascii_case(name));
    level.copied().ok_or("expected trace, debug, info, warn, error or fatal")
}
