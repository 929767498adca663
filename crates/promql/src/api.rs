//! The Prometheus HTTP API, without HTTP: from an endpoint and its parameters to a JSON body.

mod exemplars;
mod json;

use std::collections::{BTreeMap, BTreeSet};

use metaflow_query::language::{Backend, Error, Labels, Matcher, Parameters, TIME_MS_MAX, unescape_name};
use serde::Serialize;

use crate::{
    Evaluation, Query, Steps, Value,
    store::{Search, Store, Wanted},
    syntax::Node,
};

pub use json::{Reply, error_body};

/// Memory for the intermediate results of one query: 16 million points.
pub(crate) const QUERY_BYTES_MAX: usize = 128 << 20;
/// Memory for the result of a search.
const SEARCH_BYTES_MAX: usize = 64 << 20;
/// How far back a search without `start` looks.
const SEARCH_AGE_MS: i64 = 86_400_000;
/// The release of Prometheus whose language is implemented. Clients enable features by it.
const PROMETHEUS_VERSION: &str = "3.14.0";

/// Serves an endpoint, given as its decoded path after `/api/v1/`. `None` if there is no such endpoint.
pub fn handle(
    endpoint: &str,
    parameters: &Parameters,
    backend: &dyn Backend,
    now_ms: i64,
) -> Option<Result<Reply, Error>> {
    let tenants = match parameters.tenants() {
        Ok(tenants) => tenants,
        Err(error) => return Some(Err(error)),
    };
    let store = Store { backend, now_ms, tenants: &tenants };
    Some(match endpoint {
        "query" => parameters
            .time("time")
            .and_then(|time| query(store, parameters, Steps::instant(time.unwrap_or(now_ms)))),
        "query_range" => steps(parameters).and_then(|steps| query(store, parameters, steps)),
        "query_exemplars" => exemplars::query(store, parameters),
        "series" => series(store, parameters),
        "labels" => strings(store, parameters, Wanted::Names),
        "metadata" => metadata(store, parameters),
        "status/buildinfo" => Reply::new(&build_info()),
        _ => {
            let name =
                endpoint.strip_prefix("label/")?.strip_suffix("/values").filter(|it| !it.is_empty())?;
            strings(store, parameters, Wanted::Values(&unescape_name(name)))
        }
    })
}

fn query(store: Store<'_>, parameters: &Parameters, steps: Steps) -> Result<Reply, Error> {
    if parameters.get("lookback_delta").is_some() {
        return Err(Error::Invalid("the parameter lookback_delta is not supported".to_owned()));
    }
    let (query, limit) = (Query::parse(parameters.required("query")?, steps)?, parameters.limit()?);
    let Evaluation { mut value, mut notes } = query.evaluate(&store, QUERY_BYTES_MAX)?;
    notes.warnings.extend(match &mut value {
        Value::Vector(samples) => truncate(samples, limit),
        Value::MixedVector(series) | Value::Matrix(series) => truncate(series, limit),
        Value::Scalar(_) | Value::Text(_) => None,
    });
    Reply::of_query(Evaluation { value, notes }, steps.start_ms)
}

fn series(store: Store<'_>, parameters: &Parameters) -> Result<Reply, Error> {
    parameters.required("match[]")?;
    let mut found = BTreeSet::new();
    search(store, parameters, Wanted::Series, |labels| {
        let bytes = size_of::<Labels>() + labels.bytes();
        usize::from(found.insert(labels)) * bytes
    })?;
    list(found, parameters)
}

/// Lists label names or the values of one label.
fn strings(store: Store<'_>, parameters: &Parameters, wanted: Wanted<'_>) -> Result<Reply, Error> {
    let mut found = BTreeSet::new();
    search(store, parameters, wanted, |labels| {
        let strings = labels.iter().filter_map(|(name, value)| match wanted {
            Wanted::Values(label) => (name == label).then_some(value),
            Wanted::Names | Wanted::Series => Some(name),
        });
        strings.filter(|it| found.insert((*it).to_owned())).map(|it| 2 * size_of::<String>() + it.len()).sum()
    })?;
    list(found, parameters)
}

/// Passes on the labels of what any `match[]` selects. `collect` returns the memory that it used.
fn search(
    store: Store<'_>,
    parameters: &Parameters,
    wanted: Wanted<'_>,
    mut collect: impl FnMut(Labels) -> usize,
) -> Result<(), Error> {
    let end_ms = parameters.time("end")?.unwrap_or(TIME_MS_MAX);
    let start_ms = parameters.time("start")?.unwrap_or_else(|| end_ms.min(store.now_ms) - SEARCH_AGE_MS);
    let everything = parameters.all("match[]").next().is_none().then(|| Ok(vec![]));
    let mut bytes = 0;
    for matchers in parameters.all("match[]").map(selector).chain(everything) {
        let matchers = matchers?;
        let mut named_labels: BTreeSet<String> = matchers.iter().map(|it| it.name.clone()).collect();
        if let Wanted::Values(label) = wanted {
            named_labels.insert(label.to_owned());
        }
        let search = Search { matchers: &matchers, start_ms, end_ms, named_labels: &named_labels, wanted };
        store.search(&search, &mut |labels| {
            bytes += collect(labels);
            if bytes > SEARCH_BYTES_MAX {
                return Err(Error::TooLarge(format!("the result exceeds {} MiB", SEARCH_BYTES_MAX >> 20)));
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Parses a selector.
pub fn selector(text: &str) -> Result<Vec<Matcher>, Error> {
    match Query::parse(text, Steps::instant(0))?.root.node {
        Node::Selector(matchers, _) => Ok(matchers),
        _ => Err(Error::Invalid("match[] must be a selector, such as up{job=\"node\"}".to_owned())),
    }
}

fn list(items: BTreeSet<impl Serialize>, parameters: &Parameters) -> Result<Reply, Error> {
    let mut items = Vec::from_iter(items);
    let warning = truncate(&mut items, parameters.limit()?);
    let mut reply = Reply::new(&items)?;
    reply.notes.warnings.extend(warning);
    Ok(reply)
}

/// Returns a warning if it removes anything.
fn truncate<T>(items: &mut Vec<T>, limit: usize) -> Option<String> {
    let count = items.len();
    items.truncate(limit);
    (count > limit).then(|| format!("the result is truncated to the limit, {limit} of {count}"))
}

fn metadata(store: Store<'_>, parameters: &Parameters) -> Result<Reply, Error> {
    let (limit, metric) = (parameters.limit()?, parameters.get("metric"));
    let all = store.metadata()?.into_iter().filter(|(name, _)| metric.is_none_or(|metric| metric == name));
    Reply::new(&all.take(limit).collect::<BTreeMap<_, _>>())
}

/// It has no `features`, from which Grafana would conclude that this is Mimir.
fn build_info() -> BTreeMap<&'static str, &'static str> {
    let revision = concat!("metaflow-", env!("CARGO_PKG_VERSION"));
    let empty = ["branch", "buildUser", "buildDate", "goVersion"].map(|name| (name, ""));
    empty.into_iter().chain([("version", PROMETHEUS_VERSION), ("revision", revision)]).collect()
}

fn steps(parameters: &Parameters) -> Result<Steps, Error> {
    let (start_ms, end_ms, step_ms) = parameters.range()?;
    Steps::range(start_ms, end_ms, step_ms)
}
