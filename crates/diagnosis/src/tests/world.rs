//! A simulated system that stands in for the store.
//!
//! ```text
//! browser ─▶ gateway ─┬▶ search ─▶ db
//!                     └▶ orders ─▶ dns, db, 10.0.0.9 (no agent)
//! ```

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::Diagnosis;

use crate::cause::{Command, Details, ErrorCount, Host, Instance, Packets, Slice, Stack, Statement};
use crate::changes::{Event, FATAL_SIGNALS, changes};
use crate::graph::{Graph, Node};
use crate::health::{Signal, Unreachable};
use crate::report::Report;
use crate::samples::{Neighbor, Samples};
use crate::series::{Counts, Series, Side, bucket};
use crate::{Context, detector};

/// When faults begin: a few seconds after a midnight.
pub(super) const ONSET: u32 = 86_400 * 20_000 + 4;
const TIMEOUT_MS: f64 = 5_000.0;
const BACKOFF_MS: f64 = 100.0;

pub(super) struct World {
    /// Requests per second from the browser.
    pub(super) rate: f64,
    /// The seconds before and after the onset.
    pub(super) history: u32,
    pub(super) seconds: u32,
    /// Another client, its server, and its requests per second.
    pub(super) steady: Option<(&'static str, &'static str, f64)>,
    /// A client that sends this many more requests per second after the onset.
    pub(super) extra: Option<(&'static str, f64)>,
    /// A service that retries a call this many times after an error.
    pub(super) retries: (&'static str, u32),
    pub(super) events: Vec<(&'static str, Event)>,
    pub(super) host: Option<Host>,
    pub(super) packets: Option<(&'static str, [Packets; 2])>,
    pub(super) stacks: (&'static str, Vec<Stack>),
    /// Those of `db`.
    pub(super) statements: Vec<Statement>,
    /// One more endpoint of `db`.
    pub(super) endpoint: Option<Slice>,
    pub(super) are_endpoints_truncated: bool,
    /// Whether failed connections time out instead of being refused.
    pub(super) drops_connections: bool,
    /// The service that stands for all public addresses.
    pub(super) internet: &'static str,
    /// The status code of client errors.
    pub(super) rejection_code: i32,
    /// The outcome that is retried.
    pub(super) retried: Effect,
    /// Services, and the series that each has.
    pub(super) samples: (Vec<&'static str>, Vec<Samples>),
    pub(super) neighbor: Option<Neighbor>,
    /// Those of `db`.
    pub(super) error: Option<ErrorCount>,
    pub(super) command: Option<Command>,
}

#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) time: u32,
    pub(super) client: &'static str,
    pub(super) server: &'static str,
    /// One of three, and one of two.
    pub(super) endpoint: u8,
    pub(super) instance: u8,
    /// A random number from 0 to 1.
    pub(super) chance: f64,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Effect {
    /// Milliseconds in the server.
    Delay(f64),
    /// Milliseconds that only the client sees.
    Network(f64),
    Error,
    Rejected,
    Refused,
    Timeout,
    /// No response, and the client waits forever.
    Hang,
    NotSent,
}

struct Run<'a> {
    fault: &'a dyn Fn(&Call) -> Effect,
    retries: (&'static str, u32),
    retried: Effect,
    random: u64,
    observed: Vec<(Call, Side, Counts)>,
}

impl Default for World {
    fn default() -> Self {
        Self {
            rate: 10.0,
            history: 120,
            seconds: 57,
            steady: None,
            extra: None,
            retries: ("", 0),
            events: vec![],
            host: None,
            packets: None,
            stacks: ("", vec![]),
            statements: vec![],
            endpoint: None,
            are_endpoints_truncated: false,
            drops_connections: false,
            internet: "",
            rejection_code: 429,
            retried: Effect::Error,
            samples: (vec![], vec![]),
            neighbor: None,
            error: None,
            command: None,
        }
    }
}

impl World {
    pub(super) fn run(&self, seed: u64, fault: &dyn Fn(&Call) -> Effect) -> Diagnosis {
        let end = ONSET + self.seconds;
        let mut run =
            Run { fault, retries: self.retries, retried: self.retried, random: seed, observed: vec![] };
        for time in ONSET - self.history..=end {
            let extra = self.extra.filter(|_| time >= ONSET).map(|(client, rate)| (client, "gateway", rate));
            let clients = [Some(("browser", "gateway", self.rate)), self.steady, extra];
            for (client, server, rate) in clients.into_iter().flatten() {
                for _ in 0..(rate + run.random()) as u32 {
                    run.call(time, client, server);
                }
            }
        }
        run.observed.retain(|(call, ..)| call.time <= end);
        let mut graph = Graph::default();
        for (call, side, counts) in &run.observed {
            let traffic = graph.traffic.entry(call.server.into()).or_default();
            traffic.sides.add(*side, bucket(call.time), *counts);
            if counts.failed_connections > 0.0 {
                traffic.unreachable =
                    vec![Unreachable { is_refused: !self.drops_connections, ..Unreachable::default() }];
            } else {
                let calls = graph.calls.entry(call.client.into()).or_default();
                calls.entry(call.server.into()).or_default().add(*side, bucket(call.time), *counts);
            }
        }
        let is_fatal = |event: &Event| event.kind == "oom" || FATAL_SIGNALS.contains(&event.signal.as_str());
        let crashed: BTreeSet<String> =
            self.events.iter().filter(|it| is_fatal(&it.1)).map(|it| it.0.into()).collect();
        detector::assess(&mut graph, &Context::default(), &BTreeMap::new(), &BTreeMap::new(), &crashed, end);
        let nodes = graph.trace();
        let explain = |name: &str| {
            (
                name.to_owned(),
                detector::explain(&graph, name, &nodes[name], &self.details(&run, name, &nodes[name])),
            )
        };
        let explanations =
            detector::candidates(&graph, &nodes, &crashed, None).into_iter().map(explain).collect();
        let report = Report { graph: &graph, nodes: &nodes, explanations: &explanations };
        detector::conclude(&report, graph.traffic.keys().map(String::as_str).collect(), &[], end).diagnosis
    }

    fn details(&self, run: &Run, service: &str, node: &Node) -> Details {
        let by = |key: fn(&Call) -> String| -> Vec<Slice> {
            let mut all: BTreeMap<String, Series> = BTreeMap::new();
            for (call, _, counts) in
                run.observed.iter().filter(|it| it.0.server == service && it.1 == node.symptom.side)
            {
                let sum = all.entry(key(call)).or_default().entry(bucket(call.time)).or_default();
                *sum = *sum + Counts { failed_connections: 0.0, ..*counts };
            }
            all.into_iter()
                .map(|(name, series)| Slice { name, counts: node.symptom.window.compare(&series) })
                .collect()
        };
        let instance = |Slice { name, counts }| Instance { ip: name, counts, ..Instance::default() };
        let events: Vec<Event> =
            self.events.iter().filter(|it| it.0 == service).map(|it| it.1.clone()).collect();
        let mut endpoints = by(|call| format!("/{}", call.endpoint));
        endpoints.extend(self.endpoint.iter().filter(|_| service == "db").cloned());
        let rejection = ErrorCount { code: self.rejection_code, message: String::new(), count: 1.0 };
        let error = self.error.clone().filter(|_| service == "db");
        Details {
            errors: Vec::from_iter(
                error.or_else(|| (node.symptom.signal == Signal::ClientErrors).then_some(rejection)),
            ),
            samples: if self.samples.0.contains(&service) { self.samples.1.clone() } else { vec![] },
            neighbors: self.neighbor.iter().cloned().collect(),
            commands: self.command.iter().filter(|_| service == "db").cloned().collect(),
            domains: if service == self.internet {
                by(|call| format!("api{}.example", call.instance))
            } else {
                vec![]
            },
            changes: changes(&events, &[], &[]),
            instances: by(|call| format!("10.0.1.{}", call.instance)).into_iter().map(instance).collect(),
            endpoints,
            are_endpoints_truncated: self.are_endpoints_truncated,
            clients: by(|call| call.client.into()),
            hosts: self.host.iter().cloned().collect(),
            packets: self.packets.filter(|it| it.0 == service).unwrap_or_default().1,
            stacks: if self.stacks.0 == service { self.stacks.1.clone() } else { vec![] },
            statements: if service == "db" { self.statements.clone() } else { vec![] },
            ..Details::default()
        }
    }
}

impl Run<'_> {
    fn random(&mut self) -> f64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 11) as f64 / (1_u64 << 53) as f64
    }

    fn call_with_retries(&mut self, time: u32, client: &'static str, server: &'static str) -> (Effect, f64) {
        let (mut result, mut ms) = self.call(time, client, server);
        let retries = if self.retries.0 == client { self.retries.1 } else { 0 };
        for _ in 0..retries {
            if result == self.retried {
                let (next, waited) = self.call(time, client, server);
                result = next;
                ms += BACKOFF_MS + waited;
            }
        }
        (result, ms)
    }

    /// Makes a request, and returns how it ended and its milliseconds.
    fn call(&mut self, time: u32, client: &'static str, server: &'static str) -> (Effect, f64) {
        let (endpoint, instance) = ((self.random() * 3.0) as u8, (self.random() * 2.0) as u8);
        let call = Call { time, client, server, endpoint, instance, chance: self.random() };
        let mut outcome = (self.fault)(&call);
        let mut ms = -3.0 * (1.0 - self.random()).ln();
        let network = if let Effect::Network(ms) = outcome { ms } else { 0.2 };
        let callees: &[&str] = match server {
            "gateway" if self.random() < 0.6 => &["search"],
            "gateway" => &["orders"],
            "search" => &["db"],
            "orders" => &["dns", "db", "10.0.0.9"],
            _ => &[],
        };
        ms += if let Effect::Delay(delay) = outcome { delay } else { 0.0 };
        let is_served = |outcome| matches!(outcome, Effect::Delay(_) | Effect::Network(_));
        for callee in callees {
            if is_served(outcome) {
                let (result, waited) = self.call_with_retries(time, server, callee);
                ms += waited;
                if !is_served(result) {
                    outcome = if result == Effect::Hang { Effect::Hang } else { Effect::Error };
                }
            }
        }
        let response = Counts { requests: 1.0, responses: 1.0, micros: ms * 1e3, ..Counts::default() };
        let (counts, time) = match outcome {
            Effect::NotSent => return (outcome, 0.0),
            Effect::Delay(_) | Effect::Network(_) => (response, time),
            Effect::Error => (Counts { server_errors: 1.0, ..response }, time),
            Effect::Rejected => (Counts { client_errors: 1.0, ..response }, time),
            Effect::Refused => (Counts { failed_connections: 1.0, ..Counts::default() }, time),
            Effect::Timeout => {
                (Counts { responses: 0.0, timeouts: 1.0, micros: TIMEOUT_MS * 1e3, ..response }, time)
            }
            Effect::Hang => (Counts { pending: 1.0, ..Counts::default() }, (time + 10).next_multiple_of(60)),
        };
        let call = Call { time, ..call };
        self.observed.push((call, Side::Client, Counts { micros: counts.micros + network * 1e3, ..counts }));
        if counts.unanswered() == 0.0 && server != "10.0.0.9" {
            self.observed.push((call, Side::Server, counts));
        }
        (outcome, counts.micros / 1e3 + network)
    }
}
