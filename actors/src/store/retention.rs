//! Applies the nodes' retention settings to the tables.
//!
//! Nodes that share a store may be configured differently, at least during a rollout. Each one records its
//! settings in the store, and for each signal the longest applies. All nodes therefore set the same TTLs, and
//! a node that joins with the defaults deletes nothing. Each shard also keeps a copy of the settings in the
//! other shards of its region, so that their absence shortens nothing.

use futures::future::join_all;
use metaflow_counting::store::Row;
use metaflow_schema::{
    TABLES, Table,
    ddl::{self, RETENTION},
    retention::{DAYS_MAX, Retention, Signal},
};
use serde::Deserialize;
use tokio::time::timeout;

use super::{
    Error, Store,
    gaps::Part,
    mirror, qualified, quoted,
    remote::{self, PROBE_TIMEOUT},
};

/// A node's settings are forgotten when it has not recorded them for this long.
pub const SETTING_DAYS: u32 = 7;
const NOW_MS: &str = "toUnixTimestamp64Milli(now64(3))";
/// How ClickHouse formats the TTL of [`ddl::ttl`], up to the number of days.
const TTL_PREFIX: &str = " TTL toDateTime(time) + toIntervalDay(";

/// The retention that is in effect.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AppliedRetention {
    /// The signals for which another node has a longer setting, with its days and that node's ID.
    pub overridden: Vec<(Signal, u32, u16)>,
    /// Tables with a TTL expression that an operator wrote, which is left as it is.
    pub custom: Vec<&'static str>,
}

/// A node's latest setting for a signal.
#[derive(Row, Deserialize)]
struct Setting {
    node: u16,
    signal: String,
    latest_days: u32,
    latest_version: u64,
}

/// Records a node's settings, and changes the TTLs that differ from the longest settings of all nodes.
pub async fn apply_retention(store: &Store, node_id: u16, own: Retention) -> Result<AppliedRetention, Error> {
    let values = Signal::ALL.map(|it| format!("({node_id}, '{}', {}, {NOW_MS})", it.name(), own.days(it)));
    let values = [values.to_vec(), settings_of_siblings(store).await].concat();
    record_settings(store, &format!("VALUES {}", values.join(", "))).await?;
    let mut applied = AppliedRetention::default();
    for replica in store.replicas() {
        applied = set_ttls(&replica, Some(own)).await?;
    }
    Ok(applied)
}

/// Lengthens the `unset` signals to the longest settings on record, so that a setting which has gone
/// missing deletes nothing.
pub async fn inherit_retention(store: &Store, own: Retention, unset: &[Signal]) -> Result<Retention, Error> {
    let mut retention = own;
    for replica in store.replicas() {
        for (signal, days, _) in recorded_retention(&replica).await? {
            if unset.contains(&signal) && days > retention.days(signal) {
                retention = retention.with(signal, days);
            }
        }
    }
    // Only a shorter setting for their rollups leaves the raw minutes with more.
    let raw = retention.days(Signal::RawMinuteMetrics).min(retention.days(Signal::MinuteMetrics));
    Ok(retention.with(Signal::RawMinuteMetrics, raw))
}

/// The rows of [`RETENTION`] in the region's other shards that respond, as tuples. Each shard forgets
/// absent nodes by itself: after an outage, another one may have been up for much longer.
async fn settings_of_siblings(store: &Store) -> Vec<String> {
    let sql = &format!(
        "SELECT node, signal, argMax(days, version) AS latest_days, max(version) AS latest_version \
         FROM {RETENTION} GROUP BY node, signal HAVING latest_days > 0"
    );
    let tuple = |Setting { node, signal, latest_days, latest_version }| {
        format!("({node}, {}, {latest_days}, {latest_version})", quoted(&signal))
    };
    let read = async |url: &String| {
        let rows = timeout(PROBE_TIMEOUT, remote::rows_on::<Setting>(store, url, sql)).await;
        let rows = rows.map_err(|_| Error::Unknown("timed out".to_owned()))??;
        Ok::<_, Error>(Vec::from_iter(rows.into_iter().map(tuple)))
    };
    let (topology, mut tuples) = (store.topology(), vec![]);
    let shards = topology.region_shards();
    let urls: Vec<_> = shards.iter().skip(1).filter_map(|shard| topology.choose(shard)).collect();
    for (url, result) in urls.iter().zip(join_all(urls.iter().map(|url| read(url))).await) {
        match result {
            Ok(more) => tuples.extend(more),
            Err(error) => {
                tracing::warn!(url, %error, "failed to read another shard's retention settings")
            }
        }
    }
    tuples
}

/// Each signal's longest setting that this server has a record of, with its days and a node that has it.
pub async fn recorded_retention(store: &Store) -> Result<Vec<(Signal, u32, u16)>, Error> {
    let mut settings = format!("SELECT node, signal, days FROM {RETENTION} FINAL");
    for signal in Signal::ALL {
        let Some(predecessor) = signal.predecessor() else { continue };
        settings += &format!(
            " UNION ALL SELECT node, '{0}', days FROM {RETENTION} FINAL WHERE signal = '{1}' AND \
             node NOT IN (SELECT node FROM {RETENTION} WHERE signal = '{0}')",
            signal.name(),
            predecessor.name(),
        );
    }
    let sql = format!("SELECT signal, max(days), argMax(node, days) FROM ({settings}) GROUP BY 1");
    let mut longest = vec![];
    for (name, days, node) in store.select::<(String, u32, u16)>(&sql).await? {
        if let Some(signal) = Signal::ALL.into_iter().find(|it| it.name() == name) {
            longest.push((signal, days.min(DAYS_MAX), node));
        }
    }
    Ok(longest)
}

/// Sets one server's TTLs to the longest settings that it has a record of.
pub(super) async fn apply_recorded_retention(store: &Store) -> Result<(), Error> {
    set_ttls(store, None).await.map(drop)
}

async fn set_ttls(store: &Store, own: Option<Retention>) -> Result<AppliedRetention, Error> {
    let (mut applied, mut retention) = (AppliedRetention::default(), own.unwrap_or_default());
    for longest @ (signal, days, _) in recorded_retention(store).await? {
        if days > own.map_or(0, |own| own.days(signal)) {
            retention = retention.with(signal, days);
            applied.overridden.push(longest);
        }
    }
    let (definitions, mut failure) = (definitions(store).await?, None);
    for table in TABLES {
        let (Some(days), name) = (retention.table_days(table), qualified(table)) else { continue };
        let Some((_, definition)) = definitions.iter().find(|(known, _)| *known == name) else {
            continue;
        };
        match ttl_days(definition) {
            None if definition.contains(" TTL ") => applied.custom.push(table.name),
            Some(current) if current == days => {}
            before => match set_ttl(store, &name, days).await {
                Ok(()) => tracing::info!(table = table.name, before, days, "changed the retention"),
                // One busy table must not leave the others to expire under a shorter setting.
                Err(error) => failure = failure.or(Some(error)),
            },
        }
    }
    failure.map_or(Ok(applied), Err)
}

/// Forgets the settings of nodes that have been gone for [`SETTING_DAYS`]. After an outage of the whole
/// cluster, that is true of all nodes, so the caller must give the others time to start.
pub async fn forget_absent_nodes(store: &Store) -> Result<(), Error> {
    record_settings(
        store,
        &format!(
            "SELECT node, signal, 0, version + 1 FROM {RETENTION} FINAL \
         WHERE days > 0 AND version < {NOW_MS} - {SETTING_DAYS} * 86400000"
        ),
    )
    .await
}

/// For how many days rows may exist: the longest setting, or the age of the oldest partition. Rows
/// outlive their setting until ClickHouse has applied a shorter one, and under a custom TTL.
pub(super) async fn row_days_max(store: &Store) -> Result<u32, Error> {
    let names: Vec<_> = expiring_tables().map(|(name, _)| quoted(&name)).collect();
    let sql = format!(
        "SELECT max(days) FROM (SELECT toInt64(days) AS days FROM {RETENTION} FINAL UNION ALL \
         SELECT intDiv(toInt64(toUnixTimestamp(now())) - toInt64OrZero(partition_id), 86400) \
         FROM system.parts WHERE active AND rows > 0 AND {SYSTEM_NAME} IN ({}))",
        names.join(", ")
    );
    Ok(u32::try_from(store.select_one::<i64>(&sql).await?).unwrap_or(0))
}

/// The [`qualified`] name and the engine definition of each table whose rows expire.
pub(super) async fn definitions(store: &Store) -> Result<Vec<(String, String)>, Error> {
    let names: Vec<_> = expiring_tables().map(|(name, _)| quoted(&name)).collect();
    let sql = format!(
        "SELECT {SYSTEM_NAME} AS full_name, engine_full FROM system.tables WHERE full_name IN ({})",
        names.join(", ")
    );
    store.select(&sql).await
}

async fn record_settings(store: &Store, rows: &str) -> Result<(), Error> {
    let sql = format!("INSERT INTO {RETENTION} (node, signal, days, version) {rows}");
    mirror::write_everywhere(store, Part::Retention, &sql).await
}

async fn set_ttl(store: &Store, name: &str, days: u32) -> Result<(), Error> {
    // Each part records when it expires. That must be recalculated, but without rewriting the part.
    let settings = [("materialize_ttl_after_modify", "1".to_owned())];
    for change in ["SETTING materialize_ttl_recalculate_only = 1".to_owned(), ddl::ttl(days)] {
        let sql = format!("ALTER TABLE {name} MODIFY {change}");
        store.execute(&sql, &settings).await?;
    }
    Ok(())
}

/// [`qualified`] as an expression on `system.parts` or `system.tables`.
pub(super) const SYSTEM_NAME: &str = "concat(database, '.`', table, '`')";

/// The days in an engine definition's TTL, if it has the form that nodes write.
fn ttl_days(definition: &str) -> Option<u32> {
    let (days, rest) = definition.split_once(TTL_PREFIX)?.1.split_once(')')?;
    days.parse().ok().filter(|_| rest.starts_with(" SETTINGS "))
}

/// The tables whose rows expire, each with its [`qualified`] name.
pub(super) fn expiring_tables() -> impl Iterator<Item = (String, &'static Table)> {
    TABLES.into_iter().filter(|it| it.ttl_days.is_some()).map(|table| (qualified(table), table))
}
