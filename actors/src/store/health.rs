//! Whether the store responds, what time it has, and whether it still has what this node wrote to it.

use std::{
    ops::Range,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::future::select_ok;
use metaflow_counting::sql::table_name;
use metaflow_engine::regions::Shard;
use metaflow_schema::{
    TABLES, Table,
    ddl::{self, ID_RANGES},
    tables::{DICTIONARY, SERIES},
};
use tokio::time::{Instant, timeout};

use super::{
    Error, PING_TIMEOUT, Store, checkpoints, remote,
    topology::{LostRange, State},
};
use crate::runtime::remote_clock::RemoteClock;

/// What [`Store::ping`] has seen.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The start of the first of the pings that have failed in a row.
    down_since: Mutex<Option<Instant>>,
    pub(super) clock: RemoteClock,
}

impl Health {
    pub(super) fn down_for(&self) -> Option<Duration> {
        self.down_since.lock().unwrap_or_else(PoisonError::into_inner).map(|since| since.elapsed())
    }
}

/// Changes when the store loses rows or tag values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprint {
    /// Assigned when the tables of a shard's first server are created, and after each loss.
    pub id: String,
    /// What was lost before that, unless the store began empty.
    pub loss: Option<LostRange>,
    /// A hash of the names of the tag tables' damaged parts; 0 without any, and `None` if it is unknown.
    pub damage: Option<u64>,
}

/// See [`Store::ping`].
pub(super) async fn ping(store: &Store) -> bool {
    let (started, health) = (Instant::now(), &store.shared.health);
    let pings = store.replicas().into_iter().map(|it| Box::pin(async move { it.seconds().await }));
    let seconds = timeout(PING_TIMEOUT, select_ok(pings)).await.ok().and_then(Result::ok).map(|it| it.0);
    let mut down_since = health.down_since.lock().unwrap_or_else(PoisonError::into_inner);
    match seconds {
        Some(seconds) => {
            health.clock.set(seconds);
            *down_since = None;
        }
        None => *down_since = down_since.or(Some(started)),
    }
    seconds.is_some()
}

/// `None` if the tables do not exist.
pub async fn fingerprint(store: &Store) -> Result<Option<Fingerprint>, Error> {
    let topology = store.topology();
    if topology.is_mirrored() {
        // Its servers repair each other's damage.
        let known = topology
            .members_of(&topology.own)
            .find(|(url, it)| it.is_reachable() && it.origin(url) == Some(topology.origin.as_str()));
        let origin = known.and_then(|(_, it)| it.state.as_ref()?.origin.clone());
        let unknown = || Error::Unknown("no server with the shard's data responds".to_owned());
        return origin
            .map(|it| Some(Fingerprint { id: it.id, loss: it.loss, damage: Some(0) }))
            .ok_or_else(unknown);
    }
    let State { id, origin, history, .. } =
        match checkpoints::read_state(store, &store.server().unwrap_or_default(), false).await {
            Err(error) if error.is_missing_table() => return Ok(None),
            state => state?,
        };
    let (id, loss) = origin.map_or((id, history.loss), |origin| (origin.id, origin.loss));
    let sql = format!(
        "SELECT groupBitXor(cityHash64(table, name)) FROM system.detached_parts \
         WHERE database = '{}' AND startsWith(name, 'broken')",
        DICTIONARY.database
    );
    // The user may lack the grant, which `doctor` reports.
    let damage = store.select_one(&sql).await.ok();
    Ok(Some(Fingerprint { id, loss, damage }))
}

/// Where ClickHouse replicates, the number of parts that it has given up because no replica has them. Keeper
/// holds that count, so it is the same on all replicas.
pub async fn lost_parts(store: &Store) -> Result<u64, Error> {
    let databases = ddl::databases().join("', '");
    let sql = format!("SELECT sum(lost_part_count) FROM system.replicas WHERE database IN ('{databases}')");
    store.select_one(&sql).await
}

/// The Unix second at which a node first used this shard's tables, which is now if none has.
pub async fn first_use(store: &Store) -> Result<u32, Error> {
    let sql = format!("SELECT toUInt32(if(count() > 0, min(time), now())) FROM {ID_RANGES}");
    store.select_one(&sql).await
}

/// The Unix seconds of a shard's raw rows, which are empty without any. Fails unless a complete server
/// responds.
pub async fn stored_seconds(store: &Store, shard: &Shard) -> Result<Range<u32>, Error> {
    let topology = store.topology();
    let url = topology.choose(shard).filter(|url| topology.is_reachable(url) && topology.is_complete(url));
    let url =
        url.ok_or_else(|| Error::Unfinished(format!("no complete server of shard {shard} responds")))?;
    // Series outlive their samples.
    let is_raw = |table: &&&Table| table.number != 0 && table.ttl_days.is_some() && table.name != SERIES.name;
    let ranges = TABLES.iter().filter(is_raw).map(|table| {
        format!(
            "SELECT toUInt32(min(time)), toUInt32(toUInt32(max(time)) + {}) FROM {} HAVING count() > 0",
            table.interval.unwrap_or(1),
            table_name(table)
        )
    });
    let mut all: Option<Range<u32>> = None;
    for (start, end) in
        remote::rows_on::<(u32, u32)>(store, url, &Vec::from_iter(ranges).join(" UNION ALL ")).await?
    {
        all = Some(all.map_or(start..end, |it| it.start.min(start)..it.end.max(end)));
    }
    Ok(all.unwrap_or(0..0))
}
