//! The Loki HTTP API, without HTTP: from an endpoint and its parameters to a JSON body.

mod browse;
mod patterns;
mod streams;
mod tail;

use std::ops::Range;

use metaflow_promql::{Evaluation, Steps, api::Reply};
use metaflow_query::language::{Backend, Error, Parameters};
use serde::Serialize;

use crate::{
    Memory,
    pipeline::entry::Entry,
    store::{Reader, Scan, TIME_NS_MAX},
    syntax::{LogQuery, metric::MetricQuery},
};
pub use tail::{Tail, Update};

/// The default and maximum number of lines in a response.
const LINES_DEFAULT: usize = 100;
const LINES_MAX: usize = 10_000;
/// How far back a request without `start` looks.
const SINCE_MS: i64 = 3_600_000;
/// A range query without `step` has about this many.
const STEPS_DEFAULT: i64 = 250;
/// The release of Loki whose API is followed. Clients enable features by it.
const LOKI_VERSION: &str = "3.5.0";

pub struct Request<'a> {
    pub parameters: &'a Parameters,
    /// Whether the client wants stream labels, structured metadata and parsed labels apart.
    pub categorizes_labels: bool,
    pub backend: &'a dyn Backend,
    pub now_ns: i64,
}

pub enum Response {
    /// With a status, and room for warnings.
    Wrapped(Reply),
    /// JSON without them.
    Plain(Vec<u8>),
}

#[derive(Serialize)]
struct BuildInfo {
    version: &'static str,
    revision: &'static str,
}

impl Request<'_> {
    /// Serves an endpoint, given as its decoded path after `/api/v1/`. `None` if there is no such endpoint.
    pub fn handle(&self, endpoint: &str) -> Option<Result<Response, Error>> {
        let name =
            |prefix| endpoint.strip_prefix(prefix)?.strip_suffix("/values").filter(|it| !it.is_empty());
        Some(match endpoint {
            "query" => self.instant_query().map(Response::Wrapped),
            "query_range" => self.range_query().map(Response::Wrapped),
            "labels" | "label" => self.label_names().map(Response::Wrapped),
            "series" => self.series().map(Response::Wrapped),
            "index/stats" => self.stats(),
            "index/volume" => self.volume(false).map(Response::Wrapped),
            "index/volume_range" => self.volume(true).map(Response::Wrapped),
            "detected_labels" => self.detected_labels(),
            "detected_fields" => self.detected_fields(),
            "patterns" => self.patterns().map(Response::Wrapped),
            "drilldown-limits" => Ok(browse::features()),
            "status/buildinfo" => {
                let revision = concat!("metaflow-", env!("CARGO_PKG_VERSION"));
                Ok(plain(&BuildInfo { version: LOKI_VERSION, revision }))
            }
            _ => match name("label/") {
                Some(label) => self.label_values(label).map(Response::Wrapped),
                None => self.detected_values(name("detected_field/")?),
            },
        })
    }

    fn instant_query(&self) -> Result<Reply, Error> {
        let text = self.parameters.required("query")?;
        if LogQuery::is_next(text) {
            LogQuery::parse(text)?;
            return Err(Error::Invalid("a log query needs a time range; use query_range".to_owned()));
        }
        let time_ms = time_ns(self.parameters, "time")?.unwrap_or(self.now_ns) / 1_000_000;
        Reply::of_query(self.evaluate(text, Steps::instant(time_ms))?, time_ms)
    }

    fn range_query(&self) -> Result<Reply, Error> {
        let text = self.parameters.required("query")?;
        if !LogQuery::is_next(text) {
            return Reply::of_query(self.evaluate(text, self.steps()?)?, 0);
        }
        if self.parameters.get("interval").is_some() {
            return Err(Error::Invalid("the parameter interval is not supported".to_owned()));
        }
        let is_backward = self.parameters.parsed("direction", "forward or backward", |text| {
            ["forward", "backward"].iter().position(|it| it.eq_ignore_ascii_case(text)).map(|at| at == 1)
        })?;
        let (query, limit) =
            (log_query(self.parameters, text)?, count(self.parameters, "limit", LINES_DEFAULT)?);
        let reader = Reader::new(self.backend, &query, self.range_ns()?)?;
        let entries = read_lines(&reader, is_backward.unwrap_or(true), limit)?;
        Reply::new(&streams::Data::new(entries, self.categorizes_labels))
    }

    fn evaluate(&self, text: &str, steps: Steps) -> Result<Evaluation, Error> {
        let (mut query, tenants) = (MetricQuery::parse(text, steps)?, self.parameters.tenants()?);
        query.leaves.iter_mut().for_each(|leaf| leaf.query.tenants.clone_from(&tenants));
        query.evaluate(self.backend)
    }

    fn range_ns(&self) -> Result<Range<i64>, Error> {
        range_ns(self.parameters, self.now_ns)
    }

    /// The start, end and step.
    fn steps_ms(&self) -> Result<[i64; 3], Error> {
        let Range { start, end } = self.range_ns()?;
        let default_ms = ((end - start) / 1_000_000_000 / STEPS_DEFAULT).max(1) * 1_000;
        Ok([start / 1_000_000, end / 1_000_000, self.parameters.duration("step")?.unwrap_or(default_ms)])
    }

    fn steps(&self) -> Result<Steps, Error> {
        self.steps_ms().and_then(|[start_ms, end_ms, step_ms]| Steps::range(start_ms, end_ms, step_ms))
    }
}

fn log_query(parameters: &Parameters, text: &str) -> Result<LogQuery, Error> {
    Ok(LogQuery { tenants: parameters.tenants()?, ..LogQuery::parse(text)? })
}

/// A number of lines or other results.
fn count(parameters: &Parameters, name: &str, default: usize) -> Result<usize, Error> {
    let parse = |text: &str| text.parse().ok().filter(|limit| (1..=LINES_MAX).contains(limit));
    Ok(parameters.parsed(name, &format!("a number from 1 to {LINES_MAX}"), parse)?.unwrap_or(default))
}

fn time_ns(parameters: &Parameters, name: &str) -> Result<Option<i64>, Error> {
    parameters.parsed(name, "Unix nanoseconds or seconds, or an RFC 3339 time", |text| {
        let time_ns = match (text.parse::<i128>(), text.parse::<f64>()) {
            (Ok(seconds), _) if text.len() <= 10 => seconds * 1_000_000_000,
            (Ok(nanoseconds), _) => nanoseconds,
            (_, Ok(seconds)) if seconds.is_finite() => i128::from((seconds * 1e3).round() as i64) * 1_000_000,
            _ => text.parse::<jiff::Timestamp>().ok()?.as_nanosecond(),
        };
        i64::try_from(time_ns.clamp(0, TIME_NS_MAX.into())).ok()
    })
}

/// The start is included and the end is not.
fn range_ns(parameters: &Parameters, now_ns: i64) -> Result<Range<i64>, Error> {
    let end_ns = time_ns(parameters, "end")?.unwrap_or(now_ns);
    let since_ns = parameters.duration("since")?.unwrap_or(SINCE_MS).saturating_mul(1_000_000);
    let start_ns = time_ns(parameters, "start")?.unwrap_or_else(|| (end_ns.min(now_ns) - since_ns).max(0));
    if end_ns < start_ns {
        return Err(Error::Invalid("end must not be before start".to_owned()));
    }
    Ok(start_ns..end_ns)
}

/// The first entries in one direction.
fn read_lines(reader: &Reader<'_>, is_backward: bool, limit: usize) -> Result<Vec<Entry>, Error> {
    let (mut entries, mut memory) = (vec![], Memory::default());
    let columns = reader.all_columns(std::iter::empty())?;
    reader.scan(&columns, Scan { is_backward, rows_expected: limit }, |entry| {
        memory.charge(entry.bytes())?;
        entries.push(entry);
        Ok(entries.len() < limit)
    })?;
    Ok(entries)
}

fn plain(value: &impl Serialize) -> Response {
    Response::Plain(to_json(value).into_bytes())
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all keys are strings")
}
