//! Looks up what IDs stand for, for rows that leave MetaFlow.

use std::collections::BTreeMap;

use metaflow_schema::{Table, names, tables::SERIES};

use super::{Error, Store, number, regions::MissingShards, row};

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
    pub sender: String,
    pub metric_type: String,
    pub help: String,
    /// The values of the requested ID columns.
    pub ids: Vec<u32>,
}

impl Store {
    /// The values of those of these kinds and IDs that are stored.
    pub async fn tag_values(&self, ids: &[(u8, u32)]) -> Result<Vec<((u8, u32), TagValue)>, Error> {
        let pairs: Vec<_> = ids.iter().map(|(kind, id)| format!("({kind},{id})")).collect();
        let sql = names::of_ids(
            "kind, id, name, toJSONString(attributes)",
            &format!("(kind, id) IN ({})", pairs.join(",")),
        );
        let parse = |found| {
            let [kind, id, name, attributes] = row(found)?;
            Ok(((number(&kind)?, number(&id)?), TagValue { name, attributes: json(&attributes)? }))
        };
        let missing = MissingShards::default();
        let rows = self.rows(&self.across_own_region(&sql, &missing)).await?;
        let found: BTreeMap<_, _> = rows.into_iter().map(parse).collect::<Result<_, Error>>()?;
        if !ids.iter().all(|id| found.contains_key(id)) {
            missing.ensure_empty()?;
        }
        Ok(found.into_iter().collect())
    }

    /// Those of these series that have a row on or after the day of `since`, in Unix seconds.
    pub async fn series(
        &self,
        ids: &[u64],
        since: u32,
        columns: &[&str],
    ) -> Result<Vec<StoredSeries>, Error> {
        let Table { database, name, .. } = SERIES;
        let ids: Vec<_> = ids.iter().map(u64::to_string).collect();
        let sql = format!(
            "SELECT series_id, metric, toJSONString(labels), sender, metric_type, metric_help, [{}] \
             FROM {database}.{name} WHERE time >= toStartOfDay(toDateTime({since}, 'UTC')) \
             AND series_id IN ({}) AND byteSize(labels) <= {LABELS_BYTES_MAX} \
             ORDER BY time DESC LIMIT 1 BY series_id",
            columns.join(", "),
            ids.join(",")
        );
        let parse = |found| {
            let [id, metric, labels, sender, metric_type, help, ids] = row(found)?;
            let (id, labels, ids) = (number(&id)?, json(&labels)?, json(&ids)?);
            Ok(StoredSeries { id, metric, labels, sender, metric_type, help, ids })
        };
        let sql = self.across_own_region(&sql, &MissingShards::default());
        self.rows(&sql).await?.into_iter().map(parse).collect()
    }
}

fn json<T: serde::de::DeserializeOwned>(cell: &str) -> Result<T, Error> {
    serde_json::from_str(cell).map_err(|error| Error::Unknown(format!("a result has invalid JSON: {error}")))
}
