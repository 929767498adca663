//! Decides where a batch goes: to ClickHouse, to other sinks, or to both.
//!
//! Only ClickHouse applies backpressure and takes part in acknowledgments. Tables that belong to no
//! [`Signal`] always go there, including `series`, which other sinks need to label samples.

use std::sync::Arc;

use metaflow_schema::{
    Rows, Table,
    enums::SignalSource,
    tables::{L7_FLOW_LOG, LOGS, SAMPLES, SPANS},
};

/// The kinds of rows for which sinks can be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// Third-party samples.
    Metrics,
    Logs,
    /// Application spans.
    Spans,
    /// The requests that agents observe.
    Requests,
}

/// A destination other than ClickHouse.
pub trait Sink: std::fmt::Debug + Send + Sync {
    /// Queues a copy of the rows, or counts them as dropped. Must not block. A batch that is resent or
    /// replayed is offered again.
    fn offer(&self, signal: Signal, rows: &Rows);
}

/// The destinations of one signal.
#[derive(Debug, Clone)]
pub struct Route {
    pub signal: Signal,
    /// Whether ClickHouse is one of them.
    pub is_stored: bool,
    pub sinks: Vec<Arc<dyn Sink>>,
}

impl Signal {
    fn of(rows: &Rows) -> Option<Self> {
        let is = |table: &Table| std::ptr::eq(rows.table(), table);
        if is(&L7_FLOW_LOG) {
            // A batch has either observed requests or rows that are derived from spans.
            let source = rows.column("signal_source").filter(|it| !it.is_empty())?.number(0);
            return Some(if source == SignalSource::Otel as i64 { Self::Spans } else { Self::Requests });
        }
        let signals = [(&SAMPLES, Self::Metrics), (&LOGS, Self::Logs), (&SPANS, Self::Spans)];
        signals.into_iter().find(|(table, _)| is(table)).map(|(_, signal)| signal)
    }
}

/// Offers rows to their sinks, and returns those for ClickHouse.
pub(super) fn distribute(routes: &[Route], rows: Rows) -> Rows {
    let signal = if routes.is_empty() { None } else { Signal::of(&rows) };
    let Some(route) = routes.iter().find(|route| Some(route.signal) == signal) else { return rows };
    // Derived rows are stored if their spans are, but only the spans are exported.
    if route.signal != Signal::Spans || std::ptr::eq(rows.table(), &SPANS) {
        route.sinks.iter().for_each(|sink| sink.offer(route.signal, &rows));
    }
    if route.is_stored { rows } else { rows.select(&[]) }
}
