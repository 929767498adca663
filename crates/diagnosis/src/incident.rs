//! Turns the detector's rounds into incidents: one for each cause, from its onset to its end.
//!
//! Two nodes may both run the detector for a while. They mostly give an incident the same ID, and otherwise
//! the next round continues one of the two in the other.

use std::collections::BTreeMap;

use metaflow_api::diagnosis::{Cause, Diagnosis, Finding, ServiceHealth, State};
use metaflow_api::incidents::{AlertEvent, Impact, Incident, IncidentUpdate};
use serde::{Deserialize, Serialize};

use crate::Round;
use crate::cause::is_specific;
use crate::health::Symptom;
use crate::risk::Memo;
use crate::series::{BUCKET_SECONDS, Counts, bucket};

/// An incident that has ended is opened again if its problem returns within this time.
pub const REOPEN_SECONDS: u32 = 120;
/// A different explanation must hold for this long to replace the last. It also delays notifications, so that
/// the first one has the cause.
const CONFIRM_SECONDS: u32 = 25;
/// A notification waits no longer than this for the next round, which on a loaded store can take minutes.
const NOTIFY_SECONDS: u32 = 45;
/// A specific cause gives way only to one that holds this long. Meanwhile, it mostly has side effects or
/// fades.
const OVERTURN_SECONDS: u32 = 150;
/// Each takes a record on every node, and a notification.
const OPEN_MAX: usize = 200;
/// When that many are open, one that has had no requests for this long makes room.
const ABANDONED_SECONDS: u32 = 3_600;
/// These bound the size of a record.
const SERVICES_MAX: usize = 150;
const UPDATES_MAX: usize = 20;
const ALERTS_MAX: usize = 20;
/// After an acceptance, this much of the incident is the new baseline.
const ACCEPTED_SECONDS: u32 = 300;

/// An incident as it is stored.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub incident: Incident,
    /// The last round in which it held.
    pub seen_at: u32,
    /// The IDs of the incidents that are continued in this one.
    pub absorbed: Vec<String>,
    /// The symptoms of its services, with their baselines.
    pub(crate) symptoms: BTreeMap<String, Symptom>,
    pub(crate) memo: Option<Memo>,
    /// The time up to which its impact has been counted.
    counted_until: u32,
    /// When its services were last bad.
    last_bad: u32,
    /// Whether its service has been seen to get requests, which are then the evidence of its recovery.
    is_server: bool,
    /// Another explanation, and since when it has held.
    challenger: Option<(Verdict, u32)>,
}

/// An operator's decision that an incident is the new normal.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Acceptance {
    pub incident: String,
    pub(crate) services: Vec<String>,
    pub(crate) baseline_from: u32,
    /// The incident's end, at which the next one of its services can start.
    pub(crate) end: u32,
    /// That of a risk, which is not reported again while this is known.
    pub(crate) subject: String,
}

/// What notifications tell apart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Verdict {
    service: String,
    cause: Cause,
    state: State,
}

impl Verdict {
    fn of(finding: &Finding) -> Self {
        Self { service: finding.service.clone(), cause: finding.cause, state: finding.state }
    }
}

impl Record {
    /// Whether it is open, or may still be opened again.
    pub fn is_live(&self, now: u32) -> bool {
        let Incident { end, continued_in, accepted, .. } = &self.incident;
        end.is_none() || continued_in.is_none() && !accepted && now <= self.seen_at + REOPEN_SECONDS
    }

    /// Whether it has lasted long enough for a notification.
    pub fn is_confirmed(&self, now: u32) -> bool {
        let Incident { detected_at, end, .. } = self.incident;
        self.seen_at >= detected_at + CONFIRM_SECONDS || end.is_none() && now >= detected_at + NOTIFY_SECONDS
    }

    pub fn acceptance(&self, now: u32) -> Acceptance {
        Acceptance {
            incident: self.incident.id.clone(),
            services: self.symptoms.keys().cloned().collect(),
            baseline_from: now.saturating_sub(ACCEPTED_SECONDS).max(self.incident.start + 60).min(now),
            end: self.counted_end(),
            subject: self.memo.as_ref().map(|memo| memo.subject.clone()).unwrap_or_default(),
        }
    }

    fn counted_end(&self) -> u32 {
        self.last_bad.min(self.counted_until)
    }

    /// Whether a service is failing its objective, which no acceptance changes.
    pub fn is_failing(&self) -> bool {
        self.incident.impact.iter().any(|it| it.end.is_none() && it.state <= State::Failing)
    }

    /// Adds the alerts that fired for its services. `service` names the one that an alert is about.
    pub fn add_alerts(&mut self, events: &[AlertEvent], service: impl Fn(&AlertEvent) -> Option<&String>) {
        let Incident { start, impact, alerts, .. } = &mut self.incident;
        for event in events.iter().filter(|it| it.time + 60 >= *start) {
            let is_own = service(event).is_some_and(|name| impact.iter().any(|it| it.service == *name));
            if is_own && alerts.len() < ALERTS_MAX && !alerts.iter().any(|it| it.labels == event.labels) {
                alerts.push(event.clone());
            }
        }
    }

    /// The record as it was known at an earlier time, as far as a diagnosis of that time needs it.
    pub fn at(mut self, time: u32) -> Self {
        self.symptoms.retain(|_, symptom| symptom.window.since <= time);
        self
    }

    /// The service that must serve a request before this open incident can end.
    pub(crate) fn awaited_service(&self) -> Option<&str> {
        let Incident { finding, end, .. } = &self.incident;
        (self.is_server && self.memo.is_none() && end.is_none()).then_some(&finding.service)
    }

    /// Whether both are about one problem, although they were found separately.
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let reaches = |one: &Incident, next: &Incident| {
            one.end.is_none_or(|end| next.start <= end.saturating_add(REOPEN_SECONDS))
        };
        let hurts = |one: &Incident, name: &String| one.impact.iter().any(|impact| impact.service == *name);
        let (own, theirs) = (&self.incident, &other.incident);
        let is_same = match (&self.memo, &other.memo) {
            (None, None) => hurts(own, &theirs.finding.service) || hurts(theirs, &own.finding.service),
            _ => own.finding.subject == theirs.finding.subject,
        };
        is_same && reaches(own, theirs) && reaches(theirs, own)
    }

    /// Whether nothing is known of its service since it was last bad. Silence is no recovery.
    fn is_silent(&self, round: &Round) -> bool {
        self.awaited_service().is_some_and(|service| !self.has_new_attempts(service, round))
    }

    fn has_new_attempts(&self, service: &str, round: &Round) -> bool {
        round.last_attempts.get(service).is_some_and(|start| *start >= self.last_bad)
    }

    /// Whether a finding only repeats this silent incident, from what is left of its old requests.
    fn is_echoed_by(&self, finding: &Finding, round: &Round) -> bool {
        self.is_silent(round)
            && self.incident.impact.iter().any(|impact| impact.service == finding.service)
            && !self.has_new_attempts(&finding.service, round)
            && [Cause::Unknown, self.incident.finding.cause].contains(&finding.cause)
    }

    /// Replaces the names of its services.
    pub(crate) fn rename(&mut self, renamed: &BTreeMap<String, String>) {
        let Incident { finding, impact, .. } = &mut self.incident;
        let names = (impact.iter_mut().map(|it| &mut it.service))
            .chain([&mut finding.service])
            .chain(&mut finding.affected)
            .chain(self.challenger.iter_mut().map(|(verdict, _)| &mut verdict.service));
        for name in names {
            *name = renamed.get(name).unwrap_or(name).clone();
        }
        let symptoms = std::mem::take(&mut self.symptoms).into_iter();
        self.symptoms =
            symptoms.map(|(name, it)| (renamed.get(&name).cloned().unwrap_or(name), it)).collect();
    }

    /// How well a finding continues this incident. 0 means not at all.
    fn affinity(&self, finding: &Finding) -> u8 {
        let own = &self.incident.finding;
        let is_risk = |it: &Finding| matches!(it.state, State::AtRisk | State::Behind);
        let is_hurt =
            |name: &String| self.incident.impact.iter().any(|it| it.service == *name && it.end.is_none());
        if !own.subject.is_empty()
            && own.subject == finding.subject
            && (own.cause == finding.cause)
            && (is_risk(own) || is_risk(finding))
        {
            4
        } else if is_risk(own) || is_risk(finding) {
            0
        } else if own.service == finding.service {
            3
        } else if is_hurt(&finding.service) || finding.affected.contains(&own.service) {
            2
        } else {
            u8::from(finding.affected.iter().any(is_hurt) && finding.since.abs_diff(own.since) <= 120)
        }
    }

    fn explain(&mut self, finding: &Finding, now: u32) {
        let (old, new) = (Verdict::of(&self.incident.finding), Verdict::of(finding));
        let is_same_service = old.service == new.service;
        // The evidence fades as an incident ends.
        let is_worse_known = is_same_service && new.cause == Cause::Unknown && old.cause != Cause::Unknown;
        let since =
            self.challenger.take().filter(|(verdict, _)| *verdict == new).map_or(now, |(_, since)| since);
        let is_unannounced = !self.is_confirmed(now);
        let is_deeper = old.cause == Cause::Unknown || !is_specific(old.cause) && is_specific(new.cause);
        let is_insight = is_same_service && is_deeper && old.state == new.state;
        let is_fatal = matches!(new.cause, Cause::OutOfMemory | Cause::Crash | Cause::Stopped | Cause::Limit);
        let is_escalation =
            is_fatal && new.cause != old.cause || old.state >= State::Slow && new.state < old.state;
        let patience =
            if is_specific(old.cause) && !is_escalation { OVERTURN_SECONDS } else { CONFIRM_SECONDS };
        if is_worse_known && new.state >= old.state {
            return;
        }
        if new != old && !is_unannounced && !is_insight && now < since + patience {
            self.challenger = Some((new, since));
            return;
        }
        let Incident { id, start, updates, .. } = &mut self.incident;
        if new != old || updates.is_empty() {
            if updates.len() >= UPDATES_MAX {
                updates.remove(1);
            }
            updates.push(IncidentUpdate { time: now, summary: finding.summary.clone() });
        }
        *start = finding.since.min(*start);
        self.is_server &= is_same_service;
        self.incident.finding = Finding { incident: id.clone(), ..finding.clone() };
        self.incident.finding.affected.truncate(SERVICES_MAX);
    }

    /// Takes in the health and the requests of these services, and ends the impact on all others.
    fn observe<'a>(&mut self, names: impl Iterator<Item = &'a String>, round: &Round, now: u32) {
        let health = |name: &String| {
            round.diagnosis.services.iter().find(|it| it.service == *name && it.state < State::NoData)
        };
        let unhealthy = Vec::from_iter(names.filter_map(health).take(SERVICES_MAX));
        let last_bad = |health: &&ServiceHealth| {
            let seen = round.symptoms.get(&health.service);
            let time = seen.and_then(|(symptom, series)| symptom.reading.as_ref()?.last_bad(series));
            time.map_or(round.end, |time| (time + BUCKET_SECONDS).min(round.end))
        };
        self.last_bad = unhealthy.iter().map(last_bad).fold(self.incident.start, u32::max);
        // Later requests belong to it only if the problem returns.
        let until = bucket(self.last_bad).max(self.counted_until);
        let impact = &mut self.incident.impact;
        for it in impact.iter_mut().filter(|it| unhealthy.iter().all(|health| health.service != it.service)) {
            it.end.get_or_insert(self.seen_at);
        }
        self.symptoms.clear();
        for ServiceHealth { service, state, since, reason } in unhealthy {
            let known = impact.iter().position(|it| it.service == *service);
            let Some(at) = known.or_else(|| (impact.len() < SERVICES_MAX).then_some(impact.len())) else {
                continue;
            };
            if known.is_none() {
                impact.push(Impact {
                    service: service.clone(),
                    start: since.unwrap_or(now),
                    ..Impact::default()
                });
            }
            let it = &mut impact[at];
            (it.state, it.reason, it.end) = (*state, reason.clone(), None);
            let Some((symptom, series)) = round.symptoms.get(service) else { continue };
            let from = if known.is_some() { self.counted_until } else { it.start };
            let counts: Counts = series.range(from.min(until)..until).map(|(_, counts)| *counts).sum();
            (it.requests, it.failed) =
                (it.requests + counts.attempts() as u64, it.failed + counts.failures() as u64);
            self.symptoms.extend(symptom.reading.is_some().then(|| (service.clone(), symptom.clone())));
        }
        impact.sort_by_key(|it| it.service != self.incident.finding.service);
        self.is_server |= round.last_attempts.contains_key(&self.incident.finding.service);
        self.memo = round.memos.iter().find(|memo| memo.subject == self.incident.finding.subject).cloned();
        (self.seen_at, self.counted_until, self.incident.end) = (now, until, None);
    }

    fn close(&mut self) {
        let end = self.last_bad.max(self.incident.start);
        self.incident.end = Some(end);
        for it in &mut self.incident.impact {
            it.end = Some(it.end.unwrap_or(end).min(end).max(it.start));
        }
    }
}

/// Applies a round to the live incidents, and returns those that are new or have changed, with a note if some
/// could not be opened. Unless the round `is_complete`, what it lacks may still be there, so nothing ends.
pub fn advance(
    live: &[Record],
    acceptances: &[Acceptance],
    round: &Round,
    is_complete: bool,
    now: u32,
) -> (Vec<Record>, Option<String>) {
    let mut records = live.to_vec();
    records.iter_mut().for_each(|record| record.rename(&round.renamed));
    for record in records.iter_mut().filter(|it| acceptances.iter().any(|one| one.incident == it.incident.id))
    {
        (record.incident.accepted, record.last_bad) = (true, record.counted_end());
        record.close();
    }
    let mut findings = round.diagnosis.findings.clone();
    findings.retain(|finding| !records.iter().any(|record| record.is_echoed_by(finding, round)));
    let (matches, mut unopened) = (pair(&records, &findings), 0);
    let mut owners: BTreeMap<&String, String> = BTreeMap::new();
    for (finding, known) in findings.iter().zip(&matches) {
        if known.is_none() && records.len() >= OPEN_MAX {
            unopened += 1;
            continue;
        }
        let at = known.unwrap_or_else(|| {
            records.push(open(finding, now));
            records.len() - 1
        });
        let names = || [&finding.service].into_iter().chain(&finding.affected);
        records[at].explain(finding, now);
        records[at].observe(names(), round, now);
        owners.extend(names().map(|name| (name, records[at].incident.id.clone())));
    }
    let makes_room = |record: &Record| live.len() >= OPEN_MAX && now > record.seen_at + ABANDONED_SECONDS;
    let unmatched =
        records.iter_mut().take(live.len()).enumerate().filter(|(at, _)| !matches.contains(&Some(*at)));
    for (_, record) in unmatched.filter(|(_, it)| it.incident.end.is_none()) {
        let root = record.incident.finding.service.clone();
        let owner = owners.get(&root).filter(|_| record.memo.is_none());
        let is_at_risk =
            record.memo.as_ref().is_some_and(|memo| !round.cleared_risks.contains(&memo.subject));
        if owner.is_none() && (record.is_silent(round) || is_at_risk) && !makes_room(record) {
            continue;
        }
        if owner.is_none() && record.memo.is_none() && round.symptoms.contains_key(&root) {
            // It is still unhealthy, but could not be explained this time.
            let names = Vec::from_iter(record.incident.impact.iter().map(|it| it.service.clone()));
            record.observe(names.iter(), round, now);
        } else if owner.is_some() || is_complete {
            record.incident.continued_in = owner.cloned();
            record.close();
        }
    }
    let continued =
        records.iter().filter_map(|it| Some((it.incident.continued_in.clone()?, it.incident.id.clone())));
    for (owner, id) in continued.collect::<Vec<_>>() {
        let owners =
            records.iter_mut().filter(|it| it.incident.id == owner && it.absorbed.len() < UPDATES_MAX);
        owners.for_each(|it| it.absorbed.push(id.clone()));
    }
    records.retain(|record| !live.contains(record));
    (
        records,
        (unopened > 0).then(|| format!("{unopened} findings have no incident, because {OPEN_MAX} are open")),
    )
}

/// Gives the findings of a diagnosis the IDs of their incidents.
pub fn link(findings: &mut [Finding], live: &[Record]) {
    for (at, known) in pair(live, findings).into_iter().enumerate() {
        findings[at].incident = known.map(|it| live[it].incident.id.clone()).unwrap_or_default();
    }
}

/// What these incidents say about a time. It lacks the healthy services.
pub fn diagnosis(records: &[Record], time: u32) -> Diagnosis {
    let holds = |start: u32, end: Option<u32>| start <= time && end.is_none_or(|end| time <= end);
    let mut open = Vec::from_iter(records.iter().map(|it| &it.incident).filter(|it| holds(it.start, it.end)));
    open.sort_by_key(|it| (it.finding.state, usize::MAX - it.impact.len(), it.start));
    let impacts = open.iter().flat_map(|it| &it.impact).filter(|it| holds(it.start, it.end));
    let mut services: Vec<ServiceHealth> = vec![];
    for Impact { service, state, reason, start, .. } in impacts {
        services.push(ServiceHealth {
            service: service.clone(),
            state: *state,
            since: Some(*start),
            reason: reason.clone(),
        });
    }
    services.sort_by_key(|it| it.state);
    let mut seen = std::collections::BTreeSet::new();
    services.retain(|it| seen.insert(it.service.clone()));
    Diagnosis {
        time,
        findings: open.into_iter().map(|it| it.finding.clone()).collect(),
        services,
        ..Diagnosis::default()
    }
}

/// Words an incident for a reader: in the past if it has ended, and with its times in an IANA time zone.
pub fn present(incident: &mut Incident, zone: Option<&str>) {
    if incident.end.is_some() {
        incident.finding.summary = crate::text::in_past(&incident.finding.summary);
    }
    let Some(zone) = zone else { return };
    crate::localize(&mut incident.finding, zone);
    incident.updates.iter_mut().for_each(|it| crate::text::localize(&mut it.summary, incident.start, zone));
}

/// For each finding, the record that it continues.
fn pair(records: &[Record], findings: &[Finding]) -> Vec<Option<usize>> {
    let mut pairs = vec![];
    for (at, record) in records.iter().enumerate().filter(|(_, it)| !it.incident.accepted) {
        // One that has ended only returns with the same problem.
        let least = if record.incident.end.is_some() { 3 } else { 1 };
        let affinities = findings.iter().enumerate().map(|(of, it)| (record.affinity(it), of));
        let key = |(affinity, of)| {
            (std::cmp::Reverse(affinity), record.incident.detected_at, &record.incident.id, at, of)
        };
        pairs.extend(affinities.filter(|(affinity, _)| *affinity >= least).map(key));
    }
    pairs.sort_unstable();
    let mut matches = vec![None; findings.len()];
    for (.., record, finding) in pairs {
        if matches[finding].is_none() && !matches.contains(&Some(record)) {
            matches[finding] = Some(record);
        }
    }
    matches
}

fn open(finding: &Finding, now: u32) -> Record {
    let subject = if finding.state >= State::Behind { finding.subject.as_str() } else { "" };
    // FNV-1a, which unlike the standard hasher is the same in every release.
    let bytes = finding.service.bytes().chain([0]).chain(subject.bytes());
    let hash = bytes.fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    // By the time of detection, because an accepted or ended incident can be found again with the same onset.
    let id = format!("{:x}-{hash:08x}", now / 60);
    let incident = Incident {
        id,
        start: finding.since,
        detected_at: now,
        finding: finding.clone(),
        ..Incident::default()
    };
    Record { incident, seen_at: now, ..Record::default() }
}
