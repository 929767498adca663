//! The queries of alerting and recording rules.

use metaflow_promql::{Evaluation, Steps};
use metaflow_query::language::{Backend, Error};

use crate::syntax::metric::MetricQuery;

/// Validates a metric query. Returns whether it reads any logs.
pub fn check(text: &str) -> Result<bool, Error> {
    Ok(!MetricQuery::parse(text, Steps::instant(0))?.leaves.is_empty())
}

pub fn evaluate(text: &str, time_ms: i64, backend: &dyn Backend) -> Result<Evaluation, Error> {
    MetricQuery::parse(text, Steps::instant(time_ms))?.evaluate(backend)
}
