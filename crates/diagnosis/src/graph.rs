//! Follows added errors and latency down the call graph.
//!
//! A service passes the blame to a callee if the calls to it account for a good part of what the service has
//! gained since its baseline. What no callee accounts for stays with the service.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use metaflow_api::diagnosis::State;

use crate::health::{ADDED_MICROS_MIN, Signal, Symptom, Traffic};
use crate::series::{BUCKET_SECONDS, Comparison, Series, Side, Sides, Window, ratio, surprise};

/// The share for which a callee is followed. One that is unhealthy itself needs less if waiting for it can
/// also make requests queue in the caller.
const SHARE_MIN: f64 = 0.25;
const UNHEALTHY_SHARE_MIN: f64 = 0.05;
/// The share at which the callees together clear a service.
const EXPLAINED_SHARE: f64 = 0.6;
/// The part of the latency that a caller has gained which its callee must show too.
const CONFIRMED_SHARE_MIN: f64 = 0.3;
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
    /// Another callee with a good share of the added latency, whose calls have changed too little to be
    /// followed.
    pub(crate) slower_callee: Option<(String, f64)>,
    /// Clients see added latency that the server does not, so it is in the network or in a queue.
    pub(crate) is_outside: bool,
    /// A callee to which it makes many more calls per request, and a caller that does so to it.
    pub(crate) fan_out: Option<FanOut>,
    pub(crate) amplifier: Option<FanOut>,
    pub(crate) bottleneck: Option<Bottleneck>,
}

#[derive(Debug, Clone)]
pub(crate) struct FanOut {
    /// The callee or the caller.
    pub(crate) other: String,
    /// The calls per request.
    pub(crate) before: f64,
    pub(crate) during: f64,
    /// The additional calls' share of the caller's added latency.
    pub(crate) share: f64,
    /// Whether many of them fail.
    pub(crate) are_retries: bool,
}

/// What requests queue for, judging by how many things the service does at a time.
#[derive(Debug, Clone)]
pub(crate) enum Bottleneck {
    /// It always has this many calls in flight.
    Calls { callee: String, width: u32 },
    /// Requests keep coming, but no longer lead to calls.
    Starved { callee: String },
    /// It always serves this many requests.
    Workers { width: u32 },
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
    /// Whether the callee's own figures show its added latency, or it has none.
    pub(crate) is_confirmed: bool,
}

impl Callee {
    /// How much of the caller's problem a cause in this callee accounts for, and one in what it calls in
    /// turn. Errors and queues can multiply.
    pub(crate) fn weights(&self, window: &Window) -> (f64, f64) {
        if self.signal != Signal::Latency || is_busy(&self.calls, window) {
            return (1.0, 1.0);
        }
        (self.share, self.share * if self.is_confirmed { 1.0 } else { CONFIRMED_SHARE_MIN })
    }
}

impl Graph {
    /// The unhealthy services and everything that they point to.
    pub(crate) fn trace(&self) -> BTreeMap<String, Node> {
        let mut nodes = BTreeMap::new();
        let unhealthy =
            self.symptoms.iter().filter(|(_, it)| it.signal != Signal::Silence && !it.has_expired());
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
        let own_share = own_share(window, sides).unwrap_or(1.0);
        // Only the calls of its callers may show how long a service without an agent takes to reach.
        let is_remote = self.callers(name).any(|(_, calls)| {
            let added = |series| window.compare(series).added_mean_micros();
            own_share >= 1.0
                && sides.client.is_empty()
                && !calls.server.is_empty()
                && added(&calls.client) - added(&calls.server)
                    >= ADDED_MICROS_MIN.max(0.2 * added(&calls.client))
        });
        let is_outside = own_share < 0.3 && served.during.requests > 0.0 || is_remote;
        let edges = || self.calls.get(name).into_iter().flatten().filter(|(callee, _)| *callee != name);
        // Connections also time out when the accept queue fills up behind a callee that hangs.
        let unreachable = self.traffic.get(name).and_then(|it| it.unreachable.first());
        let is_absent = matches!(symptom.signal, Signal::Silence | Signal::Exit)
            || seen.fails_by(|counts| counts.failed_connections)
                && unreachable.is_none_or(|it| it.is_refused);
        let may_queue = served.is_slower() && is_busy(&served, window);
        let mut callees: Vec<Callee> = (edges().filter(|_| !is_absent))
            .filter_map(|(callee, calls)| self.follow(&symptom, &seen, &served, callee, calls))
            .filter(|callee| !is_outside || callee.signal != Signal::Latency || may_queue)
            // If both the calls to it and those from it are delayed on the way, its own network is slow.
            .filter(|callee| !is_remote || callee.is_confirmed)
            .collect();
        callees.sort_by(|a, b| b.share.total_cmp(&a.share));
        let blame = self.blame(&symptom, [&seen, &served], &callees, own_share, is_outside);

        let fan_out = edges().filter_map(|(callee, calls)| multiplied(window, &served, callee, calls));
        let fan_out = fan_out
            .filter(|it| served.is_slower() && it.share >= SHARE_MIN)
            .max_by(|a, b| a.share.total_cmp(&b.share));
        let amplifier = self.callers(name).find_map(|(caller, calls)| {
            let own = &self.traffic.get(caller)?.sides;
            multiplied(window, &window.compare(own.of(own.available(Side::Server, window))), caller, calls)
        });
        let bottleneck = match is_outside {
            true => constant_width(window, &sides.server).map(|width| Bottleneck::Workers { width }),
            false => {
                edges().find_map(|(callee, calls)| bottleneck(window, sides.of(symptom.side), callee, calls))
            }
        };
        let is_slow = served.is_slower() && served.added_mean_micros() >= ADDED_MICROS_MIN;
        let others = edges().filter(|(callee, _)| callees.iter().all(|it| it.name != **callee));
        let slower_callee =
            largest_share(window, &served, others).filter(|_| is_slow && !is_outside && !is_absent);
        let sides = sides.clone();
        Node { sides, blame, callees, slower_callee, is_outside, fan_out, amplifier, bottleneck, symptom }
    }

    /// `own_share` is the part of the latency that clients have gained which the service has too.
    fn blame(
        &self,
        symptom: &Symptom,
        [seen, served]: [&Comparison; 2],
        callees: &[Callee],
        own_share: f64,
        is_outside: bool,
    ) -> Blame {
        let window = &symptom.window;
        let share = |signals: &[Signal]| -> f64 {
            callees.iter().filter(|it| signals.contains(&it.signal)).map(|it| it.share).sum()
        };
        let waiting = share(&[Signal::Latency, Signal::Pending]);
        let errors = share(&[Signal::Failures, Signal::ClientErrors]).min(errors_max(symptom, callees));
        let is_waiting = matches!(symptom.signal, Signal::Latency | Signal::Pending)
            || seen.fails_by(|counts| counts.timeouts);
        let explained = if is_waiting { waiting.max(errors) } else { errors };
        let is_also_slow = served.is_slower() && served.added_mean_micros() >= ADDED_MICROS_MIN;
        // Errors that begin together with a callee's latency are probably timeouts of the service's own.
        let is_related = |callee: &Callee| {
            let since = self.symptoms.get(&callee.name).map_or(window.since, |it| it.window.since);
            callee.signal != Signal::Silence && (is_waiting || since.abs_diff(window.since) <= 60)
        };
        match symptom.signal {
            Signal::Silence | Signal::Exit => Blame::Possible,
            _ if explained >= EXPLAINED_SHARE => {
                let is_rest = is_also_slow && waiting.max(errors) < EXPLAINED_SHARE || own_share < 0.5;
                // Rejected calls may be the caller's fault.
                let is_rejected = callees.iter().any(|it| it.signal == Signal::ClientErrors);
                let is_open = is_rest || is_rejected || !callees.iter().all(|it| it.is_confirmed);
                if is_open { Blame::Possible } else { Blame::Cleared }
            }
            _ if callees.iter().any(is_related) => Blame::Possible,
            Signal::Latency if is_outside && !is_busy(served, window) => Blame::Possible,
            _ => Blame::Certain,
        }
    }

    /// The calls to a service, of the callers that have been read.
    fn callers<'a>(&'a self, name: &'a str) -> impl Iterator<Item = (&'a String, &'a Sides)> {
        self.calls
            .iter()
            .filter(move |(caller, _)| *caller != name)
            .filter_map(move |(caller, all)| Some((caller, all.get(name)?)))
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
                    || own.is_some_and(|it| it.state <= State::Failing)
                    || surprise(sample(now, during.attempts()), sample(earlier, before.attempts())) >= 4.0)
        };
        let when = |holds: bool, share: f64| if holds { share } else { 0.0 };
        let is_failing = has_risen(during.failure_ratio(), before.failure_ratio());
        let is_rejected = has_risen(during.client_error_ratio(), before.client_error_ratio());
        let is_waiting = seen.during.pending + seen.during.timeouts > 0.0;
        let is_down = own.is_some_and(|it| it.state == State::Down) && before.requests > 0.0;
        let is_notable = symptom.signal == Signal::Latency || served.added_mean_micros() >= ADDED_MICROS_MIN;
        // A tail, or one slow endpoint, hardly moves the mean of the caller or the callee.
        let is_slow = is_notable
            && (served.is_slower() || window.is_sparse && symptom.signal == Signal::Latency)
            && (calls.is_slower()
                || own.is_some_and(|it| it.signal == Signal::Latency && it.window.is_sparse));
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
        let shares = shares.map(|(signal, share)| (signal, share.min(1.0)));
        let (signal, share) = shares.into_iter().max_by(|a, b| a.1.total_cmp(&b.1))?;
        let is_amplified = own.is_some() && (signal != Signal::Latency || is_busy(&calls, window));
        if share >= if is_amplified { UNHEALTHY_SHARE_MIN } else { SHARE_MIN } {
            // A caller that is short of CPU also sees its calls take longer than their servers do.
            let server = Some(window.compare(&sides.server)).filter(|it| it.before.requests > 0.0);
            let is_confirmed = signal != Signal::Latency
                || server.is_none_or(|it| {
                    it.added_mean_micros() >= CONFIRMED_SHARE_MIN * calls.added_mean_micros()
                });
            return Some(Callee { name: name.to_owned(), share, signal, calls, is_confirmed });
        }
        // Calls over a Unix socket fail without a trace.
        let expected = ratio(before.requests, window.before_seconds()) * window.during_seconds();
        let has_ended = errors > 0.0 && expected >= 5.0 && during.requests <= expected / 4.0;
        has_ended.then(|| Callee {
            name: name.to_owned(),
            share: 0.0,
            signal: Signal::Silence,
            calls,
            is_confirmed: true,
        })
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

    /// The same up to the last bad bucket. A symptom is held for a while after a recovery, whose requests
    /// would dilute the figures that stay on record.
    pub(crate) fn bad_comparison(&self) -> Comparison {
        let window = Window { end: self.bad_until(), ..self.symptom.window.clone() };
        window.compare(self.sides.of(self.symptom.side))
    }

    /// Whether its latest requests have been good.
    pub(crate) fn is_recovering(&self) -> bool {
        self.sides.of(self.symptom.side).range(self.bad_until() + 1..).any(|(_, it)| it.attempts() > 0.0)
    }

    fn bad_until(&self) -> u32 {
        let Symptom { window, reading, side, .. } = &self.symptom;
        let last = reading.as_ref().and_then(|reading| reading.last_bad(self.sides.of(*side)));
        let until = last.filter(|time| *time >= window.since).map(|time| time + BUCKET_SECONDS - 1);
        until.map_or(window.end, |until| until.min(window.end))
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

/// Of the callees that are only a little slower, the one with most of a service's added latency, if that is a
/// good share.
fn largest_share<'a>(
    window: &Window,
    served: &Comparison,
    edges: impl Iterator<Item = (&'a String, &'a Sides)>,
) -> Option<(String, f64)> {
    let share = |calls: &Sides| {
        let calls = window.compare(calls.of(calls.available(Side::Client, window)));
        if calls.is_slower() { 0.0 } else { ratio(calls.added_micros(), served.added_micros()).min(1.0) }
    };
    let largest = edges.map(|(callee, calls)| (callee, share(calls))).max_by(|a, b| a.1.total_cmp(&b.1));
    largest.filter(|(_, share)| *share >= SHARE_MIN).map(|(callee, share)| (callee.clone(), share))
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

/// Whether a request is in flight for at least half of the time. With less, hardly any wait for another.
fn is_busy(requests: &Comparison, window: &Window) -> bool {
    requests.during.micros >= 0.5e6 * window.during_seconds()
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
    Symptom {
        state,
        signal,
        side: sides.available(Side::Client, window),
        window: window.clone(),
        reading: None,
    }
}

/// The part of the latency that a service's clients have gained which it has gained too, if both are known.
fn own_share(window: &Window, sides: &Sides) -> Option<f64> {
    let (called, served) = (window.compare(&sides.client), window.compare(&sides.server));
    // The server's agent may have missed the very requests that are slow.
    let has_all = served.before.requests > 0.0 && served.during.responses >= 0.8 * called.during.responses;
    (called.is_slower() && has_all).then(|| ratio(served.added_mean_micros(), called.added_mean_micros()))
}

/// These calls of a caller, if there are at least twice as many for each request that it has `served`.
fn multiplied(window: &Window, served: &Comparison, other: &str, sides: &Sides) -> Option<FanOut> {
    let calls = window.compare(sides.of(sides.available(Side::Client, window)));
    let before = ratio(calls.before.requests, served.before.requests);
    let during = ratio(calls.during.requests, served.during.requests);
    let share = ratio((during - before) * calls.during.mean_micros(), served.added_mean_micros()).min(1.0);
    let are_retries = calls.during.failure_ratio() >= 0.2;
    (served.before.requests > 0.0 && during >= 2.0 * before && during > 0.0).then(|| FanOut {
        other: other.to_owned(),
        before,
        during,
        share,
        are_retries,
    })
}

fn bottleneck(window: &Window, requests: &Series, callee: &str, sides: &Sides) -> Option<Bottleneck> {
    let seen = window.compare(requests);
    let series = sides.of(sides.available(Side::Client, window));
    let Comparison { before, during } = window.compare(series);
    let expected = ratio(before.requests, window.before_seconds()) * window.during_seconds();
    let was_needed = before.requests >= 0.5 * seen.before.requests && expected >= 20.0;
    // The onset's own bucket still has calls.
    let latest = |series: &Series| -> f64 {
        series.range(window.end.saturating_sub(3 * BUCKET_SECONDS)..).map(|(_, it)| it.attempts()).sum()
    };
    // Calls also end when nobody asks for them.
    let is_asked = latest(requests) + seen.during.pending > 0.0;
    if was_needed && is_asked && latest(series) == 0.0 && during.failures() + during.pending == 0.0 {
        return Some(Bottleneck::Starved { callee: callee.to_owned() });
    }
    constant_width(window, series).map(|width| Bottleneck::Calls { callee: callee.to_owned(), width })
}

/// The number of requests in flight, if that is steadily a whole number and differs from before. By Little's
/// law, it is the sum of their latencies per second. Without a limit, it would vary as their arrivals do.
fn constant_width(window: &Window, series: &Series) -> Option<u32> {
    let whole = window.during().start + BUCKET_SECONDS..window.end.saturating_sub(BUCKET_SECONDS);
    let buckets = series.iter().filter(|(time, _)| whole.contains(time));
    let widths = Vec::from_iter(buckets.map(|(_, it)| it.micros / 1e6 / f64::from(BUCKET_SECONDS)));
    let mean = ratio(widths.iter().sum(), widths.len() as f64);
    // Handing a connection or worker over takes a moment.
    let width = (mean - 0.05).ceil();
    let is_steady = widths.len() >= 3 && widths.iter().all(|it| (it - mean).abs() <= 0.12 * mean);
    let before = ratio(window.compare(series).before.micros / 1e6, window.before_seconds());
    (is_steady && width >= 1.0 && mean >= 0.85 * width && (before - mean).abs() > 0.1 * mean)
        .then_some(width as u32)
}
