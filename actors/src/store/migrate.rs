//! Brings a store to the catalogue: databases, tables, columns, indexes and projections that came with this
//! release, the dictionary of names.
//!
//! Never drops a column, and changes only what an earlier release made and this one knows to hold the same
//! values ([`ddl::is_outdated`]). What differs else is reported, because only its owner knows what the data
//! is worth.
//!
//! In a ClickHouse cluster each statement is for all its servers. One that is away does what it missed when
//! it is back.

use std::collections::HashMap;

use metaflow_schema::{TABLES, Table, ddl, tables::L7_FLOW_LOG};

use super::{Credentials, Error, client::Client, quoted};

/// What was found and done.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Migration {
    /// Columns that were added, as `database.table.column`.
    pub added: Vec<String>,
    /// Columns of an earlier release that have another type now.
    pub changed: Vec<String>,
    /// Columns whose type is not the catalogue's, in words.
    pub differing: Vec<String>,
}

pub(super) async fn migrate(client: &Client) -> Result<Migration, Error> {
    let Credentials { user, password } = client.reader();
    let cluster = client.cluster();
    let cluster = cluster.as_deref();
    check_layout(client, cluster).await?;
    rename_resources(client, cluster).await?;
    for statement in ddl::statements(cluster) {
        client.execute(&with_credentials(&statement, &user, &password), &patience(cluster)).await?;
    }
    let mut migration = Migration::default();
    for table in TABLES {
        let name = ddl::stored_in(table, cluster);
        complete_columns(client, cluster, (table, &name), &mut migration).await?;
        complete_indexes(client, cluster, (table, &name)).await?;
        sync_inserts(client, cluster, (table, &name)).await?;
        if name != table.name {
            // The table that reads all shards has the same columns: what differs was told of already.
            complete_columns(client, cluster, (table, table.name), &mut Migration::default()).await?;
        }
    }
    drop_old_projection(client, cluster).await?;
    Ok(migration)
}

/// How long a statement waits for all servers of a cluster: one that is away must not keep nodes from
/// starting.
fn patience(cluster: Option<&str>) -> Vec<(&'static str, String)> {
    if cluster.is_none() {
        return vec![];
    }
    vec![
        ("distributed_ddl_task_timeout", "2".to_owned()),
        ("distributed_ddl_output_mode", "null_status_on_timeout".to_owned()),
    ]
}

/// Refuses the tables of a single server where there is a cluster, and the other way round: nodes would write
/// to one table and read another.
async fn check_layout(client: &Client, cluster: Option<&str>) -> Result<(), Error> {
    let Table { database, name, .. } = L7_FLOW_LOG;
    let sql = format!("SELECT engine FROM system.tables WHERE database = '{database}' AND name = '{name}'");
    let rows = client.rows(&sql, super::OWN_ANSWER_BYTES_MAX).await?;
    let Some(engine) = rows.first().and_then(|row| row.first()) else { return Ok(()) };
    let made = match (engine == "Distributed", cluster) {
        (true, None) => "for a cluster, and store.cluster is not set",
        (false, Some(_)) => "for a single server, and store.cluster is set",
        _ => return Ok(()),
    };
    Err(Error::Setup(format!(
        "the store's tables were made {made}: change store.cluster, or rename the store's databases, so that \
         new ones are made"
    )))
}

/// Stores that were made before the first release have another name for a column that a view reads.
async fn rename_resources(client: &Client, cluster: Option<&str>) -> Result<(), Error> {
    let (table, on) = (ddl::SHARED_NAMES, ddl::on_cluster(cluster));
    let sql = format!(
        "SELECT 1 FROM system.columns WHERE concat(database, '.', table) = '{table}' AND name = 'things'"
    );
    if client.rows(&sql, super::OWN_ANSWER_BYTES_MAX).await?.is_empty() {
        return Ok(());
    }
    client
        .execute(&format!("ALTER TABLE {table}{on} RENAME COLUMN things TO resources"), &patience(cluster))
        .await
}

/// Such stores also have a projection that lacks a column which traces need.
async fn drop_old_projection(client: &Client, cluster: Option<&str>) -> Result<(), Error> {
    let (database, name) = (L7_FLOW_LOG.database, ddl::stored_in(&L7_FLOW_LOG, cluster));
    let on = ddl::on_cluster(cluster);
    let sql = format!("ALTER TABLE {database}.`{name}`{on} DROP PROJECTION IF EXISTS by_time_shared");
    client.execute(&sql, &patience(cluster)).await
}

/// Adds the columns that a table of the store lacks, and changes those that are outdated.
async fn complete_columns(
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
        .rows(&sql, super::OWN_ANSWER_BYTES_MAX)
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
                client.execute(&sql, &patience(cluster)).await?;
                tracing::info!(column = full_name, "added a column");
                migration.added.push(full_name);
            }
            Some(kind) if ddl::is_outdated(column, kind) => {
                let declared = ddl::declare_column(column);
                let sql = format!("ALTER TABLE {database}.`{name}`{on} MODIFY COLUMN {declared}");
                // Parts are rewritten in the background; until then they are converted when they are read.
                let mut settings = patience(cluster);
                settings.push(("alter_sync", "0".to_owned()));
                client.execute(&sql, &settings).await?;
                tracing::info!(
                    column = full_name,
                    from = kind,
                    to = column.cells.clickhouse(),
                    "changed a column"
                );
                migration.changed.push(full_name);
            }
            Some(kind) if *kind != column.cells.clickhouse().replace('\'', "\"") => {
                let difference = format!(
                    "{full_name} is {kind} in the store, {} in this release",
                    column.cells.clickhouse()
                );
                tracing::error!(
                    difference,
                    "a column has another type: inserts may fail until it is altered"
                );
                migration.differing.push(difference);
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Tables of earlier releases did not sync what was inserted.
async fn sync_inserts(
    client: &Client,
    cluster: Option<&str>,
    (table, name): (&Table, &str),
) -> Result<(), Error> {
    let (database, on) = (table.database, ddl::on_cluster(cluster));
    let sql = format!(
        "SELECT 1 FROM system.tables WHERE database = '{database}' AND name = '{name}' \
         AND position(engine_full, 'fsync_after_insert') = 0"
    );
    if client.rows(&sql, super::OWN_ANSWER_BYTES_MAX).await?.is_empty() {
        return Ok(());
    }
    let sql = format!("ALTER TABLE {database}.`{name}`{on} MODIFY SETTING {}", ddl::SYNCED);
    client.execute(&sql, &patience(cluster)).await
}

async fn complete_indexes(
    client: &Client,
    cluster: Option<&str>,
    (table, name): (&Table, &str),
) -> Result<(), Error> {
    let indexes = table.indexes.iter().map(|index| {
        let declared = ddl::declare_index(index);
        declared.replacen("INDEX", "INDEX IF NOT EXISTS", 1)
    });
    let projections = table.projections.iter().map(|projection| {
        let declared = ddl::declare_projection(projection);
        declared.replacen("PROJECTION", "PROJECTION IF NOT EXISTS", 1)
    });
    let (database, on) = (table.database, ddl::on_cluster(cluster));
    for declared in indexes.chain(projections) {
        let sql = format!("ALTER TABLE {database}.`{name}`{on} ADD {declared}");
        client.execute(&sql, &patience(cluster)).await?;
    }
    Ok(())
}

/// A view is made anew, since another release may have had another one. So is the dictionary, which reads the
/// view as a user of its own (`default` unless it is named), whose password may have changed.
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
    fn the_dictionary_names_its_user_and_tables_stay_as_they_are() {
        let statements = ddl::statements(None);
        let dictionary = with_credentials(statements.last().unwrap(), "o'x", "p");
        assert!(dictionary.starts_with("CREATE OR REPLACE DICTIONARY flow_tag.names"));
        assert!(
            dictionary.contains("SOURCE(CLICKHOUSE(USER 'o\\'x' PASSWORD 'p' HOST '127.0.0.1' DB 'flow_tag'")
        );
        assert_eq!(with_credentials(&statements[1], "u", "p"), statements[1]);
    }
}
