//! Reads rows as spans, with the values of a query's fields.

use std::cmp::Reverse;

use metaflow_otlp::observed;
use metaflow_query::language::{Error, text, unexpected_row};
use metaflow_query::{
    Selection,
    selection::{ExprKind, Predicate, TimeRange, field},
};

use crate::{
    Backend,
    fields::{self, Field, NAME_PARTS},
    spanset::Query,
    trace::Span,
    value::Value,
    view::{Test, View},
};

/// Limit on the values of the spans that one call returns.
const BYTES_MAX: usize = 128 << 20;

pub(super) struct Rows<'a> {
    backend: &'a dyn Backend,
    query: &'a Query,
    views: &'a [View],
    service: Field,
}

impl<'a> Rows<'a> {
    pub(super) fn new(backend: &'a dyn Backend, query: &'a Query, views: &'a [View]) -> Self {
        Self { backend, query, views, service: Field::service() }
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
        let (mut spans, mut bytes) = (vec![], 0);
        for (view, filter) in View::ALL.into_iter().zip(filter) {
            if !self.views.contains(&view) || filter == Predicate::constant(false) {
                continue;
            }
            let selection = self.selection(view).range(range).filter(filter).limit(limit as u64);
            self.backend.rows(selection, &mut |row| {
                let span = self.decode(view, row).ok_or_else(unexpected_row)?;
                bytes += span.name.len() + span.values.iter().map(Value::bytes).sum::<usize>();
                if bytes > BYTES_MAX {
                    return Err(Error::Execution(format!(
                        "the spans' values exceed {} MiB; select fewer attributes",
                        BYTES_MAX >> 20
                    )));
                }
                spans.push(span);
                self.backend.check_canceled()
            })?;
        }
        spans.sort_by_key(|span| Reverse(span.end_us));
        spans.truncate(limit);
        Ok(spans)
    }

    fn selection(&self, view: View) -> Selection {
        let (identity, name) = match view {
            View::Spans => (&["span_key", "start_time"][..], &["span_name"][..]),
            View::Clients | View::Servers => {
                (&["req_tcp_seq", "resp_tcp_seq", "request_id"][..], &NAME_PARTS[..])
            }
        };
        let shown = [&self.service].into_iter().chain(&self.query.fields).filter(|it| it.name != "name");
        (view.searched().select([view.row_id()]))
            .select(["trace_id", "span_id", "parent_span_id"].map(field))
            .select([ExprKind::Nanos.into(), fields::duration_ns(view)])
            .select(name.iter().chain(identity).copied().map(field))
            .select(shown.flat_map(|field| field.columns(view)))
            .order_by_descending(field("end_time"))
    }

    fn decode(&self, view: View, row: Vec<serde_json::Value>) -> Option<Span> {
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
        let mut number = || next()?.as_u64();
        let identity = (number()?, number()?, if view == View::Spans { 0 } else { number()? });
        let mut cells = cells.map(text);
        let mut value = |field: &Field| match field.name.as_str() {
            "name" => Some(Value::Text(name.clone())),
            _ => field.decode(view, &mut cells),
        };
        Some(Span {
            service: Some(value(&self.service)?)
                .filter(|it| *it != Value::Nil)
                .map(|it| it.to_string())
                .unwrap_or_default(),
            values: self.query.fields.iter().map(value).collect::<Option<_>>()?,
            row_id,
            trace_id,
            span_id,
            parent_span_id,
            end_us: end_ns / 1_000,
            start_ns,
            duration_ns,
            identity,
            is_reported: view == View::Spans,
            name,
        })
    }
}
