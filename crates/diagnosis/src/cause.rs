//! Works out what is wrong in one service, as a list of clues.
//!
//! Each rule either stays silent or states what it measured. The order of [`explain`] is the ranking: what
//! happened to the process, then what its requests waited for, then what separates bad requests from good.

mod breakdown;
mod lifecycle;
mod lock;
mod resources;

use metaflow_api::diagnosis::{Cause, State};
use metaflow_query::patterns::{MORE, PLACEHOLDER};
use serde::Deserialize;

pub(crate) use breakdown::{Instance, Slice};
pub(crate) use lifecycle::EXIT_SECONDS;
pub(crate) use lock::{Statement, TRANSACTION_VERBS, WAIT_MICROS_MIN, WRITE_PATTERN};
pub(crate) use resources::{Host, Packets, Stack};

use crate::changes::Change;
use crate::graph::Node;
use crate::health::{Signal, Unreachable};
use crate::series::{Comparison, Window, ratio};
use crate::text::{Zone, amount, code, duration, link, percent, term};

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
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Clue {
    /// [`Cause::Unknown`] for an observation that names no cause.
    pub(crate) cause: Cause,
    pub(crate) subject: String,
    /// A clause that can follow the service's name and a colon.
    pub(crate) text: String,
    pub(crate) link: String,
}

#[derive(Debug, Default)]
pub(crate) struct Explanation {
    /// The strongest first.
    pub(crate) clues: Vec<Clue>,
    /// Up to this added latency, a slowdown has a harmless explanation.
    pub(crate) harmless_micros: f64,
    /// When a series of crashes began.
    pub(crate) crashing_since: Option<u32>,
}

/// What the rules look at.
pub(crate) struct Case<'a> {
    pub(crate) service: &'a str,
    pub(crate) node: &'a Node,
    pub(crate) unreachable: &'a [Unreachable],
    pub(crate) details: &'a Details,
    pub(crate) zone: Zone<'a>,
}

pub(crate) fn explain(case: &Case) -> Explanation {
    let crashing_since = lifecycle::crashing_since(case);
    if matches!(case.signal(), Signal::Exit | Signal::Silence) {
        let clues = lifecycle::end(case).into_iter().collect();
        return Explanation { clues, crashing_since, ..Explanation::default() };
    }
    let rules: [fn(&Case) -> Option<Clue>; 20] = [
        lifecycle::end,
        lifecycle::deployment,
        lock::holder,
        unreachable,
        hang,
        resources::network,
        breakdown::domain,
        breakdown::instance,
        resources::cpu,
        breakdown::new_endpoint,
        breakdown::new_client,
        breakdown::surge,
        lifecycle::restart,
        fan_out,
        breakdown::endpoint,
        breakdown::client,
        outside,
        log_pattern,
        error,
        resources::busy_host,
    ];
    let mut clues: Vec<Clue> = rules.iter().filter_map(|rule| rule(case)).collect();
    clues.sort_by_key(|clue| clue.cause == Cause::Unknown);
    Explanation { harmless_micros: harmless_micros(case, &clues), clues, crashing_since }
}

fn harmless_micros(case: &Case, clues: &[Clue]) -> f64 {
    let is_other_mix = breakdown::is_other_mix(case);
    let is_proof = |clue: &Clue| match clue.cause {
        Cause::Traffic => !is_other_mix,
        // A program is slow for a while after every start.
        cause => is_specific(cause) && cause != Cause::Deployment,
    };
    if clues.iter().any(is_proof) {
        return 0.0;
    }
    let doubt = if is_other_mix || case.node.is_outside { DOUBT_MICROS } else { 0.0 };
    resources::contention_micros(case).max(doubt)
}

/// Whether a cause rests on more than the requests' latency and errors.
pub(crate) fn is_specific(cause: Cause) -> bool {
    !matches!(cause, Cause::Instance | Cause::Traffic | Cause::Client | Cause::Endpoint | Cause::Unknown)
}

impl Explanation {
    pub(crate) fn cause(&self) -> Cause {
        self.clues.first().map_or(Cause::Unknown, |clue| clue.cause)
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

    fn service_link(&self) -> String {
        link("service", self.service, self.window(), &[])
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
pub(crate) fn figures(signal: Signal, comparison: &Comparison) -> String {
    let Comparison { before, during } = comparison;
    let was =
        |text: String| if before.attempts() > 0.0 { format!(", up from {text}") } else { String::new() };
    match signal {
        Signal::Failures if comparison.fails_by(|counts| counts.failed_connections) => {
            format!("{:.0} connections failed", during.failed_connections)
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
    if !first.is_refused && (is_blocked || breakdown::surge(case).is_some()) {
        return None;
    }
    let verb = if first.is_refused { "were refused" } else { "timed out" };
    let more = match case.unreachable.len() - 1 {
        0 => String::new(),
        others => format!(" and {others} more of its addresses"),
    };
    let count = comparison.during.failed_connections;
    let text = format!("{count:.0} connections to {}{more} {verb}", first.address);
    Some(Clue { cause: Cause::Unreachable, subject: first.address.clone(), text, link: case.service_link() })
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
    Some(Clue { cause: Cause::Hang, subject: String::new(), text, link: case.service_link() })
}

fn fan_out(case: &Case) -> Option<Clue> {
    let (callee, before, during) = case.node.fan_out.as_ref()?;
    let text =
        format!("it calls {callee} {} times per request, up from {}", amount(*during), amount(*before));
    let filter = format!("{} {}", term("client", case.service), term("server", callee));
    Some(observation(text, link("requests", "", case.window(), &[("filter", &filter)])))
}

fn outside(case: &Case) -> Option<Clue> {
    let text = "it responds as fast as before, so the time is spent in the network or in a queue";
    (case.node.is_outside && case.is_waiting()).then(|| observation(text.to_owned(), case.requests_link("")))
}

fn error(case: &Case) -> Option<Clue> {
    let first = case.details.errors.first()?;
    let share = ratio(first.count, case.details.errors.iter().map(|error| error.count).sum());
    let label = match (first.code, first.message.as_str()) {
        (0, "") => return None,
        (0, message) => message.to_owned(),
        (status, message) => format!("{status} {message}"),
    };
    let mut text = format!("{} of its errors are {}", percent(share), code(&label));
    text.extend(breakdown::worst_endpoint(case).map(|name| format!(", most often for {}", code(name))));
    Some(observation(text, case.requests_link("")))
}

fn log_pattern(case: &Case) -> Option<Clue> {
    let window = case.window();
    let is_new = |it: &&LogPattern| {
        let rate_before = ratio(it.before, window.before_seconds());
        it.during >= 3.0 && ratio(it.during, window.during_seconds()) >= 20.0 * rate_before
    };
    let first = case.details.log_patterns.iter().find(is_new).filter(|_| !window.baseline.is_empty())?;
    // A stack trace names its exception in the first line or, in Python, in the last.
    let last_line = first.example.trim_end().lines().last().filter(|_| first.example.contains("Traceback ("));
    let text = format!("it has started to log {}", code(last_line.unwrap_or(&first.example)));
    let constants = first.pattern.trim_end_matches(MORE).split(PLACEHOLDER);
    let constant = constants.max_by_key(|part| part.len()).unwrap_or_default();
    let filter =
        format!("{} {}", term("service", case.service), term("body", constant.trim()).replacen('=', "~", 1));
    Some(observation(text, link("logs", "", window, &[("filter", &filter)])))
}

fn observation(text: String, link: String) -> Clue {
    Clue { cause: Cause::Unknown, subject: String::new(), text, link }
}
