//! Whether the store responds, what time it has, and whether it still has what this node wrote to it.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures::future::select_ok;
use metaflow_schema::{ddl::SERVER_STATE, tables::DICTIONARY};
use tokio::time::{Instant, timeout};

use super::{Error, PING_TIMEOUT, Store, topology::State};
use crate::runtime::remote_clock::RemoteClock;

/// What [`Store::ping`] has seen.
#[derive(Debug, Default)]
pub(super) struct Health {
    /// The start of the first of the pings that have failed in a row.
    down_since: Mutex<Option<Instant>>,
    clock: RemoteClock,
}

/// Changes when the store loses tag values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fingerprint {
    /// Assigned when the tables of a shard's first server are created.
    pub id: String,
    /// A hash of the names of the tag tables' damaged parts; 0 without any, and `None` if it is unknown.
    pub damage: Option<u64>,
}

impl Store {
    /// Whether a server of this node's shard responds. Updates [`Store::down_for`] and [`Store::clock`].
    pub async fn ping(&self) -> bool {
        let (started, health) = (Instant::now(), &self.shared.health);
        let pings = self.replicas().into_iter().map(|it| Box::pin(async move { it.seconds().await }));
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

    /// For how long every ping has failed; `None` if the last one succeeded.
    pub fn down_for(&self) -> Option<Duration> {
        let down_since = self.shared.health.down_since.lock().unwrap_or_else(PoisonError::into_inner);
        down_since.map(|since| since.elapsed())
    }

    /// ClickHouse's clock, according to the last ping that succeeded.
    pub fn clock(&self) -> &RemoteClock {
        &self.shared.health.clock
    }

    /// `None` if the tables do not exist.
    pub async fn fingerprint(&self) -> Result<Option<Fingerprint>, Error> {
        let first = |rows: Vec<Vec<String>>| rows.into_iter().flatten().next();
        let topology = self.topology();
        if topology.is_mirrored() {
            // Its servers repair each other's damage.
            let is_known = topology
                .members_of(&topology.own)
                .any(|(url, it)| it.is_reachable() && it.origin(url).is_some());
            let unknown = || Error::Unknown("no server with the shard's data responds".to_owned());
            return is_known
                .then(|| Some(Fingerprint { id: topology.origin.clone(), damage: Some(0) }))
                .ok_or_else(unknown);
        }
        let State { id, origin, .. } = match self.rows(&format!("SELECT * FROM {SERVER_STATE}")).await {
            Err(error) if error.is_missing_table() => return Ok(None),
            rows => State::parse("", rows?)?,
        };
        let id = origin.map_or(id, |origin| origin.id);
        let sql = format!(
            "SELECT groupBitXor(cityHash64(table, name)) FROM system.detached_parts \
             WHERE database = '{}' AND startsWith(name, 'broken')",
            DICTIONARY.database
        );
        // The user may lack the grant, which `doctor` reports.
        let damage = self.rows(&sql).await.ok().and_then(first).and_then(|hash| hash.parse().ok());
        Ok(Some(Fingerprint { id, damage }))
    }
}
