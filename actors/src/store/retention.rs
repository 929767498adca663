//! Applies the nodes' retention settings to the tables.
//!
//! Nodes that share a store may be configured differently, at least during a rollout. Each one records its
//! settings in the store, and for each signal the longest applies. All nodes therefore set the same TTLs, and
//! a node that joins with the defaults deletes nothing. Each shard also keeps a copy of the settings in the
//! other shards of its region, so that their absence shortens nothing.

use futures::future::join_all;
use metaflow_schema::{
    TABLES, Table,
    ddl::{self, RETENTION},
    retention::{DAYS_MAX, Retention, Signal},
};
use tokio::time::timeout;

use super::{Error, Store, gaps::Part, number, probes::PROBE_TIMEOUT, qualified, quoted, row};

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

impl Store {
    /// Records a node's settings, and changes the TTLs that differ from the longest settings of all nodes.
    pub async fn apply_retention(&self, node_id: u16, own: Retention) -> Result<AppliedRetention, Error> {
        let values =
            Signal::ALL.map(|it| format!("({node_id}, '{}', {}, {NOW_MS})", it.name(), own.days(it)));
        let values = [values.to_vec(), self.settings_of_siblings().await].concat();
        self.record_settings(&format!("VALUES {}", values.join(", "))).await?;
        let mut applied = AppliedRetention::default();
        for replica in self.replicas() {
            applied = replica.set_ttls(Some(own)).await?;
        }
        Ok(applied)
    }

    /// Lengthens the `unset` signals to the longest settings on record, so that a setting which has gone
    /// missing deletes nothing.
    pub async fn inherit_retention(&self, own: Retention, unset: &[Signal]) -> Result<Retention, Error> {
        let mut retention = own;
        for replica in self.replicas() {
            for (signal, days, _) in replica.recorded_retention().await? {
                if unset.contains(&signal) && days > retention.days(signal) {
                    retention = retention.with(signal, days);
                }
            }
        }
        Ok(retention)
    }

    /// The rows of [`RETENTION`] in the region's other shards that respond, as tuples. Each shard forgets
    /// absent nodes by itself: after an outage, another one may have been up for much longer.
    async fn settings_of_siblings(&self) -> Vec<String> {
        let sql = &format!(
            "SELECT node, signal, argMax(days, version), max(version) FROM {RETENTION} GROUP BY node, signal \
             HAVING argMax(days, version) > 0"
        );
        let tuple = |cells| {
            let [node, signal, days, version] = row(cells)?;
            let (node, days, version): (u16, u32, u64) = (number(&node)?, number(&days)?, number(&version)?);
            Ok(format!("({node}, {}, {days}, {version})", quoted(&signal)))
        };
        let read = async |url: &String| {
            let rows = timeout(PROBE_TIMEOUT, self.rows_on(url, sql)).await;
            let rows = rows.map_err(|_| Error::Unknown("timed out".to_owned()))??;
            rows.into_iter().map(tuple).collect::<Result<Vec<_>, Error>>()
        };
        let (topology, mut tuples) = (self.topology(), vec![]);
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
    pub async fn recorded_retention(&self) -> Result<Vec<(Signal, u32, u16)>, Error> {
        let sql = format!("SELECT signal, max(days), argMax(node, days) FROM {RETENTION} FINAL GROUP BY 1");
        let mut longest = vec![];
        for cells in self.rows(&sql).await? {
            let [name, days, node] = row(cells)?;
            if let Some(signal) = Signal::ALL.into_iter().find(|it| it.name() == name) {
                longest.push((signal, number::<u32>(&days)?.min(DAYS_MAX), number(&node)?));
            }
        }
        Ok(longest)
    }

    /// Sets one server's TTLs to the longest settings that it has a record of.
    pub(super) async fn apply_recorded_retention(&self) -> Result<(), Error> {
        self.set_ttls(None).await.map(drop)
    }

    async fn set_ttls(&self, own: Option<Retention>) -> Result<AppliedRetention, Error> {
        let (mut applied, mut retention) = (AppliedRetention::default(), own.unwrap_or_default());
        for longest @ (signal, days, _) in self.recorded_retention().await? {
            if days > own.map_or(0, |own| own.days(signal)) {
                retention = retention.with(signal, days);
                applied.overridden.push(longest);
            }
        }
        let (definitions, mut failure) = (self.definitions().await?, None);
        for table in TABLES {
            let (Some(days), name) = (retention.table_days(table), qualified(table)) else { continue };
            let Some((_, definition)) = definitions.iter().find(|(known, _)| *known == name) else {
                continue;
            };
            match ttl_days(definition) {
                None if definition.contains(" TTL ") => applied.custom.push(table.name),
                Some(current) if current == days => {}
                before => match self.set_ttl(&name, days).await {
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
    pub async fn forget_absent_nodes(&self) -> Result<(), Error> {
        self.record_settings(&format!(
            "SELECT node, signal, 0, version + 1 FROM {RETENTION} FINAL \
             WHERE days > 0 AND version < {NOW_MS} - {SETTING_DAYS} * 86400000"
        ))
        .await
    }

    /// For how many days rows may exist: the longest setting, or the age of the oldest partition. Rows
    /// outlive their setting until ClickHouse has applied a shorter one, and under a custom TTL.
    pub(super) async fn row_days_max(&self) -> Result<u32, Error> {
        let names: Vec<_> = self.expiring_tables().map(|(name, _)| quoted(&name)).collect();
        let sql = format!(
            "SELECT max(days) FROM (SELECT toInt64(days) AS days FROM {RETENTION} FINAL UNION ALL \
             SELECT intDiv(toInt64(toUnixTimestamp(now())) - toInt64OrZero(partition_id), 86400) \
             FROM system.parts WHERE active AND rows > 0 AND {SYSTEM_NAME} IN ({}))",
            names.join(", ")
        );
        let [days] = row(self.rows(&sql).await?.pop().unwrap_or_default())?;
        Ok(u32::try_from(number::<i64>(&days)?).unwrap_or(0))
    }

    /// The tables whose rows expire, each with its [`qualified`] name.
    pub(super) fn expiring_tables(&self) -> impl Iterator<Item = (String, &'static Table)> {
        TABLES.into_iter().filter(|it| it.ttl_days.is_some()).map(|table| (qualified(table), table))
    }

    /// The [`qualified`] name and the engine definition of each table whose rows expire.
    pub(super) async fn definitions(&self) -> Result<Vec<(String, String)>, Error> {
        let names: Vec<_> = self.expiring_tables().map(|(name, _)| quoted(&name)).collect();
        let sql = format!(
            "SELECT {SYSTEM_NAME} AS full_name, engine_full FROM system.tables WHERE full_name IN ({})",
            names.join(", ")
        );
        self.rows(&sql).await?.into_iter().map(|it| row(it).map(|[name, engine]| (name, engine))).collect()
    }

    async fn record_settings(&self, rows: &str) -> Result<(), Error> {
        let sql = format!("INSERT INTO {RETENTION} (node, signal, days, version) {rows}");
        self.write_everywhere(Part::Retention, &sql).await
    }

    async fn set_ttl(&self, name: &str, days: u32) -> Result<(), Error> {
        // Each part records when it expires. That must be recalculated, but without rewriting the part.
        let settings = [("materialize_ttl_after_modify", "1".to_owned())];
        for change in ["SETTING materialize_ttl_recalculate_only = 1".to_owned(), ddl::ttl(days)] {
            let sql = format!("ALTER TABLE {name} MODIFY {change}");
            self.execute(&sql, &settings).await?;
        }
        Ok(())
    }
}

/// [`qualified`] as an expression on `system.parts` or `system.tables`.
pub(super) const SYSTEM_NAME: &str = "concat(database, '.`', table, '`')";

/// The days in an engine definition's TTL, if it has the form that nodes write.
fn ttl_days(definition: &str) -> Option<u32> {
    let (days, rest) = definition.split_once(TTL_PREFIX)?.1.split_once(')')?;
    days.parse().ok().filter(|_| rest.starts_with(" SETTINGS "))
}
