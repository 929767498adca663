//! `metaflow query`: runs a query and prints the result.

use std::{env, fs};

use clap::Args;
use metaflow_api::query::{ColumnSchema, LabelType, Partial, QueryRequest};
use metaflow_query::{ResultColumn, format_time};
use serde::Serialize;
use serde_json::Value;

use super::languages::{self, Language};
use super::top::format_latency;
use crate::{
    Client, Failure, QueryResult,
    arguments::View,
    client::Marked,
    output::{Format, csv_line, document, table, text},
};

#[derive(Debug, Args)]
pub struct Arguments {
    /// The query, in quotes. See docs/sql.md, promql.md, logql.md and traceql.md for the syntax.
    query: String,
    /// The query's language. Without --since, PromQL is evaluated at one time, and LogQL and TraceQL cover an
    /// hour.
    #[arg(short, long, value_enum, default_value = "sql")]
    language: Language,
    #[command(flatten)]
    options: languages::Options,
    /// Database: flow_metrics, flow_log, profile, event, telemetry or flow_tag. Default: the one that
    /// contains the table.
    #[arg(long)]
    db: Option<String>,
    /// Time zone for dates in the query and in tables, e.g. Europe/Berlin. Default: this machine's time zone.
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    #[command(flatten)]
    view: View,
}

pub(crate) async fn run(client: &Client, arguments: Arguments) -> Result<(), Failure> {
    let Arguments { query, language, options, db, timezone, view } = arguments;
    let timezone = timezone.or_else(local_timezone).unwrap_or_default();
    if language != Language::Sql {
        if !timezone.is_empty() && !metaflow_query::is_timezone(&timezone) {
            return Err(Failure::Usage(format!(
                "unknown time zone {timezone:?}: use a name such as Europe/Berlin"
            )));
        }
        let options = options.in_zone(&timezone);
        let run =
            async |format| show(languages::run(client, language, &query, &options).await?, &timezone, format);
        return view.run(run).await;
    }
    if options.is_set() {
        let text = "--since, --until, --step and --limit need another --language; in SQL, write \
                    WHERE time > now() - 900 and LIMIT";
        return Err(Failure::Usage(text.to_owned()));
    }
    let request = QueryRequest { db: db.unwrap_or_default(), sql: query, timezone, format: String::new() };
    view.run(async |format| show(client.query(&request).await?, &request.timezone, format)).await
}

pub(super) fn show(result: QueryResult, timezone: &str, format: Format) -> Result<String, Failure> {
    let QueryResult { columns, mut values, schemas, note, partial, counted_until } = result;
    if !note.is_empty() {
        metaflow_terminal::eprintln(&format_args!("note: {note}"));
    }
    if matches!(format, Format::Table | Format::Wide) {
        if let Some(end) =
            counted_until.and_then(|end| format_time(i64::from(end) * 1_000_000, Some(timezone)))
        {
            metaflow_terminal::eprintln(&format_args!("note: counted until {end}"));
        }
        for (value, schema) in values.iter_mut().flat_map(|row| row.iter_mut().zip(&schemas)) {
            if let Some(text) = readable(value, schema, timezone) {
                *value = text.into();
            }
        }
    }
    render(&columns, &values, partial.as_ref(), format)
}

/// Formats a timestamp or a duration for people. Returns `None` for other values.
fn readable(value: &Value, schema: &ColumnSchema, timezone: &str) -> Option<String> {
    let number = value.as_f64()?;
    let time = |micros: f64| format_time(micros.round() as i64, Some(timezone));
    match (schema.label_type, schema.unit.as_str()) {
        (LabelType::Time, _) | (_, ResultColumn::UNIX_SECONDS) => time(number * 1e6),
        (_, ResultColumn::UNIX_MICROS) => time(number),
        (_, "us") if number >= 0.0 => Some(format_latency(Some(number))),
        _ => None,
    }
}

/// The name of the local time zone, if it can be determined: this process's, or else the machine's.
pub(crate) fn local_timezone() -> Option<String> {
    let machine = || fs::read_link("/etc/localtime").ok()?.into_os_string().into_string().ok();
    zone_name(&env::var("TZ").ok().or_else(machine)?)
}

/// Extracts the zone name from a `TZ` value or a zoneinfo path.
fn zone_name(text: &str) -> Option<String> {
    let path = text.trim_start_matches(':');
    let name = path.split_once("zoneinfo/").map_or(path, |(_, name)| name);
    metaflow_query::is_timezone(name).then(|| name.to_owned())
}

/// A query result as JSON or YAML.
#[derive(Serialize)]
struct Document<'a> {
    columns: &'a [String],
    values: &'a [Vec<Value>],
}

/// Formats a query result.
fn render(
    columns: &[String],
    rows: &[Vec<Value>],
    partial: Option<&Partial>,
    format: Format,
) -> Result<String, Failure> {
    let marked = Marked { data: &Document { columns, values: rows }, partial };
    match format {
        Format::Table | Format::Wide => {
            let texts: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(text).collect()).collect();
            Ok(table::aligned(columns, &texts))
        }
        Format::Csv => {
            let mut out = csv_line(columns.iter().cloned());
            for row in rows {
                out.push_str(&csv_line(row.iter().map(text)));
            }
            Ok(out)
        }
        // Rows stay arrays, because duplicate column names would collide in an object. The output is a single
        // line, since results may be large.
        Format::Json => {
            let line = serde_json::to_string(&marked);
            Ok(line.expect("JSON values serialize to JSON") + "\n")
        }
        Format::Yaml => document(&marked, format),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zone_names_are_extracted() {
        for (text, expected) in [
            ("Europe/Berlin", Some("Europe/Berlin")),
            (":Asia/Tokyo", Some("Asia/Tokyo")),
            ("/usr/share/zoneinfo/America/New_York", Some("America/New_York")),
            ("../usr/share/zoneinfo/Etc/UTC", Some("Etc/UTC")),
            // With a custom rule or no value, the node uses UTC.
            ("CET-1CEST,M3.5.0,M10.5.0/3", None),
            ("", None),
        ] {
            assert_eq!(zone_name(text).as_deref(), expected, "{text:?}");
        }
    }

    #[test]
    fn times_and_durations_are_readable() {
        for (label_type, unit, value, expected) in [
            ("time", "s", 1_767_319_445.0, Some("2026-01-02 03:04:05")),
            ("metric", "unix_s", 1_767_319_445.0, Some("2026-01-02 03:04:05")),
            ("tag", "unix_us", 1_767_319_445_000_001.0, Some("2026-01-02 03:04:05.000001")),
            ("metric", "us", 999.0, Some("999us")),
            ("metric", "us", 1_300.0, Some("1.3ms")),
            ("metric", "us", 90_000_000.0, Some("90.00s")),
            ("metric", "requests", 5.0, None),
        ] {
            let (label_type, unit) = (label_type.parse().unwrap(), unit.to_owned());
            let schema = ColumnSchema { label_type, unit, ..ColumnSchema::default() };
            assert_eq!(readable(&value.into(), &schema, "Europe/Berlin").as_deref(), expected, "{value}");
        }
    }

    #[test]
    fn partial_results_are_marked_in_json_and_yaml() {
        let partial = Partial { missing_regions: vec!["us".to_owned()], message: "partial".to_owned() };
        let print = |format| render(&["rows".to_owned()], &[vec![3.into()]], Some(&partial), format).unwrap();
        let expected = serde_json::json!({ "columns": ["rows"], "values": [[3]], "partial": partial });
        assert_eq!(serde_json::from_str::<Value>(&print(Format::Json)).unwrap(), expected);
        assert_eq!(serde_saphyr::from_str::<Value>(&print(Format::Yaml)).unwrap(), expected);
    }

    #[test]
    fn results_are_printed_in_every_format() {
        let columns = ["name".to_owned(), "requests".to_owned()];
        let rows =
            [vec![Value::from("a, \"b\""), Value::from(u64::MAX)], vec![Value::Null, Value::from(1.5)]];
        let check =
            |format, expected: &str| assert_eq!(render(&columns, &rows, None, format).unwrap(), expected);
        check(Format::Csv, "name,requests\r\n\"a, \"\"b\"\"\",18446744073709551615\r\n,1.5\r\n");
        check(
            Format::Json,
            "{\"columns\":[\"name\",\"requests\"],\"values\":[[\"a, \
             \\\"b\\\"\",18446744073709551615],[null,1.5]]}\n",
        );
        check(Format::Table, "name    requests\na, \"b\"  18446744073709551615\n        1.5\n");
    }
}
