//! Writes the metadata of hosts, containers, pods and so on in `flow_tag.resources`.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use metaflow_query::distributed;
use metaflow_schema::{
    ddl::{self, RESOURCES, SHARED_NAMES},
    enums::Kind,
    epochs,
};
use tokio::time::Instant;

use super::{
    Error, INTERNAL_RESPONSE_BYTES_MAX, Store, client,
    gaps::Part,
    mirror, quoted,
    regions::{self, MissingShards, Shard},
    remote::distributed_settings,
    retention,
};
use crate::metadata::{
    overrides::{self, Overrides},
    resources::{DiscoveryInfo, Key, Resource},
};

/// The columns in the order of [`row`], with the version last.
const COLUMNS: &str =
    "kind, key, name, apart, detail, attributes, source, parents, places, since, until, version";

/// Milliseconds after which the resources of a provider that nobody queries are marked as ended.
const INACTIVE_PROVIDER_TTL_MS: u64 = 30 * 86_400_000;

/// Resources deleted per statement (limited to 256 KiB), and statements per run.
const DELETE_BATCH_SIZE: usize = 400;
const DELETE_STATEMENTS_MAX: usize = 1_000;

/// How long a query can miss a new name from another shard. Its rows take about as long to be stored.
const COPY_AGE_MAX: Duration = Duration::from_secs(6);

/// When the last successful copy of each other shard's resources began.
#[derive(Debug, Default)]
pub(super) struct Copies(Mutex<BTreeMap<Shard, Instant>>);

impl Copies {
    fn record(&self, shard: &Shard, started: Instant) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(shard.clone(), started);
    }

    /// The shards whose resources a query can read from this node's own shard instead.
    pub(super) fn current(&self, now: Instant) -> Vec<Shard> {
        let copies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let current = copies.iter().filter(|(_, started)| now < **started + COPY_AGE_MAX);
        current.map(|(shard, _)| shard.clone()).collect()
    }
}

/// Stores the resources' current metadata, replacing earlier versions. `version` must increase over time.
pub async fn put_resources(store: &Store, resources: &[Resource], version: u64) -> Result<(), Error> {
    if resources.is_empty() {
        return Ok(());
    }
    let rows: Vec<String> = resources.iter().map(|resource| row(resource, version)).collect();
    let sql = format!("INSERT INTO {RESOURCES} ({COLUMNS}) VALUES {}", rows.join(","));
    mirror::write_everywhere(store, Part::Resources, &sql).await
}

/// Records when resources ended, in Unix seconds.
pub async fn end_resources(store: &Store, ended: &[(Key, u32)], version: u64) -> Result<(), Error> {
    let mut at: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for ((kind, key), second) in ended {
        at.entry(*second).or_default().push(format!("({},{})", *kind as u8, quoted(key)));
    }
    for (second, keys) in at {
        let kept = COLUMNS.trim_end_matches(", until, version");
        let sql = format!(
            "INSERT INTO {RESOURCES} ({COLUMNS}) SELECT {kept}, toDateTime({second}), {version} \
             FROM {RESOURCES} FINAL WHERE (kind, key) IN ({})",
            keys.join(",")
        );
        mirror::write_everywhere(store, Part::Resources, &sql).await?;
    }
    Ok(())
}

/// Gives the stored hosts with these names or machine IDs their tags in `all`. Their agents may have
/// stopped, so that no node reports them again. Hosts that have those tags are left alone.
pub async fn retag_hosts(store: &Store, hosts: &[&str], all: &Overrides, version: u64) -> Result<(), Error> {
    let stored = format!("FROM {RESOURCES} FINAL WHERE kind = {}", Kind::Host as u8);
    let is_tag = format!("startsWith(k, {})", quoted(overrides::PREFIX));
    let mut by_tags: BTreeMap<BTreeMap<String, String>, Vec<String>> = BTreeMap::new();
    for hosts in hosts.chunks(DELETE_BATCH_SIZE) {
        let hosts: Vec<String> = hosts.iter().map(|host| quoted(host)).collect();
        let sql = format!(
            "SELECT key, name {stored} AND hasAny([name, key, attributes['id']], [{}])",
            hosts.join(",")
        );
        for (key, name) in store.select::<(String, String)>(&sql).await? {
            let tags = overrides::attributes(all, &name, &key).into_iter().collect();
            by_tags.entry(tags).or_default().push(quoted(&key));
        }
    }
    for (tags, keys) in by_tags {
        let tags: Vec<String> =
            tags.iter().map(|(name, value)| format!("{},{}", quoted(name), quoted(value))).collect();
        let tags = format!("CAST(map({}), 'Map(String, String)')", tags.join(","));
        let attributes = "CAST(attributes, 'Map(String, String)')";
        let retagged = format!("mapSort(mapConcat(mapFilter((k, v) -> NOT {is_tag}, {attributes}), {tags}))");
        let columns = COLUMNS.replace("attributes", &retagged);
        for keys in keys.chunks(DELETE_BATCH_SIZE) {
            let sql = format!(
                "INSERT INTO {RESOURCES} ({COLUMNS}) SELECT {}, greatest(version + 1, {version}) \
                 {stored} AND key IN ({}) AND mapSort({attributes}) != {retagged}",
                columns.trim_end_matches(", version"),
                keys.join(",")
            );
            mirror::write_everywhere(store, Part::Resources, &sql).await?;
        }
    }
    Ok(())
}

/// Marks these providers as active by rewriting one row of each, and ends the resources of providers that
/// have had no new row for a month. `version` is the current time in milliseconds.
pub async fn mark_providers_active(store: &Store, sources: &[String], version: u64) -> Result<(), Error> {
    let kept = COLUMNS.trim_end_matches(", until, version");
    let there = format!("FROM {RESOURCES} FINAL WHERE until = 0");
    if !sources.is_empty() {
        let sources: Vec<String> = sources.iter().map(|source| quoted(source)).collect();
        let sql = format!(
            "INSERT INTO {RESOURCES} ({COLUMNS}) SELECT {kept}, until, {version} {there} \
             AND source IN ({}) ORDER BY since LIMIT 1 BY source",
            sources.join(",")
        );
        mirror::write_everywhere(store, Part::Resources, &sql).await?;
    }
    let sql = format!(
        "INSERT INTO {RESOURCES} ({COLUMNS}) SELECT {kept}, toDateTime({}), {version} {there} \
         AND source != '' AND source NOT IN (SELECT source FROM {RESOURCES} WHERE version > {})",
        version / 1_000,
        version.saturating_sub(INACTIVE_PROVIDER_TTL_MS)
    );
    mirror::write_everywhere(store, Part::Resources, &sql).await
}

/// Copies the resources from version `since` on that another shard of this region has and this one lacks.
/// Returns their lowest version, if there were any.
pub async fn copy_resources(store: &Store, from: &Shard, since: u64) -> Result<Option<u64>, Error> {
    let started = Instant::now();
    let lowest = copy_lacking_resources(store, from, since).await?;
    store.shared.resource_copies.record(from, started);
    Ok(lowest)
}

async fn copy_lacking_resources(store: &Store, from: &Shard, since: u64) -> Result<Option<u64>, Error> {
    let topology = store.topology();
    let Some(url) = topology.choose(from).filter(|url| topology.is_reachable(url)) else {
        return Err(Error::Unknown(format!("shard {from} is unreachable")));
    };
    let (theirs, identity) =
        (distributed(RESOURCES, &topology.remote([url])), "cityHash64(kind, key, version)");
    let lacking = format!(
        "FROM {theirs} WHERE version >= {since} AND {identity} GLOBAL NOT IN \
         (SELECT {identity} FROM {RESOURCES} WHERE version >= {since})"
    );
    let sql = format!("SELECT version {lacking} ORDER BY version LIMIT 1");
    let Some(lowest) = store.select::<u64>(&sql).await?.pop() else { return Ok(None) };
    let mut settings = distributed_settings();
    settings.push(("async_insert", "0".to_owned()));
    let sql = format!("INSERT INTO {RESOURCES} ({COLUMNS}) SELECT {COLUMNS} {lacking}");
    let (sql, settings) = (&sql, &settings);
    mirror::mirrored(
        store,
        Part::Resources.into(),
        |server| async move { server.execute(sql, settings).await },
    )
    .await?;
    Ok(Some(lowest))
}

/// Records which names are shared by several resources of any region, for those stored with this version
/// or later. Returns whether all shards were searched.
pub async fn update_shared_names(store: &Store, version: u64) -> Result<bool, Error> {
    // Reading comes first, so that a failure of another region is never taken for that of a mirror.
    let sql = format!("{} FORMAT Values", ddl::shared_names(version));
    let settings = [
        ("wait_end_of_query", "1".to_owned()),
        ("max_execution_time", client::QUERY_TIMEOUT.as_secs().to_string()),
    ];
    let missing = MissingShards::default();
    let body = store.query_shards(&sql, &settings, &missing);
    let rows = client::concat(body, INTERNAL_RESPONSE_BYTES_MAX).await?;
    if !rows.trim_ascii().is_empty() {
        let insert = format!("INSERT INTO {SHARED_NAMES} VALUES {}", String::from_utf8_lossy(&rows));
        mirror::write_everywhere(store, Part::Resources, &insert).await?;
    }
    Ok(missing.names().is_empty())
}

/// Which of these IDs are no longer in the dictionary table of any shard of this region.
pub async fn dropped_ids(store: &Store, ids: &[(Kind, u32)]) -> Result<Vec<(Kind, u32)>, Error> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let pairs: Vec<String> = ids.iter().map(|(kind, id)| format!("({},{id})", *kind as u8)).collect();
    let sql = format!(
        "SELECT kind, toUInt32(id) FROM flow_tag.dictionary WHERE (kind, id) IN ({})",
        pairs.join(",")
    );
    let sql = regions::across_whole_region(store, &sql)?;
    let there: HashSet<(u8, u32)> = store.select::<(u8, u32)>(&sql).await?.into_iter().collect();
    let is_gone = |(kind, id): &&(Kind, u32)| !there.contains(&(*kind as u8, *id));
    Ok(ids.iter().filter(is_gone).copied().collect())
}

/// Deletes unreferenced dictionary entries, their resource metadata older than `version`, and discovered
/// resources that ended long ago. `epoch` is the current epoch.
pub async fn delete_expired(store: &Store, epoch: u32, version: u64) -> Result<(), Error> {
    let row_days = retention::row_days_max(store).await?;
    let (dictionary, over) = ("flow_tag.dictionary", epochs::expired_condition(epoch, row_days));
    let count: u64 = store.select_one(&format!("SELECT count() FROM {dictionary} WHERE {over}")).await?;
    if count > 0 {
        delete(store, dictionary, &over).await?;
    }
    let passing = epochs::collectable_kinds();
    let dictionary = regions::across_whole_region(store, dictionary)?;
    let ended = format!(
        "SELECT kind, hex(key) FROM {RESOURCES} FINAL WHERE kind IN ({passing}) AND version < {version} \
         AND (kind, key) NOT IN (SELECT kind, name FROM {dictionary} WHERE kind IN ({passing})) \
         OR until > 0 AND until < now() - INTERVAL {} DAY LIMIT {DELETE_BATCH_SIZE}",
        epochs::deleted_days(row_days)
    );
    for _ in 0..DELETE_STATEMENTS_MAX {
        let keys: Vec<(u8, String)> = store.select(&ended).await?;
        if keys.is_empty() {
            break;
        }
        let keys: Vec<String> = keys.iter().map(|(kind, key)| format!("({kind},unhex('{key}'))")).collect();
        delete(store, RESOURCES, &format!("(kind, key) IN ({})", keys.join(","))).await?;
    }
    Ok(())
}

/// Deletes rows from a tag table and waits for the mutation to finish.
async fn delete(store: &Store, table: &str, condition: &str) -> Result<(), Error> {
    let settings = [("mutations_sync", "1".to_owned())];
    let sql = format!("ALTER TABLE {table} DELETE WHERE {condition}");
    for replica in store.replicas() {
        replica.execute(&sql, &settings).await?;
    }
    Ok(())
}

fn row(resource: &Resource, version: u64) -> String {
    let Resource { kind, key, name, disambiguator, detail, attributes, discovery } = resource;
    let DiscoveryInfo { source, parents, addresses, since, until } = discovery;
    let [key, name, disambiguator, detail, source] =
        [key, name, disambiguator, detail, source].map(|text| quoted(text));
    let attributes: Vec<String> =
        attributes.iter().map(|(name, value)| format!("{}:{}", quoted(name), quoted(value))).collect();
    let parents: Vec<String> =
        parents.iter().map(|(kind, key)| format!("{}:{}", *kind as u8, quoted(key))).collect();
    let addresses: Vec<String> = addresses.iter().map(|matcher| format!("'{matcher}'")).collect();
    format!(
        "({},{key},{name},{disambiguator},{detail},{{{}}},{source},{{{}}},[{}],{since},{until},{version})",
        *kind as u8,
        attributes.join(","),
        parents.join(","),
        addresses.join(",")
    )
}
