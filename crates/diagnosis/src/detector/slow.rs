//! The parts of a round that change only from minute to minute.

use std::collections::{BTreeMap, BTreeSet};

use futures::try_join;

use super::Context;
use crate::Source;
use crate::graph::Graph;
use crate::health::reading::Metric;
use crate::health::trend::{self, Minute, Target};
use crate::health::{Signal, Symptom};
use crate::objectives::{self, Book, Burning, SLOW_BURN};
use crate::read::{CANDIDATES_MAX, Reader};
use crate::risk::{Risks, backlog, capacity};
use crate::survey::{self, Outline};

/// How long the survey's older hours are reused. They only have to be roughly right.
const REFERENCE_SECONDS: u32 = 600;
/// An endpoint's past, which is shorter than a service's because there are more of them.
const ENDPOINT_SECONDS: u32 = 3_600;
/// The earlier days that a slowdown is compared with, and how far from the same time of day.
const DAYS: [u32; 2] = [1, 2];
const DAY_MARGIN_SECONDS: u32 = 900;
/// Each takes a query for its consumer.
const QUEUES_MAX: usize = 20;

/// What the closed minutes show.
#[derive(Default)]
pub(super) struct Trends {
    /// The end of the last of them, and the objectives that they were judged by.
    judged: (u32, Option<Book>),
    reference: (u32, BTreeMap<String, Vec<Minute>>),
    pub(super) outlines: BTreeMap<String, Outline>,
    /// Those of the suspects and of the open incidents.
    pub(super) minutes: BTreeMap<Target, Vec<Minute>>,
    /// By service, the worst first.
    pub(super) symptoms: BTreeMap<String, Vec<Symptom>>,
    pub(super) burning: Vec<Burning>,
    pub(super) notes: Vec<String>,
}

/// The minutes around this time on each of the [`DAYS`], and the time that they were read for.
#[derive(Default)]
pub(super) struct Days(BTreeMap<Target, (u32, Vec<Vec<Minute>>)>);

impl Trends {
    pub(super) async fn update<S: Source>(
        &mut self,
        reader: &Reader<'_, S>,
        context: &Context,
        end: u32,
    ) -> Result<(), S::Error> {
        let (closed, book) = (reader.closed(), &context.objectives);
        if (self.judged.0, self.judged.1.as_ref()) == (closed, Some(book)) {
            return Ok(());
        }
        if closed.abs_diff(self.reference.0) >= REFERENCE_SECONDS {
            self.reference = (closed, reader.reference().await?);
        }
        let watched = context.watched();
        let is_whole = |it: &Symptom| it.reading.as_ref().is_none_or(|it| it.endpoint.is_none());
        let whole = Vec::from_iter(watched.iter().filter(|(_, it)| is_whole(it)).map(|(name, _)| *name));
        let (mut outlines, mut endpoints) = try_join!(reader.outlines(), reader.suspect_endpoints(&whole))?;
        for (service, periods) in &self.reference.1 {
            outlines.entry(service.clone()).and_modify(|it| it.history.extend(periods));
        }
        let suspects = survey::trending(&outlines, book);
        self.notes = Vec::from_iter((!suspects.left_out.is_empty()).then(|| {
            format!("{} more services may be getting worse, and were not examined", suspects.left_out.len())
        }));
        let mut services = Vec::from_iter(suspects.examined.iter().map(|it| Target::whole(it)));
        for (name, reading) in watched.iter().filter_map(|(name, it)| Some((name, it.reading.as_ref()?))) {
            let targets = if reading.endpoint.is_some() { &mut endpoints } else { &mut services };
            targets.extend(reading.needs_minutes().then(|| reading.target(name)));
        }
        let since = |seconds| closed.saturating_sub(seconds)..closed;
        let (mut minutes, of_endpoints) = try_join!(
            reader.minutes(&services, None, since(SLOW_BURN.long_seconds)),
            reader.minutes(&endpoints, None, since(ENDPOINT_SECONDS))
        )?;
        minutes.extend(of_endpoints);
        let (mut symptoms, mut burning) = (judge(&minutes, context, end), vec![]);
        let specific = Vec::from_iter(book.specific.iter().flat_map(|it| book.apply(it, outlines.keys())));
        for ((latency_ms, (), _), group) in objectives::grouped(&specific, |_| ()) {
            let targets = Vec::from_iter(group.iter().map(|it| objectives::target(it)));
            let all = reader.attempts(&targets, latency_ms, since(SLOW_BURN.long_seconds)).await?;
            for (objective, target) in group.into_iter().zip(targets) {
                let (own, metric) =
                    (all.get(&target).map_or(&[][..], Vec::as_slice), objectives::metric(objective));
                let burn = objectives::burn(own, metric, objective.target, closed);
                burning.extend(burn.map(|(rate, seconds)| Burning {
                    objective: objective.clone(),
                    rate,
                    seconds,
                }));
                let missed = trend::missed(&target, own, metric, objective.target, end);
                symptoms.extend(missed.map(|it| (target.service.clone(), it)));
                minutes.entry(target).or_insert_with(|| own.to_vec());
            }
        }
        (self.outlines, self.minutes, self.burning) = (outlines, minutes, burning);
        (self.symptoms, self.judged) = (by_service(symptoms), (closed, Some(book.clone())));
        Ok(())
    }
}

/// The trends in these minutes, and the misses of the default objective.
pub(crate) fn judge(
    minutes: &BTreeMap<Target, Vec<Minute>>,
    context: &Context,
    end: u32,
) -> Vec<(String, Symptom)> {
    let judge = |(target, all): (&Target, &Vec<Minute>)| {
        let accepted = context.accepted_since(&target.service);
        let since_accepted = &all[all.partition_point(|it| it.time < accepted)..];
        let goal = context.objectives.availability(&target.service);
        let missed = || match target.endpoint {
            None => trend::missed(target, all, Metric::Failures, goal, end),
            Some(_) => trend::dead_endpoint(target, all, goal, end).filter(|_| accepted == 0),
        };
        let found = trend::assess(target, since_accepted, end).into_iter().chain(missed());
        Vec::from_iter(found.map(|symptom| (target.service.clone(), symptom)))
    };
    minutes.iter().flat_map(judge).collect()
}

pub(crate) fn by_service(mut all: Vec<(String, Symptom)>) -> BTreeMap<String, Vec<Symptom>> {
    all.sort_by_key(|(_, it)| (it.state, it.reading.as_ref().is_some_and(|it| it.endpoint.is_some())));
    let mut services: BTreeMap<String, Vec<Symptom>> = BTreeMap::new();
    all.into_iter().for_each(|(name, symptom)| services.entry(name).or_default().push(symptom));
    services
}

impl Days {
    /// Drops the new slowdowns that happen every day at this time.
    pub(super) async fn excuse<S: Source>(
        &mut self,
        reader: &Reader<'_, S>,
        graph: &mut Graph,
        watched: &BTreeMap<&str, &Symptom>,
    ) -> Result<(), S::Error> {
        let new = graph
            .symptoms
            .iter()
            .filter(|(name, it)| it.signal == Signal::Latency && !watched.contains_key(name.as_str()));
        let readings = new
            .filter_map(|(name, it)| Some((name, it.reading.clone().filter(|it| it.objective.is_none())?)));
        let readings = Vec::from_iter(readings.map(|(name, it)| (it.target(name), it)));
        let now = reader.closed();
        self.0.retain(|_, (time, _)| now.abs_diff(*time) < DAY_MARGIN_SECONDS / 2);
        let unread =
            Vec::from_iter(readings.iter().map(|(it, _)| it.clone()).filter(|it| !self.0.contains_key(it)));
        let mut days = vec![];
        for then in DAYS.map(|days| now.saturating_sub(days * 86_400)) {
            days.push(
                reader
                    .minutes(
                        &unread,
                        None,
                        then.saturating_sub(DAY_MARGIN_SECONDS)..then + DAY_MARGIN_SECONDS,
                    )
                    .await?,
            );
        }
        for target in unread {
            self.0.insert(
                target.clone(),
                (now, days.iter_mut().filter_map(|day| day.remove(&target)).collect()),
            );
        }
        for (target, reading) in readings {
            if trend::is_daily(&reading, &Vec::from_iter(self.0[&target].1.iter().map(Vec::as_slice))) {
                graph.symptoms.remove(&target.service);
            }
        }
        Ok(())
    }
}

pub(super) async fn risks<S: Source>(
    reader: &Reader<'_, S>,
    context: &Context,
    end: u32,
) -> Result<Risks, S::Error> {
    let known = Vec::from_iter(context.incidents.iter().filter_map(|it| it.memo.as_ref()));
    let hosts =
        BTreeSet::from_iter(known.iter().map(|memo| memo.host.clone()).filter(|host| !host.is_empty()));
    let (resources, queues, lags) =
        try_join!(Box::pin(reader.resources(&hosts)), reader.queues(), reader.lags())?;
    let mut risks = capacity::assess(&resources, &known, end);
    if risks.len() as u64 >= CANDIDATES_MAX {
        reader.note("more resources may be running out than were examined".to_owned());
    }
    let (mut behind, mut measured) = (vec![], BTreeSet::new());
    for queue in queues.iter().filter(|queue| queue.is_current(end)) {
        match queue.behind(&known, end) {
            Some(memo) => behind.push((queue, memo)),
            None => _ = measured.insert(queue.name()),
        }
    }
    behind.truncate(QUEUES_MAX);
    for (queue, memo) in behind {
        risks.push(queue.risk(memo, reader.consumer(queue).await?, end));
    }
    risks.extend(backlog::lagging(&lags, &known, end));
    let reported = reader.reported_lags(known.iter().any(|memo| memo.host.is_empty())).await?;
    measured.extend(reported.iter().map(backlog::lag_subject));
    let cleared = known.iter().filter(|memo| {
        (measured.contains(&memo.subject) || capacity::is_measured(&resources, &memo.host, end))
            && risks.iter().all(|risk| risk.memo.subject != memo.subject)
    });
    let cleared = cleared.map(|memo| memo.subject.clone()).collect();
    risks.retain(|risk| context.acceptances.iter().all(|it| it.subject != risk.memo.subject));
    Ok(Risks { found: risks, cleared })
}
