//! The meaning of a query: which spans of a trace it selects, and which rows can lead to such a trace.

use metaflow_query::language::{Matcher, SearchGuard};
use metaflow_query::selection::Predicate;

#[derive(Debug)]
pub(crate) enum Spanset {
    Filter(Condition),
    Combine(Box<Self>, Combination, Box<Self>),
    Having(Box<Self>, Aggregate, Threshold),
}

#[derive(Debug)]
pub(crate) enum Condition {
    Constant(bool),
    /// The index of a test that ClickHouse has applied.
    Span(usize),
    TraceDuration(Threshold),
    RootName(Matcher),
    RootService(Matcher),
    /// Tempo's `nestedSetParent`, which is negative for the root.
    ParentNumber(Threshold),
    And(Box<[Self; 2]>),
    Or(Box<[Self; 2]>),
    Not(Box<Self>),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Combination {
    /// The spans of both sides, if neither is empty.
    Both,
    Either,
    Intersection,
    /// The spans on the right that have this relation to one on the left.
    Related(Relation),
    Unrelated(Relation),
    /// Like `Related`, with the spans on the left that they are related to.
    Pairs(Relation),
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Relation {
    Child,
    Parent,
    Descendant,
    Ancestor,
    Sibling,
}

/// A statistic of a spanset, with the index of its field.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Aggregate {
    Count,
    Avg(usize),
    Min(usize),
    Max(usize),
    Sum(usize),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Threshold {
    pub(crate) symbol: &'static str,
    pub(crate) value: f64,
}

/// A row of any view.
#[derive(Debug, Clone, Default)]
pub(crate) struct Span {
    pub(crate) row_id: String,
    pub(crate) trace_id: String,
    pub(crate) span_id: String,
    pub(crate) parent_span_id: String,
    pub(crate) start_us: u64,
    pub(crate) end_us: u64,
    pub(crate) start_ns: u64,
    pub(crate) duration_ns: u64,
    /// What all observations of a request share, its TCP sequence numbers, or all copies of a resent span.
    pub(crate) identity: (u64, u64),
    /// Whether it is an application's span rather than an observed request.
    pub(crate) is_reported: bool,
    pub(crate) service: String,
    pub(crate) name: String,
    /// The outcome of each of the query's tests, and the value of each of its fields.
    pub(crate) passes: Vec<bool>,
    pub(crate) values: Vec<String>,
}

/// At least one span. Senders may have reported parents that form a cycle.
pub(crate) struct Trace {
    pub(crate) spans: Vec<Span>,
    parents: Vec<Option<usize>>,
    children: Vec<Vec<usize>>,
    root: usize,
    pub(crate) start_us: u64,
    pub(crate) duration_us: u64,
}

/// Whether each span of a trace is selected.
type Members = Vec<bool>;

impl Spanset {
    /// A condition that at least one row of every matching trace satisfies.
    pub(crate) fn candidates(&self, tests: &[Predicate]) -> Predicate {
        match self {
            Self::Filter(condition) => condition.bound(tests, true),
            Self::Having(input, ..) => input.candidates(tests),
            Self::Combine(left, how, right) => match (how, right.candidates(tests)) {
                (Combination::Either, right) => Predicate::Any(vec![left.candidates(tests), right]),
                (Combination::Unrelated(_), right) => right,
                (_, right) if right == Predicate::constant(true) => left.candidates(tests),
                (_, right) => right,
            },
        }
    }

    /// Whether a span's outcome can depend on other spans.
    pub(crate) fn needs_trace(&self) -> bool {
        match self {
            Self::Filter(condition) => condition.needs_trace(),
            Self::Combine(left, Combination::Either | Combination::Intersection, right) => {
                left.needs_trace() || right.needs_trace()
            }
            Self::Combine(..) | Self::Having(..) => true,
        }
    }

    pub(crate) fn evaluate(&self, trace: &Trace, guard: &SearchGuard<'_>) -> Members {
        match self {
            Self::Filter(condition) => condition.evaluate(trace, guard),
            Self::Having(input, aggregate, threshold) => {
                let members = input.evaluate(trace, guard);
                let value = aggregate.apply(trace.select(&members));
                let is_kept = value.is_some_and(|value| threshold.accepts(value));
                members.into_iter().map(|is_member| is_member && is_kept).collect()
            }
            Self::Combine(left, how, right) => {
                let (left, right) = (left.evaluate(trace, guard), right.evaluate(trace, guard));
                match *how {
                    Combination::Both if !left.contains(&true) => left,
                    Combination::Both if !right.contains(&true) => right,
                    Combination::Both | Combination::Either => union(&left, &right),
                    Combination::Intersection => intersection(&left, &right),
                    Combination::Related(relation) => intersection(&trace.related(&left, relation), &right),
                    Combination::Unrelated(relation) => {
                        intersection(&complement(trace.related(&left, relation)), &right)
                    }
                    Combination::Pairs(relation) => union(
                        &intersection(&trace.related(&left, relation), &right),
                        &intersection(&trace.related(&right, relation.inverse()), &left),
                    ),
                }
            }
        }
    }
}

impl Condition {
    /// The condition on rows, assuming that everything about the trace turns out as `unknown`.
    fn bound(&self, tests: &[Predicate], unknown: bool) -> Predicate {
        let each = |both: &[Self; 2]| both.iter().map(|term| term.bound(tests, unknown)).collect();
        match self {
            Self::Constant(truth) => Predicate::constant(*truth),
            Self::Span(index) => tests[*index].clone(),
            Self::And(both) => Predicate::All(each(both)),
            Self::Or(both) => Predicate::Any(each(both)),
            Self::Not(inner) => inner.bound(tests, !unknown).negated(),
            _ => Predicate::constant(unknown),
        }
    }

    fn needs_trace(&self) -> bool {
        match self {
            Self::Constant(_) | Self::Span(_) => false,
            Self::And(both) | Self::Or(both) => both.iter().any(Self::needs_trace),
            Self::Not(inner) => inner.needs_trace(),
            _ => true,
        }
    }

    fn evaluate(&self, trace: &Trace, guard: &SearchGuard<'_>) -> Members {
        let all = |truth| vec![truth; trace.spans.len()];
        match self {
            Self::Constant(truth) => all(*truth),
            Self::Span(index) => trace.spans.iter().map(|span| span.passes[*index]).collect(),
            Self::TraceDuration(threshold) => all(threshold.accepts(trace.duration_us as f64 * 1e3)),
            Self::RootName(matcher) => all(matcher.matches(&trace.root().name, guard)),
            Self::RootService(matcher) => all(matcher.matches(&trace.root().service, guard)),
            Self::ParentNumber(threshold) => {
                let number = |at| if at == trace.root { -1.0 } else { 1.0 };
                (0..trace.spans.len()).map(|at| threshold.accepts(number(at))).collect()
            }
            Self::And(both) => intersection(&both[0].evaluate(trace, guard), &both[1].evaluate(trace, guard)),
            Self::Or(both) => union(&both[0].evaluate(trace, guard), &both[1].evaluate(trace, guard)),
            Self::Not(inner) => complement(inner.evaluate(trace, guard)),
        }
    }
}

impl Relation {
    fn inverse(self) -> Self {
        match self {
            Self::Child => Self::Parent,
            Self::Parent => Self::Child,
            Self::Descendant => Self::Ancestor,
            Self::Ancestor => Self::Descendant,
            Self::Sibling => Self::Sibling,
        }
    }
}

impl Aggregate {
    /// `None` if no span has a number in the field.
    fn apply<'a>(self, spans: impl Iterator<Item = &'a Span>) -> Option<f64> {
        let (Self::Avg(index) | Self::Min(index) | Self::Max(index) | Self::Sum(index)) = self else {
            return Some(spans.count() as f64);
        };
        let numbers: Vec<f64> = spans.filter_map(|span| span.values[index].parse().ok()).collect();
        let reduce = |apply: fn(f64, f64) -> f64| numbers.iter().copied().reduce(apply);
        match self {
            Self::Min(_) => reduce(f64::min),
            Self::Max(_) => reduce(f64::max),
            Self::Avg(_) => reduce(|left, right| left + right).map(|sum| sum / numbers.len() as f64),
            Self::Sum(_) | Self::Count => reduce(|left, right| left + right),
        }
    }
}

impl Threshold {
    fn accepts(self, value: f64) -> bool {
        match self.symbol {
            "<" => value < self.value,
            "<=" => value <= self.value,
            ">" => value > self.value,
            ">=" => value >= self.value,
            "!=" => value != self.value,
            _ => value == self.value,
        }
    }
}

impl Trace {
    /// `None` if there are no spans. The root is the earliest span, preferably without a parent.
    pub(crate) fn new(spans: Vec<Span>, parents: Vec<Option<usize>>) -> Option<Self> {
        let root = (0..spans.len()).min_by_key(|at| (parents[*at].is_some(), spans[*at].start_us))?;
        let start_us = spans.iter().map(|span| span.start_us).min()?;
        let duration_us = spans.iter().map(|span| span.end_us).max()?.saturating_sub(start_us);
        let mut children = vec![vec![]; spans.len()];
        for (at, parent) in parents.iter().enumerate() {
            parent.iter().for_each(|parent| children[*parent].push(at));
        }
        Some(Self { spans, parents, children, root, start_us, duration_us })
    }

    pub(crate) fn root(&self) -> &Span {
        &self.spans[self.root]
    }

    pub(crate) fn select<'a>(&'a self, members: &'a [bool]) -> impl Iterator<Item = &'a Span> {
        self.spans.iter().zip(members).filter(|(_, is_member)| **is_member).map(|(span, _)| span)
    }

    /// The spans that have this relation to any of `members`.
    fn related(&self, members: &[bool], relation: Relation) -> Members {
        let mut found = vec![false; members.len()];
        if matches!(relation, Relation::Sibling) {
            for family in &self.children {
                let count = family.iter().filter(|at| members[**at]).count();
                family.iter().for_each(|at| found[*at] = count > usize::from(members[*at]));
            }
            return found;
        }
        let mut open: Vec<usize> = (0..members.len()).filter(|at| members[*at]).collect();
        while let Some(at) = open.pop() {
            let neighbors = match relation {
                Relation::Child | Relation::Descendant => self.children[at].as_slice(),
                _ => self.parents[at].as_slice(),
            };
            for next in neighbors {
                let is_new = !std::mem::replace(&mut found[*next], true);
                open.extend(
                    (is_new && matches!(relation, Relation::Descendant | Relation::Ancestor)).then_some(next),
                );
            }
        }
        found
    }
}

fn union(left: &[bool], right: &[bool]) -> Members {
    left.iter().zip(right).map(|(left, right)| left | right).collect()
}

fn intersection(left: &[bool], right: &[bool]) -> Members {
    left.iter().zip(right).map(|(left, right)| left & right).collect()
}

fn complement(members: Members) -> Members {
    members.into_iter().map(|is_member| !is_member).collect()
}
