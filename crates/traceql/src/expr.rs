//! Expressions on the fields of one span.

use std::borrow::Cow;

use metaflow_query::language::{Error, Matcher, SearchGuard};

use crate::{
    fields::{Field, List},
    value::{Comparison, Value},
};

/// Limit on the pairs of an event and a link that a condition is tried on. SDKs keep 128 of each.
const PAIRS_MAX: usize = 20_000;

#[derive(Debug, Clone)]
pub(crate) enum Expr {
    Constant(Value),
    /// By its index among the query's fields.
    Field(usize),
    Arithmetic(char, Box<[Self; 2]>),
    /// A constant is on the right.
    Compare(Comparison, Box<[Self; 2]>),
    Matches(Box<Self>, Box<Matcher>),
    Exists(Box<Self>),
    Not(Box<Self>),
    And(Box<[Self; 2]>),
    Or(Box<[Self; 2]>),
}

/// A span's values, for one of its events and links.
#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub(crate) fields: &'a [Field],
    pub(crate) values: &'a [Value],
    /// By [`List`]: the item that has passed a condition. Without one, the first with a value stands in.
    pub(crate) items: [Option<usize>; 2],
}

impl<'a> Record<'a> {
    pub(crate) fn new(fields: &'a [Field], values: &'a [Value]) -> Self {
        Self { fields, values, items: [None; 2] }
    }

    pub(crate) fn get(self, field: usize) -> &'a Value {
        let (Value::Each(all), Some(list)) = (&self.values[field], self.fields[field].list()) else {
            return &self.values[field];
        };
        let first = || all.iter().find(|it| **it != Value::Nil);
        self.items[list as usize].map_or_else(first, |at| all.get(at)).unwrap_or(&Value::Nil)
    }
}

impl Expr {
    /// The indexes of its fields.
    pub(crate) fn fields(&self) -> Vec<usize> {
        match self {
            Self::Constant(_) => vec![],
            Self::Field(at) => vec![*at],
            Self::Matches(inner, _) | Self::Exists(inner) | Self::Not(inner) => inner.fields(),
            Self::Arithmetic(_, both) | Self::Compare(_, both) | Self::And(both) | Self::Or(both) => {
                both.iter().flat_map(Self::fields).collect()
            }
        }
    }

    /// The record with the event and link for which the condition holds, if there are any. As in Tempo, all
    /// its terms are about the same ones.
    pub(crate) fn find<'a>(
        &self,
        record: Record<'a>,
        guard: &SearchGuard<'_>,
    ) -> Result<Option<Record<'a>>, Error> {
        let used = self.fields();
        let [events, links] = [List::Events, List::Links].map(|list| {
            match used
                .iter()
                .find(|at| record.fields[**at].list() == Some(list))
                .map(|at| &record.values[*at])
            {
                Some(Value::Each(all)) if !all.is_empty() => (0..all.len()).map(Some).collect(),
                _ => vec![record.items[list as usize]],
            }
        });
        if events.len() * links.len() > PAIRS_MAX {
            return Err(Error::Execution(
                "a span has too many events and links; use {event...} | {link...}".to_owned(),
            ));
        }
        let mut all = events
            .iter()
            .flat_map(|event| links.iter().map(|link| Record { items: [*event, *link], ..record }));
        Ok(all.find(|record| self.holds(*record, guard)))
    }

    pub(crate) fn evaluate<'a>(&'a self, record: Record<'a>, guard: &SearchGuard<'_>) -> Cow<'a, Value> {
        let value = |expr: &'a Self| expr.evaluate(record, guard);
        Cow::Owned(Value::Bool(match self {
            Self::Constant(value) => return Cow::Borrowed(value),
            Self::Field(at) => return Cow::Borrowed(record.get(*at)),
            Self::Arithmetic(symbol, both) => {
                return Cow::Owned(value(&both[0]).apply(*symbol, &value(&both[1])));
            }
            Self::Compare(how, both) => how.holds(&value(&both[0]), &value(&both[1])),
            Self::Matches(inner, matcher) => value(inner).passes(matcher.is_negated, |it| match it {
                Value::Text(text) | Value::Observed(text) => matcher.matches(text, guard),
                Value::Resource(shown) => matcher.matches_resource(shown, guard),
                _ => false,
            }),
            Self::Exists(inner) => *value(inner) != Value::Nil,
            Self::Not(inner) => !inner.holds(record, guard),
            Self::And(both) => both.iter().all(|it| it.holds(record, guard)),
            Self::Or(both) => both.iter().any(|it| it.holds(record, guard)),
        }))
    }

    fn holds(&self, record: Record<'_>, guard: &SearchGuard<'_>) -> bool {
        *self.evaluate(record, guard) == Value::Bool(true)
    }
}
