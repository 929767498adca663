//! Migrates ClickHouse to the catalog: creates this release's databases, tables, columns, indexes and
//! projections, and the tag dictionary.
//!
//! Never drops a column or alters its type. Such differences are only reported, since what the data is worth
//! is for the operator to judge.

use std::collections::HashMap;

use metaflow_counting::store::Row;
use metaflow_schema::{
    TABLES, Table, ddl,
    tables::{Engine, Index, L7_FLOW_LOG, Projection, telemetry::PUSH_KEY},
};
use serde::Deserialize;

use super::{
    Credentials, Error,
    client::{Client, QUERY_TIMEOUT},
    quoted,
};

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

/// A table as ClickHouse has it.
#[derive(Default)]
struct StoredTable {
    definition: String,
    /// The type of each column.
    columns: HashMap<String, String>,
}

/// A row of `system.tables`.
#[derive(Row, Deserialize)]
struct TableRow {
    database: String,
    name: String,
    create_table_query: String,
}

/// A row of `system.columns`.
#[derive(Row, Deserialize)]
struct ColumnRow {
    database: String,
    table: String,
    name: String,
    kind: String,
}

/// `replicated` is as for [`ddl::statements`].
pub(super) async fn migrate(client: &Client, replicated: Option<&str>) -> Result<Migration, Error> {
    let Credentials { user, password } = client.reader();
    check_engines(client, replicated.is_some()).await?;
    for statement in ddl::statements(replicated) {
        create(client, &with_credentials(&statement, &user, &password)).await?;
    }
    let (mut migration, stored) = (Migration::default(), stored_tables(client).await?);
    let find = |database: &str, name: &str| {
        let missing = || Error::Setup(format!("the table {database}.{name} is missing after its creation"));
        stored.get(&[database, name].map(str::to_owned)).ok_or_else(missing)
    };
    for table in TABLES {
        let StoredTable { definition, columns } = find(table.database, table.name)?;
        migrate_columns(client, table, columns, &mut migration).await?;
        let Table { database, name, indexes, projections, engine, .. } = *table;
        let replaces_rows = engine != Engine::MergeTree;
        let indexed = Indexed { database, name, indexes, projections, replaces_rows };
        migrate_indexes(client, indexed, definition).await?;
    }
    let (database, name) = ddl::RESOURCES.split_once('.').expect("the name is qualified");
    let projections = &ddl::RESOURCES_PROJECTIONS;
    let indexed = Indexed { database, name, indexes: &[], projections, replaces_rows: true };
    migrate_indexes(client, indexed, &find(database, name)?.definition).await?;
    Ok(migration)
}

/// Reads all tables at once, by database and name: a statement costs far more than its rows.
async fn stored_tables(client: &Client) -> Result<HashMap<[String; 2], StoredTable>, Error> {
    let databases = ddl::databases().iter().map(|database| quoted(database)).collect::<Vec<_>>().join(", ");
    // Other nodes may be replacing the views and the dictionary.
    let names = TABLES.iter().map(|table| table.name).chain(ddl::RESOURCES.split('.').next_back());
    let names = names.map(quoted).collect::<Vec<_>>().join(", ");
    let filter = |name: &str| format!("WHERE database IN ({databases}) AND {name} IN ({names})");
    let mut tables = HashMap::<_, StoredTable>::new();
    let sql = format!("SELECT database, name, create_table_query FROM system.tables {}", filter("name"));
    for TableRow { database, name, create_table_query } in client.select::<TableRow>(&sql).await? {
        tables.entry([database, name]).or_default().definition = create_table_query;
    }
    let sql = format!(
        "SELECT database, table, name, replaceAll(type, '\\'', '\"') AS kind FROM system.columns {}",
        filter("table")
    );
    for ColumnRow { database, table, name, kind } in client.select::<ColumnRow>(&sql).await? {
        tables.entry([database, table]).or_default().columns.insert(name, kind);
    }
    Ok(tables)
}

async fn create(client: &Client, statement: &str) -> Result<(), Error> {
    const REPLICA_ALREADY_EXISTS: u32 = 253;
    let result = client.execute(statement).await;
    let path = statement.split('\'').find(|literal| literal.starts_with(ddl::KEEPER_PATH));
    let (Err(Error::Transient { code: REPLICA_ALREADY_EXISTS, .. }), Some(path)) = (&result, path) else {
        return result;
    };
    // Keeper still lists the server that this empty one replaces. ClickHouse refuses to drop an active one.
    let replica = quoted(&client.select::<String>("SELECT getMacro('replica')").await?.concat());
    tracing::warn!(replica, path, "dropping the metadata of a replica that was emptied");
    client.execute(&format!("SYSTEM DROP REPLICA {replica} FROM ZKPATH '{path}'")).await?;
    client.execute(statement).await
}

/// Refuses tables that were created for the other kind of replication, which would lose or repeat rows.
async fn check_engines(client: &Client, is_replicated: bool) -> Result<(), Error> {
    let Table { database, name, .. } = L7_FLOW_LOG;
    let sql = format!("SELECT engine FROM system.tables WHERE database = '{database}' AND name = '{name}'");
    let problem = match (client.select::<String>(&sql).await?.concat().as_str(), is_replicated) {
        ("Distributed", _) => "for store.cluster, which no longer exists: rename the databases",
        ("MergeTree", true) => {
            "without replication: unset store.internal_replication, or rename the databases"
        }
        ("ReplicatedMergeTree", false) => {
            "with replication: set store.internal_replication, or rename the databases"
        }
        _ => return Ok(()),
    };
    Err(Error::Setup(format!("the ClickHouse tables were created {problem} so that new ones are created")))
}

/// Adds a table's missing columns and reports those of another type.
async fn migrate_columns(
    client: &Client,
    table: &Table,
    stored: &HashMap<String, String>,
    migration: &mut Migration,
) -> Result<(), Error> {
    let Table { database, name, .. } = table;
    for column in table.columns() {
        let full_name = format!("{database}.{name}.{}", column.name);
        match stored.get(&column.name) {
            None => {
                let declared = ddl::declare_column(column);
                let mut sql = format!("ALTER TABLE {database}.`{name}` ADD COLUMN IF NOT EXISTS {declared}");
                // A sort key can only get a column that the same statement adds. No part is rewritten.
                if let Some(order) = ddl::extended_sort_key(table).filter(|_| column.name == PUSH_KEY) {
                    sql = format!("{sql}, MODIFY {order}");
                }
                client.execute(&sql).await?;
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

/// Adds a table's missing indexes and projections. ClickHouse updates the existing parts in the background.
async fn migrate_indexes(
    client: &Client,
    Indexed { database, name, indexes, projections, replaces_rows }: Indexed<'_>,
    definition: &str,
) -> Result<(), Error> {
    let has = |kind: &str, identifier: &str| definition.contains(&format!(" {kind} {identifier} "));
    // An ALTER costs about 25 ms of CPU even if it changes nothing.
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
        }
    }
    for change in changes {
        let sql = format!("ALTER TABLE {database}.`{name}` {change}");
        client.execute_within(&sql, &[("alter_sync", "0".to_owned())], QUERY_TIMEOUT).await?;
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
        let dictionary =
            with_credentials(statements.iter().find(|it| it.contains("DICTIONARY")).unwrap(), "o'x", "p");
        assert!(dictionary.starts_with("CREATE OR REPLACE DICTIONARY flow_tag.names"));
        assert!(
            dictionary.contains("SOURCE(CLICKHOUSE(USER 'o\\'x' PASSWORD 'p' HOST '127.0.0.1' DB 'flow_tag'")
        );
        assert_eq!(with_credentials(&statements[1], "u", "p"), statements[1]);
    }
}
