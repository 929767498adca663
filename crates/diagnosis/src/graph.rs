//! Follows added errors and latency down the call graph.
//!
//! A service passes the blame to a callee if the calls to it account for a good part of what the service has
//! gained since its baseline. What no callee accounts for stays with the service.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use metaflow_api::diagnosis::State;

use crate::health::{ADDED_MICROS_MIN, Signal, Symptom, Traffic};
use crate::series::{Comparison, Side, Sides, Window, ratio, surprise};

/// The share for which a callee is followed. One that is unhealthy itself needs less, because waiting for it
/// also makes requests queue in the caller.
const SHARE_MIN: f64 = 0.25;
const UNHEALTHY_SHARE_MIN: f64 = 0.05;
/// The share at which the callees together clear a service.
const EXPLAINED_SHARE: f64 = 0.6;
/// The backoff between retries is in no call's latency, so failing calls do not clear a slow caller.
const RETRIED_SHARE_MAX: f64 = 0.5;

#[derive(Debug, Default)]
pub(crate) struct Graph {
    pub(crate) traffic: BTreeMap<String, Traffic>,
    pub(crate) symptoms: BTreeMap<String, Symptom>,
    /// Requests by client and server, for the clients that have been read.
    pub(crate) calls: BTreeMap<String, BTreeMap<String, Sides>>,
}

/// A service that is unhealthy, or that an unhealthy one points to.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) symptom: Symptom,
    /// The requests that show the symptom.
    pub(crate) sides: Sides,
    pub(crate) blame: Blame,
    /// The largest share first.
    pub(crate) callees: Vec<Callee>,
    /// Clients see added latency that the server does not, so it is in the network or in a queue.
    pub(crate) is_outside: bool,
    /// A callee that gets many more calls per request, and their number before and now.
    pub(crate) fan_out: Option<(String, f64, f64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blame {
    Cleared,
    /// A root cause only if something specific is wrong with it.
    Possible,
    Certain,
}

#[derive(Debug, Clone)]
pub(crate) struct Callee {
    pub(crate) name: String,
    /// Its share of the caller's added errors or latency, from 0 to 1.
    pub(crate) share: f64,
    pub(crate) signal: Signal,
    pub(crate) calls: Comparison,
}

impl Graph {
    /// The unhealthy services and everything that they point to.
    pub(crate) fn trace(&self) -> BTreeMap<String, Node> {
        let mut nodes = BTreeMap::new();
        let unhealthy = self.symptoms.iter().filter(|(_, symptom)| symptom.signal != Signal::Silence);
        let mut queue: VecDeque<(&str, Symptom, &Sides)> = unhealthy
            .filter_map(|(name, it)| Some((name.as_str(), it.clone(), &self.traffic.get(name)?.sides)))
            .collect();
        // A callee whose calls have merely ended must not hide what another caller has seen of it.
        let mut silent = VecDeque::new();
        while let Some((name, symptom, sides)) = queue.pop_front().or_else(|| silent.pop_front()) {
            if nodes.contains_key(name) {
                continue;
            }
            let node = self.node(name, symptom, sides);
            for Callee { name: callee, signal, .. } in &node.callees {
                if let Some((callee, sides)) = self.calls.get(name).and_then(|it| it.get_key_value(callee)) {
                    let sides = self.refusing(callee, &node.symptom.window).unwrap_or(sides);
                    let queue = if *signal == Signal::Silence { &mut silent } else { &mut queue };
                    queue.push_back((callee, inherited(&node.symptom.window, *signal, sides), sides));
                }
            }
            nodes.insert(name.to_owned(), node);
        }
        nodes
    }

    fn node(&self, name: &str, symptom: Symptom, sides: &Sides) -> Node {
        let window = &symptom.window;
        let seen = window.compare(sides.of(symptom.side));
        let served = window.compare(sides.of(sides.available(Side::Server, window)));
        let called = window.compare(&sides.client);
        let has_both = called.is_slower() && window.compare(&sides.server).before.requests > 0.0;
        let own_share =
            if has_both { ratio(served.added_mean_micros(), called.added_mean_micros()) } else { 1.0 };
        let is_outside = own_share < 0.3 && served.during.requests > 0.0;
        let edges = || self.calls.get(name).into_iter().flatten().filter(|(callee, _)| *callee != name);
        // Connections also time out when the accept queue fills up behind a callee that hangs.
        let unreachable = self.traffic.get(name).and_then(|it| it.unreachable.first());
        let is_absent = matches!(symptom.signal, Signal::Silence | Signal::Exit)
            || seen.fails_by(|counts| counts.failed_connections)
                && unreachable.is_none_or(|it| it.is_refused);
        let mut callees: Vec<Callee> = (edges().filter(|_| !is_absent))
            .filter_map(|(callee, calls)| self.follow(&symptom, &seen, &served, callee, calls))
            .filter(|callee| !is_outside || callee.signal != Signal::Latency || served.is_slower())
            .collect();
        callees.sort_by(|a, b| b.share.total_cmp(&a.share));

        let share = |signals: &[Signal]| -> f64 {
            callees.iter().filter(|it| signals.contains(&it.signal)).map(|it| it.share).sum()
        };
        let waiting = share(&[Signal::Latency, Signal::Pending]);
        let errors = share(&[Signal::Failures, Signal::ClientErrors]).min(errors_max(&symptom, &callees));
        let is_waiting = matches!(symptom.signal, Signal::Latency | Signal::Pending)
            || seen.fails_by(|counts| counts.timeouts);
        let explained = if is_waiting { waiting.max(errors) } else { errors };
        let is_also_slow = served.is_slower() && served.added_mean_micros() >= ADDED_MICROS_MIN;
        // A caller that is short of CPU also sees its calls take longer than their servers do.
        let is_confirmed = |callee: &Callee| {
            let server = self.calls.get(name).and_then(|it| it.get(&callee.name)).map(|it| &it.server);
            let server = server.map(|series| window.compare(series)).filter(|it| it.before.requests > 0.0);
            callee.signal != Signal::Latency
                || server.is_none_or(|it| it.added_mean_micros() >= 0.3 * callee.calls.added_mean_micros())
        };
        let is_busy = served.during.micros >= 0.5e6 * window.during_seconds();
        // Errors that begin together with a callee's latency are probably timeouts of the service's own.
        let is_related = |callee: &Callee| {
            let since = self.symptoms.get(&callee.name).map_or(window.since, |it| it.window.since);
            callee.signal != Signal::Silence && (is_waiting || since.abs_diff(window.since) <= 60)
        };
        let blame = match symptom.signal {
            Signal::Silence | Signal::Exit => Blame::Possible,
            _ if explained >= EXPLAINED_SHARE => {
                let is_rest = is_also_slow && waiting.max(errors) < EXPLAINED_SHARE || own_share < 0.5;
                // Rejected calls may be the caller's fault.
                let is_rejected = callees.iter().any(|it| it.signal == Signal::ClientErrors);
                let is_open = is_rest || is_rejected || !callees.iter().all(is_confirmed);
                if is_open { Blame::Possible } else { Blame::Cleared }
            }
            _ if callees.iter().any(is_related) => Blame::Possible,
            Signal::Latency if is_outside && !is_busy => Blame::Possible,
            _ => Blame::Certain,
        };
        let fan_out = edges().find_map(|(callee, calls)| fan_out(window, &served, callee, calls));
        Node { sides: sides.clone(), blame, callees, is_outside, fan_out, symptom }
    }

    /// The callee, if the calls to it account for the caller's symptom.
    fn follow(
        &self,
        symptom: &Symptom,
        seen: &Comparison,
        served: &Comparison,
        name: &str,
        sides: &Sides,
    ) -> Option<Callee> {
        let window = &symptom.window;
        let mut calls = window.compare(sides.of(sides.available(Side::Client, window)));
        // Packets do not tell which process a failed connection is from.
        let refused = self.refusing(name, window).map(|all| window.compare(&all.client).during);
        calls.during.failed_connections = refused.map_or(0.0, |counts| counts.failed_connections);
        let Comparison { before, during } = calls;
        let own = self.symptoms.get(name).filter(|it| !matches!(it.signal, Signal::Silence | Signal::Exit));
        let errors = match symptom.signal {
            Signal::Failures => seen.added_failures(),
            Signal::ClientErrors => seen.added_client_errors(),
            _ => 0.0,
        };
        let has_risen = |now: f64, earlier: f64| {
            let sample = |ratio: f64, attempts: f64| (ratio * attempts, attempts);
            now >= 2.0 * earlier
                && (before.attempts() == 0.0
                    || surprise(sample(now, during.attempts()), sample(earlier, before.attempts())) >= 4.0)
        };
        let when = |holds: bool, share: f64| if holds { share } else { 0.0 };
        let is_failing = has_risen(during.failure_ratio(), before.failure_ratio());
        let is_rejected = has_risen(during.client_error_ratio(), before.client_error_ratio());
        let is_waiting = seen.during.pending + seen.during.timeouts > 0.0;
        let is_down = own.is_some_and(|it| it.state == State::Down) && before.requests > 0.0;
        let is_notable = symptom.signal == Signal::Latency || served.added_mean_micros() >= ADDED_MICROS_MIN;
        let is_slow = is_notable && served.is_slower() && calls.is_slower();
        let began_together = own
            .is_some_and(|it| it.signal == Signal::Failures && it.window.since.abs_diff(window.since) <= 60);
        let is_retried = symptom.signal == Signal::Latency && is_failing && began_together;
        let retried = ratio(calls.added_failures(), served.during.requests).min(RETRIED_SHARE_MAX);
        let shares = [
            (Signal::Failures, when(is_retried, retried)),
            (Signal::Pending, when(is_waiting && during.pending > 0.0 && before.pending == 0.0, 1.0)),
            (Signal::Latency, when(is_slow, ratio(calls.added_micros(), served.added_micros()))),
            (Signal::ClientErrors, when(is_rejected, ratio(calls.added_client_errors(), errors))),
            (Signal::Failures, when(is_failing, ratio(calls.added_failures(), errors))),
            // A client may stop calling a dead server, or wait between its attempts.
            (Signal::Failures, when(is_down, EXPLAINED_SHARE)),
        ];
        let share_min = if own.is_some() { UNHEALTHY_SHARE_MIN } else { SHARE_MIN };
        let shares = shares.map(|(signal, share)| (signal, share.min(1.0)));
        let (signal, share) = shares.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
        if share >= share_min {
            return Some(Callee { name: name.to_owned(), share, signal, calls });
        }
        // Calls over a Unix socket fail without a trace.
        let expected = ratio(before.requests, window.before_seconds()) * window.during_seconds();
        let has_ended = errors > 0.0 && expected >= 5.0 && during.requests <= expected / 4.0;
        has_ended.then(|| Callee { name: name.to_owned(), share: 0.0, signal: Signal::Silence, calls })
    }

    /// All requests to a service, if connections to it fail during the window.
    fn refusing(&self, name: &str, window: &Window) -> Option<&Sides> {
        let sides = &self.traffic.get(name)?.sides;
        (window.compare(&sides.client).during.failed_connections > 0.0).then_some(sides)
    }
}

impl Node {
    /// The requests on the side that shows the symptom.
    pub(crate) fn comparison(&self) -> Comparison {
        self.symptom.window.compare(self.sides.of(self.symptom.side))
    }

    /// Whether requests take too long, as opposed to ending in quick errors.
    pub(crate) fn is_waiting(&self) -> bool {
        let comparison = self.comparison();
        matches!(self.symptom.signal, Signal::Latency | Signal::Pending)
            || comparison.fails_by(|counts| counts.timeouts)
            || comparison.is_slower() && comparison.added_mean_micros() >= 5.0 * ADDED_MICROS_MIN
    }

    /// The requests as the service itself observed them, if it has an agent.
    pub(crate) fn served(&self) -> Comparison {
        let window = &self.symptom.window;
        window.compare(self.sides.of(self.sides.available(Side::Server, window)))
    }
}

/// The services that can be reached from `start`, itself included, the nearest first.
pub(crate) fn reachable<'a>(start: &'a str, next: impl Fn(&'a str) -> Vec<&'a str>) -> Vec<&'a str> {
    let (mut found, mut known) = (vec![start], BTreeSet::from([start]));
    let mut at = 0;
    while let Some(name) = found.get(at) {
        let new: Vec<_> = next(name).into_iter().filter(|name| known.insert(*name)).collect();
        found.extend(new);
        at += 1;
    }
    found
}

/// The largest share that the errors of all callees together can account for.
fn errors_max(symptom: &Symptom, callees: &[Callee]) -> f64 {
    // Of a slow caller's failing callees, only one that is down has a larger share than retries give.
    let is_down = |it: &Callee| it.signal == Signal::Failures && it.share > RETRIED_SHARE_MAX;
    if symptom.signal == Signal::Latency && !callees.iter().any(is_down) { RETRIED_SHARE_MAX } else { 1.0 }
}

/// The symptom of a callee that is unremarkable as a whole, but not for this caller.
fn inherited(window: &Window, signal: Signal, sides: &Sides) -> Symptom {
    let state = match signal {
        Signal::Latency | Signal::Pending => State::Slow,
        Signal::Failures | Signal::ClientErrors | Signal::Exit => State::Failing,
        Signal::Silence => State::Down,
    };
    Symptom { state, signal, side: sides.available(Side::Client, window), window: window.clone() }
}

/// The calls per request before and now, if the additional ones account for much of the added latency.
fn fan_out(window: &Window, served: &Comparison, name: &str, sides: &Sides) -> Option<(String, f64, f64)> {
    let calls = window.compare(sides.of(sides.available(Side::Client, window)));
    let before = ratio(calls.before.requests, served.before.requests);
    let during = ratio(calls.during.requests, served.during.requests);
    let added = (during - before) * calls.during.mean_micros();
    (served.is_slower() && during >= 2.0 * before && added >= SHARE_MIN * served.added_mean_micros())
        .then(|| (name.to_owned(), before, during))
}
