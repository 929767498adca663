//! DDL for the ClickHouse databases, tables and dictionary.
//!
//! Every server has the same tables under the same names. Where ClickHouse replicates them itself, they
//! differ only in their engines.

use crate::{
    column::Column,
    names, service,
    tables::{
        DICTIONARY, Engine, Index, L7_FLOW_LOG, LOGS, Projection, SERIES, TABLES, Table,
        summaries::SUMMARIES, telemetry::PUSH_KEY,
    },
};

/// How many `insert_deduplication_token` values a table remembers. At 50 inserts per second, a retried insert
/// is recognized for 200 s.
pub const DEDUPLICATION_WINDOW: u32 = 10_000;

/// `flow_tag.names`, the dictionary that queries use with `dictGet`. The DIRECT layout reads the tables on
/// every lookup, so names are never stale and use no memory.
fn names_dictionary() -> String {
    let query = names::of_ids("kind, id, name, shown", "{condition}");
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
/// A service's page needs a few rows from each hour or day of a rollup, and a log search a few lines. Each of
/// those costs a granule. And 8,192 log lines have nearly every n-gram of digits, so the text index would
/// skip none of them in a search for a number.
const SMALL_GRANULE_SETTINGS: &str = "index_granularity = 1024, min_compress_block_size = 8192";
/// Lets a table whose merges replace rows have projections.
pub const PROJECTION_SETTING: &str = "deduplicate_merge_projection_mode = 'rebuild'";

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
/// They find resources by name and by the time of their last change, and list the names of attributes.
pub const RESOURCES_PROJECTIONS: [Projection; 3] = [
    Projection { name: "by_name", columns: &["kind", "name", "key"], order_by: "kind, name" },
    Projection {
        name: "by_version",
        columns: &["kind", "version", "key", "name", "apart", "detail", "attributes"],
        order_by: "kind, version",
    },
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

/// A statement that records the [`shared_names`] of one server.
pub fn record_shared_names(version: u64) -> String {
    format!("INSERT INTO {SHARED_NAMES} {}", shared_names(version))
}

/// A query for the shared names among rows changed since `version`, and for those that were shared before.
///
/// Services share their names across [`service::KINDS`], and those with the same qualifiers are one. Only two
/// discovered services can differ beyond that, by their cluster: one that names itself does not know its own.
/// That applies only within a region, because each region has its own clusters of a service.
pub fn shared_names(version: u64) -> String {
    let services = service::KINDS.map(|kind| (kind as u8).to_string()).join(", ");
    let kinds = format!("if(kind IN ({services}), [{services}], [kind])");
    // The slash tells an environment from a namespace of the same name.
    let qualifiers = "detail, endsWith(apart, '/')";
    let is_checked = format!(
        "(kind, name) IN (SELECT arrayJoin({kinds}), name FROM {RESOURCES} WHERE version >= {version} \
         UNION ALL SELECT kind, name FROM {SHARED_NAMES})"
    );
    // `FINAL` cannot use the projection by name, so the keys are looked up first.
    format!(
        "SELECT arrayJoin(kinds), name, resources, details FROM (SELECT kinds, name, \
         toUInt64(uniqExactArray(identities) + max(more)) AS resources, uniqExactArray(shown) AS details \
         FROM (SELECT {kinds} AS kinds, name, groupUniqArray(detail) AS shown, \
         groupUniqArray(if(length(kinds) = 1, apart, toString(({qualifiers})))) AS identities, \
         if(length(kinds) = 1, 0, uniqExactIf(apart, source != '') - uniqExactIf({qualifiers}, \
         source != '')) AS more FROM {RESOURCES} FINAL \
         WHERE (kind, key) IN (SELECT kind, key FROM {RESOURCES} WHERE {is_checked}) AND {is_checked} \
         GROUP BY kinds, name, shardNum()) GROUP BY kinds, name \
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
    TTL time + INTERVAL 30 DAY";

/// The table of ID ranges claimed by nodes. A node claims new ranges on every start.
pub const ID_RANGES: &str = "flow_tag.id_ranges";
const ID_RANGES_COLUMNS: &str = "\n(\n    `node` UInt16,\n    `number` UInt32,\n    `holder` UInt64,\n    \
    `time` DateTime('UTC') DEFAULT now()\n)\n";
/// Ranges are claimed permanently: the unused part of a range is never reallocated.
const ID_RANGES_ORDER: &str = "\nORDER BY (node, number)";

/// Each node's retention settings. `version` is when it recorded them, in Unix milliseconds, and 0 days mean
/// that the node is gone.
pub const RETENTION: &str = "flow_tag.retention";
const RETENTION_COLUMNS: &str =
    "\n(\n    `node` UInt16,\n    `signal` String,\n    `days` UInt32,\n    `version` UInt64\n)\n";
const RETENTION_ORDER: &str = "\nORDER BY (node, signal)\nCOMMENT 'Retention settings of each node'";

/// The partitions that were dropped to free disk space. `version` is the Unix second at which the latest one
/// of a table ends.
pub const DROPPED: &str = "flow_tag.dropped";
const DROPPED_COLUMNS: &str = "\n(\n    `table_number` UInt32,\n    `version` UInt32\n)\n";
const DROPPED_ORDER: &str =
    "\nORDER BY table_number\nCOMMENT 'Until when each table has lost rows to a full disk'";

/// A table's `table_number` in [`DROPPED`]: its own, or if it has none, the FNV-1a hash of its name.
pub fn dropped_key(table: &Table) -> u32 {
    let mix = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(16_777_619);
    if table.number == 0 { table.name.bytes().fold(2_166_136_261, mix) } else { table.number }
}

/// What nodes have recorded on one server about the store: its members, the origin of its data, and repairs.
/// `value` is JSON, and the highest version of a key counts.
pub const SERVER_RECORDS: &str = "flow_tag.server_records";
const SERVER_RECORDS_DEFINITION: &str = "
(
    `kind` LowCardinality(String),
    `key` String,
    `value` String,
    `version` UInt64
)
ENGINE = ReplacingMergeTree(version)
ORDER BY (kind, key)";

/// The rows that `server` may lack and `source` has: those of `part` from `start` to before `end`, in Unix
/// seconds. A gap is open while the highest version that its `writer` has used for it is even.
pub const GAPS: &str = "flow_tag.gaps";
/// The columns that identify a gap.
pub const GAP_KEY: &str = "server, source, source_id, part, start, end, writer";
const GAPS_COLUMNS: &str = "
(
    `server` LowCardinality(String),
    `source` LowCardinality(String),
    `source_id` LowCardinality(String),
    `part` LowCardinality(String),
    `start` UInt32,
    `end` UInt32,
    `writer` UInt64,
    `version` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = ReplacingMergeTree(version)";

/// The keys of the rows that each deletion removes. They outlast its mutations, which would otherwise fail.
pub const DELETED_KEYS: &str = "flow_tag.deleted_keys";
const DELETED_KEYS_DEFINITION: &str = "
(
    `deletion` UInt64,
    `key` UInt64,
    `time` DateTime('UTC') DEFAULT now()
)
ENGINE = MergeTree
ORDER BY deletion
TTL time + INTERVAL 7 DAY
COMMENT 'The rows that recent deletions have removed'";

/// The view that nodes probe a server with: [`SERVER_RECORDS`] without the kinds that are large, and rows of
/// the same form for what is computed.
pub const SERVER_STATE: &str = "flow_tag.server_state";

fn server_state(is_replicated: bool) -> String {
    let Table { database, name, .. } = L7_FLOW_LOG;
    // A replica that has lost Keeper cannot know how far it is behind.
    let replication = format!(
        "\nUNION ALL SELECT 'delay', '', toString(max(is_readonly)), toUInt64(max(absolute_delay)) \
         FROM system.replicas WHERE database IN ('{}')",
        databases().join("', '")
    );
    format!(
        "SELECT toString(kind) AS kind, key, value, version FROM {SERVER_RECORDS} FINAL \
         WHERE kind NOT IN ('chain', 'deletion')\n\
         UNION ALL SELECT 'id', toString(uuid), toString(uptime()), toUInt64(now()) FROM system.tables \
         WHERE database = '{database}' AND name = '{name}'\n\
         UNION ALL SELECT 'ranges', '', '', count() FROM {ID_RANGES}\n\
         UNION ALL SELECT 'gaps', concat(server, ' ', source, ' ', source_id), toString(count()), \
         toUInt64(min(time)) FROM {GAPS} FINAL WHERE {GAPS}.version % 2 = 0 GROUP BY server, source, \
         source_id{}",
        if is_replicated { &replication } else { "" }
    )
}

/// Holds a node's local state while it is backed up or restored. The query user has no access to it.
pub const BACKUP_DATABASE: &str = "metaflow_backup";
/// If a server has a disk of this name, backups go there.
pub const BACKUP_DISK: &str = "backups";
/// The macro with the directory or the S3 URL at which a server can read the files of its backups.
pub const BACKUP_MACRO: &str = "metaflow_backups";

/// MetaFlow's databases.
pub fn databases() -> Vec<&'static str> {
    let mut databases: Vec<_> = TABLES.iter().map(|table| table.database).collect();
    databases.sort_unstable();
    databases.dedup();
    databases
}

/// All DDL statements for one server, in execution order. With `replicated`, the name of the server's shard,
/// ClickHouse replicates the tables within that shard.
pub fn statements(replicated: Option<&str>) -> Vec<String> {
    let mut statements: Vec<_> =
        databases().iter().map(|database| format!("CREATE DATABASE IF NOT EXISTS {database}")).collect();
    statements.extend(TABLES.iter().map(|table| create_table(table, replicated)));
    let claims = engine(Engine::ReplacingMergeTree, CLAIMS, replicated);
    let ranges = engine(Engine::MergeTree, ID_RANGES, replicated);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {CLAIMS}{CLAIMS_COLUMNS}{claims}{CLAIMS_ORDER}\n\
         SETTINGS {FSYNC_SETTINGS}\nCOMMENT 'Batches that may be in the WALs of two nodes'"
    ));
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {ID_RANGES}{ID_RANGES_COLUMNS}{ranges}{ID_RANGES_ORDER}\n\
         SETTINGS {FSYNC_SETTINGS}\nCOMMENT 'ID ranges reserved by each incarnation of a node'"
    ));
    let resources = engine(Engine::VersionedReplacingMergeTree, RESOURCES, replicated);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {RESOURCES}{RESOURCES_COLUMNS},\n    {}\n)\n{resources}\n\
         ORDER BY (kind, key)\nSETTINGS {LOOKUP_SETTINGS}, {PROJECTION_SETTING}, {FSYNC_SETTINGS}\n\
         COMMENT 'Current name and attributes of hosts, containers and other resources'",
        RESOURCES_PROJECTIONS.each_ref().map(declare_projection).join(",\n    ")
    ));
    let shared = engine(Engine::ReplacingMergeTree, SHARED_NAMES, replicated);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {SHARED_NAMES}{SHARED_NAMES_COLUMNS}{shared}{SHARED_NAMES_ORDER}"
    ));
    let retention = engine(Engine::VersionedReplacingMergeTree, RETENTION, replicated);
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {RETENTION}{RETENTION_COLUMNS}{retention}{RETENTION_ORDER}"
    ));
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {SERVER_RECORDS}{SERVER_RECORDS_DEFINITION}\nSETTINGS {FSYNC_SETTINGS}\n\
         COMMENT 'Members of the store, and the state of this one'"
    ));
    statements.push(format!(
        "CREATE TABLE IF NOT EXISTS {GAPS}{GAPS_COLUMNS}\nORDER BY ({GAP_KEY})\n\
         TTL time + INTERVAL 1 DAY DELETE WHERE version % 2 = 1\nSETTINGS {FSYNC_SETTINGS}\n\
         COMMENT 'Rows that a server of this shard may lack'"
    ));
    statements.push(format!("CREATE TABLE IF NOT EXISTS {DELETED_KEYS}{DELETED_KEYS_DEFINITION}"));
    let dropped = engine(Engine::VersionedReplacingMergeTree, DROPPED, replicated);
    statements.push(format!("CREATE TABLE IF NOT EXISTS {DROPPED}{DROPPED_COLUMNS}{dropped}{DROPPED_ORDER}"));
    statements.push(format!("CREATE VIEW IF NOT EXISTS {IDS}\nAS {}", names::of_all_ids()));
    statements.push(format!("CREATE DICTIONARY IF NOT EXISTS flow_tag.names{}", names_dictionary()));
    // Last, so that a server that answers probes has all tables.
    statements
        .push(format!("CREATE VIEW IF NOT EXISTS {SERVER_STATE}\nAS {}", server_state(replicated.is_some())));
    statements
}

/// Where Keeper holds the replicas of the tables.
pub const KEEPER_PATH: &str = "/clickhouse/tables/metaflow";

/// A table's `ENGINE` clause. Each server expands `{replica}` from its own configuration.
fn engine(engine: Engine, table: &str, replicated: Option<&str>) -> String {
    // The version column follows the replication arguments, if there are any.
    let (kind, arguments, version) = match engine {
        Engine::MergeTree => ("MergeTree", "", ""),
        Engine::ReplacingMergeTree => ("ReplacingMergeTree", "", ""),
        Engine::VersionedReplacingMergeTree => ("ReplacingMergeTree", "(version)", ", version"),
    };
    let Some(shard) = replicated else { return format!("ENGINE = {kind}{arguments}") };
    format!("ENGINE = Replicated{kind}('{KEEPER_PATH}/{shard}/{table}', '{{replica}}'{version})")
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
        "attributes" => format!("mapKeys(`{column}`)"),
        _ if column.contains('(') => (*column).to_owned(),
        _ => format!("`{column}`"),
    };
    let granularity = if kind.contains("GRANULARITY") { "" } else { " GRANULARITY 1" };
    format!("INDEX {name} {expression} TYPE {kind}{granularity}")
}

/// A projection definition for `CREATE TABLE` and `ALTER TABLE ... ADD`.
pub fn declare_projection(projection @ Projection { name, columns, order_by }: &Projection) -> String {
    let columns = columns.join(", ");
    let clause =
        if order_by.is_empty() { format!("GROUP BY {columns}") } else { format!("ORDER BY {order_by}") };
    let count = if projection.counted_period().is_some() { ", count()" } else { "" };
    format!("PROJECTION {name} (SELECT {columns}{count} {clause})")
}

/// The TTL clause for `CREATE TABLE` and `ALTER TABLE ... MODIFY`.
pub fn ttl(days: u32) -> String {
    format!("TTL toDateTime(time) + INTERVAL {days} DAY")
}

/// Table settings that make acknowledged inserts survive a power loss. Inserts take about a third longer.
const FSYNC_SETTINGS: &str = "fsync_after_insert = 1, fsync_part_directory = 1";

/// The sort key of a table that replaces repeated rows and has pushed ones, which must not replace each
/// other. Its primary key stays [`Table::order_by`].
pub fn extended_sort_key(table: &Table) -> Option<String> {
    (table.engine != Engine::MergeTree && table.has_push_key())
        .then(|| format!("ORDER BY ({}, {PUSH_KEY})", table.order_by.join(", ")))
}

/// The DDL for a table; see [`statements`].
pub fn create_table(table: &Table, replicated: Option<&str>) -> String {
    let mut columns: Vec<_> =
        table.columns().iter().map(|column| format!("    {}", declare_column(column))).collect();
    columns.extend(table.indexes.iter().map(|index| format!("    {}", declare_index(index))));
    columns
        .extend(table.projections.iter().map(|projection| format!("    {}", declare_projection(projection))));
    let name = format!("{}.{}", table.database, table.name);
    let engine = engine(table.engine, &name, replicated);
    let window = if replicated.is_some() { "replicated" } else { "non_replicated" };
    let partition = table.partition.key().map(|key| format!("\nPARTITION BY {key}")).unwrap_or_default();
    let layout = if table.is_rollup() || std::ptr::eq(table, &SUMMARIES) || std::ptr::eq(table, &LOGS) {
        SMALL_GRANULE_SETTINGS.to_owned()
    } else if std::ptr::eq(table, &DICTIONARY) {
        format!("{LOOKUP_SETTINGS}, {PROJECTION_SETTING}")
    } else if std::ptr::eq(table, &SERIES) {
        LOOKUP_SETTINGS.to_owned()
    } else {
        "index_granularity = 8192".to_owned()
    };
    let key = table.order_by.join(", ");
    let keys = extended_sort_key(table)
        .map_or_else(|| format!("ORDER BY ({key})"), |order| format!("PRIMARY KEY ({key})\n{order}"));
    let ttl = table.ttl_days.map(|days| format!("\n{}", ttl(days))).unwrap_or_default();
    format!(
        "CREATE TABLE IF NOT EXISTS {}.`{}`\n(\n{}\n)\n{engine}{partition}\n{keys}{ttl}\n\
         SETTINGS {window}_deduplication_window = {DEDUPLICATION_WINDOW}, ttl_only_drop_parts = 1, \
         {layout}, {FSYNC_SETTINGS}\nCOMMENT '{}'",
        table.database,
        table.name,
        columns.join(",\n"),
        table.doc.replace('\'', "\\'"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicated_tables_differ_only_in_their_engines() {
        let pairs = statements(Some("eu.1")).into_iter().zip(statements(None));
        let mut differing = Vec::new();
        for (replicated, plain) in pairs.filter(|(it, _)| !it.contains(SERVER_STATE)) {
            let replicated = replicated.replace("SETTINGS replicated_", "SETTINGS non_replicated_");
            let lines = replicated.lines().zip(plain.lines()).filter(|(one, other)| one != other);
            differing.extend(lines.map(|(line, _)| line.to_owned()));
        }
        assert_eq!(differing.len(), TABLES.len() + 6);
        assert!(differing.iter().all(|line| line.starts_with("ENGINE = Replicated")), "{differing:?}");
        let resources = "ENGINE = ReplicatedReplacingMergeTree(\
                         '/clickhouse/tables/metaflow/eu.1/flow_tag.resources', '{replica}', version)";
        assert!(differing.iter().any(|line| line == resources), "{differing:?}");
    }
}
