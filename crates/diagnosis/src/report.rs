//! Decides which of the suspected services are root causes, and words the findings.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::{Cause, Evidence, EvidenceChart, EvidenceUnit, Finding, ServiceHealth, State};

use crate::cause::{Explanation, figures, is_specific, requests_link};
use crate::graph::{Blame, Callee, Graph, Node, reachable};
use crate::health::Signal;
use crate::series::{Counts, Side, Sides, quantile};
use crate::text::{chart, clock, link, percent, plain, term};

/// The share for which a callee is named although nothing specific is wrong with it.
const FALLBACK_SHARE_MIN: f64 = 0.7;
/// A service of whose problem the root causes account for less has a cause of its own.
const EXPLAINED_SHARE_MIN: f64 = 0.15;
/// The share of a service's added client errors that deployed callers must have to take the blame.
const DEPLOYED_SHARE_MIN: f64 = 0.8;
/// Services with one cause become unhealthy at about the same time.
const SHARED_ONSET_SECONDS: u32 = 90;
const EVIDENCE_MAX: usize = 7;

/// The traced services, and what was found in those that may be root causes.
pub(crate) struct Report<'a> {
    pub(crate) graph: &'a Graph,
    pub(crate) nodes: &'a BTreeMap<String, Node>,
    pub(crate) explanations: &'a BTreeMap<String, Explanation>,
}

impl<'a> Report<'a> {
    /// The most serious first.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut callers: BTreeMap<&str, Vec<(&str, &Callee)>> = BTreeMap::new();
        for name in self.nodes.keys() {
            self.callees(name)
                .into_iter()
                .for_each(|it| callers.entry(&it.name).or_default().push((name, it)));
        }
        callers.values_mut().for_each(|all| all.sort_by(|a, b| b.1.share.total_cmp(&a.1.share)));
        let callers_of = |name: &str| callers.get(name).map_or(&[][..], Vec::as_slice);
        let mut findings: Vec<(bool, Finding)> = vec![];
        for (root, others) in self.causes() {
            let next = |name| {
                let others = others.iter().copied().filter(|_| name == root);
                callers_of(name).iter().map(|it| it.0).chain(others).collect()
            };
            let mut affected = reachable(root, next);
            affected.retain(|name| *name != root && self.is_unhealthy(name));

            let caller = callers_of(root).iter().find(|(name, _)| self.is_unhealthy(name));
            let is_over = self.nodes[root].symptom.signal == Signal::Exit && affected.is_empty();
            findings.push((is_over, self.finding(root, caller, &affected)));
        }
        findings.sort_by_cached_key(|(is_over, it)| {
            // By its order of magnitude, so that similar slowdowns do not change places in every round.
            let delay =
                if it.state == State::Slow { self.added_micros(&it.service).log(4.0) as u32 } else { 0 };
            (*is_over, it.state, Reverse((delay, it.affected.len())), it.since)
        });
        findings.into_iter().map(|(_, finding)| finding).collect()
    }

    /// The state of a service, given the findings.
    pub(crate) fn health(&self, service: &str, findings: &[Finding]) -> ServiceHealth {
        let healthy = ServiceHealth { service: service.to_owned(), ..ServiceHealth::default() };
        let caused = findings.iter().find(|finding| finding.service == service);
        let symptom = match (caused, self.graph.symptoms.get(service)) {
            (Some(_), _) => &self.nodes[service].symptom,
            (None, Some(symptom)) if symptom.signal == Signal::Exit => return healthy,
            (None, Some(symptom)) if symptom.state != State::Slow || symptom.has_expired() => symptom,
            // Slowness that was examined and led to no finding is noise.
            (None, Some(symptom)) => {
                let is_affected = findings.iter().any(|it| it.affected.iter().any(|name| name == service));
                let is_open = |name: &&str| {
                    self.nodes[*name].blame != Blame::Cleared && !self.explanations.contains_key(*name)
                };
                if !is_affected && !self.below(service).iter().any(is_open) {
                    return healthy;
                }
                symptom
            }
            (None, None) => return healthy,
        };
        let comparison = self.nodes.get(service).map(Node::bad_comparison).unwrap_or_default();
        let since = caused.map_or(symptom.window.since, |finding| finding.since);
        let reason = figures(symptom, &comparison);
        ServiceHealth { state: symptom.state, since: Some(since), reason, ..healthy }
    }

    fn is_unhealthy(&self, name: &str) -> bool {
        self.graph.symptoms.get(name).is_some_and(|it| !matches!(it.signal, Signal::Silence | Signal::Exit))
    }

    /// The callees that a service points to. Calls also end when the caller fails before making them, so that
    /// only counts if the callee's process is gone.
    fn callees(&self, name: &str) -> Vec<&'a Callee> {
        let is_gone = |name: &str| {
            let cause = self.explanations.get(name).map(Explanation::cause);
            matches!(cause, Some(Cause::OutOfMemory | Cause::Crash | Cause::Stopped))
        };
        self.nodes[name]
            .callees
            .iter()
            .filter(|it| it.signal != Signal::Silence || is_gone(&it.name))
            .collect()
    }

    fn below<'b>(&self, name: &'b str) -> Vec<&'b str>
    where
        'a: 'b,
    {
        reachable(name, |name| self.callees(name).into_iter().map(|callee| callee.name.as_str()).collect())
    }

    /// The root causes, each with the services that would be one if they did not have the very same cause.
    fn causes(&self) -> BTreeMap<&'a str, Vec<&'a str>> {
        let mut roots = Vec::from_iter(self.roots());
        roots.sort_by(|a, b| self.added_micros(b).total_cmp(&self.added_micros(a)));
        let first_clue = |name: &str| self.explanations[name].clues.first();
        let origin = |name: &'a str| {
            let shared = first_clue(name).filter(|clue| clue.is_shared).map(|clue| &clue.subject);
            let since = |name: &str| self.nodes[name].symptom.window.since;
            let shares = |other: &&&str| {
                let is_same = first_clue(other).is_some_and(|it| it.is_shared && Some(&it.subject) == shared);
                is_same && since(other).abs_diff(since(name)) <= SHARED_ONSET_SECONDS
            };
            // The callee of one that has multiplied its calls is merely overloaded.
            let floods = |other: &&&str| {
                let is_callee = self.nodes[**other]
                    .fan_out
                    .as_ref()
                    .is_some_and(|it| it.other == name && !it.are_retries);
                is_callee
                    && matches!(
                        self.explanations[name].cause(),
                        Cause::Traffic | Cause::Client | Cause::Endpoint | Cause::Unknown
                    )
            };
            roots.iter().find(shares).or_else(|| roots.iter().find(floods)).map_or(name, |it| *it)
        };
        let mut causes: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for root in &roots {
            let origin = Some(origin(root)).filter(|it| origin(it) == *it).unwrap_or(root);
            causes.entry(origin).or_default().extend((origin != *root).then_some(*root));
        }
        causes
    }

    fn roots(&self) -> BTreeSet<&'a str> {
        let is_root = |name: &&str| {
            let callees = self.callees(name);
            match self.explanations[*name].cause() {
                // A slow callee also makes requests hang, or shows in the instance that calls it most.
                Cause::Hang | Cause::Instance if callees.is_empty() => true,
                cause if is_specific(cause) && cause != Cause::Hang => true,
                _ => {
                    self.nodes[*name].blame == Blame::Certain
                        && callees.iter().all(|it| it.signal != Signal::Silence)
                }
            }
        };
        let mut roots: BTreeSet<&str> =
            self.explanations.keys().map(String::as_str).filter(is_root).collect();
        roots.retain(|root| !self.is_noise(root) && !self.rejects_deployment(root));
        // What a root cause calls may only look unhealthy because of it.
        let mut covered: BTreeSet<&str> = roots.iter().flat_map(|root| self.below(root)).collect();
        let mut unhealthy: Vec<&str> = self.nodes.keys().map(String::as_str).collect();
        unhealthy.retain(|name| self.is_unhealthy(name));
        unhealthy.sort_by_key(|name| self.callees(name).is_empty());
        for name in unhealthy {
            if !covered.contains(name) && self.explained(name, &roots) < EXPLAINED_SHARE_MIN {
                // A slow callee does not account for errors if its slowness is noise.
                let is_slow = self.nodes[name].symptom.signal == Signal::Latency;
                let mut choices = [self.fallback(name)].into_iter().chain((!is_slow).then_some(name));
                if let Some(root) =
                    choices.find(|it| self.explanations.contains_key(*it) && !self.is_noise(it))
                {
                    roots.insert(root);
                    covered.extend(self.below(root));
                }
            }
        }
        roots
    }

    /// The largest share of a service's problem that one path to a root cause accounts for.
    fn explained(&self, name: &'a str, roots: &BTreeSet<&str>) -> f64 {
        let (mut shares, mut open) = (BTreeMap::from([(name, 1.0)]), vec![name]);
        let mut largest = if roots.contains(name) { 1.0 } else { 0.0 };
        // No weight is above 1, so a cycle never raises a share.
        while let Some(caller) = open.pop() {
            for callee in self.callees(caller) {
                let (own, below) = callee.weights(&self.nodes[caller].symptom.window);
                if roots.contains(callee.name.as_str()) {
                    largest = f64::max(largest, shares[caller] * own);
                }
                let share = shares[caller] * below;
                if shares.get(callee.name.as_str()).is_none_or(|known| share > *known) {
                    shares.insert(&callee.name, share);
                    open.push(&callee.name);
                }
            }
        }
        largest
    }

    /// Whether a service merely rejects the calls of callers that have just been deployed.
    fn rejects_deployment(&self, name: &str) -> bool {
        let node = &self.nodes[name];
        if node.symptom.signal != Signal::ClientErrors || is_specific(self.explanations[name].cause()) {
            return false;
        }
        let is_deployed_caller = |(caller, explanation): &(&String, &Explanation)| {
            explanation.cause() == Cause::Deployment
                && self.callees(caller).iter().any(|it| it.name == name && it.signal == Signal::ClientErrors)
        };
        let (window, side) = (&node.symptom.window, node.symptom.side);
        let added = |it: &Sides| window.compare(it.of(it.available(side, window))).added_client_errors();
        let deployed = self.explanations.iter().filter(is_deployed_caller);
        let calls = deployed.filter_map(|(caller, _)| self.graph.calls.get(caller)?.get(name));
        // A node with an inherited symptom has only the calls of one caller.
        let all = self.graph.traffic.get(name).map_or(&node.sides, |traffic| &traffic.sides);
        calls.map(added).sum::<f64>() > DEPLOYED_SHARE_MIN * added(all)
    }

    /// The last service on the path of the dominant callees.
    fn fallback(&self, start: &'a str) -> &'a str {
        let nodes = self.nodes;
        let path = reachable(start, |name| {
            let is_dominant =
                |it: &&Callee| it.share >= FALLBACK_SHARE_MIN || nodes[name].blame == Blame::Cleared;
            nodes[name].callees.first().filter(is_dominant).map(|it| it.name.as_str()).into_iter().collect()
        });
        path.last().copied().unwrap_or(start)
    }

    /// Whether a service is only slow, and by so little that it may be harmless.
    fn is_noise(&self, name: &str) -> bool {
        self.nodes[name].symptom.signal == Signal::Latency
            && self.explanations.get(name).is_some_and(|it| self.added_micros(name) < it.harmless_micros)
    }

    /// How much longer a service's slow requests take.
    fn added_micros(&self, name: &str) -> f64 {
        let sparse = |node: &Node| {
            node.symptom.reading.as_ref().filter(|it| it.needs_minutes()).map_or(0.0, |it| it.added_micros())
        };
        let own = self.nodes[name].comparison().added_mean_micros().max(sparse(&self.nodes[name]));
        // The calls of one client may be slower than the rest.
        let of_caller = |(caller, node): (&String, &Node)| {
            let callee = node.callees.iter().find(|it| it.name == name)?;
            // A small delay adds up over the many calls of one request.
            let whole =
                if self.spares_other_calls(caller, callee) { node.served().added_mean_micros() } else { 0.0 };
            Some(callee.calls.added_mean_micros().max(callee.share * sparse(node).max(whole)))
        };
        self.nodes.iter().filter_map(of_caller).fold(own, f64::max)
    }

    /// Whether the caller's other calls are about as fast as before. A loaded host delays them all.
    fn spares_other_calls(&self, caller: &str, callee: &Callee) -> bool {
        let window = &self.nodes[caller].symptom.window;
        let others =
            self.graph.calls.get(caller).into_iter().flatten().filter(|(name, _)| **name != callee.name);
        let others = others.map(|(_, sides)| window.compare(sides.of(sides.available(Side::Client, window))));
        let added =
            Vec::from_iter(others.filter(|it| it.during.requests > 0.0).map(|it| it.added_mean_micros()));
        !added.is_empty() && 10.0 * quantile(added, 0.5) <= callee.calls.added_mean_micros()
    }

    fn finding(&self, root: &str, caller: Option<&(&str, &Callee)>, affected: &[&str]) -> Finding {
        let (node, explanation) = (&self.nodes[root], &self.explanations[root]);
        let (symptom, clues) = (&node.symptom, &explanation.clues);
        let window = &symptom.window;
        let since =
            explanation.crashing_since.filter(|_| symptom.signal == Signal::Exit).unwrap_or(window.since);
        let own_figures = figures(symptom, &node.bad_comparison());
        let (name, state) = (plain(root), symptom.state.name());
        let opening = match caller {
            None if symptom.signal == Signal::Exit => format!("{name} is unstable"),
            None => format!("{name} has been {state} since {}", clock(since)),
            Some((caller, callee)) => {
                let own = &self.nodes[*caller].symptom;
                let (caller, time) = (plain(caller), clock(own.window.since));
                let reason = match callee.signal {
                    Signal::Latency if symptom.state != State::Down => {
                        format!("; {} of the added time is in {name}", percent(callee.share))
                    }
                    _ => format!(" because {name} is {state}"),
                };
                format!("{caller} has been {} since {time}{reason}", own.state.name())
            }
        };
        let cause = explanation.cause();
        let mut clauses = explanation.clauses();
        // These figures say what is wrong, where the state alone would not.
        if cause == Cause::Unknown || symptom.reading.as_ref().is_some_and(|it| it.needs_minutes()) {
            clauses.insert(0, &own_figures);
            clauses.truncate(3);
        }
        let about = |name: &str, text: &str, link, chart| Evidence {
            text: format!("{}: {text}", plain(name)),
            link,
            chart,
        };
        let mut evidence =
            Vec::from_iter(clues.iter().map(|it| about(root, &it.text, it.link.clone(), it.chart.clone())));
        evidence.truncate(EVIDENCE_MAX - 2);
        if symptom.signal != Signal::Exit {
            // Latency that is added outside the server shows only in the callers' measurements.
            let tab = node.is_outside.then_some(("tab", "dependencies"));
            let link = link("service", root, window, tab.as_slice());
            evidence.push(about(root, &own_figures, link, symptom_chart(node)));
        }
        if let Some((caller, _)) = caller {
            let own = &self.nodes[*caller];
            let link = requests_link(&term("server", caller), own.symptom.signal, &own.symptom.window);
            let text = figures(&own.symptom, &own.bad_comparison());
            evidence.push(about(caller, &text, link, symptom_chart(own)));
        }
        Finding {
            summary: format!("{opening}: {}.", clauses.join("; ")),
            service: root.to_owned(),
            state: symptom.state,
            cause,
            subject: clues
                .first()
                .filter(|_| cause != Cause::Unknown)
                .map(|it| it.subject.clone())
                .unwrap_or_default(),
            since,
            affected: affected.iter().map(ToString::to_string).collect(),
            evidence,
            added_time: explanation.added_time.clone(),
            incident: String::new(),
        }
    }
}

fn symptom_chart(Node { symptom, sides, .. }: &Node) -> Option<EvidenceChart> {
    let (name, unit, value): (_, _, fn(&Counts) -> f64) = match symptom.signal {
        Signal::Failures => ("Failed requests", EvidenceUnit::Ratio, Counts::failure_ratio),
        Signal::ClientErrors => ("Rejected requests", EvidenceUnit::Ratio, Counts::client_error_ratio),
        Signal::Latency => ("Mean latency", EvidenceUnit::Microseconds, Counts::mean_micros),
        Signal::Pending | Signal::Silence | Signal::Exit => {
            ("Responses in 10 s", EvidenceUnit::Number, |it| it.responses)
        }
    };
    chart(
        name,
        unit,
        &symptom.window.around(sides.of(symptom.side).iter().map(|(time, it)| (*time, value(it)))),
    )
}
