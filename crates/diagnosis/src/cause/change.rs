//! Finds what is new since the onset: releases, commands, load, errors, log messages, and any series that
//! moved.

use std::collections::BTreeMap;

use metaflow_api::diagnosis::{Cause, EvidenceUnit};
use metaflow_query::patterns::{MORE, PLACEHOLDER};
use serde::Deserialize;

use super::breakdown::{REQUESTS_MIN, SHARE_MIN, client_clue, concentrated, worst_endpoint};
use super::{Case, Clue, LogPattern, Role, Slice, lifecycle, observation};
use crate::health::Signal;
use crate::samples::{AGENT_JOB, Samples, summed};
use crate::series::{BUCKET_SECONDS, Comparison, Counts, quantile, ratio};
use crate::text::{amount, chart, clock, code, duration, link, percent, plain, term};

/// The statements and commands that change how a database or cache works.
pub(crate) const COMMAND_VERBS: [&str; 14] = [
    "ALTER",
    "CREATE",
    "DROP",
    "RENAME",
    "TRUNCATE",
    "REVOKE",
    "VACUUM",
    "REINDEX",
    "CONFIG",
    "ACL",
    "FLUSHALL",
    "FLUSHDB",
    "dropIndexes",
    "createIndexes",
];
/// HTTP's Too Many Requests, and gRPC's `RESOURCE_EXHAUSTED`.
const RATE_LIMIT_CODES: [i32; 2] = [429, 8];
/// What marks a log record without a level as a complaint.
const COMPLAINTS: [&str; 12] = [
    "error",
    "exception",
    "fail",
    "fatal",
    "panic",
    "refused",
    "timeout",
    "timed out",
    "denied",
    "too many",
    "no space",
    "cannot",
];
/// Series with these in their names count requests, so they only repeat the symptom.
const ECHOES: [&str; 7] = ["request", "response", "latency", "duration", "http", "rpc", "calls"];
const MOVED_SERIES_MAX: usize = 2;

/// The first of a kind of administrative command.
#[derive(Debug, Clone, Default, Deserialize)]
pub(crate) struct Command {
    pub(crate) endpoint: String,
    pub(crate) time: f64,
    pub(crate) text: Option<String>,
    pub(crate) client: Option<String>,
}

pub(super) fn at_onset(case: &Case) -> Vec<Clue> {
    let load = retries(case).into_iter().chain(new_endpoint(case)).chain(new_client(case)).chain(surge(case));
    let releases = [lifecycle::deployment, command, lifecycle::lost_consumer, lifecycle::restart]
        .into_iter()
        .filter_map(|find| find(case));
    let mut messages = Vec::from_iter(error(case).into_iter().chain(log_pattern(case)));
    messages.sort_by_key(|clue| clue.cause == Cause::Unknown);
    releases.chain(load).chain(messages).chain(moved_series(case)).collect()
}

fn command(case: &Case) -> Option<Clue> {
    let onset = lifecycle::onset(case);
    let new = case.details.commands.iter().filter(|it| onset.contains(&(it.time as u32)));
    let Command { endpoint, time, text, client } = new.min_by(|a, b| a.time.total_cmp(&b.time))?;
    let statement = text.as_ref().filter(|it| !it.is_empty() && !it.ends_with(" ? ?")).unwrap_or(endpoint);
    let by = client
        .as_ref()
        .filter(|it| !it.is_empty())
        .map(|it| format!(" by {}", plain(it)))
        .unwrap_or_default();
    let text = format!("{} was run{by} at {}, when this began", code(statement), clock(*time as u32));
    let filter = format!("{} {}", term("server", case.service), term("endpoint", endpoint));
    let link = link("requests", "", case.window(), &[("filter", &filter)]);
    Some(Clue::new(Role::Release, Cause::Command, text, link).about(plain(statement)))
}

/// A caller whose own traffic is unchanged has multiplied its calls, and they overload the service.
fn retries(case: &Case) -> Option<Clue> {
    let it = case.node.amplifier.as_ref().filter(|it| it.are_retries && case.is_waiting())?;
    let (caller, during, before) = (plain(&it.other), amount(it.during), amount(it.before));
    let text = format!("retries of {caller} overload it, with {during} calls per request, up from {before}");
    Some(
        Clue::new(Role::Load, Cause::Retries, text, case.requests_link(&term("client", &it.other)))
            .about(caller),
    )
}

/// A new endpoint that is the slowest, and that runs for long enough to hold up the others.
fn new_endpoint(case: &Case) -> Option<Clue> {
    if case.details.are_endpoints_truncated {
        return None;
    }
    let endpoints = &case.details.endpoints;
    let mean = |it: &Slice| it.counts.during.mean_micros();
    let repeated = endpoints.iter().filter(|it| it.counts.during.requests >= REQUESTS_MIN);
    let slowest = repeated.max_by(|a, b| mean(a).total_cmp(&mean(b)))?;
    let others = endpoints.iter().filter(|it| it.name != slowest.name);
    let rest: Counts = others.map(|it| it.counts.during).sum();
    let Comparison { before, during } = slowest.counts;
    let is_new = before.requests == 0.0 && case.node.comparison().before.requests > 0.0;
    let is_heavy = during.mean_micros() >= 1.5 * rest.mean_micros()
        && during.micros >= 0.1e6 * case.window().during_seconds();
    let text = format!("{} is new, and takes {}", code(&slowest.name), duration(during.mean_micros()));
    let link = case.requests_link(&term("endpoint", &slowest.name));
    (case.is_waiting() && is_new && is_heavy && !slowest.name.is_empty())
        .then(|| Clue::new(Role::Load, Cause::Endpoint, text, link).about(plain(&slowest.name)))
}

/// A client that has appeared or multiplied its requests, and has most of the problem or the added load.
fn new_client(case: &Case) -> Option<Clue> {
    let window = case.window();
    let rates = |it: &Comparison| {
        (ratio(it.before.requests, window.before_seconds()), it.during.requests / window.during_seconds())
    };
    let clients = &case.details.clients;
    let added = |it: &Slice| (rates(&it.counts).1 - rates(&it.counts).0).max(0.0);
    let total_before: f64 = clients.iter().map(|it| rates(&it.counts).0).sum();
    let is_new = |it: &&Slice| {
        let (before, during) = rates(&it.counts);
        let has_multiplied =
            during > 0.0 && during >= 3.0 * before && !may_be_retries(case, &it.counts.during, before);
        has_multiplied && 2.0 * before < total_before && case.is_known_client(&it.name)
    };
    let has_load =
        |it: &&Slice| added(it) >= total_before.max(SHARE_MIN * clients.iter().map(added).sum::<f64>());
    let with_problem = concentrated(case, clients).and_then(|(culprits, _)| culprits.first().copied());
    let culprit = with_problem.filter(is_new).or_else(|| clients.iter().filter(is_new).find(has_load))?;
    let (before, during) = rates(&culprit.counts);
    let mut text = format!("{} sends {} requests/s", plain(&culprit.name), amount(during));
    text +=
        &if before > 0.0 { format!(", up from {}", amount(before)) } else { " and sent none before".into() };
    Some(client_clue(case, Role::Load, culprit, text))
}

pub(super) fn surge(case: &Case) -> Option<Clue> {
    let window = case.window();
    let series = case.node.sides.of(case.node.symptom.side);
    let Comparison { before, during } = case.node.comparison();
    let buckets = || window.baseline.iter().flat_map(|range| series.range(range.clone()));
    // The surge may have begun before it did harm.
    let typical = quantile(buckets().map(|(_, counts)| counts.requests), 0.5) / 10.0;
    let before = ratio(before.requests, window.before_seconds()).min(typical);
    let rate = during.requests / window.during_seconds();
    // Retries multiply the requests that fail.
    let factor = if case.is_waiting() { 2.0 } else { 4.0 };
    if !(before > 0.0 && rate >= factor * before && during.requests >= 50.0) {
        return None;
    }
    let text = format!("it gets {} requests/s, up from {}", amount(rate), amount(before));
    if may_be_retries(case, &during, before) {
        return Some(Clue::new(
            Role::Load,
            Cause::Unknown,
            text + ", which may be retries",
            case.service_link(),
        ));
    }
    let rates = series.iter().map(|(time, counts)| (*time, counts.requests / f64::from(BUCKET_SECONDS)));
    let chart = chart("Requests", EvidenceUnit::PerSecond, &window.around(rates));
    Some(Clue::new(Role::Load, Cause::Traffic, text, case.service_link()).with_chart(chart))
}

/// Whether the requests that did not fail are no more frequent than before, so that the rest may be retries.
fn may_be_retries(case: &Case, during: &Counts, rate_before: f64) -> bool {
    let expected = rate_before * case.window().during_seconds();
    // A rate limit rejects a surge with client errors. Others, such as NXDOMAIN, make clients try again.
    let top_error = case.details.errors.first().filter(|_| case.signal() == Signal::ClientErrors);
    let is_retried = top_error.is_some_and(|error| !RATE_LIMIT_CODES.contains(&error.code));
    let rejected = if is_retried { during.client_errors } else { 0.0 };
    let successes = (during.requests - during.server_errors - during.timeouts - rejected).max(0.0);
    // A small count varies by more than a tenth by chance.
    successes < expected + (0.1 * expected).max(3.0 * expected.sqrt())
}

fn error(case: &Case) -> Option<Clue> {
    let first = case.details.errors.first()?;
    // Timeouts have no code, and are not among these.
    let Counts { server_errors, timeouts, .. } = case.node.comparison().during;
    let has_timeouts = case.signal() != Signal::ClientErrors && server_errors > 0.0;
    let answered = if has_timeouts { server_errors / (server_errors + timeouts) } else { 1.0 };
    let share = answered * ratio(first.count, case.details.errors.iter().map(|error| error.count).sum());
    let label = match (first.code, first.message.as_str()) {
        (0, "") => return None,
        (status, message) if status == 0 || message.starts_with(&status.to_string()) => message.to_owned(),
        (status, message) => format!("{status} {message}"),
    };
    let mut text = format!("{} of its errors are {}", percent(share), code(&label));
    // HTTP's reason phrases, such as Internal Server Error, only repeat the status.
    let is_phrase = (400..600).contains(&first.code)
        && first.message.split(' ').all(|it| it.starts_with(char::is_uppercase));
    let cause = if first.message.is_empty() || is_phrase { Cause::Unknown } else { Cause::Error };
    // An endpoint that stands out is named before an error that says nothing.
    let is_named = cause == Cause::Unknown && concentrated(case, &case.details.endpoints).is_some();
    text.extend(
        worst_endpoint(case).filter(|_| !is_named).map(|it| format!(", most often for {}", code(it))),
    );
    let subject = if cause == Cause::Error { plain(&first.message) } else { String::new() };
    Some(Clue::new(Role::Message, cause, text, case.requests_link("")).about(subject))
}

fn log_pattern(case: &Case) -> Option<Clue> {
    let window = case.window();
    let is_new = |it: &&LogPattern| {
        let rate_before = ratio(it.before, window.before_seconds());
        let is_complaint =
            it.severe > 0.0 || COMPLAINTS.iter().any(|word| it.example.to_lowercase().contains(word));
        is_complaint && it.during >= 3.0 && ratio(it.during, window.during_seconds()) >= 20.0 * rate_before
    };
    let first = case.details.log_patterns.iter().find(is_new).filter(|_| !window.baseline.is_empty())?;
    // A stack trace names its exception in the first line or, in Python, in the last.
    let last_line = first.example.trim_end().lines().last().filter(|_| first.example.contains("Traceback ("));
    let message = without_time(last_line.unwrap_or(&first.example));
    let text = format!("it has started to log {}", code(message));
    let constants = first.pattern.trim_end_matches(MORE).split(PLACEHOLDER);
    let constant = constants.max_by_key(|part| part.len()).unwrap_or_default();
    let filter =
        format!("{} {}", term("service", case.service), term("body", constant.trim()).replacen('=', "~", 1));
    // A warning about slowness does not say why.
    let cause = if case.signal() == Signal::Latency { Cause::Unknown } else { Cause::Error };
    Some(
        Clue::new(Role::Message, cause, text, link("logs", "", window, &[("filter", &filter)]))
            .about(plain(message)),
    )
}

/// A log record without the date and time that it starts with.
fn without_time(record: &str) -> &str {
    let is_time = |word: &str| {
        word.contains(['-', '/', ':'])
            && word.chars().all(|it| it.is_ascii_digit() || "-/:.,+TZ[]".contains(it))
    };
    let mut rest = record.trim_start();
    while let Some((_, after)) = rest.split_once(' ').filter(|(word, _)| is_time(word)) {
        rest = after.trim_start();
    }
    rest
}

/// The metrics of the service's own exporters and SDKs that have left their usual range, the furthest first.
fn moved_series(case: &Case) -> Vec<Clue> {
    let mut metrics: BTreeMap<&str, Vec<&Samples>> = BTreeMap::new();
    for series in case.details.samples.iter().filter(|it| it.label("job") != AGENT_JOB) {
        if !ECHOES.iter().any(|word| series.metric.contains(word)) {
            metrics.entry(&series.metric).or_default().push(series);
        }
    }
    let window = case.window();
    let judge = |(metric, all): (&str, Vec<&Samples>)| {
        let is_counter = ["_total", "_sum", "_count"].iter().any(|suffix| metric.ends_with(suffix));
        let points = summed(all.iter().map(|it| if is_counter { it.rates() } else { it.points.clone() }));
        let values = |range: std::ops::Range<u32>| {
            Vec::from_iter(points.iter().filter(|it| range.contains(&it.0)).map(|it| it.1))
        };
        let (before, during) = (values(window.baseline_span()?), values(window.since + 15..u32::MAX));
        let (usual, now) = (quantile(before.clone(), 0.5), quantile(during.clone(), 0.5));
        let spread = quantile(before.clone(), 1.0) - quantile(before.clone(), 0.0);
        let distance = (now - usual).abs() / spread.max(0.1 * usual.abs()).max(0.02 * now.abs());
        let has_moved = before.len() >= 3 && !during.is_empty() && distance >= 5.0;
        let unit = if is_counter { EvidenceUnit::PerSecond } else { EvidenceUnit::Number };
        let per = if is_counter { "/s" } else { "" };
        let text =
            format!("{} went from {}{per} to {}{per} at the onset", code(metric), amount(usual), amount(now));
        let link = link("explore", "", window, &[("query", metric)]);
        has_moved.then(|| (distance, observation(text, link).with_chart(chart(metric, unit, &points))))
    };
    let mut moved = Vec::from_iter(metrics.into_iter().filter_map(judge));
    moved.sort_by(|a, b| b.0.total_cmp(&a.0));
    moved.into_iter().take(MOVED_SERIES_MAX).map(|(_, clue)| clue).collect()
}
