//! Checks on ClickHouse, its tables and the node's internal state.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use metaflow_actors::ingester::Ingester;
use metaflow_actors::metadata::dictionary::Dictionary;
use metaflow_actors::store::{Error, Store, damage, probes, regions::Topology};
use metaflow_api::losses::{Loss, LossKind};
use metaflow_api::stores::{StoreServer, StoreState};
use metaflow_engine::supervisor;
use metaflow_schema::TABLES;

use super::{Check, NO_SANDBOX, NO_SANDBOX_ADVICE, rules};
use crate::cluster::membership::View;
use crate::cluster::stores::{self, members};
use crate::config;
use crate::inspect::{Pipeline, query_store, status::excessive_lag, with_store_timeout};

/// Checks that ClickHouse responds and that its tables can store each batch exactly once.
pub(super) async fn store(
    config: &config::Store,
    has_sandbox: bool,
    store: Result<&Store, String>,
) -> Vec<Check> {
    let mut checks = Vec::new();
    let advice = match config {
        config::Store::Embedded { library, .. } => {
            checks.push(engine(library.as_deref()));
            checks.push(sandbox(has_sandbox));
            "embedded ClickHouse restarts automatically; if it does not, read its log under data_dir/store"
        }
        config::Store::Server { .. } => {
            "check that the servers in store.urls are running, reachable from this machine and not overloaded"
        }
    };
    let store = match store {
        Ok(store) => store,
        Err(stage) => {
            checks.push(Check::fail("store", stage, "wait, or check the node's log output"));
            return checks;
        }
    };
    match query_store(store, "SELECT version()").await {
        Ok(rows) => {
            let version = rows.first().and_then(|row| row.first()).map_or("?", String::as_str);
            checks.push(Check::ok("store", format!("ClickHouse {version} is responding")));
        }
        Err(error) => {
            checks.push(Check::fail("store", format!("ClickHouse is not responding: {error}"), advice));
            return checks;
        }
    }
    let databases: BTreeSet<String> = TABLES.iter().map(|table| format!("'{}'", table.database)).collect();
    let databases = databases.into_iter().collect::<Vec<_>>().join(", ");
    let sql =
        format!("SELECT database, name, engine_full FROM system.tables WHERE database IN ({databases})");
    match with_store_timeout(store.rows(&sql)).await {
        Ok(rows) => {
            let engines: HashMap<(&str, &str), &str> = rows
                .iter()
                .filter_map(|row| match row.as_slice() {
                    [database, name, engine] => Some(((database.as_str(), name.as_str()), engine.as_str())),
                    _ => None,
                })
                .collect();
            let results =
                TABLES.iter().map(|it| rules::table(it, engines.get(&(it.database, it.name)).copied()));
            checks.extend(rules::tables(results.collect()));
        }
        Err(error) => {
            let found = format!("failed to list the tables in ClickHouse: {error}");
            checks.push(Check::fail("table", found, rules::system_table_advice("tables", &error)));
        }
    }
    checks.extend(servers(store).await);
    for replica in store.replicas() {
        checks.extend(broken_parts(&replica).await);
    }
    checks.dedup();
    checks
}

/// Checks that this node's queries see the rows of all nodes.
pub(super) fn shards(view: &View, topology: &Topology) -> Vec<Check> {
    const NAME: &str = "shards";
    let gaps = stores::gaps(view, topology);
    let others: Vec<_> = topology.shards().iter().skip(1).map(ToString::to_string).collect();
    if gaps.is_empty() && !others.is_empty() {
        let found = format!("this node writes to {}, and also reads {}", topology.own, others.join(", "));
        return vec![Check::ok(NAME, found)];
    }
    let name = if topology.is_reader_rejected { "query user" } else { NAME };
    gaps.into_iter().map(|gap| Check::fail(name, gap.problem, gap.advice)).collect()
}

/// Checks that every server of this node's shard has all rows, and room for more.
async fn servers(store: &Store) -> Vec<Check> {
    let (mut servers, own) = (members::list(store).await, store.topology().own.to_string());
    servers.retain(|server| server.shard == own);
    let mut checks = Vec::new();
    for server in &servers {
        if servers.len() > 1 || members::is_filling(server) {
            let is_cut_off = server.state == StoreState::Unreachable
                && probes::is_reached_by_mirror(store, &server.url).await;
            checks.push(judge_server(server, is_cut_off));
        }
    }
    checks
}

/// `is_cut_off` means that only this node cannot use the server.
fn judge_server(server: &StoreServer, is_cut_off: bool) -> Check {
    const NAME: &str = "store servers";
    const MORE_SPACE: &str = "add space to its disk, or shorten the retention";
    let StoreServer { url, state, lag_seconds, repair, problem, disk_free_bytes, .. } = server;
    let details = [
        lag_seconds.map(|seconds| format!(" by {seconds} s")),
        repair.map(|it| format!(", {} of {} steps repaired", it.done, it.total)),
        disk_free_bytes.map(|bytes| format!(", {} MiB free", bytes >> 20)),
        problem.as_ref().map(|problem| format!(": {problem}")),
    ];
    let found = format!("{url} is {}{}", state.name(), String::from_iter(details.into_iter().flatten()));
    match state {
        _ if members::is_full(server) => Check::fail(NAME, found, MORE_SPACE),
        StoreState::Unreachable if is_cut_off => Check::fail(
            NAME,
            found,
            "it responds to its mirror: correct that problem, or this node's link to it",
        ),
        StoreState::Unreachable => {
            Check::fail(NAME, found, "bring it back, or replace it: metaflow ctl store replace")
        }
        _ if problem.is_some() => {
            Check::fail(NAME, found, "remove that cause; the repair is retried until then")
        }
        _ if members::is_filling(server) => {
            Check::warn(NAME, format!("{found}: its disk is almost full"), MORE_SPACE)
        }
        StoreState::Complete => Check::ok(NAME, found),
        StoreState::Behind | StoreState::Empty => Check::warn(
            NAME,
            found,
            "wait: it is repaired from a complete server, and is not read until then",
        ),
    }
}

/// Reports a loss that no operator has acknowledged.
pub(super) fn loss(Loss { id, kind, description, .. }: Loss) -> Check {
    const NAME: &str = "lost data";
    let accept = format!("accept the loss with metaflow ctl loss acknowledge {id}");
    match kind {
        LossKind::Store => Check::fail(
            NAME,
            description,
            format!("restore a backup if there is one and you have not yet, and {accept}"),
        ),
        LossKind::Shard | LossKind::Wal => Check::warn(NAME, description, accept),
    }
}

async fn broken_parts(store: &Store) -> Vec<Check> {
    const NAME: &str = "store parts";
    let unknown = |error: Error| {
        let advice = rules::system_table_advice("detached_parts", &error);
        vec![Check::warn(NAME, format!("failed to check for damaged parts: {error}"), advice)]
    };
    match with_store_timeout(damage::broken_parts(store)).await {
        Ok(tables) if tables.is_empty() => vec![Check::ok(NAME, "no damaged parts were found")],
        Ok(tables) => tables.into_iter().map(|table| Check::fail(NAME, table.loss, table.advice)).collect(),
        Err(error) => unknown(error),
    }
}

fn sandbox(is_supported: bool) -> Check {
    if is_supported {
        return Check::ok("engine sandbox", "Landlock confines the engine to its own files");
    }
    Check::warn("engine sandbox", NO_SANDBOX, NO_SANDBOX_ADVICE)
}

fn engine(library: Option<&std::path::Path>) -> Check {
    match supervisor::find_library(library) {
        Ok(path) => Check::ok("engine", format!("{}", path.display())),
        Err(error) => Check::fail(
            "engine",
            format!("running, but would fail to restart: {error}"),
            "restore libchdb.so next to the program or at the path in store.library",
        ),
    }
}

pub(super) async fn lag(pipeline: &Pipeline, lag_max: Duration) -> Check {
    const NAME: &str = "ingestion lag";
    let advice = "check the load and log of ClickHouse, and this node's log for failed inserts; the rows are \
         safe in the WAL (metaflow ctl wal status), but queries do not see them yet";
    match excessive_lag(pipeline, lag_max).await {
        Some(found) => Check::fail(NAME, found, advice),
        None => Check::ok(NAME, format!("no batch has waited over {} s for the store", lag_max.as_secs())),
    }
}

/// Checks the state reported by the node's components.
pub(super) fn state(ingester: &Ingester, dictionary: &Dictionary) -> Vec<Check> {
    let wal = ingester.wal();
    let mut checks = vec![match () {
        () if wal.is_failing() => Check::fail(
            "write-ahead log",
            "writes are failing: the node accepts no data from agents",
            "free space on the disk of data_dir; the node then resumes automatically",
        ),
        () if wal.is_disk_nearly_full() => Check::fail(
            "write-ahead log",
            "the disk is nearly full: the node accepts no data from agents",
            "free space on the disk of data_dir, or lower wal.keep_free; the node then resumes automatically",
        ),
        () if wal.available_bytes() == 0 => Check::warn(
            "write-ahead log",
            "full: agents buffer their rows until ClickHouse catches up",
            "find out why ClickHouse is slow (metaflow ctl wal status), or raise wal.size_max",
        ),
        () => Check::ok("write-ahead log", "writable and has free space"),
    }];
    if dictionary.conflicts() > 0 {
        checks.push(Check::fail(
            "dictionary",
            format!("{} entries from other nodes conflict with this node's", dictionary.conflicts()),
            "two nodes had the same node_id: give each a unique one, and run metaflow ctl dict verify",
        ));
    }
    for stats in dictionary.stats() {
        if stats.used_fraction() >= 0.5 {
            checks.push(Check::warn(
                "dictionary",
                format!("{:.0} % of the {} IDs are used", stats.used_fraction() * 100.0, stats.kind.name()),
                "plan a new node_id for this node: existing tag values stay valid, and new ones get IDs from \
                 a fresh range",
            ));
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use metaflow_api::{inspect::Health, stores::StoreRole};

    use super::*;

    #[test]
    fn a_server_is_judged_by_what_keeps_it_from_working() {
        let check = |state, free_mib: u64, is_cut_off, expected: (Health, &str)| {
            let server = StoreServer {
                url: String::new(),
                shard: String::new(),
                role: StoreRole::Active,
                state,
                lag_seconds: None,
                disk_free_bytes: Some(free_mib << 20),
                disk_total_bytes: Some(1_500 << 20),
                repair: None,
                problem: None,
            };
            let check = judge_server(&server, is_cut_off);
            assert!(check.health == expected.0 && format!("{check:?}").contains(expected.1), "{check:?}");
        };
        check(StoreState::Complete, 900, false, (Health::Ok, "900 MiB free"));
        check(StoreState::Complete, 73, false, (Health::Warn, "almost full"));
        check(StoreState::Behind, 900, false, (Health::Warn, "wait"));
        check(StoreState::Behind, 0, false, (Health::Fail, "add space"));
        check(StoreState::Unreachable, 900, false, (Health::Fail, "bring it back"));
        check(StoreState::Unreachable, 900, true, (Health::Fail, "this node's link"));
    }
}
