//! Runs the detector while this node owns it, and stores its incidents.
//!
//! All that a round depends on is in the store or in the replicated history, so any node can run the next.
//! That node cannot know of a recent [`Outage`], so at first it assumes that late rows come from one.

use std::{sync::Arc, time::Duration};

use metaflow_actors::querier::diagnosis;
use metaflow_actors::store::regions::MissingShards;
use metaflow_alerts::notification::{INCIDENT_LABEL, service};
use metaflow_api::{alerts::AlertState, diagnosis::State, incidents::Deployment};
use metaflow_counting::view::Progress;
use metaflow_diagnosis::{Detector, Round, incident};
use metaflow_query::rollup::Freshness;
use metaflow_quota::Principal;
use tokio::time::{Instant, sleep};

use super::{
    Context, Source, TICK, gaps,
    late::LateRounds,
    outage::{CATCH_UP_SECONDS_MAX, Outage},
};
use crate::{clock, history::History};

/// What placement assigns to a node.
pub(super) const ID: &str = "builtin-detector";
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// A slow round means a busy store, so the detector rests this many times as long, up to a limit.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How far back alerts are searched for those that belong to an incident.
const ALERTS_SECONDS: u32 = 600;
const EVALUATIONS_MAX: usize = 1_000;
/// The latest rows, which decide whether an incident ends.
const DECISIVE_SECONDS: u32 = 300;
/// Quiet services that the status lists.
const SILENT_MAX: usize = 300;

/// A round, what it depended on, and why it may have read incomplete data.
struct Outcome {
    round: Round,
    context: metaflow_diagnosis::Context,
    deployments: Vec<Deployment>,
    gaps: Vec<String>,
}

/// Whether the rollups may still lack the rows of an outage that only the previous owner has seen.
fn may_follow_outage(progress: Option<Progress>, owned_since: u32, now: u32) -> bool {
    now < owned_since + CATCH_UP_SECONDS_MAX && progress.is_some_and(|it| it.late_since.is_some())
}

/// Returns when another node owns the detector.
pub(super) async fn run<S: Source>(ctx: Arc<Context<S>>) {
    let (mut detector, mut next, mut failure) = (Detector::default(), Instant::now(), None);
    let (mut outage, owned_since) = (Outage::default(), clock::seconds());
    let mut late = LateRounds::default();
    while ctx.owns(ID) {
        if Instant::now() < next {
            sleep(TICK).await;
            continue;
        }
        let (now, started) = (clock::seconds(), Instant::now());
        let mut outcome = Box::pin(examine(&ctx, &mut detector, now)).await;
        let store_progress = ctx.inspector.components.get().and_then(|it| it.store.known_view().rollups);
        if (outage.is_catching_up(!outcome.as_ref().is_ok_and(|it| it.gaps.is_empty()), now)
            || may_follow_outage(store_progress, owned_since, now))
            && let Ok(Outcome { gaps, .. }) = &mut outcome
        {
            gaps.push("no incident ends until the rollups have the rows that were missing".to_owned());
        }
        let interval = Duration::from_secs(outcome.as_ref().map_or(0, |it| it.round.interval_seconds.into()));
        let pause = interval.max((started.elapsed() * PAUSE_FACTOR).clamp(RETRY_INTERVAL, PAUSE_MAX));
        let error = outcome.as_ref().err().cloned();
        let is_complete = outcome.as_ref().is_ok_and(|it| it.gaps.is_empty());
        let written = History::of(&ctx.fleet).run(move |history| store(history, outcome, now)).await;
        let error = error.or_else(|| written.as_ref().err().cloned());
        if let Some(error) = error.as_ref().filter(|_| failure.is_none()) {
            tracing::warn!(error, "failed to detect incidents");
        }
        // Anti-entropy brings it to the nodes that do not respond.
        ctx.fleet.peers.broadcast(written.unwrap_or_default()).await;
        (next, failure) = (Instant::now() + pause, error);
        // The past gets the start of the pause, so that it does not delay the next round.
        if is_complete
            && let Err(error) = Box::pin(late.run(&ctx, now, Instant::now() + pause / PAUSE_FACTOR)).await
        {
            tracing::warn!(error, "failed to detect incidents in late rows");
        }
    }
}

async fn examine<S: Source>(ctx: &Context<S>, detector: &mut Detector, now: u32) -> Result<Outcome, String> {
    let context = History::of(&ctx.fleet).run(move |history| history.context(now)).await?;
    let missing = MissingShards::default();
    let querier = ctx.source.querier()?.for_rule(Principal::system()).recording(&missing);
    let (source, store) = (diagnosis::source(&querier, now), &ctx.inspector.components.require()?.store);
    let reasons = async || {
        let latest = freshness(store.rollup_progress().await, now);
        gaps(&ctx.inspector.cluster.view(), &store.topology(), &missing, &latest)
    };
    // A backlog may be gone by the end of the round that it has affected.
    let reasons_before = reasons().await;
    let mut round =
        detector.examine(&source, &context, (now, now), None).await.map_err(|it| it.to_string())?;
    let deployments = detector.deployments(&source, &round).await.unwrap_or_else(|error| {
        round.diagnosis.notes.push(format!("failed to read deployments: {error:.300}"));
        vec![]
    });
    round.diagnosis.notes.extend(querier.freshness().warnings);
    // Only a note: raw rows stand in, and a job that keeps failing must not keep all incidents open.
    let lag = store.known_view().rollups.and_then(|it| it.lag_seconds(now));
    round.diagnosis.notes.extend(lag.map(|_| "counts may be too low: the rollups are behind".to_owned()));
    let reasons = Some(reasons().await).filter(|it| !it.is_empty()).unwrap_or(reasons_before);
    let gaps = reasons.iter().map(|reason| format!("no incident ends while {reason}")).collect();
    Ok(Outcome { round, context, deployments, gaps })
}

/// What the rows that can end an incident are subject to. A round's own queries do not tell: they also read
/// old baselines, and the rollups only once per minute.
fn freshness(progress: Option<Progress>, now: u32) -> Freshness {
    let start = now.saturating_sub(DECISIVE_SECONDS);
    let lacks_rows = progress.is_some_and(|it| it.stale.1 > start);
    let lag = lacks_rows.then(|| "the rollups lack rows that arrived late".to_owned());
    Freshness { lag, seconds: Some(start.into()..now.into()), ..Freshness::default() }
}

fn store(
    history: &History,
    outcome: Result<Outcome, String>,
    now: u32,
) -> anyhow::Result<Vec<metaflow_wire::Record>> {
    let mut status = history.status()?;
    let Outcome { round, context, deployments, gaps } = match outcome {
        Ok(outcome) => outcome,
        Err(error) => {
            status.error = error;
            return history.write_round(&[], &[], &status);
        }
    };
    let (mut changed, unopened) =
        incident::advance(&context.incidents, &context.acceptances, &round, gaps.is_empty(), now);
    if !changed.is_empty() {
        let recent = history.alerts(&(now.saturating_sub(ALERTS_SECONDS)..=now)).take(EVALUATIONS_MAX);
        let mut fired = recent.collect::<anyhow::Result<Vec<_>>>()?.concat();
        fired.retain(|it| it.state == AlertState::Firing && !it.labels.contains_key(INCIDENT_LABEL));
        changed.iter_mut().for_each(|record| record.add_alerts(&fired, |event| service(&event.labels)));
    }
    for incident in changed.iter().map(|it| &it.incident).filter(|it| it.detected_at == now) {
        tracing::info!(id = incident.id, service = incident.finding.service, "opened an incident");
    }
    let Round { diagnosis, burning, .. } = round;
    status.silent =
        diagnosis.services.into_iter().filter(|it| it.state == State::NoData).take(SILENT_MAX).collect();
    status.is_partial = !gaps.is_empty();
    status.notes = diagnosis.notes.into_iter().chain(gaps).chain(unopened).collect();
    (status.burning, status.error) = (burning, String::new());
    status.record_round(now);
    history.write_round(&changed, &deployments, &status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rollups_that_lack_the_latest_rows_keep_incidents_open() {
        let is_held = |minutes_until, stale| {
            freshness(Some(Progress { minutes_until, stale, ..Progress::default() }), 6_000).lag.is_some()
        };
        assert!(is_held(5_940, (600, 5_880)));
        assert!(!is_held(5_940, (0, 0)) && !is_held(5_940, (600, 1_200)) && !is_held(600, (0, 0)));
    }

    #[test]
    fn a_new_owner_waits_for_late_rows_but_not_for_ever() {
        let waits = |late_since, now| {
            may_follow_outage(Some(Progress { late_since, ..Progress::default() }), 6_000, now)
        };
        assert_eq!(
            [waits(Some(5_400), 6_015), waits(None, 6_015), waits(Some(6_180), 6_300)],
            [true, false, false]
        );
    }
}
