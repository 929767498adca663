//! Runs the queries of alerting rules, with the limits of users' queries but in slots of their own.

use std::collections::BTreeMap;

use metaflow_actors::store::regions::MissingShards;
use metaflow_alerts::rules::VALUE_COLUMN;
use metaflow_alerts::state::{Coverage, Samples};
use metaflow_promql::{Evaluation, Value as Promql};
use metaflow_query::language::Error;
use metaflow_wire::ForwardRequest;
use serde::Deserialize;
use serde_json::Value;

use crate::alerts::Source;
use crate::api::http::compat::prometheus::{Blocking, classify, evaluate};
use crate::api::http::{Services, handle_forwarded, local_routes};
use crate::clock;

/// A rule with more results fails. It is also the limit of SQL queries without `LIMIT`.
const RESULTS_MAX: usize = metaflow_query::ROWS_DEFAULT as usize;

/// What notifications need of `/v1/diagnosis`.
#[derive(Deserialize)]
struct Diagnosis {
    findings: Vec<Finding>,
}

#[derive(Deserialize)]
struct Finding {
    summary: String,
    service: String,
    affected: Vec<String>,
}

impl Source for Services {
    async fn promql(&self, query: &str, time: u32) -> Result<Samples, String> {
        let missing = MissingShards::default();
        let (querier, query) = (self.querier.require()?.for_rule().recording(&missing), query.to_owned());
        let work = move |backend: &Blocking| {
            let now_ms = i64::from(clock::seconds()) * 1_000;
            let result = metaflow_promql::api::instant(&query, i64::from(time) * 1_000, backend, now_ms);
            Some(result.and_then(samples))
        };
        let samples =
            evaluate(self, querier.clone(), None, work).await.map_err(|failure| classify(&failure).3)?;
        Ok(with_coverage(samples, &missing, querier.freshness().lag))
    }

    async fn sql(&self, query: &str, time: u32) -> Result<Samples, String> {
        let missing = MissingShards::default();
        let querier = self.querier.require()?.for_rule().recording(&missing);
        let request = metaflow_query::Request {
            database: None,
            now_seconds: time,
            timezone: None,
            is_distributed: false,
        };
        let mut rows = querier.query::<Vec<Value>>(query, &request).await.map_err(|it| it.to_string())?;
        let mut samples = Samples::default();
        while let Some(row) = rows.next().await.map_err(|error| error.to_string())? {
            let mut labels: BTreeMap<_, _> =
                rows.columns.iter().map(|it| it.name.clone()).zip(row.into_iter().map(text)).collect();
            let value = match labels.remove(VALUE_COLUMN).unwrap_or_default() {
                null if null.is_empty() => f64::NAN,
                text => text.parse().map_err(|_| format!("the column {VALUE_COLUMN} is not a number"))?,
            };
            samples.values.push((labels, value));
            if samples.values.len() >= RESULTS_MAX {
                return Err(too_many());
            }
        }
        Ok(with_coverage(samples, &missing, querier.freshness().lag))
    }

    async fn diagnoses(&self) -> Result<BTreeMap<String, String>, String> {
        let (method, path) = ("GET".to_owned(), "/v1/diagnosis".to_owned());
        let request = ForwardRequest { method, path, ..ForwardRequest::default() };
        let response = handle_forwarded(local_routes(self.clone()), request).await?;
        let Diagnosis { findings } = serde_json::from_slice(&response.body)
            .map_err(|_| format!("the diagnosis failed with status {}", response.status))?;
        // The most serious finding of a service is the first, and so is inserted last.
        let by_service = findings.into_iter().rev().flat_map(|Finding { summary, service, affected }| {
            affected.into_iter().chain([service]).map(move |service| (service, summary.clone()))
        });
        Ok(by_service.collect())
    }
}

fn samples(Evaluation { value, notes }: Evaluation) -> Result<Samples, Error> {
    let values = match value {
        Promql::Scalar(value) => vec![(Default::default(), value)],
        Promql::Vector(values) => values,
        Promql::MixedVector(series) | Promql::Matrix(series) => {
            series.into_iter().map(|it| (it.labels, it.values.last().copied().unwrap_or(f64::NAN))).collect()
        }
        Promql::Text(_) => Vec::new(),
    };
    if values.len() >= RESULTS_MAX {
        return Err(Error::Execution(too_many()));
    }
    let values = values.iter().map(|(labels, value)| {
        (labels.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), *value)
    });
    Ok(Samples { values: values.collect(), warnings: Vec::from_iter(notes.warnings), ..Samples::default() })
}

fn too_many() -> String {
    format!("the query has {RESULTS_MAX} results or more; it must return only what is wrong")
}

fn text(cell: Value) -> String {
    match cell {
        Value::Null => String::new(),
        Value::String(text) => text,
        other => other.to_string(),
    }
}

fn with_coverage(mut samples: Samples, missing: &MissingShards, lag: Option<String>) -> Samples {
    let regions = Vec::from_iter(missing.names());
    if !regions.is_empty() {
        samples.coverage = Coverage::Partial;
        samples.warnings.push(format!("no alert resolves while regions are missing: {}", regions.join(", ")));
    }
    if let Some(lag) = lag {
        samples.coverage = Coverage::Partial;
        samples.warnings.push(format!("no alert resolves while counts may be too low: {lag}"));
    }
    samples
}
