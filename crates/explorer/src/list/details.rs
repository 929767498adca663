//! All fields of a row: its tags, its attributes and labels, and those of a log record in JSON.

use std::collections::BTreeMap;

use metaflow_api::explore::{FoundRow, RowDetails, RowField, RowRequest, Signal};
use serde_json::{Map, Value};

use super::parse_position;
use crate::{
    Reader, Store,
    reader::text,
    selection::{Selected, period::Period, table::Table},
};

const BODY_FIELDS_MAX: usize = 200;
/// How tags are shown that are not set.
const UNSET: [&str; 4] = ["", "0", "::", "0.0.0.0"];

pub async fn row<S: Store>(reader: &Reader<S>, request: RowRequest) -> Result<FoundRow, S::Error> {
    let mut selected = Selected::new(&request.selection, reader.now)?;
    let table = selected.table;
    let keys = parse_position(&request.id, table.keys.len())?;
    let is_log = table.signal == Signal::Logs;
    let second = u32::try_from(if is_log { keys[0] / 1_000_000 } else { keys[1] }).unwrap_or(u32::MAX);
    selected.period = Period::between(second..second.saturating_add(1));
    selected.more = table.keys.iter().zip(&keys).map(|(key, value)| format!("{key} = {value}")).collect();
    if is_log {
        selected.filter.terms.clear();
    }
    let events = if table.signal == Signal::Spans { "events" } else { "''" };
    let all = all_fields(table, "body");
    let sql = format!("SELECT {}, {events}, {all}\n{}\nLIMIT 1", table.trace, selected.clauses());
    let rows: Vec<Vec<Value>> = reader.rows(&sql).await?;
    let row = rows.first().map(|cells| RowDetails {
        time: keys[0],
        trace: text(&cells[0]),
        fields: fields_of(table, &cells[2..]),
        body: cells.last().filter(|_| is_log).map(text),
        events: serde_json::from_str(&text(&cells[1])).unwrap_or_default(),
    });
    Ok(FoundRow { row, sql })
}

/// The select list that [`fields_of`] reads. `body` is the SQL for a log record's.
pub(crate) fn all_fields(table: &Table, body: &str) -> String {
    let tags = table.tags.split_whitespace().map(|tag| table.scope.field(tag));
    let maps = table.maps.iter().map(|map| format!("`{map}`"));
    let body = (table.signal == Signal::Logs).then(|| body.to_owned());
    Vec::from_iter(tags.chain(maps).chain(body)).join(", ")
}

/// Leaves out what is not set.
pub(crate) fn fields_of(table: &Table, cells: &[Value]) -> Vec<RowField> {
    let mut cells = cells.iter().map(text);
    let tags = table.tags.split_whitespace().map(str::to_owned).zip(&mut cells);
    let mut fields = Vec::from_iter(tags.filter(|(_, value)| !UNSET.contains(&value.as_str())));
    let mut entries = vec![];
    for (map, json) in table.maps.iter().zip(&mut cells) {
        let stem = map.trim_end_matches("_1");
        let side = &map[stem.len()..];
        let object = object(&json).into_iter();
        entries.extend(object.map(|(key, value)| (format!("{stem}.{key}{side}"), text(&value))));
    }
    let mut of_body = BTreeMap::new();
    flatten("body", object(&cells.next().unwrap_or_default()), &mut of_body);
    fields.extend(of_body.into_iter().take(BODY_FIELDS_MAX));
    fields.extend(entries.into_iter().filter(|(_, value)| !value.is_empty()));
    fields.into_iter().map(|(name, value)| RowField { name, value }).collect()
}

/// Empty for any other text.
fn object(json: &str) -> Map<String, Value> {
    serde_json::from_str(json).unwrap_or_default()
}

/// The parser has limited the depth.
fn flatten(prefix: &str, object: Map<String, Value>, fields: &mut BTreeMap<String, String>) {
    for (key, value) in object {
        let name = format!("{prefix}.{key}");
        match value {
            Value::Null => {}
            Value::Object(inner) => flatten(&name, inner, fields),
            value => drop(fields.insert(name, text(&value))),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_has_its_tags_its_json_fields_and_its_labels() {
        let table =
            Table { tags: "service pid", maps: &["label", "k8s.label_1"], ..*Table::of(Signal::Logs) };
        let body = r#"{"user": {"id": 9007199254740993}, "tags": ["a"], "none": null}"#;
        let cells =
            [json!("cart"), json!(0), json!(r#"{"job":"a","b":""}"#), json!(r#"{"c":"d"}"#), json!(body)];
        let fields =
            fields_of(&table, &cells).into_iter().map(|field| format!("{}={}", field.name, field.value));
        assert_eq!(
            Vec::from_iter(fields),
            [
                "service=cart",
                r#"body.tags=["a"]"#,
                "body.user.id=9007199254740993",
                "label.job=a",
                "k8s.label.c_1=d"
            ]
        );
    }
}
