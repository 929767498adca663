//! The endpoints for metrics queries.

use metaflow_promql::Series;
use metaflow_query::language::{Error, NAME};
use serde::Serialize;
use serde_json::value::RawValue;

use super::{Progress, Request, SINCE_SECONDS};
use crate::{
    metrics::{Grid, label},
    syntax::{Parsed, parse},
    value::Value,
};

/// Without a step, a range has at least this many, of a multiple of one of these milliseconds.
const STEPS: i64 = 240;
const STEP_UNITS_MS: [i64; 6] = [3_600_000, 300_000, 60_000, 15_000, 5_000, 1_000];
/// The end of what tables can store.
const TIME_MS_MAX: i64 = u32::MAX as i64 * 1_000;
/// Limit on the samples of a response, which is then about 64 MiB.
const SAMPLES_MAX: usize = 1_000_000;

#[derive(Serialize)]
pub struct MetricsResult {
    series: Vec<TimeSeries>,
    metrics: Progress,
    #[serde(flatten)]
    partial: Option<Partial>,
}

#[derive(Serialize)]
struct Partial {
    status: &'static str,
    message: &'static str,
}

#[derive(Serialize)]
struct TimeSeries {
    labels: Vec<Label>,
    #[serde(flatten)]
    points: Points,
}

#[derive(Serialize)]
struct Label {
    key: String,
    value: Box<RawValue>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
enum Points {
    Samples(Vec<Sample>),
    Value(f64),
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Sample {
    timestamp_ms: String,
    value: f64,
}

impl MetricsResult {
    pub(super) fn mark_partial(&mut self, message: &'static str) {
        self.partial = Some(Partial { status: "PARTIAL", message });
        self.metrics.total_jobs += 1;
    }
}

impl Request<'_> {
    /// An instant query has one step, which covers its whole range.
    pub(super) fn metrics(&self, is_instant: bool) -> Result<MetricsResult, Error> {
        let text = self.parameters.get("query").map_or_else(|| self.parameters.required("q"), Ok)?;
        let Parsed::Metrics(query) = parse(text)? else {
            return Err(Error::Invalid("a metrics query needs a function, as in {} | rate()".to_owned()));
        };
        let (all, is_cut_short) = query.evaluate(self.backend, self.grid(is_instant)?)?;
        if all.iter().map(|series| series.values.len()).sum::<usize>() > SAMPLES_MAX {
            return Err(Error::TooLarge(format!("the result has more than {SAMPLES_MAX} samples")));
        }
        let convert = |Series { mut labels, times_ms, values, .. }| {
            if labels.iter().next().is_none() {
                labels.set(NAME, &label(&Value::Text(query.name.clone())));
            }
            let labels = labels.iter().map(|(key, json)| Label {
                key: key.to_owned(),
                value: RawValue::from_string(json.to_owned()).expect("labels are JSON"),
            });
            let samples = times_ms.iter().zip(values).filter(|(_, value)| value.is_finite());
            let samples =
                Vec::from_iter(samples.map(|(time, value)| Sample { timestamp_ms: time.to_string(), value }));
            let first = samples.first()?.value;
            let points = if is_instant { Points::Value(first) } else { Points::Samples(samples) };
            Some(TimeSeries { labels: labels.collect(), points })
        };
        let metrics = Progress { inspected_traces: 0, completed_jobs: 1, total_jobs: 1 };
        let mut result =
            MetricsResult { series: all.into_iter().filter_map(convert).collect(), metrics, partial: None };
        if is_cut_short {
            result.mark_partial(
                "the query relates spans, and only the latest traces were read; narrow its range",
            );
        }
        Ok(result)
    }

    fn grid(&self, is_instant: bool) -> Result<Grid, Error> {
        let time = |name| match self.parameters.get(name).filter(|it| it.len() > 10).map(str::parse::<i64>) {
            Some(Ok(nanos)) => Ok(Some(nanos / 1_000_000)),
            _ => self.parameters.time(name),
        };
        let end = time("end")?.unwrap_or_else(|| i64::from(self.now_seconds) * 1_000).clamp(0, TIME_MS_MAX);
        let since = self.parameters.duration("since")?.unwrap_or(SINCE_SECONDS as i64 * 1_000);
        let start = time("start")?.unwrap_or(end - since).max(0);
        if end <= start {
            return Err(Error::Invalid("end must be after start".to_owned()));
        }
        if is_instant {
            return Ok(Grid { start_ms: start, step_ms: end - start, steps: 1 });
        }
        let widest = (end - start) / STEPS;
        let default =
            STEP_UNITS_MS.into_iter().find(|unit| widest > *unit).map_or(1_000, |it| widest / it * it);
        let step_ms = self.parameters.duration("step")?.unwrap_or(default);
        // Samples are at multiples of the step, from the last one before the range to the first one after it.
        let (first, last) = ((start / step_ms).max(1), (end + step_ms - 1) / step_ms);
        Ok(Grid { start_ms: (first - 1) * step_ms, step_ms, steps: last - first + 1 })
    }
}
