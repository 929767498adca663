//! DDL for the ClickHouse databases, tables and dictionary.
//!
//! A single server gets plain tables. In a ClickHouse cluster, each table `x` becomes two: `x_local` holds
//! one shard's rows and is replicated within the shard, and `x` reads all shards. Tag values, claims and ID
//! ranges are replicated to every server, so that joins and checks stay local.

use crate::{
    column::Column,
    names, service,
    tables::{DICTIONARY, Engine, Index, Partition, Projection, Replication, SERIES, TABLES, Table},
};

/// How many `insert_deduplication_token` values a table remembers. At 50 inserts per second, a retried insert
/// is recognized for 200 s.
pub const DEDUPLICATION_WINDOW: u32 = 10_000;

/// `flow_tag.names`, the dictionary that queries use with `dictGet`. The DIRECT layout reads the tables on
/// every lookup, so names are never stale and use no memory.
fn names_dictionary() -> String {
    let query = format!("SELECT kind, id, name, shown FROM ({})", names::of_ids("{condition}"));
    format!(
        "\n(\n    `kind` UInt8,\n    `id` UInt64,\n    `name` String,\n    `shown` String\n)\n\
         PRIMARY KEY kind, id\nSOURCE(CLICKHOUSE(HOST '127.0.0.1' DB 'flow_tag' QUERY '{}'))\n\
         LAYOUT(COMPLEX_KEY_DIRECT())",
        query.replace('\'', "\\'")
    )
}

/// Settings of the tables that are read by scattered keys. Each key costs one granule, and the compressed
/// block that contains it.
const LOOKUP_SETTINGS: &str = "index_granularity = 256, min_compress_block_size = 4096";
/// A service's page needs a few rows from each hour or day, and each of those costs a granule.
const ROLLUP_SETTINGS: &str = "index_granularity = 1024, min_compress_block_size = 8192";
/// Lets a table whose merges replace rows have projections.
pub const PROJECTION_SETTING: &str = "deduplicate_merge_projection_mode = 'rebuild'";

/// Indexes that earlier versions created and nothing uses, by table.
pub const RETIRED_INDEXES: &[(&str, &str)] = &[("logs", "by_text")];

/// The current name and attributes of each resource, by the key that the dictionary stores as its name. A new
/// row replaces the previous one. Rows with the same name and `apart` are displayed as one resource, such as
/// a recreated container.
///
/// `source` is the discovery provider that reported the resource, such as a Kubernetes cluster, or empty if
/// an agent observed it directly. `parents` holds the keys of the enclosing resources, by kind. `places` are
/// its addresses: `10.0.0.7`, `10.0.0.0/8`, `10.96.0.1:443/6` (port and IP protocol). `until` is the Unix
/// epoch while the resource exists.
pub const RESOURCES: &str = "flow_tag.resources";
/// The index lets queries skip rows that have not changed recently.
const RESOURCES_COLUMNS: &str = "
(
    `kind` UInt8,
    `key` String,
    `name` String,
    `apart` String,
    `detail` String,
    `attributes` Map(LowCardinality(String), String),
    `source` LowCardinality(String),
    `parents` Map(UInt8, String),
    `places` Array(String),
    `since` DateTime('UTC'),
    `until` DateTime('UTC'),
    `version` UInt64,
    INDEX version `version` TYPE minmax GRANULARITY 1";
/// They find resources by name, and list the names of attributes.
pub const RESOURCES_PROJECTIONS: [Projection; 2] = [
    Projection { name: "by_name", columns: &["kind", "name", "key"], order_by: "kind, name" },
    Projection { name: "attribute_names", columns: &["kind", ATTRIBUTE_NAMES], order_by: "" },
];
/// With a bare `mapKeys`, ClickHouse would read the map's subcolumn instead of the projection.
pub const ATTRIBUTE_NAMES: &str = "mapKeys(mapSort(attributes))";

/// Names shared by several resources. They are displayed with `detail` in parentheses, or with `apart` if the
/// details are equal too. Nodes record them when names change, because finding them in every query would be
/// slow.
pub const SHARED_NAMES: &str = "flow_tag.shared_names";
const SHARED_NAMES_COLUMNS: &str =
    "\n(\n    `kind` UInt8,\n    `name` String,\n    `resources` UInt64,\n    `details` UInt64\n)\n";
const SHARED_NAMES_ORDER: &str =
    "\nORDER BY (kind, name)\nCOMMENT 'Names shared by several hosts, containers or other resources'";

/// The view that maps each ID to its current name, display name and attributes. It reads all resources of a
/// kind, so queries for particular IDs or names use [`names`].
pub const IDS: &str = "flow_tag.ids";

/// A statement that records the shared names among rows changed since `version`, and rechecks those that were
/// shared before.
///
/// Services share their names across [`service::KINDS`], and those with the same qualifiers are one. Only two
/// discovered services can differ beyond that, by their cluster: one that names itself does not know its own.
pub fn record_shared_names(version: u64) -> String {
    let services = service::KINDS.map(|kind| (kind as u8).to_string()).join(", ");
    let kinds = format!("if(kind IN ({services}), [{services}], [kind])");
    // The slash tells an environment from a namespace of the same name.
    let qualifiers = "detail, endsWith(apart, '/')";
    format!(
        "INSERT INTO {SHARED_NAMES} SELECT arrayJoin(kinds), name, resources, details FROM (\
         SELECT {kinds} AS kinds, name, if(length(kinds) = 1, uniqExact(apart), \
         toUInt64(uniqExact({qualifiers}) + uniqExactIf(apart, source != '') - uniqExactIf({qualifiers}, \
         source != ''))) AS resources, uniqExact(detail) AS details FROM {RESOURCES} FINAL \
         WHERE (kind, name) IN (SELECT arrayJoin({kinds}), name FROM {RESOURCES} WHERE version >= {version}) \
         OR (kind, name) IN (SELECT kind, name FROM {SHARED_NAMES}) GROUP BY kinds, name \
         HAVING resources > 1 OR (kinds[1], name) IN (SELECT kind, name FROM {SHARED_NAMES}))"
    )
}

/// The table of claims (fencing records). Before inserting a batch that another node may also have, a node
/// claims it with a fencing token. From then on, inserts of that batch with a lower token fail.
pub const CLAIMS: &str = "flow_tag.claims";
const CLAIMS_COLUMNS: &str = "\n(\n    `table` LowCardinality(String),\n    `partition` UInt32,\n    \
    `agent_id` UInt32,\n    `batch_seq` UInt64,\n    `token` UInt64,\n    \
    `time` DateTime('UTC') DEFAULT now()\n)\n";
/// Claims are retained for longer than a node is expected to stay paused. The sort key keeps each partition's
/// claims together.
const CLAIMS_ORDER: &str = "\nORDER BY (table, partition, agent_id, batch_seq, token)\n\
    TTL time + INTERVAL 30 DAY\nCOMMENT 'Batches that may be in the WALs of two nodes'";

/// The table of ID ranges claimed by nodes. A node claims new ranges on every start.
pub const ID_RANGES: &str = "flow_tag.id_ranges";
const ID_RANGES_COLUMNS: &str = "\n(\n    `node` UInt16,\n    `number` UInt32,\n    `holder` UInt64,\n    \
    `time` DateTime('UTC') DEFAULT now()\n)\n";
/// Ranges are claimed permanently: the unused part of a range is never reallocated.
const ID_RANGES_ORDER: &str =
    "\nORDER BY (node, number)\nCOMMENT 'ID ranges reserved by each incarnation of a node'";

/// Each node's retention settings. `version` is when it recorded them, in Unix milliseconds, and 0 days mean
/// that the node is gone.
pub const RETENTION: &str = "flow_tag.retention";
const RETENTION_COLUMNS: &str =
    "\n(\n    `node` UInt16,\n    `signal` String,\n    `days` UInt32,\n    `version` UInt64\n)\n";
const RETENTION_ORDER: &str = "\nORDER BY (node, signal)\nCOMMENT 'Retention settings of each node'";

/// All DDL statements in execution order, for a single server or the named ClickHouse cluster.
pub fn statements(cluster: Option<&str>) -> Vec<String> {
    let on = on_cluster(cluster);
    let mut databases: Vec<_> = TABLES.iter().map(|table| table.database).collect();
    databases.sort_unstable();
    databases.dedup();
    let mut statements: Vec<_> =
        databases.iter().map(|database| format!("CREATE DATABASE IF NOT EXISTS {database}{on}")).collect();
    statements.extend(TABLES.iter().map(|table| create_table(table, cluster)));
    let claims = engine(Engine::ReplacingMergeTree, CLAIMS, cluster, Replication::Everywhere);
    let ranges = engine(Engine::MergeTree, ID_RANGES, cluster, Replication::Everywhere);
    statements.push(format!("CREATE TABLE IF NOT EXISTS {CLAIMS}{on}{CLAIMS_COLUMNS}{claims}{CLAIMS_ORDER}"));
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {ID_RANGES}{on}{ID_RANGES_COLUMNS}{ranges}{ID_RANGES_ORDER}"
    ));
    let resources = engine(Engine::VersionedReplacingMergeTree, RESOURCES, cluster, Replication::Everywhere);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {RESOURCES}{on}{RESOURCES_COLUMNS},\n    {}\n)\n{resources}\n\
         ORDER BY (kind, key)\nSETTINGS {LOOKUP_SETTINGS}, {PROJECTION_SETTING}\n\
         COMMENT 'Current name and attributes of hosts, containers and other resources'",
        RESOURCES_PROJECTIONS.each_ref().map(declare_projection).join(",\n    ")
    ));
    let shared = engine(Engine::ReplacingMergeTree, SHARED_NAMES, cluster, Replication::Everywhere);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {SHARED_NAMES}{on}{SHARED_NAMES_COLUMNS}{shared}{SHARED_NAMES_ORDER}"
    ));
    let retention = engine(Engine::VersionedReplacingMergeTree, RETENTION, cluster, Replication::Everywhere);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {RETENTION}{on}{RETENTION_COLUMNS}{retention}{RETENTION_ORDER}"
    ));
    statements.push(format!("CREATE VIEW IF NOT EXISTS {IDS}{on}\nAS {}", names::of_all_ids()));
    statements.push(format!("CREATE DICTIONARY IF NOT EXISTS flow_tag.names{on}{}", names_dictionary()));
    statements.extend(TABLES.iter().filter_map(|table| create_distributed_table(table, cluster?)));
    statements
}

/// A table's `ENGINE` clause. Each server expands `{shard}` and `{replica}` from its own configuration.
fn engine(engine: Engine, table: &str, cluster: Option<&str>, replication: Replication) -> String {
    // The version column follows the replication arguments, if there are any.
    let (kind, arguments, version) = match engine {
        Engine::MergeTree => ("MergeTree", "", ""),
        Engine::ReplacingMergeTree => ("ReplacingMergeTree", "", ""),
        Engine::VersionedReplacingMergeTree => ("ReplacingMergeTree", "(version)", ", version"),
    };
    let Some(cluster) = cluster else { return format!("ENGINE = {kind}{arguments}") };
    let (shard, replica) = match replication {
        Replication::InShard => ("{shard}", "{replica}"),
        Replication::Everywhere => ("all", "{shard}-{replica}"),
    };
    format!("ENGINE = Replicated{kind}('/clickhouse/tables/{cluster}/{shard}/{table}', '{replica}'{version})")
}

/// The clause that runs a statement on every server in a cluster.
pub fn on_cluster(cluster: Option<&str>) -> String {
    cluster.map_or_else(String::new, |cluster| format!(" ON CLUSTER '{cluster}'"))
}

/// The name of the table that rows are inserted into, without its database.
pub fn insert_target(table: &Table, cluster: Option<&str>) -> String {
    let suffix = if cluster.is_some() && is_sharded(table) { "_local" } else { "" };
    format!("{}{suffix}", table.name)
}

/// Whether the table is sharded in a cluster.
fn is_sharded(table: &Table) -> bool {
    table.replication == Replication::InShard
}

/// The DDL for the distributed table, if the table is sharded.
fn create_distributed_table(table: &Table, cluster: &str) -> Option<String> {
    let Table { database, name, .. } = table;
    let (on, local) = (on_cluster(Some(cluster)), insert_target(table, Some(cluster)));
    is_sharded(table).then(|| {
        format!(
            "CREATE TABLE IF NOT EXISTS {database}.`{name}`{on} AS {database}.`{local}`\n\
             ENGINE = Distributed('{cluster}', '{database}', '{local}')"
        )
    })
}

/// A column definition for `CREATE TABLE` and `ALTER TABLE`.
pub fn declare_column(column: &Column) -> String {
    format!(
        "`{}` {} COMMENT '{}' CODEC({})",
        column.name,
        column.cells.clickhouse(),
        column.doc.replace('\'', "\\'"),
        column.codec
    )
}

/// An index definition for `CREATE TABLE` and `ALTER TABLE ... ADD`.
pub fn declare_index(index @ Index { name, column, kind }: &Index) -> String {
    let expression = match *column {
        _ if index.is_text() => format!("lower(`{column}`)"),
        // An index on a map itself would have its keys.
        "labels" => format!("mapValues(`{column}`)"),
        _ => format!("`{column}`"),
    };
    format!("INDEX {name} {expression} TYPE {kind} GRANULARITY 1")
}

/// A projection definition for `CREATE TABLE` and `ALTER TABLE ... ADD`.
pub fn declare_projection(Projection { name, columns, order_by }: &Projection) -> String {
    let columns = columns.join(", ");
    let clause =
        if order_by.is_empty() { format!("GROUP BY {columns}") } else { format!("ORDER BY {order_by}") };
    format!("PROJECTION {name} (SELECT {columns} {clause})")
}

/// The TTL clause for `CREATE TABLE` and `ALTER TABLE ... MODIFY`.
pub fn ttl(days: u32) -> String {
    format!("TTL toDateTime(time) + INTERVAL {days} DAY")
}

/// Table settings that make acknowledged inserts survive a power loss. Inserts take about a third longer.
const FSYNC_SETTINGS: &str = "fsync_after_insert = 1, fsync_part_directory = 1";

/// The DDL for the table that rows are inserted into.
pub fn create_table(table: &Table, cluster: Option<&str>) -> String {
    let mut columns: Vec<_> =
        table.columns().iter().map(|column| format!("    {}", declare_column(column))).collect();
    columns.extend(table.indexes.iter().map(|index| format!("    {}", declare_index(index))));
    columns
        .extend(table.projections.iter().map(|projection| format!("    {}", declare_projection(projection))));
    let name = format!("{}.{}", table.database, table.name);
    let engine = engine(table.engine, &name, cluster, table.replication);
    let window = if cluster.is_some() { "replicated" } else { "non_replicated" };
    let partition = match table.partition {
        Partition::Hour => "\nPARTITION BY toStartOfHour(time)",
        Partition::Day => "\nPARTITION BY toStartOfDay(time)",
        Partition::None => "",
    };
    let layout = if table.is_rollup() {
        ROLLUP_SETTINGS.to_owned()
    } else if std::ptr::eq(table, &DICTIONARY) {
        format!("{LOOKUP_SETTINGS}, {PROJECTION_SETTING}")
    } else if std::ptr::eq(table, &SERIES) {
        LOOKUP_SETTINGS.to_owned()
    } else {
        "index_granularity = 8192".to_owned()
    };
    let ttl = table.ttl_days.map(|days| format!("\n{}", ttl(days))).unwrap_or_default();
    format!(
        "CREATE TABLE IF NOT EXISTS {}.`{}`{}\n(\n{}\n)\n{engine}{partition}\nORDER BY ({}){ttl}\n\
         SETTINGS {window}_deduplication_window = {DEDUPLICATION_WINDOW}, ttl_only_drop_parts = 1, \
         {layout}, {FSYNC_SETTINGS}\nCOMMENT '{}'",
        table.database,
        insert_target(table, cluster),
        on_cluster(cluster),
        columns.join(",\n"),
        table.order_by.join(", "),
        table.doc.replace('\'', "\\'"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of the cluster statement starting with `begin` that differ from the single-server
    /// statement starting with `of_one`.
    fn differing(begin: &str, of_one: &str) -> Vec<String> {
        let find = |cluster, begin: &str| {
            let mut statements = statements(cluster).into_iter();
            statements.find(|statement| statement.starts_with(begin)).unwrap_or_else(|| panic!("no {begin}"))
        };
        let (there, here) = (find(Some("prod"), begin), find(None, of_one));
        assert_eq!(there.lines().count(), here.lines().count());
        let pairs = there.lines().zip(here.lines());
        pairs.filter(|(there, here)| there != here).map(|(there, _)| there.to_owned()).collect()
    }

    #[test]
    fn cluster_tables_are_sharded_and_replicated() {
        let begin = "CREATE TABLE IF NOT EXISTS flow_log.`l7_flow_log";
        assert_eq!(
            differing(&format!("{begin}_local`"), &format!("{begin}`")),
            [
                "CREATE TABLE IF NOT EXISTS flow_log.`l7_flow_log_local` ON CLUSTER 'prod'",
                "ENGINE = ReplicatedMergeTree(\
                 '/clickhouse/tables/prod/{shard}/flow_log.l7_flow_log', '{replica}')",
                "SETTINGS replicated_deduplication_window = 10000, ttl_only_drop_parts = 1, \
                 index_granularity = 8192, fsync_after_insert = 1, fsync_part_directory = 1",
            ]
        );
        let reads = "CREATE TABLE IF NOT EXISTS flow_log.`l7_flow_log` ON CLUSTER 'prod' \
                     AS flow_log.`l7_flow_log_local`\n\
                     ENGINE = Distributed('prod', 'flow_log', 'l7_flow_log_local')";
        assert!(statements(Some("prod")).iter().any(|statement| statement == reads));
    }

    #[test]
    fn dictionary_and_claims_are_replicated_everywhere() {
        for (name, kind, version) in [
            ("dictionary", "Replacing", ""),
            ("claims", "Replacing", ""),
            ("id_ranges", "", ""),
            ("resources", "Replacing", ", version"),
        ] {
            let quoted = if name == "dictionary" { "`dictionary`" } else { name };
            let begin = format!("CREATE TABLE IF NOT EXISTS flow_tag.{quoted}");
            let expected = [
                format!("{begin} ON CLUSTER 'prod'"),
                format!(
                    "ENGINE = Replicated{kind}MergeTree(\
                     '/clickhouse/tables/prod/all/flow_tag.{name}', '{{shard}}-{{replica}}'{version})"
                ),
            ];
            assert_eq!(differing(&begin, &begin)[..2], expected);
        }
        let begin = "CREATE DICTIONARY IF NOT EXISTS flow_tag.names";
        assert_eq!(differing(begin, begin), [format!("{begin} ON CLUSTER 'prod'")]);
        let begin = "CREATE VIEW IF NOT EXISTS flow_tag.ids";
        assert_eq!(differing(begin, begin), [format!("{begin} ON CLUSTER 'prod'")]);
        let begin = "CREATE DATABASE IF NOT EXISTS flow_log";
        assert_eq!(differing(begin, begin), [format!("{begin} ON CLUSTER 'prod'")]);
    }
}
