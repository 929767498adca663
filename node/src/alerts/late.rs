//! Runs the detector's rounds again for the minutes that the rollup job has computed with late rows.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use metaflow_actors::querier::diagnosis;
use metaflow_actors::store::{Store, regions::MissingShards};
use metaflow_counting::sql::table_name;
use metaflow_diagnosis::{Detector, replay::Replay};
use metaflow_quota::Principal;
use metaflow_schema::tables::rollup::MANIFEST;
use tokio::time::Instant;

use super::{Context, Source};
use crate::history::History;

/// A minute that is computed this long after its start has rows that the rounds of its time lacked.
const LATE_SECONDS: u32 = 120;
/// The default retention of the per-second metrics that a round reads.
const AGE_SECONDS_MAX: u32 = 86_400;
/// A generation has the time at which its computation started, and is published up to this much later.
const PUBLICATION_SECONDS: u32 = 600;

#[derive(Default)]
pub(super) struct LateRounds {
    replay: Replay,
    detector: Detector,
}

impl LateRounds {
    /// Runs rounds until the deadline has passed, and stores what they find.
    pub(super) async fn run<S: Source>(
        &mut self,
        ctx: &Context<S>,
        now: u32,
        deadline: Instant,
    ) -> Result<(), String> {
        let history = || History::of(&ctx.fleet);
        let since = history().run(|history| Ok(history.status()?.late_rows_until)).await?;
        self.replay.add(late_minutes(&ctx.inspector.components.require()?.store, since, now).await?);
        while let Some(time) = self.replay.next_time() {
            if !self.replay.is_running() {
                self.detector = Detector::default();
            }
            let stored = history().run(move |history| history.context(time)).await?;
            let missing = MissingShards::default();
            let querier = ctx.source.querier()?.for_rule(Principal::system()).recording(&missing);
            let (source, context) = (diagnosis::source(&querier, now), self.replay.context(&stored));
            let round = Box::pin(self.detector.examine(&source, &context, (time, now), None)).await;
            let round = round.map_err(|error| error.to_string())?;
            if !missing.names().is_empty() {
                break;
            }
            let found = self.replay.apply(&round, &stored, time, now);
            for incident in found.iter().map(|record| &record.incident) {
                tracing::info!(
                    id = incident.id,
                    service = incident.finding.service,
                    "late rows have an incident"
                );
            }
            let is_done = self.replay.next_time().is_none();
            if is_done || !found.is_empty() {
                let write = history().run(move |history| {
                    let mut status = history.status()?;
                    status.late_rows_until = if is_done { now } else { since };
                    history.write_round(&found, &[], &status)
                });
                ctx.fleet.peers.broadcast(write.await?).await;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }
}

/// The minutes of all regions that were computed late, since about this time, with their generations.
async fn late_minutes(store: &Store, since: u32, now: u32) -> Result<BTreeMap<u32, u64>, String> {
    // A generation starts with a time in milliseconds, followed by 20 random bits.
    let computed = "intDiv(bitShiftRight(generation, 20), 1000)";
    let sql = format!(
        "SELECT toUInt32(time), max(generation) FROM {} WHERE width = 60 AND time > toDateTime({}) AND \
         {computed} >= greatest(toUInt32(time) + {LATE_SECONDS}, {}) GROUP BY time",
        table_name(&MANIFEST),
        now.saturating_sub(AGE_SECONDS_MAX),
        since.saturating_sub(PUBLICATION_SECONDS),
    );
    let (settings, missing) = ([("wait_end_of_query", "1".to_owned())], MissingShards::default());
    let body: Vec<_> = store
        .query_shards(&sql, &settings, &missing)
        .try_collect()
        .await
        .map_err(|error| error.to_string())?;
    let parse = |line: &str| {
        let (minute, generation) = line.split_once('\t')?;
        minute.parse().ok().zip(generation.parse().ok())
    };
    let minutes = String::from_utf8_lossy(&body.concat()).lines().map(parse).collect::<Option<_>>();
    minutes.ok_or_else(|| "failed to parse the manifest of the rollups".to_owned())
}
