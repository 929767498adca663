//! Runs the detector's pure steps round after round, on hours of requests from `web` to `api`.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::incidents::Incident;

use crate::cause::Details;
use crate::detector::{self, slow};
use crate::graph::Graph;
use crate::health::trend::{LADDER_MICROS, Minute, Target};
use crate::incident::{self, Acceptance, Record};
use crate::objectives::Book;
use crate::replay::Replay;
use crate::report::Report;
use crate::series::{Counts, Side, Sides, bucket};
use crate::{Context, Round};

pub(super) const START: u32 = 86_400 * 20_000;
const ROUND_SECONDS: u32 = 30;

/// A request to `api`. One in a hundred is to the endpoint `/rare`.
#[derive(Clone, Copy)]
pub(super) struct Request {
    /// Since the start.
    pub(super) minute: f64,
    pub(super) is_rare: bool,
    /// Random numbers from 0 to 1.
    pub(super) chance: f64,
    pub(super) jitter: f64,
}

#[derive(Default)]
pub(super) struct Timeline {
    pub(super) seed: u64,
    pub(super) objectives: Book,
    pub(super) records: BTreeMap<String, Record>,
    pub(super) acceptances: Vec<Acceptance>,
    pub(super) seconds: u32,
    /// Whether the requests reach the store too late for the detector's rounds.
    pub(super) is_late: bool,
    pub(super) sides: BTreeMap<&'static str, Sides>,
    pub(super) minutes: BTreeMap<Target, Vec<Minute>>,
    pub(super) trends: BTreeMap<String, Vec<crate::health::Symptom>>,
}

impl Timeline {
    pub(super) fn now(&self) -> u32 {
        START + self.seconds
    }

    /// The oldest first.
    pub(super) fn incidents(&self) -> Vec<&Incident> {
        self.records.values().map(|record| &record.incident).collect()
    }

    /// `serve` returns a request's milliseconds, or `None` for an error.
    pub(super) fn run(
        &mut self,
        until_minute: u32,
        rate: impl Fn(f64) -> f64,
        serve: impl Fn(Request) -> Option<f64>,
    ) {
        while self.seconds < 60 * until_minute {
            let minute = f64::from(self.seconds) / 60.0;
            for _ in 0..(rate(minute) + self.random()) as u32 {
                let (is_rare, chance, jitter) = (self.random() < 0.01, self.random(), self.random());
                self.observe(is_rare, serve(Request { minute, is_rare, chance, jitter }));
            }
            self.seconds += 1;
            if self.seconds % ROUND_SECONDS == 20 && !self.is_late {
                self.round();
            }
        }
    }

    fn observe(&mut self, is_rare: bool, ms: Option<f64>) {
        let now = self.now();
        for (service, own_ms) in [("api", 0.0), ("web", 2.0)] {
            let micros = 1e3 * (ms.unwrap_or(1.0) + own_ms);
            let server_errors = f64::from(u8::from(ms.is_none()));
            let counts = Counts {
                requests: 1.0,
                responses: 1.0,
                server_errors,
                micros,
                micros_max: micros,
                ..Counts::default()
            };
            self.sides.entry(service).or_default().add(Side::Server, bucket(now), counts);
            let endpoint = (service == "api" && is_rare).then(|| Some("/rare".to_owned()));
            for endpoint in [None].into_iter().chain(endpoint) {
                let minutes = self.minutes.entry(Target { endpoint, ..Target::whole(service) }).or_default();
                if minutes.last().is_none_or(|last| last.time != now / 60 * 60) {
                    minutes.push(Minute::of(now / 60 * 60, Counts::default()));
                }
                let last = minutes.last_mut().unwrap();
                (last.counts, last.timed) = (last.counts + counts, last.timed + 1.0);
                for (slow, limit) in last.slow.iter_mut().zip(LADDER_MICROS) {
                    *slow += f64::from(u8::from(micros > f64::from(limit)));
                }
            }
        }
    }

    /// Examines these minutes again, and returns the number of rounds.
    pub(super) fn replay(&mut self, minutes: std::ops::Range<u32>) -> usize {
        let (mut replay, mut rounds) = (Replay::default(), 0);
        replay.add(minutes.map(|minute| (START + 60 * minute, 1)).collect());
        while let Some(time) = replay.next_time() {
            let mut stored = self.context(time);
            stored.incidents.retain(|record| record.incident.start <= time);
            let round = self.examine(&replay.context(&stored), time);
            self.store(replay.apply(&round, &stored, time, self.now()));
            rounds += 1;
        }
        rounds
    }

    fn round(&mut self) {
        let end = self.now() - 1;
        let context = self.context(end);
        let round = self.examine(&context, end);
        self.store(incident::advance(&context.incidents, &context.acceptances, &round, true, end).0);
    }

    fn context(&self, time: u32) -> Context {
        let incidents = self.records.values().filter(|it| it.is_live(time)).cloned().collect();
        Context { objectives: self.objectives.clone(), incidents, acceptances: self.acceptances.clone() }
    }

    fn examine(&mut self, context: &Context, end: u32) -> Round {
        let closed = |all: &Vec<Minute>| {
            Vec::from_iter(all.iter().filter(|it| it.time + 60 <= end && it.time + 21_600 > end).copied())
        };
        let minutes = self.minutes.iter().map(|(target, all)| (target.clone(), closed(all))).collect();
        if end % 60 < ROUND_SECONDS {
            self.trends = slow::by_service(slow::judge(&minutes, context, end));
        }
        let mut graph = Graph::default();
        for (name, sides) in &self.sides {
            let server =
                sides.server.range(end.saturating_sub(1_800)..=end).map(|(time, it)| (*time, *it)).collect();
            graph.traffic.entry((*name).to_owned()).or_default().sides = Sides { server, ..Sides::default() };
        }
        detector::assess(&mut graph, context, &self.trends, &minutes, &BTreeSet::new(), end);
        if !graph.symptoms.is_empty() {
            for (name, traffic) in &mut graph.traffic {
                traffic.sides = self.sides[name.as_str()].clone();
                traffic.sides.server.retain(|time, _| *time <= end);
            }
            graph.calls.insert("web".into(), [("api".into(), graph.traffic["api"].sides.clone())].into());
        }
        let nodes = graph.trace();
        let explain = |name: &str| {
            (name.to_owned(), detector::explain(&graph, name, &nodes[name], &Details::default()))
        };
        let explanations =
            detector::candidates(&graph, &nodes, &BTreeSet::new(), None).into_iter().map(explain).collect();
        let report = Report { graph: &graph, nodes: &nodes, explanations: &explanations };
        detector::conclude(&report, ["api", "web"].into(), &[], end)
    }

    fn store(&mut self, records: Vec<Record>) {
        for record in records {
            // As on another node.
            let record: Record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
            self.records.insert(record.incident.id.clone(), record);
        }
    }

    fn random(&mut self) -> f64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 11) as f64 / (1_u64 << 53) as f64
    }
}
