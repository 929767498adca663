//! Finds what separates a service's bad requests from its good ones: the instance, endpoint or client.

use std::collections::BTreeMap;

use metaflow_api::diagnosis::Cause;

use super::{Case, Clue, observation};
use crate::health::Signal;
use crate::series::{Comparison, Counts, quantile, ratio};
use crate::text::{amount, code, duration, percent, plain, term};

/// Up to this many values may share a problem, such as the instances on one host.
const CULPRITS_MAX: usize = 3;
/// The share of the problem that they must have.
const SHARE_MIN: f64 = 0.8;
/// How many times worse they must be than the rest, per request.
const CONTRAST_MIN: f64 = 4.0;
/// The mean latency of fewer requests is chance.
const REQUESTS_MIN: f64 = 3.0;
/// HTTP's Too Many Requests, and gRPC's `RESOURCE_EXHAUSTED`.
const RATE_LIMIT_CODES: [i32; 2] = [429, 8];

/// The requests with one value of a tag.
#[derive(Debug, Clone, Default)]
pub(crate) struct Slice {
    pub(crate) name: String,
    pub(crate) counts: Comparison,
}

/// The requests to one address.
#[derive(Debug, Clone, Default)]
pub(crate) struct Instance {
    /// The pod, or else the process.
    pub(crate) name: String,
    pub(crate) host: String,
    pub(crate) ip: String,
    pub(crate) port: u16,
    /// The lowest process ID, or 0 if there is none.
    pub(crate) pid: u32,
    /// The host of one of its clients.
    pub(crate) client_host: String,
    pub(crate) counts: Comparison,
}

pub(super) fn instance(case: &Case) -> Option<Clue> {
    // One process may have several ports.
    let mut processes: BTreeMap<_, (&Instance, Comparison)> = BTreeMap::new();
    for it in &case.details.instances {
        let key = (&it.host, it.pid, (it.pid == 0).then_some(&it.ip));
        let (_, sum) = processes.entry(key).or_insert_with(|| (it, Comparison::default()));
        *sum = Comparison { before: sum.before + it.counts.before, during: sum.during + it.counts.during };
    }
    let (instances, counts): (Vec<&Instance>, Vec<Comparison>) = processes.into_values().unzip();
    let (culprits, share) = concentration(case, &counts)?;
    let label = |at: &usize| {
        let Instance { name, host, ip, port, .. } = instances[*at];
        let address = if ip.contains(':') { format!("[{ip}]:{port}") } else { format!("{ip}:{port}") };
        if instances.iter().filter(|other| other.name == *name).count() == 1 && name != ip {
            format!("{} ({address})", plain(name))
        } else if host.is_empty() {
            address
        } else {
            format!("{address} on {}", plain(host))
        }
    };
    let subject = culprits.iter().map(label).collect::<Vec<_>>().join(", ");
    let active = counts.iter().filter(|it| it.during.attempts() > 0.0).count();
    let text =
        format!("{} {} of its {active} instances, {subject}", portion(case, share, "on"), culprits.len());
    let Instance { host, ip, port, .. } = instances[culprits[0]];
    let host = if host.is_empty() { String::new() } else { term("host_1", host) };
    let link = case.requests_link(format!("{} port={port} {host}", term("ip_1", ip)).trim());
    Some(Clue { cause: Cause::Instance, subject, text, link })
}

/// The host name that has most of the problem, even if there is no other to compare it with.
pub(super) fn domain(case: &Case) -> Option<Clue> {
    let domains = &case.details.domains;
    let worst = worst(case, domains.iter())?;
    let share = ratio(harm(case, &worst.counts), domains.iter().map(|it| harm(case, &it.counts)).sum());
    (share >= SHARE_MIN).then(|| Clue {
        cause: Cause::Instance,
        subject: plain(&worst.name),
        text: format!("{} requests to {}", portion(case, share, "in"), code(&worst.name)),
        link: case.requests_link(&term("request_domain", &worst.name)),
    })
}

pub(super) fn endpoint(case: &Case) -> Option<Clue> {
    let (culprits, share) = concentrated(case, &case.details.endpoints)?;
    let names: Vec<_> = culprits.iter().map(|slice| code(&slice.name)).collect();
    let text = format!("{} {}", portion(case, share, "in"), names.join(", "));
    let link = case.requests_link(&term("endpoint", &culprits[0].name));
    Some(Clue { cause: Cause::Endpoint, subject: plain(&culprits[0].name), text, link })
}

/// A new endpoint that is the slowest, and that runs for long enough to hold up the others.
pub(super) fn new_endpoint(case: &Case) -> Option<Clue> {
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
    (case.is_waiting() && is_new && is_heavy && !slowest.name.is_empty()).then(|| Clue {
        cause: Cause::Endpoint,
        subject: plain(&slowest.name),
        text: format!("{} is new, and takes {}", code(&slowest.name), duration(during.mean_micros())),
        link: case.requests_link(&term("endpoint", &slowest.name)),
    })
}

/// The endpoint that has most of the problem, even if there is no other to compare it with.
pub(super) fn worst_endpoint<'a>(case: &Case<'a>) -> Option<&'a str> {
    worst(case, case.details.endpoints.iter()).map(|slice| slice.name.as_str())
}

pub(super) fn worst<'a>(case: &Case, slices: impl Iterator<Item = &'a Slice>) -> Option<&'a Slice> {
    let harm = |slice: &Slice| harm(case, &slice.counts);
    slices.max_by(|a, b| harm(a).total_cmp(&harm(b))).filter(|it| harm(it) > 0.0 && !it.name.is_empty())
}

pub(super) fn client(case: &Case) -> Option<Clue> {
    let (culprits, share) = concentrated(case, &case.details.clients)?;
    let [culprit] = culprits[..] else { return None };
    let text = format!("{} requests from {}", portion(case, share, "in"), plain(&culprit.name));
    Some(client_clue(case, culprit, text))
}

/// A client that has appeared or multiplied its requests, and has most of the problem or the added load.
pub(super) fn new_client(case: &Case) -> Option<Clue> {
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
        has_multiplied && 2.0 * before < total_before && !it.name.is_empty()
    };
    let has_load =
        |it: &&Slice| added(it) >= total_before.max(SHARE_MIN * clients.iter().map(added).sum::<f64>());
    let with_problem = concentrated(case, clients).and_then(|(culprits, _)| culprits.first().copied());
    let culprit = with_problem.filter(is_new).or_else(|| clients.iter().filter(is_new).find(has_load))?;
    let (before, during) = rates(&culprit.counts);
    let mut text = format!("{} sends {} requests/s", plain(&culprit.name), amount(during));
    text +=
        &if before > 0.0 { format!(", up from {}", amount(before)) } else { " and sent none before".into() };
    Some(client_clue(case, culprit, text))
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
        return Some(observation(text + ", which may be retries", case.service_link()));
    }
    Some(Clue { cause: Cause::Traffic, subject: String::new(), text, link: case.service_link() })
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

/// Whether the mean latency has risen mostly because slow endpoints have a larger share of the requests.
pub(super) fn is_other_mix(case: &Case) -> bool {
    let known = case.details.endpoints.iter().filter(|slice| slice.counts.before.requests > 0.0);
    let (added, requests) = known.fold((0.0, 0.0), |(added, requests), Slice { counts, .. }| {
        (added + counts.added_micros(), requests + counts.during.requests)
    });
    !case.details.endpoints.is_empty()
        && ratio(added, requests) < 0.3 * case.node.comparison().added_mean_micros()
}

fn client_clue(case: &Case, client: &Slice, text: String) -> Clue {
    let link = case.requests_link(&term("client", &client.name));
    Clue { cause: Cause::Client, subject: plain(&client.name), text, link }
}

fn portion(case: &Case, share: f64, preposition: &str) -> String {
    let what = match case.signal() {
        Signal::Latency => "added time is",
        Signal::Pending => "waiting requests are",
        _ => "errors are",
    };
    format!("{} of its {what} {preposition}", percent(share))
}

/// How much of the symptom these requests have.
fn harm(case: &Case, counts: &Comparison) -> f64 {
    let before = if counts.before.attempts() > 0.0 { counts.before } else { case.node.comparison().before };
    let counts = Comparison { before, during: counts.during };
    match case.signal() {
        Signal::Latency => counts.added_micros(),
        Signal::ClientErrors => counts.added_client_errors(),
        Signal::Pending => counts.during.pending,
        Signal::Failures | Signal::Silence | Signal::Exit => counts.added_failures(),
    }
}

fn concentrated<'a>(case: &Case, slices: &'a [Slice]) -> Option<(Vec<&'a Slice>, f64)> {
    let (culprits, share) = concentration(case, &slices.iter().map(|it| it.counts).collect::<Vec<_>>())?;
    let culprits: Vec<_> = culprits.into_iter().map(|at| &slices[at]).collect();
    // Frequent requests that queue behind a few much slower ones have most of the added time.
    let added = |it: &Slice| ratio(harm(case, &it.counts), it.counts.during.requests);
    let worst = culprits.iter().copied().map(added).fold(0.0, f64::max);
    let are_victims = case.signal() == Signal::Latency
        && slices.iter().any(|it| it.counts.during.requests >= REQUESTS_MIN && added(it) > 2.0 * worst);
    (!are_victims && culprits.iter().all(|slice| !slice.name.is_empty())).then_some((culprits, share))
}

/// The few slices that have the problem while the others do not, the worst first, and their share of it.
fn concentration(case: &Case, slices: &[Comparison]) -> Option<(Vec<usize>, f64)> {
    // Failed connections have no endpoint or client.
    if case.is_absent() {
        return None;
    }
    let mut ranked: Vec<(f64, usize)> = slices.iter().map(|it| harm(case, it)).zip(0..).collect();
    ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
    let total = |part: &[(f64, usize)]| {
        let counts: Counts = part.iter().map(|(_, at)| slices[*at].during).sum();
        (part.iter().map(|(harm, _)| harm).sum::<f64>(), counts.attempts() + counts.pending)
    };
    let (all_harm, _) = total(&ranked);
    let size = (1..=CULPRITS_MAX.min(ranked.len()))
        .find(|size| total(&ranked[..*size]).0 >= SHARE_MIN * all_harm)?;
    let ((harm, requests), (rest_harm, rest_requests)) = (total(&ranked[..size]), total(&ranked[size..]));
    // The rest must be large enough to have shown the problem, and more than health checks.
    let is_comparable = rest_requests >= 5.0_f64.max(0.1 * requests);
    (harm > 0.0 && is_comparable && ratio(harm, requests) >= CONTRAST_MIN * ratio(rest_harm, rest_requests))
        .then(|| (ranked[..size].iter().map(|(_, at)| *at).collect(), harm / all_harm))
}
