//! Checks of the store and its tables, and of the node's internal state.

use std::collections::{BTreeSet, HashMap};

use metaflow_actors::store::{Store, embedded};
use metaflow_schema::{TABLES, ddl};

use super::{Check, rules};
use crate::{
    config,
    inspect::{STORE_WITHIN, ask_store},
    node::Parts,
    store::{NO_SANDBOX, NO_SANDBOX_ADVICE},
};

/// Whether the store answers, and whether its tables can store each batch exactly once.
pub(super) async fn store(parts: &Parts) -> Vec<Check> {
    let mut checks = Vec::new();
    let advice = match &parts.config().store {
        config::Store::Embedded { library } => {
            checks.push(engine(library.as_deref()));
            checks.push(sandbox());
            "the engine restarts automatically; if it does not, read its log below data_dir/store"
        }
        config::Store::Server { .. } => {
            "check that the servers of store.urls are running and can be reached from this machine"
        }
    };
    let running = match parts.started() {
        Ok(running) => running,
        Err(stage) => {
            checks.push(Check::fail("store", stage, "wait, or look at the log of the node"));
            return checks;
        }
    };
    match ask_store(&running.store, "SELECT version()").await {
        Ok(rows) => {
            let version = rows.first().and_then(|row| row.first()).map_or("?", String::as_str);
            checks.push(Check::ok("store", format!("ClickHouse {version} answers")));
        }
        Err(error) => {
            checks.push(Check::fail("store", format!("it does not answer: {error}"), advice));
            return checks;
        }
    }
    let cluster = match &parts.config().store {
        config::Store::Server { cluster, .. } => cluster.as_deref(),
        config::Store::Embedded { .. } => None,
    };
    let databases: BTreeSet<String> = TABLES.iter().map(|table| format!("'{}'", table.database)).collect();
    let databases = databases.into_iter().collect::<Vec<_>>().join(", ");
    let sql =
        format!("SELECT database, name, engine_full FROM system.tables WHERE database IN ({databases})");
    match ask_store(&running.store, &sql).await {
        Ok(rows) => {
            let engines: HashMap<(&str, &str), &str> = rows
                .iter()
                .filter_map(|row| match row.as_slice() {
                    [database, name, engine] => Some(((database.as_str(), name.as_str()), engine.as_str())),
                    _ => None,
                })
                .collect();
            let judged = TABLES.iter().map(|table| {
                let name = ddl::stored_in(table, cluster);
                rules::table(table, engines.get(&(table.database, name.as_str())).copied())
            });
            checks.extend(rules::tables(judged.collect()));
        }
        Err(error) => {
            let found = format!("the store does not show its tables: {error}");
            checks.push(Check::fail("table", found, "give store.user the right to read system.tables"));
        }
    }
    checks.extend(broken_parts(&running.store).await);
    checks
}

async fn broken_parts(store: &Store) -> Vec<Check> {
    const NAME: &str = "store parts";
    let unknown = |reason: String| {
        let advice = "give store.user the right to read system.detached_parts";
        vec![Check::warn(NAME, format!("failed to check for damaged parts: {reason}"), advice)]
    };
    match tokio::time::timeout(STORE_WITHIN, store.broken_parts()).await {
        Ok(Ok(tables)) if tables.is_empty() => vec![Check::ok(NAME, "no damaged parts were found")],
        Ok(Ok(tables)) => {
            tables.into_iter().map(|table| Check::fail(NAME, table.loss, table.advice)).collect()
        }
        Ok(Err(error)) => unknown(error.to_string()),
        Err(timeout) => unknown(timeout.to_string()),
    }
}

fn sandbox() -> Check {
    if crate::engine::sandbox::is_supported() {
        return Check::ok("engine sandbox", "Landlock confines the engine to its own files");
    }
    Check::warn("engine sandbox", NO_SANDBOX, NO_SANDBOX_ADVICE)
}

fn engine(library: Option<&std::path::Path>) -> Check {
    match embedded::find_library(library) {
        Ok(path) => Check::ok("engine", format!("{}", path.display())),
        Err(error) => Check::fail(
            "engine",
            format!("it is running, but could not start again: {error}"),
            "put libchdb.so back, next to the program or at the path in store.library",
        ),
    }
}

/// Checks the state that the node's own parts report.
pub(super) fn state(parts: &Parts) -> Vec<Check> {
    let Ok(running) = parts.started() else { return vec![] };
    let wal = running.ingester.wal();
    let mut checks = vec![match () {
        () if wal.is_failing() => Check::fail(
            "write-ahead log",
            "it cannot be written: the node accepts nothing from agents",
            "free space on the disk of data_dir; the node then continues by itself",
        ),
        () if wal.is_disk_nearly_full() => Check::fail(
            "write-ahead log",
            "the disk is nearly full: the node accepts nothing from agents",
            "free space on the disk of data_dir, or lower wal.keep_free; the node then continues by itself",
        ),
        () if wal.room() == 0 => Check::warn(
            "write-ahead log",
            "it is full: agents keep their rows until the store has caught up",
            "find out why the store is slow (metaflow ctl wal status), or raise wal.size_max",
        ),
        () => Check::ok("write-ahead log", "it can be written and has free space"),
    }];
    if running.dictionary.conflicts() > 0 {
        checks.push(Check::fail(
            "dictionary",
            format!(
                "{} entries of other nodes contradict those of this node",
                running.dictionary.conflicts()
            ),
            "two nodes had the same node_id: give each its own, and run metaflow ctl dict verify",
        ));
    }
    for stats in running.dictionary.stats() {
        if stats.used_share() >= 0.5 {
            checks.push(Check::warn(
                "dictionary",
                format!(
                    "{:.0} % of the ids of {} are used up",
                    stats.used_share() * 100.0,
                    stats.kind.name()
                ),
                "plan a new node_id for this node: existing names stay valid, and new ones get ids from a \
                 fresh range",
            ));
        }
    }
    checks
}
