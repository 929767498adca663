//! The engine's configuration files: limits, log, and its users.
//!
//! The engine logs in to itself as `default` from 127.0.0.1, so that user can have neither a password nor a
//! narrower network. It is kept off the socket instead: connections reach a listener only from other
//! addresses and with a password (the engine's `front`), and the only HTTP query handler matches
//! requests that name one of our two users. The writer manages MetaFlow's databases, and the reader runs
//! users' queries. What grants cannot forbid is left to the sandbox of the engine's process.

use std::{
    fs::Permissions,
    io::Write as _,
    os::unix::fs::{OpenOptionsExt, PermissionsExt},
    path::Path,
};

use metaflow_schema::ddl::{BACKUP_DATABASE, BACKUP_DISK, BACKUP_MACRO};
use ring::digest::{SHA256, digest};

use super::{Backups, Config, Passwords, Peering, start::log_path};
use crate::machine;
use crate::regions::{COLLECTION, RELAY_MACRO, URL_MACRO};

/// The ClickHouse user that the node connects as.
pub const USER: &str = "metaflow";
/// Name of the read-only user that runs users' queries.
pub const QUERY_USER: &str = "metaflow_query";

/// What the node's user may do in MetaFlow's databases.
const WRITER_GRANTS: &str = "SELECT, INSERT, ALTER TABLE, CREATE DATABASE, CREATE TABLE, CREATE VIEW, \
    CREATE DICTIONARY, DROP TABLE, DROP VIEW, DROP DICTIONARY, TRUNCATE, OPTIMIZE, BACKUP, dictGet";

/// The concurrent queries of [`QUERY_USER`]. It is half of the engine's limit, so that abandoned queries that
/// are still ending cannot block inserts.
pub const QUERIES_MAX: u32 = 50;

const PLANNER_SETTINGS: &str = "\
<!-- Compiling an expression takes 100 ms, which is more than most statements need in all. -->
<compile_expressions>0</compile_expressions>
<compile_aggregate_expressions>0</compile_aggregate_expressions>
<compile_sort_description>0</compile_sort_description>
<!-- Otherwise a projection is chosen before skip indexes apply, and a search for one trace reads all of it:
https://github.com/ClickHouse/ClickHouse/issues/100783 -->
<use_skip_indexes_on_data_read>0</use_skip_indexes_on_data_read>";

/// Settings that no user may change: they enable CORS, or name a file or URL that needs no grant.
const FIXED_SETTINGS: &[&str] = &[
    "add_http_cors_header",
    "format_avro_schema_registry_url",
    "format_schema",
    "format_schema_source",
    "format_template_resultset",
    "format_template_row",
    "input_format_record_errors_file_path",
    "output_format_schema",
];

/// By default, each table polls for work and the memory usage is read many times per second, which takes 1%
/// of a core. Inserts start merges without waiting for a poll, and streaming queries are not used.
const IDLE_POLLING: &str = "<memory_worker_period_ms>500</memory_worker_period_ms>
<background_processing_pool_thread_sleep_seconds_if_nothing_to_do>1\
</background_processing_pool_thread_sleep_seconds_if_nothing_to_do>
<background_streaming_processing_pool_thread_sleep_seconds_if_nothing_to_do>600\
</background_streaming_processing_pool_thread_sleep_seconds_if_nothing_to_do>
<background_streaming_processing_pool_task_sleep_seconds_when_no_work_min>600\
</background_streaming_processing_pool_task_sleep_seconds_when_no_work_min>
<background_streaming_processing_pool_task_sleep_seconds_when_no_work_max>600\
</background_streaming_processing_pool_task_sleep_seconds_when_no_work_max>";

/// The engine's resource limits.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    pub memory_bytes: u64,
    /// Concurrent merges.
    pub merges: u32,
    /// Threads per query.
    pub query_threads: u32,
    /// Enables `system.query_log`.
    pub query_log: bool,
}

impl Limits {
    /// The lowest memory limit with which the engine works.
    pub const MEMORY_BYTES_MIN: u64 = 512 << 20;

    /// What all queries may use together. The rest is reserved for inserts, merges and rollups.
    pub fn readers_memory_bytes(&self) -> u64 {
        self.usable_memory_bytes() / 3 * 2
    }

    /// ClickHouse lowers its limit to 90% of the machine's or container's memory.
    fn usable_memory_bytes(&self) -> u64 {
        self.memory_bytes.min(machine::memory_bytes() / 10 * 9)
    }

    pub fn new(memory_bytes: u64, threads: u32) -> Self {
        // One long merge must not hold up all others. Beyond ClickHouse's own default, disks are the limit.
        Self { memory_bytes, merges: threads.clamp(2, 16), query_threads: threads, query_log: false }
    }

    /// This percentage of the machine's memory, but at least twice the engine's measured usage under load.
    pub fn memory_share(percent: u64) -> u64 {
        (machine::memory_bytes() / 100 * percent).max(1 << 30)
    }
}

impl Default for Limits {
    /// For an engine that shares its machine with the node and other programs.
    fn default() -> Self {
        Self::new(Self::memory_share(50), machine::cpus())
    }
}

pub(super) fn write(config: &Config, passwords: &Passwords) -> std::io::Result<()> {
    let Config { dir, limits, peering, backups, .. } = config;
    let usable_bytes = limits.usable_memory_bytes();
    if limits.memory_bytes > usable_bytes {
        tracing::warn!(
            limit_bytes = limits.memory_bytes,
            usable_bytes,
            "store.memory or --memory is lowered to 90% of the machine's or container's memory"
        );
    }
    let collection = peering.iter().map(|_| collection(&passwords.reader[0]));
    let sections = collection.chain(backups.iter().map(backup_location)).chain([macros(config)]);
    let sections: String = sections.collect();
    // The engine would create its files readable by other users.
    for directory in ["data", "log"].map(|name| dir.join(name)) {
        std::fs::create_dir_all(&directory)?;
        std::fs::set_permissions(&directory, Permissions::from_mode(0o700))?;
    }
    write_private(&dir.join("config.xml"), &server(dir, limits, &sections))?;
    write_private(&dir.join("users.xml"), &users(config, passwords))
}

/// Writes a file that only its owner can read.
pub(super) fn write_private(path: &Path, text: &str) -> std::io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?
        .write_all(text.as_bytes())
}

/// ClickHouse reads only the first section of macros.
fn macros(Config { peering, backups, .. }: &Config) -> String {
    let own = peering
        .iter()
        .flat_map(|Peering { url, .. }| [(URL_MACRO, url.clone()), (RELAY_MACRO, "1".to_owned())]);
    let root = backups.iter().map(|backups| match backups {
        Backups::Directory(path) => (BACKUP_MACRO, path.to_string_lossy().into_owned()),
        Backups::Bucket { port, path, .. } => (BACKUP_MACRO, format!("http://127.0.0.1:{port}/{path}")),
    });
    let macros = own.chain(root).map(|(name, value)| format!("<{name}>{}</{name}>", escape(&value)));
    format!("<macros>{}</macros>", String::from_iter(macros))
}

/// All stores have the same reader password, which gives the engine's users nothing new.
fn collection(password: &str) -> String {
    let password = escape(password);
    format!(
        "<named_collections><{COLLECTION}>
<user overridable='false'>{QUERY_USER}</user><password overridable='false'>{password}</password>
</{COLLECTION}></named_collections>"
    )
}

/// A directory is not made a disk, whose free space ClickHouse would read even while its mount hangs.
fn backup_location(backups: &Backups) -> String {
    match backups {
        Backups::Directory(path) => {
            format!("<backups><allowed_path>{}</allowed_path></backups>", escape(&path.to_string_lossy()))
        }
        Backups::Bucket { port, path, key } => format!(
            "<backups><allowed_disk>{BACKUP_DISK}</allowed_disk></backups>
<storage_configuration><disks><{BACKUP_DISK}>
<type>s3_plain</type><endpoint>http://127.0.0.1:{port}/{path}</endpoint><region>us-east-1</region>
<access_key_id>{key}</access_key_id><secret_access_key>unused</secret_access_key>
<!-- The engine must start while the bucket is unreachable. -->
<skip_access_check>1</skip_access_check>
<s3_retry_attempts>10</s3_retry_attempts>
</{BACKUP_DISK}></disks></storage_configuration>
<s3><{BACKUP_DISK}><endpoint>http://127.0.0.1:{port}/{path}</endpoint><region>us-east-1</region>
<access_key_id>{key}</access_key_id><secret_access_key>unused</secret_access_key></{BACKUP_DISK}></s3>",
            path = escape(path)
        ),
    }
}

fn server(dir: &Path, limits: &Limits, sections: &str) -> String {
    let Limits { memory_bytes, merges, query_threads, query_log } = limits;
    let mark_cache_bytes = memory_bytes / 32;
    let threads_max = query_threads.saturating_mul(QUERIES_MAX).max(1_000);
    let log = escape(&log_path(dir).to_string_lossy());
    let users = escape(&dir.join("users.xml").to_string_lossy());
    let query_log = if *query_log {
        "<query_log><database>system</database><table>query_log</table><ttl>event_date + INTERVAL 3 \
         DAY</ttl></query_log>"
    } else {
        ""
    };
    // The caches and pools follow the limits, because the engine's defaults are made for large servers. The
    // port is shared with its reservation (`port.rs`). Damaged parts never prevent a start: they are
    // detached, and the node reports them. All parts are synced, because only that reveals a failed write
    // (the engine's `failed_writes`).
    format!(
        "<clickhouse>
<users_config>{users}</users_config>
<logger><level>warning</level><log>{log}</log><size>10M</size><count>3</count><console>0</console></logger>
<listen_reuse_port>1</listen_reuse_port>
<http_options_response/>
<http_handlers>
<rule><url>/ping</url><methods>GET</methods><handler><type>ping</type></handler></rule>
<rule>
<methods>POST</methods>
<headers><X-ClickHouse-User>regex:{USER}|{QUERY_USER}</X-ClickHouse-User></headers>
<handler><type>dynamic_query_handler</type></handler>
</rule>
</http_handlers>
<max_server_memory_usage>{memory_bytes}</max_server_memory_usage>
<!-- Results are buffered on disk, and their limit counts a constant column or a name only once. -->
<max_temporary_data_on_disk_size>{memory_bytes}</max_temporary_data_on_disk_size>
<mark_cache_size>{mark_cache_bytes}</mark_cache_size>
<uncompressed_cache_size>0</uncompressed_cache_size>
<background_pool_size>{merges}</background_pool_size>
<background_schedule_pool_size>4</background_schedule_pool_size>
{IDLE_POLLING}
<max_thread_pool_size>{threads_max}</max_thread_pool_size>
<max_concurrent_queries>100</max_concurrent_queries>
<shutdown_wait_unfinished>1</shutdown_wait_unfinished>
<merge_tree>
<!-- Statistics of a hundred columns make each merge slower, and no statement of ours faster. -->
<auto_statistics_types></auto_statistics_types>
<!-- With fixed buffers per column, a large insert into the request log takes 640 MB instead of 100. -->
<min_columns_to_activate_adaptive_write_buffer>30</min_columns_to_activate_adaptive_write_buffer>
<!-- These marks would add a file to every small part. -->
<write_marks_for_substreams_in_compact_parts>0</write_marks_for_substreams_in_compact_parts>
<!-- Otherwise, loading or dropping a table would wait for the bucket of backups. -->
<search_orphaned_parts_disks>local</search_orphaned_parts_disks>
<fsync_after_insert>1</fsync_after_insert>
<min_rows_to_fsync_after_merge>1</min_rows_to_fsync_after_merge>
<max_suspicious_broken_parts>1000000</max_suspicious_broken_parts>
<max_suspicious_broken_parts_bytes>1000000000000000</max_suspicious_broken_parts_bytes>
<number_of_free_entries_in_pool_to_lower_max_size_of_merge>1</number_of_free_entries_in_pool_to_lower_max_size_of_merge>
<number_of_free_entries_in_pool_to_execute_mutation>1</number_of_free_entries_in_pool_to_execute_mutation>
<number_of_free_entries_in_pool_to_execute_optimize_entire_partition>1</number_of_free_entries_in_pool_to_execute_optimize_entire_partition>
</merge_tree>
{query_log}
{sections}
</clickhouse>
"
    )
}

fn users(Config { limits, peering, backups, .. }: &Config, passwords: &Passwords) -> String {
    // What `remote()` needs, and the table that keeps its connections. The engine's `network` limits both.
    let [remote, pool] = [("READ", ""), ("READ, WRITE", "ARBITRARY ")].map(|(access, kind)| {
        let grants = format!(
            "<query>GRANT {access} ON REMOTE</query><query>GRANT CREATE {kind}TEMPORARY TABLE ON *.*</query>\
             <query>GRANT NAMED COLLECTION ON {COLLECTION}</query>\
             <query>GRANT SELECT(free_space, total_space) ON system.disks</query>"
        );
        if peering.is_some() { grants } else { String::new() }
    });
    let grant = |rights| {
        joined(metaflow_schema::ddl::databases(), |database| {
            format!("<query>GRANT {rights} ON {database}.*</query>")
        })
    };
    let (write, read) = (grant(WRITER_GRANTS) + backup_grant(backups.as_ref()), grant("SELECT, dictGet"));
    let fixed = joined(FIXED_SETTINGS, |setting| format!("<{setting}><readonly/></{setting}>"));
    let (writer, reader) = (authentication(&passwords.writer), authentication(&passwords.reader));
    format!(
        "<clickhouse>
<profiles>
<default><log_queries>0</log_queries></default>
<node><log_queries>{}</log_queries><max_threads>{}</max_threads><constraints>{fixed}</constraints>
{PLANNER_SETTINGS}
</node>
<query>
<profile>node</profile>
<readonly>2</readonly>
<max_memory_usage>{}</max_memory_usage>
<max_memory_usage_for_user>{}</max_memory_usage_for_user>
<max_concurrent_queries_for_user>{QUERIES_MAX}</max_concurrent_queries_for_user>
</query>
</profiles>
<quotas><default/></quotas>
<users>
<default>
<password></password>
<networks><ip>127.0.0.1</ip></networks>
<profile>default</profile>
<grants><query>GRANT SYSTEM LISTEN ON *.*</query></grants>
</default>
<{USER}>
{writer}
<networks><ip>127.0.0.0/8</ip></networks>
<profile>node</profile>
<grants>
{write}{pool}
<query>GRANT {WRITER_GRANTS} ON {BACKUP_DATABASE}.*</query>
<query>GRANT SELECT ON system.*</query>
<query>GRANT KILL QUERY ON *.*</query>
<query>GRANT TABLE ENGINE ON MergeTree</query>
<query>GRANT TABLE ENGINE ON ReplacingMergeTree</query>
<query>GRANT SYSTEM MERGES, SYSTEM TTL MERGES, SYSTEM FLUSH LOGS ON *.*</query>
</grants>
</{USER}>
<{QUERY_USER}>
{reader}
<networks><ip>127.0.0.0/8</ip></networks>
<profile>query</profile>
<grants>{read}{remote}</grants>
</{QUERY_USER}>
</users>
</clickhouse>
",
        u8::from(limits.query_log),
        limits.query_threads,
        // A node's `query.memory` replaces it.
        limits.usable_memory_bytes() / 2,
        limits.readers_memory_bytes(),
    )
}

/// Lets the node's user verify a backup's files. The sandbox limits what else that could read.
fn backup_grant(backups: Option<&Backups>) -> &'static str {
    match backups {
        None => "",
        Some(Backups::Directory(_)) => "<query>GRANT READ ON FILE</query>",
        Some(Backups::Bucket { .. }) => "<query>GRANT READ ON S3</query>",
    }
}

/// Only hashes, because the engine can read the file, and so can its users.
fn authentication(passwords: &[String]) -> String {
    let methods = joined(passwords.iter().enumerate(), |(at, password)| {
        format!("<line{at}><password_sha256_hex>{}</password_sha256_hex></line{at}>", sha256_hex(password))
    });
    format!("<auth_methods>{methods}</auth_methods>")
}

fn sha256_hex(text: &str) -> String {
    hex(digest(&SHA256, text.as_bytes()).as_ref())
}

fn joined<T>(items: impl IntoIterator<Item = T>, text: impl Fn(T) -> String) -> String {
    items.into_iter().map(text).collect()
}

pub(super) fn hex(bytes: &[u8]) -> String {
    joined(bytes, |byte| format!("{byte:02x}"))
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_private_even_if_they_already_existed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("users.xml"), "old").unwrap();
        let config = Config::new("".into(), "".into(), dir.path().to_owned());
        let passwords = vec!["secret".to_owned()];
        write(&config, &Passwords { writer: passwords.clone(), reader: passwords }).unwrap();
        for name in ["config.xml", "users.xml", "data", "log"] {
            let mode = std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{name}");
        }
        let users = std::fs::read_to_string(dir.path().join("users.xml")).unwrap();
        assert!(users.contains("2bb80d537b1da3e38bd30361aa855686") && !users.contains("secret"), "{users}");
    }

    #[test]
    fn paths_cannot_change_the_configuration() {
        let text = server(Path::new("/a</log>&"), &Limits::default(), "");
        assert!(text.contains("<log>/a&lt;/log&gt;&amp;/log/engine.log</log>"));
    }
}
