//! Migrates ClickHouse to the catalog: creates this release's databases, tables, columns, indexes and
//! projections, and the tag dictionary.
//!
//! Never drops a column or alters its type. Such differences are only reported, since what the data is worth
//! is for the operator to judge.
//!
//! In a ClickHouse cluster, each statement applies to all servers. A server that is down catches up when it
//! returns.

use std::collections::HashMap;

use metaflow_schema::{
    TABLES, Table, ddl,
    tables::{Engine, Index, L7_FLOW_LOG, Projection},
};

use super::{Credentials, Error, client::Client, quoted};

/// A summary of a migration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Migration {
    /// Columns that were added, as `database.table.column`.
    pub added: Vec<String>,
    /// Descriptions of the columns whose type does not match the catalog.
    pub mismatched: Vec<String>,
}

/// A table with the indexes and projections that it should have.
struct Indexed<'a> {
    database: &'a str,
    name: &'a str,
    indexes: &'a [Index],
    projections: &'a [Projection],
    replaces_rows: bool,
}

pub(super) async fn migrate(client: &Client) -> Result<Migration, Error> {
    let Credentials { user, password } = client.reader();
    let cluster = client.cluster();
    let cluster = cluster.as_deref();
    check_shards(client, cluster).await?;
    check_layout(client, cluster).await?;
    for statement in ddl::statements(cluster) {
        client
            .execute(&with_credentials(&statement, &user, &password), &ddl_timeout_settings(cluster))
            .await?;
    }
    let mut migration = Migration::default();
    for table in TABLES {
        let name = ddl::insert_target(table, cluster);
        migrate_columns(client, cluster, (table, &name), &mut migration).await?;
        let Table { database, indexes, projections, engine, .. } = *table;
        let replaces_rows = engine != Engine::MergeTree;
        let indexed = Indexed { database, name: &name, indexes, projections, replaces_rows };
        migrate_indexes(client, cluster, indexed).await?;
        if name != table.name {
            // The distributed table has the same columns, so any differences were already reported.
            migrate_columns(client, cluster, (table, table.name), &mut Migration::default()).await?;
        }
    }
    let (database, name) = ddl::RESOURCES.split_once('.').expect("the name is qualified");
    let projections = &ddl::RESOURCES_PROJECTIONS;
    migrate_indexes(
        client,
        cluster,
        Indexed { database, name, indexes: &[], projections, replaces_rows: true },
    )
    .await?;
    Ok(migration)
}

/// Limits how long a statement waits for all servers of a cluster, so that one that is down does not keep
/// nodes from starting.
pub(super) fn ddl_timeout_settings(cluster: Option<&str>) -> Vec<(&'static str, String)> {
    if cluster.is_none() {
        return vec![];
    }
    vec![
        ("distributed_ddl_task_timeout", "2".to_owned()),
        ("distributed_ddl_output_mode", "null_status_on_timeout".to_owned()),
    ]
}

/// Rejects a ClickHouse cluster with several shards, on which statements with subqueries fail.
async fn check_shards(client: &Client, cluster: Option<&str>) -> Result<(), Error> {
    let Some(cluster) = cluster else { return Ok(()) };
    let sql =
        format!("SELECT DISTINCT shard_num FROM system.clusters WHERE cluster = {}", super::quoted(cluster));
    match client.rows(&sql, super::INTERNAL_RESPONSE_BYTES_MAX).await?.len() {
        0 | 1 => Ok(()),
        shards => Err(Error::Setup(format!(
            "store.cluster = {cluster:?} has {shards} shards, but only one is supported: name a cluster with \
             one shard, or shard with `metaflow store --shard` (docs/regions.md)"
        ))),
    }
}

/// Rejects single-server tables in cluster mode and vice versa, since nodes would write to one table and read
/// from another.
async fn check_layout(client: &Client, cluster: Option<&str>) -> Result<(), Error> {
    let Table { database, name, .. } = L7_FLOW_LOG;
    let sql = format!("SELECT engine FROM system.tables WHERE database = '{database}' AND name = '{name}'");
    let rows = client.rows(&sql, super::INTERNAL_RESPONSE_BYTES_MAX).await?;
    let Some(engine) = rows.first().and_then(|row| row.first()) else { return Ok(()) };
    let made = match (engine == "Distributed", cluster) {
        (true, None) => "for a cluster, but store.cluster is not set",
        (false, Some(_)) => "for a single server, but store.cluster is set",
        _ => return Ok(()),
    };
    Err(Error::Setup(format!(
        "the ClickHouse tables were created {made}: change store.cluster, or rename the databases so that \
         new ones are created"
    )))
}

/// Adds a table's missing columns and reports those of another type.
async fn migrate_columns(
    client: &Client,
    cluster: Option<&str>,
    (table, name): (&Table, &str),
    migration: &mut Migration,
) -> Result<(), Error> {
    let (database, on) = (table.database, ddl::on_cluster(cluster));
    let sql = format!(
        "SELECT name, replaceAll(type, '\\'', '\"') FROM system.columns WHERE database = '{database}' AND \
         table = '{name}'"
    );
    let stored: HashMap<_, _> = client
        .rows(&sql, super::INTERNAL_RESPONSE_BYTES_MAX)
        .await?
        .into_iter()
        .filter_map(|row| <[String; 2]>::try_from(row).ok().map(|[name, kind]| (name, kind)))
        .collect();
    for column in table.columns() {
        let full_name = format!("{database}.{name}.{}", column.name);
        match stored.get(&column.name) {
            None => {
                let declared = ddl::declare_column(column);
                let sql = format!("ALTER TABLE {database}.`{name}`{on} ADD COLUMN IF NOT EXISTS {declared}");
                client.execute(&sql, &ddl_timeout_settings(cluster)).await?;
                tracing::info!(column = full_name, "added a column");
                migration.added.push(full_name);
            }
            Some(kind) if *kind != column.cells.clickhouse().replace('\'', "\"") => {
                let difference = format!(
                    "{full_name} is {kind} in ClickHouse, but {} in this release",
                    column.cells.clickhouse()
                );
                tracing::error!(
                    difference,
                    "a column has an unexpected type: inserts may fail until it is altered"
                );
                migration.mismatched.push(difference);
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Adds a table's missing indexes and projections, and drops its retired indexes. ClickHouse updates the
/// existing parts in the background.
async fn migrate_indexes(
    client: &Client,
    cluster: Option<&str>,
    Indexed { database, name, indexes, projections, replaces_rows }: Indexed<'_>,
) -> Result<(), Error> {
    let sql = format!(
        "SELECT create_table_query FROM system.tables WHERE database = '{database}' AND name = '{name}'"
    );
    let definition = client.rows(&sql, super::INTERNAL_RESPONSE_BYTES_MAX).await?.concat().concat();
    let has = |kind: &str, identifier: &str| definition.contains(&format!(" {kind} {identifier} "));
    // An ALTER costs about 25 ms of CPU even if it changes nothing. In a cluster, other servers may still
    // lack what this one has.
    let mut changes = vec![];
    if replaces_rows && !projections.is_empty() && !definition.contains(ddl::PROJECTION_SETTING) {
        changes.push(format!("MODIFY SETTING {}", ddl::PROJECTION_SETTING));
    }
    let indexes = indexes.iter().map(|index| ("INDEX", index.name, ddl::declare_index(index)));
    let projections = projections.iter().map(|it| ("PROJECTION", it.name, ddl::declare_projection(it)));
    for (kind, identifier, declared) in indexes.chain(projections) {
        let add = format!("ADD {}", declared.replacen(kind, &format!("{kind} IF NOT EXISTS"), 1));
        if !has(kind, identifier) {
            changes.push(format!("{add}, MATERIALIZE {kind} {identifier}"));
        } else if cluster.is_some() {
            changes.push(add);
        }
    }
    for (table, index) in ddl::RETIRED_INDEXES {
        if name.trim_end_matches("_local") == *table && has("INDEX", index) {
            changes.push(format!("DROP INDEX IF EXISTS {index}"));
        }
    }
    let mut settings = ddl_timeout_settings(cluster);
    settings.push(("alter_sync", "0".to_owned()));
    for change in changes {
        let sql = format!("ALTER TABLE {database}.`{name}`{} {change}", ddl::on_cluster(cluster));
        client.execute(&sql, &settings).await?;
    }
    Ok(())
}

/// Views are always replaced, since another release may have defined them differently. So is the dictionary,
/// which reads the tables as its own user (`default` unless specified), whose password may have changed.
fn with_credentials(statement: &str, user: &str, password: &str) -> String {
    let named = format!("SOURCE(CLICKHOUSE(USER {} PASSWORD {} ", quoted(user), quoted(password));
    statement
        .replacen("CREATE VIEW IF NOT EXISTS", "CREATE OR REPLACE VIEW", 1)
        .replacen("CREATE DICTIONARY IF NOT EXISTS", "CREATE OR REPLACE DICTIONARY", 1)
        .replacen("SOURCE(CLICKHOUSE(", &named, 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_added_to_the_dictionary_only() {
        let statements = ddl::statements(None);
        let dictionary = with_credentials(statements.last().unwrap(), "o'x", "p");
        assert!(dictionary.starts_with("CREATE OR REPLACE DICTIONARY flow_tag.names"));
        assert!(
            dictionary.contains("SOURCE(CLICKHOUSE(USER 'o\\'x' PASSWORD 'p' HOST '127.0.0.1' DB 'flow_tag'")
        );
        assert_eq!(with_credentials(&statements[1], "u", "p"), statements[1]);
    }
}
