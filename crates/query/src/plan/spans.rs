//! Decides how a query reads the rows that are derived from spans. `render::counting` has the rules.

use metaflow_schema::{
    Table,
    tables::{SPAN_METRICS_1S, SPANS},
};

use super::Planner;
use crate::{
    ROWS_DEFAULT, Selection,
    render::{
        Sql,
        counting::{
            Links, Seconds, Side,
            callers::{Joined, ListedCallers},
            spans::{Spans, is_resent},
            within,
        },
        text,
    },
};

/// How long after a client's span its server's may arrive. SDKs and collectors each batch for some seconds.
const SETTLING_SECONDS: i64 = 20;

impl Planner<'_> {
    /// The spans of the `candidates` that are read from the table itself, and those that get their callers.
    pub(super) fn spans(
        &self,
        table: &'static Table,
        range: &Seconds,
        candidates: &Sql,
    ) -> (Spans, Option<Joined>) {
        if !Links(table).has_requests() {
            return (Spans::None, None);
        }
        let (store, now) = (&self.clock.store, i64::from(self.clock.now_seconds));
        let find = |table, candidates: &Sql| {
            Spans::parse(self.budget.preflight(
                store,
                Spans::preflight(table, range, &text(candidates)),
                candidates,
            ))
        };
        let from = table.interval.map_or(0, |_| store.retention.first_second(&SPANS, now) / 60 * 60);
        // The request log has no rows for calls.
        let own = find(table, candidates);
        let may_join = (self.preferred == Some(Side::Client) || self.lists_many_clients())
            && (own != Spans::None || table.interval.is_none());
        // Calls count only for edges.
        let settled_until = if self.preferred == Some(Side::Client) { now - SETTLING_SECONDS } else { 0 };
        let joined = (may_join && from < range.end)
            .then(|| Joined { spans: find(&SPANS, &Sql::Integer(1)), from, settled_until })
            .filter(|it| it.spans != Spans::None);
        (if joined.is_some() && from <= range.start { Spans::None } else { own }, joined)
    }

    /// Whether a list shows clients, and cannot look them up after its limit.
    fn lists_many_clients(&self) -> bool {
        let Selection { distinct, limit, .. } = *self.selection;
        self.family.is_requests
            && (distinct || limit > ROWS_DEFAULT || self.needs.sorts_by_name)
            && ListedCallers::is_needed(&self.registry)
    }

    /// The condition that a row has one of the attributes by which requests are selected or aggregated.
    pub(super) fn has_attribute(&self, filter: Option<&Sql>) -> Option<Sql> {
        let arguments = self.registry.aggregates.iter().flat_map(|aggregate| &aggregate.arguments);
        let is_aggregated = self.grouped || self.selection.distinct;
        let mut values = vec![];
        for sql in self.registry.keys.iter().chain(arguments).filter(|_| is_aggregated).chain(filter) {
            sql.walk(&mut |part| {
                if let Sql::Call("arrayElement", operands) = part
                    && matches!(operands[..], [Sql::Column("attributes"), Sql::Text(_)])
                    && !values.contains(part)
                {
                    values.push(part.clone());
                }
            });
        }
        (!values.is_empty())
            .then(|| Sql::any(values.into_iter().map(|it| it.not_equals(Sql::text(""))).collect()))
    }

    /// Makes a list of requests show the callers of spans. Returns a note if spans may replace agents' rows.
    pub(super) fn finish_spans(&mut self, filter: Option<&Sql>) -> Option<String> {
        let Sql::Counts(counting) = *filter?.terms().last()? else { return None };
        let is_list = !self.grouped && !self.selection.distinct && self.selection.limit <= ROWS_DEFAULT;
        if self.family.is_requests && is_list && counting.spans != Spans::None {
            self.registry.callers = ListedCallers::new(&mut self.registry);
        }
        counting.has_attribute.as_ref().map(|_| {
            "where only spans have an attribute, the requests are those with spans, which may be sampled"
                .to_owned()
        })
    }

    /// Leaves out resent spans from their metrics, and from the spans themselves if the selection says so.
    pub(super) fn without_resent(&self, table: &Table, range: &Seconds, filter: Option<Sql>) -> Option<Sql> {
        if !(self.selection.without_resent || self.grouped && table.family == SPAN_METRICS_1S.family) {
            return filter;
        }
        let is_original = Sql::Rendered(format!("NOT {}", is_resent(table, &within(range))));
        Some(Sql::all(filter.into_iter().chain([is_original]).collect()))
    }
}
