//! How far the rollups of all reachable regions can be trusted.
//!
//! Each region adds up its own rows, by sides that it chooses from the rows of all regions. Two regions that
//! saw different rows, as during a partition, may both have counted a request. Until they have computed such
//! a minute again, queries read raw rows from it on. They do the same for a minute that was computed without
//! a shard that they reach.

use metaflow_query::rollup::{Progress, table_name};
use metaflow_schema::tables::rollup::{MANIFEST, PROGRESS};
use tokio::time::timeout;

use super::{
    Error, HOUR, MINUTE, MissingShards, PARTIAL_AGE_SECONDS_MAX, Part, RANDOM_BITS, RECENCY, Store, number,
    row, view::TIMEOUT,
};

/// The fields of the latest row.
pub(super) const LATEST: &str = "argMax(minutes_until, version), argMax(hours_until, version), \
     argMax(stale_from, version), argMax(stale_until, version)";
/// Regions notice each other's late rows well within this time. Later differences come from their retention.
const CATCH_UP_SECONDS: u32 = 900;

impl Store {
    /// The last known progress, without a request.
    pub fn known_rollup_progress(&self) -> Option<Progress> {
        self.known_view().rollups
    }

    /// How far the rollups reach, or `None` if the job has never run in one of the regions. If the store does
    /// not respond, this is the last known value.
    pub async fn rollup_progress(&self) -> Option<Progress> {
        match timeout(TIMEOUT, self.read_progress()).await {
            Ok(Ok(progress)) => progress.map(|read| Progress { late_since: self.late_since(), ..read }),
            // Regions that have just met again may disagree.
            _ => self.known_rollup_progress().filter(|_| !self.is_distributed()),
        }
    }

    pub(super) async fn record_progress(&self, version: u64, progress: &Progress) -> Result<(), Error> {
        let Progress { minutes_until, hours_until, stale: (from, until), .. } = *progress;
        let line = &format!("0\t{version}\t{minutes_until}\t{hours_until}\t{from}\t{until}\n");
        let insert = |server: Self| async move { server.insert_lines(&PROGRESS, line.clone()).await };
        self.mirrored(Part::Rollups.into(), insert).await
    }

    pub(super) async fn read_progress(&self) -> Result<Option<Progress>, Error> {
        let (missing, by_region) =
            (MissingShards::default(), if self.is_distributed() { "shardNum()" } else { "id" });
        let sql = format!("SELECT {LATEST} FROM {} GROUP BY {by_region}", table_name(&PROGRESS));
        let rows = self.rows_of_shards(&sql, &missing).await?;
        let (shards, missing) = (self.topology().shards(), missing.names());
        let with_rollups = shards.iter().filter(|it| it.is_first() && !missing.contains(&it.to_string()));
        // Without any, the raw rows of the other shards are all there is to read.
        let regions = with_rollups.count().max(1);
        if rows.len() < regions {
            return Ok(None);
        }
        let all = rows.into_iter().map(|cells| parse(&row(cells)?)).collect::<Result<Vec<_>, _>>()?;
        let least = |of: fn(&Progress) -> u32| all.iter().map(of).min().unwrap_or(0);
        let mut minutes_until = least(|it| it.minutes_until);
        if missing.len() + 1 < shards.len() {
            let first = self.first_disagreement(regions, missing.len()).await?;
            minutes_until = first.map_or(minutes_until, |it| it.min(minutes_until));
        }
        Ok(Some(Progress {
            minutes_until,
            hours_until: least(|it| it.hours_until).min(minutes_until / HOUR * HOUR),
            stale: hull(all.iter().map(|it| it.stale)),
            late_since: None,
        }))
    }

    /// The first minute that will be computed again, because the regions saw different rows or more than
    /// `missing` shards did not respond.
    async fn first_disagreement(&self, regions: usize, missing: usize) -> Result<Option<u32>, Error> {
        let manifest = format!("FROM {} WHERE width = {MINUTE}", table_name(&MANIFEST));
        let is_recent = format!(
            "bitShiftRight(generation, {RANDOM_BITS}) > (toUInt64(now()) - {CATCH_UP_SECONDS}) * 1000"
        );
        let is_partial =
            format!("(missing_regions > {missing} AND time > now() - {PARTIAL_AGE_SECONDS_MAX})");
        let sql = format!(
            "SELECT toUInt32(time) FROM (SELECT time, argMax(inputs, generation) AS latest, \
             argMax({is_partial}, {RECENCY}) AS is_partial, max({is_recent}) AS is_recent {manifest} \
             AND time IN (SELECT time {manifest} AND \
             ({is_recent} OR {is_partial})) GROUP BY time, shardNum()) GROUP BY time \
             HAVING max(is_partial) OR max(is_recent) AND (uniqExact(latest) > 1 OR count() < {regions}) \
             ORDER BY time LIMIT 1"
        );
        let rows = self.rows_of_shards(&sql, &MissingShards::default()).await?;
        rows.into_iter().next().map(|cells| row(cells).and_then(|[minute]| number(&minute))).transpose()
    }
}

/// The shortest range that contains these. Two zeros are an empty one.
fn hull(ranges: impl IntoIterator<Item = (u32, u32)>) -> (u32, u32) {
    let ranges = ranges.into_iter().filter(|it| *it != (0, 0));
    ranges.reduce(|one, other| (one.0.min(other.0), one.1.max(other.1))).unwrap_or_default()
}

pub(super) fn parse([minutes, hours, from, until]: &[String; 4]) -> Result<Progress, Error> {
    Ok(Progress {
        minutes_until: number(minutes)?,
        hours_until: number(hours)?,
        stale: (number(from)?, number(until)?),
        late_since: None,
    })
}
