//! Evaluates a rule's SQL for times in the past, with the code that evaluates the rule itself.

use std::{collections::BTreeMap, time::Duration};

use axum::{
    Json,
    extract::{State, rejection::JsonRejection},
    http::StatusCode,
    response::Response,
};
use metaflow_actors::querier::{self, Querier};
use metaflow_actors::store::Store;
use metaflow_alerts::rules::{OFFSET_SECONDS_DEFAULT, check_sql};
use metaflow_api::alerts::{PreviewSeries, RulePreview, RulePreviewRequest};
use tokio::time::Instant;

use super::source::sql_samples;
use crate::api::http::{Services, api, v1::diagnosis::refuse};
use crate::clock;

/// Each evaluation is a statement. At one of these limits, a preview goes no further back.
const DURATION_MAX: Duration = Duration::from_secs(10);
const SAMPLES_MAX: usize = 200_000;

pub(super) async fn serve(
    State(services): State<Services>,
    request: Result<Json<RulePreviewRequest>, JsonRejection>,
) -> Response {
    let now = clock::seconds();
    let request = match request.map_err(|it| it.body_text()).and_then(|Json(it)| validate(it, now)) {
        Ok(request) => request,
        Err(text) => return refuse(&services, &text),
    };
    match api::with_querier(&services, |querier| evaluate(querier, &request, now)).await {
        Ok((preview, partial)) => api::json(StatusCode::OK, &RulePreview { partial, ..preview }),
        Err(response) => response,
    }
}

fn validate(request: RulePreviewRequest, now: u32) -> Result<RulePreviewRequest, String> {
    if request.interval_seconds == 0 || request.from > request.to {
        return Err("interval_seconds must be positive, and from must not be later than to".to_owned());
    }
    check_sql(&request.sql, now).map(|()| request)
}

async fn evaluate(
    querier: Querier<Store>,
    request: &RulePreviewRequest,
    now: u32,
) -> Result<RulePreview, querier::Error> {
    let RulePreviewRequest { ref sql, from, to, interval_seconds } = *request;
    let (querier, started) = (querier.ending_ranges_now(), Instant::now());
    let last = to.min(now.saturating_sub(OFFSET_SECONDS_DEFAULT)) / interval_seconds;
    let (mut evaluations, mut count, mut preview) = (vec![], 0, RulePreview::default());
    for time in (from.div_ceil(interval_seconds)..=last).rev().map(|number| number * interval_seconds) {
        let (samples, unit) = sql_samples(&querier, sql, time).await?;
        count += samples.len();
        preview.unit = unit;
        evaluations.push((time, samples));
        if count >= SAMPLES_MAX || started.elapsed() >= DURATION_MAX {
            break;
        }
    }
    let mut series: BTreeMap<BTreeMap<String, String>, PreviewSeries> = BTreeMap::new();
    for (time, samples) in evaluations.into_iter().rev() {
        preview.times.push(time);
        for sample in samples {
            let labels = sample.labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
            let own = series.entry(labels.collect()).or_default();
            own.times.push(time);
            own.values.push(sample.values.first().copied().filter(|value| value.is_finite()));
        }
    }
    preview.series = series.into_iter().map(|(labels, own)| PreviewSeries { labels, ..own }).collect();
    Ok(preview)
}
