//! One round of detection and diagnosis.
//!
//! A detector only caches: a new one gives the same result for the same rows and incidents, at a higher cost.

mod renamed;
pub(crate) mod slow;

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream, try_join};
use metaflow_api::diagnosis::{Diagnosis, Finding, ServiceHealth, State};
use metaflow_api::incidents::Deployment;
use metaflow_schema::names::is_named;

use self::slow::{Days, Trends};
use crate::Source;
use crate::cause::{self, Case, Details, EXIT_SECONDS, Explanation};
use crate::graph::{self, Blame, Graph, Node};
use crate::health::reading::{self, Reading};
use crate::health::trend::{Minute, Target};
use crate::health::{self, Signal, Symptom};
use crate::incident::{Acceptance, Record};
use crate::objectives::{Book, Burning};
use crate::read::Reader;
use crate::report::Report;
use crate::risk::{Memo, Risk, Risks};
use crate::series::{Series, Side, Window, join_ranges};
use crate::survey;

/// Rows reach the store this much later than their requests end.
const DELAY_SECONDS: u32 = metaflow_schema::rows::BUFFER_SECONDS + 2;
/// How often calls are read for services that turned out to matter only after their callers were read.
const DEPTH_MAX: usize = 4;
/// Each possible root cause takes about fifteen queries. The others have their turn in the next round.
const EXPLAINED_MAX: usize = 12;
/// Many incidents at once must not keep the store busy, so their explanations are renewed in turns.
const REFRESHED_MAX: usize = 3;
const EXPLAINED_AT_ONCE: usize = 2;
/// The pause between rounds grows with the rows that a survey reads, which bounds its share of a core.
const INTERVAL_SECONDS: std::ops::RangeInclusive<u32> = 15..=60;
const ROWS_PER_INTERVAL_SECOND: f64 = 10_000.0;

/// What a round depends on besides the rows.
#[derive(Debug, Clone, Default)]
pub struct Context {
    pub objectives: Book,
    /// The incidents that are open at the round's time, or have only just ended.
    pub incidents: Vec<Record>,
    /// Those of the last day.
    pub acceptances: Vec<Acceptance>,
}

#[derive(Default)]
pub struct Detector {
    trends: Trends,
    days: Days,
    /// The latest look at risks, and its time.
    risks: (u32, Risks),
    explanations: BTreeMap<String, Explained>,
    /// The time up to which deployments have been reported.
    deployments_until: u32,
}

#[derive(Debug, Default)]
pub struct Round {
    pub diagnosis: Diagnosis,
    /// The objectives, other than the default, whose budgets are being spent too fast.
    pub burning: Vec<Burning>,
    /// How long to wait before the next round.
    pub interval_seconds: u32,
    pub(crate) has_spans: bool,
    /// The last second that was read.
    pub(crate) end: u32,
    /// The symptoms and requests of the unhealthy services.
    pub(crate) symptoms: BTreeMap<String, (Symptom, Series)>,
    /// The start of the last bucket in which each examined service had requests or failed connections.
    pub(crate) last_attempts: BTreeMap<String, u32>,
    pub(crate) memos: Vec<Memo>,
    /// See [`Risks::cleared`].
    pub(crate) cleared_risks: BTreeSet<String>,
    /// The new display names of the incidents' services, by their old ones.
    pub(crate) renamed: BTreeMap<String, String>,
}

/// An explanation, and the symptom that it was for.
struct Explained {
    symptom: Symptom,
    explanation: Explanation,
}

impl Context {
    /// The time before which a service's requests are no baseline any more.
    fn accepted_since(&self, service: &str) -> u32 {
        self.acceptances_of(service).map(|it| it.baseline_from).max().unwrap_or(0)
    }

    /// The time up to which an accepted incident has counted a service's requests.
    fn accepted_until(&self, service: &str) -> u32 {
        self.acceptances_of(service).map(|it| it.end).max().unwrap_or(0)
    }

    fn acceptances_of(&self, service: &str) -> impl Iterator<Item = &Acceptance> {
        self.acceptances.iter().filter(|it| it.services.iter().any(|name| is_named(service, name)))
    }

    fn watched(&self) -> BTreeMap<&str, &Symptom> {
        let all = self.incidents.iter().flat_map(|it| &it.symptoms).map(|(name, it)| (name.as_str(), it));
        all.filter(|(name, symptom)| symptom.window.start() >= self.accepted_since(name)).collect()
    }
}

impl Detector {
    /// The health of services at `time`, and the causes of their problems. `now` is the current Unix time.
    /// `wanted` is a service that is examined in any case, and first.
    pub async fn examine<S: Source>(
        &mut self,
        source: &S,
        context: &Context,
        (time, now): (u32, u32),
        wanted: Option<&str>,
    ) -> Result<Round, S::Error> {
        let reader = Reader::new(source, time.min(now.saturating_sub(DELAY_SECONDS)));
        let round = Box::pin(self.run_round(&reader, context, time, wanted)).await?;
        // Only now, because a name may change between any two reads.
        let renamed = renamed::find(&reader, &context.incidents, &round).await;
        if renamed.is_empty() {
            return Ok(round);
        }
        // The caches have the old names, too.
        *self = Self { deployments_until: self.deployments_until, ..Self::default() };
        let mut context = context.clone();
        context.incidents.iter_mut().for_each(|record| record.rename(&renamed));
        Ok(Round { renamed, ..Box::pin(self.run_round(&reader, &context, time, wanted)).await? })
    }

    async fn run_round<S: Source>(
        &mut self,
        reader: &Reader<'_, S>,
        context: &Context,
        time: u32,
        wanted: Option<&str>,
    ) -> Result<Round, S::Error> {
        let end = reader.end;
        let trends = Box::pin(self.trends.update(reader, context, end));
        let (mut recent, outages, crashed, ()) =
            try_join!(reader.recent(), reader.outages(), reader.crashed(), trends)?;
        let watched = context.watched();
        let known = outages.iter().map(|outage| outage.service.as_str()).chain(watched.keys().copied());
        let known = known.chain(context.incidents.iter().filter_map(Record::awaited_service));
        let known = BTreeSet::from_iter(known.chain(self.trends.symptoms.keys().map(String::as_str)));
        for name in known.iter().copied().chain(self.trends.outlines.keys().map(String::as_str)) {
            recent.services.entry(name.to_owned()).or_default();
        }
        let is_wanted = |name: &str| {
            wanted.is_some_and(|it| is_named(name, it)) || known.contains(name) || crashed.contains(name)
        };
        let suspects =
            survey::suspects(&recent.services, &self.trends.outlines, &context.objectives, is_wanted);
        if let left_out @ 1.. = suspects.left_out.len() {
            reader.note(format!("{left_out} more services deviate from their past and were not examined"));
        }
        let outlines = &self.trends.outlines;
        let counted = |name: &str| outlines.get(name).is_some_and(|outline| outline.has_server_side);
        let traffic = Box::pin(reader.traffic(&suspects.examined, counted, &outages)).await?;
        let mut graph = Graph { traffic, ..Graph::default() };
        let had_requests =
            |name: &&str| outlines.get(*name).is_some_and(|it| it.latest.counts.requests > 0.0);
        if graph.traffic.is_empty() && suspects.examined.iter().any(had_requests) {
            reader.note("the per-second metrics for this time have expired".to_owned());
            return Ok(Round {
                diagnosis: Diagnosis { time, notes: reader.notes(), ..Diagnosis::default() },
                ..Round::default()
            });
        }
        assess(&mut graph, context, &self.trends.symptoms, &self.trends.minutes, &crashed, end);
        Box::pin(self.days.excuse(reader, &mut graph, &watched)).await?;
        Box::pin(read_old_baselines(reader, &mut graph)).await?;
        let nodes = Box::pin(trace(reader, &mut graph, recent.has_spans)).await?;
        let explanations =
            Box::pin(self.explain(reader, &graph, &nodes, candidates(&graph, &nodes, &crashed, wanted)))
                .await;

        let interval_seconds = ((recent.rows / ROWS_PER_INTERVAL_SECOND) as u32)
            .clamp(*INTERVAL_SECONDS.start(), *INTERVAL_SECONDS.end());
        if end.abs_diff(self.risks.0) >= 4 * interval_seconds {
            let risks = Box::pin(slow::risks(reader, context, end)).await;
            self.risks =
                (end, reader.optional("resources and queues", risks).unwrap_or_else(|| self.risks.1.clone()));
        }
        let report = Report { graph: &graph, nodes: &nodes, explanations: &explanations };
        let mut names = BTreeSet::from_iter(recent.services.keys().map(String::as_str));
        suspects.left_out.iter().for_each(|name| _ = names.remove(name));
        let mut round = conclude(&report, names, &self.risks.1.found, end);
        (round.diagnosis.time, round.diagnosis.notes) = (time, reader.notes());
        round.diagnosis.notes.extend(self.trends.notes.iter().cloned());
        Ok(Round {
            burning: self.trends.burning.clone(),
            interval_seconds,
            has_spans: recent.has_spans,
            cleared_risks: self.risks.1.cleared.clone(),
            ..round
        })
    }

    /// The deployments since the last call, if that was some minutes before this round.
    pub async fn deployments<S: Source>(
        &mut self,
        source: &S,
        round: &Round,
    ) -> Result<Vec<Deployment>, S::Error> {
        let reader = Reader::new(source, round.end);
        let from = self.deployments_until.max(reader.closed().saturating_sub(600));
        if reader.closed() < from + 4 * round.interval_seconds {
            return Ok(vec![]);
        }
        let found = reader.deployments(from, round.has_spans).await?;
        self.deployments_until = reader.closed();
        Ok(found)
    }

    /// Reads the details of the candidates that have no recent explanation.
    async fn explain<S: Source>(
        &mut self,
        reader: &Reader<'_, S>,
        graph: &Graph,
        nodes: &BTreeMap<String, Node>,
        candidates: Vec<&str>,
    ) -> BTreeMap<String, Explanation> {
        self.explanations.retain(|name, known| {
            let is_same = |it: &Symptom| {
                (it.signal, it.state) == (known.symptom.signal, known.symptom.state)
                    && it.window.since.abs_diff(known.symptom.window.since) <= 60
            };
            nodes.get(name).is_some_and(|node| is_same(&node.symptom))
        });
        let read_at = |name: &str| self.explanations.get(name).map(|it| it.symptom.window.end);
        let is_due = |name: &&str| {
            let Window { since, end, .. } = nodes[*name].symptom.window;
            // Most is learned in the first minutes, as samples arrive.
            let pause = (end.saturating_sub(since) / 3).clamp(25, 900);
            read_at(name)
                .is_none_or(|time| end.saturating_sub(time) >= pause && !nodes[*name].is_recovering())
        };
        let mut due = Vec::from_iter(candidates.iter().copied().filter(is_due));
        due.sort_by_key(|name| read_at(name));
        let new = due.iter().filter(|name| read_at(name).is_none()).count();
        due.truncate(new.clamp(REFRESHED_MAX, EXPLAINED_MAX));
        let reads = Vec::from_iter(due.iter().map(|name| Box::pin(reader.details(name, &nodes[*name]))));
        let results: Vec<_> = stream::iter(reads).buffered(EXPLAINED_AT_ONCE).collect().await;
        let mut explanations = BTreeMap::new();
        for (name, result) in due.into_iter().zip(results) {
            let (node, details) = (&nodes[name], reader.optional("the details of a service", result));
            // Without details, the service can still be named.
            let is_complete = details.is_some();
            let explanation = explain(graph, name, node, &details.unwrap_or_default());
            if is_complete {
                self.explanations
                    .insert(name.to_owned(), Explained { symptom: node.symptom.clone(), explanation });
            } else if node.symptom.signal != Signal::Latency {
                explanations.insert(name.to_owned(), explanation);
            }
        }
        let known = candidates.iter().filter_map(|name| self.explanations.get_key_value(*name));
        explanations.extend(known.map(|(name, it)| (name.clone(), it.explanation.clone())));
        if let unexplained @ 1.. = candidates.len() - explanations.len() {
            reader.note(format!("{unexplained} more services may be root causes; diagnose them one by one"));
        }
        explanations
    }
}

/// Fills in the symptoms. A service that has `crashed` gets one even if its requests show nothing.
pub(crate) fn assess(
    graph: &mut Graph,
    context: &Context,
    trends: &BTreeMap<String, Vec<Symptom>>,
    minutes: &BTreeMap<Target, Vec<Minute>>,
    crashed: &BTreeSet<String>,
    end: u32,
) {
    let watched = context.watched();
    for (name, traffic) in &mut graph.traffic {
        let accepted = context.accepted_since(name);
        traffic.sides.client.retain(|time, _| *time >= accepted);
        traffic.sides.server.retain(|time, _| *time >= accepted);
        let minutes = |reading: &Reading| {
            let target = reading.target(name);
            minutes.get(&target).map_or(&[][..], Vec::as_slice)
        };
        let persisting = |known: &Symptom| {
            reading::persisting(known, &traffic.sides, minutes(known.reading.as_ref()?), end)
        };
        let confirmed =
            |found: &Symptom| reading::confirm(found, &traffic.sides, minutes(found.reading.as_ref()?), end);
        let trend = trends.get(name).into_iter().flatten().find_map(confirmed);
        let step = health::assess(traffic, context.objectives.availability(name), end);
        let known = watched.get(name.as_str()).copied();
        if let Some(mut symptom) = choose(step, trend, known, known.and_then(persisting)) {
            symptom.window.since = symptom.window.since.max(context.accepted_until(name).min(end));
            graph.symptoms.insert(name.clone(), symptom);
        }
    }
    for name in crashed {
        if graph.symptoms.get(name).is_none_or(|symptom| symptom.signal == Signal::Silence) {
            let window = Window { since: end.saturating_sub(EXIT_SECONDS), end, ..Window::default() };
            let symptom = Symptom {
                state: State::Failing,
                signal: Signal::Exit,
                side: Side::Server,
                window,
                reading: None,
            };
            graph.symptoms.insert(name.clone(), symptom);
            graph.traffic.entry(name.clone()).or_default();
        }
    }
}

/// The worst symptom. If its incident already knows it, that has the onset and the baseline.
fn choose(
    step: Option<Symptom>,
    trend: Option<Symptom>,
    known: Option<&Symptom>,
    held: Option<Symptom>,
) -> Option<Symptom> {
    let worst = [step, held.clone(), trend].into_iter().flatten().min_by_key(|symptom| symptom.state)?;
    let is_same = |other: &Symptom| {
        other.reading.as_ref().zip(worst.reading.as_ref()).is_some_and(|(a, b)| a.is_same_measure(b))
    };
    let is_by_objective = |it: &&Symptom| it.reading.as_ref().is_some_and(|it| it.objective.is_some());
    Some(match (held.filter(is_same), known.filter(is_by_objective).filter(|it| is_same(it))) {
        (Some(held), _) => Symptom { state: worst.state, side: worst.side, ..held },
        (None, Some(known)) => {
            Symptom { window: Window { end: worst.window.end, ..known.window.clone() }, ..worst }
        }
        (None, None) => worst,
    })
}

/// Adds the requests in the baselines that are older than the recent past.
async fn read_old_baselines<S: Source>(reader: &Reader<'_, S>, graph: &mut Graph) -> Result<(), S::Error> {
    let symptoms = graph.symptoms.iter().filter(|(_, symptom)| !symptom.has_expired());
    let old = symptoms.filter_map(|(name, it)| Some((name.as_str(), it.window.baseline_span()?)));
    let old = Vec::from_iter(old.filter(|(_, span)| span.start < reader.history_start()));
    for period in join_ranges(old.iter().map(|(_, span)| span.start..span.end.min(reader.history_start())), 0)
    {
        let names =
            Vec::from_iter(old.iter().filter(|(_, span)| period.contains(&span.start)).map(|it| it.0));
        let counted = |name: &str| graph.traffic.get(name).is_some_and(|it| it.sides.is_from_spans);
        let served = reader.served(&names, counted, period).await?;
        for (name, sides) in served {
            graph.traffic.entry(name).or_default().sides.extend(sides);
        }
    }
    Ok(())
}

/// Traces the symptoms, reading the calls of each service that is reached.
async fn trace<S: Source>(
    reader: &Reader<'_, S>,
    graph: &mut Graph,
    has_spans: bool,
) -> Result<BTreeMap<String, Node>, S::Error> {
    let mut nodes = graph.trace();
    for _ in 0..DEPTH_MAX {
        let unread =
            nodes.iter().filter(|(name, _)| !graph.calls.contains_key(*name)).take(survey::EXAMINED_MAX);
        let clients = Vec::from_iter(unread.map(|(name, it)| (name.as_str(), &it.symptom.window)));
        if clients.is_empty() {
            break;
        }
        graph.calls.extend(reader.calls(&clients, has_spans).await?);
        nodes = graph.trace();
    }
    Ok(nodes)
}

/// The services that may be root causes, starting with those that the `wanted` one points to.
pub(crate) fn candidates<'a>(
    graph: &Graph,
    nodes: &'a BTreeMap<String, Node>,
    crashed: &BTreeSet<String>,
    wanted: Option<&'a str>,
) -> Vec<&'a str> {
    let below =
        |name| graph::reachable(name, |name| nodes[name].callees.iter().map(|it| &*it.name).collect());
    let named = nodes.keys().map(String::as_str).filter(|name| wanted.is_some_and(|it| is_named(name, it)));
    let relevant = BTreeSet::from_iter(named.flat_map(below));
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

pub(crate) fn explain(graph: &Graph, service: &str, node: &Node, details: &Details) -> Explanation {
    let unreachable = graph.traffic.get(service).map_or(&[][..], |traffic| &traffic.unreachable);
    cause::explain(&Case { service, node, unreachable, details })
}

/// The findings, and the health of these services and of those that the findings name.
pub(crate) fn conclude(report: &Report, names: BTreeSet<&str>, risks: &[Risk], end: u32) -> Round {
    let mut findings = report.findings();
    let names =
        BTreeSet::from_iter(findings.iter().map(|it| it.service.as_str()).chain(names.iter().copied()));
    let mut services = Vec::from_iter(names.into_iter().map(|name| report.health(name, &findings)));
    // A risk that has come true is part of that finding.
    let is_new = |risk: &&Risk| findings.iter().all(|it| it.subject != risk.memo.subject);
    let risks = Vec::from_iter(risks.iter().filter(is_new));
    for Finding { service, state, since, evidence, .. } in risks.iter().map(|risk| &risk.finding) {
        let reason = evidence.first().map(|it| it.text.clone()).unwrap_or_default();
        let health = ServiceHealth { service: service.clone(), state: *state, since: Some(*since), reason };
        match services.iter_mut().find(|it| it.service == *service) {
            Some(known) if known.state > *state => *known = health,
            Some(_) => {}
            None => services.push(health),
        }
    }
    findings.extend(risks.iter().map(|risk| risk.finding.clone()));
    services.sort_by_key(|it| (it.state, !findings.iter().any(|finding| finding.service == it.service)));
    let symptom = |it: &ServiceHealth| {
        let Report { graph, nodes, .. } = report;
        let seen = nodes.get(&it.service).map(|node| (&node.symptom, &node.sides));
        let (symptom, sides) = seen
            .or_else(|| Some((graph.symptoms.get(&it.service)?, &graph.traffic.get(&it.service)?.sides)))?;
        Some((it.service.clone(), (symptom.clone(), sides.merged())))
    };
    let symptoms = services.iter().filter(|it| it.state <= State::Slow).filter_map(symptom).collect();
    let (diagnosis, memos) = (
        Diagnosis { findings, services, ..Diagnosis::default() },
        risks.iter().map(|it| it.memo.clone()).collect(),
    );
    let last_attempts = report.graph.traffic.iter().filter_map(|(name, traffic)| {
        let (time, _) = traffic.sides.merged().into_iter().rfind(|(_, counts)| counts.attempts() > 0.0)?;
        Some((name.clone(), time))
    });
    Round { diagnosis, end, symptoms, last_attempts: last_attempts.collect(), memos, ..Round::default() }
}
