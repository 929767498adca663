//! `metaflow logs`: shows the latest log records and optionally follows new ones.
//!
//! Following polls the node's tail, so it also shows records that were delayed on their way.

use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use metaflow_api::{
    endpoints,
    explore::{Explored, ListRequest, ListedRow, RowSelection, Signal},
    tail::{TailRequest, TailResponse},
};
use metaflow_query::filter::{Filter, Scope, quoted, syntax::term};
use metaflow_schema::enums::LogLevel;
use metaflow_terminal::escape_line;
use serde::{Deserialize, Serialize};

use crate::{
    Client, Failure,
    arguments::TimeRange,
    client::{warn, warn_if_partial},
    output::{Format, csv_line, document},
    print, print_error,
};

const SINCE_DEFAULT: Duration = Duration::from_secs(3_600);
const CSV_FIELDS: [&str; 7] = ["time_us", "service", "host", "level", "body", "trace_id", "span_id"];
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum records per poll.
const POLL_RECORDS_MAX: u64 = 20_000;
/// Those of a [`Record`] after its time.
const FIELDS: [&str; 8] = ["service", "host", "level", "body", "trace", "span_id", "label", "attribute"];

#[derive(Debug, Args)]
pub struct Arguments {
    /// Service name, as observed or as given by the sender. Default: all services.
    service: Option<String>,
    /// Keep printing new records until interrupted.
    #[arg(short, long, conflicts_with = "until")]
    follow: bool,
    /// Number of records to show at first.
    #[arg(short = 'n', long, default_value_t = 100, value_name = "N")]
    limit: u64,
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
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let format = arguments.format;
    let list = list_request(&arguments)?;
    let (rows, cursor, caveats) = if arguments.follow {
        let Explored { result, caveats } = poll(client, &list, None).await?;
        (result.rows, Some(result.cursor), caveats)
    } else {
        let Explored { result, caveats } = client.post(&endpoints::EXPLORE_ROWS, &list).await?;
        (result.rows, None, caveats)
    };
    warn_if_partial(caveats.partial.as_ref());
    caveats.notes.iter().for_each(|note| metaflow_terminal::eprintln(&format_args!("note: {note}")));
    let records = decode(rows)?;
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
    let Some(cursor) = cursor else { return Ok(()) };
    let list = ListRequest { limit: Some(POLL_RECORDS_MAX), ..list };
    tokio::select! {
        failure = follow(client, &list, cursor, format) => failure,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

async fn follow(
    client: &Client,
    list: &ListRequest,
    mut cursor: String,
    format: Format,
) -> Result<(), Failure> {
    let mut reported = (None, true);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Explored { result: new, caveats } = match poll(client, list, Some(cursor.clone())).await {
            Ok(new) => new,
            // The node may just be restarting.
            Err(failure @ (Failure::Unreachable(_) | Failure::Degraded(_))) => {
                print_error(&failure);
                continue;
            }
            Err(failure) => return Err(failure),
        };
        cursor = new.cursor;
        // Storage may be behind by another amount in each response.
        if caveats.partial != reported.0 || caveats.notes.is_empty() != reported.1 {
            warn_if_partial(caveats.partial.as_ref());
            caveats.notes.iter().for_each(|note| warn(note));
            reported = (caveats.partial, caveats.notes.is_empty());
        }
        if new.skipped > 0 {
            warn(&format!("skipped {} records that arrived too fast: narrow the filter", new.skipped));
        }
        print(&render(&decode(new.rows)?, format)?)?;
    }
}

async fn poll(
    client: &Client,
    list: &ListRequest,
    cursor: Option<String>,
) -> Result<Explored<TailResponse>, Failure> {
    client.post(&endpoints::TAIL, &TailRequest { list: list.clone(), cursor }).await
}

fn list_request(arguments: &Arguments) -> Result<ListRequest, Failure> {
    let Arguments { service, limit, range, level, grep, filter, sql, .. } = arguments;
    Filter::parse(filter, Scope::Logs)?;
    let service = service.as_ref().map(|name| term("service", name));
    let level = level.map(|level| format!("level>={}", level.name()));
    let terms = Vec::from_iter(service.into_iter().chain(level).chain([filter.clone()]));
    let grep = grep.as_ref().map(|text| {
        let text = text.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_");
        format!("body LIKE {}", quoted(&format!("%{text}%")))
    });
    let conditions = Vec::from_iter(grep.into_iter().chain(sql.as_ref().map(|sql| format!("({sql})"))));
    let selection = RowSelection {
        signal: Signal::Logs,
        page: range.page(SINCE_DEFAULT, terms.join(" "))?,
        condition: conditions.join(" AND "),
        ..RowSelection::default()
    };
    let fields = FIELDS.map(str::to_owned).into();
    Ok(ListRequest { selection, fields, limit: Some(*limit), ..ListRequest::default() })
}

/// Returns the records, oldest first.
fn decode(rows: Vec<ListedRow>) -> Result<Vec<Record>, Failure> {
    let record = |row: ListedRow| serde_json::from_value([vec![row.time.into()], row.values].concat().into());
    let records: Result<_, _> = rows.into_iter().rev().map(record).collect();
    records.map_err(|error| Failure::Degraded(format!("the node returned an unexpected log record: {error}")))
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
