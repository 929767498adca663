//! Works out what is wrong in one service, as a list of clues.
//!
//! There are three steps. `account` divides the added time among what requests can wait for. `limits`
//! compares what is used with what is allowed. `change` finds what is new since the onset. `breakdown` then
//! narrows the problem to instances, endpoints or clients. A clue states what was measured, and its [`Role`]
//! decides where it goes in the sentence.

mod account;
mod breakdown;
mod change;
mod lifecycle;
mod limits;
mod lock;
mod resources;

use std::collections::BTreeSet;

use metaflow_api::diagnosis::{Cause, EvidenceChart, State, TimeShare};
use serde::Deserialize;

pub(crate) use breakdown::{Instance, Slice};
pub(crate) use change::{COMMAND_VERBS, Command};
pub(crate) use lifecycle::EXIT_SECONDS;
pub(crate) use limits::is_out_of_connections;
pub(crate) use lock::{Statement, TRANSACTION_VERBS, WAIT_MICROS_MIN, WRITE_PATTERN};
pub(crate) use resources::{Host, Packets, Stack};

use crate::changes::Change;
use crate::graph::Node;
use crate::health::{Signal, Symptom, Unreachable};
use crate::samples::{Neighbor, Samples};
use crate::series::{Comparison, Window};
use crate::text::{duration, link, percent, term};

/// More clauses would bury the first.
const CLAUSES_MAX: usize = 3;
/// The added latency that is ignored if only clients see it, or if the requests are merely of slower kinds.
const DOUBT_MICROS: f64 = 90_000.0;

/// What is read about a service that may be a root cause.
#[derive(Debug, Default)]
pub(crate) struct Details {
    pub(crate) changes: Vec<Change>,
    pub(crate) instances: Vec<Instance>,
    pub(crate) endpoints: Vec<Slice>,
    /// Rare endpoints were left out, so one without a baseline need not be new.
    pub(crate) are_endpoints_truncated: bool,
    pub(crate) clients: Vec<Slice>,
    /// By `request_domain`, for a service that stands for many hosts.
    pub(crate) domains: Vec<Slice>,
    /// The most frequent first.
    pub(crate) errors: Vec<ErrorCount>,
    pub(crate) log_patterns: Vec<LogPattern>,
    pub(crate) statements: Vec<Statement>,
    pub(crate) stacks: Vec<Stack>,
    /// Before and during the incident.
    pub(crate) packets: [Packets; 2],
    pub(crate) hosts: Vec<Host>,
    /// The service's series and those of its worst hosts.
    pub(crate) samples: Vec<Samples>,
    pub(crate) neighbors: Vec<Neighbor>,
    /// The microseconds of slow file I/O by directory, before and during the incident.
    pub(crate) files: Vec<(String, Option<f64>, Option<f64>)>,
    pub(crate) commands: Vec<Command>,
    /// The connections that each client has added around the onset, the most first.
    pub(crate) connections: Vec<(String, f64)>,
    pub(crate) consumers: Vec<Consumer>,
}

/// A service that takes messages from a broker which the examined one uses too.
#[derive(Debug, Clone)]
pub(crate) struct Consumer {
    pub(crate) name: String,
    pub(crate) broker: String,
    pub(crate) changes: Vec<Change>,
}

#[derive(Debug, Clone, Deserialize)]
pub(crate) struct ErrorCount {
    pub(crate) code: i32,
    pub(crate) message: String,
    pub(crate) count: f64,
}

/// Log records that differ only in their variables.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct LogPattern {
    /// The start of a record, with placeholders for the parts that vary.
    pub(crate) pattern: String,
    pub(crate) before: f64,
    pub(crate) during: f64,
    pub(crate) example: String,
    /// How many of them are warnings or errors, as opposed to having no level.
    pub(crate) severe: f64,
}

/// What a clue contributes. An earlier role says more about what to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    /// The process is gone.
    End,
    Limit,
    /// Somebody changed the service at the onset.
    Release,
    /// The time goes to something that has itself become worse.
    Fault,
    /// Others ask more of the service.
    Load,
    /// The time goes to waiting for something scarce.
    Saturation,
    Hang,
    Instance,
    /// A start without a new version, which may be a coincidence.
    Restart,
    /// What the service itself reports.
    Message,
    /// The requests that have the problem.
    Scope,
    /// Worth a look, but it is not known to explain anything. It stays out of the sentence.
    #[default]
    Context,
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Clue {
    pub(crate) role: Role,
    /// [`Cause::Unknown`] for an observation that names no cause.
    pub(crate) cause: Cause,
    pub(crate) subject: String,
    /// A clause that can follow the service's name and a colon.
    pub(crate) text: String,
    pub(crate) link: String,
    pub(crate) chart: Option<EvidenceChart>,
    /// Whether its subject belongs to a host, so that other services may have the very same cause.
    pub(crate) is_shared: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Explanation {
    /// The strongest first.
    pub(crate) clues: Vec<Clue>,
    pub(crate) added_time: Vec<TimeShare>,
    /// Up to this added latency, a slowdown has a harmless explanation.
    pub(crate) harmless_micros: f64,
    /// When a series of crashes began.
    pub(crate) crashing_since: Option<u32>,
}

/// What the steps look at.
pub(crate) struct Case<'a> {
    pub(crate) service: &'a str,
    pub(crate) node: &'a Node,
    pub(crate) unreachable: &'a [Unreachable],
    pub(crate) details: &'a Details,
}

pub(crate) fn explain(case: &Case) -> Explanation {
    let crashing_since = lifecycle::crashing_since(case);
    let mut clues = Vec::from_iter(lifecycle::end(case));
    if matches!(case.signal(), Signal::Exit | Signal::Silence) {
        return Explanation { clues, crashing_since, ..Explanation::default() };
    }
    let (added_time, waits) = account::divide(case);
    clues.extend(waits.into_iter().chain(unreachable(case)).chain(hang(case)));
    clues.extend(limits::reached(case));
    clues.extend(change::at_onset(case));
    clues.extend(breakdown::narrow(case));
    clues.sort_by_key(|clue| (clue.cause == Cause::Unknown, clue.role));
    Explanation { harmless_micros: harmless_micros(case, &clues), clues, added_time, crashing_since }
}

fn harmless_micros(case: &Case, clues: &[Clue]) -> f64 {
    let reading = case.node.symptom.reading.as_ref();
    let is_other_mix = breakdown::is_other_mix(case) && reading.is_none_or(|it| !it.needs_minutes());
    let is_proof = |clue: &Clue| match clue.cause {
        Cause::Traffic => !is_other_mix,
        // A program is slow for a while after every start, and on every busy host.
        Cause::Deployment | Cause::CpuContention => false,
        cause => is_specific(cause),
    };
    if clues.iter().any(is_proof) || reading.is_some_and(|it| it.objective.is_some()) {
        return 0.0;
    }
    let doubt = if is_other_mix || case.node.is_outside { DOUBT_MICROS } else { 0.0 };
    resources::contention_micros(case).max(doubt)
}

/// Whether a cause rests on more than the requests' latency and errors.
pub(crate) fn is_specific(cause: Cause) -> bool {
    use Cause::{Client, Endpoint, Error, Instance, Traffic, Unknown};
    !matches!(cause, Instance | Traffic | Client | Error | Endpoint | Unknown)
}

impl Clue {
    fn new(role: Role, cause: Cause, text: String, link: String) -> Self {
        Self { role, cause, text, link, ..Self::default() }
    }

    fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: subject.into(), ..self }
    }

    fn with_chart(self, chart: Option<EvidenceChart>) -> Self {
        Self { chart, ..self }
    }
}

impl Explanation {
    pub(crate) fn cause(&self) -> Cause {
        self.clues.first().map_or(Cause::Unknown, |clue| clue.cause)
    }

    /// The clauses of the sentence: the strongest clue, and then those that answer other questions.
    pub(crate) fn clauses(&self) -> Vec<&str> {
        let question = |clue: &Clue| match clue.role {
            Role::End | Role::Limit | Role::Fault | Role::Hang if clue.cause != Cause::Throttling => "what",
            Role::Saturation if clue.cause != Cause::Throttling => "what",
            Role::Release | Role::Load | Role::Restart => "why",
            Role::Instance | Role::Scope => "where",
            Role::Message => "message",
            // A CPU limit is worth raising whatever uses it up.
            _ => "limit",
        };
        let (mut answered, mut chosen) = (BTreeSet::new(), Vec::<&Clue>::new());
        for clue in
            self.clues.iter().filter(|clue| clue.role != Role::Context && answered.insert(question(clue)))
        {
            let repeats = |it: &&Clue| !clue.subject.is_empty() && it.text.contains(&clue.subject);
            // The end of a process explains everything else, and the client that suffers most explains
            // nothing.
            let is_moot =
                |it: &&Clue| it.role == Role::End || (clue.role, clue.cause) == (Role::Scope, Cause::Client);
            if chosen.len() < CLAUSES_MAX && !chosen.iter().any(|it| is_moot(it) || repeats(it)) {
                chosen.push(clue);
            }
        }
        chosen.into_iter().map(|clue| clue.text.as_str()).collect()
    }
}

impl Case<'_> {
    fn window(&self) -> &Window {
        &self.node.symptom.window
    }

    fn signal(&self) -> Signal {
        self.node.symptom.signal
    }

    fn is_waiting(&self) -> bool {
        self.node.is_waiting()
    }

    /// Whether the service does not get to the requests at all.
    fn is_absent(&self) -> bool {
        self.node.symptom.state == State::Down
            || self.node.comparison().fails_by(|counts| counts.failed_connections)
    }

    /// An agent that falls behind attributes requests to their host, which then looks like a new client.
    fn is_known_client(&self, name: &str) -> bool {
        !name.is_empty() && self.details.instances.iter().all(|it| it.host != name && it.client_host != name)
    }

    fn service_link(&self) -> String {
        link("service", self.service, self.window(), &[])
    }

    /// A link to a tab of the service's page; see `TABS` in the UI.
    fn tab_link(&self, tab: &str) -> String {
        link("service", self.service, self.window(), &[("tab", tab)])
    }

    /// A link to the bad requests that match these filter terms.
    fn requests_link(&self, terms: &str) -> String {
        requests_link(&format!("{} {terms}", term("server", self.service)), self.signal(), self.window())
    }
}

/// A link to the failed or the slowest requests that match a filter.
pub(crate) fn requests_link(filter: &str, signal: Signal, window: &Window) -> String {
    let filter = filter.trim();
    match signal {
        Signal::Failures | Signal::ClientErrors => {
            link("requests", "", window, &[("filter", &format!("{filter} status!=normal"))])
        }
        _ => link("requests", "", window, &[("filter", filter), ("sort", "-duration")]),
    }
}

/// The figures of a symptom, as a clause.
pub(crate) fn figures(Symptom { state, signal, reading, .. }: &Symptom, comparison: &Comparison) -> String {
    let Comparison { before, during } = comparison;
    let has_expired = before.attempts() == 0.0 && *signal == Signal::Latency;
    if let Some(reading) =
        reading.as_ref().filter(|it| it.needs_minutes() || it.objective.is_some() || has_expired)
    {
        return reading.text();
    }
    let was =
        |text: String| if before.attempts() > 0.0 { format!(", up from {text}") } else { String::new() };
    match signal {
        Signal::Failures if comparison.fails_by(|counts| counts.failed_connections) => {
            format!("{:.0} connections failed", during.failed_connections)
        }
        // Both sides together show that it is down, and this one may have seen nothing of it.
        Signal::Failures if *state == State::Down && during.failures() == 0.0 => {
            "no request gets a response".to_owned()
        }
        Signal::Failures => {
            let verb =
                if comparison.fails_by(|counts| counts.timeouts) { "time out or fail" } else { "fail" };
            let now = percent(during.failure_ratio());
            format!("{now} of requests {verb}{}", was(percent(before.failure_ratio())))
        }
        Signal::ClientErrors => {
            let now = percent(during.client_error_ratio());
            format!("{now} of requests are rejected{}", was(percent(before.client_error_ratio())))
        }
        Signal::Latency => {
            let now = duration(during.mean_micros());
            format!("the mean latency is {now}{}", was(duration(before.mean_micros())))
        }
        Signal::Pending => "requests have been waiting for more than 10 s".to_owned(),
        Signal::Silence => "its steady requests have ended".to_owned(),
        Signal::Exit => "a process has died".to_owned(),
    }
}

fn unreachable(case: &Case) -> Option<Clue> {
    let comparison = case.node.comparison();
    let first = case.unreachable.first().filter(|_| comparison.fails_by(|it| it.failed_connections))?;
    // An overloaded server drops connections when its accept queue is full.
    let is_blocked =
        case.node.callees.iter().any(|it| matches!(it.signal, Signal::Pending | Signal::Latency));
    if !first.is_refused && (is_blocked || change::surge(case).is_some()) {
        return None;
    }
    let verb = if first.is_refused { "were refused" } else { "timed out" };
    let more = match case.unreachable.len() - 1 {
        0 => String::new(),
        others => format!(" and {others} more of its addresses"),
    };
    let count = comparison.during.failed_connections;
    let text = format!("{count:.0} connections to {}{more} {verb}", first.address);
    Some(Clue::new(Role::Fault, Cause::Unreachable, text, case.tab_link("network")).about(&first.address))
}

fn hang(case: &Case) -> Option<Clue> {
    let comparison = case.node.comparison();
    let is_down = case.node.symptom.state == State::Down;
    let text = match case.signal() {
        Signal::Failures if is_down && comparison.fails_by(|counts| counts.timeouts) => {
            format!("it does not respond, and {:.0} requests timed out", comparison.during.timeouts)
        }
        Signal::Pending if is_down => "it accepts requests and does not respond".to_owned(),
        Signal::Pending => "some requests get no response".to_owned(),
        _ => return None,
    };
    Some(Clue::new(Role::Hang, Cause::Hang, text, case.service_link()))
}

fn observation(text: String, link: String) -> Clue {
    Clue::new(Role::Context, Cause::Unknown, text, link)
}
