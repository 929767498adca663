//! Finds what separates a service's bad requests from its good ones: the instance, endpoint or client.

use std::collections::BTreeMap;

use metaflow_api::diagnosis::Cause;

use super::{Case, Clue, Role};
use crate::health::Signal;
use crate::series::{Comparison, Counts, ratio};
use crate::text::{code, percent, plain, term};

/// Up to this many values may share a problem, such as the instances on one host.
const CULPRITS_MAX: usize = 3;
/// The share of the problem that they must have.
pub(super) const SHARE_MIN: f64 = 0.8;
/// How many times worse they must be than the rest, per request.
const CONTRAST_MIN: f64 = 4.0;
/// The mean latency of fewer requests is chance.
pub(super) const REQUESTS_MIN: f64 = 3.0;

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

pub(super) fn narrow(case: &Case) -> impl Iterator<Item = Clue> {
    [domain, instance, endpoint, client].into_iter().filter_map(|by| by(case))
}

fn instance(case: &Case) -> Option<Clue> {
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
    Some(Clue::new(Role::Instance, Cause::Instance, text, link).about(subject))
}

/// The host name that has most of the problem, even if there is no other to compare it with.
fn domain(case: &Case) -> Option<Clue> {
    let domains = &case.details.domains;
    let worst = worst(case, domains.iter())?;
    let share = ratio(harm(case, &worst.counts), domains.iter().map(|it| harm(case, &it.counts)).sum());
    let text = format!("{} requests to {}", portion(case, share, "in"), code(&worst.name));
    let link = case.requests_link(&term("request_domain", &worst.name));
    (share >= SHARE_MIN)
        .then(|| Clue::new(Role::Instance, Cause::Instance, text, link).about(plain(&worst.name)))
}

fn endpoint(case: &Case) -> Option<Clue> {
    let (culprits, share) = concentrated(case, &case.details.endpoints)?;
    let names: Vec<_> = culprits.iter().map(|slice| code(&slice.name)).collect();
    let text = format!("{} {}", portion(case, share, "in"), names.join(", "));
    let link = case.requests_link(&term("endpoint", &culprits[0].name));
    Some(Clue::new(Role::Scope, Cause::Endpoint, text, link).about(plain(&culprits[0].name)))
}

/// The endpoint that has most of the problem, even if there is no other to compare it with.
pub(super) fn worst_endpoint<'a>(case: &Case<'a>) -> Option<&'a str> {
    worst(case, case.details.endpoints.iter()).map(|slice| slice.name.as_str())
}

pub(super) fn worst<'a>(case: &Case, slices: impl Iterator<Item = &'a Slice>) -> Option<&'a Slice> {
    let harm = |slice: &Slice| harm(case, &slice.counts);
    slices.max_by(|a, b| harm(a).total_cmp(&harm(b))).filter(|it| harm(it) > 0.0 && !it.name.is_empty())
}

fn client(case: &Case) -> Option<Clue> {
    let (culprits, share) = concentrated(case, &case.details.clients)?;
    let [culprit] = culprits[..] else { return None };
    case.is_known_client(&culprit.name).then_some(())?;
    let text = format!("{} requests from {}", portion(case, share, "in"), plain(&culprit.name));
    Some(client_clue(case, Role::Scope, culprit, text))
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

pub(super) fn client_clue(case: &Case, role: Role, client: &Slice, text: String) -> Clue {
    let link = case.requests_link(&term("client", &client.name));
    Clue::new(role, Cause::Client, text, link).about(plain(&client.name))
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

pub(super) fn concentrated<'a>(case: &Case, slices: &'a [Slice]) -> Option<(Vec<&'a Slice>, f64)> {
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
