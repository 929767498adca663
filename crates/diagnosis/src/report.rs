//! Decides which of the suspected services are root causes, and words the findings.

use std::collections::{BTreeMap, BTreeSet};

use metaflow_api::diagnosis::{Cause, Evidence, Finding, ServiceHealth, State};

use crate::cause::{Clue, Explanation, figures, is_specific, requests_link};
use crate::graph::{Blame, Callee, Graph, Node, reachable};
use crate::health::Signal;
use crate::series::Sides;
use crate::text::{Zone, link, percent, plain, term};

/// The share for which a callee is named although nothing specific is wrong with it.
const FALLBACK_SHARE_MIN: f64 = 0.7;
/// The share of a service's added client errors that deployed callers must have to take the blame.
const DEPLOYED_SHARE_MIN: f64 = 0.8;
const EVIDENCE_MAX: usize = 7;

/// The traced services, and what was found in those that may be root causes.
pub(crate) struct Report<'a> {
    pub(crate) graph: &'a Graph,
    pub(crate) nodes: &'a BTreeMap<String, Node>,
    pub(crate) explanations: &'a BTreeMap<String, Explanation>,
    pub(crate) zone: Zone<'a>,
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
        for root in self.roots() {
            let mut affected = reachable(root, |name| callers_of(name).iter().map(|it| it.0).collect());
            affected.retain(|name| *name != root && self.is_unhealthy(name));

            let caller = callers_of(root).iter().find(|(name, _)| self.is_unhealthy(name));
            let is_over = self.nodes[root].symptom.signal == Signal::Exit && affected.is_empty();
            findings.push((is_over, self.finding(root, caller, &affected)));
        }
        findings.sort_by_key(|(is_over, it)| (*is_over, it.state, usize::MAX - it.affected.len(), it.since));
        findings.into_iter().map(|(_, finding)| finding).collect()
    }

    /// The state of a service, given the findings.
    pub(crate) fn health(&self, service: &str, findings: &[Finding]) -> ServiceHealth {
        let healthy = ServiceHealth { service: service.to_owned(), ..ServiceHealth::default() };
        let caused = findings.iter().find(|finding| finding.service == service);
        let symptom = match (caused, self.graph.symptoms.get(service)) {
            (Some(_), _) => &self.nodes[service].symptom,
            (None, Some(symptom)) if symptom.signal == Signal::Exit => return healthy,
            (None, Some(symptom)) if symptom.state != State::Slow => symptom,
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
        let comparison = self.nodes.get(service).map(Node::comparison).unwrap_or_default();
        let since = caused.map_or(symptom.window.since, |finding| finding.since);
        let reason = figures(symptom.signal, &comparison);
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
            if !covered.contains(name) && !self.below(name).iter().any(|name| roots.contains(name)) {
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
        let node = &self.nodes[name];
        // The calls of one client may be slower than the rest.
        let calls =
            self.nodes.values().flat_map(|caller| &caller.callees).filter(|callee| callee.name == name);
        let added = calls
            .map(|it| it.calls.added_mean_micros())
            .fold(node.comparison().added_mean_micros(), f64::max);
        node.symptom.signal == Signal::Latency
            && self.explanations.get(name).is_some_and(|it| added < it.harmless_micros)
    }

    fn finding(&self, root: &str, caller: Option<&(&str, &Callee)>, affected: &[&str]) -> Finding {
        let (node, explanation) = (&self.nodes[root], &self.explanations[root]);
        let (symptom, clues) = (&node.symptom, &explanation.clues);
        let window = &symptom.window;
        let since =
            explanation.crashing_since.filter(|_| symptom.signal == Signal::Exit).unwrap_or(window.since);
        let own_figures = figures(symptom.signal, &node.comparison());
        let (name, state) = (plain(root), symptom.state.name());
        let opening = match caller {
            None if symptom.signal == Signal::Exit => format!("{name} is unstable"),
            None => format!("{name} has been {state} since {}", self.zone.clock(since)),
            Some((caller, callee)) => {
                let own = &self.nodes[*caller].symptom;
                let (caller, time) = (plain(caller), self.zone.clock(own.window.since));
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
        let mut clauses: Vec<&str> = clues.iter().take(1).map(|clue| clue.text.as_str()).collect();
        match cause {
            Cause::Unknown => clauses.insert(0, &own_figures),
            // These are vague, and another clue may add where or what.
            Cause::Hang => {
                let is_telling = |clue: &&Clue| matches!(clue.cause, Cause::Instance | Cause::Endpoint);
                clauses.extend(clues.iter().find(is_telling).map(|clue| clue.text.as_str()));
            }
            Cause::Cpu => {
                let endpoint = clues.iter().find(|clue| clue.cause == Cause::Endpoint);
                clauses.extend(endpoint.map(|clue| clue.text.as_str()));
            }
            Cause::Deployment | Cause::Instance => {
                let is_telling = |clue: &&Clue| clue.cause == Cause::Cpu || clue.link.starts_with("/logs");
                clauses.extend(clues[1..].iter().find(is_telling).map(|clue| clue.text.as_str()));
            }
            _ => {}
        }
        let about =
            |name: &str, text: &str, link| Evidence { text: format!("{}: {text}", plain(name)), link };
        let mut evidence: Vec<_> = clues.iter().map(|it| about(root, &it.text, it.link.clone())).collect();
        evidence.truncate(EVIDENCE_MAX - 2);
        if symptom.signal != Signal::Exit && clues.iter().all(|clue| clue.cause != Cause::Unreachable) {
            evidence.push(about(root, &own_figures, link("service", root, window, &[])));
        }
        if let Some((caller, _)) = caller {
            let own = &self.nodes[*caller];
            let link = requests_link(&term("server", caller), own.symptom.signal, &own.symptom.window);
            evidence.push(about(caller, &figures(own.symptom.signal, &own.comparison()), link));
        }
        Finding {
            summary: format!("{opening}: {}.", clauses.join(", and ")),
            service: root.to_owned(),
            state: symptom.state,
            cause,
            subject: clues.first().map(|clue| clue.subject.clone()).unwrap_or_default(),
            since,
            affected: affected.iter().map(ToString::to_string).collect(),
            evidence,
        }
    }
}
