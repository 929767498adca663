//! Responses of the Prometheus, Loki and Tempo APIs as rows, for the CLI and the MCP tools.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;

pub type Labels = BTreeMap<String, String>;

#[derive(Debug, Default, PartialEq, Serialize)]
pub struct Table {
    /// The labels that all rows share. They have no columns.
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// `time` is in Unix seconds.
    pub columns: Vec<String>,
    pub values: Vec<Vec<Value>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// A row for each sample, and a column for each label.
    Long,
    /// A row for each series with its `samples` as pairs of time and value, and shared labels only once.
    Compact,
}

/// A series or stream, with the time and value of each sample or line.
type Series = (Labels, Vec<(f64, Value)>);

impl Table {
    pub fn new(response: &Value, layout: Layout) -> Self {
        let mut table = if response["traces"].is_array() {
            traces(&response["traces"])
        } else if response["series"].is_array() {
            samples(items(&response["series"]).map(tempo_series).collect(), layout)
        } else {
            prometheus(&response["data"], layout)
        };
        let notes =
            items(&response["warnings"]).chain(items(&response["infos"])).chain([&response["message"]]);
        table.notes = notes.filter_map(Value::as_str).map(str::to_owned).collect();
        if response["metrics"]["completedJobs"] != response["metrics"]["totalJobs"] {
            let note = "the result is partial: a limit was reached, a shard is down, or storage is behind \
                        (see metaflow doctor)";
            table.notes.push(note.to_owned());
        }
        table
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// These APIs send most numbers as text.
fn number(value: &Value) -> f64 {
    value.as_f64().or_else(|| value.as_str()?.parse().ok()).unwrap_or(f64::NAN)
}

/// Whole numbers get no fraction. What JSON has no number for stays as it is.
fn numeric(value: &Value) -> Value {
    let whole = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    match (whole, number(value)) {
        (Some(whole), _) => whole.into(),
        (None, float) if float.is_finite() => float.into(),
        (None, _) => value.clone(),
    }
}

fn time(seconds: f64) -> Value {
    if seconds.fract() == 0.0 { (seconds as i64).into() } else { ((seconds * 1e6).round() / 1e6).into() }
}

fn text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn labels(object: &Value) -> Labels {
    object.as_object().into_iter().flatten().map(|(name, value)| (name.clone(), text(value))).collect()
}

fn prometheus(data: &Value, layout: Layout) -> Table {
    let sample = |pair: &Value| (number(&pair[0]), numeric(&pair[1]));
    let result = &data["result"];
    match data["resultType"].as_str() {
        Some("streams") => {
            let line = |pair: &Value| (number(&pair[0]) / 1e9, pair[1].clone());
            let stream = |it: &Value| (labels(&it["stream"]), items(&it["values"]).map(line).collect());
            let mut table = rows(items(result).map(stream).collect(), "line", layout);
            table.values.sort_by(|a, b| number(&b[0]).total_cmp(&number(&a[0])));
            table
        }
        Some("matrix") => {
            let series = |it: &Value| {
                (
                    labels(&it["metric"]),
                    items(&it["values"]).chain(items(&it["histograms"])).map(sample).collect(),
                )
            };
            samples(items(result).map(series).collect(), layout)
        }
        Some("vector") => {
            let series = |it: &Value| {
                (
                    labels(&it["metric"]),
                    it.get("value").or_else(|| it.get("histogram")).map(sample).into_iter().collect(),
                )
            };
            rows(items(result).map(series).collect(), "value", layout)
        }
        _ => rows(vec![(Labels::new(), vec![sample(result)])], "value", layout),
    }
}

fn tempo_series(series: &Value) -> Series {
    let label = |label: &Value| {
        let value = label["value"].as_object().and_then(|typed| typed.values().next());
        (text(&label["key"]), value.map(text).unwrap_or_default())
    };
    let sample = |it: &Value| (number(&it["timestampMs"]) / 1e3, it["value"].clone());
    (items(&series["labels"]).map(label).collect(), items(&series["samples"]).map(sample).collect())
}

fn traces(found: &Value) -> Table {
    let row = |trace: &Value| {
        let start = time((number(&trace["startTimeUnixNano"]) / 1e6).round() / 1e3);
        let matched: u64 = items(&trace["spanSets"]).filter_map(|set| set["matched"].as_u64()).sum();
        let fields =
            ["traceID", "rootServiceName", "rootTraceName", "durationMs"].map(|it| trace[it].clone());
        [start].into_iter().chain(fields).chain([matched.into()]).collect()
    };
    let columns = ["time", "trace_id", "service", "name", "duration_ms", "matching_spans"];
    Table {
        columns: columns.map(str::to_owned).into(),
        values: items(found).map(row).collect(),
        ..Table::default()
    }
}

/// The labels that get a column, and the shared ones that do not.
fn split_labels(series: &[Series], layout: Layout) -> (Vec<String>, Labels) {
    let first = series.first().filter(|_| layout == Layout::Compact);
    let mut shared = first.map(|(labels, _)| labels.clone()).unwrap_or_default();
    shared.retain(|name, value| series.iter().all(|(labels, _)| labels.get(name) == Some(value)));
    let names: BTreeSet<_> = series.iter().flat_map(|(labels, _)| labels.keys()).collect();
    (names.into_iter().filter(|name| !shared.contains_key(*name)).cloned().collect(), shared)
}

fn cells(labels: &Labels, names: &[String]) -> Vec<Value> {
    names.iter().map(|name| labels.get(name).cloned().unwrap_or_default().into()).collect()
}

fn rows(series: Vec<Series>, last_column: &str, layout: Layout) -> Table {
    let (names, labels) = split_labels(&series, layout);
    let values = series.into_iter().flat_map(|(labels, samples)| {
        let cells = cells(&labels, &names);
        samples.into_iter().map(move |(at, value)| [&[time(at)][..], &cells, &[value]].concat())
    });
    let columns = [&["time".to_owned()][..], &names, &[last_column.to_owned()]].concat();
    Table { labels, columns, values: values.collect(), notes: Vec::new() }
}

fn samples(series: Vec<Series>, layout: Layout) -> Table {
    if layout == Layout::Long {
        return rows(series, "value", layout);
    }
    let (names, labels) = split_labels(&series, layout);
    let values = series.into_iter().map(|(labels, samples)| {
        let pairs = samples.into_iter().map(|(at, value)| Value::from(vec![time(at), value]));
        [cells(&labels, &names), vec![pairs.collect()]].concat()
    });
    let columns = [&names[..], &["samples".to_owned()]].concat();
    Table { labels, columns, values: values.collect(), notes: Vec::new() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(response: &Value, layout: Layout, expected: &Value) {
        assert_eq!(&serde_json::to_value(Table::new(response, layout)).unwrap(), expected);
    }

    #[test]
    fn series_keep_their_labels_values_and_warnings() {
        let series = |host, value| json!({ "metric": { "job": "a", "host": host }, "values": [[10, value]] });
        let data = json!({ "resultType": "matrix", "result": [series("x", "1.5"), series("y", "NaN")] });
        let response = json!({ "data": data, "warnings": ["partial"] });
        let values = json!([[10, "x", "a", 1.5], [10, "y", "a", "NaN"]]);
        let columns = ["time", "host", "job", "value"];
        check(
            &response,
            Layout::Long,
            &json!({ "columns": columns, "values": values, "notes": ["partial"] }),
        );
        let compact = json!({
            "labels": { "job": "a" },
            "columns": ["host", "samples"],
            "values": [["x", [[10, 1.5]]], ["y", [[10, "NaN"]]]],
            "notes": ["partial"],
        });
        check(&response, Layout::Compact, &compact);
    }

    #[test]
    fn lines_of_all_streams_are_sorted_newest_first() {
        let stream = |pod, time, line| json!({ "stream": { "pod": pod }, "values": [[time, line]] });
        let result = [stream("a", "1000000000", "7"), stream("b", "2500000000", "new")];
        let expected =
            json!({ "columns": ["time", "pod", "line"], "values": [[2.5, "b", "new"], [1, "a", "7"]] });
        check(&json!({ "data": { "resultType": "streams", "result": result } }), Layout::Compact, &expected);
    }

    #[test]
    fn an_incomplete_search_has_a_note() {
        let response = json!({ "traces": [], "metrics": { "completedJobs": 1, "totalJobs": 2 } });
        assert!(Table::new(&response, Layout::Long).notes[0].contains("partial"));
    }
}
