//! Looks up what IDs stand for, for rows that leave MetaFlow.

use std::collections::BTreeMap;

use metaflow_counting::store::Row;
use metaflow_schema::{Table, names, tables::SERIES};
use serde::Deserialize;

use super::{
    Error, Store,
    regions::{self, MissingShards},
};

/// Series with larger labels are not returned. Other back ends refuse far smaller ones.
const LABELS_BYTES_MAX: usize = 32 << 10;

/// A tag value, with the attributes of its resource.
#[derive(Debug, Clone, Default)]
pub struct TagValue {
    pub name: String,
    pub attributes: BTreeMap<String, String>,
}

/// The latest row of a series.
#[derive(Debug, Clone, Default)]
pub struct StoredSeries {
    pub id: u64,
    pub metric: String,
    pub labels: BTreeMap<String, String>,
    pub label_types: BTreeMap<String, String>,
    pub sender: String,
    pub metric_type: String,
    pub help: String,
    /// The values of the requested ID columns.
    pub ids: Vec<u32>,
}

/// A [`TagValue`], whose attributes are JSON.
#[derive(Row, Deserialize)]
struct ValueRow {
    value_kind: u8,
    value_id: u32,
    value: String,
    json: String,
}

/// A [`StoredSeries`], whose maps are JSON.
#[derive(Row, Deserialize)]
struct SeriesRow {
    series_id: u64,
    metric: String,
    json: String,
    types_json: String,
    sender: String,
    metric_type: String,
    metric_help: String,
    ids: Vec<u32>,
}

/// The values of those of these kinds and IDs that are stored.
pub async fn tag_values(store: &Store, ids: &[(u8, u32)]) -> Result<Vec<((u8, u32), TagValue)>, Error> {
    let pairs: Vec<_> = ids.iter().map(|(kind, id)| format!("({kind},{id})")).collect();
    let sql = names::of_ids(
        "toUInt8(kind) AS value_kind, toUInt32(id) AS value_id, name AS value, \
         toJSONString(attributes) AS json",
        &format!("(kind, id) IN ({})", pairs.join(",")),
    );
    let parse = |row: ValueRow| {
        Ok(((row.value_kind, row.value_id), TagValue { name: row.value, attributes: json(&row.json)? }))
    };
    let missing = MissingShards::default();
    let rows = store.select::<ValueRow>(&regions::across_own_region(store, &sql, &missing)).await?;
    let found: BTreeMap<_, _> = rows.into_iter().map(parse).collect::<Result<_, Error>>()?;
    if !ids.iter().all(|id| found.contains_key(id)) {
        missing.ensure_empty()?;
    }
    Ok(found.into_iter().collect())
}

/// Those of these series that have a row on or after the day of `since`, in Unix seconds.
pub async fn series(
    store: &Store,
    ids: &[u64],
    since: u32,
    columns: &[&str],
) -> Result<Vec<StoredSeries>, Error> {
    let Table { database, name, .. } = SERIES;
    let ids: Vec<_> = ids.iter().map(u64::to_string).collect();
    let sql = format!(
        "SELECT series_id, metric, toJSONString(labels) AS json, toJSONString(label_types) AS types_json, \
         sender, metric_type, metric_help, CAST([{}], 'Array(UInt32)') AS ids \
         FROM {database}.{name} WHERE time >= toStartOfDay(toDateTime({since}, 'UTC')) \
         AND series_id IN ({}) AND byteSize(labels) <= {LABELS_BYTES_MAX} \
         ORDER BY time DESC LIMIT 1 BY series_id",
        columns.join(", "),
        ids.join(",")
    );
    let parse = |row: SeriesRow| {
        let SeriesRow { series_id: id, metric, sender, metric_type, metric_help: help, ids, .. } = row;
        let (labels, label_types) = (json(&row.json)?, json(&row.types_json)?);
        Ok(StoredSeries { id, metric, labels, label_types, sender, metric_type, help, ids })
    };
    let sql = regions::across_own_region(store, &sql, &MissingShards::default());
    store.select::<SeriesRow>(&sql).await?.into_iter().map(parse).collect()
}

fn json<T: serde::de::DeserializeOwned>(cell: &str) -> Result<T, Error> {
    serde_json::from_str(cell).map_err(|error| Error::Unknown(format!("a result has invalid JSON: {error}")))
}
