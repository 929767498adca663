//! Reads rows as spans, with the outcomes of a query's tests and the values of its fields.

use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{Expr, Predicate, TimeRange, field},
};
use serde_json::Value;

use crate::{
    Backend, TABLE,
    fields::{self, Field},
    spanset::Span,
    syntax::Query,
};

const COLUMNS: [&str; 8] =
    ["_id", "trace_id", "span_id", "parent_span_id", "start_time", "end_time", "req_tcp_seq", "resp_tcp_seq"];

pub(super) struct Rows<'a> {
    backend: &'a dyn Backend,
    selection: Selection,
    tests: usize,
    fields: usize,
}

impl<'a> Rows<'a> {
    pub(super) fn new(backend: &'a dyn Backend, query: &Query) -> Self {
        // A span's own side is never an unnamed peer.
        let selection = (Selection::new(TABLE).stored_tags().filter(fields::is_searched()))
            .select(COLUMNS.map(field))
            .select([fields::is_reported().into(), Field::service().value(), Field::name().value()])
            .select(query.tests.iter().cloned().map(Expr::from))
            .select(query.fields.iter().map(Field::value))
            .order_by_descending(field("end_time"));
        Self { backend, selection, tests: query.tests.len(), fields: query.fields.len() }
    }

    /// The last rows that pass the filter and ended around these times.
    pub(super) fn latest(
        &self,
        filter: Predicate,
        first_us: u64,
        last_us: u64,
        limit: usize,
    ) -> Result<Vec<Span>, Error> {
        let range = TimeRange::between(first_us / 1_000_000, last_us / 1_000_000);
        let mut spans = vec![];
        self.backend.rows(
            self.selection.clone().range(range).filter(filter).limit(limit as u64),
            &mut |row| {
                spans.push(self.decode(row).ok_or_else(unexpected_row)?);
                self.backend.check_canceled()
            },
        )?;
        Ok(spans)
    }

    fn decode(&self, row: Vec<Value>) -> Option<Span> {
        let mut cells = row.into_iter();
        let mut next = || cells.next();
        Some(Span {
            row_id: text(next()?),
            trace_id: text(next()?),
            span_id: text(next()?),
            parent_span_id: text(next()?),
            start_us: next()?.as_u64()?,
            end_us: next()?.as_u64()?,
            request: (next()?.as_u64()?, next()?.as_u64()?),
            is_reported: next()? == 1,
            service: text(next()?),
            name: text(next()?),
            passes: (0..self.tests).map(|_| Some(next()? == 1)).collect::<Option<_>>()?,
            values: (0..self.fields).map(|_| next().map(text)).collect::<Option<_>>()?,
        })
    }
}
