//! Writes the counting rules into a statement, with its conditions and its keys.

use metaflow_counting::rules::{Counting, Side, callers::join_listed, peers, spans::parent_key};
use metaflow_schema::{Table, tables::L7_FLOW_LOG};

use super::{
    Registry, Sql, Writer,
    other_side::{EACH, cell},
    position,
};

/// The condition that a row is the observation that counts.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Counts {
    pub(crate) rule: Counting,
    /// See [`Counting::condition`].
    pub(crate) servers: Sql,
    pub(crate) narrowing: Option<Sql>,
}

/// The indexes of the keys by which a listing looks up the callers of its rows, after its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ListedCallers {
    parent: usize,
    trace_id: usize,
    second: usize,
}

/// The condition that a row is from this side.
pub(crate) fn is_from(side: Side) -> Sql {
    Sql::Side.equals(Sql::Integer(side as i128))
}

/// The condition that a side was stored without a name.
pub(crate) fn is_unresolved(side: &str) -> Sql {
    let (column, least) = peers::unresolved_kinds(side);
    Sql::Stored(Box::new(Sql::Infix(">=", vec![Sql::Column(column), Sql::Integer(least.into())])))
}

impl Writer<'_> {
    pub(super) fn counts(self, counts: &Counts) -> String {
        let narrowing = counts.narrowing.as_ref().map(|filter| self.sql(filter));
        counts.rule.condition(&self.sql(&counts.servers), narrowing.as_deref())
    }

    /// What follows `FROM` after the select list `head`, if spans get their callers.
    pub(super) fn rows_with_spans(
        self,
        head: &str,
        table: &'static Table,
        filter: Option<&Sql>,
    ) -> Option<String> {
        let (counts, others): (Vec<_>, Vec<_>) =
            filter?.terms().into_iter().partition(|it| matches!(it, Sql::Counts(_)));
        let [Sql::Counts(counting)] = counts[..] else { return None };
        counting.rule.joined.as_ref()?;
        let uses = Sql::Tuple(self.registry.keys.iter().chain(self.registry.arguments()).cloned().collect());
        let uses = format!("{head} {}", self.sql(&uses));
        let [counts, others] =
            [counts, others].map(|it| self.sql(&Sql::all(it.into_iter().cloned().collect())));
        Some(counting.rule.rows(table, (&uses, [&counts, &others]), &str::to_owned))
    }
}

impl ListedCallers {
    pub(crate) fn is_needed(registry: &Registry) -> bool {
        registry.keys.iter().any(|key| client_tag(key).is_some())
    }

    /// `None` if the listing shows no tag of the client.
    pub(crate) fn new(registry: &mut Registry) -> Option<Self> {
        registry.keys.iter().find_map(client_tag)?;
        let mut key = |sql| position(&mut registry.keys, sql);
        let parent = key(Sql::Rendered(parent_key()));
        Some(Self {
            parent,
            trace_id: key(Sql::Column("trace_id")),
            second: key(Sql::Call("toUnixTimestamp", vec![Sql::Column("time")])),
        })
    }

    /// Replaces the client's tags among the `values` of these keys, and returns the join that they need.
    pub(super) fn fill(self, keys: &[Sql], values: &mut [String]) -> String {
        let mut tags = vec![];
        for (tag, value) in keys.iter().zip(values).filter_map(|(key, it)| Some((client_tag(key)?, it))) {
            tags.push(tag.to_owned());
            *value = format!("if(call != 0, caller.{}, {value})", tags.len());
        }
        join_listed(EACH, &[self.parent, self.trace_id, self.second].map(cell), &tags)
    }
}

fn client_tag(key: &Sql) -> Option<&'static str> {
    let column = L7_FLOW_LOG.columns().iter().find(|it| it.side == "_0" && *key == Sql::Column(&it.name))?;
    column.name.strip_suffix("_0")
}
