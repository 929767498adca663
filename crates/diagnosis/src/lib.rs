//! Finds the services that are unhealthy, and the causes.
//!
//! ```text
//! survey ──▶ health ──▶ graph ──▶ cause ──▶ report
//! ```
//!
//! `survey` picks suspects among all services, and `health` compares each with its own past. `graph` follows
//! their symptoms to the deepest services that explain them, `cause` examines those, and `report` words the
//! findings. Each step is a function of what `read` has loaded through a [`Source`], so the same rows always
//! give the same causes. The crate has no clock, runtime or I/O.

mod cause;
mod changes;
mod graph;
mod health;
mod read;
mod report;
mod series;
mod survey;
#[cfg(test)]
mod tests;
mod text;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, TryStreamExt as _, stream, try_join};
use metaflow_api::diagnosis::{ChangesRequest, Diagnosis, DiagnosisRequest, ServiceChanges, State};
use metaflow_query::Selection;
use serde::de::DeserializeOwned;

use cause::{Case, Details, EXIT_SECONDS, Explanation};
use graph::{Blame, Graph, Node};
use health::{Signal, Symptom};
use read::Reader;
use report::Report;
use series::{Side, Window};
use text::Zone;

/// Rows reach the store this much later than their requests end.
const DELAY_SECONDS: u32 = metaflow_schema::rows::BUFFER_SECONDS + 2;
/// How often calls are read for services that turned out to matter only after their callers were read.
const DEPTH_MAX: usize = 4;
/// Each possible root cause takes about ten queries.
const EXPLAINED_MAX: usize = 12;
const EXPLAINED_AT_ONCE: usize = 2;
/// Versions are read from the request log, which is too large for longer ranges.
const CHANGES_SECONDS_MAX: u32 = 86_400;

/// Runs selections.
pub trait Source: Sync {
    type Error: Send;

    /// All rows of a selection. `R` has one field per column.
    fn select<R: DeserializeOwned + Send>(
        &self,
        selection: Selection,
    ) -> impl Future<Output = Result<Vec<R>, Self::Error>> + Send;
}

/// The health of services and the causes of their problems. `now` is the current Unix time.
pub async fn diagnose<S: Source>(
    source: &S,
    request: &DiagnosisRequest,
    now: u32,
) -> Result<Diagnosis, S::Error> {
    let time = request.time.unwrap_or(now).min(now);
    let end = time.min(now.saturating_sub(DELAY_SECONDS));
    let wanted = request.service.as_deref().filter(|name| !name.is_empty());
    let reader = Reader::new(source, end);
    let (mut outlines, outages, crashed) = try_join!(reader.outlines(), reader.outages(), reader.crashed())?;
    let owners: BTreeSet<&str> = outages.iter().map(|outage| outage.service.as_str()).collect();
    for owner in &owners {
        outlines.entry((*owner).to_owned()).or_default();
    }
    let is_wanted = |name: &str| wanted == Some(name) || owners.contains(name) || crashed.contains(name);
    let suspects = survey::suspects(&outlines, is_wanted);

    let traffic = Box::pin(reader.traffic(&suspects.examined, &outages)).await?;
    let mut graph = Graph { traffic, ..Graph::default() };
    if graph.traffic.is_empty() && !suspects.examined.is_empty() {
        let notes = vec!["the per-second metrics for this time have expired".to_owned()];
        return Ok(Diagnosis { time, notes, ..Diagnosis::default() });
    }
    assess(&mut graph, &crashed, end);
    let nodes = Box::pin(trace(&reader, &mut graph)).await?;

    let zone = Zone(request.timezone.as_deref());
    let mut candidates = candidates(&graph, &nodes, &crashed, wanted);
    let unexplained = candidates.split_off(candidates.len().min(EXPLAINED_MAX)).len();
    let reads: Vec<_> = candidates.iter().map(|name| Box::pin(reader.details(name, &nodes[*name]))).collect();
    let details: Vec<Details> = stream::iter(reads).buffered(EXPLAINED_AT_ONCE).try_collect().await?;
    let explanations = explain(&graph, &nodes, candidates.into_iter().zip(&details), zone);

    let report = Report { graph: &graph, nodes: &nodes, explanations: &explanations, zone };
    let mut findings = report.findings();
    let mut names: BTreeSet<&str> = outlines.keys().map(String::as_str).collect();
    names.extend(findings.iter().map(|finding| finding.service.as_str()));
    suspects.left_out.iter().for_each(|name| _ = names.remove(name));
    names.retain(|name| wanted.is_none_or(|wanted| wanted == *name));
    let mut services: Vec<_> = names.into_iter().map(|name| report.health(name, &findings)).collect();
    services.sort_by_key(|it| (it.state, !findings.iter().any(|finding| finding.service == it.service)));
    findings
        .retain(|it| wanted.is_none_or(|name| it.service == name || it.affected.iter().any(|it| it == name)));

    let mut notes = reader.notes();
    if let left_out @ 1.. = suspects.left_out.len() {
        notes.push(format!("{left_out} more services deviate from their past and were not examined"));
    }
    if unexplained > 0 {
        notes.push(format!("{unexplained} more services may be root causes; diagnose them one by one"));
    }
    Ok(Diagnosis { time, findings, services, notes, partial: None })
}

/// The deployments, restarts, signals and OOM kills of a service. `now` is the current Unix time.
pub async fn changes<S: Source>(
    source: &S,
    request: &ChangesRequest,
    now: u32,
) -> Result<ServiceChanges, S::Error> {
    let to = request.to.unwrap_or(now).min(now);
    let wanted = request.from.unwrap_or_else(|| to.saturating_sub(3_600)).min(to);
    let from = wanted.max(to.saturating_sub(CHANGES_SECONDS_MAX));
    let reader = Reader::new(source, to);
    let all = reader.changes(&request.service, from).await?.into_iter();
    let changes = all.filter(|change| change.time >= from).filter_map(changes::Change::marker).collect();
    Ok(ServiceChanges { changes, truncated: from > wanted || !reader.notes().is_empty(), partial: None })
}

/// Fills in the symptoms. A service that has `crashed` gets one even if its requests show nothing.
fn assess(graph: &mut Graph, crashed: &BTreeSet<String>, end: u32) {
    let symptoms =
        graph.traffic.iter().filter_map(|(name, it)| Some((name.clone(), health::assess(it, end)?)));
    graph.symptoms = symptoms.collect();
    for name in crashed {
        if graph.symptoms.get(name).is_none_or(|symptom| symptom.signal == Signal::Silence) {
            let window = Window { since: end.saturating_sub(EXIT_SECONDS), end, baseline: vec![] };
            let state = State::Failing;
            graph
                .symptoms
                .insert(name.clone(), Symptom { state, signal: Signal::Exit, side: Side::Server, window });
            graph.traffic.entry(name.clone()).or_default();
        }
    }
}

/// Traces the symptoms, reading the calls of each service that is reached.
async fn trace<S: Source>(
    reader: &Reader<'_, S>,
    graph: &mut Graph,
) -> Result<BTreeMap<String, Node>, S::Error> {
    let mut nodes = graph.trace();
    for _ in 0..DEPTH_MAX {
        let unread = nodes.iter().filter(|(name, _)| !graph.calls.contains_key(*name));
        let (names, starts): (Vec<&str>, Vec<u32>) = unread
            .take(survey::EXAMINED_MAX)
            .map(|(name, it)| (name.as_str(), it.symptom.window.start()))
            .unzip();
        let Some(from) = starts.into_iter().min() else { break };
        graph.calls.extend(reader.calls(&names, from).await?);
        nodes = graph.trace();
    }
    Ok(nodes)
}

/// The services that may be root causes, starting with those that the `wanted` one points to.
fn candidates<'a>(
    graph: &Graph,
    nodes: &'a BTreeMap<String, Node>,
    crashed: &BTreeSet<String>,
    wanted: Option<&'a str>,
) -> Vec<&'a str> {
    let below =
        |name| graph::reachable(name, |name| nodes[name].callees.iter().map(|it| &*it.name).collect());
    let relevant = wanted.filter(|name| nodes.contains_key(*name)).map(below).unwrap_or_default();
    let is_candidate = |&(name, node): &(&'a String, &'a Node)| {
        // Any program on a host can crash, but only one with requests is a service.
        let has_requests =
            !node.sides.merged().is_empty() || graph.calls.get(name).is_some_and(|it| !it.is_empty());
        // Services that call each other can clear each other.
        let is_in_cycle = node.callees.first().is_some_and(|it| below(&it.name).contains(&name.as_str()));
        (node.blame != Blame::Cleared || crashed.contains(name) || is_in_cycle) && has_requests
    };
    let mut found: Vec<_> = nodes.iter().filter(is_candidate).collect();
    let callers =
        |name: &str| nodes.values().filter(|it| it.callees.iter().any(|it| it.name == name)).count();
    found.sort_by_cached_key(|(name, node)| {
        let is_silent = node.symptom.signal == Signal::Silence;
        let is_irrelevant = !relevant.contains(&name.as_str());
        (
            is_irrelevant,
            node.blame != Blame::Certain,
            is_silent,
            node.symptom.state,
            usize::MAX - callers(name),
        )
    });
    found.into_iter().map(|(name, _)| name.as_str()).collect()
}

fn explain<'a>(
    graph: &Graph,
    nodes: &BTreeMap<String, Node>,
    details: impl Iterator<Item = (&'a str, &'a Details)>,
    zone: Zone,
) -> BTreeMap<String, Explanation> {
    let explain = |(service, details): (&str, &Details)| {
        let unreachable = graph.traffic.get(service).map_or(&[][..], |traffic| &traffic.unreachable);
        (
            service.to_owned(),
            cause::explain(&Case { service, node: &nodes[service], unreachable, details, zone }),
        )
    };
    details.map(explain).collect()
}
