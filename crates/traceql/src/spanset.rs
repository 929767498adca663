//! The meaning of a query: which spans of a trace it selects, and which rows can lead to such a trace.

use std::collections::BTreeMap;

use metaflow_query::language::{Error, SearchGuard};
use metaflow_query::selection::Predicate;

use crate::{
    bounds::{Bounds, all, may_have_name},
    expr::{Expr, Record},
    fields::Field,
    trace::{Relation, Trace},
    value::{Comparison, Value},
    view::{Test, View},
};

#[derive(Debug)]
pub(crate) struct Query {
    pub(crate) root: Stage,
    pub(crate) fields: Vec<Field>,
}

/// Turns spansets into others.
#[derive(Debug)]
pub(crate) enum Stage {
    Filter(Expr),
    Pipe(Box<[Self; 2]>),
    Combine(Combination, Box<[Self; 2]>),
    /// With the name under which results show the value.
    Having(String, Aggregate, Comparison, Value),
    By(String, Expr),
    Coalesce,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Combination {
    /// The spans of both sides, if neither is empty.
    Both,
    Either,
    /// The spans on the right that have this relation to one on the left.
    Related(Relation),
    Unrelated(Relation),
    /// Like `Related`, with the spans on the left that they are related to.
    Pairs(Relation),
}

/// A statistic of a spanset.
#[derive(Debug)]
pub(crate) enum Aggregate {
    Count,
    Avg(Expr),
    Min(Expr),
    Max(Expr),
    Sum(Expr),
}

/// At least one span.
#[derive(Clone, Default)]
pub(crate) struct Spanset<'a> {
    /// By their index in the trace.
    pub(crate) members: Members<'a>,
    /// The values of its groups and aggregates.
    pub(crate) attributes: Vec<(&'a str, std::rc::Rc<Value>)>,
}

type Members<'a> = BTreeMap<usize, Record<'a>>;

struct Context<'a> {
    trace: &'a Trace,
    guard: &'a SearchGuard<'a>,
    check_canceled: &'a dyn Fn() -> Result<(), Error>,
}

impl Query {
    /// A condition that at least one row of every matching trace satisfies.
    pub(crate) fn candidates(&self) -> Test {
        let witness = self.root.witness(&self.fields);
        let [own, of_root]: [Test; 2] = [
            View::ALL.map(|view| {
                let possible = Bounds::of(&witness, &self.fields, view).possible;
                all(vec![may_have_name(&witness, &self.fields, view), possible])
            }),
            View::ALL.map(|view| Bounds::of_root(&witness, &self.fields, view)),
        ];
        // The two may be about different spans, so only one of them can apply.
        let is_open = |test: &Test| test.contains(&Predicate::constant(true));
        if is_open(&own) && !is_open(&of_root) { of_root } else { own }
    }

    /// The query as a condition on each span, unless the outcome in this view depends on other spans.
    pub(crate) fn condition(&self, view: View) -> Option<Expr> {
        self.root.condition(&self.fields).filter(|_| !self.fields.iter().any(|it| it.needs_trace(view)))
    }

    pub(crate) fn evaluate<'a>(
        &'a self,
        trace: &'a Trace,
        check_canceled: &dyn Fn() -> Result<(), Error>,
    ) -> Result<Vec<Spanset<'a>>, Error> {
        let members =
            trace.spans.iter().map(|span| Record::new(&self.fields, &span.values)).enumerate().collect();
        let whole = vec![Spanset { members, attributes: vec![] }];
        SearchGuard::run(check_canceled, |guard| {
            self.root.apply(whole, &Context { trace, guard, check_canceled })
        })?
    }
}

impl Stage {
    /// A condition that some span of every matching trace satisfies. It is only used for its bounds.
    fn witness(&self, fields: &[Field]) -> Expr {
        let each = |both: &[Self; 2]| Box::new(both.each_ref().map(|it| it.witness(fields)));
        match self {
            Self::Filter(condition) => condition.clone(),
            Self::Having(..) | Self::By(..) | Self::Coalesce => Expr::Constant(Value::Bool(true)),
            Self::Pipe(both) if matches!(both[0], Self::Filter(_)) => Expr::And(each(both)),
            Self::Combine(Combination::Either, both) => Expr::Or(each(both)),
            Self::Combine(Combination::Unrelated(_), both) => both[1].witness(fields),
            Self::Combine(_, both) | Self::Pipe(both) => {
                let [left, right] = *each(both);
                let is_open = Bounds::of(&right, fields, View::Spans).possible == Predicate::constant(true);
                if is_open { left } else { right }
            }
        }
    }

    fn condition(&self, fields: &[Field]) -> Option<Expr> {
        let each =
            |both: &[Self; 2]| Some(Box::new([both[0].condition(fields)?, both[1].condition(fields)?]));
        let has_items = |it: &Expr| it.fields().iter().any(|at| fields[*at].list().is_some());
        match self {
            Self::Filter(condition) => Some(condition.clone()),
            // Each stage may be satisfied by another event.
            Self::Pipe(both) => each(both).filter(|both| !both.iter().all(has_items)).map(Expr::And),
            Self::Combine(Combination::Either, both) => each(both).map(Expr::Or),
            _ => None,
        }
    }

    fn apply<'a>(&'a self, input: Vec<Spanset<'a>>, ctx: &Context<'_>) -> Result<Vec<Spanset<'a>>, Error> {
        let mut output = vec![];
        match self {
            Self::Pipe(both) => return both[1].apply(both[0].apply(input, ctx)?, ctx),
            Self::Coalesce => output.push(Spanset { members: merged(input), attributes: vec![] }),
            Self::Filter(condition) => {
                for Spanset { members: before, attributes } in input {
                    let mut members = Members::new();
                    for (at, record) in before {
                        (ctx.check_canceled)()?;
                        members.extend(condition.find(record, ctx.guard)?.map(|record| (at, record)));
                    }
                    output.push(Spanset { members, attributes });
                }
            }
            Self::Combine(how, both) => {
                for set in input {
                    let [left, right] =
                        both.each_ref().map(|it| it.apply(vec![set.clone()], ctx).map(merged));
                    output.push(Spanset { members: how.apply(left?, right?, ctx.trace), ..set });
                }
            }
            Self::Having(name, aggregate, how, limit) => {
                for mut set in input {
                    set.members = own_spans(set.members, ctx.trace);
                    let value = aggregate.apply(&set.members, ctx.guard);
                    if how.holds(&value, limit) {
                        set.attributes.push((name, value.into()));
                        output.push(set);
                    }
                }
            }
            Self::By(name, key) => {
                for Spanset { members, attributes } in input {
                    let mut groups = BTreeMap::new();
                    for (at, record) in members {
                        let value = key.evaluate(record, ctx.guard);
                        let group =
                            groups.entry(format!("{:?}", value.to_otlp())).or_insert_with(|| Spanset {
                                attributes: [&attributes[..], &[(name, value.into_owned().into())]].concat(),
                                members: Members::new(),
                            });
                        group.members.insert(at, record);
                    }
                    output.extend(groups.into_values());
                }
            }
        }
        output.retain(|set| !set.members.is_empty());
        Ok(output)
    }
}

impl Combination {
    fn apply<'a>(self, left: Members<'a>, right: Members<'a>, trace: &Trace) -> Members<'a> {
        let related = |to: &Members<'a>, relation, among: &Members<'a>, is_wanted: bool| {
            let found = trace
                .related(&Vec::from_iter((0..trace.spans.len()).map(|at| to.contains_key(&at))), relation);
            among.clone().into_iter().filter(move |(at, _)| found[*at] == is_wanted)
        };
        match self {
            Self::Both if left.is_empty() || right.is_empty() => Members::new(),
            Self::Both | Self::Either => left.into_iter().chain(right).collect(),
            Self::Related(how) => related(&left, how, &right, true).collect(),
            Self::Unrelated(how) => {
                let (spans, requests) = right.into_iter().partition(|(at, _)| trace.spans[*at].is_reported);
                // Adding an agent must not change what an application's spans lack.
                let own = left.clone().into_iter().filter(|(at, _)| trace.spans[*at].is_reported).collect();
                related(&own, how, &spans, false).chain(related(&left, how, &requests, false)).collect()
            }
            Self::Pairs(how) => {
                related(&left, how, &right, true).chain(related(&right, how.inverse(), &left, true)).collect()
            }
        }
    }
}

impl Aggregate {
    /// Nil if no span has a number.
    fn apply(&self, members: &Members<'_>, guard: &SearchGuard<'_>) -> Value {
        let (Self::Avg(of) | Self::Min(of) | Self::Max(of) | Self::Sum(of)) = self else {
            return Value::Int(members.len() as i64);
        };
        let values = members.values().map(|record| of.evaluate(*record, guard));
        let values: Vec<_> = values.filter(|value| value.number().is_some()).collect();
        let numbers = values.iter().filter_map(|value| value.number());
        let result = match self {
            Self::Min(_) => numbers.fold(f64::NAN, f64::min),
            Self::Max(_) => numbers.fold(f64::NAN, f64::max),
            Self::Avg(_) => numbers.sum::<f64>() / values.len() as f64,
            Self::Sum(_) | Self::Count => numbers.sum(),
        };
        match values.first().map(|it| &**it) {
            None => Value::Nil,
            Some(Value::Duration(_)) => Value::Duration(result as i64),
            Some(Value::Int(_)) if result.fract() == 0.0 && !matches!(self, Self::Avg(_)) => {
                Value::Int(result as i64)
            }
            Some(_) => Value::Float(result),
        }
    }
}

/// Leaves out the observed requests among an application's spans, so that adding an agent does not change a
/// statistic of those.
fn own_spans<'a>(mut members: Members<'a>, trace: &Trace) -> Members<'a> {
    if members.keys().any(|at| trace.spans[*at].is_reported) {
        members.retain(|at, _| trace.spans[*at].is_reported);
    }
    members
}

fn merged(sets: Vec<Spanset<'_>>) -> Members<'_> {
    sets.into_iter().flat_map(|set| set.members).collect()
}
