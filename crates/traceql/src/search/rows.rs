//! Reads rows as spans, with the outcomes of a query's tests and the values of its fields.
//!
//! Each source of a field is its own column. A tag that is selected as it is gets its name after the limit,
//! whereas one inside an expression would load all names of its kind.

use std::cmp::Reverse;

use metaflow_otlp::observed;
use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Expr, ExprKind, TimeRange, field},
};
use serde_json::Value;

use crate::{
    Backend,
    fields::{self, Field, Kind, NAME_PARTS},
    spanset::Span,
    syntax::Query,
    view::{Test, View},
};

pub(super) struct Rows<'a> {
    backend: &'a dyn Backend,
    query: &'a Query,
    service: Field,
}

impl<'a> Rows<'a> {
    pub(super) fn new(backend: &'a dyn Backend, query: &'a Query) -> Self {
        Self { backend, query, service: Field::service() }
    }

    /// The last rows that pass the filter and ended around these times.
    pub(super) fn latest(
        &self,
        filter: Test,
        first_us: u64,
        last_us: u64,
        limit: usize,
    ) -> Result<Vec<Span>, Error> {
        let range = TimeRange::between(first_us / 1_000_000, last_us / 1_000_000);
        let mut spans = vec![];
        for (view, filter) in View::ALL.into_iter().zip(filter) {
            let selection = self.selection(view).range(range).filter(filter).limit(limit as u64);
            self.backend.rows(selection, &mut |row| {
                spans.push(self.decode(view, row).ok_or_else(unexpected_row)?);
                self.backend.check_canceled()
            })?;
        }
        spans.sort_by_key(|span| Reverse(span.end_us));
        spans.truncate(limit);
        Ok(spans)
    }

    fn selection(&self, view: View) -> Selection {
        let (identity, name) = match view {
            View::Spans => (["span_key", "start_time"], &["span_name"][..]),
            View::Clients | View::Servers => (["req_tcp_seq", "resp_tcp_seq"], &NAME_PARTS[..]),
        };
        let shown = [&self.service].into_iter().chain(&self.query.fields).filter(|it| it.kind != Kind::Name);
        let sources = shown.flat_map(|field| field.sources(view)).cloned();
        (view.searched().select([view.row_id()]))
            .select(["trace_id", "span_id", "parent_span_id"].map(field))
            .select([ExprKind::Nanos.into(), Expr::call("toInt64", [fields::duration_ns(view)])])
            .select(name.iter().copied().chain(identity).map(field))
            .select(self.query.tests.iter().map(|test| test[view as usize].clone()))
            .select(sources.flat_map(|(rows, value)| [rows.into(), value]))
            .order_by_descending(field("end_time"))
    }

    fn decode(&self, view: View, row: Vec<Value>) -> Option<Span> {
        let mut cells = row.into_iter();
        let mut next = || cells.next();
        let [row_id, trace_id, span_id, parent_span_id] = [next()?, next()?, next()?, next()?].map(text);
        let (end_ns, duration_ns) = (next()?.as_u64()?, next()?.as_i64()?.max(0).cast_unsigned());
        let start_ns = end_ns.saturating_sub(duration_ns);
        let name = match view {
            View::Spans => text(next()?),
            View::Clients | View::Servers => {
                observed::name(&text(next()?), &text(next()?), &text(next()?), &text(next()?))
            }
        };
        let identity = (next()?.as_u64()?, next()?.as_u64()?);
        let passes = self.query.tests.iter().map(|_| Some(next()? == 1)).collect::<Option<_>>()?;
        let mut value = |field: &Field| match field.kind {
            Kind::Name => Some(name.clone()),
            _ => field.sources(view).iter().try_fold(String::new(), |found, _| {
                let (applies, value) = (next()? == 1, next()?);
                Some(if applies { text(value) } else { found })
            }),
        };
        Some(Span {
            service: value(&self.service)?,
            values: self.query.fields.iter().map(value).collect::<Option<_>>()?,
            row_id,
            trace_id,
            span_id,
            parent_span_id,
            start_us: start_ns / 1_000,
            end_us: end_ns / 1_000,
            start_ns,
            duration_ns,
            identity,
            is_reported: view == View::Spans,
            name,
            passes,
        })
    }
}
