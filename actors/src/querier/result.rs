//! Query results: columns, and rows as raw JSON that is passed to the client unchanged.

use metaflow_query::{ColumnKind, ResultColumn, Value};
use serde::Deserialize;
use serde_json::value::RawValue;

use super::Error;

/// A result column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    pub unit: String,
    pub kind: ColumnKind,
    /// The ClickHouse type name.
    pub value_type: String,
}

/// The result of a statement.
#[derive(Debug)]
pub struct QueryResult {
    pub columns: Vec<Column>,
    /// A JSON array of arrays, left unparsed because nothing here inspects the rows.
    pub rows: Box<RawValue>,
    pub row_count: u64,
    /// Caveats that the user needs in order to interpret the result.
    pub notes: Vec<String>,
}

/// A response in `FORMAT JSONCompact`.
#[derive(Deserialize)]
struct Compact {
    meta: Vec<Meta>,
    data: Box<RawValue>,
    rows: u64,
}

#[derive(Deserialize)]
struct Meta {
    #[serde(rename = "type")]
    value_type: String,
}

impl QueryResult {
    pub(super) fn from_catalog(columns: Vec<ResultColumn>, rows: &[Vec<Value>]) -> Self {
        let types: Vec<&str> = (0..columns.len())
            .map(|at| match rows.first().and_then(|row| row.get(at)) {
                Some(Value::Integer(_)) => "Int64",
                Some(Value::Text(_)) | None => "String",
            })
            .collect();
        let cells: Vec<Vec<serde_json::Value>> =
            rows.iter().map(|row| row.iter().map(cell).collect()).collect();
        Self {
            columns: named(columns, types.into_iter().map(str::to_owned)),
            rows: serde_json::value::to_raw_value(&cells).expect("numbers and strings serialize to JSON"),
            row_count: rows.len() as u64,
            notes: vec![],
        }
    }

    /// Appends the rows of another result.
    pub(super) fn append(self, more: Self) -> Result<Self, Error> {
        let rows = |answer: &Self| serde_json::from_str::<Vec<Box<RawValue>>>(answer.rows.get());
        let all = rows(&self).and_then(|mut all| {
            all.extend(rows(&more)?);
            serde_json::value::to_raw_value(&all)
        });
        let rows = all.map_err(|error| Error::Store(format!("failed to parse the result: {error}")))?;
        Ok(Self { rows, row_count: self.row_count + more.row_count, ..self })
    }

    pub(super) fn from_store(columns: Vec<ResultColumn>, body: &[u8]) -> Result<Self, Error> {
        let Compact { meta, data, rows } = serde_json::from_slice(body).map_err(|error| {
            let start: String = String::from_utf8_lossy(&body[..body.len().min(200)]).into_owned();
            Error::Store(format!("failed to parse the result ({error}): {start}"))
        })?;
        if meta.len() != columns.len() {
            return Err(Error::Store(format!(
                "the result has {} columns, expected {}",
                meta.len(),
                columns.len()
            )));
        }
        let columns = named(columns, meta.into_iter().map(|meta| meta.value_type));
        Ok(Self { columns, rows: data, row_count: rows, notes: vec![] })
    }
}

fn cell(value: &Value) -> serde_json::Value {
    match value {
        Value::Integer(number) => (*number).into(),
        Value::Text(text) => text.as_str().into(),
    }
}

fn named(columns: Vec<ResultColumn>, types: impl Iterator<Item = String>) -> Vec<Column> {
    columns
        .into_iter()
        .zip(types)
        .map(|(ResultColumn { name, unit, kind }, value_type)| Column { name, unit, kind, value_type })
        .collect()
}
